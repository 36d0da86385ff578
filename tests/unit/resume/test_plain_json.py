"""Plain data comes back from JSON with its types, and other data is refused."""

from __future__ import annotations

import enum
import json
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
import torch

from adpsgd_node.resume.plain_json import Encoder, NotPlainError, decode

CPU = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class Row:
    loss: float


class Pair(NamedTuple):
    epoch: int
    loss: float


class Mode(enum.Flag):
    TRAINING = 1
    COMPILED = 2


class Model:
    class Stage(enum.Enum):
        WARM_UP = print


def test_each_type_comes_back() -> None:
    values = [None, True, 2**70, float("inf"), float("nan"), "é", (1, [2.5]), {3}, {1: {"a": ()}}, Path("a/b")]
    values += [OrderedDict(a=1), Counter("aab"), defaultdict(list, a=[1]), deque([1], 2), SimpleNamespace(a=1)]
    values += [np.float32(0.1), np.float64(1), np.arange(6).reshape(2, 3).T, Row(0.5), Pair(1, 0.5)]
    values += [torch.tensor(0.1), torch.ones(2, 3, dtype=torch.bfloat16).T, torch.empty(0), torch.tensor([True])]
    values += [Mode.TRAINING, Mode.TRAINING | Mode.COMPILED, Model.Stage.WARM_UP]
    assert repr(decode(json.loads(json.dumps(Encoder(10_000).encode(values))), CPU)) == repr(values)


def test_large_endless_and_foreign_values_are_refused() -> None:
    endless: list = []
    endless.append(endless)
    for value in ([0.5] * 1000, torch.ones(9000), "a" * 20_000, endless, [print], np.array([None])):
        with pytest.raises(NotPlainError):
            Encoder(10_000).encode(value)


@pytest.mark.parametrize(
    "stored", [{}, {"set": [[[]]]}, {"record": ["builtins", "print", []]}, {"tensor": ["load", [1], False, "AAAA"]}]
)
def test_a_damaged_value_raises_a_value_error(stored) -> None:
    with pytest.raises(ValueError, match=r"stored|unpack"):
        decode(stored, CPU)


def test_an_argument_in_the_scripts_data_is_not_stored_but_comes_back(monkeypatch, tmp_path) -> None:
    row = {"db": "pg://me:secret@db?a=b", "token": "a-secret", "resume": str(tmp_path), "split": "val"}
    words = ["train.py", f"--db={row['db']}", "--resume", row["resume"], "--split", "val", "a-secret"]
    monkeypatch.setattr("sys.argv", words)
    stored = json.dumps(Encoder(1 << 20).encode([row]))
    assert "secret" not in stored
    assert decode(json.loads(stored), torch.device("cpu")) == [row]
    monkeypatch.setattr("sys.argv", words[:2])
    assert decode(json.loads(stored), torch.device("cpu")) == [row | {"token": "<earlier argument>"}]
