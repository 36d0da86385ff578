"""The trainer's side of a node: everything that runs in the process of the user's script.

A node has two processes, so that a step of AD-PSGD never waits for the network. The daemon averages the model with
other nodes, and leaves the resulting changes, the deltas, in the model buffer, which is memory shared with the script.
`join` (`join.py`) connects to the daemon (`attach.py`, `link.py`), and returns a `Node` (`node.py`). From then on, this
is the path from `optimizer.step()` to a changed weight:

1. torch calls the pre-hook of `StepHooks` (`hooks/`). It calls `Step.begin` (`step.py`), where `LoopSteps.begin`
   (`loop_steps.py`) decides whether this is a no-op step, which changes nothing, as in an epoch that the run has
   trained.
2. Otherwise `Step.prepare` calls `Replica.before_step` (`device/`), which adds the pending deltas to the weights. This
   is how other nodes change the model. Algorithms whose steps wait have a `StepStrategy` (`algorithms/`).
3. The optimizer applies the script's own gradient, at the learning rate that `rate/` has set.
4. The post-hook calls `Step.complete`, which publishes the new weights (`Replica.after_step`), counts the step in
   the model buffer's header, and wakes the daemon, which may then start an exchange.

`loader.py` and `data/` give the script's loader this node's part of each epoch, and `step_check.py` warns of loops that
the run cannot follow. `tensors/` and `model/` decide which tensors are averaged, compared and saved, `checkpoint/`
saves and restores the state of the optimizers, and `ranks/` lets several processes train as one node.
"""

# Import torch first: --auto patches torch as soon as it is imported, and needs fully loaded modules of this package.
import torch  # noqa: F401

from adpsgd_node.trainer.join import epoch_is_skipped, join
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.progress import Progress, Result
from adpsgd_node.trainer.rate.schedule import ProgressLR

__all__ = ["Node", "Progress", "ProgressLR", "Result", "epoch_is_skipped", "join"]
