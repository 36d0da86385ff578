"""Every row of a stream goes to one node and one worker, whoever else divides it."""

from __future__ import annotations

import itertools
import multiprocessing
import pickle
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data import shard
from adpsgd_node.trainer.data.shard import Shard
from adpsgd_node.trainer.data.stream_position import SharedStreamPosition
from support.joined_script import new_header

pytestmark = pytest.mark.extended

ROWS = 240


@dataclass
class Run:
    """What the nodes of a run know of it; a test moves it."""

    samples: int = 0
    ended: bool = False
    places: dict[str, DataParallelRank | None] = field(
        default_factory=lambda: {"a": DataParallelRank(0, 2), "b": DataParallelRank(1, 2)}
    )

    def live(self, name: str) -> SharedStreamPosition:
        return SharedStreamPosition(lambda: self.places[name], lambda: self.samples, lambda: self.ended)

    def shard(self, name: str, stream: Iterable[Any], batch_size: int = 1) -> Shard:
        return Shard(stream, self.live(name), batch_size)


class Plain(IterableDataset[int]):
    """Knows of no workers."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(ROWS))


class Documented(IterableDataset[int]):
    """Divides itself as torch's documentation of `IterableDataset` shows."""

    def __iter__(self) -> Iterator[int]:
        return iter(part_of_worker())


class SetUpFromOutside(IterableDataset[int]):
    """Is divided by a `worker_init_fn`, as the same documentation shows."""

    def __init__(self) -> None:
        self.rows = range(ROWS)

    def __iter__(self) -> Iterator[int]:
        return iter(self.rows)


def set_up(worker_id: int) -> None:
    get_worker_info().dataset.rows = part_of_worker()


