"""Send curves to MLflow. A training run becomes an experiment there, and each node a run in it."""

from __future__ import annotations

import re
import time

import mlflow
from mlflow.entities import Metric
from mlflow.exceptions import MlflowException

from adpsgd_node.tracking.tracker import Point, TrackedNode

IDENTITY = "adpsgd_identity"
"""Tag by which a restarted node finds its MLflow run."""


class MlflowTracker:
    """The MLflow run of one node. MLflow's own variables choose the server (`MLFLOW_TRACKING_URI`, ...)."""

    def __init__(self, node: TrackedNode) -> None:
        self._client = mlflow.MlflowClient()
        self._experiment = node.run
        experiment = self._experiment_id(node.run)
        found = self._client.search_runs([experiment], f"tags.{IDENTITY} = '{node.identity}'", max_results=1)
        if found:
            self._run = found[0].info.run_id
            self._client.update_run(self._run, status="RUNNING")
        else:
            run = self._client.create_run(experiment, run_name=node.node, tags={IDENTITY: node.identity})
            self._run = run.info.run_id

    @property
    def place(self) -> str:
        return f"curves are in experiment {self._experiment} at {mlflow.get_tracking_uri()}"

    def add(self, point: Point) -> None:
        at_ms = round(1000 * (point.time or time.time()))
        metrics = [Metric(metric_name(name), value, at_ms, point.step) for name, value in point.values.items()]
        self._client.log_batch(self._run, metrics=metrics)

    def close(self) -> None:
        self._client.set_terminated(self._run)

    def _experiment_id(self, name: str) -> str:
        """Return the id of the experiment, creating it if needed; other nodes may do so at the same time."""
        refused: MlflowException | None = None
        if (found := self._client.get_experiment_by_name(name)) is None:
            try:
                return str(self._client.create_experiment(name))
            except MlflowException as error:
                refused = error
            found = self._client.get_experiment_by_name(name)
        if found is None:
            assert refused is not None, "an experiment that was created is found"
            raise refused
        return str(found.experiment_id)


def metric_name(name: str) -> str:
    """Return a name with only what MLflow accepts: letters, digits, spaces and `_-.:`, in parts between slashes."""
    parts = re.sub(r"[^\w\-.: /]", "_", name).split("/")
    return "/".join(part for part in parts if part.strip(".")) or "_"
