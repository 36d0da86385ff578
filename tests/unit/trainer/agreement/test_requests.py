"""A node that lacks the bytes for an agreement tries less often, and for good only after a second refusal."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from adpsgd_node.core.agreement.message import round_at
from adpsgd_node.core.agreement.participant import Outcome
from adpsgd_node.model_buffer.agreement_table import Refusal
from adpsgd_node.trainer.agreement import requests
from adpsgd_node.trainer.agreement.requests import Requests
from support.joined_script import new_header

INTERVAL = 1024


class RefusingDaemon:
    """Answers at once. It refuses the first rounds for their bytes, and all others come about."""

    def __init__(self, refusals: int) -> None:
        self.header = new_header()
        self.refusals = refusals

    def wait_until(self, condition: Callable[[], bool], deadline: float) -> None:
        table = self.header.agreement
        table.refusal = Refusal.BYTES if self.refusals else Refusal.NONE
        self.refusals = max(0, self.refusals - 1)
        table.outcome, table.answered = Outcome.AGREED, table.request


@pytest.mark.parametrize(("refusals", "last_agreements"), [(0, 8), (1, 8), (2, 2)])
def test_only_a_second_refusal_for_bytes_is_final(
    monkeypatch: pytest.MonkeyPatch, refusals: int, last_agreements: int
) -> None:
    monkeypatch.setattr(requests, "inform", lambda _: None)
    daemon = RefusingDaemon(refusals)
    script = Requests(daemon.header, daemon, lambda: None, 1000)
    agreed = []
    for position in range(INTERVAL, 17 * INTERVAL, INTERVAL):
        is_chosen = script.chooses(position)
        script.trained(100.0, is_chosen=is_chosen)
        agreed.append(is_chosen and script.agree(round_at(position), lambda: None, 0, 0) is not None)
    assert sum(agreed[-8:]) == last_agreements
