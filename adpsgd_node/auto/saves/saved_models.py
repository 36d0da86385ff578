"""Report whether the last model that an unchanged script has saved is one that the other nodes have, too.

The nodes agree on a model after each epoch, and when `--auto` sees that the training ends. Whether that was in time for
a file shows only in the outcome: in the order of the agreement and the script's save.

A call of `torch.save` or of safetensors saves a model if it writes a tensor that has the shape of one of the model's
weights. The content of other pickles and archives is not known, so these count only if the script has no such call.

A script may also go back to an earlier epoch after the agreement. That shows in the values of its weights.

This module is imported while torch is, so it must not import the trainer before the script has joined.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import os
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from adpsgd_node.resume.files.file_watch import WATCHED, is_called_by_node
from adpsgd_node.resume.files.model_files import series_of

if TYPE_CHECKING:
    from torch import nn

    from adpsgd_node.auto.saves.agreed_weights import AgreedWeights
    from adpsgd_node.auto.saves.epoch_models import EpochModels
    from adpsgd_node.auto.saves.missed_epochs import MissedEpochs
    from adpsgd_node.trainer.node import Node

MAX_FILES = 16
"""Most files of each kind that are remembered. A script may remove its latest ones."""
_ARCHIVES = (b"\x80", b"PK")
"""The first bytes of a pickle, and of a zip file such as numpy writes."""


@dataclass(slots=True, eq=False)
class _Save:
    path: str
    step: int | None
    """The node's step at that time; None if the nodes had agreed already."""
    differs: bool = False
    """Whether the nodes had agreed, but on other weights than these."""
    key: int = 0
    """Identifies the agreed model of an epoch that the file has; 0 if the file has none."""


