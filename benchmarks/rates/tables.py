"""List the cells of each table, and compare each cell with one machine."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rates.case import Case, Script
from rates.convolutional import Convolutional
from rates.model import Model
from rates.perceptron import Perceptron, ProductPerceptron
from rates.store import Store

DOUBTFUL, SEEDS = 1.005, 3
"""A cell whose first seed ends above this multiple of one machine's loss gets the mean of so many seeds."""

SOURCE, MANUAL = Model(32), Model(32, "manual")
UNEQUAL = (1, 1, 0.5, 0.25)
BEST = {"AdamW": 4e-3, "SGD": 0.04, "Muon": 4e-3}
"""One machine's best learning rates at a batch of 4, among multiples by powers of two; for Muon, half of its best."""
BEST_ACCUMULATED = {"AdamW": (0.008, 0.012), "SGD": (0.32, 0.32), "Muon": (0.064, 0.032)}
"""The same with eight such micro-batches in a step: from scratch, and in fine-tuning."""

LANGUAGE = Script(SOURCE, "AdamW", 8e-3, 8, 3000, floor=0)
FINE_TUNING = Script(MANUAL, "AdamW", 1e-3, 8, 800, floor=0, beta2=0.999, pretraining=LANGUAGE)
SHORT = Script(Perceptron(64, 10), "AdamW", 2e-3, 128, 150, floor=0, warm_up=0, beta2=0.999, clips=False)
OVERFITTING = replace(FINE_TUNING, problem=Model(32, "manual", 8192), learning_rate=4e-3)
EARLY_BEST = Script(
    Perceptron(128, noise=1.5), "AdamW", 0.01, 32, 400, floor=0, warm_up=0, beta2=0.999, rows=1280, validations=10
)
"""Ten epochs over a few noisy rows. Its best model is that of an early epoch."""
TASKS = {
    "fine-tuning": FINE_TUNING,
    "language model": LANGUAGE,
    "convolutional net": Script(Convolutional(), "SGD", 0.05, 32, 3000, floor=0),
    "regression": Script(Perceptron(96), "AdamW", 4e-3, 128, 3000, floor=0, beta2=0.999),
    "short run": SHORT,
    "overfitting": OVERFITTING,
}


class Cell(NamedTuple):
    """One cell of a table."""

    row: str
    column: str
    case: Case


def tasks() -> Iterator[Cell]:
    """Six kinds of script on 2 to 8 replicas."""
    for (title, script), count in itertools.product(TASKS.items(), (2, 4, 8)):
        yield Cell(title, str(count), Case(script, (1,) * count))


def events() -> Iterator[Cell]:
    """Four replicas that are unequal, start late or pause, have no samples of gradients, or train no extra samples."""
    for title in ("fine-tuning", "short run", "overfitting"):
        case = Case(TASKS[title], (1,) * 4)
        yield Cell(title, "unequal", replace(case, speeds=UNEQUAL))
        yield Cell(title, "late start", replace(case, pause=(0, 20)))
        yield Cell(title, "pause", replace(case, pause=(30, 50)))
        yield Cell(title, "no gradients", replace(case, gradients=False))
        yield Cell(title, "no extra samples", replace(case, extra_samples=False))


def repeats() -> Iterator[Cell]:
    """Small data sets that are read in many epochs, judged by the best of ten validations."""
    clean = replace(EARLY_BEST, problem=Perceptron(128))
    tuned = replace(FINE_TUNING, rows=320, steps=120, validations=10)
    scripts = {
        "noisy targets": EARLY_BEST,
        "noisy targets, half the rate": replace(EARLY_BEST, learning_rate=0.005),
        "clean targets": clean,
        "clean targets, a tenth of the rate": replace(clean, learning_rate=0.001),
        "clean products": replace(EARLY_BEST, problem=ProductPerceptron(128)),
        "fine-tuning": tuned,
        "fine-tuning, eight times the rate": replace(tuned, learning_rate=0.008),
    }
    for title, script in scripts.items():
        yield from (Cell(title, str(count), Case(script, (1,) * count)) for count in (2, 3, 4))
        yield Cell(title, "3, no extra samples", Case(script, (1,) * 3, extra_samples=False))
        yield Cell(title, "3, no gain", Case(script, (1,) * 3, adascale=False))


def gain() -> Iterator[Cell]:
    """Three optimizers at four learning rates, on 2 to 32 replicas."""
    for count, (optimizer, best), times in itertools.product((2, 4, 8, 32), BEST.items(), (0.25, 1, 2, 4)):
        script = Script(SOURCE, optimizer, best * times, 4, 8192)
        yield Cell(f"{optimizer} {script.learning_rate:g}", str(count), Case(script, (1,) * count))


