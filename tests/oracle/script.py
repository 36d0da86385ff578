"""Write the training script that has some habits. It notes each step, pass and evaluation in a file."""

from __future__ import annotations

import textwrap

from oracle import keeping, pieces
from oracle.counted import counted_loop
from oracle.habits import EVENT_AT, FRAMEWORKS, TIME_LIMITS, Habits
from oracle.spelling import respell

BATCH = 8
VALIDATION = 40
RATE = 0.01
REPEATS = 4
"""How often the sampler of repeated batches yields each."""
EPOCH_ENDS = "an epoch of the script ends"
"""What a script with a habit of `len(loader)` prints, to show by when it was warned."""

HEAD = """
import copy, json, math, os, random, sys, time, torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, WeightedRandomSampler

folder, name, pause = sys.argv[1], sys.argv[2], float(sys.argv[3])
rank = int(os.environ.get("RANK", 0))
# A node does not see `os.open`, and so leaves the notes of skipped epochs in this file.
notes = open(os.open(f"{folder}/{name}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644), "a")

def note(kind, **values):
    notes.write(json.dumps({"kind": kind, "at": time.time(), "rank": rank, **values}) + "\\n")
    notes.flush()

def examples(count):
    inputs = torch.randn(count, 8) + 1
    return TensorDataset(inputs, inputs[:, :3].sum(1, keepdim=True), torch.arange(count))

class Buckets:
    def __init__(self):
        self.shuffler, self.rows = random.Random(3), [list(range(kind, SIZE, 3)) for kind in range(3)]
    def __len__(self):
        return sum(math.ceil(len(rows) / (BATCH - kind)) for kind, rows in enumerate(self.rows))
    def __iter__(self):
        batches = []
        for kind, rows in enumerate(self.rows):
            self.shuffler.shuffle(rows)
            batches += [rows[at : at + BATCH - kind] for at in range(0, len(rows), BATCH - kind)]
        self.shuffler.shuffle(batches)
        return iter(batches)

class Repeats(torch.utils.data.Sampler):
    def __init__(self):
        self.generator = torch.Generator().manual_seed(5)
    def __len__(self):
        return SIZE // 2 * 4
    def __iter__(self):
        return (row for row in torch.randperm(SIZE // 2, generator=self.generator).tolist() for _ in range(4))

class ReadsAhead:
    def __init__(self, loader):
        self.inner = loader
    def __len__(self):
        return len(self.inner)
    def __iter__(self):
        batches = iter(self.inner)
        batch = next(batches, None)
        while batch is not None:
            following = next(batches, None)
            yield batch
            batch = following

def updates(optimizer):
    return sum(int(state["step"]) for state in optimizer.state.values())

taken, before = [], {}
def began(optimizer, *_):
    before.update(updates=updates(optimizer), rate=optimizer.param_groups[0]["lr"])
def stepped(optimizer, *_):
    if optimizer.param_groups[0].get("noted"):
        changed = updates(optimizer) > before["updates"]
        note("step", rows=taken[:], rate=before["rate"], changed=changed, random=torch.rand(()).item())
        taken.clear()
        time.sleep(pause * ACCUMULATION * WORKS_AFTER_STEP)
torch.optim.optimizer = sys.modules["torch.optim.optimizer"]
torch.optim.optimizer.register_optimizer_step_pre_hook(began)
torch.optim.optimizer.register_optimizer_step_post_hook(stepped)

def loss_of(model, inputs, targets, rows):
    taken.extend(rows.tolist())
    time.sleep(pause * (not WORKS_AFTER_STEP))
    return nn.functional.mse_loss(model(inputs), targets)

def adam(model):
    return torch.optim.AdamW([{"params": model.parameters(), "noted": True}], lr=RATE)

torch.manual_seed(0)
data, other, held_out = examples(SIZE), examples(SIZE), examples(VALIDATION)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 1))
note("start", pid=os.getpid())
while not os.path.exists(f"{folder}/{name}.go"):
    time.sleep(0.01)
"""

