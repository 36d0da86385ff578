"""Carry out the effects of the membership state machine: send packets, join through seeds, find out who owns a name."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from adpsgd_node.core.joining.mismatch import unreadable
from adpsgd_node.core.membership.config import membership_preset
from adpsgd_node.core.membership.event import (
    AskToJoin,
    Effect,
    Event,
    JoinAnswered,
    Joined,
    JoinFailed,
    JoinRefused,
    Leave,
    MemberChanged,
    NameConflict,
    NameInUse,
    PacketDelivered,
    PacketReceived,
    Refuted,
    Rejected,
    ResolveSeeds,
    SeedsResolved,
    SendPacket,
    Waiting,
)
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Member
from adpsgd_node.core.membership.namesake import Namesake, name_taken
from adpsgd_node.core.membership.packet import Ack, JoinRequest, JoinResponse, Packet, Ping, Refusal, RefusalReason
from adpsgd_node.core.membership.roster import Identity
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.core.run.run_state import Run, RunState
from adpsgd_node.daemon.config.settings import NetworkConfig
from adpsgd_node.daemon.membership.member_log import MemberLog
from adpsgd_node.daemon.membership.reachability import Reachability
from adpsgd_node.daemon.membership.resolve import SeedResolver
from adpsgd_node.daemon.membership.routes import Routes
from adpsgd_node.daemon.problem_advice import MAY_HAVE_FINISHED
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.errors import (
    AdpsgdError,
    CheckpointError,
    DeadlineError,
    HandshakeError,
    JoinError,
    NameInUseError,
    RunMismatchError,
    TransportError,
    UnreachableError,
    WireError,
)
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.net.transport import Method, check_caller_name
from adpsgd_node.telemetry.log import EventLog, OncePer, RetryLog
from adpsgd_node.wire.membership import (
    decode_deliver_response,
    decode_join_request,
    decode_join_response,
    decode_packet,
    encode_deliver_response,
    encode_join_request,
    encode_join_response,
    encode_packet,
)

MAX_PACKETS_UNDER_WAY = 256
"""Most packets that are being sent at once; further ones are dropped, which the protocol tolerates."""
PACKET_TIMEOUT_S = 2.0
"""Least time for a packet to arrive; it has longer if a probe waits longer."""
CALL_BACK_AFTER_PINGS = 2
"""After so many pings without a call from any peer, acks must come by a call: that shows whether peers can connect."""
JOIN_TIMEOUT_S = 4.0
MAX_EARLIER_MEMBERS = 3
"""Most members of this node's checkpoint that are asked to admit it at one time."""
MAX_WITNESSES = 3
"""Most peers that are asked whether they take an earlier start of this node for a later one."""
LOG_AGAIN_S = 300.0
LOG_WAITING_S = 10.0
RUN_IS_OVER = "its run is over, and it has yet to begin the next one"


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipCallbacks:
    """Callbacks of `MembershipIo`; each returns at once."""

    changed: Callable[[Member, Member | None], None]
    """Called with a member's new state and the one before; None: it was not known."""
    joined: Callable[[], None]
    """Called when this node has joined the run, or started it."""
    progressed: Callable[[], None]
    """Called when the run's counters may have grown."""
    rejected: Callable[[RefusalReason], None]
    """Called when this node has refused a message, or a node that wants to join."""
    fatal: Callable[[AdpsgdError], None]
    """Called when this node cannot take part in the run."""
    newer_boot_known: Callable[[Member], None]
    """Called when an ended earlier start of this node has a larger boot number than the current one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Returning:
    """What a node that has been in the run before adds to joining."""

    members: Callable[[], Sequence[Address]]
    """Returns the members in its checkpoint. They are asked if a seed does not admit this node."""
    objection: Callable[[Address, bool], Awaitable[str]]
    """Returns why the node at an address, which may be a seed, must not be asked to admit this one; empty if it may.
    Raises `JoinError` or `CheckpointError` if this node has to end."""
    accepts: Callable[[Member, RunState, Sequence[ProgressEntry]], bool]
    """Returns whether to process a message with this sender and state of the run."""


def membership_of(
    network: NetworkConfig,
    identity: NodeId,
    run_id: RunId,
    address: Address,
    resolver: SeedResolver,
    rng: random.Random,
    run: Run,
) -> Swim:
    """Create the membership state machine of a node that peers reach at `address`."""
    own = Identity(
        id=identity,
        address=address,
        run_id=run_id,
        protocol=PROTOCOL_VERSION,
        outbound_only=network.outbound_only,
    )
    preset = membership_preset(network.membership.name.lower())
    return Swim(own, preset, rng, seeds=resolver.plain, resolving=resolver.needed, run=run)


def summarize_error(error: AdpsgdError) -> str:
    """Return why a call failed, in words for people. They follow the address that was called."""
    if isinstance(error, WireError):
        return unreadable(error, "it")
    if isinstance(error, HandshakeError) or not isinstance(error, UnreachableError | DeadlineError):
        return str(error)
    return str(error).rpartition(": ")[2].rstrip("]")  # gRPC nests its reasons: "Connection refused" comes last


def _is_ghost(holder: Member, source: Member) -> bool:
    """Return whether `source` is refused because of an earlier process of itself that has a larger boot number."""
    return holder.id.boot > source.id.boot and (holder.address == source.address or not holder.live)


def _has_ended_other_run(response: JoinResponse) -> bool:
    """Return whether a node refuses because of its own run, which is over. A shell loop starts the next one soon."""
    is_over = response.source.phase in CONSENSUS_PHASES or not response.source.live
    return is_over and response.refusal is not None and response.refusal.reason is RefusalReason.RUN


def _ghost_of(name: str) -> str:
    """Return the reason for the log why a node is refused because of its own earlier process (`_is_ghost`)."""
    return f"other nodes remember a later start of {name}, perhaps from before the clock of its machine was set back"


class MembershipIo:
    """The I/O of one node's membership."""

    def __init__(
        self,
        swim: Swim,
        transport: Routes,
        tasks: Tasks,
        callbacks: MembershipCallbacks,
        join_timeout_s: float,
        resolver: SeedResolver | None = None,
        reachability: Reachability | None = None,
        *,
        returning: Returning | None = None,
        logs_members: bool = True,
    ) -> None:
        """`resolver` looks up the seeds that are names; None if there are none.

        `reachability` tests this node's address before it joins; None: the address is settled.
        `logs_members` is False in a later training of the script, as the first one logs who comes and goes.
        """
        self._logs_members = logs_members
        self._reachability = reachability
        self._returning = returning
        self._asking_earlier = self._closed = False
        self.waits_for_user = False
        """Whether the run at a seed lacks this node's training, and this node waits for the user's choice."""
        self.swim = swim
        self._run_id = swim.join_request().run_id
        self._resolver = resolver
        self._resolving = False
        """Whether the seeds are being looked up."""
        self._transport = transport
        self._tasks = tasks
        self._callbacks = callbacks
        self._join_timeout_s = join_timeout_s
        self._driver: Driver[Event, Effect] = Driver(swim, self._execute)
        self._packets_under_way = 0
        self._watch = Watch()
        self._checking: set[NodeId] = set()
        """Nodes with this node's name that are being called, to find out whether they are alive."""
        self._namesake = Namesake()
        self._asked_about: set[NodeId] = set()
        """Ended starts of this node about which peers are being asked."""
        self._log = EventLog("membership")
        self._member_log = MemberLog()
        self._acks: dict[NodeId, list[Packet]] = {}
        """For the peer whose ping is being processed: the ack that goes with the response."""
        self._once = OncePer(LOG_AGAIN_S)
        self._waiting = RetryLog(self._log, LOG_WAITING_S)
        self._given_up = False
        """Whether this node cannot take part in the run, and ends."""
        self.started_run = False
        """Whether this node has started the run, as there was no other node to ask for it."""
        self.shut_out = ""
        """Why no seed has accepted this node; empty once one has."""
        self.disbelief = ""
        """The last seed whose keys or certificates do not fit this node's, and why; empty once a seed answers."""
        self.unanswered_pings = 0
        """Pings that peers have received since one of them last called this node."""

    def start(self) -> None:
        """Begin to join the run."""
        self._driver.carry_out(self.swim.start(self._now()))

    def post(self, event: Event) -> None:
        """Pass an event to the membership state machine."""
        self._driver.post(event)

    def close(self) -> None:
        """Stop all timers and look-ups."""
        self._closed = True
        self._driver.close()
        self._member_log.flush()
        if self._resolver is not None:
            self._resolver.close()

    def greet(self, address: Address) -> asyncio.Task[None]:
        """Call a node of the run, so that both learn what the other knows. Only after this node has joined.

        The task ends when the answer is processed, or when there is none.
        """
        return self._tasks.start(f"greet {address}", self._ask(address))

    async def flush(self, timeout_s: float) -> bool:
        """Wait until all packets have been sent, such as the last ones; return False if they were not in time."""
        return await self._watch.until(lambda: self._packets_under_way == 0, timeout_s)

    async def leave(self, grace_s: float, limit_s: float, *, failed: bool = False) -> None:
        """Inform the members that this node leaves; outbound-only members hear of it when they call next.

        failed: it leaves because its script failed for good.
        """
        self.post(Leave(failed))
        await self.flush(grace_s)
        if not await self._watch.until(lambda: not self.swim.uninformed_count, min(limit_s, self.swim.call_cycle_s)):
            self._log.info(
                "no action needed: some nodes with --outbound-only do not know yet that this node has left the run, "
                "and will notice by themselves",
                uninformed_nodes=self.swim.uninformed_count,
            )

    def peers(self) -> list[Member]:
        """Return the live members except this node."""
        own = self.swim.self_member.id
        return [member for member in self.swim.live() if member.id != own]

    def address_of(self, node: NodeId) -> Address | None:
        """Return the address of a live member; None if it is dead, has left, or was started again."""
        return next((member.address for member in self.swim.live() if member.id == node), None)

    async def deliver(self, data: bytes) -> bytes:
        """Handle a packet from a peer. The answer has its ack, or for an outbound-only peer all that waits for it."""
        packet = decode_packet(data)
        check_caller_name(packet.source.name)
        if not self._accepts(packet):
            return encode_deliver_response([])
        if packet.protocol == PROTOCOL_VERSION:
            self.unanswered_pings = 0
        acks: list[Packet] = []
        self._acks = {packet.source.id: acks} if isinstance(packet.body, Ping) and not packet.call_back else {}
        try:
            self._driver.post(PacketReceived(packet))
        finally:
            self._acks = {}
        waiting = self.swim.collect(packet.source.id) if packet.source.outbound_only else acks
        self._watch.notify()
        self._callbacks.progressed()
        return encode_deliver_response(waiting)

    async def join(self, data: bytes) -> bytes:
        """Answer a node that wants to join, from what this node knows."""
        request = decode_join_request(data)
        check_caller_name(request.source.name)
        if not self._accepts(request):
            own = self.swim.self_member
            refusal = Refusal(RefusalReason.FULL, f"{own.name} has the model of another start of the run")
            return encode_join_response(JoinResponse(refusal=refusal, source=own))
        response, effects = self.swim.answer_join(request, self._now())
        self._driver.carry_out(effects)
        self._callbacks.progressed()
        is_expected = not self.swim.self_member.live or _has_ended_other_run(response)  # one that leaves refuses all
        if response.refusal is not None and not is_expected:
            self._log_refusal(request.source, response.refusal, next(iter(response.members), None))
        return encode_join_response(response)

    def _accepts(self, message: Packet | JoinRequest | JoinResponse) -> bool:
        """Return whether to pass a message to the state machine, which merges its state of the run with this node's."""
        is_of_other_run = not isinstance(message, JoinResponse) and message.run_id != self._run_id
        if self._returning is None or is_of_other_run or message.protocol != PROTOCOL_VERSION:
            return True  # the state machine refuses another run or protocol, and keeps nothing of the message
        return self._returning.accepts(message.source, message.run, message.progress)

    def _log_refusal(self, source: Member, refusal: Refusal, holder: Member | None) -> None:
        """Log that a node may not join. holder: the node that has its name, if that is why."""
        self._callbacks.rejected(refusal.reason)
        if self._once.due((source.name, refusal.reason), self._now()):
            why, level = refusal.detail, self._log.warning
            if holder is not None and _is_ghost(holder, source):
                why = (
                    f"{_ghost_of(source.name)}; nothing needs to be done: {source.name} corrects this by itself, then "
                    "joins"
                )
                level = self._log.info
            elif holder is not None and holder.address == source.address:
                level = self._log.info  # a restarted node, which joins once its earlier start is known to have ended
            level(f"refused {source.address}, a node that wants to join this run: {why}", node=source.id)

    def _execute(self, effect: Effect) -> None:
        """Carry out a decision of the membership state machine."""
        match effect:
            case SendPacket():
                self._send(effect)
            case AskToJoin(seed):
                self._tasks.start(f"join through {seed}", self._ask_seed(seed))
            case MemberChanged(member, before):
                self._member_changed(member, before)
            case Joined(seed):
                self.shut_out = ""
                if self._logs_members:
                    self._log_joined(seed)
                self._callbacks.joined()
                for ask in self.swim.ask_other_seeds():
                    self._execute(ask)
            case JoinRefused(refusal, seed):
                who = f"the node at {seed}" if self.swim.joined else f"the node at {seed}, which --seeds names,"
                self._handle_refusal(refusal.reason, f"{who} does not let this node join: {refusal.detail}")
            case NameInUse(detail, seed, holder):
                self._name_in_use(detail, seed, holder)
                if holder is not None:
                    self._check_name(holder, joining=True)
            case NameConflict(other):
                self._check_name(other, joining=False)
            case Rejected(reason, source, detail):
                self._callbacks.rejected(reason)
                if source.live and self._once.due((source.name, reason), self._now()):
                    self._log.warning(
                        f"ignored a message from {source.name} at {source.address}, which cannot take part in this "
                        "run; training goes on",
                        source=source,
                        why=detail,
                    )
            case ResolveSeeds():
                self._resolve_seeds()
            case Waiting(why, again_s):
                self._log_waiting(why, again_s)
                self._turn_to_earlier_members()  # also if no seed had an address
            case Refuted(claim, incarnation):
                self._log.info(
                    "no action needed: other nodes got no answer from this node for a while; this node answers again, "
                    "and takes part in the run as before",
                    claim=claim,
                    incarnation=incarnation,
                )

    def _log_joined(self, seed: Address | None) -> None:
        """Log through which seed this node has joined; None: through none, so it has started the run."""
        if seed is not None:
            self._log.info("this node has joined the run", through=seed, members=len(self.swim.live()))
            return
        self.started_run = True
        seeded = self._resolver is not None and (self._resolver.needed or self._resolver.plain)
        why = "all addresses in --seeds lead to this node" if seeded else "no --seeds are given"
        self._log.info(
            f"this node starts run {self.swim.join_request().run_id} alone, because {why}; other nodes can join at any "
            "time"
        )

    def _name_in_use(self, detail: str, seed: Address, holder: Member | None) -> None:
        """Log that the name is in use: as information if this node's earlier start may hold it, else as a warning."""
        own = self.swim.self_member
        earlier = holder is not None and holder.id.boot < own.id.boot
        if self._once.due(("name in use", holder.id if holder else seed), self._now()):
            level = self._log.info if earlier else self._log.warning
            why = f"this node's name is in use: {detail}"
            if holder is not None and _is_ghost(holder, own):
                why = (
                    f"{_ghost_of('this node')}; nothing needs to be done: this node corrects this by itself, then joins"
                )
            elif holder is not None:
                why = (
                    f"the name {own.name} is in use by the node at {holder.address}. If that is an earlier start of "
                    "this node, nothing needs to be done: this node joins once the earlier start is known to have "
                    "ended. If that is another node, start this node with another --name"
                )
            level(why, seed=seed)

    def _log_waiting(self, why: str, again_s: float) -> None:
        """Log why no seed lets this node join at present. again_s: seconds until the next attempt."""
        text = f"this node is not in the run yet ({why}); this node tries again in {again_s:.1f} s"
        if self.swim.joined:
            self._log.debug(text)  # it has joined, and looks for more nodes: no reason for a warning
            return
        self.shut_out = why
        if self._given_up:
            return
        limit_s = 0.0 if self.waits_for_user else self._join_timeout_s
        limit = f"gives up after {limit_s:g} s (--join-timeout)" if limit_s else "never gives up"
        needs_user = self.waits_for_user or bool(self.disbelief)
        is_reason_known = needs_user or RUN_IS_OVER in why
        hint = f". {MAY_HAVE_FINISHED}" if not is_reason_known and self._once.due("finished", self._now()) else ""
        self._waiting.failed(self._now(), f"{text}, and {limit}{hint}", needs_user=needs_user)

    def _handle_refusal(self, reason: RefusalReason, text: str) -> None:
        """End this node if it can never join the run; else log why it was refused, as it tries again."""
        if reason in (RefusalReason.RUN, RefusalReason.PROTOCOL):
            self._give_up(RunMismatchError(text))
        elif self._once.due(text, self._now()):
            self._log.warning(text)

    def _give_up(self, error: AdpsgdError) -> None:
        """End this node with an error."""
        self._given_up = True
        self._callbacks.fatal(error)

    def _member_changed(self, member: Member, before: Member | None) -> None:
        """Log a member's new state, and pass the change on. `before`: its earlier state; None: it was not known."""
        if member.live and not member.outbound_only:
            self._transport.expect(member.address, member.name)
        if self._logs_members and (before is None or before.id != member.id or before.state is not member.state):
            self._member_log.note(member, len(self.swim.members()))
        self._callbacks.changed(member, before)

    def _send(self, effect: SendPacket) -> None:
        """Send a packet in the background, or drop it if too many are being sent. An ack may go with a response."""
        if effect.to in self._acks and isinstance(effect.packet.body, Ack):
            self._acks[effect.to].append(effect.packet)
        elif self._packets_under_way < MAX_PACKETS_UNDER_WAY:
            self._packets_under_way += 1
            self._tasks.start(f"packet to {effect.address}", self._deliver(effect))

    async def _deliver(self, effect: SendPacket) -> None:
        """Send a packet, and process those in the answer: its ack, or all that wait for an outbound-only node."""
        address, packet, began = effect.address, effect.packet, self._now()
        if isinstance(packet.body, Ping) and self.unanswered_pings >= CALL_BACK_AFTER_PINGS:
            packet = replace(packet, call_back=True)
        try:
            timeout_s = max(PACKET_TIMEOUT_S, self.swim.packet_timeout_s)
            answer = await self._transport.call(address, Method.DELIVER, encode_packet(packet), timeout_s=timeout_s)
            self.unanswered_pings += isinstance(packet.body, Ping)
            waiting = decode_deliver_response(answer)
        except (TransportError, WireError) as error:
            self._log.debug("could not deliver a packet", address=address, cause=error)  # the failure detector copes
            return
        finally:
            self._packets_under_way -= 1
            self._watch.notify()
        self._driver.post(PacketDelivered(self._now() - began))
        for each in waiting:
            # A peer answers only in its own name.
            if (packet.source.outbound_only or each.source.id == effect.to) and self._accepts(each):
                self._driver.post(PacketReceived(each))
        if waiting:
            self._callbacks.progressed()

    async def _ask_seed(self, seed: Address) -> None:
        """Ask a seed to let this node join; if it does not, turn to the members in this node's checkpoint."""
        await self._ask(seed, is_seed=not self.swim.joined)
        self._turn_to_earlier_members()

    @property
    def _seeks_run(self) -> bool:
        return not (self.swim.joined or self._given_up or self._closed)

    def _turn_to_earlier_members(self) -> None:
        """Start to ask each member in this node's checkpoint once, unless that is under way or needless."""
        if self._seeks_run and not self._asking_earlier and self._returning and (known := self._returning.members()):
            self._asking_earlier = True
            self._tasks.start("join through earlier members", self._ask_earlier_members(known))

    async def _ask_earlier_members(self, known: Sequence[Address]) -> None:
        """Ask a few at a time, in random order, so that nodes which restart together do not all call the same one."""

        async def ask_in_turn(addresses: Iterator[Address]) -> None:
            for address in addresses:
                if self._seeks_run:
                    await self._ask(address)

        shared = iter(random.sample(known, len(known)))
        try:
            await asyncio.gather(*(ask_in_turn(shared) for _ in range(MAX_EARLIER_MEMBERS)))
        finally:
            self._asking_earlier = False

    async def _ask(self, seed: Address, *, is_seed: bool = False) -> None:
        """Ask the node at an address to let this one join, and pass the answer to the membership state machine.

        is_seed: whether the user has told this node to join there, and it has not joined yet. Any other address may
        belong to another run by now, so a refusal from there does not end this node.
        """
        try:
            if self._reachability is not None and not self.swim.joined and not await self._reachability.confirm(seed):
                return
            if not await self._may_ask(seed, is_seed=is_seed):
                return
            request = encode_join_request(self.swim.join_request())
            answer = await self._transport.call(seed, Method.JOIN, request, timeout_s=JOIN_TIMEOUT_S)
            response = decode_join_response(answer)
        except (TransportError, WireError) as error:
            reason = summarize_error(error)
            if isinstance(error, HandshakeError) and (is_seed or self.swim.joined):
                self.disbelief = f"{seed}: {reason}"
            self._driver.post(JoinFailed(seed, reason))
            return
        if response.refusal is not None and not (is_seed or self.swim.joined or self._names_ghost(response)):
            self._log.debug("an earlier member does not admit this node", address=seed, why=response.refusal.detail)
            return
        if _has_ended_other_run(response) and not self.swim.joined:
            self._driver.post(JoinFailed(seed, RUN_IS_OVER))
            return
        if not self._accepts(response):
            self._driver.post(JoinFailed(seed, "its run has just been started separately"))
            return
        self.disbelief = ""
        if response.refusal is None:
            self._note_route(seed, response.source)
        self._driver.post(JoinAnswered(seed, response))
        self._callbacks.progressed()

    async def _may_ask(self, address: Address, *, is_seed: bool) -> bool:
        """Return whether this node may send its state of the run to an address. Raises what a call raises."""
        if self._returning is None or any(peer.address == address for peer in self.peers()):
            return True
        try:
            objection = await self._returning.objection(address, is_seed)
        except (JoinError, CheckpointError) as error:
            self._give_up(error)
            return False
        if objection:
            self.waits_for_user |= is_seed and objection != RUN_IS_OVER
            self._driver.post(JoinFailed(address, objection))
        return not objection

    def _names_ghost(self, response: JoinResponse) -> bool:
        """Return whether a refusal is due to an ended process of this node, which this node can correct by itself."""
        named = response.refusal is not None and response.refusal.reason is RefusalReason.NAME_IN_USE
        return named and any(_is_ghost(holder, self.swim.self_member) for holder in response.members)

    def _note_route(self, dialed: Address, source: Member) -> None:
        """Call a node where it has answered, if it advertises another address."""
        own = self.swim.self_member
        if source.address == dialed or source.name == own.name or source.outbound_only:
            return
        # A peer must not draw the calls for another one to itself.
        if self._is_of_another(dialed, source) or self._is_of_another(source.address, source):
            return
        self._transport.add(source.address, dialed, partial(self._answers_directly, source))

    async def _answers_directly(self, member: Member) -> bool:
        """Return whether a node answers at its advertised address, or the run knows another node at that address."""
        if self._is_of_another(member.address, member):
            return True
        request = encode_join_request(self.swim.join_request())
        try:
            answer = await self._transport.direct.call(member.address, Method.JOIN, request, timeout_s=JOIN_TIMEOUT_S)
            return decode_join_response(answer).source.name == member.name
        except (TransportError, WireError):
            return False

    def _is_of_another(self, address: Address, member: Member) -> bool:
        """Return whether a live peer other than `member` is called at this address."""
        return any(
            peer.address == address and peer.name != member.name and not peer.outbound_only for peer in self.peers()
        )

    def unreached(self) -> list[str]:
        """Return each live member that has never answered this node, with the addresses that were tried."""
        tried = ((peer, self._transport.tried_in_vain(peer.address)) for peer in self.peers() if not peer.outbound_only)
        return [f"{peer.name} at {' or '.join(addresses)}" for peer, addresses in tried if addresses]

    def _resolve_seeds(self) -> None:
        """Start to look up the seeds that are names, unless that is under way."""
        if self._resolver is not None and not self._resolving:
            self._resolving = True
            self._tasks.start("resolve the seeds", self._resolve(self._resolver))

    async def _resolve(self, resolver: SeedResolver) -> None:
        """Look up the seeds, and pass their addresses to the membership state machine."""
        try:
            addresses, unresolved = await resolver.resolve()
        finally:
            self._resolving = False
        members = {member.address for member in self.swim.live()}
        for address in addresses:
            if address not in members and (host := resolver.host_at(address)):
                self._transport.expect(address, host)
        self._driver.post(SeedsResolved(addresses, unresolved))

    def _check_name(self, other: Member, *, joining: bool) -> None:
        """Find out whether another node with this node's name is alive. joining: this node has not joined yet."""
        own = self.swim.self_member
        if other.outbound_only:
            self._check_outbound_only(other, joining=joining)
        elif other.address == own.address and other.id.boot > own.id.boot and not own.outbound_only:
            self._newer_boot_known(other)  # this node has that address, so the other cannot be alive
        elif other.id not in self._checking:
            self._checking.add(other.id)
            self._tasks.start(f"check who is {other.id}", self._ask_holder(other, joining=joining))

    def _newer_boot_known(self, ghost: Member) -> None:
        """Handle an ended start of this node with a larger boot number. A member asks peers first: one may be wrong."""
        if not self.swim.joined:
            self._callbacks.newer_boot_known(ghost)
        elif ghost.id not in self._asked_about:
            self._asked_about.add(ghost.id)
            self._tasks.start(f"ask whether {ghost.id} hides this node", self._ask_whether_superseded(ghost))

    async def _ask_whether_superseded(self, ghost: Member) -> None:
        """Take a larger boot number if most of a few peers refuse this node because of an earlier start of it."""
        request = encode_join_request(self.swim.join_request())
        dialable = [peer for peer in self.peers() if not peer.outbound_only]
        asked = random.sample(dialable, min(MAX_WITNESSES, len(dialable)))
        try:
            refusals = await asyncio.gather(*(self._refusal_of(peer, request) for peer in asked))
        finally:
            self._asked_about.discard(ghost.id)
        hidden = refusals.count(RefusalReason.NAME_IN_USE)
        if 2 * hidden > len(refusals) and ghost.live and ghost.outbound_only:  # it joined while this node seemed dead
            self._give_up(name_taken(ghost))
        elif 2 * hidden > len(refusals):
            self._callbacks.newer_boot_known(ghost)
        elif self._once.due(("ghost", ghost.id), self._now()):
            self._log.info(
                "no action needed: this node ignores a wrong report of another node about when this node was started",
                reported_start=ghost.id,
            )

    async def _refusal_of(self, peer: Member, request: bytes) -> RefusalReason | None:
        """Return why a peer would not let this node join; None if it would, or does not answer."""
        try:
            answer = await self._transport.call(peer.address, Method.JOIN, request, timeout_s=JOIN_TIMEOUT_S)
            refusal = decode_join_response(answer).refusal
        except (TransportError, WireError):  # a peer that does not answer has refused nothing
            return None
        return None if refusal is None else refusal.reason

    def _check_outbound_only(self, other: Member, *, joining: bool) -> None:
        """Find out through other nodes whether an outbound-only node with this node's name is alive."""
        if joining and self._namesake.is_running(other):
            self._give_up(name_taken(other))
        elif other.id.boot > self.swim.self_member.id.boot and not (joining and other.live):
            self._newer_boot_known(other)

    async def _ask_holder(self, other: Member, *, joining: bool) -> None:
        """Call the other node with this node's name. If it is alive, one of the two has to end."""
        own = self.swim.self_member
        request = encode_join_request(self.swim.join_request())
        try:
            answer = await self._transport.call(other.address, Method.JOIN, request, timeout_s=JOIN_TIMEOUT_S)
            holder = decode_join_response(answer).source
        except (TransportError, WireError) as error:
            self._log.debug("the other node with this node's name does not answer", holder=other, cause=error)
            if not other.live and other.id.boot > own.id.boot:
                self._newer_boot_known(other)  # other members take it for dead, too
            return
        finally:
            self._checking.discard(other.id)
        # Of two live nodes, the one that was started later gives way; one that is still joining always does.
        if holder.id == other.id and (joining or own.id.boot > other.id.boot):
            self._give_up(
                NameInUseError(
                    f"the name {other.name} is taken by the node at {other.address}: start this node, at "
                    f"{own.address}, with another --name. Without --name a node is named after its host, and machines "
                    "cloned from one image have the same host name"
                )
            )

    def _now(self) -> float:
        return asyncio.get_running_loop().time()
