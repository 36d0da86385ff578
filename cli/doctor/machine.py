"""Check that this machine has enough memory, shared memory, file descriptors and disk for a node.

A further check is whether the node may use the TCP congestion control `bbr`, which is faster where packets get lost.
"""

from __future__ import annotations

import contextlib
import os
import resource
import shutil
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
from rich.filesize import decimal

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_node.checkpoint.folders.run_folder import CHECKPOINTS
from adpsgd_node.core.tensor import TensorSpec
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.gain.outer_momentum import BYTES_PER_PARAMETER
from adpsgd_node.model_buffer import Layout, StagedModelBuffer
from adpsgd_node.model_buffer.base import offsets_of
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.net.bulk.connection_count import use_bbr
from adpsgd_node.net.channel import LinkConfig

SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - looked at, not written to
LEAST_SHARED_BYTES = 256 << 20
"""Containers have 64 MiB by default, which a few DataLoader workers soon fill."""
OWN_DESCRIPTORS = 128
"""Descriptors that a daemon without connections opens: for sockets, pipes, files and libraries."""
CHECKPOINT_BYTES = 12
"""Bytes per parameter in a checkpoint: its value, and two moments of Adam."""
STATE_BYTES = 8
"""Bytes per parameter of Adam's two moments, which a checkpoint copies if the model is on the CPU."""
PIECES_BYTES = 512 << 20
"""Most memory for the pieces in which checkpoints read one GPU; see `trainer/device/reader.py`, which imports torch."""
LEAST_CHECKPOINTS = 3
LEAST_FREE_BYTES = 1 << 30
"""Free space that counts as enough while the model's size is not known."""

_SHARED_MEMORY_FIX = (
    "enlarge it (docker run --shm-size=2g; in Kubernetes, an emptyDir with medium: Memory at /dev/shm), or use "
    "num_workers=0"
)

PROC = Path("/proc")
ALLOWED = PROC / "sys/net/ipv4/tcp_allowed_congestion_control"
MODULES = Path("/lib/modules", os.uname().release)


