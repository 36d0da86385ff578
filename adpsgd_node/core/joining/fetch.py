"""Plan the download of a model from several peers (donors): which chunks to request from which of them.

    FRESH --AskChunks--> ASKED --range ended--> FREE --AskChunks--> ASKED
    ASKED --busy--> PAUSED until the time that the donor names --> FREE
    ASKED --stream broke--> PAUSED (backoff); `attempts` in a row without a chunk --> DROPPED
    ASKED --wrong data, or silent for `silence_s`--> DROPPED

Chunks that nobody is asked for form the pool. A free donor gets a share of the pool that shrinks with the pool (guided
self-scheduling: Polychronopoulos and Kuck, 1987), so a fast donor gets more shares. Once the pool is empty, a free
donor takes over the second half of the longest range in progress. The next `window` chunks of a range are never taken
over, as they may be on their way. If a donor stalls on a range that short, a free donor is asked for its chunks as
well, and the first copy counts. So at most one window of chunks per donor arrives twice. When a donor dies, only the
chunks that have not arrived go back to the pool.

This module has no clock and does no I/O. Its owner carries out the effects in order and reports the results.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from adpsgd_node.core.backoff import backoff_s
from adpsgd_node.ids import NodeId

# Events. `request` is the number given by `AskChunks`. Events of a request that is over are ignored.


@dataclass(frozen=True, slots=True)
class FetchStarted:
    pass


@dataclass(frozen=True, slots=True)
class ChunkArrived:
    """The next chunk of the request has arrived, and its digest is correct."""

    request: int


@dataclass(frozen=True, slots=True)
class RangeEnded:
    """The donor has sent the whole range, and the digest over the range is correct."""

    request: int


@dataclass(frozen=True, slots=True)
class RequestRefused:
    """The donor is busy, and says when to ask it again."""

    request: int
    why: str
    retry_after_s: float


@dataclass(frozen=True, slots=True)
class RequestBroke:
    """The stream broke or could not be opened. Another one may succeed."""

    request: int
    why: str


@dataclass(frozen=True, slots=True)
class AnswerInvalid:
    """The donor sent something wrong (digest, values, protocol, model), so it is not used any more."""

    request: int
    why: str


FetchEvent = FetchStarted | ChunkArrived | RangeEnded | RequestRefused | RequestBroke | AnswerInvalid


# Effects


@dataclass(frozen=True, slots=True)
class AskChunks:
    """Request chunks [first, stop) from `donor`."""

    request: int
    donor: NodeId
    first: int
    stop: int


@dataclass(frozen=True, slots=True)
class CancelRequest:
    """Cancel the request's stream."""

    request: int


@dataclass(frozen=True, slots=True)
class DonorDropped:
    """This donor is not asked again during this download."""

    donor: NodeId
    why: str


@dataclass(frozen=True, slots=True)
class FetchDone:
    """All chunks have arrived. `donor` has sent the most."""

    donor: NodeId


@dataclass(frozen=True, slots=True)
class FetchFailed:
    """No donor is left. reasons: why each one was dropped."""

    reasons: tuple[tuple[NodeId, str], ...]


FetchEffect = AskChunks | CancelRequest | DonorDropped | FetchDone | FetchFailed


