"""Run a demo from the start of its nodes to the result."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from pathlib import Path

from adpsgd_cli.demo.cancel_on_signal import cancel_on_signal
from adpsgd_cli.demo.cluster import Cluster, NodeProcess, wait_for_an_end
from adpsgd_cli.demo.history import ProgressHistory, poll
from adpsgd_cli.demo.plan import DemoPlan
from adpsgd_cli.demo.plot import draw
from adpsgd_cli.demo.verdict import format_result, summarize
from adpsgd_cli.demo.view import View
from adpsgd_node.errors import AdpsgdError

POLL_INTERVAL_S = 0.5
KILL_AT_FRACTION = 0.5
PLOT_FILE = "plot.png"


@dataclass(slots=True)
class _Progress:
    """What has happened so far."""

    history: ProgressHistory
    started_s: float
    killed_at_s: float | None = None

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self.started_s


async def run_demo(plan: DemoPlan, *, as_json: bool) -> int:
    """Start the nodes, show their progress, compare their final models, and print the result. Returns the exit code.

    Raises `AdpsgdError` when a node fails, time runs out, or the models differ. SIGINT and SIGTERM also stop the nodes.
    """
    return await cancel_on_signal(_conduct(plan, as_json=as_json))


async def _conduct(plan: DemoPlan, *, as_json: bool) -> None:
    """Run the nodes, compare their final models, and print the result. Raises `AdpsgdError` if they differ."""
    progress = _Progress(ProgressHistory(), time.monotonic())
    cluster = Cluster(plan)
    with View(on_stderr=as_json) as view:
        view.say(f"starting {plan.nodes} nodes that train {plan.task}; their logs are in {plan.output}")
        try:
            await cluster.start()
            await _watch(plan, cluster, progress, view)
        finally:
            await cluster.stop()
    wall_s = progress.elapsed_s
    _check_models(cluster, plan.output)
    result = summarize(plan, cluster, progress.history, wall_s)
    plot = plan.output.absolute() / PLOT_FILE
    draw(progress.history.points, plan.victim, progress.killed_at_s, plot)
    result["plot"] = str(plot)
    print(json.dumps(result) if as_json else format_result(result), flush=True)
    distance = result["consensus_distance"]
    if not (isinstance(distance, float) and distance <= plan.tolerance):  # a NaN is not
        raise AdpsgdError(
            f"the demo has failed: the nodes' final models still differ by {distance}, more than the allowed "
            f"{plan.tolerance:g}. Run the demo again, with fewer --nodes if this machine is busy. The logs of all "
            f"nodes are in {plan.output}"
        )


async def _watch(plan: DemoPlan, cluster: Cluster, progress: _Progress, view: View) -> None:
    """Poll until every node has ended; kill one half-way if so planned."""
    while True:
        running = [node for node in cluster.nodes.values() if node.returncode is None]
        await poll(cluster, progress.history, progress.elapsed_s)
        view.update(cluster, progress.history, progress.elapsed_s)
        _check_exits(cluster, plan.output)
        if plan.victim is not None and progress.killed_at_s is None:
            _kill_half_way(plan.victim, cluster, progress, view)
        if not running:
            return
        if progress.elapsed_s > plan.timeout_s:
            names = ", ".join(node.name for node in running)
            raise _error_with_log(
                f"{names} had not finished after {plan.timeout_s:g} s: run the demo again with a larger --timeout or "
                "fewer --epochs",
                running[0],
                plan.output,
            )
        await wait_for_an_end(running, POLL_INTERVAL_S)


def _kill_half_way(victim: str, cluster: Cluster, progress: _Progress, view: View) -> None:
    """Kill the victim if the run has reached half of its target."""
    status = progress.history.latest.get(victim)
    if cluster.nodes[victim].returncode is not None:
        raise AdpsgdError(
            f"{victim} finished before it could be killed half-way: run the demo again with more --epochs"
        )
    if status is None or progress.history.fraction < KILL_AT_FRACTION:
        return
    cluster.kill(victim, status.trainer_pid)
    progress.killed_at_s = progress.elapsed_s
    view.say(f"[{progress.elapsed_s:5.1f} s] killed {victim} at {progress.history.fraction:.0%}; the others go on")


def _check_exits(cluster: Cluster, output: Path) -> None:
    """Raise `AdpsgdError` with the end of its log if a node has failed."""
    for node in cluster.nodes.values():
        if node.returncode not in (None, 0) and not node.killed:
            raise _error_with_log(node.failure, node, output)


def _check_models(cluster: Cluster, output: Path) -> None:
    for node in cluster.survivors:
        if not node.model.is_file():
            raise _error_with_log(
                f"{node.name} ended without writing {node.model}: correct the error that its log names, and run the "
                "demo again",
                node,
                output,
            )


def _error_with_log(problem: str, node: NodeProcess, output: Path) -> AdpsgdError:
    """Return an error with the problem, the last lines of the node's log, and the folder of all logs."""
    return AdpsgdError(f"{problem}\n{node.log_tail()}\nthe logs of all nodes are in {output}")
