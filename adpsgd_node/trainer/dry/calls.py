"""Remember what the outermost calls of a real iteration return, and return copies of that in the dry ones after it.

A call is repeated only for the same inputs. The exception is a model that returns its own scalar loss, which may answer
for other inputs of the same shapes: a script such as nanoGPT's fetches its next batch in the middle of an iteration.
That model's other outputs are then `Deferred`, so the call is computed if the script uses one of them.

Only the *usual* calls are remembered: those that each of the last two steps has made from the same place. A validation
is none of them. Nor is a call of trained parameters without gradients ever repeated.
"""

from __future__ import annotations

import contextlib
import functools
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from adpsgd_node.trainer.dry.deferred import Deferred
from adpsgd_node.trainer.dry.effects import Effects
from adpsgd_node.trainer.dry.generators import CallDraws, Generators
from adpsgd_node.trainer.dry.kept import Kept, budget_of, is_large
from adpsgd_node.trainer.dry.structures import mapped, outline, tensors_in

MAX_CALLS = 4096
"""Most calls that are remembered of one iteration. Further ones are computed."""
MAX_BUFFER_ELEMENTS = 1 << 24
"""A larger buffer is a table or a quantized weight, which no forward pass changes."""

Site = tuple[Hashable, ...]
"""Identifies a call across iterations: what is called, from where, and in which mode."""


class Call(NamedTuple):
    """One call of a module, a loss function, a compiled function or `autograd.grad`."""

    function: Callable[..., Any]
    given: tuple[Any, ...]
    named: dict[str, Any]
    module: nn.Module | None
    """The called module, or the model for a compiled function, which may call any part of it."""
    name: str
    is_of_module: bool = False


class Repeated(NamedTuple):
    """A call whose outputs were copies, without the graph that leads to its inputs and parameters."""

    call: Call
    leaves: dict[int, Tensor]
    """The leaves of the graph that stand for its outputs, by their places among these."""


@dataclass(eq=False, slots=True, kw_only=True)
class _Record:
    arguments: Any
    inputs: list[Kept]
    output: Any
    """The result, with a `Kept` in place of each tensor."""
    outputs: list[Kept]
    draws: CallDraws
    has_own_loss: bool


