"""What a comparison runs, with which variants of AD-PSGD, and what it makes of the files that its nodes leave."""

from __future__ import annotations

import csv
import json
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_cli.compare.command import _rates
from adpsgd_cli.compare.plan import BATCH, FIXED_SETTINGS, Case, ComparePlan, Condition, Variant, parse_variant
from adpsgd_cli.compare.report import LossPoint, Report, measure_run, read_history, thinned
from adpsgd_cli.demo.plan import Task
from adpsgd_node.config import settings
from adpsgd_node.daemon.config.settings import AlgorithmName, NodeConfig, TopologyName
from adpsgd_node.errors import AdpsgdError, ConfigError
from adpsgd_node.settings.setting import SettingError
from adpsgd_node.tasks import char_lm, digits

AD, D, ALL = AlgorithmName.AD_PSGD, AlgorithmName.D_PSGD, AlgorithmName.ALLREDUCE
LOCAL_STEPS = "local steps 4: --exchanges-per-step 0.25"
SPLIT = "bipartite: --pairing=bipartite --topology ring"


def finished(folder: Path, lines: list[LossPoint], accuracy: float) -> SimpleNamespace:
    """Return what is left of a node."""
    folder.mkdir()
    rows = [{"step": 1, "samples_total": at.samples_total, "elapsed_s": at.elapsed_s, "loss": at.loss} for at in lines]
    (folder / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "result.json").write_text(json.dumps({"test_accuracy": accuracy, "test_loss": 1 - accuracy}))
    return SimpleNamespace(folder=folder, result=folder / "result.json", model=folder / "model.safetensors")


def steady(samples_per_s: float, seconds: int) -> list[LossPoint]:
    return [LossPoint(float(s), int(samples_per_s * s), 1.0 / (s + 1)) for s in range(seconds + 1)]


def test_every_algorithm_runs_under_every_condition_with_every_seed() -> None:
    plan = ComparePlan(algorithms=(AD, D), stragglers=(1.0, 10.0), slow_links=(2.0,), seeds=(0, 1))
    cases = list(plan.cases())
    assert len(cases) == len({case.folder for case in cases}) == 2 * 3 * 2
    assert [str(case.condition) for case in cases[:6]] == ["none", "none", "10x", "10x", "link 2x", "link 2x"]


def test_allreduce_has_no_run_with_a_slow_link_and_the_report_says_so(tmp_path: Path) -> None:
    plan = ComparePlan(algorithms=(AD, ALL), stragglers=(1.0,), slow_links=(2.0,), output=tmp_path)
    cases = [(case.algorithm, case.condition.slow_link) for case in plan.cases()]
    assert cases == [(AD, 1.0), (ALL, 1.0), (AD, 2.0)]
    assert "cannot be slowed" in Report(plan).markdown()


def test_only_the_last_node_is_made_slow_and_allreduce_is_told_how_many_there_are() -> None:
    plan = ComparePlan(nodes=4, samples=1000, link_mbps=100.0)
    options = plan.demo(Case(ALL, Condition(straggler=10.0), 0)).options
    common = {"--algorithm=allreduce", "--samples=1000", "--emulate-step-ms=50", "--emulate-link-mbps=100"}
    assert set(options) == {*common, "--world-size=4", "--slow=node-3=10"}
    assert "--slow-link=node-3=2" in plan.demo(Case(AD, Condition(slow_link=2.0), 0)).options
    assert not [o for o in plan.demo(Case(D, Condition(), 0)).options if "slow" in o or "world" in o]


def test_shards_are_numbered_by_node() -> None:
    plan = ComparePlan(nodes=3, shard="dirichlet:0.1").demo(Case(AD, Condition(), 5))
    assert plan.script("node-2")[-6:] == ("--shard", "dirichlet:0.1", "--shards", "3", "--shard-index", "2")
    assert "--shard" not in ComparePlan().demo(Case(AD, Condition(), 5)).script("node-2")


