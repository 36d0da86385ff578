"""Write the script of an `ExactPlan`. It tells its observer of each iteration, validation and save."""

from __future__ import annotations

import textwrap
from pathlib import Path

from oracle.exact import states, trainers
from oracle.exact.plan import BATCH, COUNTED, TRAINERS, ExactPlan
from oracle.spelling import SCRIPT, respell

SUPPORT = Path(__file__).parents[2] / "support"

HEAD = """
import contextlib, copy, itertools, json, math, os, queue, sys, threading
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
import observer

observer.start(sys.argv[1], sys.argv[2], float(sys.argv[3]))
rank = int(os.environ.get("RANK", 0))
os.makedirs(desk := f"{sys.argv[1]}/{sys.argv[2]}-files", exist_ok=True)

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.marks = nn.Parameter(torch.zeros(SIZE))
        self.body = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.1))
        self.head = nn.Linear(16, 1)
    def forward(self, values, numbers):
        return self.head(self.body(values)), self.marks[numbers], numbers + 0

class ReadsAhead:
    def __init__(self, inner):
        self.inner = inner
    def __len__(self):
        return len(self.inner)
    def __iter__(self):
        items = iter(self.inner)
        item = next(items, None)
        while item is not None:
            following = next(items, None)
            yield item
            item = following

class Prefetches(ReadsAhead):
    def __iter__(self):
        ready = queue.Queue(2)
        def fill():
            for item in self.inner:
                ready.put(item)
            ready.put(None)
        threading.Thread(target=fill, daemon=True).start()
        while (item := ready.get()) is not None:
            yield item

def examples(amount):
    values = torch.randn(amount, 8)
    return TensorDataset(values, values[:, :3].sum(1, keepdim=True) + torch.randn(amount, 1), torch.arange(amount))

def forward_pass(given):
    inputs, targets, rows = (part.to(DEVICE) for part in given[:3])
    outputs, marks, echo = net(inputs, rows)
    observer.expect("an output", echo, rows)
    error = nn.functional.mse_loss(outputs, targets) + marks.mean() / 64
    if HOOKED:
        observer.expect("a hooked feature", features["input"], inputs)
        error = error + features["output"].square().mean() / 100
    return outputs, error

def validate(key, **values):
    net.eval()
    with torch.no_grad():
        validated = sum(len(forward_pass(part)[0]) for part in DataLoader(held_out, 8))
    net.train()
    observer.note("validation", key=key, seen={"rows": validated, **values})
    if rank == 0:
        with open(f"{desk}/log.txt", "a") as file:
            print(key, file=file)
    if GOAL:
        observer.note("score", key=key, score=score(), digest=observer.digest(model))
    return score()

def score():
    return abs(observer.drift(model) - GOAL)

def save(key, **values):
    if rank == 0:
        torch.save({"model": model.state_dict(), **values}, f"{desk}/{key}.pt")
        weights = model.head.weight.flatten().tolist()
        observer.note("save", key=key, seen={}, weights=weights, is_initial=abs(observer.drift(model)) < 1e-7)
"""
SIMULATED = f"sys.path.append({str(SUPPORT)!r})\nimport sim_device\nsim_device.register()\n"
MODEL = """
torch.manual_seed(0)
data, held_out, features = examples(SIZE), examples(16), {}
net = model = Net().to(DEVICE)
observer.watch(model.marks)
"""
HOOK = "model.body[0].register_forward_hook(lambda _, given, out: features.update(input=given[0], output=out))"
RANKS = """
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    from torch.nn.parallel import DistributedDataParallel
    net = DistributedDataParallel(model)
    torch.manual_seed(1 + rank)
"""
OPTIMIZERS = {
    "one": "optimizers = [torch.optim.Adam(model.parameters(), RATE)]",
    "two": """optimizers = [
    torch.optim.Adam([model.marks, *model.body.parameters()], RATE), torch.optim.Adam(model.head.parameters(), RATE / 2)
]""",
    "critic": """critic = nn.Linear(1, 1).to(DEVICE)
optimizers, for_critic = [torch.optim.Adam(model.parameters(), RATE)], torch.optim.Adam(critic.parameters(), RATE / 2)
""",
}
CRITIC = """for_critic.zero_grad()
(critic(fake.detach()) - 1).square().mean().backward()
for_critic.step()
loss = loss + critic(fake).square().mean() / 100"""
SUPPLIES = {"reads ahead": "loader = ReadsAhead(loader)", "thread": "loader = Prefetches(loader)"}
DRAWS = """
def draw():
    return [*data[torch.randint(SIZE, (BATCH,))], torch.randint(1 << 56, (1,))]
"""
CYCLES = """
def cycle():
    for lap in itertools.count():
        SET_EPOCH
        yield from loader
endless = cycle()
def draw():
    return next(endless)
"""
_LOOK = """looked = [row for part in plain for row in part[2].tolist()]
observer.note("look", key=epoch, seen={"rows": len(looked), "different": len(set(looked))})"""
LOOKS = {
    "no_grad": "with torch.no_grad():\n" + textwrap.indent(_LOOK, "    "),
    "with gradients": _LOOK,
    "first batch": "forward_pass(next(iter(plain)))",
}
KEEPS = {
    "file": 'if rank == 0:\n    torch.save(model.state_dict(), f"{desk}/best.pt")',
    "renamed": 'if rank == 0:\n    torch.save(model.state_dict(), f"{desk}/new.pt")\n'
    '    os.replace(f"{desk}/new.pt", f"{desk}/best.pt")',
    "memory": "kept = copy.deepcopy(model.state_dict())",
}
LOADS_BEST = """if rank == 0:
    model.load_state_dict(torch.load(f"{desk}/best.pt") if kept is None else kept)
observer.note("end", key=best_key, best=best, score=score(), digest=observer.digest(model), drift=drifted)
"""
EARLIEST_STOP = 0.85
"""The part of its steps before which no script stops early. The events of a trial must come before the run's end."""


