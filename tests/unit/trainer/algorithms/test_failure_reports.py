"""A failure of one trainer is known to all before any of them ends because of it."""

from __future__ import annotations

import threading

from adpsgd_node.errors import PeerLostError
from adpsgd_node.trainer.algorithms.baselines.world import FailureReports

LIMIT_S = 20.0


class Store:
    """The part of torch's `TCPStore` that reports use, with the order of what happens."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self._values: dict[str, str] = {}
        self._changed = threading.Condition()

    def set(self, key: str, value: str) -> None:
        with self._changed:
            self.events.append(key)
            self._values[key] = value
            self._changed.notify_all()

    def get(self, key: str) -> bytes:
        with self._changed:
            if not self._changed.wait_for(lambda: key in self._values, LIMIT_S):
                raise RuntimeError("timed out")
            return self._values[key].encode()

    def wait(self, keys: list[str], *_: object) -> None:
        for key in keys:
            self.get(key)


def test_no_trainer_waits_for_others_that_end_because_of_a_failure() -> None:
    store, heard = Store(), threading.Event()
    errors: list[PeerLostError] = []

    def on_failure(error: PeerLostError) -> None:
        errors.append(error)
        heard.set()

    reports = [FailureReports(rank, 2, "n", lambda rank=rank: store.events.append(f"known {rank}")) for rank in (0, 1)]
    for each in reports:
        each.listen(store, on_failure)
    reports[1].tell(store, AttributeError("no attribute 'uuid'"))
    assert heard.wait(LIMIT_S)
    assert "failed with AttributeError: no attribute 'uuid'" in str(errors[0])
    assert store.events.index("known 1") < store.events.index("failed")
    assert store.events.index("known 0") < store.events.index("heard 0")
