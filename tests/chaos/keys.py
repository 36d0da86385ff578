"""Provide each host with a key or certificate, and replace these all the time: training must not be affected."""

from __future__ import annotations

import asyncio
import os
import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

from adpsgd_node.net.tls.certificates import POLL_INTERVAL_S
from adpsgd_node.net.tls.run_key import new_key, rotate, write_keys
from adpsgd_node.settings.address import split_address
from support.authority import Authority

__all__ = ["Keys", "RunKeys", "SignedKeys"]

STEPS = 3
"""The new key or authority is first accepted, then also used for signing, then the only one."""
COPY_S = 1.0
"""Longest time between the delivery of new files to two hosts."""


class Keys(ABC):
    """The files of one run's hosts, separate for each host."""

    def __init__(self, folder: Path, names: list[str], seed: int) -> None:
        folder.mkdir(parents=True)
        self._folder = folder
        self._names = names
        self._rng = random.Random(seed)
        self.replaced = 0
        """How often a new key or authority has replaced the one before on all hosts."""

    @abstractmethod
    def options(self, host: int, address: str) -> dict[str, str]:
        """Return the options for a node that listens at `address`."""

    @abstractmethod
    def _step(self, number: int) -> None:
        """Prepare one of the steps, 0 to 2."""

    @abstractmethod
    def _give(self, host: int) -> None:
        """Copy the files of the current step to a host."""

    async def keep_replacing(self, say: Callable[[str], None]) -> None:
        """Run the steps one after the other, each on one host at a time, until cancelled."""
        while True:
            for number in range(STEPS):
                self._step(number)
                for host in self._rng.sample(range(len(self._names)), len(self._names)):
                    await asyncio.sleep(self._rng.uniform(0.0, COPY_S))  # files reach hosts one after another
                    self._give(host)
                await asyncio.sleep(2 * POLL_INTERVAL_S)  # until the last host has read the files
            self.replaced += 1
            say(f"      keys were replaced for the {self.replaced}. time")


class RunKeys(Keys):
    """The run's key, replaced by `adpsgd-node key rotate`."""

    def __init__(self, folder: Path, names: list[str], seed: int) -> None:
        super().__init__(folder, names, seed)
        self._own = folder / "run.key"
        write_keys(self._own, (new_key(),), replace=False)
        for host in range(len(names)):
            self._give(host)

    def options(self, host: int, address: str) -> dict[str, str]:
        return {"key-file": str(self._copy(host))}

    def _step(self, number: int) -> None:
        rotate(self._own)

    def _give(self, host: int) -> None:
        _replace(self._copy(host), self._own.read_bytes())

    def _copy(self, host: int) -> Path:
        return self._folder / f"{self._names[host]}.key"


class SignedKeys(Keys):
    """Certificates of an authority, which is replaced by another one."""

    def __init__(self, folder: Path, names: list[str], seed: int) -> None:
        super().__init__(folder, names, seed)
        self._addresses = ["127.0.0.1"] * len(names)
        self._authorities = [Authority(folder / "0")]
        self._signs = self._authorities[0]

    def options(self, host: int, address: str) -> dict[str, str]:
        self._addresses[host], _ = split_address(address)
        self._give(host)
        return {f"tls-{kind}": str(self._file(host, kind)) for kind in ("cert", "key", "ca")}

    def _step(self, number: int) -> None:
        if number == 0:
            self._authorities.append(Authority(self._folder / str(self.replaced + 1)))
        elif number == 1:
            self._signs = self._authorities[-1]
        else:
            self._authorities = self._authorities[-1:]

    def _give(self, host: int) -> None:
        name = self._names[host]
        valid_for = timedelta(hours=12)  # more than the error of any clock: a node that is ahead must accept it
        certificate, key = self._signs.sign(name, name, valid_for=valid_for, address=self._addresses[host])
        _replace(self._file(host, "ca"), b"".join(each.ca.read_bytes() for each in self._authorities))
        _replace(self._file(host, "key"), key.read_bytes())  # for a moment, key and certificate do not match
        _replace(self._file(host, "cert"), certificate.read_bytes())

    def _file(self, host: int, kind: str) -> Path:
        return self._folder / f"{self._names[host]}.{kind}"


def _replace(path: Path, content: bytes) -> None:
    partial = path.with_name(path.name + ".partial")
    partial.write_bytes(content)
    os.replace(partial, path)
