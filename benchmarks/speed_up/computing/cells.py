"""Define the trainings of the table of scripts that compute, and the ways in which each of them runs."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from pathlib import Path

from speed_up.computing import readme

SMALL = 8
"""`--small` divides the samples by this. A still shorter run would end before the second node has joined."""
README = "readme"
"""The recipe that runs examples/regression.py, with its own learning rate and batch. It has no cells of DDP."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """One training, usually of `script.py`, which takes about a minute on one core of 2 GHz."""

    name: str
    title: str
    samples: int
    """Of an epoch."""
    epochs: int
    batch: int
    rate: float
    """Half or twice this rate should lower one machine's loss by less than 1 %; `--kinds rates` checks that."""


RECIPES = {
    recipe.name: recipe
    for recipe in (
        Recipe(README, "regression example", 160_000, 5, 256, 2e-3),
        Recipe("line", "linear, 2 tensors", 256_000, 8, 64, 0.2),
        Recipe("mlp", "MLP, 280,000 parameters", 256_000, 3, 128, 32e-3),
        Recipe("deep", "residual, 302 tensors", 64_000, 2, 64, 48e-3),
        Recipe("language", "language model, 414,000 parameters", 16_000, 2, 32, 1.5e-3),
    )
}


class Kind(enum.StrEnum):
    """How a training runs. Each process, or node, has a core of its own."""

    PLAIN = "plain"
    PAIR = "pair"
    """Two plain scripts side by side, which shows how much the cores slow each other down."""
    ALONE = "alone"
    """A node without a peer."""
    NODES = "nodes"
    OTHER = "other"
    """Two nodes of another installation."""
    DDP = "ddp"


@dataclass(frozen=True, slots=True)
class Cell:
    """One run of a training."""

    recipe: Recipe
    kind: Kind
    seed: int = 0
    rate_percent: int = 100
    epochs_percent: int = 100
    """The learning rate and the epochs, in percent of the recipe's."""
    divided: bool = False
    """Whether the two ranks of DDP divide the recipe's batch. If not, each has a whole one."""

    @property
    def name(self) -> str:
        kind = f"{self.kind}-divided" if self.divided else self.kind
        return f"{self.recipe.name}-{kind}-rate{self.rate_percent}-epochs{self.epochs_percent}-seed{self.seed}"

    def script(self, folder: Path, *, small: bool) -> list[str]:
        """Return the script with its arguments. folder: for a script that must first be written."""
        recipe = self.recipe
        samples = recipe.samples // SMALL if small else recipe.samples
        if recipe.name == README:
            return [str(readme.written(folder, self.seed, samples))]
        options = {
            "samples": samples,
            "epochs": recipe.epochs * self.epochs_percent / 100,
            "batch": recipe.batch // 2 if self.divided else recipe.batch,
            "rate": recipe.rate * self.rate_percent / 100,
            "seed": self.seed,
        }
        file = Path(__file__).with_name("ddp.py" if self.kind is Kind.DDP else "script.py")
        return [str(file), recipe.name, *(f"--{name}={value}" for name, value in options.items())]
