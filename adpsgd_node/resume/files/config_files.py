"""Find the configuration files of a script: the small text files that it reads before it joins, but does not write."""

from __future__ import annotations

import contextlib
import glob
import math
import os
import re
import sys
import time
from collections.abc import Collection, Iterator

from adpsgd_node.resume.files.file_watch import WATCHED, patch
from adpsgd_node.system.source_files import is_installed

MAX_CONFIG_FILES = 64
MAX_CONFIG_BYTES = 256 << 10
MAX_READS, MAX_READS_OF_A_KIND = 1024, 32
"""Most files that are remembered, and most with one folder and suffix: a data set may have millions of small files."""

_SUFFIXES = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin", ".py")
"""Outside the project, only these count. Libraries read many other files there, such as tokens and host names."""
_CONFIG_MAP_FOLDER = re.compile(r"/\.\.\d{4}(_\d\d){5}\.\d+/")
"""Kubernetes keeps the files of a ConfigMap in such a hidden folder, and links to them from the folder above."""
_OF_THE_MACHINE = ("/proc/", "/sys/", "/dev/", "/etc/", "/run/", "/usr/share/", "/usr/lib/")


class ConfigFiles:
    """The files that one script has opened."""

    def __init__(self) -> None:
        self.folder = ""
        """The working folder at the script's start, with a final slash. Hydra, for one, changes it later."""
        self._started_at = math.inf
        self._read: dict[str, None] = {}
        self._kinds: dict[tuple[str, str], int] = {}
        self._written: set[str] = set()

    def watch(self) -> None:
        """Begin to note the files that this process opens. May be called again."""
        if not self.folder:
            self.folder = os.path.join(os.getcwd(), "")
            self._started_at = time.time()
            WATCHED.listeners.append(self.note)
            patch(os)

    def note(self, path: str, writes: bool) -> None:
        """Note that the script opens the file at this absolute path."""
        if writes:
            self._read.pop(path, None)
            if len(self._written) < MAX_READS:
                self._written.add(path)
        elif path not in self._read and len(self._read) < MAX_READS and not is_installed(path):
            kind = os.path.dirname(path), os.path.splitext(path)[1]
            self._kinds[kind] = self._kinds.get(kind, 0) + 1
            if self._kinds[kind] <= MAX_READS_OF_A_KIND:
                self._read[path] = None

    def may_have_read_model(self) -> bool:
        """Return whether the script has read a file that may be a checkpoint; True if its reads were not watched."""
        folders = {os.path.dirname(path) for path in self._read}
        # safetensors reads in native code, so only the file with the script's position is seen.
        is_beside = any(glob.glob("*.safetensors", root_dir=folder) for folder in folders)
        return not self.folder or is_beside or any(map(_is_pickle_or_archive, list(self._read)))

    def found(self, script: str, modules: Collection[str]) -> dict[str, str]:
        """Return the files' paths, by names that are the same wherever the project lies on a machine.

        script, modules: the paths of the script's code, which tracebacks and `inspect` read, too.
        """
        if not self._read:
            return {}
        folders = [self.folder, os.path.join(os.path.dirname(os.path.realpath(script)), "") if script else "/"]
        left_out, given = self._written.union(map(os.path.realpath, modules)), dict(self._arguments())
        found: dict[str, str] = {}
        # Data must not take the place of settings.
        for real in sorted(self._read, key=lambda path: (path not in given, not path.endswith(_SUFFIXES))):
            # As it was typed, because a link may lead elsewhere at the next start.
            path = given.get(real) or _CONFIG_MAP_FOLDER.sub("/", real)
            project = next((folder for folder in folders if folder != "/" and path.startswith(folder)), "")
            name = os.path.relpath(path, project or self.folder).replace("../", "")
            is_setting = project or (path.endswith(_SUFFIXES) and not path.startswith(_OF_THE_MACHINE))
            counts = real in given or (is_setting and "/." not in f"/{name}")  # hidden folders hold caches
            if counts and real not in left_out and len(found) < MAX_CONFIG_FILES and self._may_be_config(real):
                found.setdefault(name, path)
        return found

    def _may_be_config(self, path: str) -> bool:
        """Return whether a file is small, is text, and has not changed while the script was running.

        The time of its last change also shows the writes of native code and of child processes, which `note` misses.
        """
        with contextlib.suppress(OSError):
            is_output = self._started_at < os.path.getmtime(path) <= time.time()
            if os.path.isfile(path) and os.path.getsize(path) <= MAX_CONFIG_BYTES and not is_output:
                with open(path, "rb") as file:
                    return b"\0" not in file.read(MAX_CONFIG_BYTES)
        return False

    def _arguments(self) -> Iterator[tuple[str, str]]:
        """Yield the real and the absolute path that each argument of the script may stand for."""
        for word in sys.argv[1:]:
            with contextlib.suppress(OSError, ValueError):
                path = os.path.abspath(os.path.join(self.folder, str(word).rpartition("=")[2]))
                yield os.path.realpath(path), path


def _is_pickle_or_archive(path: str) -> bool:
    if os.path.isfile(path):  # not a pipe
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return file.read(2).startswith((b"PK", b"\x80"))
    return False


CONFIG_FILES = ConfigFiles()
"""Those of this process."""
