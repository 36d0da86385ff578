"""Write the loop of an unchanged script that ends by its own count of steps. It uses the names of `script.HEAD`."""

from __future__ import annotations

import re
import textwrap

from oracle.habits import Habits
from oracle.spelling import new_name

PERIOD, SINGLE = 40, 27
"""The script waits for each multiple of `PERIOD`, for `SINGLE`, and for its last step."""

_BEGIN = f"""
optimizer, STEPS = adam(model), EPOCHS * (SIZE // BATCH // ACCUMULATION)
def set_rate(step):
    optimizer.param_groups[0]["lr"] = RATE * max(0, 1 - step / STEPS)
def learn(batch):
    loss_of(model, *batch).backward()
def update():
    optimizer.step()
    optimizer.zero_grad()
    AFTER_STEP
def save_if_due(step):
    if step % {PERIOD} == 0 or step == {SINGLE} or step == STEPS:
        note("awaited", step=step, weights=model[0].weight.flatten().tolist())
"""
_LONG = "long = examples(4 * EPOCHS * SIZE)\n"

SUPPLIES = {
    "random": "def draw():\n    return data[torch.randint(SIZE, (BATCH,))]\n",
    "own generator": """
generator = torch.Generator().manual_seed(1)
def draw():
    return data[torch.randint(SIZE, (BATCH,), generator=generator)]
""",
    "cycle": """
import itertools
batches = itertools.cycle(DataLoader(data, BATCH, shuffle=True, num_workers=WORKERS))
def draw():
    return next(batches)
""",
    "stream": _LONG
    + """
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (long[row] for row in range(len(long)))
batches = iter(DataLoader(Stream(), BATCH, num_workers=WORKERS))
def draw():
    return next(batches)
""",
    "reader": _LONG
    + """
reader = (long[first : first + BATCH] for first in range(0, len(long), BATCH))
def draw():
    return next(reader)
""",
    "shuffle": "loader = DataLoader(data, BATCH, shuffle=True, num_workers=WORKERS)\n",
}
"""Where the batches come from, by `Habits.sampler`."""

_STEP = "set_rate({})\nfor _ in range(ACCUMULATION):\n    learn(draw())\nupdate()\n"


def _step(counter: str, depth: int) -> str:
    return textwrap.indent(_STEP.format(counter), "    " * depth)


LOOPS = {
    "range": f"for step in range(STEPS):\n{_step('step', 1)}    save_if_due(step + 1)",
    "while": f"""
step = 0
while True:
    save_if_due(step)
    if step >= STEPS:
        break
{_step("step", 1)}    step += 1""",
    "two counters": f"step = 0\nfor _ in range(STEPS):\n{_step('step', 1)}    step += 1\n    save_if_due(step)",
    "method": f"""
class Trainer:
    step = 0
    def train(self):
        while self.step < STEPS:
{_step("self.step", 3)}            self.step += 1
            save_if_due(self.step)
Trainer().train()""",
    "micro-batches": """
state = {"batches": 0, "step": 0}
while state["batches"] < STEPS * ACCUMULATION:
    set_rate(state["batches"] // ACCUMULATION)
    state["batches"] += 1
    learn(draw())
    if state["batches"] % ACCUMULATION == 0:
        update()
        state["step"] += 1
        save_if_due(state["step"])""",
    "epochs of steps": f"""
for epoch in range(EPOCHS):
    for index in range(STEPS // EPOCHS):
        step = epoch * (STEPS // EPOCHS) + index
{_step("step", 2)}    save_if_due(step + 1)""",
    "within epochs": """
step = 0
for epoch in range(EPOCHS):
    for index, batch in enumerate(loader, 1):
        set_rate(step)
        learn(batch)
        if index % ACCUMULATION == 0:
            update()
            step += 1
            save_if_due(step)
        if step >= STEPS:
            break""",
    "index": """
for epoch in range(EPOCHS):
    for index, batch in enumerate(loader, 1):
        step = (epoch * len(loader) + index) // ACCUMULATION
        set_rate(step - 1)
        learn(batch)
        if index % ACCUMULATION == 0:
            update()
        if index == len(loader):
            save_if_due(step)""",
}
"""The loops, by `Habits.counter`. The last two run over the epochs of `loader`."""
OVER_EPOCHS = ("within epochs", "index")

HAND_RATES = {
    "warm-up": 'if {0} < STEPS // 5:\n    group["lr"] = RATE * ({0} + 1) / (STEPS // 5)',
    "cuts": 'if {0} % (STEPS // 4) == 0:\n    if {0} > 0:\n        rate *= 0.5\ngroup["lr"] = rate',
    "minus": 'if {0} % (STEPS // 8) == STEPS // 8 - 1:\n    rate -= RATE / 10\ngroup["lr"] = rate',
    "iterator": 'group["lr"] = next(rates)',
}
"""Lines in place of `set_rate(counter)`, in which a step's rate depends on earlier steps. They must run once in a step.
A loop over `range(STEPS)` takes the rates of `iterator` by `zip`."""
BY_BATCH = ("micro-batches", *OVER_EPOCHS)
"""The loops that set their rate for each batch."""


def counted_loop(habits: Habits) -> str:
    """Return the script's training. With `schedule="step"`, a scheduler sets its rate, and else its counter does."""
    text = _BEGIN.replace("AFTER_STEP", "scheduler.step()" if habits.schedule == "step" else "")
    text += "        keeper.keep(step)\n\n" * habits.keeps
    if habits.schedule == "step":
        text += "scheduler, set_rate = lr_scheduler.CosineAnnealingLR(optimizer, STEPS), lambda step: None\n"
    return text + SUPPLIES[habits.sampler].replace("WORKERS", str(habits.workers)) + _loop(habits)


def _loop(habits: Habits) -> str:
    loop = LOOPS[habits.counter]
    if "renamed" in habits.spelling:  # counters that are items of a dict
        loop = re.sub(r'"(batches|step)"', lambda key: f'"{new_name(key[1])}"', loop)
    if not habits.hand_rate:
        return loop
    begin, lines = "group, rate = optimizer.param_groups[0], RATE\n", HAND_RATES[habits.hand_rate]
    if habits.hand_rate == "iterator":
        begin += "rates = iter(torch.linspace(RATE, RATE / 100, STEPS).tolist())\n"
        if " in range(STEPS):" in loop:
            loop, lines = loop.replace(" in range(STEPS):", ", rate in zip(range(STEPS), rates):"), 'group["lr"] = rate'
    elif habits.counter == "method":
        loop = loop.replace("def train(self)", "def train(self, rate=RATE)")
    return begin + re.sub(r"( +)set_rate\((.*)\)", lambda call: textwrap.indent(lines.format(call[2]), call[1]), loop)


def options(habits: Habits) -> list[str]:
    """Return the options that the manual gives for this script."""
    reader = new_name("reader") if "renamed" in habits.spelling else "reader"
    return [f"--batches={reader}"] * (habits.sampler == "reader")
