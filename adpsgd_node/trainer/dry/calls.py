"""Remember what the outermost calls of a real iteration return, and return copies of that in the dry ones after it.

A call is repeated only for the same inputs. The exception is a model that returns its own scalar loss, which may answer
for other inputs of the same shapes: a script such as nanoGPT's fetches its next batch in the middle of an iteration.
That model's other outputs are then `Deferred`, so the call is computed if the script uses one of them.

Only the *usual* calls are remembered: those that each of the last two steps has made from the same place. A validation
is none of them. Nor is a call of trained parameters without gradients ever repeated.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from adpsgd_node.trainer.dry import collectives, cuda_graphs
from adpsgd_node.trainer.dry.comparisons import Comparisons, Pair
from adpsgd_node.trainer.dry.computing import Call, keeping_buffers, present_mode
from adpsgd_node.trainer.dry.deferred import Deferred, Origins
from adpsgd_node.trainer.dry.effects import Effects
from adpsgd_node.trainer.dry.generators import CallDraws, Generators
from adpsgd_node.trainer.dry.graphs import Node, listed, nodes_behind
from adpsgd_node.trainer.dry.kept import Budget, Kept
from adpsgd_node.trainer.dry.structures import has_numbers, mapped, outline, tensors_in

MAX_CALLS = 4096
"""Most calls that are remembered of one iteration. Further ones are computed."""
MAX_DEFERRED_CALLS = 8
"""Most calls of an iteration whose lost outputs are deferred. Computing one of them may need all earlier ones."""

Site = tuple[Hashable, ...]
"""Identifies a call across iterations: what is called, from where, and in which mode."""
Key = tuple[Site, int]
"""A site, and the number of the call among an iteration's calls from there."""


class Repeated(NamedTuple):
    """A call whose outputs were copies, without the graph that leads to its inputs and parameters."""

    call: Call
    leaves: dict[int, Tensor]
    """The leaves of the graph that stand for its outputs, by their places among these."""
    inputs: list[Tensor]
    mode: Callable[[], contextlib.AbstractContextManager[None]]

    def compute(self) -> list[Tensor]:
        """Compute the call with its graph, and return the tensors of its result."""
        with self.mode(), keeping_buffers(self.call.module):
            return tensors_in(self.call.with_values().run())


class _Alias(torch.autograd.Function):
    """Gives a leaf's memory to a tensor that may be changed in place."""

    @staticmethod
    def forward(_: Any, leaf: Tensor) -> Tensor:
        return leaf.detach()

    @staticmethod
    def backward(_: Any, *gradients: Tensor) -> Tensor:
        return gradients[0]


class _Match(enum.IntEnum):
    """How much of a remembered result answers a call."""

    NOTHING = 0
    LOSS = 1
    """Only the model's own loss, as the inputs differ."""
    TINY_OUTPUTS = 2
    """The inputs are the same, but this rank or another one has lost an output."""
    ALL = 3


@dataclass(eq=False, slots=True, kw_only=True)
class _Record:
    arguments: Any
    inputs: list[Kept]
    output: Any
    """The result, with a `Kept` in place of each tensor."""
    outputs: list[Kept]
    draws: CallDraws
    may_have_loss: bool
    has_samples: bool

    def has_lost_output(self) -> bool:
        return any(kept.get() is None for kept in self.outputs)


