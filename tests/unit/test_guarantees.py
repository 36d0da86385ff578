"""Each guarantee of the guide has a test with real nodes that CI runs."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]
FOLDER = "tests/integration"
PROMISES = (ROOT / "docs/guide/guarantees.md").read_text().partition("## What is guaranteed")[2].partition("\n## ")[0]
CITED = {
    "No step waits": [
        "test_guarantees.py::test_steps_go_on_while_the_daemon_is_stopped",
    ],
    "Nodes that agree on a model have the same one": [
        "test_epoch_agreement.py::test_all_scripts_validate_one_model_keep_the_same_best_one_and_stop_together",
    ],
    "Exchanges keep the sum of all models": [
        "test_drain.py::test_what_a_node_learnt_stays_with_the_others",
    ],
    "Each pass over the data has every sample once": [
        "test_sharing_samples.py::test_a_plain_loop_trains_on_everything_once",
    ],
    "The seed of the node that starts a run decides the order of the samples": [
        "test_same_data.py::test_the_first_nodes_seed_holds_for_all_nodes_and_ranks",
    ],
    "A script has the epochs and the schedule of one machine": [
        "test_guarantees.py::test_two_nodes_follow_the_epochs_and_the_schedule_of_one_machine",
    ],
    "`load_state_dict` after `join` does not replace a trained model": [
        "test_guarantees.py::test_weights_that_are_loaded_after_join_do_not_replace_the_trained_model",
    ],
    "A dead node is noticed": [
        "test_partition.py::test_nodes_cut_apart_go_on_alone_and_merge_once_the_way_is_free",
    ],
    "No exchange hangs": [
        "test_guarantees.py::test_exchanges_go_on_beside_a_peer_that_has_frozen",
    ],
    "All nodes find each other again": [
        "test_partition.py::test_nodes_cut_apart_go_on_alone_and_merge_once_the_way_is_free",
    ],
    "The run's progress never goes back": [
        "test_guarantees.py::test_the_runs_progress_outlasts_each_node_that_has_made_it",
    ],
    "A restart loses at most one checkpoint interval": [
        "test_checkpoint.py::test_killed_all_at_once_the_nodes_go_on_from_the_newest_checkpoint",
    ],
    "A restart keeps the script's files, its history and its best model": [
        "test_guarantees.py::test_a_stop_and_a_kill_leave_the_scripts_files_and_its_best",
    ],
    "A damaged model or optimizer state is never used": [
        "test_checkpoint.py::test_a_damaged_newest_checkpoint_is_named_and_the_one_before_it_begins",
    ],
    "A node that was away for long copies the run's model": [
        "test_set_back.py::test_a_node_that_wakes_up_does_not_bring_its_old_model",
    ],
    "NaN, infinite or suddenly huge values do not spread": [
        "test_poison.py::test_a_node_with_a_nan_loss_stops_exchanging_and_the_others_finish",
    ],
    "Nodes that finish together agree within `--tolerance`": [
        "test_training.py::test_two_nodes_train_together_and_write_the_same_model",
        "test_likeness.py::test_when_frozen_tensors_differ_at_the_end_no_node_ends_well_and_each_keeps_its_model",
    ],
    "Scripts that end before the run's target leave the run open": [
        "test_guarantees.py::test_the_same_command_continues_an_open_run_at_the_rate_of_its_progress",
    ],
}
"""The tests of each guarantee, in `FOLDER`. `tests/properties`, `tests/simulation` and `tests/chaos` have more."""
FRAMEWORKS = "test_frameworks.py::test_two_nodes_train_one_model"


def run_by_ci() -> list[str]:
    """Return the ids of the tests that have the mark `guarantee`, and that CI does not leave out."""
    tests = [FRAMEWORKS, *(test for cited in CITED.values() for test in cited)]
    files = {f"{FOLDER}/{test.partition('::')[0]}" for test in tests}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "guarantee and not slow and not campaign"]
    listed = subprocess.run([*command, *files], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return re.findall(rf"^{FOLDER}/(.+::.+)$", listed, re.MULTILINE)


def test_the_table_of_tests_has_the_guarantees_of_the_guide() -> None:
    promised = re.findall(r"^- \*\*(.+?)\.?\*\*", PROMISES, re.MULTILINE)
    assert len(promised) == PROMISES.count("\n- ")
    assert list(CITED) == promised


def test_each_guarantee_and_each_framework_has_a_test_that_ci_runs() -> None:
    assert CITED
    assert [guarantee for guarantee, cited in CITED.items() if not cited] == []
    ids = run_by_ci()
    running = {test.partition("[")[0] for test in ids}
    assert [test for cited in CITED.values() for test in cited if test not in running] == []
    assert {f"{FRAMEWORKS}[{name}]" for name in ("Transformers", "Lightning", "Accelerate")} <= set(ids)
