"""Find out whether the model gets other inputs for the same batch, as with a hidden state that the script carries.

A dry iteration has the batch and the random numbers of the iteration before it, so the model should get the same
tensors. A number in a tensor of its own, such as a temperature, may differ.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from adpsgd_node.trainer.dry.calls import Key, Site
from adpsgd_node.trainer.dry.computing import Call
from adpsgd_node.trainer.dry.drawn_generators import WATCHED_STEPS, DrawnGenerators
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.dry.structures import tensors_in
from adpsgd_node.trainer.independence.object_state import differences

DIFFERENT_ITERATIONS = 3
"""So many comparisons of one kind must show other inputs. One proves nothing, as a copy may be of an older batch."""
MAX_TENSORS = 256
"""Most inputs of an iteration that are compared."""
MAX_SAMPLED = 1024
"""Most values of an input that are compared."""

_Input = tuple[str, torch.Size, Tensor]
"""A tensor among the arguments of a call: the name of the called module, the tensor's shape, and some of its values."""
_Place = tuple[Key, int]
"""A call, and the number of a tensor among its arguments."""
_Inputs = dict[_Place, _Input]


class ComparedInputs(ABC):
    """Keeps the inputs of the trained modules in two iterations that follow each other."""

    def __init__(self, found: Callable[[str], None]) -> None:
        """found: gets the name of the module."""
        self.is_done = False
        self._found = found
        self._inputs: _Inputs = {}
        self._last_inputs: _Inputs = {}
        self._counts = Counter[Site]()
        self._outputs: set[StorageWeakRef] = set()
        """The memory of what the calls of this iteration have returned with gradients."""
        self._is_dry = self._was_dry = self._repeats_draws = False

    def note_call(self, site: Site, call: Call) -> None:
        if self.is_done or len(self._inputs) >= MAX_TENSORS or not ITERATIONS.calls.is_of_run(call):
            return
        self._repeats_draws = ITERATIONS.has_rewound
        self._counts[site] += 1
        for place, tensor in enumerate(tensors_in((call.args, call.kwargs))):
            # An input with gradients is computed from the weights, which change. So is a GAN's detached fake.
            is_data = _is_plain(tensor) and tensor.numel() > 1 and not tensor.requires_grad
            if is_data and _memory_of(tensor) not in self._outputs:
                values = tensor.reshape(-1)[:: tensor.numel() // MAX_SAMPLED | 1].clone()
                self._inputs[(site, self._counts[site]), place] = call.name, tensor.shape, values

    def note_output(self, output: Any) -> None:
        if not self.is_done and len(self._outputs) < MAX_TENSORS:
            computed = (tensor for tensor in tensors_in(output) if _is_plain(tensor) and tensor.requires_grad)
            self._outputs.update(map(_memory_of, computed))

    def iteration_begins(self, *, is_dry: bool) -> None:
        if self._inputs:
            if not self.is_done:
                self._compare()
            self._last_inputs, self._was_dry = self._inputs, self._is_dry
        self._inputs, self._counts, self._outputs, self._is_dry = {}, Counter(), set(), is_dry

    def _pairs(self) -> dict[_Place, tuple[_Input, _Input]]:
        """Return each input of the latest iteration with that of the iteration before, if their shapes agree."""
        last = self._last_inputs
        return {key: (new, last[key]) for key, new in self._inputs.items() if key in last and new[1] == last[key][1]}

    @abstractmethod
    def _compare(self) -> None:
        """Judge the iteration that has just ended."""


class InputsWithLoader(ComparedInputs):
    """For a script with a loader, whose dry iterations are known to have a copy of the last batch."""

    def __init__(self, reads_ahead: Callable[[], bool], found: Callable[[str], None]) -> None:
        """reads_ahead: returns whether the script holds a further batch."""
        super().__init__(found)
        self._reads_ahead = reads_ahead
        self._generators = DrawnGenerators(searches_at_once=True)
        self._has_followed_real = False
        self._different = {False: 0, True: 0}
        """The comparisons with other inputs so far, by whether the earlier iteration was dry."""

    def _compare(self) -> None:
        if not (self._is_dry and (pairs := list(self._pairs().values()))):
            return
        # An iteration with several batches gets the last one of these in place of each.
        earlier = list(self._last_inputs.values())
        different = [new[0] for new, old in pairs if not any(_are_equal(new, one) for one in (old, *earlier))]
        self._has_followed_real |= not self._was_dry
        if not different:
            self._different[self._was_dry] = 0
            # A state that soon forgets is the same in two dry iterations, so only a real one before shows it.
            self.is_done = self._has_followed_real and not self._different[False]
            return
        # A prefetcher may have transformed the whole batch with the random numbers of the iteration before.
        may_be_prefetcher = not self._was_dry and len(different) == len(pairs) and self._reads_ahead()
        if may_be_prefetcher or not self._repeats_draws:
            return
        if not self._generators.are_known:
            ITERATIONS.find_drawn_generators()
            self._generators.step_ended()
            return
        self._different[self._was_dry] += 1
        if self._different[self._was_dry] == DIFFERENT_ITERATIONS:
            self.is_done = True
            self._found(f"an input of {different[0]}")


class InputsWithoutLoader(ComparedInputs):
    """For a script that makes its own batches. If all its inputs differ each time, it only reads on in a fixed order.

    A batch that is repeated shows by inputs that change in some iterations, and stay in the others. The script may draw
    a batch one iteration before its use. An input is a carried state if it never stays, not even in dry iterations in
    which the whole batch does.
    """

    def __init__(self, steps: Callable[[], int], found: Callable[[str], None]) -> None:
        """steps: returns the steps that the script has made."""
        super().__init__(found)
        self._steps = steps
        self._changes, self._repeats = Counter[_Place](), Counter[_Place]()
        self._changed_in_dry: list[set[_Place]] = []
        """The inputs that have changed in each dry iteration."""

    def _compare(self) -> None:
        # In the first steps, the node is still finding the script's own generators, whose draws it does not repeat.
        if self._steps() <= WATCHED_STEPS + 2 or not (pairs := self._pairs()):
            return
        changed = {place for place, (new, old) in pairs.items() if not _are_equal(new, old)}
        self._changes.update(changed)
        self._repeats.update(pairs.keys() - changed)
        if self._is_dry:
            self._changed_in_dry.append(changed)
        moving = [new[0] for place, (new, _) in pairs.items() if not self._repeats[place]]
        batch = self._changes.keys() & self._repeats.keys()
        is_drawn = any(self._changes[place] >= DIFFERENT_ITERATIONS for place in batch)
        has_state = is_drawn and sum(map(batch.isdisjoint, self._changed_in_dry)) >= DIFFERENT_ITERATIONS
        only_reads_on = len(self._changed_in_dry) > DIFFERENT_ITERATIONS and not self._repeats
        self.is_done = has_state or only_reads_on or not moving
        if has_state and moving:
            self._found(f"an input of {moving[0]}")


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.is_nested


def _memory_of(tensor: Tensor) -> StorageWeakRef:
    return StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]


def _are_equal(one: _Input, other: _Input) -> bool:
    return one[1] == other[1] and one[2].device == other[2].device and not differences(one[2], other[2]).any()
