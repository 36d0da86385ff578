"""Write the training script of a plan."""

from __future__ import annotations

import textwrap
from pathlib import Path

from oracle.restarts.habits import (
    FOLDS,
    KEEPERS,
    LOOPS_AROUND_EPOCHS,
    NOISE_BATCHES,
    NOISES,
    PHASES,
    RESUMES,
    SAVES_EVERY_STEPS,
    SUMS,
)
from oracle.restarts.pieces import CHANGES, OUTPUTS, SCHEDULER_ARGUMENTS, SCHEDULERS
from oracle.restarts.plan import EPOCHS, Plan
from oracle.spelling import SCRIPT, respell

HEAD = """
import copy, glob, itertools, logging, math, os, random, sys
from pathlib import Path
import numpy, torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Dataset, Subset
import observer

desk, started = sys.argv[1], observer.connect(sys.argv[2])
RUNS, fold = 1, 0

class Scale:
    def __init__(self, factor):
        self.factor = factor
    def __call__(self, values):
        return values * self.factor

class Rows(Dataset):
    def __init__(self, shift, transforms):
        self.shift, self.transforms = shift, transforms
        self.values = torch.randn(4 * STEPS, 8, generator=torch.Generator().manual_seed(1))
        self.values[:, 0] = 1  # shows in each batch what the data set has done to it
        self.values[:, 6], self.values[:, 7] = 0, torch.arange(4 * STEPS) / 100  # these show its rows
    def __len__(self):
        return len(self.values)
    def __getitem__(self, row):
        values = self.values[row]
        for transform in self.transforms:
            values = transform(values)
        return values + self.shift

def load(rows):
    return DataLoader(rows, 4, shuffle=True, num_workers=WORKERS)
"""
SETUP = """
torch.manual_seed(fold)
data, held_out = Rows(0.0, [Scale(1.0)]), torch.randn(16, 8)
loader = load(data)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 1))
first, alpha, best, history, queue = 0, 1.0, math.inf, [], []

def error(batch):
    return nn.functional.mse_loss(model(batch), batch[:, 1:3].sum(1, keepdim=True))

@torch.no_grad()
def validate(epoch, batch):
    was_training = model[1].training
    model.eval()
    loss = error(batch).item()
    model.train()
    model[1].train(was_training)
    return SCORES[epoch] + 0.1 * math.tanh(loss)
"""


def files(plan: Plan) -> dict[str, str]:
    """Return the script's files by their names."""
    head = f"EPOCHS, STEPS, WORKERS, SCORES = {EPOCHS}, {plan.steps}, {plan.workers}, {plan.scores}\n{HEAD}"
    experiment = respell(head + _setup(plan), _training(plan), plan.spelling)[SCRIPT].removeprefix(head)
    if plan.outer_loop in FOLDS:
        experiment = _in_folds(plan, experiment)
    script = _joined([head, experiment, 'observer.at("end", EPOCHS)'])
    return {SCRIPT: script, "observer.py": Path(__file__).with_name("observer.py").read_text()}


def _in_folds(plan: Plan, experiment: str) -> str:
    lines = [
        "observer.enter_fold(fold)",
        'desk = f"{root}/fold-{fold}" if fold else root',
        "os.makedirs(desk, exist_ok=True)",
        experiment,
        *(OUTPUTS[name].after_fold for name in plan.outputs),
        'observer.at("training ends", EPOCHS)',
    ]
    folds = FOLDS[plan.outer_loop]
    if folds.has_function:
        return _joined(["root = desk", _block("def experiment(fold)", ["global heat", *lines]), folds.lines])
    return _joined(["root = desk", _block(folds.lines, lines)])


def _setup(plan: Plan) -> str:
    momentum = ", momentum=0.8" * (plan.optimizer == "SGD")
    lines = [SETUP, f"optimizer = torch.optim.{plan.optimizer}(model.parameters(), lr=0.005{momentum})"]
    lines += [f"scheduler = {SCHEDULERS[plan.schedule]}"] if plan.schedule else []
    lines += [CHANGES[name].definition for name, _ in plan.before_pass + plan.after_pass]
    if plan.noise:
        lines += [f"noises = DataLoader(torch.arange({4 * NOISE_BATCHES}) // 4, 4)", NOISES[plan.noise].definition]
    if plan.validation or plan.outer_loop == PHASES:
        lines += ["checks = DataLoader(held_out, 8)"]
    lines += ["count = done = 0"] if plan.by_steps else []
    lines += [_resume(plan)] if plan.resumes else []
    lines += [OUTPUTS[name].before_loop for name in plan.outputs]
    lines += [KEEPERS[plan.keeper].before_loop] if plan.keeper else []
    if plan.outer_loop in FOLDS:
        lines += [f"observer.began(optimizer, first * STEPS{' + done' if plan.by_steps else ''})"]
    return _joined(lines)


