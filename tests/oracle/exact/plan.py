"""Draw an unchanged script whose path does not depend on its loss, and what happens to its two nodes, from a seed."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, fields, replace
from typing import Any

BATCH = 4
"""Rows in a batch of one rank."""
OVER_EPOCHS = ("epochs", "epochs", "epochs", "carried", "whole steps", "until a step")
COUNTED = ("range", "while")
TRAINERS = ("transformers", "lightning")
STATES = ("carried", "counter", "collator", "table", "in order")
FIRST_SEED_WITH_STATE = 10_000
"""Earlier seeds keep the plain loops for which tests name them."""
RESTARTS = ("script killed", "node killed", "drained", "all stopped")
EVENTS = ("none", "slow", "late", *RESTARTS)


@dataclass(frozen=True, kw_only=True)
class ExactPlan:
    loop: str = "epochs"
    """epochs: steps by the index, and at the last batch. carried: a step goes on in the next epoch. whole steps: it
    fetches a step's batches at once. until a step: it leaves its last epoch by a counter. range: a loop over steps.
    while: likewise, and it fetches its next batch before each backward pass, as nanoGPT does. Or one of `TRAINERS`."""
    state: str = ""
    """What an iteration leaves for later ones. carried: a tensor that the model gets back. counter: a number in the
    model. collator: a number there. table: an entry for each row. in order: a data set that expects each index."""
    supply: str = "loader"
    """loader; reads ahead (a wrapper, as Accelerate's); thread (which prefetches); random (no loader)."""
    epochs: int = 4
    batches: int = 20
    """The full batches of an epoch."""
    short_batch: int = 0
    """The rows of a further batch at the end of each epoch."""
    workers: int = 0
    accumulation: int = 1
    schedule: str = "scheduler"
    """scheduler (after each step), early scheduler (before it), by epoch, by hand."""
    optimizers: str = "one"
    """one; two (for two parts of the model); critic (with a backward pass of its own, as in a GAN)."""
    scaler: bool = False
    clips: bool = False
    hooked: bool = False
    """Whether the loss uses features that a forward hook has caught."""
    looks: str = ""
    """A pass over the training loader without `backward`, after each epoch: no_grad, with gradients, first batch."""
    validates_every: int = 0
    """The steps between two validations and saves; 0: after each epoch."""
    saves_at_last_batch: bool = False
    resumes: bool = False
    """Whether it resumes from its own checkpoint."""
    compiler: str = ""
    """The backend of `torch.compile`."""
    ranks: int = 1
    device: str = "cpu"
    """Or `simulated`."""
    gain: bool = False
    """Whether the nodes raise the learning rate and divide steps, as they do by default."""
    event: str = "none"
    """One of `EVENTS`; it happens to the node `b`."""
    event_at: float = 0.4
    """The part of the script's iterations after which the event happens."""
    missed: float = 0.0
    """The part of the iterations that the node `a` makes before `b` returns."""
    spelling: tuple[str, ...] = ()
    keeps: str = ""
    """Where it keeps its best model: file, renamed (from a temporary file), memory."""
    best_at: float = 0.0
    """The part of one machine's training after which the model is best."""
    patience: int = 0
    """With patience, the script's path depends on its scores, and only its best model is judged."""

    @property
    def size(self) -> int:
        return (self.batches * BATCH + self.short_batch) * self.ranks

    @property
    def length(self) -> int:
        """The iterations of an epoch."""
        return self.batches + bool(self.short_batch)

    @property
    def steps(self) -> int:
        if self.loop == "carried" or self.loop in COUNTED:
            return self.epochs * self.length // self.accumulation
        each = math.ceil(self.length / self.accumulation)
        return self.epochs * each - (each // 3 if self.loop == "until a step" else 0)

    def starts_of(self, name: str) -> int:
        """Return how often a node's script may start. A script with state starts again when the node finds that."""
        return 1 + bool(self.state) + (self.event == "all stopped" or (name == "b" and self.event in RESTARTS))

    def __str__(self) -> str:
        own = (field for field in fields(self) if getattr(self, field.name) != field.default)
        return ", ".join(f"{field.name}={getattr(self, field.name)!r}" for field in own)


def draw_exact(seed: int) -> ExactPlan:
    plan, rng = _draw_plain_loop(seed), random.Random(f"state {seed}")
    if seed < FIRST_SEED_WITH_STATE:
        return plan
    if rng.random() < 0.25:
        kept = ("epochs", "batches", "accumulation", "clips", "hooked", "gain", "event", "event_at", "missed")
        plan = ExactPlan(**{name: getattr(plan, name) for name in kept}, short_batch=plan.short_batch)
        plan = replace(plan, loop=rng.choice(TRAINERS), validates_every=rng.choice((0, 7, 10)))
    if rng.random() < 0.4:
        state = rng.choice(STATES if plan.supply != "random" else STATES[:2])
        # The script's checkpoint would lack the state, each worker has its own, and a further pass would change it.
        plan = replace(plan, state=state, resumes=False, workers=0, looks="", ranks=1)
    return plan


def _draw_plain_loop(seed: int) -> ExactPlan:
    rng = random.Random(f"exact {seed}")

    def one_of(*choices: object) -> Any:
        return rng.choice(choices)

    def seldom(chance: float, *choices: object, usual: object = "") -> Any:
        return rng.choice(choices) if rng.random() < chance else usual

    loop = one_of(*OVER_EPOCHS, *COUNTED)
    accumulation = one_of(2, 3, 4) if loop in ("carried", "whole steps") else one_of(1, 1, 1, 2, 4)
    plan = ExactPlan(
        loop=loop,
        epochs=one_of(3, 4),
        batches=one_of(14, 16, 20) * accumulation,
        accumulation=accumulation,
        schedule=one_of("scheduler", "early scheduler", "by hand"),
        optimizers=seldom(0.3, "two", "critic" if accumulation == 1 else "two", usual="one"),
        scaler=rng.random() < 0.2,
        clips=rng.random() < 0.3,
        hooked=rng.random() < 0.25,
        workers=seldom(0.15, 1, 1, 2, usual=0),
        resumes=rng.random() < 0.2,
        gain=rng.random() < 0.6,
        event=EVENTS[seed % len(EVENTS)],
        event_at=one_of(0.15, 0.3, 0.4, 0.55),
        missed=one_of(0, 0.1, 0.25),
        spelling=seldom(0.4, ("method",), ("generator",), ("nested",), ("method", "renamed"), usual=()),
    )
    if loop in COUNTED:
        supply = one_of("random", "random", "random", "loader", "loader", "reads ahead", "thread")
        workers = plan.workers * (supply != "random")
        plan = replace(plan, supply=supply, workers=workers, validates_every=one_of(7, 10, 16))
    else:
        plan = replace(
            plan,
            supply=seldom(0.35, "reads ahead", "thread", usual="loader"),
            batches=plan.batches + one_of(0, 0, 1),
            short_batch=one_of(0, 0, 3),
            schedule=seldom(0.2, "by epoch", usual=plan.schedule),
            looks=seldom(0.3, "no_grad", "with gradients", "first batch"),
            validates_every=seldom(0.25, 7, 10, usual=0),
            saves_at_last_batch=rng.random() < 0.3,
            resumes=plan.resumes and loop != "carried",  # its checkpoint would lack the carried gradients
        )
    # These cost several times the processor time of another script.
    costly: list[dict[str, Any]] = [{"compiler": one_of("eager", "aot_eager")}, {"ranks": 2}, {"device": "simulated"}]
    plan = replace(plan, **seldom(0.2, *costly, usual={}))
    return replace(plan, scaler=False) if plan.device != "cpu" else plan


def draw_with_best(seed: int) -> ExactPlan:
    """Return a plain loop that also keeps its best model, and loads that at its end."""
    rng, plan = random.Random(f"best {seed}"), _draw_plain_loop(seed)
    return replace(
        plan,
        keeps=rng.choice(("file", "renamed", "memory")),
        best_at=rng.choice((0.25, 0.45, 0.65)),
        patience=rng.choice((0, 1, 2)),
        epochs=7,
        batches=plan.batches // 2,
        resumes=False,
        # A loop that is moved into a method would leave its best score there.
        spelling=tuple("function" if one == "method" else one for one in plan.spelling),
    )
