"""Loops of all kinds train on each assigned sample once, in the passes of one machine, by loader and by sampler."""

from __future__ import annotations

import copy
import itertools
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torch.utils.data.datapipes.iter import IterableWrapper

from adpsgd_node.core.assignment import Ranges
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.assigned_table import Supply
from adpsgd_node.model_buffer.header import Command, DataParallelRank
from adpsgd_node.trainer.checkpoint.optimizer_state import LastStep, note_last_step
from adpsgd_node.trainer.data import assigned_samples
from adpsgd_node.trainer.data.order import ShuffledOrder
from adpsgd_node.trainer.random_numbers.seeds import seed_of
from support.assigning_daemon import Script, reading_ahead

pytestmark = pytest.mark.extended

SIZE = 200
DATA = range(SIZE)
ONCE = Counter(DATA)
Make = Callable[..., DataLoader]


@pytest.fixture(params=["loader", "sampler"])
def make(request: pytest.FixtureRequest, script: Script) -> Make:
    def loader(batch: int = 8, data: Any = DATA, **options: Any) -> DataLoader:
        if request.param == "sampler":
            return DataLoader(data, batch, sampler=script.node.sampler(data), **options)
        return script.node.loader(DataLoader(data, batch, shuffle=True, **options))

    return loader


@pytest.fixture
def alone(script: Script) -> Script:
    """A node that is assigned one epoch, in parts as they come from other nodes."""
    script.join(target=SIZE)
    script.assign((0, 40), (120, 200), (40, 120))
    return script


@pytest.mark.parametrize(
    ("workers", "wrap", "accumulation"),
    [*itertools.product([0], [iter, reading_ahead], [1, 5]), (2, iter, 5), (2, reading_ahead, 1)],
)
def test_a_pass_trains_on_everything_once_and_counts_it(alone: Script, make: Make, workers, wrap, accumulation) -> None:
    counted = []
    alone.optimizer.register_step_post_hook(lambda *_: counted.append(alone.header.samples))
    alone.train(wrap(make(num_workers=workers)), accumulation)
    assert alone.trained == ONCE
    assert counted == list(range(8 * accumulation, SIZE + 1, 8 * accumulation))
    assert alone.header.assigned.trained == SIZE


@pytest.mark.parametrize("workers", [0, 2])
def test_what_no_step_has_used_is_drawn_again(alone: Script, make: Make, workers: int) -> None:
    for steps in (3, 1, 0, 5, SIZE):
        alone.train(itertools.islice(make(num_workers=workers), steps))
    assert alone.trained == ONCE


