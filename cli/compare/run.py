"""Run a comparison: start one group of nodes after another, each with one algorithm and condition."""

from __future__ import annotations

import json

from adpsgd_cli.compare.plan import Case, ComparePlan
from adpsgd_cli.compare.report import Report, Row, measure_run, read_history
from adpsgd_cli.demo.run import ClusterRun, OutOfTimeError
from adpsgd_cli.demo.view import View
from adpsgd_node.tasks.history import HISTORY_FILE

POLL_INTERVAL_S = 1.0


async def compare(plan: ComparePlan, *, as_json: bool) -> None:
    """Run every case, write the report, and print it. Raises `AdpsgdError` when a node fails."""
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
    run, complete = ClusterRun(plan.demo(case), view), True
    try:
        await run.run(POLL_INTERVAL_S)
    except OutOfTimeError:
        complete = False
    nodes = list(run.cluster.nodes.values())
    report.keep(case, read_history(nodes[0].folder / HISTORY_FILE))
    return measure_run(plan, case, nodes, complete=complete)
