"""Encode and decode the message of one chunk by hand, because protobuf copies `bytes` fields twice.

The payload is encoded or copied once into its place between the other fields, and is read in place. The result is valid
protobuf of the published schema. Messages that are not recognized here go to the generated parser.

    message      = 0x22 length(chunk) chunk
    chunk        = [0x08 index] [0x10 applied_through] [0x25 scale] [0x28 exponent 0x35 check] 0x1a length(data) data

Lengths and other integers are protobuf's variable-length integers (`encode_varint`, `read_varint`).
"""

from __future__ import annotations

import functools
import struct
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.exchange.encoding import EXPONENTS
from adpsgd_node.core.exchange.frame import Chunk, FixedPoint
from adpsgd_node.errors import WireError
from adpsgd_node.kernels.kernels import Buffer
from adpsgd_node.wire import check, limits

DATA_ALIGNMENT = 4
"""The offset of a chunk's data in its message is a multiple of this: numpy is 30-60 % slower on unaligned fp32."""

_CHUNK_TAG = 0x22
_INDEX_TAG = 0x08
_APPLIED_TAG = 0x10
_SCALE_TAG = 0x25
_SCALE_BYTES = 4
_EXPONENT_TAG = 0x28
_CHECK_TAG = 0x35
_CHECK_BYTES = 4
_EXPONENT_BIAS = 256
"""The encoded value of exponent 0."""
_DATA_TAG = 0x1A
_MAX_UINT32 = 0xFFFFFFFF

_HEADER_ROOM = 64
"""Bytes reserved for a header; none is longer."""
_KEPT_HEADERS = 4096
"""Number of cached headers: each exchange uses the same ones again."""

MAX_VARINT_BYTES = 10
"""Longest varint that protobuf parsers accept as a number."""

MAX_LENGTH_BYTES = 5
"""Longest varint that protobuf parsers accept as the length of a field."""


def encode_varint(value: int, length: int = 0) -> bytes:
    """Encode `value` >= 0 in at least `length` bytes: the extra ones are zero groups, which every parser accepts."""
    encoded = bytearray()
    while value > 0x7F or len(encoded) + 1 < length:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def read_varint(message: bytes, at: int, max_bytes: int = MAX_VARINT_BYTES) -> tuple[int, int]:
    """Return the varint that starts at offset `at`, and the offset after it. Raises `WireError`."""
    value = shift = 0
    for position in range(at, min(at + max_bytes, len(message))):
        byte = message[position]
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, position + 1
        shift += 7
    raise WireError(f"no varint of at most {max_bytes} bytes at offset {at} of a message of {len(message)} bytes")


class EncodedChunk(NamedTuple):
    message: bytes
    data: memoryview
    """The payload inside `message`."""


class ChunkBuffer:
    """A buffer for one chunk's message: encode the payload into it, then call `message` to add the header."""

    __slots__ = ("_memory", "payload")

    def __init__(self, payload_bytes: int) -> None:
        memory = np.empty(_HEADER_ROOM + payload_bytes, np.uint8)
        self.payload: npt.NDArray[np.uint8] = memory[_HEADER_ROOM:]
        """The payload, to be encoded in place."""
        self._memory = memory.data

    def message(
        self, index: int, applied_through: int, scale: float = 1.0, fixed_point: FixedPoint | None = None
    ) -> memoryview:
        """Write the header and return the whole message. It overwrites the message returned before.

        scale: a float32; 1 is left out.
        """
        header = _header(index, applied_through, len(self._memory) - _HEADER_ROOM, scale, fixed_point)
        start = _HEADER_ROOM - len(header)
        self._memory[start:_HEADER_ROOM] = header
        return self._memory[start:]


def encode_chunk(
    index: int, applied_through: int, payload: Buffer, scale: float = 1.0, fixed_point: FixedPoint | None = None
) -> EncodedChunk:
    """Return the message of one chunk with an existing payload, which is copied once."""
    source = payload.data if isinstance(payload, np.ndarray) else memoryview(payload)
    assert source.nbytes <= limits.MAX_CHUNK_BYTES, f"chunk {index} has {source.nbytes} bytes"
    header = _header(index, applied_through, source.nbytes, scale, fixed_point)
    message = b"".join((header, source))
    return EncodedChunk(message, memoryview(message)[len(header) :])


