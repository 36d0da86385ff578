"""Define the options that a node passes to the process in which `--auto` runs its script, and how they are spelled."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass

MAX_NAMES = 16
"""Most names that `--batches` takes."""
MAX_NAME_LENGTH = 200

_WORD = r"[^\W\d]\w*"
_NAME = re.compile(rf"""({_WORD}(\.{_WORD})*:)?{_WORD}(\.{_WORD}|\[\s*(['"]?)[\w./ -]+\4\s*\])*""")


@dataclass(frozen=True, slots=True, kw_only=True)
class AutoOptions:
    """The settings of `TrainerConfig` that are needed before the script joins, and so cannot come with `Attached`."""

    batches: tuple[str, ...] = ()
    thaw: bool = False
    replay_epochs: bool = False
    without_loader: bool = False

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> AutoOptions:
        """Read the result of `encode`; an empty text gives the defaults."""
        fields = json.loads(text or "{}")
        switches = {name: fields.get(name, False) for name in ("thaw", "replay_epochs", "without_loader")}
        return cls(batches=tuple(fields.get("batches", ())), **switches)


def is_variable(text: str) -> bool:
    """Return whether a text names a variable as `[MODULE:]NAME`, such as `step`, `self.step` or `lib.loop:state[i]`."""
    return len(text) <= MAX_NAME_LENGTH and _NAME.fullmatch(text) is not None


def names_variable(option: str, module: str, variable: str) -> bool:
    """Return whether a value of `--batches` means this variable of this module.

    The quotes of a key may be left out, as a shell removes them. So may the object before an attribute or key: `step`
    also means `self.step` and `state["step"]`.

    variable: the variable as the source spells it.
    """
    wanted_module, _, wanted = option.rpartition(":")
    parts, wanted_parts = _parts(variable), _parts(wanted)
    return wanted_module in ("", module) and parts[-len(wanted_parts) :] == wanted_parts


def _parts(variable: str) -> list[str]:
    """Split `state["step"]` or `self.step` into its names."""
    return [part for part in re.split(r"""[.\[\]'"\s]+""", variable) if part]
