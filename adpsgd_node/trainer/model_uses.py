"""Give all scripts the same model wherever they validate or save between two steps.

A *use* is a call of the model without gradients, its `state_dict`, or a copy of it; the same holds for a moving
average. Scripts that make all their iterations use their models at the same *positions* of the run. At the first use
there, a script gets one of these until its next step:

| the script is             | it gets                                                                        |
|---------------------------|--------------------------------------------------------------------------------|
| level with the run        | the mean of all nodes' models (`agreement/`), or its own if no round comes about |
| too late for the round    | the newest model up to that position that the scripts have kept                |
| before the first of these | that first one; the scripts keep the first model that they validate            |

So a late script finds the run's best model by its own validations, with the true score.

Only rank 0 may validate, but all ranks must have the same weights. So several ranks get the model ahead of a use: after
each epoch, and where the script's interval of validation leads to expect one. At any other validation, they
get it if all of them come there (`ranks/meeting.py`).
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import torch
from torch import nn

from adpsgd_node.checkpoint.models.kept_file import (
    AVERAGE_FILE,
    BUFFERS_FILE,
    CHANGED_FILE,
    COPIES_FOLDER,
    FETCHED_FILE,
    OWN_CHANGED_FILE,
    kept_folder,
    name_of,
    read_changed,
    read_vector,
    write_changed,
    write_vector,
)
from adpsgd_node.core.agreement.message import MAX_KEPT, ROUNDS_AT_POSITION, KeptModel, is_of_average, round_at
from adpsgd_node.core.loop.pace import FAR_SPREADS, spread_of
from adpsgd_node.errors import CheckpointError
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.source.frames import script_frames
from adpsgd_node.trainer.agreement.borrowed_buffers import BorrowedBuffers
from adpsgd_node.trainer.agreement.changed_tensors import ChangedTensors
from adpsgd_node.trainer.agreement.flat_weights import Counterparts, fill, flattened
from adpsgd_node.trainer.agreement.kept_models import FIRST, UNAGREED, KeptModels
from adpsgd_node.trainer.agreement.requests import AgreedModel, Requests
from adpsgd_node.trainer.agreement.routine_uses import RoutineUses
from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.random_numbers.seeds import seed_of
from adpsgd_node.trainer.reporting.warning import inform
from adpsgd_node.trainer.tensors.sharded import is_sharded

ANNOUNCE_S = 2.0
"""About so often a node tells the coordinator how far its script is, so that nobody waits for it at a use that it has
passed. With more than `ANNOUNCING_NODES` nodes, the time grows in proportion."""
ANNOUNCING_NODES = 64

_MODEL: Counterparts = {}
"""The counterparts of the model itself."""


@dataclass(eq=False, slots=True)
class _Pause:
    """The time between two steps in which the script uses its model."""

    position: int
    is_tried: bool
    """Whether the node can afford the rounds of this position."""
    had: dict[bool, KeptModel | None] = field(default_factory=dict)
    """What the model (False) and the moving average (True) have become; None for weights that are not to be kept."""
    modules: dict[int, Counterparts | None] = field(default_factory=dict)
    """What each module that was used stands for, by its `id`; None for one that is neither of the two."""
    has_validated: set[bool] = field(default_factory=set)
    """Which of these two the script has validated."""
    lacks_nodes: bool = False
    """Whether the script's latest round had not all nodes. One of the others may still come here."""
    rounds: int = 0
    sites: set[Site] = field(default_factory=set)
    batch_count: int = 0
    """The value of BatchNorm's counters when the model was given its weights."""
    shows_model: bool = False
    own_average: tuple[Counterparts, Vector] | None = None
    """The moving average and its own values, while it has those of a kept one."""


