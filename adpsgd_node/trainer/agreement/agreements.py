"""Replace the script's weights by the nodes' agreed model, or by a kept one, between two of its steps.

The difference from the node's own weights becomes a pending delta, which the next optimizer step adds like that of an
exchange. So nothing has to be undone if the script saves, fails or ends in between.

Rank 0 asks the daemon, and passes the outcome on. So all ranks must reach each call that changes the weights, and the
conditions before that call must not depend on the rank.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

import torch

from adpsgd_node.core.agreement.budget import PLANNED_ROUNDS
from adpsgd_node.core.agreement.message import FINAL_ROUND, KeptModel, round_at
from adpsgd_node.model_buffer import Layout
from adpsgd_node.model_buffer.header import Header, count_nodes
from adpsgd_node.trainer.agreement.flat_weights import Counterparts
from adpsgd_node.trainer.agreement.requests import AgreedModel, Requests
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.model.frozen import FrozenTensor
from adpsgd_node.trainer.reporting.warning import inform

LATE_STEPS = 4
"""Steps of each node of which this one may hear only after their validation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AgreementHost:
    """What `Agreements` needs of its node."""

    is_on: bool
    header: Header
    view: Header
    layout: Layout
    replica: Replica
    requests: Requests | None
    """None on ranks other than 0."""
    all_ranks_come: Callable[[int, Hashable], bool] | None
    """`Meeting.all_come`; None for one rank, and for a sharded model, whose weights must not change within a call."""
    without_steps: Callable[[], AbstractContextManager[None]]
    """Returns a block in which rank 0 can publish a sharded model, although the ranks make no steps."""
    uninterrupted: Callable[[], AbstractContextManager[None]]
    """Returns a block at whose end a SIGTERM takes effect."""
    set_batch_counters: Callable[[int], None]
    batch_count: Callable[[], int]
    frozen: Sequence[FrozenTensor]
    """The tensors that are not exchanged, without batch counters and those that the user has called local."""


