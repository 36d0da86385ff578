"""List every function of Python, of a library or of the script that adpsgd-node replaces in the script's process.

A replacement is put in place by its entry of `Patch`, which accepts only the names that it lists. `make docs` writes
the entries into `docs/reference/auto.md`, and `tests/unit/system/test_patches.py` looks for code that goes around them.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Callable, Iterable
from typing import Any


class Scope(enum.Enum):
    """The scripts in which a patch is made."""

    AUTO = "with `--auto`"
    ALL = "in each script"


class Patch(enum.Enum):
    """The functions that are replaced for one purpose."""

    REWRITING = Scope.AUTO, "`SourceFileLoader.get_code`", "rewrite the project's own modules"
    MAIN_FILES = Scope.AUTO, "`runpy._run_code`", "rewrite a file that runs as `__main__`, such as an installed recipe"
    AFTER_IMPORT = Scope.AUTO, "`exec_module` of a library's loader", "patch that library once the script imports it"
    TERMINAL = Scope.AUTO, "`os.get_terminal_size`", "answer for the node's terminal, as the script writes to pipes"
    NUMBA = Scope.AUTO, "`get_code_object` of numba and numba-cuda", "compile the original code of rewritten functions"
    HASHER = (
        Scope.AUTO,
        "`Pickler.dump` and `Pickler.save` of datasets, and `nestedglobals` of dill",
        "hash the original code, so that datasets finds the cache of plain Python",
    )
    UNSEEDED = (
        Scope.AUTO,
        "`Random.__init__` of Python, and `randbits` of numpy",
        "give a seed from the run to a generator that the project creates without one",
    )
    OPTIMIZERS = Scope.AUTO, "`Optimizer.__init__` and `add_param_group`", "find the script's optimizers"
    BACKWARD = Scope.AUTO, "`torch.autograd.backward`", "join at the first backward pass, and read the loss"
    GRAD_SCALER = Scope.AUTO, "`GradScaler.scale` and `GradScaler.update`", "report the loss without the scale"
    CLIPPING = (
        Scope.AUTO,
        "`clip_grad_norm_`, `clip_grad_value_`, `clip_grads_with_norm_` and `GradScaler.unscale_`",
        "tell these from a script that divides a summed gradient",
    )
    FIRST_STEP = Scope.AUTO, "`step` of an optimizer that has not joined", "join or finish before its first step"
    PASSES = (
        Scope.AUTO,
        "`__init__`, `__iter__` and `_get_iterator` of DataLoader, and `__iter__` of its subclasses",
        "see each pass, and give a training pass this node's batches",
    )
    STATEFUL_LOADER = Scope.AUTO, "`__iter__` and `state_dict` of torchdata's loader", "see each pass over that loader"
    TRAINERS = Scope.AUTO, "`Trainer.train` of Transformers and `Trainer.fit` of Lightning", "add the node's callback"
    LAUNCHER = (
        Scope.AUTO,
        "`_basic_subprocess_cmd` and `_hydra_subprocess_cmd` of Lightning and Fabric",
        "start further ranks under `--auto`",
    )
    KERAS = Scope.AUTO, "`Model.fit` of Keras", "refuse a backend other than torch at once"
    OPACUS = Scope.AUTO, "`DPOptimizer.__init__` of Opacus", "refuse private training, whose accounting would be false"
    FILES = (
        Scope.ALL,
        "`torch.save`, `serialize_file` of safetensors, `open`, and `rename`, `replace`, `remove`, `unlink`, `link`, "
        "`symlink`, `mkdir`, `rmdir`, `truncate` and `utime` of os; `shutil.rmtree`; `open` under the names `io_open` "
        "of IPython, `bltn_open` of tarfile and `_builtin_open` of bz2; after a restart, `write`, `truncate`, "
        "`fileno` and `close` of open files",
        "keep the script's files through a restart, and note the last save",
    )
    SHARED_FILES = (
        Scope.AUTO,
        "`os.stat`, `fcntl.flock`, `fcntl.lockf`, and `write` of open text files, in a folder that several nodes share",
        "show the script its own copy of a file that another node's script writes",
    )
    NO_OP_STEP = (
        Scope.ALL,
        "the body of an optimizer's step, which is the `cell_contents` of torch's wrapper",
        "run only the closure and the hooks in a no-op step",
    )
    DRY_CALLS = Scope.ALL, "`Module.__call__` and `torch.compile`", "repeat the outermost calls in a dry iteration"
    MODEL_USES = (
        Scope.ALL,
        "`state_dict`, `__getstate__` and `_apply` of Module",
        "agree on the model before it is saved, or moved to the CPU for that",
    )
    DRY_LOSSES = (
        Scope.ALL,
        "`cross_entropy`, `nll_loss`, `mse_loss`, `l1_loss`, `smooth_l1_loss` and `binary_cross_entropy_with_logits` "
        "of torch, from a large output to the next call",
        "repeat the loss in a dry iteration",
    )
    DRY_FUNCTIONS = (
        Scope.ALL,
        "`unwrap_dead_wrappers` of torch, in a dry iteration from a large output to the next call",
        "give a custom autograd function true tensors",
    )
    DRY_BACKWARD = (
        Scope.ALL,
        "`torch.autograd.backward`, `torch.autograd.grad` and `Tensor.retain_grad`",
        "leave the backward pass out in a dry iteration, and weight the real micro-batches of a divided step",
    )
    DRY_SCALER = Scope.ALL, "`unscale_`, `step` and `update` of GradScaler", "keep the scale in a dry step"
    DRY_CLIPPING = Scope.ALL, "`clip_grad_norm_` and `clip_grad_value_`", "return the last real norm in a dry step"
    PACING_TRAINER = (
        Scope.ALL,
        "`_run_epoch`, `get_batch_samples`, `training_step`, `_maybe_log_save_evaluate`, `floating_point_ops`, "
        "`_clip_grad_norm`, `_get_grad_norm`, `on_epoch_begin`, `on_step_begin` and `on_step_end` of Transformers",
        "make the steps of other nodes dry, and divide those of this node",
    )
    SCHEDULER = (
        Scope.ALL,
        "`step` of a scheduler, and of an object that may be one",
        "keep the schedule at the run's position",
    )
    ADAFACTOR = Scope.ALL, "`_get_lr` of an Adafactor", "scale the learning rate that it computes"
    LATE_GROUPS = Scope.ALL, "`add_param_group` of a restored optimizer", "restore a group that the script adds later"
    LOADER = Scope.ALL, "`__iter__` and `set_epoch` of a loader given to the node", "yield this node's batches"
    PREFETCHING = (
        Scope.ALL,
        "`not_empty.wait`, `_qsize` and `_get` of a queue that a thread fills from a loader",
        "keep that thread one batch ahead of the script",
    )
    WORKER_INFO = Scope.ALL, "`_worker_info` of torch, in a loader's worker", "see whether a stream splits itself"
    PRUNING = (
        Scope.ALL,
        "`remove` and `compute_mask` of torch's pruning methods",
        "draw the same masks on all nodes, and keep the weights in skipped epochs",
    )
    EPOCH_LIMIT = (
        Scope.ALL,
        "`Trainer.set_initial_training_values` of Transformers",
        "let a Trainer with `max_steps` train until the run ends",
    )
    REPEATED_LOGS = (
        Scope.ALL,
        "`on_log` of the callback handler of Transformers, after a kill",
        "keep steps that are trained a second time out of the trackers",
    )
    PACED_FIT = (
        Scope.ALL,
        "`on_advance_start`, `run`, `_should_accumulate`, `_should_check_val_fx` and `_get_monitor_value` of "
        "Lightning's loops, and `__call__` of its redirection through DDP, with the module's `intercepted_step`",
        "let a Trainer make the steps of other nodes as dry ones",
    )
    REPLAYED_FIT = (
        Scope.ALL,
        "`on_train_batch_end`, `on_train_epoch_end` and `on_validation_end` of Lightning's checkpoints, and "
        "`log_metrics` of its loggers, while a Trainer catches up",
        "save and log no step that is over",
    )
    EARLY_STOPPING = (
        Scope.ALL,
        "`should_training_stop` of Transformers, and `on_train_epoch_end` and `on_validation_end` of EarlyStopping",
        "turn a Trainer's early stop into this node's vote",
    )

    def __init__(self, scope: Scope, targets: str, purpose: str) -> None:
        """targets: says what is replaced, with each name in backticks. purpose: continues "in order to"."""
        self.scope, self.targets, self.purpose = scope, targets, purpose
        self._names = frozenset(re.findall(r"`(?:\w+\.)*(\w+)`", targets))

    def check(self, names: Iterable[str]) -> None:
        """Assert that this entry lists these names; for code that replaces them by other means than `put`."""
        assert self._names.issuperset(names), f"{self} lists only {sorted(self._names)}"

    def put(self, owner: object, name: str, replacement: object) -> Callable[[], None]:
        """Replace an attribute of a module, a class or an object; return a function that puts the old value back."""
        self.check([name])
        undo = functools.partial(setattr, owner, name, getattr(owner, name, None))
        setattr(owner, name, replacement)
        return undo

    def over(self, owner: object, name: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
        """Return a decorator that puts its function in place of another, with that one's name and signature."""

        def decorate(replacement: Callable[..., Any]) -> Callable[..., Any]:
            self.put(owner, name, functools.update_wrapper(replacement, getattr(owner, name)))
            return replacement

        return decorate
