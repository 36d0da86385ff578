"""The table of pretrained models resumes cell by cell, names what is missing, and counts its speed-up in steps."""

from __future__ import annotations

import importlib
import json
import math
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
ROW = ["resnet-seed0", "resnet-seed1", "resnet-2"]


@pytest.fixture
def code(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    monkeypatch.syspath_prepend(BENCHMARKS)
    modules = {name: importlib.import_module(f"speed_up.pretrained.{name}") for name in ("cells", "run", "table")}
    yield SimpleNamespace(**modules, parts=importlib.import_module("figures.parts"))
    for name in [name for name in sys.modules if name.partition(".")[0] in ("speed_up", "figures", "machine")]:
        del sys.modules[name]


class Bench:
    """The table, with made-up results in place of runs."""

    def __init__(self, code: SimpleNamespace, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.commit, self.failing = "111", ""
        self.table = code.table.Table(folder)
        monkeypatch.setattr(code.table, "run", self._run)
        monkeypatch.setattr(code.table, "check_installed", lambda cells: None)
        monkeypatch.setattr(code.table.machine, "commit", lambda: self.commit)

    def lacking(self, names: list[str]) -> list[str]:
        return [cell.name for cell in self.table.lacking(names)]

    def measure(self, names: list[str]) -> list[str]:
        return self.table.measure(self.table.lacking(names))

    def _run(self, cell: Any, folder: Path, *, small: bool) -> dict[str, Any]:
        if cell.name == self.failing:
            raise RuntimeError("a node has failed")
        if cell.nodes:
            return {"loss": 0.51, "node_steps": [560, 600], "steps_between_exchanges": 2.04}
        return {"loss": 0.4 + 0.1 * cell.seed, "earlier_losses": [] if cell.seed else [2.3, 0.6], "steps": 960}


@pytest.fixture
def bench(code: SimpleNamespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bench:
    return Bench(code, tmp_path, monkeypatch)


def test_a_failed_cell_stops_no_other_and_is_the_only_one_that_runs_again(bench: Bench) -> None:
    bench.failing = "resnet-seed1"
    assert bench.measure(ROW) == ["resnet-seed1"]
    assert bench.lacking(ROW) == ["resnet-seed1"]


def test_a_new_commit_outdates_only_the_cells_of_nodes(bench: Bench) -> None:
    bench.measure(ROW)
    assert bench.lacking(ROW) == []
    bench.commit = "222"
    assert bench.lacking(ROW) == ["resnet-2"]
    bench.measure(["resnet-4"])
    assert bench.table.results()["commit"] == "111, 222"


def test_a_small_run_is_no_result_of_the_real_table(bench: Bench) -> None:
    small = replace(bench.table, small=True)
    small.measure(small.lacking(ROW))
    assert bench.lacking(ROW) == ROW


def test_nodes_are_compared_with_the_worse_seed_and_by_the_node_with_the_most_steps(bench: Bench, code) -> None:
    bench.measure([*ROW, "lora-2-no-extra-samples"])
    assert code.parts.pretrained(bench.table.results()).splitlines()[2:] == [
        "| distilgpt2 with LoRA, Trainer, one epoch | 2 nodes `--no-extra-samples` | 0.5100 |  | 560, 600 | 2.0 |",
        "| all of ResNet-18, SGD | one machine | 0.4000, 0.5000 (before each epoch: 2.30, 0.60) |  | 960 |  |",
        "|  | 2 nodes | 0.5100 | +2.0 % (1.60) | 560, 600 | 2.0 |",
    ]


@pytest.mark.parametrize("second_loss", [0.7, math.nan])
def test_a_cell_has_the_worst_loss_of_its_nodes_and_counts_only_complete_exchanges(code, tmp_path, second_loss) -> None:
    homes = [tmp_path / "n0", tmp_path / "n1"]
    for home, loss, steps in zip(homes, (0.5, second_loss), (50, 70), strict=True):
        home.mkdir()
        (home / "result.json").write_text(json.dumps({"loss": loss}))
        (home / "metrics.txt").write_text(
            f"# TYPE adpsgd_steps_total counter\nadpsgd_steps_total {steps}.0\n# TYPE adpsgd_exchanges_total counter\n"
            'adpsgd_exchanges_total{outcome="complete",role="initiator"} 12.0\n'
            'adpsgd_exchanges_total{outcome="complete",role="responder"} 8.0\n'
            'adpsgd_exchanges_total{outcome="declined",role="initiator"} 9.0\n'
        )
    assert code.run.node_results(homes) == {
        "loss": pytest.approx(second_loss, nan_ok=True),
        "node_steps": [50, 70],
        "steps_between_exchanges": 3.0,
    }


def test_missing_data_and_libraries_are_named_with_their_install_commands(code, tmp_path: Path) -> None:
    recipe = replace(code.cells.MINILM, data=tmp_path, libraries=("json", "no_such_library"))
    with pytest.raises(SystemExit, match=r"apt-get install fortunes\n.* -m pip install no_such_library$"):
        code.cells.check_installed([code.cells.Cell(recipe, 2)])
    (tmp_path / recipe.data_file).touch()
    code.cells.check_installed([code.cells.Cell(replace(recipe, libraries=("json",)), 2)])


def test_the_scripts_know_nothing_of_nodes(code) -> None:
    for cell in code.cells.CELLS.values():
        assert "adpsgd" not in Path(cell.script(small=False)[0]).read_text()
