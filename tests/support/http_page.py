"""Read a page of a node's HTTP server."""

from __future__ import annotations

import aiohttp

from support.patience import on_clock

LIMIT_S = 10.0


async def page(address: str, path: str) -> str:
    """Return the text of a page; fails if its status is not 200."""
    status, text = await answer(address, path)
    assert status == 200, f"{path} of {address}: {status} {text}"
    return text


async def metrics(address: str) -> dict[str, float]:
    """Read all samples of a node's metrics, by name and labels."""
    lines = (await page(address, "/metrics")).splitlines()
    samples = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name: float(value) for name, _, value in samples}


async def answer(address: str, path: str) -> tuple[int, str]:
    """Return the status and text of a page."""
    timeout = aiohttp.ClientTimeout(total=on_clock(LIMIT_S))
    async with aiohttp.ClientSession(timeout=timeout) as session, session.get(f"http://{address}{path}") as response:
        return response.status, await response.text()
