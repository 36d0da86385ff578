"""Check the settings in the forms in which launchers give them."""

from __future__ import annotations

import pytest

from adpsgd_node.config import compose
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.errors import ConfigError


@pytest.mark.parametrize(
    ("seeds", "listen", "expected"),
    [
        ("10.0.0.1\n10.0.0.2\n", "127.0.0.1:7500", ("10.0.0.1:7500", "10.0.0.2:7500")),
        ("gpu-a,gpu-b.lab:9000", "127.0.0.1:0", ("gpu-a:7400", "gpu-b.lab:9000")),
        ("fd00::1 [fd00::2]", "127.0.0.1:7400", ("[fd00::1]:7400", "[fd00::2]:7400")),
    ],
)
def test_a_seed_without_a_port_gets_that_of_this_node(seeds: str, listen: str, expected: tuple[str, ...]) -> None:
    assert compose(NodeConfig, None, {"listen": listen}, {"ADPSGD_SEEDS": seeds}).network.seeds == expected


@pytest.mark.parametrize("seed", ["3", "10.0.0", "train.py", "gpu-a:"])
def test_what_is_no_host_is_refused_as_a_seed(seed: str) -> None:
    with pytest.raises(ConfigError, match="host:port"):
        compose(NodeConfig, None, {"seeds": seed}, {})


@pytest.mark.parametrize("key", ["output", "checkpoints"])
@pytest.mark.parametrize("url", ["s3://bucket/run", "gs://bucket", " S3://bucket"])
def test_the_address_of_a_bucket_is_refused_with_the_advice_to_mount_it(key: str, url: str) -> None:
    with pytest.raises(ConfigError, match="mount the bucket"):
        compose(NodeConfig, None, {key: url}, {})