SAMPLERS = {
    "shuffle": "shuffle=True",
    "in order": "shuffle=False",
    "distributed": "sampler=DistributedSampler(data, num_replicas=1, rank=0)",
    "weighted": "sampler=WeightedRandomSampler([1.0 + row % 3 for row in range(SIZE)], SIZE)",
    "repeats": "sampler=Repeats()",
    "counts epochs": "sampler=CountsEpochs()",
}
SCHEDULERS = {
    "step": "lr_scheduler.CosineAnnealingLR(optimizer, STEPS)",
    "one cycle": "lr_scheduler.OneCycleLR(optimizer, RATE, total_steps=STEPS + 1)",
    "warm-up": "lr_scheduler.SequentialLR(optimizer, [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=STEPS // 4), "
    "lr_scheduler.CosineAnnealingLR(optimizer, STEPS - STEPS // 4)], [STEPS // 4])",
    "batch": "lr_scheduler.LambdaLR(optimizer, lambda batch: max(0, 1 - batch / (EPOCHS * len(loader))))",
    "epoch": "lr_scheduler.ExponentialLR(optimizer, 0.5)",
    "plateau": "lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.9)",
    "linear": "lr_scheduler.LambdaLR(optimizer, lambda step: max(0, 1 - step / STEPS))",
    "nested": "WarmUp(optimizer, STEPS // 5, lr_scheduler.CosineAnnealingLR(optimizer, STEPS - STEPS // 5 + 1))",
    "patient plateau": "lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)",
    "early plateau": "lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)",
}
# A validation loss is too noisy at this size. `metric` improves with each epoch that changes the model, as it would,
# and like a loss of the run's model, it does not depend on how many steps a node has made itself.
METRIC = """
scored = {"updates": 0, "metric": 1.0}
def metric(optimizer, epoch):
    if updates(optimizer) > scored["updates"]:
        scored.update(updates=updates(optimizer), metric=1 / (2 + epoch))
    return scored["metric"]
"""
METRICS = {
    "plateau": "torch.cat(errors).mean()",
    "patient plateau": "metric(optimizer, epoch)",
    "early plateau": "2.0 if epoch < 3 else metric(optimizer, epoch)",
}
LOOKS = {
    "first batch": "shown = next(iter(loader))",
    "mean": 'note("look", rows=[row for *_, rows in loader for row in rows.tolist()])',
}
WHOLE_LOOK = "with torch.no_grad():\n    " + LOOKS["mean"]

TRANSFORMERS = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = model
    def forward(self, inputs, labels, rows):
        return {"loss": loss_of(self.layers, inputs, labels, rows) if self.training else self.layers(inputs).mean()}

class Own(Trainer):
    def get_train_dataloader(self):
        return self.accelerator.prepare(LOADER)
    def create_optimizer(self, *_):
        self.optimizer = adam(self.model)
        return self.optimizer

class Notes(TrainerCallback):
    def on_evaluate(self, *given, **named):
        note("epoch", validated=VALIDATION)

def collate(rows):
    return dict(zip(("inputs", "labels", "rows"), torch.utils.data.default_collate(rows)))

arguments = TrainingArguments(
    f"{folder}/{name}", num_train_epochs=EPOCHS, per_device_train_batch_size=BATCH, learning_rate=RATE, warmup_steps=10,
    gradient_accumulation_steps=ACCUMULATION, eval_strategy="epoch", save_strategy="no", report_to=[], use_cpu=True,
    disable_tqdm=True, remove_unused_columns=False,
)
Own(Net(), arguments, collate, data, held_out, callbacks=[Notes(), CALLBACK]).train()
"""

LIGHTNING = """
from lightning.pytorch import LightningModule, Trainer

