"""Record a node from inside without changing it: its ledger, its exchanges, its tasks. Only for this suite.

Production code does not know about it: methods are wrapped when the node's process starts. If one of them does not
exist, the installation fails, so a change of the engine cannot silently disable the ledger. A delta that reaches the
received deltas is reported as an error unless it belongs to an exchange, a copied model, an outer step or
an agreed model.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.core.exchange.frame import ReconcileEnd
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.sides import Initiation, Response
from adpsgd_node.daemon.gain.own_change import OwnChange
from adpsgd_node.daemon.joining.renewal import Renewal
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import ModelBuffer, SharedModelBuffer, StagedModelBuffer
from chaos.ledger import Ledger
from support.exact_view import exact_view

__all__ = ["Recorder", "recording"]

Delta = NDArray[np.float32]
COPIED = NodeId("(copied)", 0)
"""In the ledger, a model that replaces a stale one comes from this life, which is gone."""
OUTER = NodeId("(outer steps)", 0)
"""The same for outer steps, which change the sum of all models as the optimizer's steps do."""
AGREED = NodeId("(agreed models)", 0)
"""The same for a node's differences from agreed models. Each must leave the model with its deltas as it was."""
ROUNDING = 1e-4
"""Relative change of a chunk that the rounding of such a difference may cause; see `REBASE_NORM_RATIO`."""


class Recorder:
    """What one life of a node does, as seen in its engine."""

    def __init__(self, identity: NodeId, ledger: Ledger) -> None:
        self.identity = identity
        self.ledger = ledger
        self.engine: ExchangeIO
        self.model_buffer: ModelBuffer | None = None
        self.model_buffers = 0
        """How many model buffers this life has had; the content of an earlier one is lost, as after a restart."""
        self.outer_steps = self.agreements = 0
        self.outcomes: Counter[str] = Counter()
        self.reconciled: Counter[str] = Counter()
        self.defects: list[str] = []
        self._dropped: NDArray[np.float64] | None = None
        """Sum of the deltas that have left the shared memory, as the trainer's parameters contain them."""
        self._break_next = False

    def break_off(self) -> None:
        """Break the running exchanges, and the next one in its middle, because few run at any given moment."""
        self.engine.break_off()
        self._break_next = True

    def use(self, model_buffer: ModelBuffer) -> None:
        self.model_buffer = model_buffer
        self.model_buffers += 1
        self._dropped = np.zeros(model_buffer.layout.elements, np.float64)
        self.ledger.begin(model_buffer.layout.elements)

    def added(self, peer: NodeId | None, chunk: int, delta: Delta) -> None:
        assert self.model_buffer is not None
        self.outer_steps += peer == OUTER
        if self._break_next:
            self._break_next = False
            asyncio.get_running_loop().call_soon(self.engine.break_off)
        if peer is None:
            self.defects.append(f"chunk {chunk} of the received deltas was changed outside of any exchange")
        else:
            self.ledger.add(peer, self.model_buffer.layout.chunks[chunk][0], delta)

    def rebased(self, chunk: int) -> None:
        """Save the content of the half of `received` that is about to be cleared."""
        assert isinstance(self.model_buffer, SharedModelBuffer)
        assert self._dropped is not None
        start, stop = self.model_buffer.layout.chunks[chunk]
        self._dropped[start:stop] += self.model_buffer.received_buffers[
            1 - int(self.model_buffer.received_buffer[chunk])
        ][start:stop]

    def published(self, slot: int) -> None:
        """Save the deltas in the published chunk of a slot, which are about to be freed."""
        assert isinstance(self.model_buffer, StagedModelBuffer)
        assert self._dropped is not None
        for delta in self.model_buffer.added_deltas(slot):
            start, stop = self.model_buffer.layout.chunks[int(self.model_buffer.update_chunk[slot])]
            at = delta * self.model_buffer.longest
            self._dropped[start:stop] += self.model_buffer.deltas[at : at + stop - start]

    def rounding(self) -> NDArray[np.float64]:
        """Return the model buffer's `received` minus the ledger's, the error of its fp32 sums; empty without one."""
        if self.model_buffer is None or self._dropped is None or self.ledger.received is None:
            return np.zeros(0)
        return _received(self.model_buffer) + self._dropped - self.ledger.received

    def received_error(self) -> float:
        """Return the norm of that error."""
        return float(np.linalg.norm(self.rounding()))

    def unreconciled(self) -> list[NodeId]:
        """Return the peers with unreconciled exchanges, in both roles; running ones do not count."""
        engine = self.engine
        running = Counter(peer for peer, streams in engine._streams.items() for _ in streams)
        journaled = Counter(engine.journal.initiators())
        # Running inbound exchanges have an entry, too. Running outbound ones have none, and hide an entry only briefly.
        left = journaled - running
        return sorted({*engine._engine.unreconciled, *left}, key=str)

    def report(self) -> dict[str, Any]:
        """Return everything as plain values."""
        norm = _norm(self.model_buffer)
        return {
            "name": self.identity.name,
            "boot": self.identity.boot,
            "model_buffers": self.model_buffers,
            "norm": norm,
            "outer_steps": self.outer_steps,
            "agreements": self.agreements,
            "outcomes": dict(self.outcomes),
            "settled": dict(self.reconciled),
            "unsettled": [[peer.name, peer.boot] for peer in self.unreconciled()],
            "unattributed": self.ledger.unattributed(),
            "received_error": self.received_error(),
            "defects": self.defects,
        }


