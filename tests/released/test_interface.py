"""A program written against the released one keeps working: names only ever join those that it may rely on.

`written/` holds what the releases gave their users to begin with, as it stood there. The files `interface.json` in
`stored/` hold the names; the scripts `make_COMMIT.py` have asked the released programs for them.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from adpsgd_node.config import compose
from adpsgd_node.daemon.config.settings import NodeConfig
from support.node_process import Nodes, trainer
from support.patience import on_clock
from support.released import end_of, pages

FOLDER = Path(__file__).parent
RELEASES: list[dict[str, list[str]]] = [
    json.loads(path.read_text()) for path in FOLDER.glob("stored/**/interface.json")
]
RELEASED = {kind: [name for one in RELEASES for name in one.get(kind, [])] for kind in sorted(set().union(*RELEASES))}
REMOVED = re.compile(r"PlaneError|UnknownCallError|acceleration|rate.correction|[._]counter$", re.IGNORECASE)
"""The names that were removed on purpose. The changelog gives the replacement of each."""
README_SCRIPT = """
import torch

data = [0] * 640
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loss = torch.zeros(())
{snippet}
print("the snippet has ended")
"""


@pytest.fixture(scope="module")
def today() -> dict[str, list[str]]:
    script = [sys.executable, str(FOLDER / "interface.py")]
    names: dict[str, list[str]] = json.loads(
        subprocess.run(script, check=True, capture_output=True, timeout=on_clock(100)).stdout
    )
    return names


@pytest.mark.parametrize("kind", [kind for kind in RELEASED if kind != "pages"])
def test_every_name_is_still_there(today: dict[str, list[str]], kind: str) -> None:
    assert RELEASED[kind]
    assert [name for name in sorted(set(RELEASED[kind]) - set(today[kind])) if not REMOVED.search(name)] == []


async def test_every_page_and_key_is_still_there(nodes: Nodes) -> None:
    node = nodes.start("a", script=trainer())
    status = await node.training()
    assert sorted(set(RELEASED["pages"]) - set(await pages(status.http_address))) == []


def test_its_example_of_a_configuration_file_is_read() -> None:
    config = compose(NodeConfig, FOLDER / "written/node.toml", {}, {})
    assert (config.name, config.run, config.exchange.window, config.target.epochs) == (
        "rack1-gpu0",
        "resnet-march",
        6,
        90,
    )


async def test_its_example_runs_under_a_node(nodes: Nodes) -> None:
    node = nodes.start("a", "--samples=20000", script=[str(FOLDER / "written/plain_loop.py")])
    assert await end_of(node) == 0, node.text()
    assert node.model.exists()


@pytest.mark.slow
def test_its_example_starts_a_daemon_of_its_own(nodes: Nodes) -> None:
    ended = run_alone(nodes, FOLDER / "written/plain_loop.py")
    assert ended.returncode == 0, ended.stdout
    assert (nodes.folder / "out/model.safetensors").exists()


@pytest.mark.slow
def test_the_snippet_of_its_readme_runs(nodes: Nodes) -> None:
    snippet = (FOLDER / "written/readme_snippet.txt").read_text()
    script = nodes.folder / "script.py"
    step = "optimizer.zero_grad(); loss = model(torch.ones(64, 4)).square().mean(); loss.backward(); optimizer.step()"
    assert "...  #" in snippet
    script.write_text(README_SCRIPT.format(snippet=snippet.replace("...  #", f"{step}  #")))
    ended = run_alone(nodes, script)
    assert ended.returncode == 0, ended.stdout
    assert "the snippet has ended" in ended.stdout


async def test_the_examples_of_version_0_3_work(nodes: Nodes) -> None:
    assert compose(NodeConfig, FOLDER / "written/2b954a5e/node.toml", {}, {}).name
    node = nodes.start("a", "--epochs=1", script=[str(FOLDER / "written/2b954a5e/plain_loop.py")])
    assert await end_of(node) == 0, node.text()
    assert node.model.exists()


def test_the_configuration_file_for_systemd_of_version_0_4_is_read() -> None:
    config = compose(NodeConfig, FOLDER / "written/b4f973a7/node.toml", {}, {})
    assert (config.run, config.target.epochs) == ("resnet-march", 90)


def test_the_example_of_a_configuration_file_of_version_0_5_is_read() -> None:
    config = compose(NodeConfig, FOLDER / "written/4d27ec06/node.toml", {}, {})
    assert (config.run, config.target.epochs) == ("resnet-march", 90)


def test_the_configuration_file_for_kubernetes_of_version_0_6_is_read() -> None:
    config = compose(NodeConfig, FOLDER / "written/2e446208/node.toml", {}, {"ADPSGD_INSECURE": "true"})
    assert (config.trainer.auto, config.target.stay) == (True, True)


def test_the_configuration_file_for_kubernetes_of_version_0_9_is_read() -> None:
    config = compose(NodeConfig, FOLDER / "written/271c6821/node.toml", {}, {"ADPSGD_INSECURE": "true"})
    assert (config.trainer.auto, config.target.stay) == (True, True)


@pytest.mark.slow
async def test_the_unchanged_example_of_version_0_7_trains(nodes: Nodes) -> None:
    node = nodes.start("a", "--auto", "--steps=50", script=[str(FOLDER / "written/94102814/regression.py")])
    assert await end_of(node) == 0, node.text()
    assert "held-out loss" in node.text()
    assert node.model.exists()


def run_alone(nodes: Nodes, script: Path) -> subprocess.CompletedProcess[str]:
    """Run a script with Python alone: `join` starts its daemon, which takes its options from the environment."""
    options = {"SAMPLES": "20000", "OUTPUT": str(nodes.folder / "out"), "LISTEN": "127.0.0.1:0", "HTTP": "127.0.0.1:0"}
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ADPSGD_")}
    environment |= {f"ADPSGD_{name}": value for name, value in options.items()}
    return subprocess.run(
        [sys.executable, str(script)],
        env=environment | {"XDG_RUNTIME_DIR": str(nodes.runtime)},
        cwd=nodes.folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=on_clock(100),
        check=False,
    )
