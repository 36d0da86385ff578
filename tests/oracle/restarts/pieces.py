"""Give the lines with which a script changes its setup and writes its files.

Each file holds *entries*: an epoch, and the stamp of the note at which that epoch's pass ended.
"""

from __future__ import annotations

from typing import NamedTuple


class Change(NamedTuple):
    """A change of the setup. Most build on the present value, so that a repeated change shows like a missing one."""

    line: str
    definition: str = ""
    factor: str = ""
    """An expression by which the script multiplies its loss."""


CHANGES = {
    "learning rate": Change('optimizer.param_groups[0]["lr"] *= 0.8'),
    "guarded cut": Change(
        'if not is_cut:\n    is_cut = True\n    optimizer.param_groups[0]["lr"] /= 2', "is_cut = False"
    ),
    "momentum": Change(
        "lower_momentum(optimizer.param_groups[0])",
        "def lower_momentum(group):\n"
        '    if "betas" in group:\n'
        '        group["betas"] = (group["betas"][0] - 0.02, 0.999)\n'
        "    else:\n"
        '        group["momentum"] -= 0.02',
    ),
    "weight decay": Change('optimizer.param_groups[0]["weight_decay"] += 0.001'),
    "dataset": Change("loader.dataset.shift += 0.125"),
    "transform": Change("data.transforms[0].factor *= 0.9"),
    "further transform": Change("data.transforms.append(Scale(0.95))"),
    "new loader": Change("loader = load(Rows(loader.dataset.shift + 0.25, data.transforms))"),
    "dropout": Change("model[3].p += 0.03"),
    "requires_grad": Change("model[0].requires_grad_(not model[0].weight.requires_grad)"),
    "mode": Change("model[1].train(not model[1].training)"),
    "variable": Change("alpha *= 0.9"),
    "dict": Change('config["loss"]["weight"] *= 0.9', 'config = {"loss": {"weight": 1.0}}', 'config["loss"]["weight"]'),
    "global": Change("cool()", "heat = 1.0\ndef cool():\n    global heat\n    heat *= 0.9", "heat"),
    "class attribute": Change("Stage.number += 1", "class Stage:\n    number = 1", "1 / Stage.number"),
    "closure": Change(
        "annealed(0.9)",
        "def annealing(value):\n"
        "    def multiply(by):\n"
        "        nonlocal value\n"
        "        value *= by\n"
        "        return value\n"
        "    return multiply\n"
        "annealed = annealing(1.0)",
        "annealed(1)",
    ),
    "generator": Change("alpha = next(ramp)", "ramp = (1 / number for number in range(2, 100))"),
    "iterator": Change("alpha = next(phases)", "phases = itertools.cycle([0.9, 0.8, 0.7, 0.6, 0.5])"),
    "random generator": Change("alpha = chance.uniform(0.5, 1)", "chance = random.Random(1)"),
    "tensor": Change("emphasis.mul_(0.9)", "emphasis = torch.ones(2)", "emphasis[0].item()"),
    "array": Change("balance[1] *= 0.9", "balance = numpy.ones(2)", "float(balance[1])"),
    "environment": Change('os.environ["STAGE"] += "i"', 'os.environ["STAGE"] = "i"', '1 / len(os.environ["STAGE"])'),
    "hook": Change(
        "model[2].register_forward_hook(lambda module, inputs, output: output * 0.9)",
        factor="model[2](torch.ones(())).item()",
    ),
}
CONDITIONS = ("", "", "epoch == 0", "epoch == 1", "epoch == 3", "epoch % 2", "epoch >= 2")

SCHEDULERS = {
    "exponential": "lr_scheduler.ExponentialLR(optimizer, 0.8)",
    "milestones": "lr_scheduler.MultiStepLR(optimizer, [2, 5], 0.5)",
    "warm-up": "lr_scheduler.SequentialLR(optimizer, [lr_scheduler.LinearLR(optimizer, 0.2, total_iters=2), "
    "lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)], [2])",
    "plateau": "lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)",
    "by step": "lr_scheduler.CosineAnnealingLR(optimizer, (EPOCHS + 1) * len(loader))",
    "given epoch": "lr_scheduler.StepLR(optimizer, 2, 0.7)",
    "before the pass": "lr_scheduler.StepLR(optimizer, 2, 0.7)",
}
SCHEDULER_ARGUMENTS = {"plateau": "score", "given epoch": "epoch + 1"}


class Output(NamedTuple):
    """Files that a script writes after each epoch. Their names begin with the key in `OUTPUTS`."""

    lines: str
    before_loop: str = ""
    after_fold: str = ""


OUTPUTS = {
    "each": Output('torch.save({"entry": entry}, f"{desk}/each-{epoch}.pt")'),
    "best": Output('if score < best:\n    best = score\n    torch.save({"entry": entry}, f"{desk}/best.pt")'),
    "rotated": Output(
        'torch.save({"entry": entry}, f"{desk}/rotated-{epoch}.pt")\n'
        'for path in sorted(glob.glob(f"{desk}/rotated-?.pt"))[:-2]:\n'
        "    os.remove(path)"
    ),
    "queued": Output(
        'queue.append(f"{desk}/queued-{epoch}.pt")\n'
        'torch.save({"entry": entry}, queue[-1])\n'
        "if len(queue) > 2:\n"
        "    Path(queue.pop(0)).unlink(missing_ok=True)"
    ),
    "history": Output(
        'history.append(entry)\nPath(desk, "history.log").write_text("".join(f"{line}\\n" for line in history))'
    ),
    "appended": Output('with open(f"{desk}/appended.log", "a") as file:\n    print(entry, file=file)'),
    "truncated": Output(
        'with open(f"{desk}/truncated.log", "a") as file:\n    print(entry, file=file)',
        'if not first:\n    open(f"{desk}/truncated.log", "w").close()',
    ),
    "dated": Output('with open(f"{desk}/dated-{started}.log", "a") as file:\n    print(entry, file=file)'),
    "open": Output("print(entry, file=log, flush=True)", 'log = open(f"{desk}/open.log", "a" if first else "w")'),
    "logger": Output(
        "logger.warning(entry)",
        'logger = logging.getLogger("training")\nlogger.addHandler(logging.FileHandler(f"{desk}/logger.log"))',
        "logger.handlers.clear()",
    ),
}
