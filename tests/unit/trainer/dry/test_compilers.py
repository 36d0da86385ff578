"""torch.compile and TorchScript make the same graphs of a script with dry iterations as of a plain one."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from adpsgd_node.trainer.dry.iterations import ITERATIONS
from support.dry_script import PATTERN, dry_patches, run, run_beside_plain

pytestmark = pytest.mark.extended


def layers() -> nn.Module:
    class Network(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.body = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 3))

        def forward(self, inputs):
            return self.body(inputs)

    return Network()


class Compiled:
    """Compiles one part of an iteration, and notes the graphs and their runs."""

    def __init__(self, part: str) -> None:
        self.part, self.graphs, self.dry_runs, self._call = part, [], 0, None

    def backend(self, graph: torch.fx.GraphModule, _):
        self.graphs.append([str(node.target) for node in graph.graph.nodes if node.op.startswith("call")])

        def run_graph(*inputs):
            self.dry_runs += ITERATIONS.is_dry
            return graph.forward(*inputs)

        return run_graph

    def __call__(self, script, inputs, labels):
        model = script.model

        def loss_of(inputs, labels):
            return F.cross_entropy(model(inputs), labels)

        def whole_step(inputs, labels):
            loss = loss_of(inputs, labels)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            script.optimizer.step()
            script.optimizer.zero_grad()
            return loss.detach()

        if self._call is None:
            torch.compiler.reset()
            parts = {"model": model, "function": loss_of, "step": whole_step, "optimizer": script.optimizer.step}
            if self.part == "in place":
                self._call = model.compile(backend=self.backend, fullgraph=True) or model
            else:
                is_whole = self.part in ("model", "function")
                self._call = torch.compile(parts[self.part], backend=self.backend, fullgraph=is_whole)
        if self.part == "step":
            return self._call(inputs, labels)
        if self.part == "optimizer":
            script.optimizer.zero_grad()
            (loss := loss_of(inputs, labels)).backward()
            self._call()
            return loss.detach()
        if self.part == "function":
            return script.update(self._call(inputs, labels))
        return script.update(F.cross_entropy(self._call(inputs), labels))


@pytest.mark.parametrize("part", ["model", "in place", "function", "optimizer", "step"])
def test_a_compiled_part_has_the_graphs_that_it_has_without_a_node(part: str) -> None:
    plain, compiled = Compiled(part), Compiled(part)
    options = {"optimizer": lambda parameters: torch.optim.SGD(parameters, 0.1)}
    # A step that is computed draws other numbers for its dropout.
    model = (lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))) if part == "step" else layers
    expected, outcome = run(plain, model, is_plain=True, **options), run(compiled, model, **options)
    assert plain.graphs
    assert compiled.graphs == plain.graphs
    torch.testing.assert_close(outcome.model.state_dict(), expected.model.state_dict())
    if part != "step":
        outcome.assert_repeats()
        assert not compiled.dry_runs


def test_a_scripted_model_is_repeated() -> None:
    def iteration(script, inputs, labels):
        return script.update(F.cross_entropy(script.model(inputs), labels))

    def scripted() -> nn.Module:
        return torch.jit.script(nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)))

    run_beside_plain(iteration, scripted).assert_repeats()
    run_beside_plain(iteration, scripted, repeats_calls=False)


def test_a_model_can_be_traced_and_scripted_in_a_dry_iteration() -> None:
    def iteration(script, inputs, labels):
        script.update(F.cross_entropy(script.model(inputs), labels))
        if script.number == len(PATTERN) - 1:
            for convert in (torch.jit.script, torch.fx.symbolic_trace, lambda model: torch.jit.trace(model, inputs)):
                assert torch.allclose(convert(script.model)(-inputs), script.model(-inputs))

    run(iteration, lambda: nn.Sequential(nn.Linear(4, 3), nn.Tanh()))


def test_torchscript_compiles_calls_of_autograd() -> None:
    def slope(inputs: torch.Tensor) -> list[torch.Tensor | None]:
        torch.autograd.backward([inputs.sum()])
        return torch.autograd.grad([inputs.square().sum()], [inputs])

    with dry_patches():
        assert torch.jit.script(slope)(torch.ones(1, requires_grad=True))[0] == 2
