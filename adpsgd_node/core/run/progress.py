"""Count the steps and samples of all nodes in a grow-only counter, and derive from it how fast each node trains.

Each boot of a node raises only its own entry, and all others keep the largest values that they have heard. So merging
is commutative, associative and idempotent, and gossip in any order leads to the same totals.
"""

from __future__ import annotations

import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from adpsgd_node.ids import NodeId

MAX_PROGRESS_ENTRIES = 8192
"""Maximum number of boots that a run counts. Further ones are not counted; `ProgressCounter.refused` says how many."""

SCRIPT_CHECKPOINT = NodeId("script-checkpoint", 0)
"""The entry for what a script had trained before the run began. All nodes write the same entry, so it counts once.
No node has the boot number 0."""

READINGS = 12
"""Number of counter updates from which a node's speed is computed."""

PATIENCE = 2.0
"""A node that is silent for this many times its usual interval between updates counts as slower from then on."""

PAUSE = 10.0
"""See `Speeds.forget_pause`."""


@dataclass(frozen=True, slots=True)
class ProgressEntry:
    """The steps and samples of one boot of one node."""

    node: NodeId
    steps: int
    samples: int
    extra: int = 0
    """The part of `samples` that does not advance the run, as the gain has weighted them (`core.gain`)."""
    exchanges: int = 0
    """A number that grows while the node takes part in the averaging, in a run that uses the gain."""

    def __str__(self) -> str:
        return f"{self.node} {self.steps}/{self.samples}"


@dataclass(frozen=True, slots=True)
class Totals:
    """The steps and samples of a whole run."""

    steps: int
    samples: int
    extra: int = 0
    """The part of `samples` that does not advance the run."""

    @property
    def weighted(self) -> int:
        """The run's progress: the samples with which one machine would have come as far."""
        return max(0, self.samples - self.extra)


class ProgressCounter:
    """A grow-only counter of the run's steps and samples, with one entry per boot."""

    def __init__(self, limit: int = MAX_PROGRESS_ENTRIES, *, owner: NodeId | None = None) -> None:
        """owner: the node that has this counter. `hear` ignores what others say about it."""
        self._limit = limit
        self._owner = owner
        self._latest: OrderedDict[NodeId, ProgressEntry] = OrderedDict()  # the most recently changed last
        self._nodes: list[NodeId] = []  # entries are never removed: a random pick costs O(1)
        self._steps = 0
        self._samples = 0
        self._extra = 0
        self.lost = Totals(0, 0)
        """Steps and samples that were counted, but are not part of the run's model."""
        self.refused = 0
        """Number of entries that were not counted because the counter is full."""

    def merge(self, entries: Iterable[ProgressEntry]) -> bool:
        """Take the elementwise maximum with `entries`; return whether anything grew."""
        grown = [self._merge_one(entry) for entry in entries]
        return any(grown)

    def hear(self, entries: Iterable[ProgressEntry]) -> bool:
        """Merge entries from another node, except any about the owner, which alone knows its own count."""
        return self.merge(entry for entry in entries if entry.node != self._owner)

    def hear_last_count(self, node: NodeId, samples: int) -> None:
        """Raise the entry of a node that is gone to so many samples. Its steps and extra samples grow in proportion."""
        known = self.of(node)
        if 0 < known.samples < samples:
            steps, extra = known.steps * samples // known.samples, known.extra * samples // known.samples
            self.hear([ProgressEntry(node, steps, samples, extra)])

    def add_script_checkpoint(self, steps: int, samples: int, extra: int = 0) -> bool:
        """Count further training that only a checkpoint of the script has; return whether anything grew."""
        known = self.of(SCRIPT_CHECKPOINT)
        grown = known.steps + steps, known.samples + samples, known.extra + extra
        return self.merge([ProgressEntry(SCRIPT_CHECKPOINT, *grown)])

    def totals(self) -> Totals:
        """Return the steps and samples of all boots heard of, without lost ones."""
        lost = self.lost
        return Totals(
            max(0, self._steps - lost.steps), max(0, self._samples - lost.samples), max(0, self._extra - lost.extra)
        )

    def counted(self) -> Totals:
        """Return the steps and samples of all boots heard of, including lost ones."""
        return Totals(self._steps, self._samples, self._extra)

    def of(self, node: NodeId) -> ProgressEntry:
        """Return the entry of `node`; zeros if nothing was heard of it."""
        return self._latest.get(node, ProgressEntry(node, 0, 0))

    def entries(self) -> tuple[ProgressEntry, ...]:
        """Return all entries, sorted by name and boot."""
        return tuple(self._latest[node] for node in sorted(self._nodes))

    def of_nodes(self) -> tuple[ProgressEntry, ...]:
        """Return the entries without that of `SCRIPT_CHECKPOINT`."""
        return tuple(entry for entry in self.entries() if entry.node != SCRIPT_CHECKPOINT)

    def sample(self, limit: int, rng: random.Random, *, without: NodeId | None = None) -> tuple[ProgressEntry, ...]:
        """Return up to `limit` different entries: half the most recently changed ones, the rest at random.

        The first half spreads new values fast. The second spreads the final values of nodes that no longer change.
        """
        others = len(self._nodes) - (without in self._latest)
        if others <= limit:
            return tuple(entry for entry in self.entries() if entry.node != without)
        chosen: dict[NodeId, ProgressEntry] = {}
        if limit and SCRIPT_CHECKPOINT in self._latest:  # without it, the other entries would show a run at its start
            chosen[SCRIPT_CHECKPOINT] = self._latest[SCRIPT_CHECKPOINT]
        for node in reversed(self._latest):
            if len(chosen) >= (limit + 1) // 2:
                break
            if node != without:
                chosen[node] = self._latest[node]
        for node in rng.sample(self._nodes, min(limit + 1, len(self._nodes))):  # one more, as it may be `without`
            if len(chosen) < limit and node != without:
                chosen[node] = self._latest[node]
        return tuple(chosen.values())

    def _merge_one(self, entry: ProgressEntry) -> bool:
        """Raise the entry of one boot to `entry`; return whether it grew."""
        known = self._latest.get(entry.node)
        if known is None:
            if len(self._nodes) >= self._limit:
                self.refused += 1
                return False
            self._nodes.append(entry.node)
            known = ProgressEntry(entry.node, 0, 0)
            self._latest[entry.node] = known
        if entry == known:  # as most entries of a packet are
            return False
        samples = max(known.samples, entry.samples)
        extra, exchanges = min(samples, max(known.extra, entry.extra)), max(known.exchanges, entry.exchanges)
        merged = ProgressEntry(entry.node, max(known.steps, entry.steps), samples, extra, exchanges)
        if merged == known:
            return False
        self._latest[entry.node] = merged
        self._latest.move_to_end(entry.node)
        self._steps += merged.steps - known.steps
        self._samples += merged.samples - known.samples
        self._extra += merged.extra - known.extra
        return True


