"""Patch each library once the script has imported it. `system/patches.py` lists what is replaced.

This module is imported before the script runs. So each function imports what needs torch only when it is called.
"""

from __future__ import annotations

import functools
import gc
import importlib
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from adpsgd_node.auto import children
from adpsgd_node.auto.lost_features import LOST, Feature
from adpsgd_node.auto.original_code import patch_hasher, patch_numba
from adpsgd_node.auto.saves.saved_models import SAVED
from adpsgd_node.config import is_launched
from adpsgd_node.errors import ConfigError
from adpsgd_node.resume.files import file_watch
from adpsgd_node.system.library_names import first_lacking
from adpsgd_node.system.patches import Patch

_AUTO = str(Path(__file__).with_name("__main__.py"))


def patch_library(module: ModuleType, run: str) -> None:
    """Patch a module of `LIBRARIES`. If it lacks a name that its patch needs, only that patch's feature is lost."""
    patch, feature = LIBRARIES[module.__name__]
    with LOST.guard(feature, module.__name__):
        patch(module, run)


def _patch_torch(_torch: ModuleType, run: str) -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    # If the patches fail, nothing else keeps the script from doing its whole training outside the run.
    refusal = register_optimizer_step_pre_hook(lambda *_: LOST.check())
    from adpsgd_node.auto.script_watch import WATCH

    WATCH.install(run)
    refusal.remove()


def _patch_saving(module: ModuleType, _run: str) -> None:
    """Watch the script's saved models from the moment at which it imports torch or safetensors.

    The node would patch the same functions when the script joins. That is too late for a script that has bound one of
    them to a name of its own, as by `from torch import save`.
    """
    file_watch.WATCHED.saves = SAVED
    file_watch.patch(module)


def _patch_torchdata(torchdata: ModuleType, _run: str) -> None:
    """Report each pass over a `StatefulDataLoader`, which torchtune and Accelerate use.

    Such a loader can resume in the middle of an epoch. But only the run knows which samples are trained. So a training
    pass ignores the position from `load_state_dict`, or else the loader would skip batches that no node has trained.
    """
    from adpsgd_node.auto.script_watch import WATCH
    from adpsgd_node.trainer.loader import forget_position, index_sampler, indexed_by

    kind = torchdata.StatefulDataLoader
    own_iter, own_state_dict = kind.__iter__, kind.state_dict
    internals = "next_iter_state", "_initial_iter_for_state_dict", "_iterator", "_index_sampler"

    def from_the_beginning(loader: Any) -> Iterator[Any]:
        if lacking := first_lacking(loader, *internals):
            raise ConfigError(f"--auto cannot share the data of a StatefulDataLoader: {lacking}")
        forget_position(loader)
        return own_iter(loader)  # type: ignore[no-any-return]

    @Patch.STATEFUL_LOADER.over(kind, "__iter__")
    def patched_iter(loader: Any) -> Iterator[Any]:
        return WATCH.begin_pass(loader, own_iter, from_the_beginning)

    @Patch.STATEFUL_LOADER.over(kind, "state_dict")
    def state_dict(loader: Any) -> Any:
        if first_lacking(loader, *internals):  # then the node has not changed this loader
            return own_state_dict(loader)
        if loader._iterator is not None or index_sampler(loader) is loader._index_sampler:
            return own_state_dict(loader)
        # torchdata begins a pass to get its state, and that pass must not take samples from the run.
        with indexed_by(loader, index_sampler(loader)):
            state = own_state_dict(loader)
        loader._initial_iter_for_state_dict = False
        return state


def _patch_keras(keras: ModuleType, _run: str) -> None:
    """Refuse `fit` with TensorFlow or JAX at once, and not only after the training.

    With torch as its backend, Keras calls `backward()`, so `ForeignUpdates` notices the training and refuses it.
    """
    fit = keras.Model.fit

    @Patch.KERAS.over(keras.Model, "fit")
    def refusing(*args: Any, **kwargs: Any) -> Any:
        if (backend := keras.backend.backend()) != "torch" and children.is_watching():
            raise ConfigError(
                f"--auto cannot follow this script: it trains a Keras model with {backend}, and adpsgd-node trains "
                "only models of PyTorch, with optimizers of torch.optim"
            )
        return fit(*args, **kwargs)


def _patch_opacus(optimizers: ModuleType, _run: str) -> None:
    """Refuse private training. All optimizers of Opacus call this constructor."""
    create = optimizers.DPOptimizer.__init__

    @Patch.OPACUS.over(optimizers.DPOptimizer, "__init__")
    def refusing(*args: Any, **kwargs: Any) -> None:
        if children.is_watching():
            raise ConfigError(
                "--auto cannot follow this script: it trains with Opacus, whose privacy accounting would be false. "
                "Several nodes draw their batches in another way, and may train more samples than the script counts. "
                "Train on one machine, or with Opacus's own distributed mode"
            )
        create(*args, **kwargs)


