"""Where seeds lead: names with many addresses, asked of this machine's own resolver, and what is kept of answers."""

from __future__ import annotations

import asyncio
import random
import socket

import pytest

from adpsgd_node.daemon.membership import resolve
from adpsgd_node.daemon.membership.resolve import SeedResolver, look_up
from adpsgd_node.errors import UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import MAX_SEEDS, Seed, parse_seed

PLAIN = parse_seed("a:1")
MANY = parse_seed("dns+a://many:7")
SERVICE = parse_seed("dns+srv://_gossip._tcp.x.example.")


class Script:
    """Look-ups that answer as told: with addresses, or with the reason of a failure."""

    def __init__(self, answers: dict[Seed, list[str] | str]) -> None:
        self.answers = answers
        self.asked: list[Seed] = []
        self.answering = asyncio.Event()
        self.answering.set()

    async def __call__(self, seed: Seed) -> list[Address]:
        self.asked.append(seed)
        await self.answering.wait()
        if isinstance(answer := self.answers[seed], str):
            raise UnreachableError(answer)
        return [Address(text) for text in answer]


def resolver(script: Script, *seeds: Seed) -> SeedResolver:
    return SeedResolver(seeds, random.Random(1), script)


async def test_plain_seeds_alone_need_no_look_up() -> None:
    alone = resolver(Script({}), PLAIN)
    assert not alone.needed
    assert alone.plain == ("a:1",)
    assert await alone.resolve() == (("a:1",), ())


async def test_addresses_of_all_seeds_are_given_and_those_that_lead_nowhere_named() -> None:
    script = Script({MANY: ["10.0.0.1:7", "10.0.0.2:7"], SERVICE: "no such name"})
    addresses, nowhere = await resolver(script, PLAIN, MANY, SERVICE).resolve()
    assert addresses[0] == "a:1"
    assert set(addresses) == {"a:1", "10.0.0.1:7", "10.0.0.2:7"}
    assert nowhere == (f"{SERVICE}: no such name",)


@pytest.mark.parametrize("worse", [[], "no such name"])
async def test_answer_that_says_nothing_takes_no_address_away(worse: list[str] | str) -> None:
    script = Script({MANY: ["10.0.0.1:7"]})
    names = resolver(script, MANY)
    await names.resolve()
    script.answers[MANY] = worse
    assert await names.resolve() == (("10.0.0.1:7",), ())
    script.answers[MANY] = ["10.0.0.9:7"]
    assert await names.resolve() == (("10.0.0.9:7",), ())


async def test_one_name_with_a_thousand_addresses_leaves_room_for_the_others_and_keeps_its_choice() -> None:
    everyone = [f"10.0.{number // 256}.{number % 256}:7" for number in range(1000)]
    script = Script({MANY: everyone, SERVICE: ["s:1"]})
    names = resolver(script, MANY, PLAIN, SERVICE)
    first, _ = await names.resolve()
    assert len(first) == MAX_SEEDS
    assert {"a:1", "s:1"} < set(first)
    random.Random(2).shuffle(everyone)
    script.answers[MANY] = everyone[500:]
    second, _ = await names.resolve()
    kept = {address for address in first if address in everyone[500:]}
    assert kept <= set(second)
    assert set(second) <= {"a:1", "s:1", *everyone[500:]}


async def test_slow_look_up_is_not_asked_twice_and_its_answer_counts_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolve, "LOOKUP_TIMEOUT_S", 0.01)
    script = Script({MANY: ["10.0.0.1:7"]})
    script.answering.clear()
    names = resolver(script, MANY, MANY)
    for _ in range(3):
        addresses, nowhere = await names.resolve()
        assert addresses == ()
        assert "no answer" in nowhere[0]
    assert script.asked == [MANY]
    script.answering.set()
    assert await names.resolve() == (("10.0.0.1:7",), ())


async def test_all_addresses_of_a_name_are_those_the_system_knows() -> None:
    wanted = {entry[4][0] for entry in socket.getaddrinfo("localhost", 7, type=socket.SOCK_STREAM)}
    found = await look_up(parse_seed("dns+a://localhost:7"))
    assert set(found) == {f"[{address}]:7" if ":" in str(address) else f"{address}:7" for address in wanted}


async def test_name_that_nobody_knows_is_a_failure_with_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(UnreachableError, match="not known"):
        await look_up(parse_seed("dns+a://nobody.invalid:7"))
