"""Generate the tables of `docs/reference/settings.md` from the settings' docstrings; `make docs` runs this."""

from __future__ import annotations

from pathlib import Path

from adpsgd_cli.options import DescribedSetting, described
from adpsgd_node.daemon.config.settings import NodeConfig

__all__ = ["PAGE", "with_tables"]

PAGE = Path(__file__).parents[2] / "docs/reference/settings.md"

HEAD = "| option | in a file | default | meaning |\n|---|---|---|---|\n"
END = "<!-- end -->"
TOP = "node"
"""Name of the settings above the first table of a TOML file."""


def with_tables(text: str) -> str:
    """Return the page with a current table between each pair of marks. Raises `ValueError` if a mark is missing."""
    for name, rows in _tables().items():
        mark = f"<!-- settings: {name} -->\n"
        above, begun, rest = text.partition(mark)
        _, ended, below = rest.partition(END)
        if not (begun and ended):
            raise ValueError(f"{PAGE.name} has no place for the settings of {name}: write {mark}{END}")
        text = "".join([above, mark, HEAD, *rows, END, below])
    return text


def _tables() -> dict[str, list[str]]:
    tables: dict[str, list[str]] = {}
    for one in described(NodeConfig):
        tables.setdefault(one.setting.topic or TOP, []).append(_row(one))
    return tables


def _row(one: DescribedSetting) -> str:
    cells = (f"`{one.setting.flag}`", f"`{one.setting.name}`", one.default and f"`{one.default}`", one.meaning)
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |\n"


if __name__ == "__main__":
    PAGE.write_text(with_tables(PAGE.read_text()))
