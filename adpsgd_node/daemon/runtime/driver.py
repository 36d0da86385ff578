"""Run one of the pure state machines of `core`: pass it events and the time, execute its effects, keep its timer."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Generic, Protocol, TypeVar

MAX_PENDING_EVENTS = 10_000
"""Limit of the queued events. More means that effects cause events without end, which is a bug of ours."""

EventT_contra = TypeVar("EventT_contra", contravariant=True)
EffectT_co = TypeVar("EffectT_co", covariant=True)


class Machine(Protocol[EventT_contra, EffectT_co]):
    """Interface of the state machines in `core`. All times are event-loop times in seconds."""

    def handle(self, event: EventT_contra, now: float) -> Sequence[EffectT_co]:
        """Process an event; return the effects to execute."""
        ...

    def deadline(self) -> float | None:
        """Return when to call `expire`; None: not until another event."""
        ...

    def expire(self, now: float) -> Sequence[EffectT_co]:
        """Process that the deadline has passed; return the effects to execute."""
        ...


class Driver(Generic[EventT_contra, EffectT_co]):
    """Run one machine on the current event loop. `execute` carries out one effect and must not block."""

    def __init__(self, machine: Machine[EventT_contra, EffectT_co], execute: Callable[[EffectT_co], None]) -> None:
        self._machine = machine
        self._execute = execute
        self._events: deque[EventT_contra] = deque()
        self._running = False
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def post(self, event: EventT_contra) -> None:
        """Pass one event to the machine. An event posted by an effect waits until the effects before it are done."""
        if self._closed:
            return
        if len(self._events) >= MAX_PENDING_EVENTS:
            name = type(self._machine).__name__
            raise RuntimeError(f"bug in adpsgd-node: {name} causes new events without end ({MAX_PENDING_EVENTS} wait)")
        self._events.append(event)
        self._run(())

    def carry_out(self, effects: Sequence[EffectT_co]) -> None:
        """Execute effects that the machine returned outside `handle`, such as those of its start."""
        self._run(effects)

    def close(self) -> None:
        """Stop for good; later events are ignored."""
        self._closed = True
        self._events.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _run(self, effects: Sequence[EffectT_co]) -> None:
        """Execute effects, then pass the queued events to the machine and execute what follows from them."""
        if self._running:
            # This call comes from `execute`: the outer call handles the queued events.
            for effect in effects:
                self._execute(effect)
            return
        self._running = True
        try:
            for effect in effects:
                self._execute(effect)
            while self._events:
                event = self._events.popleft()
                for effect in self._machine.handle(event, self._now()):
                    self._execute(effect)
        finally:
            self._running = False
            self._arm()  # also when an effect failed: the timer must never be lost

    def _arm(self) -> None:
        """Set the timer to the machine's deadline."""
        deadline = self._machine.deadline()
        if self._timer is not None:
            if self._timer.when() == deadline:
                return
            self._timer.cancel()
            self._timer = None
        if deadline is not None and not self._closed:
            self._timer = asyncio.get_running_loop().call_at(deadline, self._expire)

    def _expire(self) -> None:
        """Inform the machine that its deadline has passed, and execute what follows."""
        self._timer = None
        if not self._closed:
            self._run(self._machine.expire(self._now()))

    def _now(self) -> float:
        return asyncio.get_running_loop().time()