class SavedModels:
    """The latest files that a script has written since it joined with its present training."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._node: Node | None = None
        self._model: nn.Module | None = None
        self._agreed: AgreedWeights | None = None
        self._epochs: EpochModels | None = None
        self.missed: MissedEpochs | None = None
        """The epochs that the script has missed; None before it has joined, and on ranks other than 0."""
        self._loaded_early = False
        """Whether the script has loaded other weights between its last step and the agreement."""
        self._pid = self._elements = 0
        self._shapes: set[tuple[int, ...]] = set()
        self._models, self._others = deque[_Save](maxlen=MAX_FILES), deque[_Save](maxlen=MAX_FILES)
        self._in_memory: _Save | None = None
        """A model that the script has saved to a buffer. Lightning and ultralytics write that to a file next."""

    def watch(self, node: Node, model: nn.Module, frozen: Collection[int] = ()) -> None:
        """Begin to note the saves of the model with which the script has joined. For `frozen`, see `AgreedWeights`."""
        from torch.nn.parameter import is_lazy

        from adpsgd_node.auto.saves.agreed_weights import AgreedWeights
        from adpsgd_node.auto.saves.epoch_models import EpochModels
        from adpsgd_node.resume.model_copy import weight_shapes
        from adpsgd_node.trainer.node import loop_of, when_agreed

        def agreed(has_loaded: bool) -> None:
            self._agreed, self._loaded_early = AgreedWeights(model, frozen), has_loaded

        when_agreed(node, agreed)
        self._epochs, loop_of(node).agreement.saved = EpochModels(loop_of(node), model, frozen), self._digest
        self._node, self._model, self._pid = node, model, os.getpid()
        parameters = [one for one in model.parameters() if not is_lazy(one)]
        self._shapes = weight_shapes(model)
        self._elements = sum(one.numel() for one in parameters if one.requires_grad and id(one) not in frozen)

    def saved(self, content: object, target: object) -> None:
        """Note that torch or safetensors has written `content` to a path, an open file or a buffer."""
        if (save := self._now(target)) is None:
            return
        from adpsgd_node.resume.model_copy import has_weight

        if has_weight(content, self._shapes):
            save.differs = self._agreed is not None and self._agreed.differ_from(content)
            if self._epochs is not None:
                save.key = self._epochs.key_of(content) if save.differs else self._epochs.present_key(content)
            self._in_memory = None if save.path else save
            if save.path:
                _add(self._models, save)

    def opened(self, target: object) -> None:
        """Note that a file was opened for writing bytes."""
        if (save := self._now(target)) is None:
            return
        buffered, self._in_memory = self._in_memory, None
        if buffered is not None and buffered.step == save.step:
            save.key, saves = buffered.key, self._models
        else:
            save.key, saves = self._epochs.present_key() if self._epochs else 0, self._others
        if save.path:
            _add(saves, save)

    def renamed(self, source: object, target: object) -> None:
        """Note the new name of a file or a folder."""
        for save in (*self._models, *self._others):
            if (old := _path_of(source)) and (save.path == old or save.path.startswith(old + os.sep)):
                save.path = _path_of(target) + save.path.removeprefix(old)
        for saves in (self._models, self._others):  # the new name may be that of an earlier save
            for save in list(saves):
                _add(saves, save)

    def training_ended(self) -> None:
        """Report on the files of a training from which the script goes on, and forget them."""
        self._model = None  # the script may have prepared it for its next training
        self.report()
        self._reset()

    def report(self, *, succeeded: bool = True) -> None:
        """Report a last model of the script that is not the run's. Call this when the script has ended."""
        from adpsgd_node.trainer.node import final_result
        from adpsgd_node.trainer.reporting.warning import inform, warn

        if (node := self._node) is None or (result := final_result(node)) is None:
            return
        # With `result.best`, the run has kept the best model of all nodes.
        if succeeded and not result.best and not self._has_best_of_all_epochs(node, result.members):
            self._warn_of_missed_epochs(node)
        if result.members < 2:
            return
        last = next(reversed(self._saves()), None)
        when, where = "was written before the nodes agreed", f"The run's model is in {result.path or node.output}"
        if not result.best and self._keeps_best():
            where = f"The run's last model, which may be worse than the best one, is in {result.path or node.output}"
            self._report_best(where)
        if succeeded and (fact := self._other_weights(last)):  # after an error, the device may be lost
            inform(
                f"{fact}. If these weights are of an earlier epoch, such as this node's own best, each machine has "
                f"its own model. {where}"
            )
        if last is None or last.step is None or last.key:
            return
        if not self._models:
            inform(f"{last.path} {when}, so a model in that file is this node's own model. {where}")
            return
        # A best or periodic checkpoint, or one at a time limit, is not the final model on one machine either.
        is_meant_as_final = last.step == node.step and not result.best and node.progress.fraction in (0, 1)
        tell = warn if is_meant_as_final else inform
        tell(f"the script's last saved model, {last.path}, {when}, so it is this node's own model. {where}")

    def _saves(self) -> list[_Save]:
        """Return the saves of models whose files still exist, the oldest first."""
        saves = self._models or [save for save in self._others if self._may_be_model(save.path)]
        return [save for save in saves if os.path.exists(save.path)]

    def _keeps_best(self) -> bool:
        return self.missed is not None and self.missed.script_keeps_best(has_saved=bool(self._saves()))

    def _best_saves(self) -> list[_Save]:
        """Return the saves that go with the script's best score; all saves if that is not known."""
        saves, paths = self._saves(), self.missed.best_paths() if self.missed else ()
        return [save for save in saves if save.path in paths] or saves

    def _digest(self) -> int:
        """Return a number that is the same on nodes whose best models are the same agreed ones."""
        return functools.reduce(operator.xor, {save.key for save in self._best_saves()}, 0)

    def _report_best(self, where: str) -> None:
        """Log whether the other machines have the same best model. where: a sentence on the run's last model."""
        from adpsgd_node.trainer.reporting.warning import inform

        if self._epochs is None or not (saves := self._best_saves()):
            return
        # The best score is not followed after the last step, when a numbered file may have taken this one's place.
        later = {series_of(save.path) for save in self._saves() if save.step is None and save not in saves}
        is_known = len(saves) == 1 and series_of(saves[0].path) not in later
        best = "the script's best model" if self._keeps_best() else "the script's saved model"
        best += f", {saves[0].path}," if is_known else ""
        if other := self._epochs.saved_differently:
            inform(f"{best} differs from that on {other}: compare their validation results. {where}")
        elif all(save.key for save in saves):
            inform(f"{best} is a model on which the nodes have agreed. {where}")

    def _has_best_of_all_epochs(self, node: Node, members: int) -> bool:
        """Return whether a script that has had this one's missed epochs has kept the same agreed model as its best."""
        from adpsgd_node.trainer.node import announced_epochs

        if self.missed is None or self._epochs is None or self._epochs.alike_nodes != members:
            return False
        saves, gaps = self._best_saves(), self.missed.gaps
        has_witness = any(span.covered(gaps) == sum(map(len, gaps)) for span in announced_epochs(node, of_members=True))
        return has_witness and bool(saves) and all(save.key for save in saves)

    def _warn_of_missed_epochs(self, node: Node) -> None:
        """Warn if the script has chosen a best model without some epochs. The nodes that had these may have left."""
        from adpsgd_node.trainer.node import announced_epochs
        from adpsgd_node.trainer.reporting.warning import warn

        if self.missed is None or not self.missed.may_lack_best:
            return
        has_saved = bool(self._models) or any(self._may_be_model(save.path) for save in self._others)
        goes_back = bool(self._other_weights(self._models[-1] if self._models else None, even_if_agreed=True))
        # A restarted script may save nothing, as the best model from its earlier start is never surpassed.
        if goes_back or self.missed.script_keeps_best(has_saved=has_saved):
            warn(self.missed.warning(announced_epochs(node), node.name))

    def _other_weights(self, last: _Save | None, *, even_if_agreed: bool = False) -> str:
        """Return where the script has put other weights in place of its trained ones; empty if it has not.

        even_if_agreed: whether the agreed model of an earlier epoch counts as other weights, too.
        """
        if self._loaded_early:
            return "the script has loaded other weights after its last step, which went into the final averaging"
        if last is not None and last.differs and (even_if_agreed or not last.key):
            return f"the script's last saved model, {last.path}, has other weights than the nodes have agreed on"
        if self._agreed is None or self._model is None or not self._agreed.differ_from(self._model):
            return ""
        epochs = None if even_if_agreed else self._epochs
        is_agreed = epochs is not None and (epochs.has_forgotten or epochs.key_of(self._model))
        return "" if is_agreed else "the script has given its model other weights after the nodes agreed"

    def _now(self, target: object) -> _Save | None:
        """Return the record of a save at this moment; None unless the script itself saves, after it has joined."""
        if self._node is None or os.getpid() != self._pid or is_called_by_node():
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


def _add(saves: deque[_Save], save: _Save) -> None:
    """Add a save in place of an earlier one of the same file, so that a frequent one does not displace the others."""
    for earlier in [earlier for earlier in saves if earlier.path == save.path]:
        saves.remove(earlier)
    saves.append(save)


def _path_of(target: Any) -> str:
    """Return the absolute path of a name or an open file; empty for a buffer in memory, or a file without a name."""
    with contextlib.suppress(AttributeError, OSError, TypeError, ValueError):
        if isinstance(target, str | bytes | os.PathLike):
            return os.path.realpath(os.fsdecode(target))
        if os.fstat(descriptor := target.fileno()).st_nlink:
            return os.readlink(f"/proc/self/fd/{descriptor}")
    return ""
