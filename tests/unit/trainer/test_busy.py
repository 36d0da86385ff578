from __future__ import annotations

import os

import numpy as np
import pytest

from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer.script_log import busy


@pytest.fixture
def header() -> Header:
    return Header(np.zeros(HEADER_BYTES, np.uint8))


def test_the_innermost_block_is_shown_and_the_outer_one_again_after_it(header: Header) -> None:
    with busy(header, "validation"):
        with busy(header, "saving figures"):
            assert header.busy == "saving figures"
        assert header.busy == "validation"
    assert header.busy == ""


def test_a_block_that_fails_is_over(header: Header) -> None:
    with pytest.raises(ValueError, match="no data"), busy(header, "validation"):
        raise ValueError("no data")
    assert header.busy == ""


def test_a_block_without_a_name_counts_too(header: Header) -> None:
    with busy(header, ""):
        assert header.busy


def test_a_forked_worker_that_leaves_the_block_does_not_end_it(header: Header, monkeypatch: pytest.MonkeyPatch) -> None:
    block = busy(header, "validation")
    block.__enter__()
    monkeypatch.setattr(os, "getpid", lambda: 1)
    block.__exit__(None, None, None)
    assert header.busy == "validation"
