"""Compare what two nodes have trained with what one machine has."""

from __future__ import annotations

import itertools
import math
from bisect import bisect
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import accumulate, groupby, pairwise

from oracle.habits import FRAMEWORKS
from oracle.keeping import lost_work
from oracle.script import BATCH, RATE, REPEATS, VALIDATION
from oracle.trial import BATCH_S, Notes, Trial

WRONG_SAMPLES = 0.03
"""Part of the samples that may be trained too often or too seldom, besides what the event explains."""
UNTOLD_S = 1.5
"""What a killed node has trained in so many seconds may be trained again: it had not told the others."""
HELD_S = 0.3
"""Training time of the samples that a node may hold when the scripts end."""
LEAST_SAVED = 0.03
"""Part of one machine's samples that at least one node must be spared, however many the run calls extra."""
WARMED_UP_STEPS = 100
"""Steps of one machine from which that is required. The gain begins at 1, so a shorter run may save nothing."""
RATE_WINDOW = 0.3
"""Part of an epoch by which a step's rate may be early or late: nodes hear of each other's steps with a delay."""
ODD_RATES = 0.03
"""Part of the steps that may have a rate from outside that window."""
SKIPPED_STEPS = 8
"""Steps that a GradScaler skips in all starts of all scripts, whose samples the run may count or not."""

FIXED_ORDERS = ("stream", "reader")
LAG_S = 5.0
"""Time by which a script that reads in a fixed order may be behind or ahead of the other, with its learning rate."""

Difference = tuple[str, str]
"""Its kind, and a description."""


def differences(trial: Trial, refused: Collection[str] = ()) -> list[Difference]:
    """Return how the run differs from one machine. refused: nodes whose error is accepted."""
    if ended := list(_end(trial, refused)):
        return ended
    # Under --auto, a script that leaves its loop too early is refused only once it has run to its end.
    ends = {name: [note for note in trial.nodes[name] if note["kind"] != "end"] for name in refused}
    trial = replace(trial, nodes=trial.nodes | ends)
    checks = (_agreement, _amount, _sharing, _samples, _order, _rates, _passes, _random_numbers)
    checks += (_data, _buffers, _reports, _counter, _division, _own_steps)
    return [difference for check in checks for difference in check(trial)]


def _of(notes: Notes, kind: str) -> Notes:
    return [note for note in notes if note["kind"] == kind]


def _steps(trial: Trial) -> Notes:
    """Return the steps of all nodes and ranks that have changed a model, in the order of time."""
    steps = (step for notes in trial.nodes.values() for step in _of(notes, "step") if step["changed"])
    return sorted(steps, key=lambda step: step["at"])


def _came_too_late(trial: Trial, name: str) -> bool:
    """Return whether the run was over before a node had returned."""
    return name == "b" and trial.habits.event != "none" and trial.codes["a"] == 0 and not _of(trial.nodes[name], "end")


def _last_start(notes: Notes) -> Notes:
    """Return the notes of rank 0 from its script's last start on."""
    own = [note for note in notes if note["rank"] == 0]
    return own[max(number for number, note in enumerate(own) if note["kind"] == "start") :]


def _apart(trial: Trial, kind: str) -> float:
    """Return the largest difference between the weights that the scripts have noted."""
    ends = [end["weights"] for notes in trial.nodes.values() for end in _of(notes, kind)]
    return max((abs(one - other) for end in ends for one, other in zip(ends[0], end, strict=True)), default=0)


def _end(trial: Trial, refused: Collection[str]) -> Iterator[Difference]:
    for name, code in trial.codes.items():
        if name in refused:
            continue
        if code != 0 and not _came_too_late(trial, name):
            yield "end", f"{name} has ended with {code}"
        elif trial.logs[name].count("Traceback") > trial.logs[name].count("in _serve\n"):  # a killed script's worker
            yield "end", f"the script of {name} has failed"


