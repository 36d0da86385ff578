"""A trainer draws what its daemon deals, and puts back what no step has used."""

from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.core.dealing import Ranges
from adpsgd_node.plane.dealt import DEALT_BYTES, ENTRIES, Dealt, Supply
from adpsgd_node.trainer.data import dealt_samples
from adpsgd_node.trainer.data.dealt_samples import DealtSamples


def table(*spans: tuple[int, int], then: Supply = Supply.OVER) -> Dealt:
    dealt = Dealt(np.zeros(DEALT_BYTES, np.uint8))
    for span in spans:
        dealt.append(*span)
    dealt.supply = then
    return dealt


def draw_all(samples: DealtSamples) -> list[int]:
    drawn: list[int] = []
    while samples.first() is not None:
        drawn += samples.take(8)
    return drawn


def test_what_is_put_back_is_drawn_first() -> None:
    dealt = table((0, 20), (500, 520))
    samples = DealtSamples(dealt)
    spans = [samples.take(8) for _ in range(4) if samples.ready()]
    samples.use(spans[:1])
    samples.put_back(spans[1:])
    assert (dealt.drawn, dealt.trained) == (8, 8)
    assert draw_all(samples) == [*range(8, 20), *range(500, 520)]


def test_the_table_is_read_on_as_steps_make_room() -> None:
    dealt, drawn = table(), []
    samples = DealtSamples(dealt)
    for number in range(5 * ENTRIES):
        dealt.append(16 * number, 16 * number + 8)
        drawn += draw_all(samples)
    assert drawn == [position for position in range(80 * ENTRIES) if position % 16 < 8]


def test_positions_are_released_only_while_no_loader_holds_any() -> None:
    dealt = table((0, 40))
    samples = DealtSamples(dealt)
    assert samples.ready()
    batch = samples.take(8)
    samples.release()
    assert dealt.released == 0
    samples.use([batch])
    samples.release()
    assert (dealt.released, samples.first()) == (32, None)


def test_while_others_hold_the_rest_it_waits_for_the_end_of_the_run() -> None:
    dealt, asked, woken = table(then=Supply.FLOWING), [], []

    def ended() -> bool:
        asked.append(1)
        if len(asked) == 20:
            dealt.supply = Supply.OVER
        return False

    assert not DealtSamples(dealt, lambda: woken.append(1), ended=ended).await_others()
    assert len(asked) == 20
    assert woken, "the daemon is told that its trainer waits"


def test_while_others_hold_the_rest_the_last_batches_are_handed_over_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loader workers have drawn them: the run would wait for their steps, and the loader for the run."""
    monkeypatch.setattr(dealt_samples, "HANDOVER_S", 0.01)
    samples = DealtSamples(table((0, 8), then=Supply.FLOWING))
    draw_all(samples)
    assert not samples.await_others()


def test_the_last_batches_are_kept_while_a_node_that_may_be_dead_has_much_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pass would end with them, and with it the script."""
    monkeypatch.setattr(dealt_samples, "HANDOVER_S", 0.0)
    dealt, polls = table((0, 8), then=Supply.FLOWING), []

    def check() -> None:
        polls.append(1)
        if len(polls) == 10:
            dealt.append(100, 200)

    samples = DealtSamples(dealt, check=check, left_for_each=lambda: 54.0)
    draw_all(samples)
    assert samples.await_others()


def with_reserve() -> tuple[Dealt, DealtSamples]:
    """Return a trainer that was dealt one batch, and must not wait."""
    dealt = table((0, 8), then=Supply.FLOWING)
    dealt.reserve = Ranges(((0, 24), (100, 116)))
    return dealt, DealtSamples(dealt, check=lambda: pytest.fail("it waits"))


def test_a_silent_daemon_is_not_waited_for() -> None:
    dealt, samples = with_reserve()
    samples.want(100, 8)
    batches = [samples.take(8) for _ in range(5) if samples.await_others()]
    assert [batch.start for batch in batches] == [0, 8, 16, 100, 108]
    samples.use(batches[:4])
    assert (dealt.trained, dealt.trained_early) == (8, Ranges(((8, 24), (100, 108))))


def test_what_was_drawn_early_and_is_dealt_then_counts_once() -> None:
    dealt, samples = with_reserve()
    batches = [samples.take(8) for _ in range(3) if samples.ready()]
    samples.use(batches[:2])
    dealt.append(8, 32)
    assert (samples.first(), dealt.drawn, dealt.trained) == (24, 24, 16)
    samples.use(batches[2:])
    assert (dealt.trained, dealt.trained_early) == (24, Ranges(((8, 16),)))


@pytest.mark.parametrize("releases", [False, True])
def test_what_was_drawn_early_and_put_back_keeps_its_place(releases: bool) -> None:
    dealt, samples = with_reserve()
    samples.put_back([samples.take(8) for _ in range(4) if samples.ready()])
    assert dealt.drawn == 0
    if releases:
        samples.release()
    assert draw_all(samples) == [*range(24), *range(100, 116)]


def test_only_the_first_positions_are_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dealt_samples, "JOINING_S", 0.01)
    polls: list[int] = []
    samples = DealtSamples(table(then=Supply.OPEN), check=lambda: polls.append(1))
    samples.want(100, 8)
    polls.clear()
    for batch in (16, 0, 16):
        samples.want(100, batch)
    assert not polls


def test_a_daemon_that_is_gone_ends_the_wait() -> None:
    def check() -> None:
        raise ConnectionError("gone")

    with pytest.raises(ConnectionError):
        DealtSamples(table(then=Supply.FLOWING), check=check).await_others()


def test_it_waits_until_the_daemon_has_decided(monkeypatch: pytest.MonkeyPatch) -> None:
    dealt, woken = table(then=Supply.OPEN), []
    samples = DealtSamples(dealt, lambda: woken.append(1))
    monkeypatch.setattr(dealt_samples.time, "sleep", lambda _: setattr(dealt, "supply", Supply.NONE))
    samples.want(100, 8)
    assert (samples.supply, dealt.wanted, len(woken)) == (Supply.NONE, (100, 8), 1)
    samples.want(100, 8)
    assert len(woken) == 1, "nothing is new"


def test_a_group_that_is_drawn_early_is_not_interrupted_by_what_the_daemon_deals() -> None:
    dealt = table(then=Supply.FLOWING)
    dealt.want(240, 8, 24)
    dealt.reserve = Ranges(((48, 96),))
    samples = DealtSamples(dealt)
    assert samples.ready()
    first = samples.take(8)
    dealt.append(0, 24)
    dealt.append(48, 96)
    assert [*first, *draw_all(samples)] == [*range(48, 72), *range(24), *range(72, 96)]
    assert dealt.drawn == 72


def test_a_held_batch_is_handed_over_when_only_the_counters_say_that_more_is_left(monkeypatch) -> None:
    """A killed node's last samples can be known as trained, and yet be missing in the run's counters."""
    monkeypatch.setattr(dealt_samples, "HANDOVER_S", 0.0)
    dealt, asked = table((0, 8), then=Supply.FLOWING), []

    def ended() -> bool:
        asked.append(1)
        dealt.untrained = 8 if len(asked) >= 5 else 32
        return len(asked) >= 50

    samples = DealtSamples(dealt, ended=ended, left_for_each=lambda: 32)
    assert samples.ready()
    samples.take(8)
    assert not samples.await_others()
    assert len(asked) == 5
