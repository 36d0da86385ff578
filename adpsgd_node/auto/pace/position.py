"""Count how far one machine would have trained after the iterations that a script has made, real and dry ones alike."""

from __future__ import annotations

from adpsgd_node.core.loop.steps import Steps


class Position:
    """The position of one script. It is in samples, like the run's progress."""

    def __init__(self, steps: Steps) -> None:
        self.steps = 0
        """The script's steps, with those before the checkpoint or the epochs from which it has resumed."""
        self.in_pass = 0
        """The samples in the batches that the present pass has yielded."""
        self._before_pass = 0
        self._shift = 0.0
        self._run_steps = steps

    @property
    def samples(self) -> float:
        steps, passes = self._run_steps, self._run_steps.passes
        if not passes.sizes:
            return steps.samples_at(self.steps)
        first = passes.first_epoch * passes.shape.size if passes.shape else 0
        return first + self._shift + (self._before_pass + self.in_pass) / steps.scale

    @property
    def pass_began(self) -> float:
        """The position at the start of the present pass."""
        return self.samples - self.in_pass / self._run_steps.scale

    def begin_pass(self) -> None:
        self._before_pass += self.in_pass
        self.in_pass = 0

    def move_in_pass(self, pass_began: float, in_pass: int) -> None:
        """Note that the script has gone to a later place in its passes, without the batches before it."""
        self.in_pass = in_pass
        self._shift += pass_began - self.pass_began

    def move_to(self, steps: int, ahead: int = 0) -> None:
        """Note that the script's own count shows so many steps. ahead: the samples that it has fetched beyond these."""
        self.steps = steps
        self._shift += self._run_steps.samples_at(steps) + ahead - self.samples