def rare() -> Iterator[Cell]:
    """Slow links, with and without outer momentum."""
    adam = Script(SOURCE, "AdamW", BEST["AdamW"], 4, 4096)
    scripts = {
        "AdamW": adam,
        "fine-tuning": replace(adam, problem=MANUAL, learning_rate=adam.learning_rate / 2, pretraining=adam),
        "SGD": replace(adam, optimizer="SGD", learning_rate=BEST["SGD"]),
    }
    scripts |= {f"{title}, ten outer steps": replace(script, steps=512) for title, script in scripts.items()}
    scripts["AdamW, twice as wide"] = replace(adam, problem=Model(64), learning_rate=adam.learning_rate / 2)
    cases = {title: Case(script, (1,) * 4, exchange_steps=50) for title, script in scripts.items()}
    cases |= {
        f"AdamW, exchanges of {steps} steps": replace(cases["AdamW"], exchange_steps=steps) for steps in (10, 200)
    }
    cases["AdamW, unequal"] = replace(cases["AdamW"], speeds=UNEQUAL)
    cases["AdamW, two replicas"] = replace(cases["AdamW"], speeds=(1, 1))
    for title, case in cases.items():
        yield Cell(title, "outer momentum", case)
        yield Cell(title, "a higher learning rate", replace(case, outer_momentum=False))


def interval() -> Iterator[Cell]:
    """The intervals that the controller chooses if an exchange costs a twentieth of a step, or two steps."""
    for width, optimizer, count, cost in itertools.product((32, 48), ("AdamW", "SGD"), (2, 4), (0.05, 2)):
        script = Script(Model(width), optimizer, BEST[optimizer] * 32 / width, 4, 4096)
        yield Cell(f"{optimizer}, width {width}", f"{count}, cost {cost}", Case(script, (1,) * count, cost=cost))


def divide() -> Iterator[Cell]:
    """Steps of eight micro-batches, which the controller divides."""
    scratch = Script(SOURCE, "AdamW", BEST_ACCUMULATED["AdamW"][0], 4, 800, accumulation=8)
    scripts = {"scratch": scratch, "fine-tuning": replace(scratch, problem=MANUAL, steps=300, pretraining=scratch)}
    for optimizer, start, is_best in itertools.product(BEST_ACCUMULATED, scripts, (True, False)):
        learning_rate = BEST_ACCUMULATED[optimizer][start != "scratch"] / (1 if is_best else 4)
        title = f"{optimizer}, {start}, {'best' if is_best else 'quarter'}"
        case = Case(replace(scripts[start], optimizer=optimizer, learning_rate=learning_rate), cost=0, divide=True)
        yield from (Cell(title, str(count), replace(case, speeds=(1,) * count)) for count in (2, 4, 8))
        if is_best:
            yield Cell(title, "4, distant", replace(case, speeds=(1,) * 4, bits=4))
        if is_best or optimizer == "AdamW":
            yield Cell(title, "4, unequal", replace(case, speeds=UNEQUAL))
            yield Cell(title, "4, slow link", replace(case, speeds=(1,) * 4, exchange_steps=50))


def plain() -> Iterator[Cell]:
    """Fine-tuning with 32 micro-batches in a step: by a loop that can add steps, and by one that cannot."""
    scratch = Script(SOURCE, "AdamW", BEST_ACCUMULATED["AdamW"][0], 4, 800, accumulation=8)
    script = Script(MANUAL, "AdamW", BEST_ACCUMULATED["AdamW"][1] / 2, 1, 300, accumulation=32, pretraining=scratch)
    case = Case(script, cost=0, divide=True)
    cases = {str(count): replace(case, speeds=(1,) * count) for count in (2, 4, 8, 32)}
    cases["4, unequal"] = replace(case, speeds=UNEQUAL)
    cases["4, late start"] = replace(cases["4"], pause=(0, 20))
    cases["4, pause"] = replace(cases["4"], pause=(30, 50))
    for title, case in cases.items():
        yield Cell(title, "with added steps", case)
        yield Cell(title, "with one machine's steps", replace(case, fixed_steps=True))


def whole() -> Iterator[Cell]:
    """The cells of `divide` with whole steps."""
    return (cell._replace(case=replace(cell.case, divide=False)) for cell in divide() if cell.case.bits == 8)


TABLES: dict[str, Callable[[], Iterator[Cell]]] = {
    table.__name__: table for table in (tasks, events, repeats, gain, rare, interval, divide, plain, whole)
}


def measure(cells: Sequence[Cell], store: Store, *, most_seeds: int = SEEDS) -> Iterator[dict[str, object]]:
    """Yield the figures of each cell: means over its seeds, and one machine's loss for each of these seeds."""
    cases = [cell.case for cell in cells]
    firsts = zip(store.figures(list(map(_alone, cases))), store.figures(cases), strict=True)
    counts = [most_seeds if first.loss > DOUBTFUL * alone.loss else 1 for alone, first in firsts]
    for cell, count in zip(cells, counts, strict=True):
        seeds = [replace(cell.case, seed=seed) for seed in range(count)]
        loss, speed_up = map(statistics.fmean, zip(*store.figures(seeds), strict=True))
        alone = [figures.loss for figures in store.figures(list(map(_alone, seeds)))]
        yield {"row": cell.row, "column": cell.column, "loss": loss, "speed_up": speed_up, "alone": alone}


def _alone(case: Case) -> Case:
    return Case(case.script, seed=case.seed)
