"""Give the lines of the habits that can mislead a node about where a script is. Each has several spellings."""

from __future__ import annotations

from typing import NamedTuple

# Outer loops

LOOPS_AROUND_EPOCHS = {
    "one round": "for run in range(RUNS)",
    "one seed": "for run, seed in enumerate([0])",
    "stages": "for stage in range(2)",
}
"""Loops within which the script keeps its optimizer."""
PHASES = "phases"
"""A loop between that over epochs and that over batches."""


class Folds(NamedTuple):
    """Code that creates a new model and optimizer for each `fold`. All but the first are *later folds*."""

    lines: str
    """They call `experiment`, or else their last line is the header of a loop that has the whole training."""
    count: int = 2

    @property
    def has_function(self) -> bool:
        return "experiment(" in self.lines


FOLDS = {
    "one experiment": Folds("for fold in range(RUNS):\n    experiment(fold)", count=1),
    "folds": Folds("for fold in range(2)"),
    "folds in a function": Folds("for fold in range(2):\n    experiment(fold)"),
    "folds in a comprehension": Folds("results = [experiment(fold) for fold in (0, 1)]"),
    "folds in two calls": Folds("experiment(0)\nexperiment(1)"),
    "remaining folds": Folds(
        "for fold in range(2):\n"
        '    if not Path(root, f"done-{fold}").exists():\n'
        "        experiment(fold)\n"
        '        Path(root, f"done-{fold}").mkdir()'
    ),
}
OUTER_LOOPS = (*LOOPS_AROUND_EPOCHS, PHASES, *FOLDS)

# A second loader

NOISE_BATCHES = 5


class Noise(NamedTuple):
    """How each step takes `noise` from the loader `noises`, whose batches hold their own numbers."""

    line: str
    definition: str = ""
    stride: int = 1
    """By how many batches the noise moves on from one step to the next."""
    batches: str = "{}"
    """What the loop over batches reads, given the training loader."""


NOISES = {
    "an object": Noise(
        "noise = hiss()",
        "class Hiss:\n"
        "    def __init__(self):\n"
        "        self.rest = iter(())\n"
        "    def __call__(self):\n"
        "        if (noise := next(self.rest, None)) is None:\n"
        "            self.rest = iter(noises)\n"
        "            noise = next(self.rest)\n"
        "        return noise\n"
        "hiss = Hiss()",
    ),
    "an endless generator": Noise(
        "noise = next(endless)", "def repeat():\n    while True:\n        yield from noises\nendless = repeat()"
    ),
    "a new iterator": Noise("noise = next(iter(noises))", stride=0),
    "an inner loop": Noise("for noise in noises:\n    if noise[0] == 2:\n        break", stride=0),
    "a cycle": Noise("batch, noise = batch", batches="zip({}, itertools.cycle(noises))"),
}

# A summed validation loss

_EACH_BATCH = "for held in checks:\n    "
SUMS = {
    "a sum": f"score = 0.0\n{_EACH_BATCH}score += validate(epoch, held)",
    "a sum that is divided": f"score = 0.0\n{_EACH_BATCH}score += validate(epoch, held)\nscore /= len(checks)",
    "assignments": f"score = 0\n{_EACH_BATCH}score = score + validate(epoch, held)\nscore = score / len(checks)",
    "a weighted sum": (
        f"score, seen = 0.0, 0\n{_EACH_BATCH}score += validate(epoch, held) * len(held)\n    seen += len(held)\n"
        "score /= seen"
    ),
    "a tensor": f"score = torch.zeros(())\n{_EACH_BATCH}score += validate(epoch, held)\nscore = score.item()",
    "a dict": (
        f'totals = dict(loss=0.0)\n{_EACH_BATCH}totals["loss"] += validate(epoch, held)\nscore = totals["loss"]'
    ),
}


class Keeper(NamedTuple):
    """How a script keeps its best model in a place that a restart does not have, and takes it after its loop."""

    before_loop: str
    keeps: str
    entry: str
    """An expression for the entry of the model that was kept."""


_SAVE = 'torch.save({"entry": entry}, f"{folder}/model.pt")'
_LOAD = 'torch.load(f"{folder}/model.pt")["entry"]'
_NEW_FOLDER = 'folder = f"{desk}/runs/{started}"\nos.makedirs(folder)'
KEEPERS = {
    "a dated folder": Keeper(_NEW_FOLDER, _SAVE, _LOAD),
    "a dated folder with the untrained model": Keeper(f"{_NEW_FOLDER}\nentry = None\n{_SAVE}", _SAVE, _LOAD),
    "a copy of the module": Keeper("kept = (model, None)", "kept = (copy.deepcopy(model), entry)", "kept[1]"),
    "a copy of the weights": Keeper(
        "kept = ({}, None)", "kept = (copy.deepcopy(model.state_dict()), entry)", "kept[1]"
    ),
}

# A resume by steps

SAVES_EVERY_STEPS = 5


class Resume(NamedTuple):
    """How a script finds its place from `count`, the steps that it had made at its save."""

    line: str = "first, done = divmod(count, len(loader))"
    rest: str = ""
    """An expression for the batches of the first epoch that follow those that are `done`; empty: it has all."""


RESUMES = {
    "by the loader's length": Resume("first = count // len(loader)"),
    "by the number of rows": Resume("first = int(count * loader.batch_size / len(data))"),
    "with a sampler of the remaining rows": Resume(
        rest="DataLoader(loader.dataset, 4, sampler=torch.randperm(len(data)).tolist()[4 * done:])"
    ),
    "with a subset of the remaining rows": Resume(rest="load(Subset(loader.dataset, range(4 * done, len(data))))"),
    "with a slice of the loader": Resume(rest="itertools.islice(loader, done, None)"),
}
