"""Protect an unchanged script's saved models from the moment at which it imports torch; see `system/kept_files.py`.

The node would patch the same functions when the script first skips an epoch. That is too late for a script that has
bound one of them to a name of its own, as by `from torch import save`.
"""

from __future__ import annotations

import functools
import sys
from types import ModuleType

from adpsgd_node.auto.saved_models import NotedFiles
from adpsgd_node.system.kept_files import KeptFiles, patch


def install(module: ModuleType, _run: str) -> None:
    """Patch a module that the script has just imported."""
    patch(module, _of_process())


@functools.cache
def _of_process() -> KeptFiles:
    return NotedFiles(_is_skipping, _inform)


def _is_skipping() -> bool:
    """Return `Loop.skipping` of the script's node; False before it has joined."""
    is_skipped = getattr(sys.modules.get("adpsgd_node.trainer.join"), "epoch_is_skipped", None)
    return is_skipped is not None and bool(is_skipped())


def _inform(message: str) -> None:
    from adpsgd_node.trainer.reporting.warning import inform  # late: this module is imported while torch is

    inform(message)
