"""Let a replay do random things to a script's files, and check the two invariants of `adpsgd_node.resume.files`.

Run it as `python replayed_files.py FOLDER FIRST_SEED END_SEED`. Each start of the script is a forked process, which may
be killed before any system call, also within the node's code. An audit hook makes the folder `far` another file system.
Each line that anyone writes is unique, so that the check can follow it from file to file.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import mmap
import os
import random
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

from adpsgd_node.resume.files.file_watch import WATCHED, files_at_join, watch_files
from adpsgd_node.resume.files.journal import KEPT_FOLDER, MAX_VERSIONS, put_all_back

DISKS = ("near", "far")
FOLDERS = [f"{disk}/{name}" for disk in DISKS for name in ("epoch", "draft")]
FILES = [f"{folder}/{name}" for folder in (*DISKS, *FOLDERS) for name in "ab"]
KILLED = 9


class Trial:
    """One seed, in the working folder."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.kills, self.has_foreign_writer = seed % 2, seed % 4 > 1
        self.state = Path("node/script-state").absolute()
        self.log, self.table = (f"{self.random.choice(DISKS)}/{name}" for name in ("log", "table"))
        self.log_mode = self.random.choice(["w", "a", "wb", "ab"])
        self.foreign_files: set[int] = set()
        for folder in ("node", *DISKS):
            os.mkdir(folder)

    def run(self) -> None:
        self.start(self.train, kill_at=0)
        before, times = tree(), file_times()
        report("due", *lines_in(*DISKS))
        for _ in range(self.kills * self.random.randint(1, 2)):
            self.start(lambda: self.replay(goes_on=False), kill_at=self.random.randint(1, 1500))
            if self.has_foreign_writer:
                self.write_as_another_program()
            self.start(lambda: report("said", *put_all_back(self.state)), kill_at=self.random.randint(1, 250))
        self.start(lambda: self.replay(goes_on=True), kill_at=0)

        kept = self.state.with_name(KEPT_FOLDER)
        copies = [path for path in Path().absolute().rglob("*") if kept in path.parents]
        lost = reported("due") - reported("waived") - lines_in(*DISKS, *copies)
        assert not lost, f"lost {lost}"
        said = "\n".join(reported("said"))
        assert self.kills or all(str(copy) in said for copy in copies), f"not all of {copies} are named in {said}"
        before[self.log] += b"trained on\n"
        before[self.table] = before[self.table][:-2] + b"2\n"
        after = tree()
        wrong = {path for path in before | after if before.get(path) != after.get(path)}
        if not self.has_foreign_writer:
            assert not wrong, {path: (before.get(path), after.get(path)) for path in wrong}
            assert file_times() == times
            assert self.kills or not said, said
        assert self.table not in wrong
        assert Path(self.log).read_bytes().endswith(b"trained on\n")

    def start(self, script: Callable[[], None], *, kill_at: int) -> None:
        """Run a process, and kill it before its system call of this number."""
        seed, calls = self.random.random(), itertools.count(1)
        if child := os.fork():
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) in (0, KILLED), "the script has failed"
            return

        def count(_frame: object, event: str, function: Callable[..., object]) -> None:
            is_call = event == "c_call" and (function.__module__ in ("posix", "io", "_io") or "write" in str(function))
            if is_call and function.__name__ not in ("fspath", "getpid", "lstat") and next(calls) == kill_at:
                os._exit(KILLED)

        try:
            self.random.seed(seed)
            sys.addaudithook(refuse_other_disk)
            sys.setprofile(count if kill_at else None)
            script()
        except BaseException:
            sys.setprofile(None)
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def train(self) -> None:
        watch_files(self.state)
        files_at_join(self.state, leads=True)
        Path(self.log).write_text(self.line("true"))
        Path(self.table).write_text(self.line("true") + "1\n")
        report("waived", "1")
        for path in self.random.sample(FILES, 7):
            Path(path).parent.mkdir(exist_ok=True)
            Path(path).write_text(self.line("true"))
        os.symlink("a", "near/latest")

    def replay(self, *, goes_on: bool) -> None:
        watch_files(self.state)
        size = os.path.getsize(self.table)
        with open(self.table, self.random.choice(["w+b", "r+b"])) as file:
            file.truncate(size)
            table = mmap.mmap(file.fileno(), size)
        with open(self.log, self.log_mode) as log:
            encode = str.encode if "b" in self.log_mode else str
            files = files_at_join(self.state, leads=True)
            foreign_at = self.random.sample(range(10), MAX_VERSIONS - 1) if self.has_foreign_writer else []
            for number in range(self.random.randint(1, 10)):
                files.set_stage(repeats=True, skips=True)
                with contextlib.suppress(OSError):  # a name is missing, or is taken
                    self.change_a_file()
                table[number] = ord("#")
                log.write(encode(self.line("false")))
                if number % 3 == 1:
                    log.flush()
                if number in foreign_at:
                    self.write_as_another_program()
            files.release()
            report("said", *files.problems)
            if goes_on:
                log.write(encode("trained on\n"))
                table[-2] = ord("2")

    def change_a_file(self) -> None:
        path, other = self.random.sample(FILES, 2)
        folder, other_folder = self.random.sample(FOLDERS, 2)
        line = self.line("false")

        def write(mode: str, target: str | int = path) -> None:
            with open(target, mode) as file:
                file.write(line.encode() if "b" in mode else line)

        def save_by_draft() -> None:
            descriptor, draft = tempfile.mkstemp(dir="node")
            write("w", self.random.choice([descriptor, draft]))
            shutil.move(draft, path)

        def consume(name: str) -> str:
            """The script itself may remove another program's new file, as it may under plain Python."""
            files = (file for file in (Path(name), *Path(name).rglob("*")) if file.is_file())
            report("waived", *lines_in(*(file for file in files if file.stat().st_ino in self.foreign_files)))
            return name

        self.random.choice(
            [
                *(lambda mode=mode: write(mode) for mode in ("w", "wb", "a", "ab", "r+", "x")),
                save_by_draft,
                lambda: os.truncate(path, 3),
                lambda: os.remove(consume(path)),
                lambda: os.replace(path, other),
                lambda: shutil.move(consume(path), other),
                lambda: shutil.copy2(path, other),
                lambda: os.link(path, other),
                lambda: (os.unlink("near/latest"), os.symlink(f"../{path}", "near/latest")),
                lambda: write("w", "near/latest"),
                lambda: (os.mkdir(folder), write("w", f"{folder}/a")),
                lambda: shutil.rmtree(consume(folder)),
                lambda: shutil.move(consume(folder), other_folder),
                lambda: os.rename(folder, consume(other_folder)),
            ]
        )()

    def write_as_another_program(self) -> None:
        path, line = self.random.choice([*FILES, *FILES[:4], self.log, self.log]), self.line("foreign")
        how = self.random.choice(["append", "overwrite", *["replace"] * (path != self.log)])
        time.sleep(0.011)  # the clock of some file systems ticks only so often
        with unseen(), contextlib.suppress(FileNotFoundError):
            report("waived", *(() if how == "append" else lines_in(path)))
            if how == "replace":
                Path(path).unlink(missing_ok=True)
            with open(path, "a" if how == "append" else "w") as file:
                file.write("\n" + line)
            if WATCHED.files and os.path.abspath(path) not in WATCHED.files.earlier:
                self.foreign_files.add(os.stat(path).st_ino)
            report("due", line.strip())

    def line(self, kind: str) -> str:
        return f"{kind}-{self.random.getrandbits(self.random.choice([48, 96])):x}\n"


