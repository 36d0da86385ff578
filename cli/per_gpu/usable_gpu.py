"""Find the GPUs that can get a node each, and report why others cannot be used.

NVIDIA's driver is asked which GPUs this process may use, and into which MIG (Multi-Instance GPU) instances they are
split. Like `nvidia-smi` and torch, this file uses the driver's management library, NVML: unlike CUDA, it shows all MIG
instances. Where NVML is missing, torch is asked instead.

CUDA_VISIBLE_DEVICES then selects among the devices, by the rules of CUDA. Its entries are indices or UUIDs, which may
be abbreviated, and the list ends at the first invalid entry (CUDA C++ Programming Guide, "CUDA Environment Variables").
A repeated entry hides all GPUs (see `torch.cuda.device_count`).

Of several MIG instances, a process sees only a few or one, depending on the driver (MIG User Guide, "CUDA Device
Enumeration"). Here each instance gets its own process, so all are used.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version

from adpsgd_node.errors import ConfigError

HIP_DEVICES = "HIP_VISIBLE_DEVICES"
ROCR_DEVICES = "ROCR_VISIBLE_DEVICES"
CONTAINER_DEVICES = "NVIDIA_VISIBLE_DEVICES"

VARIABLE = "CUDA_VISIBLE_DEVICES"

_Place = tuple[int, str]
"""The number of a GPU, and the UUID of one of its MIG instances; an empty UUID means the whole GPU."""


@dataclass(frozen=True, slots=True)
class Gpu:
    """One GPU as the driver shows it."""

    uuid: str
    """GPU-..., as `nvidia-smi -L` prints it."""
    split: bool = False
    """Whether it is in MIG mode, in which only its instances can compute."""
    instances: tuple[str, ...] = ()
    """The UUIDs of its compute instances: MIG-..."""
    fault: str = ""
    """Why the driver cannot use it; empty if it can."""


def list_gpus() -> list[Gpu]:
    """Return the GPUs in the order of their PCI addresses, without those of other jobs; empty without a driver."""
    import pynvml  # takes 10 ms, and few nodes need it

    try:
        pynvml.nvmlInit()
        count = pynvml.nvmlDeviceGetCount()
    except pynvml.NVMLError:  # not an NVIDIA machine, or a container without the driver's tools
        return []
    gpus = []
    for number in range(count):
        try:
            gpus.append(_describe(pynvml.nvmlDeviceGetHandleByIndex(number)))
        except pynvml.NVMLError as error:
            if error.value != pynvml.NVML_ERROR_NO_PERMISSION:  # no permission: the GPU belongs to another job
                gpus.append(Gpu("", fault=str(error)))
    pynvml.nvmlShutdown()
    return gpus


def _describe(device: object) -> Gpu:
    """Return a GPU's UUID, and its MIG instances if it is in MIG mode. Raises `pynvml.NVMLError`."""
    import pynvml

    uuid = pynvml.nvmlDeviceGetUUID(device)
    try:
        mode, _ = pynvml.nvmlDeviceGetMigMode(device)
    except pynvml.NVMLError:  # a GPU or a driver without MIG
        return Gpu(uuid)
    if mode != pynvml.NVML_DEVICE_MIG_ENABLE:
        return Gpu(uuid)
    instances = []
    for slot in range(pynvml.nvmlDeviceGetMaxMigDeviceCount(device)):
        with contextlib.suppress(pynvml.NVMLError):  # an empty slot, or an instance of another job
            instances.append(pynvml.nvmlDeviceGetUUID(pynvml.nvmlDeviceGetMigDeviceHandleByIndex(device, slot)))
    return Gpu(uuid, split=True, instances=tuple(instances))


@dataclass(frozen=True, slots=True)
class DeviceChoice:
    """The devices to use, and why others are not used."""

    names: tuple[str, ...]
    """Each as the CUDA_VISIBLE_DEVICES of a process that sees only this device."""
    left_out: tuple[str, ...] = ()
    """Sentences on devices that are not used: which, why, and what to do."""


def choose_devices(listed: str | None, gpus: Sequence[Gpu]) -> DeviceChoice:
    """Choose among the GPUs of this machine.

    listed: the value of CUDA_VISIBLE_DEVICES; None if it is not set, so that all GPUs are used.
    """
    entries = [str(number) for number in range(len(gpus))] if listed is None else [e.strip() for e in listed.split(",")]
    found: list[_Place] = []
    left_out: list[str] = []
    for position, entry in enumerate(entries):
        # Like torch, end a list of indices at the first UUID, and a list of UUIDs at the first index.
        place = _find(entry, gpus) if entry.isdecimal() == entries[0].isdecimal() else None
        if place is None:
            left_out += _explain_ignored(entries, position, len(gpus))
            break
        if place in found:
            return DeviceChoice((), (f"{VARIABLE} lists {entry} twice, so CUDA shows no GPU at all: list it once",))
        found.append(place)
    # If some GPUs are in MIG mode, drivers number the devices differently; a UUID is always the same.
    by_uuid = any(gpu.split for gpu in gpus)
    names: list[str] = []
    for entry, (number, instance) in zip(entries, found, strict=False):
        gpu = gpus[number]
        if instance:
            names.append(instance)
        elif gpu.split and gpu.instances:
            names += gpu.instances
        elif gpu.split or gpu.fault:
            left_out.append(_unusable(number, gpu))
        else:
            names.append(gpu.uuid if by_uuid else entry)
    return DeviceChoice(tuple(dict.fromkeys(names)), tuple(left_out))


def _find(entry: str, gpus: Sequence[Gpu]) -> _Place | None:
    """Return the device that an entry names; None if no device here matches, or several do."""
    if entry.isascii() and entry.isdecimal():
        return (int(entry), "") if int(entry) < len(gpus) else None
    if not entry.startswith(("GPU-", "MIG-")):
        return None
    places = [(number, "") for number, gpu in enumerate(gpus) if gpu.uuid.startswith(entry)]
    places += [(n, instance) for n, gpu in enumerate(gpus) for instance in gpu.instances if instance.startswith(entry)]
    return places[0] if len(places) == 1 else None


def _explain_ignored(entries: Sequence[str], first: int, gpu_count: int) -> list[str]:
    """Return a sentence on the entries that CUDA ignores. first: index of the first invalid one."""
    if first == 0:
        return [f"{VARIABLE}={','.join(entries)} hides all GPUs from CUDA: unset it, or list the GPUs to use"]
    rest = ", ".join(entries[first:])
    return [
        f"{entries[first]!r} in {VARIABLE} does not name one of this machine's {gpu_count} GPUs, so CUDA ignores "
        f"{entries[first]!r} and all entries after {entries[first]!r}: correct {VARIABLE} (ignored: {rest})"
    ]


def _unusable(number: int, gpu: Gpu) -> str:
    if gpu.fault:
        return f"GPU {number} is not used: the driver reports {gpu.fault!r}"
    return (
        f"GPU {number} ({gpu.uuid}) is in MIG mode without a compute instance, so nothing can run on it: create one "
        f"(`nvidia-smi mig -i {number} -cgi PROFILE -C`), or turn MIG mode off (`nvidia-smi -i {number} -mig 0`)"
    )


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
