"""Assemble the fixed group of nodes that allreduce needs, and notice when one of them is missing."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from adpsgd_node.core.algorithms.baselines.world import World, WorldFormation, absent, ready
from adpsgd_node.core.joining.mismatch import protocols_differ, runs_differ
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.errors import (
    AdpsgdError,
    ConfigError,
    JoinError,
    PeerLostError,
    RunMismatchError,
    TrainerError,
    TransportError,
    WireError,
)
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.model_buffer.header import Header, TrainerState
from adpsgd_node.net.transport import Method, Transport, check_caller_name
from adpsgd_node.settings.address import split_address
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.wire.baselines import (
    NOWHERE,
    WorldRequest,
    WorldResponse,
    decode_world_request,
    decode_world_response,
    encode_world_request,
    encode_world_response,
)

ASK_TIMEOUT_S = 3.0
FIRST_PAUSE_S = 0.05
LARGEST_PAUSE_S = 1.0
"""Pauses between two attempts to assemble the group."""
LOG_AGAIN_S = 30.0
POLL_INTERVAL_S = 0.25
"""How often to check whether a trainer waits in vain."""
STOPPED_LIMIT_S = 5.0
"""A trainer waits in vain once it has waited this long while another node has ended its training."""
BEGIN_LIMIT_S = 60.0
"""How long join() may take once all nodes are ready, not counting waits for other nodes."""
DETACHED_LIMIT_S = 10.0
"""How long a script may run on after it stopped training without `finish()`: other nodes wait for it."""


@dataclass(frozen=True, slots=True)
class RendezvousInfo:
    """What a trainer needs to connect to the trainers of the other nodes."""

    world: World
    rank: int
    rendezvous: Address
    """Address on which the trainer of rank 0 listens."""


class Rendezvous:
    """One node's part in assembling the group. `size`: number of nodes (`--world-size`); 0: this node does not run
    allreduce, and only tells peers so.
    """

    def __init__(
        self, identity: NodeId, run_id: RunId, size: int, transport: Transport, live: Callable[[], Sequence[Member]]
    ) -> None:
        self.size = size
        self._identity = identity
        self._run_id = run_id
        self._transport = transport
        self._live = live
        self._formation = WorldFormation(identity, size)
        self._address = NOWHERE
        """Address on which the trainer of rank 0 listens, once the group is complete."""
        self._rng = random.Random(f"{run_id}/{identity}")
        self._log = EventLog("rendezvous")
        self._once = OncePer(LOG_AGAIN_S)

    async def answer(self, data: bytes) -> bytes:
        """Answer a `Model/World` call with the group's nodes, if they are known here."""
        request = decode_world_request(data)
        check_caller_name(request.source.name)
        refusal = self._refusal(request)
        world = None
        if refusal is None and request.size == self.size:
            self._formation.apply(request.source)
            world = self._formation.world
        response = WorldResponse(
            source=self._identity,
            size=self.size,
            members=world.members if world and self._address else (),
            rendezvous=self._address if world else NOWHERE,
            refusal=refusal,
        )
        return encode_world_response(response)

    async def wait_for_group(self, own: Address) -> RendezvousInfo:
        """Wait until the group is complete. `own`: address of this node's trainer, used if its rank is 0.

        Raises `JoinError` when the group is full, `ConfigError` when the nodes have different options.
        """
        pause_s = FIRST_PAUSE_S
        while True:
            ready_nodes = ready(self._live())
            if (world := self._formation.decide(ready_nodes)) is not None:
                self._address = self._address or own
                rank = world.rank_of(self._identity)
                assert rank is not None, "a node enters only a group that lists it"
                self._log.info("all nodes are ready, and training starts", world=world, rank=rank)
                return RendezvousInfo(world, rank, self._address)
            if (other := self._formation.first_other(ready_nodes)) is not None:
                await self._ask(next(member for member in self._live() if member.id == other))
            if self._formation.world is None:
                self._log_waiting(ready_nodes)
                await asyncio.sleep(pause_s * self._rng.uniform(0.5, 1.0))  # jitter: nodes must not all ask at once
                pause_s = min(LARGEST_PAUSE_S, 2 * pause_s)

    async def wait_until_lost(self, header: Header) -> AdpsgdError:
        """Wait until this node's trainer waits in vain for other nodes, or they for it; return the error to raise."""
        loop = asyncio.get_running_loop()
        stuck = _Since()
        """For how long the same reason to give up has held."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)  # poll: a change in shared memory wakes no task
            now, state = loop.time(), header.trainer_state
            limit_s = DETACHED_LIMIT_S if header.step else BEGIN_LIMIT_S
            if header.waiting:
                lost, stopped = self._absent()
                if lost:
                    return _lost_error(lost)
                if stopped and stuck.lasts(("waiting", header.step), now) > STOPPED_LIMIT_S:
                    return _uneven_steps_error(stopped, header.step)
            elif state is TrainerState.NONE:
                if stuck.lasts("detached", now) > limit_s:
                    return TrainerError(
                        "the script stopped training without calling node.finish(), and with --algorithm allreduce "
                        "the other nodes wait for this call: add node.finish() after the training loop of the script, "
                        "then restart all nodes"
                    )
            else:
                stuck.lasts("", now)  # nothing is wrong: start counting again

    def _absent(self) -> tuple[list[NodeId], list[NodeId]]:
        """Return the nodes of the group that are gone or were restarted, and those that have ended their training."""
        world = self._formation.world
        return absent(world, self._live()) if world is not None else ([], [])

    async def _ask(self, member: Member) -> None:
        """Ask a peer which nodes are in the group. Raises an error if this node cannot be one of them."""
        request = WorldRequest(protocol=PROTOCOL_VERSION, run_id=self._run_id, source=self._identity, size=self.size)
        try:
            data = await self._transport.call(
                member.address, Method.WORLD, encode_world_request(request), timeout_s=ASK_TIMEOUT_S
            )
            response = decode_world_response(data)
        except (TransportError, WireError) as error:
            self._log.debug("could not ask a peer which nodes take part; asking again", member=member, cause=error)
            return  # membership detects whether the peer is dead
        if response.source == member.id:  # else another node has taken over the address
            self._process_answer(response)

    def _process_answer(self, response: WorldResponse) -> None:
        """Enter the group that a peer reports, if there is one. Raises an error if this node cannot be in it."""
        if response.refusal is not None:
            raise RunMismatchError(f"{response.source.name} does not accept this node: {response.refusal.detail}")
        if response.size != self.size:
            theirs = f"--world-size {response.size}" if response.size else "another --algorithm"
            raise ConfigError(
                f"{response.source.name} runs with {theirs}, this node with --algorithm allreduce --world-size "
                f"{self.size}: start all nodes with the same --algorithm and --world-size"
            )
        if not response.members:
            return
        world = World(response.members)
        if not self._formation.enter(world):
            raise JoinError(
                f"this node cannot join, because the run already has its {self.size} nodes ({world}), and with "
                "--algorithm allreduce no node can join later. To train with more nodes, restart all nodes with a "
                "larger --world-size. With --algorithm ad-psgd, nodes can join at any time"
            )
        self._address = response.rendezvous

    def _refusal(self, request: WorldRequest) -> Refusal | None:
        """Return why a peer cannot take part in this run; None: it can."""
        if request.protocol != PROTOCOL_VERSION:
            detail = protocols_differ(self._identity.name, request.source.name, request.protocol)
            return Refusal(RefusalReason.PROTOCOL, detail)
        if request.run_id != self._run_id:
            detail = runs_differ(self._identity.name, self._run_id, request.source.name, request.run_id)
            return Refusal(RefusalReason.RUN, detail)
        return None

    def _log_waiting(self, ready_nodes: Sequence[NodeId]) -> None:
        if self._once.due("waiting", asyncio.get_running_loop().time()):
            names = ", ".join(sorted(node.name for node in ready_nodes))
            self._log.notice(
                f"training starts once all {self.size} nodes are ready; start the nodes that do not run yet",
                world_size=self.size,
                ready=names,
            )


class _Since:
    """Measures for how long a value has not changed."""

    def __init__(self) -> None:
        self._what: object = ""
        self._at = 0.0

    def lasts(self, what: object, now: float) -> float:
        """Return for how many seconds successive calls had this same value."""
        if what != self._what:
            self._what, self._at = what, now
        return now - self._at


def trainer_address(advertised: Address, port: int) -> Address:
    """Return the address of a node's trainer: the host of the node's advertised address, with the trainer's port."""
    host, _ = split_address(advertised)
    return Address(f"{f'[{host}]' if ':' in host else host}:{port}")


def _lost_error(nodes: Sequence[NodeId]) -> PeerLostError:
    return PeerLostError(
        f"training cannot continue without {_names(nodes)}, because --algorithm allreduce needs all nodes: restart all "
        "nodes, and training continues from the newest checkpoints. With --algorithm ad-psgd, a run continues when a "
        "node fails"
    )


def _uneven_steps_error(nodes: Sequence[NodeId], step: int) -> TrainerError:
    verb = "has" if len(nodes) == 1 else "have"
    return TrainerError(
        f"this node cannot complete training step {step + 1}, because {_names(nodes)} {verb} stopped training, and "
        "with --algorithm allreduce all nodes must make the same number of steps: let the script train as long as "
        "the run, with as many epochs or, if it uses the node object, with `while not node.should_stop:`; then restart "
        "all nodes"
    )


def _names(nodes: Sequence[NodeId]) -> str:
    return ", ".join(node.name for node in nodes)
