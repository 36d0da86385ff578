"""Call `join` for an unchanged script, with the model that `choice` has found."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn

from adpsgd_node.auto.choice import Choice, choose_as_released
from adpsgd_node.errors import SchemaMismatchError
from adpsgd_node.trainer.join import join
from adpsgd_node.trainer.model.inventory import plain_model
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.unchanged_script import reworded_errors


def join_with(
    choice: Choice, optimizers: Sequence[Any], trainer_model: nn.Module | None = None, **options: Any
) -> tuple[Node, nn.Module]:
    """Join the run; return the node and its model. options: further arguments of `join`.

    A run that began under version 0.3.0 keeps the tensors that this version chose, and their names. Only the run's
    checkpoints and peers know that, so the earlier choice is tried if they reject the present one.
    """
    with reworded_errors():
        try:
            return join(choice.model, optimizers, **options, **choice.options), choice.model
        except SchemaMismatchError as error:
            earlier = choose_as_released(optimizers, trainer_model)
            if _tensors(earlier) == _tensors(choice):
                raise
            try:
                return join(earlier.model, optimizers, **options, **earlier.options), earlier.model
            except SchemaMismatchError:
                raise error from None


def _tensors(choice: Choice) -> tuple[list[str], tuple[str, ...]]:
    return [name for name, _ in plain_model(choice.model).named_parameters()], choice.averaged
