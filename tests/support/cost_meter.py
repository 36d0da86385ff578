"""Count a script's calls of functions, kernel launches and waits for its device, in sections that the script names."""

from __future__ import annotations

import json
import statistics
import sys
from collections import Counter, defaultdict
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode


def waits_for_device(operator: Any, given: Any, named: Any, result: Any) -> bool:
    """Return whether an operator of torch makes the host wait for a GPU."""
    name = operator.overloadpacket.__name__
    on_host = {one.is_cpu for one in (*given, result) if isinstance(one, torch.Tensor)}
    if name in ("copy_", "_to_copy"):
        return len(on_host) == 2 and not (any(given[2:]) or (named or {}).get("non_blocking"))
    return False in on_host and name in ("_local_scalar_dense", "equal", "nonzero", "masked_select")


class CostMeter(TorchDispatchMode):
    """Counts in the thread that calls its methods, which then also runs the backward passes.

    It counts calls first, and operators afterwards, as its own look at each operator makes many calls.
    """

    def __init__(self, device: str) -> None:
        super().__init__()
        self._device, self._kinds = device, ()
        self._sections = defaultdict(lambda: defaultdict(list))
        self._section, self._counts = "", Counter()

    def count_calls(self) -> None:
        torch.autograd.set_multithreading_enabled(False)
        self._section, self._kinds = "", ("calls",)
        sys.setprofile(self._count_call)

    def count_operators(self) -> None:
        sys.setprofile(None)
        self._section, self._kinds = "", ("launches", "waits")
        self.__enter__()

    def begin(self, section: str) -> None:
        for kind in self._kinds if self._section else ():
            self._sections[self._section][kind].append(self._counts[kind])
        self._section, self._counts = section, Counter()

    def report(self) -> None:
        """Print the median of each count in each section. Means would include what the node does by the clock."""
        self.__exit__(None, None, None)
        medians = {
            name: {kind: statistics.median_low(counts) for kind, counts in kinds.items()}
            for name, kinds in self._sections.items()
        }
        print("costs", json.dumps(medians))

    def _count_call(self, frame: Any, event: str, argument: Any) -> None:
        self._counts["calls"] += event in ("call", "c_call")

    def __torch_dispatch__(self, operator: Any, types: Any, given: Any = (), named: Any = None) -> Any:
        result = operator(*given, **(named or {}))
        tensors = [one for part in (*given, result) for one in (part if isinstance(part, list) else [part])]
        is_on_device = any(isinstance(one, torch.Tensor) and one.device.type == self._device for one in tensors)
        self._counts["launches"] += is_on_device and not operator.is_view
        self._counts["waits"] += waits_for_device(operator, given, named, result)
        return result
