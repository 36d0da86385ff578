"""Warn if the last model that an unchanged script has saved is not the run's model.

The nodes agree on their model when `--auto` sees that the training ends. Whether that was early enough shows only in
the outcome: in the order of the agreement and the script's last save.

A call of `torch.save` or of safetensors saves a model if it writes a tensor that has the shape of one of the model's
weights. The content of other pickles and archives is not known, so these count only if the script has no such call.

This module is imported while torch is, so it must not import the trainer before the script has joined.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from adpsgd_node.system.kept_files import KeptFiles, is_called_by_node

if TYPE_CHECKING:
    from torch import nn

    from adpsgd_node.trainer.node import Node

MAX_FILES = 16
"""Most files of each kind that are remembered. A script may remove its latest ones."""
MAX_OBJECTS, MAX_ITEMS = 20_000, 500
"""Most objects that are searched for a weight in one save, and most items of each container among them."""
_ARCHIVES = (b"\x80", b"PK")
"""The first bytes of a pickle, and of a zip file such as numpy writes."""


@dataclass(slots=True)
class _Save:
    path: str
    step: int | None
    """The node's step at that time; None if the nodes had agreed already."""


class SavedModels:
    """The latest files that one script has written since it joined the run."""

    def __init__(self) -> None:
        self._node: Node | None = None
        self._pid = self._elements = 0
        self._shapes: set[tuple[int, ...]] = set()
        self._models, self._others = deque[_Save](maxlen=MAX_FILES), deque[_Save](maxlen=MAX_FILES)
        self._in_memory: _Save | None = None
        """A model that the script has saved to a buffer. Lightning and ultralytics write that to a file next."""

    def watch(self, node: Node, model: nn.Module) -> None:
        """Begin to note the saves of the model with which the script has joined."""
        from torch.nn.parameter import is_lazy

        self._node, self._pid = node, os.getpid()
        parameters = [one for one in model.parameters() if not is_lazy(one)]
        shapes = {tuple(one.shape) for one in parameters}
        self._shapes = {shape for shape in shapes if len(shape) > 1} or shapes  # any list may be as long as a bias
        self._elements = sum(one.numel() for one in parameters if one.requires_grad)

    def saved(self, content: object, target: object) -> None:
        """Note that torch or safetensors has written `content` to a path, an open file or a buffer."""
        if (save := self._now(target)) is not None and _has_weight(content, self._shapes):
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

    def report(self) -> None:
        """Report a last saved model that is from before the nodes agreed. Call this when the script has ended."""
        from adpsgd_node.trainer.node import final_result
        from adpsgd_node.trainer.reporting.warning import inform, warn

        if (node := self._node) is None or (result := final_result(node)) is None or result.members < 2:
            return
        saves = self._models or [save for save in self._others if self._may_be_model(save.path)]
        last = next((save for save in reversed(saves) if os.path.exists(save.path)), None)
        if last is None or last.step is None:
            return
        when, where = "was written before the nodes agreed", f"The run's model is in {result.path or node.output}"
        if not self._models:
            inform(f"{last.path} {when}, so a model in that file is this node's own model. {where}")
            return
        # A best or periodic checkpoint, or one at a time limit, is not the final model on one machine either.
        is_meant_as_final = last.step == node.step and not result.best and node.progress.fraction in (0, 1)
        tell = warn if is_meant_as_final else inform
        tell(f"the script's last saved model, {last.path}, {when}, so it is this node's own model. {where}")

    def _now(self, target: object) -> _Save | None:
        """Return the record of a save at this moment; None unless the script itself saves, after it has joined."""
        if self._node is None or os.getpid() != self._pid or is_called_by_node():
            return None
        from adpsgd_node.trainer.node import final_result

        return _Save(_path_of(target), None if final_result(self._node) else self._node.step)

    def _may_be_model(self, path: str) -> bool:
        """Return whether a file is a pickle or an archive with room for the trained parameters, at 16 bits each."""
        with contextlib.suppress(OSError):  # the script has removed the file
            if os.path.isfile(path) and os.path.getsize(path) >= 2 * self._elements:
                with open(path, "rb") as file:
                    return file.read(2).startswith(_ARCHIVES)
        return False


SAVED = SavedModels()


class NotedFiles(KeptFiles):
    """Also tells `SAVED` of each file that is really written, and not kept as it was."""

    def save(self, save: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
        def noted(*given: Any, **named: Any) -> Any:
            result = save(*given, **named)
            target = given[1] if len(given) > 1 else named.get("f", named.get("filename"))
            SAVED.saved(given[0] if given else named, target)
            return result

        return super().save(noted, *given, **named)

    def open(self, open_: Callable[..., Any], /, file: Any, mode: str = "r", *given: Any, **named: Any) -> Any:
        opened = super().open(open_, file, mode, *given, **named)
        if "w" in mode and "b" in mode:
            SAVED.opened(opened)
        return opened

    def rename(self, rename: Callable[..., None], /, src: Any, dst: Any, **folders: int | None) -> None:
        def noted(src: Any, dst: Any, **folders: int | None) -> None:
            SAVED.renamed(src, dst)  # first, as `shutil.move` copies the file if this call fails
            rename(src, dst, **folders)

        super().rename(noted, src, dst, **folders)


def _path_of(target: Any) -> str:
    """Return the absolute path of a name or an open file; empty for a buffer in memory, or a file without a name."""
    with contextlib.suppress(AttributeError, OSError, TypeError, ValueError):
        if isinstance(target, str | bytes | os.PathLike):
            return os.path.realpath(os.fsdecode(target))
        if os.fstat(descriptor := target.fileno()).st_nlink:
            return os.readlink(f"/proc/self/fd/{descriptor}")
    return ""


def _has_weight(content: object, shapes: Collection[tuple[int, ...]]) -> bool:
    """Return whether `content` has a tensor of one of these shapes, outside the state of an optimizer."""
    import torch

    found: list[Any] = [content]
    for one in found:  # the list grows meanwhile, so this searches level by level
        if isinstance(one, torch.Tensor):
            shape = None if one.is_nested or torch.nn.parameter.is_lazy(one) else one.shape
        elif type(one).__name__ == "TensorSpec":  # safetensors describes a tensor so, or in earlier versions by a dict
            shape = one.shape
        else:
            shape = one.get("shape") if type(one) is dict else None
        if isinstance(shape, list | tuple) and all(type(size) is int for size in shape) and tuple(shape) in shapes:
            return True
        if isinstance(one, torch.nn.Module):
            inner: Any = one.parameters()
        elif isinstance(one, list | tuple):
            inner = one
        else:
            fields: Mapping[Any, Any] = one if isinstance(one, dict) else getattr(one, "__dict__", {})
            inner = () if "param_groups" in fields else fields.values()
        found += itertools.islice(inner, min(MAX_ITEMS, MAX_OBJECTS - len(found)))
    return False
