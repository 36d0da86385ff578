"""Serve the requests in the model buffer's `AgreementTable`, by which a script gets an agreed or a kept model."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.checkpoint.models.kept_file import (
    AVERAGE_FILE,
    BUFFERS_FILE,
    CHANGED_FILE,
    OWN_CHANGED_FILE,
    read_changed,
    read_vector,
    write_changed,
    write_vector,
)
from adpsgd_node.core.agreement.budget import Allowance
from adpsgd_node.core.agreement.message import (
    CALL_S,
    FINAL_ROUND,
    NO_ROUND,
    ROUNDS_AT_POSITION,
    KeptModel,
    is_of_average,
    most_copies_sent,
)
from adpsgd_node.core.agreement.participant import Arrived, Outcome
from adpsgd_node.daemon.agreement.kept_models import KeptModels
from adpsgd_node.daemon.agreement.rounds import Rounds
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.frequency import Frequency
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.runtime.task import Tasks, in_thread
from adpsgd_node.errors import CheckpointError
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.agreement_table import AgreementTable, Refusal, Stage
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.metrics import Metrics

VOTE_POLL_S = 0.1
"""Pause between two comparisons with the coordinator while a script waits for votes. Gossip would take seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestsContext:
    """What `ScriptRequests` needs of its node."""

    membership: MembershipIo
    engine: ExchangeIO
    frequency: Frequency
    metrics: Metrics
    tasks: Tasks
    may_share_model: Callable[[], bool]
    """Returns whether this node has the run's model, and may send it to others."""
    run_has_ended: Callable[[], bool]
    wake_trainer: Callable[[], None]


