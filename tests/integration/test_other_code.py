"""Real nodes name the imported module and the option in which they differ, and confirm the upload of `doctor`."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from adpsgd_cli.doctor import reachability
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.ids import Address
from adpsgd_node.net.grpc_transport import GrpcTransport
from support.node_process import PATIENCE_S, NodeProcess, Nodes

SCRIPT = """
import time, torch, adpsgd_node, network
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with adpsgd_node.join(model, optimizer, batch_size=1) as node:
    while not node.should_stop:
        optimizer.zero_grad()
        model(torch.ones(1, 4) * network.SCALE).square().sum().backward()
        optimizer.step()
        time.sleep(0.1)
"""


@pytest.mark.extended
async def test_a_stale_module_and_another_argument_are_named_in_one_warning(nodes: Nodes, monkeypatch) -> None:
    group, seeds = [], []
    for name, scale in (("a", 1.0), ("b", 0.5)):
        (folder := nodes.folder / f"project-{name}").mkdir()
        (folder / "train.py").write_text(SCRIPT)
        (folder / "network.py").write_text(f"SCALE = {scale}")
        script = [str(folder / "train.py"), f"--token=secret-{name}"]
        group.append(nodes.start(name, "--samples=1000000", script=script, seeds=seeds))
        seeds = [(await group[0].up()).self_member.address]
    for node, other in zip(group, "ba", strict=True):
        await node.says(f"{other} with other code in network.py, other arguments (--token).")
        assert node.text().count("other nodes train differently") == 1
        assert f"secret-{other}" not in node.text()

    monkeypatch.setattr(reachability, "SAMPLE_TIMEOUT_S", PATIENCE_S)
    transport = GrpcTransport(Address("127.0.0.1:0"))
    try:
        assert await reachability._upload_rate(Mock(address=seeds[0]), NodeConfig(run="test"), transport) > 0
    finally:
        await transport.close(grace_s=0.0)


@pytest.mark.slow
async def test_a_stale_configuration_that_a_script_reads_before_join_is_named(nodes: Nodes) -> None:
    group, seeds = [], []
    reading = SCRIPT.replace(", network", "\nscale = float(open(__file__.replace('train.py', 'scale.txt')).read())")
    for name, scale in (("a", "1.0"), ("b", "0.5")):
        (folder := nodes.folder / f"project-{name}").mkdir()
        (folder / "train.py").write_text(reading.replace("network.SCALE", "scale"))
        (folder / "scale.txt").write_text(scale)
        group.append(nodes.start(name, "--samples=1000000", script=[str(folder / "train.py")], seeds=seeds, fresh=True))
        seeds = [(await group[0].up()).self_member.address]
    for node, other in zip(group, "ba", strict=True):
        await node.says(f"{other} with other content in scale.txt.")


UNCHANGED = """
import time, torch, network
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for epoch in range(10_000):
    for batch in torch.utils.data.DataLoader(torch.ones(8, 4)):
        optimizer.zero_grad()
        model(batch * network.SCALE).square().sum().backward()
        optimizer.step()
        time.sleep(0.05)
"""


@pytest.mark.extended
async def test_a_new_node_with_another_script_is_refused_until_the_difference_is_named(nodes: Nodes) -> None:
    def start(name: str, scale: float, allowed: str, *arguments: str, seeds: Sequence[str] = ()) -> NodeProcess:
        (folder := nodes.folder / f"project-{name}").mkdir(exist_ok=True)
        (folder / "train.py").write_text(UNCHANGED)
        (folder / "network.py").write_text(f"SCALE = {scale}")
        options = "--auto", f"--allow-different={allowed}", f"--output={folder / 'out'}"
        return nodes.start(name, *options, script=[str(folder / "train.py"), *arguments], seeds=seeds)

    first = start("a", 1.0, "", "--data_dir=/secret-a")
    seeds = [(await first.training()).self_member.address]
    refused = start("b", 0.5, "", "--data_dir=/secret-b", "--resume", seeds=seeds)
    assert await refused.ended() == 7, refused.text()
    assert refused.last_error().count("--allow-different network.py,data-dir") == 1
    assert "secret" not in refused.last_error()
    assert "That is fine" not in refused.text()
    await start("b", 0.5, "network.py,data-dir", "--data_dir=/secret-b", "--resume", seeds=seeds).training()
