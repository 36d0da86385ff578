"""Warn about options of `up` that were typed after the script: the script gets them, and may not know them.

Whether it knows them mostly shows in its source: a parser is given the options' names, or derives them from variables.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from adpsgd_node.config import settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.script.console_command import entry_point
from adpsgd_node.daemon.script.identity import script_file

MAX_SOURCE_BYTES = 1 << 20

_FLAG_DERIVING_PARSERS = re.compile(
    r"\b(HfArgumentParser|TrlParser|LightningCLI|typer|tyro|fire|jsonargparse|simple_parsing|pydantic_settings|draccus|absl)\b"
)
"""Parsers that derive an option such as `--epochs` from a variable named epochs."""


def misplaced_option_warnings(command: Sequence[str]) -> list[str]:
    """Return a warning if a script gets options of `up` that it does not seem to know, else an empty list."""
    path = script_file(command)
    if path is not None and entry_point(str(path)):
        return []  # the file of an installed command does not show which options the command knows
    source = "" if path is None else _source(path)
    start = 2 if command[:1] == ("-m",) else 1  # index of the script's first argument
    own, moved = _sort(command[start:], source)
    if not moved:
        return []
    words, script = sys.argv[1:], command[start - 1]
    before = words[1 : len(words) - len(command[start:]) - 1]  # the options typed before the script
    better = shlex.join(["adpsgd-node", *words[:1], *moved, *before, script, *own])
    return [
        f"options after the script go to the script, but {script} does not seem to know {shlex.join(moved)}. "
        f"To set this for the node, type: {better}"
    ]


def _sort(arguments: Sequence[str], source: str) -> tuple[list[str], list[str]]:
    """Split a script's arguments into its own, and options of `up` that its source does not mention."""
    takes_value = {setting.flag: setting.type is not bool for setting in settings(NodeConfig) if not setting.retired}
    takes_value |= {"--config": True, "--per-gpu": False, "--ranks": True}
    own: list[str] = []
    moved: list[str] = []
    words = list(arguments)
    while words:
        word = words.pop(0)
        flag, equals, _ = word.partition("=")
        if word == "--":
            return [*own, word, *words], moved
        if flag not in takes_value or _takes(source, flag):
            own.append(word)
            continue
        moved.append(word)
        if takes_value[flag] and not equals and words and not words[0].startswith("--"):
            moved.append(words.pop(0))
    return own, moved


def _takes(source: str, flag: str) -> bool:
    """Return whether a script's source suggests that it takes an option."""
    name = flag.removeprefix("--").replace("-", "[-_]")
    if re.search(rf"--{name}\b", source):
        return True
    return bool(re.search(rf"\b{name}\b", source) and _FLAG_DERIVING_PARSERS.search(source))


def _source(path: Path) -> str:
    """Return the beginning of a script's source; empty if it cannot be read."""
    try:
        with path.open("rb") as file:
            return file.read(MAX_SOURCE_BYTES).decode(errors="replace")
    except OSError:
        return ""
