"""Replace the functions by which a script reads, writes, renames and removes files, and report each call.

`pathlib`, `shutil`, numpy and most other libraries end in these functions. `torch.save` and safetensors write in native
code, so they are replaced as well. An audit hook would see `os.open` too, but Python calls it for each `id()`.
"""

from __future__ import annotations

import builtins
import contextlib
import fcntl
import functools
import inspect
import io
import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Protocol

from adpsgd_node.resume.files.aside_file import Change, put_all_back
from adpsgd_node.resume.files.kept_files import KeptFiles
from adpsgd_node.system.patches import Patch

_OF_NODE = ("adpsgd_node.trainer.", "adpsgd_node.resume.")

_LOCK_FILE = "script.lock"
_STREAMS = ("/dev/std", "/dev/fd/", "/proc/", "/sys/")
"""These paths are no files of the script, even if they lead to the file that its output goes to."""


class Saves(Protocol):
    """What `--auto` hears of the calls that may have saved a model; see `auto/saved_models.py`."""

    def saved(self, content: object, target: object) -> None: ...

    def opened(self, target: object) -> None: ...

    def renamed(self, source: object, target: object) -> None: ...


class FileWatch:
    """Has the replacements. Each gets the original function, and then its arguments."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[str, bool], None]] = []
        """Each gets the real path of a file, and whether the script writes it. Reads end when the script has joined."""
        self.files: KeptFiles | None = None
        self.before_save: list[Callable[[], None]] = []
        """Each is called before the script writes a file that may be a checkpoint."""
        self.saves: Saves | None = None
        self.pid = 0
        """The process whose calls are reported. Forked workers inherit the replacements."""
        self._reporting: set[int] = set()
        """The threads that are reporting a call, and whose further calls are therefore ours."""

    def save(self, save: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
        """Replace `torch.save(obj, f)` and safetensors' `serialize_file(tensors, filename)`."""
        target = given[1] if len(given) > 1 else named.get("f", named.get("filename"))
        self._report(lambda: self._change(_real_path(target), Change.OVERWRITE))
        self._report(self._announce_save)
        result = save(*given, **named)
        if self.saves is not None:
            self.saves.saved(given[0] if given else named, target)
        return result

    def open(self, open_: Callable[..., Any], /, file: Any, mode: str = "r", *given: Any, **named: Any) -> Any:
        """Replace the built-in `open`."""
        files = self.files
        if not isinstance(mode, str) or set(mode).isdisjoint("wax+"):
            if files is not None and files.has_joined:
                if files.protects:
                    self._report(files.before_access)
            elif self.listeners:
                self._report(lambda: self._notify(_real_path(file), writes=False))
            return open_(file, mode, *given, **named)
        change = Change.APPEND if "a" in mode else Change.MODIFY if "r" in mode else Change.OVERWRITE
        # Before its training, a script may search for a free name in this way.
        is_refused = "x" in mode and not (files and files.has_joined) and os.path.exists(_real_path(file))
        path = not is_refused and self._report(lambda: self._change(_real_path(file), change))
        if "b" in mode and "a" not in mode:
            self._report(self._announce_save)
        opened = open_(file, mode, *given, **named)
        if path and files is not None:
            files.opened(path, opened)
        if self.saves is not None and "w" in mode and "b" in mode:
            self.saves.opened(opened)
        return opened

    def rename(self, rename: Callable[..., None], /, src: Any, dst: Any, **folders: int | None) -> None:
        """Replace `os.replace` and `os.rename`."""
        self._report(
            lambda: self._move(_named_path(src, folders.get("src_dir_fd")), _named_path(dst, folders.get("dst_dir_fd")))
        )
        if self.saves is not None and not self._is_ours():
            self.saves.renamed(src, dst)  # first, as `shutil.move` copies the file if this call fails
        rename(src, dst, **folders)

    def remove(self, remove: Callable[..., None], /, path: Any, *, dir_fd: int | None = None) -> None:
        """Replace `os.remove` and `os.unlink`."""
        found = self._report(lambda: self._change(_named_path(path, dir_fd), Change.UNLINK, writes=False))
        if not (self.files and found in self.files.removed) or os.path.lexists(found):
            remove(path, dir_fd=dir_fd)

    def link(self, link: Callable[..., None], /, src: Any, dst: Any, *given: Any, **named: Any) -> None:
        """Replace `os.symlink` and `os.link`, by which a script may mark its best checkpoint."""
        folder = named.get("dir_fd", named.get("dst_dir_fd"))
        self._report(lambda: self._change(_named_path(dst, folder), Change.OVERWRITE))
        link(src, dst, *given, **named)

    def mkdir(self, mkdir: Callable[..., None], /, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        """Replace `os.mkdir`, so that a script can create the folder of an epoch a second time."""
        files = self.files
        if not (files and files.protects and files.is_protected_folder(_named_path(path, dir_fd))):
            mkdir(path, mode, dir_fd=dir_fd)

    def script_succeeded(self) -> None:
        """Keep the results of a script that has not joined, as its own checkpoint has left it nothing to train."""
        if self.files is not None and not self.files.has_joined:
            self._report(self.files.keep_both)

    def _is_ours(self) -> bool:
        return os.getpid() != self.pid or threading.get_ident() in self._reporting or is_called_by_node()

    def _report(self, report: Callable[[], Any]) -> Any:
        """Return the result of `report` if the present call is the script's own, and else None."""
        if self._is_ours():
            return None
        self._reporting.add(thread := threading.get_ident())
        try:
            return report()
        finally:
            self._reporting.discard(thread)

    def _announce_save(self) -> None:
        for listener in list(self.before_save):
            listener()

    def _notify(self, path: str, *, writes: bool) -> None:
        for listener in self.listeners if path else ():
            listener(path, writes)

    def _change(self, path: str, change: Change, *, writes: bool = True) -> str:
        """Report a change, and return the path. Return an empty string for a folder, a device or a pipe."""
        if not path or not (os.path.isfile(path) or os.path.islink(path) or not os.path.exists(path)):
            return ""
        if writes:
            self._notify(path, writes=True)
        if self.files is not None:
            self.files.before_change(path, change, writes=writes)
        return path

    def _move(self, source: str, target: str) -> None:
        """Report the renaming of a file, or of all files in a folder."""
        if not target or source == target or not os.path.lexists(source):
            return
        files = self.files
        if files and os.path.isdir(source) and not os.path.islink(target) and files.is_protected_folder(target):
            earlier = list(_files_at(target))
            if files.protected.issuperset(earlier):  # the folder is in the way only because of the restart
                for path in earlier:
                    self._change(path, Change.UNLINK, writes=False)
                shutil.rmtree(target)
        for path in _files_at(source):
            self._change(path, Change.MODIFY, writes=False)
            self._change(target + path.removeprefix(source), Change.UNLINK)


WATCHED = FileWatch()
"""The watch of this process."""


def _files_at(path: str) -> Iterator[str]:
    if os.path.islink(path) or not os.path.isdir(path):
        yield path
    else:
        yield from (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)


def _real_path(target: Any) -> str:
    """Return the file that a name leads to; empty for a descriptor, a buffer, or a name that is not valid."""
    with contextlib.suppress(OSError, TypeError, ValueError):
        if not (name := os.fsdecode(target)).startswith(_STREAMS):
            return os.path.realpath(name)
    return ""


def _named_path(target: Any, folder: int | None) -> str:
    """Like `_real_path`, but return a link itself. folder: the descriptor at which a relative name begins."""
    with contextlib.suppress(OSError, TypeError, ValueError):
        start = "" if folder is None else f"/proc/self/fd/{folder}"
        parent, name = os.path.split(os.path.join(start, os.fsdecode(target).rstrip(os.sep)))
        return os.path.join(os.path.realpath(parent), name)
    return ""


def is_called_by_node() -> bool:
    """Return whether the trainer is on this thread's stack, as when it writes a checkpoint or the final model."""
    frame = inspect.currentframe()
    while frame is not None:
        if (module := str(frame.f_globals.get("__name__"))).startswith(_OF_NODE) and module != __name__:
            return True
        frame = frame.f_back
    return False


class _Patch:
    """Takes the place of a module's function. Like a built-in function, it does not become a method in a class."""

    def __init__(self, module: ModuleType, name: str, replacement: Callable[..., Any]) -> None:
        original = getattr(module, name)
        functools.update_wrapper(self, original)
        self.__module__, self._name = module.__name__, name
        self._call = functools.partial(replacement, original)
        for functions in (os.supports_dir_fd, os.supports_follow_symlinks):  # libraries look their functions up there
            if original in functions:
                functions.add(self)

    def __call__(self, /, *given: Any, **named: Any) -> Any:
        return self._call(*given, **named)

    def __reduce__(self) -> str:
        return self._name  # copy and pickle it by its name, as a function


def unpatched(thing: Any) -> Any:
    """Return the built-in function that `thing` stands for, if pickle can still find it by its name; else `thing`."""
    if type(thing) is not _Patch:
        return thing
    own = vars(thing)["__wrapped__"]
    return own if getattr(sys.modules.get(own.__module__), own.__name__, None) is own else thing


_patched: set[ModuleType] = set()


def patch(*modules: ModuleType) -> contextlib.ExitStack:
    """Patch those of `os`, `torch.serialization` and `safetensors.torch` that are given, unless that is done.

    Closing the result undoes it. The built-in `open` is patched along with `os`.
    """
    undo, WATCHED.pid = contextlib.ExitStack(), os.getpid() if os in modules else WATCHED.pid
    for module in set(modules) - _patched:
        _patched.add(module)
        undo.callback(_patched.discard, module)
        for owner, name, replacement in _replacements(module):
            undo.callback(Patch.FILES.put(owner, name, replacement))
    return undo


def _replacements(module: ModuleType) -> list[tuple[object, str, object]]:
    if module.__name__ == "safetensors.torch":  # `save_file` and `save_model` both end in this function
        return [(module, "serialize_file", _Patch(module, "serialize_file", WATCHED.save))]
    if module is os:
        opening = _Patch(io, "open", WATCHED.open)
        methods = {"replace": "rename", "unlink": "remove", "symlink": "link"}
        names = (*methods, *methods.values(), "mkdir")
        of_os = ((os, name, _Patch(os, name, getattr(WATCHED, methods.get(name, name)))) for name in names)
        return [(builtins, "open", opening), (io, "open", opening), *of_os]  # pathlib calls `io.open`
    save = module.save

    @functools.wraps(save)
    def watched_save(*given: Any, **named: Any) -> Any:
        return WATCHED.save(save, *given, **named)

    return [(module, "save", watched_save), (sys.modules["torch"], "save", watched_save)]


def watch_files(folder: Path | None) -> None:
    """Watch a script that has not joined yet. May be called again.

    folder: the node's `SCRIPT_FOLDER`. If given, the script's first process puts back what a crash has left aside, and
        protects the files of earlier starts from here on. Other ranks do so once they have joined.
    """
    if folder is not None and WATCHED.files is None and _is_first_process(folder):
        problems = put_all_back(folder)
        WATCHED.files = KeptFiles(folder)
        WATCHED.files.problems += problems
    patch(os)


def _is_first_process(folder: Path) -> bool:
    """Lock the folder until this process ends; return False if its parent, for example, has done so."""
    try:
        folder.mkdir(exist_ok=True)
        fcntl.flock(os.open(folder / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)  # some file systems have no locks
    return True
