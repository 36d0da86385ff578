"""The shell code of the recipes for Slurm and SkyPilot does what their pages say. Small programs stand in for both."""

from __future__ import annotations

import os
import subprocess
import textwrap
from pathlib import Path

import pytest

from support.typed_page import PageCodeBlocks

pytestmark = pytest.mark.timeout(60)

PAGES = Path(__file__).parents[2] / "docs/deployment"
KILL_AFTER_S = 30
"""Time from SIGTERM to SIGKILL in SkyPilot."""


def run(recipe: str, folder: Path, programs: dict[str, str], **variables: str) -> int:
    """Run a recipe in a folder, with these shell programs in the virtual environment that the recipe activates."""
    home = folder.with_name("home")
    (environment := home / "adpsgd/bin").mkdir(parents=True, exist_ok=True)
    for name, text in {"activate": f"PATH={environment}:$PATH", **programs}.items():
        (environment / name).write_text(f"#!/bin/bash\n{text}\n")
        (environment / name).chmod(0o755)
    words = ["env", "--default-signal=HUP", "bash", "-c", recipe]
    variables |= {"PATH": os.environ["PATH"], "HOME": str(home)}
    return subprocess.run(words, cwd=folder, env=variables, check=False).returncode


SRUN = """while [[ $1 == --* ]]; do shift; done
"$@" & task=$!
until [ -e ready ]; do sleep 0.01; done
if [ "$SIGNAL" ]; then sleep 0.2; kill -"$SIGNAL" $task; fi
wait $task
exit ${SRUN_CODE:-$?}"""
NODE = """[ "$1" = up ] || exit 0
echo "$* ${!ADPSGD_*}" > started
trap 'sleep 0.1; exit 75' HUP USR1
touch ready
while [ -z "$NODE_CODE" ]; do sleep 0.01; done
exit $NODE_CODE"""
SLURM = {
    "srun": SRUN,
    "adpsgd-node": NODE,
    "scontrol": '[ "$1" = show ] && echo gpu01 || touch "$1"',
    "squeue": "echo ${STATE:-RUNNING}",
}


@pytest.mark.parametrize(
    ("variables", "code", "is_requeued"),
    [
        pytest.param({"NODE_CODE": "0"}, 0, False, id="finished"),
        pytest.param({"NODE_CODE": "1"}, 1, False, id="failed"),
        pytest.param({"SIGNAL": "TERM"}, 75, True, id="time limit"),
        pytest.param({"SIGNAL": "USR1"}, 75, True, id="warning"),
        pytest.param({"SIGNAL": "TERM", "SRUN_CODE": "1"}, 1, True, id="time limit after a lack of memory"),
        pytest.param({"SIGNAL": "TERM", "STATE": "COMPLETING"}, 75, False, id="cancelled"),
        pytest.param({"SIGNAL": "TERM", "SLURM_RESTART_COUNT": "20"}, 1, False, id="requeued too often"),
    ],
)
def test_slurm_requeues_the_job_if_a_node_was_stopped(tmp_path: Path, variables, code: int, is_requeued: bool) -> None:
    recipe = PageCodeBlocks((PAGES / "slurm.md").read_text(), "bash").take("#SBATCH")
    job = {"SLURM_JOB_NAME": "mine", "SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "gpu01", "SLURM_LOCALID": "0"}
    (folder := tmp_path / "job").mkdir()
    assert run(recipe, folder, SLURM, **job, **variables) == code
    assert set(os.listdir(folder)) == {"ready", "started", *["requeue"] * is_requeued}
    assert "epochs" not in (folder / "started").read_text().lower()


SCRIPT = """echo "$*" > started
cat train.py configs/model.yaml data/train.csv >> read
echo downloaded > data/more.csv
echo trained >> results/best.pt"""


def test_skypilot_finds_the_projects_files_and_keeps_new_ones_on_the_volume(tmp_path: Path) -> None:
    task = PageCodeBlocks((PAGES / "spot-machines.md").read_text(), "yaml").take("num_nodes")
    recipe = textwrap.dedent(task.partition("run: |\n")[2]).replace("/volume", str(tmp_path / "volume"))
    project, kept = tmp_path / "project", tmp_path / "volume/node-1"
    for launch in "12":  # the second machine gets an edited project
        for name in ("train.py", "configs/model.yaml", "data/train.csv", "results/.gitkeep", "run.key"):
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(launch)
        assert run(recipe, project, {"adpsgd-node": SCRIPT}, SKYPILOT_NODE_RANK="1") == 0
    assert (kept / "read").read_text() == "111222"
    assert (kept / "results/best.pt").read_text() == "trained\n" * 2
    assert (project / "data/more.csv").exists()
    assert not (project / "results/best.pt").exists()
    assert (kept / "run.key").is_symlink()
    words = (kept / "started").read_text().split()
    assert float(words[words.index("--drain-timeout") + 1]) <= KILL_AFTER_S - 10
