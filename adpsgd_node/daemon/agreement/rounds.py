"""Drive one node's participant and coordinator over the network, and start the transfer of each round."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from adpsgd_node.core.agreement.coordinator import Coordinator
from adpsgd_node.core.agreement.message import CALL_S, FINAL_ROUND, HOLD_S, Place, Report
from adpsgd_node.core.agreement.participant import (
    Answered,
    Arrived,
    Average,
    Averaged,
    Call,
    Conclude,
    Effect,
    Event,
    MembersChanged,
    Outcome,
    Participant,
    PassChanged,
    Unanswered,
)
from adpsgd_node.core.membership.member import HOLDING, Member, MemberState
from adpsgd_node.core.relay import call_address
from adpsgd_node.daemon.agreement.chunk_codes import ChunkCodes
from adpsgd_node.daemon.agreement.tree_average import TreeAverage
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.joining.transfer import REQUEST_TIMEOUT_S
from adpsgd_node.daemon.runtime.driver import Driver
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.errors import StreamBrokenError, TransportError, UnreachableError, WireError
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.net.transport import (
    BULK_BYTES,
    Method,
    Stream,
    StreamMethod,
    Transport,
    broken_after,
    check_caller_name,
)
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.agreement import (
    AverageRequest,
    PassAnswer,
    PassReport,
    decode_answer,
    decode_report,
    decode_request,
    encode_answer,
    encode_report,
    encode_request,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundsContext:
    """What `Rounds` needs of its node."""

    identity: NodeId
    run_id: RunId
    transport: Transport
    live: Callable[[], Sequence[Member]]
    engine: ExchangeIO
    throttle: Throttle
    tasks: Tasks
    is_exact: bool = False
    """Whether the user has asked for fp32 on the wire."""


class Rounds:
    """The rounds of one node."""

    def __init__(self, context: RoundsContext) -> None:
        self.members: dict[NodeId, Member] = {}
        """The nodes that may take part, the preferred coordinator first."""
        self.transfer: TreeAverage | None = None
        """The transfer of the present round, until `forget` is called."""
        self._context = context
        self._coordinator = Coordinator(random.Random())  # not the node's seeded one: a restart would repeat its keys
        self._participant: Driver[Event, Effect] = Driver(Participant(context.identity), self._execute)
        self._averaging: asyncio.Task[None] | None = None
        self._conclusion: Conclude | None = None
        self._given: Vector | None = None
        self._is_final = False
        self._changed_tensors = b""
        self._changed = Watch()
        self._log = EventLog("agreement")

    def close(self) -> None:
        self._participant.close()
        self._break_off()

    def members_changed(self) -> None:
        """Choose the nodes that may take part. The oldest one that can be called coordinates, as that changes least."""
        able = [member for member in self._context.live() if self._is_able(member)]
        able.sort(key=lambda member: (member.outbound_only, member.id.boot, member.name))
        before, self.members = tuple(self.members), {member.id: member for member in able}
        if (members := tuple(self.members)) != before:
            self._coordinator.members_changed(members, _now())
            self._participant.post(MembersChanged(members))
            self._changed.notify()

    def _is_able(self, member: Member) -> bool:
        is_sound = member.state is MemberState.ALIVE and not self._context.engine.quarantine_of(member.id)
        return member.phase in HOLDING and is_sound

    def pass_changed(self, number: int, schema: bytes, *, or_later: bool = False) -> None:
        """Announce the round toward which the script trains. This also ends a round that is under way."""
        self._participant.post(PassChanged(number, schema, or_later))

    async def take_part(self, arrived: Arrived, given: Vector | None = None, changed: bytes = b"") -> Conclude:
        """Take part in a round. If the nodes agree, `transfer` has their mean.

        given: a vector to average in place of the model. changed: this node's changed tensors that are not averaged.
        """
        self._conclusion, self._given, self._changed_tensors = None, given, changed
        self._is_final = arrived.round == FINAL_ROUND
        self._participant.post(arrived)
        await self._changed.until(lambda: self._conclusion is not None)
        assert self._conclusion is not None, "just awaited"
        return self._conclusion

    def codes(self, *, is_given: bool = False, is_final: bool = False) -> ChunkCodes:
        """Return how this node would send its model. Exchanges tell nothing of the distances of a given vector."""
        averager = self._context.engine.averager
        assert averager is not None, "a script has arrived"
        return ChunkCodes(averager, is_exact=self._context.is_exact or is_given, is_final=is_final)

    def forget(self) -> None:
        """Free the memory of the last mean, once the children have it, too."""
        self.transfer = self._given = None
        self._changed_tensors = b""

    # What peers ask

    async def answer(self, data: bytes) -> bytes:
        """Answer a `PassReport` as the coordinator."""
        request = decode_report(data)
        self.check_caller(request.run_id, request.report.source)
        return encode_answer(PassAnswer(await self._coordinate(request.report)))

    async def serve(self, stream: Stream) -> None:
        """Average with a child in the tree. The child may have heard of its place a moment before this node."""
        async with broken_after(REQUEST_TIMEOUT_S, "the node that connected sent nothing"):
            request = decode_request(await stream.receive() or b"")
        self.check_caller(request.run_id, request.source)
        await self._changed.until(lambda: self._transfer_of(request.key) is not None, CALL_S)
        if (transfer := self._transfer_of(request.key)) is None:
            raise StreamBrokenError(f"{self._context.identity.name} takes no part in this agreement")
        await transfer.serve(request.source, stream)

    def check_caller(self, run_id: RunId, source: NodeId) -> None:
        check_caller_name(source.name)
        if run_id != self._context.run_id:
            raise WireError(f"{self._context.identity.name} trains run {self._context.run_id!r}, not {run_id!r}")

    def _transfer_of(self, key: int) -> TreeAverage | None:
        return self.transfer if self.transfer is not None and self.transfer.place.key == key else None

    async def _coordinate(self, report: Report) -> Place | None:
        coordinator = self._coordinator
        coordinator.hear(report, _now())
        self._changed.notify()
        if not await self._changed.until(lambda: bool(coordinator.answer(report)), min(HOLD_S, report.patience_s)):
            coordinator.begin_due_rounds(_now())
            self._changed.notify()
        return coordinator.answer(report)

    # The participant's effects

    def _execute(self, effect: Effect) -> None:
        match effect:
            case Call(coordinator):
                self._context.tasks.start(f"report to {coordinator.name}", self._call(effect))
            case Average(place):
                self._averaging = self._context.tasks.start(f"agree with {place.nodes} nodes", self._average(effect))
            case Conclude(outcome):
                if outcome is not Outcome.AGREED:
                    self._break_off()
                self._conclusion = effect
                self._changed.notify()

    def _break_off(self) -> None:
        if self._averaging is not None and self._averaging is not asyncio.current_task():
            self._averaging.cancel()
        self._averaging = None

    async def _call(self, call: Call) -> None:
        context = self._context
        try:
            if call.coordinator == context.identity:
                place = await self._coordinate(call.report)
            else:
                address, request = self._address(call.coordinator), PassReport(context.run_id, call.report)
                answer = await context.transport.call(address, Method.REPORT, encode_report(request), timeout_s=CALL_S)
                place = decode_answer(answer).place
        except (TransportError, WireError) as error:
            self._log.debug("the coordinator of agreements does not answer", peer=call.coordinator, cause=error)
            self._participant.post(Unanswered(call))
        else:
            self._participant.post(Answered(call, place))

    async def _average(self, average: Average) -> None:
        engine, place = self._context.engine, average.place
        assert engine.averager is not None, "a script has arrived"
        try:
            transfer = TreeAverage(
                place,
                average.until,
                engine.averager,
                self.codes(is_given=self._given is not None, is_final=self._is_final),
                self._context.throttle,
                self._given,
                self._changed_tensors,
            )
            self.transfer = transfer
            self._changed.notify()
            await transfer.run(partial(self._open_parent, place))
        except (TransportError, WireError, MemoryError) as error:
            self._log.debug("an agreement has failed", nodes=place.nodes, cause=error)
            self._participant.post(Averaged(place.key, has_mean=False))
        else:
            self._participant.post(Averaged(place.key, has_mean=True))

    async def _open_parent(self, place: Place) -> Stream:
        context = self._context
        assert place.parent is not None, "the root calls nobody"
        is_large = 4 * context.engine.elements >= BULK_BYTES
        stream = await context.transport.open(self._address(place.parent), StreamMethod.AVERAGE, bulk=is_large)
        try:
            await stream.send(encode_request(AverageRequest(context.run_id, context.identity, place.key)))
        except BaseException:
            stream.cancel()
            raise
        return stream

    def _address(self, node: NodeId) -> Address:
        member = next((member for member in self._context.live() if member.id == node), None)
        if member is None:
            raise UnreachableError(f"{node.name} does not run any more")
        return call_address(member)


def _now() -> float:
    return asyncio.get_running_loop().time()
