"""Measure failure detection: start members, crash some, and report false deaths and how soon crashes are noticed."""

from __future__ import annotations

import random
from dataclasses import dataclass

from adpsgd_node.core.membership import MembershipConfig, membership_preset
from adpsgd_node.errors import ConfigError
from adpsgd_node.sim.cluster.membership import MembershipSimulation
from adpsgd_node.sim.cluster.network import Link

SEEDS = 3
"""Members through whose addresses the others join, as in a real deployment."""

START_GAP_S = 0.02
"""Mean seconds between two starts: 1,000 members start within 20 s."""

JOIN_LIMIT_S = 300.0
"""Simulated seconds after which the measurement starts even if not all members know each other."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipScenario:
    """Settings of a simulation of failure detection."""

    members: int = 100
    """Number of members."""
    loss: float = 0.05
    """Probability that a message is lost, in each direction."""
    seconds: float = 600.0
    """Simulated seconds to measure, after all members know each other."""
    preset: str = "lan"
    """Timeouts of failure detection: local, lan or wan."""
    seed: int = 0
    """Random seed; the same one repeats a run."""
    crash: int = 1
    """Members that crash together half-way; never one of the first three, through which the others join."""

    def __post_init__(self) -> None:
        if self.members < 2:
            raise ConfigError(f"members = {self.members}: expected at least 2")
        if self.members > self.config().max_members:
            raise ConfigError(f"members = {self.members}: expected at most {self.config().max_members}")
        if not 0 <= self.crash <= max(0, self.members - SEEDS):
            raise ConfigError(
                f"crash = {self.crash}: expected 0 to {max(0, self.members - SEEDS)}: {SEEDS} members must stay"
            )
        if not self.seconds > 0:
            raise ConfigError(f"the simulated time is {self.seconds} s: expected a time above 0")
        Link(loss=self.loss)

    def config(self) -> MembershipConfig:
        """Return the settings of the preset."""
        return membership_preset(self.preset)

    def run(self) -> MembershipReport:
        """Run the simulation and return its results."""
        simulation = MembershipSimulation(self.seed, self.config(), Link(loss=self.loss))
        rng = random.Random(f"{self.seed} scenario")
        joined_s = self._form(simulation, rng)
        sent_before = simulation.network.sent
        false_deaths_joining = len(simulation.observer.falsely_declared_dead)
        simulation.clock.run(self.seconds / 2)
        crashed = rng.sample(simulation.running()[SEEDS:], self.crash)
        for life in crashed:
            simulation.crash(life)
        simulation.clock.run(self.seconds / 2)
        sent = simulation.network.sent - sent_before
        detections = simulation.observer.detections_s()
        known = [seconds for seconds in detections if seconds is not None]
        return MembershipReport(
            members=self.members,
            preset=self.preset,
            loss=self.loss,
            seed=self.seed,
            simulated_s=self.seconds,
            crashed=self.crash,
            false_deaths=len(simulation.observer.falsely_declared_dead),
            false_deaths_joining=false_deaths_joining,
            detection_s_max=max(known) if known and len(known) == len(detections) else None,
            undetected=len(detections) - len(known),
            joined_s=joined_s,
            messages_per_node_s=sent / self.seconds / (self.members - self.crash / 2),
            converged=simulation.converged(),
            events=simulation.clock.events,
        )

    def _form(self, simulation: MembershipSimulation, rng: random.Random) -> float | None:
        """Start all members. Returns the seconds until all know each other; None: not within `JOIN_LIMIT_S`."""
        width = len(str(self.members - 1))
        names = [f"n{index:0{width}d}" for index in range(self.members)]
        seeds = names[:SEEDS]
        spread_s = START_GAP_S * self.members
        for name in names:
            # The seeds start first, because the others join through them.
            simulation.clock.at(0.0 if name in seeds else rng.uniform(0.0, spread_s), simulation.start, name, seeds)
        simulation.clock.run(spread_s)
        waited_s = simulation.run_until_converged(JOIN_LIMIT_S)
        return None if waited_s is None else spread_s + waited_s


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipReport:
    """Results of one run; the same scenario always gives the same results."""

    members: int
    preset: str
    loss: float
    seed: int
    simulated_s: float
    """Length of the measured part in simulated seconds."""
    crashed: int
    false_deaths: int
    """Nodes that some member declared dead while they ran and were reachable, since the first start."""
    false_deaths_joining: int
    """Those of `false_deaths` before the measured part."""
    detection_s_max: float | None
    """Longest time in seconds from a crash until every live member had noticed it; None: nothing crashed, or some
    member never noticed."""
    undetected: int
    """Crashes that some live member had not noticed at the end."""
    joined_s: float | None
    """Seconds from the first start until every member knew every other; None: longer than the limit, after which the
    measurement starts anyway."""
    messages_per_node_s: float
    """Packets, join requests and join responses that one member sent per second in the measured part."""
    converged: bool
    """Whether, at the end, every live member listed exactly the live members as live."""
    events: int
    """Simulated events since the first start."""

    def lines(self) -> list[str]:
        """Format the results as lines of text."""
        joined = "not within the time limit" if self.joined_s is None else f"after {self.joined_s:.1f} s"
        detected = "not measured" if self.detection_s_max is None else f"after {self.detection_s_max:.1f} s"
        return [
            f"{self.members} members, preset {self.preset}, loss {self.loss:.1%}, seed {self.seed}: "
            f"{self.simulated_s:.0f} simulated seconds, {self.events} events",
            f"all joined:            {joined}",
            f"false alarms:          {self.false_deaths} live nodes declared dead, "
            f"{self.false_deaths_joining} of them before all had joined",
            f"crashes:               {self.crashed}, {self.undetected} of them not noticed by all",
            f"noticed by all:        {detected}",
            f"messages per node:     {self.messages_per_node_s:.2f} per second",
            f"all agree at the end:  {'yes' if self.converged else 'NO: some are wrong about who is alive'}",
        ]
