"""Run a comparison: start one group of nodes after another, each with one algorithm and condition."""

from __future__ import annotations

import json
import time

from adpsgd_cli.compare.plan import Case, ComparePlan
from adpsgd_cli.compare.report import Report
from adpsgd_cli.compare.row import Row, measure_run, read_history
from adpsgd_cli.demo.cancel_on_signal import cancel_on_signal
from adpsgd_cli.demo.cluster import Cluster, wait_for_an_end
from adpsgd_cli.demo.history import ProgressHistory, poll
from adpsgd_cli.demo.view import View
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.tasks.history import HISTORY_FILE

POLL_INTERVAL_S = 1.0


async def compare(plan: ComparePlan, *, as_json: bool) -> int:
    """Run every case, write the report, and print it; return the exit code.

    Raises `AdpsgdError` when a node fails. SIGINT and SIGTERM also stop the nodes; the rows of finished runs are kept.
    """
    return await cancel_on_signal(_compare(plan, as_json=as_json))


async def _compare(plan: ComparePlan, *, as_json: bool) -> None:
    report, cases = Report(plan), list(plan.cases())
    with View(on_stderr=as_json) as view:
        for number, case in enumerate(cases, 1):
            view.say(f"run {number} of {len(cases)}: {case}")
            row = await _run(plan, case, report, view)
            report.add(row)  # after each run, so that an interrupted comparison keeps its rows
            view.say(report.format_row(row))
    print(json.dumps(report.result()) if as_json else report.markdown(), flush=True)


async def _run(plan: ComparePlan, case: Case, report: Report, view: View) -> Row:
    """Run the nodes of one case, and return its row."""
    cluster, history, began_s = Cluster(plan.demo(case)), ProgressHistory(), time.monotonic()
    try:
        await cluster.start()
        complete = await _watch(plan, cluster, history, began_s, view)
    finally:
        await cluster.stop()
    nodes = list(cluster.nodes.values())
    report.keep(case, read_history(nodes[0].folder / HISTORY_FILE))
    return measure_run(plan, case, nodes, complete=complete)


async def _watch(plan: ComparePlan, cluster: Cluster, history: ProgressHistory, began_s: float, view: View) -> bool:
    """Wait until every node has ended. Returns False if the time limit comes first."""
    while True:
        elapsed_s = time.monotonic() - began_s
        await poll(cluster, history, elapsed_s)
        view.update(cluster, history, elapsed_s)
        _check_exits(cluster)
        running = [node for node in cluster.nodes.values() if node.returncode is None]
        if not running:
            return True
        if elapsed_s > plan.time_limit_s:
            return False
        await wait_for_an_end(running, POLL_INTERVAL_S)


def _check_exits(cluster: Cluster) -> None:
    """Raise `AdpsgdError` with the end of its log if a node has failed."""
    for node in cluster.nodes.values():
        if node.returncode not in (None, 0):
            raise AdpsgdError(f"{node.failure}\n{node.log_tail()}")