def test_a_loop_that_takes_only_first_batches_goes_through_the_data(alone: Script, make: Make) -> None:
    loader = make()
    for _ in range(SIZE // 8):
        alone.train([next(iter(loader))])
    assert alone.trained == ONCE


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("keeps", [False, True])
def test_a_look_at_the_first_batch_costs_nothing(alone: Script, make: Make, workers: int, keeps: bool) -> None:
    loader, kept = make(num_workers=workers), []
    next(iter(loader))
    for number, batch in enumerate(loader):
        alone.train([batch])
        if number in (4, 9):
            next(look := iter(loader))
            kept += [look] * keeps
            del look
    assert alone.trained == ONCE


@pytest.mark.parametrize("gradients", [False, True])
def test_a_pass_without_steps_is_whole_and_costs_nothing(script: Script, make: Make, gradients: bool) -> None:
    script.join(target=2 * SIZE)
    script.assign((96, 200), (200, 400))
    loader = make()
    with torch.set_grad_enabled(gradients):
        assert Counter(torch.cat(list(loader)).tolist()) == ONCE
    assert script.header.samples == script.header.assigned.trained == 0
    script.assign((0, 96))
    script.train(itertools.islice(loader, 1))
    assert (script.trained.total(), script.no_op_steps) == (8, 0)
    assert script.header.assigned.released == (304 if gradients else 0), "other nodes can have what it has read"


def test_batches_without_a_step_count_as_taken(alone: Script, make: Make) -> None:
    alone.train(batch for number, batch in enumerate(make()) if number % 5 != 4)
    alone.node.finish()
    assert (alone.trained.total(), alone.header.samples) == (160, SIZE)


def test_a_short_batch_within_a_pass_adds_no_samples_to_the_count(script: Script, make: Make) -> None:
    script.join(target=2 * SIZE, batch_size=16)
    script.assign((160, 200), (200, 232), then=Supply.OVER)
    script.train(make(16))
    assert script.header.samples == script.trained.total() == 72


@pytest.mark.parametrize(
    ("make", "left", "wrap", "workers", "gradients"),
    [
        *itertools.product(["loader", "sampler"], [0, 8], [iter], [0], [True]),
        ("loader", 16, reading_ahead, 1, True),
        # These reach the last sample before a backward pass is due, so only `no_grad` tells them from training.
        ("loader", 8, reading_ahead, 0, False),
        ("sampler", 16, reading_ahead, 1, False),
    ],
    indirect=["make"],
)
def test_an_evaluation_is_whole_when_few_samples_are_left(script, make, left, wrap, workers, gradients) -> None:
    script.join(target=2 * SIZE)
    script.assign((0, SIZE + left), then=Supply.OVER)
    loader = make(num_workers=workers)
    script.train(wrap(loader))
    with torch.set_grad_enabled(gradients):
        assert Counter(sample for batch in wrap(loader) for sample in batch.tolist()) == ONCE
    assert script.header.samples == SIZE


@pytest.mark.parametrize("wrap", [iter, reading_ahead])
def test_a_last_pass_of_one_batch_is_not_taken_for_an_evaluation(script: Script, make: Make, wrap) -> None:
    script.join(target=2 * SIZE)
    script.assign((0, SIZE + 8), then=Supply.OVER)
    loader = make()
    assert [script.train(wrap(loader)) for _ in range(2)] == [SIZE // 8, 1]


@pytest.mark.parametrize(("drop_last", "sizes"), [(False, [64, 64, 64, 8]), (True, [64, 64, 64])])
def test_one_node_has_the_batches_of_one_machine(script: Script, make: Make, drop_last, sizes) -> None:
    script.join(target=3 * SIZE)
    script.assign((0, 3 * SIZE))
    loader = make(64, drop_last=drop_last)
    passes = [[len(batch) for batch in loader if script.train([batch])] for _ in range(3)]
    assert passes == [sizes] * 3
    assert (len(loader), script.header.samples) == (len(sizes), 3 * SIZE)


@pytest.mark.parametrize("wrap", [iter, reading_ahead])
@pytest.mark.parametrize("accumulation", [1, 3])
def test_passes_end_with_the_runs_epochs_after_whole_steps(script: Script, make: Make, wrap, accumulation) -> None:
    script.join(target=4 * SIZE)
    script.assign((0, 4 * SIZE))
    script.others, loader = 1, make(4)
    for epoch in range(1, 5):
        assert script.train(wrap(loader), accumulation) % accumulation == 0
        assert 0 <= script.header.global_samples - epoch * SIZE <= 4 * 4 * accumulation
    assert (len(loader), script.no_op_steps) == (50, 0)


def test_a_late_node_goes_through_past_epochs_with_a_no_op_step_each(script: Script, make: Make) -> None:
    script.join(before=3 * SIZE + 40, target=5 * SIZE)
    script.assign((3 * SIZE + 40, 3 * SIZE + 48))
    loader = make()
    assert [script.train(loader) for _ in range(3)] == [1, 1, 1]
    assert (script.no_op_steps, script.header.step, script.header.assigned.released) == (3, 0, 8)
    script.assign((3 * SIZE + 40, 5 * SIZE))
    assert [script.train(loader) for _ in range(2)] == [20, 25]


def test_a_loop_that_asks_should_stop_has_no_passes_of_its_sampler_for_past_epochs(script: Script) -> None:
    node = script.join(before=3 * SIZE + 40, target=5 * SIZE)
    script.assign((3 * SIZE + 40, 5 * SIZE))
    loader, passes = DataLoader(DATA, 8, sampler=node.sampler(DATA)), []
    while not node.should_stop:
        passes.append(script.train(loader))
    assert passes == [20, 25]


@pytest.mark.parametrize("shows", ["loader", "sampler", "scheduler", "scheduler of steps"])
def test_a_script_that_has_resumed_is_not_sent_through_its_epochs_again(script: Script, shows: str) -> None:
    sampler = DistributedSampler(DATA, 1, 0)
    scheduler = torch.optim.lr_scheduler.StepLR(script.optimizer, 1000)
    scheduler.last_epoch = {"scheduler": 2, "scheduler of steps": 2 * 5}.get(shows, 0)
    loader = script.join(before=4 * SIZE, target=5 * SIZE).loader(DataLoader(DATA, 8, sampler=sampler))
    for epoch in range(2, 5):
        if epoch == 4:
            script.assign((4 * SIZE, 5 * SIZE))
        {"loader": loader, "sampler": sampler}.get(shows, DistributedSampler(DATA, 1, 0)).set_epoch(epoch)
        for number, batch in enumerate(loader, 1):
            script.backward(batch)
            if number % 5 == 0:
                script.step()
                if shows == "scheduler of steps":
                    scheduler.step()
    assert script.trained.total() == SIZE
    assert script.no_op_steps == (1 if shows == "scheduler of steps" else 2), "its first steps show what it counts"


def test_a_short_first_step_does_not_hide_the_epoch_at_which_a_script_has_resumed(script: Script) -> None:
    scheduler = torch.optim.lr_scheduler.StepLR(script.optimizer, 1000)
    scheduler.last_epoch = 2 * 7  # two epochs of 25 batches, with a step after the first and after every fourth
    loader = script.join(before=2 * SIZE, target=4 * SIZE).loader(DataLoader(DATA, 8))
    script.assign((2 * SIZE, 4 * SIZE))
    for _ in range(2, 4):
        for index, batch in enumerate(loader):
            script.backward(batch)
            if index % 4 == 0:
                script.step()
                scheduler.step()
    assert script.trained.total() >= 2 * SIZE - 5 * 8, "only the first two steps may be no-op steps"


def test_batches_that_a_resumed_script_reads_past_are_drawn_again(script: Script) -> None:
    script.optimizer.state[script.model.weight]["step"] = torch.tensor(10.0)
    loader = script.join(before=80, target=SIZE).loader(DataLoader(DATA, 8))
    script.assign((80, SIZE))
    script.train(itertools.islice(loader, 10, None))
    assert script.trained.total() == len(script.trained) == 120 - 8, "the last may be one that a wrapper has read ahead"


def test_a_new_loop_that_counts_from_one_has_not_resumed(script: Script) -> None:
    loader = script.join(before=2 * SIZE, target=3 * SIZE).loader(DataLoader(DATA, 8, shuffle=True))
    for epoch in (1, 2):
        loader.set_epoch(epoch)
        assert script.train(loader) == 1


def test_a_script_that_has_resumed_at_an_unknown_epoch_is_told(script: Script, make: Make) -> None:
    script.optimizer.state[script.model.weight]["step"] = torch.tensor(50.0)
    script.join(before=2 * SIZE, target=3 * SIZE)
    script.assign((2 * SIZE, 3 * SIZE))
    with pytest.warns(RuntimeWarning, match="does not show at which epoch.* call set_epoch"):
        script.train(make())
    assert script.trained == ONCE


def test_a_loop_that_ends_before_it_has_caught_up_is_told(script: Script, make: Make) -> None:
    script.join(before=3 * SIZE, target=5 * SIZE)
    script.train(make())
    with pytest.raises(ConfigError, match=r"in epoch 0.*early stopping.*epoch_is_skipped"):
        script.node.finish()


@pytest.mark.parametrize(("beyond", "last_epoch"), [(SIZE * 3 // 4, 0), (8, 1)])
def test_a_loop_that_ends_in_the_last_skipped_epoch_is_told_if_it_has_more(script: Script, beyond, last_epoch) -> None:
    note_last_step(script.optimizer, LastStep(last_epoch, [], 0.0))
    script.join(before=SIZE + beyond, target=5 * SIZE)
    script.train(script.node.loader(DataLoader(DATA, 8, shuffle=True)))
    with pytest.raises(ConfigError, match="early stopping"):
        script.node.finish()


def test_after_the_end_a_step_changes_nothing_and_ends_its_pass(alone: Script, make: Make) -> None:
    loader = make()
    with pytest.warns(RuntimeWarning, match=r"further steps, which change nothing: .*node\.steps.*should_stop"):
        assert [alone.train(loader) for _ in range(5)] == [25, 1, 1, 1, 1]
    alone.node.finish()
    assert (alone.train(loader), alone.trained, alone.no_op_steps) == (1, ONCE, 5)
    assert Counter(torch.cat(list(loader)).tolist()) == ONCE
    alone.train([[0]])
    assert alone.no_op_steps == 5, "the model may be trained on other data"


def test_a_no_op_step_with_a_closure_changes_nothing_and_keeps_the_gradients(script: Script, make: Make) -> None:
    script.join(before=SIZE, target=2 * SIZE)
    weight = script.model.weight.item()
    for batch in make():
        script.optimizer.step(lambda batch=batch: script.backward(batch))
    assert (script.model.weight.item(), script.model.weight.grad.item()) == (weight, 1.0)


def test_a_detached_script_has_its_own_loader(alone: Script, make: Make) -> None:
    loader = make()
    alone.node.detach()
    alone.train(loader)
    assert (alone.trained, alone.header.samples) == (ONCE, 0)


def test_a_pass_is_cut_short_when_the_run_ends(alone: Script, make: Make) -> None:
    for batch in make():
        alone.train([batch])
        alone.header.command = Command.STOP
    assert alone.trained.total() == 8


def test_a_node_that_leaves_ends_a_script_that_does_not_ask(alone: Script) -> None:
    batches = iter(alone.node.loader(DataLoader(DATA, 8)))
    alone.train([next(batches)])
    alone.header.leaving, alone.header.command = 1, Command.STOP
    with pytest.raises(SystemExit):
        next(batches)


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("assigned", [8, 20, SIZE], ids=["in mid-pass", "in mid-batch", "between passes"])
def test_a_daemon_that_hangs_does_not_stop_the_steps(
    script: Script, make: Make, assigned, workers, monkeypatch
) -> None:
    monkeypatch.setattr(assigned_samples, "time", SimpleNamespace(monotonic=time.monotonic))  # it cannot sleep
    script.join()
    script.assign((0, assigned), reserve=[(assigned, 9 * SIZE)])
    loader = make(num_workers=workers)
    for epochs in (1, 2):
        assert script.train(loader) == 25
        assert script.trained == Counter(list(DATA) * epochs)
    assert (script.header.samples, script.header.assigned.trained) == (2 * SIZE, assigned)
    assert not Ranges(((assigned, 2 * SIZE),)) - script.header.assigned.trained_early


@pytest.mark.parametrize("drop_last", [False, True])
def test_one_node_has_the_same_batches_however_late_its_daemon_assigns(script: Script, drop_last: bool) -> None:
    loader = script.join(target=3 * SIZE).loader(DataLoader(DATA, 16, shuffle=True, drop_last=drop_last))
    order, batches = ShuffledOrder(SIZE, 16, script.node.run_id, drop_last=drop_last), []
    expected = [batch for epoch in range(3) for batch in order.whole(epoch)]
    script.assign((0, 20), reserve=[(20, 3 * SIZE)])
    for batch in itertools.chain(loader, loader, loader):
        script.train([batch])
        batches.append(batch.tolist())
        if len(batches) == 17:  # it assigns some that were trained meanwhile
            script.assign((20, 300), reserve=[(300, 3 * SIZE)])
    assert (batches, script.header.samples, script.header.assigned.trained) == (expected, 3 * SIZE, 300)


@pytest.mark.parametrize("supply", [Supply.OPEN, Supply.NONE])
def test_without_an_assignment_the_data_is_divided_evenly(script: Script, make: Make, supply) -> None:
    script.join(place=DataParallelRank(1, 2))
    script.assign(then=supply)
    script.train(make(10))
    released = torch.randperm(SIZE, generator=torch.Generator().manual_seed(seed_of("test-run", "", 0)))
    assert script.trained == Counter(released[1::2].tolist())


def test_when_the_assignment_ends_in_mid_pass_the_data_is_divided_evenly(script: Script, make: Make) -> None:
    script.join(place=DataParallelRank(0, 2))
    script.assign((0, 40), then=Supply.NONE)
    assert script.train(make()) == 5 + 10


@pytest.mark.parametrize("size", [2, 65, 100])
def test_data_for_less_than_a_batch_of_each_node_still_yields(script: Script, make: Make, size: int) -> None:
    script.join(place=DataParallelRank(1, 5))
    assert all(script.train(make(64, range(size))) for _ in range(3))


@pytest.mark.parametrize("other_size", [SIZE, SIZE + 50])
def test_a_second_loader_goes_along(alone: Script, make: Make, other_size: int) -> None:
    pairs = [(one, other) for one, other in zip(make(), make(8, range(other_size)), strict=False) if alone.train([one])]
    assert alone.trained == ONCE
    assert len({sample for _, other in pairs for sample in other.tolist()}) == SIZE
    assert not any(torch.equal(*pair) for pair in pairs), "each shuffles by itself"


def test_loaders_in_order_stay_aligned(alone: Script) -> None:
    inputs, targets = (alone.node.loader(DataLoader(list(DATA), 8)) for _ in range(2))
    assert all(torch.equal(one, other) and alone.train([one]) for one, other in zip(inputs, targets, strict=True))
    assert alone.trained == ONCE


def test_the_data_that_join_names_is_assigned(script: Script, make: Make) -> None:
    script.join(dataset_size=SIZE)
    script.assign((0, SIZE))
    other, loader = make(8, range(50)), make()
    assert len(list(other)) == 7
    script.train(loader)
    assert (script.header.assigned.wanted, script.trained) == ((SIZE, 8), ONCE)


def test_what_the_script_says_of_a_step_is_counted(alone: Script, make: Make) -> None:
    alone.node.batch_size = 5
    alone.train(itertools.islice(make(), 2))
    assert (alone.header.samples, alone.header.samples_taken, alone.header.assigned.trained) == (10, 16, 16)


def test_further_steps_on_a_batch_count_no_samples(alone: Script, make: Make) -> None:
    for batch in make():
        alone.train([batch, batch])
    assert (alone.header.step, alone.header.samples) == (50, SIZE)


def test_steps_on_batches_from_elsewhere_count_the_batch_size_and_are_named(script: Script, make: Make) -> None:
    script.join(batch_size=4)
    with torch.no_grad():
        cached = list(make())
    with pytest.warns(RuntimeWarning, match="from no pass over its training loader"):
        script.train(cached)
    assert script.header.samples == 25 * 4


def test_a_sample_that_cannot_be_loaded_does_not_end_the_pass(script: Script) -> None:
    class Damaged:
        def __len__(self) -> int:
            return 24

        def __getitem__(self, index: int) -> int:
            return 1 // (index - 9) * 0 + index

    batches = iter(script.join().loader(DataLoader(Damaged(), 8)))
    script.train([next(batches)])
    with pytest.raises(ZeroDivisionError):
        next(batches)
    script.train(batches)
    assert set(script.trained) == {*range(8), *range(16, 24)}


def test_a_whole_pass_of_a_sampler_has_as_many_samples_as_the_data(script: Script) -> None:
    loader = DataLoader(DATA, 8, sampler=script.join().sampler(DATA, whole=True))
    script.assign((0, 96), (200, 400))
    script.others = 1
    assert script.train(loader) == len(loader) == 25


def test_a_sampler_may_be_read_to_its_end_before_the_first_step(alone: Script) -> None:
    samples = sorted(alone.node.sampler(DATA, batch_size=8))
    alone.train(samples[at : at + 8] for at in range(0, SIZE, 8))
    assert (alone.trained, alone.header.samples) == (ONCE, SIZE)


def test_a_loader_that_saves_its_sampler_skips_nothing(alone: Script) -> None:
    """torchdata's StatefulDataLoader skips what was drawn, unless the sampler has a state."""
    sampler = alone.node.sampler(DATA)
    alone.train(itertools.islice(DataLoader(DATA, 8, sampler=sampler), 3))
    sampler.load_state_dict(sampler.state_dict())
    alone.train(DataLoader(DATA, 8, sampler=sampler))
    assert alone.trained == ONCE


@pytest.mark.parametrize("first", ["accelerate", "node"])
def test_a_loader_may_go_through_accelerate_before_or_after(alone: Script, first: str) -> None:
    prepare = pytest.importorskip("accelerate.data_loader").prepare_data_loader
    options = {"num_processes": 1, "process_index": 0}
    own = DataLoader(DATA, 8, shuffle=True)
    if first == "accelerate":
        alone.train(alone.node.loader(prepare(own, **options)))
    else:
        alone.train(prepare(alone.node.loader(own), **options))
    assert (alone.trained, alone.header.assigned.trained) == (ONCE, SIZE)


def test_a_copy_of_the_loader_is_the_scripts_own(alone: Script) -> None:
    copied = copy.deepcopy(alone.node.loader(DataLoader(DATA, 8)))
    assert type(copied) is DataLoader
    assert torch.cat(list(copied)).tolist() == list(DATA)
    assert alone.header.assigned.drawn == 0


class Rows(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(100))


@pytest.mark.parametrize(("workers", "dispatch"), [(0, None), (2, None), (0, False), (2, False), (0, True)])
def test_a_stream_is_divided_and_counted(script: Script, workers: int, dispatch: bool | None) -> None:
    loader = DataLoader(Rows(), batch_size=8, num_workers=workers)
    if dispatch is not None:
        options = {"put_on_device": dispatch, "dispatch_batches": dispatch, "device": torch.device("cpu")}
        loader = pytest.importorskip("accelerate.data_loader").prepare_data_loader(
            loader, num_processes=1, process_index=0, **options
        )
    node = script.join(place=DataParallelRank(1, 2))
    script.train(node.loader(node.loader(loader)))
    assert (script.trained, script.header.samples) == (Counter(range(1, 100, 2)), 50)
    node.finish()
    assert len(list(loader)) >= 13, "after the end it is whole"


def test_what_cannot_be_assigned_is_named(script: Script) -> None:
    node = script.join()
    with pytest.warns(RuntimeWarning, match="a DataPipe is not divided"):
        node.loader(DataLoader(IterableWrapper(range(10))))
    with pytest.raises(ConfigError, match="given a list"), warnings.catch_warnings(action="ignore"):
        node.loader([1, 2])
    with pytest.raises(ConfigError, match="data set is empty"):
        node.sampler([])


def test_a_critic_with_two_backward_passes_does_not_count_the_batch_that_is_read_ahead(script: Script) -> None:
    critic = torch.nn.Linear(1, 1)
    for_critic = torch.optim.SGD(critic.parameters(), lr=0.1)
    script.join(target=SIZE, also=(critic, for_critic))
    script.assign((0, SIZE))
    counted = []
    for batch in reading_ahead(script.node.loader(DataLoader(range(SIZE), 8, shuffle=True))):
        for _ in range(2):
            critic(torch.ones(1)).backward()
        for_critic.step()
        script.train([batch])
        counted.append(script.header.samples)
    assert counted == list(range(8, SIZE + 1, 8))
