"""Replace the script's weights by the nodes' agreed model between the last step of a pass and the script's validation.

The difference from the node's own weights becomes a pending delta, which the next optimizer step adds like that of an
exchange. So nothing has to be undone if the script saves, fails or ends in between.

Rank 0 asks the daemon, and passes the outcome on. So all ranks must reach each call of `_agree`, and the conditions
before that call must not depend on the rank.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

import torch

from adpsgd_node.core.epoch_agreement.budget import PLANNED_ROUNDS
from adpsgd_node.core.epoch_agreement.message import FINAL_ROUND, NO_ROUND
from adpsgd_node.model_buffer.header import Header, count_nodes
from adpsgd_node.trainer.agreement.model_use import ModelUse
from adpsgd_node.trainer.agreement.requests import AgreedModel, Requests
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.reporting.warning import inform

LATE_STEPS = 4
"""Steps of each node of which this one may hear only after the end of their epoch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgreementHost:
    """What an `EpochAgreement` needs of its node."""

    is_on: bool
    header: Header
    view: Header
    replica: Replica
    requests: Requests | None
    """None on ranks other than 0."""
    without_steps: Callable[[], AbstractContextManager[None]]
    """Returns a block in which rank 0 can publish a sharded model, although the ranks make no steps."""
    uninterrupted: Callable[[], AbstractContextManager[None]]
    """Returns a block at whose end a SIGTERM takes effect."""
    set_batch_counters: Callable[[int], None]


class EpochAgreement:
    """The agreements of one script."""

    def __init__(self, host: AgreementHost, on_all_ranks: Callable[[Callable[[], int]], int]) -> None:
        """on_all_ranks: calls a function on rank 0, and returns its result on each rank."""
        self.is_on = host.is_on
        self.is_due = False
        """Whether `pass_ended` has yet to be called for the training pass."""
        self.use = ModelUse()
        self.count = 0
        """The agreements so far."""
        self.on_agreed: list[Callable[[AgreedModel], None]] = []
        """Called on rank 0 when the script's model has become an agreed one."""
        self.saved: Callable[[], int] = lambda: 0
        """Returns a digest of the models that the script has in its files, which the final round compares."""
        self._host = host
        self._on_all_ranks = on_all_ranks
        self._pass_began = 0.0
        self._latest: AgreedModel | None = None
        self._agreed_step = -1
        self._has_explained = False

    @property
    def model(self) -> AgreedModel | None:
        """The agreed model, as long as the script has made no further step; else None. Only rank 0 knows it."""
        return self._latest if self._agreed_step == self._host.header.step else None

    def pass_began(self, epoch: int, *, trains: bool) -> None:
        """Note the first step of a pass. trains: False if the run has trained the epoch already."""
        self.use.stop()
        self.is_due, self._pass_began = True, time.monotonic()
        if (requests := self._host.requests) is not None:
            takes_part = trains and self.use.is_possible and not requests.is_suspended
            requests.announce(epoch + 1 if takes_part else NO_ROUND)

    def skip_pass(self) -> None:
        """Note that the training pass has ended, and that no agreement is to follow."""
        self.is_due = False
        if self._host.requests is not None:
            self._host.requests.announce(NO_ROUND)

    def pass_ended(self, epoch: int, epochs_left: int | None, *, has_slow_weights: bool) -> bool:
        """Agree on the model of this epoch if that is possible; return whether the script's weights have changed.

        has_slow_weights: whether an optimizer computes the weights from copies of its own, as Lookahead does.
        """
        requests = self._host.requests
        if requests is not None:
            requests.trained(time.monotonic() - self._pass_began)
        has_peers = count_nodes(self._host.view) > 1
        if has_slow_weights and has_peers:
            self._explain_slow_weights()
        if has_slow_weights or not has_peers:
            self.skip_pass()
            return False
        self.is_due = False
        rounds_left = PLANNED_ROUNDS if epochs_left is None else epochs_left
        with self._host.without_steps():
            steps = self._on_all_ranks(lambda: self._agree(epoch + 1, self._host.replica.flush, rounds_left))
        if steps and requests is None:
            self._load(steps)
        if requests is not None and not requests.is_suspended:
            self.use.watch()
        return steps > 0

    def before_finish(self) -> None:
        """Note that the script has made its last step."""
        self.use.stop()
        self.is_due = False
        if self._host.requests is not None:
            self._host.requests.announce(FINAL_ROUND if self.count and self.use.is_possible else NO_ROUND)

    def agree_on_final_model(self) -> None:
        """Make the final models equal bit for bit, on rank 0. The final averaging only brings them close."""
        if self._host.header.agreement.due == FINAL_ROUND:
            self._agree(FINAL_ROUND, lambda: None, 0)

    def await_votes(self, step_samples: int) -> None:
        """Wait for the other votes of early stopping, on rank 0. Scripts with the same model vote at the same time."""
        nodes = count_nodes(self._host.view)
        if self._host.requests is not None:
            waits = self.model is not None or nodes == 1
            self._host.requests.await_votes(LATE_STEPS * nodes * step_samples, waits=waits)

    def close(self) -> None:
        self.use.stop()
        self.is_on = False
        self.skip_pass()

    def _agree(self, number: int, publish: Callable[[], None], rounds_left: int) -> int:
        """Take part in a round, on rank 0, and load its model. Return the run's steps if nodes have agreed, else 0."""
        host, requests = self._host, self._host.requests
        if requests is None:  # rank 0 has left the run
            return 0
        if not self.use.is_possible or requests.is_suspended:
            requests.announce(NO_ROUND)
            return 0
        with contextlib.ExitStack() as stack:
            stack.callback(requests.end)
            saved = self.saved() if number == FINAL_ROUND else 0
            if (agreed := requests.agree(number, publish, rounds_left, saved)) is None:
                return 0
            steps = max(1, host.header.agreement.steps)
            stack.enter_context(host.uninterrupted())
            requests.take(lambda: self._load(steps))
        self._latest, self._agreed_step = agreed, host.header.step
        self.count += 1
        for listener in self.on_agreed:
            listener(agreed)
        return steps

    def _load(self, steps: int) -> None:
        with torch.inference_mode(False), torch.no_grad():  # the script goes on training the model
            self._host.replica.load_agreed_model()
            self._host.set_batch_counters(steps)

    def _explain_slow_weights(self) -> None:
        if not self._has_explained and self._host.requests is not None:
            self._has_explained = True
            inform(
                "this node does not agree with the others on each epoch's model, as its optimizer computes the weights "
                "from copies of its own. Its script validates and saves this node's own model"
            )
