"""Run a node for each GPU of this machine as a child process: pass signals on to all, and restart a node that fails.

A service manager sees only this process, so it cannot restart a single node. This process does so instead, as long as
another of its nodes still runs. Once no node runs, this process ends, and leaves the decision about a restart to
whatever has started it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from adpsgd_cli.per_gpu.usable_gpu import device_environment
from adpsgd_node import errors
from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.config import compose
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.run.next_commands import as_options
from adpsgd_node.daemon.runtime.stop import USER_SIGNALS
from adpsgd_node.daemon.script.terminal import has_terminal
from adpsgd_node.errors import CheckpointError, ConfigError
from adpsgd_node.settings.address import split_address
from adpsgd_node.system.processor import usable_processors

UP = (sys.executable, "-P", "-m", "adpsgd_cli", "up")
THREADS = "OMP_NUM_THREADS"
SEEDS_HERE = 2
"""Number of nodes, from the first one on, through which all other nodes of this machine join."""

Given = Mapping[str, object]

RESTART_PAUSE_S = 10.0
"""Time between a node's failure and its restart. Nodes that all fail for one reason usually end within it."""
HEALTHY_S = 300.0
"""A node that has run for this long, while the run has advanced, starts a new count of restarts, as a script does."""
POLL_INTERVAL_S = 0.1

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_LASTING_ERRORS = (
    errors.ConfigError,
    errors.RunMismatchError,
    errors.SchemaMismatchError,
    errors.TrainerError,
    errors.ModelError,
    errors.RunFinishedError,
    errors.DisagreementError,
)
_FINAL_CODES = frozenset({0, *(128 + each for each in _STOP_SIGNALS), *(each.exit_code for each in _LASTING_ERRORS)})
"""Exit codes of a node that has finished or was stopped, and of errors that a restart does not fix."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeCommand:
    """How to start one node."""

    name: str
    arguments: Sequence[str]
    environment: Mapping[str, str]
    max_restarts: int
    """How many times in a row the node is restarted."""
    unfinished_exit_code: int
    """The exit code with which the node says that it was stopped."""
    progress: Callable[[], int]
    """Returns the samples that the run has trained, as far as the node has stored that."""


def run_together(commands: Sequence[NodeCommand]) -> int:
    """Run the nodes until none runs any more. Returns the first of their last exit codes that is not 0.

    A node that was stopped alone does not count if another one has then finished the run.
    """
    children: list[_Child] = []
    received_signals: list[int] = []
    passed_on = 0
    # Several scripts would take each other's input. A node has a session of its own, so it cannot tell by itself
    # whether this process is a background job.
    stdin = None if len(commands) == 1 and has_terminal() else subprocess.DEVNULL

    def stopping() -> bool:
        return any(number in _STOP_SIGNALS for number in received_signals)

    # The handler only notes the signal, so that one which arrives while a child is being started reaches that child.
    passed = (*_STOP_SIGNALS, *USER_SIGNALS)
    before = {each: signal.signal(each, lambda number, _: received_signals.append(number)) for each in passed}
    try:
        children += (_Child(command, stdin) for command in commands if not stopping())
        while True:
            for number in received_signals[passed_on:]:
                passed_on += 1
                for child in children:
                    child.process.send_signal(number)
            ended = [child for child in children if child.process.poll() is not None]
            if len(ended) == len(children):
                if not children:  # the signal came before the first start
                    return 128 + received_signals[-1]
                is_finished = not stopping() and any(child.exit_code == 0 for child in children)
                codes = [child.exit_code for child in children if not (is_finished and child.was_stopped)]
                return next(filter(None, codes), 0)
            for child in ended:
                if not stopping():
                    child.restart_when_due()
            time.sleep(POLL_INTERVAL_S)  # poll: one loop watches signals, exits and the times of restarts
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class _Child:
    """The process of one node, across its restarts."""

    def __init__(self, command: NodeCommand, stdin: int | None) -> None:
        self._stdin = stdin
        self._command = command
        self._restarts = 0
        self._furthest = 0
        """The run's progress at the node's earlier failures."""
        self._ended_at: float | None = None
        """When the process was found to have failed; None while it runs."""
        self._start()

    @property
    def exit_code(self) -> int:
        """The code of the process, which has ended, as a shell reports it."""
        code = self.process.returncode
        return code if code >= 0 else 128 - code  # -N: signal N ended the process

    @property
    def was_stopped(self) -> bool:
        """Whether the process, which has ended, was told to leave before the run's end."""
        return self.exit_code == self._command.unfinished_exit_code

    def restart_when_due(self) -> None:
        """Start the process, which has ended, again if it has failed and the pause is over."""
        if self.exit_code in _FINAL_CODES or self.was_stopped:
            return
        now = time.monotonic()
        if self._ended_at is None:
            self._ended_at = now
            progress = self._command.progress()
            if progress > self._furthest and now - self._started_at >= HEALTHY_S:
                self._restarts = 0
            self._furthest = max(self._furthest, progress)
            self._report_failure()
        if self._restarts < self._command.max_restarts and now - self._ended_at >= RESTART_PAUSE_S:
            self._restarts += 1
            self._start()

    def _start(self) -> None:
        self._started_at = time.monotonic()
        self._ended_at = None
        self.process = subprocess.Popen(  # noqa: S603 - our own interpreter and module; no shell
            self._command.arguments,
            stdin=self._stdin,
            # The other nodes may have finished the run while this one was down.
            env={**self._command.environment, **({"ADPSGD_ALLOW_FINISHED": "true"} if self._restarts else {})},
            start_new_session=True,  # Ctrl-C then reaches the node only through this process, once
        )

    def _report_failure(self) -> None:
        most = self._command.max_restarts
        following = (
            f"it is started again in {RESTART_PAUSE_S:g} s if another node of this machine still runs"
            if self._restarts < most
            else f"it stays down, as it was restarted {most} times in a row (--max-restarts)"
        )
        with contextlib.suppress(OSError):  # the terminal has closed, or `--detach` has returned
            print(
                f"adpsgd-node: {self._command.name} ended with exit code {self.exit_code}; {following}", file=sys.stderr
            )


