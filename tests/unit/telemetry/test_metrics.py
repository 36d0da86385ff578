"""What the metrics export, and that docs/reference/metrics.md says the same."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

from adpsgd_node.core.exchange.frame import DeclineReason, Outcome, ReconcileEnd, Role
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.telemetry.metrics import MAX_LOST, Metrics, PacketFault
from support.metrics_page import PAGE, families, with_tables


@pytest.fixture
def metrics() -> Metrics:
    return Metrics(version="1.2.3")


def sample(metrics: Metrics, name: str, /, **labels: str) -> float:
    text = "\n".join(line for line in metrics.render().decode().split("\n") if line.startswith(name))
    found = (one for family in text_string_to_metric_families(text) for one in family.samples)
    (value,) = (one.value for one in found if (one.name, one.labels) == (name, labels))
    return value


def test_the_page_has_the_metrics_and_label_values_of_the_source() -> None:
    text = PAGE.read_text()
    assert with_tables(text) == text, "run make docs"
    with pytest.raises(ValueError, match="no place for its labels"):
        with_tables(text.replace("<!-- labels -->", ""))


def test_every_label_value_is_explained(metrics: Metrics) -> None:
    text = PAGE.read_text() + PAGE.with_name("exit-codes.md").read_text()
    for name, family in families(metrics).items():
        for exported in family.samples:
            for label in exported.labels.keys() - {"le", "run", "node", "version", "algorithm"}:
                assert f"`{exported.labels[label]}`" in text, f"{name}: {exported.labels[label]}"


def test_the_process_has_its_usual_names_beside_ours(metrics: Metrics) -> None:
    exported = {family.name for family in text_string_to_metric_families(metrics.render().decode())}
    ours = {name.removeprefix("adpsgd_") for name in exported if name.startswith("adpsgd_process_")}
    assert "process_resident_memory_bytes" in ours
    assert {name for name in exported if name.startswith("process_")} == ours
    assert sample(metrics, "process_start_time_seconds") == sample(metrics, "adpsgd_process_start_time_seconds")


def test_whatever_a_script_calls_its_numbers_is_a_label(metrics: Metrics) -> None:
    names = ['say "hi"', "back\\slash", "two\nlines", "Verlust für Öl", "{a=1}, # b", ""]
    metrics.logged([Logged(name, number, 1) for number, name in enumerate(names)])
    assert [sample(metrics, "adpsgd_logged", name=name) for name in names] == list(range(len(names)))


def test_lost_members_are_named_while_they_are_lost_up_to_a_limit(metrics: Metrics) -> None:
    metrics.members_lost(f"n{number:03}" for number in reversed(range(1000)))
    assert metrics.render().count(b"adpsgd_member_lost{") == MAX_LOST
    assert sample(metrics, "adpsgd_member_lost", member="n000") == 1
    metrics.members_lost([])
    assert b"adpsgd_member_lost{" not in metrics.render()


def test_every_label_combination_is_exported_before_anything_happened(metrics: Metrics) -> None:
    for role in Role:
        for outcome in Outcome:
            assert sample(metrics, "adpsgd_exchanges_total", role=role.value, outcome=outcome.value) == 0
        for reason in DeclineReason:
            assert sample(metrics, "adpsgd_declines_total", role=role.value, reason=reason.name.lower()) == 0
    for end in ReconcileEnd:
        assert sample(metrics, "adpsgd_settles_total", outcome=end.value) == 0
    for state in MemberState:
        assert sample(metrics, "adpsgd_members", state=state.name.lower()) == 0
    for fault in PacketFault:
        assert sample(metrics, "adpsgd_rejected_packets_total", reason=fault.value) == 0


@pytest.mark.parametrize(("outcome", "timed"), [(Outcome.COMPLETE, 1), (Outcome.BROKEN, 0)])
def test_exchange_counts_its_bytes_and_if_complete_its_time_and_steps(metrics: Metrics, outcome, timed: int) -> None:
    metrics.exchange_ended(
        role=Role.INITIATOR, outcome=outcome, seconds=0.5, sent_bytes=100, received_bytes=90, steps_during=3
    )
    assert sample(metrics, "adpsgd_exchanges_total", role="initiator", outcome=outcome.value) == 1
    assert (sample(metrics, "adpsgd_bytes_sent_total"), sample(metrics, "adpsgd_bytes_received_total")) == (100, 90)
    assert sample(metrics, "adpsgd_exchange_seconds_sum", role="initiator") == 0.5 * timed
    assert sample(metrics, "adpsgd_exchange_seconds_count", role="responder") == 0
    assert sample(metrics, "adpsgd_steps_during_exchange_sum") == 3 * timed


def test_steps_follow_the_trainers_own_counter_and_are_added_if_it_counts_anew(metrics: Metrics) -> None:
    for steps, total in [(5, 5), (5, 5), (9, 9), (2, 11)]:
        metrics.trained(steps=steps, samples=32 * steps, loss=steps / 2, accuracy=steps / 16)
        assert (sample(metrics, "adpsgd_steps_total"), sample(metrics, "adpsgd_samples_total")) == (total, 32 * total)
        assert (sample(metrics, "adpsgd_loss"), sample(metrics, "adpsgd_accuracy")) == (steps / 2, steps / 16)


def test_members_no_longer_counted_fall_back_to_zero(metrics: Metrics) -> None:
    metrics.members_counted({MemberState.ALIVE: 4}, {Phase.TRAINING: 4})
    metrics.members_counted({MemberState.ALIVE: 3, MemberState.DEAD: 1}, {Phase.SETTLING: 3})
    assert sample(metrics, "adpsgd_members", state="alive") == 3
    assert sample(metrics, "adpsgd_members", state="dead") == 1
    assert sample(metrics, "adpsgd_member_phases", phase="training") == 0
    assert sample(metrics, "adpsgd_member_phases", phase="settling") == 3


def test_trainer_is_up_between_start_and_exit_and_only_restarts_are_counted(metrics: Metrics) -> None:
    metrics.trainer_started(restarted=False)
    assert sample(metrics, "adpsgd_trainer_up") == 1
    metrics.trainer_exited()
    assert sample(metrics, "adpsgd_trainer_up") == 0
    assert sample(metrics, "adpsgd_trainer_restarts_total") == 0
    metrics.trainer_started(restarted=True)
    assert sample(metrics, "adpsgd_trainer_up") == 1
    assert sample(metrics, "adpsgd_trainer_restarts_total") == 1


def test_each_remaining_event_moves_its_own_metric(metrics: Metrics) -> None:
    metrics.observe_step(0.02)
    metrics.run_progressed(steps=10, samples=320, target_samples=640)
    metrics.declined(Role.RESPONDER, DeclineReason.BUSY)
    metrics.count_reconciled(ReconcileEnd.REBOOTED)
    metrics.non_finite_chunk()
    metrics.consensus_measured(0.125)
    metrics.model_buffer_observed(pending_chunks=3, unreconciled_exchanges=2, steps_since_exchange=4)
    metrics.packet_rejected(PacketFault.RUN)
    metrics.set_insecure(insecure=True)
    metrics.loop_lagged(0.003)
    assert sample(metrics, "adpsgd_step_seconds_bucket", le="0.01") == 0
    assert sample(metrics, "adpsgd_step_seconds_bucket", le="0.025") == 1
    assert sample(metrics, "adpsgd_run_steps") == 10
    assert sample(metrics, "adpsgd_run_samples") == 320
    assert sample(metrics, "adpsgd_run_target_samples") == 640
    assert sample(metrics, "adpsgd_declines_total", role="responder", reason="busy") == 1
    assert sample(metrics, "adpsgd_settles_total", outcome="rebooted") == 1
    assert sample(metrics, "adpsgd_non_finite_chunks_total") == 1
    assert sample(metrics, "adpsgd_consensus_distance") == 0.125
    assert sample(metrics, "adpsgd_unfolded_chunks") == 3
    assert sample(metrics, "adpsgd_unsettled_exchanges") == 2
    assert sample(metrics, "adpsgd_steps_since_exchange") == 4
    assert sample(metrics, "adpsgd_rejected_packets_total", reason="run") == 1
    assert sample(metrics, "adpsgd_insecure") == 1
    assert sample(metrics, "adpsgd_event_loop_lag_seconds_count") == 1
    assert sample(metrics, "adpsgd_build_info", version="1.2.3") == 1