class Net(LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = model
    def training_step(self, batch):
        return loss_of(self.layers, *batch)
    def validation_step(self, batch):
        note("epoch", validated=len(batch[0]))
    def configure_optimizers(self):
        optimizer, STEPS = adam(self), self.trainer.estimated_stepping_batches
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": SCHEDULER, "interval": INTERVAL}}

Trainer(
    max_epochs=EPOCHS, accumulate_grad_batches=ACCUMULATION, accelerator="cpu", logger=False, num_sanity_val_steps=0,
    enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, callbacks=[CALLBACK],
).fit(Net(), LOADER, DataLoader(held_out, VALIDATION))
"""


def source(habits: Habits, *, alone: bool = False, waits: bool = False) -> str:
    """Return the script; with `alone`, as it is written for one machine; with `waits`, with `WAITS_AFTER_KILL`."""
    return "".join(_parts(habits, alone=alone, waits=waits))


def files(habits: Habits, *, alone: bool = False, waits: bool = False) -> dict[str, str]:
    """Like `source`, but return the script in its spelling, as files by their names."""
    has_dry_steps = not alone and habits.joins in ("auto", "callback")
    return respell(*_parts(habits, alone=alone, waits=waits, has_dry_steps=has_dry_steps), habits.spelling)


def _parts(habits: Habits, *, alone: bool, waits: bool, has_dry_steps: bool = False) -> tuple[str, str]:
    """Return the script's definitions, and its training."""
    values = {
        "SIZE": habits.size,
        "BATCH": BATCH * (habits.ranks if alone else 1),
        "RATE": RATE,
        "VALIDATION": VALIDATION,
        "EPOCHS": habits.epochs,
        "ACCUMULATION": habits.accumulation,
        "WORKS_AFTER_STEP": habits.works_after_step,
    }
    joins = "auto" if alone else habits.joins
    if habits.counter:
        body = counted_loop(habits)
    else:
        body = _framework(habits, joins) if habits.loop in FRAMEWORKS else "\n".join(_plain(habits, joins))
    constants = "".join(f"{name} = {value}\n" for name, value in values.items())
    chosen = (habits.sampler * (not habits.counter), habits.schedule, habits.wrapper, habits.second, habits.data)
    defined = "".join(pieces.DEFINITIONS.get(name, "") for name in chosen).replace("REPEATS", str(REPEATS))
    defined += pieces.REENTRANT * habits.reentrant + pieces.FUSED * (habits.overflows == "fused")
    slows_down = habits.event_at != EVENT_AT or bool(habits.counter)
    defined += pieces.WORKS_WHEN_REAL.replace("SLOWS_DOWN", str(slows_down)) * has_dry_steps
    defined += pieces.WAITS_AFTER_KILL * waits + pieces.NOTES_SHARES * habits.divides
    if habits.keeps:
        defined += keeping.DEFINITIONS + (keeping.IN_OBJECT if habits.counter else keeping.VARIABLES)
        body += "\nnote_files()"
    return constants + HEAD + defined, f'{body}\nnote("end", weights=model[0].weight.flatten().tolist())\n'


def _loader(habits: Habits, joins: str, data: str = "data", more: str = "") -> str:
    kind = "Resumable" if habits.wrapper in ("own iterator", "own generator") else "DataLoader"
    if habits.sampler in ("buckets", "repeated batches"):
        batches = "Buckets()" if habits.sampler == "buckets" else "RepeatedBatches()"
        return f"{kind}({data}, batch_sampler={batches}, num_workers={habits.workers}{more})"
    if habits.order_seed in ("generator", "by node"):
        seed = '11 + (name == "other")' + ' + 2 * (name == "b")' * (habits.order_seed == "by node")
        more += f", generator=torch.Generator().manual_seed({seed})"
    sampler = f"sampler=node.sampler({data})" if joins == "sampler" else SAMPLERS[habits.sampler]
    options = f"drop_last={habits.drop_last}, num_workers={habits.workers}, persistent_workers={habits.workers == 2}"
    return f"{kind}({data}, BATCH, {sampler}, {options}{more})"


def _framework(habits: Habits, joins: str) -> str:
    is_lightning = habits.loop == "lightning"
    text = LIGHTNING if is_lightning else TRANSFORMERS
    text = text.replace("LOADER", _loader(habits, joins, more="" if is_lightning else ", collate_fn=collate"))
    text = text.replace("SCHEDULER", SCHEDULERS[habits.schedule or "step"])
    text = text.replace("INTERVAL", repr(habits.schedule or "step"))
    if joins == "auto":
        return text.replace("CALLBACK", "")
    callback = f"from adpsgd_node.integrations.{habits.loop} import AdpsgdCallback\n"
    return text.replace("\nclass Net", f"{callback}\nclass Net").replace("CALLBACK", "AdpsgdCallback()")


def _plain(habits: Habits, joins: str) -> list[str]:
    """Return the lines of a plain loop."""
    gan, accelerates = habits.second in ("critic", "frozen critic"), habits.wrapper == "accelerate"
    lines = ["optimizer = adam(model)", "ema, first = copy.deepcopy(model), 0"]
    lines += ["critic = nn.Linear(1, 1)", "for_critic = torch.optim.AdamW(critic.parameters())"] * gan
    lines += ['optimizer.add_param_group({"params": weighted.parameters()})'] * (habits.second == "loss weight")
    lines += ['scaler, tries = torch.amp.GradScaler("cpu"), 0'] * bool(habits.overflows)
    lines += ["best, bad = -1, 0"] * (habits.ends == "early")
    lines += ['torch.manual_seed(11 + (name == "other"))'] * (habits.order_seed == "global")
    lines += ["from accelerate import Accelerator", "accelerator = Accelerator(cpu=True)"] * accelerates
    lines += ["net = accelerator.prepare(model)" if accelerates else "net = model"]
    trained = (
        'nn.ModuleDict({"model": model, "critic": critic}), [for_critic, optimizer]' if gan else "model, optimizer"
    )
    sizes = ", batch_size=BATCH" * (joins != "loader") + ", dataset_size=SIZE" * (joins == "sampler")
    join = ["import adpsgd_node", f"node = adpsgd_node.join({trained}{sizes})"]
    lines += [*join, "torch.manual_seed(node.seed)"] if joins == "sampler" else []
    if habits.loop == "steps":
        lines += ["STEPS = EPOCHS * (SIZE // BATCH)"]
    else:
        lines += [f"loader = own = {_loader(habits, joins)}"]
        lines += [f"second = {_loader(habits, joins, 'other')}"] * (habits.second == "data")
        lines += ["loader = accelerator.prepare(loader)"] * accelerates
        lines += ["STEPS = EPOCHS * math.ceil(len(loader) / ACCUMULATION)"]
        lines += ["STEPS -= STEPS // EPOCHS // 3"] * (habits.ends in ("count", "--steps"))
    if habits.second == "files":
        lines += ["parts = (range(SIZE // 3), range(SIZE // 3, SIZE * 3 // 4), range(SIZE * 3 // 4, SIZE))"]
        lines += [f"files = [{_loader(habits, joins, 'torch.utils.data.Subset(data, part)')} for part in parts]"]
    scheduler = SCHEDULERS.get(habits.schedule)
    lines += [f"scheduler = {scheduler}"] * bool(scheduler)
    lines += [METRIC] * ("metric(" in METRICS.get(habits.schedule, ""))
    kept = ["model", "optimizer", *["scheduler"] * bool(scheduler)]
    path = 'f"{folder}/{name}.pt"'
    resumes = habits.resumes and joins != "sampler"
    if resumes:
        lines += [f"if os.path.exists({path}):", f"    saved = torch.load({path})", "    first = saved['epoch']"]
        lines += [f"    {name}.load_state_dict(saved[{name!r}])" for name in kept] + [
            '    note("resumed", epoch=first)'
        ]
    lines += join * (joins in ("loader", "steps", "join"))
    lines += ["loader = node.loader(loader)", *["node.loader(second)"] * (habits.second == "data")] * (
        joins == "loader"
    )
    lines += ["scheduler = node.follow(scheduler)"] * (joins == "sampler" and bool(scheduler))
    lines += ["loader = ReadsAhead(loader)"] * (habits.wrapper == "reads ahead")
    lines += [LOOKS.get(habits.looks, "")]
    after_epoch = [
        "model.eval()",
        "with torch.no_grad():",
        "    errors = [(model(x) - y).square() for x, y, _ in DataLoader(held_out, 16)]",
        *[WHOLE_LOOK] * (habits.looks == "accuracy"),
        "model.train()",
        'note("epoch", validated=sum(map(len, errors)))',
        *["scheduler.step()"] * (habits.schedule == "epoch"),
        *[f"scheduler.step({METRICS.get(habits.schedule)})"] * (habits.schedule in METRICS),
        *['optimizer.param_groups[0]["lr"] *= 0.5'] * (habits.schedule == "hand"),
        *[pieces.NOTE_BUFFERS] * habits.notes_buffers,
        *[pieces.SAVE] * habits.saves,
        *[keeping.KEEP] * habits.keeps,
        *['note("mean", shown=total / len(loader))'] * habits.mean_by_len,
        *[f"print({EPOCH_ENDS!r}, file=sys.stderr)"] * (habits.mean_by_len or habits.loop == "by len"),
    ]
    if resumes:
        saved = ", ".join(f"{name!r}: {name}.state_dict()" for name in kept)
        after_epoch += [
            f"torch.save({{'epoch': epoch + 1, {saved}}}, {path} + '.new')",
            f"os.replace({path} + '.new', {path})",
        ]
    after_epoch += [pieces.EARLY_STOPPING] * (habits.ends == "early")
    after_epoch += [pieces.TIME_LIMIT.replace("WHEN", "epoch == 1")] * (habits.event == TIME_LIMITS[0])
    lines += _loop(habits, joins, _batch(habits), after_epoch)
    lines += ["node.finish()"] * (joins != "auto")
    lines += [pieces.NOTE_BUFFERS] * habits.notes_buffers
    lines += [pieces.NOTE_SAVED] * habits.saves
    lines += [pieces.NOTE_LAST_FILE] * (resumes and joins == "auto" and bool(habits.spelling))
    lines += [pieces.AFTER_TRAINING[habits.second]] if habits.second in pieces.AFTER_TRAINING else []
    return lines + [WHOLE_LOOK] * (habits.looks == "statistics")


def _batch(habits: Habits) -> list[str]:
    """Return the lines that train on `batch`, which is number `index` of its pass."""
    lines = ['optimizer.param_groups[0]["lr"] = RATE * max(0, 1 - step / STEPS)'] * (habits.schedule == "hand by step")
    if habits.event_at != EVENT_AT and habits.joins != "auto":  # else see `WORKS_WHEN_REAL`
        lines += ['time.sleep(0.3 * os.path.exists(f"{folder}/{name}.slow"))']
    lines += [f"loss = loss_of({'recomputed' if habits.reentrant else 'net'}, *batch)"]
    lines += ["loss = weighted(loss)"] * (habits.second == "loss weight")
    lines += ["total += 1.0"] * habits.mean_by_len  # in place of the loss, so that the true mean is known
    for_critic = ["for_critic.zero_grad()", "critic(fake.detach()).square().mean().backward()", "for_critic.step()"]
    if habits.second in ("critic", "frozen critic"):
        lines += ["fake = net(batch[0])"]
        lines += for_critic if habits.second == "critic" else ["critic.requires_grad_(False)"]
        lines += ["loss = loss + critic(fake).square().mean()"]
    if habits.overflows:
        overflows = "tries == 1" if habits.overflows == "second" else "tries < 2"
        lines += [f"scaler.scale(loss * (1e38 if {overflows} else 1)).backward()"]
        step = ["scaler.step(optimizer)", "scaler.update()", "tries += 1", "taken.clear()"]
    else:
        lines += ["loss.backward()"]
        step = ["optimizer.step()"]
    if habits.updates == "by hand":
        return [*lines, "for parameter in model.parameters():", "    parameter.data -= RATE * parameter.grad"]
    step += ["optimizer.zero_grad()", *["step += 1"] * (habits.loop != "steps")]
    step += ["scheduler.step()"] * (habits.schedule in ("step", "linear", "one cycle", "warm-up", "nested"))
    step += ["ema[0].weight.data.lerp_(model[0].weight.data, 0.1)"] * (habits.second == "ema")
    step += ["critic.requires_grad_(True)", *for_critic] * (habits.second == "frozen critic")
    last = " or index + 1 == len(loader)" * (habits.loop != "steps")
    lines += [f"if {'index' if habits.short_first_step else '(index + 1)'} % ACCUMULATION == 0{last}:", _indented(step)]
    lines += ["scheduler.step()"] * (habits.schedule == "batch")
    lines += ["if step >= STEPS:", "    break"] * (habits.ends in ("count", "--steps"))
    return lines + [pieces.TIME_LIMIT.replace("WHEN", "epoch >= 2 and index >= 5")] * (habits.event == TIME_LIMITS[1])


def _loop(habits: Habits, joins: str, batch: list[str], after_epoch: list[str]) -> list[str]:
    """Return the lines of the loop around those for a batch."""
    if habits.loop == "steps":
        rows = (
            "torch.randint(SIZE, (BATCH,))"
            if habits.sampler == "random"
            else "(torch.arange(BATCH) + step * BATCH) % SIZE"
        )
        steps = "node.steps(STEPS)" if joins == "steps" else "range(STEPS)"
        return [f"for step in {steps}:", _indented([f"index, batch = 0, data[{rows}]", *batch])]
    batches = "(pair[0] for pair in zip(loader, second))" if habits.second == "data" else "loader"
    lines = ["step = first * STEPS // EPOCHS"]
    if habits.loop == "endless":
        lines += [
            "def endless():",
            "    while True:",
            f"        yield from enumerate({batches})",
            "batches = endless()",
        ]
        goes_on = "step < STEPS" if joins == "auto" else "not node.should_stop"
        return [*lines, f"while {goes_on}:", _indented(["index, batch = next(batches)", *batch])]
    epoch = ["own.sampler.set_epoch(epoch)"] * (habits.sampler == "distributed" and habits.loop == "epochs")
    epoch += ["total = 0.0"] * habits.mean_by_len
    one_pass = [f"for index, batch in enumerate({batches}):", _indented(batch)]
    if habits.loop == "by len":
        lines += ["supply = (pair for _ in range(10**6) for pair in enumerate(loader))"]
        one_pass = ["for _ in range(len(loader)):", _indented(["index, batch = next(supply)", *batch])]
    epoch += ["for loader in files:", _indented(one_pass)] if habits.second == "files" else one_pass
    epoch += after_epoch
    counts = habits.loop in ("epochs", "by len") or joins == "auto"
    return [*lines, "for epoch in range(first, EPOCHS):" if counts else "while not node.should_stop:", _indented(epoch)]


def _indented(lines: list[str]) -> str:
    return textwrap.indent("\n".join(lines), "    ")
