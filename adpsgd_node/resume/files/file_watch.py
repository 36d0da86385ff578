"""Replace the functions by which a script reads, writes, renames and removes files, and report each call.

`pathlib`, `shutil`, numpy and most other libraries end in these functions. `torch.save` and safetensors write in native
code, so they are replaced as well. An audit hook would see `os.open` too, but Python calls it for each `id()`.
"""

from __future__ import annotations

import atexit
import builtins
import collections
import contextlib
import fcntl
import functools
import inspect
import io
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Protocol

from adpsgd_node.config import launched_rank, script_folder, writer_names
from adpsgd_node.resume.files.aside_file import Change
from adpsgd_node.resume.files.file_claims import FileClaims
from adpsgd_node.resume.files.journal import put_all_back
from adpsgd_node.resume.files.kept_files import KeptFiles
from adpsgd_node.resume.files.open_files import OpenFile
from adpsgd_node.resume.files.shared_files import SharedFiles
from adpsgd_node.resume.training_folders import FIRST, later_numbers, script_folder_of, script_folders
from adpsgd_node.system.patches import Patch
from adpsgd_node.system.source_files import is_installed

MAX_PROBLEMS = 100
"""Most warnings that wait to be shown."""
LOOK_EVERY_S = 0.5
"""How often a script that writes files looks for other scripts in its folder."""
RECENT_FILES = 16

_OF_NODE = ("adpsgd_node.trainer.", "adpsgd_node.resume.", "adpsgd_node.auto.children")

_OWN_OPENS = {"IPython.core.interactiveshell": "io_open", "tarfile": "bltn_open", "bz2": "_builtin_open"}
"""Modules that have taken `open` at their import, and their names for it. IPython's is that of a notebook's cells."""
_LOCK_FILE = "script.lock"
_STREAMS = ("/dev/std", "/dev/fd/", "/proc/", "/sys/")
"""These paths are no files of the script, even if they lead to the file that its output goes to."""


class Saves(Protocol):
    """What `--auto` hears of the calls that may have saved a model; see `auto/saves/saved_models.py`."""

    def saved(self, content: object, target: object) -> None: ...

    def opened(self, target: object) -> None: ...

    def renamed(self, source: object, target: object) -> None: ...


