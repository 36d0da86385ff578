"""A lease keeps a second process out of a folder, whatever process stands still or dies, and when."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from adpsgd_node.checkpoint.folders import lease as lease_module
from adpsgd_node.checkpoint.folders import lease_holder
from adpsgd_node.checkpoint.folders.lease import EXPIRES_S, RENEW_S, RESTART_S, WATCH_S, Claim, Lease, is_held
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.errors import ConfigError
from support.checkpoints import RUN, manifest_of, model_buffer_of, write
from support.leases import Clock, as_machine, lease_file, virtual_clock

HOLD = """
import sys
from pathlib import Path
from adpsgd_node.checkpoint.folders.lease import Claim
assert Claim(Path(sys.argv[1])).acquire()
print("holds", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return virtual_clock(monkeypatch)


@pytest.fixture
def take(tmp_path: Path) -> Iterator[Callable[..., Lease]]:
    with ExitStack() as leases:

        def taken(on_lost: Callable[[], object] = lambda: None) -> Lease:
            lease = Claim(tmp_path).acquire(on_lost)
            assert lease is not None
            leases.callback(lease.close)
            return lease

        yield taken


def failing(code: int) -> Mock:
    return Mock(side_effect=OSError(code, os.strerror(code)))


def make_older(folder: Path, age_s: float) -> None:
    renewed = lease_file(folder).stat().st_mtime - age_s
    os.utime(lease_file(folder), (renewed, renewed))


def hold_in_a_process(folder: Path, before: str = "") -> subprocess.Popen[bytes]:
    words = [sys.executable, "-c", before + HOLD, str(folder)]
    holder = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert holder.stdout is not None
    assert holder.stdout.readline() == b"holds\n"
    return holder


def test_a_second_process_is_kept_out_until_the_first_releases_the_lease(tmp_path, clock, take) -> None:
    first = take()
    clock.renewed.append(tmp_path)
    assert is_held(tmp_path)
    assert Claim(tmp_path).acquire() is None
    first.close()
    assert not first.holds()
    assert not is_held(tmp_path)
    waited_s = clock.now
    assert take().holds()
    assert clock.now == waited_s
    assert [path.name for path in tmp_path.glob(".lease-*")] == [".lease-000002"]


@pytest.mark.parametrize(
    "before",
    [
        "",
        "import fcntl; fcntl.flock = lambda *_: open('/missing')",
        "import os, socket; os.readlink = lambda _: 'pid:[1]'; socket.gethostname = lambda: 'container'",
    ],
    ids=["the same host", "no file locks", "another container"],
)
def test_a_killed_process_of_this_kernel_is_known_to_be_gone_at_once(tmp_path, clock, take, before) -> None:
    with hold_in_a_process(tmp_path, before) as holder:
        assert is_held(tmp_path)
        holder.kill()
    assert not is_held(tmp_path)
    take()
    assert clock.now == 0


def test_a_missing_lock_proves_nothing_on_another_mount(tmp_path, clock, take) -> None:
    elsewhere = "import os, socket, fcntl, types; os.readlink = lambda _: 'pid:[1]'; fcntl.flock = lambda *_: None\n"
    elsewhere += "socket.gethostname = lambda: 'container'; stat = os.fstat\n"
    elsewhere += "os.fstat = lambda fd: types.SimpleNamespace(st_dev=-1, st_mtime_ns=stat(fd).st_mtime_ns)"
    with hold_in_a_process(tmp_path, elsewhere):
        clock.renewed.append(tmp_path)
        assert Claim(tmp_path).acquire() is None


def test_the_copy_of_a_used_folder_is_free(tmp_path, tmp_path_factory, clock, take) -> None:
    take()
    assert not is_held(shutil.copytree(tmp_path, tmp_path_factory.mktemp("copy") / "folder"))


@pytest.mark.parametrize(
    ("age_s", "wait_s"), [(0.0, EXPIRES_S), (15.0, EXPIRES_S - 15.0), (3600.0, WATCH_S), (-3600.0, EXPIRES_S)]
)
def test_the_lease_of_a_vanished_machine_expires_although_its_lock_stays(
    tmp_path, clock, take, monkeypatch, age_s, wait_s
) -> None:
    first = take(on_lost := Mock())
    make_older(tmp_path, age_s)
    as_machine(monkeypatch, "another")
    assert is_held(tmp_path) == (age_s < EXPIRES_S)
    second = take()
    assert clock.now == pytest.approx(wait_s, abs=2.0)
    assert not first.holds(), "it has lost the lease when it comes back"
    on_lost.assert_called()
    first.close()
    assert second.holds(), "what it does then changes nothing"


@pytest.mark.parametrize("age_s", [0.0, 3600.0], ids=["in time", "a slow clock"])
def test_a_machine_that_renews_its_lease_keeps_it(tmp_path, clock, take, monkeypatch, age_s) -> None:
    first = take()
    make_older(tmp_path, age_s)
    as_machine(monkeypatch, "another")
    clock.renewed.append(tmp_path)
    assert Claim(tmp_path).acquire() is None
    assert clock.now <= 2 * RENEW_S
    assert first.holds()


def test_several_leases_expire_together(tmp_path, clock, monkeypatch) -> None:
    with ExitStack() as leases:
        for name in "abc":
            leases.callback(Claim(tmp_path / name).acquire().close)
        as_machine(monkeypatch, "another")
        for claim in [Claim(tmp_path / name) for name in "abc"]:
            leases.callback(claim.acquire().close)
    assert clock.now <= EXPIRES_S + 1


def test_a_host_does_not_wait_for_its_own_lease_after_a_reboot(tmp_path, clock, take, monkeypatch) -> None:
    take()
    make_older(tmp_path, RESTART_S + 1)
    monkeypatch.setattr(lease_holder, "_machine", lambda: ("the next boot", "pid:[1]"))
    take()
    assert clock.now == 0


def test_a_running_machine_of_the_same_name_keeps_its_lease(tmp_path, clock, take, monkeypatch) -> None:
    take()
    clock.renewed.append(tmp_path)
    monkeypatch.setattr(lease_holder, "_machine", lambda: ("a clone", "pid:[1]"))
    assert Claim(tmp_path).acquire() is None


def test_an_expired_lease_that_nobody_has_taken_still_holds(tmp_path, clock, take) -> None:
    lease = take()
    make_older(tmp_path, 3600.0)
    assert lease.holds()


def test_a_sleeper_knows_that_another_node_has_come_and_gone(tmp_path, clock, take, monkeypatch) -> None:
    sleeper = take()
    as_machine(monkeypatch, "another")
    take().close()
    assert not sleeper.holds()


def test_a_holder_renews_its_lease(tmp_path, take, monkeypatch) -> None:
    renewed = threading.Event()
    monkeypatch.setattr(lease_module, "RENEW_S", 0.01)
    monkeypatch.setattr(os, "utime", lambda path: path == tmp_path / ".lease-000001" and renewed.set())
    take()
    assert renewed.wait(20.0)


@pytest.mark.parametrize("before", ["nobody", "one that has released it", "one that was killed"])
def test_of_processes_that_start_in_the_same_moment_one_gets_the_lease(tmp_path, take, monkeypatch, before) -> None:
    monkeypatch.setattr(lease_module, "RENEW_S", 0.05)
    if before == "one that has released it":
        take().close()
    elif before == "one that was killed":
        with hold_in_a_process(tmp_path) as holder:
            holder.kill()
    together, found = threading.Barrier(8), []

    def start() -> None:
        together.wait()
        found.append(Claim(tmp_path).acquire())

    threads = [threading.Thread(target=start) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    (winner,) = (each for each in found if each is not None)
    assert winner.holds()
    winner.close()


def test_a_process_that_stood_still_while_others_came_and_went_takes_no_old_number(tmp_path, clock, take) -> None:
    take().close()
    take().close()
    holder = take()  # 3; neither 1 nor 2 is there any more
    assert not lease_module._create(tmp_path, 2, replaced=1)
    assert holder.holds()


DAMAGES = {
    "empty": lambda path: path.write_bytes(b""),
    "cut": lambda path: path.write_bytes(path.read_bytes()[:5]),
    "other data": lambda path: path.write_bytes(b'{"process": "\xff"}' * 100),
    "removed": Path.unlink,
}


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_a_holder_writes_its_damaged_lease_again(tmp_path, clock, take, damage) -> None:
    holder = take()
    content = lease_file(tmp_path).read_bytes()
    damage(lease_file(tmp_path))
    clock.meanwhile = holder.holds
    assert Claim(tmp_path).acquire() is None
    assert holder.holds()
    assert lease_file(tmp_path).read_bytes() == content


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_the_damaged_lease_of_a_stopped_node_is_taken(tmp_path, clock, take, damage) -> None:
    take().close()
    damage(lease_file(tmp_path))
    assert take().holds()
    assert clock.now <= RESTART_S + 1


def test_the_lock_of_a_vanished_node_of_an_earlier_release_keeps_nobody_out(tmp_path, clock, take) -> None:
    with (tmp_path / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert take().holds()


def test_on_a_full_disk_a_lease_holds_without_saying_who_has_it(tmp_path, clock, take, monkeypatch) -> None:
    opened = Path.open

    def open_on_a_full_disk(path: Path, mode: str = "r", **options: object) -> object:
        return failing(errno.ENOSPC)() if "+" in mode else opened(path, mode, **options)

    monkeypatch.setattr(Path, "open", open_on_a_full_disk)
    monkeypatch.setattr(lease_module, "tempfile", SimpleNamespace(NamedTemporaryFile=failing(errno.ENOSPC)))
    first = take()
    assert lease_file(tmp_path).stat().st_size == 0
    clock.renewed.append(tmp_path)
    assert Claim(tmp_path).acquire() is None
    assert first.holds()


def test_a_reservation_is_for_its_process_and_its_children(tmp_path, clock, monkeypatch) -> None:
    reservation = Claim(tmp_path).reserve()
    assert not is_held(tmp_path)
    with monkeypatch.context() as patch:
        as_machine(patch, "another")
        clock.renewed.append(tmp_path)
        assert Claim(tmp_path).acquire() is None
    with hold_in_a_process(tmp_path, "import time; time.sleep = None"):
        reservation.close()
        assert is_held(tmp_path)


def test_a_store_that_has_lost_its_folder_writes_and_removes_nothing_there(tmp_path, clock, monkeypatch) -> None:
    first, second = Store(tmp_path, keep=1), Store(tmp_path, keep=1)
    first.open()
    clock.renewed.append(tmp_path)
    with pytest.raises(ConfigError, match="another node already writes its checkpoints to"):
        second.open()
    write(first, model_buffer_of(1.0), manifest_of(100))
    write(first, model_buffer_of(1.0), manifest_of(200))
    clock.renewed.clear()
    second.open()
    second.close()
    before = first.paths()
    for change in (
        first.recreate_folder,
        lambda: first.prune(RUN),
        lambda: write(first, model_buffer_of(1.0), manifest_of(300)),
    ):
        with pytest.raises(OSError, match="another node"):
            change()
    assert first.paths() == before
    first.close()
