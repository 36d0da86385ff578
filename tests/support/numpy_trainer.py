"""A training script without PyTorch: it starts quickly, uses the real link to the daemon, and fails on demand.

It fits a line: `y = x @ truth + noise`, with the same truth on every node, but different samples. With `--lr 0` and
`--drift` it changes its parameters by known amounts instead, so that a test can compute what they must be.

Run it under `adpsgd-node up`. It writes JSON lines to `--log`: one per step, and one per other event.
"""

from __future__ import annotations

import argparse
import fcntl
import importlib.util
import json
import math
import os
import select
import signal
import sys
import time
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

if __name__ == "__main__":  # the package's __init__ imports torch, which the modules below do not need
    _TRAINER = importlib.util.find_spec("adpsgd_node.trainer")
    sys.modules.setdefault(_TRAINER.name, importlib.util.module_from_spec(_TRAINER))

from adpsgd_node.config import trainer_fd
from adpsgd_node.core.tensor import DIGEST_BYTES, Segment, TensorSpec
from adpsgd_node.errors import DisagreementError
from adpsgd_node.model_buffer import Command, DeltaApplier, Layout, SharedModelBuffer, TrainerState
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES
from adpsgd_node.trainer.interruptions.emulation import Emulation
from adpsgd_node.trainer.interruptions.pause import Pause
from adpsgd_node.trainer.link import DaemonLink
from adpsgd_node.wire.trainer import Agreed, Attach, Attached, FinalConsensus, Go, Ready, Saved

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.patience import Patience, on_clock
from support.stored_tensors import StoredTensor, write_model

ANSWER_LIMIT_S = 60.0
POLL_S = 0.2
BATCH = 8
DATASET = 800
NOISE = 0.1
"""Standard deviation of the targets' noise: no model reaches a mean loss below half of its square."""

Vector = npt.NDArray[np.float32]


def tensors(dim: int) -> tuple[TensorSpec, ...]:
    """Return the tensors of the model: a weight vector and a bias."""
    return (
        TensorSpec("weight", (dim,), "float32", Segment.PARAMETERS),
        TensorSpec("bias", (1,), "float32", Segment.PARAMETERS),
    )


def initial(dim: int) -> Vector:
    """Return the initial parameters: zero on every node, which is far from the truth."""
    return np.zeros(Layout.build(tensors(dim), 1 << 20).elements, np.float32)


def drift(node: str, step: int, elements: int, size: float) -> Vector:
    """Return the known change of one node's parameters in one step; the first step is 1."""
    seed = zlib.crc32(f"{node}/{step}".encode())
    return np.float32(size) * np.random.default_rng(seed).standard_normal(elements).astype(np.float32)


