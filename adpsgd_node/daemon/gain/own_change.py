"""Track what a node's own optimizer steps change in its model, for the signal of its next exchange."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.core.gain.controller import Controller
from adpsgd_node.core.gain.instability import Stride
from adpsgd_node.core.gain.signal import MAX_COORDINATES, GainSignal
from adpsgd_node.core.gain.vectors import cosine_between, encoded
from adpsgd_node.model_buffer import Layout, ModelBuffer
from adpsgd_node.model_buffer.base import Vector

MAX_SAMPLED_CHUNKS = 32
"""Chunks that have sampled parameters. Each costs a few calls of numpy in every exchange."""
NEGLIGIBLE = 1e-3
"""A change that is smaller than this part of the one before is left out. The script counts a step after it has changed
the weights, so an interval may have a step but only rounding errors, whose cosine of 0 would raise the gain."""


@dataclass(slots=True)
class _Sample:
    """The sampled parameters of one chunk. All arrays have one value for each."""

    offsets: NDArray[np.intp]
    """Their positions in the chunk."""
    start: NDArray[np.float64]
    """Their values when the present interval began, plus the deltas of exchanges since then."""
    change: Vector
    """What own steps changed in the last interval that had any; zeros before the first."""
    step: int | None = None
    """The node's step when the present interval began; None: none has begun."""


class OwnChange:
    """Tracks what a node's own optimizer steps change in a sample of its parameters, for the gain (`core/gain`).

    The daemon needs nothing from the training step for that: the node's own change is the change of its model, minus
    the deltas that exchanges and outer steps have added. All nodes sample the same parameters, as they have the same
    layout.

    The change is measured over an *interval*, which lasts from one exchange of a chunk to the first exchange of that
    chunk after a further step.
    """

    def __init__(self, model_buffer: ModelBuffer) -> None:
        self.interval_steps = 1
        """Steps in the latest interval."""
        self._stride: Stride | None = None
        self._model_buffer = model_buffer
        self._copies = model_buffer.header.copies
        self._replacements = self._copies, model_buffer.header.loaded_step
        """Changes whenever a copied model or the script's `load_state_dict` replaces the weights."""
        self._last: tuple[object, bytes] = None, b""
        """The chunks and steps for which `measure` was last called, and its result."""
        self._size_limit = 0
        """See `GainSignal.size_limit`. The script's gradients decide it."""
        self._samples: dict[int, _Sample] = {}
        """By chunk; empty until `measure` is first called, so that runs without the gain pay nothing."""

    def watching(self, chunk: int, add: Callable[[Vector], object]) -> Callable[[Vector], object]:
        """Wrap a function that adds the delta of an exchange to a chunk, so that the delta is not taken for a step."""
        if (sample := self._samples.get(chunk)) is None:
            return add

        def add_and_note(received: Vector) -> None:
            before = received[sample.offsets]
            add(received)
            sample.start += received[sample.offsets] - before

        return add_and_note

    def measure(self, chunks: range) -> bytes:
        """End the interval of the chunks of an exchange, and return their own change as int8; empty if there is none.

        Without a step since the last exchange, the result is that of the interval before. Exchanges are often more
        frequent than steps, and two partners would otherwise hardly ever both have a change to compare.
        """
        model_buffer = self._model_buffer
        if not self._samples or model_buffer.header.copies != self._copies:  # a copied model is no result of own steps
            self._copies = model_buffer.header.copies
            self._samples = {
                chunk: _Sample(offsets, np.zeros(len(offsets)), np.zeros(len(offsets), np.float32))
                for chunk, offsets in sampled_parameters(model_buffer.layout, self._size_limit).items()
            }
        exchanged = {chunk: sample for chunk, sample in self._samples.items() if chunk in chunks}
        if (moment := (self._copies, [(chunk, model_buffer.step_of(chunk)) for chunk in exchanged])) != self._last[0]:
            self._last = moment, self._end_interval(exchanged)
        return self._last[1]

    def _end_interval(self, exchanged: dict[int, _Sample]) -> bytes:
        model_buffer = self._model_buffer
        before, has_stepped = _changes(exchanged.values()), False
        for chunk, sample in exchanged.items():
            if (step := model_buffer.step_of(chunk)) != sample.step:
                values = model_buffer.read_at(chunk, sample.offsets)
                if sample.step is not None and step > sample.step:
                    sample.change[:], self.interval_steps = values - sample.start, step - sample.step
                    has_stepped = True
                sample.start[:], sample.step = values, step
        change = _changes(exchanged.values())
        largest = float(np.abs(change).max())
        if has_stepped and largest < NEGLIGIBLE * np.abs(before).max():
            for sample in exchanged.values():
                sample.change[:] = 0
            return b""
        if not 0 < largest < np.inf:
            return b""
        if has_stepped:
            header = model_buffer.header
            # A change of the part is no jump. A step shrinks with the part, and its noise with the part's root.
            part = (header.own_part or 1) / (header.accumulation or 1)
            rate = (header.learning_rate or 1.0) * (header.rate_factor or 1.0) * part**0.75
            length, turn = float(np.linalg.norm(change)) / rate, cosine_between(change, before) or 0.0
            weights = np.concatenate([sample.start for sample in exchanged.values()])
            reach = relative_size(change, weights) / (header.rate_factor or 1.0) / part**0.5
            self._stride = Stride(steps=self.interval_steps, length=length, turn=turn, reach=reach)
        return encoded(change)

    def take_stride(self) -> Stride | None:
        """Return the change of the latest interval once, and then None until `measure` ends another interval."""
        stride, self._stride = self._stride, None
        return stride

    def signal(self, chunks: range, controller: Controller) -> GainSignal:
        """Show the controller this node's change and its script's latest gradient, and return its signal."""
        header = self._model_buffer.header
        if (replacements := (header.copies, header.loaded_step)) != self._replacements:
            self._replacements = replacements
            controller.estimates.arrival.restart()
        if header.gradient_sampled == header.sample_gradient:
            gradient = header.gradient[: header.gradient_length].astype(np.float64)
            controller.sampled(gradient, adaptive=bool(header.is_adaptive), like_adam=not header.unlike_adam)
            if header.size_limit != self._size_limit:
                self._size_limit, self._samples, self._last = header.size_limit, {}, (None, b"")
            header.sample_gradient += 1  # for the next exchange
        signal = controller.signal(self.measure(chunks), self.take_stride(), header.loss)
        return replace(signal, size_limit=self._size_limit) if self._size_limit else signal

    def hear(self, size_limit: int) -> None:
        """Pass a peer's limit on to the script."""
        self._model_buffer.header.heard_size_limit = size_limit


