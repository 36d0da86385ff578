"""At the end one node chooses the best model that is left for all, and each fetches it from whoever has it."""

from __future__ import annotations

import asyncio
import filecmp
import json
import logging
import os
import random
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import MAX_HEADER_BYTES, StoredEntry
from adpsgd_node.checkpoint.models.best_file import BEST_FILE, describe_best, read_best
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, WholeTensor
from adpsgd_node.checkpoint.models.model_draft import write_tensors
from adpsgd_node.checkpoint.run_file import RunRecord, write_run
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.best import Best, Choice, best_of
from adpsgd_node.core.run.run_state import Run, RunState, Target
from adpsgd_node.daemon.joining import best_models, transfer
from adpsgd_node.daemon.joining.best_models import BestModels
from adpsgd_node.daemon.joining.donor import MAX_FETCHES
from adpsgd_node.daemon.joining.transfer import PART_BYTES
from adpsgd_node.errors import DisagreementError, StreamBrokenError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.wire.model import FetchChunk, FetchFrame, FetchHeader
from adpsgd_node.wire.trainer import Evaluated
from support.checkpoint_bench import LONG_S
from support.donor_group import RUN, DonorGroup, DonorNode

SIZE = 2 * PART_BYTES + 5
MODEL = FrozenTensors(tensors=(WholeTensor("w", "uint8", (SIZE,)),))


def write(folder: Path, best: Best) -> None:
    folder.mkdir(exist_ok=True)
    metadata = describe_best(RUN, best.node, best.score, best.samples, best.key)
    content = random.Random(best.key).randbytes(SIZE)
    write_tensors(folder / BEST_FILE, [StoredEntry("w", "uint8", (SIZE,), SIZE)], [memoryview(content)], metadata)


async def owner(group: DonorGroup, folder: Path, score: float, *, hidden: bool = False) -> tuple[DonorNode, Best]:
    giver = await group.add(bytes_per_s=1 << 30, outbound_only=hidden)
    best = Best(score, 100, giver.member.name, int(10 * score))
    giver.folder = folder / giver.member.name
    write(giver.folder, best)
    return giver, best


def joiner(
    group: DonorGroup, folder: Path, *known: Best, patience_s: float = 0.0, hidden: bool = False, run: Run | None = None
) -> BestModels:
    """hidden: whether it is outbound-only."""
    folder.mkdir(exist_ok=True)
    own = Member(NodeId(folder.name, 1), Address("z:1"), 0, MemberState.ALIVE, Phase.AGREED, hidden)
    return BestModels(
        RUN,
        group.network.transport(Address("z:1")),
        run or Run(RunState(best=best_of(known))),
        lambda: own,
        lambda: [member for member in group.members if member.name != own.name],
        folder,
        patience_s,
        random.Random(0),
    )


@pytest.fixture
def group() -> DonorGroup:
    return DonorGroup(elements=100, chunk_bytes=64)


GONE = Best(3.0, 90, "gone", 7)