def _header(index: int, applied_through: int, data_bytes: int, scale: float, fixed_point: FixedPoint | None) -> bytes:
    """Return all bytes of the message before the data."""
    if scale == 1.0 and fixed_point is None:
        return b"".join(_header_parts(index, applied_through, data_bytes, 0))
    fields = b"" if scale == 1.0 else struct.pack("<Bf", _SCALE_TAG, scale)
    if fixed_point is not None:
        exponent = encode_varint(fixed_point.exponent + _EXPONENT_BIAS)
        fields += bytes((_EXPONENT_TAG,)) + exponent + struct.pack("<BI", _CHECK_TAG, fixed_point.check)
    return fields.join(_header_parts(index, applied_through, data_bytes, len(fields)))


@functools.lru_cache(_KEPT_HEADERS)
def _header_parts(index: int, applied_through: int, data_bytes: int, optional_bytes: int) -> tuple[bytes, bytes]:
    """Return the header's bytes before and after its optional fields, which take `optional_bytes`.

    `applied_through` is padded, so that the data after the header are aligned.
    """
    index_field = bytes((_INDEX_TAG,)) + encode_varint(index)
    after = bytes((_DATA_TAG,)) + encode_varint(data_bytes)
    applied_length = 1
    while True:
        fields = index_field + bytes((_APPLIED_TAG,)) + encode_varint(applied_through, applied_length)
        length = len(fields) + optional_bytes + len(after)
        before = bytes((_CHUNK_TAG,)) + encode_varint(length + data_bytes) + fields
        if (len(before) + optional_bytes + len(after)) % DATA_ALIGNMENT == 0:
            return before, after
        applied_length = len(fields) - len(index_field)  # one byte more than its varint had


def read_chunk(message: bytes) -> Chunk | None:
    """Decode a chunk with its fields in the order that `encode_chunk` writes. Returns None for all else."""
    if not message or message[0] != _CHUNK_TAG:
        return None
    values = {_INDEX_TAG: 0, _APPLIED_TAG: 0}
    try:
        length, at = read_varint(message, 1, MAX_LENGTH_BYTES)
        if at + length != len(message):
            return None
        for tag in values:
            if message[at] == tag:
                values[tag], at = read_varint(message, at + 1)
        scale = 0.0
        if message[at] == _SCALE_TAG:
            (scale,) = struct.unpack_from("<f", message, at + 1)
            at += 1 + _SCALE_BYTES
        exponent = check_sum = 0
        if message[at] == _EXPONENT_TAG:
            exponent, at = read_varint(message, at + 1)
            if message[at] != _CHECK_TAG:
                return None
            (check_sum,) = struct.unpack_from("<I", message, at + 1)
            at += 1 + _CHECK_BYTES
        if message[at] != _DATA_TAG:
            return None
        length, at = read_varint(message, at + 1, MAX_LENGTH_BYTES)
    except (IndexError, WireError, struct.error):  # another order of fields: protobuf parses it
        return None
    index, applied_through = values.values()
    if at + length != len(message) or max(index, applied_through) > _MAX_UINT32:
        return None
    return checked_chunk(index, applied_through, memoryview(message)[at:], scale, exponent, check_sum)


def checked_chunk(
    index: int, applied_through: int, data: memoryview, scale: float, exponent: int = 0, check_sum: int = 0
) -> Chunk:
    """Return a chunk after checking its fields against their limits. Raises `WireError`.

    scale, exponent: as on the wire, where 0 means that the field is absent.
    """
    check.at_most(index, limits.MAX_CHUNK_COUNT - 1, "chunk index")
    check.at_most(applied_through, limits.MAX_CHUNK_COUNT, "applied_through")
    check.at_most(data.nbytes, limits.MAX_CHUNK_BYTES, "bytes of a chunk")
    if not 0.0 <= scale <= 1.0:
        raise WireError(f"chunk.scale: expected a number from 0 to 1 (0: absent, which means 1), got {scale:g}")
    fixed_point = None
    if exponent:
        if exponent - _EXPONENT_BIAS not in EXPONENTS:
            raise WireError(f"chunk.exponent: {exponent} is out of range")
        fixed_point = FixedPoint(exponent - _EXPONENT_BIAS, check_sum)
    return Chunk(index, applied_through, data, scale or 1.0, fixed_point)  # 0: absent, which means 1
