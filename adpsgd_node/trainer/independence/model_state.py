"""Find out whether a model's result depends on what its last call has changed, such as a hidden state or a count.

Most calls change nothing, and then nothing more is computed. Otherwise the next call is tried twice: as it is, and as
if the call before had been left out. The layers of torch itself keep only statistics, and are not read.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from adpsgd_node.trainer.dry import collectives, cuda_graphs
from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.computing import Call, keeping_buffers
from adpsgd_node.trainer.dry.effects import has_hooks_of_script
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.dry.structures import mapped, tensors_in
from adpsgd_node.trainer.independence.object_state import ObjectState, Value
from adpsgd_node.trainer.random_numbers.randomness import random_states, set_random_states

MAX_SITES = 64
"""Most calls of an iteration that are checked."""
MAX_TRIALS = 8
"""A call whose results differ even for the same state, in so many trials, has not been seen to be safe."""
MAX_SAMPLED = 1 << 16
"""Most values of an output that are compared."""
ROUNDING = 4
"""Outputs may differ by so many times the precision of their dtype, or the difference between two equal calls."""
FAR_COUNT = 1_000_003
"""Is added to a counter in a trial, as a warm-up may end only after many calls."""


@dataclass(slots=True)
class _Suspect:
    """A call that has changed its module."""

    earlier: list[Value]
    """The values that the call has changed, as they were before."""
    communicates: bool
    trials: int = 0


@dataclass(slots=True, kw_only=True)
class ModelState:
    """Checks the calls of a few iterations. All ranks of a node must do so in the same ones."""

    averaged: Collection[tuple[int, str]]
    """The `id` of the table, and the name, of each buffer that the nodes average."""
    device: torch.device
    found: Callable[[str], None]
    """Gets the name of the state that a result depends on."""
    _seen: set[Site] = field(default_factory=set)
    _suspects: dict[Site, _Suspect] = field(default_factory=dict)

    @property
    def is_done(self) -> bool:
        return not self._suspects

    def call(self, site: Site, call: Call, make: Callable[[], Any]) -> Any:
        """Check an outermost call of a module with gradients. make: computes or repeats that call."""
        if site in self._suspects:
            self._try(site, call)
        if site in self._seen or ITERATIONS.is_dry or len(self._seen) >= MAX_SITES:
            return make()
        self._seen.add(site)
        before, events, messages = _state_of(call), ITERATIONS.calls.events, _collectives()
        result = make()
        # A call with a step inside runs in each iteration, and a result without gradients is that of a metric.
        if ITERATIONS.is_on and ITERATIONS.calls.events == events and _has_gradients(result):
            changes = (pair for pair in before.changes(_state_of(call)) if not self._is_averaged(pair[0]))
            suspect = _Suspect([_left_out(*pair) for pair in changes], communicates=_collectives() != messages)
            if self._on_any_rank(suspect, bool(suspect.earlier)):
                self._suspects[site] = suspect
        return result

    def _is_averaged(self, value: Value) -> bool:
        return (id(value.holder), value.key) in self.averaged

    def _on_any_rank(self, suspect: _Suspect, answer: bool) -> bool:
        return not collectives.least_of_ranks(not answer, self.device) if suspect.communicates else answer

    def _try(self, site: Site, call: Call) -> None:
        suspect = self._suspects[site]
        suspect.trials += 1
        assert call.module is not None, "it has a state"
        if has_hooks_of_script(call.module):  # a trial would give the hooks values of no iteration
            self._decide(site, depends=True)
            return
        state = _state_of(call)
        usual, other = self._outputs(call, state, []), self._outputs(call, state, suspect.earlier)
        if not self._on_any_rank(suspect, (difference := _difference(usual, other)) > ROUNDING):
            self._decide(site, depends=False)
            return
        # An exchange may have changed the weights between the two calls.
        is_clear = difference > ROUNDING * _difference(usual, self._outputs(call, state, []))
        if self._on_any_rank(suspect, is_clear) or suspect.trials == MAX_TRIALS:
            self._decide(site, depends=True)

    def _decide(self, site: Site, *, depends: bool) -> None:
        earlier = self._suspects.pop(site).earlier
        if depends:
            self.found(", ".join(dict.fromkeys(f"`{value.name}`" for value in earlier[:3])))

    def _outputs(self, call: Call, state: ObjectState, changed: list[Value]) -> list[Tensor] | None:
        """Compute a call with some values changed, and undo all its effects. Return None if it fails."""
        own = [(generator, generator.read()) for generator in state.generators]
        random = random_states()
        call = call.with_values()
        given, named = mapped((call.args, call.kwargs), Tensor.clone)
        try:
            with keeping_buffers(call.module):
                for value in changed:
                    value.write()
                return [_sampled(tensor) for tensor in tensors_in(call.function(*given, **named))]
        except Exception:  # the script's own call is yet to come, and raises the error if that is not the trial's
            return None
        finally:
            cuda_graphs.note_backward(self.device)
            state.restore(_state_of(call))
            set_random_states(random)
            for generator, earlier in own:
                generator.write(earlier)


def _state_of(call: Call) -> ObjectState:
    assert call.module is not None, "it has a state"
    return ObjectState((type(part).__name__, part) for part in call.module.modules() if _may_keep_state(type(part)))


def _may_keep_state(kind: type[nn.Module]) -> bool:
    return any(issubclass(base, nn.Module) and not base.__module__.startswith("torch.") for base in kind.__mro__)


def _collectives() -> int:
    return collectives.count_collectives() if collectives.has_ranks() else 0


def _has_gradients(result: Any) -> bool:
    return any(tensor.requires_grad for tensor in tensors_in(result))


def _left_out(before: Value, after: Value) -> Value:
    """Return the value with which a trial stands for a call that was left out."""
    if before.number is None or after.number != before.number + 1:
        return before
    if isinstance(after.content, Tensor):
        return replace(after, content=after.content + FAR_COUNT)
    return replace(after, value=after.value + FAR_COUNT) if isinstance(after.value, int | float) else before


def _sampled(tensor: Tensor) -> Tensor:
    if type(tensor) is not Tensor or tensor.layout is not torch.strided or tensor.is_nested:
        return torch.zeros(0, device="cpu")
    # A step that shares no factor with the usual sizes reaches each place of a sequence.
    return tensor.detach().reshape(-1)[:: tensor.numel() // MAX_SAMPLED | 1].clone()


def _difference(outputs: list[Tensor] | None, others: list[Tensor] | None) -> float:
    """Return the largest difference between two calls' outputs, as a multiple of the precision of their dtypes."""
    if outputs is None or others is None:
        return 0.0 if outputs is others else torch.inf
    if [one.shape for one in outputs] != [other.shape for other in others]:
        return torch.inf
    largest = 0.0
    for one, other in zip(outputs, others, strict=True):
        if one.is_floating_point() and one.numel():
            precision = torch.finfo(one.dtype).eps
            one, other = one.float().nan_to_num(0, 0, 0), other.float().nan_to_num(0, 0, 0)
            largest = max(largest, float((one - other).abs().max()) / (precision * float(one.abs().max()) or precision))
    return largest
