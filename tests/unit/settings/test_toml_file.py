"""A configuration file reads the same, however it was saved again, or the message names the cause."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable
from pathlib import Path

import pytest

from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.toml_file import read_toml

EXAMPLE = Path(__file__).parents[3] / "examples/node.toml"


def spreadsheet(text: str, *, cut: str, joined: str) -> str:
    """Open a text with cells cut at `cut`, and save it with `joined` between them; all rows get equally many."""
    rows = list(csv.reader(text.splitlines(), delimiter=cut))
    width = max(map(len, rows))
    saved = io.StringIO()
    csv.writer(saved, delimiter=joined).writerows([*row, *[""] * (width - len(row))] for row in rows)
    return saved.getvalue()


def typographic(text: str) -> str:
    """Write quotes and blanks as word processors do."""
    return text.replace(' = "', " =\N{NO-BREAK SPACE}“").replace('" ', "” ").replace('"\n', "”\n")


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    ],
    ids=["utf-8 with mark", "utf-16", "utf-16 big-endian", "windows lines", "old mac lines", "powershell"],
)
def test_example_reads_the_same_however_it_is_saved(saved: Callable[[str], bytes], tmp_path: Path) -> None:
    text = EXAMPLE.read_text()
    path = tmp_path / "node.toml"
    path.write_bytes(saved(text))
    assert path.read_bytes() != text.encode()
    assert read_toml(path) == read_toml(EXAMPLE)


@pytest.mark.parametrize(
    "changed",
    [
        lambda text: f"```toml\n{text}```\n",
        typographic,
        lambda text: spreadsheet(text, cut=",", joined=","),
        lambda text: spreadsheet(text, cut=",", joined=";"),
    ],
    ids=["fenced", "typographic", "excel", "german excel"],
)
def test_example_that_another_program_has_changed_is_refused_with_line_and_fix(changed, tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(changed(EXAMPLE.read_text()))
    with pytest.raises(ConfigError, match=r"is not valid TOML: .*at line \d+.*; correct it in a text editor"):
        read_toml(path)


def test_text_of_a_good_file_stays_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('output = "“a”\N{NO-BREAK SPACE}b"')
    assert read_toml(path) == {"output": "“a”\N{NO-BREAK SPACE}b"}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("a = 1\n# Größe".encode("cp1252"), "cannot be read as a configuration file: line 2 is not UTF-8"),
        (b"a = 1\0\0\0", "cannot be read as a configuration file: it is not UTF-8 text"),
        (b"a" * (1 << 20) + b"a", "cannot be read as a configuration file: it is larger than 1 MiB"),
        (b"join_timeout_s = 5m", 'is not valid TOML: .*; text needs quotes: join_timeout_s = "5m"'),
        (b"a = 1\na = 2\n", "is not valid TOML: .*; correct it"),
        (b"a = [1,", r"is not valid TOML: .*"),
        (b"a = " + b"[" * 100_000, "is not valid TOML"),
        (b'"', "is not valid TOML"),
        (b'"# open\na = 1\n"', "is not valid TOML"),
    ],
)
def test_file_that_cannot_be_read_is_refused_with_the_cause(content: bytes, message: str, tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(content)
    with pytest.raises(ConfigError, match=message):
        read_toml(path)
