"""The table of scripts that compute resumes cell by cell, tunes DDP once, and compares runs of the same seed."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.fixture
def code(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    monkeypatch.syspath_prepend(BENCHMARKS)
    modules = {name: importlib.import_module(f"speed_up.computing.{name}") for name in ("cells", "run", "table")}
    yield SimpleNamespace(**modules, parts=importlib.import_module("figures.parts"))
    for name in [name for name in sys.modules if name.partition(".")[0] in ("speed_up", "figures", "machine")]:
        del sys.modules[name]


class Bench:
    """The table of one script, with made-up results in place of runs."""

    def __init__(self, code: SimpleNamespace, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.commit, self.failing, self._ran = "111", "", list[str]()
        self.divided_s = 55
        self.table, self._recipe = code.table.Table(folder, other_bin=Path("/old/bin")), code.cells.RECIPES["mlp"]
        monkeypatch.setattr(code.table, "run", self._run)
        monkeypatch.setattr(code.table.machine, "commit", lambda: self.commit)

    def measure(self, *kinds: str) -> list[str]:
        """Return the cells that have run."""
        self._ran = []
        self.table.measure([self._recipe], kinds)
        return self._ran

    def _run(self, cell: Any, folder: Path, *, small: bool, bin_folder: Path) -> dict[str, Any]:
        kind = "divided" if cell.divided else cell.kind
        self._ran.append(f"{kind} {cell.rate_percent} {cell.epochs_percent} {cell.seed}")
        assert (bin_folder == Path("/old/bin")) == (cell.kind == "other")
        if self._ran[-1] == self.failing:
            raise RuntimeError("a process has failed")
        loss, seconds, steps, speeds = {
            "plain": (1.0, 60, [6000], [100]),
            "pair": (1.0, 75, [6000, 6000], [78, 82]),
            "ddp": (1.04 + abs(cell.rate_percent - 141) / 1e3 - (cell.epochs_percent - 100) / 1e3, 50, [1, 1], [1, 1]),
            "divided": (1.0, self.divided_s, [1, 1], [1, 1]),
        }.get(kind, (1.005, 400 if cell.seed == 2 else 40, [3000, 4000], [72, 76]))
        result = {"loss": loss * (1 + cell.seed), "seconds": seconds, "steps": steps, "steps_per_s": speeds}
        return result | {"parameters": 10, "sent_bytes": 21000, "shown_live": 1.8, "shown_at_end": None}


@pytest.fixture
def bench(code: SimpleNamespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bench:
    return Bench(code, tmp_path, monkeypatch)


def test_installations_alternate_and_a_new_commit_outdates_only_its_own_nodes(bench: Bench) -> None:
    assert [cell.split()[0] for cell in bench.measure("plain", "nodes", "other")] == ["plain", "nodes", "other"] * 3
    assert bench.measure("plain", "nodes", "other") == []
    bench.commit = "222"
    assert [cell.split()[0] for cell in bench.measure("plain", "nodes", "other")] == ["nodes"] * 3


def test_ddp_gets_its_best_rate_and_then_as_many_epochs_as_one_machines_loss_needs(bench: Bench) -> None:
    rates = ["ddp 100 100 0", "ddp 141 100 0", "ddp 200 100 0"]
    lengths, repeats = ["ddp 141 125 0", "ddp 141 150 0"], ["ddp 141 150 1", "ddp 141 150 2"]
    assert bench.measure("ddp") == ["plain 100 100 0", *rates, *lengths, "divided 100 100 0", *repeats]


def test_ddp_divides_the_batch_if_that_is_faster(bench: Bench) -> None:
    bench.divided_s = 45
    assert bench.measure("ddp")[-3:] == [f"divided 100 100 {seed}" for seed in range(3)]


def test_a_search_with_a_failed_cell_gives_no_result_and_goes_on_there(bench: Bench, code: SimpleNamespace) -> None:
    bench.failing = "ddp 141 125 0"
    assert bench.measure("ddp")[-2:] == [bench.failing, "divided 100 100 0"]
    assert "DDP" not in code.parts.computing(bench.table.results())
    bench.failing = ""
    assert bench.measure("ddp")[0] == "ddp 141 125 0"


def test_the_table_has_medians_over_runs_of_the_same_seed(bench: Bench, code: SimpleNamespace) -> None:
    bench.measure("plain", "pair", "nodes")
    assert code.parts.computing(bench.table.results()).splitlines()[6:] == [
        "| two nodes: loss compared with one machine's | +0.5 % |",
        "| **two nodes: speed-up** | **1.50** |",
        "| speed-up in steps | 1.50 |",
        "| steps a second of the slower node, over that of two plain scripts at once | 0.90 |",
        "| speed-up over two plain scripts at once | 1.88 |",
        "| speed-up in the terminal's live line | 1.80 |",
        "| bytes sent for each parameter and step | 0.30 |",
    ]


def test_the_figures_of_nodes_are_read_from_their_terminals(code: SimpleNamespace) -> None:
    first = "1 machine  2 machines 1.0x  2 machines 1.6x\r\nthis machine sent 1.5 MB.\r\nThe run was about 1.4 times as"
    second = "2 machines 1.7x  3 s left\r\nthis machine sent 500 kB."
    assert code.run.from_terminals([first, second]) == {"shown_live": 1.6, "shown_at_end": 1.4, "sent_bytes": 2e6}
    with pytest.raises(RuntimeError, match="has not trained"):
        code.run.from_terminals([first, "the run is finished"])


def test_the_script_knows_nothing_of_nodes() -> None:
    assert "adpsgd" not in (BENCHMARKS / "speed_up/computing/script.py").read_text()


def test_the_manual_gets_the_table_without_its_details(bench: Bench, code: SimpleNamespace) -> None:
    bench.measure("plain", "pair", "nodes")
    assert code.parts.PARTS["computing"].table(bench.table.results()).splitlines()[5:] == [
        "| ms a step of two plain scripts at once | 12.5 |",
        "| two nodes: loss compared with one machine's | +0.5 % |",
        "| **two nodes: speed-up** | **1.50** |",
        "| speed-up in steps | 1.50 |",
        "| steps a second of the slower node, over that of two plain scripts at once | 0.90 |",
        "| bytes sent for each parameter and step | 0.30 |",
    ]
