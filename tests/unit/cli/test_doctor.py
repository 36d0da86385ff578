"""What `doctor` says of a node's link, disks and kernel, and that only a real node shows that it can train."""

from __future__ import annotations

import asyncio
import errno
import os
import tempfile
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from typer.testing import CliRunner

from adpsgd_cli.doctor import machine, trial
from adpsgd_cli.doctor.file import check_folders
from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.doctor.machine import check_bbr
from adpsgd_cli.doctor.reachability import _exchange_size, _rate, check_sizing
from adpsgd_cli.main import build
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.config.settings import CheckpointConfig, CodecChoice, ExchangeConfig, NodeConfig
from adpsgd_node.errors import DeadlineError
from adpsgd_node.wire.model import FetchChunk, FetchHeader, encode_fetch
from support.virtual_clock import run_virtual

CONFIG = NodeConfig(name="n1", run="test")


def sizing(step_s: float | None, elements: int = 100_000_000, **exchange: Any) -> CheckResult:
    """Return the finding for a link of 10 MB/s without delay."""
    return check_sizing(replace(CONFIG, exchange=ExchangeConfig(**exchange)), elements, 10e6, 0.0, step_s)


@pytest.mark.parametrize(
    ("elements", "exchange", "every"),
    [
        (100_000_000, {}, "5 s"),  # four bits
        (2_000_000, {}, "0.2 s"),  # eight bits are fast enough
        (200_000, {}, "0.08 s"),  # small models are sent whole
        (100_000_000, {"codec": CodecChoice.INT8}, "10 s"),
        (100_000_000, {"clip_exchange": 0.5}, "20 s"),
        (100_000_000, {"max_bandwidth": 5_000_000}, "10 s"),
        (100_000_000, {"exchange_fraction": 0.5}, "5 s"),  # twice as many exchanges of half the size
    ],
)
def test_the_pace_follows_from_the_codec_of_a_run(elements, exchange, every) -> None:
    finding = sizing(None, elements, **exchange)
    assert f"average its model every {every};" in finding.fact
    assert finding.outcome is Severity.HINT
    assert "--step-time" in finding.fix


@pytest.mark.parametrize(
    ("step_s", "exchange", "outcome", "fact", "fix"),
    [
        (10.0, {"metered": True}, Severity.FINE, "every 2.0 steps", ""),
        (10.0, {}, Severity.FINE, "in every step; all-reduce would send for 40 s or more in each step", ""),
        (10.0, {"codec": CodecChoice.INT8, "metered": True}, Severity.FINE, "every 4.0 steps", ""),
        (10.0, {"exchanges_per_step": 1.0}, Severity.FINE, "in every step", ""),
        (2.5, {}, Severity.FINE, "roughly 1.8 times as fast as one, and four 3.1 times", ""),
        (0.2, {}, Severity.HINT, "roughly 1.5 times as fast as one, and four 2.2 times", "make a step last 2.5 s"),
        (10.0, {"exchanges_per_step": 0.025}, Severity.HINT, "every 20 steps", "raise --exchanges-per-step or"),
    ],
)
def test_a_speed_up_is_estimated_and_the_cause_of_a_lower_one_is_named(step_s, exchange, outcome, fact, fix) -> None:
    finding = sizing(step_s, **exchange)
    assert finding.outcome is outcome
    assert fact in finding.fact
    assert fix in finding.fix


def test_a_node_that_nobody_calls_averages_only_in_its_own_exchanges() -> None:
    hidden = replace(CONFIG, network=replace(CONFIG.network, outbound_only=True, seeds=("127.0.0.1:7401",)))
    facts = [check_sizing(config, 1000, 1e9, 0.1, None).fact for config in (CONFIG, hidden)]
    assert "every 0.1 s" in facts[0]
    assert "every 0.2 s" in facts[1]


