"""Write the training script of a plan."""

from __future__ import annotations

import textwrap
from pathlib import Path

from oracle.restarts.pieces import CHANGES, OUTPUTS, SCHEDULER_ARGUMENTS, SCHEDULERS
from oracle.restarts.plan import EPOCHS, Plan
from oracle.spelling import respell

HEAD = """
import glob, itertools, logging, math, os, random, sys
from pathlib import Path
import numpy, torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Dataset
import observer

desk, started = sys.argv[1], observer.connect(sys.argv[2])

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
    def __len__(self):
        return len(self.values)
    def __getitem__(self, row):
        values = self.values[row]
        for transform in self.transforms:
            values = transform(values)
        return values + self.shift

def load(rows):
    return DataLoader(rows, 4, shuffle=True, num_workers=WORKERS)

def error(batch):
    return nn.functional.mse_loss(model(batch), batch[:, 1:3].sum(1, keepdim=True))

@torch.no_grad()
def validate(epoch):
    was_training = model[1].training
    model.eval()
    loss = error(held_out).item()
    model.train()
    model[1].train(was_training)
    return SCORES[epoch] + 0.1 * math.tanh(loss)

torch.manual_seed(0)
data, held_out = Rows(0.0, [Scale(1.0)]), torch.randn(16, 8)
loader = load(data)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 1))
first, alpha, best, history, queue = 0, 1.0, math.inf, [], []
"""


def files(plan: Plan) -> dict[str, str]:
    """Return the script's files by their names."""
    lines = [f"EPOCHS, STEPS, WORKERS, SCORES = {EPOCHS}, {plan.steps}, {plan.workers}, {plan.scores}", HEAD]
    momentum = ", momentum=0.8" * (plan.optimizer == "SGD")
    lines += [f"optimizer = torch.optim.{plan.optimizer}(model.parameters(), lr=0.005{momentum})"]
    lines += [f"scheduler = {SCHEDULERS[plan.schedule]}"] if plan.schedule else []
    lines += [CHANGES[name].definition for name, _ in plan.before_pass + plan.after_pass]
    lines += [_resume(plan)] if plan.resumes else []
    lines += [OUTPUTS[name].before_loop for name in plan.outputs]
    script = respell("\n".join(filter(None, lines)) + "\n", _training(plan), plan.spelling)
    return script | {"observer.py": Path(__file__).with_name("observer.py").read_text()}


def _training(plan: Plan) -> str:
    lines, one_pass = [], _pass(plan)
    if "function" in plan.spelling:
        lines, one_pass = [_block("def train(epoch, loader, alpha)", [one_pass])], "train(epoch, loader, alpha)"
    epoch = ['observer.at("epoch begins", epoch)', *_changes(plan.before_pass)]
    epoch += ["scheduler.step()"] * (plan.schedule == "before the pass") + [one_pass]
    epoch += ['entry = [epoch, observer.at("pass ends", epoch)]', "score = validate(epoch)"]
    if plan.schedule not in ("", "by step", "before the pass"):
        epoch += [f"scheduler.step({SCHEDULER_ARGUMENTS.get(plan.schedule, '')})"]
    epoch += _changes(plan.after_pass)
    for name in plan.outputs:
        epoch += [OUTPUTS[name].lines, f'observer.at("wrote", epoch, output={name!r})']
    epoch += [_save(plan)] if plan.resumes else []
    epoch += ['observer.at("epoch ends", epoch)']
    return "\n".join([*lines, _block("for epoch in range(first, EPOCHS)", epoch), 'observer.at("end", EPOCHS)'])


def _pass(plan: Plan) -> str:
    factors = ["alpha", *(CHANGES[name].factor for name, _ in plan.before_pass + plan.after_pass)]
    step = [
        f"factors = [{', '.join(filter(None, factors))}]",
        "optimizer.zero_grad()",
        "loss = error(batch) * math.prod(factors)",
        "loss.backward()",
        "optimizer.step()",
        "observer.stepped(epoch, model, factors=factors, data=batch[0, 0].item(), dropout=model[3].p)",
    ]
    return _block("for index, batch in enumerate(loader)", step + ["scheduler.step()"] * (plan.schedule == "by step"))


def _changes(changes: tuple[tuple[str, str], ...]) -> list[str]:
    return [_block(f"if {when}", [CHANGES[name].line]) if when else CHANGES[name].line for name, when in changes]


def _saved_objects(plan: Plan) -> list[str]:
    return ["model", "optimizer", *["scheduler"] * bool(plan.schedule)]


def _save(plan: Plan) -> str:
    states = ", ".join(f"{name}={name}.state_dict()" for name in _saved_objects(plan))
    lines = [
        f'torch.save(dict(entry=entry, best=best, history=history, queue=queue, {states}), f"{{desk}}/last.tmp")',
        'os.replace(f"{desk}/last.tmp", f"{desk}/last.pt")',
        'observer.at("wrote", epoch, output="last")',
    ]
    return _block(f"if (epoch + 1) % {plan.saves_every} == 0", lines)


def _resume(plan: Plan) -> str:
    """Return the lines by which the script resumes rightly under plain Python, with the setup of its epoch."""
    changes = [line.replace("epoch", "past") for line in _changes(plan.before_pass + plan.after_pass)]
    lines = [
        'saved = torch.load(f"{desk}/last.pt")',
        'first, best, history, queue = saved["entry"][0] + 1, saved["best"], saved["history"], saved["queue"]',
        *[_block("for past in range(first)", changes)] * bool(changes),
        *(f"{name}.load_state_dict(saved[{name!r}])" for name in _saved_objects(plan)),
        'observer.at("resumed", -1, entry=saved["entry"])',
    ]
    flag = '"--resume" in sys.argv and ' * (plan.resumes == "by flag")
    return _block(f'if {flag}os.path.exists(f"{{desk}}/last.pt")', lines)


def _block(header: str, lines: list[str]) -> str:
    return f"{header}:\n" + textwrap.indent("\n".join(lines), "    ")
