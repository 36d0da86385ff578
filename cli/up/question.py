"""Ask at a terminal whether an unfinished run is to continue, if its experiment has changed since the last start."""

from __future__ import annotations

import os
import select
import sys
import termios
from collections.abc import Sequence

from adpsgd_cli.reset import folders_of, joins_others
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.run.experiment import Experiment
from adpsgd_node.daemon.script.terminal import STDIN, has_terminal
from adpsgd_node.errors import AdpsgdError

ANSWER_LIMIT_S = 300.0
"""Longest wait for an answer. A container or a tmux session may have a terminal at which nobody sits."""
MAX_ANSWER_BYTES = 4096
_ANSWERS = {b"c": False, b"continue": False, b"b": True, b"begin": True}


def wants_new_run(nodes: Sequence[NodeConfig], command: Sequence[str]) -> bool:
    """Return whether the user has chosen to reset the run of the nodes that are about to start.

    Raises `AdpsgdError` if the user ends the input instead.
    """
    if not (has_terminal() and sys.stderr.isatty()) or joins_others(nodes):
        return False
    if not (changes := Experiment(nodes[0]).changes(command)):
        return False
    folders = folders_of(nodes)
    if not any(one.samples for one in folders) or any(one.is_finished or one.in_use for one in folders):
        return False
    termios.tcflush(STDIN, termios.TCIFLUSH)  # what was typed before the question is no answer to it
    print(f"The run {nodes[0].run!r} is unfinished, and has changed since its last start: {changes}.", file=sys.stderr)
    terminal = select.poll()
    terminal.register(STDIN, select.POLLIN)
    while True:
        question = "Continue with its model (c), or begin a new run, as --fresh does (b)? Nothing is deleted. [c/b] "
        print(question, end="", file=sys.stderr, flush=True)
        if not terminal.poll(1000 * ANSWER_LIMIT_S):
            print(f"\nNo answer within {ANSWER_LIMIT_S:g} s, so the run continues.", file=sys.stderr)
            return False
        if not (line := os.read(STDIN, MAX_ANSWER_BYTES)):  # unbuffered, as further lines are for the script
            raise AdpsgdError("nothing was changed, and no node was started: type the command again, and answer c or b")
        if (answer := _ANSWERS.get(line.strip().lower())) is not None:
            return answer
