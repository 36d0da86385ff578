"""Send a chunk to a node that has nearly the same values, so that both end with the same bytes.

The sender rounds each value to a multiple of a unit, a power of two, and sends the lowest 8 bits of that multiple. The
receiver takes the nearest multiple with these bits to its own value, its *reference*. That is right if the two are at
most `MOST_UNITS` apart, which a digest shows. A chunk that is equal to the reference needs only the digest.

Small tensors, such as biases and scales, are sent as they are, because their values may be far below the unit.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from adpsgd_node.codecs.checksum import DIGEST_BYTES, digest_of
from adpsgd_node.core.exchange.encoding import EXPONENTS
from adpsgd_node.errors import WireError
from adpsgd_node.kernels.kernels import Codes, Vector

MOST_UNITS = 126
"""8 bits tell a difference of up to 127 units, and the roundings on both sides add less than two."""
MULTIPLE_BITS = 22
"""The sum of `_offset` and a value of fewer than 2 to this power units has the value's multiple in its lowest bits."""

_FP32 = np.dtype("<f4")


@dataclass(frozen=True, slots=True)
class Encoded:
    """A chunk as it is sent. The length of `payload` tells its form: a digest alone, codes, or values."""

    payload: bytes | memoryview = b""
    exponent: int = 0
    """With codes, the unit is 2 to this power."""
    digest: bytes = bytes(DIGEST_BYTES)
    """That of the decoded values, unless the payload has these."""


class NearCode:
    """Encodes and decodes one chunk of a model."""

    def __init__(self, elements: int, exact: Sequence[slice] = ()) -> None:
        """exact: the elements that are never rounded."""
        self._elements, self._exact = elements, exact
        self._exact_starts = [0, *itertools.accumulate(place.stop - place.start for place in exact)]
        exact_elements = self._exact_starts[-1]
        self.values_bytes = _FP32.itemsize * elements
        self.codes_bytes = elements + _FP32.itemsize * exact_elements
        self.may_round = 2 * exact_elements <= elements
        """Whether codes would save enough."""

    def has_values(self, encoded: Encoded) -> bool:
        """Return whether a chunk needs no reference."""
        return len(encoded.payload) == self.values_bytes

    def encode(self, values: Vector, reach: float, least_unit: float = 0.0) -> tuple[Encoded, float]:
        """Return a chunk for a reference that differs by at most `reach` in each element, and its largest rounding.

        least_unit: as a part of the largest value.
        """
        if not reach and not least_unit:
            return Encoded(digest=digest_of(values)), 0.0
        if not self.may_round or (exponent := _exponent(values, reach, least_unit)) is None:
            return Encoded(values.astype(_FP32, copy=False).tobytes()), 0.0
        shifted = values + _offset(exponent)
        exact = [values[place] for place in self._exact]
        payload = b"".join([_low_bits(shifted).data, *(one.astype(_FP32).data for one in exact)])
        return Encoded(payload, exponent, digest_of(self._unshifted(shifted, exponent, exact))), 2.0 ** (exponent - 1)

    def decode(self, encoded: Encoded, reference: Vector) -> Vector | None:
        """Return the sender's rounded values; None if the reference is too far from them. Raises `WireError`.

        The result is the object `reference` itself if the sender has the same values.
        """
        if self.has_values(encoded):
            return np.frombuffer(encoded.payload, _FP32)
        values = self._from_codes(encoded, reference) if len(encoded.payload) else reference
        return values if digest_of(values) == encoded.digest else None

    def _from_codes(self, encoded: Encoded, reference: Vector) -> Vector:
        if not self.may_round or len(encoded.payload) != self.codes_bytes or encoded.exponent not in EXPONENTS:
            raise WireError(
                f"a chunk of {self._elements} values has {len(encoded.payload)} bytes, and exponent {encoded.exponent}"
            )
        codes = np.frombuffer(encoded.payload, np.uint8, self._elements)
        rest = np.frombuffer(encoded.payload[self._elements :], _FP32)
        exact = [rest[start:stop] for start, stop in itertools.pairwise(self._exact_starts)]
        with np.errstate(over="ignore", invalid="ignore"):  # the digest shows a reference that is not finite
            shifted = reference + _offset(encoded.exponent)
            multiples = shifted.view(np.int32)
            multiples += (codes - _low_bits(shifted)).view(np.int8)
            return self._unshifted(shifted, encoded.exponent, exact)

    def _unshifted(self, shifted: Vector, exponent: int, exact: Sequence[Vector]) -> Vector:
        """Turn the sum of values and `_offset` into the rounded values, in place."""
        shifted -= _offset(exponent)
        for place, values in zip(self._exact, exact, strict=True):
            shifted[place] = values
        return shifted


def largest_of(values: Vector) -> float:
    """Return the largest magnitude; infinite if a value is NaN."""
    largest = max(float(values.max()), -float(values.min()))
    return math.inf if math.isnan(largest) else largest


def _exponent(values: Vector, reach: float, least_unit: float) -> int | None:
    """Return the exponent of the smallest unit that will do; None if there is none."""
    if not math.isfinite(reach):
        return None
    largest = largest_of(values)
    unit = max(reach / MOST_UNITS, least_unit * largest, (largest + reach) / (2**MULTIPLE_BITS - MOST_UNITS))
    exponent = math.ceil(math.log2(unit)) if 0 < unit < math.inf else None
    return exponent if exponent in EXPONENTS else None


def _offset(exponent: int) -> np.float32:
    """Return the number around which fp32 has steps of one unit, so that adding it rounds a value to its multiple."""
    return np.float32(math.ldexp(3.0, MULTIPLE_BITS + exponent))


def _low_bits(shifted: Vector) -> Codes:
    return shifted.view(np.uint32).astype(np.uint8)
