"""Compose loops that accumulate gradients from parts that are on the list of `source/divisible.py`, and from others.

A part has lines for some places of a loop. `POSITION` stands for a micro-batch's place in its step, `i` is the
loop's own index, and `tools` is a second module of the project.
"""

from __future__ import annotations

import random
import textwrap
from dataclasses import dataclass

STEPS = 6
LATE_STEP = 3

TOOLS = """
import contextlib, torch
task = 0
def present_task():
    return task
def per_token(model, count):
    for parameter in model.parameters():
        parameter.grad /= count
def scale(model, factor):
    torch._foreach_mul_([parameter.grad for parameter in model.parameters()], factor)
def learn(loss, *, times=1):
    (loss * times).backward()
def pick(tasks, at):
    return tasks[at % len(tasks)]
def follow(average, model):
    for slow, fast in zip(average.parameters(), model.parameters()):
        slow.data = 0.5 * slow.data + 0.5 * fast.data
def drain(items):
    while True:
        yield items.pop(0)
@contextlib.contextmanager
def using(chosen):
    global task
    task = chosen
    yield
class Reader:
    def __init__(self, items):
        self.items, self.offset = items, 0
    def __next__(self):
        self.offset += 1
        if self.offset > len(self.items):
            self.offset = 1
        return self.items[self.offset - 1]
    def rewind(self):
        self.offset = 0
class Meter:
    total = 0
    def add(self, amount):
        self.total += amount
        return self.total
    def divide(self, model):
        per_token(model, self.total)
        self.total = 0
"""


@dataclass(frozen=True)
class Part:
    """Lines for each micro-batch, and those that they need before the loop, before each step and at its end."""

    each: str = ""
    setup: str = ""
    fresh: str = ""
    last: str = ""
    after: str = ""
    """Lines for each micro-batch that follow the gate."""
    is_listed: bool = False
    forms: tuple[str, ...] = ()
    """The only forms in which the part can stand; empty for all."""
    has_unit_sum: bool = False
    """Whether the weights of a step's samples add up to 1, however many there are."""
    is_late: bool = False
    """Whether the part is not listed, but stands in a branch that runs only from step `LATE_STEP` on."""


def listed(each: str = "", **places) -> Part:
    return Part(each, is_listed=True, **places)


_INNER = "for _ in range(STEPS):\n    FRESH\n    {}\n        EACH\n    LAST"
FORMS = {
    "range": _INNER.format("for i in range(n):\n        rows = next(batches)"),
    "islice": _INNER.format("for i, rows in enumerate(itertools.islice(batches, n)):"),
    "zip": _INNER.format("for i, rows, zipped in zip(range(n), batches, tasks):"),
    "reader": "reader = tools.Reader(data)\n" + _INNER.format("for i in range(n):\n        rows = next(reader)"),
    "fetched ahead": "ahead = next(source := itertools.cycle(data))\n"
    + _INNER.format("for i in range(n):\n        rows, ahead = ahead, next(source)"),
    "modulo": """FRESH
for i, rows in enumerate(loader):
    EACH
    if (i + 1) % n == 0:
        LAST
        FRESH
    AFTER""",
    "or last": """FRESH
for i, rows in enumerate(loader):
    is_due = i % n == n - 1 or i + 1 == len(loader)
    EACH
    if is_due:
        LAST
        FRESH
    AFTER""",
    "continue": "FRESH\nfor i, rows in enumerate(loader):\n    EACH\n    if (i + 1) % n: continue\n    LAST\n    FRESH",
    "two gates": """FRESH
for i, rows in enumerate(loader):
    if n < 0:
        model(rows, 0).backward()
        if (i + 1) % n == 0: optimizer.step()
    else:
        EACH
        if (i + 1) % n == 0:
            LAST
            FRESH""",
    "pending": """FRESH
i = 0
for rows in loader:
    EACH
    i += 1
    if i >= n:
        LAST
        FRESH
        i = 0""",
}
_OVER_EPOCH = ("modulo", "or last", "continue", "two gates")

