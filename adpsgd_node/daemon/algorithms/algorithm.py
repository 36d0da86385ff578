"""The interface between a node and its algorithm: what the daemon does before, between and after the trainer's steps.

`Algorithm` itself is AD-PSGD. The other algorithms override what differs, each in one module; `choice` lists them. The
trainer's side is `trainer.algorithms.step_strategy`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.algorithms.baselines.rendezvous import Rendezvous
from adpsgd_node.daemon.algorithms.baselines.server import refuse_updates
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.exchange.exchange_context import Schedule
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.transport import Method, StreamHandler, StreamMethod, Transport, UnaryHandler
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.wire.trainer import Go


@dataclass(frozen=True, slots=True, kw_only=True)
class AlgorithmContext:
    """The parts of a node that an algorithm may use."""

    identity: NodeId
    run_id: RunId
    config: NodeConfig
    transport: Transport
    membership: MembershipIo
    metrics: Metrics
    rng: random.Random
    watch: Watch
    """Notified when membership or the node's phase changes."""
    tasks: Tasks
    throttle: Throttle
    """Limits the bandwidth of all that this node sends."""
    phase: Callable[[], Phase]
    resume_trainer: Callable[[int], None]
    """Make the trainer, which waits after this step, apply the result and continue; 0: it does not wait."""
    own_buffers: Callable[[], Sequence[int]]
    """Returns the positions, in the layout, of the buffers that each node keeps to itself."""
    poison: Callable[[str], None]
    """Stop sending this node's parameters to others, for this reason."""
    fail: Callable[[AdpsgdError], None]
    """End this node with this error."""


class Algorithm:
    """AD-PSGD: exchanges run in the background, and no step waits for another node."""

    averages = True
    """Whether nodes average their models during training; if not, they do so only at the end, to agree on one model."""
    steps_wait = False
    """Whether the trainer waits after each step until the daemon has done its part."""
    gossips = True
    """Whether nodes average at their own pace and go on without each other, so that a model can get old."""
    steps_together = False
    """Whether all nodes make the same number of steps, so that samples need not be assigned by demand."""
    cannot_return = ""
    """Why a restarted script cannot rejoin the run; empty: it can."""

    def __init__(self, context: AlgorithmContext) -> None:
        self._context = context
        self._rendezvous = Rendezvous(
            context.identity, context.run_id, context.config.world_size, context.transport, context.membership.swim.live
        )

    def unary(self) -> dict[Method, UnaryHandler]:
        """Return the handlers of this algorithm's calls. All algorithms have them, to refuse peers with another one."""
        return {Method.WORLD: self._rendezvous.answer}

    def streams(self) -> dict[StreamMethod, StreamHandler]:
        """Return the handlers of this algorithm's streams; as with `unary`, every algorithm has them."""
        return {StreamMethod.UPDATE: refuse_updates}

    def schedule(self, engine: ExchangeIO, begin: Callable[[str], None]) -> Schedule:
        """Return the schedule of the exchanges. `begin` starts one with the neighbor of this name."""
        return Schedule()

    async def wait_for_nodes(self, go: Go, model_buffer: ModelBuffer, port: int) -> Go:
        """Wait for the nodes that the trainer needs before its first step; return `go` with what it must know of them.

        port: on which the trainer listens for trainers of other nodes; 0: none. Raises `AdpsgdError` when this node
        cannot continue.
        """
        return go

    def watch_required_nodes(self, model_buffer: ModelBuffer) -> Coroutine[None, None, AdpsgdError] | None:
        """Return a coroutine that waits until a node that the trainer needs is lost, and returns the reason.

        None: the trainer needs no other node.
        """
        return None

    def stepped(self, step: int) -> None:
        """Start the daemon's part after this step of the trainer, which waits for it; 0: the trainer does not wait."""

    def paused(self, step: int) -> None:
        """Handle that this node stops training, or pauses. `step`: after which a trainer still waits; 0: none."""

    def peer_ended(self, peer: NodeId, *, for_good: bool) -> None:
        """Handle that a peer counts as dead, though it may only be frozen; for_good: its process has ended."""

    def close(self) -> None:
        """Release everything, as the node ends."""