class Calls:
    """The calls of one script. Its methods run while no call is intercepted."""

    def __init__(self, trained: Collection[int], generators: Generators) -> None:
        """trained: the `id` of each parameter that the run trains."""
        self.repeated: list[Repeated] = []
        """The calls of the present iteration that were repeated, in their order."""
        self.has_large_output = False
        """Whether the latest call has returned a tensor that may be too large to keep."""
        self.has_unusual_call = False
        """Whether the present iteration has had a call with gradients that is not among the usual ones."""
        self.events = 0
        """Grows with each backward pass and step. A call that has one inside must run in each iteration."""
        self.computed_s = defaultdict[str, float](float)
        """The time of the usual calls that dry iterations had to compute, by the calls' names."""
        self.intercept: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        """Returns a block in which no call is intercepted."""
        self._trained = trained
        self._generators = generators
        self._effects: weakref.WeakKeyDictionary[nn.Module, Effects] = weakref.WeakKeyDictionary()
        self._records: dict[tuple[Site, int], _Record] = {}
        self._counts: dict[Site, int] = {}
        """How often the present iteration has made each call."""
        self._of_step: set[Site] = set()
        self._of_last_step: set[Site] = set()
        self._usual: set[Site] = set()
        self._copied: set[Site] = set()
        """The calls whose large tensors the script changes in place."""
        self._weak: list[Kept] = []
        self._kept_bytes = 0

    def begin_iteration(self) -> None:
        self._counts, self.repeated, self.has_unusual_call = {}, [], False

    def step_ended(self) -> None:
        self._usual = self._of_step & self._of_last_step
        self._of_last_step, self._of_step = self._of_step, set()

    def forget(self) -> None:
        """Free what is remembered, as a real iteration begins to compute."""
        self._records, self._weak, self._kept_bytes = {}, [], 0

    def after_backward(self) -> None:
        while self._weak:
            self._weak.pop().hold()

    def real(self, site: Site, call: Call, *, remembers: bool) -> Any:
        """Compute a call of a real iteration."""
        self._of_step.add(site)
        if not (remembers and site in self._usual):
            return call.function(*call.given, **call.named)
        count = self._counts[site] = self._counts.get(site, 0) + 1
        return self._record((site, count), call, has_budget=True)

    def dry(self, site: Site, call: Call, *, repeats: bool) -> Any:
        """Repeat a call of a dry iteration, or else compute it. repeats: False with `--compute-calls`."""
        self._of_step.add(site)
        if site not in self._usual:
            # Without gradients, the script may be validating, or computing BatchNorm's statistics on purpose.
            self.has_unusual_call |= torch.is_grad_enabled()
            with _keeping_buffers(call.module if self._is_of_run(call) else None):
                return _with_values(call)
        key = site, self._counts.get(site, 0) + 1
        self._counts[site] = key[1]
        if repeats and (record := self._records.get(key)) is not None:
            inputs: list[Tensor] = []
            is_alike = outline((call.given, call.named), inputs) == record.arguments
            if is_alike and all(map(Kept.is_like, record.inputs, inputs)):
                is_same = all(map(Kept.equals, record.inputs, inputs))
                if is_same or record.has_own_loss:
                    return self._repeat(key, record, call, is_same=is_same)
            if any(kept.is_changed for kept in record.inputs):
                self._copied.add(site)
        return self._compute(key if repeats else None, call)

    def _is_of_run(self, call: Call) -> bool:
        """Return whether a call with gradients belongs to the run's training, and not to that of another model."""
        if call.module is None or not torch.is_grad_enabled():
            return False
        return any(id(parameter) in self._trained for parameter in call.module.parameters())

    def _compute(self, key: tuple[Site, int] | None, call: Call) -> Any:
        """Compute a usual call in a dry iteration, and remember it under `key`."""
        began_s = time.perf_counter()
        call = _resolved(call)
        with _keeping_buffers(call.module):
            output = call.function(*call.given, **call.named) if key is None else self._record(key, call)
        self.computed_s[call.name] += time.perf_counter() - began_s
        return output

    def _record(self, key: tuple[Site, int], call: Call, *, has_budget: bool = False) -> Any:
        """Compute a call, and remember it if a copy of its result can stand for it."""
        self._records.pop(key, None)
        module, effects, attributes = call.module, None, []
        if module is not None:
            if (effects := self._effects.get(module)) is None:
                effects = self._effects[module] = Effects()
            attributes = effects.before_call(module, self._trained)
        may_validate = effects is not None and effects.is_trained and not torch.is_grad_enabled()
        if may_validate or key[1] > MAX_CALLS or (effects is not None and not effects.allow_repeating()):
            return call.function(*call.given, **call.named)

        keep = functools.partial(self._keep, copies=key[0] in self._copied, has_budget=has_budget)
        tensors: list[Tensor] = []
        arguments = outline((call.given, call.named), tensors)
        inputs = list(map(keep, tensors))
        events, sizes = self.events, _sizes_of_dicts(call)
        result = call.function(*call.given, **call.named)
        if effects is not None:
            effects.after_call(attributes)

        outputs: list[Kept] = []

        def keep_output(tensor: Tensor) -> Kept:
            outputs.append(keep(tensor, is_output=True))
            return outputs[-1]

        output = mapped(result, keep_output)
        self.has_large_output = any(kept.is_large for kept in outputs)
        is_model = call.is_of_module and effects is not None and effects.has_parameters
        # A call without parameters or gradients is made for its effect, such as the update of a moving average.
        has_result = bool(outputs) and (is_model or module is None or any(kept.requires_grad for kept in outputs))
        has_effect = self.events != events or _sizes_of_dicts(call) != sizes
        if has_result and not has_effect and (effects is None or effects.allow_repeating()):
            is_trained = is_model and effects is not None and effects.is_trained
            self._records[key] = _Record(
                arguments=arguments,
                inputs=inputs,
                output=output,
                outputs=outputs,
                draws=self._generators.after_call(),
                has_own_loss=is_trained and any(map(_is_loss, outputs)) and not _has_numbers(result),
            )
        return result

    def _keep(self, tensor: Tensor, *, copies: bool, has_budget: bool, is_output: bool = False) -> Kept:
        # The backward pass of the first layer needs the batch anyway, so keeping that costs no memory.
        if not (has_budget and (is_output or copies or tensor.requires_grad) and is_large(tensor)):
            return Kept(tensor, copies=copies)
        if self._kept_bytes + tensor.nbytes <= budget_of(tensor.device):
            self._kept_bytes += tensor.nbytes
            return Kept(tensor, copies=copies)
        self._weak.append(Kept(tensor, is_weak=True))
        return self._weak[-1]

    def _repeat(self, key: tuple[Site, int], record: _Record, call: Call, *, is_same: bool) -> Any:
        """Return a copy of a remembered result. is_same: whether the call has the remembered inputs."""
        self._generators.skip_call(record.draws)
        repeated = Repeated(call, {})
        self.repeated.append(repeated)
        self.has_large_output = False
        computed: list[Tensor] = []
        mode = _present_mode(record.outputs[0].device.type)

        def copy_of(kept: Kept) -> Tensor:
            place = record.outputs.index(kept)
            if (tensor := kept.get()) is not None and (is_same or _is_loss(kept)):
                if not kept.requires_grad:
                    return tensor.clone()
                # A leaf itself could not be changed in place, as by `loss /= micro_batches`.
                leaf = repeated.leaves[place] = tensor.detach().requires_grad_()
                return leaf.clone()
            if kept.is_changed:
                self._copied.add(key[0])
            if not computed:
                with self.intercept(), mode():
                    computed.extend(tensors_in(self._compute(key, call)))
            return computed[place]

        def stand_in(kept: Kept) -> Tensor:
            if not kept.is_large and (is_same or _is_loss(kept)):
                return copy_of(kept)
            self.has_large_output = True
            deferred: Tensor = Deferred(kept, functools.partial(copy_of, kept), is_repeated=is_same)
            return deferred

        return mapped(record.output, stand_in, Kept)


