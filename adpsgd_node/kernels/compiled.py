"""Arithmetic in C (`fused.c`): half the passes over memory, with the vector instructions of this processor."""

from __future__ import annotations

from adpsgd_node.kernels import _fused
from adpsgd_node.kernels.kernels import Bits, Codes, Commit, Dither, Kernels, Quantized, Sums, Vector

if not hasattr(_fused, "outer_step_with_lead"):  # an editable installation keeps its binary until pip runs again
    raise ImportError("the compiled kernels are older than their source")


class CompiledKernels(Kernels):
    name = "compiled"
    redo_elements = 1024  # fits in the nearest cache together with its operands

    def compare(self, theirs: Vector | Bits, mine: Vector | Bits) -> Sums:
        return Sums(*_fused.compare(theirs, mine, mine.itemsize == 2))

    def move(self, total: Vector, theirs: Vector | Bits, mine: Vector | Bits, factor: float) -> None:
        _fused.move(total, theirs, mine, factor, mine.itemsize == 2)

    def fill_view(self, view: Vector, live: Vector, received: Vector, applied: Vector, newest: Vector | None) -> None:
        _fused.fill_view(view, live, received, applied, newest)

    def outer_step(self, step: Vector, values: Vector, anchor: Vector, factor: float, lead: float) -> bool:
        return _fused.outer_step_with_lead(step, values, anchor, factor, lead)

    def apply_deltas(
        self, live: Vector, received: Vector, applied: Vector, redo: Vector, commit: Commit, first: int
    ) -> None:
        _fused.apply_deltas(live, received, applied, redo[0], redo[1], commit, first)

    def quantize(
        self, values: Vector, codes: Codes, theirs: Codes | None, dither: Dither, per_unit: float, bits: int
    ) -> Quantized:
        return Quantized(*_fused.quantize(values, codes, theirs, dither.table, dither.first, per_unit, bits))

    def compare_codes(self, theirs: Codes, mine: Codes, bits: int) -> tuple[int, int]:
        return _fused.compare_codes(theirs, mine, bits)

    def move_codes(self, total: Vector, theirs: Codes, mine: Codes, unit: float, factor: float, bits: int) -> None:
        _fused.move_codes(total, theirs, mine, unit, factor, bits)

    def round_to_bf16(self, values: Vector, bits: Bits) -> None:
        _fused.round_to_bf16(values, bits)
