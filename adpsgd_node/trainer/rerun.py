"""Let a notebook's cell with `join` run again: end the node that its last run has left behind.

A cell that is interrupted outside a `with` block leaves its node attached, and its daemon keeps the node's name, ports
and folder. The new node takes their place, and continues from the checkpoint that the old one writes as it leaves.
"""

from __future__ import annotations

import os
import sys
import warnings
import weakref
from collections.abc import Mapping
from dataclasses import dataclass
from types import FrameType

from torch import nn

from adpsgd_node.trainer.attach import DaemonChild
from adpsgd_node.trainer.node import Node


@dataclass(frozen=True, slots=True)
class JoinCall:
    """One call of `join`."""

    options: Mapping[str, object]
    """The options for its daemon."""
    place: tuple[int, str, int]
    """The process, file and line of the call."""

    @classmethod
    def at(cls, caller: FrameType, options: Mapping[str, object]) -> JoinCall:
        return cls(options, (os.getpid(), caller.f_code.co_filename, caller.f_lineno))

    def make_way(self, model: object) -> None:
        """End the nodes that this call replaces, and wait until their daemons have ended.

        In a script, only a call from the same line replaces a node that is still attached: another `join` with the same
        name is a mistake, for which there is an error. In a notebook, a cell may have been edited since its last run.
        """
        if not isinstance(model, nn.Module):  # `join` refuses it, so the earlier node may stay
            return
        interactive = hasattr(sys, "ps1")  # set by Python's prompt and by IPython
        own = [one for one in _started if one.call.place[0] == os.getpid()]  # a forked process inherits the list
        _started[:] = [one for one in own if one.daemon.is_running]
        for earlier in own:
            node, its_model = earlier.node(), earlier.model()
            in_the_way = self._collides(earlier.call) or (node is not None and node.trains(model))
            if not in_the_way:
                continue
            if node is not None and its_model is not None and node.trains(its_model):
                if not interactive and earlier.call.place != self.place:
                    continue
                warnings.warn(
                    f"join() was called again while node {node.name} was still attached, so that node leaves the run "
                    "and the new one takes its place. To train several models on one node, pass them to one join() "
                    "as a torch.nn.ModuleDict",
                    RuntimeWarning,
                    stacklevel=3,
                )
                node.detach()
            earlier.daemon.wait_for_end()

    def remember(self, node: Node, model: nn.Module, daemon: DaemonChild | None) -> None:
        """Record the result of this call, if it has started a daemon. model: the module that the node holds."""
        if daemon is not None:
            _started.append(_Started(self, weakref.ref(node), weakref.ref(model), daemon))

    def _collides(self, other: JoinCall) -> bool:
        """Return whether the daemons of two calls would have the same name in one run, or the same name and port."""
        name, run, listen = (self.options.get(key) == other.options.get(key) for key in ("name", "run", "listen"))
        return name and (run or (listen and not str(self.options.get("listen")).endswith(":0")))


@dataclass(frozen=True, slots=True)
class _Started:
    """A node whose daemon this process has started. The references are weak, so that old models can be freed."""

    call: JoinCall
    node: weakref.ref[Node]
    model: weakref.ref[nn.Module]
    daemon: DaemonChild


_started: list[_Started] = []
