"""Train as a node on a device, and print in which steps adpsgd-node has made the host wait for that device.

python -m support.wait_counter DEVICE LOOP

The daemon is a fake one in this process. The last line is JSON: the waits as pairs of step and place, and the logged
loss before and after the node has finished.
"""

from __future__ import annotations

import inspect
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

import adpsgd_node
from adpsgd_node.auto.losses import backward_loss
from adpsgd_node.trainer.node import note_loss
from support import dry_script, sim_device
from support.cost_meter import waits_for_device
from support.framework_run import RunDaemon

STEPS, BATCH = 70, 4
_OF_TORCH = str(Path(torch.__file__).parent)


class Waits(TorchDispatchMode):
    """Notes each operator that waits for a GPU, if the innermost caller outside torch is a file of adpsgd-node."""

    def __init__(self) -> None:
        super().__init__()
        self.step = 0
        """The step under way; 0 before and after the loop, where nothing is noted."""
        self.found: list[tuple[int, str]] = []

    def __torch_dispatch__(self, operator: Any, types: Any, given: Any = (), named: Any = None) -> Any:
        result = operator(*given, **(named or {}))
        if waits_for_device(operator, given, named, result):
            self.note()
        return result

    def note(self) -> None:
        files = (one.filename for one in inspect.stack(0))
        caller = next((one for one in files if not one.startswith((_OF_TORCH, __file__))), "")
        if self.step and "/adpsgd_node/" in caller:
            self.found.append((self.step, caller.rpartition("/adpsgd_node/")[2]))


def make_events_late(device: str, waits: Waits) -> None:
    """Complete each event only in the step after its own, as on a busy GPU, and note a wait for it before then."""
    module = torch.get_device_module(device)
    create = module.Event

    class Event:
        def __init__(self, **options: Any) -> None:
            self._event, self._step = create(**options), 0

        def record(self, *stream: Any) -> None:
            self._event.record(*stream)
            self._step = waits.step

        def query(self) -> bool:
            self._event.synchronize()
            return not self._step or self._step != waits.step

        def synchronize(self) -> None:
            if not self.query():
                waits.note()

        def __getattr__(self, name: str) -> Any:
            return getattr(self._event, name)

    module.Event = Event


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 1))


def data() -> DataLoader[Any]:
    return DataLoader(torch.randn(STEPS * BATCH, 8), BATCH)


class FusedAdamW(torch.optim.AdamW):
    """Has the `found_inf` of a `GradScaler` after each step, as a fused optimizer has."""

    def step(self) -> None:
        vars(self).pop("found_inf", None)
        torch.optim.AdamW.step.__wrapped__(self)  # without a second call of the hooks
        self.found_inf = self.param_groups[0]["params"][0].new_zeros(())


def plain(device: str, waits: Waits, daemon: RunDaemon) -> float:
    """Train with a moving average, a rate on the device, a skipping optimizer, the gain, and the loss of `--auto`."""
    model = network().to(device)
    torch.optim.AdamW(model.parameters())  # torch wraps the `step` of a class when its first object is created
    idle = torch.optim.SGD(model[2].parameters(), lr=torch.tensor(0.01, device=device))
    optimizer = FusedAdamW(model[:2].parameters(), lr=0.01)
    idle.step = torch.optim.Optimizer.profile_hook_step(lambda _: None).__get__(idle)  # its own step reads the rate
    scheduler = torch.optim.lr_scheduler.LambdaLR(idle, lambda step: 1 - step / 1000)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    backward_loss.READ_EVERY_S, losses, output = 0.0, backward_loss.BackwardLoss(), torch.zeros((), device=device)
    with adpsgd_node.join(model, [optimizer, idle]) as node:
        for waits.step, batch in enumerate(node.loader(data()), 1):
            model(batch.to(device)).square().mean().backward()
            losses.backward(output.fill_(waits.step), None)
            node.log(norm=output)
            output.fill_(-1.0)  # as the next call of a CUDA graph does
            optimizer.step()
            idle.step()
            note_loss(node, losses.step(counts=True))
            scheduler.step()
            average.update_parameters(model)
            before = daemon.model_buffer.header.loss
        waits.step = 0
    return before


def lightning(device: str, waits: Waits, daemon: RunDaemon) -> float:
    """Train with Lightning, which logs in each step."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.accelerators import CPUAccelerator
    from lightning.pytorch.strategies import SingleDeviceStrategy

    from adpsgd_node.integrations.lightning import AdpsgdCallback

    class AnyDevice(CPUAccelerator):
        def setup_device(self, device: torch.device) -> None:
            pass

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = network()

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            waits.step = self.global_step + 1
            self.log("norm", batch.norm())
            return 0 * self.layers(batch).sum() + waits.step

        def optimizer_step(self, *given: Any) -> None:
            super().optimizer_step(*given)
            if self.trainer.is_last_batch:  # the node finishes before the callbacks of this step
                waits.step, self.before = 0, daemon.model_buffer.header.loss

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    quiet = dict.fromkeys(("enable_progress_bar", "enable_model_summary", "enable_checkpointing", "logger"), False)
    strategy = SingleDeviceStrategy(torch.device(device, 0), AnyDevice())
    trainer = Trainer(strategy=strategy, max_epochs=1, log_every_n_steps=1, callbacks=[AdpsgdCallback()], **quiet)
    trainer.fit(module := Module(), data())
    return module.before


def dry(device: str, waits: Waits) -> None:
    """Make real and dry iterations in turn, with batches and outputs that are too large to copy."""

    def iteration(script: dry_script.DryScript, inputs: torch.Tensor, labels: torch.Tensor) -> None:
        waits.step = script.number if script.number >= STEPS else 0
        outputs = script.model(inputs.to(device, non_blocking=True))
        script.update(nn.functional.cross_entropy(outputs, labels.to(device, non_blocking=True)))

    outcome = dry_script.run(
        iteration,
        lambda: dry_script.network(width=4).to(device),
        pattern="RRR" + "Rd" * STEPS,
        batches=lambda number: dry_script.batch_of(number, 70_000),
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
    )
    assert not any(outcome.dry_forwards[STEPS // 2 :])


def main_without_node(device: str) -> None:
    make_events_late(device, waits := Waits())
    with waits:
        dry(device, waits)
    print(json.dumps({"waits": waits.found}))


def main(device: str, loop: Callable[[str, Waits, RunDaemon], float]) -> None:
    waits, daemon = (
        Waits(),
        RunDaemon(target_samples=STEPS * BATCH, header_fields={"rate_factor": 1.5}),
    )
    make_events_late(device, waits)

    def ask_for_gradient(*_: object) -> None:
        daemon.model_buffer.header.sample_gradient = daemon.model_buffer.header.gradient_sampled + 1

    register_optimizer_step_post_hook(ask_for_gradient)
    os.environ["ADPSGD_TRAINER_FD"] = str(daemon.start())
    with daemon, waits:
        before = loop(device, waits, daemon)
        header = daemon.model_buffer.header
        names = [entry.name for entry in header.logged.entries()]
        print(
            json.dumps(
                {
                    "waits": waits.found,
                    "losses": [before, header.loss],
                    "names": names,
                    "steps": header.step,
                    "gradients": header.gradient_sampled,
                }
            )
        )


if __name__ == "__main__":
    if sys.argv[1] == "sim":
        sim_device.register()
    if sys.argv[2] == "dry":
        main_without_node(sys.argv[1])
    else:
        main(sys.argv[1], {"plain": plain, "lightning": lightning}[sys.argv[2]])
