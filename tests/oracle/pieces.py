"""Pieces of source that a script has only for one of its habits. They use the names of `script.HEAD`."""

from __future__ import annotations

_OTHER_ROWS = """
import numpy
inputs, targets, _ = examples(2 * SIZE).tensors
chosen = CHOSEN
data = TensorDataset(inputs[chosen], targets[chosen], torch.arange(SIZE))
note("data", values=chosen[:20])
"""

DEFINITIONS = {
    "counts epochs": """
class CountsEpochs(torch.utils.data.Sampler):
    def __init__(self):
        self.passes = 0
    def __len__(self):
        return SIZE
    def __iter__(self):
        self.passes += 1
        return iter(torch.randperm(SIZE, generator=torch.Generator().manual_seed(self.passes)).tolist())
""",
    "repeated batches": """
class RepeatedBatches:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(5)
    def __len__(self):
        return SIZE // BATCH // REPEATS * REPEATS
    def __iter__(self):
        rows = torch.randperm(len(self) // REPEATS * BATCH, generator=self.generator)
        return (batch.tolist() for batch in rows.split(BATCH) for _ in range(REPEATS))
""",
    "nested": """
class WarmUp(lr_scheduler.LRScheduler):
    def __init__(self, optimizer, length, after):
        self.length, self.after = length, after
        super().__init__(optimizer)
    def get_lr(self):
        return [rate * (self.last_epoch + 1) / self.length for rate in self.base_lrs]
    def step(self):
        if self.last_epoch + 1 < self.length:
            return super().step()
        self.after.step()
        self._last_lr = self.after.get_last_lr()
""",
    "own iterator": """
class Resumable(DataLoader):
    def __iter__(self):
        self.open = self._get_iterator()
        return self.open
""",
    "own generator": """
class Resumable(DataLoader):
    def __iter__(self):
        for self.position, batch in enumerate(super().__iter__()):
            yield batch
""",
    "loss weight": """
class Weighted(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_variance = nn.Parameter(torch.zeros(1))
    def forward(self, loss):
        return (loss * torch.exp(-self.log_variance) + self.log_variance).sum()
weighted = Weighted()
""",
    # The scripts of tests are forks of one interpreter, which have its hash seed. A new interpreter has the order that
    # the environment's PYTHONHASHSEED gives to a user's script.
    "set order": """
import subprocess
command = [sys.executable, "-S", "-c", "print(*set('abcdefgh'))"]
classes = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
labels = torch.tensor([[float(classes.index("abcdefgh"[row % 8]))] for row in range(SIZE)])
data = TensorDataset(data.tensors[0], labels, torch.arange(SIZE))
note("data", values=classes)
""",
    "random split": _OTHER_ROWS.replace("CHOSEN", "random.sample(range(2 * SIZE), SIZE)"),
    "numpy split": _OTHER_ROWS.replace("CHOSEN", "numpy.random.permutation(2 * SIZE)[:SIZE].tolist()"),
    "file order": _OTHER_ROWS.replace("CHOSEN", "random.Random(name).sample(range(SIZE), SIZE)"),
}
"""What stands before the training, by the value of a field of `Habits`."""

REENTRANT = """
from torch.utils.checkpoint import checkpoint
def recomputed(inputs):
    return model[3](checkpoint(lambda hidden: model[2](model[1](hidden)), model[0](inputs), use_reentrant=True))
"""

FUSED = """
def adam(model):
    return torch.optim.AdamW([{"params": model.parameters(), "noted": True}], lr=RATE, fused=True)
"""

