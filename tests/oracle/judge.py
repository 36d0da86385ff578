"""Decide whether a run agrees with one machine, was rightly warned or refused, or is wrong.

A warning or an error counts only for a habit that the run cannot follow, and only if it names that habit. A warning
about a habit that the script does not have is wrong, too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from oracle.differences import differences
from oracle.habits import TIME_LIMITS, Habits
from oracle.script import EPOCH_ENDS
from oracle.trial import Trial

OUTCOMES = ("agree", "warned", "refused", "wrong")
FIRST_STEPS = 4
"""Steps of all nodes together that may be trained wrongly before a refusal."""
_ERROR = re.compile(r"Error: | ERROR |^adpsgd-node: ")
_GOES_ON = re.compile("same command|start this node again: training continues")
_WARNING = re.compile(r"WARNING|Warning: ")
_OF_SCRIPT = re.compile(r" WARNING \S+ from-script: |RuntimeWarning: |adpsgd-node: Warning: ")
"""Marks a warning of the script's process: in the daemon's log, or printed if no daemon has started the script."""


@dataclass(frozen=True)
class Caveat:
    """A warning that a script may get."""

    words: str
    """Regular expression for the words by which the warning names the habit; case is ignored."""
    applies: Callable[[Habits], bool]
    excuses: Callable[[Habits], set[str]]
    """Returns the kinds of differences for which the warning is enough."""

    def is_in(self, line: str) -> bool:
        return re.search(self.words, line, re.IGNORECASE) is not None


_AMOUNTS = {"rate", "steps", "samples", "epochs", "passes", "weights"}
CAVEATS = (
    Caveat(
        "has ended its loop", lambda habits: habits.ends == "early" and habits.event != "none", lambda _: {"epochs"}
    ),
    Caveat(
        "is set by hand|rates differ",
        lambda habits: habits.schedule == "hand by step" and habits.joins != "auto",
        lambda _: {"rate"},
    ),
    Caveat(
        "at which epoch",
        lambda habits: habits.resumes,
        lambda habits: {"rate"} if habits.schedule == "hand" and habits.joins != "auto" else set(),
    ),
    Caveat(
        r"same batches|of its target|optimizer\.step\(\)(?!`)",
        lambda habits: habits.joins == "join",
        lambda _: {"samples", "steps"},
    ),
    Caveat(
        "skip.*overwrit|overwrit.*skip",
        lambda habits: habits.event != "none" and habits.joins != "auto",
        lambda _: {"files"},
    ),
    # A stop may fall between the script's save of its best model and its next batch. The warning excuses no loss.
    Caveat(
        "has changed since the score was stored",
        lambda habits: habits.keeps and habits.event not in ("none", "slow", "late"),
        lambda _: set(),
    ),
    # A late, slow or restarted node skips epochs that the other has trained. The warning excuses no difference.
    Caveat("this node has missed epoch", lambda habits: habits.keeps and habits.event != "none", lambda _: set()),
    Caveat("--steps", lambda habits: habits.ends == "count" and habits.joins != "auto", lambda _: _AMOUNTS),
    # The script averages only one tensor of its copy, so the node cannot follow that average, and rightly says so.
    Caveat("moving average .* may lag", lambda habits: habits.second == "ema", lambda _: set()),
    # If more training follows a loop, only an option can tell the nodes in advance which epoch is the last.
    Caveat(
        "before the nodes agreed",
        lambda habits: (
            habits.resumes and not habits.target and ("stages" in habits.spelling or habits.second == "stage")
        ),
        lambda _: {"last file"},
    ),
    Caveat("second model", lambda habits: habits.second == "stage", lambda _: {"second model"}),
    Caveat(
        r"len\(loader\)",
        lambda habits: (habits.mean_by_len or habits.loop == "by len") and habits.joins != "auto",
        lambda habits: _AMOUNTS if habits.loop == "by len" else {"mean"},
    ),
    Caveat(
        r"(other|different) (data|samples)|(data|samples)\b.* differ",
        lambda habits: (habits.data == "file order" or habits.data.endswith("split")) and habits.joins != "auto",
        lambda _: {"data"},
    ),
)
_NEVER_FALSE = ("--steps", "second model", r"len\(loader\)", "overwrit", r"(data|samples)\b.* differ", "rates differ")
"""Topics of warnings about habits, in the daemon's log. Its other warnings concern the machine and its load."""


@dataclass(frozen=True)
class Verdict:
    wrong: list[str] = field(default_factory=list)
    warned: list[str] = field(default_factory=list)
    """Differences from one machine that a warning names."""
    refused: list[str] = field(default_factory=list)
    """Errors that name a habit for which a script may be refused."""

    @property
    def outcome(self) -> str:
        """One of `OUTCOMES`."""
        return "wrong" if self.wrong else "refused" if self.refused else "warned" if self.warned else "agree"


