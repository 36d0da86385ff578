"""All-reduce: the trainers average their gradients directly; the daemons only connect them (`rendezvous`)."""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import replace

from adpsgd_node.daemon.algorithms.algorithm import Algorithm
from adpsgd_node.daemon.algorithms.baselines.rendezvous import trainer_address
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.wire.trainer import Go


class AllReduce(Algorithm):
    """All-reduce at one node."""

    averages = False
    gossips = False
    steps_together = True
    cannot_return = (
        "with --algorithm allreduce, a restarted script cannot continue alone: restart all nodes, and training "
        "continues from the newest checkpoints"
    )

    async def wait_for_nodes(self, go: Go, model_buffer: ModelBuffer, port: int) -> Go:
        """Wait until the group is complete; add this node's place in the group to `go`."""
        own = trainer_address(self._context.membership.swim.self_member.address, port)
        place = await self._rendezvous.wait_for_group(own)
        size = len(place.world.members)
        return replace(go, world_size=size, rank=place.rank, rendezvous=place.rendezvous)

    def watch_required_nodes(self, model_buffer: ModelBuffer) -> Coroutine[None, None, AdpsgdError]:
        """Return a coroutine that waits until a node of the group is missing, and returns the reason."""
        return self._rendezvous.wait_until_lost(model_buffer.header)
