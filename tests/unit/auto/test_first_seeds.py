"""A script without a seed draws the same random numbers, and orders its sets alike, on all nodes of a run."""

from __future__ import annotations

import subprocess
import sys

import pytest

from adpsgd_node.daemon.script.script import AUTO, HASH_SEED, with_hash_seed

DRAWS = """
import os, random, sys
assert "numpy" not in sys.modules, "the script may set OMP_NUM_THREADS first"
import numpy as np
if "seeded" in sys.argv:
    random.seed(1), np.random.seed(1)
if "torch" in sys.argv:
    import torch
    print(torch.rand(1).item())
print(random.random(), np.random.rand(), ",".join(set("abcdefghijkl")), flush=True)
os._exit(0)  # --auto would say that nothing was trained
"""


def draws(folder, run, *words):
    (folder / "draws.py").write_text(DRAWS)
    command = [sys.executable, *([AUTO, run] if run else []), "draws.py", *words]
    environment = with_hash_seed({}, run)
    return subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=200).split()


def test_the_first_random_numbers_follow_from_the_run(tmp_path) -> None:
    first = draws(tmp_path, "one")
    assert draws(tmp_path, "one") == first
    assert not set(draws(tmp_path, "other")) & set(first)


@pytest.mark.extended
@pytest.mark.timeout(600)  # it loads torch three times
def test_torch_is_seeded_too_and_earlier_seeds_of_the_script_stay(tmp_path) -> None:
    first = draws(tmp_path, "one", "torch", "seeded")
    assert draws(tmp_path, "one", "torch", "seeded") == first
    assert draws(tmp_path, "", "torch", "seeded")[1:3] == first[1:3]


@pytest.mark.parametrize("value", ["0", "17", "random"])
def test_a_hash_seed_of_the_user_stays(value) -> None:
    assert with_hash_seed({HASH_SEED: value, "OTHER": "x"}, "run") == {HASH_SEED: value, "OTHER": "x"}