def test_rates_and_options_of_the_task_reach_its_script(tmp_path: Path) -> None:
    plan = ComparePlan(algorithms=(AD, ALL), lr={AD: 4e-3}, task_options=("--width", "64"), output=tmp_path)
    assert plan.demo(Case(AD, Condition(), 0)).script("node-0")[-4:] == ("--lr", "0.004", "--width", "64")
    assert "--lr" not in plan.demo(Case(ALL, Condition(), 0)).script("node-0")
    assert "ad-psgd 0.004." in Report(plan).markdown()
    assert "`--width 64`" in Report(plan).markdown()


@pytest.mark.parametrize(
    ("text", "rates"),
    [("", {}), ("1e-3", {AD: 1e-3, ALL: 1e-3}), ("ad-psgd=4e-3, allreduce = 2e-3", {AD: 4e-3, ALL: 2e-3})],
)
def test_rates_are_read_for_all_algorithms_or_for_some(text: str, rates: dict[AlgorithmName, float]) -> None:
    assert _rates(text, (AD, ALL)) == rates


def test_a_step_has_as_many_samples_as_the_tasks_take() -> None:
    assert {Task.DIGITS: digits.parse([]).batch_size, Task.CHAR_LM: char_lm.parse([]).batch_size} == BATCH


def test_ideal_is_what_nodes_do_that_never_wait() -> None:
    plan = ComparePlan(nodes=8, emulate_step_ms=50.0)
    assert plan.ideal_samples_per_s(Condition()) == pytest.approx(8 * 32 / 0.05)
    assert plan.ideal_samples_per_s(Condition(straggler=10.0)) == pytest.approx(7.1 * 32 / 0.05)
    assert plan.ideal_samples_per_s(Condition(slow_link=10.0)) == pytest.approx(8 * 32 / 0.05)


@pytest.mark.parametrize(
    ("options", "setting"),
    [
        ({"nodes": 1}, "nodes"),
        ({"algorithms": ()}, "algorithms"),
        ({"stragglers": (0.5,)}, "straggler"),
        ({"stragglers": (2.0, 2.0)}, "straggler"),
        ({"slow_links": (1e9,)}, "slow_link"),
        ({"seeds": (1, 1)}, "seeds"),
        ({"samples": 0}, "samples"),
        ({"task_options": ("--width", "64", "--lr=1")}, "task_options = '--lr=1'"),
        ({"task_options": ("--see", "1")}, "task_options = '--see'"),
        ({"task_options": ("--batch-size", "64")}, "task_options"),
        ({"lr": {AD: 0.0}}, "lr"),
        ({"lr": {AD: float("nan")}}, "lr"),
        ({"algorithms": (AD,), "lr": {ALL: 0.1}}, "lr = 'allreduce=0.1'"),
        ({"emulate_step_ms": 0.0}, "emulate_step_ms"),
        ({"time_limit_s": 0.0}, "time_limit_s"),
    ],
)
def test_unusable_option_is_refused_by_name(options: dict[str, Any], setting: str) -> None:
    with pytest.raises(SettingError, match=setting):
        ComparePlan(**options)


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--straggler=fast", "straggler = 'fast'"),
        ("--seeds=-1", "seeds = '-1'"),
        ("--algorithms=sgd", "algorithms = 'sgd'"),
        ("--lr=fast", "lr = 'fast'"),
        ("--task-options='", "task_options = "),
        ("--lr=ad-psgd=1,d-psgd", "lr = 'ad-psgd=1,d-psgd'"),
        ("--lr=sgd=1", "lr = 'sgd'"),
        ("--variant=a: --window 99", "variant 'a': window = 99: expected 1 to 64 (set by --window)"),
        ("--variant=a: --window two", "variant 'a': window = 'two'"),
        ("--variant=a: --pairing bipartite", "variant 'a': pairing = bipartite: expected pairing = any"),
    ],
)
def test_unreadable_option_is_refused_before_a_node_is_started(cli, tmp_path, option, message) -> None:
    assert message in cli.error("compare", option, f"--output={tmp_path / 'out'}")
    assert not (tmp_path / "out").exists()


