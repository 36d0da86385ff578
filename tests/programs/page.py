"""Write a program's result into its row of the manual."""

from __future__ import annotations

import re

from programs.catalog import Program
from programs.judge import Result
from pythons.environment import ROOT

PAGE = ROOT / "docs/reference/public-scripts.md"
BEGIN, END = "<!-- programs -->\n", "<!-- end -->\n"


def row(program: Program, result: Result) -> str:
    cells = (
        f"{program.project} {program.version}",
        program.script,
        "backward only" if result.is_backward_only else "repeating",
        f"{100 * result.most_samples:.0f} %",
        f"{result.loss:.3f}",
        f"{result.alone.loss:.3f}",
        "a moving average" if program.saves_average else "the run's model",
    )
    return f"| {' | '.join(cells)} |"


def with_row(page: str, program: Program, result: Result) -> str:
    """Return the page with this result, in place of the program's earlier row or at the end of the table."""
    before, rest = page.split(BEGIN)
    table, after = rest.split(END, 1)
    new = row(program, result) + "\n"
    earlier = re.search(rf"\| {re.escape(program.project)} \S+ \| {re.escape(program.script)} \|.*\n", table)
    return before + BEGIN + (table.replace(earlier[0], new) if earlier else table + new) + END + after