class OwnCount:
    """Computes a node's own counters without the samples that it has trained in place of a dead node's last ones.

    Leaving them out here, instead of lowering the dead node's entry, keeps the run's progress from going back. Their
    steps are left out, too: all nodes take samples divided by steps for this node's batch size.

    The same goes for the steps that a script has made while its daemon was frozen. The other nodes have taken over
    their samples, and would skip as many of their own steps.
    """

    def __init__(self) -> None:
        self._last = Totals(0, 0)
        """The script's counters at the last update."""
        self._skipped = self._skipped_extra = 0
        self._skipped_steps = 0.0
        """The parts of these that are left out."""
        self._lone = 0
        """The samples that the script has trained while its daemon was frozen."""

    def update(self, own: Totals, repeated: int, *, was_frozen: bool = False) -> Totals:
        """Return the counters to announce.

        own: the script's counters. repeated: how many of all its samples the run had counted before.
        was_frozen: whether the daemon has been frozen since the last update, while other nodes have trained.
        """
        last, self._last = self._last, own
        new = own.samples - last.samples
        self._lone += max(0, new) * was_frozen
        if (skipped := min(new, repeated + self._lone - self._skipped)) > 0:
            self._skipped += skipped
            self._skipped_extra += (own.extra - last.extra) * skipped // new
            self._skipped_steps += (own.steps - last.steps) * skipped / new
        return Totals(
            max(0, own.steps - int(self._skipped_steps)),
            max(0, own.samples - self._skipped),
            max(0, own.extra - self._skipped_extra),
        )


class Speeds:
    """The speeds of all members. Call `update` about once per second."""

    def __init__(self, count: Callable[[ProgressEntry], int] = lambda entry: entry.samples) -> None:
        """count: returns the counter whose growth is measured."""
        self._count = count
        self._readings: dict[NodeId, deque[tuple[float, int]]] = {}

    def update(self, now: float, entries: Iterable[ProgressEntry]) -> None:
        """Record the progress of all members. Members without an entry are forgotten."""
        before, self._readings = self._readings, {}
        for entry in entries:
            readings = before.get(entry.node)
            if readings is None:
                readings = deque(maxlen=READINGS)
            count = self._count(entry)
            if count > (readings[-1][1] if readings else 0):  # 0 also means that nothing was heard of the node
                readings.append((now, count))
            self._readings[entry.node] = readings

    def grown_at(self, node: NodeId) -> float | None:
        """Return when the node's counter was last seen to grow; None if it was not."""
        readings = self._readings.get(node)
        return readings[-1][0] if readings is not None and len(readings) > 1 else None

    def interval_s(self, node: NodeId) -> float:
        """Return the mean time between two updates in which the node's counter has grown; 0 if it is not known."""
        readings = self._readings.get(node, deque())
        return (readings[-1][0] - readings[0][0]) / (len(readings) - 1) if len(readings) > 1 else 0.0

    def of(self, node: NodeId, now: float) -> float | None:
        """Return the node's speed in counts per second; None if too little is known yet."""
        readings = self._readings.get(node)
        if readings is None or len(readings) < 2:
            return None
        (since, first), (until, last) = readings[0], readings[-1]
        span_s = until - since
        late_s = now - until - PATIENCE * span_s / (len(readings) - 1)
        return (last - first) / (span_s + max(0.0, late_s))

    def forget_pause(self, node: NodeId) -> None:
        """Drop a node's readings before a pause that has ended, such as a restart of its script.

        A pause takes `PAUSE` times as long as the next interval. A node that has become slow has no such interval.
        """
        readings = self._readings.get(node, deque())
        if len(readings) >= 3 and readings[-2][0] - readings[-3][0] > PAUSE * (readings[-1][0] - readings[-2][0]):
            self._readings[node] = deque([readings[-2], readings[-1]], READINGS)
