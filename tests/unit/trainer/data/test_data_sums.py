"""Nodes notice that their data differs, and take no augmentation or rounding for a difference."""

from __future__ import annotations

import os
import random
import socket
import time
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

from adpsgd_node.core.assignment.data_sums import MAX_NUMBERS, NO_SUMS, SAMPLES, differ
from adpsgd_node.trainer.data import data_sums
from adpsgd_node.trainer.data.data_sums import read_sums

IMAGES = torch.rand(320, 3, 4, 4, generator=torch.Generator().manual_seed(0))


class Data:
    def __init__(self, sample):
        self.sample = sample

    def __len__(self):
        return len(IMAGES)

    def __getitem__(self, index):
        return self.sample(index)


@dataclass
class Record:
    label: int


def sums(sample):
    """Return the sums as a peer receives them."""
    read = read_sums(Data(sample))
    return replace(read, values=tuple(np.float32(read.values).tolist()))


def own_noise(index):
    return IMAGES[index] + np.random.default_rng().normal()


def noisy(image):
    return image + torch.randn_like(image)


SAME = {
    "augmented in another dtype": [lambda at: noisy(IMAGES[at]), lambda at: noisy(IMAGES[at].double())],
    "augmented in half precision": [lambda at: noisy(IMAGES[at]), lambda at: noisy(IMAGES[at].bfloat16())],
    "in another dtype": [lambda at: (IMAGES[at], at - 9), lambda at: (IMAGES[at].bfloat16(), float(at - 9))],
    "with a further field": [lambda at: {"b": at}, lambda at: {"a": 7, "b": at}],
    "augmented by the global generators": 2
    * [lambda at: IMAGES[at] * random.random() + torch.rand(1) + np.random.rand()],
    "augmented by its own generator": 2 * [lambda at: (own_noise(at), at % 4)],
    "decoded slightly differently": [lambda at: IMAGES[at], lambda at: IMAGES[at] * 1.002],
    "in another folder": [lambda at: f"/data/cats/{at}.png", lambda at: f"/home/me/cats/{at}.png"],
    "in a folder with a space": [lambda at: f"/data/{at}.png", lambda at: f"/content/My Drive/{at}.png"],
    "with keys in another order": [lambda at: {"a": at, "b": 1}, lambda at: {"b": 1, "a": at}],
    "not finite": 2 * [lambda at: (torch.tensor([torch.nan, torch.inf, at]), 2**70, None, [])],
    "unreadable on one node": [lambda at: at, lambda at: {}[at]],
}
DIFFERENT = {
    "augmented files in another order": [lambda at: (noisy(IMAGES[at]), 1), lambda at: (noisy(IMAGES[-at]), 1)],
    "labels beside inputs that are augmented in another dtype": [
        lambda at: (noisy(IMAGES[at]), at % 4),
        lambda at: (noisy(IMAGES[at].double()), 3 - at % 4),
    ],
    "labels behind many crops": [lambda at: ([IMAGES[at]] * 10, at % 4), lambda at: ([IMAGES[at]] * 10, 3 - at % 4)],
    "files in another order": [lambda at: IMAGES[at], lambda at: IMAGES[-at]],
    "two classes swapped": [lambda at: at % 10, lambda at: {1: 2, 2: 1}.get(at % 10, at % 10)],
    "labels beside random inputs": [lambda at: (own_noise(at), at % 4), lambda at: (own_noise(at), 3 - at % 4)],
    "one-hot labels": [lambda at: torch.eye(4)[at % 4], lambda at: torch.eye(4)[3 - at % 4]],
    "tokens": [lambda at: {"ids": [at, *range(500)]}, lambda at: {"ids": [at + 9, *range(500)]}],
    "texts": [lambda at: f"row {at}", lambda at: f"row {at + 1}"],
    "texts with a slash": [lambda at: f"row {at} is on/off.", lambda at: f"row {at + 1} is on/off."],
    "objects": [lambda at: Record(at), lambda at: Record(-at)],
    "half precision": [lambda at: IMAGES[at].bfloat16(), lambda at: IMAGES[-at].bfloat16()],
}


