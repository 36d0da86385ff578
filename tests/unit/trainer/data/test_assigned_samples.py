"""A trainer draws what its daemon assigns, and puts back what no step has used."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from adpsgd_node.core.assignment import Ranges
from adpsgd_node.model_buffer.assigned_table import ASSIGNED_TABLE_BYTES, ENTRIES, AssignedTable, Supply
from adpsgd_node.trainer.data import assigned_samples
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples


def table(*spans: tuple[int, int], then: Supply = Supply.OVER) -> AssignedTable:
    assigned = AssignedTable(np.zeros(ASSIGNED_TABLE_BYTES, np.uint8))
    for span in spans:
        assigned.append(*span)
    assigned.supply = then
    return assigned


def draw_all(samples: AssignedSamples) -> list[int]:
    drawn: list[int] = []
    while samples.first() is not None:
        drawn += samples.take(8)
    return drawn


def test_what_is_put_back_is_drawn_first() -> None:
    assigned = table((0, 20), (500, 520))
    samples = AssignedSamples(assigned)
    spans = [samples.take(8) for _ in range(4) if samples.ready()]
    samples.use(spans[:1])
    samples.put_back(spans[1:])
    assert (assigned.drawn, assigned.trained) == (8, 8)
    assert draw_all(samples) == [*range(8, 20), *range(500, 520)]


def test_the_table_is_read_on_as_steps_make_room() -> None:
    assigned, drawn = table(), []
    samples = AssignedSamples(assigned)
    for number in range(5 * ENTRIES):
        assigned.append(16 * number, 16 * number + 8)
        drawn += draw_all(samples)
    assert drawn == [position for position in range(80 * ENTRIES) if position % 16 < 8]


def test_positions_are_released_only_while_no_loader_holds_any() -> None:
    assigned = table((0, 40))
    samples = AssignedSamples(assigned)
    assert samples.ready()
    batch = samples.take(8)
    samples.release()
    assert assigned.released == 0
    samples.use([batch])
    samples.release()
    assert (assigned.released, samples.first()) == (32, None)


def test_while_others_hold_the_rest_it_waits_for_the_end_of_the_run() -> None:
    assigned, asked, woken = table(then=Supply.FLOWING), [], []

    def ended() -> bool:
        asked.append(1)
        if len(asked) == 20:
            assigned.supply = Supply.OVER
        return False

    assert not AssignedSamples(assigned, lambda: woken.append(1), ended=ended).await_others()
    assert len(asked) == 20
    assert woken, "the daemon is told that its trainer waits"


def test_while_others_hold_the_rest_the_last_batches_are_handed_over_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loader workers have drawn them: the run would wait for their steps, and the loader for the run."""
    monkeypatch.setattr(assigned_samples, "HANDOVER_S", 0.01)
    samples = AssignedSamples(table((0, 8), then=Supply.FLOWING))
    draw_all(samples)
    assert not samples.await_others()


def test_the_last_batches_are_kept_while_a_node_that_may_be_dead_has_much_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pass would end with them, and with it the script."""
    monkeypatch.setattr(assigned_samples, "HANDOVER_S", 0.0)
    assigned, polls = table((0, 8), then=Supply.FLOWING), []

    def check() -> None:
        polls.append(1)
        if len(polls) == 10:
            assigned.append(100, 200)

    samples = AssignedSamples(assigned, check=check, left_for_each=lambda: 54.0)
    draw_all(samples)
    assert samples.await_others()


def test_a_long_wait_polls_rarely_and_a_short_one_ends_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scripts that poll all the time would take the processors from the daemons that they wait for."""
    pauses: list[float] = []
    monkeypatch.setattr(assigned_samples, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))
    assert not AssignedSamples(table(then=Supply.FLOWING), ended=lambda: sum(pauses) > 10).await_others()
    assert len(pauses) < 600
    assert (max(pauses[:10]), max(pauses)) == (0.001, 0.02)


def with_reserve() -> tuple[AssignedTable, AssignedSamples]:
    """Return a trainer that was assigned one batch, and must not wait."""
    assigned = table((0, 8), then=Supply.FLOWING)
    assigned.reserve = Ranges(((0, 24), (100, 116)))
    return assigned, AssignedSamples(assigned, check=lambda: pytest.fail("it waits"))


