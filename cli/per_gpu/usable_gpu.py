"""Find the GPUs that nodes can use, and report why others cannot be used."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from importlib.metadata import version

from adpsgd_cli.per_gpu.nvidia import list_gpus
from adpsgd_cli.per_gpu.visible_device import VARIABLE, DeviceChoice, choose_devices
from adpsgd_node.errors import ConfigError

HIP_DEVICES = "HIP_VISIBLE_DEVICES"
ROCR_DEVICES = "ROCR_VISIBLE_DEVICES"
CONTAINER_DEVICES = "NVIDIA_VISIBLE_DEVICES"


def usable_gpus(option: str = "--per-gpu") -> list[str]:
    """Return the usable GPUs and MIG instances, as in CUDA_VISIBLE_DEVICES; report the others on stderr.

    Raises `ConfigError` when there is none. option: the option that asks for the GPUs, which that error names.
    """
    gpus = list_gpus()
    if gpus and version("torch").endswith("+cpu"):
        raise ConfigError(
            f"{option} needs a PyTorch with CUDA, but PyTorch {version('torch')} is for CPUs only: see pytorch.org"
        )
    choice = choose_devices(os.environ.get(VARIABLE), gpus) if gpus else _choose_by_torch()
    if not choice.names:
        why = "; ".join(choice.left_out) or "check the driver with `nvidia-smi`"
        raise ConfigError(f"{option} found no GPU that can be used: {why}")
    for sentence in choice.left_out:
        print(f"adpsgd-node: {sentence}", file=sys.stderr)
    return list(choice.names)


def device_environment(device: str) -> dict[str, str]:
    """Return the environment variables that make only this device visible to a process."""
    # PyTorch for AMD GPUs reads CUDA's variable only if neither of AMD's is set.
    amd = HIP_DEVICES in os.environ or ROCR_DEVICES in os.environ
    return {VARIABLE: device, **({HIP_DEVICES: device} if amd else {})}


def _choose_by_torch() -> DeviceChoice:
    """Choose the GPUs that PyTorch can use where NVML is missing: with AMD GPUs, and in some containers."""
    count, hip = _ask_torch({})
    variable = HIP_DEVICES if hip and (HIP_DEVICES in os.environ or ROCR_DEVICES in os.environ) else VARIABLE
    if variable not in os.environ:
        if count == 0 and hip:
            return DeviceChoice((), ("check the driver with `amd-smi list`",))
        if count == 0 and os.environ.get(CONTAINER_DEVICES) in ("", "none", "void"):
            return DeviceChoice(
                (), (f"{CONTAINER_DEVICES}={os.environ[CONTAINER_DEVICES]} hides all GPUs from this container",)
            )
        return DeviceChoice(tuple(map(str, range(count))))
    listed = [name.strip() for name in os.environ[variable].split(",")]
    if listed[0].startswith("MIG-"):  # CUDA may show a process only one of several MIG instances
        names = [name for name in listed if _ask_torch({variable: name})[0]]
    else:
        names = listed[:count]
    rest = ", ".join(name for name in listed if name not in names)
    if not names:
        return DeviceChoice(
            (), (f"PyTorch sees no GPU with {variable}={os.environ[variable]}: unset it, or list others",)
        )
    return DeviceChoice(
        tuple(names),
        (f"these devices of {variable} are left out, as PyTorch cannot use them: {rest}",) if rest else (),
    )


def _ask_torch(environment: Mapping[str, str]) -> tuple[int, bool]:
    """Return how many GPUs torch sees in an environment, and whether they are AMD's."""
    count = "import torch; print(torch.cuda.device_count(), int(bool(torch.version.hip)))"
    command = [sys.executable, "-P", "-c", count]  # -P: ignore modules in the working folder
    asked = subprocess.run(  # noqa: S603 - our own interpreter; a separate process, so that torch is not loaded in this one
        command, capture_output=True, text=True, check=False, env={**os.environ, **environment}
    )
    told = asked.stdout.split()[-2:]
    return (int(told[0]), told[1] == "1") if len(told) == 2 and told[0].isdecimal() else (0, False)
