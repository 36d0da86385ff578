"""All nodes of a tree get the same mean or none, and taking the mean leaves each node's view as it was."""

import asyncio

import numpy as np
import pytest

from adpsgd_node.checkpoint.models.kept_file import MAX_CHANGED_BYTES
from adpsgd_node.core.agreement.message import Report, places_in_tree
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.agreement.tree_average import TreeAverage
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from support.scripted_stream import ScriptedStream

LAYOUT = Layout.build([TensorSpec("w", (48,), "float32", Segment.PARAMETERS)], 64)


class Link(ScriptedStream):
    """One end of a stream between two nodes."""

    def __init__(self, change):
        super().__init__()
        self.other, self._change = self, change

    async def send(self, message):
        self.sent.append(message)
        self.other.received.put_nowait(self._change(len(self.sent), bytes(message)))

    def cancel(self):
        self.other.received.put_nowait(None)


class Tree:
    def __init__(self, nodes, changed=lambda node: b""):
        rng, until = np.random.default_rng(nodes), asyncio.get_running_loop().time() + 600
        self.ids = [NodeId(f"n{number}", 1) for number in range(nodes)]
        self.models = [(100 + rng.integers(0, 8, 48)).astype(np.float32) for _ in self.ids]
        self.nodes = {}
        for node, place in places_in_tree(1, [Report(source=node, sequence=1) for node in self.ids]).items():
            model_buffer = SharedModelBuffer.create(LAYOUT)
            self.nodes[node] = TreeAverage(
                place, until, model_buffer, ChunkAverager(model_buffer), Throttle(), None, changed(node)
            )
        self.sent_by_last = lambda _, message: message
        """Changes the messages that the last node sends to its parent."""

    async def run(self):
        """Return each node's error; None for a node that has the mean."""
        for node, model in zip(self.nodes.values(), self.models, strict=True):
            node.model_buffer.live[:] = model
        serving = []

        async def serve(parent, child, stream):
            try:
                await parent.serve(child, stream)
            finally:
                stream.cancel()

        async def open_parent(child):
            up = Link(self.sent_by_last if child == self.ids[-1] else lambda _, message: message)
            down = up.other = Link(lambda _, message: message)
            down.other = up
            serving.append(asyncio.create_task(serve(self.nodes[self.nodes[child].place.parent], child, down)))
            return up

        runs = (node.run(lambda name=name: open_parent(name)) for name, node in self.nodes.items())
        errors = await asyncio.gather(*runs, return_exceptions=True)
        await asyncio.gather(*serving, return_exceptions=True)
        return errors


def view_of(model_buffer):
    chunks = range(len(LAYOUT.chunks))
    return np.concatenate([model_buffer.read_view(chunk, np.empty(48, np.float32)).copy() for chunk in chunks])


@pytest.mark.parametrize("nodes", [2, 3, 4, 7, 12])
async def test_all_nodes_get_the_same_mean_and_keep_their_views(nodes):
    tree = Tree(nodes)
    assert await tree.run() == [None] * nodes
    mean = sum(tree.models) / np.float32(nodes)
    for node, model in zip(tree.nodes.values(), tree.models, strict=True):
        assert await node.take(lambda: True)
        assert node.model_buffer.live.tobytes() == mean.tobytes()
        np.testing.assert_array_equal(view_of(node.model_buffer), model)
        assert node.sent_bytes <= 3 * mean.nbytes


@pytest.mark.parametrize("message", [1, 2, 3])
@pytest.mark.parametrize(
    "damage", [lambda _: None, lambda _: b"noise", lambda data: data[:-1] + b"\1"], ids=["end", "noise", "bit"]
)
async def test_no_node_gets_a_mean_if_a_sum_is_damaged(message, damage):
    tree = Tree(4)
    tree.sent_by_last = lambda number, data: damage(data) if number == message else data
    assert all(isinstance(error, StreamBrokenError | WireError) for error in await tree.run())
    for node, model in zip(tree.nodes.values(), tree.models, strict=True):
        np.testing.assert_array_equal(node.model_buffer.live, model)


@pytest.mark.parametrize("value", [np.nan, np.inf, 3e38, 1e6])
async def test_a_diverged_model_reaches_no_other_node(value):
    tree = Tree(3)
    tree.models[-1][5] = value
    for error in (await tree.run())[:-1]:
        assert "not finite, or is far" in str(error)


@pytest.mark.parametrize("repeats", [1, 600_000])
async def test_all_nodes_get_the_roots_changed_tensors(repeats):
    tree = Tree(7, lambda node: node.name.encode() * repeats)
    assert await tree.run() == [None] * 7
    (root,) = (name for name, node in tree.nodes.items() if node.place.parent is None)
    assert {node.changed_tensors for node in tree.nodes.values()} == {root.name.encode() * repeats}


async def test_a_parent_cannot_send_changed_tensors_without_end():
    errors = await Tree(2, lambda _: bytes(MAX_CHANGED_BYTES + 1)).run()
    assert sum(isinstance(error, WireError) for error in errors) == 1


async def test_a_node_that_is_no_child_is_refused():
    tree = Tree(4)
    with pytest.raises(WireError, match="n3 is not expected"):
        await tree.nodes[tree.ids[0]].serve(tree.ids[3], ScriptedStream())