def _is_loss(kept: Kept) -> bool:
    return kept.requires_grad and kept.shape is not None and kept.shape.numel() == 1


def _has_numbers(result: Any) -> bool:
    """Return whether a result has numbers beside its tensors. These cannot be deferred."""
    parts = result.values() if isinstance(result, dict) else result if isinstance(result, tuple | list) else ()
    return any(isinstance(part, int | float) or _has_numbers(part) for part in parts)


def _sizes_of_dicts(call: Call) -> list[int]:
    """Return what shows that a call has added its results to an argument."""
    return [len(argument) for argument in call.given if isinstance(argument, dict)]


def _resolved(call: Call) -> Call:
    """Return a call with true tensors. A compiled function or a C++ extension would not ask a `Deferred` for them."""
    if not any(type(tensor) is Deferred for tensor in tensors_in((call.given, call.named))):
        return call
    given, named = mapped((call.given, call.named), Deferred.value, Deferred)
    return call._replace(given=given, named=named)


def _with_values(call: Call) -> Any:
    call = _resolved(call)
    return call.function(*call.given, **call.named)


def compute_again(call: Call) -> list[Tensor]:
    """Compute a repeated call with its graph, and return the tensors of its result."""
    with torch.enable_grad(), _keeping_buffers(call.module):
        return tensors_in(_with_values(call))


def _present_mode(device_type: str) -> Callable[[], contextlib.AbstractContextManager[None]]:
    """Return a block with the present autocast and gradient mode, for a call that is computed after it has returned."""
    has_gradients = torch.is_grad_enabled()
    has_autocast = torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type)
    return functools.partial(
        _in_mode, has_gradients, device_type, torch.get_autocast_dtype(device_type) if has_autocast else None
    )


@contextlib.contextmanager
def _in_mode(has_gradients: bool, device_type: str, dtype: torch.dtype | None) -> Iterator[None]:
    autocast = contextlib.nullcontext() if dtype is None else torch.autocast(device_type, dtype)
    with torch.set_grad_enabled(has_gradients), autocast:
        yield


@contextlib.contextmanager
def _keeping_buffers(module: nn.Module | None) -> Iterator[None]:
    """Undo what a block does to a module's buffers, such as BatchNorm's statistics."""
    kept = [
        (part._buffers, name, buffer, buffer.clone())
        for part in (module.modules() if module is not None else ())
        if part.training
        for name, buffer in part._buffers.items()
        if _may_be_statistic(buffer) and buffer is not None
    ]
    try:
        yield
    finally:
        for table, name, buffer, values in kept:
            table[name] = buffer
            if buffer.shape == values.shape:
                buffer.data.copy_(values)  # `data` hides the write from the graph of the call


def _may_be_statistic(buffer: Tensor | None) -> bool:
    """Return whether a forward pass could write to a buffer. It cannot to an expanded view or an inference tensor."""
    if type(buffer) is not Tensor or buffer.layout is not torch.strided or buffer.is_meta or buffer.is_inference():
        return False
    return buffer.numel() <= MAX_BUFFER_ELEMENTS and 0 not in buffer.stride()
