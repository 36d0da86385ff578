"""The supervisor with real processes: small scripts that end, fail, hang, flood and leave children behind."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from adpsgd_node.daemon.script.script import Script
from adpsgd_node.daemon.script.script_output import MAX_LINE_BYTES
from adpsgd_node.daemon.script.supervise import Exited, GaveUp, Started, Supervisor, SupervisorConfig, SupervisorEvent
from adpsgd_node.errors import TrainerError
from adpsgd_node.system.process_handle import ProcessHandle
from adpsgd_node.telemetry.output import Channel
from support.patience import on_clock, patiently

PATIENCE_S = 20.0


class Watched:
    """A supervisor whose events and lines are kept."""

    def __init__(self, script: Script, config: SupervisorConfig) -> None:
        self.lines: list[tuple[Channel, bytes]] = []
        self.events: list[SupervisorEvent] = []
        self._news = asyncio.Event()
        self.on_started: Callable[[Started], None] = lambda _: None
        self.samples = 0
        self.supervisor = Supervisor(script, self, self._hear, environment=dict(os.environ), config=config)

    def write(self, channel: Channel, line: bytes) -> None:
        self.lines.append((channel, line))
        self._news.set()

    def redraw(self, channel: Channel, line: bytes) -> None:
        raise AssertionError(f"these scripts draw no progress bars: {line!r} on {channel}")

    def _hear(self, event: SupervisorEvent) -> None:
        self.events.append(event)
        self._news.set()
        if isinstance(event, Started):
            self.on_started(event)

    async def until(self, condition: Callable[[], object]) -> None:
        async with patiently(PATIENCE_S):
            while not condition():
                self._news.clear()
                await self._news.wait()

    async def run(self) -> Exited:
        async with patiently(PATIENCE_S):
            exited = await self.supervisor.run(lambda: self.samples)
        assert exited is not None
        return exited

    async def begin(self) -> asyncio.Task[Exited]:
        """Start the script, and return when it has printed a line."""
        running = asyncio.create_task(self.run())
        await self.until(lambda: self.said() and self.starts())
        return running

    def starts(self) -> list[Started]:
        return [event for event in self.events if isinstance(event, Started)]

    def said(self, channel: Channel = Channel.OUT) -> list[bytes]:
        return [line for of, line in self.lines if of is channel]


Watch = Callable[..., Watched]


@pytest.fixture
async def watch(tmp_path: Path) -> AsyncIterator[Watch]:
    """Make a watched supervisor of a script's text; what still runs at the end is killed."""
    watched: list[Watched] = []

    def make(text: str, **config: float) -> Watched:
        path = tmp_path / f"script_{len(watched)}.py"
        path.write_text(text)
        settings: dict[str, float] = {"max_restarts": 0, "backoff_s": 0.001, **config}
        watched.append(Watched(Script.of((str(path),)), SupervisorConfig(**settings)))  # type: ignore[arg-type]
        return watched[-1]

    yield make
    for one in watched:
        await one.supervisor.stop(0)
        for event in one.starts():
            event.link.close()


