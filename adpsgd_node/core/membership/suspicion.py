"""Compute how long a suspect has to refute: the more members found it silent, the shorter (Lifeguard).

Dadgar, Phillips, Currey 2018 (arXiv 1707.00788), section 4.B: a single accuser may itself be at fault, so its suspect
gets the longest time. Each further member whose own probe failed shortens it. Repeating gossip does not count, as every
node passes on the same accusation. This is why a claim names its accuser.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.member import Member


def least_suspicion_s(config: MembershipConfig, members: int) -> float:
    """Return the minimum seconds that a suspect has in a run of `members` live nodes.

    An update needs about log(n) rounds to reach all nodes (SWIM, section 4.2), and the refutation needs as many to
    return.
    """
    rounds = config.suspicion_multiplier * max(1.0, math.log10(max(1, members)))
    return max(config.minimum_suspicion_s, rounds * config.probe_interval_s)


def suspicion_timeout_s(
    config: MembershipConfig, members: int, confirmations: int, observers: int | None = None
) -> float:
    """Return how many seconds a suspect has in total if `confirmations` members agree with its first accuser.

    With C confirmations of the K wanted: max(least, most - (most - least) * log(C + 1) / log(K + 1)).

    observers: number of members that can accuse it at all; None: all other members.
    """
    least_s = least_suspicion_s(config, members)
    wanted = min(config.suspicion_confirmations, members - 2)  # neither the first accuser nor the suspect can confirm
    if observers is not None:
        wanted = min(wanted, observers - 1)
    if wanted < 1:
        return least_s
    most_s = config.suspicion_max_factor * least_s
    return max(least_s, most_s - (most_s - least_s) * math.log(confirmations + 1) / math.log(wanted + 1))


@dataclass(slots=True)
class _Suspicion:
    since: float
    members: int
    accusers: list[str]
    observers: int | None


class Suspicions:
    """The current suspects, each with its start and at most `suspicion_confirmations` + 1 accusers."""

    def __init__(self, config: MembershipConfig) -> None:
        self._config = config
        self._suspicions: dict[str, _Suspicion] = {}

    def begin(self, suspect: Member, members: int, now: float, observers: int | None = None) -> float:
        """Add a suspect in a run of `members` live nodes; return its deadline."""
        suspicion = self._suspicions[suspect.name] = _Suspicion(now, members, [suspect.suspected_by], observers)
        return self._deadline(suspicion)

    def confirm(self, claim: Member, now: float) -> float | None:
        """Add an accuser. Returns the suspect's new deadline, or None if this changes nothing."""
        suspicion = self._suspicions.get(claim.name)
        if suspicion is None or not claim.suspected_by or claim.suspected_by in suspicion.accusers:
            return None
        if len(suspicion.accusers) > self._config.suspicion_confirmations:
            return None
        suspicion.accusers.append(claim.suspected_by)
        return max(now, self._deadline(suspicion))

    def shorten(self, name: str, now: float) -> float | None:
        """Shorten a suspicion to the minimum time. Returns the new deadline, or None if it already was."""
        suspicion = self._suspicions.get(name)
        if suspicion is None or suspicion.observers == 1:
            return None
        suspicion.observers = 1
        return max(now, self._deadline(suspicion))

    def used_part(self, name: str, now: float) -> float:
        """Return the part of the minimum time to refute that a suspect has used; 0 if it is no suspect."""
        suspicion = self._suspicions.get(name)
        if suspicion is None:
            return 0.0
        return (now - suspicion.since) / least_suspicion_s(self._config, suspicion.members)

    def end(self, name: str) -> None:
        """Remove the suspicion of `name`, if there is one."""
        self._suspicions.pop(name, None)

    def postpone(self, by_s: float) -> None:
        """Give every suspect `by_s` seconds more, as this node could not hear it refute."""
        for suspicion in self._suspicions.values():
            suspicion.since += by_s

    def _deadline(self, suspicion: _Suspicion) -> float:
        """Return until when a suspect can refute, given how many members accuse it."""
        confirmations = len(suspicion.accusers) - 1
        return suspicion.since + suspicion_timeout_s(
            self._config, suspicion.members, confirmations, suspicion.observers
        )
