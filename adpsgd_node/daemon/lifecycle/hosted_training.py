"""Host one of a script's trainings. Each is a run of its own, with its own members, model, target and files."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.hosting.trainer_host import TrainerHost
from adpsgd_node.daemon.lifecycle.monitoring import Monitoring
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.transport import Transport
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.telemetry.node_output import NodeOutput

GREET_LIMIT_S = 5.0
MAX_GREETED = 16
"""Most nodes that are called at one time. Their answers name the training's other members."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Process:
    """What all trainings of one daemon share."""

    config: NodeConfig
    """As the user gave it."""
    transport: Transport
    credentials: Credentials
    metrics: Metrics
    writer: NodeOutput
    script_name: str
    is_exposed: bool
    """Whether everyone who can connect may change the model."""
    fault: Callable[[str, BaseException], None]
    """Is called if a background task fails."""


class HostedTraining:
    """The node of one training, with what serves its trainer and reports on it."""

    def __init__(self, node: DaemonNode, process: Process, *, is_shared: bool = True) -> None:
        """Take a node whose folders are open. is_shared: False if this node makes the training alone."""
        self.node = node
        self.is_shared = is_shared
        self.host = TrainerHost(node)
        self.monitoring = Monitoring(
            node,
            process.metrics,
            process.credentials,
            process.writer,
            script=process.script_name,
            insecure=process.is_exposed,
        )
        self.wanted_at = asyncio.get_running_loop().time()
        """When the script or a peer last asked for this training."""
        self._config = process.config

    @property
    def number(self) -> int:
        return self.node.number

    @property
    def tasks(self) -> Tasks:
        return self.node.tasks

    def start(self) -> None:
        """Begin to look for the training's members, and start its background tasks."""
        node, tasks, detector = self.node, self.tasks, self.monitoring.hang_detector
        node.session.membership.start()
        if self.is_shared:
            tasks.start("port", node.watch_port(self._config))
        tasks.start("checkpoints", node.checkpointing.run())
        tasks.start("processors", node.limiter.watch())
        tasks.start("late script", self.host.kept_result.watch(lambda: detector.stalled))
        self.monitoring.start(tasks)

    async def greet(self, addresses: Iterable[Address]) -> None:
        """Call the nodes at these addresses that are no members of this training yet, so that they become members."""
        membership = self.node.session.membership
        known = {member.address for member in membership.swim.live()}
        missing = [address for address in dict.fromkeys(addresses) if address not in known]
        if self.is_shared and missing:
            await asyncio.wait([membership.greet(address) for address in missing[:MAX_GREETED]], timeout=GREET_LIMIT_S)

    async def leave(self, *, exchanges_s: float, grace_s: float, limit_s: float) -> None:
        """Complete open exchanges for up to `exchanges_s`, and leave the training; see `DaemonNode.leave`."""
        node = self.node
        node.session.gossip.close()
        if not await node.session.engine.drain(exchanges_s):
            EventLog("app").info(
                "no action needed: this node ends while it averages its model with another node; the model of the "
                "other node may change slightly, and can still be used",
                interrupted_exchanges=node.session.engine.unreconciled,
            )
        await node.leave(grace_s, limit_s)
        node.session.membership.close()

    async def close(self, limit_s: float) -> None:
        """End the tasks of a training that this node has left, and release its folders."""
        self.node.session.close()
        await self.tasks.cancel(limit_s)
        self.node.checkpointing.close()
