"""Keep this node's training when it meets a run of the same name that was started separately.

That happens when the first machine is lost with its disk, and its command is typed again: nothing tells it that the run
exists. The two *starts* differ in the time at which they began (`core.joining.adoption.is_other_start`). Gossip would
merge their states for good, so a starting node compares them before it sends or accepts any state.

If both starts are training, the run keeps one of the two models. They come from different initial values, or have
trained apart, so their average may be worse than either. Only a node of the later start is sure to notice the other
start, as a merged state has the earlier time. So that node decides.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.joining.adoption import MUCH_MORE, is_earlier_start, is_other_start
from adpsgd_node.core.joining.mismatch import OTHER_RUN_PREFIX
from adpsgd_node.core.membership.member import HOLDING, Member
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.core.run.run_state import NOTHING_KNOWN, RunState
from adpsgd_node.daemon.checkpoint.restore import Restorer
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.membership_io import JOIN_TIMEOUT_S, RUN_IS_OVER, Returning
from adpsgd_node.daemon.run.next_commands import continue_command, drop_command
from adpsgd_node.daemon.run.run_store import RunStore
from adpsgd_node.errors import JoinError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId, SchemaHash
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.limits import SCHEMA_BYTES
from adpsgd_node.wire.model import OfferRequest, OfferResponse, decode_offer_response, encode_offer_request

MAX_MESSAGE_LENGTH = 8192
"""Leaves room for two commands with the script's arguments."""


class OtherStart:
    """Decides with which nodes this one may share the run's state."""

    def __init__(
        self,
        config: NodeConfig,
        store: RunStore,
        restorer: Restorer,
        transport: Transport,
        has_model: Callable[[], bool],
        settle: Callable[[NodeId, bool], None],
    ) -> None:
        """settle: called with a peer of an earlier start, and whether this node's model is the one to keep."""
        self._config = config
        self._store = store
        self._restorer = restorer
        self._transport = transport
        self._has_model = has_model
        self._settle = settle
        self._deciding = asyncio.Lock()
        self._warned = False
        self._log = EventLog("run", max_length=MAX_MESSAGE_LENGTH)

    def as_returning(self) -> Returning:
        """Return the callbacks for membership."""
        return Returning(members=self._earlier_members, objection=self.objection, accepts=self.accepts)

    def _earlier_members(self) -> list[Address]:
        newest = self._restorer.newest(None)
        return [] if newest is None else [member.address for member in newest.manifest.members]

    async def objection(self, address: Address, is_seed: bool) -> str:
        """Return why this node must not ask the node at `address` to join; empty if it may.

        is_seed: whether the user has told this node to join there. Raises `JoinError` if the user has to choose between
        two runs, `CheckpointError`, and `TransportError` or `WireError` if there is no answer.
        """
        if not self._returns():
            return ""
        answer = await ask_without_joining(self._transport, address, self._config)
        theirs = NOTHING_KNOWN if answer is None else answer.run  # the request to join reports a run of another name
        # A finished node does not end while a member still lacks the model, so it would never begin the next run.
        if self._store.awaits_reset and theirs.finished and theirs.generation == self._store.state.generation:
            return RUN_IS_OVER
        async with self._deciding:
            if self._fits(theirs):
                return ""
            if is_seed and self._config.checkpoint.drop_own_model:
                await self._store.drop_own_model()
                return ""
        if is_seed and not self._config.target.stay:
            raise JoinError(f"this node ends, because {self._choice(address)}")
        if is_seed and not self._warned:
            self._warned = True
            self._log.warning(f"this node waits until you stop it (--stay), because {self._choice(address)}")
        return "its run was started separately, and lacks this node's training; this node's log shows what to type"

    def accepts(self, source: Member, theirs: RunState, progress: Sequence[ProgressEntry] = ()) -> bool:
        """Return whether to process a membership message with this state and these counters, before they are merged."""
        if not self._has_model():
            return self._fits(theirs)
        if is_earlier_start(theirs, self._store.state):
            if not (source.live and source.phase in HOLDING):
                return False  # after merging its state, this node would not notice the peers that have the other model
            # The peer may have heard this node's own count already.
            counted = sum(entry.samples for entry in progress if entry.node.name != self._config.name)
            kept = theirs.newest_checkpoint
            trained = max(counted, 0 if kept == self._store.state.newest_checkpoint else kept.samples)
            self._settle(source.id, self._store.samples > MUCH_MORE * trained > 0)
        return True

    def _returns(self) -> bool:
        """Return whether this node is starting, and has stored the state of a run before."""
        return self._store.is_as_stored and not self._has_model()

    def _fits(self, theirs: RunState) -> bool:
        """Return whether this node loses nothing by joining a run with this state."""
        if not self._returns() or not is_other_start(self._store.state, theirs):
            return True
        if self._restorer.newest(None) is not None:
            return False
        self._store.forget()  # its state would make the other run pass for the one that other nodes have trained
        return True

    def _choice(self, address: Address) -> str:
        """Return the rest of a message: what the run at `address` lacks, and the two commands."""
        newest = self._restorer.newest(None)
        assert newest is not None, "without a checkpoint, every run fits"
        return (
            f"the run at {address} was started separately, and lacks the {newest.manifest.run_samples} samples of "
            f"training in this node's checkpoint {newest.path}. Nothing was changed. To continue from this node's "
            f"model, type `{continue_command(self._config, self._store.key_file)}`; this machine then needs the open "
            "port, and the others join it. To give up this node's model, and join the other run, type "
            f"`{drop_command(self._config)}`"
        )


async def ask_without_joining(transport: Transport, address: Address, config: NodeConfig) -> OfferResponse | None:
    """Return what the node at an address has of the run; None if its run has another name. Raises what a call raises.

    The request for an offer has the boot number of a command, and terms that no run has. So the node refuses it, and
    keeps nothing of it, but its answer has the state.
    """
    request = OfferRequest(
        protocol=PROTOCOL_VERSION,
        run_id=RunId(config.run),
        schema=SchemaHash(bytes(SCHEMA_BYTES)),
        source=NodeId(config.name, 0),
        terms=TrainingTerms("none"),
    )
    data = encode_offer_request(request)
    answer = decode_offer_response(await transport.call(address, Method.OFFER, data, timeout_s=JOIN_TIMEOUT_S))
    has_other_name = answer.refusal is not None and answer.refusal.detail.startswith(OTHER_RUN_PREFIX)
    return None if has_other_name else answer
