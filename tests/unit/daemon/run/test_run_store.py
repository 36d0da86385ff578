"""What a node makes of its run's target, and what it says of it."""

from __future__ import annotations

import functools
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import model_metadata
from adpsgd_node.checkpoint.run_file import RunRecord, read_run
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.run.best import Best, Choice
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import (
    NOTHING_KNOWN,
    AskedTarget,
    Buffers,
    Finish,
    NewestCheckpoint,
    Plateau,
    Run,
    RunState,
    Target,
)
from adpsgd_node.daemon.joining.adopt import Origin
from adpsgd_node.daemon.run.run_store import NO_TARGET_AFTER_S, RunContext, RunStore
from adpsgd_node.ids import NodeId
from support.checkpoint_bench import OWN, PEER, Bench
from support.checkpoints import RUN
from support.stored_tensors import write_model

HAS_ONE = RunState(begun_ms=1, target=Target(1, 1000), dataset_size=100)
FROM_PEER = Origin(donor=PEER.id)

Keep = Callable[[Run], RunStore]


@pytest.fixture
def progress() -> ProgressCounter:
    return ProgressCounter(owner=OWN)


@pytest.fixture
def keep(make: Callable[[], Bench], progress: ProgressCounter, tmp_path: Path) -> Keep:
    """Make the keeper of a node that knows a run."""

    def keeper(run: Run) -> RunStore:
        checkpointing = make().checkpointing
        context = RunContext(
            run_id=RUN, identity=lambda: OWN, progress=lambda: progress, output=tmp_path, checkpointing=checkpointing
        )
        return RunStore(run, context)

    return keeper


def asking(samples: int | None = None, epochs: float | None = None) -> Run:
    return Run(asked=AskedTarget(samples=samples, epochs=epochs))


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


async def test_a_node_whose_target_does_not_hold_says_so_once_and_before_it_trains(
    keep: Keep, caplog: pytest.LogCaptureFixture
) -> None:
    run = asking(5000)
    keeper = keep(run)
    run.hear(HAS_ONE)
    keeper.compare_target()
    assert not warnings(caplog), "it has not joined yet"
    run.join()
    for _ in range(3):
        keeper.compare_target()
    keeper.begin(FROM_PEER)
    (warning,) = warnings(caplog)
    assert "options ask for 5000 samples, but the target of the run is 1000 samples" in warning


async def test_one_of_two_targets_named_at_the_same_moment_is_given_up_by_name(
    keep: Keep, caplog: pytest.LogCaptureFixture
) -> None:
    run = asking(500)
    keeper = keep(run)
    keeper.begin(Origin())
    assert keeper.target_samples == 500
    run.hear(HAS_ONE)
    keeper.compare_target()
    assert keeper.target_samples == 1000
    assert "options ask for 500 samples" in warnings(caplog)[0]


async def test_a_target_that_somebody_sets_is_told_by_every_node_and_is_no_warning(
    keep: Keep, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "adpsgd_node")
    run = asking(1000)
    keeper = keep(run)
    run.hear(HAS_ONE)
    keeper.begin(FROM_PEER)
    run.hear(HAS_ONE.with_target(7000))
    keeper.compare_target()
    assert not warnings(caplog)
    assert "changed to 7000 samples" in caplog.messages[-1]


async def test_epochs_are_those_of_the_run_and_a_script_with_other_data_hears_of_it(
    keep: Keep, caplog: pytest.LogCaptureFixture
) -> None:
    run = asking(epochs=10)
    keeper = keep(run)
    run.measure(70)
    run.hear(RunState(dataset_size=100))
    run.join()
    for _ in range(2):
        keeper.compare_target()
    (warning,) = warnings(caplog)
    assert "an epoch has 100 samples" in warning
    assert "the dataset of this node has 70" in warning
    assert "--epochs 10 ends the run after 1000 samples" in warning
    assert keeper.set_target(0, 2.5) == (1000, 250)


