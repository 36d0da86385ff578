"""A generator counts as unseeded only if the script draws from it with the seed that `--auto` has set."""

from __future__ import annotations

import random

import numpy as np
import pytest

from adpsgd_node.system import given_seeds


@pytest.mark.parametrize("module", [random, np.random])
@pytest.mark.parametrize(("seed", "draws", "counts"), [(7, 0, False), (7, 1, True), (7, 5000, True), (8, 1, False)])
def test_draws_with_the_given_seed_are_noticed(monkeypatch, module, seed: int, draws: int, counts: bool) -> None:
    monkeypatch.setattr(given_seeds, "GIVEN", {module.__name__: 7})
    module.seed(seed)
    for _ in range(draws):
        module.random()
    assert given_seeds.unseeded() == (module.__name__,) * counts