def files(plan: ExactPlan, goal: float = 0.0) -> dict[str, str]:
    """Return the script's files by their names. goal: the `observer.drift` of the best model."""
    constants = {
        "SIZE": plan.size,
        "BATCH": BATCH,
        "EPOCHS": plan.epochs,
        "STEPS": plan.steps,
        "ACCUMULATION": plan.accumulation,
        "RATE": 0.01,
        "HOOKED": plan.hooked,
        "GOAL": goal,
        "DEVICE": "cpu" if plan.device == "cpu" else "sim",
    }
    head = "".join(f"{name} = {value!r}\n" for name, value in constants.items()) + HEAD + _setup(plan)
    head = states.with_state(head, plan.state)
    if plan.loop in TRAINERS:
        training = trainers.training(plan)
    else:
        training = _counted(plan) if plan.loop in COUNTED else _over_epochs(plan)
    end = 'observer.note("end", weights=model.head.weight.flatten().tolist())\n'
    if plan.keeps:
        training = 'best, best_key, waited, kept = math.inf, "", 0, None\n' + training
        training, end = training + "drifted = observer.drift(model)\n" + LOADS_BEST, ""
        if "function" in plan.spelling:
            training = _block("def main()", ["first = step = 0", training]) + "main()\n"
    script = respell(head, training + end, plan.spelling)[SCRIPT]
    return {SCRIPT: script, "observer.py": Path(__file__).with_name("observer.py").read_text()}