@pytest.mark.parametrize("origin", [Origin(), FROM_PEER], ids=["founds", "adopts"])
async def test_a_run_without_a_target_is_told_once_within_a_minute(
    keep: Keep, caplog: pytest.LogCaptureFixture, origin: Origin
) -> None:
    caplog.set_level("INFO")
    keeper = keep(asking())
    keeper.begin(origin)
    for now in (100.0, 100.0 + 0.9 * NO_TARGET_AFTER_S):
        keeper.tell_of_missing_target(now, steps=50)
    assert "no target" not in caplog.text, "a node that still loads may name one"
    keeper.tell_of_missing_target(159.0, steps=2)
    assert "no target" not in caplog.text, "a counter gives the target only after some steps"
    for now in (160.0, 161.0, 900.0):
        keeper.tell_of_missing_target(now, steps=50)
    assert caplog.text.count("`adpsgd-node set --samples N`") == 1
    assert not warnings(caplog), "the scripts' own end finishes such a run"


async def test_a_run_that_got_its_target_in_time_has_no_such_line(keep: Keep, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    run = asking()
    keeper = keep(run)
    keeper.begin(Origin())
    keeper.tell_of_missing_target(100.0, steps=50)
    run.hear(run.state.with_target(4000))
    keeper.tell_of_missing_target(200.0, steps=50)
    assert "no target" not in caplog.text


async def test_a_finish_is_of_the_target_that_was_reached(keep: Keep) -> None:
    """A node that comes late may name a larger one while this one writes its model."""
    run = asking(1000)
    keeper = keep(run)
    keeper.begin(Origin())
    keeper.reach()
    run.hear(run.state.with_target(9000))
    await keeper.finish(None, "")
    assert run.state.finish.revision == 1
    assert not run.state.finished


async def end_after(keeper: RunStore, samples: int, *, data_trained: bool = False) -> None:
    """Let the scripts end when the run has so many samples, in steps of 10."""
    keeper._context.progress().hear([ProgressEntry(PEER.id, samples // 10, samples)])
    keeper.stop()
    keeper.decide_end(data_trained=data_trained)
    await keeper.finish(None, "")


@pytest.mark.parametrize(
    ("option", "suggested", "samples", "data_trained", "finished"),
    [
        (1000, 0, 400, False, False),
        (1000, 0, 0, False, False),
        (None, 1000, 400, False, False),
        (1000, 0, 990, False, True),
        (1000, 0, 400, True, True),
        (None, 0, 400, False, True),
    ],
    ids=["early", "no step", "script's own target", "a step short", "counts too few", "no target"],
)
async def test_scripts_that_end_before_the_target_leave_the_run_open(
    keep: Keep, option: int | None, suggested: int, samples: int, data_trained: bool, finished: bool
) -> None:
    run = asking(option)
    keeper = keep(run)
    keeper.begin(Origin())
    run.suggest(suggested)
    await end_after(keeper, samples, data_trained=data_trained)
    assert (run.state.finished, keeper.ended_early) == (finished, not finished)


async def test_a_run_that_an_earlier_release_has_finished_early_stays_finished(keep: Keep) -> None:
    run = asking(1000)
    run.hear(replace(HAS_ONE, finish=Finish(1, 400, 40, "old", "")))
    keeper = keep(run)
    keeper.begin(FROM_PEER)
    await end_after(keeper, 400)
    assert run.state.finished
    assert not keeper.ended_early


async def test_continuing_an_open_run_makes_the_results_of_its_early_end_obsolete(keep: Keep) -> None:
    """A peer's stored state declares the run finished, and has a chosen best model."""
    best = (Best(0.5, 300, "old", 7),)
    run = asking(1000)
    keeper = keep(run)
    keeper.begin(Origin())
    run.hear(replace(run.state, finish=Finish(1, 400, 40, "old", ""), best=best, choice=Choice(1, best)))
    await end_after(keeper, 400)
    again = asking(1000)
    restarted = RunStore(again, keeper._context)
    await restarted.open()
    assert not restarted.is_finished
    restarted.begin(FROM_PEER)
    assert (again.state.target, again.state.finished) == (Target(2, 1000), False)
    assert again.state.best == best, "evaluations before the pause still count"


async def test_a_finish_whose_model_is_on_no_disk_yet_is_not_over(keep: Keep, tmp_path: Path) -> None:
    """An earlier model lies in its place, with fewer samples behind it."""
    keeper, model = keep(asking()), tmp_path / MODEL_FILE
    keeper.begin(Origin())
    for written, over in ((500, False), (1000, True), (1200, True)):
        metadata = model_metadata(run=RUN, schema=bytes(32), node="a", steps=1, samples=written, consensus_distance="0")
        write_model(model, [], metadata)
        await keeper.finish(model, "", 1000)
        assert keeper.is_finished is over
        assert bool(keeper.state.finish.digest) is over


@pytest.mark.parametrize(("written", "over"), [(1000, False), (2000, True)])
async def test_a_node_killed_before_it_wrote_the_model_of_a_longer_run_writes_it_after_its_start(
    keep: Keep, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: int, over: bool
) -> None:
    """The newest checkpoint is that of the end; the model in the folder may be of an earlier end of the run."""
    metadata = model_metadata(run=RUN, schema=bytes(32), node="a", steps=1, samples=written, consensus_distance="0")
    write_model(tmp_path / MODEL_FILE, [], metadata)
    keeper = keep(asking())
    manifest = SimpleNamespace(
        reason="finish", run_samples=2000, run_steps=20, run_extra=0, run_progress=RunProgress(2000, 20), node=OWN
    )
    newest = SimpleNamespace(manifest=manifest, decode_extra=lambda *_: None)
    monkeypatch.setattr(keeper._context.checkpointing.restorer, "newest", lambda _: newest)
    await keeper.open()
    assert keeper.is_finished is over


@pytest.mark.parametrize("content", [b"", bytes(500), b'{"version": 1, "ru'])
async def test_a_damaged_record_gives_way_to_the_copy_in_a_checkpoint_and_is_written_again(
    keep: Keep, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes
) -> None:
    (tmp_path / "run.json").write_bytes(content)
    copy = RunRecord(run_id=RUN, state=replace(HAS_ONE, adascale=Mode.ON))
    keeper = keep(run := Run())
    monkeypatch.setattr(keeper._context.checkpointing.restorer, "run_record", lambda: copy)
    await keeper.open()
    assert run.state == copy.state
    assert keeper.needs_saving


async def test_a_cut_of_the_rate_that_only_the_checkpoint_has_is_kept(keep, monkeypatch):
    await keep(Run(HAS_ONE)).save()
    cut = Plateau(cuts=1, calls=3, rate=0.1)
    record = RunRecord(run_id=RUN, state=RunState(begun_ms=1, plateau=cut))
    manifest = SimpleNamespace(reason="interval", run_progress=RunProgress(300, 3))
    newest = SimpleNamespace(manifest=manifest, decode_extra=lambda *_: record)
    keeper = keep(run := Run())
    monkeypatch.setattr(keeper._context.checkpointing.restorer, "newest", lambda _: newest)
    await keeper.open()
    assert (run.state.plateau, run.state.target) == (cut, HAS_ONE.target)


async def test_a_node_that_has_gone_on_with_an_earlier_start_still_belongs_to_it_after_a_kill(keep, monkeypatch):
    await keep(Run(replace(HAS_ONE, begun_ms=636))).save()
    record = RunRecord(run_id=RUN, state=replace(HAS_ONE, begun_ms=609))
    manifest = SimpleNamespace(reason="interval", run_progress=RunProgress(300, 3))
    newest = SimpleNamespace(manifest=manifest, decode_extra=lambda *_: record)
    keeper = keep(run := Run())
    monkeypatch.setattr(keeper._context.checkpointing.restorer, "newest", lambda _: newest)
    await keeper.open()
    assert run.state.begun_ms == 609


@pytest.mark.parametrize(
    ("known", "trained", "origin", "buffers"),
    [
        (NOTHING_KNOWN, 0, Origin(), Buffers.OWN),
        (RunState(target=Target(1, 1000)), 0, Origin(), Buffers.OWN),
        (RunState(begun_ms=1), 0, Origin(), Buffers.AVERAGED),
        (RunState(newest_checkpoint=NewestCheckpoint(100, 10, "b")), 0, Origin(), Buffers.AVERAGED),
        (RunState(finish=Finish(0, 100, 10, "b", "")), 0, Origin(), Buffers.AVERAGED),
        (NOTHING_KNOWN, 100, Origin(), Buffers.AVERAGED),
        (NOTHING_KNOWN, 0, FROM_PEER, Buffers.AVERAGED),
    ],
    ids=["founded", "only-its-target-named", "begun", "kept", "finished", "trained", "adopted"],
)
async def test_only_a_run_that_nobody_has_trained_before_has_the_new_rule_for_buffers(
    keep: Keep, progress: ProgressCounter, known: RunState, trained: int, origin: Origin, buffers: Buffers
) -> None:
    run = Run(known)
    keeper = keep(run)
    progress.hear([ProgressEntry(NodeId("b", 1), trained // 10, trained)])
    keeper.begin(origin)
    assert run.state.buffers is buffers


@pytest.mark.parametrize(
    ("before", "advice"),
    [(1000, "--samples above 1000. To"), (2000, "--samples above 1000, and not with the value of this start")],
)
async def test_a_finished_run_says_from_which_target_it_trains_on(keep: Keep, before: int, advice: str) -> None:
    run = Run(RunState(begun_ms=1, target=Target(1, before)).with_target(1000))
    run.note(replace(run.state, finish=Finish(2, 1000, 10, "a", "")))
    assert advice in str(keep(run).finished_error(""))


@pytest.mark.parametrize(
    ("asked", "longer", "command"),
    [
        (AskedTarget(epochs=10), "--epochs above 10.08.", "--epochs 4.25`"),
        (AskedTarget(steps=100), "--steps above 126.", "--samples 425`"),
        (AskedTarget(), "--samples above 1008.", "--samples 425`"),
    ],
)
async def test_advice_uses_the_option_that_the_node_was_started_with(
    keep: Keep, asked: AskedTarget, longer: str, command: str
) -> None:
    keeper = keep(Run(replace(HAS_ONE, finish=Finish(1, 1008, 126, "a", "")), asked))
    assert longer in str(keeper.finished_error(""))
    assert keeper.set_command(425).endswith(command)


async def test_advice_in_samples_counts_the_extra_samples_of_the_gain(keep: Keep) -> None:
    state = replace(RunState(begun_ms=1).with_target(1000), finish=Finish(1, 1500, 150, "a", "", extra=495))
    assert "--samples above 1500." in str(keep(Run(state)).finished_error(""))


@pytest.mark.parametrize(("asked", "advised"), [(AskedTarget(steps=120), 1800), (AskedTarget(samples=1200), 1200)])
async def test_advised_samples_include_those_that_the_gain_has_added(keep: Keep, progress, asked, advised) -> None:
    progress.hear([ProgressEntry(NodeId("b", 1), 150, 1500, extra=600)])
    assert keep(Run(asked=asked)).set_command(1200) == f"`adpsgd-node set --samples {advised}`"


async def start_again(keep: Keep, asked: AskedTarget, *, trains: bool = True) -> tuple[Run, RunStore]:
    """Start a node in the folder of its previous start, let it copy a peer's model, and store its record."""
    run = Run(asked=asked)
    keeper = keep(run)
    await keeper.open()
    run.hear(HAS_ONE)
    if trains:
        run.join()
        keeper.begin(FROM_PEER)
    if keeper.needs_saving:
        await keeper.save()
    return run, keeper


@pytest.fixture
async def restart(keep: Keep, progress: ProgressCounter) -> Callable[..., Awaitable[tuple[Run, RunStore]]]:
    """Start a node of a run that has trained 400 of 1000 samples; all starts share one `Checkpointing`."""
    progress.hear([ProgressEntry(PEER.id, 40, 400)])
    context = keep(Run())._context
    return functools.partial(start_again, lambda run: RunStore(run, context))


@pytest.mark.parametrize("before", [AskedTarget(epochs=10), AskedTarget(steps=100), AskedTarget()])
@pytest.mark.parametrize(
    ("asked", "target"),
    [
        (AskedTarget(epochs=20), 2000),
        (AskedTarget(epochs=5), 500),
        (AskedTarget(samples=400), 400),
        (AskedTarget(epochs=3), 1000),
        (AskedTarget(), 1000),
    ],
)
async def test_a_retyped_target_replaces_that_of_the_run_unless_it_is_below_the_progress(
    restart, caplog: pytest.LogCaptureFixture, before: AskedTarget, asked: AskedTarget, target: int
) -> None:
    await restart(before)
    run, _ = await restart(asked)
    assert run.state.target.samples == target
    assert run.state.real_target == (asked.samples is not None)
    assert ["has trained 400 already" in text for text in warnings(caplog)] == [True] * (asked.epochs == 3)


async def test_a_first_start_does_not_replace_the_target_and_neither_does_the_same_command_later(restart) -> None:
    for _ in range(2):
        run, _ = await restart(AskedTarget(epochs=20))
        assert run.state.target == HAS_ONE.target


async def test_an_unchanged_command_does_not_undo_a_target_that_was_set(restart) -> None:
    await restart(AskedTarget(epochs=10))
    _, keeper = await restart(AskedTarget(epochs=20))
    keeper.set_target(0, 7)
    await keeper.save()
    run, _ = await restart(AskedTarget(epochs=20))
    assert run.state.target.samples == 700


@pytest.mark.parametrize("samples", [600, 3000])
async def test_retyped_steps_wait_for_the_script_even_through_a_failed_start(restart, samples: int) -> None:
    await restart(AskedTarget(epochs=10))
    await restart(AskedTarget(steps=samples // 10))
    run, keeper = await restart(AskedTarget(steps=samples // 10))
    assert keeper.target_samples == 0, "the script must not plan by the old target"
    run.suggest(samples)
    keeper.compare_target()
    assert run.state.target == Target(2, samples)


@pytest.mark.parametrize(
    ("first", "other"),
    [(AskedTarget(epochs=10), AskedTarget(epochs=8)), (AskedTarget(steps=100), AskedTarget(steps=80))],
)
async def test_only_a_retyped_target_undoes_an_early_end(restart, first, other) -> None:
    run, keeper = await restart(first)
    run.suggest(1000 if first.steps else 0)
    keeper.end_here()
    run.note(replace(run.state, finish=Finish(run.state.target.revision, 400, 40, "a", "")))
    await keeper.save()
    run, _ = await restart(first, trains=False)
    assert not run.has_more_to_train
    run, _ = await restart(other, trains=False)
    assert run.has_more_to_train
    run.suggest(800 if other.steps else 0)
    assert (run.state.finished, run.state.target.samples) == (False, 800)


async def test_the_target_of_the_scripts_loop_is_stored_and_outlasts_a_start_that_does_not_train(
    keep: Keep, tmp_path: Path
) -> None:
    run = Run()
    keeper = keep(run)
    keeper.begin(Origin())
    await keeper.save()
    run.suggest(300)
    assert keeper.needs_saving
    await keeper.save()
    assert not keeper.needs_saving
    assert read_run(tmp_path).script_target == 300

    restarted = keep(Run())
    await restarted.open()
    await restarted.save()
    assert read_run(tmp_path).script_target == 300