def gone(pid: int) -> bool:
    """Whether no such process runs (one that is dead but not reaped by its parent does not run)."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


async def until_gone(pid: int) -> None:
    """Wait for the end of a process that is not our child."""
    with contextlib.suppress(ProcessLookupError):  # it is gone already
        process = ProcessHandle(pid)
        ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(process, ended.set)
        try:
            async with patiently(PATIENCE_S):
                await ended.wait()
        finally:
            asyncio.get_running_loop().remove_reader(process)
            process.close()


async def test_output_of_both_streams_is_passed_on_line_by_line(watch: Watch) -> None:
    script = watch("import sys; print('one'); print('two', end=''); print('bad', file=sys.stderr)")
    assert (await script.run()).succeeded
    assert script.said() == [b"one", b"two"]
    assert script.said(Channel.ERROR) == [b"bad"]


async def test_flood_of_output_without_newlines_comes_in_bounded_pieces(watch: Watch) -> None:
    script = watch("import sys; sys.stdout.write('x' * 3_000_000)")
    await script.run()
    assert sum(map(len, script.said())) == 3_000_000
    assert max(map(len, script.said())) <= MAX_LINE_BYTES


async def test_failing_script_is_restarted_with_a_fresh_socketpair_until_restarts_run_out(watch: Watch) -> None:
    script = watch(
        "import os, socket\n"
        "link = socket.socket(fileno=int(os.environ['ADPSGD_TRAINER_FD']))\n"
        "link.sendall(b'hello from %d' % os.getpid())\n"
        "raise SystemExit(3)\n",
        max_restarts=3,
    )
    before = len(os.listdir("/proc/self/fd"))
    exited = await script.run()
    assert [event.attempt for event in script.starts()] == [1, 2, 3, 4]
    assert script.events[-1] == GaveUp(exited, 3)
    for event in script.starts():
        assert event.link.recv(100) == b"hello from %d" % event.pid
        assert event.link.recv(100) == b"", "the daemon must not hold the script's end open"
        event.link.close()
    await asyncio.sleep(0)  # transports close in the loop's next turn
    assert len(os.listdir("/proc/self/fd")) <= before, "no descriptor is left open"


async def test_script_inherits_no_other_descriptor_and_no_input(watch: Watch, tmp_path: Path) -> None:
    with (tmp_path / "other").open("w") as other:
        os.set_inheritable(other.fileno(), True)
        script = watch(
            "import os, sys\n"
            f"for fd in (os.environ['ADPSGD_TRAINER_FD'], {other.fileno()}):\n"
            "    print(os.path.exists(f'/proc/self/fd/{fd}'))\n"
            "print(repr(sys.stdin.read()))\n"
        )
        await script.run()
    assert script.said() == [b"True", b"False", b"''"]


async def test_status_of_a_failing_script_is_reported_and_it_is_not_restarted_without_leave(watch: Watch) -> None:
    script = watch("raise SystemExit(7)")
    exited = await script.run()
    assert (exited.code, exited.signal_name, exited.succeeded) == (7, None, False)
    assert script.events[1:] == [exited, GaveUp(exited, 0)]


async def test_signal_that_ended_a_script_is_reported_by_name(watch: Watch) -> None:
    script = watch("import os, signal; os.kill(os.getpid(), signal.SIGKILL)")
    exited = await script.run()
    assert (exited.code, exited.signal_name) == (None, "SIGKILL")
    assert str(exited) == "was ended by SIGKILL without having called adpsgd_node.join()"
    assert "too little memory" in exited.advice


async def test_a_script_that_had_made_a_step_is_started_again_whatever_it_raises(watch: Watch) -> None:
    script = watch("None.no_such_name", max_restarts=3)

    def step_first(event: Started) -> None:
        if event.attempt == 1:
            script.supervisor.mark_attached()
            script.supervisor.mark_stepped()

    script.on_started = step_first
    await script.run()
    first, second = (event for event in script.events if isinstance(event, Exited))
    assert (first.attached, first.stepped, str(first)) == (True, True, "exited with status 1")
    assert (second.attached, second.stepped) == (False, False), "one attempt does not count for the next"
    assert "without having called adpsgd_node.join()" in str(second)
    assert "AttributeError: 'NoneType' object has no attribute 'no_such_name'" in script.events[-1].why


async def test_script_that_succeeds_after_a_failure_ends_the_run(watch: Watch, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    script = watch(
        f"from pathlib import Path\nmark = Path({str(mark)!r})\n"
        "if not mark.exists(): mark.touch(); raise SystemExit(1)\n",
        max_restarts=5,
    )
    assert (await script.run()).succeeded
    assert len(script.starts()) == 2
    assert not any(isinstance(event, GaveUp) for event in script.events)


@pytest.mark.parametrize(
    ("samples", "steps", "healthy_s", "starts"),
    [
        pytest.param([10, 20, 30, 30], True, 0.0, 4, id="the run advances twice"),
        pytest.param([10, 10], True, 0.0, 2, id="the run is finished"),
        pytest.param([10, 5], True, 0.0, 2, id="the run was set back"),
        pytest.param([10, 20], False, 0.0, 2, id="only other nodes train"),
        pytest.param([10, 20], True, 300.0, 2, id="the script fails soon"),
    ],
)
async def test_the_count_of_restarts_begins_again_only_if_the_script_has_advanced_the_run(
    watch: Watch, samples: list[int], steps: bool, healthy_s: float, starts: int
) -> None:
    script = watch("raise SystemExit(1)", max_restarts=1, healthy_s=healthy_s)

    def train(event: Started) -> None:
        script.supervisor.mark_attached()
        if steps:
            script.supervisor.mark_stepped()
        script.samples = samples[event.attempt - 1]

    script.on_started = train
    await script.run()
    assert len(script.starts()) == starts


async def test_stop_lets_a_script_end_in_good_order(watch: Watch) -> None:
    script = watch(
        "import signal, sys, time\n"
        "def leave(*_): print('saved'); sys.exit(0)\n"
        "signal.signal(signal.SIGTERM, leave)\n"
        "print('ready'); time.sleep(1000)\n"  # outlives the test unless it is stopped
    )
    running = await script.begin()
    await script.supervisor.stop(PATIENCE_S)
    assert (await running).code == 0
    assert script.said() == [b"ready", b"saved"]


@pytest.mark.parametrize("graces_s", [(0.01,), (1000.0, 0.0)], ids=["once", "hurried by a second stop"])
async def test_stop_kills_a_script_that_ignores_it_and_does_not_restart_it(watch: Watch, graces_s) -> None:
    script = watch(  # it outlives the test unless it is killed
        "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready'); time.sleep(1000)",
        max_restarts=5,
    )
    running = await script.begin()
    await asyncio.wait_for(asyncio.gather(*map(script.supervisor.stop, graces_s)), on_clock(PATIENCE_S))
    assert (await running).signal_name == "SIGKILL"
    assert len(script.starts()) == 1


async def test_stop_during_the_wait_before_a_restart_ends_the_run(watch: Watch) -> None:
    script = watch("raise SystemExit(1)", max_restarts=5, backoff_s=1000.0, backoff_limit_s=1000.0)
    running = asyncio.create_task(script.run())
    await script.until(lambda: any(isinstance(event, Exited) for event in script.events))
    await script.supervisor.stop(0)
    async with patiently(PATIENCE_S):
        assert (await running).code == 1


async def test_stop_before_the_first_start_starts_nothing(watch: Watch) -> None:
    script = watch("pass")
    await script.supervisor.stop(0)
    assert await asyncio.wait_for(script.supervisor.run(lambda: 0), on_clock(PATIENCE_S)) is None
    assert script.events == []


@pytest.mark.parametrize("code", [0, 1])
async def test_what_a_script_started_ends_with_it_also_in_sessions_of_their_own(watch: Watch, code: int) -> None:
    script = watch(
        "import os, subprocess, sys\n"
        "command = ['sleep', '1000']\n"  # outlives the test unless killed
        "print(subprocess.Popen(command).pid, flush=True)\n"
        "print(subprocess.Popen(command, start_new_session=True).pid, flush=True)\n"
        "if not os.fork():\n"
        "    os.setsid()\n"  # a server as they are started by `daemon(3)`: its parent is gone before the script is
        "    print(subprocess.Popen(command, start_new_session=True).pid, flush=True)\n"
        "    os._exit(0)\n"
        f"os.wait(); os._exit({code})\n"
    )
    assert (await script.run()).code == code
    assert [gone(int(line)) for line in script.said()] == [True] * 3


async def test_what_a_script_left_behind_may_end_by_itself(watch: Watch, tmp_path: Path) -> None:
    tidied = tmp_path / "tidied"
    tidy = f"import sys; print('ready', flush=True); sys.stdin.read(); open({str(tidied)!r}, 'w')"
    script = watch(
        "import subprocess, sys\n"
        f"command = [sys.executable, '-c', {tidy!r}]\n"  # as who unlinks the shared memory of those that are gone
        "child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)\n"
        "child.stdout.readline()\n"
        "import os; os._exit(0)\n"
    )
    await script.run()
    assert tidied.exists()


async def test_who_still_holds_the_pipes_does_not_hold_up_the_end(watch: Watch) -> None:
    script = watch("import os; os.read(int(os.environ['ADPSGD_TRAINER_FD']), 1)", drain_s=0.05)
    held: list[int] = []

    def hold(event: Started) -> None:
        held.append(os.open(f"/proc/{event.pid}/fd/1", os.O_WRONLY))
        event.link.send(b".")

    script.on_started = hold
    try:
        await script.run()
        assert held
    finally:
        for descriptor in held:
            os.close(descriptor)


async def test_a_script_whose_shim_is_killed_dies_with_it(watch: Watch) -> None:
    script = watch("import os, time; print(os.getppid()); time.sleep(1000)")  # outlives the test unless killed
    running = await script.begin()
    os.kill(int(script.said()[0]), signal.SIGKILL)
    assert (await running).signal_name == "SIGKILL"
    await until_gone(script.starts()[0].pid)


async def test_cancelled_run_leaves_no_process_behind(watch: Watch) -> None:
    script = watch("import time; print('ready'); time.sleep(1000)")  # outlives the test unless killed
    running = await script.begin()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert gone(script.starts()[0].pid)
    assert script.supervisor.pid is None


async def test_script_that_does_not_join_is_complained_about_again_and_again(watch: Watch, caplog) -> None:
    script = watch("import time; print('ready'); time.sleep(1000)", join_reminder_s=0.001)  # killed below
    running = await script.begin()
    async with patiently(PATIENCE_S):
        while caplog.text.count("has not called adpsgd_node.join") < 3:
            await asyncio.sleep(0.01)  # between two looks
    await script.supervisor.stop(0)
    await running


async def test_interpreter_that_cannot_be_started_is_named(tmp_path: Path) -> None:
    watched = Watched(Script("train.py", (str(tmp_path / "python"), "train.py")), SupervisorConfig())
    with pytest.raises(TrainerError, match=r"cannot start .*python: No such file"):
        await watched.run()


def test_wait_before_a_restart_doubles_up_to_its_limit() -> None:
    config = SupervisorConfig(backoff_s=1.0, backoff_limit_s=30.0)
    assert [config.backoff_before(restart) for restart in (1, 2, 3, 5, 6, 1000)] == [1.0, 2.0, 4.0, 16.0, 30.0, 30.0]
    with pytest.raises(ValueError, match="max_restarts is -1"):
        SupervisorConfig(max_restarts=-1)


async def test_a_file_that_hides_a_module_of_python_is_named_when_the_script_fails_to_join(watch, tmp_path, caplog):
    (tmp_path / "graphlib.py").write_text("KEY = 'the script finds its own'\n")
    for name in ("model", "time", "sys"):  # modules that Python has built in cannot be hidden
        (tmp_path / f"{name}.py").write_text("")
    script = watch("import graphlib\nprint(graphlib.KEY)\ngraphlib.TopologicalSorter")
    await script.run()
    assert script.said() == [b"the script finds its own"]
    (named,) = [record for record in caplog.records if "instead of Python's own modules" in record.message]
    assert named.__dict__["fields"] == {"files": str(tmp_path / "graphlib.py")}


async def test_the_socket_for_ranks_is_in_a_folder_that_can_hold_it_or_left_out(watch, tmp_path, monkeypatch, caplog):
    text = "import os; path = os.environ['ADPSGD_TRAINER_SOCKET']; print(path and os.path.exists(path))"
    elsewhere, without, long = watch(text), watch(text), tmp_path / ("long" * 30)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    await elsewhere.run()
    assert (elsewhere.said(), list(long.iterdir())) == ([b"True"], [])
    monkeypatch.setattr(tempfile, "mkdtemp", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert (await without.run()).succeeded
    assert without.said() == [b""]
    assert "script of one process is not affected" in caplog.text
