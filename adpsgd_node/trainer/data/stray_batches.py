"""Stop an unchanged script that has a loader, but keeps training on the same batches as another node.

Such a script may keep the batches of its first pass, or only look at its loader and then slice its tensors by hand. Its
steps then have no batch that the run has assigned.
"""

from __future__ import annotations

from torch import nn

from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, IGNORED_STEPS
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.data.data_sums import StepInputs, short_digest

MAX_COMPARISONS = 4
"""Most series of such steps that are compared. A script may make a dozen steps on each batch, and must not pay for a
comparison each time."""


class StrayBatches:
    """Compares the model's inputs in the series of steps that take no new batch from a pass. Rank 0 has one."""

    def __init__(self, model: nn.Module, header: Header, *, by_framework: bool) -> None:
        self._model, self._header, self._by_framework = model, header, by_framework
        self._inputs: StepInputs | None = None
        self._comparisons = self._in_series = 0

    def after_step(self, *, has_new_batch: bool, no_op: bool) -> None:
        """Count a step. Raises `ConfigError` if the daemon has found a node with the same batches.

        A late node begins with no-op steps. They count toward a series, so that all nodes compare the same steps.
        """
        if has_new_batch:
            self._in_series = 0
            self.close()
            return
        self._in_series += 1
        if peer := self._header.same_batches:
            raise ConfigError(_why_stopped(peer, by_framework=self._by_framework))
        if self._inputs is not None:
            self._inputs.after_step()
        elif self._in_series == IGNORED_STEPS and self._comparisons < MAX_COMPARISONS and not no_op:
            self._comparisons += 1
            self._inputs = StepInputs(self._model, range(COMPARED_STEPS), self._report, thorough=True)

    def close(self) -> None:
        if self._inputs is not None:
            self._inputs.close()
            self._inputs = None

    def _report(self, inputs: list[bytes]) -> None:
        self._header.batch_digests = tuple(map(short_digest, inputs))


def _why_stopped(peer: str, *, by_framework: bool) -> str:
    remedy = (
        "Give the Trainer a DataLoader whose `__iter__` takes each epoch's batches from torch's own"
        if by_framework
        else "Take each batch from the DataLoader, by `for batch in loader:` in each epoch, and not from a list, a "
        "cache or a slice of the data"
    )
    return (
        f"this node and {peer} train on the same batches, so more nodes only repeat the work: the script's steps take "
        f"no new batches from its training loader, which is all that the nodes can divide. {remedy}"
    )
