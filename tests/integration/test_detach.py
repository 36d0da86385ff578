"""Nodes of `--detach` outlive their command, keep the token secret, and continue by the commands that they print."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.model_file import read_metadata
from adpsgd_node.daemon.control.admin import daemon_pid, fetch_status
from adpsgd_node.daemon.control.node_files import socket_path
from adpsgd_node.net.tls.run_key import read_keys
from support.command import command
from support.forked_script import MARK
from support.http_page import page
from support.node_process import PATIENCE_S, TRAINER, Nodes

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

LOCAL = ("--membership=local", "--http=127.0.0.1:0", "--listen=127.0.0.1:0")
PRIVATE = "runs/.adpsgd-private"


async def type_in(nodes: Nodes, machine: str, line: str) -> subprocess.CompletedProcess[str]:
    """Run a shell command of `adpsgd-node` in the folder of a machine."""
    words, folder = shlex.split(line), nodes.folder / machine
    folder.mkdir(exist_ok=True)
    start = words.index("adpsgd-node")
    variables = {MARK: nodes.mark, **dict(word.split("=", 1) for word in words[:start])}
    return await command(nodes.runtime, *words[start + 1 :], cwd=folder, **variables)


def of_processes(nodes: Nodes, file: str) -> dict[object, bytes]:
    """Return a file in /proc of each process that the test has started."""
    files: dict[object, bytes] = {}
    for pid in nodes._marked():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            files[pid, file] = Path(f"/proc/{pid}/{file}").read_bytes()
    return files


async def test_detached_nodes_show_the_token_only_once_and_continue_by_what_they_print(nodes: Nodes) -> None:
    up = ["adpsgd-node", "up", "--detach", *LOCAL]
    first = await type_in(nodes, "a", shlex.join([*up, "--invite", "--name=a", "--samples=9999999", str(TRAINER)]))
    assert first.returncode == 0, first.stderr
    token = shlex.split(first.stdout)[0].removeprefix("ADPSGD_JOIN=")
    options = ["--name=b", "--log-level=debug", str(TRAINER)]
    second = await type_in(nodes, "b", f"ADPSGD_JOIN={token} {shlex.join([*up, *options])}")
    assert second.returncode == 0, second.stderr

    seen: dict[object, bytes] = {"output": (first.stderr + second.stdout + second.stderr).encode()}
    sockets = {name: socket_path(nodes.runtime / "adpsgd-node", "default", name) for name in "ab"}
    for name, path in sockets.items():
        status = await fetch_status(path, PATIENCE_S)
        assert status.step > 0
        assert os.getsid(daemon_pid(path)) == daemon_pid(path), "no terminal's signal reaches it"
        for route in ("/", "/status", "/history", "/explain", "/metrics", "/readyz"):
            seen[name, route] = (await page(status.http_address, route)).encode()
    seen |= of_processes(nodes, "cmdline") | of_processes(nodes, "environ")
    assert any(f"--key-file={PRIVATE}/run-".encode() in content for content in of_processes(nodes, "cmdline").values())

    assert "adpsgd-node logs -f b" in second.stderr
    following = asyncio.create_task(type_in(nodes, "b", "adpsgd-node logs -f b"))
    drained = await type_in(nodes, "b", second.stderr.partition("To stop:")[2])
    again = drained.stdout.partition("To continue the run, type: ")[2]
    assert again, drained.stdout + drained.stderr
    assert (await following).stdout.endswith(again)
    exported = await type_in(nodes, "b", re.findall("`(.*?)`", drained.stdout)[0])
    samples = read_metadata(Path(exported.stdout.strip()))["samples"]
    assert f"at {samples} of 9999999 samples (" in drained.stdout
    continued = await type_in(nodes, "b", again)
    assert continued.returncode == 0, continued.stderr
    assert (await fetch_status(sockets["b"], PATIENCE_S)).samples_total > int(samples)
    assert (await type_in(nodes, "b", again)).returncode == 5, "the running node is not taken for the new one"

    for name in "ba":
        seen[name, "drain"] = (await type_in(nodes, name, f"adpsgd-node drain {name}")).stdout.encode()
        seen[name, "explain"] = (await type_in(nodes, name, f"adpsgd-node explain {name}")).stdout.encode()
    files = (path for top in (nodes.folder, nodes.runtime) for path in top.rglob("*") if path.is_file())
    seen |= {path: path.read_bytes() for path in files}
    (key,) = read_keys(first_key := nodes.folder / "a" / PRIVATE / "run.key")
    private = key.private.private_numbers().private_value.to_bytes(32)
    secrets = [token[8:50].encode(), key.pem().splitlines()[3].encode(), private, private.hex().encode()]
    found = {place for place, content in seen.items() if any(secret in content for secret in secrets)}
    assert found == {first_key, nodes.folder / "b" / PRIVATE / f"run-{key.fingerprint}.key"}


@pytest.mark.slow
async def test_detach_ends_with_the_error_and_the_code_of_a_node_that_fails(nodes: Nodes) -> None:
    words = ["adpsgd-node", "up", "--detach", *LOCAL, str(TRAINER), "--never-join"]
    ended = await type_in(nodes, "a", shlex.join(words))
    assert ended.returncode == 9
    assert "did not take part in the run" in ended.stderr
    (stored,) = (nodes.folder / "a" / PRIVATE).glob("*.sh")
    assert ended.stderr.endswith(f"type: bash {stored}\n")
    assert stored.read_text().endswith(f" {shlex.join(words)}\n")
