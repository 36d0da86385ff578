"""Judge a run of the suite by the reports of its nodes and the models that they wrote."""

from __future__ import annotations

import asyncio
import itertools
import math
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from adpsgd_cli.demo.verdict import read_result, widest_distance
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import NodeId
from chaos.cluster import Cluster
from chaos.ledger import pair_drift, read_ledgers, total_drift
from chaos.life import Life

__all__ = ["MAX_DRIFT", "Findings", "ask_reports", "hung_tasks", "judge", "reconcile", "stuck_tasks"]

MAX_DRIFT = 1e-5
"""Largest relative error of the sum of parameters."""
MAX_CONSENSUS_DISTANCE = 1e-2
"""Largest relative distance between two final models: the nodes aim at a tenth of it."""
RECONCILE_LIMIT_S = 30.0
"""Longest time from the end of the faults until all broken exchanges between live nodes are reconciled; retries are 5 s
apart."""
REPORT_LIMIT_S = 10.0
LONGEST_STEP_S = 16.0
"""Longest step of a node that has one process: longer than that process is ever stopped, and shorter than a rank of
another node is."""
POLL_S = 0.1


@dataclass(slots=True)
class Findings:
    """What was found while the run went on."""

    views: int = 0
    """Number of different lists of live members after the last fault."""
    converge_s: float | None = None
    """Seconds from the end of the last fault until all nodes agreed on who is alive; None: not in time."""
    hung: set[str] = field(default_factory=set)
    unreconciled_live: list[str] = field(default_factory=list)
    consensus: float = 0.0
    """Mean relative distance between the models after the last fault, while training."""


async def reconcile(cluster: Cluster) -> list[str]:
    """Wait until all exchanges between live nodes are reconciled; return those that are not in time."""
    deadline = time.monotonic() + RECONCILE_LIMIT_S
    while True:
        left = await unreconciled(cluster)
        if not left or time.monotonic() > deadline:
            return left
        await asyncio.sleep(1.0)  # until the next check


async def unreconciled(cluster: Cluster) -> list[str]:
    """Describe the broken exchanges between live nodes that are not reconciled yet."""
    lives = [life for life in cluster.current if life.alive]
    reports = await ask_reports(lives)
    silent = [f"{life}, which does not say" for life in lives if life not in reports]
    return silent + _unreconciled_among(list(reports.values()), {life.identity for life in lives})


def _unreconciled_among(reports: Sequence[dict[str, Any]], living: set[NodeId | None]) -> list[str]:
    return [
        f"{report['name']}@{report['boot']} with {name}@{boot}"
        for report in reports
        for name, boot in report.get("unsettled", ())
        if NodeId(name, boot) in living
    ]


async def hung_tasks(lives: Sequence[Life]) -> set[str]:
    """Ask live nodes for tasks that should have ended long ago."""
    return {f"{life}: {task}" for life, report in (await ask_reports(lives)).items() for task in report["hung"]}


async def stuck_tasks(lives: Sequence[Life], since_s: float) -> set[str]:
    """Return the tasks that started before `since_s` (monotonic), when the last fault ended, and still run.

    This includes reconcilings, because no peer is dead any more. A node that does not answer counts as hung itself.
    """
    reports = await ask_reports(lives)
    stuck = {f"{life} itself: it writes no report" for life in lives if life not in reports}
    for life, report in reports.items():
        old = {task: since_s - began_s for task, began_s in report["begun_s"].items() if began_s < since_s}
        stuck |= {f"{life}: {task}, begun {age_s:.0f} s before the last fault's end" for task, age_s in old.items()}
    return stuck


async def ask_reports(lives: Sequence[Life]) -> dict[Life, dict[str, Any]]:
    """Make these lives write new reports, and return them; a life that does not in time is left out."""
    asked = [(life, life.report().get("number", 0)) for life in lives if life.identity is not None and not life.stopped]
    for life, _ in asked:
        life.signal(signal.SIGUSR2)
    deadline = time.monotonic() + REPORT_LIMIT_S
    fresh: dict[Life, dict[str, Any]] = {}
    for life, before in asked:
        while time.monotonic() < deadline and life.alive:
            report = life.report()
            if report.get("number", 0) > before:
                fresh[life] = report
                break
            await asyncio.sleep(POLL_S)  # until the next check
    return fresh


