"""Show a node's status as text and a table."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence

from rich.console import Group, RenderableType
from rich.text import Text

from adpsgd_cli.fitting_table import FittingTable
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.status.problem import problems
from adpsgd_node.daemon.status.summary import Condition, by_condition, summary_of, training_speeds
from adpsgd_node.ids import NodeId
from adpsgd_node.settings.setting import choice
from adpsgd_node.text import duration, join_names, printable
from adpsgd_node.wire.admin import MemberStatus, Status

MAX_PROBLEMS = 8
"""Most problems shown; the rest are only counted."""
SMALL_RUN = 24
"""A run of up to so many members is shown as a plain list, as on the status page."""
OF_EACH_CONDITION = 3
"""Members of one condition that are shown of a larger run."""
_COLUMNS = ("member", "state", "phase", "steps", "samples", "samples/s", "last heard", "address", "neighbor")
_LEAST_FIRST = ("neighbor", "address", "steps", "samples", "phase", "last heard", "samples/s")
"""Columns that a narrow terminal leaves out, in this order; name and state always stay."""
_LEAST_FIRST_OF_LARGE_RUN = ("neighbor", "address", "state", "phase", "samples", "steps", "last heard", "samples/s")
"""Like `_LEAST_FIRST`, for a large run. Its table has a column for the condition, which stays instead of the state."""
MAX_LOGGED = 8
"""Most values shown that the script has logged; `--json` has all."""
_NUMBERS = ("steps", "samples", "samples/s", "last heard")
_COLORS = {MemberState.ALIVE: "green", MemberState.SUSPECT: "yellow", MemberState.DEAD: "red", MemberState.LEFT: "dim"}
_CONDITION_COLORS = {
    **dict.fromkeys((Condition.FAILED, Condition.DEAD, Condition.POISONED), "red"),
    **dict.fromkeys((Condition.STALLED, Condition.PROBLEM, Condition.SUSPECT, Condition.SLOW), "yellow"),
    **dict.fromkeys((Condition.TRAINING, Condition.SETTLING, Condition.AGREED, Condition.FINISHED), "green"),
    Condition.LEFT: "dim",
}


def to_table(status: Status, *, everyone: bool = False) -> RenderableType:
    """Return lines on the node itself, then a table of the nodes in its run.

    everyone: whether to list all nodes even if the run is large.
    """
    header = [Text(printable(line.plain), line.style) for line in _header(status)]  # some of this text comes from peers
    if len(status.members) > SMALL_RUN:
        return Group(*header, *_large_run(status, everyone=everyone))
    rows = [_row(entry, own=status.self_member.id) for entry in sorted(status.members, key=lambda e: e.member.id)]
    return Group(*header, _table(status, rows, _COLUMNS, _LEAST_FIRST))


def _large_run(status: Status, *, everyone: bool) -> Iterator[RenderableType]:
    """Return how many members are in each condition, and a table of the first ones of each and the node itself."""
    groups, own = by_condition(status.members), status.self_member.id
    counts = (Text(f"{len(entries)} {each}", _CONDITION_COLORS.get(each, "")) for each, entries in groups.items())
    yield Text.assemble((f"{len(status.members)} nodes: ", "bold"), Text(", ").join(counts))
    if speeds := training_speeds(status.members):
        least, median, most = (number(of(speeds)) for of in (min, statistics.median, max))
        yield Text(f"{status.progress.counted}/s of a node: {least} to {most}, median {median}")
    rows = [
        _row(entry, own) | {"condition": Text(condition, _CONDITION_COLORS.get(condition, ""))}
        for condition, entries in groups.items()
        for place, entry in enumerate(entries)
        if everyone or place < OF_EACH_CONDITION or entry.member.id == own
    ]
    columns = (*_COLUMNS[:3], "condition", *_COLUMNS[3:])
    yield _table(status, rows, columns, _LEAST_FIRST_OF_LARGE_RUN)
    if more := len(status.members) - len(rows):
        yield Text(f"and {more} more; `adpsgd-node status --all` lists all nodes")


def _table(
    status: Status, rows: list[dict[str, str | Text]], columns: Sequence[str], least_first: Sequence[str]
) -> FittingTable:
    """Return the table of members. It names no samples if the run counts only steps."""
    speed, hidden = f"{status.progress.counted}/s", "samples" * status.progress.samples_are_steps

    def shown(titles: Sequence[str]) -> list[str]:
        return [speed if title == "samples/s" else title for title in titles if title != hidden]

    rows = [row | {speed: row["samples/s"]} for row in rows]
    return FittingTable(rows, shown(columns), least_first=shown(least_first), numbers=shown(_NUMBERS))


def _row(entry: MemberStatus, own: NodeId) -> dict[str, str | Text]:
    member = entry.member
    asked = member.id == own
    return {
        "member": f"{member.id.name} (this node)" if asked else member.id.name,
        "state": Text("failed", style="red")
        if member.failed
        else Text(choice(member.state), style=_COLORS[member.state]),
        "phase": choice(member.phase),
        "steps": str(entry.steps),
        "samples": str(entry.samples),
        "samples/s": "-" if entry.samples_per_s is None else number(entry.samples_per_s),
        "last heard": "" if asked else _heard(entry),
        "address": "outbound-only" if member.outbound_only else member.address,
        "neighbor": "yes" if entry.neighbor else "",
    }


def _heard(entry: MemberStatus) -> str:
    """Return when a member was last heard from; for a dead one, the time that its problem line gives."""
    since_s = entry.heard_s if entry.silent_s is None else entry.silent_s
    return "-" if since_s is None else f"{duration(since_s)} ago"


def number(value: float, digits: int = 4) -> str:
    """Format a number briefly; `-` if it is not known."""
    if not math.isfinite(value):
        return "-"
    text = f"{value:.{digits}g}"
    return f"{value:.0f}" if "e+" in text else text  # 20160 is easier to read than 2.016e+04


def _header(status: Status) -> list[Text]:
    own = status.self_member
    training = f", training {status.evidence.training}" * bool(status.evidence.training)
    lines = [
        Text(f"run {status.run_id}{training}, node {own.id.name}: {_doing(status)} at {own.address}", style="bold"),
        Text(
            f"step {status.step} of this node, {number(status.samples_per_s)} {status.progress.counted}/s, "
            f"loss {number(status.loss)}, "
            f"accuracy {number(status.accuracy)}, consensus distance {number(status.consensus_distance, 3)}"
        ),
        Text(f"the run: {_run(status)}"),
        Text(
            f"algorithm {status.algorithm}, topology {status.topology}, codec {status.codec}; averaged with other "
            f"nodes {status.exchanges_initiated + status.exchanges_responded} times, {status.unsettled} unfinished; "
            f"script restarted {status.trainer_restarts} times"
        ),
    ]
    if script := _script(status):
        lines.insert(2, Text(script))
    if status.averaging:
        lines.append(Text(status.averaging))
    if logged := [f"{one.name} {number(one.value)}" for one in status.logged if one.name not in ("loss", "accuracy")]:
        more = [f"{len(logged) - MAX_LOGGED} more with --json"] if len(logged) > MAX_LOGGED else []
        lines.append(Text(f"logged: {', '.join([*logged[:MAX_LOGGED], *more])}"))
    if status.checkpoint:
        lines.append(Text(f"checkpoint {status.checkpoint}, {number(status.checkpoint_age_s, 3)} s ago"))
    if status.credentials:
        lines.append(Text(f"encrypted with: {status.credentials}"))
    if status.kernels == "numpy":
        lines.append(
            Text("averaging takes twice as long as necessary: install a C compiler, and then adpsgd-node again")
        )
    if status.insecure:
        lines.append(Text("INSECURE: traffic between nodes is neither encrypted nor authenticated", style="bold red"))
    return [*lines, *_problems(status)]


def _script(status: Status) -> str:
    """Return the script's name and learning rate, and what the node sends, as far as they are known."""
    parts = [status.script]
    if status.learning_rate:
        parts.append(f"learning rate {status.learning_rate:.3g}")
    if status.sent_bytes:
        parts.append(f"sends {number(status.sent_bytes_per_s * 3600 / 1e9, 3)} GB an hour")
    return ", ".join(filter(None, parts))


