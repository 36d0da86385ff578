"""Simulate a cluster under faults with many random seeds, and summarize the results.

A seed that has failed once becomes a regression test through its *transcript* (`run_with_transcript`):

    > faults nodes=4 seconds=8.0 interval_s=1.5 loss=0.05 resets=0.01 preset=lan seed=7
    2.417 n01#1 n01#1/3 sends chunk 0, applied through 0        time, node, and what it does
    3.005 fault: reset n02#1                                    a fault, and the node that has it
    21.500 all is well                                          or what is WRONG, one line each

The first line has all settings: a simulation with them gives exactly the same transcript.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from dataclasses import Field, dataclass, field, fields, replace
from typing import Any

from adpsgd_node.errors import ConfigError
from adpsgd_node.sim.cluster.fault_scenario import FaultRun, FaultScenario

MAX_FAILURES = 100
"""Most failed seeds that a report lists; it counts them all."""

MAX_SEEDS = 1_000_000

_HEAD = "> faults "


@dataclass(slots=True, kw_only=True)
class CampaignReport:
    """Combined results of all seeds."""

    nodes: int
    first_seed: int
    seeds: int = 0
    failed: int = 0
    """Seeds whose run broke an invariant."""
    failures: list[int] = field(default_factory=list)
    """The failed seeds, at most `MAX_FAILURES`."""
    converge_s_max: float | None = None
    """Longest time in simulated seconds from the end of the faults until all nodes agreed on who is alive; None: they
    never did."""
    converge_s_median: float | None = None
    unconverged: int = 0
    """Seeds whose nodes never agreed on who is alive."""
    exchanges: int = 0
    broken: int = 0
    settled: int = 0
    mass_drift: int = 0
    stuck: int = 0
    faults: int = 0
    events: int = 0

    def lines(self) -> list[str]:
        """Format the results as lines of text."""
        times = "never"
        if self.converge_s_max is not None:
            times = f"after {self.converge_s_median:g} s (median), {self.converge_s_max:g} s at most"
            times += f"; never in {self.unconverged} runs"
        return [
            f"{self.seeds} runs with {self.nodes} nodes, seeds from {self.first_seed}: {self.faults} faults",
            f"exchanges:             {self.exchanges} complete, {self.broken} broken, {self.settled} resolved later",
            f"agree on who is alive: {times}",
            f"parameter sum error:   {self.mass_drift}",
            f"stuck exchanges:       {self.stuck}",
            f"failed seeds:          {self.failed}" + "".join(f"\n  {seed}" for seed in self.failures),
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class Campaign:
    """A scenario, and the random seeds with which it is simulated."""

    scenario: FaultScenario = field(default_factory=FaultScenario)
    first_seed: int = 0
    seeds: int = 100

    def __post_init__(self) -> None:
        if not 1 <= self.seeds <= MAX_SEEDS:
            raise ConfigError(f"seeds = {self.seeds}: expected a number from 1 to {MAX_SEEDS}")

    def runs(self) -> Iterator[FaultRun]:
        """Simulate one seed after the other."""
        for seed in range(self.first_seed, self.first_seed + self.seeds):
            yield replace(self.scenario, seed=seed).run()

    def report(self, ran: Callable[[FaultRun], None]) -> CampaignReport:
        """Simulate all seeds, call `ran` with the result of each, and return the combined results."""
        report = CampaignReport(nodes=self.scenario.nodes, first_seed=self.first_seed)
        times: list[float] = []
        for run in self.runs():
            ran(run)
            report.seeds += 1
            report.exchanges += run.exchanges
            report.broken += run.broken
            report.settled += run.settled
            report.mass_drift += run.mass_drift
            report.stuck += run.stuck
            report.faults += len(run.faults)
            report.events += run.events
            if run.converge_s is None:
                report.unconverged += 1
            else:
                times.append(run.converge_s)
            if run.wrong:
                report.failed += 1
                if len(report.failures) < MAX_FAILURES:
                    report.failures.append(run.seed)
        if times:
            report.converge_s_max, report.converge_s_median = max(times), statistics.median(times)
        return report


def run_with_transcript(scenario: FaultScenario) -> tuple[FaultRun, str]:
    """Simulate one seed; return its results and its transcript."""
    settings = " ".join(f"{field.name}={getattr(scenario, field.name)}" for field in _written(scenario))
    lines = [_HEAD + settings]
    run = scenario.run(trace=lines.append)
    lines += [f"WRONG: {what}" for what in run.wrong] or ["all is well"]
    return run, "\n".join(lines) + "\n"


def _written(scenario: FaultScenario) -> list[Field[Any]]:
    """List the settings for the first line. Switches that are off are left out, as older transcripts lack them."""
    return [field for field in fields(scenario) if getattr(scenario, field.name) is not False]


def scenario_of(transcript: str) -> FaultScenario:
    """Return the scenario of a transcript. Raises `ConfigError` if the first line is not valid."""
    head = transcript.partition("\n")[0]
    usual = FaultScenario()
    known = {field.name: type(getattr(usual, field.name)) for field in fields(usual)}
    given = dict(part.partition("=")[::2] for part in head.removeprefix(_HEAD).split())
    if not head.startswith(_HEAD) or not given.keys() <= known.keys():
        raise ConfigError(f"{head[:80]!r} is not the first line of a transcript, such as {_HEAD}nodes=16 seed=7")
    return FaultScenario(**{name: _read(known[name], text) for name, text in given.items()})


def _read(kind: type, text: str) -> Any:
    """Return a setting of type `kind` from its text in a transcript."""
    return text == str(True) if kind is bool else kind(text)