def _agreement(trial: Trial) -> Iterator[Difference]:
    habits = trial.habits
    agrees_early = habits.target or habits.joins != "auto" or habits.loop != "epochs" or habits.ends == "--steps"
    agrees_early |= bool(habits.spelling)  # scripts without one also run under releases that agree only at the exit
    for kind in ("end", "also trained"):
        if agrees_early and (apart := _apart(trial, kind)) > 0.01:
            yield "weights", f"the scripts' last weights ({kind}) differ by {apart:.2g}"
    if (apart := _apart(trial, "second model")) > 0.01:
        yield "second model", f"its weights differ by {apart:.2g}"
    for name, notes in trial.nodes.items():
        for file, end in zip(_of(notes, "last file")[-1:], _of(notes, "end")[-1:], strict=False):
            if file["weights"] != end["weights"]:
                yield "last file", f"the checkpoint of {name} after its last epoch is not its final model"


def _rows(steps: Notes) -> Counter[int]:
    """Return how often these steps have trained each sample."""
    return Counter(row for step in steps if step["changed"] for row in step["rows"])


def _untold_steps(trial: Trial) -> Notes:
    """Return the last steps of a killed node, of which the other node may not have heard."""
    if trial.habits.event != "node killed":
        return []
    notes = trial.nodes["b"]
    starts = [number for number, note in enumerate(notes) if note["kind"] == "start"]
    steps = _of(notes[: starts[1]] if starts[1:] else notes, "step")
    return [step for step in steps if step["changed"] and step["at"] >= steps[-1]["at"] - UNTOLD_S]


def _extra_part(trial: Trial) -> float:
    """Return the part of the samples that the run has counted as extra. Without a loader, its unit is a step."""
    return trial.counted.extra / trial.counted.samples if trial.counted and trial.counted.extra else 0.0


def _allowed(trial: Trial) -> float:
    """Return how many samples may be trained too often or too seldom in any run of this script."""
    habits = trial.habits
    steps = 2 + SKIPPED_STEPS * bool(habits.overflows)
    return WRONG_SAMPLES * _rows(_of(trial.alone, "step")).total() + steps * BATCH * habits.accumulation


def _amount(trial: Trial) -> Iterator[Difference]:
    """Yield whether the samples, without those that the run has counted as extra, are not as many as one machine's."""
    if trial.habits.updates == "by hand":
        yield "steps", "none was counted"
        return
    steps, allowed = _steps(trial), _allowed(trial)
    expected, trained = _rows(_of(trial.alone, "step")).total(), _rows(steps).total()
    untold = _rows(_untold_steps(trial)).total()
    if trial.counted and (made := sum(step["rank"] == 0 for step in steps)):
        uncounted = trained * (1 - trial.counted.steps / made)
        if not -allowed <= uncounted <= allowed + untold:
            yield "steps", f"the scripts have made {made}, but the run has counted {trial.counted.steps}"
        untold = min(untold, max(0, round(uncounted)))
    extra = (trained - untold) * _extra_part(trial)
    # Without a target, each node completes its last group of repeats, wherever the weighted epoch ends.
    ends_groups = extra and trial.habits.sampler == "repeated batches" and not trial.habits.target
    beyond = 2 * (REPEATS - 1) * BATCH if ends_groups else 0
    if not expected - allowed <= trained - extra <= expected + allowed + untold + beyond:
        yield "steps", f"{trained} samples were trained, {extra:.0f} of them as extra; alone {expected}"


def _sharing(trial: Trial) -> Iterator[Difference]:
    """Yield whether the run has extra samples that the gain does not explain, or its nodes have not shared the work."""
    habits, alone, allowed = trial.habits, _of(trial.alone, "step"), _allowed(trial)
    expected, own = _rows(alone), [_rows(_of(notes, "step")) for notes in trial.nodes.values()]
    totals = [rows.total() for rows in own]
    extra = (sum(totals) - _rows(_untold_steps(trial)).total()) * _extra_part(trial)
    if extra and (not trial.adascale or (habits.target and habits.loop == "steps")):  # `--samples` counts each in full
        yield "steps", f"{extra:.0f} samples are extra in a run that must not have any"
    elif extra > min(totals) + allowed:  # a step counts less only as far as the other node makes up for it
        yield "steps", f"{extra:.0f} samples are extra, though one node has trained only {min(totals)}"
    elif len(alone) >= WARMED_UP_STEPS and min(totals) > (1 - LEAST_SAVED) * expected.total():
        yield "steps", f"nothing is saved: the nodes have trained {totals} samples, one machine {expected.total()}"
    elif all((expected - rows).total() <= WRONG_SAMPLES * expected.total() for rows in own):
        yield "steps", "nothing is shared: each node has trained all samples of one machine"
    made = [sum(step["changed"] for step in _of(notes, "step")) for notes in trial.nodes.values()]
    if habits.event == "none" and min(made) < 0.25 * sum(made):
        yield "shares", f"equal nodes have made {made} steps"


