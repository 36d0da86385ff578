"""The processors of a job are those of its affinity, of the quotas of all its control groups, and of Slurm."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from adpsgd_node.system.processor import usable_processors


@pytest.fixture(autouse=True)
def sixteen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    monkeypatch.setattr(os, "cpu_count", lambda: 64)


def count(folder: Path, groups: str, files: Mapping[str, str], **environ: str) -> int:
    """Count with these control groups: what the kernel says of the process, and the files of the hierarchies."""
    (folder / "cgroup").write_text(groups)
    for name, text in files.items():
        path = folder / "fs" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return usable_processors(environ, folder / "cgroup", folder / "fs")


def test_without_a_limit_the_affinity_counts_not_the_machine(tmp_path: Path) -> None:
    assert usable_processors({}, tmp_path / "none", tmp_path / "none") == 16
    assert count(tmp_path, "0::/a\n", {"a/cpu.max": "max 100000\n"}) == 16


@pytest.mark.parametrize(
    ("files", "processors"),
    [
        ({"a/b/cpu.max": "400000 100000\n"}, 4),
        ({"a/b/cpu.max": "max 100000\n", "a/cpu.max": "200000 100000\n"}, 2),
        ({"a/b/cpu.max": "200000 100000\n", "a/cpu.max": "800000 100000\n"}, 2),
        ({"cpu.max": "350000 100000\n"}, 3),  # a container is shown its own group as the topmost
        ({"a/b/cpu.max": "50000 100000\n"}, 1),
        ({"a/b/cpu.max": "6400000 100000\n"}, 16),
    ],
)
def test_the_narrowest_quota_of_nested_groups_counts(tmp_path: Path, files: dict[str, str], processors: int) -> None:
    assert count(tmp_path, "0::/a/b\n", files) == processors


@pytest.mark.parametrize(("quota", "processors"), [("300000", 3), ("-1", 16)])
def test_a_quota_of_the_first_version_of_control_groups_counts(tmp_path: Path, quota: str, processors: int) -> None:
    files = {"cpu/docker/cpu.cfs_quota_us": f"{quota}\n", "cpu/docker/cpu.cfs_period_us": "100000\n"}
    assert count(tmp_path, "5:memory:/m\n4:cpu,cpuacct:/docker/inner\n0::/\n", files) == processors


def test_a_group_outside_of_what_the_container_is_shown_leaves_the_topmost(tmp_path: Path) -> None:
    files = {"cpu.max": "200000 100000\n", "../cpu.max": "100000 100000\n"}
    assert count(tmp_path, "0::/../other\n", files) == 2


@pytest.mark.parametrize(
    ("given", "processors"),
    [
        ({"SLURM_CPUS_ON_NODE": "8"}, 8),
        ({"SLURM_CPUS_ON_NODE": "8", "SLURM_CPUS_PER_TASK": "2"}, 2),
        ({"SLURM_CPUS_ON_NODE": "64"}, 16),
        ({"SLURM_CPUS_PER_TASK": "many"}, 16),
    ],
)
def test_a_job_of_slurm_has_what_it_was_given(tmp_path: Path, given: dict[str, str], processors: int) -> None:
    assert usable_processors(given, tmp_path / "none", tmp_path / "none") == processors
