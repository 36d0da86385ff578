"""`up --per-gpu`: a node for each device that the driver and the environment show; the scripts need none."""

from __future__ import annotations

import contextlib
import signal
import socket
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.fake_driver import build_nvml
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended


def two_free_ports() -> int:
    """Return the first of two ports in a row that nobody listens on."""
    for port in range(21_000, 29_000, 7):
        with contextlib.suppress(OSError), contextlib.ExitStack() as taken:  # one of them is taken
            for number in range(2):
                taken.enter_context(socket.create_server(("127.0.0.1", port + number)))
            return port
    raise AssertionError("no port is free")


def environment_of(pid: int) -> dict[str, str]:
    entries = Path(f"/proc/{pid}/environ").read_bytes().decode().split("\0")
    return dict(entry.split("=", 1) for entry in entries if entry)


# The command line as on a machine whose PyTorch has CUDA; the nodes that it starts are what they are.
PROGRAM = """
import importlib.metadata, os, runpy
os.cpu_count = lambda: 64  # of the machine, not of the job
del os.environ["OMP_NUM_THREADS"]
importlib.metadata.version = lambda name: "2.13.0"
runpy.run_module("adpsgd_cli", run_name="__main__")
"""


def start_on(nodes: Nodes, gpus: str, port: int, *more: str, **environment: str) -> NodeProcess:
    """Start a node for each of the GPUs that the driver is to show."""
    library = build_nvml(nodes.folder)
    variables = {"LD_LIBRARY_PATH": str(library.parent), "FAKE_GPUS": gpus, **environment}
    options = ["--per-gpu", f"--listen=127.0.0.1:{port}", "--samples=100000000", *more]
    return nodes.start("host", *options, environment=variables, program=["-c", PROGRAM])


@pytest.mark.slow
async def test_each_gpu_and_instance_has_a_node_and_one_signal_stops_them(nodes: Nodes) -> None:
    port = two_free_ports()
    given = {"CUDA_VISIBLE_DEVICES": "1,0,7,2", "SLURM_CPUS_PER_TASK": "2"}
    both = start_on(nodes, "GPU-a GPU-b/MIG-1 GPU-c", port, **given)
    group = [NodeProcess(f"host-gpu{number}", both.run, both.folder, both.runtime, both.process) for number in range(2)]
    for node in group:
        status = await node.wait_for(
            lambda s: sum(entry.member.phase is Phase.TRAINING for entry in s.members) == 2, "both training"
        )
        environment = environment_of(status.trainer_pid)
        assert environment["CUDA_VISIBLE_DEVICES"] == ("MIG-1", "GPU-a")[group.index(node)]
        assert environment["OMP_NUM_THREADS"] == "1"
        assert status.self_member.address == f"127.0.0.1:{port + group.index(node)}"
    both.signal(signal.SIGTERM)
    assert await both.ended() == UNFINISHED_EXIT_CODE, both.text()
    assert both.text().count("this node has stopped cleanly") == 2
    assert "correct CUDA_VISIBLE_DEVICES (ignored: 7, 2)" in both.text()
    assert sorted(path.name for path in (both.folder / "out").glob("[!.]*")) == ["host-gpu0", "host-gpu1"]

    # A machine with another name takes both folders, which its nodes inherit from the process that has chosen them.
    renamed = start_on(nodes, "GPU-a GPU-b", port, "--name=", f"--output={both.folder / 'out'}")
    for number in range(2):
        await NodeProcess(f"host-gpu{number}", both.run, renamed.folder, both.runtime, renamed.process).training()
    assert "takes the place of the stopped node host" in renamed.text()


@pytest.mark.slow
async def test_without_a_device_nothing_starts(nodes: Nodes) -> None:
    node = nodes.start("host", "--per-gpu", "--listen=127.0.0.1:7400", environment={"CUDA_VISIBLE_DEVICES": ""})
    assert await node.ended() == 2
    assert "--per-gpu found no GPU that can be used" in node.last_error()


async def test_a_list_that_hides_all_gpus_is_named(nodes: Nodes) -> None:
    node = start_on(nodes, "GPU-a GPU-b", 7400, CUDA_VISIBLE_DEVICES="NoDevFiles")
    assert await node.ended() == 2
    assert "CUDA_VISIBLE_DEVICES=NoDevFiles hides all GPUs" in node.last_error()