@pytest.mark.parametrize(
    ("config", "elements", "text"),
    [
        (ExchangeConfig(), 124_000_000, "between 62.0 and 248.0 MB"),
        (ExchangeConfig(), 1_000_000, "between 500.0 kB and 2.0 MB"),
        (ExchangeConfig(clip_exchange=0.5), 124_000_000, "248.0 MB"),  # no quantized values
        (ExchangeConfig(codec=CodecChoice.INT8, clip_exchange=0.5), 124_000_000, "248.0 MB"),
        (ExchangeConfig(codec=CodecChoice.FP32, exchange_fraction=0.5), 124_000_000, "248.0 MB"),
    ],
)
def test_the_size_of_an_exchange_follows_from_the_settings(config: ExchangeConfig, elements: int, text: str) -> None:
    assert _exchange_size(config, elements) == text


@pytest.mark.parametrize(
    ("lacking", "outcome", "fact"),
    [
        ("", Severity.FINE, ""),
        ("fcntl.flock", Severity.FINE, "is writable"),
        ("os.fsync", Severity.WARNING, "a power cut may lose the newest files"),
    ],
)
def test_what_a_disk_lacks_is_said_of_each_folder(tmp_path, monkeypatch, lacking, outcome, fact) -> None:
    if lacking:
        monkeypatch.setattr(lacking, Mock(side_effect=OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))))
    config = NodeConfig(output=tmp_path / "out", checkpoint=CheckpointConfig(checkpoints=tmp_path / "kept"))
    found = list(check_folders(config))
    assert [(each.check, each.outcome) for each in found] == [("output", outcome), ("checkpoints", outcome)]
    assert all(fact in each.fact for each in found)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("error", "module", "allowed", "hint"),
    [
        (PermissionError, "", "cubic\n", 'container: sudo sysctl net.ipv4.tcp_allowed_congestion_control="cubic bbr"'),
        (FileNotFoundError, "tcp_bbr.ko.zst", "cubic\n", "container: sudo modprobe tcp_bbr && sudo sysctl net.ipv4"),
        (PermissionError, "", "", ""),  # the file is hidden in a container
        (PermissionError, "", None, ""),
        (FileNotFoundError, "", "cubic\n", ""),
        (OSError, "", "cubic\n", ""),
        (None, "", "cubic\n", ""),
    ],
)
def test_bbr_is_a_hint_only_where_the_kernel_has_it_and_refuses_it(
    monkeypatch, tmp_path, error, module, allowed, hint
) -> None:
    folder, file = tmp_path / "kernel/net/ipv4", tmp_path / machine.ALLOWED.name
    folder.mkdir(parents=True)
    (folder / (module or "tcp_vegas.ko")).touch()
    if allowed is not None:
        file.write_text(allowed)
    monkeypatch.setattr(machine, "use_bbr", Mock(side_effect=error))
    monkeypatch.setattr(machine, "MODULES", tmp_path)
    monkeypatch.setattr(machine, "ALLOWED", file)
    found = list(check_bbr())
    assert [finding.outcome for finding in found] == [Severity.HINT] * bool(hint)
    assert all(hint in finding.fact for finding in found)


@pytest.mark.parametrize(
    ("free_gb", "outcome", "fix"),
    [
        (12.3, Severity.FAILED, "stop other programs"),
        (14, Severity.WARNING, "give this machine"),
        (19, Severity.WARNING, "if the model is on the CPU"),
        (25, Severity.FINE, ""),
    ],
)
def test_memory_counts_checkpoints(monkeypatch, free_gb: float, outcome: Severity, fix: str) -> None:
    monkeypatch.setattr(machine, "free_memory", lambda: int(free_gb * 1e9))
    found = machine.check_memory([TensorSpec("weight", (10**9,), "float32", Segment.PARAMETERS)], 1 << 20)
    assert found.outcome is outcome
    assert fix in found.fix
    assert "536.9 MB more with a GPU, or 8.0 GB with AdamW on the CPU" in found.fact


