"""Recognize a model that consists mostly of embeddings, such as a click model or a recommender.

Each row of such a model is trained by a few samples only, so the model overfits as soon as it sees a sample for the
second time (Zhang et al. 2022, arXiv 2209.06053). A run of one epoch therefore repeats no sample for it. Other models
gain from repeated samples.
"""

from __future__ import annotations

from torch import nn

MANY_ROWS = 1000
"""Rows from which a table counts. Smaller ones, such as those of positions or of a tuned prompt, are trained often."""
MOSTLY = 2 / 3
"""Share of the trained parameters. The vocabulary is about half of small language models such as MiniLM."""


def is_mostly_embeddings(model: nn.Module) -> bool:
    """Return whether large embedding tables hold most of the model's trained parameters."""
    tables = (one for one in model.modules() if isinstance(one, nn.Embedding | nn.EmbeddingBag))
    large = {id(one) for table in tables if table.num_embeddings >= MANY_ROWS for one in table.parameters()}
    trained = [one for one in model.parameters() if one.requires_grad]
    return sum(one.numel() for one in trained if id(one) in large) > MOSTLY * sum(one.numel() for one in trained)
