"""Read numbers as people write them: 200k, 2e5, 10s, 5m, 1MiB, 3%."""

from __future__ import annotations

import math
import re
import string
from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

from adpsgd_node.text import tidy

_UNIT_CHARACTERS = string.ascii_letters + "%/ "
_GROUPED = re.compile(r"[1-9]\d{0,2}\.000")
_MAX_DIGITS = 400
"""Longest number whose digits are written out; a float has at most 309 before its point."""


class ValueFormatError(Exception):
    """A value does not fit its setting; the text is what was expected, such as "a whole number"."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Quantity:
    """What a numeric setting measures, and the units that users may write after the number."""

    expected: str
    """What was expected, for error messages."""
    examples: str
    """Added to the error message if the value contains a number, but in the wrong form or unit."""
    units: Mapping[str, Decimal | int]
    """The factor for each unit; a number without a unit is used as it is."""

    def read(self, kind: type[int] | type[float], value: object) -> int | float:
        """Convert text or a number to an int or a finite float. Raises `ValueFormatError`."""
        if kind is int and isinstance(value, str) and _GROUPED.fullmatch(text := tidy(value)):
            small, large = text.partition(".")[0], text.replace(".", "")
            raise ValueFormatError(f"{self.expected}; write {small} or {large}, as a point may separate thousands")
        try:
            number = self._measured(value) if isinstance(value, str) else value
            if isinstance(number, int | float | Decimal) and not isinstance(number, bool):
                if kind is float and math.isfinite(real := float(number)):
                    return real
                if kind is int and (whole := int(number)) == number:
                    return whole
        except (ArithmeticError, ValueError):
            pass  # reported below
        is_near = isinstance(value, str) and any(map(str.isdecimal, value))
        raise ValueFormatError(self.expected + (f", such as {self.examples}" if is_near else ""))

    def _measured(self, text: str) -> Decimal:
        """Return the number in a text, times the factor of its unit. Raises `ValueError` or `ArithmeticError`."""
        text = tidy(text)
        digits = text.rstrip(_UNIT_CHARACTERS)
        number = Decimal(digits)
        if abs(number.adjusted()) > _MAX_DIGITS:
            raise OverflowError
        unit = text[len(digits) :].strip()
        if not unit:
            return number
        if unit not in self.units:
            raise ValueError
        return number * self.units[unit]


def _multiples(base: int, infix: str) -> dict[str, int]:
    """Map each spelling of KB, MB and GB, or of KiB, MiB and GiB, to its bytes. `Mb` is left out: it means bits."""
    spellings = {}
    for power, letter in enumerate("KMG", 1):
        for spelling in (f"{letter}{infix}B", f"{letter}{infix}b".lower(), f"{letter}{infix}"):
            spellings[spelling] = base**power
    return spellings


_THOUSANDS = {"k": 10**3, "K": 10**3, "M": 10**6}
_TIMES = {
    "ms": Decimal("0.001"),
    "s": 1,
    "sec": 1,
    "m": 60,
    "min": 60,
    "h": 3600,
}
_SIZES = {"B": 1, "k": 1000, "kB": 1000, **_multiples(1000, ""), **_multiples(1024, "i")}

COUNT = Quantity(expected="a whole number", examples="200000, 200k, 1.5M or 2e5", units=_THOUSANDS)
NUMBER = Quantity(expected="a finite number", examples="0.5 or 2e5", units={})

Seconds = Annotated[float, Quantity(expected="a time in seconds", examples="0.5, 300ms, 10s, 5m or 2h", units=_TIMES)]
Milliseconds = Annotated[
    float,
    Quantity(
        expected="a time in milliseconds",
        examples="20, 20ms or 1.5s",
        units={unit: 1000 * factor for unit, factor in _TIMES.items()},
    ),
]
Bytes = Annotated[
    int, Quantity(expected="a number of bytes", examples="1048576, 1MiB (the same) or 1M (a million)", units=_SIZES)
]
BytesPerSecond = Annotated[
    int,
    Quantity(
        expected="a number of bytes per second",
        examples="33554432, 32MiB (the same) or 32M (32 million)",
        units=_SIZES | {f"{unit}/s": factor for unit, factor in _SIZES.items()},
    ),
]
Megabits = Annotated[
    float,
    Quantity(
        expected="a number of megabits per second",
        examples="100, 100Mbit/s or 1Gbit/s",
        units={"Mbit/s": 1, "Mbps": 1, "Gbit/s": 1000, "Gbps": 1000},
    ),
]
Percent = Annotated[float, Quantity(expected="a percentage", examples="3, 3% or 0.5%", units={"%": 1})]
Share = Annotated[float, Quantity(expected="a fraction", examples="0.1 or 10%", units={"%": Decimal("0.01")})]
