"""Average the models of a run while it trains, for the node that was asked to export.

    hold   no member begins an exchange; those under way end, and broken ones are reconciled
    copy   each member copies its parameters between two of its steps, and trains on at once
    read   the copies are fetched, a few at a time, and added to this node's own copy

The first copy is made only when all these members are held, so each exchange is in both copies or in none. Members that
are dead or take too long are left out, and named. The other members run their side of these stages in
`snapshot_server`; outbound-only ones are called through a relay.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO

import numpy as np

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import model_metadata
from adpsgd_node.checkpoint.models.frozen_file import verify_frozen
from adpsgd_node.checkpoint.models.model_draft import WholeModel
from adpsgd_node.checkpoint.models.stored_model import INDEX_SUFFIX, is_index, read_metadata, written_path
from adpsgd_node.checkpoint.run_file import RUN_FILE
from adpsgd_node.core.membership.member import HOLDING, Member, MemberState
from adpsgd_node.core.relay import call_address
from adpsgd_node.core.run.progress import Totals
from adpsgd_node.daemon.checkpoint.checkpoint_writer import ModelContext
from adpsgd_node.daemon.checkpoint.final_model_writer import write_whole_model
from adpsgd_node.daemon.exchange.chunk_averager import OwnBufferSpans
from adpsgd_node.daemon.export.snapshot_server import NO_MODEL, Copy, ExchangePause
from adpsgd_node.daemon.joining.transfer import ChunkStream, describe_failure
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import (
    AdpsgdError,
    CheckpointError,
    DamagedError,
    ExportError,
    StreamBrokenError,
    TrainerError,
    TransportError,
    WireError,
)
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout
from adpsgd_node.net.transport import Stream, StreamMethod, Transport, time_limit_s
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names
from adpsgd_node.wire.commands import Exported, ExportPart
from adpsgd_node.wire.snapshot import (
    MAX_HOLD_MS,
    MAX_KEEP_MS,
    SnapshotNext,
    SnapshotRequest,
    SnapshotState,
    decode_snapshot,
    encode_snapshot,
)

DEFAULT_TIMEOUT_S = 600.0
"""Longest time that an export may take, unless the caller sets another."""
HOLD_PART = 0.5
"""Part of that time for which exchanges may be paused, including the wait for each trainer's next step."""
TOLD_PART = 0.9
"""Part of the remaining time that the other members get, so that one that cannot take part can still say why."""
MAX_ASKED = 32
"""Most members asked for their copies, drawn at random: each takes one of this node's connections until it is read."""
READ_AT_ONCE = 3
"""Copies that are fetched at one time: each is a file on this node's disk until it is complete."""

ASK_TIMES = 5
"""Most times that the first request is sent."""


class Average:
    """The sum of all copies so far, in the memory of the first one.

    Buffers that are not averaged keep the values of the first copy: the mean of two memory banks is meaningless.
    """

    def __init__(self, layout: Layout, first: Vector, own: Sequence[int] = ()) -> None:
        """`first` becomes the sum, so nobody else may use it. own: positions of buffers that are not averaged."""
        self.layout = layout
        self.count = 1
        """Number of copies in the sum."""
        self._sum = first
        self._own = OwnBufferSpans(layout, own)

    def add(self, file: IO[bytes]) -> None:
        """Add a copy from a file, chunk by chunk. Raises `OSError`; the sum is useless then."""
        file.seek(0)
        for chunk, (start, stop) in enumerate(self.layout.chunks):
            part = np.frombuffer(bytearray(file.read(ELEMENT_BYTES * (stop - start))), np.float32)
            self._own.clear(chunk, part)
            np.add(self._sum[start:stop], part, out=self._sum[start:stop])
        self.count += 1

    def mean(self, chunk: int) -> Vector:
        """Return the mean of one chunk. Raises `ExportError` when it is not finite."""
        start, stop = self.layout.chunks[chunk]
        summed = self._sum[start:stop]
        mean: Vector = summed / np.float32(self.count)
        for place in self._own.places(chunk):
            mean[place] = summed[place]
        if not np.isfinite(mean).all():  # the other copies were checked before they were added
            raise ExportError("its parameters contain NaN or infinity")
        return mean


