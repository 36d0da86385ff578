"""What deploys a node names the version that is built here, and settings that it knows."""

from __future__ import annotations

import re
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_node.config import compose
from adpsgd_node.core.ending.leaving import USUAL_TOTAL_S
from adpsgd_node.daemon.config.settings import NodeConfig
from support.typed_page import PageCodeBlocks

ROOT = Path(__file__).parents[2]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]

PLACES = {
    "adpsgd_node/ids.py": r'RELEASE = "([^"]+)"',
    "Dockerfile": r'image\.version="([^"]+)"',
    "compose.yaml": r"image: adpsgd-node:(\S+)",
    "k8s/base/kustomization.yaml": r'newTag: "([^"]+)"',
    "k8s/components/gpu/kustomization.yaml": r'newTag: "([^"]+)-cuda"',
    "k8s/README.md": r"docker build -t adpsgd-node:(\S+) \.\n",
}


@pytest.mark.parametrize("place", PLACES)
def test_it_names_this_version(place: str) -> None:
    found = re.search(PLACES[place], (ROOT / place).read_text())
    assert found is not None, f"{place} names no version: is the pattern of this test out of date?"
    assert found[1] == VERSION


def test_each_package_of_the_image_has_one_index() -> None:
    assert "extra-index-url" not in (ROOT / "Dockerfile").read_text().lower().replace("_", "-")


ENVIRONMENT = {
    "ADPSGD_NAME": "adpsgd-0",
    "ADPSGD_RUN": "digits",
    "ADPSGD_OUTPUT": "/runs/digits",
    "ADPSGD_ADVERTISE": "adpsgd-0.adpsgd:7400",
    "ADPSGD_KEY_FILE": "run.key",
}
"""What the pod, or the host's own file, adds."""
LEAST_MARGIN_S = 10.0
"""From the end of a node's own limit to the moment at which it is killed."""


def file_config(place: str) -> NodeConfig:
    return compose(NodeConfig, ROOT / place, {}, ENVIRONMENT)


def kill_after_s(place: str, pattern: str) -> float:
    found = re.search(pattern, (ROOT / place).read_text())
    assert found is not None, f"{place} says not when a node is killed: is the pattern of this test out of date?"
    return float(found[1])


def test_the_gpu_overlay_gives_a_node_the_time_that_it_tells_it_to_take() -> None:
    place = "k8s/components/gpu/gpu.yaml"
    told = re.search(r'ADPSGD_DRAIN_TIMEOUT_S\n +value: "(\d+)"', (ROOT / place).read_text())
    assert told is not None
    config = compose(NodeConfig, None, {}, {"ADPSGD_DRAIN_TIMEOUT_S": told[1]})
    assert config.drain_timeout_s == float(told[1])
    assert kill_after_s(place, r"terminationGracePeriodSeconds: (\d+)") >= config.drain_timeout_s + LEAST_MARGIN_S


@pytest.mark.parametrize(
    ("settings", "killer", "pattern"),
    [
        ("k8s/base/node.toml", "k8s/base/statefulset.yaml", r"terminationGracePeriodSeconds: (\d+)"),
        ("deploy/node.toml", "deploy/adpsgd-node@.service", r"TimeoutStopSec=(\d+)"),
    ],
)
def test_its_settings_are_known_and_leave_a_node_time_to_leave(settings: str, killer: str, pattern: str) -> None:
    config = file_config(settings)
    assert config.network.secure
    assert kill_after_s(killer, pattern) >= config.drain_timeout_s + LEAST_MARGIN_S


def test_a_users_script_has_the_settings_of_the_base_but_runs_unchanged_and_without_a_target() -> None:
    base, own = file_config("k8s/base/node.toml"), file_config("k8s/overlays/user-script/node.toml")
    assert base.target.epochs == 20, "users' overlays inherit it"
    assert own == replace(base, target=replace(base.target, epochs=None), trainer=replace(base.trainer, auto=True))
    assert "adpsgd" not in (ROOT / "k8s/overlays/user-script/train.py").read_text()


