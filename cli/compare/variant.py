"""Parse a variant of AD-PSGD to compare: a label, and further options of `adpsgd-node up`."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NoReturn, get_origin

from adpsgd_node.config import Setting, compose, settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.setting import SettingError

FORM = "LABEL: OPTIONS, such as 'local steps 4: --exchanges-per-step 0.25'"
MAX_LABEL_LENGTH = 40
LABEL = re.compile(rf"[A-Za-z0-9][A-Za-z0-9 ._+/=-]{{0,{MAX_LABEL_LENGTH - 1}}}")
"""Labels are used in tables, file names and plots."""

FIXED_SETTINGS = frozenset(
    {
        "name",
        "run",
        "output",
        "algorithm",
        "world_size",
        "seed",
        "samples",
        "epochs",
        "steps",
        "listen",
        "advertise",
        "http",
    }
    | {"seeds", "slow", "emulate_step_ms", "slow_link", "emulate_link_mbps"}
)
"""Settings that the comparison sets itself: rows that differ in them could not be compared."""


@dataclass(frozen=True, slots=True)
class Variant:
    """AD-PSGD with some settings changed."""

    label: str
    given: tuple[tuple[str, str], ...]
    """Settings by name, as text."""

    @property
    def slug(self) -> str:
        """The label as a part of a folder's name."""
        return re.sub(r"[^a-z0-9]+", "-", self.label.lower()).strip("-")

    @property
    def options(self) -> tuple[str, ...]:
        """The settings as options of `adpsgd-node up`."""
        flags = {setting.name: setting for setting in settings(NodeConfig)}
        return tuple(_option(flags[name], value) for name, value in self.given)

    def check(self, others: Mapping[str, object]) -> None:
        """Check that a node accepts these settings together with `others`. Raises `ConfigError`."""
        try:
            compose(NodeConfig, None, {**others, **dict(self.given)}, {})
        except ConfigError as error:
            raise ConfigError(f"variant {self.label!r}: {error}") from None


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ConfigError(message)


def parse_variant(text: str) -> Variant:
    """Parse `LABEL: OPTIONS`. Raises `ConfigError` if the label or an option is not valid."""
    label, colon, options = (part.strip() for part in text.partition(":"))
    if not colon or not LABEL.fullmatch(label):
        expected = f"{FORM}; LABEL has at most {MAX_LABEL_LENGTH} letters, digits or ' ._+/=-'"
        raise SettingError("variant", text, expected)
    try:
        words = shlex.split(options)
        if not words or "--" in words:
            raise ConfigError("options are missing" if not words else "'--' is not an option")
        given = _parser().parse_args(words)
    except (ConfigError, ValueError) as error:  # ValueError of shlex: a quotation mark is missing
        raise ConfigError(f"variant {label!r}: {error}; expected {FORM}, see adpsgd-node up --help") from None
    found = {name: ",".join(value) if isinstance(value, list) else str(value) for name, value in vars(given).items()}
    if kept := FIXED_SETTINGS.intersection(found):
        names = ", ".join(setting.flag for setting in settings(NodeConfig) if setting.name in kept)
        raise ConfigError(f"variant {label!r} cannot set {names}: compare sets the same value for all rows")
    return Variant(label, tuple(found.items()))


def _parser() -> argparse.ArgumentParser:
    """Return a parser for the options of `adpsgd-node up`, without a script."""
    parser = _Parser(add_help=False, allow_abbrev=False, argument_default=argparse.SUPPRESS)
    for setting in settings(NodeConfig):
        if setting.type is bool:
            parser.add_argument(setting.flag, dest=setting.name, action=argparse.BooleanOptionalAction)
        else:
            action = "append" if get_origin(setting.type) is tuple else "store"
            parser.add_argument(setting.flag, dest=setting.name, action=action)
    return parser


def _option(setting: Setting, value: str) -> str:
    """Return a setting as an option of `adpsgd-node up`. value: as `str()` writes it."""
    if setting.type is bool:
        return setting.flag if value == "True" else f"--no-{setting.flag[2:]}"
    return f"{setting.flag}={value}"
