"""A loop that restarts has the rates and buffers of one machine, and habits that the run cannot follow are named."""

import itertools
import pickle
import select
import warnings
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import adpsgd_node
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.run.run_state import Plateau
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.loader import Batches, assign_loader
from adpsgd_node.trainer.node import loop_of
from adpsgd_node.trainer.reporting import unchanged_script
from support.assigning_daemon import reading_ahead, scripts

pytestmark = pytest.mark.extended

SIZE, BATCH = 80, 4
TWO = DataParallelRank(0, 2)


@pytest.fixture
def said():
    """Return a function that lists the texts of the RuntimeWarnings so far."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        yield lambda: [str(one.message) for one in caught if one.category is RuntimeWarning]


def joined(script, epochs=4, before=0, others=0, **options):
    node = script.join(before=before, target=epochs * SIZE, place=TWO if others else None, **options)
    script.others = others
    script.assign((before, 9 * SIZE))
    return node.loader(DataLoader(range(SIZE), BATCH, shuffle=True))


def test_skipped_epochs_are_explained_once_and_shown_to_the_script(script, said, capsys, monkeypatch):
    monkeypatch.setattr("adpsgd_node.trainer.reporting.skipped_epochs.TRACKERS", ())  # other tests import some
    loader, skipped = joined(script, before=3 * SIZE), []
    for _ in range(4):
        script.train(loader)
        skipped.append(adpsgd_node.epoch_is_skipped())
    (line,) = capsys.readouterr().err.splitlines()
    assert skipped == [True, True, True, False]
    assert "skips epochs 0 to 2" in line
    assert said() == []


def test_warnings_are_the_same_if_they_differ_only_in_their_numbers(script, said):
    check, start = loop_of(script.join()).check, "the script has a counter that follows the run, and that "
    for rest in ("is 3 at train.py:7", "is 40 at train.py:7", "is 3 at train.py:9", "divides a sum"):
        check.warn(start + rest)
    assert said() == [start + "is 3 at train.py:7", start + "is 3 at train.py:9", start + "divides a sum"]


@pytest.mark.parametrize(("epochs", "warns"), [(3, False), (6, True)])
def test_a_loop_that_ends_with_the_skipped_epochs_is_told_if_the_run_goes_on(script, said, epochs, warns):
    loader = joined(script, epochs, before=3 * SIZE - BATCH * (not warns))
    for _ in range(3):
        script.train(loader)
    loop_of(script.node).finish(FinishReason.ASKED)
    assert any("give it more" in text for text in said()) == warns


@pytest.mark.parametrize("has_dry_steps", [False, True])
def test_a_node_that_keeps_falling_behind_is_told_if_its_script_skips_epochs(script, said, has_dry_steps):
    loader = joined(script, epochs=9)
    loop_of(script.node).check.has_all_iterations = has_dry_steps
    script.train(loader)
    script._before = 5 * SIZE
    script.header.global_samples = 6 * SIZE
    for _ in range(5):
        script.train(loader)
    assert ["is behind" in text for text in said()] == ([] if has_dry_steps else [True])


@pytest.mark.parametrize("how", ["plateau", "plateau after a warm-up", "by hand"])
def test_rates_that_react_to_a_metric_are_those_before_the_stop(monkeypatch, tmp_path, capsys, how):
    def session(before, losses, restore=""):
        with scripts(monkeypatch) as script:
            rates, best = [], float("inf")
            warm_up = lr_scheduler.LinearLR(script.optimizer, 0.5, total_iters=1) if "warm-up" in how else None
            plateau = lr_scheduler.ReduceLROnPlateau(script.optimizer, factor=0.5, patience=0) if "pl" in how else None
            loader = joined(script, 6, before, restore=restore, state_folder=str(tmp_path))
            script.optimizer.register_step_pre_hook(lambda one, *_: rates.append(one.param_groups[0]["lr"]))
            for epoch, loss in enumerate(losses):
                script.header.save_state = int(epoch == 4)
                script.train(itertools.islice(loader, 3 if epoch == 4 else None))
                if warm_up and not epoch:
                    warm_up.step()
                if plateau:
                    plateau.step(loss)
                elif loss >= best:
                    script.optimizer.param_groups[0]["lr"] *= 0.5
                best = min(best, loss)
            while script.header.state_saved < script.header.save_state:
                select.select([], [], [], 0.01)
            return [rate for rate in rates if rate]

    assert session(0, [5, 4, 4, 3, 2])[-1] == pytest.approx(0.05)
    assert session(4 * SIZE + 8, [2] * 5, str(tmp_path / "state-1.pt")) == pytest.approx([0.05] * 3)
    assert "about 1 s" in capsys.readouterr().err


@pytest.mark.parametrize(("of_the_run", "expected"), [(0.025, [0.025, 0.0125]), (0.4, [0.1, 0.05])])
def test_a_late_script_goes_on_with_the_runs_plateau_scheduler(script, said, of_the_run, expected):
    plateau, rates = lr_scheduler.ReduceLROnPlateau(script.optimizer, factor=0.5, patience=1), []
    loader = joined(script, 5, before=3 * SIZE)
    script.header.plateau = Plateau(cuts=2, calls=3, bad=1, best=0.5, rate=of_the_run)
    script.optimizer.register_step_pre_hook(lambda one, *_: rates.append(one.param_groups[0]["lr"]))
    for _ in range(5):
        script.train(loader)
        plateau.step(1.0)
    assert list(dict.fromkeys(filter(None, rates))) == expected
    assert script.header.own_plateau == Plateau(cuts=3, calls=5, bad=1, best=0.5, rate=expected[-1], recent_cuts=0b10)


def test_a_first_epoch_that_begins_with_a_no_op_step_has_its_call_of_the_plateau_scheduler(script, said):
    """Under `--auto`, a joining script has taken its first batch before it gets the run's model."""
    plateau = lr_scheduler.ReduceLROnPlateau(script.optimizer)
    node = script.join(before=SIZE // 2, target=2 * SIZE)
    script.assign((SIZE // 2, 2 * SIZE))
    rest = Batches(assign_loader(DataLoader(range(SIZE), BATCH), loop_of(node)))
    rest.adopt(1)
    script.train(itertools.chain([list(range(BATCH))], rest))
    plateau.step(1.0)
    assert (script.no_op_steps, script.trained.total()) == (1, SIZE // 2)
    assert plateau.last_epoch == 1
    assert script.header.own_plateau == Plateau(calls=1, best=1.0, rate=0.1)


def test_a_second_plateau_scheduler_is_not_shared_and_gets_a_warning(script, said):
    schedulers = [lr_scheduler.ReduceLROnPlateau(script.optimizer) for _ in range(2)]
    script.join(place=DataParallelRank(0, 2), scheduler=schedulers)
    script.train([[0]])
    schedulers[1].step(1.0)
    assert script.header.own_plateau is None
    assert ["ReduceLROnPlateau" in text for text in said()] == [True]


def test_a_followed_scheduler_of_epochs_makes_no_step_at_the_rate_of_a_guess(script, said):
    loader, rates = joined(script, before=SIZE // 2), []
    script.node.follow(lr_scheduler.ExponentialLR(script.optimizer, 0.5))
    script.optimizer.register_step_pre_hook(lambda one, *_: rates.append(one.param_groups[0]["lr"]))
    script.train(loader)
    assert {rate for rate in rates if rate} == {0.1}


class MomentumWithoutGradients(torch.optim.SGD):
    """Takes a missing gradient for zero, as the reference implementation of Muon does."""

    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.data -= group["lr"] * parameter.data.sign()


@pytest.mark.parametrize("wrap", [iter, reading_ahead])
@pytest.mark.parametrize("before", [0, SIZE], ids=["after the end", "in a skipped epoch"])
@pytest.mark.parametrize("every", [1, 2], ids=["each batch", "a short first step"])
def test_a_no_op_step_changes_neither_statistics_nor_weights(script, said, wrap, before, every):
    script.model = nn.Sequential(nn.Linear(1, 2), nn.BatchNorm1d(2))
    script.optimizer = MomentumWithoutGradients(script.model.parameters(), lr=0.1)
    loader = joined(script, epochs=1 + before // SIZE, before=before)

    def one_pass():
        for index, batch in enumerate(wrap(loader)):
            script.model(batch.float()[:, None]).sum().backward()
            if index % every == 0:
                script.optimizer.step()
        return {name: value.clone() for name, value in script.model.state_dict().items()}

    if not before:
        assert one_pass()["1.num_batches_tracked"] == SIZE // BATCH
        script.header.global_samples = SIZE
    state = {name: value.clone() for name, value in script.model.state_dict().items()}
    torch.testing.assert_close(one_pass(), state, rtol=0, atol=0)
    assert script.optimizer.param_groups[0]["lr"] == 0.1


def test_a_no_op_step_that_follows_a_skipped_epoch_changes_no_statistics(script, said):
    script.model = nn.Sequential(nn.Linear(1, 2), nn.BatchNorm1d(2))
    script.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1)
    loader = joined(script, epochs=2, before=SIZE)
    for _ in range(2):
        for batch in loader:
            script.model(batch.float()[:, None]).sum().backward()
            script.optimizer.step()
            loop_of(script.node).no_ops.skip_next(catching_up=True)  # as while the script's counter has yet to be found
    assert script.model[1].num_batches_tracked == 0


@pytest.mark.parametrize("before", [SIZE // 2, 3 * SIZE, 7 * SIZE + 16])
def test_a_late_loop_whose_first_step_is_short_has_the_runs_rate(script, said, before):
    scheduler = lr_scheduler.LambdaLR(script.optimizer, lambda step: max(0, 1 - step / 40))
    loader = joined(script, 8, before)
    while len(script.rates) < 2:
        for index, batch in enumerate(loader):
            script.backward(batch)
            if index % 4 == 0:
                script.step()
                scheduler.step()
    assert script.rates[0] == pytest.approx(0.1 * (1 - before / (8 * SIZE)), abs=0.1 / 40)


class WarmUp(lr_scheduler.LRScheduler):
    """Leaves all steps after the warm-up to another scheduler, and then no longer counts them."""

    def __init__(self, optimizer, steps, then):
        self.steps, self.then = steps, then
        super().__init__(optimizer)

    def get_lr(self):
        return [rate * (self.last_epoch + 1) / (self.steps + 1) for rate in self.base_lrs]

    def step(self):
        if self.last_epoch < self.steps:
            super().step()
        else:
            self.then.step()


@pytest.mark.parametrize("named", [False, True])
def test_a_scheduler_that_another_one_calls_is_not_moved_twice(script, said, named):
    def make(optimizer):
        return WarmUp(optimizer, 8, lr_scheduler.CosineAnnealingLR(optimizer, 72))

    alone, expected = make(torch.optim.SGD([nn.Parameter(torch.ones(1))], lr=0.1)), []
    for _ in range(80):
        expected.append(alone.optimizer.param_groups[0]["lr"])
        alone.step()
    scheduler = make(script.optimizer)
    loader = joined(script, others=3, **({"scheduler": scheduler} if named else {}))
    for batch in itertools.chain.from_iterable([loader] * 4):
        script.train([batch])
        scheduler.step()
    assert script.rates == pytest.approx(expected[::4])


def test_named_schedulers_need_no_search_and_no_class_of_torch(script, monkeypatch):
    monkeypatch.setattr("adpsgd_node.trainer.rate.rates.instances_where", None)

    class Counting:
        calls = 0

        def step(self):
            self.calls += 1

    own, of_torch = Counting(), lr_scheduler.StepLR(script.optimizer, 100)
    for batch in joined(script, others=1, scheduler=[own, of_torch]):
        script.train([batch])
        own.step()
        of_torch.step()
    assert own.calls == of_torch.last_epoch == 20


def test_an_optimizer_is_no_scheduler(script):
    with pytest.raises(ConfigError, match="SGD as scheduler"):
        adpsgd_node.join(script.model, script.optimizer, scheduler=script.optimizer)


@pytest.mark.parametrize(
    ("by_step", "planned", "advice"),
    [(True, 80, None), (True, 40, "--steps 40"), (False, 4, None), (False, 2, "--epochs 2"), (False, 8, "--epochs 8")],
)
def test_a_schedule_that_contradicts_the_target_is_named_in_the_first_steps(script, said, by_step, planned, advice):
    scheduler = lr_scheduler.CosineAnnealingLR(script.optimizer, planned)
    for batch in itertools.islice(joined(script), 3):
        script.train([batch])
        if by_step:
            scheduler.step()
    assert [advice in text for text in said()] == [True] * bool(advice)


def mean_by_loader(script, loader):
    total = 0
    for batch in loader:
        total += script.train([batch])
    return total / len(loader)


def mean_by_data(script, loader):
    return sum(script.train([batch]) for batch in loader) / len(loader.dataset)


def mean_by_variable(script, loader):
    sizes, losses = {"train": len(loader.dataset)}, []
    for batch in loader:
        losses.append(script.train([batch]))  # noqa: PERF401 - the loop is what is tested
    return sum(losses) / sizes["train"]


def epoch_by_range(script, loader):
    batches = itertools.chain.from_iterable([loader] * 2)
    for _ in range(len(loader)):
        script.train([next(batches)])


def epoch_of_an_engine(script, loader):
    state, batches = SimpleNamespace(epoch_length=len(loader), count=0), itertools.chain.from_iterable([loader] * 2)
    while True:
        state.count += script.train([next(batches)])
        if state.count == state.epoch_length:
            break


def limit_by_break(script, loader):
    done, settings = 0, SimpleNamespace(max_steps=30)
    for _ in range(2):
        for batch in loader:
            done += script.train([batch])
            if done >= settings.max_steps:
                return


def resumed_at_epoch_3(script, loader):
    for epoch in range(3, 100):
        for batch in loader:
            script.train([batch])
        if epoch + 1 >= 6:
            return


def harmless(script, loader):
    total, done, other = 0, 0, DataLoader(range(SIZE), BATCH)
    for _ in range(2):
        for index, batch in enumerate(loader):
            total += index / len(loader) + (index + 1 == len(loader))
            done += script.train([batch])
            if index == 15 or done >= 4 * len(other) or done == 80:
                break
        right = len(list(other))
    return total / len(other), total / (index + 1), right / len(loader)


@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize(
    ("loop", "words"),
    [
        (mean_by_loader, "a mean over an epoch"),
        (mean_by_data, "a mean over an epoch"),
        (mean_by_variable, "a mean over an epoch"),
        (epoch_by_range, "takes len(loader) batches"),
        (epoch_of_an_engine, "takes len(loader) batches"),
        (limit_by_break, "--steps 30"),
        (harmless, None),
        (resumed_at_epoch_3, None),
    ],
)
def test_habits_that_go_wrong_on_several_nodes_are_named_with_their_line(script, said, loop, words, others):
    loop(script, joined(script, others=others))
    assert [words in text and f"{__file__}:" in text for text in said()] == [True] * bool(words and others)


def test_the_schedule_of_an_engine_that_makes_all_steps_counts_each_call_once(script, said):
    scheduler = torch.optim.lr_scheduler.StepLR(script.optimizer, 1, 0.5)
    loader, positions = joined(script, epochs=0, others=1), []
    state, batches = SimpleNamespace(epoch_length=len(loader)), itertools.chain.from_iterable([loader] * 20)
    for _ in range(4):
        state.count = 0
        while True:
            state.count += script.train([next(batches)])
            if state.count == state.epoch_length:
                break
        scheduler.step()
        positions.append(scheduler.last_epoch)
    assert positions == [1, 2, 3, 4]
    assert len(said()) == 1


@pytest.mark.parametrize("unchanged", [False, True])
def test_a_step_on_a_loader_of_another_size_is_named_at_once(script, said, monkeypatch, unchanged):
    monkeypatch.setattr(unchanged_script, "_lines", unchanged_script.LOOP_LINES * unchanged)
    script.train(joined(script))
    other = itertools.islice(script.node.loader(DataLoader(range(50), BATCH)), 1)
    if unchanged:
        with pytest.raises(ConfigError, match="80 samples and one of 50"):
            script.train(other)
    else:
        script.train(other)
        assert ["80 samples and one of 50" in text for text in said()] == [True]


@pytest.mark.parametrize("sizes", [(2, 2, 2), (1, 2, 2), (6, 4, 2, 2)], ids=["equal", "short first", "overflows"])
def test_the_option_steps_becomes_the_samples_of_one_machine_once(script, sizes):
    batches, targets = iter(script.join(target_steps=12).loader(DataLoader(range(SIZE), BATCH))), set()
    for size in sizes:
        script.train(itertools.islice(batches, size), size)
        targets.add(script.header.script_target)
    assert targets - {0} == {12 * 2 * BATCH}


def test_steps_of_different_sizes_are_as_many_as_the_script_asks_for(script):
    node, sizes = script.join(batch_size=32), itertools.cycle([8, 56, 20, 9, 41])
    steps = []
    for step in node.steps(100):
        node.batch_size = next(sizes)
        script.train([[0]])
        steps.append(step)
    assert (steps, script.header.script_target) == (list(range(100)), script.header.samples)


def test_a_second_stage_goes_on_with_the_next_epoch(script):
    loader = joined(script)
    for _ in range(2):
        script.train(loader)
    script.node.detach()
    loader = joined(script, before=2 * SIZE)
    assert [script.train(loader) for _ in range(2)] == [20, 20]


def test_a_loader_and_its_open_pass_can_be_pickled(script):
    batches = iter(loader := joined(script))
    script.train([next(batches)])
    copied, _ = pickle.loads(pickle.dumps((loader, batches)))
    assert sorted(torch.cat(list(copied)).tolist()) == list(range(SIZE))


def test_a_script_that_exits_at_its_time_limit_leaves_the_state_of_its_optimizer(script, tmp_path):
    script.train(joined(script, state_folder=str(tmp_path)))
    with pytest.raises(SystemExit), script.node:
        raise SystemExit(0)
    assert [path.name for path in tmp_path.glob("state-*.pt")] == ["state-1.pt"]


class Resuming(DataLoader):
    """Goes on from a loaded position, by the attributes of torchdata's StatefulDataLoader."""

    next_iter_state, _initial_iter_for_state_dict = 2, False

    def __iter__(self):
        return itertools.islice(super().__iter__(), self.next_iter_state, None)


def test_a_loader_that_has_loaded_its_position_skips_no_samples_of_the_run(script):
    script.train(script.join(target=SIZE).loader(Resuming(range(SIZE), BATCH)))
    assert sorted(script.trained.elements()) == list(range(SIZE))


def test_a_warning_shows_the_line_of_the_script(script):
    with pytest.warns(RuntimeWarning, match="dataset_size") as caught:
        script.train(joined(script, dataset_size=2 * SIZE))
    assert caught[0].filename.endswith("assigning_daemon.py")