def _setup(plan: ExactPlan) -> str:
    lines = [SIMULATED * (plan.device != "cpu"), MODEL, HOOK * plan.hooked, OPTIMIZERS[plan.optimizers]]
    lines += [RANKS * (plan.ranks > 1), 'scaler = torch.amp.GradScaler("cpu", init_scale=64)' * plan.scaler]
    if plan.compiler:  # one machine's path is the same without the compiler, which takes seconds
        lines += [f'net = model if sys.argv[2] == "alone" else torch.compile(model, backend={plan.compiler!r})']
    length = "EPOCHS" if plan.schedule == "by epoch" else "STEPS"
    cosines = f"[torch.optim.lr_scheduler.CosineAnnealingLR(one, {length} + 2) for one in optimizers]"
    lines += [f"schedulers = {'[]' if plan.schedule == 'by hand' else cosines}"]
    if plan.supply == "random":
        lines += [DRAWS]
    else:
        order = "sampler=DistributedSampler(data, 2, rank)" if plan.ranks > 1 else "shuffle=True"
        options = f"num_workers={plan.workers}, persistent_workers={plan.workers > 1}, collate_fn=observer.collate"
        lines += [f"loader = plain = DataLoader(data, BATCH, {order}, {options})", SUPPLIES.get(plan.supply, "")]
        lines += [CYCLES.replace("SET_EPOCH", _set_epoch(plan, "lap")) * (plan.loop in COUNTED)]
    lines += ["first = step = 0"]
    if plan.resumes:
        load = [
            'saved = torch.load(f"{desk}/last.pt")',
            'model.load_state_dict(saved["model"])',
            _block('for one, state in zip(optimizers + schedulers, saved["states"])', ["one.load_state_dict(state)"]),
            'first, step = saved["first"], saved["step"]',
        ]
        lines += [_block('if os.path.exists(f"{desk}/last.pt")', load)]
    return _joined(lines)


def _set_epoch(plan: ExactPlan, epoch: str) -> str:
    return f"plain.sampler.set_epoch({epoch})" * (plan.ranks > 1)


def _iteration(plan: ExactPlan, number: str, ends_step: str, before_backward: str = "") -> list[str]:
    """Return the lines for one batch, up to its backward pass. ends_step: the condition for a step after it."""
    scale = ", scale=scaler.get_scale()" * plan.scaler
    lines = ["fake, loss = forward_pass(batch)", CRITIC * (plan.optimizers == "critic"), before_backward]
    lines += [f"{'scaler.scale' * plan.scaler}(loss / ACCUMULATION).backward()"]
    if plan.ranks > 1 and plan.accumulation > 1:
        lines = [_block(f"with contextlib.nullcontext() if {ends_step} or net is model else net.no_sync()", lines)]
    return [f"observer.iteration({number}, batch, optimizers, step=step{scale})", *lines]


def _step(plan: ExactPlan, counts: str = "step += 1") -> list[str]:
    schedulers = _block("for one in schedulers", ["one.step()"])
    lines = [schedulers * (plan.schedule == "early scheduler")]
    if plan.schedule == "by hand":
        lines += [_block("for one in optimizers", ['one.param_groups[0]["lr"] = RATE * (1 - step / (STEPS + 1))'])]
    if plan.clips:  # the limit is never reached, so the gradient still shows the weights of its batches
        lines += [_block("for one in optimizers", ["scaler.unscale_(one)"]) * plan.scaler]
        lines += ["norm = nn.utils.clip_grad_norm_(model.parameters(), 1e6).item()"]
    lines += [_block("for one in optimizers", ["scaler.step(one)" if plan.scaler else "one.step()"])]
    lines += ["scaler.update()" * plan.scaler, _block("for one in optimizers", ["one.zero_grad()"])]
    return [*lines, schedulers * (plan.schedule == "scheduler"), counts]


def _checkpoint(plan: ExactPlan, first: str, step: str) -> str:
    values = f'{{"model": model.state_dict(), "first": {first}, "step": {step}, "states": states}}'
    lines = ["states = [one.state_dict() for one in optimizers + schedulers]"]
    lines += [f'torch.save({values}, f"{{desk}}/last.tmp")', 'os.replace(f"{desk}/last.tmp", f"{desk}/last.pt")']
    return _block("if rank == 0", [*lines, "del states"]) * plan.resumes


