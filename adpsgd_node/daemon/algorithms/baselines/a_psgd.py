"""Run A-PSGD: send each step's update to the parameter servers, and let the next step wait for their new parameters.

The trainer steps with its own optimizer, but without momentum, which the servers apply. The resulting change of its
parameters is the *push*. The trainer then waits until all servers have answered, and continues with the servers'
parameters. `PushPull` does this for the worker.

A node named in `--servers` trains like the others, and also serves a part of the parameters (`server.py`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass

from adpsgd_node.core.algorithms.baselines.a_psgd import shards
from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.core.membership.member import HOLDING, Phase
from adpsgd_node.daemon.algorithms.algorithm import Algorithm, AlgorithmContext
from adpsgd_node.daemon.algorithms.baselines.server import NotFiniteError, ParameterServer
from adpsgd_node.daemon.algorithms.baselines.server_connection import (
    ConnectionContext,
    PulledParameters,
    ServerConnection,
)
from adpsgd_node.daemon.config.settings import DEFAULT_WINDOW
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.errors import AdpsgdError, JoinError, PeerLostError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Command, ModelBuffer
from adpsgd_node.net.transport import StreamHandler, StreamMethod
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.trainer import Go


class APsgd(Algorithm):
    """A-PSGD at one node, which is a worker, and also a parameter server if `--servers` names it."""

    averages = False
    steps_wait = True
    gossips = False

    def __init__(self, context: AlgorithmContext) -> None:
        super().__init__(context)
        config = context.config
        self._server: ParameterServer | None = None
        if config.name in config.servers:
            self._server = ParameterServer(
                context.identity,
                context.run_id,
                config.servers,
                self._worker_count,
                self._is_member,
                lambda: context.phase() is Phase.DRAINING,
                context.metrics,
                context.throttle,
            )
        self._push_pull = PushPull(
            PushPullContext(
                identity=context.identity,
                run_id=context.run_id,
                servers=config.servers,
                codec=CodecName.BF16 if config.exchange.codec is CodecChoice.BF16 else CodecName.FP32,
                window=config.exchange.window or DEFAULT_WINDOW,
                transport=context.transport,
                live=context.membership.swim.live,
                metrics=context.metrics,
                rng=context.rng,
                throttle=context.throttle,
                server=self._server,
                done=context.resume_trainer,
                refused=self._refused,
                watch=context.watch,
                tasks=context.tasks,
            )
        )

    def streams(self) -> dict[StreamMethod, StreamHandler]:
        """Return the handler of workers' updates: the server's own, or on other nodes one that declines them."""
        return super().streams() if self._server is None else {StreamMethod.UPDATE: self._server.serve}

    async def wait_for_nodes(self, go: Go, model_buffer: ModelBuffer, port: int) -> Go:
        """Wait until all parameter servers have joined; raise `JoinError` if they do not in time."""
        config = self._context.config
        if not await self._push_pull.wait_for_servers(config.network.join_timeout_s or math.inf):
            missing = ", ".join(self._push_pull.missing_servers())
            raise JoinError(
                "training cannot start, because these parameter servers did not join the run within "
                f"{config.network.join_timeout_s:g} s: {missing}. Start {missing}, then start this node again"
            )
        self._push_pull.begin(model_buffer, self._context.own_buffers())
        return go

    def watch_required_nodes(self, model_buffer: ModelBuffer) -> Coroutine[None, None, AdpsgdError]:
        """Return a coroutine that waits until a parameter server is lost, and returns the reason."""
        return self._push_pull.wait_until_lost(model_buffer)

    def stepped(self, step: int) -> None:
        """Push this step's update to the servers; the trainer continues once they answer, or at once after training."""
        if step and self._context.phase() is Phase.TRAINING:
            self._push_pull.stepped(step)
        else:
            self._context.resume_trainer(step)

    def paused(self, step: int) -> None:
        """Stop pushing, and let a trainer that still waits go on."""
        self._push_pull.stop()
        self._context.resume_trainer(step)

    def peer_ended(self, peer: NodeId, *, for_good: bool) -> None:
        """Close the stream of a worker that has ended or may be frozen, if this node is a server."""
        if self._server is not None:
            self._server.break_off(peer, for_good=for_good)

    def close(self) -> None:
        self._push_pull.close()

    def _worker_count(self) -> int:
        """Return how many nodes train, at least 1: the server divides updates by it."""
        return max(1, sum(member.phase is Phase.TRAINING for member in self._context.membership.swim.live()))

    def _is_member(self, worker: NodeId) -> bool:
        return self._context.membership.address_of(worker) is not None

    def _refused(self, error: AdpsgdError) -> None:
        """Handle that the servers refuse this node's push for good."""
        if isinstance(error, NotFiniteError):
            self._context.poison(str(error))
        else:
            self._context.fail(error)


@dataclass(frozen=True, slots=True, kw_only=True)
class PushPullContext(ConnectionContext):
    """The parts of a node that pushing uses."""

    server: ParameterServer | None
    """This node's own server; None if it is not one of the servers."""
    done: Callable[[int], None]
    """Called with the step's number once all servers have answered its push: the trainer may continue."""
    refused: Callable[[AdpsgdError], None]
    """Called when no retry can help: with `NotFiniteError`, or why a server accepts nothing from this node."""
    watch: Watch
    """Notified when membership changes."""
    tasks: Tasks


