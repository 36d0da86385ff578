"""Exchanges that all fail, or do not happen, are a problem in log, status, metrics and `explain`, with the cause."""

from __future__ import annotations

import pytest

from adpsgd_cli.demo.cluster import free_ports
from adpsgd_node.daemon.status.verdict import judge
from support.failing_node import FAILING
from support.http_page import page
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

PROBLEM = 'adpsgd_problem{kind="exchanges"} '


async def has_a_problem(node: NodeProcess, *words: str) -> None:
    """Wait until a node has a problem, and find these words wherever somebody may look for it."""
    status = await node.wait_for(lambda s: s.problem, "a problem")
    (warning,) = [line for line in node.text().splitlines() if " WARNING " in line and words[0] in line]
    shown = await page(status.http_address, "/status")
    for word in words:
        assert all(word in text for text in (status.problem, str(judge(status)), warning, shown)), status.problem
    assert PROBLEM + "1.0" in await page(status.http_address, "/metrics")


async def is_well_again(node: NodeProcess) -> None:
    status = await node.wait_for(lambda s: not s.problem, "no problem")
    assert PROBLEM + "0.0" in await page(status.http_address, "/metrics")
    assert "averaging with other nodes works again" in node.text()


@pytest.mark.parametrize(
    ("way", "cause", "mended"),
    [
        ("refuse", "(another model)", 0),
        ("break", "RuntimeError in the answering node", 1),
        ("reach nobody", "no route to host", 1),
    ],
)
async def test_nodes_whose_exchanges_all_fail_say_why_until_one_way_works(
    nodes: Nodes, way: str, cause: str, mended: int
) -> None:
    first = nodes.start("a", program=[FAILING], environment={"EXCHANGES": way})
    seeds = [(await first.up()).self_member.address]
    second = nodes.start("b", program=[FAILING], environment={"EXCHANGES": way}, seeds=seeds)
    await has_a_problem(first, "no averaging with other nodes has succeeded", "the last with b", cause)
    await has_a_problem(second, "no averaging with other nodes has succeeded", "the last with a", cause)
    ((first, second)[mended].folder / "mended").touch()
    await is_well_again(second)
    await is_well_again(first)


async def test_a_node_that_was_given_seeds_and_finds_nobody_has_a_problem_until_somebody_comes(nodes: Nodes) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    first = nodes.start("a", f"--listen={address}", program=[FAILING], seeds=[address])
    await has_a_problem(first, "training alone", f"--seeds {address}", "start the other nodes")
    nodes.start("b", program=[FAILING], seeds=[address])
    await is_well_again(first)
