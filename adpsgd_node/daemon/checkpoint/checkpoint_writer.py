"""Write one checkpoint of a running node; neither its trainer nor its event loop waits for the disk.

The trainer's state comes first, and is taken between two steps. The model follows: it is copied from the model buffer
chunk by chunk in the event loop's thread, and written in another thread. The manifest comes last.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.disk import digest_of
from adpsgd_node.checkpoint.extra_files import (
    COMPARED_FILE,
    EXTRA_SAMPLES_FILE,
    OUTBOUND_FILE,
    PEER_MOMENTS_FILE,
    STATE_ERROR_FILE,
    STATE_FILE,
    encode_extra_samples,
    encode_outbound,
)
from adpsgd_node.checkpoint.manifest import (
    MAX_HINTS,
    MAX_TEXT_LENGTH,
    MODEL_FILE,
    TRAINER_FILE,
    KnownMember,
    Manifest,
    StoredFile,
)
from adpsgd_node.checkpoint.model_file import model_metadata
from adpsgd_node.checkpoint.models.frozen_file import LOCAL_FILE, REST_FILE, FrozenTensors
from adpsgd_node.checkpoint.models.model_buffer_file import model_header, model_parts
from adpsgd_node.checkpoint.store import Checkpoint, Draft, Store
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.daemon.runtime.task import Watch, clean_up, in_thread
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import NodeId, RunId
from adpsgd_node.model_buffer import Layout, ModelBuffer, TrainerState
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES, Header
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES

NO_SCRIPT = "no script was running"
NO_STEPS = "the script was not training"
SCRIPT_ENDED = "the script ended"
SCRIPT_GONE = "the script had ended before this node was told to stop"
NO_STEP_ENDED = "the script was stopped before it finished its step"
NOT_WRITTEN = "the script was stopped before it had saved its optimizer state"
"""Reasons why a checkpoint has no trainer's state."""

INTERRUPT_S = 5.0
"""Time that a script interrupted in its step has to begin to write: the current torch operation has to end first."""

STALL_STEPS = 8
"""The wait for the trainer's state is longer by the time of so many steps. A piece takes two steps to leave a device,
and may have to queue behind pieces of the frozen tensors."""

LOOK_S = 0.2
"""How often a leaving node compares the growth of a large state with the time that is left."""
MODEL_MARGIN, MODEL_MARGIN_S = 1.2, 2.0
"""A leaving node reserves so many times what the model's file would take at the state's speed, and so many seconds."""
DIGEST_BYTES_PER_S = 500e6
"""Assumed speed at which the state's file is read again for its digest."""

Interrupt = Callable[[int], None]
"""Sends the trainer the signal with this number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelContext:
    """What `CheckpointWriter` needs of its node."""

    identity: Callable[[], NodeId]
    run_id: RunId
    training: TrainerView
    progress: Callable[[], ProgressCounter]
    why_unusable: Callable[[], str]
    """Returns why the model must not be saved, as no node may resume from it; empty if it may."""
    peers: Callable[[], Sequence[Member]]
    """Returns the live members except this node."""
    attached: Callable[[], bool]
    """Whether a trainer makes steps, between which it can write its state."""
    watch: Watch
    """Notified when the trainer has made a step, has written its state, or is gone, and when the node leaves."""
    leaving: Callable[[], bool] = lambda: False
    """Returns whether this node is leaving the run."""
    checkpoint_written: Callable[[RunProgress], None] = lambda _: None
    """Called with the run's progress in each checkpoint that is written."""
    extra_files: Callable[[], Mapping[str, bytes]] = dict
    """Returns further small files for the checkpoint, by name, with what the manifest does not contain."""
    max_shard_bytes: int = 0
    """Largest file of the final model and of exports, without its header; 0: a single file."""
    thaw: bool = False
    """Whether the node was started with `--thaw`."""

    def whole_model(self, layout: Layout) -> FrozenTensors:
        """Return the trainer's description of the whole model; without one, that of the tensors in the model buffer."""
        return self.training.frozen or FrozenTensors.all_exchanged([each.spec for each in layout.placements])


@dataclass(frozen=True, slots=True)
class TrainerWait:
    """How long a checkpoint waits for the trainer's state."""

    stall_s: float
    """The wait ends once the trainer has written nothing for so many seconds, plus `STALL_STEPS` steps."""
    until: float = math.inf
    """Loop time at which the wait ends even if pieces of the state still arrive."""
    on_wait: Callable[[float], None] = lambda _: None
    """Called before each part of the wait, with the loop time at which that part ends."""


