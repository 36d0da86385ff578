"""What a node says of itself reaches the others as text that can be shown, or not at all."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.errors import WireError
from adpsgd_node.wire.membership import MAX_LINE_BYTES, REPORT
from adpsgd_node.wire.v1 import membership_pb2 as pb


def passed_on(report: SelfReport) -> SelfReport:
    message = pb.SelfReport(**REPORT.write(report))
    return REPORT.read(pb.SelfReport.FromString(message.SerializeToString()), "report")


@given(st.text(st.characters(), max_size=400))
def test_whatever_a_node_has_to_say_its_peers_can_read(text: str) -> None:
    heard = passed_on(SelfReport(version=text, device=text, problem=text, busy=text))
    assert heard.version == heard.device == heard.problem == heard.busy
    assert heard.problem.isprintable()
    assert len(heard.problem.encode()) <= MAX_LINE_BYTES


def test_long_text_of_several_lines_becomes_one_that_ends_in_an_ellipsis() -> None:
    heard = passed_on(SelfReport(problem="cannot write\n  to \x1b[31m/out\x1b[0m: " + "x" * 300))
    assert heard.problem.startswith("cannot write to ?[31m/out?[0m: xxx")
    assert heard.problem.endswith("x…")


def test_what_is_not_known_stays_so() -> None:
    assert passed_on(SelfReport()) == SelfReport()
    assert passed_on(SelfReport(problem="late", problem_kind="slowed")).problem_kind == "slowed"
    assert passed_on(SelfReport(loss=0.0, checkpoint_age_s=0.0)) == SelfReport(loss=0.0, checkpoint_age_s=0.0)


@pytest.mark.parametrize(
    ("message", "named"),
    [
        (pb.SelfReport(version="v" * (MAX_LINE_BYTES + 1)), "version"),
        (pb.SelfReport(device="a\nb"), "device"),
        (pb.SelfReport(problem="\x1b[2J"), "problem"),
        (pb.SelfReport(problem_kind="a\nb"), "problem_kind"),
        (pb.SelfReport(busy="\u202egnp.exe"), "busy"),
        (pb.SelfReport(loss=math.nan), "loss"),
        (pb.SelfReport(checkpoint_age_s=-1.0), "checkpoint_age_s"),
        (pb.SelfReport(exchanged_with="../a"), "exchanged_with"),
        (pb.SelfReport(exchanged_age_s=math.inf), "exchanged_age_s"),
    ],
)
def test_what_no_node_would_say_is_refused_by_name(message: pb.SelfReport, named: str) -> None:
    with pytest.raises(WireError, match=named):
        REPORT.read(message, "report")
