"""Send the curves of one node from stdin to a tracker: `python -m adpsgd_node.tracking NAME`.

Runs as a separate process, as trackers' clients start threads, wait for servers and may hang or fail, which must not
affect the node or its script. The first line of stdin describes the node, and each further line is a point, all as
JSON. The process ends at the end of stdin.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterable

from adpsgd_node.tracking.tracker import Point, TrackedNode, TrackerName, tracker_of

WARNING = "warning: "
"""Start of a line that the node logs as a warning."""
YIELD = 10
"""Niceness, so that training has priority."""


def follow(name: TrackerName, lines: Iterable[str], say: Callable[[str], None]) -> int:
    """Track the points in `lines` until they end. Returns the exit code; `say` reports to the node's log."""
    source = iter(lines)
    try:
        tracker = tracker_of(name, TrackedNode(**json.loads(next(source))))
    except Exception as error:  # clients may raise anything
        say(
            f"{WARNING}training goes on, but this node draws no curves until this node is started again: "
            f"{_words(error)}"
        )
        return 1
    say(tracker.place)
    failed = ""
    for line in source:
        try:
            tracker.add(Point(**json.loads(line)))
            failed = ""
        except Exception as error:  # the server may be back for the next point
            if not failed:
                say(
                    f"{WARNING}training goes on, but the curves of this node have a gap until this error is "
                    f"corrected: {_words(error)}"
                )
            failed = _words(error)
    try:
        tracker.close()
    except Exception as error:
        say(f"{WARNING}the last points may be missing from the curves of this node: {_words(error)}")
        return 1
    return 0


def _words(error: Exception) -> str:
    """Return the class and first line of an error, as trackers' errors may be long."""
    first = next(iter(str(error).strip().splitlines()), "")
    return f"{type(error).__name__}: {first}" if first else type(error).__name__


def main() -> None:
    # These signals are meant for the node, which still sends its last points.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    os.nice(YIELD)
    sys.exit(follow(TrackerName[sys.argv[1]], sys.stdin, lambda text: print(text, flush=True)))


if __name__ == "__main__":
    main()