def part_of_worker() -> range:
    if (worker := get_worker_info()) is None:
        return range(ROWS)
    return range(worker.id * ROWS // worker.num_workers, (worker.id + 1) * ROWS // worker.num_workers)


def of_datasets() -> Any:
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_dict({"row": list(range(ROWS))})
    return rows.to_iterable_dataset(num_shards=6).shuffle(seed=42, buffer_size=50).map(lambda row: row)


def of_webdataset() -> Any:
    webdataset = pytest.importorskip("webdataset")
    files = webdataset.SimpleShardList([str(number) for number in range(6)])
    return webdataset.DataPipeline(files, webdataset.split_by_worker, rows_of_files)


def rows_of_files(files: Iterable[dict[str, str]]) -> Iterator[int]:
    for file in files:
        first = int(file["url"]) * ROWS // 6
        yield from range(first, first + ROWS // 6)


STREAMS: dict[str, tuple[Callable[[], Any], Callable[[int], None] | None]] = {
    "plain": (Plain, None),
    "documented": (Documented, None),
    "worker_init_fn": (SetUpFromOutside, set_up),
    "datasets": (of_datasets, None),
    "webdataset": (of_webdataset, None),
}


def rows(stream: Iterable[Any], workers: int, set_up: Callable[[int], None] | None = None, **options: Any) -> list[int]:
    loader = DataLoader(stream, batch_size=None, num_workers=workers, worker_init_fn=set_up, **options)  # type: ignore[arg-type]
    return [row["row"] if isinstance(row, dict) else int(row) for row in loader]


@pytest.mark.parametrize(("kind", "workers"), [*itertools.product(STREAMS, [0, 2]), ("datasets", 3)])
def test_each_row_goes_to_one_node_and_one_worker(kind: str, workers: int) -> None:
    run = Run()
    make, init = STREAMS[kind]
    seen = [rows(run.shard(name, make()), workers, init) for name in run.places]
    assert Counter(itertools.chain(*seen)) == Counter(range(ROWS))
    assert all(len(part) == ROWS // 2 for part in seen)


def test_nodes_with_different_numbers_of_workers_share_a_plain_stream() -> None:
    run = Run()
    seen = [rows(run.shard(name, Plain()), workers) for name, workers in (("a", 0), ("b", 3))]
    assert Counter(itertools.chain(*seen)) == Counter(range(ROWS))


@pytest.mark.parametrize(("kind", "workers", "parts"), [("plain", 2, 1), ("documented", 2, 2), ("documented", 0, 1)])
def test_the_daemon_learns_into_how_many_parts_a_stream_divides_itself(kind, workers, parts, monkeypatch) -> None:
    monkeypatch.setattr("adpsgd_node.trainer.data.stream_position.REPORT_INTERVAL_S", 0.0)
    header = new_header()
    place = SharedStreamPosition(lambda: DataParallelRank(0, 2), lambda: 0, header=header)
    for _ in DataLoader(Shard(STREAMS[kind][0](), place), num_workers=workers):
        place.update(stepped=True)
    assert header.stream_parts == parts


@pytest.mark.parametrize("method", ["fork", "forkserver", pytest.param("spawn", marks=pytest.mark.slow)])
def test_workers_of_every_kind_see_a_place_that_changes(method: str) -> None:
    run = Run(places={"a": None})
    place = run.live("a")
    loader = DataLoader(Shard(range(1000), place), batch_size=10, num_workers=1, multiprocessing_context=method)  # type: ignore[arg-type]
    batches = iter(loader)
    assert next(batches).tolist() == list(range(10))
    run.places["a"] = DataParallelRank(1, 2)
    place.update()
    assert all(row % 2 == 1 for row in list(batches)[-1])


def test_a_plain_pickle_is_a_snapshot() -> None:
    run = Run()
    copied = pickle.loads(pickle.dumps(run.shard("b", Plain())))
    run.places["b"] = DataParallelRank(0, 1)
    assert list(copied) == list(range(1, ROWS, 2))


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", ["plain", "documented"])
def test_a_late_joiner_passes_over_what_the_run_has_had(kind: str, workers: int) -> None:
    run = Run(samples=100)
    seen = rows(run.shard("b", STREAMS[kind][0]()), workers)
    assert len(seen) == 70
    if kind == "plain":
        assert sorted(seen) == list(range(101, ROWS, 2))


def test_a_run_in_a_later_pass_is_joined_in_that_pass() -> None:
    assert list(Run(samples=3 * ROWS + 200).shard("a", Plain())) == list(range(200, ROWS, 2))


@pytest.mark.parametrize("trained", [0, 40])
@pytest.mark.parametrize("peeks", [False, True])
@pytest.mark.parametrize("stream", [Plain, Documented])
def test_a_worker_that_starts_after_the_first_step_skips_as_much_as_the_others(stream, peeks, trained) -> None:
    run, may_start = Run(), multiprocessing.get_context("fork").Event()
    place = run.live("a")

    def start(worker: int) -> None:
        assert worker == 0 or may_start.wait(60)

    options = {"batch_size": None, "num_workers": 2, "worker_init_fn": start, "multiprocessing_context": "fork"}
    loader = DataLoader(Shard(stream(), place), **options)
    may_start.set()
    if peeks:  # an earlier pass without a step, after which the run has gone on
        next(iter(loader))
    run.samples = trained
    place.update()
    expected = rows(run.shard("a", stream()), 2)

    may_start.clear()
    batches = iter(loader)
    first = next(batches)
    run.samples += 20
    place.update(stepped=True)
    may_start.set()
    assert len(expected) == (ROWS - trained) // 2
    assert [first, *batches] == expected


@pytest.mark.parametrize("workers", [0, 2])
def test_later_passes_have_all_of_this_nodes_rows(workers: int) -> None:
    run = Run(samples=100)
    place = run.live("a")
    part = Shard(Plain(), place)
    loader = DataLoader(part, batch_size=None, num_workers=workers)
    next(iter(loader))  # somebody looks at a row before the training
    for taken, _ in enumerate(loader, 1):  # noqa: B007
        run.samples += 2
        place.update(stepped=True)
    assert taken == 70
    assert len(list(loader)) == ROWS // 2


@pytest.mark.parametrize("workers", [0, 1, 2])
def test_a_pass_ends_with_the_run_after_whole_batches(workers: int) -> None:
    run = Run()
    place = run.live("a")
    loader = DataLoader(Shard(itertools.count(), place, 10), batch_size=10, num_workers=workers)  # type: ignore[arg-type]
    sizes = []
    for batch in loader:
        sizes.append(len(batch))
        run.ended = len(sizes) > 3
        place.update(stepped=True)
    assert set(sizes) == {10}
    assert [len(batch) for batch in loader] == [], "the run has ended"


def test_a_pass_also_ends_while_it_passes_over_rows() -> None:
    assert list(Run(samples=10**9, ended=True).shard("a", itertools.count())) == []


def test_a_batch_that_has_begun_is_finished() -> None:
    run = Run(places={"a": None})
    place = run.live("a")
    seen = []
    for row in Shard(itertools.count(), place, 10):
        seen.append(row)
        run.ended = run.ended or row == 13
        place.update()
    assert seen == list(range(20))


def test_rows_that_are_batches_end_after_any() -> None:
    run = Run(places={"a": None}, samples=0)
    place = run.live("a")
    batches = (torch.zeros(16) for _ in itertools.count())
    part = Shard(batches, place, None)
    for taken, _ in enumerate(part, 1):  # noqa: B007
        run.ended = True
        place.update()
    assert taken == 1


def test_a_loop_that_makes_no_step_sees_a_place_that_changes() -> None:
    run = Run(places={"a": None})
    rows = iter(run.shard("a", itertools.count()))
    assert [next(rows), next(rows)] == [0, 1]
    run.places["a"] = DataParallelRank(1, 1000)
    last = 1
    while (row := next(rows)) == last + 1:
        last = row
    assert row % 1000 == 1


def test_rows_are_assigned_without_reading_the_run_for_each() -> None:
    reads: list[int] = []
    part = Shard(range(100_000), SharedStreamPosition(lambda: DataParallelRank(0, 8), lambda: reads.append(1) or 0))
    assert len(list(part)) == 12_500
    assert len(reads) < 10_000


def test_passing_over_rows_ends_in_time_and_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard, "MAX_SKIP_S", 0.0)
    with pytest.warns(RuntimeWarning, match="first 100 samples .* first 1 samples"):
        assert next(iter(Run(samples=100).shard("a", Plain()))) == 0


def test_no_pass_is_empty_where_there_are_rows() -> None:
    """Transformers takes an empty one for the end of the training."""
    run = Run(places={"d": DataParallelRank(3, 4)})
    assert list(run.shard("d", [0, 1, 2])) == [0, 1, 2]
    run.samples, run.places["d"] = ROWS - 1, DataParallelRank(2, 4)
    assert len(list(run.shard("d", Plain()))) == ROWS // 4
    assert list(run.shard("d", [])) == []


def test_whole_batches_are_passed_over_by_their_samples() -> None:
    run = Run(samples=32)
    part = Shard([torch.full((16,), number) for number in range(6)], run.live("a"), None)
    assert [int(batch[0]) for batch in part] == [2, 4]


def test_all_else_is_asked_of_the_stream() -> None:
    part = Run().shard("a", of_datasets())
    part.set_epoch(3)
    assert (part.epoch, part.num_shards) == (3, 6)
    assert not hasattr(part, "nonsense")
    assert part
    with pytest.raises(TypeError):
        len(part)
    assert len(Run().shard("a", range(100))) == 50


def test_a_stream_whose_state_is_restored_goes_on_from_there() -> None:
    run = Run()
    stream = pytest.importorskip("datasets").Dataset.from_dict({"row": list(range(ROWS))}).to_iterable_dataset()
    next(itertools.islice(run.shard("a", stream), 29, None))
    state = stream.state_dict()
    run.samples = 60
    part = run.shard("a", stream)
    part.load_state_dict(state)
    assert next(iter(part))["row"] == 59


def synchronous(run: Run) -> SharedStreamPosition:
    return SharedStreamPosition(lambda: None, lambda: 0, lambda: run.ended, synchronous=True)


def test_with_allreduce_a_pass_ends_after_the_step_in_which_the_nodes_have_agreed_to_stop() -> None:
    run, seen = Run(), []
    place = synchronous(run)
    for row in Shard(itertools.count(), place):
        seen.append(row)
        run.ended = row >= 4  # in the first of a step's four backward passes
        place.update(stepped=row % 4 == 3)
    assert seen == list(range(8))


def test_with_allreduce_a_loop_that_relies_on_workers_to_end_it_is_told_what_to_write() -> None:
    run = Run()
    place = synchronous(run)
    loader = DataLoader(Shard(itertools.count(), place), num_workers=1)
    batches = iter(loader)
    next(batches)
    run.ended = True
    place.update(stepped=True)
    with pytest.raises(ConfigError, match=r"write loader = node\.loader\(loader\)"):
        list(batches)
    assert list(loader) == []