@dataclass(frozen=True, slots=True)
class Overtime:
    """Allows the last state to take longer than was planned, as long as the model can still be written after it."""

    until: float = 0.0
    """Loop time at which the whole checkpoint must be written."""
    on_begin: Callable[[], None] = lambda: None
    """Called, perhaps several times, once the planned time is up. The model buffer then has the script's last step."""


class CheckpointWriter:
    """Writes checkpoints of one node, one at a time."""

    def __init__(self, context: ModelContext, store: Store) -> None:
        self._context = context
        self._store = store
        self._held: tuple[ModelBuffer, int] | None = None
        """Model buffer and number of the trainer's state that waits for the next checkpoint."""
        self._held_step = 0
        """The step of that state; 0: not known."""
        self._held_is_final = False
        """Whether that state was asked for after the last step of the present script."""
        self._asked: tuple[ModelBuffer, int] | None = None
        """Model buffer and number of the last request to the trainer, until its state is found."""
        self._frozen: dict[str, StoredFile] = {}
        """Files of large tensors that never change, by name, with their digests."""
        self.seconds = math.nan
        """Seconds that the last checkpoint took, without the wait for the trainer's state; NaN before the first."""

    @property
    def leaving(self) -> bool:
        """Whether other checkpoints give way to the last one. That of a finished run does not."""
        return self._context.leaving() and not self._context.training.awaiting_agreement

    async def write(self, reason: str, wait: TrainerWait, absent: str | None = None) -> Checkpoint:
        """Write one checkpoint. Raises `CheckpointError` or `OSError`, and leaves no files then.

        absent: why there is no trainer's state, if none waits for this checkpoint; None: ask the trainer for it.
        """
        model_buffer = self._context.training.model_buffer
        if model_buffer is None or not self._context.training.has_model:
            raise CheckpointError("this node has no model yet: try again once its training script has made a step")
        if why := self._context.why_unusable():
            raise _unfit(why)
        draft = await in_thread(self._store.draft)
        try:
            asks = absent is None
            if absent is None:
                absent = await self.ask_trainer(wait)
            if why := self._context.why_unusable():  # the wait may have lasted minutes
                raise _unfit(why)
            manifest = self._manifest(model_buffer, reason)  # made before the model, which then has all that it counts
            if asks:
                await self._wait_until_published(model_buffer, wait.stall_s)
            began = asyncio.get_running_loop().time()
            absent = await self._take_trainer_part(draft, model_buffer, absent)
            manifest = manifest.with_counts_at_most(*self._held_steps(self._context.training.result or model_buffer))
            await self._write_model(draft, model_buffer, manifest)
            await self._add_extra_files(draft)
            if any(entry.extra for entry in manifest.progress):
                await in_thread(partial(draft.add_extra, EXTRA_SAMPLES_FILE, encode_extra_samples(manifest)))
            whole = replace(manifest, trainer_absent=absent[:MAX_TEXT_LENGTH])
            checkpoint = await in_thread(lambda: draft.commit(whole))
            self.seconds = asyncio.get_running_loop().time() - began
            return checkpoint
        except BaseException:
            await clean_up(draft.discard)
            raise

    async def _wait_until_published(self, model_buffer: ModelBuffer, timeout_s: float) -> None:
        """Ask the trainer to publish all its steps so far, and wait for that while it makes steps."""
        step = model_buffer.header.step
        model_buffer.request_publication(range(len(model_buffer.layout.chunks)))
        await self._context.watch.until(
            lambda: model_buffer.published_progress()[0] >= step or not self._context.attached(), timeout_s
        )

    async def ask_last(self, step_s: float, state_s: float, interrupt: Interrupt | None, overtime: Overtime) -> str:
        """Ask the trainer for its state before it ends, for the last checkpoint; return why it was not written, or ''.

        step_s: seconds to wait for the end of the current step. state_s: seconds until the state is written, in total.
        interrupt: the script makes no further step, so that its state and the model are of the same one; if the current
        step lasts longer, the script is signalled to write its state at once. None: other nodes wait for its steps, so
        it goes on.
        """
        model_buffer = self._context.training.model_buffer
        if model_buffer is None:
            return NO_SCRIPT
        under_way = None if self._is_request_done(model_buffer) else self._asked
        if under_way is None:
            await self._find_state(model_buffer)
        if self._holds_final_state(model_buffer):
            return ""
        if not self._can_save_state():
            return SCRIPT_GONE if model_buffer.header.step else NO_SCRIPT
        header, number = model_buffer.header, model_buffer.header.save_state + 1
        if header.trainer_state not in (TrainerState.STEPPING, TrainerState.SETTLING):
            return NO_STEPS
        if under_way is None:  # a script that has got SIGTERM itself may be writing this state already
            kept = (*self._frozen_names(), STATE_FILE.format(number), LOCAL_FILE.format(number))
            await in_thread(partial(_empty, self._store.trainer_folder, self._files_held(), kept))
        if interrupt is not None:
            header.final_save = number  # set first: the trainer reads it once it sees the next field
        header.save_state = number
        self._asked = (model_buffer, number)
        loop_time = asyncio.get_running_loop().time
        until = loop_time() + state_s

        def over() -> bool:
            """Return whether the trainer has answered, or cannot any more."""
            return self._is_request_done(model_buffer) or not self._can_save_state()

        def taken() -> bool:
            """Return whether the trainer has ended its step, and begun to write its state."""
            return header.state_taken >= number

        await self._context.watch.until(lambda: over() or taken(), step_s)
        if interrupt is not None and header.save_signal and not (over() or taken()):
            interrupt(header.save_signal)
            await self._context.watch.until(lambda: over() or taken(), min(INTERRUPT_S, until - loop_time()))
        if taken():
            began, size_before = loop_time(), await in_thread(partial(_size_bytes, self._store.trainer_folder))
            if not await self._context.watch.until(over, max(LOOK_S, until - loop_time())):
                await self._wait_in_overtime(model_buffer, over, overtime, began, size_before)
        if self._is_request_done(model_buffer):
            await self._find_state(model_buffer)
            await self._wait_until_published(model_buffer, until - loop_time())
            return ""
        if under_way is not None and header.state_saved >= under_way[1]:  # the state of an earlier request will do
            self._asked = under_way
            await self._find_state(model_buffer)
        if not self._can_save_state():
            return SCRIPT_ENDED
        return NOT_WRITTEN if taken() else NO_STEP_ENDED

    async def _wait_in_overtime(
        self, model_buffer: ModelBuffer, over: Callable[[], bool], overtime: Overtime, began: float, size_before: int
    ) -> None:
        """Wait until the state is written, or until the model needs the rest of the time at the disk's present speed.

        began, size_before: the loop time when the trainer began to write, and the size of its files then.
        """
        loop_time, model_bytes = asyncio.get_running_loop().time, ELEMENT_BYTES * model_buffer.layout.elements
        while (written := await in_thread(partial(_size_bytes, self._store.trainer_folder)) - size_before) > 0:
            model_s = MODEL_MARGIN * (loop_time() - began) * model_bytes / written + MODEL_MARGIN_S
            if loop_time() + model_s + written / DIGEST_BYTES_PER_S > overtime.until:
                return
            overtime.on_begin()
            if await self._context.watch.until(over, LOOK_S):
                return

    async def ask_trainer(self, wait: TrainerWait) -> str:
        """Ask the trainer for its state, for the next checkpoint; return why it was not written, or ''.

        A request that is not answered in time stays open: its state is kept for the checkpoint after. Until then
        nothing more is requested, and none of the trainer's files is touched.
        """
        model_buffer = self._context.training.model_buffer
        if model_buffer is None:
            return NO_SCRIPT
        header, idle = model_buffer.header, self._is_request_done(model_buffer)
        if idle:
            await self._find_state(model_buffer)
        if self._holds_final_state(model_buffer):
            return ""
        if not self._can_save_state():
            return NO_SCRIPT
        if header.trainer_state not in (TrainerState.STEPPING, TrainerState.SETTLING):
            return NO_STEPS
        if idle:
            await in_thread(partial(_empty, self._store.trainer_folder, self._files_held(), self._frozen_names()))
            header.save_state = header.state_saved + 1
        self._asked = (model_buffer, header.save_state)
        waited_s = await self._wait_for_state(model_buffer, wait)
        if self._is_request_done(model_buffer):
            await self._find_state(model_buffer)
            return ""
        if self.leaving:
            raise CheckpointError("this node is leaving the run, and writes its last checkpoint soon")
        return (
            f"the script did not save its optimizer state within {round(waited_s, 2):g} s"
            if self._can_save_state()
            else SCRIPT_ENDED
        )

    async def _wait_for_state(self, model_buffer: ModelBuffer, wait: TrainerWait) -> float:
        """Wait for the requested state while the trainer's files grow; return the seconds that it was given."""

        def over() -> bool:
            return (
                self._is_request_done(model_buffer)
                or not self._can_save_state()
                or self._context.training.model_buffer is not model_buffer
                or self.leaving
            )

        header, loop_time, given_s = model_buffer.header, asyncio.get_running_loop().time, 0.0
        size_bytes, seen = partial(_size_bytes, self._store.trainer_folder), None
        while (found := (header.state_taken, await in_thread(size_bytes))) != seen and loop_time() < wait.until:
            seen, part_s = found, min(wait.stall_s + STALL_STEPS * usual_step_s(header), wait.until - loop_time())
            given_s += part_s
            wait.on_wait(loop_time() + part_s)
            if await self._context.watch.until(over, part_s):
                break
        return given_s

    def _held_steps(self, model_buffer: ModelBuffer) -> tuple[int, int]:
        """Return how many steps and samples of this node its model in the model buffer contains.

        They are fewer than were counted if the trainer has not published its last steps, or ended before it had.
        """
        (steps, samples), header, held = (
            self._context.training.progress(),
            model_buffer.header,
            model_buffer.published_progress(),
        )
        return steps - max(0, header.step - held[0]), samples - max(0, header.samples - held[1])

    async def _take_trainer_part(self, draft: Draft, model_buffer: ModelBuffer, absent: str) -> str:
        """Move the trainer's state into the checkpoint, even of a trainer that is gone; return why there is none."""
        held, self._held = self._held, None
        if held is None or held[0] is not model_buffer:
            return absent
        written, why = _files(self._store.trainer_folder, held[1])
        missing = await in_thread(partial(_take, draft, written, why))
        if not missing and self.leaving and self._held_step < model_buffer.header.step:
            return absent  # the state is of an earlier step, as no later one was written
        return missing

    async def _add_extra_files(self, draft: Draft) -> None:
        """Add the tensors that are not in the model buffer, the names of outbound-only members, and the files of
        `ModelContext.extra_files`.
        """
        if names := sorted(member.name for member in self._context.peers() if member.outbound_only):
            await in_thread(partial(draft.add_extra, OUTBOUND_FILE, encode_outbound(names)))
        for name, content in self._context.extra_files().items():
            await in_thread(partial(draft.add_extra, name, content))
        rest = self._context.training.frozen
        if rest is None:
            return
        await in_thread(partial(draft.add_extra, REST_FILE, rest.encode()))
        if rest.files and (digests := self._context.training.initial_digests) is not None:
            await in_thread(partial(draft.add_extra, COMPARED_FILE, digests.digest.hex().encode()))
        for path in (self._store.trainer_folder / name for name in rest.files):
            with contextlib.suppress(FileNotFoundError):  # not written yet: the next checkpoint has it
                if path.name not in self._frozen:
                    self._frozen[path.name] = await in_thread(partial(digest_of, path))
                await in_thread(partial(draft.link_extra, path, self._frozen[path.name]))

    def _frozen_names(self) -> tuple[str, ...]:
        """Return the names of the trainer's files with large tensors that never change."""
        rest = self._context.training.frozen
        return () if rest is None else rest.files

    async def ask_final(self, wait: TrainerWait) -> None:
        """Ask a trainer that has made its last step for its state, unless that waits for a checkpoint already."""
        is_written = not await self.ask_trainer(wait)
        model_buffer = self._context.training.model_buffer
        self._held_is_final = is_written and model_buffer is not None and self._held_step == model_buffer.header.step

    def _holds_final_state(self, model_buffer: ModelBuffer) -> bool:
        is_held = self._held_is_final and self._held is not None and self._held[0] is model_buffer
        return is_held and self._context.training.awaiting_agreement and self._held_step == model_buffer.header.step

    def _can_save_state(self) -> bool:
        """Return whether a trainer can write its state: it makes steps, or waits for other nodes at the end."""
        return self._context.attached() or self._context.training.awaiting_agreement

    def _is_request_done(self, model_buffer: ModelBuffer) -> bool:
        """Return whether the trainer has written the state that was last requested, or has failed to."""
        return model_buffer.header.state_saved >= model_buffer.header.save_state

    async def _find_state(self, model_buffer: ModelBuffer) -> None:
        """Find the state that the trainer has written since, on request or unasked as it left."""
        header = model_buffer.header
        if header.state_saved > header.save_state:
            header.save_state = header.state_saved
            self._asked = (model_buffer, header.state_saved)
        asked, self._asked = self._asked, None
        if asked is not None and asked[0] is model_buffer:
            self._held, self._held_step = asked, header.state_step if header.state_taken == asked[1] else 0
            self._held_is_final = False
            rest = await in_thread(partial(_read_rest, self._store.trainer_folder / LOCAL_FILE.format(asked[1])))
            self._context.training.frozen = rest or self._context.training.frozen

    def _files_held(self) -> tuple[Path, ...]:
        """Return the files of the trainer's state that waits for the next checkpoint, if one does."""
        return () if self._held is None else _files(self._store.trainer_folder, self._held[1])

    async def _write_model(self, draft: Draft, model_buffer: ModelBuffer, manifest: Manifest) -> None:
        """Write the parameters in the model buffer to the checkpoint's model file, part by part."""
        run, node = manifest.run_id, manifest.node.name
        metadata = model_metadata(run, manifest.schema, node, manifest.run_steps, manifest.run_samples)
        writer = await in_thread(lambda: draft.create(MODEL_FILE))
        try:
            await in_thread(lambda: writer.write([model_header(model_buffer.layout, metadata)]))
            for part in model_parts(self._context.training.result or model_buffer):
                if why := self._context.training.poison:
                    raise _unfit(why)
                if self._context.training.model_buffer is not model_buffer:
                    raise CheckpointError(
                        "the script has started again with a changed model; the next checkpoint will contain the "
                        "changed model"
                    )
                await in_thread(partial(writer.write, part))
            draft.add(await in_thread(writer.close))
        except BaseException:
            await clean_up(writer.abandon)
            raise

    def _manifest(self, model_buffer: ModelBuffer, reason: str) -> Manifest:
        """Return the manifest of a checkpoint of the present model. reason: why it is written."""
        context, progress = self._context, self._context.progress()
        totals = progress.totals()
        step, samples = context.training.progress()
        return Manifest(
            run_id=context.run_id,
            node=context.identity(),
            schema=model_buffer.layout.schema,
            step=step,
            samples=samples,
            run_steps=totals.steps,
            run_samples=totals.samples,
            run_extra=totals.extra,
            progress=progress.entries(),
            members=tuple(
                KnownMember(member.name, member.address) for member in context.peers() if not member.outbound_only
            )[:MAX_HINTS],
            reason=reason[:MAX_TEXT_LENGTH],
            written_at=datetime.now(UTC).isoformat(timespec="seconds"),
        )


