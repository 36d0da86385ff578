"""`make figures` writes results into their pages, says where they come from, and measures nothing twice."""

from __future__ import annotations

import importlib
import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]
PAGE = """# Page

<!-- origin -->
<!-- end -->

Before.

<!-- a: commit 111; version 1.0; old machine -->
old a
<!-- end -->

Between.

<!-- a-b: commit 111; version 1.0; old machine -->
old a-b
<!-- end -->
"""
OTHER_PAGE = "<!-- origin -->\n<!-- end -->\n\n<!-- c: commit 111; version 1.0; old machine -->\nold c\n<!-- end -->\n"
NAMES = ("a", "a-b", "c")
VERSIONS = {"222": "2.0", "444": "1.0+"}


@pytest.fixture
def figures(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    yield importlib.import_module("figures.__main__")
    for name in [name for name in sys.modules if name.partition(".")[0] in ("figures", "machine")]:
        del sys.modules[name]


class Bench:
    """The program with three parts on two pages, which print a file's text in place of a measurement."""

    def __init__(self, figures: ModuleType, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.commit, self.version, self.machine = "222", "2.0", "new machine"
        self._figures, self._folder = figures, folder
        part = sys.modules["figures.parts"].Part
        parts = {
            name: part(name.upper(), shlex.join(["cat", str(folder / name)]), "/dev/null", "value {0[value]}".format)
            for name in NAMES
        }
        monkeypatch.setattr(figures, "PARTS", parts)
        monkeypatch.setattr(figures, "PAGES", (folder / "page.md", folder / "other.md"))
        monkeypatch.setattr(figures, "RESULTS", folder / "results")
        monkeypatch.setattr(figures.machine, "commit", lambda: self.commit)
        monkeypatch.setattr(figures.machine, "describe", lambda: self.machine)
        monkeypatch.setattr(figures.machine, "version", lambda: self.version)
        monkeypatch.setattr(figures.machine, "version_of", lambda commit: VERSIONS.get(commit, "2.0+"))
        for page, text in zip(figures.PAGES, (PAGE, OTHER_PAGE), strict=True):
            page.write_text(text)
        self.measures(value=1)

    def measures(self, **result: object) -> None:
        for name in NAMES:
            (self._folder / name).write_text(f"progress\n{json.dumps(result)}\n")

    def run(self, *arguments: str) -> str:
        """Return the first page after a run."""
        self._figures.main(arguments)
        return self._figures.PAGES[0].read_text()


@pytest.fixture
def bench(figures: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bench:
    return Bench(figures, tmp_path, monkeypatch)


def visible(page: str) -> str:
    return " ".join(re.sub(r"<!--.*-->", "", page).split())


def test_a_whole_run_replaces_the_blocks_and_names_version_and_machine_once(bench: Bench, tmp_path: Path) -> None:
    assert visible(bench.run()) == (
        "# Page This page describes version 2.0. Its tables were measured with version 2.0, on new machine. "
        f"Before. cat {tmp_path}/a value 1 Between. cat {tmp_path}/a-b value 1"
    )


def test_a_part_alone_leaves_the_others_as_they_are_until_the_next_run(bench: Bench) -> None:
    page = visible(bench.run("--parts=a"))
    assert "measured: - with version 2.0, on new machine: *A* - with version 1.0, on old machine: *A-B* Before." in page
    assert page.endswith("value 1 Between. old a-b")
    bench.measures(value=2)
    assert re.findall(r"value (\d)", bench.run()) == ["1", "2"]
    assert re.findall(r"value (\d)", bench.run("--again")) == ["2", "2"]


@pytest.mark.parametrize(
    ("first", "second", "machine"),
    [("222", "333", "new machine"), ("222", "222", "another"), ("222+", "222+", "new machine")],
)
def test_a_result_of_other_code_or_another_machine_is_measured_again(bench, first, second, machine) -> None:
    bench.commit = first
    bench.run()
    bench.commit, bench.machine = second, machine
    bench.measures(value=2)
    page = bench.run()
    assert re.findall(r"value (\d)", page) == ["2", "2"]
    assert f"<!-- a: commit {second}; " in page


def test_a_benchmark_with_a_store_of_its_own_names_its_commit(bench: Bench) -> None:
    bench.measures(value=1, commit="444")
    page = bench.run()
    assert "<!-- a: commit 444; version 1.0+; new machine -->" in page
    assert "Its tables were measured with a development version after 1.0, on" in visible(page)


def test_a_block_goes_into_the_page_that_has_it(bench: Bench, tmp_path: Path) -> None:
    assert "value" not in bench.run("--parts=c")
    assert visible((tmp_path / "other.md").read_text()).endswith(f"on new machine. cat {tmp_path}/c value 1")


def test_a_new_version_reaches_the_pages_without_any_result(bench: Bench) -> None:
    bench.version = "3.0"
    assert "describes version 3.0. Its tables were measured with version 1.0, on" in visible(bench.run("--stored"))


def test_a_small_run_touches_neither_the_page_nor_real_results(bench: Bench, tmp_path: Path) -> None:
    written = bench.run("--parts=a")
    bench.measures(value=2)
    assert bench.run("--small") == written
    (tmp_path / "page.md").write_text(PAGE)
    bench.commit = "333"
    assert bench.run("--stored") == written, "stored results are written with their own commit"


def test_a_part_that_fails_keeps_its_figures_and_the_others_go_on(bench: Bench, tmp_path: Path) -> None:
    (tmp_path / "a").unlink()
    with pytest.raises(SystemExit, match=r"failed.*: a$"):
        bench.run()
    assert re.findall(r"^old .*|value \d", (tmp_path / "page.md").read_text(), re.MULTILINE) == ["old a", "value 1"]


def test_a_block_without_an_end_does_not_swallow_the_next(figures: ModuleType) -> None:
    with pytest.raises(ValueError, match="no place for a:"):
        figures.with_block(PAGE.replace("old a\n<!-- end -->", "old a"), "a", "new", figures.Origin("", "", ""))


def test_a_part_that_no_page_has_is_measured_only_if_it_is_named(bench: Bench, tmp_path: Path, capsys) -> None:
    (tmp_path / "other.md").write_text("<!-- origin -->\n<!-- end -->\n")
    written = bench.run()
    assert "c, measured in" not in capsys.readouterr().out
    assert bench.run("--parts=c") == written
    assert "c, measured in" in capsys.readouterr().out


def test_the_real_pages_have_one_place_for_each_of_their_parts_and_a_true_origin(figures: ModuleType) -> None:
    pages = [page.read_text() for page in figures.PAGES]
    assert [figures.with_its_origin(page) for page in pages] == pages, "run make figures STORED=1"
    for name in figures.parse([]).parts:
        (page,) = (page for page in pages if figures.has_block(page, name))
        assert "\nnew figures\n" in figures.with_block(page, name, "new figures", figures.Origin("", "", ""))


def commit_all(folder: Path) -> None:
    settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    for words in (["init"], ["add", "."], ["commit", "--message=change"]):
        subprocess.run(["git", *settings, *words], cwd=folder, check=True, capture_output=True)


def test_a_commit_between_releases_does_not_count_as_a_release(figures, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(figures.machine, "ROOT", tmp_path)
    commits = []
    for changelog in ("## 0.9.0\n", "## Unreleased\n\n## 0.9.0\n", "## 0.10.0\n\n## 0.9.0\n"):
        for name in ("CHANGELOG.md", "code.py"):
            (tmp_path / name).write_text(changelog)
        commit_all(tmp_path)
        commits.append(figures.machine.commit())
    assert [figures.machine.version_of(commit) for commit in commits] == ["0.9.0", "0.9.0+", "0.10.0"]
    assert figures.machine.version_of(f"{commits[2]}, {commits[1]}+") == "0.9.0+"
    assert figures.machine.version_of("unknown") == "unknown"


def test_only_changes_beyond_documents_change_the_commit(figures, tmp_path, monkeypatch) -> None:
    def commit(*paths: str) -> None:
        for path in paths:
            (tmp_path / path).write_text(path)
        commit_all(tmp_path)

    monkeypatch.setattr(figures.machine, "ROOT", tmp_path)
    (tmp_path / "docs").mkdir()
    commit("code.py")
    first = figures.machine.commit()
    commit("README.md", "docs/plot.png")
    (tmp_path / "README.md").write_text("changed")
    assert figures.machine.commit() == first
    (tmp_path / "code.py").write_text("changed")
    assert figures.machine.commit() == f"{first}+"
    commit()
    assert figures.machine.commit() not in (first, f"{first}+")


def test_the_table_of_slow_links_has_both_speed_ups(figures: ModuleType) -> None:
    rows = {
        "one": {"loss": 2.0, "seconds": 100, "last_step_s": 100},
        "two": {"loss": 1.98, "seconds": 80, "last_step_s": 50},
    }
    assert figures.PARTS["links"].table({"tasks": {"a task": rows}}).splitlines()[2:] == [
        "| one | loss 2 in 100 s |",
        "| two | -1.0 % (2.00; 1.25) |",
    ]


def test_the_table_of_the_race_marks_a_stopped_run_and_leaves_a_missing_one_empty(figures: ModuleType) -> None:
    def row(scenario, system, *seconds, sent=0, bound=""):
        seeds = [{"seconds": one, "sent_bytes": sent, "bound": bound} for one in seconds]
        return {"scenario": scenario, "system": system, "seeds": seeds}

    rows = [row("fast", "ours", 10, 20, sent=2e9), row("fast", "one", 40, sent=840), row("slow", "ours", 80, bound=">")]
    assert figures.PARTS["time-to-loss"].table({"rows": rows}).splitlines() == [
        "| machines | ours | one |",
        "|---|---|---|",
        "| fast | 15 (2.00) | 40 |",
        "| slow | >80 |  |",
    ]


def test_the_table_of_the_everyday_script_compares_the_means_of_the_seeds(figures: ModuleType) -> None:
    alone = [{"loss": 0.4, "epochs": 12, "seconds": 200}, {"loss": 0.6, "epochs": 16, "seconds": 280}]
    nodes = [{"loss": 0.5, "epochs": 13, "seconds": 90}, {"loss": 0.51, "epochs": 14, "seconds": 110}]
    assert figures.PARTS["everyday"].table({"alone": alone, "nodes": nodes}).splitlines()[2:] == [
        "| one | 0.400, 0.600 | 12, 16 | 200, 280 |  |",
        "| 4 nodes | 0.500, 0.510 | 13, 14 | 90, 110 | +1.0 % (2.40) |",
    ]
