from __future__ import annotations

import pytest

from adpsgd_node.core.membership.config import MAX_UPDATES_PER_PACKET, PRESETS, MembershipConfig, membership_preset
from adpsgd_node.core.membership.roster import least_suspicion_s
from adpsgd_node.errors import ConfigError


def test_unknown_preset_is_refused_with_the_known_ones() -> None:
    with pytest.raises(ConfigError, match=r"'moon'.*lan, local, wan"):
        membership_preset("moon")


@pytest.mark.parametrize("name", PRESETS)
def test_every_preset_lets_a_suspect_live_longer_than_a_whole_probe(name: str) -> None:
    config = membership_preset(name)
    probe_s = config.ack_timeout_s + config.indirect_timeout_s + config.probe_interval_s
    assert least_suspicion_s(config, 2) >= max(3.0, probe_s)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("probe_interval_s", value) for value in (0, -1.0, float("nan"))),
        ("suspicion_max_factor", 0.5),
        ("updates_per_packet", MAX_UPDATES_PER_PACKET + 1),
    ],
)
def test_value_out_of_range_is_refused_by_name(name: str, value: float) -> None:
    with pytest.raises(ConfigError, match=rf"membership\.{name}"):
        MembershipConfig(**{name: value})
