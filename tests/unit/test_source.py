"""Rules for all source files of the product."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

from torch.utils._device import _device_constructors

ROOT = Path(__file__).parents[2]
PACKAGES = {"adpsgd_node": ROOT / "adpsgd_node", "adpsgd_cli": ROOT / "cli"}
FILES = {
    ".".join((package, *path.relative_to(folder).with_suffix("").parts)).removesuffix(".__init__"): path
    for package, folder in PACKAGES.items()
    for pattern in ("*.pyi", "*.py")  # a compiled module has only its stub
    for path in folder.rglob(pattern)
}
MAKERS = {function.__name__ for function in _device_constructors()} | {"Generator"}
"""What torch makes on the default device, unless it is told another."""


def imported_by(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            names = (f"{node.module}.{alias.name}" for alias in node.names)
            yield from (name if name in FILES else str(node.module) for name in names)


def test_no_files_import_each_other_in_a_circle() -> None:
    """Not even inside functions or for type checking."""
    imports = {module: set(imported_by(path)) for module, path in FILES.items()}
    assert "adpsgd_node.errors" in imports["adpsgd_node.config"]
    TopologicalSorter(imports).prepare()  # its error lists the circle


def placeless(tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Find calls of torch that make a tensor or generator, and leave to the script's default where."""
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    names = {call: getattr(call.func, "attr", getattr(call.func, "id", "")) for call in calls}
    # A parameter lies where the layers of its model do.
    in_models = {inner for call in calls if names[call].endswith("Parameter") for inner in ast.walk(call)}
    for call, name in names.items():
        told = any(keyword.arg == "device" for keyword in call.keywords) or (name == "Generator" and call.args)
        if name in MAKERS and not told and call not in in_models and ast.unparse(call.func) == f"torch.{name}":
            yield call.lineno, name


def test_every_tensor_of_ours_says_where_it_lies() -> None:
    """A script may have torch make tensors on a GPU, or nowhere at all."""
    assert list(placeless(ast.parse("torch.zeros(3)"))) == [(1, "zeros")]
    sources = {module: path.read_text() for module, path in FILES.items() if module.startswith("adpsgd_node")}
    found = [(module, *at) for module, text in sources.items() if "torch." in text for at in placeless(ast.parse(text))]
    assert not found, "say device=, as the script may have set another default"
