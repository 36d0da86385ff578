"""Warn if the last model that an unchanged script has saved is not the run's model.

The nodes agree on their model when `--auto` sees that the training ends. Whether that was early enough shows only in
the outcome: in the order of the agreement and the script's last save.

A call of `torch.save` or of safetensors saves a model if it writes a tensor that has the shape of one of the model's
weights. The content of other pickles and archives is not known, so these count only if the script has no such call.

A script may also go back to an earlier epoch after the agreement. That shows in the values of its weights.

This module is imported while torch is, so it must not import the trainer before the script has joined.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from adpsgd_node.resume.files.file_watch import WATCHED, is_called_by_node

if TYPE_CHECKING:
    from torch import nn

    from adpsgd_node.auto.agreed_weights import AgreedWeights
    from adpsgd_node.auto.missed_epochs import MissedEpochs
    from adpsgd_node.trainer.node import Node

MAX_FILES = 16
"""Most files of each kind that are remembered. A script may remove its latest ones."""
_ARCHIVES = (b"\x80", b"PK")
"""The first bytes of a pickle, and of a zip file such as numpy writes."""


@dataclass(slots=True)
class _Save:
    path: str
    step: int | None
    """The node's step at that time; None if the nodes had agreed already."""
    differs: bool = False
    """Whether the nodes had agreed, but on other weights than these."""


