"""Interfaces between an exchange and the encoding of its chunks on the wire."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.errors import WireError
from adpsgd_node.kernels import kernels
from adpsgd_node.kernels.kernels import Buffer, Codes, Sums, Vector


class ChunkCode(ABC):
    """An encoding of chunks from which both sides of an exchange compute the same difference.

    Only then does the exchange keep the sum of all models. The difference is that of the two vectors as they were sent:
    with a lossy encoding, that of the rounded vectors.
    """

    is_native_fp32: ClassVar[bool] = False
    """Whether encoded values are plain fp32 in this machine's byte order, so that encoding can be skipped."""

    @abstractmethod
    def encoded_bytes(self, elements: int) -> int:
        """Return the encoded size of `elements` values, in bytes."""

    @abstractmethod
    def encode(self, values: Vector, out: Codes | None = None) -> npt.NDArray[Any]:
        """Encode contiguous fp32 `values` into `out`, which has exactly the encoded size.

        Without `out` the result may share memory with `values`, and is valid until they change.
        """

    @abstractmethod
    def compare(self, theirs: Buffer, mine: Buffer, elements: int) -> Sums:
        """Return the distance of two encoded vectors. Raises `WireError` unless `theirs` has `elements` values."""

    @abstractmethod
    def move(self, total: Vector, theirs: Buffer, mine: Buffer, factor: float) -> None:
        """Compute `total += (theirs - mine) * factor` in place. `factor` is an fp32 value."""

    @abstractmethod
    def finite(self, data: Buffer, elements: int) -> bool:
        """Return whether all encoded values are finite."""

    def _check_length(self, data: Buffer, elements: int) -> None:
        """Raise `WireError` unless `data` has the size of `elements` encoded values."""
        actual, expected = len(data) if isinstance(data, bytes) else data.nbytes, self.encoded_bytes(elements)
        if actual != expected:
            raise WireError(f"a chunk of parameters in {self}: expected {expected} bytes, got {actual}")


class Codec(ChunkCode):
    """Converts fp32 to bytes and back, element by element. Stateless, so one instance is shared."""

    name: ClassVar[CodecName]
    lossless: ClassVar[bool]
    """Whether `decode(encode(x))` equals `x` bit for bit."""
    element_bytes: ClassVar[int]

    def __str__(self) -> str:
        return self.name.name.lower()

    def encoded_bytes(self, elements: int) -> int:
        return elements * self.element_bytes

    def compare(self, theirs: Buffer, mine: Buffer, elements: int) -> Sums:
        self._check_length(theirs, elements)
        return kernels.compare(self.operand(theirs), self.operand(mine))

    def move(self, total: Vector, theirs: Buffer, mine: Buffer, factor: float) -> None:
        kernels.move(total, self.operand(theirs), self.operand(mine), factor)

    def finite(self, data: Buffer, elements: int) -> bool:
        return bool(np.isfinite(self.decode(data, elements)).all())

    def decode(self, data: Buffer, elements: int, out: Vector | None = None) -> Vector:
        """Decode exactly `elements` values. The result is `out`, a new array, or a read-only view of `data`.

        Raises `WireError` if `data` has another length; `out` is unchanged then.
        """
        self._check_length(data, elements)
        return self._decode(data, out)

    @abstractmethod
    def operand(self, data: Buffer) -> npt.NDArray[Any]:
        """Return `data` as an operand for `kernels.compare` and `kernels.move`: fp32, or the upper halves of fp32."""

    @abstractmethod
    def _decode(self, data: Buffer, out: Vector | None) -> Vector:
        """Decode `data`, whose length has been checked."""
