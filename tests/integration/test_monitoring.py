"""Dashboard and alerts against a real Prometheus that scrapes a real run."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.impatient_node import IMPATIENT
from support.node_process import NodeProcess, Nodes, trainer
from support.prometheus import Prometheus, needs, panels, prometheus, selectors

pytestmark = [pytest.mark.slow, needs("prometheus")]

OPTIONS = ["--epochs=100000", "--checkpoint-interval=5", "--adascale", "--max-slowdown=100"]
"""The last: nodes exchange on a busy machine, too."""
SCRIPT = trainer("--steps-per-s=20")
PATIENCE_S = 60.0
ONLY_WHAT_IS_WRONG = {"Alerts", "Problems", "Seen in the last hour, and not there now"}
"""Panels that are empty while all is well."""


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Prometheus]:
    async with prometheus(tmp_path / "prometheus") as server:
        yield server


async def watched_run(nodes: Nodes, server: Prometheus) -> list[NodeProcess]:
    """Start three nodes that train, and have them scraped."""
    group: list[NodeProcess] = []
    for name in ("n0", "n1", "n2"):
        seeds = [(await group[0].up()).self_member.address] if group else []
        group.append(nodes.start(name, *OPTIONS, script=SCRIPT, seeds=seeds, program=[IMPATIENT]))
    server.scrape([(await node.training()).http_address for node in group])
    await server.until('count(node:adpsgd_speed:ratio{run="test"} > 0) == 3', PATIENCE_S)
    return group


async def test_every_expression_finds_its_metrics_in_a_run_that_is_well(nodes: Nodes, server: Prometheus) -> None:
    await watched_run(nodes, server)
    await server.until("count(adpsgd_checkpoint_timestamp_seconds > 0) == 3", PATIENCE_S)
    await server.until("count(adpsgd_clock_speed_up > 0) == 3", PATIENCE_S)
    rules = await server.rules()
    expressions = panels() + [(rule["name"], rule["query"]) for rule in rules]
    assert len(rules) > 10
    assert len(expressions) > 40
    missing = {
        (title, selector)
        for title, expression in expressions
        for selector in selectors(expression)
        if selector != "adpsgd_member_lost" and not await server.query(selector)  # there is none while all is well
    }
    assert missing == set()
    empty = {title for title, expression in expressions if not await server.query(expression)}
    alerts = {rule["name"] for rule in rules if rule["type"] == "alerting"}
    assert empty == ONLY_WHAT_IS_WRONG | alerts
    assert [rule["lastError"] for rule in await server.rules() if rule["health"] != "ok"] == []
    assert await server.alerts() == {}


async def test_an_outage_raises_its_alerts_and_they_clear_when_it_is_over(nodes: Nodes, server: Prometheus) -> None:
    first, second, third = await watched_run(nodes, server)
    stopped = (await second.status()).trainer_pid
    os.kill(stopped, signal.SIGSTOP)
    third.signal(signal.SIGKILL)
    alerts = await server.fires("AdpsgdNodeLost", "AdpsgdScriptStalled", limit_s=PATIENCE_S)
    assert alerts["AdpsgdNodeLost"]["summary"] == "Node n2 of run test is lost"
    assert alerts["AdpsgdScriptStalled"]["node"] == "n1"
    os.kill(stopped, signal.SIGCONT)
    seeds = [(await first.status()).self_member.address]
    again = nodes.start("n2", *OPTIONS, script=SCRIPT, seeds=seeds)
    server.scrape([(await node.training()).http_address for node in (first, second, again)])
    await server.fires(limit_s=PATIENCE_S)
