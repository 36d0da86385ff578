"""Report to `--auto` each pass (iteration) over torchdata's `StatefulDataLoader`, which torchtune and Accelerate use.

Such a loader can resume in the middle of an epoch. But only the run knows which samples are trained; a node's own
position in an epoch says nothing about that. So a training pass ignores the position that `load_state_dict` has set, or
else the loader would skip batches that no node has trained.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from adpsgd_node.auto.plain_loop import WATCH
from adpsgd_node.trainer.data.loader import forget_position, index_sampler, indexed_by


def install(torchdata: ModuleType, _run: str) -> None:
    """Patch `StatefulDataLoader` of the package `torchdata.stateful_dataloader`."""
    kind = torchdata.StatefulDataLoader
    own_iter, own_state_dict = kind.__iter__, kind.state_dict

    def from_the_beginning(loader: Any) -> Iterator[Any]:
        forget_position(loader)
        return own_iter(loader)  # type: ignore[no-any-return]

    @functools.wraps(own_iter)
    def patched_iter(loader: Any) -> Iterator[Any]:
        return WATCH.begin_pass(loader, own_iter, from_the_beginning)

    @functools.wraps(own_state_dict)
    def state_dict(loader: Any) -> Any:
        if loader._iterator is not None or index_sampler(loader) is loader._index_sampler:
            return own_state_dict(loader)
        # torchdata begins a pass to get its state, and that pass must not take samples from the run.
        with indexed_by(loader, index_sampler(loader)):
            state = own_state_dict(loader)
        loader._initial_iter_for_state_dict = False
        return state

    kind.__iter__, kind.state_dict = patched_iter, state_dict