class Agreements:
    """The agreements of one script."""

    def __init__(self, host: AgreementHost, on_all_ranks: Callable[[Callable[[], int]], int]) -> None:
        """on_all_ranks: calls a function on rank 0, and returns its result on each rank."""
        self.is_on = host.is_on
        self.common_at = 0
        """The latest position at which the script has had an agreed or a kept model; 0 once it has lacked one."""
        self.may_have_dropped = False
        """Whether the nodes keep as many models as they can, so that the scripts may hold further ones."""
        self.before_round: Callable[[], None] = lambda: None
        """Called on rank 0 before the node takes part in a round with the script's model."""
        self.on_agreed: list[Callable[[AgreedModel], None]] = []
        """Called on rank 0 when the script's model has become one that all scripts have at this position."""
        self.on_agreed_average: list[Callable[[int, Counterparts], None]] = []
        """The same for a moving average, with the number of its round and its tensors."""
        self.saved: Callable[[], int] = lambda: 0
        """Returns a digest of the models that the script has in its files, which the final round compares."""
        self._host = host
        self._on_all_ranks = on_all_ranks
        self._pass_began = 0.0
        self._is_pass_chosen = False
        self._latest: AgreedModel | None = None
        self._agreed_step = -1
        self._has_explained = False

    @property
    def model(self) -> AgreedModel | None:
        """The agreed model, as long as the script has made no further step; else None. Only rank 0 knows it."""
        return self._latest if self._agreed_step == self._host.header.step else None

    # A script that calls `join` agrees after each pass

    def pass_began(self, end: int, *, trains: bool) -> None:
        """Note the first step of a pass that ends at this position. trains: False if the run has trained its epoch."""
        self._pass_began = time.monotonic()
        if (requests := self._host.requests) is not None:
            self._is_pass_chosen = trains and requests.chooses(end)
            requests.announce(round_at(end)) if self._is_pass_chosen else requests.announce_none()

    def skip_pass(self) -> None:
        """Note that the training pass has ended, and that no agreement is to follow."""
        if self._host.requests is not None:
            self._host.requests.announce_none()

    def pass_ended(self, end: int, epochs_left: int | None, *, has_slow_weights: bool) -> bool:
        """Agree on the model of the epoch that ends at this position; return whether the weights have changed."""
        if (requests := self._host.requests) is not None:
            requests.trained(time.monotonic() - self._pass_began, is_chosen=self._is_pass_chosen)
        is_tried = count_nodes(self._host.view) > 1 and self._on_all_ranks(lambda: self._is_pass_chosen)
        has_agreed = bool(is_tried and self.agree(round_at(end), epochs_left, has_slow_weights=has_slow_weights))
        self.skip_pass()
        return has_agreed

    # Rounds

    def agree(self, number: int, rounds_left: int | None, *, has_slow_weights: bool) -> int:
        """Take part in a round if that is possible; return the run's steps if nodes have agreed, else 0.

        rounds_left: the rounds that may follow; None if that is not known.
        has_slow_weights: whether an optimizer computes the weights from copies of its own, as Lookahead does.
        """
        if has_slow_weights:
            self._explain_slow_weights()
            return 0
        with self._host.without_steps():
            steps = self._on_all_ranks(lambda: self._agree(number, self._host.replica.flush, rounds_left))
        if steps and self._host.requests is None:
            self._load(steps)
        return steps

    def agree_on_file(self, number: int, write: Callable[[], None], rounds_left: int | None) -> int:
        """Like `agree`, for the vector of a moving average in `AVERAGE_FILE`. The daemon replaces that file."""
        requests = self._host.requests
        assert requests is not None, "only a single rank agrees on its average"
        with contextlib.closing(requests):
            agreed = requests.agree(number, write, PLANNED_ROUNDS if rounds_left is None else rounds_left, 0)
            has_mean = agreed is not None and requests.take(lambda: None)
            return max(1, self._host.header.agreement.steps) if has_mean else 0

    def before_finish(self) -> None:
        """Note that the script has made its last step."""
        if (requests := self._host.requests) is not None:
            requests.announce(FINAL_ROUND) if self.is_on else requests.announce_none()

    def agree_on_final_model(self) -> None:
        """Make the final models equal bit for bit, on rank 0. The final averaging only brings them close."""
        if self._host.header.agreement.due == FINAL_ROUND:
            self._agree(FINAL_ROUND, lambda: None, 0)
            self.skip_pass()

    def await_votes(self, step_samples: int) -> None:
        """Wait for the other votes of early stopping, on rank 0. Scripts with the same model vote at the same time."""
        nodes = count_nodes(self._host.view)
        if self._host.requests is not None:
            waits = self.model is not None or nodes == 1
            self._host.requests.await_votes(LATE_STEPS * nodes * step_samples, waits=waits)

    def close(self) -> None:
        self.is_on = False
        self.skip_pass()

    def _agree(self, number: int, publish: Callable[[], None], rounds_left: int | None) -> int:
        """Take part in a round, on rank 0, and load its model. Return the run's steps if nodes have agreed, else 0."""
        host, requests = self._host, self._host.requests
        if requests is None:  # rank 0 has left the run
            return 0
        with contextlib.closing(requests):
            self.before_round()
            saved = self.saved() if number == FINAL_ROUND else 0
            agreed = requests.agree(number, publish, PLANNED_ROUNDS if rounds_left is None else rounds_left, saved)
            if agreed is None:
                return 0
            steps = max(1, host.header.agreement.steps)
            with host.uninterrupted():
                is_whole = requests.take(lambda: self._load(steps))
        if is_whole:
            self._note(agreed if agreed.is_final else replace(agreed, key=number))
        return steps

    # Kept models

    def note_model(self, number: int) -> None:
        """Note that the script's model is the run's one of this round, although no nodes have averaged."""
        if self._host.requests is not None:
            self._note(AgreedModel(number, 1))

    def show(self, model: KeptModel | None, name: str) -> bool:
        """Load the model in a file of the kept models' folder, until `put_back`; return whether that has worked.

        Only the arguments of rank 0 count.
        """
        host, requests = self._host, self._host.requests

        def ask() -> int:
            if requests is None or model is None:
                return 0
            host.replica.flush()
            with host.uninterrupted():
                if not requests.show(name, lambda: self._load(model.steps)):
                    return 0
            self.note_model(model.round)
            return 1 + model.steps

        shown = self._on_all_ranks(ask)
        if shown and requests is None:
            self._load(shown - 1)
        return shown > 0

    def put_back(self) -> None:
        """Load the node's own model again. The next gradient would otherwise be that of the model of `show`."""
        host, requests = self._host, self._host.requests

        def ask() -> int:
            steps = host.header.global_steps
            if requests is not None:
                with host.uninterrupted():
                    requests.put_back(lambda: self._load(steps))
            return steps

        steps, self._latest = self._on_all_ranks(ask), None
        if requests is None:
            self._load(steps)

    def _note(self, agreed: AgreedModel) -> None:
        self._latest, self._agreed_step = agreed, self._host.header.step
        for listener in self.on_agreed:
            listener(agreed)

    def _load(self, steps: int) -> None:
        with torch.inference_mode(False), torch.no_grad():  # the script goes on training the model
            self._host.replica.load_agreed_model()
            self._host.set_batch_counters(steps)

    def _explain_slow_weights(self) -> None:
        if not self._has_explained and self._host.requests is not None:
            self._has_explained = True
            inform(
                "this node does not agree with the others on the model of each validation, as its optimizer computes "
                "the weights from copies of its own. Its script validates and saves this node's own model"
            )
