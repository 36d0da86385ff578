"""Start nodes in a session of their own, so that they outlive the terminal, and wait until they train.

The new process gets ordinary options instead of a join token, so the token is neither in its command line nor in its
environment. Its output is passed on while this command waits. After that, the output is only in the nodes' logs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence

from adpsgd_cli.node.lookup import ASK_TIMEOUT_S
from adpsgd_cli.per_gpu.local_node import UP
from adpsgd_node.config import runtime_dir
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import AlgorithmName, NodeConfig
from adpsgd_node.daemon.control.admin import fetch_status, hold_name, request_invitation
from adpsgd_node.daemon.control.invitation import HEADING
from adpsgd_node.daemon.control.node_files import KILLED, ended_nodes, socket_path
from adpsgd_node.daemon.script.typed_command import RELAYED_VARIABLE
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.wire.admin import Status

POLL_INTERVAL_S = 0.25
INVITATION_TIMEOUT_S = 10.0
READ_BYTES = 1 << 20
"""Most output that is passed on at once; no pipe holds more."""
INTERRUPTED = 130


def run_detached(
    arguments: Sequence[str], environment: Mapping[str, str], nodes: Sequence[NodeConfig], *, invite: bool
) -> int:
    """Start `adpsgd-node up` with these arguments; return when its nodes train or have ended.

    Returns the exit code of a node that has failed, else 0. Raises `NameInUseError` before anything is started.
    nodes: those that the arguments start. invite: print the command that adds a machine.
    """
    for node in nodes:  # else a node that runs already would be taken for the new one
        hold_name(runtime_dir(), node.run, node.name).close()
    if sys.stderr.isatty() and len(nodes) == 1:  # sentences do not say which node has written them
        environment = {**environment, RELAYED_VARIABLE: "1"}
    started_at = time.time()
    process = subprocess.Popen(  # noqa: S603 - our own interpreter and module; no shell
        [*UP, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=environment,
        start_new_session=True,
    )
    assert process.stdout is not None, "it was asked for"
    with process.stdout as output:
        os.set_blocking(output.fileno(), False)
        try:
            return asyncio.run(_wait(process, output.fileno(), nodes, started_at, invite=invite))
        except KeyboardInterrupt:
            print(f"\nThe start goes on in the background. {_commands(nodes)}", file=sys.stderr)
            return INTERRUPTED


async def _wait(
    process: subprocess.Popen[bytes], output: int, nodes: Sequence[NodeConfig], started_at: float, *, invite: bool
) -> int:
    """Pass on the output of `process` until it ends, or until each of its nodes trains or has ended."""
    while True:
        code = process.poll()
        _pass_on(output)  # after the poll, so that the last lines of an ended process are shown, too
        if code is not None:
            if code < 0:
                print(f"adpsgd-node: signal {-code} has killed the node: see `adpsgd-node explain`", file=sys.stderr)
            return code if code >= 0 else 128 - code
        answering = [(node, status) for node in nodes if (status := await _status(node)) is not None]
        training = [node for node, status in answering if has_started(node, status)]
        if invite and (hosts := [node for node, status in answering if _can_invite(status)] or training):
            invite = False
            await _invite(hosts[0])  # at once, so that other machines load their scripts meanwhile
        notes = [note for node in nodes for note in ended_nodes(runtime_dir(), node.run, node.name)]
        codes = [1 if note.exit_code == KILLED else note.exit_code for note in notes if note.at >= started_at]
        if training and len(training) + len(codes) >= len(nodes):
            _pass_on(output)
            _conclude(training)
            return next(filter(None, codes), 0)
        await asyncio.sleep(POLL_INTERVAL_S)  # a node announces its first step to nobody


def _pass_on(output: int) -> None:
    """Copy what has arrived in a pipe to stderr."""
    with contextlib.suppress(BlockingIOError):  # nothing has
        sys.stderr.buffer.write(os.read(output, READ_BYTES))
        sys.stderr.buffer.flush()


async def _status(node: NodeConfig) -> Status | None:
    """Return a node's status; None if it does not answer."""
    try:
        return await fetch_status(socket_path(runtime_dir(), node.run, node.name), ASK_TIMEOUT_S)
    except AdpsgdError:
        return None


def _can_invite(status: Status) -> bool:
    """Return whether a node is in its run, and has started its script."""
    return status.self_member.phase is not Phase.JOINING and status.evidence.script_pid > 0


def has_started(node: NodeConfig, status: Status) -> bool:
    """Return whether a node's status shows that its start has succeeded, and that it is not about to end."""
    if status.self_member.phase is Phase.FINISHED:
        return node.target.stay
    # With a baseline, the first step may need machines that the user starts only after this command has returned.
    stepped = status.step > 0 or node.algorithm is not AlgorithmName.AD_PSGD
    return status.self_member.phase in (Phase.TRAINING, Phase.SETTLING) and stepped


def _conclude(nodes: Sequence[NodeConfig]) -> None:
    """Print how to reach the running nodes."""
    names = ", ".join(node.name for node in nodes)
    print(f"\nRunning in the background, also after this terminal closes: {names}. {_commands(nodes)}", file=sys.stderr)


async def _invite(node: NodeConfig) -> None:
    """Print the command that adds a machine, as `adpsgd-node invite` does."""
    try:
        path = socket_path(runtime_dir(), node.run, node.name)
        command = await request_invitation(path, INVITATION_TIMEOUT_S)
    except AdpsgdError as error:  # the nodes have started nevertheless
        print(f"adpsgd-node: {error}. `adpsgd-node invite` tries again to print the invitation", file=sys.stderr)
        return
    print(HEADING, file=sys.stderr)
    print(command, flush=True)


def _commands(nodes: Sequence[NodeConfig]) -> str:
    """Return the commands that watch and stop the nodes."""
    which = (nodes[0].name if len(nodes) == 1 else "NODE") + f" --run {nodes[0].run}" * (nodes[0].run != "default")
    return f"\n  To watch: adpsgd-node logs -f {which}\n  To stop:  adpsgd-node drain {which}"
