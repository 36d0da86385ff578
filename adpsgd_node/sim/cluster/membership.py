"""Simulate the membership protocol of many nodes on one virtual clock, over an unreliable network.

An `Observer` compares what the members believe about each other with the truth, which only a simulation knows.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from adpsgd_node.core.membership import (
    Identity,
    JoinRequest,
    JoinResponse,
    Member,
    MembershipConfig,
    MemberState,
    Packet,
    Swim,
)
from adpsgd_node.core.membership.event import (
    AskToJoin,
    Effect,
    Event,
    JoinAnswered,
    JoinFailed,
    MemberChanged,
    PacketReceived,
    SendPacket,
)
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.sim.clock import Clock, Timer
from adpsgd_node.sim.cluster.network import Link, Network

MAX_UNREAD = 10_000
"""Most messages kept for a paused process, as socket buffers would; later ones are lost."""

RUN = "simulation"
"""The run that members join unless told otherwise."""

IGNORE_AFTER_S = 60.0
"""Seconds after the end of a partition or pause in which a process may still be declared dead because of it: the
longest suspicion, plus the time in which the news of it and of its end spread."""

MAX_FALSE_DEATHS = 10_000
"""Most false deaths that are listed one by one; the processes concerned are all counted."""


def address_of(name: str) -> Address:
    """Return the default address of a member."""
    return Address(f"{name}:7000")


@dataclass(slots=True, eq=False)
class MemberProcess:
    """One process of a member: its membership protocol, and whether it runs."""

    swim: Swim
    id: NodeId
    address: Address
    running: bool = True
    paused: bool = False
    outbound_only: bool = False
    timer: Timer = field(init=False)
    """Set to the deadline of `swim`."""
    unread: list[Callable[[], None]] = field(default_factory=list)
    """Calls that deliver the messages which arrived while the process was paused."""


class MembershipSimulation:
    """A deterministic cluster: the same seed and the same calls always give the same history."""

    def __init__(
        self,
        seed: int = 0,
        config: MembershipConfig | None = None,
        link: Link | None = None,
        *,
        counts_progress: bool = False,
    ) -> None:
        """counts_progress: members also count the run's steps and samples, which takes more time."""
        self.seed = seed
        self.clock = Clock()
        self.network = Network(random.Random(f"{seed} network"), link)
        self.network.healed = self._mend
        self.observer = Observer()
        self.blocked = 0
        """Messages to an outbound-only member that did not answer a call of its own; they do not arrive."""
        self._config = config or MembershipConfig()
        self._counts_progress = counts_progress
        self._at: dict[Address, MemberProcess] = {}
        self._latest: dict[str, MemberProcess] = {}
        """The latest process of each member, by its name; of a namesake, by its address."""
        self._doubtful: MemberProcess | None = None
        """The process that was wrong about who is alive when `converged` last looked."""

    def start(
        self,
        name: str,
        seeds: Iterable[str | Address] = (),
        *,
        boot: int = 1,
        address: Address | None = None,
        outbound_only: bool = False,
        run: str = RUN,
        namesake: bool = False,
    ) -> MemberProcess:
        """Start a member now. A process that runs under its name or at its address ends.

        seeds: names or addresses of members through which it joins. run: the run that it wants to join.
        namesake: it has the name of another member by mistake, and that one keeps running. Not for outbound-only ones.
        """
        address = address or address_of(name)
        identity = Identity(id=NodeId(name, boot), address=address, run_id=RunId(run), outbound_only=outbound_only)
        rng = random.Random(f"{self.seed} {name} {boot} {address}")
        known = [Address(seed) if ":" in seed else address_of(seed) for seed in seeds]
        # With room for one entry only, counting costs no time.
        progress = None if self._counts_progress else ProgressCounter(1, owner=identity.id)
        swim = Swim(identity, self._config, rng, seeds=known, progress=progress)
        member = address if namesake else name
        for earlier in (self._at.get(address), self._latest.get(member)):
            if earlier is not None and earlier.running:
                self.crash(earlier)
        life = self._at[address] = self._latest[member] = MemberProcess(
            swim, identity.id, address, outbound_only=outbound_only
        )
        life.timer = Timer(self.clock.at, partial(self._expire, life))
        self.observer.started(life.id)
        if self.network.partitioned:
            self.observer.ignore_deaths_of([life.id])
        self._carry_out(life, swim.start(self.clock.now))
        return life

    def restart(
        self, life: MemberProcess, seeds: Iterable[str | Address] = (), *, address: Address | None = None
    ) -> MemberProcess:
        """Start the next process of a member, at its address or a new one."""
        return self.start(
            life.id.name,
            seeds,
            boot=life.id.boot + 1,
            address=address or life.address,
            outbound_only=life.outbound_only,
        )

    def crash(self, life: MemberProcess) -> None:
        """End a process without notice."""
        life.running = False
        life.unread.clear()
        aware = [other.id for other in self.running() if not self._holds_live(other, life)]
        self.observer.stopped(life.id, self.clock.now, aware)

    def pause(self, life: MemberProcess) -> None:
        """Pause a process as SIGSTOP does: it neither acts nor reads, but messages to it are kept."""
        life.paused = True
        self.observer.ignore_deaths_of([life.id])

    def resume(self, life: MemberProcess) -> None:
        """Resume a paused process: it reads the messages that arrived meanwhile, then runs its timers."""
        life.paused = False
        unread, life.unread = life.unread, []
        for read in unread:
            read()
        self._arm(life)
        self._mend()

    def partition(self, *sides: Sequence[MemberProcess]) -> None:
        """Separate the members; one on no side is alone. Declaring others dead is then not counted as false."""
        self.network.partition(*([life.address for life in side] for side in sides))
        self.observer.ignore_deaths_of(life.id for life in self.running())

    def running(self) -> list[MemberProcess]:
        """Return the running processes, in the order in which their names were first started."""
        return [life for life in self._latest.values() if life.running]

    def tell(self, life: MemberProcess, event: Event) -> None:
        """Pass one event to a member now."""
        self._carry_out(life, life.swim.handle(event, self.clock.now))

    def on_effect(self, life: MemberProcess, effect: Effect) -> None:
        """Called with each effect after it was carried out. Subclasses add their part here."""

    def life_at(self, address: Address) -> MemberProcess | None:
        """Return the latest process that was started at an address, running or not."""
        return self._at.get(address)

    def converged(self) -> bool:
        """Return whether every running member lists exactly the running ones as live, suspects included."""
        expected = sorted(life.id for life in self.running())
        # Check the member that was wrong last time first: repeated calls are then cheap.
        doubtful = [] if self._doubtful is None or not self._doubtful.running else [self._doubtful]
        for life in (*doubtful, *self.running()):
            if [member.id for member in life.swim.live()] != expected:
                self._doubtful = life
                return False
        return True

    def run_until_converged(self, limit_s: float, step_s: float = 0.5) -> float | None:
        """Run until `converged`, checked every `step_s`. Returns the seconds it took, None after `limit_s`."""
        began = self.clock.now
        while not self.converged():
            if self.clock.now - began >= limit_s:
                return None
            self.clock.run(step_s)
        return self.clock.now - began

    def describe(self) -> str:
        """List which members are wrong about who is alive, for the message of a failed run."""
        expected = {life.id for life in self.running()}
        lines = [f"seed {self.seed}, {self.clock.now:.3f} s:"]
        for life in self.running():
            held = {member.id for member in life.swim.live()}
            if held != expected:
                missing, ghosts = (", ".join(map(str, sorted(ids))) for ids in (expected - held, held - expected))
                lines.append(f"{life.id} misses [{missing}], which run, and lists [{ghosts}], which do not")
        return "\n".join([*lines, *map(str, self.observer.false_deaths)])

    def _mend(self) -> None:
        """Inform the observer which processes are reachable again, unless there is a partition."""
        if not self.network.partitioned:
            reached = (life.id for life in self.running() if not life.paused)
            self.observer.mended(reached, self.clock.now)

    @staticmethod
    def _holds_live(observer: MemberProcess, life: MemberProcess) -> bool:
        """Return whether one process lists another as live."""
        return any(member.id == life.id for member in observer.swim.live())

    def _carry_out(self, life: MemberProcess, effects: Iterable[Effect]) -> None:
        """Do what a member's protocol asks for, and schedule its next timer."""
        for effect in effects:
            if isinstance(effect, SendPacket):
                self._send(life, effect.address, self._receive, effect.packet)
            elif isinstance(effect, MemberChanged):
                self.observer.changed(life.id, effect.member, effect.before, self.clock.now)
            elif isinstance(effect, AskToJoin):
                self._ask(life, effect.seed)
            self.on_effect(life, effect)
        self._arm(life)

    def _arm(self, life: MemberProcess) -> None:
        """Set a member's timer to its next deadline."""
        if not life.paused:
            life.timer.set(life.swim.deadline())

    def _expire(self, life: MemberProcess) -> None:
        """Inform a member's protocol that its deadline has passed."""
        if life.running and not life.paused:
            self._carry_out(life, life.swim.expire(self.clock.now))

    def _send(self, sender: MemberProcess, to: Address, receive: Callable[..., None], *message: object) -> None:
        """Call `receive` with the process at an address, and with the message, unless the network loses it."""
        transit_s = self.network.transit_s(sender.address, to)
        if transit_s is not None:
            self.clock.after(transit_s, self._arrive, to, receive, message)

    def _answer_call(
        self, sender: MemberProcess, to: MemberProcess, receive: Callable[..., None], *message: object
    ) -> None:
        """Send the answer to a call of `to`. Unlike other messages, it also reaches an outbound-only member."""
        transit_s = self.network.transit_s(sender.address, to.address)
        if transit_s is not None:
            self.clock.after(transit_s, self._return, to, receive, message)

    def _arrive(self, to: Address, receive: Callable[..., None], message: tuple[object, ...]) -> None:
        """Deliver a message to the process at an address, unless that accepts no calls."""
        life = self._at.get(to)
        if life is None or not life.running:
            return
        if life.outbound_only:
            self.blocked += 1
            return
        self._read(life, receive, message)

    def _return(self, life: MemberProcess, receive: Callable[..., None], message: tuple[object, ...]) -> None:
        """Deliver an answer over the call that it answers: outbound-only members get it, too."""
        if life.running:
            self._read(life, receive, message)

    def _read(self, life: MemberProcess, receive: Callable[..., None], message: tuple[object, ...]) -> None:
        """Make a process read a message now, or once it is no longer paused."""
        if not life.paused:
            receive(life, *message)
        elif len(life.unread) < MAX_UNREAD:
            life.unread.append(lambda: receive(life, *message))

    def _receive(self, life: MemberProcess, packet: Packet) -> None:
        """Pass a packet to a member. If the sender accepts no calls, it gets all packets for it with the answer."""
        self._carry_out(life, life.swim.handle(PacketReceived(packet), self.clock.now))
        caller = self._latest.get(packet.source.name)
        if packet.source.outbound_only and caller is not None and caller.id == packet.source.id:
            for waiting in life.swim.collect(caller.id):
                self._answer_call(life, caller, self._receive, waiting)

    def _ask(self, asker: MemberProcess, seed: Address) -> None:
        """Send a join request to the process at an address."""
        target = self._at.get(seed)
        if target is None or not target.running:  # a closed port answers at once; a lost request gets no answer
            self._answer_call(asker, asker, self._fail, asker, seed)
        else:
            self._send(asker, seed, self._answer, asker, asker.swim.join_request(), seed)

    def _fail(self, life: MemberProcess, asker: MemberProcess, seed: Address) -> None:
        """Inform a member that nobody answers its join request at the address `seed`."""
        if life is asker:
            self.tell(life, JoinFailed(seed, "refused"))

    def _answer(self, life: MemberProcess, asker: MemberProcess, request: JoinRequest, seed: Address) -> None:
        """Make the member `life` answer a join request."""
        response, effects = life.swim.answer_join(request, self.clock.now)
        self._answer_call(life, asker, self._hear, asker, seed, response)
        self._carry_out(life, effects)

    def _hear(self, life: MemberProcess, asker: MemberProcess, seed: Address, response: JoinResponse) -> None:
        """Pass the answer to a join request to the member that has asked."""
        if life is asker:
            self.tell(life, JoinAnswered(seed, response))


