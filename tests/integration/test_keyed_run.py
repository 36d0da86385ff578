"""Real nodes that share a key, one that has another, and a cluster that gets its first key."""

from __future__ import annotations

from pathlib import Path

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.errors import JoinError
from support.authority import Authority, key_file
from support.http_page import page
from support.node_process import Nodes


async def test_nodes_with_the_runs_key_train_and_one_with_another_is_told_so(nodes: Nodes, tmp_path: Path) -> None:
    ours, theirs = key_file(tmp_path), key_file(tmp_path, "other.key")
    theirs.chmod(0o644)
    first, second = await nodes.start_run("n0", "n1", options=["--epochs=200", f"--key-file={ours}"])
    status = await first.training()
    await second.training()
    assert status.credentials.startswith("run's key ")
    assert not status.insecure
    metrics = await page(status.http_address, "/metrics")
    assert "adpsgd_certificate_expires_timestamp_seconds" in metrics
    stranger = nodes.start("n2", "--join-timeout=2", f"--key-file={theirs}", seeds=[status.self_member.address])
    assert await stranger.ended() == JoinError.exit_code
    assert "the other node has another run's key" in stranger.last_error()
    assert f"chmod 600 {theirs}" in stranger.text()
    assert "chmod" not in first.text()
    keyless = nodes.start("n3", "--join-timeout=2", seeds=[status.self_member.address])
    assert await keyless.ended() == JoinError.exit_code
    assert "start this node with the run's --key-file" in keyless.last_error()
    secret = ours.read_text().splitlines()[2]
    for node in (first, second, stranger, keyless):
        assert secret not in node.text()
    assert not (await first.status()).problem


async def test_node_that_takes_anothers_name_is_refused_by_its_certificate(nodes: Nodes, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")

    def options(file: str, *names: str) -> list[str]:
        certificate, key = authority.sign(file, *names)
        return [f"--tls-cert={certificate}", f"--tls-key={key}", f"--tls-ca={authority.ca}"]

    first = nodes.start("n0", "--epochs=200", *options("n0", "n0"))
    seeds = [(await first.up()).self_member.address]
    second = nodes.start("n1", "--epochs=200", *options("n1", "n1"), seeds=seeds)
    await first.training()
    await second.training()
    other = nodes.start("n1", *options("n2", "n2"), seeds=seeds, runtime="elsewhere")
    assert await other.ended() == 2
    assert "is issued to n2, not to n1" in other.text()


async def test_insecure_cluster_gets_a_key_and_goes_on_from_its_checkpoint(nodes: Nodes, tmp_path: Path) -> None:
    key = key_file(tmp_path)
    output = tmp_path / "out"
    before = nodes.start("n0", "--insecure", "--epochs=1000", f"--output={output}")
    step = (await before.training()).step
    before.process.terminate()
    assert await before.ended() == UNFINISHED_EXIT_CODE, before.text()
    after = nodes.start("n0", f"--key-file={key}", "--epochs=1000", f"--output={output}")
    assert (await after.training()).samples_total > step
    assert "resuming from a checkpoint" in after.text()
