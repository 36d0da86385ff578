"""Check that a library still has the internal names that adpsgd-node uses, and say which version has them.

A release may drop such a name at any time. Reading it then raises an error, but writing to it goes unnoticed. So a
feature checks the names that it writes before it begins.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from types import ModuleType

TESTED = {
    "accelerate": "1.16.0",
    "datasets": "5.2.0",
    "dill": "0.4.1",
    "lightning": "2.6.6",
    "lightning_fabric": "2.6.6",
    "pytorch_lightning": "2.6.6",
    "safetensors": "0.8.0",
    "torch": "2.13.0",
    "torchdata": "0.11.0",
    "transformers": "5.27.1",
}
"""The version of each package with which the tests or `make programs` run."""

_MISSING = object()


def lacks(module: str, name: str) -> str:
    """Return the end of a message: that the library of this module lacks a name, and what to install."""
    package = module.partition(".")[0]
    installed = f"{package} {getattr(sys.modules.get(package), '__version__', '')}".strip()
    version = f"the tested version, {package}=={TESTED[package]}" if package in TESTED else "an earlier version"
    return f"{installed} lacks `{name}`. Install {version}, or upgrade adpsgd-node"


def first_lacking(owner: object, *paths: str) -> str:
    """Return what `lacks` says of the first dotted path that a library's object does not have; empty if it has all."""
    for path in paths:
        holder, names = owner, path.split(".")
        for name in names[:-1]:
            holder = getattr(holder, name, None)
        if inspect.getattr_static(holder, names[-1], _MISSING) is _MISSING:  # a property need not work yet
            return lacks(_package_of(owner), path)
    return ""


def lacking_behind(error: BaseException) -> str:
    """Return what `lacks` says if adpsgd-node's own code has failed to read a library's name; else an empty string."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames or not str(frames[-1].f_globals.get("__name__")).startswith("adpsgd_node."):
        return ""
    # A wrapper's `__getattr__` only passes on what the script has asked for.
    if not isinstance(error, AttributeError) or not error.name or frames[-1].f_code.co_name == "__getattr__":
        return ""
    return lacks(package, error.name) if (package := _package_of(error.obj)) in TESTED else ""


def _package_of(thing: object) -> str:
    """Return the package of a module, a class or an object. A script's subclass counts as its library's class."""
    if isinstance(thing, ModuleType):
        return thing.__name__.partition(".")[0]
    kind = thing if isinstance(thing, type) else type(thing)
    packages = [base.__module__.partition(".")[0] for base in kind.__mro__]
    return next((package for package in packages if package in TESTED), packages[0])