def _training(plan: Plan) -> str:
    lines, one_pass = [], _pass(plan)
    if "function" in plan.spelling and plan.by_steps:
        lines = [_block("def train(epoch, loader, alpha, count)", [one_pass, "return count"])]
        one_pass = "count = train(epoch, loader, alpha, count)"
    elif "function" in plan.spelling:
        lines, one_pass = [_block("def train(epoch, loader, alpha)", [one_pass])], "train(epoch, loader, alpha)"
    epoch = ['observer.at("epoch begins", epoch)', *_changes(plan.before_pass)]
    epoch += ["scheduler.step()"] * (plan.schedule == "before the pass") + [one_pass]
    epoch += ['entry = [epoch, observer.at("pass ends", epoch)]']
    epoch += [SUMS[plan.validation] if plan.validation else "score = validate(epoch, held_out)"]
    if plan.schedule not in ("", "by step", "before the pass"):
        epoch += [f"scheduler.step({SCHEDULER_ARGUMENTS.get(plan.schedule, '')})"]
    epoch += _changes(plan.after_pass)
    for name in plan.outputs:
        epoch += [OUTPUTS[name].lines, f'observer.at("wrote", epoch, output={name!r})']
    if plan.keeper:
        epoch += [_block("if score < best", ["best = score", KEEPERS[plan.keeper].keeps])]
        epoch += ['observer.at("wrote", epoch, output="kept")']
    if plan.resumes:
        save = [*_save(plan), 'observer.at("wrote", epoch, output="last")']
        epoch += [_block(f"if (epoch + 1) % {plan.saves_every} == 0", save)]
    lines += [_loop(plan, [*epoch, 'observer.at("epoch ends", epoch)'])]
    lines += [f'observer.at("kept", EPOCHS, entry={KEEPERS[plan.keeper].entry})'] if plan.keeper else []
    return _joined(lines)


def _loop(plan: Plan, epoch: list[str]) -> str:
    epochs = "max(first, stage * EPOCHS // 2), (stage + 1) * EPOCHS // 2" if plan.outer_loop == "stages" else ""
    loop = _block(f"for epoch in range({epochs or 'first, EPOCHS'})", epoch)
    return _block(LOOPS_AROUND_EPOCHS[plan.outer_loop], [loop]) if plan.outer_loop in LOOPS_AROUND_EPOCHS else loop


def _pass(plan: Plan) -> str:
    lines, batches, step = [], "loader", _step(plan)
    if plan.resumes_within_epoch:
        lines = [f"batches = {RESUMES[plan.by_steps].rest} if epoch == first and done else loader"]
        batches = "batches"
    if plan.noise:
        batches = NOISES[plan.noise].batches.format(batches)
    if plan.outer_loop == PHASES:
        batches = f'{batches} if phase == "train" else checks'
        step = [_block('if phase == "train"', step), _block("else", ["validate(epoch, batch)"])]
    loop = _block(f"for index, batch in enumerate({batches})", step)
    return _joined([*lines, _block('for phase in ("train", "val")', [loop]) if plan.outer_loop == PHASES else loop])


def _step(plan: Plan) -> list[str]:
    factors = ["alpha", *(CHANGES[name].factor for name, _ in plan.before_pass + plan.after_pass)]
    lines = [NOISES[plan.noise].line] if plan.noise else []
    lines += [
        f"factors = [{', '.join(filter(None, factors))}]",
        "optimizer.zero_grad()",
        f"loss = error({'batch + 0.01 * noise[0]' if plan.noise else 'batch'}) * math.prod(factors)",
        "loss.backward()",
        "optimizer.step()",
        f"observer.stepped(epoch, model, batch, {'noise, ' if plan.noise else ''}factors=factors, dropout=model[3].p)",
    ]
    lines += ["scheduler.step()"] if plan.schedule == "by step" else []
    lines += ["count += 1"] if plan.by_steps else []
    if plan.resumes_within_epoch:
        # A save at an epoch's last step would lack the code after the pass.
        save = ['entry = [epoch, observer.at("saves", epoch)]', *_save(plan), 'observer.at("saved", epoch)']
        lines += [_block(f"if count % {SAVES_EVERY_STEPS} == 0 and count % len(loader)", save)]
    return lines


def _changes(changes: tuple[tuple[str, str], ...]) -> list[str]:
    return [_block(f"if {when}", [CHANGES[name].line]) if when else CHANGES[name].line for name, when in changes]


def _saved_objects(plan: Plan) -> list[str]:
    return ["model", "optimizer", *["scheduler"] * bool(plan.schedule)]


def _save(plan: Plan) -> list[str]:
    states = [f"{name}={name}.state_dict()" for name in _saved_objects(plan)]
    values = ", ".join([*states, "count=count"] if plan.by_steps else states)
    return [
        f'torch.save(dict(entry=entry, best=best, history=history, queue=queue, {values}), f"{{desk}}/last.tmp")',
        'os.replace(f"{desk}/last.tmp", f"{desk}/last.pt")',
    ]


def _resume(plan: Plan) -> str:
    """Return the lines by which the script resumes rightly under plain Python, with the setup of its epoch."""
    changes = [line.replace("epoch", "past") for line in _changes(plan.before_pass + plan.after_pass)]
    lines = [
        'saved = torch.load(f"{desk}/last.pt")',
        'best, history, queue = saved["best"], saved["history"], saved["queue"]',
        f'count = saved["count"]\n{RESUMES[plan.by_steps].line}' if plan.by_steps else 'first = saved["entry"][0] + 1',
        *[_block("for past in range(first)", changes)] * bool(changes),
        *(f"{name}.load_state_dict(saved[{name!r}])" for name in _saved_objects(plan)),
        'observer.at("resumed", -1, entry=saved["entry"])',
    ]
    flag = '"--resume" in sys.argv and ' * (plan.resumes == "by flag")
    return _block(f'if {flag}os.path.exists(f"{{desk}}/last.pt")', lines)


def _block(header: str, lines: list[str]) -> str:
    return f"{header}:\n" + textwrap.indent(_joined(lines), "    ")


def _joined(lines: list[str]) -> str:
    return "".join(line.rstrip() + "\n" for line in lines if line)