def _problems(status: Status) -> Iterator[Text]:
    """Return what is wrong and what to do, as on the status page: this node's problems, then those of others."""
    found = problems(status)
    for problem in found[:MAX_PROBLEMS]:
        own = problem.nodes == (status.self_member.name,)
        subject = "problem" if own else join_names(problem.nodes)
        yield Text(f"{subject}: {problem.what}", style="bold red" if own else "yellow")
        if problem.remedy:
            yield Text(f"  do: {problem.remedy}")
    if len(found) > MAX_PROBLEMS:
        yield Text(
            f"{len(found) - MAX_PROBLEMS} more problems are on the page at http://{status.http_address}/",
            style="yellow",
        )


def _doing(status: Status) -> str:
    """Return the node's phase, and whether its script hangs or is busy with something else than steps."""
    phase = choice(status.self_member.phase)
    if status.stalled:
        return f"{phase}, stalled"
    return f"{phase}, busy with {status.busy}" if status.busy else phase


def _run(status: Status) -> str:
    """Return the progress of the run, the speed of all nodes together, and the estimated time left."""
    summary = summary_of(status)
    progress = status.progress
    parts = [
        str(progress),
        *["no target"] * (not progress.total),
        f"{number(summary.samples_per_s)} {progress.counted}/s",
    ]
    if summary.left_s is not None:
        parts.append(f"{duration(summary.left_s)} left")
    if status.worth is not None and status.worth.gain > 1:
        parts.append(str(status.worth))
    return ", ".join(parts)
