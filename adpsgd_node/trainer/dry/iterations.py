"""Keep the state of a script's present iteration, and compute, repeat or leave out what the script calls in it.

An *iteration* is the script's work on one batch, up to the next batch. Its *weight* is 0 if it is dry. A real iteration
has the weight 1, or more if it stands for the dry micro-batches of a divided step. A step is dry if it has had no real
backward pass. Between iterations, and before `start`, everything runs as under plain Python.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from adpsgd_node.recent import RecentDict
from adpsgd_node.trainer.dry import cuda_graphs
from adpsgd_node.trainer.dry.calls import Calls, Site
from adpsgd_node.trainer.dry.computing import KEPT_BUFFERS, Call, restore_buffers
from adpsgd_node.trainer.dry.generators import Generators
from adpsgd_node.trainer.dry.gradients import Grad, LeafGradients, StandIns, give_retained, other_leaves, true_gradients
from adpsgd_node.trainer.dry.graphs import free_activations, listed, nodes_behind
from adpsgd_node.trainer.no_op_step import NoOpStep
from adpsgd_node.trainer.random_numbers.own_generators import OwnGenerator
from adpsgd_node.trainer.weighted_backward import backward_with

MAX_KNOWN_BACKWARDS = 64
"""Most kinds of backward pass for which it is remembered that they reach only parameters."""
LONG_GRAPH = 256
"""Only a graph with more nodes is remembered so, as searching it in each dry iteration would take long."""

MAX_MODULES = 256
"""Most modules of which `on_new_module` is told. A script may create a new one in each iteration."""

MAX_STEPS_WITHOUT_BACKWARD = 10
"""A plain loop is refused after so many steps in a row whose gradients have come from no backward pass."""
STEPS_BETWEEN_VALIDATIONS = 16
"""An evaluation that comes more often is a part of the training. Making room for it each time would take too long."""

_BACKWARD_OPTIONS = ("grad_tensors", "retain_graph", "create_graph", "grad_variables", "inputs")


class Listener(Protocol):
    """Finds the iterations of a plain loop from what the script does."""

    def before_first_call(self) -> None:
        """Note the first call with gradients after a backward pass or a step."""

    def before_backward(self) -> None: ...

    def after_backward(self, calls: tuple[Site, ...]) -> None:
        """calls: those with gradients since the backward pass before."""

    def step_was_skipped(self) -> None:
        """Note that a `GradScaler` has skipped a step, as its gradients were not finite."""


class Watcher(Protocol):
    """Checks some iterations for state that they leave behind; see `trainer/independence`."""

    def iteration_begins(self, *, is_dry: bool) -> None: ...

    def call(self, site: Site, call: Call, make: Callable[[], Any]) -> Any:
        """Return what `make` returns, which computes or repeats an outermost call of a module with gradients."""

    def load(self, loader: Any, load: Callable[[], Any]) -> Any:
        """Return what `load` returns, which is the next batch of the training loader."""


class UseListener(Protocol):
    def __call__(self, site: Site, module: nn.Module, *, copies: bool) -> None:
        """Note that the script is about to validate a module between two iterations, or to take its weights."""


class Iterations:
    """The iterations of the script in this process."""

    def __init__(self) -> None:
        self.is_on = False
        self.is_passing = True
        """Whether calls are not intercepted: before `start`, and inside an intercepted call."""
        self.is_dry = False
        self.in_block = False
        """Whether a block of steps goes on after the present one. Only the last step of a block has the checks."""
        self.weight = 1.0
        self.backward_weight = 1.0
        """The weight of the latest backward pass, after which the next iteration may have begun."""
        self.listener: Listener | None = None
        self.watcher: Watcher | None = None
        self.repeats = True
        """False if dry iterations have their true batches and random numbers, and compute each call."""
        self.has_rewound = False
        """Whether the latest dry iteration has begun with the random numbers of the last real one."""
        self.has_validated = False
        """Whether an evaluation that the steps do not usually make has followed the last backward pass."""
        self.awaits_call = False
        """Whether no call with gradients has followed the last backward pass or step."""
        self.evaluations = 0
        """The calls of modules without gradients or in evaluation mode so far."""
        self.optimizer_steps = 0
        """The steps of the run's single optimizers so far, dry ones included."""
        self.watch_losses: Callable[[bool], None] = lambda _: None
        """Makes torch's loss functions report their calls, or not; see `patches`."""
        self.watch_first_calls: Callable[[Call], None] | None = None
        """Gets the first call with gradients after each backward pass or step."""
        self.on_begin: Callable[[bool], None] | None = None
        """Is told of each iteration whether it is dry."""
        self.watch_calls: Callable[[Call], None] | None = None
        """Gets each outermost call of a module with gradients, before that is computed or repeated."""
        self.on_use: UseListener | None = None
        self.only_looks = False
        """Whether the script has a batch of its training data for which no backward pass is expected."""
        self.tells_calls = True
        """Whether `on_use` gets the calls up to the end of the next step. It always gets the copies."""
        self.on_new_module: Callable[[nn.Module], None] | None = None
        """Gets each module before its first outermost call in an iteration."""
        self._called: set[object] = set()
        self.calls: Calls
        self._model: nn.Module
        self._generators: Generators
        self._stand_ins: StandIns
        self._optimizers: Sequence[Optimizer] = ()
        self._trained: set[int] = set()
        self._known: set[int] | None = None
        """The `id` of each parameter of the model and its optimizers; None if FSDP replaces these in each call."""
        self._thread = 0
        self._remembers = self._has_computed = False
        """Whether the present real iteration is remembered, and whether it has freed what the last one has left."""
        self._has_real_backward = self._has_dry_backward = self._has_stepped = False
        """These describe the present step, and stay as they are after it until the next one begins."""
        self._is_open = self._watches_losses = self._is_in_backward = False
        """`_is_open`: whether an iteration has begun, and has not ended."""
        self._has_stray_backward = False
        """Whether the backward passes since the last step were outside any iteration, as in a validation."""
        self._steps_at_other_step = 0
        self._retained: list[Tensor] = []
        self._leaf_gradients = LeafGradients()
        self._sites: list[Site] = []
        self._plain_backwards: set[tuple[Site, ...]] = set()
        self._norms: dict[tuple[Site, int], Tensor | None] = {}
        self._clippings = 0
        self._steps = self._steps_without_backward = 0
        self._evaluated_at: RecentDict[Site, int] = RecentDict(MAX_MODULES)
        """The steps before the latest evaluation at each place of the script."""
        self._events_at_keep = 0
        self._is_on_cuda = False
        os.register_at_fork(after_in_child=self._forked)

    def start(self, model: nn.Module, optimizers: Sequence[Optimizer], *, repeats_calls: bool = True) -> None:
        """Begin to follow the training of a model in this thread. repeats_calls: see `repeats`."""
        self.stop()
        self._model, self._optimizers, self.repeats = model, optimizers, repeats_calls
        self._thread, self._steps_at_other_step = threading.get_ident(), -1
        devices = list(dict.fromkeys(parameter.device for parameter in model.parameters() if not parameter.is_meta))
        self._is_on_cuda, self._steps_without_backward = any(device.type == "cuda" for device in devices), 0
        self._generators = Generators(devices)
        self._stand_ins = StandIns(optimizers)
        self._trained = set()
        self._note_parameters()
        is_plain = all(type(parameter) is nn.Parameter for parameter in model.parameters())
        self._known = self._trained | set(map(id, model.parameters())) if is_plain else None
        self.calls = Calls(self._trained, self._generators, devices[0])
        self.calls.intercept = self.passing
        self.is_on, self.is_passing = True, False

    def stop(self) -> None:
        """Let everything run as under plain Python, and free what is remembered."""
        if not self.is_on:
            return
        self.pause()
        self._stand_ins.free()
        self._leaf_gradients.free()
        self.backward_weight = 1.0
        self.watch_first_calls = self.watch_calls = self.on_begin = self.on_use = self.on_new_module = None
        self.watcher = None
        self._called = set()
        self.is_on, self.is_passing, self.listener, self._optimizers = False, True, None, ()
        self._has_real_backward = self._has_dry_backward = self._has_stepped = self._has_stray_backward = False
        self._sites, self._plain_backwards, self._norms = [], set(), {}
        del self.calls, self._model, self._stand_ins

    def _forked(self) -> None:
        self.is_on, self.is_passing, self.is_dry, self.weight = False, True, False, 1.0

    def _note_parameters(self) -> None:
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        self._trained.update(id(parameter) for group in groups for parameter in group["params"])

    def repeat_draws_of(self, generator: OwnGenerator) -> None:
        """Let dry iterations repeat the draws of one of the script's generators. Call this between two iterations."""
        self._generators.add(generator)

    def find_drawn_generators(self) -> None:
        """Look again which of the global generators the iterations draw from."""
        self._generators.probe_again()

    # Iterations

    def begin(self, weight: float, *, remembers: bool = True, in_block: bool = False) -> None:
        """End the present iteration, and begin one with this weight.

        remembers: whether a dry iteration may follow. Otherwise a real one keeps nothing.
        """
        if self._is_open:
            self.pause()
        self.weight, self.is_dry, self.in_block = weight, not weight, in_block
        self._is_open, self._remembers, self._has_computed = True, remembers, False
        if self._has_stray_backward and self.is_dry:
            self._has_stepped, self._has_stray_backward = True, False
        if self.on_begin is not None:
            self.on_begin(self.is_dry)
        if self.watcher is not None:
            self.watcher.iteration_begins(is_dry=self.is_dry)
        if not self.repeats:
            return
        self.has_rewound = self.is_dry and self._generators.can_rewind
        if self.has_rewound:
            self._generators.rewind()
        elif self.is_dry or remembers:
            self._generators.record()
        else:
            self._generators.can_rewind = False
        # Python looks the function up before it calls the model in `cross_entropy(model(inputs), labels)`.
        if self.calls.has_large_output and (self.is_dry or remembers):
            self._watch_losses(is_on=True)

    @property
    def is_real(self) -> bool:
        """Whether an iteration has begun that is computed."""
        return self._is_open and not self.is_dry

    @property
    def repeats_draws(self) -> bool:
        """Whether the random numbers of the present iteration repeat earlier ones, or may be repeated."""
        return self.is_dry or self._remembers

    def expect_backward(self) -> None:
        """Make the step of the present real iteration real, whatever the step has had so far.

        A framework may make the iteration's backward pass only in the optimizer's closure.
        """
        self._has_dry_backward = False

    def pause(self) -> None:
        """End the present iteration. What the script calls until the next one is computed."""
        if not self._is_open:
            return
        if self.is_dry or self._remembers:
            self._generators.end()
            self.calls.begin_iteration()
        if self._watches_losses:
            self._watch_losses(is_on=False)
        self.weight, self._retained = 1.0, []
        self.is_dry = self.in_block = self._is_open = self._remembers = self._has_computed = False

    def _watch_losses(self, *, is_on: bool) -> None:
        self._watches_losses = is_on
        self.watch_losses(is_on)

    def passing(self) -> _Passing:
        """Return a block in which no call is intercepted, such as those of a data set's transforms."""
        return _Passing(self, threading.get_ident() == self._thread)

    # Calls

    def call(self, site: Site, call: Call) -> Any:
        """Compute or repeat an outermost call."""
        if threading.get_ident() != self._thread or torch._C._are_functorch_transforms_active():
            return call.function(*call.args, **call.kwargs)
        if self._is_on_cuda and cuda_graphs.is_capturing():  # the graph must get all of the call's kernels
            with self.passing():
                return call.run()
        has_gradients = torch.is_grad_enabled()
        site = (*site, has_gradients)
        is_evaluation = call.module is not None and not (has_gradients and call.module.training)
        if is_evaluation:
            self.evaluations += 1
            self.has_validated |= site not in self.calls.usual
        may_be_use = (self.awaits_call or self.only_looks) and self.tells_calls
        if has_gradients and call.module is not None:
            if self.awaits_call:
                self.awaits_call = False
                if self.listener is not None:
                    self.listener.before_first_call()
                if self.watch_first_calls is not None:
                    self.watch_first_calls(call)
            if len(self._sites) < MAX_KNOWN_BACKWARDS:
                self._sites.append(site)
            if self.watch_calls is not None:
                self.watch_calls(call)
        if may_be_use and (is_evaluation or not self._is_open) and call.module is not None:
            self._tell_use(site[1:], call.module, copies=False)
            if not self.is_on:
                return call.function(*call.args, **call.kwargs)
        if is_evaluation and self._has_stepped and not has_gradients and self._stand_ins.kept:
            self._make_room_for_validation(site)
        if self._is_open and site[0] not in self._called and call.module is not None:
            self._note_module(site[0], call.module)
        calls, self.is_passing = self.calls, True
        if self._watches_losses:
            self._watch_losses(is_on=False)
        try:
            if not (self._is_open or has_gradients):  # a validation
                return call.function(*call.args, **call.kwargs)
            if not self.is_dry and (has_gradients or self._remembers) and not self._has_computed:
                self._begin_to_compute()
            if self.watcher is not None and has_gradients and call.module is not None and self._is_open:
                return self.watcher.call(site, call, functools.partial(self._make_call, site, call))
            return self._make_call(site, call)
        finally:
            self.is_passing = not self.is_on
            if calls.has_large_output and self.is_on and (self.is_dry or self._remembers):
                self._watch_losses(is_on=True)

    def _make_call(self, site: Site, call: Call) -> Any:
        if self.is_dry:
            return self.calls.dry(site, call, repeats=self.repeats)
        return self.calls.real(site, call, remembers=self._remembers and self.repeats)

    def _make_room_for_validation(self, site: Site) -> None:
        """Free the device's memory that the script has freed itself, as its validation may need all of that."""
        earlier, self._evaluated_at[site] = self._evaluated_at.get(site), self._steps
        if earlier is None or self._steps - earlier >= STEPS_BETWEEN_VALIDATIONS:
            self._stand_ins.move_to_host()
            self.calls.budget.release()

    def weights_are_taken(self, site: Site, module: nn.Module) -> None:
        """Note that the script asks for a module's `state_dict`, or copies or pickles the module."""
        if (self.awaits_call or self.only_looks) and threading.get_ident() == self._thread:
            self._tell_use(site[1:], module, copies=True)

    def _tell_use(self, site: Site, module: nn.Module, *, copies: bool) -> None:
        if self.on_use is not None:
            self.is_passing = True
            try:
                self.on_use(site, module, copies=copies)
            finally:
                self.is_passing = not self.is_on

    def _note_module(self, key: object, module: nn.Module) -> None:
        if self.on_new_module is not None and len(self._called) < MAX_MODULES:
            self._called.add(key)
            self.on_new_module(module)

    def compiled_call(self, site: Site, function: Callable[..., Any], args: Any, kwargs: Any, name: str) -> Any:
        """Compute or repeat the call of a compiled function, which may call any part of the model."""
        return self.call(site, Call(function, args, kwargs, self._model, name))

    def grad(self, site: Site, grad: Grad, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Compute or repeat a call of `autograd.grad`."""
        self._steps_without_backward = -1
        if self.is_dry and len(args) <= 3:
            grad = functools.partial(true_gradients, grad, list(self.calls.repeated))
        return self.call(site, Call(grad, args, kwargs, None, "torch.autograd.grad"))

    def _begin_to_compute(self) -> None:
        """Free what the last real iteration has left, before this one takes its memory."""
        self._has_computed = True
        if self.calls.remembers:
            self.calls.forget()
        if self._stand_ins.kept:
            self._stand_ins.free()
        if self._has_stepped and self._leaf_gradients.deferred:
            self._leaf_gradients.free()

    def retain(self, tensor: Tensor) -> None:
        """Note that the script wants the gradient of a tensor which is no leaf, in a dry iteration."""
        if type(tensor) is Tensor and not tensor.is_leaf and not any(tensor is one for one in self._retained):
            self._retained.append(tensor)

    # Backward passes

    def backward(self, backward: Callable[..., None], grad: Grad, tensors: Any, *args: Any, **kwargs: Any) -> None:
        """Run a backward pass with the iteration's weight, or leave it out. backward, grad: torch's own functions."""
        # Reentrant checkpointing makes further calls inside the script's own, on a GPU in another thread.
        if self._is_in_backward or threading.get_ident() != self._thread:
            backward(tensors, *args, **kwargs)
            return
        if self._is_on_cuda and cuda_graphs.is_capturing():
            raise cuda_graphs.hidden_backward_error("captures its backward pass in a CUDA graph")
        self._steps_without_backward = -1
        if self.listener is not None:
            self.listener.before_backward()
        if self._has_stepped:
            self._has_real_backward = self._has_dry_backward = self._has_stepped = False
            self._clippings, self._has_stray_backward = 0, True
            if self._leaf_gradients.deferred:
                self._leaf_gradients.free()
        self._has_stray_backward &= not self._is_open
        self.backward_weight = self.weight
        sites, self._sites = tuple(self._sites), []
        if self._watches_losses:
            self._watch_losses(is_on=False)
        if self.calls.scalars:
            self.calls.judge_scalars(tensors)
        self.calls.events += 1
        was_passing, self.is_passing, self._is_in_backward = self.is_passing, True, True
        try:
            if self.is_dry:
                self._leave_out_backward(grad, sites, tensors, *args, **kwargs)
            else:
                if self._stand_ins.given:
                    self._stand_ins.remove()
                self._has_real_backward = True
                if self.weight == 1:
                    backward(tensors, *args, **kwargs)
                else:
                    backward_with(self.weight, self._optimizers, backward, tensors, *args, **kwargs)
            if self.calls.remembers:
                self.calls.budget.after_backward()
        finally:
            self.is_passing, self._is_in_backward = was_passing, False
        self.awaits_call, self.only_looks, self.has_validated = True, False, False
        if self.listener is not None:
            self.listener.after_backward(sites)

    def expect_no_step(self) -> None:
        """Note that the latest backward pass may only have collected gradients, and so makes no later step real."""
        self._has_stray_backward = self.only_looks = True

    def _leave_out_backward(self, grad: Grad, sites: tuple[Site, ...], tensors: Any, *args: Any, **kwargs: Any) -> None:
        """Do what the script can see of a backward pass. The further arguments are those of `autograd.backward`."""
        calls = self.calls
        self._has_dry_backward = True
        if not self._has_real_backward:
            self._stand_ins.give()
        # An unusual call may be that of another model, such as a probe, which must get its gradients.
        may_be_other = calls.has_unusual_call or calls.has_other_model
        has_activations, calls.has_activations = calls.has_activations, False
        if has_activations:
            calls.backward_was_left_out()
        if sites in self._plain_backwards and not (may_be_other or has_activations or self._retained):
            return
        if may_be_other:
            self._note_parameters()
        options = dict(zip(_BACKWARD_OPTIONS, args, strict=False), **kwargs)
        repeated = list(calls.repeated)
        starts = listed(tensors) + [tensor for call in repeated for tensor in call.inputs if tensor.requires_grad]
        nodes = nodes_behind(starts)

        def gradients_of(inputs: Sequence[Tensor]) -> tuple[Any, ...]:
            with self.passing():
                return true_gradients(grad, repeated, tensors, inputs, options.get("grad_tensors"), allow_unused=True)

        if self._retained:
            give_retained(self._retained, functools.partial(gradients_of, self._retained))
        if leaves := other_leaves(starts, nodes, repeated, self._trained if may_be_other else self._known):
            self._leaf_gradients.give(leaves, functools.partial(gradients_of, leaves))
        elif has_activations and _frees_whole_graph(options):
            free_activations(nodes_behind(listed(tensors)) if repeated else nodes)
        elif len(nodes) > LONG_GRAPH and len(self._plain_backwards) < MAX_KNOWN_BACKWARDS:
            self._plain_backwards.add(sites)

    # Steps

    @property
    def step_has_begun(self) -> bool:
        """Whether a backward pass, real or dry, has followed the last step."""
        return not self._has_stepped and (self._has_real_backward or self._has_dry_backward)

    @property
    def step_is_dry(self) -> bool:
        """Whether the present step has had no real backward pass."""
        if self._has_stepped:  # the step's backward pass is yet to come, as in a closure
            return self.is_dry
        return not self._has_real_backward and (self._has_dry_backward or self.is_dry)

    def before_optimizer(self, optimizer: Optimizer, *, is_dry: bool) -> None:
        """Note that one of the run's optimizers begins its step. Raises `ConfigError` if backward passes are hidden."""
        self.calls.events += 1
        self.optimizer_steps += 1
        if self._steps_without_backward >= MAX_STEPS_WITHOUT_BACKWARD and self.listener is not None:
            self._refuse_gradients_of(optimizer)
        if KEPT_BUFFERS:  # the step is inside a compiled function, and may end with the node's final model
            restore_buffers()
        if not is_dry and self._stand_ins.given:
            self._stand_ins.remove()
        if self._remembers and not is_dry:  # some optimizers overwrite the gradients, as Nesterov's SGD does
            self._stand_ins.keep(optimizer)
            self._events_at_keep = self.calls.events

    def _refuse_gradients_of(self, optimizer: Optimizer) -> None:
        if any(parameter.grad is not None for group in optimizer.param_groups for parameter in group["params"]):
            fact = f"has made {self._steps_without_backward} optimizer steps in a row without a call of backward()"
            raise cuda_graphs.hidden_backward_error(fact)

    def after_optimizer(self, optimizer: Optimizer, *, is_dry: bool) -> None:
        if self._remembers and not is_dry and self.calls.events != self._events_at_keep:  # a closure has run
            self._stand_ins.keep(optimizer)

    def step_ended(self) -> None:
        """Note the end of a round of optimizer steps."""
        self._has_stepped = self.awaits_call = self.tells_calls = True
        self._sites = []
        self._steps += 1
        self._steps_without_backward += 1
        self.calls.step_ended()

    def scale_was_updated(self) -> None:
        """Note that a `GradScaler` has updated its scale. If the only optimizer has ended no step, that was skipped."""
        if len(self._optimizers) == 1 and not self._has_stepped:
            self.step_ended()
            if self.listener is not None:
                self.listener.step_was_skipped()

    def count_skipped(self, optimizer: Any) -> None:
        """Let a step that a `GradScaler` has skipped take its place in a round of several optimizers.

        Otherwise each further round would have the steps of two iterations, of which one may be dry.
        """
        own = next((one for one in self._optimizers if optimizer.param_groups is one.param_groups), None)
        if own is None or len(self._optimizers) == 1:
            return
        (no_op := NoOpStep(own)).begin()
        try:
            type(own).step(own)  # Accelerate and the schedulers watch the object's own attribute
        finally:
            no_op.restore()

    def is_dry_step_of(self, optimizer: Any) -> bool:
        """Return whether an optimizer, or a wrapper of it, is the run's and is about to make a dry step."""
        if not (self.is_on and self.step_is_dry):
            return False
        return any(optimizer.param_groups is own.param_groups for own in self._optimizers)

    def other_model_trains(self) -> None:
        """Note an optimizer outside the run, or its step. Its model gets its calls and gradients computed.

        A probe may train along with the run's model. If only the other model trains, the iteration ends.
        """
        self.calls.has_other_model = True
        trains_alone, self._steps_at_other_step = (
            self._steps_at_other_step == self.optimizer_steps,
            self.optimizer_steps,
        )
        if trains_alone:
            self.pause()
            self._has_dry_backward = False

    def clip(self, site: Site, clip: Callable[[], Any]) -> Any:
        """Clip gradients, or in a dry step return the norm that this call has returned in the last real one."""
        self._clippings += 1
        key = site, self._clippings
        if self.step_is_dry and key in self._norms:
            return None if (norm := self._norms[key]) is None else norm.clone()
        norm = clip()
        if len(self._norms) < MAX_KNOWN_BACKWARDS or key in self._norms:
            self._norms[key] = None if norm is None else norm.detach().clone()
        return norm


def _frees_whole_graph(options: dict[str, Any]) -> bool:
    return not (options.get("retain_graph") or options.get("create_graph")) and options.get("inputs") is None


class _Passing:
    def __init__(self, iterations: Iterations, is_training_thread: bool) -> None:
        # No call of another thread is intercepted anyway.
        self._iterations = iterations if is_training_thread and not iterations.is_passing else None

    def __enter__(self) -> None:
        if self._iterations is not None:
            self._iterations.is_passing = True

    def __exit__(self, *_: object) -> None:
        if self._iterations is not None:
            self._iterations.is_passing = not self._iterations.is_on


ITERATIONS = Iterations()
"""The iterations of this process, to which all patches report."""
