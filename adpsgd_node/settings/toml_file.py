"""Read a TOML file, even if a word processor, chat or spreadsheet has changed it, or report what is wrong."""

from __future__ import annotations

import contextlib
import csv
import re
import tomllib
from pathlib import Path
from typing import Any

from adpsgd_node.errors import ConfigError
from adpsgd_node.text import read_text

_MAX_TOML_BYTES = 1 << 20

_DELIMITERS = (",", ";", "\t")
"""Separators between the cells of a spreadsheet that was saved as text."""

_TYPOGRAPHY = str.maketrans({"\N{NO-BREAK SPACE}": " ", "“": '"', "”": '"', "„": '"', "‘": "'", "’": "'"})


def read_toml(path: Path) -> dict[str, Any]:
    """Return the tables of a TOML file. Raises `ConfigError` with the file and the cause."""
    try:
        text = read_text(path, _MAX_TOML_BYTES)
    except OSError as error:
        raise ConfigError(f"cannot read the configuration file {path}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{path} cannot be read as a configuration file: {error}") from None
    try:
        return tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        # Only a file that is not valid TOML is repaired: a valid one may contain typographic quotes on purpose.
        plain = _plain(text)
        for delimiter in (None, *_DELIMITERS):
            with contextlib.suppress(tomllib.TOMLDecodeError, RecursionError, csv.Error):  # the first error is reported
                return tomllib.loads(plain if delimiter is None else _from_spreadsheet(plain, delimiter))
        raise ConfigError(f"{path} is not valid TOML: {error}{_advice(text, str(error))}") from None


def _plain(text: str) -> str:
    """Replace typographic quotes and blanks, and remove Markdown fences, as word processors and chats add them."""
    return re.sub(r"^\s*```.*$", "", text.translate(_TYPOGRAPHY), flags=re.MULTILINE)


def _from_spreadsheet(text: str, delimiter: str) -> str:
    """Restore lines that a spreadsheet has cut at commas: remove the quotes it added, and empty cells at the end."""
    rows = (next(csv.reader([line], delimiter=delimiter, strict=True), []) for line in text.splitlines())
    return "\n".join(",".join(row).rstrip(",") for row in rows)


def _advice(text: str, problem: str) -> str:
    """Return a hint if quotes around the value would fix the line, as is most often the case; else an empty text."""
    place = re.search(r"at line (\d+)", problem)
    line = text.splitlines()[int(place[1]) - 1] if place else ""
    key, _, value = (part.strip() for part in line.partition("#")[0].partition("="))
    quoted = f'{key} = "{value}"'
    with contextlib.suppress(tomllib.TOMLDecodeError):  # quotes do not fix it
        if value and tomllib.loads(quoted):
            return f"; text needs quotes: {quoted}"
    return ""
