"""Let a Trainer with several ranks repeat the same calls in a dry iteration as a Trainer with one device.

Lightning calls `training_step` through `DistributedDataParallel`, which would be the outermost call. Its inputs include
the index of the batch, so it could never be repeated.
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.rate.override import override, plain_type


def open_wrapper(redirection: Any) -> None:
    """Make the calls inside `training_step` the outermost ones. `give_back_type` undoes that.

    redirection: the strategy's `_forward_redirection`.
    """
    redirect = plain_type(redirection).__call__

    def call(self: Any, wrapper: Any, module: Any, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if name != "training_step":
            return redirect(self, wrapper, module, name, *args, **kwargs)
        training_step = module.training_step
        if ITERATIONS.is_dry:  # the wrapper would prepare for a backward pass, and broadcast the buffers
            return training_step(*args, **kwargs)

        def intercepted(*inner: Any, **inner_named: Any) -> Any:
            del vars(module)["intercepted_step"]
            ITERATIONS.is_passing = was_passing
            try:
                return training_step(*inner, **inner_named)
            finally:
                ITERATIONS.is_passing = True

        was_passing = ITERATIONS.is_passing
        Patch.PACED_FIT.put(module, "intercepted_step", intercepted)
        with ITERATIONS.passing():
            return redirect(self, wrapper, module, "intercepted_step", *args, **kwargs)

    override(redirection, Patch.PACED_FIT, __call__=call)