@contextmanager
def recording(made: Callable[[Recorder], None], ledger_of: Callable[[NodeId], Ledger]) -> Iterator[None]:
    """Record every engine created in this process; `made` is called with each recorder, in the event loop."""
    installed = _Recording(made, ledger_of)
    with installed.patched():
        yield


class _Recording:
    def __init__(self, made: Callable[[Recorder], None], ledger_of: Callable[[NodeId], Ledger]) -> None:
        self._made = made
        self._ledger_of = ledger_of
        self._recorders: dict[int, Recorder] = {}  # by model buffer
        self._peer: NodeId | None = None

    @contextmanager
    def patched(self) -> Iterator[None]:
        replacements: list[tuple[type, str, Callable[..., Any]]] = [
            (ExchangeIO, "__init__", self._init(ExchangeIO.__init__)),
            (ExchangeIO, "set_model_buffer", self._use(ExchangeIO.set_model_buffer)),
            (SharedModelBuffer, "add_delta_in_place", self._change(SharedModelBuffer.add_delta_in_place)),
            (SharedModelBuffer, "rebase", self._rebase(SharedModelBuffer.rebase)),
            (StagedModelBuffer, "add_delta_in_place", self._change(StagedModelBuffer.add_delta_in_place)),
            (StagedModelBuffer, "_take", self._take(StagedModelBuffer._take)),
            (OwnChange, "watching", _keeping_unwatched(OwnChange.watching)),
            (ChunkAverager, "outer_step", self._attributed(ChunkAverager.outer_step, lambda *_: OUTER)),
            (Initiation, "_apply", self._attributed(Initiation._apply, lambda self, *_: self._open.responder)),
            (Response, "_merge", self._attributed(Response._merge, lambda self, *_: self.exchange.key.initiator)),
            (ExchangeIO, "revert", self._attributed(ExchangeIO.revert, lambda _, key, *__: key.initiator)),
            (Renewal, "_store", self._attributed(Renewal._store, lambda *_: COPIED)),
            (ModelBuffer, "replace_published", self._replace(ModelBuffer.replace_published)),
        ]
        patches = [mock.patch.object(owner, name, wrapper) for owner, name, wrapper in replacements]
        for patch in patches:
            patch.start()
        try:
            yield
        finally:
            for patch in reversed(patches):
                patch.stop()

    def _init(self, original: Callable[..., None]) -> Callable[..., None]:
        signature = inspect.signature(original)
        owner = self

        def __init__(self: ExchangeIO, *args: Any, **kwargs: Any) -> None:
            bound = signature.bind(self, *args, **kwargs)
            identity = bound.arguments["identity"]
            recorder = Recorder(identity, owner._ledger_of(identity))
            around = bound.arguments["context"]

            def report(ended: ExchangeReport) -> None:
                recorder.outcomes[f"{ended.role.value} {ended.outcome.value}"] += 1
                around.report(ended)

            def reconciled(end: ReconcileEnd) -> None:
                recorder.reconciled[end.value] += 1
                around.reconciled(end)

            bound.arguments["context"] = dataclasses.replace(around, report=report, reconciled=reconciled)
            original(*bound.args, **bound.kwargs)
            recorder.engine = self
            self.recorder = recorder  # type: ignore[attr-defined]
            owner._made(recorder)

        return __init__

    def _use(self, original: Callable[..., None]) -> Callable[..., None]:
        def use(engine: ExchangeIO, model_buffer: ModelBuffer, *args: Any) -> None:
            recorder: Recorder = engine.recorder  # type: ignore[attr-defined]
            if recorder.model_buffer is not None:
                self._recorders.pop(id(recorder.model_buffer), None)
            original(engine, model_buffer, *args)
            self._recorders[id(model_buffer)] = recorder
            recorder.use(model_buffer)

        return use

    def _change(self, original: Callable[..., None]) -> Callable[..., None]:
        def add_delta_in_place(model_buffer: ModelBuffer, chunk: int, add: Callable[[Delta], object]) -> None:
            recorder = self._recorders.get(id(model_buffer))
            if recorder is not None:
                start, stop = model_buffer.layout.chunks[chunk]
                delta = np.zeros(stop - start, np.float32)
                getattr(add, "unwatched", add)(delta)
                recorder.added(self._peer, chunk, delta)
            original(model_buffer, chunk, add)

        return add_delta_in_place

    def _rebase(self, original: Callable[..., bool]) -> Callable[..., bool]:
        def rebase(model_buffer: SharedModelBuffer, chunk: int) -> bool:
            recorder = self._recorders.get(id(model_buffer))
            if recorder is not None and not model_buffer.rebasing(chunk):
                recorder.rebased(chunk)
            return original(model_buffer, chunk)

        return rebase

    def _take(self, original: Callable[..., None]) -> Callable[..., None]:
        def take(model_buffer: StagedModelBuffer, slot: int) -> None:
            recorder = self._recorders.get(id(model_buffer))
            if recorder is not None:
                recorder.published(slot)
            original(model_buffer, slot)

        return take

    def _replace(self, original: Callable[..., None]) -> Callable[..., None]:
        attributed = self._attributed(original, lambda *_: AGREED)

        def replace_published(model_buffer: ModelBuffer, chunk: int, values: Delta) -> None:
            before = model_buffer.read_view(chunk, np.empty_like(values)).copy()
            attributed(model_buffer, chunk, values)
            change = np.linalg.norm(model_buffer.read_view(chunk, np.empty_like(values)) - before)
            recorder = self._recorders[id(model_buffer)]
            recorder.agreements += chunk == 0
            if not change <= ROUNDING * np.linalg.norm(before):
                recorder.defects.append(f"an agreed model has changed chunk {chunk} by {change:.2e}")

        return replace_published

    def _attributed(self, original: Callable[..., Any], peer_of: Callable[..., NodeId]) -> Callable[..., Any]:
        """Attribute what the call writes to `received` to its peer. Such calls never wait, so they cannot overlap."""
        assert not asyncio.iscoroutinefunction(original), f"{original.__qualname__} waits: its writes would mix"

        def attributed(*args: Any, **kwargs: Any) -> Any:
            before, self._peer = self._peer, peer_of(*args, **kwargs)
            try:
                return original(*args, **kwargs)
            finally:
                self._peer = before

        return attributed


def _keeping_unwatched(original: Callable[..., Any]) -> Callable[..., Any]:
    """Keep the plain function of a delta: the recorder calls it once more, which the gain must not count."""

    def watching(own_change: OwnChange, chunk: int, add: Callable[[Delta], object]) -> Callable[[Delta], object]:
        watched = original(own_change, chunk, add)
        watched.unwatched = add
        return watched

    return watching


def _received(model_buffer: ModelBuffer) -> NDArray[np.float64]:
    """Return the deltas that are in shared memory: float64 [elements]."""
    if isinstance(model_buffer, SharedModelBuffer):
        front, back = (buffer.astype(np.float64) for buffer in model_buffer.received_buffers)
        return front + back
    return exact_view(model_buffer) - model_buffer.live


def _norm(model_buffer: ModelBuffer | None) -> float:
    """Return the norm of the current parameters; 0 without a model buffer."""
    if model_buffer is None:
        return 0.0
    return float(
        np.linalg.norm(
            [np.linalg.norm(model_buffer.live_chunk(chunk)) for chunk in range(len(model_buffer.layout.chunks))]
        )
    )