def test_a_silent_daemon_is_not_waited_for() -> None:
    assigned, samples = with_reserve()
    samples.want(100, 8)
    batches = [samples.take(8) for _ in range(5) if samples.await_others()]
    assert [batch.start for batch in batches] == [0, 8, 16, 100, 108]
    samples.use(batches[:4])
    assert (assigned.trained, assigned.trained_early) == (8, Ranges(((8, 24), (100, 108))))


def test_what_was_drawn_early_and_is_assigned_then_counts_once() -> None:
    assigned, samples = with_reserve()
    batches = [samples.take(8) for _ in range(3) if samples.ready()]
    samples.use(batches[:2])
    assigned.append(8, 32)
    assert (samples.first(), assigned.drawn, assigned.trained) == (24, 24, 16)
    samples.use(batches[2:])
    assert (assigned.trained, assigned.trained_early) == (24, Ranges(((8, 16),)))


@pytest.mark.parametrize("releases", [False, True])
def test_what_was_drawn_early_and_put_back_keeps_its_place(releases: bool) -> None:
    assigned, samples = with_reserve()
    samples.put_back([samples.take(8) for _ in range(4) if samples.ready()])
    assert assigned.drawn == 0
    if releases:
        samples.release()
    assert draw_all(samples) == [*range(24), *range(100, 116)]


def test_only_the_first_positions_are_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assigned_samples, "JOINING_S", 0.01)
    polls: list[int] = []
    samples = AssignedSamples(table(then=Supply.OPEN), check=lambda: polls.append(1))
    samples.want(100, 8)
    polls.clear()
    for batch in (16, 0, 16):
        samples.want(100, batch)
    assert not polls


def test_a_daemon_that_is_gone_ends_the_wait() -> None:
    def check() -> None:
        raise ConnectionError("gone")

    with pytest.raises(ConnectionError):
        AssignedSamples(table(then=Supply.FLOWING), check=check).await_others()


def test_it_waits_until_the_daemon_has_decided(monkeypatch: pytest.MonkeyPatch) -> None:
    assigned, woken = table(then=Supply.OPEN), []
    samples = AssignedSamples(assigned, lambda: woken.append(1))
    monkeypatch.setattr(assigned_samples.time, "sleep", lambda _: setattr(assigned, "supply", Supply.NONE))
    samples.want(100, 8)
    assert (samples.supply, assigned.wanted, len(woken)) == (Supply.NONE, (100, 8), 1)
    samples.want(100, 8)
    assert len(woken) == 1, "nothing is new"


def test_a_group_that_is_drawn_early_is_not_interrupted_by_what_the_daemon_assigns() -> None:
    assigned = table(then=Supply.FLOWING)
    assigned.want(240, 8, 24)
    assigned.reserve = Ranges(((48, 96),))
    samples = AssignedSamples(assigned)
    assert samples.ready()
    first = samples.take(8)
    assigned.append(0, 24)
    assigned.append(48, 96)
    assert [*first, *draw_all(samples)] == [*range(48, 72), *range(24), *range(72, 96)]
    assert assigned.drawn == 72


def test_a_held_batch_is_handed_over_when_only_the_counters_say_that_more_is_left(monkeypatch) -> None:
    """A killed node's last samples can be known as trained, and yet be missing in the run's counters."""
    monkeypatch.setattr(assigned_samples, "HANDOVER_S", 0.0)
    assigned, asked = table((0, 8), then=Supply.FLOWING), []

    def ended() -> bool:
        asked.append(1)
        assigned.untrained = 8 if len(asked) >= 5 else 32
        return len(asked) >= 50

    samples = AssignedSamples(assigned, ended=ended, left_for_each=lambda: 32)
    assert samples.ready()
    samples.take(8)
    assert not samples.await_others()
    assert len(asked) == 5


def test_a_batch_that_is_trained_out_of_order_is_listed_until_the_count_gets_to_it() -> None:
    assigned = table((0, 40))
    assigned.reserve = Ranges(((0, 40),))
    samples = AssignedSamples(assigned)
    first, second = (samples.take(8) for _ in range(2) if samples.ready())
    samples.put_back([first])
    samples.use([second])
    # A stop at this moment must hand on the first batch, and not the second.
    assert (assigned.trained, assigned.trained_early) == (0, Ranges(((8, 16),)))
    samples.use([samples.take(8)])
    assert assigned.trained == 16


def test_a_script_that_the_run_has_overtaken_stops_waiting_for_samples() -> None:
    answers = iter([False, False, True])
    assert not AssignedSamples(table(then=Supply.FLOWING)).await_others(lambda: next(answers))
    assert list(answers) == []
