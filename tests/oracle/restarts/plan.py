"""Draw a script, and the points at which its nodes are stopped or killed, from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from oracle.restarts.habits import FOLDS, KEEPERS, NOISES, OUTER_LOOPS, RESUMES, SUMS
from oracle.restarts.pieces import CHANGES, CONDITIONS, OUTPUTS, SCHEDULERS

EPOCHS = 8
WAYS = ("stopped", "stopped", "script killed", "node killed", "node killed")


@dataclass(frozen=True)
class Stop:
    how: str
    """One of `WAYS`."""
    epoch: int | None
    """None: while the script catches up after the previous stop, at the latest at its first real step."""
    point: str = ""
    """The point of that epoch; empty: any."""
    passed: int = 0
    """How many such points the script passes before."""
    of_all: bool = True
    """Whether a second node is stopped, too."""
    missed: int = 0
    """Steps that the second node otherwise makes before the first returns."""
    delay_s: float = 0.0
    """How long the script runs on from its point, so that a node's kill can fall into the node's own code."""
    fold: int = 0


@dataclass(frozen=True, kw_only=True)
class Plan:
    nodes: int = 1
    stops: tuple[Stop, ...] = ()
    checkpoint_at: int | None = None
    """The epoch in which the nodes are asked for a checkpoint. Otherwise they write one only when they stop."""
    options: tuple[str, ...] = ()
    resumes: str = ""
    """When the script loads its own checkpoint: "always", or "by flag", which the user adds at a node's restart."""
    saves_every: int = 1
    """Epochs between two such checkpoints."""
    optimizer: str = "AdamW"
    schedule: str = ""
    before_pass: tuple[tuple[str, str], ...] = ()
    """Keys of `CHANGES`, each with its condition."""
    after_pass: tuple[tuple[str, str], ...] = ()
    outputs: tuple[str, ...] = ()
    scores: tuple[int, ...] = tuple(range(EPOCHS, 0, -1))
    """The validation score of each epoch, without a small part that depends on the model. Lower is better."""
    cleans: bool = False
    """Whether the user deletes the first epoch's file of the output "each" at the first stop."""
    workers: int = 0
    spelling: tuple[str, ...] = ()
    """Words of `oracle.spelling`, and "function" for a pass in a function of its own."""
    outer_loop: str = ""
    """One of `OUTER_LOOPS`."""
    noise: str = ""
    """A key of `NOISES`."""
    validation: str = ""
    """A key of `SUMS`; empty: the score is the result of one call."""
    keeper: str = ""
    """A key of `KEEPERS`, which takes the place of the output "best"."""
    by_steps: str = ""
    """A key of `RESUMES`; empty: the script's checkpoint has its epoch."""

    @property
    def has_habits(self) -> bool:
        return bool(self.outer_loop or self.noise or self.validation or self.by_steps)

    @property
    def resumes_within_epoch(self) -> bool:
        return bool(self.by_steps and RESUMES[self.by_steps].rest)

    @property
    def steps(self) -> int:
        """Steps of an epoch. Two nodes need more, as they hear of each other's steps with a delay."""
        return 8 if self.nodes == 1 else 24


def draw_plan(seed: int) -> Plan:
    """Return the plan of a seed. Each third has two nodes, and each fourth `--replay-epochs`."""
    rng, nodes = random.Random(f"restarts {seed}"), 1 + (seed % 3 == 2)
    # The changes take turns, and a script has few: one that forces a replay would hide how the others are treated.
    names = dict.fromkeys([list(CHANGES)[seed % len(CHANGES)], *rng.sample(list(CHANGES), rng.choice([0, 0, 1, 2]))])
    changes = [(name, rng.choice(CONDITIONS)) for name in names]
    before_pass = tuple(change for change in changes if rng.random() < 0.3)
    # If a script also sets its learning rate by hand, these schedulers make the result depend on the order of nodes.
    shared = ("plateau", "by step") if nodes == 2 and names.keys() & {"learning rate", "guarded cut"} else ()
    first_stop = rng.randrange(1, EPOCHS - 2 * (nodes - 1))
    epochs = [first_stop, *[None] * (rng.random() < 0.45)]
    epochs += [first_stop + 2] * (first_stop + 2 < EPOCHS - 2 * (nodes - 1) and rng.random() < 0.3)
    options = ["--replay-epochs"] * (seed % 4 == 3) + [f"--epochs={EPOCHS}"] * (rng.random() < 0.3)
    spelling = (rng.choice(words) for words in (("", "function"), ("", "", "generator", "next"), ("", "method")))
    return Plan(
        nodes=nodes,
        stops=tuple(_draw_stop(rng, epoch, nodes) for epoch in epochs),
        checkpoint_at=rng.choice([None, *range(first_stop), first_stop - 1]),
        options=(*options, *["--no-adascale"] * (nodes == 2 and rng.random() < 0.7)),
        resumes=rng.choice(["", "", "", "always", "by flag"]),
        saves_every=rng.choice([1, 1, 3]),
        optimizer=rng.choice(["AdamW", "SGD"]),
        schedule=rng.choice([name for name in ("", *SCHEDULERS) if name not in shared]),
        before_pass=before_pass,
        after_pass=tuple(change for change in changes if change not in before_pass),
        outputs=tuple(rng.sample(list(OUTPUTS), rng.randint(2, 6))),
        scores=tuple(rng.sample(range(1, EPOCHS + 1), EPOCHS)),
        cleans=first_stop > 1 and rng.random() < 0.5,
        workers=int(rng.random() < 0.08),
        spelling=tuple(filter(None, spelling)),
    )


