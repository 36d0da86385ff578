"""Refuse `fit` of Keras with TensorFlow or JAX at once. Otherwise the script would be refused only after its training.

With torch as its backend, Keras calls `backward()`, so `plain_loop.ForeignUpdates` notices the training and refuses it.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from adpsgd_node.auto import children
from adpsgd_node.errors import ConfigError


def install(keras: ModuleType, _run: str) -> None:
    """Patch `Model.fit` of the package `keras` or `tf_keras`."""
    fit = keras.Model.fit

    @functools.wraps(fit)
    def refusing(*given: Any, **named: Any) -> Any:
        if (backend := keras.backend.backend()) != "torch" and children.is_watching():
            raise ConfigError(
                f"--auto cannot follow this script: it trains a Keras model with {backend}, and adpsgd-node trains "
                "only models of PyTorch, with optimizers of torch.optim"
            )
        return fit(*given, **named)

    keras.Model.fit = refusing
