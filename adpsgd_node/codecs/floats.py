"""Encode parameters for the wire as floating-point numbers, in fp32 or bfloat16, and find these codecs by name."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import ml_dtypes
import numpy as np
import numpy.typing as npt

from adpsgd_node.codecs.codec import Codec
from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.kernels import kernels
from adpsgd_node.kernels.kernels import Bits, Buffer, Codes, Vector

_FP32_WIRE = np.dtype("<f4")

_BF16_WIRE = np.dtype("<u2")


class Fp32(Codec):
    """Sends parameters as little-endian fp32, without a copy on either side."""

    name = CodecName.FP32
    lossless = True
    element_bytes = 4
    is_native_fp32 = sys.byteorder == "little"

    def encode(self, values: Vector, out: Codes | None = None) -> npt.NDArray[Any]:
        if out is None:
            return values.astype(_FP32_WIRE, copy=False)
        np.copyto(out.view(_FP32_WIRE), values)
        return out

    def operand(self, data: Buffer) -> Vector:
        return np.frombuffer(data, _FP32_WIRE)

    def _decode(self, data: Buffer, out: Vector | None) -> Vector:
        del out  # a view is cheaper than filling it
        return self.operand(data)


class Bf16(Codec):
    """Sends parameters as bfloat16: the upper half of each fp32 value, with 8 bits of significand.

    Values are rounded to nearest, ties to even.
    """

    name = CodecName.BF16
    lossless = False
    element_bytes = 2

    def encode(self, values: Vector, out: Codes | None = None) -> npt.NDArray[Any]:
        # numpy cannot export a buffer of an extension dtype, so the bits are handled as integers
        bits = np.empty(len(values), np.uint16) if out is None else out.view(np.uint16)
        kernels.round_to_bf16(values, bits)
        if sys.byteorder == "big":
            bits.byteswap(inplace=True)
        return bits

    def operand(self, data: Buffer) -> Bits:
        return np.frombuffer(data, _BF16_WIRE).astype(np.uint16, copy=False)

    def _decode(self, data: Buffer, out: Vector | None) -> Vector:
        rounded: npt.NDArray[Any] = self.operand(data).view(ml_dtypes.bfloat16)
        if out is None:
            return rounded.astype(np.float32)
        np.copyto(out, rounded, casting="same_kind")
        return out


_CODECS: Mapping[CodecName, Codec] = MappingProxyType({codec.name: codec for codec in (Fp32(), Bf16())})


def codec_named(name: CodecName) -> Codec:
    """Return the codec with this name, as given in the message `Open` or in the user's options.

    Every `CodecName` has a codec.
    """
    return _CODECS[name]
