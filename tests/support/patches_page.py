"""Write the table of patches in docs/reference/auto.md from `adpsgd_node.system.patches`; `make docs` runs this."""

from pathlib import Path

from adpsgd_node.system.patches import Patch

PAGE = Path(__file__).parents[2] / "docs/reference/auto.md"
HEAD = "| what is replaced | where | in order to |\n|---|---|---|\n"


def with_table(page: str) -> str:
    """Return the page with a row for each patch below the table's head."""
    before, rest = page.split(HEAD)
    rows = "".join(f"| {patch.targets} | {patch.scope.value} | {patch.purpose} |\n" for patch in Patch)
    after = rest.partition("\n\n")[2]
    return before + HEAD + rows + (after and f"\n{after}")


if __name__ == "__main__":
    PAGE.write_text(with_table(PAGE.read_text()))
