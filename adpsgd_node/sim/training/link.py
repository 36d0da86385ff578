"""Simulate the links between nodes: their latency and bandwidth, and the transfers over them in virtual time.

Each node has an uplink and a downlink. Each carries one transfer at a time, in order of arrival (FIFO). Bytes reach the
target's downlink one latency after they leave the uplink, and continue at once if it is free. So a link is never idle
while a transfer waits for it. If n transfers start together, the last one ends when it would if they shared the link
fairly; the others end earlier.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from adpsgd_node.errors import ConfigError
from adpsgd_node.sim.clock import Clock
from adpsgd_node.sim.training.scenario import NetworkName, TrainingScenario

PRESETS: dict[NetworkName, tuple[float, float]] = {
    NetworkName.RACK: (0.05, 25_000.0),
    NetworkName.ZONE: (0.25, 10_000.0),
    NetworkName.REGION: (1.0, 5_000.0),
    NetworkName.INTERNET: (40.0, 100.0),
}
"""One-way latency in ms, and bandwidth in Mbit/s."""

BYTES_PER_MBIT = 1e6 / 8
MAX_FILE_BYTES = 512 << 20
KEYS = ("latency_ms", "bandwidth_mbps")
_FORM = f"a JSON object with {', '.join(KEYS)}, or both"


@dataclass(frozen=True, slots=True)
class LinkTable:
    """Latency and bandwidth between all nodes.

    A transfer from node i to node j runs at the lowest rate of i's uplink, the path between them, and j's downlink.
    """

    latency_s: float
    """One-way latency in seconds, used if there is no `latency_matrix_s`."""
    rate: npt.NDArray[np.float64]
    """Bytes per second of each node's link, the same up and down, [nodes]."""
    latency_matrix_s: npt.NDArray[np.float64] | None = None
    """One-way latency in seconds from each node (row) to each node (column), [nodes, nodes]."""
    rate_matrix: npt.NDArray[np.float64] | None = None
    """Bytes per second of the path from each node (row) to each node (column), [nodes, nodes]; infinite where only the
    nodes' own links limit the rate."""

    def latency_of(self, source: int, target: int) -> float:
        """Return the one-way latency in seconds."""
        if source == target:
            return 0.0
        return self.latency_s if self.latency_matrix_s is None else float(self.latency_matrix_s[source, target])

    def rate_up(self, source: int, target: int) -> float:
        """Return the bytes per second at which `source` sends to `target` while its uplink is free."""
        rate = float(self.rate[source])
        return rate if self.rate_matrix is None else min(rate, float(self.rate_matrix[source, target]))


def link_table(scenario: TrainingScenario) -> LinkTable:
    """Return the links of a scenario. Raises `ConfigError` if the file with the link matrices cannot be used."""
    config = scenario.network
    latency_ms, bandwidth_mbps = PRESETS[config.network]
    if config.latency_ms is not None:
        latency_ms = config.latency_ms
    if config.bandwidth_mbps is not None:
        bandwidth_mbps = config.bandwidth_mbps
    rate = np.full(scenario.nodes, bandwidth_mbps * BYTES_PER_MBIT)
    for node, factor in scenario.link_slowdowns.items():
        rate[node] /= factor
    if config.links is None:
        return LinkTable(latency_ms / 1e3, rate)
    latency_matrix_ms, bandwidth_matrix_mbps = read_links(config.links, scenario.nodes)
    return LinkTable(
        latency_ms / 1e3,
        rate,
        np.where(np.isnan(latency_matrix_ms), latency_ms, latency_matrix_ms) / 1e3,
        np.where(np.isnan(bandwidth_matrix_mbps), math.inf, bandwidth_matrix_mbps) * BYTES_PER_MBIT,
    )


