"""Numbers with the units that people write, and refusals of those that do not fit."""

from __future__ import annotations

from typing import Any

import pytest

from adpsgd_node.settings.quantity import Bytes, BytesPerSecond, Megabits, Milliseconds, Percent, Seconds, Share
from adpsgd_node.settings.setting import SettingError, convert


@pytest.mark.parametrize(
    ("kind", "text", "number"),
    [
        *((int, text, 200_000) for text in ("200000", " 200k ", "200K", "0.2M", "2e5", "2E5,", "200_000", "２００ｋ")),
        *((Seconds, text, 10.0) for text in ("10", "10s", "10 sec", "10000ms", "1e1 s")),
        *((Seconds, text, 300.0) for text in ("5m", "5min", "300,")),
        (Seconds, "1.5h", 5400.0),
        (Milliseconds, "20", 20.0),
        (Milliseconds, "1.5s", 1500.0),
        *((Bytes, text, 1 << 20) for text in ("1048576", "1MiB", "1 MiB", "1mib", "1024Ki", "1048576B")),
        *((Bytes, text, 1_000_000) for text in ("1M", "1MB", "1mb", "1000kB", "1000k", "0.001G")),
        (BytesPerSecond, "32MiB/s", 32 << 20),
        (BytesPerSecond, "1GB", 10**9),
        *((Percent, text, 3.0) for text in ("3", "3%", "3 %")),
        *((Share, text, 0.1) for text in ("0.1", "10%")),
        (Megabits, "1Gbit/s", 1000.0),
        (float, "2.5e-3", 0.0025),
    ],
)
def test_units_are_read(kind: Any, text: str, number: float) -> None:
    found = convert("it", kind, text)
    assert found == number
    assert type(found) is type(number)


def test_numbers_of_toml_and_python_need_no_text() -> None:
    assert convert("samples", int, 2e5) == 200_000
    assert convert("join_timeout_s", Seconds, 5) == 5.0


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (int, "10s", "it = '10s': expected a whole number, such as 200000, 200k, 1.5M or 2e5"),
        (int, "1m", "a whole number, such as"),  # minutes?
        (int, "1,000", "a whole number, such as"),  # one or a thousand?
        (int, "10.000", "write 10 or 10000"),
        (int, "1.0001k", "a whole number, such as"),
        (int, "1e999999999", "a whole number, such as"),
        (int, float("nan"), "a whole number"),
        (int, "9" * 5000, "a whole number"),
        (Seconds, "5M", "it = '5M': expected a time in seconds, such as 0.5, 300ms, 10s, 5m or 2h"),
        (Seconds, "5MiB", "a time in seconds, such as"),
        (Seconds, "1e400", "a time in seconds, such as"),
        (Seconds, True, "a time in seconds"),
        (Bytes, "10s", "it = '10s': expected a number of bytes, such as"),
        (Bytes, "1Mb", "a number of bytes, such as"),  # bits
        (Bytes, "1MiB/s", "a number of bytes, such as"),
        (Percent, "3s", "it = '3s': expected a percentage, such as 3, 3% or 0.5%"),
        (float, "3%", "a finite number, such as"),
        (float, "inf", "a finite number"),
    ],
)
def test_unit_that_does_not_fit_is_named_with_what_was_expected(kind: Any, value: object, message: str) -> None:
    with pytest.raises(SettingError) as refused:
        convert("it", kind, value)
    assert message in str(refused.value)
