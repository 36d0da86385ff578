"""What the Makefile installs for each of its verbs."""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("stamps", "verbs", "extras"),
    [
        ([], ["demo"], ["examples"]),
        ([], ["demo", "test"], ["examples", "dev"]),
        ([".ready-for-demo"], ["demo"], []),
        ([".ready-for-demo"], ["test"], ["dev"]),
        ([".ready"], ["demo", "test"], []),
    ],
    ids=str,
)
def test_demo_installs_only_what_it_needs_and_tests_get_the_rest(
    stamps: list[str], verbs: list[str], extras: list[str], tmp_path: Path
) -> None:
    for source in ("pyproject.toml", "constraints.txt", "adpsgd_node/kernels/fused.c"):
        (tmp_path / source).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / source).touch()
        os.utime(tmp_path / source, (1000, 1000))
    (tmp_path / ".venv").mkdir()
    for stamp in stamps:
        (tmp_path / ".venv" / stamp).touch()
    command = ["make", "--dry-run", "-f", ROOT / "Makefile", *verbs]
    planned = subprocess.check_output(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, text=True)
    assert re.findall(r"pip install .* -e '\.\[(\w+)\]'", planned) == extras


@pytest.mark.parametrize(("variables", "constraint"), [([], "torch"), (["TORCH=2.4.1"], "torch==2.4.1")])
def test_the_check_of_the_newest_versions_pins_torch_only_if_told_to(variables: list[str], constraint: str) -> None:
    command = ["make", "--dry-run", "check-newest", *variables]
    planned = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    assert f"echo '{constraint}' >build/newest.txt" in planned
    assert "constraints.txt" not in planned


def test_a_machine_with_a_gpu_is_given_and_checked_for_every_dependency_but_torch() -> None:
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    names = {dependency.partition(">")[0] for dependency in dependencies}
    recipe = (ROOT / "Makefile").read_text().partition("\ngpu-wheels:")[2].partition("\n\n")[0]
    assert names - set(recipe.split()) == {"torch"}
    assert [name for name in names if f'"{name}",' not in (ROOT / "benchmarks/gpu/processes.py").read_text()] == []
