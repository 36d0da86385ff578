"""The registry of patches has what the package replaces, and nothing else."""

import ast
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import adpsgd_node
from adpsgd_node.system.patches import Patch

PACKAGE = Path(adpsgd_node.__file__).parent
IN_THE_SCRIPTS_PROCESS = ("auto", "trainer", "integrations", "resume", "source", "system")
SOURCES = {path: path.read_text() for name in IN_THE_SCRIPTS_PROCESS for path in (PACKAGE / name).rglob("*.py")}


def patches_in(source):
    """Return the assignments to an attribute of a foreign import, and those that put a wrapper anywhere."""
    nodes, foreign, wrappers, pairs = list(ast.walk(ast.parse(source))), set(), {"MethodType", "partialmethod"}, []
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom) and "adpsgd_node" not in ast.unparse(node):
            foreign |= {one.asname or one.name.partition(".")[0] for one in node.names}
        elif isinstance(node, ast.FunctionDef):
            inner = (one for one in node.body if isinstance(one, ast.FunctionDef))
            wrappers |= {one.name for one in inner if one.decorator_list or one.args.vararg}
        elif isinstance(node, ast.Assign):
            pairs += [(ast.unparse(one), node.value) for each in node.targets for one in getattr(each, "elts", [each])]
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") == "setattr":
            pairs.append((f"{ast.unparse(node.args[0])}.any", node.args[2]))
    found = []
    for target, value in pairs:
        if re.fullmatch(r"(?!self\b)\w+(\.\w+)+|vars\(.*", target) and target != "sys.argv":
            values = (ast.unparse(getattr(one, "func", one)) for one in getattr(value, "elts", [value]))
            if target.partition(".")[0] in foreign or wrappers & {one.removeprefix("functools.") for one in values}:
                found.append(target)
    return found


@pytest.mark.parametrize(
    "source",
    [
        "import torch.amp\ntorch.amp.GradScaler.scale = other",
        "from torch import nn\nsetattr(nn.Module, name, other)",
        "def install(library):\n def fit(*given): ...\n library.Model.fit = fit",
        "vars(optimizer)['step'] = MethodType(step, optimizer)",
    ],
)
def test_the_usual_ways_to_patch_are_found(source):
    assert len(patches_in(source)) == 1


def test_no_code_patches_without_the_registry():
    found = {path.name: targets for path, source in SOURCES.items() if (targets := patches_in(source))}
    assert found == {}, "add an entry to system/patches.py, use its `put` or `over`, and run `make docs`"


def test_each_entry_is_used():
    assert set(re.findall(r"\bPatch\.([A-Z_]+)", "".join(SOURCES.values()))) == set(Patch.__members__)


def test_an_entry_replaces_only_what_it_lists_and_can_be_undone():
    owner = SimpleNamespace(fit=1, predict=1)
    undo = Patch.KERAS.put(owner, "fit", 2)
    with pytest.raises(AssertionError, match="lists only"):
        Patch.KERAS.put(owner, "predict", 2)
    assert vars(owner) == {"fit": 2, "predict": 1}
    undo()
    assert owner.fit == 1