def _patch_transformers(trainers: ModuleType, _run: str) -> None:
    """Give each Trainer of Transformers, and so of TRL, the callback of adpsgd-node."""
    train = trainers.Trainer.train

    @Patch.TRAINERS.over(trainers.Trainer, "train")
    def with_callback(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        # Not earlier: the script's own import of these modules may be what imports Transformers.
        from adpsgd_node.auto.script_watch import WATCH
        from adpsgd_node.auto.transformers_callback import AutoCallback
        from adpsgd_node.integrations.transformers import AdpsgdCallback

        with WATCH.in_trainer(trainer.callback_handler.callbacks, AdpsgdCallback) as needs_callback:
            if needs_callback:
                AutoCallback().add_to(trainer)
            return train(trainer, *args, **kwargs)


def _patch_lightning(lightning: ModuleType, run: str) -> None:
    """Give each Trainer of Lightning the callback of adpsgd-node, and patch its launcher."""
    fit = lightning.Trainer.fit

    @Patch.TRAINERS.over(lightning.Trainer, "fit")
    def with_callback(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        # Not earlier: the script's own import of these modules may be what imports Lightning.
        from adpsgd_node.auto.lightning_callback import AutoCallback
        from adpsgd_node.auto.script_watch import WATCH
        from adpsgd_node.integrations.lightning import AdpsgdCallback

        with WATCH.in_trainer(trainer.callbacks, AdpsgdCallback) as needs_callback:
            if needs_callback:
                trainer.callbacks.append(AutoCallback())
            return fit(trainer, *args, **kwargs)

    with LOST.guard(_RANKS, lightning.__name__):
        _patch_launcher(lightning, run)


def _patch_launcher(package: ModuleType, run: str) -> None:
    """Make a Trainer of Lightning, or Fabric, start its further ranks under `--auto`.

    They run the script's command again for each further device. Without `--auto`, these processes would not join the
    run, and rank 0 would wait for them.
    """
    launcher: Any = importlib.import_module(f"{package.__name__}.strategies.launchers.subprocess_script")

    def original(name: str) -> Any:
        # `lightning.pytorch` imports these functions from `lightning.fabric`, whose launcher may be patched already.
        return getattr(make := getattr(launcher, name), "__wrapped__", make)

    def under_auto(command: Sequence[str]) -> list[str]:
        python, *script = command
        return [python, _AUTO, run, *script]

    def hydra_command(local_rank: int) -> tuple[list[str], str]:
        command, folder = hydra(local_rank)
        return under_auto(command), folder

    basic = original("_basic_subprocess_cmd")
    Patch.LAUNCHER.put(launcher, "_basic_subprocess_cmd", functools.wraps(basic)(lambda: under_auto(basic())))
    with LOST.guard(_RANKS_WITH_HYDRA, package.__name__):
        hydra = original("_hydra_subprocess_cmd")
        Patch.LAUNCHER.put(launcher, "_hydra_subprocess_cmd", functools.wraps(hydra)(hydra_command))


def _has_started_ranks() -> bool:
    """Return whether the script has further ranks that do not come from torchrun, which `--ranks` uses."""
    import torch.distributed as dist

    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1 and not is_launched()


def _uses(module: str) -> Callable[[], bool]:
    """Return a test of whether an object exists whose class, or a base of it, is defined in this module."""
    return lambda: any(base.__module__ == module for kind in _classes_in_use() for base in kind.__mro__)


def _classes_in_use() -> list[type]:
    return list({id(kind): kind for kind in map(type, gc.get_objects())}.values())


_RANKS = Feature("start further ranks of Lightning or Fabric", _has_started_ranks)
_RANKS_WITH_HYDRA = Feature("start further ranks with Hydra", lambda: _has_started_ranks() and "hydra" in sys.modules)
_SAVES = Feature("see all models that the script saves", lambda: True, is_essential=False)
_STATEFUL = Feature("follow a StatefulDataLoader", _uses("torchdata.stateful_dataloader.stateful_dataloader"))
_KERAS = Feature("check the backend of Keras")
_NUMBA = Feature("give numba the original code of the script's functions")
_CACHE = Feature("use the cache that datasets has of plain Python", _uses("datasets.arrow_dataset"), is_essential=False)

LIBRARIES: dict[str, tuple[Callable[[ModuleType, str], None], Feature]] = {
    "torch": (_patch_torch, Feature("follow a training", lambda: True)),
    "torch.serialization": (_patch_saving, _SAVES),
    "safetensors.torch": (_patch_saving, _SAVES),
    "torchdata.stateful_dataloader": (_patch_torchdata, _STATEFUL),
    "keras": (_patch_keras, _KERAS),
    "tf_keras": (_patch_keras, _KERAS),
    "opacus.optimizers.optimizer": (_patch_opacus, Feature("check for Opacus", lambda: True)),
    "transformers.trainer": (_patch_transformers, Feature("follow a Trainer", _uses("transformers.trainer"))),
    "lightning.pytorch": (_patch_lightning, Feature("follow a Trainer", _uses("lightning.pytorch.trainer.trainer"))),
    "pytorch_lightning": (_patch_lightning, Feature("follow a Trainer", _uses("pytorch_lightning.trainer.trainer"))),
    "lightning.fabric": (_patch_launcher, _RANKS),
    "lightning_fabric": (_patch_launcher, _RANKS),
    "numba.core.bytecode": (patch_numba, _NUMBA),
    "numba.cuda.core.bytecode": (patch_numba, _NUMBA),
    "datasets.utils._dill": (patch_hasher, _CACHE),
}
"""The function that patches each module, which gets that module and the run's name; and what the patch is for."""
