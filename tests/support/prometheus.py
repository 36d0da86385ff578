"""Run a real Prometheus for a test: it scrapes real nodes with this project's rules, and a minute takes seconds."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from support.patience import on_clock, patiently

MONITORING = Path(__file__).parents[2] / "deploy" / "monitoring"
DASHBOARD = MONITORING / "dashboard.json"
RULES = MONITORING / "rules.yml"

MINUTE_S = 6
"""Seconds that a minute of the rules takes here: twelve scrapes, of which a busy machine may miss some."""
START_LIMIT_S = 30.0
ASK_LIMIT_S = 10.0
POLL_EVERY_S = 0.2

CONFIG = """
global: {scrape_interval: 500ms, evaluation_interval: 500ms}
rule_files: [rules.yml]
scrape_configs:
  - job_name: adpsgd
    file_sd_configs: [{files: [targets.json], refresh_interval: 1s}]
"""

Series = dict[str, Any]


def needs(program: str) -> pytest.MarkDecorator:
    """Skip a test where a program of Prometheus is not installed."""
    return pytest.mark.skipif(
        shutil.which(program) is None, reason=f"{program} is not installed: it is in Debian's package prometheus"
    )


def hurried(text: str) -> str:
    """Shorten the durations in rules and queries."""
    in_seconds = {"m": MINUTE_S, "h": 60 * MINUTE_S}
    return re.sub(r"\b(\d+)([mh])\b", lambda found: f"{int(found[1]) * in_seconds[found[2]]}s", text)


def selectors(expression: str) -> Iterator[str]:
    """Yield each of this project's metrics in an expression, with its label matchers."""
    for found in re.finditer(r"[a-z:]*adpsgd_[\w:]*(\{[^}]*\})?", expression):
        yield found[0]


def panels() -> list[tuple[str, str]]:
    """Return the title and expression of every query of the dashboard, for all runs."""
    dashboard = json.loads(DASHBOARD.read_text())
    return [
        (panel["title"], target["expr"].replace("$run", ".+").replace("$__rate_interval", "1m"))
        for panel in dashboard["panels"]
        for target in panel.get("targets", [])
    ]


@dataclass(frozen=True, slots=True)
class Prometheus:
    """A running Prometheus server."""

    url: str
    folder: Path

    def scrape(self, addresses: Iterable[str]) -> None:
        """Set which nodes it scrapes; takes effect within a second."""
        fresh = self.folder / "targets.new"
        fresh.write_text(json.dumps([{"targets": list(addresses)}]))
        fresh.replace(self.folder / "targets.json")

    async def query(self, expression: str) -> list[Series]:
        """Evaluate an expression now; return its series."""
        result: list[Series] = (await self._ask("query", query=hurried(expression)))["result"]
        return result

    async def until(self, expression: str, limit_s: float) -> None:
        """Wait until an expression has a result."""
        try:
            async with patiently(limit_s):
                while not await self.query(expression):
                    await asyncio.sleep(POLL_EVERY_S)  # until the next check
        except TimeoutError:
            raise TimeoutError(f"{expression} has no result") from None

    async def rules(self) -> list[dict[str, Any]]:
        """Return all rules with their `health`, and the alerts among them with their `state`."""
        groups = (await self._ask("rules"))["groups"]
        return [rule for group in groups for rule in group["rules"]]

    async def alerts(self) -> dict[str, dict[str, str]]:
        """Return the firing alerts: annotations and labels by name."""
        alerts = (await self._ask("alerts"))["alerts"]
        return {
            alert["labels"]["alertname"]: alert["labels"] | alert["annotations"]
            for alert in alerts
            if alert["state"] == "firing"
        }

    async def fires(self, *names: str, limit_s: float) -> dict[str, dict[str, str]]:
        """Wait until exactly these alerts fire; return them as `alerts` does."""
        alerts: dict[str, dict[str, str]] = {}
        try:
            async with patiently(limit_s):
                while (alerts := await self.alerts()).keys() != set(names):
                    await asyncio.sleep(POLL_EVERY_S)  # until the next check
        except TimeoutError:
            raise TimeoutError(f"{sorted(names)} were to fire, but {sorted(alerts)} do: {alerts}") from None
        return alerts

    async def _ask(self, what: str, **parameters: str) -> Any:
        timeout = aiohttp.ClientTimeout(total=on_clock(ASK_LIMIT_S))
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.get(f"{self.url}/api/v1/{what}", params=parameters) as response,
        ):
            answer = await response.json()
        assert answer["status"] == "success", f"{what} {parameters}: {answer}"
        return answer["data"]


@asynccontextmanager
async def prometheus(folder: Path) -> AsyncIterator[Prometheus]:
    """Run a server until the context ends; at first it scrapes no nodes."""
    process = _start(folder)
    log = folder / "prometheus.log"
    try:
        async with patiently(START_LIMIT_S):
            while "ready to receive" not in log.read_text():
                assert process.poll() is None, log.read_text()
                await asyncio.sleep(POLL_EVERY_S)  # until the next check
        address = re.search(r'msg="Listening on".* address=(\S+)', log.read_text())
        assert address is not None, log.read_text()
        yield Prometheus(f"http://{address[1]}", folder)
    finally:
        process.kill()
        process.wait()


def _start(folder: Path) -> subprocess.Popen[bytes]:
    folder.mkdir()
    (folder / "prometheus.yml").write_text(CONFIG)
    (folder / "rules.yml").write_text(hurried(RULES.read_text()))
    (folder / "targets.json").write_text("[]")
    with (folder / "prometheus.log").open("wb") as output:
        return subprocess.Popen(
            [
                "prometheus",
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",  # Debian's default is one folder for all servers
                "--web.listen-address=127.0.0.1:0",
            ],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