@contextlib.contextmanager
def unseen() -> Iterator[None]:
    """Hide calls from the node, and from the count that leads to the kill."""
    pid, profile = WATCHED.pid, sys.getprofile()
    sys.setprofile(None)
    WATCHED.pid = 0
    yield
    WATCHED.pid = pid
    sys.setprofile(profile)


def refuse_other_disk(event: str, given: tuple[str, ...]) -> None:
    if event in ("os.rename", "os.link") and sum("far" in Path(path).parts for path in given[:2]) == 1:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))


def report(kind: str, *lines: str) -> None:
    with unseen(), open(kind, "a") as file:
        file.writelines(f"{line}\n" for line in lines)


def reported(kind: str) -> set[str]:
    return set(Path(kind).read_text().splitlines())


def lines_in(*places: str | Path) -> set[str]:
    paths = (path for place in map(Path, places) for path in (place, *place.rglob("*")))
    return {line for path in paths if path.is_file() for line in path.read_text().split()}


def tree() -> dict[str, bytes]:
    return {
        str(path): bytes(path.readlink()) if path.is_symlink() else b"folder" if path.is_dir() else path.read_bytes()
        for disk in DISKS
        for path in Path(disk).rglob("*")
    }


def file_times() -> dict[str, int]:
    """Return the times by which a script may rotate its checkpoints."""
    return {path: os.stat(path).st_mtime_ns for path in (*FILES, *FOLDERS) if os.path.exists(path)}


def failed_seeds(top: Path, seeds: range) -> Iterator[int]:
    for seed in seeds:
        (folder := top / str(seed)).mkdir(parents=True)
        with contextlib.chdir(folder):
            try:
                Trial(seed).run()
            except AssertionError as error:
                print(f"seed {seed}: {traceback.extract_tb(error.__traceback__)[-1].line}: {error}", flush=True)
                yield seed
                continue
        shutil.rmtree(folder)


if __name__ == "__main__":
    sys.exit(bool(list(failed_seeds(Path(sys.argv[1]), range(int(sys.argv[2]), int(sys.argv[3]))))))