@dataclass(frozen=True, slots=True)
class FalseDeath:
    """A process was declared dead while it ran and was reachable."""

    time: float
    observer: NodeId
    member: Member

    def __str__(self) -> str:
        return f"{self.time:.3f} s: {self.observer} lists {self.member}, but it runs"


@dataclass(slots=True)
class _Crash:
    time: float
    unaware: set[NodeId]
    """Running members that have not noticed it yet."""
    known_at: float | None = None
    """When the last of them noticed it; None: some have not."""


@dataclass(slots=True)
class Observer:
    """Records false declarations of death, and how long members take to notice real crashes."""

    running: set[NodeId] = field(default_factory=set)
    ignored_until: dict[NodeId, float] = field(default_factory=dict)
    """For each process that is or was paused or cut off: the time until which declaring it dead is not counted as
    false."""
    false_deaths: list[FalseDeath] = field(default_factory=list)
    falsely_declared_dead: set[NodeId] = field(default_factory=set)
    """Processes that some member declared dead while they ran and were reachable."""
    crashes: dict[NodeId, _Crash] = field(default_factory=dict)

    def started(self, life: NodeId) -> None:
        """Record a new process."""
        self.running.add(life)

    def ignore_deaths_of(self, lives: Iterable[NodeId]) -> None:
        """Record that these processes are paused or cut off: declaring them dead is not counted as false."""
        self.ignored_until.update(dict.fromkeys(lives, math.inf))

    def mended(self, lives: Iterable[NodeId], now: float) -> None:
        """Record that these processes are reachable again: declaring them dead counts again after `IGNORE_AFTER_S`."""
        self.ignored_until.update(
            {life: now + IGNORE_AFTER_S for life in lives if self.ignored_until.get(life) == math.inf}
        )

    def stopped(self, life: NodeId, now: float, aware_of: Collection[NodeId]) -> None:
        """Record a crash; `aware_of`: the observers that do not list the process as live any more."""
        self.running.discard(life)
        self.crashes[life] = _Crash(now, self.running.difference(aware_of))
        for crash in self.crashes.values():  # a crashed observer need not notice other crashes
            self._record_noticed(crash, life, now)

    def changed(self, believer: NodeId, member: Member, before: Member | None, now: float) -> None:
        """Record that `believer` changed what it believes about a member."""
        if before is not None and before.id in self.crashes and (not member.live or member.id != before.id):
            self._record_noticed(self.crashes[before.id], believer, now)
        if (
            member.state is MemberState.DEAD
            and member.id in self.running
            and now > self.ignored_until.get(member.id, 0.0)
        ):
            self.falsely_declared_dead.add(member.id)
            if len(self.false_deaths) < MAX_FALSE_DEATHS:
                self.false_deaths.append(FalseDeath(now, believer, member))

    def detections_s(self) -> list[float | None]:
        """Return the seconds until all live members had noticed each crash; None if some have not."""
        return [None if crash.known_at is None else crash.known_at - crash.time for crash in self.crashes.values()]

    @staticmethod
    def _record_noticed(crash: _Crash, observer: NodeId, now: float) -> None:
        """Record that a member has noticed a crash, or has crashed itself and need not notice it."""
        crash.unaware.discard(observer)
        if not crash.unaware and crash.known_at is None:
            crash.known_at = now