async def test_the_live_node_with_the_best_evaluation_chooses_for_all(
    group: DonorGroup, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, worse = await owner(group, tmp_path, 1.0)
    _, best = await owner(group, tmp_path, 2.0)
    run = Run(RunState(best=best_of([GONE, best, worse])))
    nodes = [joiner(group, tmp_path / name, run=run, patience_s=LONG_S) for name in ("z", worse.node, best.node)]
    with caplog.at_level(logging.WARNING):
        async with asyncio.timeout(LONG_S):
            assert await asyncio.gather(*(node.choose() for node in nodes)) == [best] * 3
    assert "gone had the run's best model, but cannot send this model" in caplog.text


async def test_a_later_evaluation_with_the_chosen_score_causes_no_warning(
    group: DonorGroup, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, best = await owner(group, tmp_path, 2.0)
    later = replace(GONE, score=best.score, samples=best.samples + 1)
    node = joiner(group, tmp_path / best.node, run=Run(RunState(best=best_of([later, best]))), patience_s=LONG_S)
    assert await node.choose() == best
    assert "cannot send" not in caplog.text


async def test_a_node_that_does_not_choose_in_time_is_passed_over_by_all(group: DonorGroup, tmp_path: Path) -> None:
    _, worse = await owner(group, tmp_path, 1.0)
    _, best = await owner(group, tmp_path, 2.0)
    run = Run(RunState(best=best_of([best, worse])))
    assert await joiner(group, tmp_path / worse.node, run=run, patience_s=0.01).choose() == worse
    assert await joiner(group, tmp_path / best.node, run=run).choose() == worse, "it comes too late"


async def test_a_node_that_has_lost_its_file_leaves_the_choice_to_the_next(group: DonorGroup, tmp_path: Path) -> None:
    _, worse = await owner(group, tmp_path, 1.0)
    giver, best = await owner(group, tmp_path, 2.0)
    (giver.folder / BEST_FILE).unlink()
    run = Run(RunState(best=best_of([best, worse])))
    nodes = [joiner(group, tmp_path / best.node, run=run, patience_s=LONG_S)]
    nodes.append(joiner(group, tmp_path / worse.node, run=run, patience_s=0.01))
    async with asyncio.timeout(LONG_S):
        assert await asyncio.gather(*(node.choose() for node in nodes)) == [worse] * 2


async def test_where_none_is_left_or_nobody_has_evaluated_the_agreed_model_stays(
    group: DonorGroup, tmp_path: Path
) -> None:
    await group.add(bytes_per_s=1 << 30)
    assert await joiner(group, tmp_path / "z", GONE).choose() is None
    assert await joiner(group, tmp_path / "z").choose() is None


async def test_another_target_wants_another_choice(group: DonorGroup, tmp_path: Path) -> None:
    _, best = await owner(group, tmp_path, 2.0)
    run = Run(RunState(target=Target(1, 50), best=(best,), choice=Choice(1)))
    node = joiner(group, tmp_path / best.node, run=run)
    assert await node.choose() is None
    run.note(run.state.with_target(200))
    assert await node.choose() == best


async def test_a_node_that_has_written_another_model_than_the_run_chose_says_so(
    group: DonorGroup, tmp_path: Path
) -> None:
    _, best = await owner(group, tmp_path, 2.0)
    node = joiner(group, tmp_path / best.node, best)
    await node.choose()
    node.compare()
    node._run.hear(RunState(choice=Choice(0, (GONE,))))
    with pytest.raises(DisagreementError, match="is gone's best model, but this node's model.safetensors has n0's"):
        node.compare()


async def test_the_best_is_fetched_whole_from_its_owner(group: DonorGroup, tmp_path: Path) -> None:
    giver, best = await owner(group, tmp_path, 2.0)
    node = joiner(group, tmp_path / "z")
    (tmp_path / "z" / f".{BEST_FILE}.part").write_bytes(bytes(PART_BYTES))  # left by a killed process
    assert filecmp.cmp(await node.fetch(best, giver.model_buffer, MODEL), giver.folder / BEST_FILE, shallow=False)
    assert [each.name for each in (tmp_path / "z").iterdir()] == [BEST_FILE]


async def test_whoever_has_fetched_it_gives_it_when_its_owner_is_gone(group: DonorGroup, tmp_path: Path) -> None:
    other, _ = await owner(group, tmp_path, 1.0)
    write(other.folder, GONE)
    path = await joiner(group, tmp_path / "z").fetch(GONE, other.model_buffer, MODEL)
    assert read_best(Path(path), RUN) == GONE


def breaks_once(giver: DonorNode) -> None:
    """Break the giver's first stream after part 0."""

    def tamper(frame: FetchFrame) -> FetchFrame:
        if isinstance(frame, FetchChunk) and giver.given == [0] and len(giver.headers) == 1:
            raise StreamBrokenError("broken by the test")
        return frame

    giver.tamper = tamper


async def test_after_a_break_only_the_rest_is_sent(group: DonorGroup, tmp_path: Path) -> None:
    giver, best = await owner(group, tmp_path, 2.0)
    breaks_once(giver)
    path = await joiner(group, tmp_path / "z", patience_s=LONG_S).fetch(best, giver.model_buffer, MODEL)
    assert filecmp.cmp(path, giver.folder / BEST_FILE, shallow=False)
    assert giver.given == [0, 1, 2]


async def test_after_a_break_another_node_sends_the_rest(group: DonorGroup, tmp_path: Path) -> None:
    giver, best = await owner(group, tmp_path, 2.0)
    other, _ = await owner(group, tmp_path, 1.0)
    write(other.folder, best)
    breaks_once(giver)
    path = await joiner(group, tmp_path / "z").fetch(best, giver.model_buffer, MODEL)
    assert filecmp.cmp(path, giver.folder / BEST_FILE, shallow=False)
    assert (giver.given, other.given) == ([0], [1, 2])


TOO_MANY = -(-(MAX_HEADER_BYTES + 4 * 100) // PART_BYTES) + 1
"""More parts than a file of the group's model can have."""


@pytest.mark.parametrize(
    ("kind", "change", "said"),
    [
        (FetchHeader, {"first_part": 1}, "begins with part 1, not with part 0"),
        (FetchHeader, {"chunk_count": TOO_MANY}, f"announced {TOO_MANY} parts"),
        (FetchChunk, {"data": bytes(PART_BYTES)}, r"could not copy .* the best model of n0: n0 sent .* \(chunk 0"),
    ],
    ids=["parts left out", "larger than the model", "damaged"],
)
async def test_a_node_that_cannot_get_the_chosen_model_says_so(
    group: DonorGroup, tmp_path: Path, kind: type, change: dict, said: str
) -> None:
    giver, best = await owner(group, tmp_path, 2.0)
    giver.tamper = lambda frame: replace(frame, **change) if isinstance(frame, kind) else frame
    with pytest.raises(DisagreementError, match=said):
        await joiner(group, tmp_path / "z").fetch(best, giver.model_buffer)
    with pytest.raises(DisagreementError, match="gone has left, and no other node has this model"):
        await joiner(group, tmp_path / "z").fetch(GONE, giver.model_buffer)
    assert not list((tmp_path / "z").iterdir())


async def test_a_node_waits_for_its_turn_however_long_others_are_served(group: DonorGroup, tmp_path: Path) -> None:
    giver, best = await owner(group, tmp_path, 2.0)
    sent_away = 0

    def count(frame: FetchFrame) -> FetchFrame:
        nonlocal sent_away
        if isinstance(frame, FetchHeader) and frame.refusal is not None:
            sent_away += 1
            giver.donor._giving_best = MAX_FETCHES if sent_away < 3 else 0
            assert giver.donor.sends_best_model
        return frame

    giver.tamper, giver.donor._giving_best = count, MAX_FETCHES
    waits = joiner(group, tmp_path / "z", patience_s=best_models.PAUSE_S / 2)
    assert read_best(Path(await waits.fetch(best, giver.model_buffer, MODEL)), RUN) == best
    assert sent_away == 3


def entry(dtype="F32", shape=(2,), offsets=(0, 8)) -> dict:
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


SOUND = {"w": entry(), "mask": entry(offsets=(8, 16))}


@pytest.mark.parametrize(
    ("header", "values", "said"),
    [
        (SOUND, [1, 2, 0, -np.inf], None),
        (SOUND, [1, np.nan, 0, 0], "w is not finite"),
        (SOUND, [1, np.inf, 0, 0], "w is not finite"),
        (SOUND, [1, 2, 0, np.nan], "mask is not finite"),
        (SOUND, [1, 2, 0], "damaged"),
        (SOUND, [1, 2, 0, 0, 0], "damaged"),
        ({"w": entry()}, [1, 2], "only one of the two models has 'mask'"),
        ({**SOUND, "more": entry()}, [1, 2, 0, 0], "only one of the two models has 'more'"),
        ({**SOUND, "w": entry(shape=(1, 2))}, [1, 2, 0, 0], "w has another shape"),
        ({**SOUND, "w": entry(shape=(2.0,))}, [1, 2, 0, 0], "w has another shape"),
        ({**SOUND, "mask": entry()}, [1, 2], "has another shape"),
        ({**SOUND, "w": entry(dtype="F31")}, [1, 2, 0, 0], "damaged"),
        ({**SOUND, "w": 7}, [1, 2, 0, 0], "damaged"),
        ({**SOUND, "__metadata__": 7}, [1, 2, 0, 0], "sent another model"),
        ({**SOUND, "__metadata__": {"score": []}}, [1, 2, 0, 0], "sent another model"),
        (None, [], "sent another model"),
    ],
)
async def test_a_peers_file_is_taken_only_if_it_is_a_sound_model_like_this_nodes(
    group: DonorGroup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, header, values, said
) -> None:
    giver, best = await owner(group, tmp_path, 2.0)
    metadata = describe_best(RUN, best.node, best.score, best.samples, best.key)
    text = b"[" * 100_000 if header is None else json.dumps({"__metadata__": metadata, **header}).encode()

    async def receive(_answer, _header, _request, file, *_) -> None:
        file.write(len(text).to_bytes(8, "little") + text + np.array(values, np.float32).tobytes())

    monkeypatch.setattr(transfer, "receive_parts", receive)
    tensors = WholeTensor("w", "float32", (2,), "w"), WholeTensor("mask", "float32", (2,))
    fetching = joiner(group, tmp_path / "z").fetch(best, giver.model_buffer, FrozenTensors(tensors=tensors))
    if said is None:
        assert read_best(Path(await fetching), RUN) == best
        return
    with pytest.raises(DisagreementError, match=said):
        await fetching
    assert not list((tmp_path / "z").iterdir())


async def test_all_nodes_end_with_the_best_model_of_an_outbound_only_node(group: DonorGroup, tmp_path: Path) -> None:
    _, worse = await owner(group, tmp_path, 1.0)
    giver, best = await owner(group, tmp_path, 2.0, hidden=True)
    run = Run(RunState(best=(worse,)))
    hidden = joiner(group, giver.folder, run=run, hidden=True, patience_s=LONG_S)
    other = joiner(group, tmp_path / worse.node, run=run, patience_s=LONG_S)
    hidden.evaluated(Evaluated(best.score, best.samples, best.key))
    async with asyncio.timeout(LONG_S):
        assert [*await asyncio.gather(other.choose(), hidden.choose())] == [best, best]
    assert filecmp.cmp(await other.fetch(best, giver.model_buffer, MODEL), giver.folder / BEST_FILE, shallow=False)


async def test_a_copy_on_a_node_that_can_be_called_spares_the_relay(group: DonorGroup, tmp_path: Path) -> None:
    giver, best = await owner(group, tmp_path, 2.0, hidden=True)
    other, _ = await owner(group, tmp_path, 1.0)
    write(other.folder, best)
    await joiner(group, tmp_path / "z").fetch(best, giver.model_buffer, MODEL)
    assert other.given
    assert not giver.given


async def test_an_evaluation_that_was_kept_and_not_told_of_counts_after_a_restart(
    group: DonorGroup, tmp_path: Path
) -> None:
    told, kept = Best(1.0, 10, "z", 3), Best(2.0, 20, "z", 4)
    node = joiner(group, tmp_path / "z", told)
    write(tmp_path / "z", kept)
    await node.open()
    assert node._run.state.best == (kept,)


BEGUN = RunState(begun_ms=5)


def leave_on_volume(volume: Path, best: Best, state: RunState = BEGUN) -> Path:
    """Write the folder of a node that is gone; return its best model's file."""
    write(volume / best.node, best)
    write_run(volume / best.node, RunRecord(run_id=RUN, state=state))
    return volume / best.node / BEST_FILE


def tensor_bytes(path: Path | str) -> bytes:
    return Path(path).read_bytes()[-SIZE:]


async def test_the_best_model_of_an_absent_node_is_taken_from_its_folder(group: DonorGroup, tmp_path: Path) -> None:
    giver, worse = await owner(group, tmp_path, 1.0)
    original = leave_on_volume(tmp_path, GONE)
    leave_on_volume(tmp_path, Best(9.0, 90, "before-reset", 8), replace(BEGUN, generation=1))
    node = joiner(group, tmp_path / "z", run=Run(replace(BEGUN, best=(worse,))))
    await node.take_from_volume(giver.model_buffer, MODEL)
    best = await node.choose()
    assert best == replace(GONE, node="z")
    assert tensor_bytes(await node.fetch(best, giver.model_buffer, MODEL)) == tensor_bytes(original)
    assert [each.name for each in (tmp_path / "z").iterdir()] == [BEST_FILE]
    assert read_best(original, RUN) == GONE


async def test_nothing_is_copied_if_a_live_node_has_a_model_as_good(group: DonorGroup, tmp_path: Path) -> None:
    giver, best = await owner(group, tmp_path, 4.0)
    leave_on_volume(tmp_path, best)
    leave_on_volume(tmp_path, GONE)
    node = joiner(group, tmp_path / "z", run=Run(replace(BEGUN, best=(best,))))
    await node.take_from_volume(giver.model_buffer, MODEL)
    assert await node.kept() == []


async def test_a_cut_file_in_another_folder_gives_way_to_the_next_best(
    group: DonorGroup, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    giver, _ = await owner(group, tmp_path, 1.0)
    os.truncate(cut := leave_on_volume(tmp_path, Best(9.0, 90, "cut", 8)), SIZE)
    leave_on_volume(tmp_path, GONE)
    node = joiner(group, tmp_path / "z", run=Run(BEGUN))
    with caplog.at_level(logging.WARNING):
        await node.take_from_volume(giver.model_buffer, MODEL)
    assert await node.kept() == [replace(GONE, node="z")]
    assert f"cannot use {cut}" in caplog.text


async def test_nodes_that_choose_their_copies_of_one_model_do_not_disagree(group: DonorGroup, tmp_path: Path) -> None:
    giver, _ = await owner(group, tmp_path, 1.0)
    leave_on_volume(tmp_path, GONE)
    runs = {name: Run(BEGUN) for name in "yz"}
    nodes = [joiner(group, tmp_path / name, run=run) for name, run in runs.items()]
    for node in nodes:
        await node.take_from_volume(giver.model_buffer, MODEL)
        await node.choose()
    runs["y"].hear(runs["z"].state)
    assert runs["y"].state.choice.best[0].node == "z"
    nodes[0].compare()


async def test_a_chosen_model_whose_node_has_died_is_copied_from_its_folder(group: DonorGroup, tmp_path: Path) -> None:
    giver, _ = await owner(group, tmp_path, 1.0)
    original = leave_on_volume(tmp_path, GONE)
    node = joiner(group, tmp_path / "z", run=Run(BEGUN))
    assert filecmp.cmp(await node.fetch(GONE, giver.model_buffer, MODEL), original, shallow=False)


async def test_a_node_that_has_lost_its_best_file_chooses_what_is_left_without_waiting(
    group: DonorGroup, tmp_path: Path
) -> None:
    lost, left = Best(9.0, 50, "z", 1), Best(5.0, 100, "z", 2)
    write(tmp_path / "z", left)
    assert await asyncio.wait_for(joiner(group, tmp_path / "z", lost, patience_s=10 * LONG_S).choose(), LONG_S) == left
