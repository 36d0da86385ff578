"""Decide whether a node may train on its script's data, by a comparison with the data on which the run has begun.

The run's sums go with its model: a node takes them from the peers that offer the model, and stores them beside its
checkpoints. So it is always the joining or restarted script that is refused, and never a node that trains.
"""

from __future__ import annotations

from dataclasses import replace

from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums, differ
from adpsgd_node.errors import DataMismatchError

OPTION = "--allow-other-data"
ADVICE = (
    "The usual cause is the order of os.listdir, glob or a set, which differs between machines, or a random split "
    "without a seed: write sorted(os.listdir(...)) or set the seed on all machines, and start over with --fresh"
)


class RunData:
    """The sums of the run's data and of this node's, as far as one node knows them."""

    def __init__(self) -> None:
        self.of_run = NO_SUMS
        """The sums that this node offers with its model, and stores."""
        self._own = NO_SUMS
        self._is_allowed = False
        self._heard = NO_SUMS

    def script_joins(self, own: DataSums, *, is_allowed: bool) -> None:
        """Note the sums of a script that wants to train. Only a script under `--auto` has any by then.

        is_allowed: whether the user has allowed this node other data.
        """
        self._own, self._is_allowed, self._heard = own, is_allowed, NO_SUMS

    def meet(self, peer: str, of_run: DataSums) -> None:
        """Note the sums of a peer that has the run's model. Raises `DataMismatchError`."""
        self._check(of_run, f"that of the run, which {peer} trains", f"copy the files of {peer}")
        if of_run.values and not self._heard.varies:
            self._heard = of_run

    def took_model_of_peer(self) -> None:
        """Take the run's sums from the peers that this node has met."""
        self._keep(self._heard)

    def continues_own_model(self, stored: DataSums) -> None:
        """Begin with a model that no peer has sent. Raises `DataMismatchError`.

        stored: the sums that belong to this model; `NO_SUMS` for a new model, or if they are not known.
        """
        self._check(stored, "the data on which the run has trained so far", "restore the earlier files")
        self._keep(stored if stored.values else self._own)

    def note_variation(self) -> bool:
        """Note that the script has other data in each epoch; return whether `of_run` has changed.

        A script that resumes in a later epoch then rightly begins with other samples, so no node is refused any more.
        """
        is_new = bool(self.of_run.values) and not self.of_run.varies
        if is_new:
            self.of_run = replace(self.of_run, varies=True)
        return is_new

    def _keep(self, of_run: DataSums) -> None:
        self.of_run = NO_SUMS if self._is_allowed else of_run

    def _check(self, of_run: DataSums, what: str, fix: str) -> None:
        # A script may change its transforms in any epoch, and be stopped before the node has read the data again.
        is_other_epoch = self._own.resumed or of_run.resumed
        if self._is_allowed or of_run.varies or not differ(self._own, of_run, exact_only=is_other_epoch):
            return
        how = "at the same index, it has another sample or another label"
        if self._own.size != of_run.size:
            how = f"it has {self._own.size} samples instead of {of_run.size}"
        raise DataMismatchError(
            f"this node's training data differs from {what}: {how}. The model could learn contradictory labels, so "
            f"this node does not train. {ADVICE}. If the cause is another file or tokenizer, {fix}. If the difference "
            f"is intended, give this node {OPTION}"
        )