def draw_with_habits(seed: int) -> Plan:
    """Return the plan of a seed with at least one of the habits of `oracle.restarts.habits`."""
    rng, plan = random.Random(f"habits {seed}"), draw_plan(seed)
    additions = (_add_outer_loop, _add_noise, _add_sum, _add_resume)
    certain = rng.choice(additions)
    for add in additions:
        if add is certain or rng.random() < 0.25:
            plan = add(rng, plan)
    return plan


def _add_outer_loop(rng: random.Random, plan: Plan) -> Plan:
    name, stops = rng.choice(OUTER_LOOPS), plan.stops
    if name in FOLDS and FOLDS[name].count > 1 and rng.random() < 0.7:
        stop = _draw_stop(rng, rng.randrange(EPOCHS - 2), nodes=1)
        stops = (*stops[: rng.choice([0, 1])], replace(stop, fold=1, of_all=False))
    return replace(plan, outer_loop=name, stops=stops)


def _add_noise(rng: random.Random, plan: Plan) -> Plan:
    return replace(plan, noise=rng.choice(list(NOISES)))


def _add_sum(rng: random.Random, plan: Plan) -> Plan:
    plan = replace(plan, validation=rng.choice(list(SUMS)))
    others = _without(plan.outputs, "best")
    # A script that restores its best score by itself needs a fixed path, also under plain Python.
    if plan.resumes or rng.random() < 0.3:
        return replace(plan, outputs=(*others, "best"))
    # The code after the loop cannot read the variables of a method.
    return replace(plan, keeper=rng.choice(list(KEEPERS)), outputs=others, spelling=_without(plan.spelling, "method"))


def _add_resume(rng: random.Random, plan: Plan) -> Plan:
    plan = replace(plan, by_steps=rng.choice(list(RESUMES)), resumes=plan.resumes or rng.choice(["always", "by flag"]))
    if plan.keeper:
        plan = replace(plan, keeper="", outputs=(*plan.outputs, "best"))
    if not plan.resumes_within_epoch:
        return plan
    # Under plain Python, such a script would run the code before the interrupted pass twice.
    return replace(
        plan,
        before_pass=(),
        after_pass=plan.before_pass + plan.after_pass,
        schedule="exponential" if plan.schedule == "before the pass" else plan.schedule,
        spelling=_without(plan.spelling, "function"),
    )


def _without(words: tuple[str, ...], unwanted: str) -> tuple[str, ...]:
    return tuple(word for word in words if word != unwanted)


def _draw_stop(rng: random.Random, epoch: int | None, nodes: int) -> Stop:
    how = rng.choice(WAYS)
    point = "" if epoch is None else rng.choice(["epoch begins", "step", "step", "pass ends", "wrote", "epoch ends"])
    of_all = nodes == 1 or rng.random() < 0.4
    return Stop(
        how,
        epoch,
        point,
        passed=rng.randrange({"": rng.choice([5, 20]), "step": 8, "wrote": 2}.get(point, 1)),
        of_all=of_all,
        missed=0 if of_all or epoch is None else rng.choice([0, 10, 40]),
        delay_s=rng.choice([0, 0.001, 0.004, 0.02]) if how == "node killed" else 0.0,
    )
