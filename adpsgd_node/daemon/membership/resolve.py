"""Look up the addresses of seeds: names with many addresses, and SRV records.

The system resolves names to addresses (`getaddrinfo`), so that /etc/hosts and the machine's other sources count, as
they do for the names in plain `host:port` seeds. The system cannot look up SRV records, so the name servers are asked
directly.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import random
import socket
import threading
from collections.abc import Awaitable, Callable, Sequence

from adpsgd_node.errors import UnreachableError
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import MAX_SEEDS, Seed, SeedKind
from adpsgd_node.telemetry.log import EventLog, RetryLog

LOOKUP_TIMEOUT_S = 5.0
"""Longest wait for one look-up. A slower one goes on in the background, and its answer is used the next time."""
LOG_AGAIN_S = 300.0
MAX_ANSWER = 4096
"""Most addresses that are used of one answer."""


class SeedResolver:
    """Keeps the last addresses of each seed: an empty or missing answer removes none of them."""

    def __init__(
        self,
        seeds: Sequence[Seed],
        rng: random.Random,
        lookup: Callable[[Seed], Awaitable[list[Address]]] | None = None,
    ) -> None:
        self._seeds = tuple(dict.fromkeys(seeds))  # without duplicates
        self._rng = rng
        self._lookup = lookup or look_up
        self._known: dict[Seed, list[Address]] = {
            seed: [Address(seed.text)] for seed in seeds if seed.kind is SeedKind.PLAIN
        }
        self._under_way: dict[Seed, asyncio.Future[list[Address]]] = {}
        """Look-ups that have not been answered, or whose answer was not used yet."""
        self._log = EventLog("seeds")
        self._retries = {seed: RetryLog(self._log, LOG_AGAIN_S) for seed in self._seeds}

    @property
    def needed(self) -> bool:
        """Whether any seed has to be looked up."""
        return any(seed.kind is not SeedKind.PLAIN for seed in self._seeds)

    @property
    def plain(self) -> tuple[Address, ...]:
        """The seeds that are addresses themselves."""
        return tuple(Address(seed.text) for seed in self._seeds if seed.kind is SeedKind.PLAIN)

    def host_at(self, address: Address) -> str:
        """Return the host name that led to an address, which a certificate there must prove; empty if none did."""
        named = (seed for seed in self._seeds if seed.kind is SeedKind.ALL)
        return next((seed.host for seed in named if address in self._known.get(seed, ())), "")

    async def resolve(self) -> tuple[tuple[Address, ...], tuple[str, ...]]:
        """Look all names up; return up to `MAX_SEEDS` addresses, and the seeds without any, with reasons."""
        named = [seed for seed in self._seeds if seed.kind is not SeedKind.PLAIN]
        reasons = await asyncio.gather(*(self._refresh(seed) for seed in named))
        unresolved = [f"{seed}: {why}" for seed, why in zip(named, reasons, strict=True) if seed not in self._known]
        return self._addresses(), tuple(unresolved)

    def close(self) -> None:
        """Cancel the look-ups under way."""
        for future in self._under_way.values():
            future.cancel()

    async def _refresh(self, seed: Seed) -> str:
        """Look one name up; return why this failed, or an empty string."""
        future = self._under_way.get(seed)
        if future is None:
            future = self._under_way[seed] = asyncio.ensure_future(self._lookup(seed))
        await asyncio.wait((future,), timeout=LOOKUP_TIMEOUT_S)
        if not future.done():
            return self._failed(seed, f"no answer in {LOOKUP_TIMEOUT_S:g} s")
        del self._under_way[seed]
        try:
            addresses = future.result()[:MAX_ANSWER]
        except UnreachableError as error:
            return self._failed(seed, str(error))
        if not addresses:
            return self._failed(seed, "no address")
        self._retries[seed].succeeded()
        self._keep(seed, addresses)
        return ""

    def _failed(self, seed: Seed, why: str) -> str:
        """Log that a look-up failed; return `why`."""
        kept = len(self._known.get(seed, ()))
        meanwhile = f", and uses the {kept} addresses found before" if kept else ""
        self._retries[seed].failed(
            asyncio.get_running_loop().time(),
            f"cannot look up the addresses of {seed}, which --seeds names; this node tries again{meanwhile}",
            seed=seed,
            why=why,
            known_addresses=kept,
        )
        return why

    def _keep(self, seed: Seed, addresses: list[Address]) -> None:
        """Store an answer. If there are too many addresses, known ones stay, as the nodes there are known."""
        before = self._known.get(seed, [])
        stay = [address for address in before if address in addresses]
        new = [address for address in dict.fromkeys(addresses) if address not in stay]
        self._rng.shuffle(new)
        self._known[seed] = [*stay, *new][:MAX_SEEDS]
        if set(before) != set(self._known[seed]):
            self._log.info(
                f"found {len(addresses)} addresses for {seed}, which --seeds names", seed=seed, addresses=len(addresses)
            )

    def _addresses(self) -> tuple[Address, ...]:
        """Return addresses of each seed in turn: a name with a thousand addresses leaves room for the others."""
        lists = [self._known[seed] for seed in self._seeds if seed in self._known]
        longest = max(map(len, lists), default=0)
        ranked = [known[rank] for rank in range(longest) for known in lists if rank < len(known)]
        return tuple(dict.fromkeys(ranked))[:MAX_SEEDS]


async def look_up(seed: Seed) -> list[Address]:
    """Return the addresses of one seed. Raises `UnreachableError`."""
    if seed.kind is SeedKind.SERVICE:
        from adpsgd_node.daemon.membership.service_record import service_targets  # takes 0.1 s, and few nodes need it

        return [_address(host, port) for host, port in await service_targets(seed.host)]
    if seed.kind is SeedKind.ALL:
        return await _all_addresses(seed.host, seed.port)
    return [Address(seed.text)]


async def _all_addresses(host: str, port: int) -> list[Address]:
    """Resolve a name in a thread that does not delay the end of the process: the system may take half a minute."""
    loop = asyncio.get_running_loop()
    answered: asyncio.Future[list[str]] = loop.create_future()

    def answer(found: list[str] | UnreachableError) -> None:
        if answered.done():
            return
        if isinstance(found, UnreachableError):
            answered.set_exception(found)
        else:
            answered.set_result(found)

    def ask() -> None:
        found: list[str] | UnreachableError
        try:
            found = [str(entry[4][0]) for entry in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
        except (OSError, UnicodeError) as error:
            found = UnreachableError(getattr(error, "strerror", None) or str(error))
        with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
            loop.call_soon_threadsafe(answer, found)

    threading.Thread(target=ask, name=f"look up {host}", daemon=True).start()
    return [_address(text, port) for text in await answered if _is_dialable(text)]


def _address(host: str, port: int) -> Address:
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def _is_dialable(text: str) -> bool:
    """Return whether an address can be dialed as it is: a link-local one would need the name of the link, too."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return False
    return not (address.is_link_local or address.is_unspecified or address.is_multicast)
