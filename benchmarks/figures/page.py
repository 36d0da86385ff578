"""Write the figures of a part between its markers in docs/performance.md, and say where all figures come from.

The first marker of a block records its commit and machine, so the page stays true where the results are not at hand:

    <!-- exchange: commit 279ed355; AMD EPYC, 2 cores, Python 3.11 -->
"""

from __future__ import annotations

import re
import textwrap

END = "<!-- end -->"
MEASURED = re.compile(r"^<!-- ([\w-]+): commit (.*?); (.*) -->$", re.MULTILINE)
WIDTH = 120


def with_block(page: str, name: str, block: str, commit: str, machine: str) -> str:
    """Return the page with these figures of a part. Raises `ValueError` if it has no place for them."""
    return with_origin(_replaced(page, name, f"<!-- {name}: commit {commit}; {machine} -->", block))


def with_origin(page: str) -> str:
    """Return the page with a block `origin` that names each commit and machine of its figures once."""
    machines: dict[str, dict[str, list[str]]] = {}
    for name, commit, machine in MEASURED.findall(page):
        machines.setdefault(machine, {}).setdefault(commit, []).append(f"`{name}`")
    origins = [(machine, commit) for machine, commits in machines.items() for commit in commits]
    if len(origins) == 1:
        text = f"All figures are of commit {origins[0][1]}, on {origins[0][0]}."
    else:
        text = "The parts of this page were measured on different commits or machines."
        for machine, commits in machines.items():
            listed = (f"{', '.join(names)} at {commit}" for commit, names in commits.items())
            text += f" On {machine}: {'; '.join(listed)}."
    if any("+" in commit for _, commit in origins):
        text += " A + marks uncommitted changes."
    return _replaced(page, "origin", "<!-- origin -->", textwrap.fill(text, WIDTH, break_on_hyphens=False))


def _replaced(page: str, name: str, marker: str, block: str) -> str:
    found = re.search(rf"^<!-- {re.escape(name)}(?:: .*)? -->\n(?:(?!<!--).*\n)*{END}$", page, re.MULTILINE)
    if not found:
        raise ValueError(f"the page has no place for {name}: add the lines <!-- {name} --> and {END}")
    return f"{page[: found.start()]}{marker}\n\n{block}\n\n{END}{page[found.end() :]}"
