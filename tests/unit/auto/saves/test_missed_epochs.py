"""A node knows which epochs the others have trained without its script, also after a restart."""

from __future__ import annotations

from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from adpsgd_node.auto.saves.missed_epochs import MISSED_FILE, MissedEpochs
from adpsgd_node.core.run.epoch_spans import EpochSpan
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.resume.snapshot import SNAPSHOT_FILE
from adpsgd_node.trainer.node import loop_of
from support.assigning_daemon import scripts

SIZE = 8


class Starts:
    """Starts one node's script again and again."""

    def __init__(self, patch: pytest.MonkeyPatch, folder: Path) -> None:
        self._patch, self.folder = patch, folder
        self.announced: list[tuple[int, int]] = []

    def run(
        self, epochs: int, *, before: int = 0, nodes: int = 2, pauses: dict[int, int] | None = None
    ) -> MissedEpochs:
        """before: the epochs that the run has trained. pauses: how many it trains without the script, before a pass."""
        (self.folder / SNAPSHOT_FILE).unlink(missing_ok=True)  # it would restore the fake daemon's counts
        with scripts(self._patch) as script:
            place = DataParallelRank(0, nodes)
            node = script.join(before=before * SIZE, place=place, script_folder=str(self.folder))
            script.others, loader, loop = nodes - 1, node.loader(DataLoader(range(SIZE), 2)), loop_of(node)
            missed = loop.data.pass_watcher = MissedEpochs(loop, lambda *span: self.announced.append(span))
            for epoch in range(epochs):
                script.let_others_train((pauses or {}).get(epoch, 0) * SIZE)
                script.train(loader)
        return missed


@pytest.fixture
def starts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Starts:
    return Starts(monkeypatch, tmp_path)


def test_a_node_that_has_trained_in_each_epoch_has_missed_none(starts: Starts) -> None:
    assert starts.run(4).gaps == []
    assert starts.announced[-1] == (0, 4)


def test_a_node_misses_the_epochs_before_its_start_and_those_in_which_it_falls_behind(starts: Starts) -> None:
    assert starts.run(9, before=3, pauses={5: 2}).gaps == [range(3), range(5, 7)]
    assert starts.announced[-1] == (7, 9)


def test_a_restart_neither_forgets_missed_epochs_nor_adds_those_of_the_earlier_start(starts: Starts) -> None:
    starts.run(5, before=2)
    assert starts.run(7, before=5).gaps == [range(2)]
    assert starts.run(11, before=9).gaps == [range(2), range(7, 9)]


def test_a_node_that_has_trained_alone_has_missed_nothing_even_without_a_record(starts: Starts) -> None:
    assert starts.run(5, before=3, nodes=1).gaps == []


def test_a_node_that_has_only_skipped_epochs_has_missed_all_but_the_last(starts: Starts) -> None:
    assert starts.run(5, before=5).gaps == [range(4)]
    assert starts.announced == []


@pytest.mark.parametrize("text", ["", "[]", '{"format": 1, "end": 2, "missed": [[5, "x"]]}', '{"format": 2}'])
def test_a_damaged_record_counts_as_none(starts: Starts, text: str) -> None:
    (starts.folder / MISSED_FILE).write_text(text)
    assert starts.run(3, before=2).gaps == [range(2)]


def test_the_warning_says_only_what_the_named_machine_has_had(starts: Starts) -> None:
    missed = starts.run(6, before=4)
    assert "has missed epochs 0 to 3 (counted from 0)" in missed.warning([], "b")
    assert "a has had what this node has missed" in missed.warning([EpochSpan(0, 6, "a"), EpochSpan(4, 6, "b")], "b")
    assert "a has had epochs 0 to 1:" in missed.warning([EpochSpan(0, 2, "a")], "b")
    assert "a machine that trained at that time" in missed.warning([EpochSpan(4, 6, "c")], "b")