class Calls:
    """The calls of one script. Its methods run while no call is intercepted."""

    def __init__(self, trained: Collection[int], generators: Generators, device: torch.device) -> None:
        """trained: the `id` of each parameter that the run trains. device: one of the model's."""
        self.repeated: list[Repeated] = []
        """The calls of the present iteration that were repeated, in their order."""
        self.has_large_output = False
        """Whether any call has returned a tensor that may be too large to keep."""
        self.has_unusual_call = False
        """Whether the present iteration has had a call with gradients that is not among the usual ones."""
        self.has_activations = False
        """Whether a dry iteration has computed a call or copied a large output, since its last backward pass."""
        self.has_other_model = False
        """Whether the script has an optimizer outside the run."""
        self.events = 0
        """Grows with each backward pass and step. A call that has one inside must run in each iteration."""
        self.computed_s = defaultdict[str, float](float)
        """The time of the usual calls that dry iterations had to compute, by the calls' names."""
        self.scalars: list[tuple[Site, list[Node]]] = []
        """The nodes of the scalars that a model has returned, until a backward pass shows whether one is a loss."""
        self.remembers = False
        """Whether there is anything to forget."""
        self.usual: set[Site] = set()
        """The calls that each of the last two steps has made."""
        self.undoes_buffers = True
        """Whether a call that a dry iteration computes must leave the buffers as they are."""
        self.budget = Budget()
        self.intercept: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        """Returns a block in which no call is intercepted."""
        self._trained = trained
        self._generators = generators
        self._device = device
        self._has_ranks = collectives.has_ranks()
        self._effects: weakref.WeakKeyDictionary[nn.Module, Effects] = weakref.WeakKeyDictionary()
        self._origins = Origins()
        self.comparisons = Comparisons(device)
        self._records: dict[Key, _Record] = {}
        self._counts: dict[Site, int] = {}
        """How often the present iteration has made each call."""
        self._deferred_calls = 0
        self._of_step: set[Site] = set()
        self._of_last_step: set[Site] = set()
        self._copied: set[Site] = set()
        """The calls whose large tensors the script changes in place."""
        self._collective: set[Site] = set()
        """The calls in which the ranks communicate."""
        self._has_own_loss: dict[Site, bool] = {}

    def begin_iteration(self) -> None:
        self._counts, self.repeated, self.scalars, self.has_unusual_call = {}, [], [], False
        self._deferred_calls = 0

    def step_ended(self) -> None:
        self.usual = self._of_step & self._of_last_step
        self._of_last_step, self._of_step = self._of_step, set()

    def forget(self) -> None:
        """Free what is remembered, as a real iteration begins to compute."""
        self._records, self.budget, self.remembers = {}, Budget(), False

    def backward_was_left_out(self) -> None:
        cuda_graphs.note_backward(self._device)

    def judge_scalars(self, losses: Any) -> None:
        """Find out which of the `scalars` are losses. A prediction for a batch of one sample is a scalar, too."""
        terms = set(nodes_behind(listed(losses), only_linear=True))
        for site, nodes in self.scalars:
            self._has_own_loss[site] = not terms.isdisjoint(nodes)
        self.scalars = []

    def real(self, site: Site, call: Call, *, remembers: bool) -> Any:
        """Compute a call of a real iteration."""
        self._of_step.add(site)
        if not (remembers and site in self.usual):
            return call.function(*call.args, **call.kwargs)
        count = self._counts[site] = self._counts.get(site, 0) + 1
        return self._record((site, count), call, has_backward=True)

    def dry(self, site: Site, call: Call, *, repeats: bool) -> Any:
        """Repeat a call of a dry iteration, or else compute it. repeats: False if only backward passes are shared."""
        self._of_step.add(site)
        if site not in self.usual:
            # Without gradients, the script may be validating, or computing BatchNorm's statistics on purpose.
            self.has_unusual_call |= torch.is_grad_enabled()
            self.has_activations |= self.has_unusual_call
            with keeping_buffers(call.module if self.undoes_buffers and self.is_of_run(call) else None):
                return call.with_values().run()
        key = site, self._counts.get(site, 0) + 1
        self._counts[site] = key[1]
        if not repeats:
            return self._compute(None, call)
        inputs: list[Tensor] = []
        record = self._records.get(key)
        match = _Match.NOTHING if record is None else self._match(key, record, call, inputs)
        if match is _Match.ALL and record is not None and record.has_lost_output():
            self._deferred_calls += 1
            match = match if self._deferred_calls <= MAX_DEFERRED_CALLS else _Match.NOTHING
        if site in self._collective:
            match = self._match_of_all_ranks(match, record)
        if record is None or match is _Match.NOTHING:
            return self._compute(key, call)
        return self._repeat(key, record, Repeated(call, {}, inputs, present_mode(self._device.type)), match)

    def _match(self, key: Key, record: _Record, call: Call, inputs: list[Tensor]) -> _Match:
        """Compare a call with the remembered one, and append its tensors to `inputs`."""
        is_alike = outline((call.args, call.kwargs), inputs) == record.arguments
        if is_alike and all(map(Kept.is_like, record.inputs, inputs)):
            if record.has_samples:
                self._drop_overwritten(key, record)
            if self._are_same(key, record.inputs, inputs):
                return _Match.ALL
            if record.may_have_loss and self._has_own_loss.get(key[0]):
                return _Match.LOSS
        if any(kept.is_changed for kept in record.inputs):
            self._copied.add(key[0])
        return _Match.NOTHING

    def _drop_overwritten(self, key: Key, record: _Record) -> None:
        """Give up the outputs that a kernel has written to, as a fused loss stores its gradient in the logits."""
        for place, kept in enumerate(record.outputs):
            if not self.comparisons.are_equal((key, place), kept.sampled()):
                kept.drop()
                self._copied.add(key[0])

    def _are_same(self, key: Key, remembered: list[Kept], inputs: list[Tensor]) -> bool:
        pairs: list[Pair] = []
        for place, (kept, tensor) in enumerate(zip(remembered, inputs, strict=True)):
            if type(tensor) is Deferred:
                if self._origins.is_steady((key, place), tensor):
                    continue
                tensor = tensor.value()
            if (of_tensor := kept.pairs_with(tensor)) is None:
                return False
            pairs += of_tensor
        return self.comparisons.are_equal(key, pairs)

    def _match_of_all_ranks(self, match: _Match, record: _Record | None) -> _Match:
        # A script may use other outputs than the loss on one rank only, which could not compute them alone.
        if record is None or match is _Match.LOSS:
            match = _Match.NOTHING
        elif match is _Match.ALL and record.has_lost_output():
            match = _Match.TINY_OUTPUTS
        return _Match(collectives.least_of_ranks(match, self._device))

    def is_of_run(self, call: Call) -> bool:
        """Return whether a call with gradients belongs to the run's training, and not to that of another model."""
        if call.module is None or not torch.is_grad_enabled():
            return False
        return any(id(parameter) in self._trained for parameter in call.module.parameters())

    def _compute(self, key: Key | None, call: Call) -> Any:
        """Compute a usual call in a dry iteration, and remember it under `key`."""
        call = call.with_values()
        began_s = time.perf_counter()
        self.has_activations = True
        with keeping_buffers(call.module if self.undoes_buffers else None):
            output = call.run() if key is None else self._record(key, call, has_backward=False)
        self.computed_s[call.name] += time.perf_counter() - began_s
        return output

    def _run(self, site: Site, call: Call) -> Any:
        """Compute a usual call, and note whether the ranks communicate in it."""
        if not self._has_ranks or site in self._collective:
            return call.function(*call.args, **call.kwargs)
        before = collectives.count_collectives()
        result = call.run()
        if collectives.count_collectives() != before:
            self._collective.add(site)
        return result

    def _record(self, key: Key, call: Call, *, has_backward: bool) -> Any:
        """Compute a call, and remember it if a copy of its result can stand for it."""
        self._records.pop(key, None)
        self.remembers = True
        site, module, effects, attributes = key[0], call.module, None, []
        if module is not None:
            if (effects := self._effects.get(module)) is None:
                effects = self._effects[module] = Effects()
            attributes = effects.before_call(module, self._trained)
        if key[1] > MAX_CALLS or (effects is not None and not self._may_repeat(effects)):
            result = self._run(site, call)
            if effects is not None and attributes:
                effects.after_call(attributes)
            return result

        keep = functools.partial(self.budget.keep, copies=site in self._copied, has_backward=has_backward)
        tensors: list[Tensor] = []
        arguments = outline((call.args, call.kwargs), tensors)
        inputs = [keep(tensor, is_activation=tensor.requires_grad) for tensor in tensors]
        events, sizes = self.events, _sizes_of_containers(call)
        states = self._generators.before_call() if self._generators.of_devices else ()
        result = self._run(site, call)
        if effects is not None and attributes:
            effects.after_call(attributes)
            if not self._may_repeat(effects):
                return result
        if self.events != events or _sizes_of_containers(call) != sizes:
            return result

        outputs: list[Kept] = []
        scalars: list[Node] = []

        def keep_output(tensor: Tensor) -> Kept:
            outputs.append(kept := keep(tensor, is_activation=True))
            if _is_scalar(kept):
                scalars.append(tensor.grad_fn)
            return kept

        output = mapped(result, keep_output)
        is_large = any(kept.is_large for kept in outputs)
        self.has_large_output |= is_large
        is_model = call.is_of_module and effects is not None and effects.has_parameters
        # A call without parameters or gradients is made for its effect, such as the update of a moving average.
        if not (outputs and (is_model or module is None or any(kept.requires_grad for kept in outputs))):
            return result
        is_trained = is_model and effects is not None and effects.is_trained
        may_have_loss = is_trained and bool(scalars) and not has_numbers(result)
        if may_have_loss and site not in self._has_own_loss:
            self.scalars.append((site, scalars))
        self._records[key] = _Record(
            arguments=arguments,
            inputs=inputs,
            output=output,
            outputs=outputs,
            draws=self._generators.after_call(states),
            may_have_loss=may_have_loss,
            has_samples=is_large,
        )
        return result

    def _may_repeat(self, effects: Effects) -> bool:
        may_validate = effects.is_trained and not torch.is_grad_enabled()
        trains_other_model = self.has_other_model and effects.has_other_parameters
        return not (may_validate or trains_other_model) and effects.allow_repeating()

    def _repeat(self, key: Key, record: _Record, repeated: Repeated, match: _Match) -> Any:
        """Return a copy of a remembered result. An output that is large or lost is `Deferred`."""
        if record.draws:
            self._generators.skip_call(record.draws)
        self.repeated.append(repeated)
        places = iter(range(len(record.outputs)))
        computed: list[Tensor] = []

        def copy_of(place: int, tensor: Tensor) -> Tensor:
            kept = record.outputs[place]
            if not kept.requires_grad:
                return tensor.detach() if kept.is_shared else tensor.clone()
            # A leaf itself could not be changed in place, as by `loss /= micro_batches`.
            leaf = repeated.leaves[place] = tensor.detach().requires_grad_()
            return _Alias.apply(leaf) if kept.is_shared else leaf.clone()  # type: ignore[no-untyped-call]

        def produce(place: int) -> Tensor:
            kept, self.has_activations = record.outputs[place], True
            if match is _Match.ALL and (tensor := kept.get()) is not None:
                return copy_of(place, tensor)
            if kept.is_changed:
                self._copied.add(key[0])
            if not computed:
                with self.intercept(), repeated.mode():
                    computed.extend(tensors_in(self._compute(key, repeated.call)))
            return computed[place]

        def stand_in(kept: Kept) -> Tensor:
            place = next(places)
            answers = match is _Match.ALL or (_is_scalar(kept) if match is _Match.LOSS else kept.is_tiny)
            if answers and not kept.is_large and (tensor := kept.get()) is not None:
                return copy_of(place, tensor)
            origin = None if match is _Match.LOSS else (key, place)
            memory = kept.get() if match is _Match.ALL else None
            deferred: Tensor = Deferred(kept, functools.partial(produce, place), origin=origin, memory=memory)
            return deferred

        return mapped(record.output, stand_in, Kept)


def _is_scalar(kept: Kept) -> bool:
    """Return whether an output may be a loss."""
    return kept.requires_grad and kept.shape is not None and kept.shape.numel() == 1


def _sizes_of_containers(call: Call) -> list[int]:
    """Return what shows that a call has added its results to an argument."""
    return [len(one) for one in (*call.args, *call.kwargs.values()) if isinstance(one, dict | list)]
