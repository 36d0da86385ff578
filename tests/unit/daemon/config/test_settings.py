"""The settings of a node: defaults that work, and refusals that name key, value and what was expected."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any, get_origin

import pytest

from adpsgd_node.config import compose, settings
from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.core.membership.config import PRESETS
from adpsgd_node.core.topology.graphs import TOPOLOGIES
from adpsgd_node.daemon.config.settings import (
    MAX_CHUNK_BYTES,
    AlgorithmName,
    MembershipPreset,
    NodeConfig,
    PairingName,
    TopologyName,
    default_name,
)
from adpsgd_node.daemon.config.unknown_settings import OTHER_NAMES
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import valid_name
from adpsgd_node.settings.setting import choice
from adpsgd_node.wire import limits


def composed(**flags: object) -> NodeConfig:
    return compose(NodeConfig, None, flags, {})


def test_defaults_are_a_node_that_only_this_machine_reaches() -> None:
    network = composed().network
    assert (network.listen, network.http_address, network.insecure) == ("127.0.0.1:7400", "127.0.0.1:8400", False)
    assert composed(run="r", name="n").folder == Path("runs/r/n")
    assert composed(output="elsewhere").folder == Path("elsewhere")


def test_loopback_needs_no_permission() -> None:
    for host in ("127.8.8.8", "localhost", "[::1]"):
        assert composed(listen=f"{host}:7400").network.http_address == f"{host}:8400"
    assert composed(listen="127.0.0.1:0").network.http_address == "127.0.0.1:0", "the system chooses both ports"


def test_with_a_key_or_permission_a_node_listens_beyond_this_machine_and_dials_from_behind_a_firewall() -> None:
    assert composed(listen="10.0.0.1:7400", key_file="run.key").network.secure
    assert composed(tls_cert="a", tls_key="b", tls_ca="c", listen="10.0.0.1:7400").network.secure
    assert composed(outbound_only=True, seeds="a:1", key_file="run.key").network.secure
    assert composed(listen="0.0.0.0:7400", outbound_only=True, seeds="a:1", insecure=True).network.advertise == ""
    network = composed(listen="0.0.0.0:7400", advertise="node-1.example:7400", insecure=True).network
    assert network.http_address == "127.0.0.1:8400"  # further by an address given on purpose


def test_every_kind_of_setting_is_read_from_text() -> None:
    seeds = ("a:1", "[::1]:2", "dns+a://b.example:2", "dns+srv://_gossip._tcp.c")
    config = composed(seeds=", ".join(seeds), codec="bf16", topology="custom", edges="a:b,b:c", epochs="2.5", seed="7")
    assert (config.network.seeds, config.exchange.edges) == (seeds, (("a", "b"), ("b", "c")))
    assert (config.exchange.codec, config.target.epochs, config.seed) == (CodecChoice.BF16, 2.5, 7)


def test_settings_are_read_as_people_type_them() -> None:
    config = composed(
        seeds="a:1 b:2\nc:3,", algorithm="AD-PSGD", topology="Ring", samples="200k", join_timeout_s="5m",
        chunk_bytes="64KiB", donor_bytes_per_s="10MB/s", max_slowdown="5%", tolerance="0.2%",
    )  # fmt: skip
    assert config.network.seeds == ("a:1", "b:2", "c:3")
    assert (config.algorithm, config.exchange.topology) == (AlgorithmName.AD_PSGD, TopologyName.RING)
    assert (config.target.samples, config.network.join_timeout_s) == (200_000, 300.0)
    assert (config.exchange.chunk_bytes, config.joining.donor_bytes_per_s) == (65536, 10_000_000)
    assert (config.exchange.max_slowdown, config.target.tolerance) == (5.0, 0.002)


def test_number_with_a_unit_in_its_name_takes_units() -> None:
    for setting in settings(NodeConfig):
        if re.search(r"_(s|ms|bytes|per_s|mbps)$", setting.name):
            assert get_origin(setting.form) is Annotated, setting.name


@pytest.mark.parametrize(
    ("variable", "advice"),
    [
        ("ADPSGD_PORT", r"did you mean ADPSGD_LISTEN \(--listen\)\?"),
        ("ADPSGD_PEERS", r"did you mean ADPSGD_SEEDS \(--seeds\)\?"),
        ("ADPSGD_JOIN_TIMEOUT", r"did you mean ADPSGD_JOIN_TIMEOUT_S\?"),
        ("ADPSGD_ZZZ", r"known settings are ADPSGD_ADASCALE, "),
    ],
)
def test_setting_by_another_name_is_refused_with_the_right_one(variable: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=f"unknown setting {variable} in the environment: {advice}"):
        compose(NodeConfig, None, {}, {variable: "7400"})


OUTBOUND = {"outbound_only": True, "seeds": "127.0.0.1:1"}
ALLREDUCE = {"algorithm": "allreduce", "world_size": "2"}


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"name": "no/slash"}, "name = 'no/slash'"),
        ({"run": "-"}, "run = '-'"),
        *(({"listen": text}, f"listen = '{text}': .*host:port") for text in ("127.0.0.1", "a:70000", "::1:7400")),
        *(({"listen": text}, f"listen = '{text}': .*--insecure") for text in ("10.0.0.1:7400", "localhost.example:1")),
        *(({"advertise": text}, f"advertise = '{text}'") for text in ("0.0.0.0:7400", "host:0")),
        ({"listen": "127.0.0.1:65000"}, "http = '': .*65000"),
        ({"seeds": "a:1,b:"}, "seeds = 'b:'"),
        *(({"seeds": text}, "seeds = '.*a:0': .*with the port") for text in ("a:0", "dns+a://a:0")),
        ({"seeds": "dns+aaaa://a:1"}, r"expected .*dns\+a://"),
        ({"seeds": ",".join(f"h{i}:1" for i in range(65))}, "seeds = '65 addresses': .*64"),
        ({"outbound_only": True}, "seeds = '': .*--outbound-only"),
        ({"outbound_only": True, "seeds": "a:1"}, "seeds = 'a:1': .*only this"),
        ({"insecure": True, "key_file": "k"}, "insecure = True: .*key_file"),
        ({"tls_cert": "c", "tls_key": "k"}, "tls_ca = '': .*because tls_cert"),
        ({"tls_ca": "c", "key_file": "k"}, "key_file = k: .*tls_ca"),
        ({"join_timeout_s": "-1"}, "join_timeout_s = -1.0: .*0 to 604800.*--join-timeout"),
        *(
            ({"algorithm": "a-psgd", "servers": text}, f"servers = '{text}': .*1 to 64")
            for text in ("", "a,a", "a,b c")
        ),
        ({"servers": "a"}, "servers = 'a': .*a-psgd"),
        ({"algorithm": "a-psgd", "servers": "w", "name": "w", **OUTBOUND}, "outbound_only = True: .*--servers"),
        ({"algorithm": "allreduce"}, "world_size = 0: .*1 to 1024"),
        ({**ALLREDUCE, "world_size": "1025"}, "world_size = 1025"),
        ({"world_size": "3"}, "world_size = 3: expected 0"),
        ({**ALLREDUCE, "key_file": "k"}, "algorithm = allreduce: .*unencrypted"),
        ({**ALLREDUCE, **OUTBOUND}, "outbound_only = True: .*allreduce"),
        ({**ALLREDUCE, "leave_out_outliers": True}, "leave_out_outliers = True"),
        ({"topology": "rign"}, "complete, ring, exponential, hypercube, custom; did you mean ring"),
        ({"topology": "custom"}, "edges = ''"),
        ({"edges": "a:b"}, "topology = complete: expected custom"),
        ({"topology": "custom", "edges": "a:a"}, "edges = 'a:a'"),
        ({"pairing": "bipartite"}, "topology = complete .*topology = ring"),
        ({"pairing": "bipartite", "topology": "custom", "edges": "x:a,a:b,b:c,c:a"}, "between b, a, c .*odd"),
        ({"pairing": "bipartite", "topology": "ring", "algorithm": "d-psgd"}, "pairing = bipartite: .*not d-psgd"),
        ({"codec": "fp16"}, "codec = 'fp16': .*auto, fp32, bf16, int8, int4"),
        ({"chunk_bytes": "1024"}, "chunk_bytes = 1024: .*4 KiB to 16 MiB"),
        ({"chunk_bytes": "5000"}, "chunk_bytes = 5000: .*such as 4096"),
        ({"window": "65"}, "window = 65: .*1 to 64"),
        ({"max_inbound": "3"}, "max_inbound = 3: .*1 to 2"),
        *(({key: "0"}, f"{key} = 0.*above 0") for key in ("exchanges_per_step", "max_slowdown", "epochs", "steps")),
        *(({"samples": text}, "samples = .*above 0, at most 9223372036854775807") for text in ("0", "1e30")),
        ({"samples": "5", "steps": "2"}, "steps = 2: .*samples = 5 "),
        ({"epochs": "1.5", "steps": "2"}, "steps = 2: .*epochs = 1.5 "),
        ({"epochs": "1", "samples": "5"}, "samples = 5: .*epochs = 1 "),
        ({"tolerance": "2"}, "tolerance = 2.0: .*at most 1"),
        *(({key: "-1"}, f"{key} = -1.*expected 0 to") for key in ("max_restarts", "seed", "emulate_step_ms")),
        ({"seed": "a:7400"}, "belong in --seeds"),
        ({"slow": "a=2,a=3"}, "slow = 'a=3': .*a has two"),
        ({"slow": ",".join(f"n{i}=2" for i in range(4097))}, "slow = '4097 entries': .*4096"),
        ({"emulate_link_mbps": "1e7"}, "emulate_link_mbps = 10000000.0: .*0 to 1000000"),
    ],
)
def test_unusable_setting_is_refused_by_name(flags: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        composed(**flags)


@pytest.mark.parametrize(
    "graph", [{"topology": "ring"}, {"topology": "hypercube"}, {"topology": "custom", "edges": "a:b,b:c,c:d,d:a"}]
)
def test_graphs_that_have_two_sides_can_be_split(graph: dict[str, Any]) -> None:
    assert composed(pairing="bipartite", **graph).exchange.pairing is PairingName.BIPARTITE
    assert composed(**graph).exchange.pairing is PairingName.ANY


@pytest.mark.parametrize("hostname", ["Box_1.example", "-odd-", "ä ö", "x" * 80, "..."])
def test_default_name_is_valid_whatever_the_host_is_called(hostname: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: hostname)
    assert valid_name(default_name())


def test_a_counter_in_a_stored_file_or_environment_is_ignored(tmp_path: Path) -> None:
    (path := tmp_path / "node.toml").write_text('[trainer]\nauto = true\ncounter = ["step"]\n')
    assert compose(NodeConfig, path, {}, {"ADPSGD_COUNTER": "none"}) == composed(auto=True)


def test_names_of_settings_are_unique_and_other_names_lead_to_them() -> None:
    names = [setting.name for setting in settings(NodeConfig)]
    assert len(names) == len(set(names)) == len({setting.flag for setting in settings(NodeConfig)})
    assert set(OTHER_NAMES.values()) <= set(names)
    assert set(OTHER_NAMES).isdisjoint(names)


def test_names_and_limits_offered_here_are_those_of_the_core_and_the_wire() -> None:
    assert {choice(name) for name in TopologyName} == set(TOPOLOGIES)
    assert {choice(name) for name in MembershipPreset} == set(PRESETS)
    assert limits.MAX_CHUNK_BYTES == MAX_CHUNK_BYTES


def test_only_with_allreduce_a_script_that_died_is_never_started_again() -> None:
    assert composed(max_restarts="5").max_restarts == 5
    assert composed(max_restarts="5", algorithm="allreduce", world_size="2").max_restarts == 0


def test_each_node_takes_the_entry_with_its_own_name() -> None:
    handicap = composed(slow="a=2, b=10.5", slow_link="b=100", emulate_step_ms="50", emulate_link_mbps="80").handicap
    assert [handicap.slow_factor(name) for name in "abc"] == [2.0, 10.5, 1.0]
    assert [handicap.link_factor(name) for name in "abc"] == [1.0, 100.0, 1.0]
    assert (handicap.emulate_step_s, handicap.link_bytes_per_s) == pytest.approx((0.05, 10e6))
    assert (composed().handicap.emulate_step_s, composed().handicap.link_bytes_per_s) == (0.0, 0.0)


@pytest.mark.parametrize("key", ["slow", "slow_link"])
@pytest.mark.parametrize("entry", ["a", "a=", "a=x", "=2", "a=0.5", "a=-2", "a=nan", "a=inf", "a=10001", "no/name=2"])
def test_unusable_entry_is_quoted_with_the_form_wanted(key: str, entry: str) -> None:
    with pytest.raises(ConfigError, match=f"{key} = '{entry}': expected NODE=FACTOR"):
        composed(**{key: f"b=2,{entry}"})