def test_nothing_that_runs_a_users_script_overrides_its_length() -> None:
    for place in ("deploy/node.toml", "examples/node.toml", "k8s/overlays/user-script/node.toml"):
        target = tomllib.loads((ROOT / place).read_text()).get("target", {})
        assert not target.keys() & {"epochs", "steps", "samples"}, place
    for place in ("compose.yaml", "deploy/adpsgd-node@.service", "k8s/base/statefulset.yaml"):
        assert not re.search("ADPSGD_(EPOCHS|STEPS|SAMPLES)", (ROOT / place).read_text()), place


def test_readme_scrapes_the_pods_as_the_whole_configuration_does() -> None:
    shown = PageCodeBlocks((ROOT / "README.md").read_text(), "yaml").take("scrape_configs")
    assert shown in (ROOT / "deploy/prometheus-kubernetes.yml").read_text()


def test_systemd_gives_up_a_node_that_cannot_join_any_more() -> None:
    """As one whose run the others have finished while its host was down."""
    unit = dict(re.findall(r"^(\w+)=(\d+)h?$", (ROOT / "deploy/adpsgd-node@.service").read_text(), re.MULTILINE))
    attempt_s = file_config("deploy/node.toml").network.join_timeout_s + float(unit["RestartSec"])
    assert "StartLimitIntervalSec" in unit, "by default systemd counts the starts of 10 s: it would never give up"
    assert float(unit["StartLimitIntervalSec"]) * 3600 > 2 * attempt_s * int(unit["StartLimitBurst"])


def test_systemd_takes_a_stop_before_the_runs_end_for_no_failure() -> None:
    (codes,) = re.findall(r"^SuccessExitStatus=(.*)", (ROOT / "deploy/adpsgd-node@.service").read_text(), re.MULTILINE)
    assert str(file_config("deploy/node.toml").unfinished_exit_code) in codes.split()


def test_compose_leaves_a_node_time_to_leave() -> None:
    given = dict(re.findall(r"^  (ADPSGD_\w+): \"?([^\"\n]+?)\"?$", (ROOT / "compose.yaml").read_text(), re.MULTILINE))
    given |= {"ADPSGD_NAME": "node-0", "ADPSGD_ADVERTISE": "node-0:7400"}
    config = compose(NodeConfig, None, {}, given)
    assert len(given) >= 9
    limit_s = config.drain_timeout_s or USUAL_TOTAL_S
    assert kill_after_s("compose.yaml", r"stop_grace_period: (\d+)s") >= limit_s + LEAST_MARGIN_S


def test_no_deployment_lets_strangers_in() -> None:
    deployed = ["compose.yaml", "docs/deployment/slurm.md", "docs/deployment/systemd.md", "examples/node.toml"]
    files = [*(ROOT / "k8s").rglob("*.*ml"), *(ROOT / "deploy").rglob("*.*"), *(ROOT / place for place in deployed)]
    assert len(files) > 20
    assert [str(file) for file in files if "insecure" in file.read_text().lower()] == []
    assert "ADPSGD_KEY_FILE" in (ROOT / "k8s/base/statefulset.yaml").read_text()


@pytest.mark.parametrize(
    "place", ["deploy/prometheus.yml", "docs/reference/alerts.md", "docs/guide/connecting-machines.md"]
)
def test_whoever_is_sent_to_prometheus_is_told_to_open_the_port_of_its_targets(place: str) -> None:
    (port,) = set(re.findall(r'"node-\d:(\d+)"', (ROOT / "deploy/prometheus.yml").read_text()))
    opened = re.findall(r'(?:--http |http = ")0\.0\.0\.0:(\d+)', (ROOT / place).read_text())
    assert opened
    assert set(opened) == {port}


def test_prometheus_reaches_the_nodes_of_compose_and_of_the_systemd_unit() -> None:
    assert "ADPSGD_HTTP: 0.0.0.0:8400" in (ROOT / "compose.yaml").read_text()
    assert file_config("deploy/node.toml").network.http == "0.0.0.0:8400"
