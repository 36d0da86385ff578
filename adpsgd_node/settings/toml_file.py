"""Read a TOML file, or report what is wrong with it."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from adpsgd_node.errors import ConfigError
from adpsgd_node.text import read_text

_MAX_TOML_BYTES = 1 << 20

_BARE_VALUE = re.compile(r"(?P<key>[\w.-]+) *= *(?P<value>[\w./:~@%+=-][\w./:~@%+= -]*)")


def read_toml(path: Path) -> dict[str, Any]:
    """Return the tables of a TOML file. Raises `ConfigError` with the file and the cause."""
    try:
        text = read_text(path, _MAX_TOML_BYTES)
    except OSError as error:
        raise ConfigError(f"cannot read the configuration file {path}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{path} cannot be read as a configuration file: {error}") from None
    try:
        return tomllib.loads(text, parse_float=_float_or_text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"{path} is not valid TOML: {error}; {_advice(text, str(error))}") from None


def _float_or_text(written: str) -> float | str:
    """Keep `10.000` as it is written, which a setting for a whole number refuses as ambiguous."""
    return written if written.endswith(".000") else float(written)


def _advice(text: str, problem: str) -> str:
    """Return how to fix the line that `problem` names. Most often, a value lacks its quotes."""
    place = re.search(r"at line (\d+)", problem)
    line = text.split("\n")[int(place[1]) - 1 if place else -1]
    if bare := _BARE_VALUE.fullmatch(line.partition("#")[0].strip()):
        quoted = f'{bare["key"]} = "{bare["value"]}"'
        try:
            tomllib.loads(line)
        except tomllib.TOMLDecodeError:  # otherwise the fault lies elsewhere, as with a repeated key
            return f"text needs quotes: {quoted}"
    return "correct it in a text editor; word processors, chats and spreadsheets change quotes, blanks and commas"