def _samples(trial: Trial) -> Iterator[Difference]:
    """Yield whether samples were trained too often or too seldom. Only a killed node's last ones may be repeated."""
    habits, steps, allowed = trial.habits, _steps(trial), _allowed(trial)
    expected, trained, untold = _rows(_of(trial.alone, "step")), _rows(steps), _rows(_untold_steps(trial))
    if habits.updates == "by hand":
        return
    is_cut_short = habits.ends in ("count", "--steps")  # the last epoch may then have any of the samples
    # How often a whole epoch has each sample.
    each = Counter(range(habits.size) if is_cut_short else {row: n / habits.epochs for row, n in expected.items()})
    if habits.sampler in ("weighted", "random", "own generator", "stream", "reader"):
        batches = Counter(tuple(step["rows"]) for step in steps)
        batches -= Counter(tuple(step["rows"]) for step in _untold_steps(trial))
        again = batches.total() - len(batches)
        if habits.sampler in FIXED_ORDERS:  # the script has no further batches for extra samples
            again -= int(trained.total() * _extra_part(trial)) // (BATCH * habits.accumulation)
        if again * BATCH > allowed:
            yield "samples", f"{again} batches were trained again"
        return
    if _extra_part(trial):  # no sample is drawn again before all others have been
        most = trained.total() / each.total()
        fewest = most * (1 - untold.total() / trained.total())
        wrong = sum(
            max(0, max(fewest * times - trained[row], trained[row] - untold[row] - most * times) - max(1, times))
            for row, times in each.items()
        )
        allowed += 2 * habits.drop_last * most * (habits.size % BATCH)
    elif is_cut_short:
        wrong = sum(
            max(0, habits.epochs - 1 - trained[row], trained[row] - untold[row] - habits.epochs) for row in each
        )
    else:
        surplus, missing = trained - expected, expected - trained
        # Repeated samples count toward the target, so as many of the last epoch may be missing.
        repeated = (surplus & untold).total()
        wrong = surplus.total() - repeated + missing.total() - min(repeated, (missing & each).total())
        allowed += 2 * habits.drop_last * habits.epochs * (habits.size % BATCH)  # others are left out than alone
        # Without a target, samples of a further epoch take the place of those that a slow node still holds.
        allowed += 2 * (not habits.target) * HELD_S / BATCH_S * BATCH
        if habits.sampler == "repeated batches" and not habits.target:  # each of the two nodes holds whole groups
            allowed += 2 * 2 * REPEATS * BATCH
    if wrong > allowed:
        yield "samples", f"{wrong:.0f} of {trained.total()} were trained too often or too seldom"


def _rates(trial: Trial) -> Iterator[Difference]:
    expected = [step["rate"] for step in _of(trial.alone, "step")]
    if trial.habits.schedule == "plateau":
        # Its metric is a real loss. If that falls tenfold in the second epoch, all cuts rightly come an epoch later.
        epoch = len(expected) // trial.habits.epochs
        if not any(_other_rates(trial, expected[:epoch] + expected[:-epoch])):
            return
    yield from _other_rates(trial, expected)