def check_memory(tensors: Sequence[TensorSpec], chunk_bytes: int) -> CheckResult:
    """Compare the memory for exchanges and checkpoints with what is free. `tensors` is empty if the model is unknown.

    Only the script knows its device and optimizer, so this gives the figures for both kinds of device, with AdamW.
    """
    free = free_memory()
    if not tensors:
        on_cpu = free // (CHECKPOINT_BYTES + STATE_BYTES)
        on_gpu = max((free - PIECES_BYTES) // CHECKPOINT_BYTES, on_cpu)  # a small model has smaller pieces
        fact = (
            f"{decimal(free)} are free, enough for a model of {on_gpu / 1e9:.2g} billion parameters on a GPU "
            f"({CHECKPOINT_BYTES} bytes for each), or {on_cpu / 1e9:.2g} billion on the CPU with AdamW"
        )
        return CheckResult("memory", Severity.FINE, fact)
    sizes = StagedModelBuffer.sizes(
        Layout.build(tensors, chunk_bytes)
    )  # the other kind of model buffer uses no more than this
    places = offsets_of(sizes | {"replacement": 0})  # that array takes memory only for a moment, after NaN
    pinned = places["end"] - places["deltas"]
    parameters = sum(spec.elements for spec in tensors)
    outer, copy = BYTES_PER_PARAMETER * parameters, STATE_BYTES * parameters
    pieces = min(PIECES_BYTES, ELEMENT_BYTES * parameters)
    fact = (
        f"averaging the run's model takes {decimal(places['end'])} of memory (with a GPU, {decimal(pinned)} of this "
        f"memory is page-locked), and checkpoints take {decimal(pieces)} more with a GPU, or {decimal(copy)} with "
        f"AdamW on the CPU; {decimal(free)} are free"
    )
    left, fix = free - places["end"], "give this machine or container more memory"
    if left < pieces:
        return CheckResult("memory", Severity.FAILED, fact, f"{fix}, or stop other programs")
    if left < pieces + outer:
        fact += f", but outer momentum takes {decimal(outer)} more on slow links or with many machines"
        return CheckResult("memory", Severity.WARNING, fact, fix)
    if left < copy + outer:
        fact += f", and outer momentum takes {decimal(outer)} more on slow links or with many machines"
        return CheckResult("memory", Severity.WARNING, fact, f"if the model is on the CPU, {fix}")
    return CheckResult("memory", Severity.FINE, fact)


def check_shared_memory() -> CheckResult:
    """Check the shared memory through which DataLoader workers pass batches. The node itself does not use it."""
    try:
        free = shutil.disk_usage(SHARED_MEMORY).free
    except OSError as error:
        return CheckResult(str(SHARED_MEMORY), Severity.WARNING, f"not available: {error.strerror}", _SHARED_MEMORY_FIX)
    if free < LEAST_SHARED_BYTES:
        fact = f"only {decimal(free)} are free; DataLoader workers pass batches through it, and crash when it is full"
        return CheckResult(str(SHARED_MEMORY), Severity.WARNING, fact, _SHARED_MEMORY_FIX)
    return CheckResult(str(SHARED_MEMORY), Severity.FINE, f"{decimal(free)} are free")


def check_descriptors() -> CheckResult:
    """Compare the limit on open files and connections with what a node opens."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = OWN_DESCRIPTORS + 2 * LinkConfig().max_channels  # to peers, and from them
    fact = f"a process may open {limit} files and connections; a node opens up to {needed} files and connections"
    if limit == resource.RLIM_INFINITY or limit >= needed:
        return CheckResult("descriptors", Severity.FINE, fact)
    outcome = Severity.FAILED if limit < OWN_DESCRIPTORS else Severity.WARNING
    return CheckResult(
        "descriptors", outcome, fact, "raise the limit: ulimit -n 4096, or LimitNOFILE=4096 in a systemd unit"
    )


def check_disk(config: NodeConfig, tensors: Sequence[TensorSpec]) -> CheckResult:
    """Compare the disk space for checkpoints with what they need. Existing ones count as free: they get replaced."""
    folder = config.checkpoint.checkpoints or config.folder / CHECKPOINTS
    there = next(path for path in (folder.absolute(), *folder.absolute().parents) if path.exists())
    free = shutil.disk_usage(there).free + sum(_checkpoint_sizes(folder))
    copies = max(LEAST_CHECKPOINTS, config.checkpoint.checkpoint_keep + 1)
    needed = copies * CHECKPOINT_BYTES * sum(spec.elements for spec in tensors) or LEAST_FREE_BYTES
    fact = f"{decimal(free)} are free for checkpoints in {folder}"
    if free >= needed:
        return CheckResult("disk", Severity.FINE, fact)
    lacking = decimal(needed - free)
    fix = f"free {lacking} on the disk of {folder}, or choose another disk with --checkpoints and --output"
    return CheckResult(
        "disk", Severity.WARNING, f"nearly full: {fact}, but the checkpoints take up to {decimal(needed)}", fix
    )


def free_memory() -> int:
    """Return the bytes that this process may still allocate, by the machine's memory and by its cgroup limits."""
    # psutil knows only the machine's memory, which a container may not use up.
    return max(0, min([int(psutil.virtual_memory().available), *_free_in_groups()]))


def _lines(file: Path) -> list[str]:
    """Return the lines of a file of /proc; none if the kernel has no such file."""
    try:
        return file.read_text().splitlines()
    except OSError:
        return []


def _free_in_groups() -> Iterator[int]:
    """Yield the bytes left under each memory limit of this process's cgroups, of version 2 and 1."""
    for line in _lines(PROC / "self/cgroup"):
        _, kind, path = line.split(":", 2)
        if kind not in ("", "memory"):
            continue
        top = Path("/sys/fs/cgroup") / kind
        limit, usage = ("memory.limit_in_bytes", "memory.usage_in_bytes") if kind else ("memory.max", "memory.current")
        group = top / path.lstrip("/")
        for place in (group, *group.parents):
            if not place.is_relative_to(top):
                break
            with contextlib.suppress(OSError, ValueError):  # no such group here; "max": no limit
                most, used = int((place / limit).read_text()), int((place / usage).read_text())
                yield most - used + _reclaimable(place / "memory.stat")


def _reclaimable(statistics: Path) -> int:
    """Return the bytes of cached files, which the kernel frees when memory is needed."""
    fields = dict(line.split() for line in statistics.read_text().splitlines())
    return int(fields.get("total_inactive_file", fields.get("inactive_file", 0)))


def _checkpoint_sizes(folder: Path) -> Iterator[int]:
    """Yield the sizes of the files in existing checkpoints."""
    for path in folder.glob("*/*"):
        with contextlib.suppress(OSError):  # it is being written, or removed
            yield path.stat().st_size


def check_bbr() -> Iterator[CheckResult]:
    """Yield how to allow the congestion control `bbr`, if this kernel has it and keeps ordinary users from it.

    See `tcp_allowed_congestion_control` in the kernel's ip-sysctl.rst.
    """
    load = ""
    try:
        with socket.socket() as probe:
            use_bbr(probe)
        return
    except FileNotFoundError:
        if not any(MODULES.glob("kernel/net/ipv4/tcp_bbr.ko*")):
            return
        load = "sudo modprobe tcp_bbr && "
    except PermissionError:
        pass  # loaded, but only root may use it
    except OSError:  # such as gVisor, which has no choice of congestion controls
        return
    try:
        allowed = ALLOWED.read_text().strip()
    except OSError:
        allowed = ""
    if not allowed:  # a container may hide the file, or show it empty
        return
    yield CheckResult(
        "bbr",
        Severity.HINT,
        "this machine does not let the node use bbr, a TCP setting that makes averaging much faster if packets get "
        "lost between distant nodes. To allow it, type on the host, outside any container: "
        f'{load}sudo sysctl net.ipv4.{ALLOWED.name}="{allowed} bbr"',
    )
