"""One process writes items that several others read, each at its own pace; none is overwritten before all have it."""

from __future__ import annotations

import os

import numpy as np

from adpsgd_node.model_buffer.rank_memory import RankMemory
from adpsgd_node.model_buffer.ring import RingBuffer


def ring(length: int = 4, readers: int = 2) -> tuple[RingBuffer, RingBuffer]:
    """Return the writer's and a reader's view of one ring."""
    memory = np.zeros(RingBuffer.size(np.int64, length, 3), np.uint8)
    return RingBuffer(memory, np.int64, length, 3, readers), RingBuffer(memory, np.int64, length, 3, readers)


def test_readers_see_what_is_published_in_order() -> None:
    writer, reader = ring()
    writer.next()[:] = 1
    writer.next(1)[:] = 2
    assert reader.written == 0
    writer.publish(2)
    assert reader.written == 2
    assert [reader.item(number).tolist() for number in range(2)] == [[1, 1, 1], [2, 2, 2]]


def test_the_slowest_reader_decides_how_much_room_there_is() -> None:
    writer, reader = ring()
    writer.publish(4)
    assert writer.room == 0
    reader.release(1, 4)
    assert writer.room == 0
    reader.release(2, 1)
    assert writer.room == 1
    writer.next()[:] = 5
    writer.publish()
    assert reader.item(4).tolist() == [5, 5, 5]
    assert writer.room == 0


def test_another_rank_maps_the_same_memory() -> None:
    first = RankMemory.create(readers=3, slots=2, rows=2)
    second = RankMemory.attach(os.dup(first.fd))
    for one, other in ((first.records, second.records), (first.draws, second.draws), (first.orders, second.orders)):
        one.next()[-1] = 7
        one.publish()
        assert other.item(0)[-1] == 7
        other.release(3, 1)
        assert one.room == one.length - 1
    first.close()
    second.close()
