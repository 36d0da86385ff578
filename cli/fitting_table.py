"""Lay out a table that fits the terminal: it leaves out whole columns instead of cutting cells."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from rich.console import Console, ConsoleOptions
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from adpsgd_node.text import printable

UNLIMITED = 1_000_000


def wide_console(*, stderr: bool = False) -> Console:
    """Return a console that is as wide as the terminal, or of unlimited width in a pipe."""
    console = Console(stderr=stderr, highlight=False)
    return console if console.is_terminal else Console(stderr=stderr, highlight=False, width=UNLIMITED)


class FittingTable:
    """A table that rich can print, without its least important columns if it would be too wide."""

    def __init__(
        self,
        rows: Sequence[Mapping[str, str | Text]],
        titles: Sequence[str],
        *,
        least_first: Sequence[str],
        numbers: Collection[str] = (),
    ) -> None:
        """Create a table of these rows, with a column for each title.

        least_first: the titles of the columns that may be left out, the least important first.
        """
        self._rows = rows
        self._titles = titles
        self._least_first = least_first
        self._numbers = numbers

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Table]:
        for count in range(len(self._least_first) + 1):
            table = self._table([title for title in self._titles if title not in self._least_first[:count]])
            if Measurement.get(console, options.update(max_width=UNLIMITED), table).maximum <= options.max_width:
                break
        yield table

    def _table(self, titles: Sequence[str]) -> Table:
        table = Table(header_style="bold")
        for title in titles:
            # fold: a name that is wider than the terminal wraps
            table.add_column(title, justify="right" if title in self._numbers else "left", overflow="fold")
        for row in self._rows:
            table.add_row(*(Text(printable(cell)) if isinstance(cell := row[title], str) else cell for title in titles))
        return table
