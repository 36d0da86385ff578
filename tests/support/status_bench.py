"""A node in this process, with everything that shows its state."""

from __future__ import annotations

from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.identity import BootFile
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.daemon.status.exposition import Exposition
from adpsgd_node.daemon.status.hang_detector import HangDetector
from adpsgd_node.daemon.status.report import StatusReporter
from adpsgd_node.ids import RELEASE, Address
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.telemetry.metrics import Metrics
from support.memory_net.network import MemoryNetwork

__all__ = ["Bench"]


class Bench:
    """A node that has not begun to join, and what shows how it stands."""

    def __init__(self, folder: Path, credentials: Credentials) -> None:
        config = NodeConfig(name="n0", run="march", output=folder)
        self.metrics = Metrics(version="1.2.3", run=config.run, node=config.name, algorithm="ad-psgd")
        self.tasks = Tasks(lambda name, error: None)
        transport = MemoryNetwork().transport(Address("127.0.0.1:7400"))
        self.node = DaemonNode(
            config, BootFile(folder), transport.address, transport, credentials, self.metrics, self.tasks
        )
        self.pulse = HangDetector(self.node, self.metrics)
        self.report = StatusReporter(self.node, self.pulse, credentials, version=RELEASE, insecure=False, started=0.0)
        self.exposition = Exposition(self.node, self.metrics, credentials, self.report)

    def samples(self, now: float = 0.0) -> dict[str, float]:
        """Return all exported metrics, keyed by name and label values, such as `name,value`."""
        session = self.node.session
        text = self.exposition.render(now, session.membership.swim, session.engine, session.gain_meter)
        families = text_string_to_metric_families(text.decode())
        return {",".join([one.name, *one.labels.values()]): one.value for family in families for one in family.samples}

    def problems(self) -> set[str]:
        """Return the kinds of problems in the metrics; check that the status reports one, too, if there are any."""
        shown = {
            name.partition(",")[2] for name, value in self.samples().items() if "adpsgd_problem," in name and value
        }
        assert bool(shown) == bool(self.report.status(0.0).problem)
        return shown
