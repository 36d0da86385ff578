"""Save the trainer's part of a checkpoint between two steps, when the daemon asks for it.

The daemon makes a *request* by increasing `save_state` in the model buffer's header. After its next step, the trainer
copies the state and trains on. A thread writes the copy, and the header tells the daemon when that is done. Tensors on
a device are not copied as a whole: they go to the file piece by piece, over several steps (`SteppedReader` in
`device/reader.py`).

Schedulers and similar objects of the script change after the optimizer's step. If there are any, the state is copied
once the training loop has finished with the step: when the script next checks whether to stop, or logs, and at the
latest before the next step.

After the last step, the state needs no copy. The script gets the run's model only once the file is written, so it
leaves the wait for the disk to the daemon.

When the node leaves, no step may follow the last saved state. The script's thread then writes the state itself, without
a copy, and waits until it is told to stop. If the step or evaluation under way would end too late for that, a signal
makes the script save in the middle of it (`UrgentSave`).
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from adpsgd_node.checkpoint.extra_files import STATE_ERROR_FILE, STATE_FILE
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.errors import AdpsgdError, TrainerError
from adpsgd_node.model_buffer.header import SAVE_SIGNAL, Command, Header, TrainerState
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.trainer.checkpoint.state import capture
from adpsgd_node.trainer.checkpoint.state_file import write_state
from adpsgd_node.trainer.checkpoint.user_state import UserState
from adpsgd_node.trainer.device.reader import HostReader, TensorReader
from adpsgd_node.trainer.model.averages import MovingAverages
from adpsgd_node.trainer.model.called_modules import CalledModules
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver

COPY_ERRORS = (TrainerError, RuntimeError, MemoryError, OSError)
"""What copying the state may raise: for a value that would need pickle, a failed device, or a lack of memory or disk
space."""


@dataclass(frozen=True, slots=True)
class LeavingCallbacks:
    """What a script does after its last step when its node leaves."""

    publish: Callable[[], None]
    """Returns once the model buffer holds everything that was trained."""
    wait: Callable[[], None]
    """Returns once the script is told to stop. A script that does not handle SIGTERM ends before this returns."""


class StateSaver:
    """Writes the trainer's part whenever the daemon asks for it, one file at a time."""

    def __init__(
        self,
        folder: str,
        header: Header,
        optimizers: Sequence[torch.optim.Optimizer],
        step_event: int,
        frozen: FrozenSaver | None = None,
        user: UserState | None = None,
        last_stop: LeavingCallbacks | None = None,
        reader: TensorReader | None = None,
        averages: MovingAverages | None = None,
        called: CalledModules | None = None,
    ) -> None:
        """Save to `folder`. If `folder` is empty, requests are answered, but nothing is written.

        step_event: the eventfd that wakes the daemon.
        frozen: saves the model's frozen and constant tensors, which nodes do not exchange.
        user: the script's own objects with a state, such as schedulers.
        last_stop: what to do once the node leaves; if None, steps go on while the last state is written.
        reader: reads tensors that are on a device.
        averages: the script's moving averages of the weights. called: the other modules that its training calls.
        """
        self.defers_last: Callable[[], bool] = bool
        """Returns whether the last state of a node that leaves is to wait for the end of the loop's round."""
        self._folder = Path(folder) if folder else None
        self._header = header
        self._optimizers = optimizers
        self._served = header.state_saved
        """Number of the last `save_state` request for which the state was taken."""
        self._writing: threading.Thread | None = None
        self._taken_at = 0.0
        """When the state that is being written, or was written last, was copied."""
        self._waited_s = 0.0
        """Seconds for which the thread that writes this state has waited for steps to bring its pieces."""
        self._reader = reader or HostReader()
        self._reads_in_steps = not isinstance(self._reader, HostReader)
        self._copied = threading.Event()
        """Set once the state that is being written has been copied from the device."""
        self._copied.set()
        self._lock = threading.RLock()  # a signal may come while it is held
        self._step_event = step_event
        self._frozen = frozen
        self._user, self._has_objects = user, bool(user)
        self._averages, self._called = averages, called
        self._final_stop = last_stop
        self._stop_checked = self._checks_stop = False
        """`_stop_checked`: whether the loop has checked if it should stop since the last step. `_checks_stop`: whether
        it did so between the last two steps, and so is expected to check again."""
        self._between_steps = self._loop_done_with_step = True
        """`_between_steps`: whether no optimizer is in its step. `_loop_done_with_step`: whether the training loop has
        finished all that follows the last step, such as stepping its schedulers."""
        header.stepped_at = time.monotonic()

    @property
    def between_steps(self) -> bool:
        """Whether no optimizer is in the middle of its step."""
        return self._between_steps

    def after_step(self, ended_at: float = 0.0) -> None:
        """Note the end of an optimizer's step; save a requested state, unless schedulers still have to step.

        ended_at: the time by `time.monotonic`, if the caller has just read it.
        """
        if self._reads_in_steps:
            self._reader.after_step()
        self._between_steps, self._loop_done_with_step = True, False
        self._header.stepped_at = ended_at or time.monotonic()
        self._checks_stop, self._stop_checked = self._stop_checked, False
        if not self._has_objects and self._header.save_state > self._served:
            self.save_if_requested()

    def loop_checked_stop(self) -> None:
        """Save a requested state, as a loop that checks whether to stop has finished its step."""
        self._stop_checked = self._loop_done_with_step = True
        # Without objects of the script, `after_step` saves. But if the node leaves, no further step may follow.
        if self._has_objects or self._header.final_save:
            self.save_if_requested()

    def loop_logged(self) -> None:
        """Save a requested state, as a loop that logs has finished its step.

        Does nothing for a loop that checks whether to stop: it may do that after logging.
        """
        if self._has_objects and not self._checks_stop:
            self._loop_done_with_step = True
            self.save_if_requested()

    def save_interrupted_step(self) -> None:
        """Save a requested state from a signal handler, in the middle of a forward pass, backward pass or evaluation.

        Until the optimizer steps, its state and the model are still those of the previous step. Does nothing while an
        optimizer steps, while schedulers may still have to step, or while the device cannot be used.
        """
        if self._between_steps and (self._loop_done_with_step or not self._has_objects) and self._reader.at_rest:
            self.save_if_requested(is_urgent=True)

    def before_step(self) -> None:
        """Note that the next step starts. Save a requested state first, if the loop has given no earlier chance."""
        if self._reads_in_steps:
            self._reader.before_step()
        # A loop that checks whether to stop will do so after this step, too, and the last state is saved then.
        if self._has_objects and not (self._stop_checked and self._header.final_save):
            self.save_if_requested()
        self._between_steps = False

    def abandon_step(self) -> None:
        """Note that the script ends while no optimizer steps. Each optimizer's state is whole, and can be saved."""
        self._between_steps = True

    def save_together(self, all_have_written: Callable[[], bool]) -> int:
        """Do nothing and return 0: each rank has the whole model, so rank 0 saves the state alone.

        `ShardedStateSaver` overrides this for a model that is sharded among the ranks.
        """
        del all_have_written
        return 0

    def save_if_requested(self, *, is_urgent: bool = False) -> None:
        """Save the current state if the daemon has asked for it."""
        header = self._header
        if header.trainer_state is TrainerState.SETTLING:
            self._reader.wait_until(self._copied.is_set)  # no step follows that would copy the remaining pieces
            self._reader.after_step()  # serves other threads that read from the device
        if header.save_state <= self._served:
            return
        if (
            self._final_stop is None
            or header.final_save < header.save_state
            or header.trainer_state is not TrainerState.STEPPING
        ):
            self._save(header.save_state)
            return
        if not is_urgent and self.defers_last():
            return
        # The node leaves: no step may follow this state.
        self._served = header.state_taken = header.save_state  # first, as the daemon may interrupt what follows
        self._final_stop.publish()
        self._save_at_once(header.save_state)
        if self._frozen is not None:
            self._frozen.wait_until_written(lambda: self._header.command is Command.STOP)
        with contextlib.suppress(AdpsgdError):  # the daemon is gone: the next step raises that
            self._final_stop.wait()

    def close(self, *, unasked: bool = False) -> None:
        """Stop answering the daemon. A file that is being written is finished, and a pending request is served first.

        unasked: write the state even without a request, for the last checkpoint of a daemon that ends with this script.
        """
        wanted = max(self._header.save_state, self._served + (1 if unasked else 0))
        trains = self._header.trainer_state in (TrainerState.STEPPING, TrainerState.SETTLING)
        if trains and self._between_steps and wanted > self._served:
            self._save_at_once(wanted)
        self._reader.wait_until(self._copied.is_set)
        with self._lock:
            self._step_event = -1

    def _save_at_once(self, number: int) -> None:
        """Write the state for request `number` in this thread, without a copy; return when the file is written."""
        if (writing := self._writing) is not None:
            self._reader.wait_until(lambda: not writing.is_alive())
        self._served = self._header.state_taken = number
        if self._folder is None:
            self._report_saved(number)
            return
        late: list[torch.Tensor] = []
        state, rest = self._capture(late, lent=True)
        self._write(self._folder, number, state, rest, late)

    def _save(self, number: int) -> None:
        """Copy the state for request `number`, and start a thread that writes the copy."""
        if self._writing is not None and self._writing.is_alive():
            return  # tried again after the next step
        self._served = self._header.state_taken = number
        if self._folder is None:
            self._report_saved(number)
            return
        late: list[torch.Tensor] = []
        state, rest = self._capture(late, lent=self._header.trainer_state is TrainerState.SETTLING)
        if late:
            self._copied.clear()
        # Not a daemon thread: a script that ends meanwhile waits for the file.
        self._writing = threading.Thread(
            target=self._write,
            args=(self._folder, number, state, rest, late),
            name="adpsgd-node state",
            daemon=False,
        )
        self._writing.start()

    def _capture(
        self, late: list[torch.Tensor], *, lent: bool = False
    ) -> tuple[dict[str, Any] | str, FrozenTensors | None]:
        """Return a copy of the state, or a text that says why it failed, and the frozen and constant tensors.

        For `late` and `lent`, see `capture`.
        """
        self._taken_at, self._header.state_step = time.monotonic(), self._header.step
        self._waited_s, rest = 0.0, None
        try:
            rest = None if self._frozen is None else self._frozen.capture()
            return self._capture_state(late, lent=lent), rest
        except COPY_ERRORS as error:
            late.clear()
            return f"the script could not copy the state of its optimizers and other objects: {error}", rest

    def _capture_state(self, late: list[torch.Tensor], *, lent: bool) -> dict[str, Any]:
        """Copy the state. Raises `TrainerError`, or what the device raises."""
        return capture(
            self._optimizers, self._user, self._frozen, late, lent=lent, averages=self._averages, called=self._called
        )

    def _write(
        self,
        folder: Path,
        number: int,
        state: dict[str, Any] | str,
        frozen: FrozenTensors | None,
        late: Sequence[torch.Tensor],
    ) -> None:
        """Write the trainer's part for request `number`, and inform the daemon.

        state: the result of `capture`, or a text that says why there is no state; that text goes to an error file.
        late: the storages of the state that are still to be read from the device.
        """
        try:
            try:
                if isinstance(state, str):
                    _write_error(folder, number, state)
                else:
                    self._write_state(folder, number, state, late)
            finally:
                self._copied.set()
            if self._frozen is not None and frozen is not None:
                self._frozen.write(number, frozen)
            # The daemon plans the time for the last state by this figure, and that state waits for no steps.
            self._header.state_seconds = time.monotonic() - self._taken_at - self._waited_s
        finally:
            self._report_saved(number)

    def _write_state(self, folder: Path, number: int, state: dict[str, Any], late: Sequence[torch.Tensor]) -> None:
        """Write the state for request `number` to its file, or the reason if that fails."""
        path, syncs = folder / STATE_FILE.format(number), self._header.trainer_state is not TrainerState.SETTLING
        try:
            with write_atomically(path, path.with_name(f".{path.name}.tmp"), syncs=syncs) as file:
                write_state(file, state, late, self._read, syncs=syncs)
        except OSError as error:
            _write_error(folder, number, f"the optimizer state could not be written: {error}")
        except (RuntimeError, MemoryError) as error:  # torch reports errors of a device as RuntimeError
            _write_error(folder, number, f"the optimizer state could not be copied from the GPU: {error}")

    def _read(self, tensors: Sequence[torch.Tensor]) -> Iterator[tuple[int, memoryview]]:
        """Yield the bytes of tensors on a device, and count the time that the writing thread waits for them."""
        in_background, asked_at = threading.current_thread() is self._writing, time.monotonic()
        for part in self._reader.read(tensors):
            self._waited_s += time.monotonic() - asked_at if in_background else 0.0
            yield part
            asked_at = time.monotonic()

    def _report_saved(self, number: int) -> None:
        """Inform the daemon that request `number` is done, whether the file was written or not."""
        self._header.state_saved = number
        with self._lock:
            if self._step_event >= 0:
                os.eventfd_write(self._step_event, 1)


