"""Build the command line of the script that `adpsgd-node up` runs, with the daemon's own Python."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from adpsgd_node.daemon.script.identity import names_launcher, script_name, started_by_ranks
from adpsgd_node.errors import ConfigError

OWN_TASKS = "adpsgd_node."
"""Prefix of the modules that come with this package."""
AUTO = str(Path(__file__).parents[2] / "auto" / "__main__.py")
"""The program that runs a script for `--auto`."""
HASH_SEED = "PYTHONHASHSEED"


def with_hash_seed(environment: Mapping[str, str], run: str) -> dict[str, str]:
    """Return a script's environment with a hash seed that follows from the run's name, unless the user has set one.

    Python otherwise orders a set of strings differently in each process, so that `list(set(labels))` would number the
    classes differently on each node. It takes an empty value as not set.
    """
    return {**environment, HASH_SEED: environment.get(HASH_SEED) or str(zlib.crc32(run.encode()))}


@dataclass(frozen=True, slots=True)
class Script:
    """A training script as a command line."""

    name: str
    """The name of its file or module, for the log. Its arguments may be secrets."""
    argv: tuple[str, ...]
    folder: Path | None = None
    """Where Python looks first for the modules that the script imports; None: not among the user's files."""

    @classmethod
    def of(cls, arguments: tuple[str, ...]) -> Script:
        """Build the script that `python ARGUMENTS...` would run; the CLI has checked that the file or module exists."""
        name, is_module = script_name(arguments), arguments[:1] == ("-m",)
        if is_module and arguments[1].startswith(OWN_TASKS):
            return cls(name, (sys.executable, "-P", *arguments))  # -P: our own tasks import none of the user's files
        return cls(name, (sys.executable, *arguments), Path.cwd() if is_module else Path(arguments[0]).resolve().parent)

    def unchanged(self, run: str) -> Script:
        """Return the script as `--auto` starts it for a run. Raises `ConfigError` if a launcher starts no file."""
        python, *words = self.argv
        if not names_launcher(words):
            return replace(self, argv=(python, AUTO, run, *words[words[0] == "-P" :]))
        if "--" in words and words[words.index("--") - 1] == "-m":  # as `--ranks` starts a module
            at = words.index("--")
            return replace(self, argv=(python, *words[: at - 1], "--", AUTO, run, "-m", *words[at + 1 :]))
        at = next((at for at, word in enumerate(words) if word.endswith(".py") and Path(word).is_file()), 0)
        if (script := started_by_ranks(words)) and Path(script[0]).is_file():  # a console command has no .py
            at = len(words) - len(script)
        if not at:
            raise ConfigError(
                f"--auto finds no file that ends in .py among the arguments of {self.name}: use --ranks, not a launcher"
            )
        return replace(self, argv=(python, *words[:at], AUTO, run, *words[at:]))

    def hidden_modules(self) -> list[Path]:
        """Find the user's files that shadow a module of Python's standard library when the script imports it."""
        if self.folder is None:
            return []
        names = sorted(sys.stdlib_module_names.difference(sys.builtin_module_names))
        files = (self.folder / place for name in names for place in (f"{name}.py", f"{name}/__init__.py"))
        return [file for file in files if file.is_file()]
