"""Make torch report the calls that a dry iteration repeats or leaves out.

Only classes and modules of torch are patched, and no object of the script. So nothing of this package gets into a
pickle or a deep copy. torch.compile takes `is_dynamo_compiling()` for a constant, and traces only the original call.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch._functorch import utils as functorch_utils
from torch.compiler import is_dynamo_compiling
from torch.jit import _builtins

from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.compiler import not_compiled, not_traced
from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.computing import Call
from adpsgd_node.trainer.dry.deferred import Deferred, resolved
from adpsgd_node.trainer.dry.iterations import ITERATIONS

LOSSES = ("cross_entropy", "nll_loss", "mse_loss", "l1_loss", "smooth_l1_loss", "binary_cross_entropy_with_logits")
"""The functions of `torch.nn.functional` whose calls are repeated if a model has large outputs. For small ones,
computing them takes no longer."""
_LOSS_MODULES = nn.modules.loss.__name__


@functools.cache
def install() -> None:
    """Patch torch, once. Before `ITERATIONS.start`, each patch only passes its call on."""
    _patch_modules()
    _patch_taking("state_dict")
    _patch_taking("__getstate__")
    _patch_moving()
    _patch_compile()
    _patch_autograd()
    _patch_scaler()
    _patch_clipping()
    ITERATIONS.watch_losses = _LossFunctions().watch


def _site_of(called: object) -> Site:
    """Return what identifies the call of a patch that has called this function."""
    caller = sys._getframe(2)
    return id(called), id(caller.f_code), caller.f_lasti


def _patch_modules() -> None:
    call = nn.Module.__call__

    @Patch.DRY_CALLS.over(nn.Module, "__call__")
    @not_traced
    def called(self: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        # A loss module of torch only calls its function, and a script may create a new one in each iteration.
        if ITERATIONS.is_passing or is_dynamo_compiling() or type(self).__module__ == _LOSS_MODULES:
            # These are the lines of torch's own function. Calling that would make each layer's call slower.
            if self._compiled_call_impl is not None:
                return self._compiled_call_impl(*args, **kwargs)
            return self._call_impl(*args, **kwargs)  # type: ignore[no-untyped-call]
        caller = sys._getframe(1)  # as in `_site_of`, which would be a further call in each step
        if type(self).__call__ is not called and caller.f_back:  # all compiled modules come through one `__call__`
            caller = caller.f_back
        site = id(self), id(caller.f_code), caller.f_lasti, self.training
        return ITERATIONS.call(site, Call(call, (self, *args), kwargs, self, type(self).__name__, True))


def _patch_taking(name: str) -> None:
    """Report a method by which a script takes a module's weights. pickle and `deepcopy` call `__getstate__`."""
    take = getattr(nn.Module, name)

    @Patch.MODEL_USES.over(nn.Module, name)
    @not_traced
    def taken(self: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if ITERATIONS.is_passing or is_dynamo_compiling():
            return take(self, *args, **kwargs)
        if not str(sys._getframe(1).f_globals.get("__name__")).startswith("adpsgd_node."):
            ITERATIONS.weights_are_taken(_site_of(self), self)
        with ITERATIONS.passing():
            return take(self, *args, **kwargs)


def _patch_moving() -> None:
    """Report that a script moves a module to another device or dtype, as it may be about to save it from there."""
    apply = nn.Module._apply

    @Patch.MODEL_USES.over(nn.Module, "_apply")
    @not_traced
    def applied(self: nn.Module, convert: Callable[[Any], Any], /, *args: Any, **kwargs: Any) -> Any:
        if ITERATIONS.is_passing or is_dynamo_compiling():
            return apply(self, convert, *args, **kwargs)  # type: ignore[no-untyped-call]
        if (first := next(self.parameters(), None)) is not None:
            converted = convert(torch.empty(0, dtype=first.dtype, device=first.device))
            if (converted.device, converted.dtype) != (first.device, first.dtype):
                ITERATIONS.weights_are_taken(_site_of(self), self)
        with ITERATIONS.passing():
            return apply(self, convert, *args, **kwargs)  # type: ignore[no-untyped-call]


def _patch_compile() -> None:
    compile_function: Callable[..., Any] = torch.compile

    @Patch.DRY_CALLS.over(torch, "compile")
    def compiling(model: Any = None, **options: Any) -> Any:
        compiled = compile_function(model, **options)
        if model is None or compiled is model or isinstance(compiled, nn.Module | type):
            return compiled
        name = getattr(model, "__name__", type(model).__name__)

        @functools.wraps(compiled)
        @not_traced
        def called(*args: Any, **kwargs: Any) -> Any:
            if is_dynamo_compiling() or ITERATIONS.is_passing:
                return compiled(*args, **kwargs)
            return ITERATIONS.compiled_call(_site_of(compiled), compiled, args, kwargs, name)

        return called


def _patch_autograd() -> None:
    backward, grad = torch.autograd.backward, torch.autograd.grad

    @Patch.DRY_BACKWARD.over(torch.autograd, "backward")
    @not_compiled
    def went_backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        if ITERATIONS.is_on:
            ITERATIONS.backward(backward, grad, tensors, *args, **kwargs)
        else:
            backward(tensors, *args, **kwargs)

    @Patch.DRY_BACKWARD.over(torch.autograd, "grad")
    @not_traced
    def differentiated(*args: Any, **kwargs: Any) -> Any:
        if is_dynamo_compiling() or ITERATIONS.is_passing:
            return grad(*args, **kwargs)
        return ITERATIONS.grad(_site_of(grad), grad, args, kwargs)

    # TorchScript knows torch's own functions by their identity, and cannot compile the patches.
    _builtins._register_builtin(went_backward, "aten::backward")
    _builtins._register_builtin(differentiated, "aten::grad")

    retain = torch.Tensor.retain_grad

    @Patch.DRY_BACKWARD.over(torch.Tensor, "retain_grad")
    @not_traced
    def retained(tensor: torch.Tensor) -> None:
        retain(tensor)
        if not is_dynamo_compiling() and ITERATIONS.is_dry:
            ITERATIONS.retain(tensor)


def _patch_scaler() -> None:
    """Let a dry step reach the optimizer without a check for infinities, and leave the scale as it is."""
    kind = torch.amp.GradScaler
    unscale, step, update = kind.unscale_, kind.step, kind.update
    is_dry_step_of = not_compiled(lambda optimizer: ITERATIONS.is_dry_step_of(optimizer))
    steps_so_far = not_compiled(lambda: ITERATIONS.optimizer_steps)

    @not_compiled
    def after_step(optimizer: Any, steps: int) -> None:
        if ITERATIONS.is_on and ITERATIONS.optimizer_steps == steps:
            ITERATIONS.count_skipped(optimizer)

    @Patch.DRY_SCALER.over(kind, "unscale_")
    @not_compiled
    def unscaled(scaler: Any, optimizer: Any) -> None:
        if not ITERATIONS.is_dry_step_of(optimizer):
            unscale(scaler, optimizer)

    @Patch.DRY_SCALER.over(kind, "step")
    @not_traced
    def stepped(scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if is_dry_step_of(optimizer):
            return optimizer.step(*args, **kwargs)
        steps = steps_so_far()
        result = step(scaler, optimizer, *args, **kwargs)
        after_step(optimizer, steps)
        return result

    @Patch.DRY_SCALER.over(kind, "update")
    @not_compiled
    def updated(scaler: Any, new_scale: Any = None) -> None:
        if not (ITERATIONS.is_on and scaler.is_enabled()) or new_scale is not None:
            update(scaler, new_scale)
        elif scaler._per_optimizer_states:  # only a real step has checked its gradients
            update(scaler, new_scale)
            ITERATIONS.scale_was_updated()


def _patch_clipping() -> None:
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        _patch_clipping_function(name)
        Patch.DRY_CLIPPING.put(nn.utils.clip_grad, name, getattr(nn.utils, name))


def _patch_clipping_function(name: str) -> None:
    clip = getattr(nn.utils, name)

    @Patch.DRY_CLIPPING.over(nn.utils, name)
    @not_traced
    def clipped(*args: Any, **kwargs: Any) -> Any:
        if is_dynamo_compiling() or not ITERATIONS.is_on:
            return clip(*args, **kwargs)
        return ITERATIONS.clip(_site_of(clip), functools.partial(clip, *args, **kwargs))


class _LossFunctions:
    """Patches the `LOSSES`, and the way into a custom `autograd.Function`, such as a fused loss.

    That is done only outside the calls of an iteration, so that no compiler or model meets the patches.
    """

    def __init__(self) -> None:
        self._patches = {name: _loss_patch(getattr(nn.functional, name)) for name in LOSSES}
        self._unwrap = functorch_utils.unwrap_dead_wrappers
        self._undo: list[Callable[[], None]] = []

    def watch(self, is_on: bool) -> None:
        while self._undo:
            self._undo.pop()()
        if is_on:
            self._undo = [Patch.DRY_LOSSES.put(nn.functional, name, patch) for name, patch in self._patches.items()]
            if ITERATIONS.is_dry:
                # `Function.apply` passes its arguments through this. A patch of `apply` would miss `f = F.apply`.
                self._undo.append(Patch.DRY_FUNCTIONS.put(functorch_utils, "unwrap_dead_wrappers", self._with_values))

    def _with_values(self, arguments: tuple[Any, ...]) -> Any:
        has_deferred = any(type(argument) in (Deferred, list, tuple) for argument in arguments)
        return self._unwrap(resolved(arguments) if has_deferred else arguments)


def _loss_patch(loss: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(loss)
    @not_traced
    def called(*args: Any, **kwargs: Any) -> Any:
        if is_dynamo_compiling() or ITERATIONS.is_passing:
            return loss(*args, **kwargs)
        return ITERATIONS.call(_site_of(loss), Call(loss, args, kwargs, None, loss.__name__))

    vars(called)["__prepare_scriptable__"] = lambda: loss  # for a script that exports its model in an iteration
    return called