class ChunkPool:
    """The chunks of one model. At first none has arrived, and all are in the pool of chunks to request."""

    def __init__(self, count: int) -> None:
        assert count > 0
        self._arrived = bytearray(count)
        self._unasked: list[range] = [range(count)]
        self.left = count
        """Number of chunks that have not arrived yet."""

    @property
    def unasked(self) -> int:
        """Number of chunks in the pool."""
        return sum(map(len, self._unasked))

    def has_arrived(self, index: int) -> bool:
        return bool(self._arrived[index])

    def arrive(self, index: int) -> bool:
        """Record that a chunk has arrived. Returns False if it had arrived before."""
        if self._arrived[index]:
            return False
        self._arrived[index] = 1
        self.left -= 1
        return True

    def missing(self, first: int, stop: int) -> list[int]:
        """Return the chunks of [first, stop) that have not arrived."""
        return [index for index in range(first, stop) if not self._arrived[index]]

    def take(self, size: int) -> range:
        """Remove up to `size` contiguous chunks from the pool, the first ones in it, and return them."""
        first = self._unasked.pop(0)
        if len(first) > size:
            self._unasked.insert(0, first[size:])
        return first[:size]

    def put_back(self, indices: Iterable[int]) -> None:
        """Put chunks, in ascending order, back into the pool: the peer that was asked for them will not send them."""
        for index in indices:
            if self._unasked and self._unasked[-1].stop == index:
                self._unasked[-1] = range(self._unasked[-1].start, index + 1)
            else:
                self._unasked.append(range(index, index + 1))
        self._unasked.sort(key=lambda part: part.start)


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchConfig:
    """Limits of one download."""

    donors: int = 3
    """Maximum number of donors asked at the same time. Others take the place of those that fail or are busy."""
    window: int = 6
    """The next chunks of a range that no other donor takes over, as they may be on their way. Also the shortest
    range."""
    largest_range: int = 256
    """Maximum number of chunks in one request. After it a busy donor can serve another node."""
    silence_s: float = 30.0
    """A donor that sends no chunk for this long is dropped. Must be longer than a chunk takes at the smallest
    bandwidth."""
    stall_s: float = 2.0
    """A donor stalls if it is silent for this long, and for four times the average time per chunk. Free donors are then
    asked for its chunks as well."""
    attempts: int = 3
    """A donor is dropped after this many broken streams in a row without a chunk."""
    pause_min_s: float = 0.1
    """Shortest pause before a donor is asked again. It doubles with each failure."""
    pause_max_s: float = 60.0
    """Longest pause, whatever a busy donor asks for."""
    busy_s: float = 300.0
    """If no chunk arrives for this long, donors that only report that they are busy are dropped."""


STALL_FACTOR = 4.0
JITTER = 0.25
"""A pause is extended by up to this fraction of it, so that several nodes do not come back at the same time."""


@dataclass(slots=True)
class _Donor:
    id: NodeId
    order: int
    given: int = 0
    """Number of chunks that arrived from it first."""
    failures: int = 0
    ask_at: float = 0.0
    """It is not asked before this time."""
    busy: str = ""
    """Why it refused the last request; empty once it sends chunks."""
    dropped: str = ""
    """Why it is not asked any more; empty: it may be asked."""
    asked: bool = False
    """Whether it has an open request."""


@dataclass(slots=True)
class _Request:
    donor: _Donor
    next: int
    """The first chunk that has not arrived."""
    stop: int
    """End of the range that is still wanted."""
    asked_stop: int
    """End of the range that was requested."""
    heard_at: float
    asked_twice: bool = False
    """Whether a second donor was asked for the rest of this range, because the first one stalled."""

    @property
    def rest(self) -> int:
        return self.stop - self.next