def _own_steps(trial: Trial) -> Iterator[Difference]:
    """Yield whether an unchanged script lacks a step of one machine, or has another learning rate in one of them.

    After a restart, these are the last steps; `exact` also follows a script through all its starts.
    """
    habits, expected = trial.habits, [step["rate"] for step in _of(trial.alone, "step")]
    depends_on_loss = habits.overflows or habits.ends == "early" or "plateau" in habits.schedule
    if habits.joins != "auto" or depends_on_loss:
        return
    for name, notes in trial.nodes.items():
        steps = _of(_last_start(notes), "step")
        is_restarted = len(_of(notes, "start")) > habits.ranks
        if habits.loop in FRAMEWORKS and (is_restarted or (name, habits.event) == ("b", "late")):
            # A Trainer jumps over the steps that the run has trained.
            steps, is_restarted = list(itertools.dropwhile(lambda step: not step["changed"], steps)), True
        rates = [step["rate"] for step in steps]
        due = expected[-len(rates) :] if is_restarted and rates else expected
        if not _of(notes, "end") or (is_restarted and not rates):
            continue
        if len(rates) != len(due):
            yield "own steps", f"{name} has made {len(rates)}, one machine {len(due)}"
        elif odd := [at for at, rate in enumerate(rates) if not math.isclose(rate, due[at], abs_tol=1e-12)]:
            yield "own steps", f"{name} has the rate {rates[odd[0]]:.3g} for {due[odd[0]]:.3g} ({len(odd)} steps)"