class ModelUses:
    """Follows the uses of one script's model. See `UseWatcher` for the calls of the loop."""

    def __init__(self, loop: Loop) -> None:
        self.is_in_pause = False
        self.expected = 0
        """The position of the next use, if that follows at the same interval as the last one."""
        self.announce_at_step = 1
        """The number of real steps from which `announce` is due."""
        self._loop, self._agreement = loop, loop.agreement
        host = loop.host.agreement
        self._replica, self._requests, self._layout = host.replica, host.requests, host.layout
        self._starts = [placement.start for placement in host.layout.placements]
        self._routine = RoutineUses()
        self._pause: _Pause | None = None
        self._position = self._step = self._expected_step = 0
        """The position and the step of the latest pause. With an epoch's short batch, only the steps are regular."""
        self._trains_since = self._announced_s = time.monotonic()
        self._trained_s = 0.0
        """The time outside pauses since the last one that was tried."""
        self._is_first_pause = True
        self._validated: dict[int, bool] = {}
        """Whether the script has validated at each position at which it has used its model, or has only saved."""
        self._lone_step = -1
        """The step after which the script has validated without another node, and so keeps its own model."""
        self._announced_step = 0
        self._has_lacked_kept = self._has_explained = False
        self._fetched: KeptModel | None = None
        self._kept: KeptModels | None = None
        is_whole = not any(is_sharded(entry.tensor) for entry in host.replica.exchanged)
        if host.requests is not None and loop.host.script_folder and is_whole:
            folder = kept_folder(Path(loop.host.script_folder), host.layout.schema)
            self._kept = KeptModels(folder, loop.memory.best_paths)
        self._has_first = self._kept is None or any(self._kept.has_first(of_average=kind) for kind in (False, True))
        """Whether nothing is to be kept of a validation that the script makes alone."""
        self._borrowed = BorrowedBuffers()
        self._changed = ChangedTensors(() if self._kept is None else host.frozen)
        self.has_common_buffers = False
        self._agreement.before_round = self._offer_changed
        self._agreement.on_agreed.append(self._borrow_buffers)
        ITERATIONS.on_use = self._on_use

    # What the script does

    def _on_use(self, site: Site, module: nn.Module, *, copies: bool) -> None:
        """copies: whether the script takes the module's weights, as to save them."""
        loop, steps = self._loop, self._loop.steps
        step = steps.tried + steps.dry
        is_lone_rank = loop.rank.count == 1
        only_validates = self._pause is None and not copies
        is_level = steps.made > 0 and not loop.no_ops.has_fallen_behind
        is_alone = is_lone_rank and loop.nodes() == 1 and not self._peers_may_have_finished()
        if is_alone and only_validates and is_level and self._has_first:
            self._lone_step, ITERATIONS.tells_calls = step, False
            return
        may_validate = loop.place.earlier_steps > 0 and (self._pause is not None or not copies)
        # One function may call a teacher in each step, and the model in a validation.
        use = site, id(next(module.parameters(), None))
        if steps.detached or self._routine.is_routine(use, step, may_validate=may_validate):
            return
        if self._replica.is_moved():  # the script keeps the weights that it had before the move
            return
        pause = self._pause
        weights = pause.modules[id(module)] if pause and id(module) in pause.modules else self._weights_of(module)
        if weights is not None:
            with torch.inference_mode(False):  # the script goes on training the model
                if is_lone_rank and loop.driver.finishes_before_use():
                    return
                pause = self._pause_at(loop.driver.position())
                self._validated[pause.position] = not copies or self._validated.get(pause.position, False)
                if not weights and site not in pause.sites:
                    pause.sites.add(site)
                    lacks_model = False not in pause.had or self._has_changed_model(pause)
                    if lacks_model and self._may_replace_at(pause, site, copies=copies):
                        self._prepare(pause, _MODEL, may_replace=True)
                if bool(weights) not in pause.had:
                    self._prepare(pause, weights, may_replace=is_lone_rank)
                if copies:
                    self._keep(pause.had[bool(weights)], weights)
                elif bool(weights) not in pause.has_validated:
                    pause.has_validated.add(bool(weights))
                    self._keep_validated(pause, weights)
        if pause is not None:
            pause.modules[id(module)] = weights

    def _peers_may_have_finished(self) -> bool:
        """Return whether this node trains alone only because it is the last to come to the run's end."""
        return self._agreement.common_at > 0 and 0 < self._loop.run().target <= self._loop.driver.position()

    def _has_changed_model(self, pause: _Pause) -> bool:
        """Return whether the nodes must agree a second time, as the script has changed BatchNorm's statistics."""
        has_had_model = pause.rounds == 1 and False in pause.had
        return has_had_model and pause.batch_count != self._loop.host.agreement.batch_count()

    def _may_replace_at(self, pause: _Pause, site: Site, *, copies: bool) -> bool:
        """Return whether the script can get another model here. Several ranks can only at a validation of them all."""
        loop, all_come = self._loop, self._loop.host.agreement.all_ranks_come
        if loop.rank.count == 1:
            return True
        if copies or all_come is None or loop.nodes() <= 1:
            return False
        return all_come(round_at(pause.position, earlier=min(1, pause.rounds)), site)

    def _weights_of(self, module: nn.Module) -> Counterparts | None:
        """Return `_MODEL` for the model or a part of it, the tensors of a moving average, or else None."""
        training = self._loop.training
        if any(module is part for part in training.model.modules()) or training.guard.shares_trained(module):
            return _MODEL
        # A script that catches up has not shown yet which copies of its model are averages.
        return training.copies.averages.counterparts_in(module, is_proven=self._loop.steps.made > 0) or None

    def after_step(self) -> None:
        """Give several ranks the model for a use that is expected after this step. All ranks must call this."""
        loop = self._loop
        if loop.rank.count > 1 and loop.ranks.on_all(self._expects_use):
            self.ahead_of_use()

    def _expects_use(self) -> bool:
        loop, steps = self._loop, self._loop.steps
        position, size = loop.driver.position(), loop.epoch_samples
        if position == self.expected or steps.tried + steps.dry == self._expected_step:
            return True
        # A prefetching thread may end a pass before the script has made its dry steps.
        ends_epoch = size > 0 and not position % size and not loop.driver.counts_steps
        return not steps.made and (ends_epoch or self.first_unseen(position - 1) == position)

    def ahead_of_use(self) -> None:
        loop = self._loop
        self.announce_at_step = min(self.announce_at_step, loop.steps.made + 1)  # only another script may save here
        if loop.rank.count > 1 and not loop.steps.detached:
            pause = self._pause_at(loop.driver.position(), is_use=False)
            if False not in pause.had:
                self._prepare(pause, _MODEL, may_replace=True)

    # Pauses

    def _pause_at(self, position: int, *, is_use: bool = True) -> _Pause:
        if is_use and position > self._position:
            earlier, self._position = self._position, position
            earlier_step, self._step = self._step, self._loop.steps.tried + self._loop.steps.dry
            self.expected, self._expected_step = 2 * position - earlier, 2 * self._step - earlier_step
        if self._pause is not None and self._pause.position == position:
            return self._pause
        self.end_pause()
        self._trained_s += time.monotonic() - self._trains_since
        if self._kept is not None:
            self._kept.note_files(self._loop.memory.take_written(), ())
        is_tried = self._requests is None or self._requests.chooses(position)
        is_tried &= self._lone_step != self._loop.steps.tried + self._loop.steps.dry
        self._pause, self.is_in_pause = _Pause(position, is_tried and self._is_common(position)), True
        return self._pause

    def _is_common(self, position: int) -> bool:
        """Return whether the other scripts come to this position, too. With another batch, only an epoch's end is."""
        size = self._loop.epoch_samples
        return self._loop.steps.ratio == 1 or (size > 0 and not position % size)

    def end_pause(self) -> None:
        pause, self._pause, self.is_in_pause = self._pause, None, False
        if pause is None:
            return
        loop, self._is_first_pause = self._loop, False
        self._borrowed.give_back()
        if pause.own_average is not None:
            fill(self._replica.exchanged, pause.own_average[0], self._starts, pause.own_average[1])
        if pause.shows_model:
            with self._replacing():
                self._agreement.put_back()
        if self._kept is not None:
            self._kept.note_files(loop.memory.take_written(), [model for model in pause.had.values() if model])
        self._trains_since = time.monotonic()

    def _prepare(self, pause: _Pause, weights: Counterparts, *, may_replace: bool) -> None:
        """Give the model or its average the weights for this pause, and note in `pause.had` which these are."""
        number = round_at(pause.position, earlier=min(1, pause.rounds), of_average=bool(weights))
        pause.had[bool(weights)], pause.rounds = None, pause.rounds + 1
        self._give_weights(pause, number, weights, may_replace=may_replace)
        if not weights:
            pause.batch_count = self._loop.host.agreement.batch_count()

    def _give_weights(self, pause: _Pause, number: int, weights: Counterparts, *, may_replace: bool) -> None:
        loop, is_average = self._loop, bool(weights)
        measure = functools.partial(self._steps_behind, pause.position)
        behind = loop.ranks.on_all(measure) if may_replace else measure()
        spread = spread_of(loop.nodes())
        if may_replace and behind <= FAR_SPREADS * spread and (steps := self._agree(pause, number, weights)):
            pause.had[is_average] = KeptModel(number, steps)
            pause.lacks_nodes = loop.host.header.agreement.nodes < loop.nodes()
            self._agreement.common_at = 0 if self._has_lacked_kept else pause.position
            return
        # A script that has just joined may come too late for a round, although it is hardly behind.
        # Only rank 0 may have had an earlier pause.
        is_first_pause = loop.ranks.on_all(lambda: self._is_first_pause) if may_replace else self._is_first_pause
        is_new = not loop.steps.made or (is_first_pause and loop.has_donor)
        may_show = may_replace and not loop.ranks.on_all(lambda: loop.memory.is_repeating or loop.has_trained_alone)
        # News of the other nodes' steps comes late, but a model that one of them has kept here shows where they are.
        has_tried = loop.nodes() > 1 and bool(loop.ranks.on_all(lambda: pause.is_tried)) if may_show else False
        may_be_passed = may_show and (is_new or has_tried) and behind <= FAR_SPREADS * spread
        is_passed = may_be_passed and self._peer_has_kept(number)
        is_behind = behind > 0 if is_new else (loop.no_ops.has_fallen_behind or has_tried) and behind > spread
        pause.lacks_nodes = has_tried and not (is_passed or is_behind)
        if is_passed or is_behind:
            if may_show:
                self._show_kept(pause, weights)
        elif not loop.memory.is_repeating:
            pause.had[is_average] = KeptModel(number, loop.host.agreement.batch_count())
            if loop.nodes() == 1 and not is_average:
                self._agreement.note_model(number)

    def _steps_behind(self, position: int) -> int:
        run, steps = self._loop.run(), self._loop.steps
        return max(0, math.ceil((run.progress - run.pending_extra - position) * steps.scale / steps.usual_samples()))

    @contextlib.contextmanager
    def _replacing(self) -> Iterator[None]:
        with torch.inference_mode(False), self._loop.no_ops.replacing_weights(self._loop.driver):
            yield

    # Agreeing

    def _agree(self, pause: _Pause, number: int, weights: Counterparts) -> int:
        """Take part in a round, and return the run's steps if nodes have agreed; else 0."""
        loop, requests, steps = self._loop, self._requests, 0
        if loop.nodes() == 1 or loop.is_leaving or loop.ranks.on_all(lambda: not pause.is_tried):
            self._announce(number + 1)
            return 0
        if requests is not None and self._trained_s:
            requests.trained(self._trained_s)
            self._trained_s = 0.0
        interval, target = max(1, self.expected - pause.position), loop.run().target
        rounds_left = max(0, target - pause.position) // interval if target else None
        if weights:
            steps = self._agree_on_average(number, weights, rounds_left)
        else:
            with self._replacing():
                has_slow_weights = loop.training.copies.on_delta is not None
                steps = self._agreement.agree(number, rounds_left, has_slow_weights=has_slow_weights)
        self._announce(number + 1)
        return steps

    def _offer_changed(self) -> None:
        if self._kept is not None:
            with contextlib.suppress(OSError):  # checkpoints report a full disk
                write_changed(self._kept.folder / OWN_CHANGED_FILE, self._changed.encoded())

    def _borrow_buffers(self, agreed: AgreedModel) -> None:
        """Complete an agreed model by the root's tensors that are not averaged. The final model keeps them."""
        own = [entry for entry in self._replica.exchanged if entry.own]
        if self._kept is None or agreed.nodes < 2:
            return
        *starts, size = itertools.accumulate((math.prod(entry.spec.shape) for entry in own), initial=0)
        with contextlib.suppress(CheckpointError):  # the script has removed the node's folder
            values = read_vector(self._kept.folder / BUFFERS_FILE, size) if size else np.empty(0, np.float32)
            self._borrowed.borrow(own, starts, values)
            frozen = list(self._changed.decoded(read_changed(self._kept.folder / CHANGED_FILE)))
            self._borrowed.borrow_frozen(frozen)
            if agreed.is_final:
                self._borrowed.keep()
                if frozen:  # the script's last iteration may be yet to come
                    self._loop.restore_final_tensors = lambda: BorrowedBuffers().borrow_frozen(frozen)
                self.has_common_buffers = all(entry.current().shape == entry.spec.shape for entry in own)

    def _agree_on_average(self, number: int, weights: Counterparts, rounds_left: int | None) -> int:
        """Replace a moving average by the mean of those of all nodes, for good, as that leaves their mean alone."""
        if self._kept is None:
            return 0
        path = self._kept.folder / AVERAGE_FILE
        try:
            steps = self._agreement.agree_on_file(
                number, lambda: write_vector(path, [self._values(weights)]), rounds_left
            )
            if steps:
                fill(self._replica.exchanged, weights, self._starts, read_vector(path, self._layout.elements))
                for listener in self._agreement.on_agreed_average:
                    listener(number, weights)
            path.unlink(missing_ok=True)
        except (OSError, CheckpointError):  # the script validates its own average; checkpoints report a full disk
            return 0
        return steps

    def announce(self) -> None:
        """Tell the coordinator that the script has come to its present position, as it trains."""
        loop, now = self._loop, time.monotonic()
        period_s = ANNOUNCE_S * max(1, loop.nodes() / ANNOUNCING_NODES)
        steps = loop.steps.made - self._announced_step
        # The first steps say little about the later ones.
        further = min(2 * loop.steps.made, steps * period_s / max(now - self._announced_s, 1e-3))
        self._announced_step, self._announced_s = loop.steps.made, now
        self.announce_at_step = loop.steps.made + max(1, int(further))
        if self._pause is None:
            self._announce(round_at(loop.driver.position()))

    def _announce(self, number: int) -> None:
        """Announce that the script may come to this round, or to any later one that this node can have."""
        loop, requests = self._loop, self._requests
        if requests is None or loop.steps.detached or not self._agreement.is_on:
            return
        number = max(number, requests.first_chosen_round)
        if loop.training.copies.on_delta is not None or (loop.steps.ratio != 1 and not loop.epoch_samples):
            requests.announce_none()
        elif loop.steps.ratio == 1:
            requests.announce(number, or_later=True)
        else:
            each = round_at(loop.epoch_samples)
            requests.announce(math.ceil(number / each) * each)

    # Keeping

    def _keep(self, model: KeptModel | None, weights: Counterparts) -> None:
        if self._kept is not None and model is not None:
            site = seed_of(repr([(frame.f_code.co_name, frame.f_lineno) for frame in script_frames()]))
            self._keep_for(f"{site:x}", model, weights)

    def _keep_validated(self, pause: _Pause, weights: Counterparts) -> None:
        """Keep a model that a late script needs although no script may save it."""
        if self._kept is None or (model := pause.had[bool(weights)]) is None:
            return
        if not self._kept.has_first(of_average=bool(weights)):
            self._keep_for(FIRST, model, weights)
            self._has_first = True
        if pause.lacks_nodes:
            self._keep_for(UNAGREED, model, weights)

    def _keep_for(self, site: str, model: KeptModel, weights: Counterparts) -> None:
        assert self._kept is not None, "the callers have checked that"
        self._kept.keep(model, site, lambda: self._values(weights), bytes if weights else self._changed.encoded)

    def _values(self, weights: Counterparts) -> Vector:
        return flattened(self._replica.exchanged, weights, self._starts, self._layout.elements)

    # Catching up

    def first_unseen(self, position: int) -> int:
        """Return the first later position of a model that only peers have kept; 0 if there is none. For rank 0."""
        if self._kept is None or self._requests is None or self._loop.has_trained_alone:
            return 0
        unseen = (model for model in self._requests.kept_by_peers() if model not in self._kept)
        positions = (model.round // ROUNDS_AT_POSITION for model in unseen)
        return min((one for one in positions if one > position), default=0)

    def has_unseen(self) -> bool:
        """Return whether a script that catches up has yet to validate a kept model. All ranks must call this."""
        loop = self._loop
        if loop.rank.count == 1 and not loop.steps.detached and loop.host.header.result_is_fixed:
            loop.no_ops.has_fallen_behind = (
                True  # the run has ended without the script, which may have had no step since
            )
        if (loop.steps.made and not loop.no_ops.has_fallen_behind) or loop.steps.detached:
            return False
        return bool(loop.ranks.on_all(lambda: self.first_unseen(loop.driver.position() - 1)))

    def _peer_has_kept(self, number: int) -> bool:
        """Return whether another script has kept the model of this round. All ranks must call this.

        Before the script's first real step, any kept model will do, as its own one must not become its best.
        """

        def ask() -> bool:
            kept = [] if self._requests is None else self._requests.kept_by_peers(refresh=True)
            return any(model.round == number or not self._loop.steps.made for model in kept)

        return bool(self._loop.ranks.on_all(ask))

    def _show_kept(self, pause: _Pause, weights: Counterparts) -> None:
        """Give the script what it would have kept up to here, in place of a model that is newer than its position."""
        loop, is_average = self._loop, bool(weights)
        if ITERATIONS.is_real and not loop.skipping:  # a script without a loader, whose next step trains
            return
        model, name = self._choose_kept(pause.position, is_average=is_average)
        if weights:
            is_shown = model is not None and self._show_average(pause, weights, name)
        else:
            with self._replacing():
                is_shown = pause.shows_model = self._agreement.show(model, name)
            if is_shown and self._kept is not None:
                with contextlib.suppress(CheckpointError):  # the daemon has just read that file
                    values = read_vector(self._kept.folder / name, self._layout.elements)
                    self._borrowed.borrow(self._replica.exchanged, self._starts, values)
                    self._borrowed.borrow_frozen(self._changed.decoded(read_changed(self._kept.folder / name)))
        if is_shown:
            pause.had[is_average] = model
            loop.memory.has_true_score = model is None or model.round < round_at(pause.position + 1)
            if model is not None and loop.memory.has_true_score and self._is_after_own(model):
                loop.memory.passed_earlier_saves()
            if self._validated.get(pause.position, True):  # else the script only saves
                self._explain()
        self._has_lacked_kept |= not (is_shown or is_average)
        self._agreement.common_at = 0 if self._has_lacked_kept else pause.position

    def _is_after_own(self, model: KeptModel) -> bool:
        """Return whether a peer's model follows all those that this script has kept, and has been given again."""
        own = [] if self._kept is None or self._has_lacked_kept else self._kept.models
        return bool(own) and all(one.round < model.round for one in own)

    def _choose_kept(self, position: int, *, is_average: bool) -> tuple[KeptModel | None, str]:
        """Return the model for a missed validation with the name of its file, or else None. For rank 0."""
        kept, requests = self._kept, self._requests
        # A node that has trained may not afford the transfers.
        if kept is None or requests is None or (self._loop.steps.made and not requests.affords_each):
            return None, ""
        known = {
            model for model in (*kept.models, *requests.kept_by_peers()) if is_of_average(model.round) == is_average
        }
        self._agreement.may_have_dropped |= len(known) >= MAX_KEPT
        end = round_at(position + 1)
        earlier, later = (
            sorted(one for one in known if one.round < end and self._may_stand_in(one, position)),
            sorted(one for one in known if one.round >= end),
        )
        for model in (*reversed(earlier), *later):
            if name := self._file_of(model, kept, requests):
                return model, name
        return None, ""

    def _may_stand_in(self, model: KeptModel, position: int) -> bool:
        """Return False for a model that the scripts have only saved. It might be a best model that no other has."""
        kept_at = model.round // ROUNDS_AT_POSITION
        return kept_at == position or self._validated.get(kept_at, True) or not any(self._validated.values())

    def _file_of(self, model: KeptModel, kept: KeptModels, requests: Requests) -> str:
        """Return the name of a file with this model; empty if the node cannot get it."""
        if model in kept:
            kept.await_files()
            return name_of(model)
        if model != self._fetched:
            self._fetched = model if requests.fetch(model) else None
        return FETCHED_FILE if model == self._fetched else ""

    def _show_average(self, pause: _Pause, weights: Counterparts, name: str) -> bool:
        assert self._kept is not None, "it has that file"
        try:
            values = read_vector(self._kept.folder / name, self._layout.elements)
        except CheckpointError:
            return False
        pause.own_average = weights, self._values(weights)
        fill(self._replica.exchanged, weights, self._starts, values)
        return True

    def _explain(self) -> None:
        if not self._has_explained and self._requests is not None:
            self._has_explained = True
            inform(
                "in the validations that this node has missed, its script gets the models that the other scripts have "
                "kept, so it finds the run's best model, too"
            )

    def close(self) -> None:
        ITERATIONS.on_use = None
        if self._kept is not None:
            shutil.rmtree(self._kept.folder / COPIES_FOLDER, ignore_errors=True)
            with contextlib.suppress(OSError):
                (self._kept.folder / FETCHED_FILE).unlink()