TASKS = {
    "one task": listed("task = 0"),
    "from the batch": listed("task = tools.pick(tasks, rows[0])"),
    "cycle": listed("task = next(turns)", setup="turns = itertools.cycle(tasks)"),
    "generator": listed("task = next(turns)", setup="turns = tools.drain(tasks * 99)"),
    "long list": listed("task = turns.pop()", setup="turns = tasks * 99"),
    "closure": listed("task = task_of(0)", setup="def task_of(i): return max(map(lambda _: tasks[i], [0]))"),
    "zipped": Part("task = zipped", forms=("zip",)),
    "indexed": Part("task = tasks[POSITION]"),
    "picked": Part("task = tools.pick(tasks, i)"),
    "unpacked": Part("task = tools.pick(*(tasks, i))"),
    "tested": Part("task = 1 if POSITION == n - 1 else 0"),
    "branches": Part("if POSITION == 0:\n    task = 0\nelse:\n    task = 1"),
    "lambda": Part("task = (lambda: int(i % n > 1))()"),
    "flag": Part("task = later\nlater = 1", fresh="later = 0"),
    "iterator": Part("task = next(turns)", fresh="turns = iter(tasks)"),
    "popped": Part("task = turns.pop(0)", fresh="turns = tasks[:]"),
    "deleted": Part("task = turns[0]\ndel turns[0]", fresh="turns = list(tasks)"),
    "refilled": Part("task = turns.popleft()", setup="turns = collections.deque([], n)", fresh="turns.extend(tasks)"),
    "queue": Part("task = turns.get()", fresh="turns = queue.SimpleQueue()\nfor each in tasks: turns.put(each)"),
    "file": Part("task = turns.read(1)[0]", setup="turns = io.BytesIO(bytes(tasks))", fresh="turns.seek(0)"),
    "drained": Part("task = next(turns)", setup="left = []\nturns = tools.drain(left)", fresh="left[:] = tasks"),
    "rewound": Part("task = next(turns)", setup="turns = tools.Reader(tasks)", fresh="turns.rewind()"),
    "new reader": Part("task = turns.__next__()", fresh="turns = tools.Reader(tasks)"),
    "bound method": Part("task = take()", fresh="take = iter(tasks).__next__"),
    "length": Part("task = tasks[len(done)]\ndone.append(0)", setup="done = []", fresh="done.clear()"),
    "global": Part("tools.task = int(POSITION == 0)\ntask = tools.present_task()"),
    "context": Part("with tools.using(int(POSITION == 0)):\n    task = tools.present_task()"),
    "attribute": Part("setattr(box, 'task', int(POSITION == 0))\ntask = box.task", setup="box = tools.Meter()"),
    "dict": Part("given = {}\ngiven['task'] = int(POSITION == 0)\ntask = max(given.values())"),
    "piece": Part(
        "task = int(drawn[next(turns)])",
        setup="turns = itertools.cycle(range(n))",
        fresh="drawn = torch.tensor(tasks).roll(step)",
    ),
    "from step 3": Part("task = int(step >= 3 and POSITION == 0)"),
}

_LAST_GROUP = {"setup": "rest = len(loader) % n\ntail = len(loader) - rest", "forms": _OVER_EPOCH}
GUARDS = {
    "no guard": listed(),
    "not finite": listed("if not torch.isfinite(loss):\n    optimizer.zero_grad()\n    continue"),
    "else of finite": listed("if loss.isfinite(): pass\nelse: model.zero_grad()"),
    "notes the position": listed("if loss.isnan(): bad.append(POSITION)", setup="bad = []"),
    "skip by index": listed("if step == 0 and i < had: continue", setup="had = 0", forms=_OVER_EPOCH),
    "skip by count": listed("if skip > 0:\n    skip -= 1\n    continue", setup="skip = 0"),
    "short last group": listed("if i >= tail: loss = loss * n / rest", **_LAST_GROUP),
    "size of last group": listed("loss = loss * n / (n if i < tail else rest)", **_LAST_GROUP),
    "has run": Part("if rows[0] < 6: loss = loss * 2.0 ** (POSITION)"),
    "late position": Part("if step > 2 and POSITION > n - 2: loss = 2 * loss"),
}