class PushPull:
    """The worker's side of A-PSGD at one node."""

    def __init__(self, context: PushPullContext) -> None:
        self._context = context
        self._model_buffer: ModelBuffer | None = None
        self._pulled: PulledParameters | None = None
        self._connections = {name: ServerConnection(name, context) for name in context.servers}
        self._step = 0
        """The trainer's step whose update was pushed last; 0: none since `begin`."""
        self._number = 0
        """Number of the last push of this node. Servers recognize a repeated push by it, so it is never reset."""
        self._running: asyncio.Task[None] | None = None
        self._log = EventLog("push")

    def begin(self, model_buffer: ModelBuffer, own: Sequence[int] = ()) -> None:
        """Record the parameters before a trainer's first step; call this before the trainer starts.

        A push that was under way when the trainer was restarted is completed first. own: positions of the buffers that
        each node keeps to itself, which are neither pushed nor pulled.
        """
        if self._model_buffer is model_buffer and model_buffer.header.released_step < model_buffer.header.step:
            return
        self.stop()
        self._model_buffer, self._pulled = model_buffer, PulledParameters(model_buffer, own)
        self._step = 0
        if self._context.server is not None:
            self._context.server.set_initial_parameters(model_buffer)

    def stepped(self, step: int) -> None:
        """Push the update of a step, for which the trainer waits; continue the push if it was interrupted before."""
        if self._running is not None and not self._running.done():
            return
        if step != self._step:
            self._step, self._number = step, self._number + 1
            for connection in self._connections.values():
                connection.pending = None
        self._running = self._context.tasks.start(f"push of step {step}", self._push(step))

    def stop(self) -> None:
        """Cancel the running push: the trainer makes no more steps, or has ended."""
        if self._running is not None:
            self._running.cancel()
            self._running = None

    def close(self) -> None:
        """Cancel the running push, and close the streams to the servers."""
        self.stop()
        for connection in self._connections.values():
            connection.close()

    async def wait_for_servers(self, timeout_s: float) -> bool:
        """Wait until all servers have joined and hold the model; return False if time ran out.

        Returns at once after this node's first `begin`: from then on `wait_until_lost` reports lost servers.
        """
        if self._model_buffer is not None:
            return True
        if self.missing_servers():
            self._log.notice(
                "training starts once all parameter servers have joined; start those that do not run yet",
                servers=",".join(self._context.servers),
            )
        return await self._context.watch.until(lambda: not self.missing_servers(), timeout_s)

    def missing_servers(self) -> list[str]:
        """Return the names of the servers that have not joined, or do not hold the model yet."""
        holding = {member.name for member in self._context.live() if member.phase in HOLDING}
        return [name for name in self._context.servers if name not in holding]

    async def wait_until_lost(self, model_buffer: ModelBuffer) -> AdpsgdError:
        """Wait until the trainer needs a server that is lost; return the error that says so.

        Once the run has reached its target, servers may leave: the trainer then continues without its last push.
        """
        header = model_buffer.header
        lost: list[NodeId] = []

        def gone() -> bool:
            """Return whether the trainer waits for a server that is lost, and collect those servers in `lost`."""
            if header.released_step >= header.step:
                return False  # the trainer does not wait
            live = {member.id for member in self._context.live()} | {self._context.identity}
            known = (connection.server for connection in self._connections.values() if connection.server is not None)
            lost[:] = [server for server in known if server not in live]
            if lost and header.command is Command.STOP:  # the run has reached its target
                self.stop()
                self._context.done(header.step)
                return False
            return bool(lost)

        await self._context.watch.until(gone)
        names = ", ".join(node.name for node in lost)
        return PeerLostError(
            f"the run lost these parameter servers: {names}. Training cannot continue without their part of the model: "
            "restart all nodes, and training continues from the newest checkpoints. With --algorithm ad-psgd, a run "
            "continues when a node fails"
        )

    async def _push(self, step: int) -> None:
        """Push a step's update to all servers at the same time; then let the trainer continue."""
        model_buffer, pulled = self._model_buffer, self._pulled
        assert model_buffer is not None
        assert pulled is not None
        parts = shards(len(model_buffer.layout.chunks), self._context.servers)
        try:
            async with asyncio.TaskGroup() as group:
                for name, shard in parts.items():
                    if shard and name == self._context.identity.name:
                        group.create_task(self._apply_here(model_buffer, pulled, shard), name=f"push {step} here")
                    elif shard:
                        connection = self._connections[name]
                        work = connection.push(model_buffer, pulled, shard, self._number)
                        group.create_task(work, name=f"push {step} to {name}")
        except* AdpsgdError as errors:
            first = errors.exceptions[0]
            assert isinstance(first, AdpsgdError)
            self._log.error(
                "this node stops training, because the parameter servers refuse the last step of this node; the run's "
                "model is unchanged, and can still be used. Lower the learning rate, and start this node again",
                why=first,
            )
            self._context.refused(first)
        else:
            self._context.done(step)

    async def _apply_here(self, model_buffer: ModelBuffer, pulled: PulledParameters, shard: range) -> None:
        """Push to the server in this process, without the network."""
        server, connection = self._context.server, self._connections[self._context.identity.name]
        assert server is not None
        push = connection.next_push(model_buffer.header, self._number, len(shard))
        for index in shard:
            pulled.take(index, server.apply(self._context.identity, push, index, pulled.difference(index)))
            await asyncio.sleep(0)  # let other tasks run between two chunks
        connection.version = server.complete(self._context.identity, push).version
