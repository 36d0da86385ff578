"""Generators without a seed are equal on all nodes before the first step, and differ afterward and from each other."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import json, random, sys
import numpy as np
from adpsgd_node.system.unseeded_generators import UNSEEDED

for module in (random, np.random):
    UNSEEDED.watch(module, sys.argv[1])
generators = [np.random.default_rng(), np.random.default_rng(), np.random.RandomState()]
generators += [random.Random(), random.Random()]
generators += [np.random.Generator(np.random.Philox()), *np.random.default_rng().spawn(2)]
seeded = [np.random.default_rng(1), random.Random(1)]
before = [one.random() for one in generators]
UNSEEDED.seed_all(int(sys.argv[2]))
after = [one.random() for one in (*generators, np.random.default_rng())]
print(json.dumps([before, after, [one.random() for one in seeded], random.SystemRandom().random()]))
"""


@pytest.fixture(scope="module")
def drawn(tmp_path_factory: pytest.TempPathFactory) -> list:
    """Return what two nodes of a run have drawn, and a node of another run."""
    script: Path = tmp_path_factory.mktemp("generators") / "train.py"
    script.write_text(SCRIPT)
    starts = ("run", "1"), ("run", "2"), ("other", "1")
    return [json.loads(subprocess.check_output([sys.executable, script, *start])) for start in starts]


def test_the_nodes_of_a_run_draw_the_same_before_the_first_step(drawn: list) -> None:
    first, second, other = (one[0] for one in drawn)
    assert first == second
    assert len({*first, *other}) == 2 * len(first)


def test_each_generator_of_each_node_draws_its_own_afterward(drawn: list) -> None:
    first, second, _ = (one[1] for one in drawn)
    assert len({*first, *second}) == 2 * len(first)


def test_a_given_seed_and_the_systems_generator_stay(drawn: list) -> None:
    first, second, _ = drawn
    assert first[2] == second[2]
    assert first[3] != second[3]
