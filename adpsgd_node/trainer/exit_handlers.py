"""Detach the node when the script exits, and let the script clean up at SIGTERM.

By default SIGTERM ends Python at once. Here it raises `SystemExit`, which leaves the node's `with` block and runs
`finally:` blocks, as Ctrl-C does. `adpsgd-node up` sends SIGTERM only after the script had time to stop by itself.

End the script when its node leaves the run early, so that no half-trained model is taken for the result.

Code after the training loop expects a finished model, and uploads or evaluates it. When the node leaves before the run
is over, the script therefore ends as by `sys.exit`, which still runs its `finally:` blocks.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
from collections.abc import Callable
from types import FrameType

from adpsgd_node.errors import AdpsgdError, DaemonLostError
from adpsgd_node.model_buffer import Command, Header
from adpsgd_node.trainer.progress import told_to_leave


class ExitHandlers:
    """Calls `leave` when the interpreter exits, and makes it exit at SIGTERM unless the script has its own handler."""

    def __init__(
        self, leave: Callable[[], None], *, always: bool = True, save: Callable[[], None] | None = None
    ) -> None:
        """leave: detaches the node. always: False to call it only after SIGTERM: the daemon notices any other end.

        save: saves the optimizers' state if the script exits by itself, without an exception and without `leave`.
        """
        self.terminated = False
        """Whether SIGTERM has come."""
        self.in_step = False
        """Whether SIGTERM must wait for `step_ended`: half a step cannot be saved."""
        self._leave, self._save = leave, save or _do_nothing
        self._always = always
        self._pid = os.getpid()
        self._handles = False
        """Whether SIGTERM has this object's handler."""
        atexit.register(self._on_exit)
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            with contextlib.suppress(ValueError):  # not the main thread; the daemon still keeps the model
                signal.signal(signal.SIGTERM, self._on_signal)
                self._handles = True
                # SIGTERM still ends forked workers at once
                os.register_at_fork(after_in_child=self._restore_signal_handler)

    def close(self) -> None:
        """Remove the exit and signal handlers; may be called again."""
        atexit.unregister(self._on_exit)
        self._restore_signal_handler()
        # The fork handler cannot be removed, and must not keep the model in memory.
        self._leave = self._save = _do_nothing

    def _on_exit(self) -> None:
        if os.getpid() == self._pid and (self._always or self.terminated):
            self._leave()
        elif os.getpid() == self._pid and not hasattr(sys, "last_value"):  # Python sets it for an uncaught exception
            self._save()

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._restore_signal_handler()  # a second SIGTERM ends the script at once
        if callable(signal.getsignal(signal.SIGCHLD)):  # torch's: raises when SIGTERM ends DataLoader workers too
            signal.signal(signal.SIGCHLD, _take_no_notice)
        self.terminated = True
        if not self.in_step:
            raise SystemExit(128 + number)

    def step_ended(self) -> None:
        """End the script if SIGTERM has come during the step."""
        waited, self.in_step = self.in_step and self.terminated, False
        if waited:
            raise SystemExit(128 + signal.SIGTERM)

    def _restore_signal_handler(self) -> None:
        if self._handles and signal.getsignal(signal.SIGTERM) == self._on_signal:
            with contextlib.suppress(ValueError):  # not the main thread
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._handles = False


def _take_no_notice(_number: int, _frame: FrameType | None) -> None:
    """Ignore that a DataLoader worker has ended: the script ends too."""


def _do_nothing() -> None:
    """Leave everything as it is: the node is detached, or the daemon notices by itself that the script has ended."""


class EarlyExit:
    """Checks whether a node leaves the run before the run is over, and ends its script then."""

    def __init__(
        self, header: Header, samples: Callable[[], int], check: Callable[[], None], detach: Callable[[], None]
    ) -> None:
        """samples: returns the run's samples so far. detach: detaches the node.

        check: raises the error that the daemon has sent, or `DaemonLostError` if it has ended.
        """
        self._header = header
        self._samples = samples
        self._check = check
        self._detach = detach
        self._code = 0
        self.left = False
        """Whether `SystemExit` was raised because the node left early; the script may have caught it."""

    @property
    def leaves_early(self) -> bool:
        """Whether this node was told to leave while the run goes on."""
        return bool(self._header.leaving) and told_to_leave(self._header, self._samples())

    @property
    def must_stop(self) -> bool:
        """Whether this node leaves and the daemon has asked the script to stop, as it needs nothing more from it."""
        return self._header.command is Command.STOP and self.leaves_early

    def end_script(self, *, without_the_others: bool = False) -> None:
        """If the node leaves the run, detach and raise `SystemExit` with the node's exit code; else do nothing.

        without_the_others: the node leaves before the nodes' models agree. It then has no result, even if the run has
        reached its target.

        Raises the daemon's error instead if the daemon has sent one.
        """
        if not self.left:  # else the script has caught the first `SystemExit`: raise it again
            if not (self.leaves_early or without_the_others):
                return
            self._code = self._header.exit_code
            try:
                self._check()
            except DaemonLostError:  # the daemon has already left the run and ended
                pass
            except AdpsgdError:
                self._detach()
                raise
            self.left = True
            self._detach()
        raise SystemExit(self._code)
