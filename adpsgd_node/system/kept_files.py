"""Keep a script from overwriting its saved models while it skips epochs that the run has trained already.

A restarted script goes through these epochs with the run's present model, and would save that as its `epoch_3.pt` and
`best.pt`. So while it skips, a file that it has saved before stays as it is. Files that do not exist are written.

| how the script saves                                | what happens to an existing file                           |
|-----------------------------------------------------|------------------------------------------------------------|
| `torch.save` or safetensors, with a path            | nothing is written                                         |
| `open(path, "wb")`, as also by `shutil.copyfile`    | the script writes to a temporary file that has no name     |
| `os.replace` or `os.rename` of a file that it wrote | that file is removed instead                               |

`open` empties a file before it is known what the script will write. So the last two rows apply only to files that are
saved models, by their name or their first bytes.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import inspect
import io
import os
import stat
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any

from adpsgd_node.system.patches import Patch

_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".pth.tar")
_ZIP, _LEGACY = b"PK\x03\x04", b"\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19"
"""The first bytes of a file of `torch.save`, and the magic number near the start of its format before torch 1.6."""
_HEAD_BYTES = 256


class KeptFiles:
    """Replaces the functions that write files. Each method gets the original function, and then its arguments."""

    def __init__(self, skipping: Callable[[], bool], tell: Callable[[str], None]) -> None:
        """skipping: returns whether the script skips a part of the training. tell: writes a line to the log."""
        self._skipping, self._tell = skipping, tell
        self._pid = os.getpid()
        self._new: set[tuple[int, int]] = set()
        """Device and inode of the files that the script has written while it skips. It may overwrite these."""
        self._has_told = False

    def save(self, save: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
        """Replace `torch.save(obj, f)` and safetensors' `serialize_file(tensors, filename)`."""
        if not self._applies():
            return save(*given, **named)
        target = given[1] if len(given) > 1 else named.get("f", named.get("filename"))
        if self._keeps(target, any_content=True):
            return None
        result = save(*given, **named)
        self._note_new(target)
        return result

    def open(self, open_: Callable[..., Any], /, file: Any, mode: str = "r", *given: Any, **named: Any) -> Any:
        """Replace the built-in `open`."""
        if not (isinstance(mode, str) and "w" in mode and "b" in mode and self._applies()):
            return open_(file, mode, *given, **named)
        if self._keeps(file):
            # Unlike /dev/null, a real file can be synced and read back.
            aside, name = tempfile.mkstemp(dir=os.path.dirname(os.path.abspath(file)))
            os.unlink(name)
            return open_(file, mode, *given[:5], **{**named, "opener": lambda *_: aside})
        opened = open_(file, mode, *given, **named)
        self._note_new(opened)
        return opened

    def rename(self, rename: Callable[..., None], /, src: Any, dst: Any, **folders: int | None) -> None:
        """Replace `os.replace` and `os.rename`."""
        is_plain = all(folder is None for folder in folders.values())
        if not (is_plain and self._applies() and os.path.isfile(src) and self._keeps(dst)):
            rename(src, dst, **folders)
        elif _identity(os.stat(src)) in self._new:  # else the script rotates its older files, which all stay
            os.unlink(src)

    def _applies(self) -> bool:
        """Return whether the script skips, and the present call is its own, not one of adpsgd-node or of a fork."""
        if os.getpid() != self._pid or is_called_by_node():
            return False
        if not (skipping := self._skipping()):
            self._new.clear()
        return skipping

    def _keeps(self, path: object, *, any_content: bool = False) -> bool:
        """Return whether `path` names a file that must stay as it is. any_content: even if it is no saved model."""
        if not isinstance(path, str | bytes | os.PathLike):
            return False
        name = os.fsdecode(path)
        try:
            found = os.stat(name)
            if not stat.S_ISREG(found.st_mode) or not found.st_size or _identity(found) in self._new:
                return False
            with open(name, "rb") as file:
                head = file.read(_HEAD_BYTES)
        except OSError:  # the script's own call creates the file, or raises the error
            return False
        if head.startswith(_ZIP) and not zipfile.is_zipfile(name):  # the script was killed while it wrote this file
            return False
        keeps = any_content or name.endswith(_SUFFIXES) or _is_model(head)
        if keeps and not self._has_told:
            self._has_told = True
            self._tell(
                f"while the script skips what the run has trained, {name} and its other saved models stay unchanged"
            )
        return keeps

    def _note_new(self, target: Any) -> None:
        """Note that the script has written to a path or an open file."""
        with contextlib.suppress(OSError, ValueError):  # a buffer in memory has no descriptor
            self._new.add(_identity(os.stat(target.fileno() if hasattr(target, "fileno") else os.fspath(target))))


