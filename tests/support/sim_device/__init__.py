"""Provide `sim`, a device of PyTorch that is made of host memory and treats a program as a GPU does.

Models, optimizers and torch's whole dispatcher run on it; `sim.cpp` says what it imitates. It has no graphs, no
autocast, no second device, and its kernels are never late. Copies are late at random: a test that must stop one half
way, or make one call fail, uses `fake_cuda.py`.

Never call `register` in the process of pytest that other tests share. torch would take `sim` for the machine's
accelerator from then on, and autograd knows only the devices that were there at its first backward pass.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import types
from collections.abc import Iterator
from pathlib import Path

import torch

SOURCE = Path(__file__).with_name("sim.cpp")
BUILD = Path(__file__).parents[3] / "build" / "sim_device"


def device_for_tests() -> str:
    """Return the kind of device to test on: `cuda` if the machine has one, else `sim`, which is compiled if need be.

    Skips the test if it cannot be compiled here.
    """
    import pytest  # not for scripts

    if torch.cuda.is_available():
        return "cuda"
    if torch.__version__ < "2.6":  # torch compares its versions as numbers
        pytest.skip("the simulated device needs torch 2.6")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
    for program in (os.environ.get("CXX", "c++"), "ninja"):
        if shutil.which(program.split()[0], path=path) is None:
            pytest.skip(f"the simulated device needs {program}")
    BUILD.mkdir(parents=True, exist_ok=True)
    with (BUILD / "compiling").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other workers of pytest wait for the first
        if not _library().exists():  # in another process, as torch loads what it compiles
            subprocess.run([sys.executable, "-P", __file__], env={**os.environ, "PATH": path}, check=True)
    return "sim"


def register(*, streams: bool = True, page_locking: bool = True) -> None:
    """Make `sim` a device of this process; `device_for_tests` has compiled it.

    streams, page_locking: whether its module has these, as that of CUDA has. That of XPU has only streams.
    """
    native = ctypes.CDLL(str(_library()))
    native.register_hooks()
    native.cudaHostRegister.argtypes = [ctypes.c_size_t, ctypes.c_size_t, ctypes.c_uint]
    native.cudaHostUnregister.argtypes = [ctypes.c_size_t]
    module = types.ModuleType("torch.sim")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        device_count=lambda: 1,
        current_device=lambda: 0,
        set_device=lambda device: None,
        device=lambda device: contextlib.nullcontext(),
        get_device_name=lambda device=None: "simulated device",
        synchronize=torch.accelerator.synchronize,
        manual_seed_all=lambda seed: None,  # its operators draw from the generator of the CPU
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
    )
    if streams:
        vars(module).update(
            Stream=lambda device=None: torch.Stream(device="sim:0"),
            Event=lambda **options: torch.Event(device="sim:0", **options),
            current_stream=torch.accelerator.current_stream,
            stream=_on_stream,
        )
    if page_locking:
        vars(module).update(cudart=lambda: native)
    torch.utils.rename_privateuse1_backend("sim")
    torch._register_device_module("sim", module)
    torch.utils.generate_methods_for_privateuse1_backend()
    torch.accelerator.empty_cache = lambda: None  # Accelerate calls it, and torch's needs an allocator with a cache


@contextlib.contextmanager
def _on_stream(stream: torch.Stream) -> Iterator[None]:
    before = torch.accelerator.current_stream()
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(before)


def _library() -> Path:
    """Return the path of the compiled device, which differs for each source and installation of torch."""
    made_of = SOURCE.read_bytes() + f"{torch.__file__} {torch.__version__}".encode()
    return BUILD / f"{hashlib.sha256(made_of).hexdigest()[:16]}.so"


def _compile() -> None:
    """Compile in a new folder, so that a compiler that was killed leaves no lock and no half library behind."""
    import tempfile

    from torch.utils.cpp_extension import load

    with tempfile.TemporaryDirectory(dir=BUILD) as folder:
        load("sim", [str(SOURCE)], ["-O0", "-std=c++20"], build_directory=folder, is_python_module=False)
        Path(folder, "sim.so").replace(_library())


if __name__ == "__main__":
    _compile()
