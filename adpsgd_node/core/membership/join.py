"""Join a run: ask the seeds in turn until one admits this node, and decide whether to admit other nodes.

A node asks while it has not joined, and whenever it finds itself alone. A node that is not alone now and then asks the
seeds at which no live member is known, as they may know members that this node has lost or never met. Seeds given by
name are looked up again each time: the effect `ResolveSeeds` requests it, and the event `SeedsResolved` has the result.

The driver enforces the timeout of joining. `admission` is the decision of the node that is asked.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence

from adpsgd_node.core.backoff import backoff_s
from adpsgd_node.core.joining.mismatch import protocols_differ, runs_differ
from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.event import AskToJoin, Effect, Joined, ResolveSeeds, Waiting
from adpsgd_node.core.membership.member import Member, MemberState
from adpsgd_node.core.membership.packet import JoinRequest, JoinResponse, Packet, Refusal, RefusalReason
from adpsgd_node.core.membership.roster import Identity, Roster
from adpsgd_node.core.membership.schedule import JoinDue, TimerQueue
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import MAX_SEEDS

_MAX_REVISITED = 3
"""Maximum number of seeds without a known live member that are asked at the same time."""


class Joining:
    """Asks one seed at a time until this node has joined, and again whenever it finds itself alone."""

    def __init__(
        self,
        own: Address | None,
        seeds: Sequence[Address],
        schedule: TimerQueue,
        config: MembershipConfig,
        rng: random.Random,
        *,
        resolving: bool = False,
    ) -> None:
        """own: this node's address, None if nobody can call it. resolving: whether `SeedsResolved` will follow."""
        self._own = own
        self._seeds = self._without_self(seeds)
        if len(self._seeds) > MAX_SEEDS:
            raise ConfigError(
                f"--seeds has {len(self._seeds)} addresses, but at most {MAX_SEEDS} are allowed: give the addresses of "
                "a few nodes that usually run"
            )
        self._resolving = resolving
        self._schedule = schedule
        self._config = config
        self._rng = rng
        self.joined = False
        self._seeking = False
        self._to_ask: deque[Address] = deque()  # still to ask in this round
        self._asked: Address | None = None
        self._pausing = False  # between two rounds
        self._attempt = 0  # timers of earlier attempts are ignored
        self._rounds = 0
        self._next_unreached = 0
        self._failures: dict[Address, str] = {}
        self._unresolved: tuple[str, ...] = ()  # seeds that led to no address, each with the reason
        self._aliases: set[Address] = set()  # seeds that turned out to be this node itself
        self._name_at: dict[Address, str] = {}  # the member that answered there last

    def start(self, now: float) -> list[Effect]:
        """Ask the first seed. If there is no other node to ask, this node has joined at once."""
        if not self._seeds and not self._resolving:
            self.joined = True
            return [Joined(None)]
        return self._seek(now)

    def resolved(self, addresses: Sequence[Address], unresolved: Sequence[str], now: float) -> list[Effect]:
        """Replace the addresses of the seeds. unresolved: the seeds that led to none, each with the reason.

        If there is no address at all, this node neither gives up nor starts a run alone, as names may become known
        later.
        """
        known = set(self._seeds)
        self._seeds = self._without_self(addresses)[:MAX_SEEDS]
        self._unresolved = tuple(unresolved)
        self._aliases.intersection_update(self._seeds)
        self._name_at = {seed: name for seed, name in self._name_at.items() if seed in self._seeds}
        effects = self._join_alone() if addresses else []
        fresh = [seed for seed in self._seeds if seed not in known]
        if not self._seeking:
            return effects
        if self._asked is not None or not self._pausing:  # in the middle of a round: ask the new seeds in it too
            self._to_ask.extend(seed for seed in fresh if seed not in self._to_ask)
            return effects if self._asked is not None else [*effects, *self._next(now)]
        self._to_ask = deque(fresh)  # between two rounds: ask the new seeds at once
        return [*effects, *(self._next(now) if fresh else [])]

    def seek_if_alone(self, alone: bool, now: float) -> list[Effect]:
        """Start to look for other nodes if none is left; stop once there are some."""
        if not self.joined or not (self._seeds or self._resolving):
            return []
        if alone and not self._seeking:
            return self._seek(now)
        if not alone and self._seeking:
            self._seeking = False
        return []

    def accepted(self, seed: Address, name: str) -> list[Effect]:
        """Record that `seed` has admitted this node, and the name of the member that answered."""
        self._seeking = False
        if seed in self._seeds:
            self._name_at[seed] = name
            self._aliases.discard(seed)
        if self.joined:
            return []
        self.joined = True
        return [Joined(seed)]

    def answered_by_self(self, seed: Address, now: float) -> list[Effect]:
        """Record that `seed` is this node itself. If all seeds are, this node starts the run alone."""
        self._aliases.add(seed)
        return [*self._join_alone(), *self.failed(seed, "is this node itself", now)]

    def failed(self, seed: Address, why: str, now: float) -> list[Effect]:
        """Ask the next seed. After the last one wait for a while, longer each time."""
        if not self._seeking or seed != self._asked:
            return []
        self._asked = None
        self._failures[seed] = why
        return self._next(now)

    def due(self, timer: JoinDue, now: float) -> list[Effect]:
        """Start the next round, or give up on a seed that does not answer or on names that are not resolved."""
        if not self._seeking or timer.attempt != self._attempt:
            return []
        if self._asked is not None:
            return self.failed(self._asked, f"no answer in {self._config.join_answer_timeout_s:g} s", now)
        return self._begin_round(now) if self._pausing else self._pause(now)

    def ask_unreached_seeds(self, reached: Callable[[Address, str | None], bool]) -> list[Effect]:
        """Ask seeds at which no live member is known: they may know members that this node has lost or never met.

        reached: returns whether a live member has this address, or the name that answered there last.
        """
        if not self.joined or self._seeking:
            return []
        missing = [
            seed for seed in self._seeds if seed not in self._aliases and not reached(seed, self._name_at.get(seed))
        ]
        effects: list[Effect] = [ResolveSeeds()] if self._resolving and (missing or self._unresolved) else []
        count = min(_MAX_REVISITED, len(missing))
        chosen = [missing[(self._next_unreached + index) % len(missing)] for index in range(count)]
        self._next_unreached += count
        return [*effects, *map(AskToJoin, chosen)]

    def _seek(self, now: float) -> list[Effect]:
        """Begin to ask the seeds, one round after another, until one admits this node."""
        self._seeking = True
        self._rounds = 0
        self._failures.clear()
        return self._begin_round(now)

    def _begin_round(self, now: float) -> list[Effect]:
        """Ask the first of all seeds, or wait for the addresses of seeds that are names."""
        self._pausing = False
        self._to_ask = deque(self._seeds)
        effects: list[Effect] = [ResolveSeeds()] if self._resolving else []
        if not self._to_ask:
            self._set_timer(now + self._config.join_answer_timeout_s)
            return effects
        return [*effects, *self._next(now)]

    def _next(self, now: float) -> list[Effect]:
        """Ask the next seed of this round; after the last one wait for the next round."""
        if not self._to_ask:
            return self._pause(now)
        self._pausing = False
        self._asked = self._to_ask.popleft()
        self._set_timer(now + self._config.join_answer_timeout_s)
        return [AskToJoin(self._asked)]

    def _pause(self, now: float) -> list[Effect]:
        """Wait before the next round, longer each time, and report why no seed has admitted this node."""
        ceiling_s = backoff_s(self._config.join_backoff_min_s, self._config.join_backoff_max_s, self._rounds)
        wait_s = ceiling_s * self._rng.uniform(0.5, 1.0)
        self._rounds += 1
        self._pausing = True
        self._set_timer(now + wait_s)
        tried = [f"{asked}: {reason}" for asked, reason in self._failures.items() if asked in self._seeds]
        reasons = "; ".join([*tried, *self._unresolved]) or "the addresses of the nodes in --seeds are not known yet"
        return [Waiting(reasons, wait_s)]

    def _set_timer(self, due: float) -> None:
        """Set the timer for the next step. Earlier ones are then ignored, as their attempt has another number."""
        self._attempt += 1
        self._schedule.add(due, JoinDue(self._attempt))

    def _join_alone(self) -> list[Effect]:
        """Start the run alone if every seed has turned out to be this node."""
        if self.joined or self._unresolved or not self._aliases.issuperset(self._seeds):
            return []
        self.joined = True
        return [Joined(None)]

    def _without_self(self, seeds: Sequence[Address]) -> tuple[Address, ...]:
        return tuple(dict.fromkeys(seed for seed in seeds if seed != self._own))


