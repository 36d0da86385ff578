"""End the script when its node leaves the run early, so that no half-trained model is taken for the result.

Code after the training loop expects a finished model, and uploads or evaluates it. When the node leaves before the run
is over, the script therefore ends as by `sys.exit`, which still runs its `finally:` blocks.
"""

from __future__ import annotations

from collections.abc import Callable

from adpsgd_node.errors import AdpsgdError, DaemonLostError
from adpsgd_node.model_buffer import Command, Header
from adpsgd_node.trainer.progress import told_to_leave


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