def _unfit(why: str) -> CheckpointError:
    """Return the error for a model from which no node may resume."""
    return CheckpointError(f"{why}, so this node's model is not saved; earlier checkpoints are kept and can be used")


def usual_step_s(header: Header) -> float:
    """Return the seconds of a step: the least of the last three, as one of them may include an evaluation."""
    steps = range(max(1, header.step - 2), header.step + 1)
    return min((float(header.step_seconds[step % STEP_SECONDS_ENTRIES]) for step in steps), default=0.0)


def _size_bytes(folder: Path) -> int:
    """Return the size of all files in a folder together."""
    total = 0
    for path in folder.glob("*"):
        with contextlib.suppress(FileNotFoundError):  # it was complete, and has been renamed
            total += path.stat().st_size
    return total


def _take(draft: Draft, written: Path, why: Path) -> str:
    """Move the trainer's state from the file `written` into the checkpoint; if there is none, return the text in `why`.

    The trainer writes one of the two files. An empty result means that the checkpoint has the state.
    """
    if written.exists():
        draft.take(written, TRAINER_FILE)
        return ""
    try:
        return why.read_text(errors="replace")
    except OSError:
        return "the script did not save its optimizer state, and gave no reason"


def _read_rest(path: Path) -> FrozenTensors | None:
    """Read and remove the trainer's list of tensors that are not in the model buffer; None if it cannot be used."""
    try:
        encoded = path.read_bytes()
        path.unlink()
        return FrozenTensors.decode(encoded)
    except (OSError, CheckpointError):  # the checkpoint is written without these tensors
        return None


def _files(folder: Path, number: int) -> tuple[Path, Path]:
    """Return two paths for a request number: of the trainer's state, and of the reason why there is none."""
    return folder / STATE_FILE.format(number), folder / STATE_ERROR_FILE.format(number)


def _empty(folder: Path, but: Container[Path], frozen: Sequence[str]) -> None:
    """Remove old files of the trainer. Files of large tensors stay while they are in use, even if half written."""
    for path in folder.iterdir():
        if path not in but and not any(name in path.name for name in (*frozen, PEER_MOMENTS_FILE)):
            path.unlink(missing_ok=True)  # a file of moments is deleted once it is sent