_TOKENS = {"each": "tokens += len(rows)", "fresh": "tokens = 0", "has_unit_sum": True}
_SIZES = {"each": "sizes.append(len(rows))", "fresh": "sizes = []"}
_METER = {"each": "meter.add(len(rows))", "has_unit_sum": True}
SCALES = {
    "sum": listed(),
    "mean": listed("loss = loss / len(rows) / n"),
    "by the step": listed("loss = loss * 2.0**step", last="tools.scale(model, 0.5**step)"),
    "number": listed(last="tools.per_token(model, n)"),
    "count": listed("count += 1", fresh="count = 0", last="tools.per_token(model, count)"),
    "tokens": listed(**_TOKENS, last="model.weight.grad.div_(tokens)"),
    "tokens in tools": listed(**_TOKENS, last="tools.per_token(model, tokens)"),
    "inverse of tokens": listed(**_TOKENS, last="factor = tokens**-1\ntools.scale(model, factor)"),
    "sum of sizes": listed(**_SIZES, last="tools.per_token(model, sum(sizes))", has_unit_sum=True),
    "length of sizes": Part(**_SIZES, last="tools.per_token(model, len(sizes))"),
    "meter": Part(**_METER, setup="meter = tools.Meter()", last="meter.divide(model)"),
    "new meter": Part(**_METER, fresh="meter = tools.Meter()", last="meter.divide(model)"),
    "result of meter": Part(
        "so_far = meter.add(len(rows))",
        fresh="meter = tools.Meter()",
        last="tools.per_token(model, so_far)",
        has_unit_sum=True,
    ),
    "tensor": Part(
        "tokens.add_(len(rows))",
        setup="tokens = torch.zeros(())",
        fresh="tokens.zero_()",
        last="tools.per_token(model, tokens)",
        has_unit_sum=True,
    ),
    "difference": Part(
        "seen += len(rows)",
        setup="seen = 0",
        fresh="mark = seen",
        last="tools.per_token(model, seen - mark)",
        has_unit_sum=True,
    ),
    "alias of gradient": Part(**_SIZES, last="gradient = model.weight.grad\ngradient /= len(sizes)"),
    "groups": Part(**_SIZES, last="for each in optimizer.param_groups[0]['params']: each.grad /= len(sizes)"),
    "running count": Part("count += 1\nloss = loss / count", fresh="count = 0"),
    "last group": Part("loss = loss / min(n, len(loader) + 0.5 - i // n * n)", forms=_OVER_EPOCH),
}

_CUT = "cut = loss.detach().requires_grad_()\n"
BACKWARDS = {
    "plain": listed("loss.backward()"),
    "in tools": listed("tools.learn(loss, **{'times': 1})"),
    "halves": listed("(loss / 2).backward(retain_graph=True)\n(loss / 2).backward()"),
    "chained": listed(_CUT + "(1 * cut).backward()\nloss.backward(cut.grad)"),
    "cached": listed(_CUT + "(1 * cut).backward()\n(loss * cut.grad).backward()"),
    "in a hook": listed(_CUT + "cut.register_hook(loss.backward)\n(1 * cut + 0 * model.weight.sum()).backward()"),
    "no_sync": listed("if POSITION == n - 1:\n    loss.backward()\nelse:\n    with model.no_sync(): loss.backward()"),
    "chosen context": listed(
        "with contextlib.nullcontext() if POSITION == n - 1 else model.no_sync(): loss.backward()"
    ),
    "by hand": Part("(loss / 2).backward(retain_graph=True)\nmodel.weight.grad += grad(loss / 2, model.weight)[0]"),
    "cleared": Part("optimizer.zero_grad()\nloss.backward()"),
    "last one doubled": Part("if POSITION == n - 1:\n    (2 * loss).backward()\nelse:\n    loss.backward()"),
}

