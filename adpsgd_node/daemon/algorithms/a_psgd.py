"""A-PSGD: each step's update goes to parameter servers, and the next step waits for their new parameters (`push_pull`).

A node named in `--servers` trains like the others, and also serves a part of the parameters (`server`).
"""

from __future__ import annotations

import math
from collections.abc import Coroutine

from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.algorithms.algorithm import Algorithm, AlgorithmContext
from adpsgd_node.daemon.algorithms.push_pull import PushPull, PushPullContext
from adpsgd_node.daemon.algorithms.server import NotFiniteError, ParameterServer
from adpsgd_node.errors import AdpsgdError, JoinError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.transport import StreamHandler, StreamMethod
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
                window=config.exchange.window,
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