class ScriptRequests:
    """Follows the table of one node, through restarts of its script."""

    def __init__(self, rounds: Rounds, kept: KeptModels, context: RequestsContext) -> None:
        self._rounds = rounds
        self._kept = kept
        self._context = context
        self._due = NO_ROUND
        """The round that the coordinator was last told."""
        self._request = 0
        self._serving: asyncio.Task[None] | None = None
        self._log = EventLog("agreement")

    def follow(self, model_buffer: ModelBuffer) -> None:
        """Act on what the trainer has written since the last call."""
        table = model_buffer.header.agreement
        request, due = table.request, table.due  # the trainer writes `request` last
        if due != self._due:
            self._due = due
            self._rounds.pass_changed(due, model_buffer.layout.schema, or_later=bool(table.or_later))
        if request not in (self._request, table.answered):
            self._stop_serving()
            self._request = request
            self._serving = self._context.tasks.start(
                "serve the script's agreement", self._serve(model_buffer, request)
            )

    def script_ended(self, model_buffer: ModelBuffer | None) -> None:
        """Stop all work for a trainer that has ended. Each chunk of the model buffer is whole between two awaits."""
        self._stop_serving()
        self._rounds.forget()
        self._request = 0
        if model_buffer is not None:
            for _ in self._kept.put_back(model_buffer):  # the next script begins with the published model
                pass
            table = model_buffer.header.agreement
            table.due, table.answered = NO_ROUND, table.request
            self.follow(model_buffer)

    def _stop_serving(self) -> None:
        if self._serving is not None:
            self._serving.cancel()
            self._serving = None

    async def _serve(self, model_buffer: ModelBuffer, request: int) -> None:
        table = model_buffer.header.agreement
        match Stage(table.stage):
            case Stage.ESTIMATE:
                self._estimate(model_buffer)
            case Stage.AVERAGE:
                await self._average(model_buffer, table)
            case Stage.TAKE:
                table.is_done = await self._take(model_buffer, lambda: table.request == request)
                self._rounds.forget()
            case Stage.LIST:
                numbers = [
                    number for model in await self._kept.of_peers(model_buffer.layout.schema) for number in model
                ]
                table.kept = type(table.kept)(*numbers)
            case Stage.FETCH:
                table.is_done = await self._kept.fetch(KeptModel(table.round, table.kept_steps), model_buffer)
            case Stage.SHOW:
                is_free = self._context.may_share_model() or model_buffer is not self._context.engine.model_buffer
                table.is_done = is_free and await self._kept.show(table.file.decode(), model_buffer)
            case Stage.PUT_BACK:
                for _ in self._kept.put_back(model_buffer):
                    await asyncio.sleep(0)  # the loop may answer pings
            case Stage.VOTE:
                await self._follow_votes()
            case Stage.NOTHING:
                self._rounds.forget()
        table.answered = request
        self._context.wake_trainer()

    async def _take(self, model_buffer: ModelBuffer, is_awaited: Callable[[], bool]) -> bool:
        transfer = self._rounds.transfer
        assert transfer is not None, "the trainer asks only after an agreement"
        path, is_average = self._average_file(model_buffer), is_of_average(model_buffer.header.agreement.round)
        try:
            if is_average:
                await in_thread(lambda: write_vector(path, transfer.mean()))
            elif (buffers := transfer.buffers()).size:
                await in_thread(lambda: write_vector(path.with_name(BUFFERS_FILE), [buffers]))
            if not is_average:
                await in_thread(lambda: write_changed(path.with_name(CHANGED_FILE), transfer.changed_tensors or b""))
        except OSError:  # checkpoints report a full disk
            return False
        return is_average or await transfer.take(is_awaited)

    def _average_file(self, model_buffer: ModelBuffer) -> Path:
        return self._kept.folder(model_buffer.layout.schema) / AVERAGE_FILE

    def _estimate(self, model_buffer: ModelBuffer) -> None:
        context, table, members = self._context, model_buffer.header.agreement, self._rounds.members
        elements, copies = model_buffer.layout.elements, most_copies_sent(len(members))
        codes = self._rounds.codes(is_given=is_of_average(table.round))
        model_bytes = codes.expected_bytes
        table.refusal = Refusal.NONE
        if len(members) < 2 or not context.may_share_model():
            table.refusal = Refusal.NOT_NOW
        elif not context.frequency.reserve_for_agreements(
            copies * model_bytes / elements, elements, table.interval_steps
        ):
            table.refusal = Refusal.BYTES
        # The fastest peer shows what this node's own link can do. A peer on a slow link stays out by itself.
        bytes_per_s = max(map(context.engine.bytes_per_s, members), default=0.0)
        table.link_s = max(copies * model_bytes / bytes_per_s if bytes_per_s else 0.0, codes.processor_s())

    async def _average(self, model_buffer: ModelBuffer, table: AgreementTable) -> None:
        loop = asyncio.get_running_loop()
        began, number = loop.time(), table.round
        arrived = Arrived(
            round=number,
            schema=model_buffer.layout.schema,
            allowance=Allowance(patience_s=table.patience_s, transfer_s=table.transfer_s, limit_s=table.limit_s),
            steps=model_buffer.header.global_steps,
            saved=table.saved,
        )
        try:
            path, elements = self._average_file(model_buffer), model_buffer.layout.elements
            average = await in_thread(lambda: read_vector(path, elements)) if is_of_average(number) else None
        except CheckpointError:
            table.outcome = Outcome.MISSED
            return
        changed = await in_thread(lambda: read_changed(path.with_name(OWN_CHANGED_FILE))) if average is None else b""
        concluded = await self._rounds.take_part(arrived, average, changed)
        place, transfer = concluded.place, self._rounds.transfer
        table.outcome, table.waited_s = concluded.outcome, concluded.waited_s
        table.key, table.nodes, table.steps = place.key, place.nodes, place.steps
        table.saved_differently = place.saved_differently.encode()
        sent_bytes = 0 if transfer is None else transfer.sent_bytes
        if concluded.outcome is Outcome.AGREED and transfer is not None:  # children may still be getting theirs
            sent_bytes = transfer.total_bytes
        else:
            self._rounds.forget()
        self._context.frequency.sent_for_agreement(sent_bytes)
        self._context.metrics.agreement_ended(concluded.outcome, sent_bytes, loop.time() - began)
        self._log.debug(
            f"a round of agreement has ended: {concluded.outcome.name.lower()}",
            position="final" if number == FINAL_ROUND else number // ROUNDS_AT_POSITION,
            nodes=place.nodes,
            waited_s=concluded.waited_s,
            seconds=loop.time() - began,
            sent_bytes=sent_bytes,
        )

    async def _follow_votes(self) -> None:
        """Compare members and target with the coordinator until the run has ended, and once more to tell it so."""
        membership = self._context.membership
        while True:
            has_ended = self._context.run_has_ended()
            hub = next(iter(self._rounds.members.values()), None)
            if hub is not None and hub.id != membership.swim.self_member.id and not hub.outbound_only:
                await asyncio.wait({membership.greet(hub.address)}, timeout=CALL_S)
            if has_ended:
                return
            await asyncio.sleep(VOTE_POLL_S)  # no event marks a vote that this node has not heard of