def test_memory_is_checked_without_cgroups(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(machine, "PROC", tmp_path)
    assert 0 < machine.free_memory() <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.fixture
def doctor(tmp_path, monkeypatch):
    """Return a function that runs `doctor`, and checks that it leaves nothing behind."""
    work = tmp_path / "work"
    work.mkdir()
    monkeypatch.chdir(work)
    sockets = tempfile.TemporaryDirectory()  # pytest's folders are too long for sockets
    monkeypatch.setenv("XDG_RUNTIME_DIR", sockets.name)
    monkeypatch.setattr(tempfile, "tempdir", str(work))

    def doctor(*options):
        result = CliRunner().invoke(build("doctor"), ["doctor", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", *options])
        assert list(work.iterdir()) == []
        assert os.listdir(sockets.name) == ["adpsgd-node"]
        return result.exit_code, result.output

    with sockets:
        yield doctor


@pytest.mark.extended
def test_node_trains_without_the_settings_of_the_user(doctor, monkeypatch) -> None:
    monkeypatch.setenv("ADPSGD_EPOCHS", "1000000")
    code, text = doctor("--name=a")
    assert "trial: a node has trained a tiny model for 3 steps on " in text
    assert code == 0
    assert text.splitlines()[-1].startswith("a can train with these options")


@pytest.mark.extended
def test_machine_with_a_broken_torch_cannot_train(doctor, tmp_path, monkeypatch) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('libcudnn.so.9: cannot open shared object file')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    code, text = doctor("--name=a")
    assert "trial: a node with a tiny model ended with exit code 1: ImportError: libcudnn.so.9" in text
    assert code == 1
    assert text.splitlines()[-1].startswith("a cannot train")


def test_node_that_takes_too_long_is_ended(doctor, monkeypatch) -> None:
    monkeypatch.setattr(trial, "LIMIT_S", 0.0)
    code, text = doctor()
    assert "a node with a tiny model did not finish within 0 s" in text
    assert code == 1


@pytest.mark.parametrize(
    ("device", "visible", "outcome"),
    [("cuda:0", "0", Severity.FINE), ("cpu", "0", Severity.WARNING), ("cpu", "", Severity.FINE)],
)
def test_gpu_that_torch_cannot_use_is_a_warning(device, visible, outcome, monkeypatch) -> None:
    monkeypatch.setattr(trial, "list_gpus", lambda: ["a GPU"])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert trial._describe(3, device, "2.13.0").outcome is outcome


def measured_rate(bytes_per_s: float) -> float:
    """Return the rate that doctor measures while a seed sends four chunks of the default size over such a link."""
    size = CONFIG.exchange.chunk_bytes
    frames = iter([FetchHeader(), *(FetchChunk(index, 0, bytes(size)) for index in range(4))])

    async def receive() -> bytes | None:
        frame = next(frames, None)
        await asyncio.sleep(size / bytes_per_s if isinstance(frame, FetchChunk) else 0.1)
        return frame and encode_fetch(frame)

    stream = Mock(send=AsyncMock(), end=AsyncMock(), receive=receive)
    seed = Mock(tensors=(), request=Mock(schema=bytes(32)))
    return run_virtual(_rate(seed, CONFIG, Mock(open=AsyncMock(return_value=stream))))


@pytest.mark.parametrize("bytes_per_s", [27_500, 180_000, 10e6])
def test_a_link_is_measured_even_if_a_chunk_takes_longer_than_the_sample(bytes_per_s: float) -> None:
    assert measured_rate(bytes_per_s) == pytest.approx(bytes_per_s, rel=1e-3)


def test_a_link_that_is_too_slow_to_be_measured_is_reported() -> None:
    with pytest.raises(DeadlineError, match="has not arrived within 90 s"):
        measured_rate(5000)


def test_a_step_time_after_the_script_gets_a_warning(doctor, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(trial, "LIMIT_S", 0.0)
    (script := tmp_path / "train.py").write_text("print()")
    _, text = doctor(str(script), "--step-time", "8s")
    assert "does not seem to know --step-time" in text


def test_a_mounted_bucket_that_cannot_rename_a_folder_fails_the_check(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(os, "rename", Mock(side_effect=OSError(errno.ENOSYS, "Function not implemented")))
    (result,) = check_folders(NodeConfig(output=tmp_path))
    assert result.outcome is Severity.FAILED
    assert "cannot rename a folder" in result.fact
    assert not list(tmp_path.iterdir())
