"""Draw the habits of a training script, and what happens to its nodes, from a seed."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from oracle.counted import BY_BATCH, HAND_RATES, LOOPS, OVER_EPOCHS
from oracle.habits import EVENTS, FRAMEWORKS, TIME_LIMITS, Habits
from oracle.script import files

RETURNS = ("late", "script killed", "node killed", "drained", "all stopped", "all stopped")
"""Events after which a script finds epochs that the run has trained."""

Choose = Callable[..., Any]
"""Returns one of its arguments."""


def draw(seed: int) -> Habits:
    """Return a script with one of `KINDS` or `COUNTED`, which take turns, and with whatever other habits go with it."""
    rng = random.Random(f"habits {seed}")

    def one_of(*choices: object) -> Any:
        return rng.choice(choices)

    kind = kind_of(seed)
    if kind in COUNTED:
        return _counted(one_of, COUNTED[kind])
    loops = FRAMEWORKS if kind == "framework" else ("epochs",)
    while (habits := draw_0_3(rng.getrandbits(32))).loop not in loops or habits.joins == "sampler":
        pass
    habits = replace(habits, size=one_of(320, 320, 340, 403), epochs=one_of(3, 4, 4))
    # Exchanges and workers take most of a trial's processor time, and few of these habits depend on them.
    habits = replace(habits, exchanges_per_step=0.25, workers=habits.workers * (rng.random() < 0.5))
    if kind != "framework":
        habits = replace(
            habits,
            # These two are known to need a warning, which would hide a wrong rate that another habit causes.
            schedule="linear" if habits.schedule in ("hand by step", "plateau") else habits.schedule,
            event=one_of(*EVENTS, *RETURNS),
            event_at=one_of(0.3, 0.6, 0.6, 0.8),
            keeps=True,
            saves=rng.random() < 0.15,
            notes_buffers=rng.random() < 0.5,
        )
    habits = replace(habits, **KINDS[kind](one_of))
    if habits.size in (340, 403) and (habits.sampler == "buckets" or habits.second == "files"):
        habits = replace(habits, size=320)  # else a last batch may have one sample, on which BatchNorm fails
    return replace(habits, accumulation=1) if habits.second in ("critic", "frozen critic") else habits


def draw_respelled(seed: int) -> Habits:
    """Return the script of `draw` in another spelling. A counted loop may also get one of `HAND_RATES`."""
    habits, rng = draw(seed), random.Random(f"spelling {seed}")
    sets_rate_once = habits.counter not in BY_BATCH or (habits.accumulation == 1 and habits.counter != "index")
    if habits.counter and not habits.schedule and sets_rate_once:
        habits = replace(habits, hand_rate=["", *HAND_RATES][seed % (1 + len(HAND_RATES))])
    # Only --auto can change a loop's range. With `node.loader`, the script itself must stop at the end of a pass.
    reading = ("", "generator", "generator", "next" * (habits.joins == "auto"))
    text = files(replace(habits, keeps=False))  # a word counts only if it changes the training itself
    for choices in (reading, ("", "nested"), ("", "method", "module"), ("", "return", "stages")):
        if word := rng.choice(choices):
            other = replace(habits, spelling=(*habits.spelling, word))
            if (changed := files(replace(other, keeps=False))) != text:
                habits, text = other, changed
    return replace(habits, spelling=habits.spelling + rng.choice([(), ("renamed",)]))


def draw_divided(seed: int) -> Habits:
    """Return an unchanged script with four micro-batches in a step, which the nodes divide."""
    rng = random.Random(f"divided {seed}")

    def one_of(*choices: object) -> Any:
        return rng.choice(choices)

    if seed % 2:
        habits = _counted(one_of, one_of(*COUNTED.values()))
        if not habits.schedule and habits.counter not in BY_BATCH:
            habits = replace(habits, hand_rate=one_of("", *HAND_RATES))
    elif seed % 8 == 6:
        habits = Habits(loop=one_of(*FRAMEWORKS), schedule="step", target=False, event=one_of(*EVENTS))
    else:
        habits = Habits(
            schedule=one_of("step", "linear", "warm-up", "batch", "epoch"),
            wrapper=one_of("", "", "reads ahead"),
            workers=one_of(0, 0, 0, 1),
            keeps=True,
            short_first_step=one_of(False, False, True),
            resumes=one_of(False, False, True),
            target=one_of(False, True),
            event=one_of(*EVENTS),
        )
    return replace(habits, accumulation=4, divides=True, size=640, exchanges_per_step=1)


def kind_of(seed: int) -> str:
    kinds = [*KINDS, *COUNTED]
    return kinds[seed % len(kinds)]


def _counted(one_of: Choose, supplies: tuple[str, ...]) -> Habits:
    """Return a script that ends by its own count of steps, and has its batches from one of these supplies."""
    sampler = one_of(*supplies)
    return Habits(
        loop="counted",
        keeps=True,
        counter=one_of(*(name for name in LOOPS if (name in OVER_EPOCHS) == (sampler == "shuffle"))),
        sampler=sampler,
        size=640,
        epochs=4,
        accumulation=one_of(1, 1, 2),
        workers=one_of(0, 0, 0, 1) * (sampler in ("cycle", "stream", "shuffle")),
        schedule=one_of("", "", "step"),
        target=False,
        ends=one_of("", "", "--steps"),
        event=one_of(*EVENTS, *RETURNS),
        event_at=one_of(0.3, 0.6),
        exchanges_per_step=0.25,
    )


COUNTED = {
    "counted, without a loader": ("random", "random", "own generator"),
    "counted, over a loader": ("cycle", "shuffle", "shuffle"),
    "counted, over a stream": ("stream",),
    "counted, in a fixed order": ("reader",),
}
"""For each further kind, where the batches of its scripts may come from."""


_REPLAYS = {"size": 240, "epochs": 6, "event_at": 0.6, "resumes": False}
"""A script that has three epochs to skip when it returns."""
_ONE_LOADER = {"wrapper": "", "looks": "", "second": ""}

KINDS: dict[str, Callable[[Choose], dict[str, Any]]] = {
    "ReduceLROnPlateau": lambda one_of: (
        _REPLAYS | {"schedule": one_of("patient plateau", "early plateau"), "event": one_of(*RETURNS)}
    ),
    "early stopping": lambda one_of: _REPLAYS | {"ends": "early", "event": one_of("none", *RETURNS)},
    "files of past epochs": lambda one_of: {"saves": True, "resumes": False, "event": one_of(*RETURNS[1:])},
    "BatchNorm": lambda one_of: _REPLAYS | {"notes_buffers": True, "target": True, "event": one_of(*RETURNS)},
    "time limit": lambda one_of: {"event": one_of(*TIME_LIMITS), "epochs": 4, "target": True},
    "short first step": lambda one_of: {
        "short_first_step": True,
        "accumulation": one_of(2, 4),
        "schedule": "linear",
        "second": "",
        "size": 640,
        "epochs": one_of(2, 3),
    },
    "GradScaler": lambda one_of: {
        "overflows": one_of("second", "first two", "fused"),
        "schedule": one_of("linear", "step", "batch"),
        "second": one_of("", "", "ema"),
        "wrapper": "",
    },
    "nested schedulers": lambda one_of: {"schedule": "nested", "resumes": False},
    "sampler that counts epochs": lambda one_of: {"sampler": "counts epochs"},
    "seed of the order": lambda one_of: {"sampler": "shuffle", "order_seed": one_of("generator", "global", "by node")},
    "other data": lambda one_of: {"data": one_of("set order", "random split", "numpy split", "file order")},
    "own count of steps": lambda one_of: {
        "ends": one_of("count", "--steps", "--steps"),
        "schedule": one_of("linear", "linear", "step"),
        "sampler": one_of("shuffle", "in order"),
        "epochs": one_of(2, 3),
        "size": 640,
        "resumes": False,
        "target": False,
    },
    "second model": lambda one_of: {"second": "stage", "joins": "auto"},
    "loaders of different sizes": lambda one_of: (
        _ONE_LOADER | {"second": "files", "joins": "auto", "sampler": "shuffle", "accumulation": 1, "schedule": ""}
    ),
    "repeated batches": lambda one_of: _ONE_LOADER | {"sampler": "repeated batches", "accumulation": one_of(1, 1, 2)},
    "parameters outside the model": lambda one_of: {
        "second": one_of("frozen critic", "frozen critic", "loss weight"),
        "joins": "auto",
        "resumes": False,
    },
    "subclass of DataLoader": lambda one_of: {"wrapper": one_of("own iterator", "own generator"), "joins": "auto"},
    "reentrant checkpointing": lambda one_of: {"reentrant": True, "wrapper": one_of("", "", "reads ahead")},
    "len(loader)": lambda one_of: one_of(
        {"mean_by_len": True},
        _ONE_LOADER | {"loop": "by len", "accumulation": 1, "resumes": False, "sampler": "shuffle", "target": True},
    ),
    "framework": lambda one_of: one_of({}, {"sampler": "counts epochs"}),
}
"""For each kind of habit, the fields that it sets."""


def draw_0_3(seed: int) -> Habits:
    """Return the script that version 0.3.0 was tested with for this seed. Do not change it: these must still agree."""
    rng = random.Random(seed)

    def seldom(*choices: object, usual: object = "") -> object:
        return rng.choice(choices) if rng.random() < 0.45 else usual

    loop = rng.choices(["epochs", "stop", "endless", "steps", *FRAMEWORKS], [12, 2, 2, 1, 2, 2])[0]
    habits = Habits(
        loop=loop,
        joins=rng.choice(["auto", "auto", "loader", "sampler"] if loop == "epochs" else ["loader", "sampler"]),
        sampler=seldom("in order", "distributed", "weighted", "buckets", "repeats", usual="shuffle"),
        wrapper=seldom("reads ahead", "accelerate"),
        size=rng.choice([480, 480, 500, 643]),
        epochs=rng.randint(3, 5),
        drop_last=rng.random() < 0.3,
        workers=rng.choice([0, 0, 0, 1, 2]),
        accumulation=rng.choice([1, 1, 2, 3]),
        schedule=rng.choices(
            ["", "step", "one cycle", "warm-up", "batch", "epoch", "hand", "hand by step", "plateau"],
            [1, 4, 2, 2, 2, 4, 2, 1, 1],
        )[0],
        looks=seldom("first batch", "mean", "accuracy", "statistics"),
        second=seldom("critic", "data", "ema"),
        resumes=rng.random() < 0.3,
        works_after_step=rng.random() < 0.2,
        target=rng.random() < 0.8,
        event=rng.choice(EVENTS),
    )
    if loop in FRAMEWORKS:
        schedule = rng.choice(["step", "epoch"] if loop == "lightning" else ["step"])
        sampler = habits.sampler if habits.sampler in ("in order", "weighted", "repeats") else "shuffle"
        joins = rng.choice(["auto", "callback"])
        return replace(habits, joins=joins, sampler=sampler, schedule=schedule, **_PLAIN)
    if loop == "steps":
        schedule = rng.choice(["step", "hand by step"])
        return replace(habits, joins="steps", sampler="random", schedule=schedule, accumulation=1, workers=0, **_PLAIN)
    if loop != "epochs":  # such a loop has no epoch to resume at, or to compute a rate from
        by_epoch = ("hand", "epoch", "plateau") if loop == "endless" else ("hand",)
        habits = replace(
            habits, resumes=False, target=True, schedule="" if habits.schedule in by_epoch else habits.schedule
        )
    if habits.second == "critic":
        habits = replace(habits, accumulation=1)
    return replace(habits, sampler="shuffle") if habits.joins == "sampler" else habits


_PLAIN = {"wrapper": "", "looks": "", "second": "", "resumes": False}
