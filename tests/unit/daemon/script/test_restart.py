"""A script that failed is started again for what can pass, not for what can only come again."""

from __future__ import annotations

from unittest.mock import Mock, call

import pytest

from adpsgd_node.daemon.script.restart import ErrorLine, why_not_restart
from adpsgd_node.daemon.script.supervise import Exited
from adpsgd_node.errors import ConfigError
from adpsgd_node.telemetry.output import Channel


def last_error(*lines: bytes, channel: Channel = Channel.ERROR, launched: bool = False) -> str:
    """Return what is remembered of lines, all of which are passed on."""
    sink = ErrorLine(kept := Mock(), launched=launched)
    for line in lines:
        sink.write(channel, line)
    assert kept.write.call_args_list == [call(channel, line) for line in lines]
    return sink.text


@pytest.mark.parametrize(
    "kind", ["ModuleNotFoundError", "SyntaxError", "other.ConfigError", "TypeError", "NameError", "AttributeError"]
)
def test_a_mistake_before_the_first_step_only_comes_again(kind: str) -> None:
    for attached in (False, True):
        assert f"{kind}: no" in why_not_restart(1, f"{kind}: no", attached=attached, stepped=False)
    assert not why_not_restart(1, f"{kind}: no", attached=True, stepped=True), "it had trained in good health"


@pytest.mark.parametrize("error", ["FileNotFoundError: [Errno 2] No such file", "ValueError: bad", "KeyError: 'train'"])
def test_what_a_script_raises_before_it_joins_only_comes_again(error: str) -> None:
    assert error in why_not_restart(1, error, attached=False, stepped=False)
    assert not why_not_restart(1, error, attached=True, stepped=False)


@pytest.mark.parametrize(
    "error",
    [
        "requests.exceptions.ConnectionError: HTTPSConnectionPool(host='huggingface.co', port=443)",
        "TimeoutError: timed out",
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "RuntimeError: CUDA error: all CUDA-capable devices are busy or unavailable",
        "OSError: [Errno 28] No space left on device",
        "adpsgd_node.errors.PeerLostError: n1 is gone",
        "",
    ],
)
def test_what_comes_from_outside_the_script_may_pass(error: str) -> None:
    assert not why_not_restart(1, error, attached=False, stepped=False)


def test_a_signal_may_pass_and_refused_options_do_not() -> None:
    assert not why_not_restart(None, "TypeError: told before", attached=False, stepped=False)
    assert not why_not_restart(41, "", attached=False, stepped=False)
    assert "its options" in why_not_restart(2, "", attached=False, stepped=False)
    assert not why_not_restart(2, "", attached=True, stepped=False)


def test_the_last_error_of_a_traceback_is_remembered_also_with_colors_and_what_follows_it() -> None:
    traceback = (b"Traceback (most recent call last):", b'  File "a.py", line 1, in <module>', b"    f()")
    assert last_error(*traceback, b"KeyError: 'x'", b"", b"During handling:", b"a.b.TypeError: no", b"wandb: bye") == (
        "a.b.TypeError: no"
    )
    assert last_error(b"\x1b[1;35mTypeError\x1b[0m: \x1b[35mno\x1b[0m") == "TypeError: no"
    assert last_error(b"AssertionError") == "AssertionError"
    assert last_error(b"Error rates: 0.3", b"  ValueError: in a traceback's own text") == ""
    assert last_error(b"TypeError: printed", channel=Channel.OUT) == ""
    assert last_error(b"TypeError: caught, and printed", *(b"epoch %d" % epoch for epoch in range(31))) == ""


def test_of_several_ranks_the_first_error_counts_and_not_that_of_torchrun() -> None:
    torchrun = [
        b"W1222 14:15:07.357000 458 /venv/torch/distributed/elastic/multiprocessing/api.py:1028] Sending process 655",
        b"Traceback (most recent call last):",
        *[b"  a line of the launcher"] * 40,
        b"torch.distributed.elastic.multiprocessing.errors.ChildFailedError: ",
        *[b"  rank      : 1 (local_rank: 1)"] * 40,
    ]
    ranks = [b"[rank 1] [rank1]: TypeError: no such argument", b"[rank0]: RuntimeError: Connection closed by peer"]
    assert last_error(*ranks, *torchrun, launched=True) == "TypeError: no such argument"
    assert last_error(b"KeyError: 'x'", *torchrun, launched=True) == "KeyError: 'x'"


@pytest.mark.parametrize(
    ("before", "killed"),
    [
        (b"failed (exitcode: -9) local_rank: 1 (pid: 656) of binary: python", True),
        (b"failed (exitcode: 1) local_rank: 0 (pid: 655) of binary: python", True),
        (b"Unable to shutdown process 656 via 15, forcefully exiting via 9", False),
    ],
    ids=["named", "another is named", "by torchrun"],
)
def test_a_killed_rank_is_noted_unless_torchrun_has_killed_it(before: bytes, killed: bool) -> None:
    sink = ErrorLine(Mock(), launched=True)
    for line in (before, b"  exitcode  : -9 (pid: 656)  (SIGKILL)"):
        sink.write(Channel.ERROR, line)
    assert sink.rank_killed is killed


def test_a_script_without_launcher_may_report_a_failed_command_before_its_own_error() -> None:
    failed = b"subprocess.CalledProcessError: Command '['git', 'describe']' returned non-zero exit status 128."
    assert last_error(failed, b"no version found", b"TypeError: no such argument") == "TypeError: no such argument"
    assert last_error(failed) == failed.decode()


@pytest.mark.parametrize("stepped", [False, True])
def test_a_script_that_the_trainer_refuses_is_not_restarted_by_the_node_or_by_systemd(stepped: bool) -> None:
    error = f"{ConfigError.__module__}.{ConfigError.__name__}: the script has left its loop in a trained epoch"
    assert error in why_not_restart(1, error, attached=True, stepped=stepped)
    assert Exited(1, None, True, 1.0, stepped, error).exit_code == ConfigError.exit_code
    assert Exited(1, None, True, 1.0, stepped, "ValueError: ConfigError").exit_code == 1


@pytest.mark.parametrize("attached", [False, True])
def test_a_refused_model_gives_the_exit_code_after_which_systemd_does_not_restart(attached: bool) -> None:
    assert Exited(1, None, attached, 1.0, error="adpsgd_node.errors.ModelError: a is sparse").exit_code == 11
    assert Exited(1, None, attached, 1.0, error="other.ModelError: no").exit_code == 1


def test_the_end_of_an_unchanged_script_is_described_without_a_call_that_it_lacks() -> None:
    assert str(Exited(None, "SIGINT", False, 1.0, auto=True)) == "was ended by SIGINT before it had begun to train"


@pytest.mark.parametrize(
    ("line", "stepped", "advice"),
    [
        (b"EOFError: EOF when reading a line", True, "its stdin is the terminal only if"),
        (b"bdb.BdbQuit", True, "remove the breakpoint"),
        (b"OSError: [Errno 25] Inappropriate ioctl for device", False, "shutil.get_terminal_size()"),
    ],
)
def test_script_that_wants_a_terminal_is_not_restarted(line: bytes, stepped: bool, advice: str) -> None:
    assert advice in why_not_restart(1, last_error(line), attached=stepped, stepped=stepped)
