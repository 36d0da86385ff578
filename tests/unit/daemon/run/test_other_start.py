"""A node keeps its training when it meets a run of the same name that was started separately."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from adpsgd_node.checkpoint.run_file import RunRecord, write_run
from adpsgd_node.config import compose
from adpsgd_node.core.joining.adoption import is_other_start
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.core.run.run_state import NewestCheckpoint, Run, RunState
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.run.other_start import OtherStart
from adpsgd_node.daemon.run.run_store import RunContext, RunStore
from adpsgd_node.errors import JoinError
from adpsgd_node.ids import NodeId
from adpsgd_node.wire.model import OfferResponse, encode_offer_response
from support.checkpoint_bench import OWN, PEER, Bench
from support.checkpoints import RUN

STORED, LATER = RunState(begun_ms=100), RunState(begun_ms=200)


@dataclass
class Returned:
    """A node that has read its folder, and whose seed trains the run `LATER`."""

    other_start: OtherStart
    store: RunStore
    settled: dict[NodeId, bool]


Start = Callable[..., Awaitable[Returned]]


@pytest.fixture
def start(make: Callable[[], Bench], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "up", "--join", "adpsgd1-secret", "train.py", "--lr=1"])

    async def start_one(*, checkpoint: bool = True, has_model: bool = False, **given: object) -> Returned:
        bench = make()
        bench.step(5)
        if checkpoint:
            await bench.checkpointing.save("request", 60.0, absent="no trainer")
        (tmp_path / "old.key").touch()
        write_run(tmp_path, RunRecord(run_id=RUN, state=STORED, key_file=str(tmp_path / "old.key")))
        context = RunContext(
            run_id=RUN,
            identity=lambda: OWN,
            progress=lambda: bench.progress,
            output=tmp_path,
            checkpointing=bench.checkpointing,
        )
        store, transport, settled = RunStore(Run(), context), AsyncMock(), dict[NodeId, bool]()
        await store.open()
        answer = OfferResponse(source=PEER.id, phase=Phase.TRAINING, has_model=True, run=LATER)
        transport.call.return_value = encode_offer_response(answer)
        options = {"name": "b", "run": RUN, "seeds": PEER.address, "key_file": "new.key", "auto": True, **given}
        config, restorer = compose(NodeConfig, None, options, {}), bench.checkpointing.restorer
        return Returned(
            OtherStart(config, store, restorer, transport, lambda: has_model, settled.__setitem__), store, settled
        )

    return start_one


@pytest.mark.parametrize(
    ("generation", "begun_ms", "is_other"),
    [(1, 100, False), (1, 0, False), (1, 200, True), (1, 50, True), (2, 200, False), (0, 50, False), (0, 200, True)],
)
def test_only_a_run_that_began_separately_and_without_a_reset_is_another_start(
    generation: int, begun_ms: int, is_other: bool
) -> None:
    assert is_other_start(replace(STORED, generation=1), RunState(generation=generation, begun_ms=begun_ms)) == is_other


async def test_a_node_stops_with_two_commands_that_need_no_token(start: Start) -> None:
    node = await start(outbound_only=True)
    with pytest.raises(JoinError, match="lacks the 50 samples") as raised:
        await node.other_start.objection(PEER.address, True)
    shared = f"--name=b --run={RUN} --auto train.py <arguments>"
    own, given_up = (sorted(command.split()) for command in str(raised.value).split("`")[1::2])
    assert own == sorted(f"adpsgd-node up --invite --seeds= --key-file=old.key --no-outbound-only {shared}".split())
    assert given_up == sorted(
        f"adpsgd-node up --drop-own-model --seeds={PEER.address} --key-file=new.key {shared}".split()
    )
    assert not node.other_start.accepts(PEER, LATER)
    assert node.other_start.accepts(PEER, STORED)


async def test_with_stay_a_node_waits_and_shows_the_commands_once(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    node = await start(stay=True)
    for _ in range(2):
        assert await node.other_start.objection(PEER.address, True)
    assert caplog.text.count("--drop-own-model") == 1


async def test_a_member_of_the_checkpoint_neither_ends_the_node_nor_takes_its_model(start: Start) -> None:
    node = await start(drop_own_model=True)
    assert await node.other_start.objection(PEER.address, False)
    assert node.store.state.begun_ms == STORED.begun_ms


async def test_on_request_a_node_moves_its_files_aside_and_forgets_their_run(start: Start, tmp_path: Path) -> None:
    node = await start(drop_own_model=True)
    assert not await node.other_start.objection(PEER.address, True)
    assert node.store.state == RunState()
    assert (tmp_path / "checkpoints/earlier/000001/000001/manifest.json").exists()


async def test_a_node_without_a_checkpoint_joins_but_does_not_pass_on_its_state(start: Start) -> None:
    node = await start(checkpoint=False)
    assert not await node.other_start.objection(PEER.address, True)
    assert node.store.state == RunState()


@pytest.mark.parametrize(
    ("begun_ms", "saved", "counted", "keeps"),
    [
        (50, 101, 0, False),
        (50, 25, 0, False),
        (50, 1, 60, False),
        (50, 0, 0, False),
        (50, 9, 24, True),
        (100, 999, 0, None),
    ],
)
async def test_a_node_that_has_started_over_keeps_its_model_only_if_that_has_trained_far_more(
    start: Start, begun_ms: int, saved: int, counted: int, keeps: bool | None
) -> None:
    node = await start(has_model=True)
    theirs = RunState(begun_ms=begun_ms, newest_checkpoint=NewestCheckpoint(saved, 1, PEER.name))
    assert node.other_start.accepts(PEER, theirs, [ProgressEntry(NodeId("other", 1), 1, counted)])
    assert node.settled.get(PEER.id) is keeps


@pytest.mark.parametrize("phase", [Phase.IDLE, Phase.INITIALIZING, Phase.DRAINING])
async def test_a_peer_without_the_earlier_model_does_not_hide_the_earlier_start(start: Start, phase: Phase) -> None:
    node = await start(has_model=True)
    assert not node.other_start.accepts(replace(PEER, phase=phase), RunState(begun_ms=50))
    assert node.other_start.accepts(replace(PEER, phase=phase), node.store.state)
    assert not node.settled
