"""Emulate hosts behind slow links on this machine: each has a network namespace, and a router in user space joins them.

A link delays packets, sends them one after the other at its rate, and drops those that would wait too long, as the
router at home does. Not every kernel can do that by itself (`tc netem`). Needs root, the command ip, and /dev/net/tun.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import os
import random
import select
import struct
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

__all__ = ["SlowLinks"]

SUBNET = "10.214.0"
FIRST = 10
"""Last part of the first host's address."""
PACKET_BYTES = 9000
"""Larger packets than on the Internet cost the router less processor time."""
QUEUE_S = 0.25
"""A packet that would wait longer for a link is dropped."""
QUEUE_PACKETS = 40
"""A very slow link still queues so many packets. TCP keeps several under way on each connection, however slow it is."""
CONGESTION_CONTROL = "cubic"
"""The default of Linux."""
ROUTER_NICENESS = -10
"""A router that waits for a processor would delay packets too long."""
COMMAND_LIMIT_S = 20.0

TUNSETIFF = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000


class SlowLinks:
    """Hosts, each with its own link to the others; a context manager."""

    def __init__(
        self,
        hosts: int,
        *,
        mbps: float,
        round_trip_s: float,
        loss: float = 0.0,
        packet_bytes: int = PACKET_BYTES,
        congestion_control: str | None = CONGESTION_CONTROL,
    ) -> None:
        """mbps: rate of each host's link, in either direction. loss: fraction of the packets lost at random.

        congestion_control: None: that of this machine, whose kernel may allow namespaces no other.
        """
        self.sent_bytes = [0] * hosts
        """Bytes of packets that each host has sent so far, with those that were lost."""
        self._bytes_per_s = mbps * 1e6 / 8
        self._delay_s = round_trip_s / 2
        self._loss = loss
        self._congestion_control = congestion_control
        self._packet_bytes = packet_bytes
        self._names = [f"adpsgd-{os.getpid()}-{host}" for host in range(hosts)]
        self._devices: list[int] = []
        self._stop = threading.Event()
        self._router = threading.Thread(target=self._route, name="router")

    def __enter__(self) -> SlowLinks:
        try:
            for host, name in enumerate(self._names):
                self._make_host(name, self.address(host))
        except BaseException:
            self._remove()
            raise
        self._router.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stop.set()
        self._router.join()
        self._remove()

    def address(self, host: int) -> str:
        return f"{SUBNET}.{FIRST + host}"

    def command(self, host: int, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` on the host, as the same process."""
        return ["ip", "netns", "exec", self._names[host], *command]

    def _make_host(self, name: str, address: str) -> None:
        """Create a namespace whose only way out is a TUN device, which the router reads and writes."""
        _ip("netns", "add", name)
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self._devices.append(device)
        made = fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"adpsgd%d", IFF_TUN | IFF_NO_PI))
        interface = made[:16].rstrip(b"\0").decode()
        _ip("link", "set", interface, "netns", name)
        _ip("-n", name, "address", "add", f"{address}/24", "dev", interface)
        _ip("-n", name, "link", "set", interface, "mtu", str(self._packet_bytes), "up")
        _ip("-n", name, "link", "set", "lo", "up")
        if self._congestion_control:
            _ip("netns", "exec", name, "sysctl", "-qw", f"net.ipv4.tcp_congestion_control={self._congestion_control}")

    def _remove(self) -> None:
        for device in self._devices:
            os.close(device)
        for name in self._names:
            if Path("/run/netns", name).exists():
                _ip("netns", "delete", name)

    def _route(self) -> None:
        """Pass packets from each host's link to the receiver's until told to stop."""
        with contextlib.suppress(PermissionError):  # the links are then less punctual
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), ROUTER_NICENESS)
        sources = {device: host for host, device in enumerate(self._devices)}
        uplinks, downlinks = ([Link(self._bytes_per_s, self._packet_bytes) for _ in self._devices] for _ in range(2))
        # when a packet comes to the end of its way, or (False) to the link of its receiver
        waiting: list[tuple[float, int, bool, int, bytes]] = []
        count = 0
        while not self._stop.is_set():
            pause_s = min(0.1, max(0.0, waiting[0][0] - time.monotonic())) if waiting else 0.1
            for device in select.select(self._devices, [], [], pause_s)[0]:
                with contextlib.suppress(BlockingIOError):  # no further packet is there
                    while packet := os.read(device, self._packet_bytes):
                        source, target = sources[device], packet[19] - FIRST  # the last byte of the IPv4 address
                        if packet[0] >> 4 != 4 or not 0 <= target < len(self._devices):
                            continue  # IPv6, or a multicast
                        self.sent_bytes[source] += len(packet)
                        at = uplinks[source].passes(len(packet), time.monotonic())
                        if at is not None and random.random() >= self._loss:
                            count += 1
                            heapq.heappush(waiting, (at + self._delay_s, count, False, target, packet))
            while waiting and waiting[0][0] <= time.monotonic():
                now, _, arrived, target, packet = heapq.heappop(waiting)
                if arrived:
                    with contextlib.suppress(BlockingIOError):  # the host's queue is full
                        os.write(self._devices[target], packet)
                elif (at := downlinks[target].passes(len(packet), now)) is not None:
                    count += 1
                    heapq.heappush(waiting, (at, count, True, target, packet))


class Link:
    """One direction of a host's link."""

    def __init__(self, bytes_per_s: float, packet_bytes: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._queue_s = max(QUEUE_S, QUEUE_PACKETS * packet_bytes / bytes_per_s)
        self._free_at = 0.0

    def passes(self, count: int, now: float) -> float | None:
        """Return when a packet of `count` bytes that comes `now` has passed the link; None: it is dropped."""
        if self._free_at - now > self._queue_s:
            return None
        self._free_at = max(now, self._free_at) + count / self._bytes_per_s
        return self._free_at


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, timeout=COMMAND_LIMIT_S)
