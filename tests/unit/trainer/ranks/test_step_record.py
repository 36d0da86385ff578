"""What rank 0 reads from the daemon reaches the other ranks whole."""

from __future__ import annotations

import numpy as np

from adpsgd_node.model_buffer.header import HEADER_BYTES, Command, DataParallelRank, Header, read_place, write_place
from adpsgd_node.model_buffer.rank_memory import RECORD_FIELDS
from adpsgd_node.trainer.ranks.group import new_view, read_record, write_record


def test_a_view_is_that_of_the_daemon_with_the_step_under_way() -> None:
    header, view, record = Header(np.zeros(HEADER_BYTES, np.uint8)), new_view(), np.zeros(RECORD_FIELDS, np.uint64)
    header.global_steps, header.global_samples, header.target_samples = 70, 700, 710
    header.step, header.samples = 7, 60
    header.command, header.leaving, header.exit_code = Command.STOP, 1, 143
    write_place(header, DataParallelRank(2, 5))
    write_record(record, header, 10)
    read_record(record, view)
    assert (view.global_steps, view.global_samples, view.step, view.samples) == (71, 710, 8, 70)
    assert (view.command, view.leaving, view.exit_code) == (Command.STOP, 1, 143)
    assert read_place(view) == DataParallelRank(2, 5)
    assert view.stopping
    write_record(record, header, 0)
    read_record(record, view)
    assert (view.global_samples, view.step) == (700, 7), "no step is under way"