class SavedModels:
    """The latest files that one script has written since it joined the run."""

    def __init__(self) -> None:
        self._node: Node | None = None
        self._model: nn.Module | None = None
        self._agreed: AgreedWeights | None = None
        self.missed: MissedEpochs | None = None
        """The epochs that the script has missed; None before it has joined, and on ranks other than 0."""
        self._loaded_early = False
        """Whether the script has loaded other weights between its last step and the agreement."""
        self.is_closed = False
        """Whether the script has gone on to another model, for whose files the run's model is no substitute."""
        self._pid = self._elements = 0
        self._shapes: set[tuple[int, ...]] = set()
        self._models, self._others = deque[_Save](maxlen=MAX_FILES), deque[_Save](maxlen=MAX_FILES)
        self._in_memory: _Save | None = None
        """A model that the script has saved to a buffer. Lightning and ultralytics write that to a file next."""

    def watch(self, node: Node, model: nn.Module) -> None:
        """Begin to note the saves of the model with which the script has joined."""
        from torch.nn.parameter import is_lazy

        from adpsgd_node.auto.agreed_weights import AgreedWeights
        from adpsgd_node.resume.model_copy import weight_shapes
        from adpsgd_node.trainer.node import when_agreed

        def agreed(has_loaded: bool) -> None:
            self._agreed, self._loaded_early = AgreedWeights(model), has_loaded

        when_agreed(node, agreed)
        self._node, self._model, self._pid = node, model, os.getpid()
        parameters = [one for one in model.parameters() if not is_lazy(one)]
        self._shapes = weight_shapes(model)
        self._elements = sum(one.numel() for one in parameters if one.requires_grad)

    def saved(self, content: object, target: object) -> None:
        """Note that torch or safetensors has written `content` to a path, an open file or a buffer."""
        if (save := self._now(target)) is None:
            return
        from adpsgd_node.resume.model_copy import has_weight

        if has_weight(content, self._shapes):
            save.differs = self._agreed is not None and self._agreed.differ_from(content)
            self._in_memory = None if save.path else save
            if save.path:
                self._models.append(save)

    def opened(self, target: object) -> None:
        """Note that a file was opened for writing bytes."""
        if (save := self._now(target)) is None:
            return
        is_model, self._in_memory = self._in_memory is not None and self._in_memory.step == save.step, None
        if save.path:
            (self._models if is_model else self._others).append(save)

    def renamed(self, source: object, target: object) -> None:
        """Note the new name of a file or a folder."""
        for save in (*self._models, *self._others):
            if (old := _path_of(source)) and (save.path == old or save.path.startswith(old + os.sep)):
                save.path = _path_of(target) + save.path.removeprefix(old)

    def report(self, *, succeeded: bool = True) -> None:
        """Report a last model of the script that is not the run's. Call this when the script has ended."""
        from adpsgd_node.trainer.node import final_result
        from adpsgd_node.trainer.reporting.warning import inform, warn

        if (node := self._node) is None or (result := final_result(node)) is None:
            return
        if succeeded and not result.best:  # else the run has kept the best model of all nodes
            self._warn_of_missed_epochs(node)
        if result.members < 2:
            return
        saves = self._models or [save for save in self._others if self._may_be_model(save.path)]
        last = next((save for save in reversed(saves) if os.path.exists(save.path)), None)
        when, where = "was written before the nodes agreed", f"The run's model is in {result.path or node.output}"
        if succeeded and (fact := self._other_weights(last)):  # after an error, the device may be lost
            inform(
                f"{fact}. If these weights are of an earlier epoch, such as this node's own best, each machine has "
                f"its own model. {where}"
            )
        if last is None or last.step is None:
            return
        if not self._models:
            inform(f"{last.path} {when}, so a model in that file is this node's own model. {where}")
            return
        # A best or periodic checkpoint, or one at a time limit, is not the final model on one machine either.
        is_meant_as_final = last.step == node.step and not result.best and node.progress.fraction in (0, 1)
        tell = warn if is_meant_as_final else inform
        tell(f"the script's last saved model, {last.path}, {when}, so it is this node's own model. {where}")

    def _warn_of_missed_epochs(self, node: Node) -> None:
        """Warn if the script has chosen a best model without some epochs. The nodes that had these may have left."""
        from adpsgd_node.trainer.node import announced_epochs
        from adpsgd_node.trainer.reporting.warning import warn

        if self.missed is None or not self.missed.gaps:
            return
        has_saved = bool(self._models) or any(self._may_be_model(save.path) for save in self._others)
        goes_back = bool(self._other_weights(self._models[-1] if self._models else None))
        # A restarted script may save nothing, as the best model from its earlier start is never surpassed.
        if goes_back or self.missed.script_keeps_best(has_saved=has_saved):
            warn(self.missed.warning(announced_epochs(node), node.name))

    def _other_weights(self, last: _Save | None) -> str:
        """Return where the script has put other weights in place of its trained ones; empty if it has not."""
        if self._loaded_early:
            return "the script has loaded other weights after its last step, which went into the final averaging"
        if last is not None and last.differs:
            return f"the script's last saved model, {last.path}, has other weights than the nodes have agreed on"
        if self._agreed is not None and not self.is_closed and self._agreed.differ_from(self._model):
            return "the script has given its model other weights after the nodes agreed"
        return ""

    def _now(self, target: object) -> _Save | None:
        """Return the record of a save at this moment; None unless the script itself saves, after it has joined."""
        if self._node is None or self.is_closed or os.getpid() != self._pid or is_called_by_node():
            return None
        from adpsgd_node.trainer.node import final_result

        if (path := _path_of(target)) and WATCHED.files is not None and path in WATCHED.files.protected:
            return None  # the earlier file will be put back
        return _Save(path, None if final_result(self._node) else self._node.step)

    def _may_be_model(self, path: str) -> bool:
        """Return whether a file is a pickle or an archive with room for the trained parameters, at 16 bits each."""
        with contextlib.suppress(OSError):  # the script has removed the file
            if os.path.isfile(path) and os.path.getsize(path) >= 2 * self._elements:
                with open(path, "rb") as file:
                    return file.read(2).startswith(_ARCHIVES)
        return False


SAVED = SavedModels()


def _path_of(target: Any) -> str:
    """Return the absolute path of a name or an open file; empty for a buffer in memory, or a file without a name."""
    with contextlib.suppress(AttributeError, OSError, TypeError, ValueError):
        if isinstance(target, str | bytes | os.PathLike):
            return os.path.realpath(os.fsdecode(target))
        if os.fstat(descriptor := target.fileno()).st_nlink:
            return os.readlink(f"/proc/self/fd/{descriptor}")
    return ""