@pytest.mark.parametrize("samples", SAME.values(), ids=SAME)
def test_the_same_data_does_not_differ(samples) -> None:
    ours, theirs = map(sums, samples)
    assert ours.values
    assert not differ(ours, theirs)


@pytest.mark.parametrize("samples", DIFFERENT.values(), ids=DIFFERENT)
def test_other_data_differs(samples) -> None:
    assert differ(*map(sums, samples))


def test_reading_leaves_the_scripts_random_numbers_alone() -> None:
    def draws():
        return torch.rand(1).item(), random.random(), np.random.rand()

    def states():
        return torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()

    before = states()
    assert sums(lambda _: draws()).values
    assert states() == before


def test_a_worker_reads_the_data_of_a_loader_that_has_workers() -> None:
    opened = []
    data = Data(lambda at: (opened.append(at), at + torch.rand(1), os.environ["OPENED_BY_WORKER"]))
    loader = DataLoader(data, num_workers=2, worker_init_fn=lambda _: os.environ.update(OPENED_BY_WORKER="yes"))
    assert read_sums(data, loader).values == read_sums(Data(lambda at: (at + torch.rand(1), "yes"))).values
    assert not opened


def test_slow_and_large_samples_are_read_within_the_limits(monkeypatch) -> None:
    assert len(sums(lambda at: (at,) * 100).values) == MAX_NUMBERS
    monkeypatch.setattr(data_sums, "READ_LIMIT_S", -1)
    assert np.isfinite(sums(lambda at: at).values[::2]).sum() == data_sums.LEAST_SAMPLES
    monkeypatch.setattr(data_sums, "FORK_LIMIT_S", 0.1)
    assert read_sums(Data(lambda _: time.sleep(60))) == NO_SUMS


def test_a_data_set_that_ends_its_process_is_unreadable() -> None:
    assert read_sums(Data(lambda _: os._exit(1))) == NO_SUMS


def test_reading_leaves_the_state_of_the_data_set_alone(tmp_path) -> None:
    (rows := tmp_path / "rows.txt").write_text("".join(f"{row:5000}\n" for row in range(100)))
    generator, calls = np.random.default_rng(0), []
    with rows.open() as file, (tmp_path / "log.txt").open("w") as log:
        assert int(file.readline()) == 0
        log.write("before")

        def sample(index):
            calls.append(index)
            print(index, file=log, flush=True)
            return generator.random(), int(file.readline()), index

        assert np.isfinite(sums(sample).values[::2]).sum() == SAMPLES
        assert list(map(int, file)) == list(range(1, 100))
    assert (tmp_path / "log.txt").read_text() == "before"
    assert not calls
    assert generator.random() == np.random.default_rng(0).random()


def test_reading_does_not_use_a_connection_of_the_script() -> None:
    client, server = socket.socketpair()
    with client, server:
        assert read_sums(Data(lambda _: client.send(b"request"))) == NO_SUMS
        with pytest.raises(BlockingIOError):
            server.recv(1, socket.MSG_DONTWAIT)


def test_tensors_are_read_without_a_fork(monkeypatch) -> None:
    by_fork = read_sums(Data(lambda at: (IMAGES[at],)))
    monkeypatch.delattr(os, "fork")
    data = Subset(TensorDataset(IMAGES), range(len(IMAGES)))
    assert read_sums(data, DataLoader(data, num_workers=1)) == by_fork


def test_another_size_differs_unless_it_may_be_the_rest_of_an_epoch() -> None:
    whole, rest = read_sums(range(100)), read_sums(range(40, 100))
    assert differ(whole, rest)
    assert differ(replace(whole, resumed=True), rest)
    assert not differ(whole, replace(rest, resumed=True))
