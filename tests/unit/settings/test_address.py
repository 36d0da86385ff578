"""Addresses and seeds that users and peers give."""

from __future__ import annotations

import pytest

from adpsgd_node.settings.address import Seed, SeedKind, parse_seed, split_address


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("gpu-a:7400", ("gpu-a", 7400)),
        ("gpu_a.example.com.:0", ("gpu_a.example.com.", 0)),
        ("[::1]:7400", ("::1", 7400)),
        ("gpü.example:1", ("gpü.example", 1)),
    ],
)
def test_addresses_that_can_be_connected_to_are_split(text: str, expected: tuple[str, int]) -> None:
    assert split_address(text) == expected


@pytest.mark.parametrize(
    "text", ["gpu-a..local:7400", f"{'x' * 64}:7400", "::1:7400", "gpu-a", ":7400", "a b:1", "a:65536"]
)
def test_others_are_refused_before_anything_is_looked_up(text: str) -> None:
    with pytest.raises(ValueError, match="is not an address: expected host:port"):
        split_address(text)


@pytest.mark.parametrize(
    ("text", "kind", "host", "port"),
    [
        ("a:7400", SeedKind.PLAIN, "a", 7400),
        ("[::1]:7400", SeedKind.PLAIN, "::1", 7400),
        ("dns+a://adpsgd.example:7400", SeedKind.ALL, "adpsgd.example", 7400),
        ("dns+a://adpsgd.example.:7400", SeedKind.ALL, "adpsgd.example.", 7400),
        ("dns+srv://_gossip._tcp.adpsgd", SeedKind.SERVICE, "_gossip._tcp.adpsgd", 0),
    ],
)
def test_each_form_of_a_seed_is_read(text: str, kind: SeedKind, host: str, port: int) -> None:
    assert parse_seed(text) == Seed(kind, host, port, text)


@pytest.mark.parametrize(
    "text",
    [
        *("", "a", "a:b", "http://a:1", "dns+aaaa://a:1"),
        *("dns+a://a", "dns+a://:7400", "dns+a://a b:7400", "dns+a://[::1]:7400"),
        *(f"dns+a://{too_long}:7400" for too_long in ("a" * 64, ".".join(["a" * 60] * 5))),
        *("dns+srv://", "dns+srv://gossip", "dns+srv://_gossip._tcp.a:7400", "dns+srv://_gossip._tcp..a"),
    ],
)
def test_any_other_seed_is_refused_with_the_forms_named(text: str) -> None:
    with pytest.raises(ValueError, match=r"host:port, .* dns\+a://name:port .* or dns\+srv://"):
        parse_seed(text)