class Script:
    """One process of the script."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._attach()

    def _attach(self) -> None:
        fd = trainer_fd()
        if fd is None:
            sys.exit("run this script under adpsgd-node up")
        self._link = DaemonLink.from_descriptor(fd)
        specs = tensors(self._options.dim)
        self._link.send(Attach(pid=os.getpid(), tensors=specs, dataset_size=self._options.dataset_size, device="CPU"))
        self._attached: Attached = self._link.receive(Attached, on_clock(ANSWER_LIMIT_S))
        self._link.watch(self._attached.daemon_pid)
        model_buffer_fd, self._step_event, self._gate_event = self._link.take_descriptors()
        self._model_buffer = SharedModelBuffer.attach(model_buffer_fd, Layout.build(specs, self._attached.chunk_bytes))
        self._header = self._model_buffer.header
        self._emulation = Emulation.of(self._attached, self._header, self._link, lambda: None)
        self._pause = Pause(self._header, self._keep_view, self._wait, self._step_event)
        self._apply_deltas = DeltaApplier(self._model_buffer)
        self._model_buffer.recover()
        weight, bias = self._model_buffer.layout.placements
        self._weight = self._model_buffer.live[weight.start : weight.stop]
        self._bias = self._model_buffer.live[bias.start : bias.stop]
        rng = np.random.default_rng(1)
        self._truth = rng.standard_normal(self._options.dim).astype(np.float32)
        self._rng = np.random.default_rng([self._header.step, zlib.crc32(self._attached.node.encode())])

    def enter(self) -> None:
        """Agree with the daemon on the initial parameters."""
        if not self._attached.resumed:
            self._model_buffer.live[:] = initial(self._options.dim)
        self._link.send(Ready(compared=self._compared(self._options.frozen)))
        go: Go = self._link.receive(Go, None)
        if not self._attached.resumed and self._options.drift:
            np.save(f"{self._options.log}.start.npy", self._model_buffer.live)  # for the test's own sums
        self._header.trainer_pid = os.getpid()
        self._header.non_finite = 0
        self._header.trainer_state = TrainerState.STEPPING
        self._header.momentum = self._options.momentum
        restored = json.loads(Path(go.restore).read_text()) if go.restore else None
        self.note("joined", resumed=self._attached.resumed, adopted=go.adopted, donor=go.donor, restored=restored)

    def train(self) -> None:
        """Train until the run is over."""
        due = time.monotonic()
        while not self._should_stop():
            self._misbehave(self._header.step)
            self._step()
            if self._options.steps_per_s:
                due = max(due + 1.0 / self._options.steps_per_s, time.monotonic() - 1.0)
                time.sleep(max(0.0, due - time.monotonic()))  # stands for computation

    def leaves(self) -> bool:
        """Detach if the node leaves before the run is over, as `trainer.leaving` does. Returns whether it does."""
        header = self._header
        if not header.leaving or 0 < header.target_samples <= header.global_samples:
            return False
        self._header.trainer_state = TrainerState.NONE
        os.eventfd_write(self._step_event, 1)
        self.note("left")
        return True

    def finish(self) -> None:
        """Wait for the last averaging with the other nodes, then write the model."""
        self._header.trainer_state = TrainerState.SETTLING
        at_end = self._options.frozen if self._options.frozen_at_end is None else self._options.frozen_at_end
        self._link.send(FinalConsensus(compared=self._compared(at_end)))
        self.note("settling")
        if self._options.crash_settling and self._first_time("settling"):
            os.kill(os.getpid(), signal.SIGKILL)
        agreed: Agreed = self._link.receive(Agreed, None, meanwhile=self._save_state)
        self._apply_deltas.apply_deltas(force=True)
        path = Path(self._attached.output) / "model.safetensors"
        facts = {
            "run": self._attached.run_id,
            "node": self._attached.node,
            "schema": self._attached.schema.hex(),
            "steps": str(agreed.steps_total),
            "samples": str(agreed.samples_total),
        }
        write_model(path, self._stored(), facts)
        self._header.trainer_state = TrainerState.FINISHED
        self._link.send(Saved(str(path)))
        self.note("finished", path=str(path), distance=agreed.consensus_distance, members=agreed.members)
        if agreed.apart:
            raise DisagreementError(agreed.apart)

    @staticmethod
    def _compared(frozen: int) -> dict[str, bytes]:
        """Return the digests of two tensors that are not exchanged; `frozen` stands for the values of the first."""
        return {"frozen.weight": frozen.to_bytes(DIGEST_BYTES, "little"), "frozen.order": bytes(DIGEST_BYTES)}

    def note(self, event: str, **values: object) -> None:
        """Write one line to the log."""
        line = {"event": event, "time": time.time(), "pid": os.getpid(), **values}
        with open(self._options.log, "a") as file:
            file.write(json.dumps(line) + "\n")

    def _step(self) -> None:
        self._wait_for_the_servers()  # for what an earlier process of this script has pushed
        header, first, step = self._header, time.perf_counter(), self._header.step + 1
        loss, gradient, bias_gradient = self._gradient(step)
        if not math.isfinite(loss) and self._options.raise_at_nan:
            header.loss, header.non_finite, header.step = loss, 1, step
            os.eventfd_write(self._step_event, 1)
            raise FloatingPointError(f"the loss of step {step} is not finite")
        if not math.isfinite(loss) and self._options.skip_nan:
            gradient, bias_gradient = np.zeros_like(gradient), np.zeros_like(bias_gradient)
        self._emulation.wait_out_step()
        self._wait_for_the_round()
        self._emulation.start_computing()
        self._apply_deltas.apply_deltas()  # apply the averages first, then the gradient, which was computed before
        self._weight -= np.float32(self._options.lr) * gradient
        self._bias -= np.float32(self._options.lr) * bias_gradient
        if self._options.drift:
            self._model_buffer.live += drift(
                self._attached.node, step, self._model_buffer.layout.elements, self._options.drift
            )
        if step == self._options.keep_at:
            np.save(f"{self._options.log}.kept.npy", self._model_buffer.live)
        if step == self._options.swell_at:
            self._model_buffer.live *= np.float32(self._options.swell_by)
            self.note("swell", step=step)
        if step == self._options.ruin_at:
            self._weight[0] = np.nan
        header.loss, header.non_finite = loss, 0 if math.isfinite(loss) else 1
        header.step_seconds[step % STEP_SECONDS_ENTRIES] = time.perf_counter() - first
        header.samples += BATCH
        header.step = step
        os.eventfd_write(self._step_event, 1)
        self.note("step", step=step, loss=loss)
        self._save_state()
        self._link.check()
        self._wait_for_the_servers()
        self._pause.check()

    def _wait(self, holds: Callable[[], bool]) -> None:
        """Wait until `holds` returns true, as `trainer.algorithms.step_strategy` does."""
        while not holds():
            if select.select([self._gate_event], [], [], POLL_S)[0]:
                os.eventfd_read(self._gate_event)
            self._link.check()

    def _keep_view(self) -> None:
        """Save what an export is about to copy: the parameters, with all changes by exchanges."""
        model_buffer = self._model_buffer
        scratch = np.empty(model_buffer.layout.elements, np.float32)
        views = [model_buffer.read_view(chunk, scratch).copy() for chunk in range(len(model_buffer.layout.chunks))]
        np.save(f"{self._options.log}.paused.npy", np.concatenate(views))

    def _wait_for_the_round(self) -> None:
        """Under D-PSGD, wait until the last step is averaged, as `trainer.algorithms.baselines.d_psgd` does."""
        header = self._header
        while (
            self._attached.algorithm == "d-psgd"
            and header.released_step < header.step
            and header.command is not Command.STOP
        ):
            self._pause.check()
            if select.select([self._gate_event], [], [], POLL_S)[0]:
                os.eventfd_read(self._gate_event)
            self._link.check()

    def _wait_for_the_servers(self) -> None:
        """Under A-PSGD, wait for the parameters of the servers, as `trainer.algorithms.baselines.a_psgd` does."""
        header = self._header
        while self._attached.algorithm == "a-psgd" and header.released_step < header.step:
            if select.select([self._gate_event], [], [], POLL_S)[0]:
                os.eventfd_read(self._gate_event)
            self._link.check()
        if self._attached.algorithm == "a-psgd":
            self._apply_deltas.apply_deltas()

    def _save_state(self) -> None:
        """Write this script's part of a checkpoint, its steps and samples, if the daemon has asked for it."""
        header, number = self._header, self._header.save_state
        if number > header.state_saved:
            state = {"step": header.step, "samples": header.samples}
            (Path(self._attached.state_folder) / f"state-{number}.pt").write_text(json.dumps(state))
            header.state_saved = number
            os.eventfd_write(self._step_event, 1)

    def _gradient(self, step: int) -> tuple[float, Vector, Vector]:
        x = self._rng.standard_normal((BATCH, self._options.dim)).astype(np.float32)
        if step == self._options.nan_at and self._first_time("nan"):
            x[0] = np.nan
        target = x @ self._truth + NOISE * self._rng.standard_normal(BATCH).astype(np.float32)
        with np.errstate(all="ignore"):
            error = x @ self._weight + self._bias - target
            return float(np.mean(error * error) / 2), x.T @ error / BATCH, error.mean(keepdims=True)

    def _misbehave(self, done: int) -> None:
        for crash in self._options.crash_at:
            if done == crash and self._first_time(f"crash{crash}"):
                self.note("crash", step=done)
                os.kill(os.getpid(), signal.SIGKILL)
        if done == self._options.let_go_at:
            self._header.trainer_state = TrainerState.NONE
            os.eventfd_write(self._step_event, 1)
            self.note("let go")
            _await_file(Path(f"{self._options.log}.rejoin"))
        if done == self._options.hold_at:
            _await_file(Path(f"{self._options.log}.go"))
        if done == self._options.raise_at:
            raise RuntimeError(f"told to raise at step {done}")

    def _first_time(self, fault: str) -> bool:
        """Return whether no earlier process of this script had this fault: each happens only once."""
        mark = Path(f"{self._options.log}.{fault}")
        if mark.exists():
            return False
        mark.touch()
        return True

    def _should_stop(self) -> bool:
        header, limit = self._header, self._options.max_steps
        target = header.target_samples
        # The daemon's count may lack the latest steps, so a script's own count applies, too, as in `trainer/progress`.
        reached = bool(target) and max(header.global_samples, header.samples) >= target
        return header.command is Command.STOP or reached or bool(limit and header.step >= limit)

    def _stored(self) -> list[StoredTensor]:
        live = self._model_buffer.live
        return [
            StoredTensor(p.spec.name, p.spec.dtype, p.spec.shape, live[p.start : p.stop].copy().view(np.uint8))
            for p in self._model_buffer.layout.placements
        ]


