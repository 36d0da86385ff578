"""The habits of well-known training loops are on the list of what may be divided, and their near misses are not."""

from __future__ import annotations

import pytest

from support.accumulating_script import accumulating_scripts

pytestmark = pytest.mark.extended

accumulating = pytest.fixture(accumulating_scripts)

HEAD = """
import contextlib, io, logging, math, time, torch, tqdm
model, log = script.model, logging.getLogger("quiet")
"""
DIVIDED = {
    "fetches ahead, evaluates and saves": """
def draw(split):
    starts = torch.randint(90, (2,))
    return torch.stack([text[at : at + 4] for at in starts]), starts
@torch.no_grad()
def evaluate():
    model.eval()
    losses = torch.zeros(2)
    for at in range(2):
        x, y = draw("held out")
        losses[at] = model(torch.ones(1, 1)).item()
    model.train()
    return losses.mean()
text, scaler, context, step = torch.arange(99), torch.amp.GradScaler(enabled=False), contextlib.nullcontext(), 0
x, y = draw("train")
while step < 12:
    for group in optimizer.param_groups:
        group["lr"] = 0.1 * math.cos(step / 50)
    if step % 5 == 0 and evaluate() < 9:
        torch.save({"model": model.state_dict(), "step": step}, io.BytesIO())
    for micro in range(n):
        model.require_backward_grad_sync = micro == n - 1
        with context:
            loss = loss_of(x, y)
            loss = loss / n
        x, y = draw("train")
        scaler.scale(loss).backward()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    step += 1
""",
    "reads shards at an offset": """
class Shards:
    shard, offset, tokens = 0, 0, torch.arange(50)
    def next_batch(self):
        window = self.tokens[self.offset : self.offset + 5]
        self.offset += 4
        if self.offset + 5 > len(self.tokens):
            self.shard = (self.shard + 1) % 3
            self.tokens, self.offset = torch.arange(50) + self.shard, 0
        return window[:-1], window[1:]
shards = Shards()
for step in range(12):
    model.train()
    optimizer.zero_grad()
    for _ in range(n):
        x, y = shards.next_batch()
        (loss_of(x, y) / n).backward()
    optimizer.step()
""",
    "scales by tokens in a library": """
class Recipe:
    every, most, steps = n, None, 0
    def loss(self, batch):
        return loss_of(batch.pop("labels"), **batch)
    def train(self):
        tokens = total = 0
        for epoch in range(1):
            bar = tqdm.tqdm(disable=True)
            for index, rows in enumerate(loader):
                batch = {"labels": rows}
                present = (batch["labels"] >= 0).sum()
                tokens += present
                loss = self.loss(batch) * present / n
                total += loss
                loss.backward()
                if (index + 1) % self.every == 0:
                    torch.nn.utils.clip_grad_value_(model.parameters(), 1 / tokens)
                    optimizer.step()
                    self.steps += 1
                    bar.set_description(f"{self.steps}: {total.item() / tokens}")
                    assert tokens == n
                    tokens = total = 0
                if (index + 1) // self.every == self.most:
                    break
Recipe().train()
""",
    "steps in a helper, and sets its learning rate by the index": """
class Scaler:
    def __call__(self, loss, optimizer, parameters=None, update=True):
        loss.backward()
        if update:
            torch.nn.utils.clip_grad_norm_(parameters, 1.0)
            optimizer.step()
def one_epoch(epoch, scaler, average=None):
    for index, rows in enumerate(tqdm.tqdm(loader, disable=True)):
        if index % n == 0:
            for group in optimizer.param_groups:
                group["lr"] = 0.1 / (1 + epoch + index / len(loader))
        loss = loss_of(rows)
        if not math.isfinite(loss.item()):
            raise SystemExit(1)
        loss /= n
        scaler(loss, optimizer, parameters=model.parameters(), update=(index + 1) % n == 0)
        if (index + 1) % n == 0:
            optimizer.zero_grad()
        if average is not None:
            average.update(model)
        log.debug("%s %s", index, optimizer.param_groups[0]["lr"])
for epoch in range(1):
    one_epoch(epoch, Scaler())
""",
    "keeps its counter in a dict with the model": """
def learning_rate(index):
    return 0.1 * index / 4 if index < 4 else 0.1 * math.cos(index / 500)
state = {"model": model, "optimizer": optimizer, "index": 0, "steps": 0}
for rows in loader:
    if state["index"] >= 12 * n:
        break
    for group in optimizer.param_groups:
        group["lr"] = learning_rate(state["index"])
    state["index"] += 1
    accumulates = state["index"] % n != 0
    (loss_of(rows) / n).backward()
    if not accumulates:
        optimizer.step()
        state["steps"] += 1
""",
    "wraps a model that keeps notes": """
class Net(torch.nn.Module):
    def forward(self):
        notes.append(time.time())
        return loss_of()
net, notes = torch.nn.DataParallel(Net()), []
for step in range(12):
    for _ in range(n):
        (net() / n).backward()
    optimizer.step()
    notes.clear()
""",
    "begins its iterator again": """
batches = iter(loader)
for step in range(30):
    weight = torch.tensor(min(1.0, step + 1))
    for _ in range(n):
        try:
            rows = next(batches)
        except StopIteration:
            rows = next(batches := iter(loader))
        (weight * loss_of(rows) / n).backward()
    optimizer.step()
""",
    "has closures over `self` in two classes": """
class Net(torch.nn.Module):
    calls = 0
    def forward(self, rows):
        self.calls += 1
        return loss_of(*map(lambda part: part * self.training, [rows]))
class Trainer:
    net, count = Net(), 0
    def fit(self):
        while self.count < 12:
            for _ in range(n):
                (self.net(torch.ones(1)) / n).backward()
            optimizer.step()
            self.count += 1
            self.net.calls = 0
        return lambda: self.net
Trainer().fit()
""",
    "accelerate": """
from accelerate import Accelerator
accelerator, done, bar = Accelerator(gradient_accumulation_steps=n, cpu=True), 0, tqdm.tqdm(disable=True)
schedule, average = torch.optim.lr_scheduler.StepLR(optimizer, 5), torch.optim.swa_utils.AveragedModel(model)
net, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
for epoch in range(1):
    for index, rows in enumerate(loader):
        with accelerator.accumulate(net):
            loss = loss_of(rows)
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(net.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            average.update_parameters(net)
            done += 1
        if done % 100 == 99:
            accelerator.unwrap_model(net).save_pretrained(f"step_{done}")
        bar.set_postfix(loss=loss.item(), lr=schedule.get_last_lr()[0])
        accelerator.log({"loss": loss}, step=index)
accelerator.gradient_state._reset_state(), accelerator.state._reset_state(True)
""",
    "fabric": """
from lightning.fabric import Fabric
from torchmetrics.aggregation import RunningMean
fabric, state, shown = Fabric(accelerator="cpu"), {"batches": 0}, RunningMean()
net, optimizer = fabric.setup(model, optimizer)
for rows in loader:
    for group in optimizer.param_groups:
        group["lr"] = 0.1 / (1 + state["batches"])
    state["batches"] += 1
    goes_on = state["batches"] % n != 0
    with fabric.no_backward_sync(net, enabled=goes_on):
        loss = loss_of(rows, net(torch.ones(1, 1)))
        fabric.backward(loss / n)
    shown.update(loss.detach())
    if not goes_on:
        fabric.clip_gradients(net, optimizer, max_norm=1.0)
        optimizer.step()
        optimizer.zero_grad()
    fabric.log_dict({"loss": shown.compute()}, step=state["batches"])
""",
}