class FetchPlan:
    """The plan of one download of `chunk_count` chunks from `donors`, which are tried in this order."""

    def __init__(self, chunk_count: int, donors: Sequence[NodeId], config: FetchConfig, rng: random.Random) -> None:
        self._config = config
        self._rng = rng
        self._donors = [_Donor(node, order) for order, node in enumerate(donors)]
        self._pool = ChunkPool(chunk_count)
        self._requests: dict[int, _Request] = {}
        self._number = 0
        self._ended = False
        self._chunk_at = 0.0
        """When the latest chunk arrived, from any donor."""
        self._intervals = 0.0
        self._arrivals = 0
        self.refetched = 0
        """Number of chunks that arrived a second time."""

    @property
    def given(self) -> dict[NodeId, int]:
        """Number of used chunks by donor."""
        return {donor.id: donor.given for donor in self._donors if donor.given}

    @property
    def left(self) -> int:
        """Number of chunks that have not arrived yet."""
        return self._pool.left

    def wanted(self, request: int) -> bool:
        """Return whether the next chunk of `request` is still missing, and not there from another donor."""
        asked = self._requests.get(request)
        return asked is not None and asked.next < asked.stop and not self._pool.has_arrived(asked.next)

    def handle(self, event: FetchEvent, now: float) -> tuple[FetchEffect, ...]:
        """Process one event; return what to do. Events of a request that is over change nothing."""
        if self._ended:
            return ()
        match event:
            case FetchStarted():
                self._chunk_at = now
                return self._ask_free_donors([], now)
            case ChunkArrived(number) if number in self._requests:
                return self._ask_free_donors(self._arrived(number, now), now)
            case RangeEnded(number) if number in self._requests:
                self._requests[number].donor.ask_at = now
                return self._ask_free_donors(self._close(number, cancel=False), now)
            case RequestRefused(number, why, retry_after_s) if number in self._requests:
                donor = self._requests[number].donor
                donor.busy = why
                donor.ask_at = now + self._pause(retry_after_s)
                return self._ask_free_donors(self._close(number, cancel=False), now)
            case RequestBroke(number, why) if number in self._requests:
                return self._ask_free_donors(self._broke(number, why, now), now)
            case AnswerInvalid(number, why) if number in self._requests:
                return self._ask_free_donors(self._drop(number, why, cancel=False), now)
            case _:
                return ()  # the request is over

    def deadline(self) -> float | None:
        """Return when to call `expire`; None if nothing is due."""
        if self._ended:
            return None
        times = [self._silent_at(request) for request in self._requests.values()]
        waiting = [donor for donor in self._donors if not donor.dropped and not donor.asked]
        if waiting and len(self._requests) < self._config.donors:
            soonest = min(donor.ask_at for donor in waiting)
            if self._pool.unasked or any(self._spare(request) for request in self._requests.values()):
                times.append(soonest)
            else:  # only chunks of a donor that stalls are left to ask another donor for
                times += [
                    max(soonest, self._stalls_at(r)) for r in self._requests.values() if r.rest and not r.asked_twice
                ]
        if not self._requests:
            times.append(self._chunk_at + self._config.busy_s)
        return min(times, default=None)

    def expire(self, now: float) -> tuple[FetchEffect, ...]:
        """Drop donors that are silent or busy for too long, and ask others in their place."""
        if self._ended:
            return ()
        effects: list[FetchEffect] = []
        for number, request in list(self._requests.items()):
            if now >= self._silent_at(request):
                why = f"sent nothing for {now - request.heard_at:.0f} s"
                effects += self._drop(number, why, cancel=True)
        if not self._requests and now >= self._chunk_at + self._config.busy_s:
            for donor in self._donors:
                if not donor.dropped:
                    effects += self._give_up(donor, f"busy for {self._config.busy_s:.0f} s: {donor.busy}")
        return self._ask_free_donors(effects, now)

    # Events of one request

    def _arrived(self, number: int, now: float) -> list[FetchEffect]:
        """Record the next chunk of request `number`, and end requests of which nothing is missing any more."""
        request = self._requests[number]
        donor, index = request.donor, request.next
        request.next += 1
        self._intervals += now - request.heard_at
        self._arrivals += 1
        request.heard_at = self._chunk_at = now
        donor.failures, donor.busy = 0, ""
        if self._pool.arrive(index):
            donor.given += 1
        else:
            self.refetched += 1
        effects: list[FetchEffect] = []
        if request.rest == 0 and request.stop < request.asked_stop:
            # otherwise the donor would also send what another donor has taken over
            effects += self._close(number, cancel=True)
        for other, rival in list(self._requests.items()):
            # A range that was requested twice may be complete now. For other ranges a quick check of the next chunk
            # suffices.
            if rival.rest and self._pool.has_arrived(rival.next) and not self._missing(rival):
                effects += self._close(other, cancel=True)
        return effects

    def _broke(self, number: int, why: str, now: float) -> list[FetchEffect]:
        """End request `number` after its stream broke: its donor pauses, or is dropped after several failures."""
        donor = self._requests[number].donor
        donor.failures += 1
        if donor.failures >= self._config.attempts:
            return self._drop(number, f"{why} ({donor.failures} times in a row)", cancel=False)
        pause_s = backoff_s(self._config.pause_min_s, self._config.pause_max_s, donor.failures - 1)
        donor.ask_at = now + self._pause(pause_s)
        return self._close(number, cancel=False)

    def _drop(self, number: int, why: str, *, cancel: bool) -> list[FetchEffect]:
        """End request `number`, and never ask its donor again. cancel: whether the stream is still open."""
        donor = self._requests[number].donor
        return [*self._close(number, cancel=cancel), *self._give_up(donor, why)]

    def _give_up(self, donor: _Donor, why: str) -> list[FetchEffect]:
        donor.dropped = why
        return [DonorDropped(donor.id, why)]

    def _close(self, number: int, *, cancel: bool) -> list[FetchEffect]:
        """End a request. Chunks that did not arrive, and that nobody else was asked for, go back to the pool."""
        request = self._requests.pop(number)
        request.donor.asked = False
        for other in self._requests.values():
            other.asked_twice = other.asked_twice and self._overlap(other, self._requests.values())
        self._pool.put_back(
            index
            for index in self._missing(request)
            if not any(other.next <= index < other.stop for other in self._requests.values())
        )
        return [CancelRequest(number)] if cancel else []

    # What to do next

    def _ask_free_donors(self, effects: list[FetchEffect], now: float) -> tuple[FetchEffect, ...]:
        """Return `effects`, the requests to free donors, and the end of the download if it is over."""
        while self._pool.left and len(self._requests) < self._config.donors:
            donor = self._free_donor(now)
            chunks = self._share(now) if donor is not None else None
            if donor is None or chunks is None:
                break
            self._number += 1
            donor.asked = True
            self._requests[self._number] = _Request(donor, chunks.start, chunks.stop, chunks.stop, now)
            effects.append(AskChunks(self._number, donor.id, chunks.start, chunks.stop))
        if not self._pool.left and not self._requests:
            self._ended = True
            effects.append(FetchDone(max(self._donors, key=lambda donor: donor.given).id))
        elif all(donor.dropped for donor in self._donors):
            self._ended = True
            effects.append(FetchFailed(tuple((donor.id, donor.dropped) for donor in self._donors)))
        return tuple(effects)

    def _free_donor(self, now: float) -> _Donor | None:
        """Return the donor to ask next: the one with the fewest failures, then one that has sent chunks before."""
        free = [d for d in self._donors if not d.dropped and not d.asked and d.ask_at <= now]
        return min(free, key=lambda donor: (donor.failures, not donor.given, donor.order), default=None)

    def _share(self, now: float) -> range | None:
        """Return the next range to request, or None.

        It comes from the pool, else from the end of the longest range in progress, else from a donor that has stalled.
        """
        if self._pool.unasked:
            able = sum(not donor.dropped for donor in self._donors)
            share = math.ceil(self._pool.unasked / (2 * min(self._config.donors, able)))
            return self._pool.take(min(max(share, self._config.window), self._config.largest_range))
        longest = max(self._requests.values(), key=self._spare, default=None)
        if longest is not None and (spare := self._spare(longest)):
            longest.stop -= spare
            return range(longest.stop, longest.stop + spare)
        for request in self._requests.values():
            if request.rest and not request.asked_twice and now >= self._stalls_at(request):
                request.asked_twice = True
                return range(request.next, request.stop)
        return None

    def _spare(self, request: _Request) -> int:
        """Return how many chunks another donor may take over from the end of a range in progress."""
        return max(0, min(request.rest // 2, request.rest - self._config.window))

    # Times and sets

    def _pause(self, seconds: float) -> float:
        """Return how long to wait where `seconds` were asked for: within the limits, and a little longer at random."""
        bounded = min(max(seconds, self._config.pause_min_s), self._config.pause_max_s)
        return bounded * (1.0 + JITTER * self._rng.random())

    def _stalls_at(self, request: _Request) -> float:
        """Return when another donor may be asked for the same chunks, if none arrives before."""
        usual_s = self._intervals / self._arrivals if self._arrivals else 0.0
        return request.heard_at + max(self._config.stall_s, STALL_FACTOR * usual_s)

    def _silent_at(self, request: _Request) -> float:
        """Return when the request's donor is dropped, if it sends nothing before."""
        # Once all chunks have arrived, only the end of the stream is missing, which is not worth a long wait.
        return request.heard_at + (self._config.silence_s if request.rest else self._config.stall_s)

    def _missing(self, request: _Request) -> list[int]:
        """Return the chunks of a request that have not arrived from any donor."""
        return self._pool.missing(request.next, request.stop)

    @staticmethod
    def _overlap(request: _Request, others: Iterable[_Request]) -> bool:
        """Return whether another request is for some of the same chunks."""
        return any(o is not request and o.next < request.stop and request.next < o.stop for o in others)
