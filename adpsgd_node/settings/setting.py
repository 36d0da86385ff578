"""Convert the text or TOML value of one setting to its type, or report what was expected."""

from __future__ import annotations

import difflib
import enum
import re
import types
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Union, get_args, get_origin

from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.quantity import COUNT, NUMBER, Quantity, ValueFormatError
from adpsgd_node.text import tidy

SpaceSeparated = Annotated[tuple[str, ...], re.compile(r"[,\s]+")]
"""A list whose entries may be separated by blanks as well as commas."""

_BETWEEN_ENTRIES = re.compile(r"[,\n]")

_TRUTHS = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}


class SettingError(ConfigError):
    """The value of a setting cannot be used; `compose` adds where the value was set."""

    def __init__(self, key: str, value: object, expected: str) -> None:
        super().__init__(f"{key} = {shown(value)}: expected {expected}")
        self.key = key


def choice(member: enum.Enum) -> str:
    """Return an enum member as users write it: `ad-psgd` for `AD_PSGD`."""
    return member.name.lower().replace("_", "-")


def shown(value: object) -> str:
    """Return a value as error messages quote it."""
    if isinstance(value, enum.Enum):
        return choice(value)
    return str(value) if isinstance(value, Path) else repr(value)


def convert(name: str, kind: Any, value: object) -> object:
    """Convert the value of setting `name` to `kind`: a plain type, an enum, a tuple of these, or one of these or None.

    `Annotated` adds the unit of a number (a `Quantity`) or the separator of a list (a pattern).

    Raises `SettingError` with the setting, the value and what was expected.
    """
    try:
        return _convert(kind, value)
    except ValueFormatError as error:
        raise SettingError(name, value, str(error)) from None


def _convert(kind: Any, value: object) -> object:
    """Convert a value to `kind`, as `convert` does. Raises `ValueFormatError` that says what was expected."""
    if get_origin(kind) is Annotated:
        kind, form = get_args(kind)
        return form.read(kind, value) if isinstance(form, Quantity) else _convert_tuple(get_args(kind), value, form)
    kind = getattr(kind, "__supertype__", kind)  # the type that a NewType wraps
    if get_origin(kind) in (Union, types.UnionType):
        (inner,) = (member for member in get_args(kind) if member is not type(None))
        is_none = value is None or (isinstance(value, str) and value.strip().lower() in ("", "none"))
        return None if is_none else _convert(inner, value)
    if get_origin(kind) is tuple:
        return _convert_tuple(get_args(kind), value, _BETWEEN_ENTRIES)
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return _convert_enum(kind, value)
    return _PLAIN[kind](value)


def _convert_tuple(kinds: tuple[Any, ...], value: object, separator: re.Pattern[str]) -> tuple[object, ...]:
    """Read `a,b,c` as a tuple of any length and `a:b` as one of fixed length; TOML writes both as arrays."""
    if kinds[-1] is Ellipsis:
        entries = [value] if isinstance(value, str) else value
        if not isinstance(entries, list | tuple):
            raise ValueFormatError("a list")
        parts = [part for entry in entries for part in _split(entry, separator)]
        return tuple(_convert(kinds[0], part) for part in parts)
    fields = value.split(":") if isinstance(value, str) else value
    if not isinstance(fields, list | tuple):
        raise ValueFormatError("a list")
    if len(fields) != len(kinds):
        example = ":".join("abcd"[: len(kinds)])
        raise ValueFormatError(f"{len(kinds)} values joined by a colon in each entry, such as {example}")
    return tuple(_convert(kind, part) for kind, part in zip(kinds, fields, strict=True))


def _split(entry: object, separator: re.Pattern[str]) -> list[object]:
    """Split text into its entries; empty ones, as after a final comma, are dropped."""
    return [part for part in separator.split(entry) if part.strip()] if isinstance(entry, str) else [entry]


def _convert_enum(kind: type[enum.Enum], value: object) -> enum.Enum:
    """Return the member that a text names; case does not matter, nor whether words are joined by `-`, `_` or blanks."""
    if isinstance(value, kind):
        return value
    by_text = {choice(member): member for member in kind}
    text = re.sub(r"[\s_]+", "-", tidy(value).lower()) if isinstance(value, str) else ""
    if text in by_text:
        return by_text[text]
    near = difflib.get_close_matches(text, by_text, 1)
    raise ValueFormatError(f"one of {', '.join(by_text)}" + (f"; did you mean {near[0]}?" if near else ""))


def _to_bool(value: object) -> bool:
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and (text := tidy(value).lower()) in _TRUTHS:
        return _TRUTHS[text]
    raise ValueFormatError("true or false")


def _to_text(value: object) -> str:
    if isinstance(value, str):
        return value.strip()
    raise ValueFormatError("text")


_URL = re.compile(r"\s*[A-Za-z][A-Za-z0-9+.-]*://")


def _to_path(value: object) -> Path:
    if not isinstance(value, str | Path) or not str(value).strip():
        raise ValueFormatError("a path")
    if isinstance(value, str) and _URL.match(value):  # `Path` would make a local folder such as `s3:` of it
        raise ValueFormatError("a path on this machine, not a URL: mount the bucket or share, and give its path there")
    try:
        return Path(str(value).strip()).expanduser()
    except RuntimeError:
        raise ValueFormatError("a path without ~, because the home folder that ~ stands for is unknown") from None


_PLAIN: Mapping[Any, Callable[[object], object]] = {
    bool: _to_bool,
    int: partial(COUNT.read, int),
    float: partial(NUMBER.read, float),
    str: _to_text,
    Path: _to_path,
}