@pytest.mark.parametrize(
    "habit", [pytest.param(name, marks=[pytest.mark.slow] * (name == "fabric")) for name in DIVIDED]
)
def test_a_common_loop_is_divided(accumulating, habit: str) -> None:
    accumulating.run(HEAD + DIVIDED[habit], samples=96 * ("loader" in DIVIDED[habit]), parts=[2])
    assert not accumulating.said
    assert accumulating.steps[2:8] == [[0.5, 0.5]] * 6


def gated(each: str, *, before: str = "", last: str = "pass") -> str:
    return f"""{HEAD}{before}
for epoch in range(2):
    for i, rows in enumerate(loader):
        loss, is_last = loss_of(rows), i + 1 == len(loader)
        {each}
        loss.backward()
        if (i + 1) % n == 0 or is_last:
            {last}
            optimizer.step()
"""


AVERAGE = "average = torch.optim.swa_utils.AveragedModel(model)"
WHOLE = {
    "average.update_parameters(model)": {"before": AVERAGE},
    "if i // n == 0: average.update_parameters(model)": {"before": AVERAGE},
    "torch._foreach_mul_(list(optimizer.state_dict()['state'].values()) or [loss.detach()], 1.0)": {},
    "if i % 2 == 0: average.update_parameters(model)": {"before": AVERAGE},
    "slow = {key: (slow[key] + fast) / 2 for key, fast in model.state_dict().items()}": {
        "before": "slow = model.state_dict()"
    },
    "torch._foreach_lerp_(slow, fast, 0.1)": {
        "before": "fast = [each.detach() for each in model.parameters()]; slow = [each.clone() for each in fast]"
    },
    "mean = 0.9 * mean + 0.1 * loss.item(); loss = loss - mean": {"before": "mean = 0.0"},
    "torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)": {},
    "norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)": {},
    "optimizer.param_groups[0]['lr'] = rates[i // n]": {"before": "rates = [0.1] * 6"},
    "if epoch == 1 and i % n == 0: loss = loss + 1": {},
    "model.scale = i % n == 0; loss = loss_of(rows)": {},
    "model.scale = i % n == 0; loss = (lambda: loss + model.scale)()": {},
    "model.train(i % n == 0); loss = loss_of(rows)": {},
    "if i % n == 0: loss.register_hook(lambda gradient: gradient)": {},
}


