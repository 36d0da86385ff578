"""`up` runs console commands that are written in Python, and says what to do with a notebook."""

from __future__ import annotations

import os
import sys
import sysconfig

import pytest

from adpsgd_cli.up.command import find_script, misplaced_option_warnings, with_ranks
from adpsgd_node.daemon.script.identity import as_typed, script_digest
from adpsgd_node.daemon.script.script import AUTO, Script
from adpsgd_node.errors import ConfigError

LONG_PATH = "#!/bin/sh\n'''exec' \"/my envs/bin/python\" \"$0\" \"$@\"\n' '''"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that writes a command into a folder, and makes that folder the PATH."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ))  # `with_ranks` sets variables

    def install(name, first_line="#!/usr/bin/env python3", folder="bin"):
        path = tmp_path / folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"{first_line}\nprint('trains')\n")
        path.chmod(0o755)
        os.environ["PATH"] = str(path.parent)
        return str(path)

    return install


@pytest.mark.parametrize("first_line", ["#!/usr/bin/env python3", "#!/opt/env/bin/python3.12", LONG_PATH])
def test_command_is_found_in_path(install, first_line) -> None:
    path = install("tune", first_line)
    assert find_script("tune", ["full"], module=False) == (path, "full")


def test_file_of_that_name_comes_first_but_a_folder_does_not(install, tmp_path) -> None:
    install("tune")
    path = install("litgpt")
    (tmp_path / "tune").touch()
    (tmp_path / "litgpt").mkdir()  # as in the command's own repository
    assert find_script("tune", [], module=False) == ("tune",)
    assert find_script("litgpt", [], module=False) == (path,)


def test_command_behind_a_shim_is_found_beside_python(install, monkeypatch) -> None:
    path = install("tune", folder="env")
    install("tune", "#!/usr/bin/env bash", folder="shims")
    monkeypatch.setattr(sysconfig, "get_path", lambda _: os.path.dirname(path))
    assert find_script("tune", [], module=False) == (path,)


def test_other_programs_and_unknown_names_are_refused(install) -> None:
    install("tune", "#!/bin/bash")
    with pytest.raises(ConfigError, match=r"tune \(.*/bin/tune\) is not written in Python"):
        find_script("tune", [], module=False)
    with pytest.raises(ConfigError, match=r"script tuen does not exist in .* a command in PATH"):
        find_script("tuen", [], module=False)


def test_notebook_is_refused_with_the_command_that_converts_it(install, tmp_path) -> None:
    (tmp_path / "my work.ipynb").write_text('{"cells": [], "metadata": null}')
    with pytest.raises(ConfigError, match=r"jupyter nbconvert --to script 'my work\.ipynb'.* my work\.py"):
        find_script("my work.ipynb", [], module=False)


@pytest.mark.parametrize("ranks", ["", "2"])
def test_command_is_the_script_even_if_an_argument_is_a_python_file(install, tmp_path, ranks) -> None:
    path = install("tune")
    (tmp_path / "recipe.py").touch()
    plain = (path, "recipe.py", "--", "-x")
    command = with_ranks(plain, ranks) if ranks else plain
    argv = Script.of(command).unchanged("run").argv
    assert argv[0] == sys.executable
    assert argv[argv.index(AUTO) :] == (AUTO, "run", *plain)
    assert script_digest(command) == script_digest(plain)
    assert as_typed(command) == (*["--ranks", ranks] * bool(ranks), "tune", *plain[1:]), "for other machines"


def test_installed_command_is_the_same_script_in_every_environment(install) -> None:
    digests = {script_digest((install("pytest", f"#!/{folder}/python", folder), "fit")) for folder in ("here", "there")}
    assert len(digests) == 1
    assert script_digest((install("pytest"), "test")) not in digests


def test_options_of_an_installed_command_are_not_taken_for_those_of_up(install) -> None:
    assert misplaced_option_warnings((install("pytest"), "--epochs", "3")) == []


@pytest.mark.parametrize("switch", ["--invite", "--fresh", "--adascale"])
def test_a_switch_after_the_script_is_advised_for_both_and_then_accepted(tmp_path, monkeypatch, switch: str) -> None:
    (script := tmp_path / "train.py").write_text("print()")
    monkeypatch.setattr("sys.argv", ["adpsgd-node", "up", str(script), switch, "data"])
    (warning,) = misplaced_option_warnings((str(script), switch, "data"))
    assert f"does not seem to know {switch}." in warning
    monkeypatch.setattr("sys.argv", ["adpsgd-node", "up", switch, str(script), switch, "data"])
    assert misplaced_option_warnings((str(script), switch, "data")) == []


@pytest.mark.parametrize("folder", [".", "site-packages"])
@pytest.mark.parametrize(
    "line",
    [
        "from lab.flags import parse",
        "from lab import (\n    other,  # a comment\n    flags as f,\n)",
        "import os, lab.flags",
        "from ..flags import *",
        "from .. import flags",
        "def main():\n    from .setup import parse",
    ],
)
def test_the_parser_of_a_module_is_found_anywhere_in_its_package(tmp_path, monkeypatch, folder: str, line: str) -> None:
    root = tmp_path / folder
    (root / "lab/jobs/setup").mkdir(parents=True)
    (root / "lab/flags.py").write_text("parser.add_argument('--epochs')")
    (root / "lab/unused.py").write_text("parser.add_argument('--seeds')")
    (root / "lab/jobs/setup/__init__.py").write_text("import lab.jobs.fit\nfrom lab.flags import parse")
    (root / "lab/jobs/fit.py").write_text(line)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    assert misplaced_option_warnings(("-m", "lab.jobs.fit", "--epochs", "3")) == []
    assert misplaced_option_warnings(("-m", "lab.jobs.fit", "--seeds", "a")) != []


@pytest.mark.parametrize("line", ["import tools.options", "from tools.options import parse"])
def test_an_option_of_a_parser_in_an_imported_module_is_the_scripts(tmp_path, line: str) -> None:
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/options.py").write_text("parser.add_argument('--epochs')")
    (script := tmp_path / "train.py").write_text(f"import os\n{line}\n")
    assert misplaced_option_warnings((str(script), "--epochs", "3")) == []
    assert misplaced_option_warnings((str(script), "--seeds", "a")) != []
