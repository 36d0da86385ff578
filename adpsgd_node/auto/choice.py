"""Choose the model with which an unchanged script joins the run, and call `join` with it.

Such a script does not say which module is its model. So this file records the optimizers that the script creates, with
the parameters that each is meant to train, and searches the process for the modules that have these parameters. If
there are several, they are combined under the names of the script's variables.
"""

from __future__ import annotations

import contextlib
import glob
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.config import auto_options
from adpsgd_node.errors import ConfigError, DataMismatchError, SchemaMismatchError
from adpsgd_node.source.outer_loops import Calls, present_calls
from adpsgd_node.trainer.data.data_watch import joining_with
from adpsgd_node.trainer.hooks.hook import plain_optimizers, with_inner
from adpsgd_node.trainer.join import join
from adpsgd_node.trainer.loader import plain_loader
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.ranks.rank import this_rank
from adpsgd_node.trainer.reporting.unchanged_script import LOOP_LINES, reworded_errors
from adpsgd_node.trainer.search import instances_of, name_of
from adpsgd_node.trainer.tensors.inventory import plain_model
from adpsgd_node.trainer.training import TrainingPlace, joining_at

_containers: weakref.WeakSet[nn.Module] = weakref.WeakSet()
"""The modules that this file has created to combine others. A second search must not take one for a script's model."""

_created: weakref.WeakKeyDictionary[Optimizer, list[weakref.ref[torch.Tensor]]] = weakref.WeakKeyDictionary()
"""The script's optimizers, the oldest first, each with the parameters that required a gradient at its creation."""
_origins: weakref.WeakKeyDictionary[Optimizer, Calls] = weakref.WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class Choice:
    """What `--auto` passes to `join`, besides the optimizers."""

    model: nn.Module
    averaged: tuple[str, ...] = ()
    """Name patterns of the parameters that an optimizer trains, although they are frozen at the moment."""
    untrained: tuple[nn.Parameter, ...] = ()
    """The parameters that require a gradient, although no optimizer has them. The node takes them for frozen."""

    @property
    def options(self) -> dict[str, Any]:
        """Keyword arguments of `join`.

        The node loads the run's frozen parameters if its own differ, as a script may initialize them at random.
        """
        return {"adopt_frozen": True, "averaged": self.averaged}


def choose(optimizers: Sequence[Any], model: nn.Module | None = None) -> Choice:
    """Return the model and the options with which the run trains all parameters that these optimizers train.

    optimizers: optimizers of torch, or the wrappers of Accelerate and Lightning around them.
    model: a Trainer's model, which is usually the chosen one. If the optimizers also train other parameters, such as
        those of a loss, a `ModuleDict` is chosen, with the Trainer's model under the key "model".

    Raises `ConfigError` if an optimizer trains a tensor that is no `Parameter`.
    """
    plain = plain_optimizers(optimizers)
    thawed = {id(one) for optimizer in plain for one in frozen_for_now(optimizer)}
    whole = _model_of([one for optimizer in plain for one in parameters_of(optimizer)], thawed, model)
    names = (name for name, parameter in plain_model(whole).named_parameters() if id(parameter) in thawed)
    held = {id(one) for optimizer in plain for part in with_inner(optimizer) for one in parameters_of(part)}
    untrained = (one for one in whole.parameters() if one.requires_grad and id(one) not in held)
    return Choice(whole, tuple(map(glob.escape, names)), tuple(untrained))


def choose_as_released(optimizers: Sequence[Any], model: nn.Module | None = None) -> Choice:
    """Return the choice of a stored run without an order seed (`NO_SEED`), which such a run must keep.

    Unlike `choose`, this can name a model after a loop variable, exchanges no parameter that is frozen at the first
    step, and takes an EMA wrapper with buffers for the model. The arguments are those of `choose`.
    """
    if model is not None:
        return Choice(model)
    parameters = [one for optimizer in optimizers for one in parameters_of(optimizer)]
    return Choice(_model_of(parameters, set(), None, as_released=True))


def described(thing: object) -> str:
    """Return the script's name for an object together with the object's class, as in `net (ResNet)`."""
    name, kind = name_of(thing), type(thing).__name__
    if not name and isinstance(thing, nn.ModuleDict):
        return " and ".join(f"{key} ({type(part).__name__})" for key, part in thing.items())
    return f"{name} ({kind})" if name else kind


