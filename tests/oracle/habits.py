"""Describe the habits of a training script, and what happens to its nodes."""

from __future__ import annotations

from dataclasses import dataclass, fields

FRAMEWORKS = ("transformers", "lightning")
EVENTS = ("none", "slow", "late", "script killed", "node killed", "drained", "all stopped")
TIME_LIMITS = ("time limit", "time limit in a pass")
"""Events that the scripts cause themselves: they exit with 0 before the run's target, and are started again."""
EVENT_AT = 0.35


@dataclass(frozen=True, kw_only=True)
class Habits:
    joins: str = "auto"
    """auto: the script is unchanged. loader, sampler, steps: by that method of the node. callback: of its framework.
    join: by `join` alone."""
    loop: str = "epochs"
    """epochs: `for epoch in range`. stop: `while not node.should_stop`. endless: `next(batches)`. steps: a counter and
    no loader. by len: an epoch is `len(loader)` batches of an endless generator. counted: see `counter`. Or one of
    `FRAMEWORKS`."""
    counter: str = ""
    """How an unchanged script counts its own steps: a key of `counted.LOOPS`. `sampler` is then one of `SUPPLIES`."""
    sampler: str = "shuffle"
    """shuffle, in order, distributed, weighted, buckets, repeats (of rows), repeated batches, counts epochs (in its
    `__iter__`); without a loader: random, in order."""
    wrapper: str = ""
    """Around the loader: reads ahead, accelerate. Subclasses of DataLoader: own iterator, own generator."""
    size: int = 480
    epochs: int = 4
    drop_last: bool = False
    workers: int = 0
    accumulation: int = 1
    divides: bool = False
    """Whether the nodes divide its steps, which needs the gain."""
    schedule: str = ""
    """step, linear, one cycle, warm-up, batch, epoch: schedulers of torch. nested: a warm-up that calls another
    scheduler. hand: set each epoch. hand by step. ReduceLROnPlateau: plateau (cuts the rate in most epochs), patient
    plateau (never), early plateau (once, after the third epoch)."""
    looks: str = ""
    """Passes without steps: first batch, mean, accuracy, statistics (after training)."""
    second: str = ""
    """What is trained besides: critic (a GAN), data (`zip` of two loaders), ema, frozen critic (during the first
    backward pass), loss weight (a parameter in the loss), stage (another model afterwards), files (three loaders of
    different sizes in turn)."""
    updates: str = "optimizer"
    """Or by hand."""
    resumes: bool = False
    """Whether it resumes from a checkpoint of its own."""
    works_after_step: bool = False
    target: bool = True
    """Whether the run is given `--epochs` or `--samples`."""
    ranks: int = 1
    event: str = "none"
    """One of `EVENTS`; it happens to the second of two nodes. Or one of `TIME_LIMITS`."""
    event_at: float = EVENT_AT
    """Part of the training after which the event happens. With another than the default, the first node makes slow
    steps until the second one is back, so that the run is not over by then."""
    exchanges_per_step: float = 1
    ends: str = ""
    """early: by early stopping, which never acts on one machine. count: by its own count of steps, in its last epoch.
    --steps: likewise, and the nodes are given that option."""
    short_first_step: bool = False
    """Whether it steps at `index % accumulation == 0`."""
    overflows: str = ""
    """The steps that a GradScaler skips: second, first two, or fused (the first two, within the optimizer)."""
    order_seed: str = ""
    """Where it sets a seed for the order of samples: generator, global, or by node (a generator, with two seeds)."""
    data: str = ""
    """Why machines may see other data: set order, random split, numpy split (both without a seed), file order."""
    reentrant: bool = False
    """Whether it uses reentrant activation checkpointing."""
    mean_by_len: bool = False
    """Whether it reports an epoch's mean as `sum / len(loader)`."""
    saves: bool = False
    """Whether it writes a file for each epoch."""
    keeps: bool = False
    """Whether it keeps a best model, a history, a log and its last two checkpoints; see `keeping.py`."""
    notes_buffers: bool = False
    """Whether it notes BatchNorm's statistics after each epoch, and at its end."""
    hand_rate: str = ""
    """How a counted loop writes its rate, if not as a function of its counter: a key of `counted.HAND_RATES`."""
    spelling: tuple[str, ...] = ()
    """The other words in which the nodes get the script; see `spelling.py`. One machine runs it as drawn."""

    def __str__(self) -> str:
        own = (field for field in fields(self) if getattr(self, field.name) != field.default)
        return ", ".join(f"{field.name}={getattr(self, field.name)!r}" for field in own)


RELEASED = {"joins": "sampler", "loop": "stop"}
FAULTS = {
    "epochs are assigned whole": Habits(joins="sampler", epochs=8, size=320),
    "len(loader) differs by node": Habits(**RELEASED, schedule="step", epochs=8, event="late"),
    "a scheduler of epochs is followed": Habits(**RELEASED, schedule="epoch"),
    "an endless generator": Habits(joins="sampler", loop="endless"),
    "a pass without steps": Habits(**RELEASED, looks="mean"),
    "a pass after the end": Habits(**RELEASED, looks="statistics"),
    "accumulation": Habits(**RELEASED, accumulation=3),
    "a sampler that repeats rows": Habits(joins="callback", loop="transformers", sampler="repeats", schedule="step"),
    "a framework without a target": Habits(joins="callback", loop="transformers", schedule="step", target=False),
    "a batch sampler of its own": Habits(joins="callback", loop="lightning", sampler="buckets"),
    "data in order": Habits(joins="join", loop="steps", sampler="in order"),
    "two loaders": Habits(**RELEASED, second="data"),
    "a prepared loader with ranks": Habits(**RELEASED, wrapper="accelerate", ranks=2),
    "set_epoch": Habits(joins="sampler", sampler="distributed"),
    "a counter of its own": Habits(joins="join", loop="steps", sampler="random", schedule="hand by step"),
    "a seed after a restart": Habits(**RELEASED, event="all stopped"),
    "a GAN": Habits(**RELEASED, second="critic"),
    "a quick first step": Habits(**RELEASED, works_after_step=True, epochs=1, size=480),
    "no optimizer step": Habits(joins="join", loop="steps", sampler="random", updates="by hand"),
}
"""Scripts for the interface of commit 0eda1526, on which each of them goes wrong without a warning."""
