"""`doctor` finds missing imports and stale files without running anything, and measures the upload."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from adpsgd_cli.doctor import reachability
from adpsgd_cli.doctor.code import check_code
from adpsgd_cli.doctor.finding import Severity
from adpsgd_cli.doctor.imports import check_imports
from adpsgd_node.core.joining.project_code import MAX_FILES
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.code_exchange import CodeExchange
from adpsgd_node.daemon.membership.upload_sink import receive_upload
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import RunId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.wire.code import CodeRequest, decode_code_request
from adpsgd_node.wire.membership import MAX_UPLOAD_PIECES, UploadPiece, encode_upload_piece
from support.virtual_clock import run_virtual

CONFIG = NodeConfig(name="b", run="test")
SEED = Mock(offer=SimpleNamespace(source=SimpleNamespace(name="a")))


def write(folder: Path, files: dict[str, str]) -> str:
    """Write files below a folder, and return the path of its train.py."""
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return str(folder / "train.py")


@pytest.mark.parametrize(
    ("script", "outcome", "fact"),
    [
        ("import os.path, sys, numpy.linalg, __main__\nfrom fine import name\nimport plain.deep.leaf", "ok", ""),
        ("import absent.part", "failed", "absent (in train.py)"),
        ("if __name__ == '__main__':\n from absent import name", "failed", "absent (in train.py)"),
        ("from pack import inner", "failed", "absent (in pack/leaf.py)"),
        ("import pack.gone", "failed", "pack.gone (in train.py)"),
        ("try:\n import absent\nexcept KeyboardInterrupt:\n pass", "failed", "absent"),
        ("def f():\n import pack.leaf\nimport pack.inner", "failed", "absent (in pack/leaf.py)"),
        ("print 1", "failed", "cannot parse train.py"),
        ("try:\n import absent\nexcept (OSError, ImportError):\n import other", "ok", ""),
        ("with contextlib.suppress(ImportError):\n import absent", "ok", ""),
        ("if typing.TYPE_CHECKING:\n import absent", "ok", ""),
        ("if args.wandb:\n import absent", "hint", "absent (in train.py)"),
        ("def plot():\n import pack.leaf", "hint", "absent (in pack/leaf.py)"),
        ("import sys\nsys.path.append('..')\nimport absent", "warning", "unless the script adds"),
    ],
)
def test_only_an_import_that_surely_fails_is_a_failure(tmp_path: Path, script: str, outcome: str, fact: str) -> None:
    files = {
        "fine.py": "raise SystemExit('it has run')\nif __name__ == '__main__':\n import absent",
        "plain/deep/leaf.py": "",
        "pack/__init__.py": "",
        "pack/inner.py": "from . import leaf, inner",
        "pack/leaf.py": "import absent",
    }
    (finding,) = check_imports([write(tmp_path, {**files, "train.py": script})])
    assert finding.outcome.value == outcome
    assert fact in finding.fact


def test_a_module_is_read_in_its_package_and_an_installed_one_is_not_read(tmp_path: Path, monkeypatch) -> None:
    write(tmp_path, {"job/__init__.py": "", "job/__main__.py": "from .net import Net"})
    monkeypatch.chdir(tmp_path)
    (finding,) = check_imports(["-m", "job"])
    assert "job.net (in job/__main__.py)" in finding.fact
    assert not list(check_imports(["-m", "pytest"]))


async def compared(theirs: list[str], own: list[str]) -> list[tuple[Severity, str]]:
    """Return what doctor says of a seed whose script has not joined yet; check that it sends nothing of its own."""
    training = SimpleNamespace(code=b"", script_command=theirs)
    seed = CodeExchange(CONFIG, training, Mock(), Credentials(), Mock())

    async def call(_peer, _method, request: bytes, **_) -> bytes:
        assert decode_code_request(request) == CodeRequest(run_id=RunId("test"))
        return await seed.answer(request)

    return [(each.outcome, each.fact) for each in await check_code(SEED, CONFIG, Mock(call=call), own)]


async def test_stale_and_missing_files_and_other_arguments_are_named(tmp_path: Path) -> None:
    ignored = {".git/a.py": "", "env/pyvenv.cfg": "", "env/bin/a.py": "", "wandb/run/train.py": "", "notes.txt": ""}
    theirs = write(tmp_path / "a", {"train.py": "", "lib/net.py": "new", "data.py": "", **ignored})
    own = write(tmp_path / "b", {"train.py": "", "lib/net.py": "old", "more.py": ""})
    assert await compared([theirs, "--data=a", "-n", "1"], [own, "--data=b", "-n", "1"]) == [
        (Severity.WARNING, "a has other code in lib/net.py; this machine lacks data.py, which a has"),
        (Severity.HINT, "a runs with other arguments (--data)"),
    ]
    write(tmp_path / "b", {"lib/net.py": "new", "data.py": ""})
    ((outcome, fact),) = await compared([theirs], [own])
    assert (outcome, "(3 compared)" in fact) == (Severity.FINE, True)


async def test_of_a_large_project_the_script_and_the_nearest_files_are_compared(tmp_path: Path) -> None:
    files = {"train.py": "", "net.py": "", **{f"deep/{number}.py": "" for number in range(MAX_FILES)}}
    theirs, own = write(tmp_path / "a", files), write(tmp_path / "b", files)
    assert f"({MAX_FILES} compared, which is the limit)" in (await compared([theirs], [own]))[0][1]
    write(tmp_path / "b", {"train.py": "old", "net.py": "old"})
    assert await compared([theirs], [own]) == [(Severity.WARNING, "a has other code in net.py, train.py")]


async def test_a_seed_that_does_not_describe_its_code_is_no_failure() -> None:
    (finding,) = await check_code(SEED, CONFIG, Mock(call=AsyncMock(side_effect=WireError("no"))), ["train.py"])
    assert finding.outcome is Severity.UNKNOWN


def slow_link(bytes_per_s: float) -> Mock:
    """Return a transport with an unlimited send buffer, whose upload arrives at a node at this rate."""

    async def open_(*_, **__) -> Mock:
        up, down = asyncio.Queue(), asyncio.Queue()

        async def arrive() -> bytes | None:
            message = await up.get()
            await asyncio.sleep(len(message or b"") / bytes_per_s)
            return message

        sink = asyncio.create_task(receive_upload(RunId("test"), Mock(receive=arrive, send=down.put)))
        sink.add_done_callback(lambda _: down.put_nowait(None))
        return Mock(send=up.put, end=lambda: up.put(None), receive=down.get, cancel=sink.cancel)

    return Mock(open=open_)


@pytest.mark.parametrize("bytes_per_s", [12_000, 500_000, 50e6])
def test_the_upload_is_measured_where_it_arrives(bytes_per_s: float) -> None:
    measured = run_virtual(reachability._upload_rate(SEED, CONFIG, slow_link(bytes_per_s)))
    assert measured == pytest.approx(bytes_per_s, rel=0.01)


@pytest.mark.parametrize(
    ("transport", "every", "said"),
    [
        (slow_link(1.005e6), "every 50 s", "this machine uploads 1.0 MB/s"),
        (Mock(open=AsyncMock(side_effect=StreamBrokenError("no"))), "every 5 s", "may send more slowly"),
    ],
)
def test_the_slower_direction_sets_the_pace(monkeypatch, transport, every: str, said: str) -> None:
    monkeypatch.setattr(reachability, "request_offer", AsyncMock())
    monkeypatch.setattr(reachability, "_rate", AsyncMock(return_value=10e6))
    seed = Mock(tensors=[TensorSpec("weight", (10**8,), "float32", Segment.PARAMETERS)])
    findings = run_virtual(reachability.measure(seed, CONFIG, transport, None))
    assert every in findings[-1].fact
    assert any(said in finding.fact for finding in findings)


@pytest.mark.parametrize(("run", "confirmed"), [("test", MAX_UPLOAD_PIECES), ("other", 0)])
async def test_a_node_accepts_only_a_short_upload_for_its_own_run(run: str, confirmed: int) -> None:
    stream = Mock(receive=AsyncMock(return_value=encode_upload_piece(UploadPiece(RunId(run)))), send=AsyncMock())
    with pytest.raises(WireError):
        await receive_upload(RunId("test"), stream)
    assert stream.send.await_count == confirmed