def judge(trial: Trial) -> Verdict:
    habits, refusals = trial.habits, _refusals(trial)
    if habits.data == "file order" and habits.joins == "auto" and not refusals:
        return _judge_other_data(trial)
    warnings = [line for log in trial.logs.values() for line in log.splitlines() if _WARNING.search(line)]
    caveats = [caveat for caveat in CAVEATS if caveat.applies(habits)]
    excused = {kind for caveat in caveats if any(map(caveat.is_in, warnings)) for kind in caveat.excuses(habits)}
    verdict = Verdict(refused=[f"{name}: {error}" for name, error in refusals.items()])
    if refusals and (habits.ends != "early" or len(refusals) == len(trial.nodes)):
        verdict.wrong.extend(_after_refusal(trial))
        return verdict
    for kind, what in differences(trial, refusals):
        (verdict.warned if kind in excused else verdict.wrong).append(f"{kind}: {what}")
    verdict.wrong.extend(_missed_moments(trial, verdict))
    if not verdict.warned and "steps" not in excused:  # else further warnings may tell the consequences of the habit
        false = [line for line in warnings if _is_about_a_habit(line) and not any(one.is_in(line) for one in caveats)]
        verdict.wrong.extend(f"false warning: {_WARNING.split(line)[-1][:200]}" for line in false[:1])
    return verdict


def _judge_other_data(trial: Trial) -> Verdict:
    """Judge two unchanged scripts with different data: one must finish the run, and the other must train nothing."""
    refused = [name for name, log in trial.logs.items() if trial.codes[name] and "training data differs" in log]
    trained = [name for name, notes in trial.nodes.items() if any(note.get("changed") for note in notes)]
    verdict = Verdict(refused=[f"{name}: its training data differs" for name in refused])
    if len(trained) != 1 or trained == refused or trial.codes[trained[0]] != 0:
        verdict.wrong.append(f"data: {trained} have trained, and {refused} were refused; exit codes {trial.codes}")
    return verdict


def _is_about_a_habit(warning: str) -> bool:
    if "the run has no target" in warning or "<frozen runpy>" in warning:  # the latter: of torchrun, in a fork
        return False
    return _OF_SCRIPT.search(warning) is not None or any(re.search(topic, warning) for topic in _NEVER_FALSE)


def _refusals(trial: Trial) -> dict[str, str]:
    """Return the error of each node that has refused the script, if it may do so and names the habit."""
    habits = trial.habits
    words = {
        "early stop": habits.ends == "early" and habits.event != "none",
        "loader": habits.second == "files",
        "resumable": habits.wrapper in ("own iterator", "own generator"),
    }
    return {
        name: _ERROR.split(line)[-1][:200]
        for name, log in trial.logs.items()
        for line in reversed(log.splitlines())
        if trial.codes[name]
        and _ERROR.search(line)
        and any(may and word in line.lower() for word, may in words.items())
    }


def _after_refusal(trial: Trial) -> Iterator[str]:
    """Yield what is wrong with a run that a refusal has ended."""
    habits = trial.habits
    if trial.finished:
        yield "refusal: the run is finished all the same"
    if habits.ends != "early":
        right_rows = habits.size // 3 if habits.second == "files" else 0  # those of the first file
        steps = [note for notes in trial.nodes.values() for note in notes if note["kind"] == "step" and note["changed"]]
        if (count := sum(max(step["rows"]) >= right_rows for step in steps)) > FIRST_STEPS:
            yield f"refusal: it comes only after {count} steps"


def _missed_moments(trial: Trial, verdict: Verdict) -> Iterator[str]:
    """Yield the messages that come too late, or are missing in a node's last line."""
    habits = trial.habits
    if verdict.warned and (habits.mean_by_len or habits.loop == "by len"):
        early = "".join(part for log in trial.logs.values() for part in log.split(EPOCH_ENDS)[:2])
        if "len(loader)" in "".join(trial.logs.values()) and "len(loader)" not in early:
            yield "warning: that of len(loader) comes after the script's second epoch"
    if any(text.startswith("second model") for text in verdict.warned):
        last_lines = [line for line in trial.logs["a"].splitlines() if " a app: training " in line][-1:]
        if not any("second model" in line for line in last_lines):
            yield "warning: the last line does not name the second model"
    if habits.event in TIME_LIMITS and not all(_GOES_ON.search(log) for log in trial.logs.values()):
        yield "warning: at the time limit, nothing says that the same command goes on"
