"""Start the rehearsal's nodes, and hold their scripts between two steps; `probe.py` is the other side."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from rehearsal.counts import GATE
from support.node_process import POLL_EVERY_S, NodeProcess, Nodes

PATIENCE_S = 900.0
"""Limit of each wait. The longest is that for a whole training, on a busy machine."""
LOG_LINES = 15
REPORT_BYTES = 1 << 22


class RehearsalError(Exception):
    """A run cannot go on."""


@dataclass(slots=True)
class Held:
    """One start of a node, whose script makes a step only when it is told to."""

    node: NodeProcess
    reports: list[dict[str, Any]] = field(default_factory=list)
    """One for each step until the script runs freely, and one for its exit."""
    writer: asyncio.StreamWriter | None = None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        with contextlib.suppress(asyncio.CancelledError, ConnectionError):  # the run has failed, or the node was killed
            async for line in reader:
                self.reports.append(json.loads(line))
        writer.close()

    async def step(self, order: str = "step") -> Counter[str]:
        """Release the script for one step; return the counts since the step before."""
        made = len(self.reports)
        self.tell(order)
        await self.until(lambda: len(self.reports) > made, "a step")
        if "moments" not in self.reports[-1]:
            raise self.error(f"its script has ended after {made} steps")
        return Counter(self.reports[-1]["counts"])

    def tell(self, order: str) -> None:
        assert self.writer is not None, "the script has made its first step"
        self.writer.write(f"{order}\n".encode())

    async def until(self, holds: Callable[[], object], what: str) -> None:
        try:
            async with asyncio.timeout(PATIENCE_S):
                while not holds():
                    self.check()
                    await asyncio.sleep(POLL_EVERY_S / 5)  # until the next check
        except TimeoutError:
            raise self.error(f"{what} did not come") from None

    def check(self) -> None:
        if (code := self.node.process.poll()) is not None:
            raise self.error(f"it has ended with exit code {code}")

    def error(self, why: str) -> RehearsalError:
        return RehearsalError(f"node {self.node.name}: {why}\n{_last_lines(self.node.text())}")


class Machines(Nodes):
    """The processes of one run."""

    async def start_held(self, name: str, *options: str, environment: Mapping[str, str], **given: Any) -> Held:
        """Like `start`, under `--auto`. A node of the same name gets the same output folder."""
        gate = self.runtime / f"gate-{name}"
        usual = ["--auto", f"--output={self.folder / name}", "--checkpoint-interval=0", "--max-restarts=0"]
        program = ("-m", "adpsgd_cli") if self.fresh else ()  # `make gpu` has no installed command
        variables = {**environment, GATE: str(gate)}
        held = Held(self.start(name, *usual, *options, environment=variables, program=program, **given))
        await asyncio.start_unix_server(held.serve, gate, limit=REPORT_BYTES)
        return held

    async def losses_of(self, name: str, script: Sequence[str], environment: Mapping[str, str]) -> list[float]:
        """Run the script without a node; return the losses that it prints."""
        log = self.folder / name / "node.log"
        log.parent.mkdir()
        if self.fresh:
            process = self.spawn([sys.executable, *script], log.parent, environment)
        else:
            process = self._fork_script(script, log, environment)
        async with asyncio.timeout(PATIENCE_S):
            while process.poll() is None:
                await asyncio.sleep(POLL_EVERY_S)  # until the next check
        text = log.read_text(errors="replace")
        if process.returncode:
            raise RehearsalError(f"{name}: exit code {process.returncode} without a node\n{_last_lines(text)}")
        return [float(loss) for loss in re.findall(r"^held-out loss (\S+)$", text, re.MULTILINE)]


def _last_lines(text: str) -> str:
    return "\n".join(text.splitlines()[-LOG_LINES:])
