"""A lease keeps a second process out of a folder without locks, whatever process stands still or dies, and when."""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from adpsgd_node.checkpoint import lock as lock_module
from adpsgd_node.checkpoint.lock import CONFIRM_S, EXPIRES_S, Lease, acquire, is_held, is_locked, lock_file
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.errors import ConfigError
from support.checkpoints import RUN, Crash, manifest_of, model_buffer_of, write


class Clock:
    """Time that passes only while somebody waits, and what happens meanwhile."""

    def __init__(self) -> None:
        self.waited_s = 0.0
        self.meanwhile: Callable[[], object] = lambda: None

    def sleep(self, seconds: float) -> None:
        self.waited_s += seconds
        self.meanwhile()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(lock_module.time, "sleep", clock.sleep)
    return clock


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / ".lock"


def failing(code: int) -> Mock:
    return Mock(side_effect=OSError(code, os.strerror(code)))


def on_another_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have what follows run on another machine than what came before."""
    monkeypatch.setattr(lock_module, "_machine", lambda: ("another", "pid:[1]"))


def leases(path: Path) -> list[str]:
    return sorted(each.name for each in path.parent.iterdir())


def taken(path: Path) -> Lease:
    found = acquire(path)
    assert found is not None
    return found


def test_a_second_process_is_kept_out_until_the_first_gives_the_lease_back(path: Path, clock: Clock) -> None:
    first = taken(path)
    assert is_held(path)
    assert acquire(path) is None
    first.close()
    assert not first.holds()
    assert not is_held(path)
    second = taken(path)
    assert second.holds()
    second.close()
    assert clock.waited_s == 0
    assert leases(path) == [".lock-000002"]


def test_a_process_of_this_machine_that_was_killed_is_known_to_be_gone_at_once(path: Path, clock: Clock) -> None:
    code = "import os, sys; from adpsgd_node.checkpoint.lock import acquire; from pathlib import Path\n"
    code += "assert acquire(Path(sys.argv[1])); print('holds', flush=True); sys.stdin.read()"
    with subprocess.Popen(
        [sys.executable, "-c", code, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"holds\n"
        assert acquire(path) is None
        assert is_held(path)
        holder.kill()
        holder.wait()
        assert not is_held(path)
        taken(path).close()
    assert clock.waited_s == 0


@pytest.mark.parametrize(
    ("age_s", "wait_s"), [(0.0, EXPIRES_S), (20.0, EXPIRES_S - 20.0), (3600.0, CONFIRM_S), (-3600.0, EXPIRES_S)]
)
def test_a_node_of_another_machine_is_gone_once_it_has_not_renewed_its_lease_for_a_time(
    path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch, age_s: float, wait_s: float
) -> None:
    """However old its lease seems: clocks of machines need not agree."""
    first = taken(path)
    changed = (path.parent / ".lock-000001").stat().st_mtime - age_s
    os.utime(path.parent / ".lock-000001", (changed, changed))
    on_another_machine(monkeypatch)
    assert is_held(path) == (age_s < EXPIRES_S)
    second = taken(path)
    assert clock.waited_s == pytest.approx(wait_s, abs=1.0)
    assert second.holds()
    assert not first.holds(), "it has lost the lease when it comes back"
    first.close()
    assert second.holds(), "what it does then changes nothing"
    second.close()


@pytest.mark.parametrize("age_s", [0.0, 3600.0])
def test_a_node_of_another_machine_that_renews_its_lease_keeps_it(
    path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch, age_s: float
) -> None:
    first, file = taken(path), path.parent / ".lock-000001"
    changed = file.stat().st_mtime - age_s
    os.utime(file, (changed, changed))
    on_another_machine(monkeypatch)
    clock.meanwhile = lambda: clock.waited_s > lock_module.RENEW_S and os.utime(file)
    assert acquire(path) is None
    assert clock.waited_s <= CONFIRM_S
    assert first.holds()
    first.close()


def test_a_holder_renews_its_lease(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    renewed = threading.Event()
    monkeypatch.setattr(lock_module, "RENEW_S", 0.01)
    monkeypatch.setattr(lock_module.os, "utime", lambda _: renewed.set())
    held = taken(path)
    assert renewed.wait(20.0)
    held.close()


@pytest.mark.parametrize("before", ["nobody", "one that gave it back", "one that is gone"])
def test_of_processes_that_start_in_the_same_moment_one_gets_the_lease(
    path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    if before != "nobody":
        earlier = taken(path)
        if before == "one that gave it back":
            earlier.close()
        else:
            monkeypatch.setattr(lock_module, "_started", lambda _: "later")
    together, found = threading.Barrier(8), []

    def start() -> None:
        together.wait()
        found.append(acquire(path))

    threads = [threading.Thread(target=start) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    (winner,) = (each for each in found if each is not None)
    assert winner.holds()
    winner.close()


def test_a_process_that_stood_still_while_others_came_and_went_takes_no_old_number(
    path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken(path).close()
    seen_before = lock_module._numbers(path)
    taken(path).close()
    holder = taken(path)  # 3; neither 1 nor 2 is there any more
    numbers, looks = lock_module._numbers, [seen_before]
    monkeypatch.setattr(lock_module, "_numbers", lambda path: looks.pop() if looks else numbers(path))
    assert acquire(path) is None
    assert holder.holds()
    assert leases(path) == [".lock-000003"]
    holder.close()


def test_a_crash_between_any_two_calls_leaves_a_lease_that_the_next_one_can_take(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash_at(number: int, path: Path) -> bool:
        """Take the lease, and die before the call of this number; tells whether there was one."""
        calls = 0

        def watched(work: Callable[..., object]) -> Callable[..., object]:
            def run(*arguments: object, **options: object) -> object:
                nonlocal calls
                if calls == number:
                    raise Crash
                calls += 1
                return work(*arguments, **options)

            return run

        with monkeypatch.context() as patch:
            for name in ("open", "pwrite", "fsync", "scandir"):
                patch.setattr(os, name, watched(getattr(os, name)))
            patch.setattr(Path, "unlink", watched(Path.unlink))
            try:
                taken(path)
            except Crash:
                return True
        return False

    for number in range(100):
        path = tmp_path / str(number) / ".lock"
        path.parent.mkdir()
        taken(path).close()  # there was a node before
        crashed = crash_at(number, path)
        with monkeypatch.context() as patch:
            patch.setattr(lock_module, "_started", lambda _: "later")  # the process is gone; another has its number
            assert crashed or not is_held(path)
            holder = taken(path)
            assert acquire(path) is None
            assert holder.holds()
            holder.close()
        if not crashed:
            break
    assert number > 5


def test_on_a_full_disk_a_lease_holds_without_a_word_on_who_has_it(
    path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pwrite", failing(errno.ENOSPC))
    first = taken(path)
    assert first.holds()
    assert is_held(path)
    clock.meanwhile = lambda: os.utime(path.parent / ".lock-000001")
    assert acquire(path) is None


@pytest.mark.parametrize("code", [None, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK, errno.EINVAL])
def test_a_lease_holds_the_folder_only_where_there_are_no_locks(
    path: Path, monkeypatch: pytest.MonkeyPatch, code: int | None
) -> None:
    if code:
        monkeypatch.setattr(fcntl, "flock", failing(code))
    assert not is_locked(path)
    lock = lock_file(path)
    assert lock is not None
    assert lock.by_lease == bool(code)
    assert code or leases(path) == [".lock"]
    assert is_locked(path)
    assert lock_file(path) is None
    lock.close()
    assert not is_locked(path)


def test_a_lock_that_smb_refuses_with_no_permission_is_held(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path.touch()
    monkeypatch.setattr(fcntl, "flock", failing(errno.EACCES))
    assert lock_file(path) is None
    assert is_locked(path)


def test_an_error_of_the_disk_is_no_missing_lock(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fcntl, "flock", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output error"):
        lock_file(path)


def test_a_store_that_lost_its_folder_writes_and_removes_nothing_there_until_it_has_it_again(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOSYS))
    first, second = Store(tmp_path, keep=1), Store(tmp_path, keep=1)
    first.open()
    with pytest.raises(ConfigError, match="another node already writes its checkpoints to"):
        second.open()
    write(first, model_buffer_of(1.0), manifest_of(100))
    write(first, model_buffer_of(1.0), manifest_of(200))
    with monkeypatch.context() as patch:
        on_another_machine(patch)  # from there, the first one stands still
        second.open()
    clock.meanwhile = lambda: os.utime(tmp_path / ".lock-000002")  # the second one renews its lease
    for attempt in (
        lambda: write(first, model_buffer_of(2.0), manifest_of(300)),
        lambda: first.prune(RUN),
        first.recreate_folder,
    ):
        with pytest.raises(OSError, match="another node"):
            attempt()
    assert [path.name for path in second.paths()] == ["000002", "000001"]
    write(second, model_buffer_of(3.0), manifest_of(300))
    second.close()
    assert not first.recreate_folder()
    assert write(first, model_buffer_of(4.0), manifest_of(400)).path.name == "000004"
    first.close()
