"""A quick part of `make fuzz`: the compiled arithmetic writes what numpy does, and refuses what does not fit."""

from __future__ import annotations

import pytest
from fuzz.arithmetic import CALLS, attack_arithmetic

from adpsgd_node.kernels.by_numpy import NumpyKernels
from adpsgd_node.kernels.compiled import CompiledKernels

pytestmark = pytest.mark.extended

TRIES = 200


@pytest.mark.parametrize("name", CALLS)
def test_compiled_call_agrees_with_numpy_or_refuses(name: str) -> None:
    accepted = 0
    for seed in range(TRIES):
        try:
            accepted += attack_arithmetic(name, seed, CompiledKernels(), NumpyKernels())
        except Exception as error:
            raise AssertionError(f"{name}, seed {seed}") from error
    assert accepted > TRIES / 2
    assert accepted < TRIES or name == "round_to_bf16", "nothing was wrong with any call"
