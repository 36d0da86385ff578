"""Write the script of a `TrainingsPlan`. Each training has `marks` of its own, which show the rows that it has had."""

from __future__ import annotations

import textwrap
from pathlib import Path

from oracle.exact.plan import BATCH
from oracle.spelling import SCRIPT
from oracle.trainings.plan import TrainingsPlan

HEAD = """
import json, math, os, random, sys
import numpy, torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset
import observer

observer.start(sys.argv[1], sys.argv[2], float(sys.argv[3]))
os.makedirs(desk := f"{sys.argv[1]}/{sys.argv[2]}-files", exist_ok=True)
torch.manual_seed(0)
values = torch.randn(2 * SIZE, 8)
data = TensorDataset(values, values[:, :3].sum(1, keepdim=True) + torch.randn(2 * SIZE, 1), torch.arange(2 * SIZE))

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.marks = nn.ParameterList(torch.zeros(2 * SIZE) for _ in range(TRAININGS))
        self.body = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Dropout(0.1))
        self.head = nn.Linear(16, 1)
        for marks in self.marks:
            observer.watch(marks)
    def forward(self, values, rows, number):
        return self.head(self.body(values)), self.marks[number][rows]

def loader_of(rows):
    return DataLoader(Subset(data, rows), BATCH, shuffle=True, num_workers=WORKERS, collate_fn=observer.collate)

def rows_of(number):
    if SPLITS:
        return torch.randperm(2 * SIZE)[:SIZE].tolist()
    return [(row + number * SIZE // 2) % (2 * SIZE) for row in range(SIZE)]

def parameters_of(model, number):
    return [model.marks[number], *model.head.parameters(), *(model.body.parameters() if number or FOLDS else ())]

def adam(model, number):
    return torch.optim.Adam(parameters_of(model, number), 0.01 / (1 + number))

def iterate(model, optimizer, number, step, batch):
    observer.iteration(number * STEPS + step, batch, [optimizer], step=number * STEPS + step)
    outputs, marks = model(batch[0], batch[2], number)
    model.zero_grad()
    (nn.functional.mse_loss(outputs, batch[1]) + marks.mean() / 64).backward()
    optimizer.step()

def validate(model, number, epoch):
    model.eval()
    with torch.no_grad():
        marks = model(values, torch.arange(2 * SIZE), number)[1]
    model.train()
    observer.note("validation", key=f"{number}-{epoch}")
    with open(f"{desk}/log.txt", "a") as file:
        print(f"{number}-{epoch}", file=file)
    return marks.mean().item()

def conclude(model, number, rows):
    draws = [torch.rand(1).item(), random.random(), numpy.random.rand()]
    marks = model.marks[number].detach().tolist()
    observer.note("result", key=number, rows=rows, marks=marks, draws=draws)

def endless(loader):
    while True:
        yield from loader
"""
BY_EPOCHS = """for epoch in range(EPOCHS):
    for index, batch in enumerate(loader):
        iterate(model, optimizer, number, epoch * len(loader) + index, batch)
    VALIDATES"""
BY_STEPS = """batches = endless(loader)
for step in range(STEPS):
    iterate(model, optimizer, number, step, next(batches))
    if (step + 1) % len(loader) == 0:
        epoch = step // len(loader)
        VALIDATES"""
KEEPS = """score = validate(model, number, epoch)
if score < best:
    best = score
    torch.save(model.state_dict(), PATH)"""
IN_ONE_LOOP = """for epoch in range(TRAININGS * EPOCHS):
    number = epoch // EPOCHS
    if epoch % EPOCHS == 0 and number:
        NEXT
        conclude(model, number - 1, rows)
    for index, batch in enumerate(loader):
        iterate(model, optimizer, number, epoch % EPOCHS * len(loader) + index, batch)
    validate(model, number, epoch % EPOCHS)
conclude(model, number, rows)
"""
ADDS = 'optimizer.add_param_group({"params": [model.marks[number], *(model.body.parameters() if number == 1 else ())]})'
ONE_MODEL = "model, rows = Net(), rows_of(0)\nloader = loader_of(rows)\n"
ONE_FOLD = "model, rows = Net(), rows_of(number)\nloader, optimizer = loader_of(rows), adam(model, number)\n"
UNFINISHED = """for number in range(TRAININGS):
    if not os.path.exists(f"{desk}/done-{number}"):
        fold(number)
        open(f"{desk}/done-{number}", "w").close()
"""
ADAM = "torch.optim.Adam(parameters_of(model, number), 0.01 / (1 + number))"


def files(plan: TrainingsPlan) -> dict[str, str]:
    """Return the script's files by their names."""
    constants = {
        "SIZE": plan.size,
        "BATCH": BATCH,
        "EPOCHS": plan.epochs,
        "STEPS": plan.steps,
        "TRAININGS": plan.trainings,
        "WORKERS": plan.workers,
        "SPLITS": plan.splits,
        "FOLDS": plan.has_folds,
    }
    head = "".join(f"{name} = {value!r}\n" for name, value in constants.items()) + HEAD
    script = head + (_folds(plan) if plan.has_folds else ONE_MODEL + _stages(plan)) + 'observer.note("end")\n'
    return {SCRIPT: script, "observer.py": (Path(__file__).parents[1] / "exact/observer.py").read_text()}


def _training(plan: TrainingsPlan) -> str:
    """Return the loop of one training, and what follows it."""
    path = 'f"{desk}/best.pt"' if plan.one_file else 'f"{desk}/best-{number}.pt"'
    loop, depth = (BY_EPOCHS, 1) if plan.loop == "epochs" else (BY_STEPS, 2)
    validates = KEEPS.replace("PATH", path) if plan.keeps else "validate(model, number, epoch)"
    lines = ["best = math.inf"] if plan.keeps else []
    lines += [loop.replace("VALIDATES", _indented(validates, depth).lstrip())]
    lines += [f"model.load_state_dict(torch.load({path}))"] if plan.keeps else []
    return "\n".join([*lines, "conclude(model, number, rows)"]) + "\n"


def _folds(plan: TrainingsPlan) -> str:
    fold = _indented(ONE_FOLD + _training(plan))
    if plan.form == "folds in a loop":
        return "for number in range(TRAININGS):\n" + fold
    calls = {
        "folds by a function": "for number in range(TRAININGS):\n    fold(number)\n",
        "folds by calls": "".join(f"fold({number})\n" for number in range(plan.trainings)),
        "unfinished folds": UNFINISHED,
    }
    return "def fold(number):\n" + fold + calls[plan.form]


def _stages(plan: TrainingsPlan) -> str:
    numbers = range(plan.trainings)
    if plan.form in ("within the loop", "an added group"):
        goes_on = ADDS if plan.form == "an added group" else "optimizer = adam(model, number)"
        return "optimizer = adam(model, 0)\n" + IN_ONE_LOOP.replace("NEXT", goes_on)
    if plan.form == "early optimizers":
        created = "".join(f"optimizer_{number} = adam(model, {number})\n" for number in numbers)
        calls = "".join(f"stage(optimizer_{number}, {number})\n" for number in numbers)
        return "def stage(optimizer, number):\n" + _indented(_training(plan)) + created + calls
    new_head = "model.head = nn.Linear(16, 1)\n" * (plan.form == "a new head")
    return "".join(f"number = {number}\n{new_head}optimizer = {ADAM}\n{_training(plan)}" for number in numbers)


def _indented(text: str, depth: int = 1) -> str:
    return textwrap.indent(text, "    " * depth)
