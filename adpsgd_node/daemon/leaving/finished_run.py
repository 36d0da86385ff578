"""Stay for other nodes once the run is finished: at its end, and after a restart, which leaves its files unchanged."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from adpsgd_node.checkpoint.extra_files import MAX_SPEC_BYTES, SPEC_FILE, decode_specs
from adpsgd_node.core.joining.adoption import STARTING
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.finishing.finish import FinalConsensus
from adpsgd_node.daemon.joining.adopt import Origin, restore_counters
from adpsgd_node.daemon.joining.best_models import BEST_LIMIT_S
from adpsgd_node.daemon.joining.donor import Donor
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.task import Watch, in_thread
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.telemetry.log import EventLog

POLL_INTERVAL_S = 5.0
"""How long to look for peers that may have continued the run: those that finished it have mostly ended."""
MAX_ASKED = 16
"""Most peers that are asked whether they have continued it."""


async def confirm_finished_with_peers(node: DaemonNode) -> bool:
    """Return whether the run is finished and this node has its model. Asks peers first, which may have continued it."""
    if not node.run_store.is_finished:
        return False
    await node.watch.until(lambda: node.phase is not Phase.JOINING or node.fatal_error is not None, POLL_INTERVAL_S)
    membership = node.session.membership  # only here, as the node may have replaced its session while it joined
    dialable = [peer.address for peer in membership.peers() if not peer.outbound_only]
    if dialable and node.run_store.is_finished:  # even a peer that is just starting may have a larger target
        await asyncio.wait([membership.greet(address) for address in dialable[:MAX_ASKED]], timeout=POLL_INTERVAL_S)
    return node.run_store.is_finished


async def load_finished_model(node: DaemonNode, engine: ExchangeIO) -> None:
    """Load the finished model from its checkpoint, so that nodes which join late can fetch it here.

    If that fails, this node logs why, and serves only its status.
    """
    checkpoint = node.checkpointing.restorer.newest(None)
    if checkpoint is None or node.training.has_model:
        return
    try:
        specs = await in_thread(partial(checkpoint.decode_extra, SPEC_FILE, MAX_SPEC_BYTES, decode_specs))
        if specs is None:  # the checkpoint does not list its tensors
            return
        model_buffer, _ = node.training.attach(specs)
    except AdpsgdError as error:
        EventLog("run").warning(
            "other nodes cannot get the finished model from this node, because this node cannot read its checkpoint; "
            "the model.safetensors of this node can still be used",
            why=error,
        )
        return
    if not await node.checkpointing.restorer.load(checkpoint, model_buffer):
        return
    engine.set_model_buffer(model_buffer)
    restore_counters(Origin(checkpoint=checkpoint), node.run_progress(), None)
    node.training.has_model = True
    node.enter(Phase.FINISHED)
    node.refresh()


async def linger(
    watch: Watch,
    membership: MembershipIo,
    finish: FinalConsensus,
    donor: Donor,
    timeout_s: float,
    stopped: Callable[[], bool],
) -> None:
    """Wait up to `timeout_s` until all nodes have finished, or `BEST_LIMIT_S` while they fetch the best model here."""
    log, loop_time = EventLog("app"), asyncio.get_running_loop().time
    if late := [member.name for member in membership.peers() if member.phase in STARTING]:
        log.info(
            "this node has finished, and waits for other nodes that still need its model",
            members=",".join(late),
            at_most_s=timeout_s,
        )

    def over() -> bool:
        """Return whether every node has the run's model. One that is just starting could fetch it nowhere else."""
        starting = any(peer.phase in STARTING for peer in membership.peers())
        return stopped() or (finish.all_finished() and not starting)

    began = loop_time()
    while not await watch.until(over, timeout_s):
        if not donor.sends_best_model or loop_time() - began >= BEST_LIMIT_S:
            log.warning(
                "this node has written the final model and ends now, although other nodes have not finished the run. "
                "If another node cannot get the final model, start this node again with --stay",
                waited_s=loop_time() - began,
            )
            return
