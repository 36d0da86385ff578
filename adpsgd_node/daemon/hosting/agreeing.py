"""Bring a node whose training has ended to the run's result, with or without its script."""

from __future__ import annotations

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.wire.trainer import Agreed


async def agree(node: DaemonNode, model_buffer: ModelBuffer) -> Agreed:
    """Average until the models of all nodes agree, and decide how the run ends. Raises `PoisonedError`."""
    session = node.session

    async def choose(agreed: bool) -> str:
        """Return the file of the run's best model if that is the result, else an empty text."""
        if agreed:  # a node may have been declared dead during the averaging
            await session.best_models.take_from_volume(model_buffer, node.training.frozen)
        best = await session.best_models.choose() if agreed else None
        node.run_store.decide_end(data_trained=session.samples.all_trained)
        if node.run_store.ended_early:  # the run continues from this checkpoint's position in the data
            await session.samples.collect()
        return "" if best is None else await session.best_models.fetch(best, model_buffer, node.training.frozen)

    node.enter(Phase.SETTLING)
    # Nodes on other volumes hear of this model during the averaging, before any of them chooses.
    await session.best_models.take_from_volume(model_buffer, node.training.frozen)
    return await session.finish.conclude(model_buffer, choose)