def check_output_path(path: Path, run_id: RunId, samples: int) -> None:
    """Raise `ExportError` if `path` may not be written: only an earlier export of the run is replaced."""
    if path.name == MODEL_FILE and (path.parent / RUN_FILE).exists():
        raise ExportError(f"{path} is where a run writes its final model: choose another file with --output")
    if is_index(path):
        raise ExportError(f"{path} is the name of an index: leave out {INDEX_SUFFIX} after --output")
    if written_path(path) is None:
        return
    try:
        facts = read_metadata(path)
        earlier = facts.get("run") == run_id and "nodes" in facts and int(facts.get("samples", 0)) <= samples
    except (TrainerError, ValueError):
        earlier = False
    if not earlier:
        raise ExportError(f"{path} exists and is not an earlier export of this run: choose another file with --output")


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportContext:
    """What an export needs of its node."""

    model_context: ModelContext
    exchange_pause: ExchangePause
    transport: Transport
    """Also carries calls through relays."""
    members: Callable[[], Sequence[Member]]
    """Returns all known members, including this node and dead ones."""
    quarantine_of: Callable[[NodeId], str]
    """Returns why nothing is exchanged with a member for now; empty if there is no reason."""
    output: Path
    """The node's output folder."""
    trainer_folder: Callable[[], Path]
    """Returns the folder with the tensors that are not exchanged, as the trainer has saved them."""
    own_buffers: Callable[[], Sequence[int]] = tuple
    """Returns the positions, in the layout, of buffers that are not averaged: this node's own are exported."""


