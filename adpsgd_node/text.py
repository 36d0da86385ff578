"""Decode text as users' editors and keyboards produce it; escape control characters, and format times, in output."""

from __future__ import annotations

import io
import json
import math
import shlex
import unicodedata
from collections.abc import Iterable, Sequence
from pathlib import Path

_MAX_NAMES = 5


def read_text(path: Path, max_bytes: int) -> str:
    """Read a text file of up to `max_bytes`. Raises `OSError`, or `ValueError` if it is larger or not text."""
    with path.open("rb") as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise ValueError(f"it is larger than {binary_size(max_bytes)}, so it is probably not the right file")
    try:
        # Not simply "utf-8-sig": PowerShell's `>` saves a key or a token as UTF-16. All line ends become newlines.
        text = io.TextIOWrapper(io.BytesIO(content), json.detect_encoding(content)).read()
    except UnicodeDecodeError as error:
        line = 1 + error.object.count(b"\n", 0, error.start)
        raise ValueError(f"line {line} is not UTF-8: save the file as UTF-8") from None
    if "\0" in text:
        raise ValueError("it is not UTF-8 text: save it as UTF-8")
    return text


def tidy(text: str) -> str:
    """Return a number or keyword without surrounding blanks or a final comma, and with full-width letters as ASCII."""
    return unicodedata.normalize("NFKC", text).strip().rstrip(",").rstrip()


def printable(text: str) -> str:
    """Escape control characters, which could forge a log line or move a terminal's cursor."""
    return text if text.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def shell_join(words: Iterable[str]) -> str:
    """Return a command as `shlex.join` does, but with control characters as escapes that the shell turns back."""
    return " ".join(shlex.quote(word) if word.isprintable() else f"$'{''.join(map(_escaped, word))}'" for word in words)


def _escaped(character: str) -> str:
    """Return a character as it is written within `$'...'` in bash and zsh."""
    if character.isprintable() and character not in "\\'!":
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))


def join_names(names: Sequence[str], most: int = _MAX_NAMES) -> str:
    """Return names as a list in a sentence, with at most `most` of them written out."""
    more = len(names) - most
    return ", ".join(names[:most]) + (f" and {more} more" if more > 0 else "")


def duration(seconds: float) -> str:
    """Format a time for people: `40 s`, `12 min`, `3 h 5 min`, `2 d 7 h`, or `an unknown time` if it is not finite."""
    if not math.isfinite(seconds):
        return "an unknown time"
    if seconds < 60:
        return f"{seconds:.0f} s"
    minutes = math.floor(seconds / 60 + 0.5)  # rounds as the status page does
    if minutes < 60:
        return f"{minutes} min"
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours < 24 else f"{hours // 24} d {hours % 24} h"


def measured_duration(seconds: float) -> str:
    """Format a time as `duration` does, but with two digits if it is below a minute: `0.31 s`, `4.2 s`."""
    return f"{seconds:.2g} s" if seconds < 60 else duration(seconds)


def binary_size(count: int) -> str:
    """Format a limit in the largest binary unit that divides it, as users may write it in a setting: `8 MiB`.

    Other sizes are formatted by `rich.filesize.decimal`, which has no binary units.
    """
    for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if count and count % size == 0:
            return f"{count // size} {unit}"
    return f"{count} bytes"
