"""Rewritten code does what the original does, has its line numbers, and leaves no trace on the disk or in a graph."""

from __future__ import annotations

import importlib
import pickle
import py_compile
import runpy
import subprocess
import sys
import traceback
import types
from importlib.machinery import SourceFileLoader
from pathlib import Path

import pytest
import torch

from adpsgd_node.auto.loops import hooks, rewriting
from adpsgd_node.auto.loops.script_state import LEAVABLE, SCRIPT
from adpsgd_node.auto.original_code import patch_numba
from adpsgd_node.config import AUTO_VARIABLE
from adpsgd_node.settings.auto_options import AutoOptions

UNCHECKED = py_compile.PycInvalidationMode.UNCHECKED_HASH
COUNTING = '''"""The docstring."""
from __future__ import annotations

def count(x, limit: int):
    """Its own docstring."""
    n = 0
    for i in range(limit):
        n += 1
        if n % 2 == 0:
            x = x.cos()
    return x + n
'''


@pytest.fixture(autouse=True)
def forget_loops():
    for table in (LEAVABLE, SCRIPT.rounds, rewriting.SOURCES):
        table.clear()
    yield
    rewriting.SOURCES.clear()


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that writes a module, and imports it as under `--auto` with these values of `--batches`."""
    monkeypatch.setattr(SourceFileLoader, "get_code", SourceFileLoader.get_code, raising=False)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.setattr(hooks, "is_compiling", torch.compiler.is_compiling)

    def load(source: str | bytes, *batches: str, folder: str = "project") -> types.ModuleType:
        (path := tmp_path / folder / "counting.py").parent.mkdir(exist_ok=True)
        path.write_bytes(source.encode() if isinstance(source, str) else source)
        monkeypatch.syspath_prepend(path.parent)
        monkeypatch.setenv(AUTO_VARIABLE, AutoOptions(batches=batches).encode())
        rewriting.rewrite_imports()
        return importlib.import_module("counting")

    yield load
    sys.modules.pop("counting", None)


def test_a_rewritten_module_keeps_its_results_and_docstrings_and_has_no_pyc(load, tmp_path: Path) -> None:
    module = load(COUNTING)
    assert len(LEAVABLE) == 1
    assert module.count(torch.zeros(()), 3) == 4
    assert (module.__doc__, module.count.__doc__) == ("The docstring.", "Its own docstring.")
    assert type(module.__loader__) is SourceFileLoader
    assert pickle.loads(pickle.dumps(module.count)) is module.count
    assert not list(tmp_path.rglob("*.pyc"))


def test_an_ordinary_pyc_is_not_read(load, tmp_path: Path) -> None:
    (tmp_path / "project").mkdir()
    (tmp_path / "project/counting.py").write_text(COUNTING)
    cached = Path(py_compile.compile(str(tmp_path / "project/counting.py"), invalidation_mode=UNCHECKED))
    written = cached.read_bytes()
    load(COUNTING)
    assert LEAVABLE
    assert cached.read_bytes() == written


@pytest.mark.parametrize(("batches", "loops"), [((), 0), (("n",), 0), (("counting:n",), 1)])
def test_an_installed_module_is_rewritten_only_if_it_is_named(load, batches: tuple, loops: int) -> None:
    load(COUNTING, *batches, folder="site-packages")
    assert len(LEAVABLE) == loops


def test_a_traceback_has_the_lines_of_the_source(load) -> None:
    with pytest.raises(AttributeError) as raised:
        load(COUNTING).count(None, 3)
    assert traceback.extract_tb(raised.tb)[-1].line == "x = x.cos()"


def test_a_source_in_another_encoding_with_windows_line_ends_is_rewritten(load) -> None:
    source = "# coding: latin-1\nn = 0\nfor i in range(3):\n    n += 1; text = 'é'.upper()\n".replace("\n", "\r\n")
    module = load(source.encode("latin-1"))
    assert (module.n, module.text, len(LEAVABLE)) == (3, "É", 1)


def test_a_syntax_error_is_pythons_own(load) -> None:
    with pytest.raises(SyntaxError, match=r"counting\.py, line 2"):
        load("n = 0\nfor i in range(3) n += 1\n")


def test_loops_and_sums_of_other_things_are_as_before(load) -> None:
    source = """
found, text = [], ""
for i, (a, b) in enumerate(zip("xy", "XY"), 1):
    text += a.upper()
    if text == "X":
        continue
    found.append((i, b))
else:
    found.append("else")
numbers = iter(range(5))
for i in numbers:
    found.append(abs(next(numbers, -1)).real.conjugate())
"""
    module = load(source)
    assert (module.found, module.text) == ([(2, "Y"), "else", 1, 3, 1], "XY")


def test_torch_compile_builds_one_graph_and_counts_nothing(load) -> None:
    graphs = []
    compiled = torch.compile(
        load(COUNTING).count, fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph
    )
    assert [compiled(torch.zeros(()), 3).item() for _ in range(3)] == [4, 4, 4]
    assert len(graphs) == 1
    assert not SCRIPT.rounds


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_torchscript_compiles_the_source(load) -> None:
    assert torch.jit.script(load(COUNTING).count)(torch.zeros(()), 3) == 4


def test_numba_gets_the_original_bytecode(load) -> None:
    function, original = load(COUNTING).count, {}
    exec(COUNTING, original)
    bytecode = types.SimpleNamespace(get_code_object=lambda function: function.__code__)
    patch_numba(bytecode, "run")
    assert function.__code__.co_code != original["count"].__code__.co_code
    assert bytecode.get_code_object(function).co_code == original["count"].__code__.co_code


def test_deciding_whether_to_rewrite_a_module_imports_no_further_module() -> None:
    """From Python 3.12 on, `sysconfig` fails if the import that it makes at its first call leads to another call."""
    program = """
import sys
from adpsgd_node.auto.loops.rewriting import rewrite_imports
rewrite_imports()
before = set(sys.modules)
import colorsys
print(*set(sys.modules) - before)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["colorsys"]


@pytest.mark.parametrize(("name", "loops"), [("__main__", 1), ("settings", 0)])
@pytest.mark.parametrize("as_module", [False, True])
def test_an_installed_file_is_rewritten_if_runpy_runs_it_as_main(tmp_path, monkeypatch, as_module, name, loops) -> None:
    (path := tmp_path / "site-packages" / "recipe.py").parent.mkdir()
    path.write_text(COUNTING)
    monkeypatch.syspath_prepend(path.parent)
    monkeypatch.setattr(runpy, "_run_code", runpy._run_code)
    rewriting.rewrite_main_files()
    ran = runpy.run_module("recipe", run_name=name) if as_module else runpy.run_path(str(path), run_name=name)
    assert (ran["__file__"], ran["count"](torch.zeros(()), 3)) == (str(path), 4)
    assert len(LEAVABLE) == loops