def _model_of(
    parameters: Sequence[torch.Tensor], thawed: set[int], known: nn.Module | None, *, as_released: bool = False
) -> nn.Module:
    """Return the module that has these parameters; several modules are combined under their names in the script.

    thawed: the `id` of each frozen parameter that is trained later.
    known: a module that must be part of the result.
    as_released: whether to choose as `choose_as_released` describes.
    """
    places = {id(one): place for place, one in enumerate(parameters)}
    needed = {places[id(one)] for one in parameters if one.requires_grad or id(one) in thawed}
    covered = set() if known is None else _trained(known, places)
    if known is not None and needed <= covered:
        return known
    found: dict[str, nn.Module] = {} if known is None else {"model": plain_model(known)}
    roots = [(_trained(module, places), module) for module in _roots(beside=known)]
    for trained, root in sorted((each for each in roots if each[0]), key=lambda each: (min(each[0]), -len(each[0]))):
        if not trained <= covered:
            covered |= trained
            model = _unwrapped(root, trained, places, as_released=as_released)
            names = (name_of(one, loop_variables=as_released) for one in (model, root))
            name = next(filter(None, names), type(model).__name__)
            found[name if name not in found and not hasattr(nn.ModuleDict, name) else f"{name}_{len(found)}"] = model
    if loose := [one for one in parameters if places[id(one)] in needed and places[id(one)] not in covered]:
        if plain := [one for one in loose if not isinstance(one, nn.Parameter)]:
            raise ConfigError(
                f"--auto cannot find the model: an optimizer trains a tensor of shape {tuple(plain[0].shape)} that is "
                f"no torch.nn.Parameter. Make it a parameter of a torch.nn.Module. {LOOP_LINES}"
            )
        found["other_parameters"] = nn.ParameterList(loose)
        _containers.add(found["other_parameters"])
    if len(found) == 1:
        return next(iter(found.values()))
    _containers.add(whole := nn.ModuleDict(found))
    return whole


def _roots(beside: nn.Module | None) -> list[nn.Module]:
    """Return the largest modules of this process that have no parameter of the module `beside`.

    A parameter does not refer to its module, so all objects of the process are searched.
    """
    own = set(map(id, _containers))
    modules = [one for one in instances_of(nn.Module) if "_modules" in vars(one) and id(one) not in own]
    if beside is not None:  # a loss often holds the model as well as its own classifier
        taken = set(map(id, beside.parameters()))
        modules = [module for module in modules if taken.isdisjoint(map(id, module.parameters()))]
    children = {id(child) for module in modules for child in module.children()}
    return [module for module in modules if id(module) not in children]


def _trained(module: nn.Module, places: dict[int, int]) -> set[int]:
    """Return the indices of a module's trained parameters. `places` maps the `id` of each to its index."""
    return {places[id(one)] for one in module.parameters() if id(one) in places}


def _unwrapped(module: nn.Module, trained: set[int], places: dict[int, int], *, as_released: bool) -> nn.Module:
    """Return the model inside its wrappers.

    A wrapper is a module that adds no tensors to the model, or only a copy of the model, such as an EMA or a teacher.
    Beside such a copy, it may have buffers with single numbers, such as a count of its updates.
    """
    while not hasattr(type(module), "save_pretrained") and not isinstance(module, nn.Sequential | nn.ModuleList):
        inner = next((child for child in module.children() if _trained(child, places) == trained), None)
        if inner is None or (isinstance(inner, nn.Sequential | nn.ModuleList) and not _only_wraps(module)):
            break
        others = [shapes for child in module.children() if child is not inner and (shapes := _shapes(child))]
        buffers = [one for one in module.buffers(recurse=False) if one.numel() > 1 or as_released or not others]
        if buffers or [*module.parameters(recurse=False)] or any(shapes != _shapes(inner) for shapes in others):
            break
        module = inner
    return module


def _only_wraps(module: nn.Module) -> bool:
    """Return whether a module is a wrapper of torch, such as that of DistributedDataParallel or torch.compile."""
    return type(module).__module__.startswith(torch.__name__ + ".")


def _shapes(module: nn.Module) -> list[tuple[int, ...]]:
    return [tuple(one.shape) for one in module.parameters()]


