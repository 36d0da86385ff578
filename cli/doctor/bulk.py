"""Check the port for bulk connections, in both directions. If it is closed, exchanges work, but are slower."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.doctor.port import ConnectionListener
from adpsgd_cli.doctor.reachability import CONNECTION_WAIT_S, ask_to_connect
from adpsgd_cli.doctor.seed import SeedNode
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import Address
from adpsgd_node.net.bind import why_not_bound
from adpsgd_node.net.bulk.tcp import use_bbr
from adpsgd_node.net.grpc_transport import GrpcTransport, bulk_port
from adpsgd_node.settings.address import split_address

SLOWER = "nodes can train all the same, but exchanges of larger models take longer"
ALLOWED = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")
MODULES = Path("/lib/modules", os.uname().release)


def bulk_address(listen: Address) -> Address | None:
    """Return where a node with this `--listen` accepts bulk connections; None: at any free port."""
    port = bulk_port(split_address(listen)[1])
    return Address(f"{listen.rpartition(':')[0]}:{port}") if port else None


def check_bulk_port(listen: Address) -> Iterator[CheckResult]:
    """Yield a warning if the port for bulk connections is taken."""
    if (address := bulk_address(listen)) is None:
        return
    host, port = split_address(address)
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        yield CheckResult(
            f"port {port}",
            Severity.WARNING,
            f"{why_not_bound(host, port, error)}, so this node would take another port for exchanges of larger models, "
            "which a firewall may block",
            f"end the program that uses port {port}, or start this node with another port in --listen, such as "
            f"{split_address(listen)[1] + 1}: it then uses {port + 1} instead of {port}",
        )


def check_way_out(seed: SeedNode, transport: GrpcTransport, *, others: bool = False) -> Iterator[CheckResult]:
    """Yield a warning if no bulk connection to a seed could be opened. `measure` has tried that.

    others: whether there are seeds that will not be tested if this one fails.
    """
    if (failure := transport.bulk_failure(seed.address)) is None:
        return
    port, error = failure
    name = seed.offer.source.name
    yield CheckResult(
        f"port {port}",
        Severity.WARNING,
        f"this node cannot connect to port {port} of {name} ({error}); {SLOWER}",
        f"let other nodes connect to TCP port {port} of {name}: open it in the firewall of {name}, forward it in the "
        f"router, and publish it if {name} runs in a container"
        + (". Then run doctor again, to test the other nodes" if others else ""),
    )


async def check_way_in(
    seed: SeedNode, config: NodeConfig, transport: GrpcTransport, listener: ConnectionListener, port: int
) -> CheckResult:
    """Ask a seed, which reaches this node's gRPC port, to connect to the one for bulk connections, too."""
    check, name = f"port {port}", seed.offer.source.name
    try:
        answer = await ask_to_connect(seed, config, transport, port)
    except (TransportError, WireError) as error:
        return CheckResult(check, Severity.UNKNOWN, f"{name} was asked to connect to it, but did not answer: {error}")
    if answer.refusal is not None:
        return CheckResult(check, Severity.UNKNOWN, f"{name} did not test this port, because {answer.refusal.detail}")
    if await listener.wait_for_connection(CONNECTION_WAIT_S):
        fact = f"{name} can connect to port {port} of this machine, over which nodes send larger models"
        return CheckResult(check, Severity.FINE, fact)
    return CheckResult(
        check,
        Severity.WARNING,
        f"{name} cannot connect to port {port} of this machine; {SLOWER}",
        f"let other nodes connect to TCP port {port} of this machine: open it in the firewall, forward it in the "
        "router, and publish it if the node runs in a container",
    )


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