class FileWatch:
    """Has the replacements. Each gets the original function, and then its arguments."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[str, bool], None]] = []
        """Each gets the real path of a file, and whether the script writes it. Reads end when the script has joined."""
        self.files: KeptFiles | None = None
        self.before_save: list[Callable[[object], None]] = []
        """Each is called before the script writes a file that may be a checkpoint, with its content or None."""
        self.saves: Saves | None = None
        self.shared: SharedFiles | None = None
        self.pid = 0
        """The process whose calls are reported. Forked workers inherit the replacements."""
        self._looks_at = 0.0
        self._opened = collections.deque[object](maxlen=RECENT_FILES)
        self._reporting: set[int] = set()
        """The threads that are reporting a call, and whose further calls are therefore ours."""

    def save(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Replace `torch.save(obj, f)` and safetensors' `serialize_file(tensors, filename)`."""
        target = args[1] if len(args) > 1 else kwargs.get("f", kwargs.get("filename"))
        content = args[0] if args else kwargs
        self._report(lambda: self._announce_save(content))
        with contextlib.ExitStack() as call, contextlib.ExitStack() as saving:
            draft = self._share(lambda shared: saving.enter_context(shared.saving(_real_path(target))))
            # A draft only replaces the name, so the earlier file can stay in place for the other scripts to read.
            self._report(lambda: self._change(call, _real_path(target), Change.UNLINK if draft else Change.OVERWRITE))
            if draft:
                name = "f" if "f" in kwargs else "filename"
                args, kwargs = ((content, draft, *args[2:]), kwargs) if args[1:] else (args, kwargs | {name: draft})
            result = save(*args, **kwargs)
        if self.files is not None:
            self._report(self.files.saved)
        if self.saves is not None:
            with self._never_failing():
                self.saves.saved(content, target)
        return result

    def open(self, open_: Callable[..., Any], /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        """Replace the built-in `open`."""
        files = self.files
        if self.shared is not None and isinstance(mode, str) and (copy := self._copy_to_open(self.shared, file, mode)):
            opened = open_(copy, mode, *args, **kwargs)
            if "r" not in mode:
                self.shared.opened_copy(_real_path(file), opened)
            return opened
        if not isinstance(mode, str) or set(mode).isdisjoint("wax+"):
            if files is not None and files.has_joined:
                if files.protects:
                    self._report(files.before_access)
                if files.withdrawn.files and _is_missing(file):
                    self._report(lambda: files.before_read(_real_path(file)))
            elif self.listeners:
                self._report(lambda: self._notify(_real_path(file), writes=False))
            try:
                return open_(file, mode, *args, **kwargs)
            except FileNotFoundError:
                if files is None or not self._report(lambda: files.fetch_missing(_real_path(file))):
                    raise
            return open_(file, mode, *args, **kwargs)
        if "b" in mode and "a" not in mode:
            self._report(lambda: self._announce_save(None))
        change = Change.APPEND if "a" in mode else Change.MODIFY if "r" in mode else Change.OVERWRITE
        is_refused = "x" in mode and self._is_taken(_real_path(file))
        with contextlib.ExitStack() as call:
            path = None if is_refused else self._report(lambda: self._change(call, _real_path(file), change))
            opened = open_(file, mode, *args, **kwargs)
        with self._never_failing():
            if path and files is not None:
                files.opened(opened, OpenFile.of(path, opened, mode, by_library=_is_called_by_library()))
            elif path is not None and files is not None and files.protects and not os.fstat(opened.fileno()).st_size:
                files.opened_draft(os.path.realpath(f"/proc/self/fd/{opened.fileno()}"))
            if self.saves is not None and "w" in mode and "b" in mode:
                self.saves.opened(opened)
        return opened

    def rename(self, rename: Callable[..., None], /, src: Any, dst: Any, **folders: int | None) -> None:
        """Replace `os.replace` and `os.rename`."""
        source, target = _named_path(src, folders.get("src_dir_fd")), _named_path(dst, folders.get("dst_dir_fd"))
        if self._share(lambda shared: shared.rename(source, target)):
            return
        if self._is_ours():
            rename(src, dst, **folders)
            return
        files = self.files
        if files is not None and source in files.withdrawn.files and not os.path.lexists(source):
            self._report(lambda: files.withdrawn.bring_back(source))  # as when the script rotates its checkpoints
        is_onto_folder = source != target and _is_folder(source) and _is_folder(target)
        is_again = files and is_onto_folder and files.is_protected_folder(target)
        if files and is_again and all(path in files.protected or _is_folder(path) for path in _paths_at(target)):
            shutil.rmtree(target)  # the folder is in the way only because of the restart
        with contextlib.ExitStack() as call:
            self._report(lambda: self._move(call, source, target))
            if self.saves is not None:
                self.saves.renamed(src, dst)  # first, as `shutil.move` copies the file if this call fails
            with self._unless_rival_was_first(source):
                rename(src, dst, **folders)
        if files is not None:
            files.open_files.renamed(source, target)
            self._report(files.saved)

    def remove(self, remove: Callable[..., None], /, path: Any, *, dir_fd: int | None = None) -> None:
        """Replace `os.remove` and `os.unlink`."""
        # `shutil.rmtree` gives a descriptor, and needs the folder empty.
        change = SharedFiles.remove if dir_fd is None else SharedFiles.forget
        if self._share(lambda shared: change(shared, _named_path(path, dir_fd))):
            return
        with contextlib.ExitStack() as call:
            found = self._report(lambda: self._change(call, _named_path(path, dir_fd), Change.UNLINK, writes=False))
            if not (found and self.files and self.files.is_gone_by_restart(found)):
                with self._unless_rival_was_first(found):
                    remove(path, dir_fd=dir_fd)

    def link(self, link: Callable[..., None], /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        """Replace `os.symlink` and `os.link`, by which a script may mark its best checkpoint."""
        path = _named_path(dst, kwargs.get("dir_fd", kwargs.get("dst_dir_fd")))
        with contextlib.ExitStack() as call:
            if not self._is_taken(path):
                self._report(lambda: self._change(call, path, Change.OVERWRITE))
            link(src, dst, *args, **kwargs)

    def truncate(self, truncate: Callable[..., None], /, path: Any, length: int) -> None:
        """Replace `os.truncate`."""
        with contextlib.ExitStack() as call:
            self._report(lambda: self._change(call, _real_path(path), Change.MODIFY))
            truncate(path, length)

    def utime(self, utime: Callable[..., None], /, path: Any, *args: Any, **kwargs: Any) -> None:
        """Replace `os.utime`, as a copy that `shutil` gives another time would no longer match its seal."""
        with contextlib.ExitStack() as call:
            if (files := self.files) is not None and files.protects and not self._is_ours():
                found = _named_path(path, kwargs.get("dir_fd"))
                if (
                    found := _real_path(found) if kwargs.get("follow_symlinks", True) else found
                ) in files.journal.paths:
                    call.enter_context(files.journal.changing(found, Change.APPEND))
            utime(path, *args, **kwargs)

    def mkdir(self, mkdir: Callable[..., None], /, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        """Replace `os.mkdir`. A script can create the folder of an epoch a second time."""
        files, found = self.files, _named_path(path, dir_fd)
        with contextlib.ExitStack() as call:
            if not os.path.lexists(found):
                self._report(lambda: self._change_folder(call, found))
            elif files and files.is_protected_folder(found) and not self._is_ours():
                return
            mkdir(path, mode, dir_fd=dir_fd)

    def rmdir(self, rmdir: Callable[..., None], /, path: Any, *, dir_fd: int | None = None) -> None:
        """Replace `os.rmdir`."""
        with contextlib.ExitStack() as call:
            if _is_folder(found := _named_path(path, dir_fd)):
                self._report(lambda: self._change_folder(call, found))
            if not (self.files and self.files.is_gone_by_restart(found)):
                rmdir(path, dir_fd=dir_fd)

    def rmtree(self, rmtree: Callable[..., None], /, path: Any, *args: Any, **kwargs: Any) -> None:
        """Replace `shutil.rmtree`, which fails for a missing folder before it calls any of the other functions."""
        if not (self.files and self.files.is_gone_by_restart(_named_path(path, kwargs.get("dir_fd")))):
            rmtree(path, *args, **kwargs)

    def stat(self, stat: Callable[..., os.stat_result], /, path: Any, **kwargs: Any) -> os.stat_result:
        """Replace `os.stat`, in which `os.path.exists` and the like end, once other scripts are in the folder."""
        copy = kwargs.get("dir_fd") is None and self._share(lambda shared: shared.to_read(_real_path(path)))
        return stat(copy or path, **kwargs)

    def lock(self, lock: Callable[..., Any], file: Any, /, *args: Any) -> Any:
        """Replace `fcntl.flock` and `fcntl.lockf` likewise, as scripts may take turns to prepare their data."""
        self._share(lambda shared: shared.before_lock(file if isinstance(file, int) else file.fileno()))
        return lock(file, *args)

    def look_for_company(self) -> None:
        """Patch the further functions once another node's script is in the folder."""
        self._looks_at = time.monotonic() + LOOK_EVERY_S
        if self.shared is not None and not self.shared.has_company and self.shared.look_for_company():
            Patch.SHARED_FILES.put(os, "stat", _Patch(os, "stat", self.stat))
            for name in ("flock", "lockf"):
                Patch.SHARED_FILES.put(fcntl, name, _Patch(fcntl, name, self.lock))

    def training_began(self) -> None:
        if self.shared is not None:
            with self._never_failing():
                self.look_for_company()
                self.shared.training_began()

    def script_succeeded(self) -> None:
        """Keep the results of a script that has not joined, as its own checkpoint has left it nothing to train."""
        if self.files is not None and not self.files.has_joined:
            self._report(self.files.keep_both)

    @contextlib.contextmanager
    def _unless_rival_was_first(self, path: str | None) -> Iterator[None]:
        """Let the removal or renaming of a model succeed if a script in the same folder has just done the same."""
        try:
            yield
        except FileNotFoundError:
            is_taken = path and self.files and self.files.is_taken_by_rival(path)
            if not is_taken or os.path.lexists(path or ""):  # a renaming may also lack its target's folder
                raise
        else:
            if path and self.files:
                self.files.own.discard(path)

    def _copy_to_open(self, shared: SharedFiles, file: Any, mode: str) -> str | None:
        """Return the script's own copy of a file that another node's script writes; see `shared_files`."""
        copy: str | None = None
        if "w" in mode or "a" in mode:
            # A script without company claims its logs, too, as another may come.
            may_be_log = "a" in mode or "b" not in mode
            claims = may_be_log and not shared.has_company and self._is_new_name(file, mode)
            copy = self._share(lambda _: shared.to_write(_real_path(file), mode), even_alone=claims)
            if copy and not shared.has_company:
                self.look_for_company()
        elif shared.has_company and "x" not in mode and isinstance(file, str | os.PathLike):
            # A data set may open many binary files, and each question to the locks is a call to the file server.
            may_have_copy = "b" not in mode or os.path.basename(file) in shared.base_names
            copy = self._share(lambda _: shared.to_read(_real_path(file))) if may_have_copy else None
        return copy

    def _is_new_name(self, file: Any, mode: str) -> bool:
        """Return False if the script has just opened a file in this way, as it may in each step."""
        with contextlib.suppress(OSError, TypeError):  # the working folder is gone, or this is no name
            if (key := (os.getcwd(), os.fspath(file), mode)) in self._opened:
                return False
            self._opened.append(key)
        return True

    def _share(self, decide: Callable[[SharedFiles], Any], *, even_alone: bool = False) -> Any:
        """Return the result of `decide` for a call of the script that shares its folder, even inside one of ours."""
        if (shared := self.shared) is None or threading.get_ident() in self._reporting:
            return None
        if not shared.has_company and time.monotonic() >= self._looks_at:
            with self._never_failing():
                self.look_for_company()
        if (even_alone or shared.has_company) and not is_called_by_node(directly=True):
            with self._never_failing():
                return decide(shared)
        return None

    def _is_ours(self) -> bool:
        return os.getpid() != self.pid or threading.get_ident() in self._reporting or is_called_by_node()

    def _report(self, report: Callable[[], Any]) -> Any:
        """Return the result of `report` if the present call is the script's own, and else None."""
        if self._is_ours():
            return None
        self._reporting.add(thread := threading.get_ident())
        try:
            with self._never_failing():
                return report()
            return None
        finally:
            self._reporting.discard(thread)

    @contextlib.contextmanager
    def _never_failing(self) -> Iterator[None]:
        """Turn an error of the node into a warning, so that the script can write its file, as after a GPU's failure."""
        try:
            yield
        except Exception as error:
            if self.files is not None and len(self.files.problems) < MAX_PROBLEMS:
                self.files.problems.append(
                    f"cannot keep track of one of the script's files ({type(error).__name__}: {error}). A restart may "
                    "overwrite that file, or not know it as a checkpoint of this run"
                )

    def _announce_save(self, content: object) -> None:
        if self.before_save and not _has_fake_tensors():
            for listener in list(self.before_save):
                listener(content)

    def _notify(self, path: str, *, writes: bool) -> None:
        for listener in self.listeners if path else ():
            listener(path, writes)

    def _is_taken(self, path: str) -> bool:
        """Return whether a call that needs a free name is to fail: the script may search for one, or take a lock."""
        return os.path.lexists(path) and not (self.files and self.files.has_joined and path in self.files.protected)

    def _change(
        self, call: contextlib.ExitStack, path: str, change: Change, *, writes: bool = True, source: str = ""
    ) -> str:
        """Report a change that lasts until `call` is closed. Return the path; nothing for a folder, device or pipe."""
        if not path or not (os.path.isfile(path) or os.path.islink(path) or not os.path.exists(path)):
            return ""
        if writes:
            self._notify(path, writes=True)
        if self.files is not None:
            if change is Change.MODIFY:
                self.files.before_read(path)
            call.enter_context(self.files.changing(path, change, writes=writes, source=source))
        return path

    def _change_folder(self, call: contextlib.ExitStack, path: str) -> None:
        if self.files is not None and path and (_is_folder(path) or not os.path.lexists(path)):
            call.enter_context(self.files.changing_folder(path))

    def _move(self, call: contextlib.ExitStack, source: str, target: str) -> None:
        """Report the renaming of a file, or of a folder with all that it holds."""
        if (files := self.files) is not None:
            files.before_read(source)
        if not target or source == target or not os.path.lexists(source):
            return
        for old in _paths_at(source):
            new = target + old.removeprefix(source)
            if _is_folder(old):
                self._change_folder(call, old)
                self._change_folder(call, new)
            else:
                self._change(call, old, Change.MODIFY, writes=False)
                self._change(call, new, Change.UNLINK, source=old)


WATCHED = FileWatch()
"""The watch of this process."""


def _paths_at(path: str) -> Iterator[str]:
    """Yield a path, and all files and folders below it."""
    yield path
    for folder, folders, names in os.walk(path) if _is_folder(path) else ():
        yield from (os.path.join(folder, name) for name in (*folders, *names))


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _is_missing(target: Any) -> bool:
    return isinstance(target, str | bytes | os.PathLike) and not os.path.exists(target)


def _has_fake_tensors() -> bool:
    """Return whether no tensor can be read, as while torch.compile writes its cache."""
    guards = sys.modules.get("torch._guards")
    return hasattr(guards, "active_fake_mode") and guards.active_fake_mode() is not None  # type: ignore[union-attr]


def _is_called_by_library() -> bool:
    """Return whether Python's own library or an installed package has called `open`, other than through `pathlib`."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith((__name__, "pathlib")):
        frame = frame.f_back
    return frame is None or is_installed(frame.f_code.co_filename)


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


def is_called_by_node(*, directly: bool = False) -> bool:
    """Return whether the trainer is on this thread's stack, as when it writes a checkpoint or the final model.

    directly: only if none of the script's own code lies between, such as its model's `forward`.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if (module := str(frame.f_globals.get("__name__"))).startswith(_OF_NODE) and module != __name__:
            return True
        if directly and not (is_installed(path := frame.f_code.co_filename) or path.startswith("<")):
            return False
        frame = frame.f_back
    return False


class _Patch:
    """Takes the place of a module's function. Like a built-in function, it does not become a method in a class."""

    def __init__(self, module: ModuleType, name: str, replacement: Callable[..., Any]) -> None:
        original = getattr(module, name)
        functools.update_wrapper(self, original)
        self.__module__, self._name = module.__name__, name
        self._call = functools.partial(replacement, original)
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):  # libraries look there
            if original in functions:
                functions.add(self)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._call(*args, **kwargs)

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
        names = (*methods, *methods.values(), "mkdir", "rmdir", "truncate", "utime")
        of_os = ((os, name, _Patch(os, name, getattr(WATCHED, methods.get(name, name)))) for name in names)
        holders = [(sys.modules.get(holder), name) for holder, name in _OWN_OPENS.items()]
        return [
            (builtins, "open", opening),
            (io, "open", opening),  # pathlib calls this one
            *((holder, name, opening) for holder, name in holders if getattr(holder, name, None) is io.open),
            *of_os,
            (shutil, "rmtree", _Patch(shutil, "rmtree", WATCHED.rmtree)),
        ]
    save = module.save

    @functools.wraps(save)
    def watched_save(*args: Any, **kwargs: Any) -> Any:
        return WATCHED.save(save, *args, **kwargs)

    return [(module, "save", watched_save), (sys.modules["torch"], "save", watched_save)]


def watch_files(folder: Path | None) -> None:
    """Watch a script that has not joined yet. May be called again.

    folder: the node's `SCRIPT_FOLDER`. If given, the script's first process puts back what a crash has left aside, and
        protects the files of earlier starts from here on. Other ranks do so once they have joined.
    """
    if folder is not None and WATCHED.files is None and _is_first_process(folder, holds=True):
        WATCHED.files = _recovered_files(folder)
    patch(os)


def share_files(script: str) -> None:
    """Set up `SharedFiles` for a script under `--auto`. Call it after `watch_files`."""
    (run, node), rank = writer_names(), launched_rank()[0]
    if not run or (folder := script_folder(any_rank=True)) is None:
        return

    def adopt(path: str) -> None:
        if WATCHED.files is not None:
            WATCHED.files.adopt(path)

    with contextlib.suppress(OSError):  # the file system has no locks
        shared = SharedFiles(FileClaims(f"{run}/{rank}", node, os.getcwd(), script), folder, rank, adopt)
        shared.has_past = WATCHED.files is not None and WATCHED.files.protects
        if rank or WATCHED.files is not None:  # Lightning's further processes use the copies of the first
            shared.clear()
        WATCHED.shared = shared
        WATCHED.look_for_company()


def watch_until_join() -> None:
    """Call `watch_files` for a script that runs without `--auto`, where no code of the node sees how it ends."""
    watch_files(script_folder())
    # Python sets this name for an exception that nothing has caught. The daemon then puts the files back.
    atexit.register(lambda: None if hasattr(sys, "last_value") else WATCHED.script_succeeded())


def files_at_join(folder: Path, *, leads: bool) -> KeptFiles:
    """Return the files of a script that joins, and watch these from here on. leads: whether this is rank 0."""
    files = WATCHED.files
    if files is not None and files.folder != folder and folder in _trainings_folders():
        files = files_of_next_training(folder)
    elif files is None or files.has_joined or files.folder != folder:
        recovers = leads and files is None and _is_first_process(folder, holds=False)
        earlier, files = files, _recovered_files(folder) if recovers else _new_files(folder)
        if earlier is not None:
            earlier.open_files.stop_reporting()
        WATCHED.files = files
    assert files is not None, "it has been created"
    files.joined(leads=leads)
    return files


def files_of_next_training(folder: Path) -> KeptFiles | None:
    """Protect the files of the training that has this `SCRIPT_FOLDER`, in place of those of the previous one."""
    if (earlier := WATCHED.files) is not None and earlier.folder != folder:
        earlier.release(keep=earlier.created)
        WATCHED.files = _new_files(folder, earlier)
    return WATCHED.files


def _trainings_folders() -> list[Path]:
    """Return the `SCRIPT_FOLDER` of each of the script's trainings, in their order."""
    first = script_folder(any_rank=True)
    return (
        [] if first is None else [script_folder_of(first, number) for number in (FIRST, *later_numbers(first.parent))]
    )


def _new_files(folder: Path, previous: KeptFiles | None = None) -> KeptFiles:
    folders = _trainings_folders()
    return KeptFiles(folder, folders if folder in folders else (), previous)


def _recovered_files(folder: Path) -> KeptFiles:
    problems = [problem for one in script_folders(folder) for problem in put_all_back(one)]
    files = _new_files(folder)
    files.problems += problems
    return files


def _is_first_process(folder: Path, *, holds: bool) -> bool:
    """Lock the folder; return False if this process's parent, for example, has done so. holds: until it ends."""
    with contextlib.ExitStack() as stack:
        try:
            folder.mkdir(exist_ok=True)
            descriptor = os.open(folder / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
            if not holds:
                stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return not isinstance(error, BlockingIOError)  # some file systems have no locks
    return True
