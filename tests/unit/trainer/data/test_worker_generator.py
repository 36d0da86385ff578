"""The generator that seeds a loader's workers can be sent to a worker that starts by forkserver or spawn."""

from __future__ import annotations

import pickle
from multiprocessing.reduction import ForkingPickler

import torch

from adpsgd_node.trainer.data.loader import _worker_generator


def test_it_is_pickled_without_shared_memory_that_would_be_gone_before_the_worker_starts() -> None:
    sent = bytes(ForkingPickler.dumps(_worker_generator(torch.device("cpu"), 7)))
    assert b"rebuild_storage" not in sent
    assert pickle.loads(sent).initial_seed() == 7
