"""Times are written as people say them."""

from __future__ import annotations

import subprocess

import pytest

from adpsgd_node.text import duration, measured_duration, shell_join


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(12.4, "12 s"), (60, "1 min"), (3599, "1 h 0 min"), (11_100, "3 h 5 min"), (200_000, "2 d 7 h")],
)
def test_time_is_written_as_people_say_it(seconds: float, text: str) -> None:
    assert duration(seconds) == text


@pytest.mark.parametrize(("seconds", "text"), [(0.314, "0.31 s"), (4.24, "4.2 s"), (120, "2 min"), (7500, "2 h 5 min")])
def test_measured_time_has_two_digits_below_a_minute(seconds: float, text: str) -> None:
    assert measured_duration(seconds) == text


def test_a_printed_command_is_plain_text_and_gives_the_shell_the_same_words() -> None:
    words = ["a b", "it's", "\x1b[31m7", "line\nend\n", "\t'\\n!$HOME", "größe\u202e", "\udcff", ""]
    command = shell_join(["printf", "%s\\0", *words])
    assert command.isprintable()
    printed = subprocess.run(["bash", "-c", command], capture_output=True, check=True).stdout
    assert printed.decode(errors="surrogateescape").split("\0")[:-1] == words
