"""Nodes fetch the description of each other's code if it differs, and warn once of each difference."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from adpsgd_node.core.joining.project_code import ProjectCode
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig
from adpsgd_node.daemon.membership.code_exchange import MAX_VARIANTS, CodeExchange
from adpsgd_node.daemon.status.peer_comparison import CODE_WAIT_S, PeerComparison
from adpsgd_node.errors import UnreachableError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.telemetry.node_state import Problem
from adpsgd_node.wire.code import encode_imported
from support.authority import key_file
from support.joined_script import new_header


class Group:
    """Nodes that hear each other's reports at once."""

    def __init__(self) -> None:
        self.nodes: dict[str, SimpleNamespace] = {}
        self.calls: list[str] = []
        self._now = 0.0

    def add(
        self,
        name: str,
        *arguments: str,
        net: str = "new",
        torch: str = "2.5",
        settings: str = "script=1",
        hidden: bool = False,
        key: Path | None = None,
    ) -> SimpleNamespace:
        files = {"train.py": bytes(32), "net.py": hashlib.sha256(net.encode()).digest()}
        code = encode_imported(ProjectCode(script="train.py", files=files, packages={"torch": torch}))
        training = SimpleNamespace(
            code=code, script_command=("train.py", *arguments), settings=settings, model_buffer=None, has_model=True
        )
        tasks = Mock(start=lambda _, work: asyncio.create_task(work))
        config = NodeConfig(name=name, network=NetworkConfig(key_file=key))
        node = self.nodes[name] = SimpleNamespace(
            member=Member(NodeId(name, 1), Address(name), 1, MemberState.ALIVE, Phase.TRAINING, outbound_only=hidden),
            session=SimpleNamespace(code=CodeExchange(config, training, self, Credentials(), tasks)),
            training=training,
            config=config,
            phase=Phase.TRAINING,
            run=SimpleNamespace(dataset_size=0),
            statistics=SimpleNamespace(consensus_distance=0.0, exchanges=Counter()),
            warnings=[],
            answers=not hidden,
        )
        node.comparison = PeerComparison(node)
        node.comparison._log = Mock(warning=node.warnings.append)
        return node

    async def call(self, peer: Address, _method: object, request: bytes, *, timeout_s: float) -> bytes:
        self.calls.append(peer)
        if not self.nodes[peer].answers:
            raise UnreachableError(peer)
        return await self.nodes[peer].session.code.answer(request)

    async def run(self, seconds: float = 4) -> None:
        for _ in range(int(seconds)):
            self._now += 1
            contacts = {
                node.member.id: SimpleNamespace(report=SelfReport(trains=node.comparison.trains))
                for node in self.nodes.values()
            }
            for node in self.nodes.values():
                peers = [other.member for other in self.nodes.values() if other is not node]
                membership = SimpleNamespace(swim=SimpleNamespace(contacts=SimpleNamespace(of=contacts.get)))
                membership.peers = peers.copy
                node.comparison.read_reports(self._now, membership)
                node.comparison.update(self._now, Mock(left_out=False))
            await asyncio.sleep(0)


@pytest.fixture
def group() -> Group:
    return Group()


async def test_nodes_with_equal_code_neither_call_nor_warn(group: Group) -> None:
    # The stub of a console command differs between machines, and so does the digest of the script's file.
    a, b = group.add("a", "--lr=1"), group.add("b", "--lr", "1", settings="script=2")
    await group.run()
    assert (a.warnings, b.warnings, group.calls) == ([], [], [])


async def test_one_warning_names_all_differences_even_of_a_node_behind_a_router(group: Group) -> None:
    a = group.add("a", "--token=hunter2", settings="script=1; lr=0.1")
    b = group.add("b", "--token=hunter3", net="old", torch="2.4", settings="script=1; lr=0.2", hidden=True)
    await group.run(2 * CODE_WAIT_S)
    ((of_b,), (of_a,)) = a.warnings, b.warnings
    assert "b with lr 0.2 (here 0.1), other code in net.py, other arguments (--token), torch 2.4 (here 2.5)." in of_b
    assert "other code in net.py" in of_a
    assert a.comparison.problems == {Problem.DIFFERS: of_b}
    assert group.calls == ["a"]


async def test_nodes_warn_if_their_streams_divide_themselves_among_other_numbers_of_workers(group: Group) -> None:
    a, b = group.add("a"), group.add("b")
    for node, workers in ((a, 2), (b, 4)):
        node.training.model_buffer = SimpleNamespace(header=new_header())
        node.training.model_buffer.header.stream_parts = workers
    await group.run()
    (warning,) = a.warnings
    assert "train differently: b with workers that divide the stream (num_workers) 4 (here 2)" in warning


async def test_other_arguments_are_named_once_are_no_problem_and_hide_no_stale_file(group: Group) -> None:
    a = group.add("a", "--data=/a")
    for name in "bcd":
        group.add(name, f"--data=/{name}")
        await group.run()
    (warning,) = a.warnings
    assert "b with other arguments (--data). That is fine if you intend it" in warning
    assert not a.comparison.problems
    group.add("e", "--data=/a", net="old")
    await group.run()
    assert "train differently: e with other code in net.py" in a.warnings[1]
    group.add("e", "--data=/a")
    await group.run()
    assert (len(a.warnings), a.comparison.problems) == (2, {})


async def test_other_versions_of_packages_alone_are_a_notice_and_hide_no_argument(group: Group) -> None:
    a, _ = group.add("a"), group.add("b", torch="2.4")
    await group.run()
    (notice,) = a.comparison._log.notice.call_args_list
    assert "b with torch 2.4 (here 2.5)" in notice.args[0]
    assert not a.warnings
    group.add("c", "--dropout=0")
    await group.run()
    assert "c with other arguments (--dropout)" in a.warnings[0]


async def test_a_node_that_has_not_described_its_code_is_compared_by_its_script_alone(group: Group) -> None:
    a, old = group.add("a"), group.add("old", settings="script=2")
    old.training.code = b""
    await group.run()
    assert "old with script 2 (here 1)" in a.warnings[0]
    assert "a with script 1 (here 2)" in old.warnings[0]
    assert not group.calls


async def test_a_peer_that_does_not_answer_is_compared_by_its_script_and_asked_again(group: Group) -> None:
    a, b = group.add("a"), group.add("b", net="old", settings="script=2")
    a.answers = b.answers = False
    await group.run(CODE_WAIT_S + 2)
    assert "b with script 2 (here 1)" in a.warnings[0]
    b.answers = True
    await group.run(CODE_WAIT_S + 2)
    assert "b with other code in net.py" in a.warnings[1]


async def test_digests_of_different_keys_are_not_compared(group: Group, tmp_path: Path) -> None:
    a, b = (group.add(name, "--lr=1", key=key_file(tmp_path, name)) for name in "ab")
    await group.run()
    assert a.session.code.own()[1].arguments != b.session.code.own()[1].arguments
    assert a.warnings == b.warnings == []


async def test_a_node_asks_for_few_descriptions_however_many_there_are(group: Group) -> None:
    for number in range(3 * MAX_VARIANTS):
        group.add(f"n{number}", f"--seed={number}")
    await group.run(2 * CODE_WAIT_S)
    asked = len(group.calls)
    await group.run(2 * CODE_WAIT_S)
    assert len(group.calls) == asked <= MAX_VARIANTS * len(group.nodes)
    assert all(len(node.warnings) == 1 for node in group.nodes.values())
