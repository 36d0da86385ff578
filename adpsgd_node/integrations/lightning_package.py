"""Import Lightning by the name that the script uses.

Lightning comes as two packages, `lightning.pytorch` and `pytorch_lightning`, whose classes do not work together.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from typing import Any

_OLDER = "lightning.pytorch" not in sys.modules and (
    "pytorch_lightning" in sys.modules or importlib.util.find_spec("lightning") is None
)
"""Whether to use `pytorch_lightning`: the script has imported only that package, or `lightning` is not installed."""
lightning: Any = importlib.import_module("pytorch_lightning" if _OLDER else "lightning.pytorch")


def package_of(trainer: Any) -> Any:
    """Return the package that a Trainer comes from. It may differ from `lightning` if the script has imported both."""
    return sys.modules[
        "pytorch_lightning" if _is_in(type(trainer.fit_loop), "pytorch_lightning") else "lightning.pytorch"
    ]


def callbacks_of(trainer: Any, *kinds: str) -> list[Any]:
    """Return a Trainer's callbacks of the named Lightning classes. Names that an older release lacks are ignored."""
    classes = tuple(getattr(package_of(trainer).callbacks, kind, ()) for kind in kinds)
    return [callback for callback in trainer.callbacks if isinstance(callback, classes)]


def has_own_hook(holder: Any, name: str) -> bool:
    """Return whether a module or callback has a hook of this name that is neither Lightning's nor ours."""
    hook = getattr(holder, name)
    return not any(_is_in(hook, package) for package in ("lightning", "pytorch_lightning", "adpsgd_node"))


def _is_in(definition: Any, package: str) -> bool:
    return str(getattr(definition, "__module__", "")).startswith(package + ".")
