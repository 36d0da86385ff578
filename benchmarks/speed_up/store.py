"""Keep the result of each cell of a table in a file, so that a measurement goes on where it has stopped."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class Store:
    """The results in one folder."""

    folder: Path
    small: bool = False
    """Whether the runs are tiny, which only shows that everything works."""

    def stored(self, name: str) -> dict[str, Any] | None:
        file = self._file(name)
        return json.loads(file.read_text()) if file.exists() else None

    def lacks(self, name: str, commit: str) -> bool:
        """Return whether a cell needs a run.

        A result of nodes holds only for its commit. Other cells run none of our code, so their results always hold.
        """
        return (stored := self.stored(name)) is None or stored.get("commit", commit) != commit

    def fill(self, name: str, run: Callable[[Path], dict[str, Any]], commit: str = "") -> bool:
        """Store what `run` returns, which gets a folder for its logs. Return False if it has failed."""
        file = self._file(name)
        try:
            result = run(file.with_suffix("")) | ({"commit": commit} if commit else {})
        except (RuntimeError, OSError, subprocess.TimeoutExpired) as error:  # nobody watches so long a run
            print(f"{name}: {error}", file=sys.stderr, flush=True)
            return False
        file.with_suffix(".part").write_text(json.dumps(result))
        file.with_suffix(".part").rename(file)
        print(name, result, file=sys.stderr, flush=True)
        return True

    def _file(self, name: str) -> Path:
        return self.folder / f"{name}{'-small' if self.small else ''}.json"