EXTRAS = {
    "nothing": listed(),
    "sum for the log": listed("total += loss.item()", fresh="total = 0", last="log.append(total)", setup="log = []"),
    "meter for the log": listed("shown.add(loss.item())", setup="shown = tools.Meter()"),
    "average in each step": listed(last="tools.follow(average, model)"),
    "average that is off": listed("if n < 0: tools.follow(average, model)"),
    "scale for the log": listed(
        "scales.append(scaler.state_dict()['scale'])", setup="scales, scaler = [], torch.amp.GradScaler('cpu')"
    ),
    "rate for the log": listed("rates.append(optimizer.state_dict()['param_groups'][0]['lr'])", setup="rates = []"),
    "saves": listed(
        after="if i % 1000 == 0 or i == 2 * n: saved['model'] = model.state_dict()",
        setup="saved = {}",
        forms=("modulo", "or last"),
    ),
    "average in tools": Part("tools.follow(average, model)"),
    "average in place": Part("average.weight.data.lerp_(model.weight.data, 0.5)"),
    "average by operators": Part("slow = average.weight.data\nslow += (model.weight.data - slow) / 2"),
    "late average": Part(f"if step >= {LATE_STEP}: tools.follow(average, model)", is_late=True),
    "average of state": Part(
        "average.load_state_dict({'weight': (average.weight + model.state_dict()['weight']) / 2})"
    ),
}
KINDS = (TASKS, GUARDS, SCALES, BACKWARDS, EXTRAS)


@dataclass(frozen=True)
class ComposedLoop:
    """A form with one part of each of the `KINDS`."""

    form: str
    names: tuple[str, ...]
    in_function: bool

    @classmethod
    def drawn(cls, seed: int) -> ComposedLoop:
        """Draw a loop. At most one of its parts is not listed, so that no such part hides another.

        The first seeds have each part once, with the plainest part of each other kind.
        """
        rng, single = random.Random(seed), [(kind, name) for kind in KINDS for name in kind]
        if seed < len(single):
            own, name = single[seed]
            alone = tuple(name if kind is own else next(iter(kind)) for kind in KINDS)
            return cls(rng.choice(own[name].forms or list(FORMS)), alone, rng.random() < 0.5)
        form, odd, names = rng.choice(list(FORMS)), rng.choice([*KINDS, TASKS, SCALES, None, None, None]), []
        for kind in KINDS:
            fitting = [name for name, part in kind.items() if form in (part.forms or FORMS)]
            names.append(rng.choice([name for name in fitting if kind[name].is_listed != (kind is odd)]))
        return cls(form, tuple(names), rng.random() < 0.5)

    @property
    def parts(self) -> list[Part]:
        return [kind[name] for kind, name in zip(KINDS, self.names, strict=True)]

    @property
    def source(self) -> str:
        parts = self.parts
        places = {
            "FRESH": [part.fresh for part in parts],
            "EACH": [parts[0].each, "loss = model(rows, task)", *(part.each for part in parts[1:])],
            "LAST": [*(part.last for part in parts), "optimizer.step()", "optimizer.zero_grad()", "step += 1"],
            "AFTER": [part.after for part in parts],
        }
        lines = ["step, batches = 0, iter(loader)", *(part.setup for part in parts)]
        for line in FORMS[self.form].splitlines():
            word = line.strip()
            lines += [textwrap.indent(text, line.removesuffix(word)) for text in places.get(word, [word])]
        body = "\n".join(filter(None, lines)).replace("POSITION", "i % n" if self.form in _OVER_EPOCH else "i")
        if self.in_function:
            body = f"def main():\n{textwrap.indent(body, '    ')}\nmain()"
        return f"import collections, contextlib, io, itertools, queue, torch\nfrom torch.autograd import grad\n{body}\n"