def _write_error(folder: Path, number: int, why: str) -> None:
    with contextlib.suppress(OSError):  # the daemon then reports that the reason is not known
        (folder / STATE_ERROR_FILE.format(number)).write_text(why, errors="replace")


class UrgentSave:
    """Calls `save` on a signal from the daemon, to save the last state during a step that would end too late.

    The header tells the daemon which signal to send. It names none if the script handles that signal itself. Python
    handles a signal in the main thread between two bytecode instructions, so a long torch operation has to end first.
    """

    def __init__(self, header: Header, save: Callable[[], None]) -> None:
        self._header = header
        self._save = save
        header.save_signal = 0
        if signal.getsignal(SAVE_SIGNAL) in (signal.SIG_DFL, signal.SIG_IGN):
            with contextlib.suppress(ValueError):  # only the main thread may handle signals
                signal.signal(SAVE_SIGNAL, self._on_signal)
                header.save_signal = SAVE_SIGNAL

    def close(self) -> None:
        """Stop handling the signal; one that still arrives is ignored."""
        if self._header.save_signal:
            self._header.save_signal = 0
            with contextlib.suppress(ValueError):  # not the main thread: the handler stays, and finds nothing to save
                signal.signal(SAVE_SIGNAL, signal.SIG_IGN)

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self._save()
