"""Look after a script that chooses its batches itself, so that its nodes do not all train on the same ones.

The nodes share out the iterations of an unchanged plain loop (`auto/pace`), which stops only if all its steps have the
same batch. An unchanged Trainer gets own seeds for its generators, and stops if most of its batches are another node's.
A search for hyperparameters may stop each training before enough steps are compared, so steps on one and the same batch
count across trainings.
A script that calls `join` has decided by itself how it divides its data, so its daemon only warns.
"""

from __future__ import annotations

from torch import nn

from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, IGNORED_STEPS
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.data.data_sums import StepInputs, first_digest, short_digest
from adpsgd_node.trainer.random_numbers.own_generators import own_generators
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged

FIRST_STEPS = 3
"""Number of steps whose batches a script that calls `join` compares."""
UNCHANGED_STEPS = IGNORED_STEPS + COMPARED_STEPS
"""The same for an unchanged script."""

_earlier_digests: list[int] = []
"""A digest for each of the latest steps of the script's earlier trainings that have all had the same batch."""


class ChosenBatches:
    """Follows the steps of such a script, from the end of its first one."""

    def __init__(self, model: nn.Module, header: Header, rank: int, seed: int, *, by_framework: bool) -> None:
        """Seed the generators of an unchanged Trainer, and on rank 0 begin to read the model's inputs.

        seed: differs between nodes and starts of the script, but not between ranks.
        """
        self._header, self._unchanged, self._by_framework = header, is_unchanged(), by_framework
        self._inputs: StepInputs | None = None
        if self._unchanged and by_framework:
            for generator in own_generators():
                generator.seed(seed)
        if not rank:
            steps = range(UNCHANGED_STEPS if self._unchanged else FIRST_STEPS)
            self._inputs = StepInputs(model, steps, self._report, thorough=self._unchanged)

    def after_step(self) -> None:
        """Count a step. Raises `ConfigError` if the daemon has found a node that only repeats this one's work."""
        if self._inputs is not None:
            self._inputs.after_step()
            if _earlier_digests and len(same := self._steps_on_one_batch()) >= UNCHANGED_STEPS:
                self._header.batch_digests = tuple(same[:COMPARED_STEPS])
            if self._unchanged and (peer := self._header.same_batches):
                whole = len(set(self._header.batch_digests)) == 1
                if whole or self._by_framework:
                    raise ConfigError(_why_stopped(peer, whole=whole))

    def close(self) -> None:
        if self._inputs is not None:
            self._inputs.close()
            if self._unchanged:
                _earlier_digests[:] = self._steps_on_one_batch()[:UNCHANGED_STEPS]
            self._inputs = None

    def _steps_on_one_batch(self) -> list[int]:
        """Return the digests of this training's steps and of such earlier ones; none if this training's differ."""
        own = [] if self._inputs is None else list(map(short_digest, self._inputs.read_so_far()))
        if len(set(own)) > 1:
            return []
        return [digest for digest in _earlier_digests if digest in own or not own] + own

    def _report(self, inputs: list[bytes]) -> None:
        if self._unchanged:
            _earlier_digests.clear()
            self._header.batch_digests = tuple(map(short_digest, inputs[IGNORED_STEPS:]))
        else:
            self._header.batches_digest = first_digest(inputs)


def _why_stopped(peer: str, *, whole: bool) -> str:
    """Return the error for a node that has the batches of `peer`. whole: whether all its steps have the same input."""
    if whole:
        return (
            f"there is nothing to share: each step trains on the whole data, or on the same batch, here and on {peer}. "
            "More nodes cannot make that faster. Train on one machine, or on a different mini-batch in each step"
        )
    return (
        f"this node and {peer} train on the same batches, so more nodes only repeat the work. Give the Trainer a "
        "torch.utils.data.DataLoader, which may read an IterableDataset"
    )
