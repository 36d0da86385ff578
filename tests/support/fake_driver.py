"""Build a fake of NVIDIA's management library (NVML)."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

__all__ = ["build_nvml"]


def build_nvml(folder: Path) -> Path:
    """Build the library, which reports the GPUs in FAKE_GPUS; return its path."""
    if shutil.which("cc") is None:
        pytest.skip("no C compiler")
    library, source = folder / "libnvidia-ml.so.1", Path(__file__).with_name("fake_nvml.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-Wall", "-Werror", "-o", library, source], check=True)
    return library