@pytest.mark.parametrize("line", WHOLE)
def test_a_line_that_is_not_on_the_list_keeps_steps_whole_and_is_named(accumulating, line: str) -> None:
    accumulating.run(gated(line, **WHOLE[line]), samples=48)
    assert {tuple(step) for step in accumulating.steps} == {(1,) * 8}
    assert [f"`{line}`" in said for said in accumulating.said] == [True], accumulating.said


def test_a_gradient_that_is_scaled_for_a_short_last_step_keeps_steps_whole(accumulating) -> None:
    accumulating.run(gated("pass", last="model.weight.grad *= 1 + is_last"), samples=48)
    assert ["makes the gradient depend" in said for said in accumulating.said] == [True], accumulating.said


@pytest.mark.parametrize("passes", [0, 2])
def test_steps_are_whole_right_after_one_with_other_backward_passes(accumulating, passes: int) -> None:
    source = f"""
        step = 0
        for i in range(40 * n):
            for _ in [0] * [1, {passes}][step >= 4]:
                loss_of().backward()
            if (i + 1) % n == 0:
                optimizer.step()
                note(script.header.accumulation)
                step += 1
        """
    accumulating.run(source, parts=[2], batch_size=8)
    assert accumulating.counted.noted[:8] == [8] * 4 + [0] * 4
    assert [len(step) for step in accumulating.steps[:8]] == [8, 2, 2, 2, 2 * passes] + [8 * passes] * 3
    assert [f"with {passes} backward passes instead of 1" in said for said in accumulating.said] == [True]


def test_a_loop_whose_divided_steps_reach_no_optimizer_is_left_to_its_own_test(accumulating) -> None:
    source = """
        tries = 0
        for i, rows in enumerate(loader):
            loss_of(rows).backward()
            if (i + 1) % n == 0:
                tries += 1
                if not 3 < tries < 14: optimizer.step()
        """
    accumulating.run(source, parts=[2], samples=240)
    assert accumulating.steps[4:6] == [[1] * 8] * 2
    assert ["has not led to the optimizer" in said for said in accumulating.said] == [True]