def judge(cluster: Cluster, findings: Findings, counts: Counter[str]) -> dict[str, Any]:
    """Return the results once every node has ended. Reasons for a failure are recorded in the cluster."""
    survivors = [life for life in cluster.current if life.exit_code == 0]
    reports = [life.report() for life in survivors]
    drift, pairs = _mass_drift(cluster, survivors, reports), _pairs(survivors)
    unreconciled_live, unreconciled_dead = _unreconciled_at_end(survivors, reports)
    findings.unreconciled_live += unreconciled_live
    findings.hung |= _late_tasks(cluster)
    accuracy, loss, distance = _model(cluster, survivors)
    result = {
        "mass_drift_relative": drift,
        "ledger_pairs": pairs,
        "mass_drift_with_leavers": _drift_with_leavers(cluster),
        "sum_drift": cluster.leavers.sum_drift(cluster.plan.nodes),
        "views": findings.views,
        "hung_tasks": len(findings.hung),
        "unsettled_with_live_peers": len(findings.unreconciled_live),
        "faults": sum(counts.values()),
        "task": cluster.plan.task.value,
        "test_accuracy": accuracy,
        "test_loss": _known(loss),
        "seed": cluster.plan.seed,
        "nodes": cluster.plan.nodes,
        "minutes": cluster.plan.minutes,
        "samples": cluster.plan.samples,
        "hosts": cluster.hosts.kind,
        "fault_counts": dict(sorted(counts.items())),
        "lives": len(cluster.all_lives),
        "lives_with_clock_behind": cluster.starts_behind,
        "survivors": len(survivors),
        "converge_s": None if findings.converge_s is None else round(findings.converge_s, 2),
        "unsettled_with_dead_peers": unreconciled_dead,
        "consensus_distance_training": _known(findings.consensus),
        "consensus_distance": _known(distance),
        "longest_step_s": max((s for life in _alone(cluster) for s in life.slow_steps_s()), default=0.0),
        "exchanges": _sum(reports, "outcomes"),
        "settled": _sum(reports, "settled"),
        "outer_steps": sum(life.report().get("outer_steps", 0) for life in cluster.all_lives),
        "agreements": sum(life.report().get("agreements", 0) for life in cluster.all_lives),
    }
    _note(cluster, findings, result, distance)
    return result


def _note(cluster: Cluster, findings: Findings, result: dict[str, Any], distance: float) -> None:
    complaints: list[tuple[bool, Callable[[], str]]] = [
        (
            not result["mass_drift_relative"] <= MAX_DRIFT,
            lambda: f"the mass ledger is off by {result['mass_drift_relative']:.2e}",
        ),
        (not result["ledger_pairs"], lambda: "no two lives that exchanged have both survived: the ledger is empty"),
        (
            result["longest_step_s"] > LONGEST_STEP_S,
            lambda: f"a step took {result['longest_step_s']} s: did the node wait for another one?",
        ),
        (
            bool(result["outer_steps"]) != cluster.plan.slow_links,
            lambda: f"{result['outer_steps']} outer steps, which belong to a run with slow links and to no other",
        ),
        (
            bool(result["agreements"]) != cluster.plan.agreements,
            lambda: f"{result['agreements']} agreed models, which belong to a run with agreements and to no other",
        ),
        (findings.views != 1, lambda: f"{findings.views} views of the membership after the last fault"),
        (findings.converge_s is None, lambda: "no common view in time after the last fault"),
        (bool(findings.hung), lambda: f"hung tasks: {'; '.join(sorted(findings.hung))}"),
        (bool(findings.unreconciled_live), lambda: f"unsettled: {'; '.join(sorted(findings.unreconciled_live))}"),
        (
            not distance <= MAX_CONSENSUS_DISTANCE,
            lambda: f"the models that the nodes wrote differ by {distance:.2e}",
        ),
        (
            not result["test_accuracy"] >= cluster.plan.target_accuracy,
            lambda: f"test accuracy {result['test_accuracy']} is below {cluster.plan.target_accuracy}",
        ),
    ]
    for holds, text in complaints:
        if holds:
            cluster.failed(text())
    for life in cluster.all_lives:
        if life.from_scratch() and life.number > 1:
            cluster.failed(f"{life} began the run anew with its own initial parameters")
        if life.script_failures() > life.script_kills:
            cluster.failed(f"the script of {life} failed {life.script_failures()} times: {life.script_kills} by faults")
        for line in life.text().splitlines():
            if life.host in cluster.plan.ranked and line.startswith(f"[{life.name}] "):
                continue  # once a fault has killed a rank, the others and torchrun report that
            if "Traceback" in line or "this node ends because of a bug" in line:
                cluster.failed(f"{life} has a defect: {line}")


