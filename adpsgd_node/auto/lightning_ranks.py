"""Patch Lightning's launcher, so that all ranks of a Trainer or of Fabric run under `--auto`.

With several devices, a Trainer or Fabric runs the script's command again for each further device. Without `--auto`,
these processes would not join the run, and rank 0 would wait for them.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

_AUTO = str(Path(__file__).with_name("__main__.py"))


def install(package: ModuleType, run: str) -> None:
    """Make Lightning start its further ranks under `--auto`.

    package: the package whose launcher is patched, such as `lightning.pytorch` or `lightning.fabric`.
    """
    launcher: Any = importlib.import_module(f"{package.__name__}.strategies.launchers.subprocess_script")
    # `lightning.pytorch` imports these functions from `lightning.fabric`, whose launcher may be patched already.
    basic, hydra = (
        getattr(make, "__wrapped__", make) for make in (launcher._basic_subprocess_cmd, launcher._hydra_subprocess_cmd)
    )

    def under_auto(command: Sequence[str]) -> list[str]:
        python, *script = command
        return [python, _AUTO, run, *script]

    def hydra_command(local_rank: int) -> tuple[list[str], str]:
        command, folder = hydra(local_rank)
        return under_auto(command), folder

    launcher._basic_subprocess_cmd = functools.wraps(basic)(lambda: under_auto(basic()))
    launcher._hydra_subprocess_cmd = functools.wraps(hydra)(hydra_command)