def mismatch(message: JoinRequest | Packet, identity: Identity) -> Refusal | None:
    """Return why `message` does not belong to this node's run; None if it does."""
    if message.protocol != identity.protocol:
        return Refusal(
            RefusalReason.PROTOCOL,
            protocols_differ(identity.id.name, message.source.name, message.protocol, message.version),
        )
    if message.run_id != identity.run_id:
        differ = runs_differ(identity.id.name, identity.run_id, message.source.name, message.run_id)
        return Refusal(RefusalReason.RUN, f"{differ}, or change --seeds of the node that joins")
    return None


def explain_refusal(response: JoinResponse, identity: Identity) -> Refusal | None:
    """Return the refusal in a response. Of two protocols, the node with the later one words how to upgrade."""
    refusal = response.refusal
    if refusal is None or refusal.reason is not RefusalReason.PROTOCOL or response.protocol > identity.protocol:
        return refusal
    detail = protocols_differ(identity.id.name, response.source.name, response.protocol, response.version)
    return Refusal(RefusalReason.PROTOCOL, detail)


def admission(request: JoinRequest, roster: Roster) -> tuple[Refusal | None, Member | None]:
    """Return why the join is refused (None: it is not), and which member has the name if that is why.

    A request never replaces a live member that has the same name. The name is free once that member is dead or has
    left. A request from the same address with a larger boot comes from a restarted node, which proves that its earlier
    boot is dead. The address of an outbound-only member proves nothing (see `namesake`).
    """
    wrong = mismatch(request, roster.identity)
    if wrong is not None:
        return wrong, None
    if roster.own.state is MemberState.LEFT:
        return Refusal(
            RefusalReason.FULL, f"{roster.identity.id.name} is leaving the run, so it admits no other node"
        ), None
    source = request.source
    holder = roster.own if source.name == roster.own.name else roster.table.get(source.name)
    if holder is not None and (source.id, source.address) == (holder.id, holder.address):
        return None, None
    may_be_another = holder is not None and (holder.address != source.address or holder.outbound_only)
    if holder is not None and may_be_another and (holder.live or holder.id == source.id):
        return Refusal(
            RefusalReason.NAME_IN_USE, _explain_name_in_use(source, holder, holder_is_self=holder is roster.own)
        ), holder
    if holder is not None and source.id.boot < holder.id.boot:
        detail = (
            f"{roster.own.name} remembers a later start of {source.name} ({holder.id}) than this one ({source.id}), "
            f"perhaps from before the clock of its machine was set back"
        )
        return Refusal(RefusalReason.NAME_IN_USE, detail), holder
    if roster.table.full and not (holder is not None and holder.live):
        detail = f"the run is full: it has {roster.live_count} nodes, the most that adpsgd-node supports"
        return Refusal(RefusalReason.FULL, detail), None
    return None, None


def _explain_name_in_use(source: Member, holder: Member, *, holder_is_self: bool) -> str:
    """Return a message that names both nodes, as both the asking and the refusing node print it."""
    taken = f"the name {source.name} is taken by the node at {holder.address}"
    fix = f"start the node at {source.address} with another --name"
    if holder_is_self or source.id.boot <= holder.id.boot:
        return f"{taken}; {fix}"
    return f"{taken}; if both are the same node, which was restarted, it can join soon; otherwise, {fix}"