def _alone(cluster: Cluster) -> list[Life]:
    """Return the lives of nodes that have one process and did not sleep: their steps wait for nothing."""
    return [life for life in cluster.all_lives if life.host not in cluster.plan.ranked and not life.slept]


def _mass_drift(cluster: Cluster, survivors: Sequence[Life], reports: Sequence[dict[str, Any]]) -> float:
    """Return the largest error of the ledger over the lives whose memory survived, relative to one model's norm."""
    ledgers = read_ledgers([life.folder for life in survivors])
    norm = min((report["norm"] for report in reports if report.get("norm")), default=0.0)
    widest, where = pair_drift(ledgers, norm)
    if widest > MAX_DRIFT:
        cluster.failed(f"{where} did not take exact opposites from each other: {widest:.2e}")
    for report in reports:
        for defect in report.get("defects", ()):
            cluster.failed(f"{report['name']}: {defect}")
        if report.get("model_buffers", 1) != 1:
            cluster.failed(f"{report['name']} gave its model buffer up: what it had taken from others went with it")
    own = [report[key] / norm for report in reports for key in ("unattributed", "received_error") if norm]
    return max([widest, total_drift(ledgers, norm * max(1, len(ledgers))), *own])


def _pairs(survivors: Sequence[Life]) -> int:
    """Count the pairs of surviving lives that have exchanged, which the ledger compares."""
    ledgers = read_ledgers([life.folder for life in survivors])
    return sum(one in ledgers[other].taken for one, other in itertools.combinations(ledgers, 2))


def _drift_with_leavers(cluster: Cluster) -> float:
    """Return the same for all lives that ended in good order, at any time; deletes the ledgers."""
    for life in cluster.current:
        cluster.leavers.ended(life, cluster.current)
    drift, where = cluster.leavers.drift, cluster.leavers.where
    if drift > MAX_DRIFT:
        cluster.failed(f"{where} left in good order, but exchanges changed the sum of the models by {drift:.2e}")
    return drift


def _unreconciled_at_end(survivors: Sequence[Life], reports: Sequence[dict[str, Any]]) -> tuple[list[str], int]:
    living = {life.identity for life in survivors}
    live = _unreconciled_among(reports, living)
    entries = sum(len(report.get("unsettled", ())) for report in reports)
    gone = _sum(reports, "settled")
    return live, entries - len(live) + gone.get("abandoned", 0) + gone.get("evicted", 0)


def _late_tasks(cluster: Cluster) -> set[str]:
    """Return the tasks that hung until they were cancelled, for all lives that ended in good order."""
    reports = {life: life.report() for life in cluster.all_lives if life.ended_in_order}
    return {f"{life}: {task}" for life, report in reports.items() if report.get("final") for task in report["hung"]}


def _model(cluster: Cluster, survivors: Sequence[Life]) -> tuple[float, float, float]:
    """Return the final models' lowest test accuracy and highest test loss, and the largest distance between two."""
    folders = [cluster.disks[life.host].folder / "out" for life in survivors]
    try:
        results = [read_result(folder / "result.json") for folder in folders]
        accuracy = min((result.get("test_accuracy", 0.0) for result in results), default=0.0)
        loss = max((result.get("test_loss", math.nan) for result in results), default=math.nan)
        return accuracy, loss, widest_distance([folder / "model.safetensors" for folder in folders])
    except AdpsgdError as error:
        cluster.failed(str(error))
        return 0.0, math.nan, math.nan


def _known(value: float) -> float | None:
    """Return None for NaN, which JSON does not have."""
    return None if math.isnan(value) else value


def _sum(reports: Sequence[dict[str, Any]], key: str) -> dict[str, int]:
    total: Counter[str] = Counter()
    for report in reports:
        total.update(report.get(key, {}))
    return dict(sorted(total.items()))
