"""Only a model that trains mostly large embedding tables is kept from repeating samples."""

from __future__ import annotations

import pytest
from torch import nn

from adpsgd_node.trainer.model.embeddings import is_mostly_embeddings


@pytest.mark.parametrize(
    ("layers", "expected"),
    [
        ([nn.Embedding(25_000, 8), nn.Linear(32, 64)], True),
        ([nn.EmbeddingBag(2000, 8), nn.Embedding(5000, 8), nn.Linear(32, 64)], True),
        ([nn.Embedding(1000, 32), nn.Linear(32, 1000)], False),
        ([nn.Embedding(25_000, 8).requires_grad_(False), nn.Linear(8, 4)], False),
        ([nn.Embedding(20, 768)], False),
    ],
    ids=["clicks", "several tables", "half is a vocabulary", "frozen, as under LoRA", "a tuned prompt"],
)
def test_large_trained_tables_decide(layers, expected) -> None:
    assert is_mostly_embeddings(nn.Sequential(*layers)) is expected