WORKS_WHEN_REAL = """
works_after_step, WORKS_AFTER_STEP = WORKS_AFTER_STEP, False
def work(rows):
    taken.extend(rows.tolist())
    time.sleep(pause * (not works_after_step) + 0.3 * (SLOWS_DOWN and os.path.exists(f"{folder}/{name}.slow")))
def loss_of(model, inputs, targets, rows):
    loss = nn.functional.mse_loss(model(inputs), targets)
    loss.register_hook(lambda _: work(rows))
    return loss
def work_after_step(optimizer, *_):
    if works_after_step and optimizer.param_groups[0].get("noted") and updates(optimizer) > before["updates"]:
        time.sleep(pause * ACCUMULATION)
torch.optim.optimizer.register_optimizer_step_post_hook(work_after_step)
"""
"""Keeps the simulated compute and the notes of rows out of dry iterations, which have no backward pass."""

WAITS_AFTER_KILL = """
without_waiting, batches_after_kill = loss_of, []
def loss_of(*given):
    if os.path.exists(f"{folder}/killed"):
        batches_after_kill.append(1)
    while len(batches_after_kill) > 8 and os.path.exists(f"{folder}/killed"):
        time.sleep(0.05)
    return without_waiting(*given)
"""
"""Makes the script wait, a few batches after the file `killed` has appeared, until that file is removed."""

NOTE_BUFFERS = 'note("buffers", batches=int(model[1].num_batches_tracked), mean=model[1].running_mean.tolist())'

# A file that a kill has left unfinished is no zip file, and is rightly written again.
SAVE = """import zipfile
existed = zipfile.is_zipfile(file := f"{folder}/{name}-{epoch}.saved")
torch.save({"again": existed}, file)
note("saved", epoch=epoch)"""

NOTE_SAVED = """epoch_files = {at: f"{folder}/{name}-{at}.saved" for at in range(EPOCHS)}
note("replaced", epochs=[at for at, one in epoch_files.items() if os.path.exists(one) and torch.load(one)["again"]])"""

NOTE_LAST_FILE = """last_file = torch.load(f"{folder}/{name}.pt")
note("last file", weights=last_file["model"]["0.weight"].flatten().tolist())"""

EARLY_STOPPING = """best, bad = (updates(optimizer), 0) if updates(optimizer) > best else (best, bad + 1)
if bad == 2:
    break"""

TIME_LIMIT = """if WHEN and name != "alone" and not os.path.exists(first_job := f"{folder}/{name}.first-job"):
    open(first_job, "w").close()
    sys.exit(0)"""

AFTER_TRAINING = {
    "frozen critic": 'note("also trained", weights=[*critic.weight.flatten().tolist(), *critic.bias.tolist()])',
    "loss weight": 'note("also trained", weights=weighted.log_variance.tolist())',
    "stage": """fresh = nn.Linear(8, 1)
for_fresh = torch.optim.SGD(fresh.parameters(), lr=RATE)
for inputs, targets, _ in DataLoader(examples(SIZE // 2), BATCH, shuffle=True):
    for_fresh.zero_grad()
    nn.functional.mse_loss(fresh(inputs), targets).backward()
    for_fresh.step()
note("second model", weights=fresh.weight.flatten().tolist())""",
}
"""What follows the training, by the value of `Habits.second`."""

NOTES_SHARES = """
shares, unwatched_loss_of = [], loss_of
def loss_of(*given):
    loss = unwatched_loss_of(*given)
    loss.register_hook(lambda gradient: shares.append(gradient.item()))
    return loss
# The loss has the script's own factor. That of the node shows in what a backward pass adds to a parameter's gradient.
computed, watched, unwatched_backward = [], model[0].weight, torch.Tensor.backward
watched.register_hook(lambda gradient: computed.append(gradient.double()))
def watched_backward(*given, **named):
    before = 0 if watched.grad is None else watched.grad.double()
    unwatched_backward(*given, **named)
    if not computed:
        return
    gradient = computed.pop()
    shares[-1] *= round((((watched.grad - before) * gradient).sum() / gradient.square().sum()).item(), 5)
torch.Tensor.backward = watched_backward
def note_shares(*_):
    if shares:
        note("shares", shares=shares[:])
    shares.clear()
torch.optim.optimizer.register_optimizer_step_post_hook(note_shares)
"""
"""Notes for each step with which weight each of its micro-batches goes into the gradient."""