class Export:
    """One export of the averaged model."""

    def __init__(self, context: ExportContext) -> None:
        self._context = context
        self._model_context = context.model_context
        self._name = context.model_context.identity().name
        self._absences: dict[str, str] = {}
        """Why members are not in the average, by their names."""
        self._log = EventLog("export")

    async def run(self, path: Path | None, timeout_s: float) -> Exported:
        """Write the average to `path`; None: to the output folder, in a file named after the run's samples.

        Raises `ExportError`; no file is written then.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self._run(path, timeout_s)
        except TimeoutError:
            raise ExportError(
                f"the export did not finish within {timeout_s:g} s, so no file was written: run the export again with "
                "a larger --timeout"
            ) from None
        except OSError as error:
            place = f" {error.filename}" if error.filename else ""
            why = error.strerror or error
            raise ExportError(f"cannot write{place}: {why}; choose another file with --output") from None
        except (ExportError, CheckpointError) as error:
            raise ExportError(f"{self._name} cannot export the run's model: {error}") from None

    async def _run(self, path: Path | None, timeout_s: float) -> Exported:
        """Do the work of `run`, without its time limit and messages."""
        if path is not None:
            samples = self._model_context.progress().totals().samples
            await in_thread(partial(check_output_path, path, self._model_context.run_id, samples))
        hold_s = min(timeout_s * HOLD_PART, MAX_HOLD_MS / 1000)
        deadline = asyncio.get_running_loop().time() + hold_s
        async with self._context.exchange_pause.pause(hold_s), contextlib.AsyncExitStack() as ending:
            asked = self._choose()
            for peer in asked:
                ending.callback(peer.cancel)
            own, copied = await self._copy_all(asked, deadline, timeout_s)
            totals = self._model_context.progress().totals()
            average = Average(own.layout, own.values, self._context.own_buffers())
            parts = [ExportPart(self._name, own.step, own.samples)]
            for first in range(0, len(copied), READ_AT_ONCE):
                added = await self._add(average, copied[first : first + READ_AT_ONCE])
                parts += [ExportPart(peer.member.name, peer.step, peer.samples) for peer in added]
            parts.sort(key=lambda part: part.name)
            path = path or self._context.output.absolute() / f"export-{totals.samples}-samples.safetensors"
            path, missing = await self._write(path, average, totals, parts)
        self._log.info(
            "wrote the average of the nodes' models to a file",
            path=path,
            nodes=len(parts),
            left_out=len(self._absences),
        )
        return Exported(
            path=str(path),
            steps=totals.steps,
            samples=totals.samples,
            parts=tuple(parts),
            absences=tuple(sorted(self._absences.items())),
            missing=join_names(missing) if missing else "",
        )

    def _choose(self) -> list[PeerCopy]:
        """Choose the members to ask for copies, and record why the others are left out."""
        able = []
        for member in self._context.members():
            if member.id == self._model_context.identity() or member.state is MemberState.LEFT:
                continue
            if why := self._why_not_asked(member):
                self._absences[member.name] = why
            else:
                able.append(member)
        asked = random.sample(able, min(MAX_ASKED, len(able)))
        for member in set(able).difference(asked):
            self._absences[member.name] = f"an export averages at most {MAX_ASKED} other nodes"
        # The copies are read in this order, and a relay ends a call that has to wait long for its turn.
        asked.sort(key=lambda member: not member.outbound_only)
        return [PeerCopy(member, self._context.transport, self._layout) for member in asked]

    def _why_not_asked(self, member: Member) -> str:
        """Return why a member is not asked for a copy; empty if it can be asked."""
        if not member.live:
            return "it does not answer any more"
        if member.phase not in HOLDING:
            return f"it is not training (its phase is {choice(member.phase)})"
        return self._context.quarantine_of(member.id)

    @property
    def _layout(self) -> Layout:
        """The layout of this node's model buffer. Raises `ExportError` while there is no model."""
        model_buffer = self._model_context.training.model_buffer
        if model_buffer is None:
            raise ExportError(NO_MODEL)
        return model_buffer.layout

    async def _copy_all(self, asked: list[PeerCopy], deadline: float, timeout_s: float) -> tuple[Copy, list[PeerCopy]]:
        """Pause exchanges on all members, then have all copy; return this node's copy, and the members with one."""
        loop = asyncio.get_running_loop()
        request = SnapshotRequest(
            protocol=PROTOCOL_VERSION,
            run_id=self._model_context.run_id,
            schema=self._layout.schema,
            source=self._model_context.identity(),
            hold_ms=int(1000 * TOLD_PART * max(0.0, deadline - loop.time())),
            keep_ms=min(int(1000 * timeout_s), MAX_KEEP_MS),
        )
        held = await self._stage(asked, lambda peer: peer.pause_exchanges(request), deadline)
        own = asyncio.ensure_future(self._context.exchange_pause.copy())
        try:
            copied = await self._stage(held, PeerCopy.copy, deadline)
            return await own, copied
        finally:
            own.cancel()
            await asyncio.wait({own})

    async def _add(self, average: Average, peers: Sequence[PeerCopy]) -> list[PeerCopy]:
        """Fetch some copies, and add the complete ones to the average; return the members that they are of."""
        with contextlib.ExitStack() as closing:
            files: dict[PeerCopy, IO[bytes]] = {
                peer: closing.enter_context(tempfile.TemporaryFile(dir=self._context.output)) for peer in peers
            }
            whole = await self._stage(peers, lambda peer: peer.read(files[peer]))
            for peer in whole:
                await in_thread(partial(average.add, files[peer]))
        return whole

    async def _stage(
        self, peers: Sequence[PeerCopy], work: Callable[[PeerCopy], Awaitable[None]], deadline: float | None = None
    ) -> list[PeerCopy]:
        """Run one stage on all peers at once; return those that completed it, and record why others did not."""
        loop, watch = asyncio.get_running_loop(), self._model_context.watch
        tasks = {peer: asyncio.ensure_future(work(peer)) for peer in peers}
        for task in tasks.values():
            task.add_done_callback(lambda _: watch.notify())

        def decided() -> bool:
            """Return whether each peer has completed the stage, has failed or is dead."""
            live = {member.id for member in self._model_context.peers()}
            return all(task.done() or peer.member.id not in live for peer, task in tasks.items())

        try:
            await watch.until(decided, None if deadline is None else max(0.0, deadline - loop.time()))
            done = [peer for peer, task in tasks.items() if self._has_done(peer, task)]
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
        for peer in set(peers).difference(done):
            peer.cancel()
        return done

    def _has_done(self, peer: PeerCopy, task: asyncio.Future[None]) -> bool:
        """Return whether a peer has completed the stage that `task` ran; if not, record why."""
        error = (
            task.exception()
            if task.done()
            else ExportError("it did not answer in time: run the export again with a larger --timeout")
        )
        if error is None:
            return True
        if not isinstance(error, AdpsgdError):
            raise error
        self._absences[peer.member.name] = why_absent(error)
        return False

    async def _write(
        self, path: Path, average: Average, totals: Totals, parts: Sequence[ExportPart]
    ) -> tuple[Path, Sequence[str]]:
        """Write the mean; return the same as `write_whole_model`."""
        context, layout, nodes = self._model_context, average.layout, ",".join(part.name for part in parts)
        metadata = model_metadata(context.run_id, layout.schema, self._name, totals.steps, totals.samples, nodes=nodes)
        rest, folder = context.whole_model(layout).with_run_steps(totals.steps), self._context.trainer_folder()
        await in_thread(partial(verify_frozen, [folder / name for name in rest.files]))
        create = partial(WholeModel, path, layout, rest, folder, metadata, context.max_shard_bytes)
        return await write_whole_model(create, lambda chunk: in_thread(partial(average.mean, chunk)))


