"""With --batches, a dry iteration gets a copy of the last real batch, and so computes nothing."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.watched_script import Outcome, run_script

pytestmark = pytest.mark.extended

STEPS = 60
START = f'''
ROWS = torch.arange({STEPS + 1})[:, None]
class Loader:
    """Reads as that of llm.c does."""
    at = 0
    def next_batch(self):
        self.at += 1
        return ROWS[self.at - 1]
'''


def both_nodes(folder: Path, source: str) -> list[Outcome]:
    """Run a source on two nodes, and check that each iteration is trained once, and no copy."""
    nodes = [run_script(folder, START + source, "reader", index=index) for index in range(2)]
    assert sorted(row for node in nodes for row in node.rows if 0 < row < STEPS - 2) == list(range(1, STEPS - 2))
    assert [node.warnings for node in nodes] == [[], []]
    return nodes


@pytest.mark.parametrize(
    "source",
    [
        f"reader = iter(ROWS)\nfor _ in range({STEPS}): train(next(reader))",
        f"reader = Loader()\nfor _ in range({STEPS}): train(reader.next_batch())",
        "reader = ROWS[:-1]\nfor x in reader: train(x)",
        f"class self: reader = ROWS\nfor i, x in zip(range({STEPS}), self.reader): train(x)",
        "def reader():\n yield from ROWS[:-1]\nfor i, x in enumerate(reader()): train(x)",
        f"reader = ROWS\nreader = iter(reader)\nfor _ in range({STEPS}): train(next(reader, None))",
        "def read(reader):\n while True: yield next(reader)\n"
        f"reader = read(iter(ROWS))\nfor _ in range({STEPS}): train(next(reader))",
        "of = {'train': Loader(), 'val': Loader()}\ndef reader(split): return of[split].next_batch()\n"
        f"for i in range({STEPS}):\n train(reader('train'))\n with torch.no_grad(): assert reader('val') == i",
    ],
)
def test_each_spelling_saves_the_forward_passes_of_dry_iterations(tmp_path: Path, source: str) -> None:
    for node in both_nodes(tmp_path, source):
        assert node.forwards <= len(node.trained) + 4


@pytest.mark.parametrize(
    "step",
    [
        "backward(x)\n x = next(reader)\n update()",
        "later = next(reader)\n train(x)\n x = later",
        "train(x)\n x = next(reader)",
    ],
)
def test_a_script_that_reads_ahead_trains_no_copy(tmp_path: Path, step: str) -> None:
    both_nodes(tmp_path, f"reader = iter(ROWS)\nx = next(reader)\nfor _ in range({STEPS}):\n {step}")


def test_a_number_in_the_batch_is_never_that_of_another_iteration(tmp_path: Path) -> None:
    source = "reader = enumerate(ROWS[:-1])\nfor step, x in reader:\n train(x)\n note(step)"
    assert [node.notes for node in both_nodes(tmp_path, source)] == [list(range(STEPS))] * 2


def test_a_reader_shuffles_alike_on_all_nodes(tmp_path: Path) -> None:
    source = (
        "def shuffled():\n yield ROWS[0]\n for first in range(1, 60, 19): yield from ROWS[first:][:19][\n"
        f"  torch.randperm(min(19, {STEPS + 1} - first))]\nreader = shuffled()\n"
        f"for _ in range({STEPS}): train(next(reader))"
    )
    both_nodes(tmp_path, source)


@pytest.mark.parametrize(
    ("name", "source", "said"),
    [
        ("raeder", "reader = iter(ROWS)\ntrain(next(reader))", "raeder names nothing"),
        ("lib:reader", "reader = iter(ROWS)\ntrain(next(reader))", "lib:reader names nothing"),
        ("reader", "reader = DataLoader(ROWS)\nfor x in reader: train(x)", "leave out --batches"),
    ],
)
def test_a_name_that_is_of_no_use_is_refused(tmp_path: Path, name: str, source: str, said: str) -> None:
    with pytest.raises(AssertionError, match=f"ConfigError: .*{said}"):
        run_script(tmp_path, START + source, name)


def test_the_rewriting_does_not_import_torch() -> None:
    code = "import sys, adpsgd_node.auto.data.batches; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
