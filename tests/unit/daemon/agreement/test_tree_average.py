"""All nodes of a tree get the same mean or none, and taking the mean leaves each node's view as it was."""

import asyncio

import numpy as np
import pytest

from adpsgd_node.checkpoint.models.kept_file import MAX_CHANGED_BYTES
from adpsgd_node.core.agreement.message import Report, places_in_tree
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.agreement.chunk_codes import ChunkCodes
from adpsgd_node.daemon.agreement.tree_average import TreeAverage
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer, StagedModelBuffer
from support.scripted_stream import ScriptedStream

LAYOUT = Layout.build([TensorSpec("w", (48,), "float32", Segment.PARAMETERS)], 64)
SIZES = {"first": 200_000, "scale": 50, "second": 200_000}
LARGE = Layout.build(
    [TensorSpec(name, (size,), "float32", Segment.PARAMETERS) for name, size in SIZES.items()], 1 << 18
)
SCALE = slice(200_000, 200_050)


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
    def __init__(self, nodes, changed=lambda node: b"", *, known=None, kind=SharedModelBuffer, **options):
        """known: for a large model, the largest difference that exchanges have found in each chunk."""
        rng, until = np.random.default_rng(nodes), asyncio.get_running_loop().time() + 600
        self.ids = [NodeId(f"n{number}", 1) for number in range(nodes)]
        self.models = [(100 + rng.integers(0, 8, 48)).astype(np.float32) for _ in self.ids]
        if known is not None:
            common = rng.normal(0, 0.02, LARGE.elements).astype(np.float32)
            self.models = [
                common + rng.uniform(-known / 2, known / 2, len(common)).astype(np.float32) for _ in self.ids
            ]
        self.nodes = {}
        for node, place in places_in_tree(1, [Report(source=node, sequence=1) for node in self.ids]).items():
            averager = ChunkAverager(kind.create(LAYOUT if known is None else LARGE))
            averager.distances.have_differed = True
            for chunk in range(0 if known is None else len(LARGE.chunks)):
                averager.distances.compared(chunk, known, 1.0)
            codes = ChunkCodes(averager, **{"is_exact": False} | options)
            self.nodes[node] = TreeAverage(place, until, averager, codes, Throttle(), None, changed(node))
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

    async def agree(self):
        """Return the model that all nodes have published, bit for bit."""
        assert await self.run() == [None] * len(self.ids)
        assert all([await node.take(lambda: True) for node in self.nodes.values()])
        (agreed,) = {node.model_buffer.live.tobytes() for node in self.nodes.values()}
        return np.frombuffer(agreed, np.float32)

    def bytes_per_value(self):
        """Return what the last node has sent to its parent, and what that has sent to each child."""
        last, root = self.nodes[self.ids[-1]], self.nodes[self.ids[0]]
        return last.total_bytes / LARGE.elements, root.total_bytes / LARGE.elements / len(root.place.children)


def view_of(model_buffer):
    scratch, chunks = np.empty(1 << 16, np.float32), range(len(model_buffer.layout.chunks))
    return np.concatenate([model_buffer.read_view(chunk, scratch).copy() for chunk in chunks])


@pytest.mark.parametrize("nodes", [2, 3, 4, 7, 12])
async def test_all_nodes_get_the_same_mean_and_keep_their_views(nodes):
    tree = Tree(nodes)
    np.testing.assert_allclose(await tree.agree(), sum(tree.models) / nodes, rtol=3e-7)
    for node, model in zip(tree.nodes.values(), tree.models, strict=True):
        np.testing.assert_array_equal(view_of(node.model_buffer), model)
        assert node.sent_bytes == node.total_bytes


@pytest.mark.parametrize("nodes", [2, 3, 12])
@pytest.mark.parametrize("known", [1e-2, 1e-5])
async def test_close_models_send_one_byte_for_each_value_and_small_tensors_whole(nodes, known):
    tree = Tree(nodes, known=known)
    for model in tree.models:
        model[SCALE] *= 1e-9
    agreed, mean = await tree.agree(), np.mean(tree.models, 0, np.float64)
    assert tree.bytes_per_value() == pytest.approx((1, 1), abs=0.01)
    assert np.abs(agreed - mean).max() < known / 10
    np.testing.assert_allclose(agreed[SCALE], mean[SCALE], atol=1e-16)
    for node, model in zip(tree.nodes.values(), tree.models, strict=True):
        np.testing.assert_allclose(view_of(node.model_buffer), model, atol=1e-8)


async def test_idle_chunks_send_only_their_digests_and_leave_no_delta():
    tree = Tree(4, known=0.0)
    np.testing.assert_array_equal(await tree.agree(), tree.models[0])
    assert max(tree.bytes_per_value()) < 0.001
    assert not any(node.model_buffer.pending_count() for node in tree.nodes.values())


async def test_zeros_of_both_signs_are_no_idle_chunk():
    tree = Tree(2, known=0.0)
    tree.models[0][7], tree.models[1][7] = 0.0, -0.0
    assert (await tree.agree())[7] == 0


@pytest.mark.parametrize("known", [0.0, 1e-4])
async def test_a_chunk_that_is_farther_than_expected_has_the_mean_of_the_other_nodes(known):
    tree = Tree(7, known=known)
    tree.models[-1][5] += 0.1
    agreed = await tree.agree()
    assert np.abs(agreed - np.mean(tree.models[:-1], 0, np.float64)).max() <= known / 5
    assert 4 * 65536 / LARGE.elements < tree.bytes_per_value()[1] < 1.6


@pytest.mark.parametrize("kind", [SharedModelBuffer, StagedModelBuffer])
@pytest.mark.parametrize("is_final", [False, True])
async def test_the_mean_includes_deltas_that_are_not_published(kind, is_final):
    tree = Tree(2, known=1e-3, kind=kind, is_final=is_final)
    mean = (tree.models[0] + tree.models[1]) / 2 + np.float32(0.001)
    for node, model in zip(tree.nodes.values(), tree.models, strict=True):
        for chunk, (start, stop) in enumerate(LARGE.chunks):
            node.model_buffer.add_delta(chunk, (mean - model)[start:stop])
    assert np.abs(await tree.agree() - mean).max() < (2e-7 if is_final else 1e-4)
    assert tree.bytes_per_value() == pytest.approx((1, 1), abs=0.01)


async def test_final_models_that_are_far_apart_are_not_rounded():
    tree = Tree(2, known=1e-3, is_final=True)
    np.testing.assert_array_equal(await tree.agree(), tree.models[0])


async def test_a_node_that_asks_for_fp32_gets_the_mean_without_rounding():
    tree = Tree(2, known=1e-3, is_exact=True)
    np.testing.assert_allclose(await tree.agree(), np.mean(tree.models, 0, np.float64), atol=1e-8)
    assert tree.bytes_per_value() == pytest.approx((4, 4), abs=0.01)


@pytest.mark.parametrize("message", [1, 2, 3])
@pytest.mark.parametrize(
    "damage", [lambda _: None, lambda _: b"noise", lambda data: data[:-1] + b"\1"], ids=["end", "noise", "bit"]
)
async def test_no_node_gets_a_mean_if_a_chunk_is_damaged(message, damage):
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
