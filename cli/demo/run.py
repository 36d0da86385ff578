"""Run a demo from the start of its nodes to the result."""

from __future__ import annotations

import json
import time

from adpsgd_cli.demo.cluster import Cluster, NodeProcess, wait_for_an_end
from adpsgd_cli.demo.history import ProgressHistory, draw, poll
from adpsgd_cli.demo.plan import DemoPlan
from adpsgd_cli.demo.verdict import format_result, summarize
from adpsgd_cli.demo.view import View
from adpsgd_node.errors import AdpsgdError, BindError

POLL_INTERVAL_S = 0.5
KILL_AT_FRACTION = 0.5
PLOT_FILE = "plot.png"
MAX_STARTS = 4
"""How often the nodes are started, if other programs take their ports first."""


class OutOfTimeError(AdpsgdError):
    """The nodes had not finished within the plan's time."""


class _PortTakenError(AdpsgdError):
    """A node could not listen at a port that was free when it was chosen."""


class ClusterRun:
    """One run of a plan's nodes, and what has happened so far."""

    def __init__(self, plan: DemoPlan, view: View) -> None:
        self._plan = plan
        self._view = view
        self._reset()

    def _reset(self) -> None:
        """Forget any earlier start, so that it counts in no result."""
        self.cluster = Cluster(self._plan)
        self.history = ProgressHistory()
        self.killed_at_s: float | None = None
        self._started_s = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

    async def run(self, poll_interval_s: float) -> None:
        """Start the nodes, and show their progress until all have ended; kill one half-way if so planned.

        Raises `AdpsgdError` when a node fails, or `OutOfTimeError`. No node runs afterwards.
        """
        for _ in range(MAX_STARTS - 1):
            try:
                return await self._run_once(poll_interval_s)
            except _PortTakenError:
                # All nodes start again: the port may be their seed's, and a late node would distort a comparison.
                self._view.say("another program has taken a node's port; starting the nodes again on other ports")
                self._reset()
        return await self._run_once(poll_interval_s)

    async def _run_once(self, poll_interval_s: float) -> None:
        """Like `run`, with one choice of ports."""
        try:
            await self.cluster.start()
            while running := await self._poll():
                if self.elapsed_s > self._plan.timeout_s:
                    problem = (
                        f"{', '.join(node.name for node in running)} had not finished after {self._plan.timeout_s:g} "
                        "s: run the demo again with a larger --timeout or fewer --epochs"
                    )
                    raise OutOfTimeError(_with_log(problem, running[0], self._plan))
                await wait_for_an_end(running, poll_interval_s)
        finally:
            await self.cluster.stop()

    async def _poll(self) -> list[NodeProcess]:
        """Record and show the state of the nodes; return those that still run."""
        await poll(self.cluster, self.history, self.elapsed_s)
        self._view.update(self.cluster, self.history, self.elapsed_s)
        for node in self.cluster.survivors:  # first, as other nodes may have failed for lack of this one
            if node.returncode == BindError.exit_code:
                raise _PortTakenError(_with_log(node.failure, node, self._plan))
        for node in self.cluster.survivors:
            if node.returncode not in (None, 0):
                raise AdpsgdError(_with_log(node.failure, node, self._plan))
        if self._plan.victim is not None and self.killed_at_s is None:
            self._kill_half_way(self._plan.victim)
        return self.cluster.running

    def _kill_half_way(self, victim: str) -> None:
        """Kill the victim if the run has reached half of its target."""
        status, fraction = self.history.latest.get(victim), self.history.fraction
        if self.cluster.nodes[victim].returncode is not None:
            raise AdpsgdError(
                f"{victim} finished before it could be killed half-way: run the demo again with more --epochs"
            )
        if status is not None and fraction >= KILL_AT_FRACTION:
            self.cluster.kill(victim, status.trainer_pid)
            self.killed_at_s = self.elapsed_s
            self._view.say(f"[{self.elapsed_s:5.1f} s] killed {victim} at {fraction:.0%}; the others go on")


async def run_demo(plan: DemoPlan, *, as_json: bool) -> None:
    """Run the nodes, compare their final models, and print the result.

    Raises `AdpsgdError` when a node fails, time runs out, or the models differ.
    """
    with View(on_stderr=as_json) as view:
        view.say(f"starting {plan.nodes} nodes that train {plan.task}; their logs are in {plan.output}")
        run = ClusterRun(plan, view)
        await run.run(POLL_INTERVAL_S)
    for node in run.cluster.survivors:
        if not node.model.is_file():
            advice = "correct the error that its log names, and run the demo again"
            raise AdpsgdError(_with_log(f"{node.name} ended without writing {node.model}: {advice}", node, plan))
    result = summarize(plan, run.cluster, run.history, run.elapsed_s)
    plot = plan.output.absolute() / PLOT_FILE
    draw(run.history.points, plan.victim, run.killed_at_s, plot)
    result["plot"] = str(plot)
    print(json.dumps(result) if as_json else format_result(result), flush=True)
    distance = result["consensus_distance"]
    if not (isinstance(distance, float) and distance <= plan.tolerance):  # a NaN is not
        raise AdpsgdError(
            f"the demo has failed: the nodes' final models still differ by {distance}, more than the allowed "
            f"{plan.tolerance:g}. Run the demo again, with fewer --nodes if this machine is busy. The logs of all "
            f"nodes are in {plan.output}"
        )


def _with_log(problem: str, node: NodeProcess, plan: DemoPlan) -> str:
    """Return the problem, the last lines of the node's log, and the folder of all logs."""
    return f"{problem}\n{node.log_tail()}\nthe logs of all nodes are in {plan.output}"
