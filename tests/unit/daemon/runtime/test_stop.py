"""The first word has a node leave, the second signal hurries it; a signal is never lost."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator

import pytest

from adpsgd_node.daemon.runtime.stop import Stop, ends_with_ssh


@pytest.fixture(autouse=True)
def hangup_counts() -> Iterator[None]:
    """Restore the default action of SIGHUP, which `nohup` changes."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


class Heard:
    """A stop that notes whom it wakes."""

    def __init__(self, timeout_s: float = 30.0, same_signal_s: float = 0.0) -> None:
        self.notified = 0
        self.changed = asyncio.Event()
        self.stop = Stop(timeout_s, notify=self._notify, kill=lambda _: None, same_signal_s=same_signal_s)

    def _notify(self) -> None:
        self.notified += 1
        self.changed.set()

    async def signal(self, number: signal.Signals) -> None:
        self.changed.clear()
        os.kill(os.getpid(), number)
        await asyncio.wait_for(self.changed.wait(), 10.0)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 130)])
async def test_a_signal_asks_to_leave_in_time_and_a_second_one_hurries(number: signal.Signals, code: int) -> None:
    heard = Heard(timeout_s=30.0)
    heard.stop.watch_signals()
    await heard.signal(number)
    stop = heard.stop
    assert (stop.asked, stop.hurried, stop.exit_code, stop.cause) == (True, False, code, number.name)
    assert 29.0 < stop.left_s() <= 30.0
    os.kill(os.getpid(), signal.SIGHUP)  # a closed terminal may be told of twice, and hurries nothing
    await heard.signal(signal.SIGTERM)  # taken after the SIGHUP
    assert (heard.notified, stop.hurried, stop.exit_code) == (2, True, 128 + signal.SIGTERM)


async def test_a_signal_that_a_script_passes_on_hurries_nothing() -> None:
    heard = Heard(same_signal_s=60.0)
    heard.stop.watch_signals()
    await heard.signal(signal.SIGTERM)
    heard.stop._on_signal(signal.SIGTERM)
    assert (heard.notified, heard.stop.hurried) == (1, False)


async def test_a_hangup_that_was_ignored_at_the_start_stays_ignored() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    Heard().stop.watch_signals()
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


async def test_a_time_given_when_asking_is_kept_to() -> None:
    heard = Heard()
    assert heard.stop.request(5.0, "first") == 5.0
    assert heard.stop.request(60.0, "second") <= 5.0
    assert heard.stop.request(0.0, "third") <= 5.0
    assert (heard.stop.cause, heard.notified) == ("first", 1)


@pytest.mark.parametrize("cause", ["adpsgd-node drain", "SIGHUP", "SIGUSR1"])
async def test_the_first_sigterm_does_not_hurry_a_node_that_leaves_for_another_cause(cause: str) -> None:
    heard = Heard()
    stop = heard.stop
    stop.watch_signals()
    if cause.startswith("SIG"):
        await heard.signal(signal.Signals[cause])
    else:
        stop.request(0.0, cause)
    stop._on_signal(signal.SIGTERM)
    assert (stop.asked, stop.hurried, stop.exit_code, stop.cause) == (True, False, 0, cause)
    await heard.signal(signal.SIGTERM)
    assert (stop.hurried, stop.exit_code) == (True, 128 + signal.SIGTERM)


def test_a_third_signal_ends_the_process_and_kills_the_script_first() -> None:
    program = """
        import asyncio, os, signal
        from adpsgd_node.daemon.runtime.stop import Stop

        async def main():
            stop = Stop(30.0, notify=lambda: None, kill=lambda _: print("killed", flush=True))
            stop.watch_signals()
            while True:
                os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.sleep(0.01)  # lets the loop take the signal
                print(stop.asked, stop.hurried, flush=True)

        asyncio.run(main())
    """
    ended = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program)], capture_output=True, text=True, check=False
    )
    assert ended.stdout.splitlines() == ["True False", "True True", "killed"]
    assert ended.returncode == 128 + signal.SIGTERM


async def test_user_signal_makes_the_node_leave_only_if_the_script_does_not_handle_it() -> None:
    heard, offered = Heard(), asyncio.Queue()
    heard.stop.watch_signals(lambda number: offered.put_nowait(number) or number == signal.SIGUSR1)
    for number, leaves in [(signal.SIGUSR1, False), (signal.SIGUSR2, True), (signal.SIGUSR2, True)]:
        os.kill(os.getpid(), number)
        assert await asyncio.wait_for(offered.get(), 10.0) == number
        assert (heard.stop.asked, heard.stop.hurried, heard.stop.exit_code) == (leaves, False, 0)
    assert heard.stop.cause == "SIGUSR2"


@pytest.mark.parametrize(
    ("variables", "hangup", "ends"),
    [
        ("SSH_CONNECTION", signal.SIG_DFL, True),
        ("", signal.SIG_DFL, False),
        ("SSH_CONNECTION TMUX", signal.SIG_DFL, False),
        ("SSH_TTY STY", signal.SIG_DFL, False),
        ("SSH_CONNECTION", signal.SIG_IGN, False),
    ],
)
def test_only_a_node_that_nothing_keeps_running_ends_with_ssh(monkeypatch, variables, hangup, ends) -> None:
    for name in ("SSH_CONNECTION", "SSH_TTY", "TMUX", "STY", "SLURM_JOB_ID"):
        monkeypatch.setenv(name, "1" * (name in variables.split()))
    monkeypatch.setattr(signal, "getsignal", lambda _: hangup)
    assert ends_with_ssh() is ends
