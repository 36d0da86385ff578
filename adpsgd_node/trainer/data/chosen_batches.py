"""Look after a script that chooses its batches itself, so that its nodes do not all train on the same ones.

An unchanged script gets own seeds for its generators, and stops if most of its batches are still those of another node.
A script that calls `join` has decided by itself how it divides its data, so its daemon only warns.
"""

from __future__ import annotations

from torch import nn

from adpsgd_node.config import auto_options
from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, IGNORED_STEPS
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.source.frames import Running, running_frames
from adpsgd_node.source.reads import likely_reader
from adpsgd_node.trainer.data.data_sums import StepInputs, first_digest, short_digest
from adpsgd_node.trainer.randomness import is_installed, seed_own_generators
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged

FIRST_STEPS = 3
"""Number of steps whose batches a script that calls `join` compares."""


class ChosenBatches:
    """Follows the steps of such a script, from the end of its first one."""

    def __init__(self, model: nn.Module, header: Header, rank: int, seed: int) -> None:
        """Seed the generators of an unchanged script, and on rank 0 begin to read the model's inputs.

        seed: differs between nodes and starts of the script, but not between ranks.
        """
        self._header, self._unchanged = header, is_unchanged()
        self._inputs: StepInputs | None = None
        if self._unchanged and not auto_options().batches:  # its reader must have the same order on all nodes
            seed_own_generators(seed)
        if not rank:
            steps = range(IGNORED_STEPS, IGNORED_STEPS + COMPARED_STEPS) if self._unchanged else range(FIRST_STEPS)
            self._inputs = StepInputs(model, steps, self._report, thorough=self._unchanged)

    def after_step(self, *, schedule_lags: bool = False) -> None:
        """Count a step. Raises `ConfigError` if the daemon has found a node with the same batches.

        schedule_lags: whether the script's learning rate counts only this node's steps.
        """
        if self._inputs is not None:
            self._inputs.after_step()
            if self._unchanged and (peer := self._header.same_batches):
                whole = len(set(self._header.batch_digests)) == 1
                raise ConfigError(_why_stopped(peer, whole=whole, schedule_lags=schedule_lags))

    def close(self) -> None:
        if self._inputs is not None:
            self._inputs.close()

    def _report(self, inputs: list[bytes]) -> None:
        if self._unchanged:
            self._header.batch_digests = tuple(map(short_digest, inputs))
        else:
            self._header.batches_digest = first_digest(inputs)


def _why_stopped(peer: str, *, whole: bool, schedule_lags: bool) -> str:
    """Return the error for a node that has the batches of `peer`. whole: whether all its steps have the same input."""
    if whole:
        return (
            f"there is nothing to share: each step trains on the whole data, or on the same batch, here and on {peer}. "
            "More nodes cannot make that faster. Train on one machine, or on a different mini-batch in each step"
        )
    name = next(filter(None, map(_reader_in, running_frames())), "")
    how = f"--batches {name}" if name else "--batches NAME"
    which = "" if name else ", where NAME is the variable in `next(NAME)`, `NAME.next_batch()` or `for batch in NAME`"
    if schedule_lags:  # as in fastai. With fewer steps on each node, the rate would never come down
        return (
            f"this node and {peer} train on the same batches, and dividing them would give a worse model, as the "
            "learning rate counts only this node's steps. Train in a plain loop with torch's DataLoader and scheduler, "
            "or with a Trainer of Lightning or Transformers"
        )
    return (
        f"this node and {peer} train on the same batches: start all nodes with {how}{which}. The script reads its "
        "batches in a fixed order, and with that option each node trains only on its own part of them"
    )


def _reader_in(frame: Running) -> str:
    """Return the value of `--batches` for the reader of the loops that a frame is in; empty if it shows none."""
    file, module, name = frame.scope.file, frame.module, likely_reader(frame.scope.node, frame.line)
    name = name.replace("'", "")  # a shell would remove the quotes of a key
    return f"{module}:{name}" if name and module != "__main__" and is_installed(file) else name
