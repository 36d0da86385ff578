"""Write the tables of patches in docs/reference/auto.md from `adpsgd_node.system.patches`; `make docs` runs this."""

from pathlib import Path

from adpsgd_node.system.patches import Patch, Scope

PAGE = Path(__file__).parents[2] / "docs/reference/auto.md"
BEGIN, END = "<!-- patches -->\n", "<!-- end -->\n"


def with_table(page: str) -> str:
    """Return the page with a table for each scope between its marks."""
    before, rest = page.split(BEGIN)
    tables = (
        f"| replaced {scope.value} | in order to |\n|---|---|\n"
        + "".join(f"| {patch.targets} | {patch.purpose} |\n" for patch in Patch if patch.scope is scope)
        for scope in Scope
    )
    return before + BEGIN + "\n".join(tables) + END + rest.partition(END)[2]


if __name__ == "__main__":
    PAGE.write_text(with_table(PAGE.read_text()))