def test_a_row_says_how_fast_the_middle_of_the_run_was(tmp_path: Path) -> None:
    plan = ComparePlan(nodes=2, emulate_step_ms=50.0)
    lines = [*steady(640.0, 20), LossPoint(1000.0, 12_810, 0.04)]  # the end waits for the others
    found = [finished(tmp_path / "0", lines, 0.9), finished(tmp_path / "1", steady(640.0, 20), 0.8)]
    row = measure_run(plan, Case(AD, Condition(), 3), found, complete=False)
    assert row.samples_per_s == pytest.approx(640.0)
    assert row.ideal_fraction == pytest.approx(0.5)
    assert row.samples_total == 12_810
    assert (row.algorithm, row.straggler, row.seed, row.complete) == ("ad-psgd", "none", 3, False)
    assert row.test_accuracy is None, "a run that was stopped has no agreed model"
    assert 0.04 < (row.final_loss or 0.0) < 0.06


@pytest.mark.parametrize(("alone_s", "samples_per_s"), [(20, 200), (36, 800 / 7)])
def test_the_speed_is_that_of_all_nodes_unless_one_began_near_the_end(tmp_path, alone_s, samples_per_s) -> None:
    first = steady(100.0, alone_s)
    both = [LossPoint(alone_s + second, 100 * alone_s + 200 * second, 0.1) for second in range(21 - alone_s // 2)]
    found = [finished(tmp_path / "0", first + both[1:], 0.9), finished(tmp_path / "1", both, 0.9)]
    row = measure_run(ComparePlan(nodes=2), Case(AD, Condition(), 0), found, complete=False)
    assert row.samples_per_s == pytest.approx(samples_per_s)


def test_nodes_without_a_history_make_a_row_of_nothing(tmp_path: Path) -> None:
    row = measure_run(ComparePlan(), Case(D, Condition(10.0), 0), [SimpleNamespace(folder=tmp_path)], complete=False)
    assert (row.samples_per_s, row.ideal_fraction, row.final_loss, row.samples_total) == (None, None, None, 0)


def test_a_line_that_was_cut_off_is_left_out_and_a_broken_one_is_named(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    good = json.dumps({"elapsed_s": 1.0, "samples_total": 5, "loss": None})
    path.write_text(good + "\n" + good[:20])
    (line,) = read_history(path)
    assert line.samples_total == 5
    assert line.loss != line.loss
    path.write_text("nonsense\n" + good)
    with pytest.raises(AdpsgdError, match="line 1"):
        read_history(path)


def test_a_curve_has_the_means_of_lines_that_follow_each_other() -> None:
    history = [LossPoint(float(number), 32 * number, float(number % 2)) for number in range(1, 601)]
    points = thinned(history)
    assert len(points) == 150
    assert all(point.loss == 0.5 for point in points)
    assert (points[0].samples_total, points[-1].samples_total) == (4 * 32, 600 * 32)
    assert thinned(history[:7]) == history[:7]
    assert thinned([]) == []


def test_a_variant_is_a_label_and_options_as_a_shell_would_split_them() -> None:
    assert parse_variant(LOCAL_STEPS) == Variant("local steps 4", (("exchanges_per_step", "0.25"),))
    assert parse_variant(SPLIT).options == ("--pairing=bipartite", "--topology=ring")
    assert parse_variant("c: --edges 'a:b, b:c' --edges c:d").options == ("--edges=a:b, b:c,c:d",)
    assert parse_variant("n: --no-outbound-only").options == ("--no-outbound-only",)
    assert parse_variant("n: --insecure").options == ("--insecure",)


def test_variants_stand_beside_the_algorithms_with_their_options_after_all_others() -> None:
    plan = ComparePlan(
        algorithms=(AD, D), stragglers=(1.0,), variants=(parse_variant(LOCAL_STEPS), parse_variant(SPLIT))
    )
    cases = list(plan.cases())
    assert [case.title for case in cases] == ["ad-psgd", "d-psgd", "ad-psgd (local steps 4)", "ad-psgd (bipartite)"]
    assert len({case.folder for case in cases}) == 4
    assert plan.demo(cases[0]).options == plan.demo(cases[2]).options[:-1]
    assert plan.demo(cases[2]).options[-1] == "--exchanges-per-step=0.25"
    assert "--algorithm=ad-psgd" in plan.demo(cases[3]).options


def test_folders_differ_whatever_the_labels_and_conditions() -> None:
    variants = (parse_variant("x: --window 2"), parse_variant("x link: --window 3"))
    plan = ComparePlan(stragglers=(1.0, 2.0), slow_links=(2.0,), variants=variants)
    folders = [case.folder for case in plan.cases()]
    assert len(set(folders)) == len(folders)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("no label", "variant = 'no label': expected LABEL: OPTIONS"),
        (": --window 2", "expected LABEL: OPTIONS"),
        ("a|b: --window 2", "LABEL has at most 40 letters, digits"),
        ("x" * 41 + ": --window 2", "at most 40"),
        ("a:", "variant 'a': options are missing"),
        ("a: --windw 2", "variant 'a': unrecognized arguments: --windw"),
        ("a: --windo 2", "unrecognized arguments: --windo"),
        ("a: --window", "variant 'a': argument --window: expected one argument"),
        ("a: --window 'x", "variant 'a': No closing quotation"),
        ("a: --window 2 -- train.py", "variant 'a': '--' is not an option"),
        ("a: train.py", "variant 'a': unrecognized arguments: train.py"),
        ("a: --seed 3 --window 2 --algorithm d-psgd", "variant 'a' cannot set --algorithm, --seed:"),
        ("a: --emulate-step-ms 3", "variant 'a' cannot set --emulate-step-ms: compare sets the same"),
    ],
)
def test_what_is_no_variant_is_refused_by_its_label_or_its_form(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        parse_variant(text)


def test_settings_that_must_not_vary_are_settings() -> None:
    assert {setting.name for setting in settings(NodeConfig)} >= FIXED_SETTINGS


def test_a_variant_is_checked_with_the_topology_of_the_comparison() -> None:
    assert ComparePlan(topology=TopologyName.RING, variants=(parse_variant("a: --pairing bipartite"),)).variants


def test_labels_that_would_share_a_folder_are_refused() -> None:
    with pytest.raises(ConfigError, match="variant = 'a b': expected a LABEL that no other --variant has"):
        ComparePlan(variants=(parse_variant("a b: --window 2"), parse_variant("A-b: --window 3")))


def test_the_report_is_whole_after_each_run_and_tells_plain_rows_from_variants(tmp_path: Path) -> None:
    variant, folder = parse_variant(LOCAL_STEPS), tmp_path / "report"
    plan = ComparePlan(nodes=2, variants=(variant,), output=folder)
    report, node, rows = Report(plan), finished(tmp_path / "0", steady(100.0, 10), 0.9), []
    for case in (Case(AD, Condition(10.0), 0), Case(AD, Condition(), 0, variant)):
        report.keep(case, steady(100.0, 10))
        report.add(row := measure_run(plan, case, [node], complete=False))
        rows.append(row.as_dict())
        assert json.loads((folder / "report.json").read_text())["rows"] == rows
        assert (folder / "report.png").stat().st_size > 1000
    with (folder / "report.csv").open() as file:
        titles = [(row["algorithm"], row["variant"]) for row in (*rows, *csv.DictReader(file))]
    assert titles == [("ad-psgd", ""), ("ad-psgd", "local steps 4")] * 2
    assert report.result()["variants"] == {"local steps 4": "--exchanges-per-step=0.25"}
    text = (folder / "report.md").read_text()
    assert "| ad-psgd | 10x | 0 | 100 |" in text
    assert "| ad-psgd (local steps 4) | none |" in text
    assert "local steps 4: `--exchanges-per-step=0.25`" in text