@dataclass(frozen=True, slots=True)
class LocalNode:
    """Device and settings of one node."""

    device: str
    """Its GPU, as a value of CUDA_VISIBLE_DEVICES."""
    given: dict[str, object]
    """Its settings by name, in the form that `up` takes."""

    def flags(self) -> list[str]:
        """Return the settings as options of `adpsgd-node up`."""
        return as_options(self.given)


def plan_nodes(devices: Sequence[str], config_path: Path | None, given: Given) -> list[LocalNode]:
    """Return a node for each device, with its own name, ports and folders. Raises `ConfigError`."""
    base = compose(NodeConfig, config_path, given)
    if split_address(base.network.listen)[1] == 0:
        raise ConfigError("--per-gpu needs --listen with a port other than 0: each GPU's node takes the next port")
    addresses = [_shift_port(base.network.advertise or base.network.listen, number) for number in range(len(devices))]
    nodes = []
    for number, device in enumerate(devices):
        name = f"{base.name}-gpu{number}"
        own: dict[str, object] = {
            "name": name,
            "listen": _shift_port(base.network.listen, number),
            "seeds": ",".join([*base.network.seeds, *(a for a in addresses[:SEEDS_HERE] if a != addresses[number])]),
        }
        if base.network.advertise:
            own["advertise"] = addresses[number]
        if base.network.http:
            own["http"] = _shift_port(base.network.http, number)
        if base.output is not None:
            own["output"] = str(base.output / name)
        if base.checkpoint.checkpoints is not None:
            own["checkpoints"] = str(base.checkpoint.checkpoints / name)
        node = LocalNode(device, {**given, **{key: value or None for key, value in own.items()}})
        compose(NodeConfig, config_path, node.given)  # check every node's settings before one is started
        nodes.append(node)
    return nodes


def run_nodes(
    nodes: Sequence[LocalNode],
    config_path: Path | None,
    command: Sequence[str],
    inherited: Mapping[str, str],
    *,
    invite: bool = False,
) -> int:
    """Run the nodes until all have ended, and pass signals on to each. Returns the first exit code that is not 0.

    inherited: the environment of all nodes. invite: whether the first node shows a join token.
    """
    file = [] if config_path is None else [f"--config={config_path}"]
    threads = str(max(1, usable_processors(os.environ) // len(nodes)))
    configs = [compose(NodeConfig, config_path, node.given) for node in nodes]
    return run_together(
        [
            NodeCommand(
                name=str(node.given["name"]),
                arguments=[
                    *UP,
                    *file,
                    *node.flags(),
                    *(["--invite"] if invite and node is nodes[0] else []),
                    *command,
                ],
                environment={THREADS: threads, **inherited, **device_environment(node.device)},
                max_restarts=config.max_restarts,
                unfinished_exit_code=config.unfinished_exit_code,
                progress=partial(_stored_samples, config.folder),
            )
            for node, config in zip(nodes, configs, strict=True)
        ]
    )


def _stored_samples(folder: Path) -> int:
    """Return the run's samples as a node has stored them in its output folder; 0 if it has not."""
    try:
        record = read_run(folder)
    except CheckpointError:  # the node reports a damaged record
        return 0
    return 0 if record is None else record.samples


def _shift_port(address: str, number: int) -> str:
    """Return the address with `number` added to its port; port 0 stays 0."""
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + number if int(port) else 0}"