def read_links(path: Path, nodes: int) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Read the matrices of latency in ms and bandwidth in Mbit/s; entries that the file leaves out are NaN.

    Raises `ConfigError` with the file, the entry and what was expected.
    """
    try:
        if path.stat().st_size > MAX_FILE_BYTES:
            raise ConfigError(f"--links {path}: the file is larger than {MAX_FILE_BYTES} bytes: is it the right one?")
        content = json.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise ConfigError(f"--links: cannot read {path}: {error.strerror}") from None
    except ValueError:
        raise ConfigError(f"--links {path}: the file is not valid: expected {_FORM}") from None
    if not isinstance(content, dict) or not content or not set(content) <= set(KEYS):
        raise ConfigError(f"--links {path}: expected {_FORM}, and no other keys")
    latency = _matrix(path, KEYS[0], content.get(KEYS[0]), nodes, 0.0)
    return latency, _matrix(path, KEYS[1], content.get(KEYS[1]), nodes, math.ulp(0.0))


def _matrix(path: Path, key: str, rows: Any, nodes: int, least: float) -> npt.NDArray[np.float64]:
    """Check one matrix of the file, and return it with NaN for null; all NaN if the file does not have it (None).

    least: smallest allowed value.
    """
    if rows is None:
        return np.full((nodes, nodes), math.nan)
    shape = f"{nodes} lists of {nodes} numbers, one list per node"
    if not isinstance(rows, list) or len(rows) != nodes:
        raise ConfigError(f"--links {path}: {key} does not fit {nodes} nodes: expected {shape}")
    for source, row in enumerate(rows):
        if not isinstance(row, list) or len(row) != nodes:
            raise ConfigError(f"--links {path}: row {source} of {key} does not fit {nodes} nodes: expected {shape}")
        for target, value in enumerate(row):
            number = isinstance(value, int | float) and not isinstance(value, bool)
            if value is not None and not (number and least <= value < math.inf):
                wanted = "a number above 0" if least else "0 or more"
                raise ConfigError(f"--links {path}: {key}[{source}][{target}] is {value!r}: expected {wanted}, or null")
    return np.array([[math.nan if value is None else value for value in row] for row in rows], dtype=np.float64)


class Transfer(NamedTuple):
    """Bytes that one node sends to another."""

    source: int
    target: int
    payload_bytes: float
    earliest_s: float
    """Earliest time at which the first byte can leave."""
    on_start: Callable[[float], None]
    """Called when the transfer starts, with the time at which its last byte will arrive."""


class Transfers:
    """The transfers of all nodes."""

    def __init__(self, clock: Clock, table: LinkTable) -> None:
        nodes = len(table.rate)
        self._clock = clock
        self._table = table
        self._rate: list[float] = table.rate.tolist()
        self._up_free = [0.0] * nodes  # when each uplink has sent all that was started
        self._down_free = [0.0] * nodes
        self._queues: list[deque[Transfer]] = [deque() for _ in range(nodes)]

    def send(self, transfer: Transfer) -> None:
        """Start a transfer when the uplink is free; a transfer from a node to itself takes no time."""
        source = transfer.source
        queue = self._queues[source]
        if source == transfer.target:
            transfer.on_start(max(transfer.earliest_s, self._clock.now))
        elif queue or self._up_free[source] > max(transfer.earliest_s, self._clock.now):
            if not queue:
                self._clock.at(self._up_free[source], self._next, source)
            queue.append(transfer)
        else:
            self._carry(transfer)

    def _next(self, source: int) -> None:
        """Start the oldest transfer that waits for the uplink of `source`."""
        queue = self._queues[source]
        self._carry(queue.popleft())
        if queue:
            self._clock.at(self._up_free[source], self._next, source)

    def _carry(self, transfer: Transfer) -> None:
        """Start a transfer, as its uplink is free: compute when both links are done with it."""
        source, target, payload_bytes, earliest_s, on_its_way = transfer
        start_s = max(earliest_s, self._clock.now)
        sent_s = start_s + payload_bytes / self._table.rate_up(source, target)
        self._up_free[source] = sent_s
        latency_s = self._table.latency_of(source, target)
        taken_s = max(start_s + latency_s, self._down_free[target]) + payload_bytes / self._rate[target]
        self._down_free[target] = taken_s
        on_its_way(max(sent_s + latency_s, taken_s))