def parse(argv: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="numpy_trainer", description="Fit a line, and fail on demand.")
    parser.add_argument("--log", default=os.devnull, help="file for one JSON object per step and event")
    parser.add_argument("--dim", type=int, default=64)
    parser.add_argument("--dataset-size", type=int, default=DATASET, help="as announced to the daemon; 0: not told")
    parser.add_argument("--lr", type=float, default=0.05)
    parser.add_argument("--momentum", type=float, default=0.0, help="for parameter servers to apply")
    parser.add_argument("--drift", type=float, default=0.0, help="size of a known move added in each step")
    parser.add_argument("--steps-per-s", type=float, default=100.0, help="0: as fast as it goes")
    parser.add_argument("--max-steps", type=int, default=0, help="stop after so many steps, whatever the target")
    parser.add_argument("--crash-at", type=int, action="append", default=[], help="SIGKILL itself after this step")
    parser.add_argument("--crash-settling", action="store_true", help="SIGKILL itself once it waits for the others")
    parser.add_argument("--nan-at", type=int, default=-1, help="feed a NaN in this step, once")
    parser.add_argument("--raise-at-nan", action="store_true", help="raise once the loss is not finite")
    parser.add_argument("--skip-nan", action="store_true", help="skip the update of a loss that is not finite")
    parser.add_argument("--ruin-at", type=int, default=-1, help="leave a NaN in the parameters after this step")
    parser.add_argument("--keep-at", type=int, default=-1, help="save the parameters after this step to LOG.kept.npy")
    parser.add_argument("--swell-at", type=int, default=-1, help="multiply the parameters after this step")
    parser.add_argument("--swell-by", type=float, default=100.0, help="by so much")
    parser.add_argument("--raise-at", type=int, default=-1, help="raise after this step, in every life")
    parser.add_argument("--hold-at", type=int, default=-1, help="after this step, wait for the file LOG.go")
    parser.add_argument("--let-go-at", type=int, default=-1, help="after this step detach, and live on")
    parser.add_argument("--frozen", type=int, default=1, help="stands for the values of a frozen tensor")
    parser.add_argument("--frozen-at-end", type=int, help="and for what has become of them")
    parser.add_argument("--never-join", action="store_true", help="end well without having joined")
    parser.add_argument("--attach-when", type=Path, help="join nothing before this file is there")
    parser.add_argument("--start-when", type=Path, help="take no step before this file is there")
    parser.add_argument("--start-unlocked", type=Path, help="take no step while this file is locked")
    parser.add_argument("--wait-to-rejoin", action="store_true", help="in a later life, wait for the file LOG.rejoin")
    parser.add_argument("--finish", action=argparse.BooleanOptionalAction, default=True)
    return parser.parse_args(argv)


def main(options: argparse.Namespace) -> None:
    if options.never_join:
        return
    if options.wait_to_rejoin and Path(options.log).exists():
        _await_file(Path(f"{options.log}.rejoin"))
    if options.attach_when:
        _await_file(options.attach_when)
    script = Script(options)
    try:
        script.enter()
        if options.start_when:
            _await_file(options.start_when)
        if options.start_unlocked:
            with options.start_unlocked.open() as file:
                fcntl.flock(file, fcntl.LOCK_SH)
        script.train()
        if not script.leaves() and options.finish:
            script.finish()
    except Exception as error:
        script.note("error", kind=type(error).__name__, text=str(error))
        raise


def _await_file(path: Path) -> None:
    patience = Patience(ANSWER_LIMIT_S)
    while not path.exists():
        if patience.is_over():
            raise TimeoutError(f"{path} did not come within {ANSWER_LIMIT_S:g} s")
        time.sleep(0.02)  # until the next check


def read_log(path: Path) -> list[dict[str, Any]]:
    """Return what a script has logged so far, without a line that is still being written."""
    if not path.exists():
        return []
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


if __name__ == "__main__":
    main(parse())
