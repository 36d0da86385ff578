"""Copy this node's parameters at one moment, so that those of all nodes can be averaged.

First no exchange begins any more, and those under way end: then no parameters move between the nodes. As long as this
holds on all nodes, it does not matter when each of them is copied, since its parameters change only by its own steps.
So the trainer is paused only for its own copy, between two steps, and exchanges resume as soon as that is made: the
node then exchanges with others that have been copied too, and the rest decline.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

import numpy as np

from adpsgd_node.daemon.checkpoint.checkpoint_writer import ModelContext
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.runtime.thread import in_thread
from adpsgd_node.errors import ExportError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import Layout

FINISH_S = 2.0
"""Time that running exchanges have to end by themselves; then they are broken off, and reconciled."""
STEP_PART = 0.9
"""Part of the remaining time in which a step has to end: the rest is needed to report that none did."""

NO_MODEL = "its script is not training at the moment; try again once the script trains"
"""Why a node without a model takes no part: its script has not joined yet, or starts again."""


@dataclass(frozen=True, slots=True)
class Copy:
    """The parameters of one node between two of its steps."""

    layout: Layout
    values: Vector
    """In the layout of the model buffer, padding included."""
    step: int
    samples: int


class ExchangePause:
    """One node's part in an export; there is one export at a time."""

    def __init__(self, context: ModelContext, engine: Callable[[], ExchangeIO], wake: Callable[[], None]) -> None:
        """`wake` makes a waiting trainer read the model buffer's header."""
        self._context = context
        self._engine = engine
        self._wake = wake
        self._number = 0
        """Number of the last copy for which the trainer was asked to pause."""
        self._in_use = False
        """Whether an export is using this object."""
        self._resume_timer: asyncio.TimerHandle | None = None
        """Resumes exchanges when the time of the export is over; None: they are not paused."""
        self._paused_since = 0.0
        """Loop time at which exchanges were last paused."""
        self._rested_at = 0.0
        """Loop time from which exchanges may be paused again: they run for at least as long as they were paused."""

    @property
    def active(self) -> bool:
        """Whether no exchange may begin."""
        return self._resume_timer is not None

    async def wait_until_resumed(self) -> None:
        """Wait until exchanges may begin."""
        await self._context.watch.until(lambda: not self.active)

    @contextlib.asynccontextmanager
    async def pause(self, limit_s: float) -> AsyncIterator[None]:
        """Begin no exchange for at most `limit_s`; the body runs once none is under way.

        Raises `ExportError` when this is not possible.
        """
        if self._in_use:
            raise ExportError("another export is already running: try again in a moment")
        self._in_use = True
        try:
            await self._pause_exchanges(limit_s)
            yield
        finally:
            self._resume_exchanges()
            self._in_use = False

    async def copy(self) -> Copy:
        """Wait for the end of a step, copy the parameters, and resume exchanges. Only within `pause`.

        Raises `ExportError` when no step ends in time, or exchanges have resumed meanwhile.
        """
        model_buffer = self._context.training.model_buffer
        self._check(model_buffer)
        assert model_buffer is not None, "pause() comes first"
        assert self._resume_timer is not None, "pause() comes first"
        limit_s = STEP_PART * max(0.0, self._resume_timer.when() - asyncio.get_running_loop().time())
        try:
            # Written to before the trainer is paused, so that the system has provided the memory by then.
            values = await in_thread(lambda: np.full(model_buffer.layout.elements, 0, np.float32))
        except MemoryError:
            raise ExportError("the machine has too little free memory for a copy of the model") from None
        self._number += 1
        model_buffer.header.pause = self._number
        try:
            async with asyncio.timeout(limit_s):
                step, samples = await self._copy(model_buffer, values)
        except TimeoutError:
            busy = model_buffer.header.busy
            doing = f", busy with {busy}" if busy else ""
            raise ExportError(
                f"its script finished no step within {limit_s:.3g} s{doing}: run the export again with a larger "
                "--timeout"
            ) from None
        finally:
            model_buffer.header.pause = 0
            self._wake()
        self._resume_exchanges()
        return Copy(model_buffer.layout, values, step, samples)

    async def _pause_exchanges(self, limit_s: float) -> None:
        """Begin no more exchanges, and wait until none is under way. Raises `ExportError` if that takes too long."""
        loop = asyncio.get_running_loop()
        if not self._context.training.has_model:
            raise ExportError(NO_MODEL)
        if why := self._context.why_unusable():
            raise ExportError(why)
        await asyncio.sleep(max(0.0, self._rested_at - loop.time()))  # nodes train for a while between two exports
        self._paused_since = loop.time()
        self._resume_timer = loop.call_later(limit_s, self._resume_exchanges)
        engine = self._engine()
        engine.paused = True
        finish_s = min(FINISH_S, limit_s / 2)
        if not await engine.wait_until_quiet(finish_s):
            engine.break_off()
            if not await engine.wait_until_quiet(limit_s - finish_s):
                raise ExportError(f"it could not finish averaging with other nodes within {limit_s:g} s")
        self._check(self._context.training.model_buffer)

    async def _copy(self, model_buffer: ModelBuffer, values: Vector) -> tuple[int, int]:
        """Copy the view while nothing changes it: the trainer is paused, or none makes steps.

        Returns the steps and samples that the copy contains.
        """
        number, header = self._number, model_buffer.header

        def trainer_stands_still() -> bool:
            return header.paused == number or not self._context.attached()

        while True:
            await self._context.watch.until(lambda: trainer_stands_still() or self._why_not(model_buffer) != "")
            self._check(model_buffer)
            for chunk, (start, stop) in enumerate(model_buffer.layout.chunks):
                part = values[start:stop]
                view = model_buffer.read_view(chunk, part)
                if view.ctypes.data != part.ctypes.data:
                    np.copyto(part, view)
                await asyncio.sleep(0)  # the loop may answer pings
            self._check(model_buffer)
            if trainer_stands_still():  # otherwise a script has begun to make steps meanwhile
                return self._context.training.progress()

    def _check(self, model_buffer: ModelBuffer | None) -> None:
        """Raise `ExportError` if a copy of this model buffer would not match those of the other nodes."""
        if why := self._why_not(model_buffer):
            raise ExportError(why)

    def _why_not(self, model_buffer: ModelBuffer | None) -> str:
        """Return why a copy would not match those of the other nodes; empty if it would."""
        if self._engine().stopping:
            return "it is leaving the run"
        if model_buffer is None or self._context.training.model_buffer is not model_buffer:
            return NO_MODEL
        late = "it could not wait longer for the other nodes: run the export again with a larger --timeout"
        return "" if self.active else late

    def _resume_exchanges(self) -> None:
        """Resume exchanges if they are paused."""
        if self._resume_timer is None:
            return
        self._resume_timer.cancel()
        self._resume_timer = None
        now = asyncio.get_running_loop().time()
        self._rested_at = now + (now - self._paused_since)
        self._engine().paused = False
        self._context.watch.notify()