def join_with(
    choice: Choice,
    optimizers: Sequence[Any],
    loader: Any,
    place: TrainingPlace,
    trainer_model: nn.Module | None = None,
    **options: Any,
) -> tuple[Node, nn.Module]:
    """Join the run; return the node and the model with which it has joined.

    loader: the training loader, whose data the node compares with the run's; None if the script has none.
    trainer_model: the `model` that was given to `choose`.
    options: further arguments of `join`.
    """
    if auto_options().thaw:
        options["thaw"] = True
    is_first_rank = (rank := this_rank()) is None or rank.number == 0

    def join_as(chosen: Choice) -> tuple[Node, nn.Module]:
        with _frozen(chosen.untrained):
            return join(chosen.model, optimizers, **options, **chosen.options), chosen.model

    data = joining_with(plain_loader(loader) if is_first_rank else None, optimizers)
    with reworded_errors(), joining_at(place), data:
        try:
            return join_as(choice)
        except SchemaMismatchError as error:
            if place.ordinal > 1:  # the node then makes this training alone, unless it has trained another model
                return join_as(choice)
            for earlier in () if isinstance(error, DataMismatchError) else _stored(choice, optimizers, trainer_model):
                with contextlib.suppress(SchemaMismatchError):
                    return join_as(earlier)
            raise


def _stored(choice: Choice, optimizers: Sequence[Any], trainer_model: nn.Module | None) -> Iterator[Choice]:
    """Yield the other choices that a stored run may have, and must keep.

    Only the run's checkpoints and peers know whether it is such a run, so these are tried if they reject `choice`. The
    checkpoint of any other run does not reject a script that only averages more of its frozen parameters.
    """
    if choice.untrained:
        yield replace(choice, untrained=())
    if _tensors(earlier := choose_as_released(optimizers, trainer_model)) != _tensors(choice):
        yield earlier


def _tensors(choice: Choice) -> tuple[list[str], tuple[str, ...]]:
    return [name for name, _ in plain_model(choice.model).named_parameters()], choice.averaged


@contextlib.contextmanager
def _frozen(parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    for parameter in parameters:
        parameter.requires_grad_(False)
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.requires_grad_(True)


def has_layers(choice: Choice) -> bool:
    """Return False if no module has any of the chosen parameters, as in the search for an adversarial input."""
    return not (isinstance(choice.model, nn.ParameterList) and choice.model in _containers)


def note_created(optimizer: Optimizer) -> None:
    """Record an optimizer that the script has just created."""
    _created[optimizer] = [weakref.ref(one) for one in parameters_of(optimizer) if one.requires_grad]
    _origins[optimizer] = present_calls()


def note_added(optimizer: Optimizer) -> None:
    """Record the parameter group that the script has just added to an optimizer."""
    if optimizer in _created:
        _created[optimizer] += [weakref.ref(one) for one in optimizer.param_groups[-1]["params"] if one.requires_grad]


def creation_of(optimizer: Optimizer) -> Calls:
    """Return the script's calls that have created an optimizer."""
    return _origins.get(optimizer, ())


def has_model(optimizer: Optimizer) -> bool:
    """Return False for an optimizer of plain tensors, such as the inputs of an adversarial attack."""
    return any(isinstance(tensor, nn.Parameter) for tensor in parameters_of(optimizer))


def live_optimizers() -> list[Optimizer]:
    """Return the optimizers that the script has created and still has, the oldest first."""
    return list(_created)


def stepping(optimizers: Sequence[Optimizer]) -> list[Optimizer]:
    """Return the optimizers whose steps count, leaving out one of each pair in which an optimizer wraps another.

    If the two share their `param_groups`, the inner optimizer counts. Otherwise the outer one does.
    """
    left_out: list[Optimizer] = []
    for outer in optimizers:
        wrapped = (one for one in vars(outer).values() if any(one is other for other in optimizers))
        left_out += (outer if inner.param_groups is outer.param_groups else inner for inner in wrapped)
    return [one for one in optimizers if all(one is not other for other in left_out)]


def parameters_of(optimizer: Any) -> list[torch.Tensor]:
    """Return the parameters in all groups of an optimizer."""
    return [one for group in optimizer.param_groups for one in group["params"]]


def frozen_for_now(optimizer: Optimizer) -> list[torch.Tensor]:
    """Return the parameters that an optimizer is meant to train, although they are frozen at the moment.

    A GAN freezes its critic during the generator's backward pass, so what counts is whether a parameter required a
    gradient when its optimizer was created. A LoRA base was frozen before that, and is not returned.

    Some GANs keep all their networks frozen, except during each network's own step. So an optimizer that has never had
    a parameter to train is taken to train all its parameters.
    """
    parameters = parameters_of(optimizer)
    at_creation = {id(reference()) for reference in _created.get(optimizer, ())}
    if not at_creation and not any(one.requires_grad for one in parameters):
        return [one for one in parameters if one.is_floating_point()]
    return [one for one in parameters if id(one) in at_creation and not one.requires_grad]
