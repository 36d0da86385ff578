"""Get the descriptions of the peers' code, and answer `Membership/DescribeCode` with this node's.

A node's report has only a fingerprint of its description, so nodes with equal code never call each other. The call
carries the caller's description, too, as a caller behind a router cannot be asked for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import Mapping
from dataclasses import replace

from adpsgd_node.core.joining.project_code import CodeDifference, ProjectCode
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.relay import call_address
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.runtime.task import Tasks, in_thread
from adpsgd_node.daemon.script.identity import script_arguments
from adpsgd_node.daemon.script.project import code_key, folder_code
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import ConfigError, TransportError, WireError
from adpsgd_node.ids import Address, RunId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.recent import RecentDict
from adpsgd_node.wire.code import (
    CodeRequest,
    decode_code,
    decode_code_request,
    decode_imported,
    encode_code,
    encode_code_request,
)

MAX_VARIANTS = 8
"""Most descriptions of peers that a node asks for: in a large run, each node may have an argument of its own."""
CALL_TIMEOUT_S = 20.0
"""Time for a call; also the least time until the same description is asked for again."""


class CodeExchange:
    """The descriptions of this node's code and of its peers' code."""

    def __init__(
        self, config: NodeConfig, training: TrainerView, transport: Transport, credentials: Credentials, tasks: Tasks
    ) -> None:
        self.known: RecentDict[str, ProjectCode] = RecentDict(2 * MAX_VARIANTS)
        """The descriptions that peers have sent, by their fingerprints."""
        self._config = config
        self._training = training
        self._transport = transport
        self._credentials = credentials
        self._tasks = tasks
        self._key = secrets.token_bytes(32)  # stays if the run's key cannot be read: nothing is compared then
        self._own: tuple[str, ProjectCode | None] = "", None
        self._made_from: object = None
        self._asked_at: RecentDict[str, float] = RecentDict(2 * MAX_VARIANTS)
        self._call: asyncio.Task[None] | None = None
        self._searching = asyncio.Lock()

    def own(self) -> tuple[str, ProjectCode | None]:
        """Return the fingerprint and description of this node's code; empty and None until its script has joined."""
        training = self._training
        # A restarted script may have other code, and new certificates may come from a new key.
        if (source := (training.code, training.script_command, self._credentials.current())) != self._made_from:
            self._made_from = source
            with contextlib.suppress(ConfigError):  # the credentials report it
                self._key = code_key(self._config)
            if training.code:
                code = decode_imported(training.code).keyed(self._key, script_arguments(training.script_command))
                self._own = code.fingerprint(), code
        return self._own

    def ask(self, peers: Mapping[Member, str], now: float) -> None:
        """Ask one peer for a description that is not known yet. peers: the fingerprint that each has reported."""
        fingerprint, own = self.own()
        if own is None or (self._call is not None and not self._call.done()):
            return
        if len(self.known.keys() & peers.values()) >= MAX_VARIANTS:
            return
        for peer, theirs in peers.items():
            is_due = now >= self._asked_at.get(theirs, -math.inf) + CALL_TIMEOUT_S
            if is_due and theirs not in ("", fingerprint) and theirs not in self.known and not peer.outbound_only:
                self._asked_at[theirs] = now
                self._call = self._tasks.start(f"compare code with {peer.name}", self._fetch(peer.address, own))
                return

    async def answer(self, data: bytes) -> bytes:
        """Return what this node's script has imported; to `doctor`, the files in the script's folder."""
        request = decode_code_request(data)
        if request.run_id != self._config.run:
            raise WireError(f"run_id: expected {self._config.run!r}, got {request.run_id!r}")
        own = self.own()[1] or ProjectCode()
        if request.own is not None:
            self.known[request.own.fingerprint()] = request.own
            return encode_code(own)
        command = self._training.script_command
        async with self._searching:  # a disk that hangs must not take all threads
            folder = await in_thread(lambda: folder_code(command))
        return encode_code(replace(folder, packages=own.packages).keyed(self._key, script_arguments(command)))

    async def difference_from(self, peer: Member, transport: Transport) -> CodeDifference:
        """Ask a peer for its code, and compare this node's with it. Nothing differs from a peer that does not answer.

        transport: also carries calls behind a relay.
        """
        own = self.own()[1]
        if own is None:
            return CodeDifference()
        # A peer whose script has not joined yet can only describe its command and the files in its folder.
        for request in (CodeRequest(run_id=RunId(self._config.run), own=asker) for asker in (own, None)):
            with contextlib.suppress(TransportError, WireError):
                data = encode_code_request(request)
                code = decode_code(
                    await transport.call(call_address(peer), Method.CODE, data, timeout_s=CALL_TIMEOUT_S)
                )
                is_described = bool(request.own or code.files or code.arguments)
                if is_described and code.key_id == own.key_id:
                    return CodeDifference.between(code, own)
        return CodeDifference()

    async def _fetch(self, peer: Address, own: ProjectCode) -> None:
        request = encode_code_request(CodeRequest(run_id=RunId(self._config.run), own=own))
        with contextlib.suppress(TransportError, WireError):  # `ask` tries again
            code = decode_code(await self._transport.call(peer, Method.CODE, request, timeout_s=CALL_TIMEOUT_S))
            self.known[code.fingerprint()] = code
