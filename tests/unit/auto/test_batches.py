"""With --batches, each spelling of a read yields this node's part, and a reader that runs dry ends the loop."""

from __future__ import annotations

import ast
import linecache
import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

from adpsgd_node.auto import batch_reader, batches
from adpsgd_node.config import AUTO_VARIABLE
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.settings.auto_options import AutoOptions
from adpsgd_node.source import frames
from adpsgd_node.trainer.data import stream_position
from adpsgd_node.trainer.node import loop_of
from support.assigning_daemon import Script, scripts

pytestmark = pytest.mark.extended

Run = Callable[..., list[Any]]


class Loader:
    """Reads as that of llm.c does."""

    def __init__(self) -> None:
        self.at = 0

    def reset(self) -> None:
        self.at = 0

    def next_batch(self) -> int:
        self.at += 1
        return self.at - 1

    def state_dict(self) -> int:
        return self.at


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Iterator[Script]:
    with scripts(monkeypatch) as made:
        yield made


@pytest.fixture
def run(script: Script, monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> Run:
    """Run a source as the second of two nodes, which joins in its first `step`; return what its steps were given."""
    monkeypatch.setattr(batch_reader, "READERS", batch_reader.Readers())

    def run(source: str, *names: str, steps_before: int = 0, ranks: int = 1) -> list[Any]:
        monkeypatch.setenv(AUTO_VARIABLE, AutoOptions(batches=names or ("reader",)).encode())
        seen: list[Any] = []

        def step(*given: Any) -> None:
            if not seen:
                script.join(place=DataParallelRank(1, 2))
                loop_of(script.node).rank, script.header.global_steps = DataParallelRank(0, ranks), steps_before
                batch_reader.READERS.joined(script.node, lambda: seen.append("finished"), has_loader=False)
            seen.extend(given)
            script.train([[0]])
            script.header.global_steps = steps_before + script.header.step

        (file := tmp_path / "train.py").write_text(source)
        linecache.checkcache()
        monkeypatch.setattr(frames, "_RUNNER", __file__)  # the frames of pytest are not the script's
        batches.rewrite(tree := ast.parse(source), "__main__")
        variables = {"step": step, "seen": seen, "Loader": Loader, "torch": torch, "random": random}
        exec(compile(tree, str(file), "exec"), variables)
        return seen

    return run


@pytest.mark.parametrize(
    "source",
    [
        "reader = iter(range(99))\nfor _ in range(5): step(next(reader))",
        "reader = iter(range(99))\nx = next(reader)\nfor _ in range(5):\n step(x)\n x = next(reader, None)",
        "reader = Loader()\nreader.next_batch()\nreader.reset()\n"
        "for _ in range(5):\n reader.state_dict()\n step(reader.next_batch())",
        "reader = list(range(9))\nfor x in reader: step(x)",
        "class self: reader = range(99)\nfor i, x in zip(range(5), self.reader): step(x)",
        "def reader():\n yield from range(9)\nfor i, x in enumerate(reader()): step(x)",
        "def reader():\n yield from range(99)\nit = reader()\nfor _ in range(5): step(next(it))",
        "reader = range(99)\nreader = iter(reader)\nfor _ in range(5): step(next(reader))",
        "def read(reader):\n while True: yield next(reader)\n"
        "reader = read(iter(range(99)))\nfor _ in range(5): step(next(reader))",
        "of = {'train': Loader(), 'val': Loader()}\ndef reader(split): return of[split].next_batch()\n"
        "for i in range(5):\n step(reader('train'))\n with torch.no_grad(): assert reader('val') == i",
        '"""Text."""\nfrom __future__ import annotations\nreader = range(9)\nfor x in reader: step(x)\nassert __doc__',
    ],
)
def test_each_spelling_yields_this_nodes_part(run: Run, source: str) -> None:
    assert run(source) == [0, 1, 3, 5, 7]


def test_a_late_node_reads_past_the_batches_of_the_runs_steps(run: Run) -> None:
    source = "reader = iter(range(999))\nfor _ in range(3): step(next(reader), next(reader), next(reader))"
    assert run(source, steps_before=100)[-3:] == [301, 303, 305]


def test_a_late_node_reads_forward_for_a_bounded_time(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_position, "MAX_SKIP_S", -1.0)
    with pytest.warns(RuntimeWarning, match="has trained 1000000000 batches"):
        assert run("reader = Loader()\nfor _ in range(3): step(reader.next_batch())", steps_before=10**9) == [0, 1, 3]


def test_a_reader_that_begins_again_keeps_this_nodes_rows(run: Run) -> None:
    source = "reader = Loader()\nfor n in (3, 2):\n reader.reset()\n for _ in range(n): step(reader.next_batch())"
    assert run(source) == [0, 1, 3, 1, 3]


def test_a_reader_shuffles_alike_whatever_the_nodes_seed(run: Run) -> None:
    source = "reader = iter(lambda: random.random(), 2)\nfor _ in range(4):\n random.seed(1)\n step(next(reader))"
    assert len(set(run(source))) == 4


@pytest.mark.parametrize(
    "loop",
    [
        "for _ in range(99): step(next(reader))",
        "def one():\n for _ in range(1): x = next(reader)\n step(x)\nfor epoch in range(9):\n for _ in range(9): one()",
        "def more():\n while True: yield next(reader)\nfor x in more(): step(x)",
    ],
)
def test_a_reader_that_runs_dry_ends_the_run_before_the_code_after_the_loop(run: Run, loop: str) -> None:
    with pytest.warns(RuntimeWarning, match="no further batch"):
        assert run(f"reader = iter(range(6))\n{loop}\nseen.append('after')") == [0, 1, 3, 5, "finished", "after"]


@pytest.mark.parametrize(
    "source",
    [
        "for epoch in range(2):\n reader = iter(range(6))\n for _ in range(6): step(next(reader))",
        "reader = iter(range(6))\nfor _ in range(7):\n try: x = next(reader)\n"
        " except StopIteration:\n  reader = iter(range(6))\n  x = next(reader)\n step(x)",
    ],
)
def test_a_script_with_a_reader_for_each_epoch_goes_on(run: Run, source: str) -> None:
    assert run(source) == [0, 1, 3, 5, 1, 3, 5]


@pytest.mark.parametrize(
    ("names", "ranks", "said"),
    [(["raeder"], 1, "raeder names nothing"), (["lib:x"], 1, "lib:x names"), (["x"], 2, "--per-gpu"), ("xy", 1, "zip")],
)
def test_what_cannot_be_shared_is_refused(run: Run, names: list[str], ranks: int, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        run("x, y = iter(range(99)), iter(range(99))\nfor _ in range(9): step(next(x), next(y))", *names, ranks=ranks)


def test_the_rewriting_does_not_import_torch() -> None:
    code = "import sys, adpsgd_node.auto.batches; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
