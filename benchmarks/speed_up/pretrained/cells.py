"""Define the scripts of the table of pretrained models, and the cells in which each of them runs."""

from __future__ import annotations

import importlib.util
import shlex
import sys
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

SCRIPTS = Path(__file__).with_name("scripts")
SEEDS = (0, 1)
LARGE_MODEL = ("--codec=int8",)
"""What nodes choose on a fast link. `--codec auto` would take busy cores for a slow link, and send int4."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """One script, with what it needs."""

    name: str
    title: str
    data: Path
    """The script's first argument."""
    data_file: str = ""
    """If `data` is a folder that other packages share: a file in it that only `debian_package` has."""
    debian_package: str
    libraries: tuple[str, ...] = ("transformers",)
    exchange_options: tuple[str, ...] = ()
    """Options of the nodes that stand in for the link between machines of their own."""
    small_train: int
    """Samples that give about 60 steps, for `--small`."""


LORA = Recipe(
    name="lora",
    title="distilgpt2 with LoRA, Trainer, one epoch",
    data=Path("/usr/share/dictd/foldoc.dict.dz"),
    debian_package="dict-foldoc",
    libraries=("transformers", "accelerate", "peft"),
    small_train=120,
)
MINILM = Recipe(
    name="minilm",
    title="all of MiniLM, AdamW",
    data=Path("/usr/share/games/fortunes"),
    data_file="computers",
    debian_package="fortunes",
    exchange_options=LARGE_MODEL,
    small_train=240,
)
RESNET = Recipe(
    name="resnet",
    title="all of ResNet-18, SGD",
    data=Path("/usr/share/datasets/fashion-mnist"),
    debian_package="dataset-fashion-mnist",
    exchange_options=LARGE_MODEL,
    small_train=480,
)


@dataclass(frozen=True, slots=True)
class Cell:
    """One run of a script."""

    recipe: Recipe
    nodes: int
    """0: plain Python."""
    seed: int = SEEDS[0]
    node_options: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        machines = str(self.nodes) if self.nodes else f"seed{self.seed}"
        return "-".join([self.recipe.name, machines, *(option.removeprefix("--") for option in self.node_options)])

    def script(self, *, small: bool) -> list[str]:
        """Return the script with its arguments."""
        words = [str(SCRIPTS / f"{self.recipe.name}.py"), str(self.recipe.data), f"--seed={self.seed}"]
        if not self.nodes and self.seed == SEEDS[0]:  # one curve is enough to show that the recipe is sound
            words.append("--validate")
        return [*words, f"--train={self.recipe.small_train}", "--held-out=100"] if small else words


CELLS = {
    cell.name: cell
    for cell in (
        *(Cell(LORA, 0, seed) for seed in SEEDS),
        Cell(LORA, 2),
        Cell(LORA, 2, node_options=("--no-extra-samples",)),
        Cell(LORA, 4),
        *(Cell(MINILM, 0, seed) for seed in SEEDS),
        Cell(MINILM, 2),
        Cell(MINILM, 4),
        *(Cell(RESNET, 0, seed) for seed in SEEDS),
        Cell(RESNET, 2),
        Cell(RESNET, 4),
    )
}


def check_installed(cells: Collection[Cell]) -> None:
    """Exit with the commands that install what the scripts of these cells lack."""
    recipes = {cell.recipe for cell in cells}
    packages = sorted(recipe.debian_package for recipe in recipes if not (recipe.data / recipe.data_file).exists())
    libraries = sorted({name for recipe in recipes for name in recipe.libraries if not importlib.util.find_spec(name)})
    commands = [["sudo", "apt-get", "install", *packages]] if packages else []
    if libraries:
        commands.append([sys.executable, "-m", "pip", "install", *libraries])
    if commands:
        lines = "".join(f"\n    {shlex.join(command)}" for command in commands)
        sys.exit(f"the scripts for pretrained models lack data or libraries. Install them with:{lines}")
