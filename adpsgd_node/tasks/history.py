"""Write a script's results to files, for plots and comparisons: its loss over time, and the test results of its model.

The file of losses has one JSON object per line. A failure to write is only reported, as the model matters more.
"""

from __future__ import annotations

import errno
import io
import json
import math
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType

HISTORY_FILE = "history.jsonl"

LEAST_INTERVAL_S = 0.1
FRACTION = 1e-4
"""Least time between two lines, as a fraction of the elapsed time: at most 10,000 lines while that grows e-fold."""

RESULT_FILE = "result.json"


class LossHistory:
    """Writes `step` (of this node), `samples_total` (of the whole run), `elapsed_s` and `loss`; a context manager.

    `elapsed_s` counts from the start of the script; `loss` is the mean over the steps since the line before, or null if
    that is not finite. If the file cannot be written, training goes on without it, after one message on stderr.
    """

    def __init__(self, path: Path, *, step: int, clock: Callable[[], float] = time.perf_counter) -> None:
        """`step`: steps that the run has already done; 0 starts a new file, else lines are appended."""
        self._path = path
        self._file: io.FileIO | None = None
        self._complained = False
        try:
            self._file = io.FileIO(path, "a" if step else "w")
        except OSError as error:
            self._complain(error)
        self._clock = clock
        self._began = clock()
        self._due_s = 0.0
        self._losses: list[float] = []
        self._last = (0, 0)

    def add(self, step: int, samples_total: int, loss: float) -> None:
        """Record one step. It is written with the next line that is due."""
        self._losses.append(loss)
        self._last = (step, samples_total)
        if self._clock() - self._began >= self._due_s:
            self._write()

    def __enter__(self) -> LossHistory:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._losses:
            self._write()
        if self._file is not None:
            self._file.close()

    def _write(self) -> None:
        elapsed_s = self._clock() - self._began
        loss = math.fsum(self._losses) / len(self._losses) if all(map(math.isfinite, self._losses)) else None
        step, samples_total = self._last
        line = {"step": step, "samples_total": samples_total, "elapsed_s": round(elapsed_s, 6), "loss": loss}
        self._append((json.dumps(line) + "\n").encode())
        self._losses = []
        self._due_s = elapsed_s + max(LEAST_INTERVAL_S, FRACTION * elapsed_s)

    def _append(self, line: bytes) -> None:
        """Append a whole line or nothing."""
        if self._file is None:
            return
        end = self._file.seek(0, io.SEEK_END)
        try:
            if self._file.write(line) == len(line):
                return
            self._file.truncate(end)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError as error:
            self._complain(error)

    def _complain(self, error: OSError) -> None:
        if not self._complained:
            self._complained = True
            print(
                f"cannot write losses to {self._path}: {error.strerror or error}. Training goes on, but its losses "
                "are not recorded",
                file=sys.stderr,
            )


def write_result(folder: Path, result: Mapping[str, float]) -> None:
    """Write `result.json`. If that fails, only print why to stderr."""
    path = folder / RESULT_FILE
    try:
        path.write_text(json.dumps(dict(result)) + "\n")
    except OSError as error:
        why = error.strerror or error
        print(
            f"cannot write the test results to {path}: {why}. The test results are in the output above", file=sys.stderr
        )