def _identity(found: os.stat_result) -> tuple[int, int]:
    return found.st_dev, found.st_ino


def _is_model(head: bytes) -> bool:
    """Return whether these are the first bytes of a file of `torch.save` or of safetensors."""
    return (head.startswith(_ZIP) and b"/data.pkl" in head) or _LEGACY in head[:32] or head[4:10] == b'\0\0\0\0{"'


def is_called_by_node() -> bool:
    """Return whether the trainer is on this thread's stack, as when it writes a checkpoint or the final model."""
    frame = inspect.currentframe()
    while frame is not None and not str(frame.f_globals.get("__name__")).startswith("adpsgd_node.trainer."):
        frame = frame.f_back
    return frame is not None


class _Patch:
    """Takes the place of a module's function. Like a built-in function, it does not become a method in a class."""

    def __init__(self, module: ModuleType, name: str, replacement: Callable[..., Any]) -> None:
        original = getattr(module, name)
        functools.update_wrapper(self, original)
        self.__module__, self._name = module.__name__, name
        self._call = functools.partial(replacement, original)

    def __call__(self, /, *given: Any, **named: Any) -> Any:
        return self._call(*given, **named)

    def __reduce__(self) -> str:
        return self._name  # copy and pickle it by its name, as a function


def patch(module: ModuleType, files: KeptFiles, put: Callable[[object, str, object], object] = Patch.FILES.put) -> None:
    """Patch `torch.serialization`, and Python's own functions with it, or `safetensors.torch`. put: sets a name."""
    if module.__name__ == "safetensors.torch":  # `save_file` and `save_model` both end in this function
        put(module, "serialize_file", _Patch(module, "serialize_file", files.save))
        return
    save = module.save

    @functools.wraps(save)
    def kept_save(*given: Any, **named: Any) -> Any:
        return files.save(save, *given, **named)

    opening = _Patch(io, "open", files.open)
    for owner, name, replacement in (
        (module, "save", kept_save),
        (sys.modules["torch"], "save", kept_save),
        (builtins, "open", opening),
        (io, "open", opening),  # for pathlib
        (os, "replace", _Patch(os, "replace", files.rename)),
        (os, "rename", _Patch(os, "rename", files.rename)),
    ):
        put(owner, name, replacement)


def unpatched(thing: Any) -> Any:
    """Return the built-in function that `thing` stands for, if pickle can still find it by its name; else `thing`."""
    if type(thing) is not _Patch:
        return thing
    own = vars(thing)["__wrapped__"]
    return own if getattr(sys.modules.get(own.__module__), own.__name__, None) is own else thing


def is_patched() -> bool:
    """Return whether `patch` has replaced Python's own functions."""
    return isinstance(io.open, _Patch)


def patch_for_a_while(modules: Iterable[ModuleType], files: KeptFiles) -> Callable[[], None]:
    """Patch these modules, and return a function that undoes it."""
    undo = contextlib.ExitStack()

    def put(owner: object, name: str, replacement: object) -> None:
        undo.callback(Patch.FILES.put(owner, name, replacement))

    for module in modules:
        patch(module, files, put)
    return undo.close
