"""Log that members join, leave, fall silent or die; in a large run, a wave of such changes in one line."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from adpsgd_node.core.membership.member import Member, MemberState
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names

FEW = 8
"""In a run of up to this many members, each change has its own line at once."""
QUIET_S = 3.0
"""A wave is over after this time without a further change."""
LONGEST_WAVE_S = 30.0
MAX_DEAD_CHARACTERS = 240
"""Room for the dead members of one line. Each is named, so further ones begin another line."""

_DEAD = "is now dead"
_OF_ONE = {
    MemberState.ALIVE: "is now alive, and takes part in the run",
    MemberState.SUSPECT: (
        "is now suspect: it did not answer. Nothing to do: the other nodes check whether it still runs"
    ),
    MemberState.DEAD: (
        f"{_DEAD}: no node gets an answer from it. Start it again if it has ended; if it still runs, check its "
        "network connection. With the default --algorithm, the other nodes train on meanwhile"
    ),
    MemberState.LEFT: "has left the run in good order",
}
_OF_SEVERAL = {
    MemberState.ALIVE: "are now alive, and take part in the run",
    MemberState.SUSPECT: (
        "are now suspect: they did not answer. Nothing to do: the other nodes check whether they still run"
    ),
    MemberState.DEAD: (
        "no node gets an answer from them. Start them again if they have ended; if they still run, check their "
        "network connection. With the default --algorithm, the other nodes train on meanwhile"
    ),
    MemberState.LEFT: "have left the run in good order",
}


@dataclass(slots=True)
class _Wave:
    """Members that have changed to the same state, and are not logged yet."""

    began: float
    members: dict[str, Member] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None


class MemberLog:
    """The log lines about other members. Those about one member keep their order."""

    def __init__(self) -> None:
        self._log = EventLog("membership")
        self._waves: dict[MemberState, _Wave] = {}

    def note(self, member: Member, members: int) -> None:
        """Log a member's new state, now or with others. members: how many the run has, including dead ones."""
        for state, wave in list(self._waves.items()):
            if member.name in wave.members:
                self._end(state)
        if members <= FEW or member.failed:
            self._log_one(member)
            return
        loop = asyncio.get_running_loop()
        dead = self._waves.get(member.state) if member.state is MemberState.DEAD else None
        if dead is not None and len(_each_dead([*dead.members, member.name])) > MAX_DEAD_CHARACTERS:
            self._end(member.state)
        wave = self._waves.setdefault(member.state, _Wave(loop.time()))
        wave.members[member.name] = member
        if wave.timer is not None:
            wave.timer.cancel()
        wave.timer = loop.call_at(min(loop.time() + QUIET_S, wave.began + LONGEST_WAVE_S), self._end, member.state)

    def flush(self) -> None:
        """Log all waves now."""
        for state in list(self._waves):
            self._end(state)

    def _end(self, state: MemberState) -> None:
        """Log the wave of members that have changed to `state`."""
        wave = self._waves.pop(state)
        if wave.timer is not None:
            wave.timer.cancel()
        names = list(wave.members)
        if len(names) == 1:
            self._log_one(wave.members[names[0]])
        elif state is MemberState.DEAD:
            self._log.warning(f"{_each_dead(names)}: {_OF_SEVERAL[state]}", nodes=len(names))
        else:
            self._log.info(f"{join_names(names)} {_OF_SEVERAL[state]}", nodes=len(names))

    def _log_one(self, member: Member) -> None:
        level = self._log.warning if member.state is MemberState.DEAD or member.failed else self._log.info
        state = (
            "has left the run, because its script ended with errors, which its own log shows"
            if member.failed
            else _OF_ONE[member.state]
        )
        level(f"{member.name} {state}", member=member.id, address=member.address)


def _each_dead(names: list[str]) -> str:
    """Return the words by which a search of the log finds the death of each member."""
    return ", ".join(f"{name} {_DEAD}" for name in names)