class PeerCopy:
    """One member's part in an export. Each stage raises `AdpsgdError` when the member cannot take part."""

    def __init__(self, member: Member, transport: Transport, layout: Layout) -> None:
        self.member = member
        self.step = 0
        self.samples = 0
        """The member's steps and samples that its copy contains; known after `copy`."""
        self._transport = transport
        self._layout = layout
        self._stream: Stream | None = None

    async def pause_exchanges(self, request: SnapshotRequest) -> None:
        """Ask the member to begin no exchange; returns once none is running there."""
        for left in reversed(range(ASK_TIMES)):
            stream = self._stream = await self._transport.open(call_address(self.member), StreamMethod.SNAPSHOT)
            try:
                await stream.send(encode_snapshot(request))
                break
            except StreamBrokenError:
                # If a peer refuses before the whole request is sent, gRPC loses its answer: ask again to get it.
                if not left:
                    raise
        state = await self._state(stream)
        offered = (state.chunk_count, state.chunk_bytes)
        if offered != (len(self._layout.chunks), self._layout.chunk_bytes):
            raise ExportError("it runs with another --chunk-bytes: set the same value on all nodes")

    async def copy(self) -> None:
        """Ask the member to copy its parameters between two steps; it trains on at once."""
        assert self._stream is not None, "pause_exchanges() comes first"
        await self._stream.send(encode_snapshot(SnapshotNext()))
        state = await self._state(self._stream)
        self.step, self.samples = state.step, state.samples

    async def read(self, file: IO[bytes]) -> None:
        """Fetch the copy into a file, in the layout of the model buffer."""
        stream = self._stream
        assert stream is not None, "pause_exchanges() comes first"
        await stream.send(encode_snapshot(SnapshotNext()))
        answer = ChunkStream(stream, time_limit_s(self._layout.chunk_bytes), decode_snapshot)
        for index, (start, stop) in enumerate(self._layout.chunks):
            await in_thread(partial(_keep, file, await answer.receive_chunk(index, ELEMENT_BYTES * (stop - start))))
        await answer.receive_trailer()
        await stream.end()

    def cancel(self) -> None:
        """End the request; the member resumes its exchanges at once. May be called again."""
        if self._stream is not None:
            self._stream.cancel()

    async def _state(self, stream: Stream) -> SnapshotState:
        """Wait until the member has completed a stage. Raises `ExportError` if it refuses."""
        state = await ChunkStream(stream, decode=decode_snapshot).receive()  # each stage has its own time limit
        if not isinstance(state, SnapshotState):
            raise WireError(f"expected SnapshotState, got {type(state).__name__}")
        if state.refusal is not None:
            raise ExportError(state.refusal.detail)
        return state


def why_absent(error: BaseException) -> str:
    """Return in one line why a member is not in the average, from the error that one of its stages raised."""
    if isinstance(error, DamagedError):
        why = f"its copy arrived damaged: run the export again to include it ({error})"
    elif isinstance(error, TransportError | WireError):
        why = f"it {describe_failure(error)}"
    else:
        why = str(error)
    return "".join(char if char.isprintable() else "?" for char in why)  # the text may come from the peer


def _keep(file: IO[bytes], data: bytes | memoryview) -> None:
    """Append a chunk to the file. Raises `ExportError` if it contains NaN or infinity."""
    if not np.isfinite(np.frombuffer(data, np.float32)).all():
        raise ExportError("its parameters contain NaN or infinity: restart it")
    file.write(data)