def _validation(plan: ExactPlan, key: str, values: str = "") -> list[str]:
    """Return the lines of a validation and its save."""
    if not plan.keeps:
        return [f"validate({key}{values})", f"save({key})"]
    better = [f"best, best_key, waited = result, {key}, 0", KEEPS[plan.keeps]]
    return [f"result = validate({key}{values})", _block("if result < best", better), _block("else", ["waited += 1"])]


def _early_stop(plan: ExactPlan) -> str:
    test = f"if GOAL and waited >= {plan.patience} and step >= {EARLIEST_STOP} * STEPS"
    return _block(test, ["break"]) * bool(plan.patience)


def _at_intervals(plan: ExactPlan, step: str, *more: str) -> str:
    lines = [*_validation(plan, f'f"step-{{{step}}}"'), *more, _early_stop(plan) * (plan.loop in COUNTED)]
    return _block(f"if ({step}) % {plan.validates_every} == 0 or {step} == STEPS", lines) * bool(plan.validates_every)


def _over_epochs(plan: ExactPlan) -> str:
    number = "epoch * len(loader) + index"
    ends_step = "((index + 1) % ACCUMULATION == 0 or index + 1 == len(loader))"
    if plan.loop == "carried":
        ends_step = f"({number} + 1) % ACCUMULATION == 0"
    iteration = [*_iteration(plan, number, ends_step), "seen += len(batch[0])"]
    step = [*_step(plan), _at_intervals(plan, "step")]
    last = _block("if index == len(loader) - 1", ['save(f"last-batch-{epoch}")']) * plan.saves_at_last_batch
    if plan.loop == "whole steps":
        body = ["group = list(itertools.islice(iterator, ACCUMULATION))"]
        body += [_block("for index, batch in enumerate(group, begin)", iteration), *step, last]
        one_pass = _joined(
            ["iterator = iter(loader)", _block("for begin in range(0, len(loader), ACCUMULATION)", body)]
        )
    else:
        body = [*iteration, _block(f"if {ends_step}", step), last]
        body += [_block("if step >= STEPS", ["break"]) * (plan.loop == "until a step")]
        one_pass = _block("for index, batch in enumerate(loader)", body)
    epoch = [_set_epoch(plan, "epoch"), "seen = 0", one_pass, LOOKS.get(plan.looks, "")]
    if not plan.validates_every:
        epoch += _validation(plan, 'f"epoch-{epoch}"', ", step=step, trained=seen")
    epoch += [_block("for one in schedulers", ["one.step()"]) * (plan.schedule == "by epoch")]
    return _block(
        "for epoch in range(first, EPOCHS)", [*epoch, _checkpoint(plan, "epoch + 1", "step"), _early_stop(plan)]
    )


def _counted(plan: ExactPlan) -> str:
    number, ends_step = "step * ACCUMULATION + index", "index + 1 == ACCUMULATION"
    micro_batches = "for index in range(ACCUMULATION)"
    if plan.loop == "range":
        body = [_block(micro_batches, ["batch = draw()", *_iteration(plan, number, ends_step)]), *_step(plan, "")]
        body += [_at_intervals(plan, "step + 1", _checkpoint(plan, "step + 1", "step + 1"))]
        return _block("for step in range(first, STEPS)", body)
    body = [_block(micro_batches, _iteration(plan, number, ends_step, "batch = draw()")), *_step(plan)]
    body += [_at_intervals(plan, "step", _checkpoint(plan, "step", "step")), _block("if step >= STEPS", ["break"])]
    return _joined(["batch = draw()", _block("while True", body)])


def _block(header: str, lines: list[str]) -> str:
    return f"{header}:\n" + textwrap.indent(_joined(lines), "    ")


def _joined(lines: list[str]) -> str:
    return "".join(line.rstrip() + "\n" for line in lines if line)