def _other_rates(trial: Trial, expected: list[float]) -> Iterator[Difference]:
    rates = [step["rate"] for step in _steps(trial) if step["rank"] == 0]
    window, odd = int(RATE_WINDOW * len(expected) / trial.habits.epochs) + 2, []
    *numbers, count = _whole_steps_before(trial)
    times = [step["at"] for step in _steps(trial) if step["rank"] == 0]
    for number, rate, made_at in zip(numbers, rates, times, strict=True):
        at = min(number * len(expected) // count, len(expected) - 1)
        first = last = at
        if _extra_part(trial):  # each step so far, and each one to come, counts between a half and one
            left = count - number
            first, last = max(number // 2, len(expected) - left), min(number, len(expected) - left // 2)
        if trial.habits.divides and trial.habits.sampler in FIXED_ORDERS:
            earliest, latest = numbers[bisect(times, made_at - LAG_S)], numbers[bisect(times, made_at + LAG_S) - 1]
            first, last = min(first, earliest * len(expected) // count), max(last, latest * len(expected) // count)
        near = expected[max(0, min(first, at) - window) : max(last, at) + window + 1]
        if number >= len(expected):  # `_amount` limits the steps beyond the end, where a schedule may have reached 0
            near.append(0.0)
        if not min(near) - RATE / 100 <= rate <= max(near) + RATE / 100:
            odd.append(f"{rate:.2g} for {expected[at]:.2g} in step {number}")
    if len(odd) > ODD_RATES * len(rates):
        yield "rate", f"{len(odd)} of {len(rates)} steps have another, such as {odd[len(odd) // 2]}"


def _whole_steps_before(trial: Trial) -> list[int]:
    """Return how many whole steps the nodes have trained before each of their steps, and after the last."""
    sizes = [len(step["rows"]) for step in _steps(trial) if step["rank"] == 0]
    if not trial.habits.divides:
        return list(range(len(sizes) + 1))
    alone = _of(trial.alone, "step")
    return [rows * len(alone) // _rows(alone).total() for rows in accumulate(sizes, initial=0)]


def _division(trial: Trial) -> Iterator[Difference]:
    """Yield whether no step was divided, or a step's micro-batches have other weights than one machine's allow."""
    if not trial.habits.divides:
        return
    alone = [note["shares"] for note in _of(trial.alone, "shares")]
    whole = max(alone, key=len)
    steps = [note["shares"] for notes in trial.nodes.values() for note in _of(notes, "shares")]
    # One machine has short steps, too, at the ends of its epochs.
    divided = [shares for shares in steps if shares not in alone]
    if odd := [one for one in divided if not _shares_step(one, whole)]:
        yield "gradient", f"{len(odd)} steps have weights such as {odd[0]}, one machine {whole}"
    if len(divided) < len(steps) / 2 and trial.habits.event == "none":
        yield "division", f"only {len(divided)} of {len(steps)} steps were divided"


def _shares_step(shares: list[float], whole: list[float]) -> bool:
    """Return whether the drawn micro-batches share a step equally. One that must be real stands only for itself."""
    drawn = [share for share in shares if not math.isclose(share, whole[0], abs_tol=1e-4)] or shares
    return abs(sum(shares) - sum(whole)) <= 1e-4 * len(whole) and max(drawn) - min(drawn) <= 1e-4


def _passes(trial: Trial) -> Iterator[Difference]:
    habits, looks = trial.habits, [look["rows"] for look in _of(trial.alone, "look")]
    for name, all_notes in trial.nodes.items():
        notes = _last_start(all_notes)
        resumed = sum(note["epoch"] for note in _of(notes, "resumed"))
        epochs = resumed + len(_of(notes, "epoch"))
        # After a restart, a framework goes on in the run's epoch, so its earlier starts have had the other epochs.
        earlier = len(_of(all_notes, "epoch")) - len(_of(notes, "epoch")) if habits.loop in FRAMEWORKS else 0
        if habits.joins == "auto" and habits.loop not in FRAMEWORKS:
            # A plain loop may leave out the rest of the epochs that its own node has been through, and of no others.
            ended = sum(note["rank"] == 0 for note in _of(all_notes, "epoch")) - len(_of(notes, "epoch"))
            earlier = max(0, ended - resumed)
        # Frameworks end with the run: a node that is behind then leaves out its last evaluations.
        fewest = habits.epochs if habits.loop in ("epochs", "by len") else habits.epochs - 1 if name == "a" else 0
        if (
            habits.loop not in ("stop", "endless", "steps", "counted")
            and _of(notes, "end")
            and not fewest - earlier <= epochs <= habits.epochs
        ):
            yield "epochs", f"{name} has had {epochs}, one machine {habits.epochs}"
        if any(note["validated"] != VALIDATION for note in _of(notes, "epoch")):
            yield "evaluation", f"{name} has validated a part of the data"
        for rows in (look["rows"] for look in _of(notes, "look")):
            if len(rows) != len(looks[0]) or len(set(rows)) < 0.85 * len(set(looks[0])):
                yield "look", f"{name} has read {len(rows)} samples, {len(set(rows))} different; alone {len(looks[0])}"
        marks = [number for number, note in enumerate(notes) if note["kind"] in ("start", "epoch")]
        sizes = [len(_of(notes[first:end], "step")) for first, end in pairwise(marks)]
        if habits.loop == "epochs" and habits.event == "none" and sizes and min(sizes[1:] or sizes) < max(sizes) / 4:
            yield "passes", f"those of {name} have had {sizes} steps"


def _counter(trial: Trial) -> Iterator[Difference]:
    """Yield what a script has missed of the values that it waits for, and whether its last file is the run's model."""
    habits, expected = trial.habits, [note["step"] for note in _of(trial.alone, "awaited")]
    for name, all_notes in trial.nodes.items():
        notes = _last_start(all_notes)
        if not (habits.counter and _of(notes, "end")):
            continue
        awaited = _of(notes, "awaited")
        seen = [note["step"] for note in awaited]
        # A restart goes on behind the values that its node has been through, or repeats them.
        earlier = {note["step"] for note in _of(all_notes, "awaited")}
        if seen != expected[len(expected) - len(seen) :] or earlier != set(expected) or not seen:
            yield "counter", f"{name} has had {seen}, one machine {expected}"
        elif awaited[-1]["weights"] != _of(notes, "end")[-1]["weights"]:
            yield "counter", f"what {name} has saved at its last step is not its final model"


def _random_numbers(trial: Trial) -> Iterator[Difference]:
    numbers = Counter(step["random"] for step in _steps(trial))
    if (again := numbers.total() - len(numbers)) > 4 * trial.habits.ranks:  # a script's first step has its own seed
        yield "random", f"{again} numbers were drawn again"


def _batches(steps: Notes) -> list[tuple[int, ...]]:
    """Return the batches of steps, for samplers whose batches are full."""
    return [tuple(step["rows"][at : at + BATCH]) for step in steps for at in range(0, len(step["rows"]), BATCH)]


def _order(trial: Trial) -> Iterator[Difference]:
    habits, batches = trial.habits, _batches(_steps(trial))
    killed = len(_batches(_untold_steps(trial)))
    if habits.sampler == "counts epochs" and (again := len(batches) - len(set(batches))) > len(batches) / 5 + killed:
        yield "order", f"{again} of {len(batches)} batches are those of an earlier epoch"
    if habits.order_seed:
        other = set(_batches(_of(trial.other_seed, "step")))
        if not other or other & set(batches):
            yield "order", f"{len(other & set(batches))} of the first {len(other)} batches are those of another seed"
    if habits.sampler == "repeated batches":
        own = (_batches([step for step in _of(notes, "step") if step["changed"]]) for notes in trial.nodes.values())
        groups = ([len(list(group)) for _, group in groupby(each)] for each in own)
        # The target can fall into each node's last group: if samples are weighted, or a kill has cut a group short.
        uneven = _extra_part(trial) or habits.event == "node killed"
        lengths = [length for each in groups for length in (each[:-1] if uneven else each)]
        starts = sum(len(_of(notes, "start")) for notes in trial.nodes.values())
        # A stop cuts a group short, and another node or start may train its rest. So do the no-op steps with which a
        # node begins that joins after the run's first steps.
        probed = any(not step["changed"] for notes in trial.nodes.values() for step in _of(notes, "step")[:1])
        allowed = 2 * (starts - 2) + (habits.event == "late" or probed)
        if (cut := sum(length % REPEATS > 0 for length in lengths)) > allowed:
            yield "order", f"{cut} times, a node has had only a part of a batch's repeats"


def _data(trial: Trial) -> Iterator[Difference]:
    seen = {tuple(note["values"]) for notes in trial.nodes.values() for note in _of(notes, "data")}
    if len(seen) > 1:
        yield "data", f"the scripts have had {len(seen)} different data sets"


def _buffers(trial: Trial) -> Iterator[Difference]:
    for name, all_notes in trial.nodes.items():
        notes = _last_start(all_notes)
        first = next((number for number, note in enumerate(notes) if note["kind"] == "step" and note["changed"]), 0)
        counts = [note["batches"] for note in _of(notes[:first], "buffers")]
        if len(set(counts)) > 1 and not trial.habits.overflows:  # a skipped step counts on one machine, too
            yield "buffers", f"in the epochs that {name} has skipped, BatchNorm has counted {counts} batches"
        if trial.habits.notes_buffers and trial.habits.target and _of(notes, "end") and name in trial.running_means:
            means = zip(_of(notes, "buffers")[-1]["mean"], trial.running_means[name], strict=True)
            if (apart := max(abs(own - run) for own, run in means)) > 1e-4:
                yield "buffers", f"BatchNorm's means in the script of {name} differ from the run's by {apart:.2g}"


def _reports(trial: Trial) -> Iterator[Difference]:
    """Yield the differences in what the scripts print and save."""
    for name, notes in trial.nodes.items():
        shown, overwritten, idle, trained = [], [], 0, False
        replaced = [epoch for note in _of(notes, "replaced") for epoch in note["epochs"]]
        yield from (("kept", f"{name}: {what}") for what in lost_work(notes))
        for note in _last_start(notes):
            if note["kind"] == "step":
                trained |= note["changed"]
            elif note["kind"] == "epoch":
                has_trained, trained = trained, False
                idle += not has_trained
            elif note["kind"] == "mean" and has_trained:
                shown.append(note["shown"])
            elif note["kind"] == "saved" and note["epoch"] in replaced and not has_trained:
                overwritten.append(note["epoch"])
        # A script that trains only one epoch has no second one, by which it would have to be warned.
        if trial.habits.joins == "auto" and set(shown) - {1.0}:
            yield "mean", f"{name} has shown the means {shown} for 1"
        elif len(shown) > 1 and min(shown) < 0.9:
            yield "mean", f"{name} has shown a mean of {min(shown):.2f} for 1"
        if overwritten:
            yield "files", f"{name} has overwritten those of the epochs {overwritten}"
        if trial.habits.loop == "by len" and name == "a" and idle and trial.habits.event != "all stopped":
            yield "epochs", f"{idle} of those of {name} have trained nothing"
