"""End a script and its node together, whichever of the two ends first.

`ExitHandlers` detaches the node when the script exits or gets SIGTERM. By default, SIGTERM ends Python at once. Here it
raises `SystemExit`, which leaves the node's `with` block and runs `finally:` blocks, as Ctrl-C does, so that the script
can clean up. `adpsgd-node up` sends SIGTERM only after the script has had time to stop by itself.

`EarlyExit` ends the script when its node leaves before the run is over. Code after the training loop expects a finished
model, and would upload or evaluate the half-trained one. The script therefore ends as by `sys.exit`, which still runs
its `finally:` blocks.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from types import FrameType

from adpsgd_node.errors import AdpsgdError, DaemonLostError
from adpsgd_node.model_buffer import Command, Header
from adpsgd_node.trainer.progress import told_to_leave


class ExitHandlers:
    """Detaches the node when Python exits, and turns SIGTERM into `SystemExit` unless the script handles it."""

    def __init__(
        self, leave: Callable[[], None], *, always: bool = True, save: Callable[[], None] | None = None
    ) -> None:
        """Install the handlers, which stay until `close`.

        leave: detaches the node.
        always: whether to call `leave` at every exit. If False, it is called only after SIGTERM, as a daemon that has
            started the script notices any other end by itself.
        save: saves the optimizers' state. It is called at an exit that does not call `leave`, unless an uncaught
            exception has ended the script.
        """
        self.terminated = False
        """Whether SIGTERM has arrived."""
        self.in_step = False
        """Whether a step is changing the model. SIGTERM then waits for `step_ended`, as half a step cannot be saved."""
        self._leave, self._save = leave, save or _do_nothing
        self._always = always
        self._pid = os.getpid()
        self._handles = False
        """Whether this object's handler for SIGTERM is installed."""
        atexit.register(self._on_exit)
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            with contextlib.suppress(ValueError):  # not the main thread; the daemon still keeps the model
                signal.signal(signal.SIGTERM, self._on_signal)
                self._handles = True
                # A forked worker gets the default handler back, so that SIGTERM still ends it at once.
                os.register_at_fork(after_in_child=self._restore_signal_handler)

    def close(self) -> None:
        """Remove the exit and signal handlers; may be called again."""
        atexit.unregister(self._on_exit)
        self._restore_signal_handler()
        # The fork handler cannot be removed, and must not keep the model in memory.
        self._leave = self._save = _do_nothing

    def _on_exit(self) -> None:
        """Detach the node or save its state as Python exits; not in a forked process, which inherits the handler."""
        if os.getpid() == self._pid and (self._always or self.terminated):
            self._leave()
        elif os.getpid() == self._pid and not hasattr(sys, "last_value"):  # Python sets it for an uncaught exception
            self._save()

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        """Raise `SystemExit` for SIGTERM, or leave that to `step_ended` if a step is under way."""
        self._restore_signal_handler()  # a second SIGTERM ends the script at once
        # The signal may end the DataLoader's workers too, and torch's handler for SIGCHLD would then raise an error.
        if callable(signal.getsignal(signal.SIGCHLD)):
            signal.signal(signal.SIGCHLD, _take_no_notice)
        self.terminated = True
        if not self.in_step:
            raise SystemExit(128 + number)

    def step_ended(self) -> None:
        """Note that the step is complete, and raise `SystemExit` if SIGTERM has arrived during it."""
        waited, self.in_step = self.in_step and self.terminated, False
        if waited:
            raise SystemExit(128 + signal.SIGTERM)

    @contextlib.contextmanager
    def uninterrupted(self) -> Iterator[None]:
        """Make SIGTERM wait for the end of a block that changes the model between two steps."""
        self.in_step = True
        try:
            yield
        finally:
            self.step_ended()

    def _restore_signal_handler(self) -> None:
        if self._handles and signal.getsignal(signal.SIGTERM) == self._on_signal:
            with contextlib.suppress(ValueError):  # not the main thread
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._handles = False


def _take_no_notice(_number: int, _frame: FrameType | None) -> None:
    """Ignore that a DataLoader worker has ended: the script ends too."""


def _do_nothing() -> None:
    """Stand in for `leave` or `save` where there is nothing to do, as after the node has been detached."""


class EarlyExit:
    """Ends the script if its node leaves before the run is over."""

    def __init__(
        self, header: Header, samples: Callable[[], int], check: Callable[[], None], detach: Callable[[], None]
    ) -> None:
        """Watch `header`, in which the daemon reports that the node leaves.

        samples: returns the samples that all nodes have trained so far.
        check: raises the error that the daemon has sent, or `DaemonLostError` if the daemon has ended.
        detach: detaches the node.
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
        """Whether this node leaves early, and the daemon needs nothing more from the script and has told it to stop."""
        return self._header.command is Command.STOP and self.leaves_early

    def end_script(self, *, without_the_others: bool = False) -> None:
        """Detach and raise `SystemExit` with the node's exit code if the node leaves early; otherwise do nothing.

        If the daemon has sent an error, that error is raised instead of `SystemExit`.

        without_the_others: the node leaves before the nodes' models agree. It then has no result, so the script ends
            even if the run has reached its target.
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