def _changes(samples: Iterable[_Sample]) -> NDArray[np.float64]:
    """Return the latest changes of these chunks as one vector, in a type in which their squares cannot overflow."""
    return np.concatenate([sample.change for sample in samples] or [np.zeros(1, np.float32)], dtype=np.float64)


def relative_size(change: NDArray[np.float64], weights: NDArray[np.float64]) -> float:
    """Return the root mean square of a change, divided by the mean absolute value of the weights.

    The root mean square of the weights would mostly be that of a few large ones, such as those of LayerNorm.
    """
    size = float(np.abs(weights).sum())
    return float(np.sqrt(np.dot(change, change) * len(change))) / size if size else np.inf


def sampled_parameters(layout: Layout, size_limit: int = 0) -> dict[int, NDArray[np.intp]]:
    """Return the offsets of the sampled parameters, by chunk. Buffers such as running statistics are left out.

    size_limit: see `GainSignal`.
    """
    chunks = [chunk for chunk, (start, _) in enumerate(layout.chunks) if start < layout.parameters_end]
    spans = {chunk: [range(layout.chunks[chunk][1] - layout.chunks[chunk][0])] for chunk in chunks}
    if size_limit:
        is_small = [placement.stop - placement.start <= size_limit for placement in layout.placements]
        for chunk, parts in zip(chunks, layout.parts(), strict=False):
            spans[chunk] = [
                range(part.at, part.at + part.last - part.first) for part in parts if is_small[part.ordinal]
            ]
    chunks = [chunk for chunk in chunks if spans[chunk]]
    chunks = chunks[:: -(-len(chunks) // MAX_SAMPLED_CHUNKS) or 1]
    total, sampled = sum(len(span) for chunk in chunks for span in spans[chunk]), {}
    for chunk in chunks:
        offsets = np.concatenate([np.arange(span.start, span.stop) for span in spans[chunk]])
        # Multiples of the golden ratio spread evenly, and do not keep to one column of a matrix as a stride would.
        spread = np.arange(len(offsets) * MAX_COORDINATES // total) * 0.6180339887498949 % 1
        is_whole = total <= MAX_COORDINATES
        sampled[chunk] = offsets if is_whole else offsets[np.unique((spread * len(offsets)).astype(np.intp))]
    return sampled
