"""Define the model buffer's header, through which daemon and trainer share counters, flags and requests.

The fields lie at fixed offsets, and each is written by only one of the two processes. The trainer's and the daemon's
fields lie in separate cache lines, so that neither process slows the other down. Each number is one aligned machine
word, so the other process reads the old or the new value, never a mix. A counter is written after the data that it
announces, and `ordering` makes the other process see these writes in their order.

The header also holds the values that the script logs (`LoggedTable`), the samples that the trainer is assigned
(`AssignedTable`), the reports by which nodes share a stream (`LaneTable`), the requests for an epoch's agreed model
(`AgreementTable`), and this node's place among the nodes that train (`DataParallelRank`).
"""

from __future__ import annotations

import array
import ctypes
import enum
import signal
from collections.abc import Callable
from dataclasses import astuple, dataclass
from typing import Any, Generic, Self, TypeVar

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, BatchDigests
from adpsgd_node.core.gain.rule import RuledOut
from adpsgd_node.core.reference import StepSize
from adpsgd_node.core.run.logged_values import MAX_LOGGED, MAX_LOGGED_NAME_BYTES, Logged
from adpsgd_node.core.run.run_state import Plateau
from adpsgd_node.model_buffer.agreement_table import AgreementTable
from adpsgd_node.model_buffer.assigned_table import ASSIGNED_TABLE_BYTES, AssignedTable
from adpsgd_node.model_buffer.lane_table import LANE_TABLE_BYTES, LaneTable
from adpsgd_node.model_buffer.ordering import OrderedFields, ordered

HEADER_BYTES = 40960
STEP_SECONDS_ENTRIES = 1024
"""Length of the ring buffer of step times; step s has the entry s % 1024."""

BUSY_BYTES = 64
"""Longest text in `Header.busy`, in UTF-8 bytes; the rest is cut."""
AFTER_LAST_STEP = "work after its last step"
"""`Header.busy` of a script that has seen the end of the run, but has not called `finish` yet."""
REMARKS_BYTES = 512
"""Longest text in `Header.remarks`, in UTF-8 bytes; the rest is cut."""
STACK_SIGNAL = signal.SIGRTMAX - 7
"""Signal that makes the trainer report its stack, if it has installed the handler. This is a real-time signal, because
scripts may use SIGUSR1 and SIGUSR2."""
SAVE_SIGNAL = signal.SIGRTMAX - 6
"""Signal that makes the trainer save its last state in the middle of a step, if it has installed the handler."""

WHOLE, REAL = "Q", "d"
"""Format characters of `struct` for a word: unsigned integer and float64."""

# Byte offsets of the header's regions.
_TRAINER = 256
_DAEMON = 1024
_REMARKS = 1536
_RING = 4096
_LOGGED = 8192
_ASSIGNED = 2048
_OWN_LANE = 16384
_DIGESTS = _OWN_LANE + LANE_TABLE_BYTES
_PEER_LANE = 18432
_SAME_BATCHES = _PEER_LANE + LANE_TABLE_BYTES
_GRADIENT = 20480
_AGREEMENT = 36864

LOGGED_BYTES = 8192

_ENTRY = np.dtype(
    [("value", np.float64), ("step", np.uint64), ("length", np.uint64), ("name", np.uint8, (MAX_LOGGED_NAME_BYTES,))]
)
_FIRST_ENTRY = 64
"""Byte offset of the entries in a `LoggedTable`. The number of entries is stored before them."""

_COUNT_SHIFT = 32

PLATEAU_WORDS = 7
"""A `Plateau` is stored as one float64 for each field."""
STEP_SIZE_WORDS = len(StepSize._fields)
"""So is a `StepSize`."""


class TrainerState(enum.IntEnum):
    """What the trainer is doing. In `SETTLING`, it makes no more steps and waits until all nodes' models agree."""

    NONE = 0
    STEPPING = 1
    SETTLING = 2
    FINISHED = 3


class Command(enum.IntEnum):
    """What the daemon wants the trainer to do."""

    RUN = 0
    STOP = 1


V = TypeVar("V", int, float, TrainerState, Command, RuledOut)
H = TypeVar("H", bound=ctypes.Union)

_STOP = int(Command.STOP)


class _Field(Generic[V]):
    """One word of the header, read and written as a Python value."""

    def __init__(self, offset: int, stored: str, value: type[V]) -> None:
        self.offset, self.stored = offset, stored
        self.value: Callable[[Any], V] = value

    def __get__(self, header: Header, owner: type[Any] | None = None) -> V:
        return self.value(header.words[self.stored][self.offset // 8])

    def __set__(self, header: Header, value: V) -> None:
        header.words[self.stored][self.offset // 8] = value


def _with_native_numbers(header: type[H]) -> type[H]:
    """Replace each `_Field` of a plain number by a field of ctypes, which a step reads several times as fast.

    The header becomes a union of anonymous structures, each of which has one field at its offset.
    """
    parts = {}
    for name, field in vars(header).items():
        if isinstance(field, _Field) and field.value in (int, float):
            word = ctypes.c_uint64 if field.stored == WHOLE else ctypes.c_double
            fields = [(f"_before_{name}", ctypes.c_char * field.offset), (name, word)]
            parts[f"_with_{name}"] = type(name, (ctypes.Structure,), {"_fields_": fields})
    header._anonymous_ = list(parts)
    header._fields_ = list(parts.items())
    return header


class _Text:
    """A short text in the header, padded with zero bytes. A reader may see a mix of two texts, which does no harm."""

    def __init__(self, offset: int, length: int) -> None:
        self._slot = slice(offset, offset + length)
        self._length = length

    def __get__(self, header: Header, owner: type[Any] | None = None) -> str:
        return header.memory[self._slot].tobytes().partition(b"\0")[0].decode("utf-8", "ignore")

    def __set__(self, header: Header, text: str) -> None:
        stored = text.encode("utf-8", "replace")[: self._length].ljust(self._length, b"\0")
        header.memory[self._slot] = np.frombuffer(stored, np.uint8)


class _Plateau:
    """A `Plateau` in the header, or None. Its words share a cache line, and are copied in one go."""

    def __init__(self, offset: int) -> None:
        self._words = slice(offset // 8, offset // 8 + PLATEAU_WORDS)

    def __get__(self, header: Header, owner: type[Any] | None = None) -> Plateau | None:
        cuts, calls, bad, cooldown, best, rate, recent = array.array(REAL, header.words[REAL][self._words].tobytes())
        return Plateau(int(cuts), int(calls), int(bad), int(cooldown), best, rate, int(recent)) if calls else None

    def __set__(self, header: Header, plateau: Plateau | None) -> None:
        if plateau is not None:
            header.words[REAL][self._words] = array.array(REAL, astuple(plateau))


class _StepSize:
    """A `StepSize` in the header. Its words share a cache line, and are copied in one go."""

    def __init__(self, offset: int) -> None:
        self._words = slice(offset // 8, offset // 8 + STEP_SIZE_WORDS)

    def __get__(self, header: Header, owner: type[Any] | None = None) -> StepSize:
        batch, rate, epoch_steps, steps, rows = array.array(REAL, header.words[REAL][self._words].tobytes())
        return StepSize(int(batch), rate, int(epoch_steps), int(steps), int(rows))

    def __set__(self, header: Header, size: StepSize) -> None:
        header.words[REAL][self._words] = array.array(REAL, size)


@_with_native_numbers
class Header(OrderedFields, ctypes.Union):
    """Reads and writes the fields of the header in `memory`, a uint8 array of at least `HEADER_BYTES`.

    While the script trains, the trainer writes the fields up to `remarks`, and the daemon those from `command` on. One
    process makes a *request* by writing a new number, and the other answers by copying that number to a field of its
    own.
    """

    trainer_pid = _Field(_TRAINER, WHOLE, int)
    trainer_state = _Field(_TRAINER + 8, WHOLE, TrainerState)
    step = _Field(_TRAINER + 16, WHOLE, int)
    """Number of steps that the trainer has made, including those of earlier scripts on this model buffer."""
    samples = _Field(_TRAINER + 24, WHOLE, int)
    """Number of samples in these steps."""
    loss = _Field(_TRAINER + 32, REAL, float)
    """Last logged loss; NaN until there is one."""
    loss_is_sum = _Field(_TRAINER + 720, WHOLE, int)
    """Whether `loss` is a sum over tokens or samples. It then still reveals a jump or NaN, but is not shown."""
    accuracy = _Field(_TRAINER + 40, REAL, float)
    """Last logged accuracy; NaN until there is one."""
    non_finite = _Field(_TRAINER + 48, WHOLE, int)
    """1 when the last logged loss was not finite."""
    redo_commit = _Field(_TRAINER + 56, WHOLE, int)
    """Index of the first element of the block in the redo log (see `shared`), plus 1; 0 if the log is empty."""
    redo_elements = _Field(_TRAINER + 192, WHOLE, int)
    """Length of the block in the redo log, unless the block's chunk ends sooner."""

    state_saved = _Field(_TRAINER + 64, WHOLE, int)
    """The last `save_state` request that the trainer has completed or failed."""

    waiting = _Field(_TRAINER + 72, WHOLE, int)
    """1 while the trainer waits for the trainers of other nodes (allreduce)."""

    momentum = _Field(_TRAINER + 80, REAL, float)
    """Momentum that the parameter servers of A-PSGD apply to this trainer's steps."""
    nesterov = _Field(_TRAINER + 88, WHOLE, int)
    """1 if `momentum` is Nesterov momentum."""

    busy = _Text(_TRAINER + 96, BUSY_BYTES)
    """What the script does instead of making steps, such as "validation"; empty if it should be making steps."""
    awaited = _Field(_TRAINER + 728, WHOLE, int)
    """Number of open `node.busy` blocks. If `busy` is set without one, the node has noticed the pause by itself."""
    pauses = _Field(_TRAINER + 736, WHOLE, int)
    """Incremented when a pause begins, which shows that a script without steps still gets on."""
    usual_pause_s = _Field(_TRAINER + 744, REAL, float)
    """The longest earlier pause of the kind that is under way, in seconds; 0 means unknown."""

    receiving = _Field(_TRAINER + 160, WHOLE, int)
    """1 while a trainer with a staged model buffer accepts deltas; the daemon sets it to 0 once the trainer is gone."""
    published = _Field(_TRAINER + 168, WHOLE, int)
    """Number of chunks that the trainer of a staged model buffer has published."""
    calls = _Field(_TRAINER + 176, WHOLE, int)
    """Request for the daemon to process published chunks and hand out deltas. The trainer waits for `answered`."""

    paused = _Field(_TRAINER + 184, WHOLE, int)
    """The `pause` request for which the trainer stands still, with all its steps published; 0 means that it runs."""

    stepped_at = _Field(_TRAINER + 200, REAL, float)
    """Time at which the last step ended, or the first step could begin; 0 means unknown. The clock is `time.monotonic`,
    which all processes share."""
    state_taken = _Field(_TRAINER + 208, WHOLE, int)
    """The last `save_state` request whose state the trainer has begun to write, after the step for it has ended."""
    state_seconds = _Field(_TRAINER + 216, REAL, float)
    """Seconds that copying and writing the last state took; 0 means unknown."""
    state_step = _Field(_TRAINER + 232, WHOLE, int)
    """Step after which the last state was copied; 0 means unknown."""
    save_signal = _Field(_TRAINER + 224, WHOLE, int)
    """Signal on which the trainer saves its last state at once, even within a step; 0 means that it handles none."""

    script_target = _Field(_TRAINER + 240, WHOLE, int)
    """Number of samples that the script would train on one machine, or with `--steps`, the samples of that many steps;
    0 means unknown. This is the run's target, unless an option sets the target."""
    script_steps = _Field(_TRAINER + 560, WHOLE, int)
    """The steps in `script_target` if the script or `--steps` gives that length in steps; otherwise 0."""
    samples_taken = _Field(_TRAINER + 248, WHOLE, int)
    """Number of samples that steps have taken from the script's loader. It can differ from `samples`, which the script
    can influence through `node.batch_size`."""
    order_digest = _Field(_TRAINER + 256, WHOLE, int)
    """Digest of the order of the script's sampler in the first epoch; 0 means unknown."""
    batches_digest = _Field(_TRAINER + 264, WHOLE, int)
    """Digest of the first batches of a script that chooses its batches itself; 0 means unknown."""
    loading = _Field(_TRAINER + 272, WHOLE, int)
    """1 from a `load_state_dict` by the script until its next step. Meanwhile, `live` may not be the run's model."""
    loss_jump = _Field(_TRAINER + 280, REAL, float)
    """The last logged loss that was far above all losses before it; 0 means that there was no such loss."""
    extra_samples = _Field(_TRAINER + 288, WHOLE, int)
    """The part of `samples` that does not advance the run, as `weight` was below 1."""
    learning_rate = _Field(_TRAINER + 296, REAL, float)
    """The script's own learning rate in its last step, for its first parameter group; also 0 if it is unknown."""
    loaded_step = _Field(_TRAINER + 304, WHOLE, int)
    """The first step that went on from weights which the script has loaded; 0 means that it has loaded none."""
    jumped_step = _Field(_TRAINER + 752, WHOLE, int)
    """If these weights are earlier ones that the script has reloaded after a jump of its loss, a step by which the loss
    had jumped; otherwise 0."""
    replaced = _Field(_TRAINER + 760, WHOLE, int)
    """The last `replace` request that the trainer has carried out."""
    fetch_moments = _Field(_TRAINER + 456, WHOLE, int)
    """Request for the daemon to fetch the second moments of a peer's optimizers; 0 means no request."""
    moments_saved = _Field(_TRAINER + 464, WHOLE, int)
    """The last `save_moments` request that the trainer has completed or failed."""
    hooks_s = _Field(_TRAINER + 312, REAL, float)
    """Processor time that the trainer's steps have spent on adding deltas and publishing chunks, in seconds."""
    bookkeeping_s = _Field(_TRAINER + 440, REAL, float)
    """Estimated processor time of all else that the node does in the training thread, in seconds."""
    stream_parts = _Field(_TRAINER + 448, WHOLE, int)
    """Number of parts into which the training stream divides itself among the loader's workers; 0: there is none."""
    own_plateau = _Plateau(_TRAINER + 320)
    """The state of the script's `ReduceLROnPlateau` after the last call that this node has decided."""
    own_step_size = _StepSize(_TRAINER + 384)
    """What the script has shown of its steps. On the node that began the run, this becomes the run's `reference`."""
    own_weight = _Field(_TRAINER + 424, REAL, float)
    """The factor on `weight` of a script whose batch is larger than the reference; 0 stands for 1."""
    device_wait_s = _Field(_TRAINER + 432, REAL, float)
    """Seconds for which the script's stream on its device has waited for copies from and to the host."""
    begin_samples = _Field(_TRAINER + 512, WHOLE, int)
    """Request to begin a new run at so many samples, where the script's own checkpoint has left off."""
    begin_steps = _Field(_TRAINER + 520, WHOLE, int)
    begin_epoch_samples = _Field(_TRAINER + 528, WHOLE, int)
    begin_left = _Field(_TRAINER + 536, WHOLE, int)
    """The rest of that request; see `Position` in `trainer/own_checkpoint.py`."""
    accumulation = _Field(_TRAINER + 576, WHOLE, int)
    """The micro-batches in a whole step of a script whose steps can be divided; otherwise 0."""
    has_fixed_steps = _Field(_TRAINER + 584, WHOLE, int)
    """1 if that script cannot make more steps than on one machine, so that only larger parts train extra samples."""
    own_part = _Field(_TRAINER + 592, WHOLE, int)
    """The micro-batches in the step under way. The script follows `part` at the next step where it can."""
    keeps_whole = _Field(_TRAINER + 600, WHOLE, int)
    """1 if no learning rate is known that suits a part of the script's steps."""
    optimizer_time = _Field(_TRAINER + 608, REAL, float)
    """The time of the script's optimizers in a step, divided by that of `accumulation` micro-batches."""
    pending_extra = _Field(_TRAINER + 616, WHOLE, int)
    """See `Run.pending_extra`."""
    ruled_out = _Field(_TRAINER + 632, WHOLE, RuledOut)
    """The parts of the gain that do not work with the script's optimizers."""
    gradient_sampled = _Field(_TRAINER + 640, WHOLE, int)
    """The last `sample_gradient` request that the trainer has answered, with `gradient_length` values in `gradient`."""
    gradient_length = _Field(_TRAINER + 648, WHOLE, int)
    size_limit = _Field(_TRAINER + 688, WHOLE, int)
    """The `GainSignal.size_limit` of that sample."""
    is_adaptive = _Field(_TRAINER + 656, WHOLE, int)
    """1 if an optimizer of the script divides by the size of its gradients."""
    lacks_momentum = _Field(_TRAINER + 664, WHOLE, int)
    """1 if an optimizer of the script has the option `momentum`, and that option is 0."""
    unlike_adam = _Field(_TRAINER + 672, WHOLE, int)
    """1 if an optimizer of the script lacks Adam's separate scale for each value, such as SGD or Muon."""
    no_op_s = _Field(_TRAINER + 680, REAL, float)
    """Seconds that the script has spent on steps that change nothing."""
    dry_s = _Field(_TRAINER + 712, REAL, float)
    """Seconds that the script has spent on dry iterations between its real ones. They are no part of `no_op_s`."""
    makes_all_steps = _Field(_TRAINER + 696, WHOLE, int)
    """1 if the script's loop is as long on each node as on one machine, so that the run saves no time."""
    own_cause = _Field(_TRAINER + 472, WHOLE, int)
    """The `Cause` for which this script asks the run to share only its backward passes. Any rank may write it."""
    wants_restart = _Field(_TRAINER + 480, WHOLE, int)
    """1 if the script has ended only to start again in that way. The daemon sets it to 0 once the script is gone."""
    remarks = _Text(_REMARKS, REMARKS_BYTES)
    """What the trainer wants the node's last log line to say; see `add_remark`."""

    command = _Field(_DAEMON, WHOLE, Command)
    global_steps = _Field(_DAEMON + 8, WHOLE, int)
    """Number of steps of all nodes together, as far as the daemon knows."""
    global_samples = _Field(_DAEMON + 16, WHOLE, int)
    """Number of samples of all nodes together, as far as the daemon knows."""
    target_samples = _Field(_DAEMON + 24, WHOLE, int)
    """Number of samples of all nodes together after which the run stops; 0 means no target. If the run uses the gain,
    this is a running estimate."""
    weighted_samples = _Field(_DAEMON + 152, WHOLE, int)
    """Like `global_samples`, but with each sample counted by its `weight`; 0 if the run does not weight samples."""
    weighted_target = _Field(_DAEMON + 160, WHOLE, int)
    """The target for `weighted_samples`; 0 if the run does not weight samples."""
    rate_factor = _Field(_DAEMON + 168, REAL, float)
    """The factor on the script's learning rate: the run's *gain* (`core/gain`), without the part that outer momentum
    gives, and lowered toward the run's end. 0 means that the run uses no gain."""
    weight = _Field(_DAEMON + 176, REAL, float)
    """How much a sample counts toward the run's progress; 0 stands for 1."""
    gain_until = _Field(_DAEMON + 416, WHOLE, int)
    """The last step that may have a raised learning rate; 0 means no limit. Exchanges move this limit on."""
    part = _Field(_DAEMON + 384, REAL, float)
    """The micro-batches that the script's steps should have; 0 stands for all. With `has_fixed_steps`, it is a mean."""
    divides = _Field(_DAEMON + 392, WHOLE, int)
    """1 if the run divides the steps of scripts that offer it."""
    noise = _Field(_DAEMON + 400, REAL, float)
    """The part of a whole step's squared gradient that is noise."""
    sample_gradient = _Field(_DAEMON + 408, WHOLE, int)
    """Request for the trainer to sample the gradient of its next step; 0 means no request."""
    heard_size_limit = _Field(_DAEMON + 440, WHOLE, int)
    """The latest `GainSignal.size_limit` of a peer. Nodes can compare their samples only if all take the lowest one."""
    ended_by_votes = _Field(_DAEMON + 424, WHOLE, int)
    """1 if the run has reached a target that the votes of the scripts have lowered."""
    cause = _Field(_DAEMON + 432, WHOLE, int)
    """The `Cause` for which the run shares only its backward passes; 0 if it does not."""
    plateau = _Plateau(_DAEMON + 192)
    """The run's state of the script's `ReduceLROnPlateau`."""
    reference = _StepSize(_DAEMON + 256)
    """The steps of the node that began the run; see `core/reference.py`."""
    weighs_samples = _Field(_DAEMON + 296, WHOLE, int)
    """1 if a sample may count less than one toward the run's target, so that `own_weight` may be below 1."""
    dataset_size = _Field(_DAEMON + 128, WHOLE, int)
    """Number of samples in one epoch of the run; 0 means that no script has given it."""
    exchanges = _Field(_DAEMON + 32, WHOLE, int)
    save_state = _Field(_DAEMON + 40, WHOLE, int)
    """Request for the trainer to write its part of a checkpoint after its current step."""

    released_step = _Field(_DAEMON + 48, WHOLE, int)
    """Last step after which the trainer may go on, in algorithms whose steps wait for the daemon. AD-PSGD does not use
    this field."""

    wake_step = _Field(_DAEMON + 336, WHOLE, int)
    """The trainer wakes the daemon after this step and all later ones, but not after earlier ones."""

    drain_timeout_s = _Field(_DAEMON + 56, REAL, float)
    """Most seconds that the daemon may take to leave the run in an orderly way; 0 means unknown."""

    work_counter = _Field(_DAEMON + 64, WHOLE, int)
    """Incremented whenever the trainer of a staged model buffer has work: a new delta, or a chunk to publish."""
    deltas_sent = _Field(_DAEMON + 72, WHOLE, int)
    """Number of deltas handed to the trainer of a staged model buffer."""
    updates_applied = _Field(_DAEMON + 80, WHOLE, int)
    """Number of published chunks that the daemon has copied to `live`."""
    answered = _Field(_DAEMON + 88, WHOLE, int)
    """The last of the trainer's `calls` that the daemon has answered."""
    take_in_s = _Field(_DAEMON + 328, REAL, float)
    """Processor time in which the daemon copies a whole published model to `live`, in seconds; 0 means unknown."""

    pause = _Field(_DAEMON + 96, WHOLE, int)
    """Request for the trainer to stand still between two steps while the model is copied; 0 means no request."""

    final_save = _Field(_DAEMON + 104, WHOLE, int)
    """The `save_state` request after which the trainer makes no more steps, because this node leaves; 0 means none."""

    leaving = _Field(_DAEMON + 112, WHOLE, int)
    """1 once the daemon was told to leave. Telling the daemon a second time would make it hurry."""
    exit_code = _Field(_DAEMON + 136, WHOLE, int)
    """Exit code of the node once it leaves, and of the script."""
    result_is_fixed = _Field(_DAEMON + 496, WHOLE, int)
    """1 if the daemon has the run's result apart from the script's model, so that the script cannot change it."""
    copies = _Field(_DAEMON + 144, WHOLE, int)
    """Incremented each time that the daemon has replaced this node's model with a peer's model."""
    replace = _Field(_DAEMON + 504, WHOLE, int)
    """Request for the trainer to load the model buffer's `replacement` after its next step; 0 means no request."""
    save_moments = _Field(_DAEMON + 344, WHOLE, int)
    """Request for the trainer to write the second moments of its optimizers for a peer; 0 means no request."""
    moments_fetched = _Field(_DAEMON + 352, WHOLE, int)
    """The last `fetch_moments` request that the daemon has completed or given up."""
    begin_answered = _Field(_DAEMON + 320, WHOLE, int)
    """The last `begin_samples` that the daemon has granted or refused."""
    place = _Field(_DAEMON + 120, WHOLE, int)
    """This node's `DataParallelRank`, packed into one word; use `read_place` and `write_place`."""
    same_batches = _Text(_SAME_BATCHES, 256)
    """Name of a peer whose `batch_digests` are mostly those of this node; empty if there is none."""

    def __new__(cls, memory: npt.NDArray[np.uint8]) -> Self:
        return cls.from_buffer(memory[:HEADER_BYTES])  # type: ignore[arg-type]

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self.memory = memory[:HEADER_BYTES]
        self.words: dict[str, memoryview[Any]] = {WHOLE: self.memory.data.cast("Q"), REAL: self.memory.data.cast("d")}
        """The memory as words, for each format. These are memoryviews, as numpy takes three times as long to access a
        single value."""
        self._run = ordered(self.memory[_DAEMON : _DAEMON + 32].data.cast("Q"))  # command, steps, samples, target
        self.from_daemon = self.memory[_DAEMON:_REMARKS].data
        """The bytes of the daemon's numbers. One comparison with an earlier copy shows whether there is any news."""
        self.step_seconds: npt.NDArray[np.float32] = self.memory[_RING : _RING + 4 * STEP_SECONDS_ENTRIES].view(
            np.float32
        )
        """Duration of the trainer's last steps, in seconds; written by the trainer."""
        self.redo_commit_word: npt.NDArray[np.uint64] = self.memory[_TRAINER + 56 : _TRAINER + 64].view(np.uint64)
        """The word of `redo_commit` as an array, which the kernels write directly."""
        self.plateau_words = self.memory[_DAEMON + 192 :].view(np.float64)[:PLATEAU_WORDS]
        """The words of `plateau`, which rank 0 copies to the other ranks."""
        self.reference_words = self.memory[_DAEMON + 256 :].view(np.float64)[:STEP_SIZE_WORDS]
        """Likewise, the words of `reference`."""
        self.logged = LoggedTable(self.memory[_LOGGED : _LOGGED + LOGGED_BYTES])
        """The last value of each name that the script has logged; written by the trainer."""
        self.assigned = AssignedTable(self.memory[_ASSIGNED : _ASSIGNED + ASSIGNED_TABLE_BYTES])
        """The samples that the daemon assigns to the trainer."""
        self.own_lane = LaneTable(self.memory[_OWN_LANE : _OWN_LANE + LANE_TABLE_BYTES])
        """How far the trainer has read its stream, and its gifts; written by the trainer."""
        self.peer_lane = LaneTable(self.memory[_PEER_LANE : _PEER_LANE + LANE_TABLE_BYTES])
        """The same of the peer that was last heard, with all peers' gifts to this node; written by the daemon."""
        self.agreement = AgreementTable.from_buffer(self.memory[_AGREEMENT:])  # type: ignore[arg-type]
        """The requests for the agreed model of an epoch."""
        self.gradient: npt.NDArray[np.float32] = self.memory[_GRADIENT:_AGREEMENT].view(np.float32)
        """The latest sample of the gradient; written by the trainer."""
        self._digests = ordered(self.memory[_DIGESTS:].view(np.uint32)[: COMPARED_STEPS + 1])

    @property
    def batch_digests(self) -> BatchDigests:
        """Digests of some batches of an unchanged script that chooses its batches itself; written by the trainer."""
        return tuple(self._digests[1:].tolist()) if self._digests[0] else ()

    @batch_digests.setter
    def batch_digests(self, digests: BatchDigests) -> None:
        self._digests[1:] = digests or 0
        self._digests[0] = bool(digests)  # written last, as it lets the daemon read them

    @property
    def stopping(self) -> bool:
        """Whether the daemon has asked for a stop, or the run has reached its target.

        Samplers ask often, so this reads the words directly instead of through their fields.
        """
        command, _, samples, target = self._run
        return command == _STOP or 0 < target <= samples

    @property
    def exchange_is_overdue(self) -> bool:
        """Whether the step under way lies beyond `gain_until`."""
        return 0 < self.gain_until <= self.step

    @property
    def step_factor(self) -> float:
        """The `rate_factor` of the step under way. A model that is not averaged would be ruined by a raised rate."""
        return min(1.0, self.rate_factor) if self.exchange_is_overdue else self.rate_factor

    @property
    def sample_weight(self) -> float:
        """How much a sample of this node counts toward the run's progress."""
        weight = (self.weight or 1.0) * (self.own_weight or 1.0)
        if self.exchange_is_overdue and self.weighs_samples:  # the step has learned as much less
            return weight / max(1.0, self.rate_factor)
        return weight

    @property
    def shown_loss(self) -> float:
        """The loss for the user and for other nodes; NaN if it is not known."""
        return float("nan") if self.loss_is_sum else self.loss

    def add_remark(self, remark: str) -> None:
        """Append a clause to `remarks`, unless `remarks` contains it already."""
        if remark not in (earlier := self.remarks):
            self.remarks = f"{earlier}; and {remark}" if earlier else remark

    def copy_from(self, other: Header) -> None:
        """Copy all fields from another header. The identity of this model buffer, which lies before them, is kept."""
        self.memory[_TRAINER:] = other.memory[_TRAINER:]

    def reset(self) -> None:
        """Initialize the fields of a new model buffer that do not start at 0: loss and accuracy are NaN."""
        self.loss = float("nan")
        self.accuracy = float("nan")


assert _FIRST_ENTRY + MAX_LOGGED * _ENTRY.itemsize <= LOGGED_BYTES
assert _DIGESTS + 4 * (COMPARED_STEPS + 1) <= _PEER_LANE


class LoggedTable:
    """The last value of each name that the script logs, in `LOGGED_BYTES` of shared memory that the daemon reads.

    Zeroed memory is an empty table, and only the trainer writes. An entry is counted only once it is complete, so no
    reader sees half a name. Value and step are two words, so a reader may see the new step with the old value until it
    reads again.
    """

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self._count: npt.NDArray[np.uint64] = ordered(memory[:8].view(np.uint64))
        entries = memory[_FIRST_ENTRY : _FIRST_ENTRY + MAX_LOGGED * _ENTRY.itemsize].view(_ENTRY)
        self._values: npt.NDArray[np.float64] = entries["value"]
        self._steps: npt.NDArray[np.uint64] = entries["step"]
        self._lengths: npt.NDArray[np.uint64] = entries["length"]
        self._names: npt.NDArray[np.uint8] = entries["name"]
        self._places: dict[bytes, int] | None = None
        """Index of each name's entry; None until the first `put`. That call reads the names from the table, so that the
        entries of an earlier script on this model buffer are kept."""

    def put(self, name: str, value: float, step: int) -> bool:
        """Set the last value of a name. Returns False if the name is too long, or there is no room for a new one."""
        if self._places is None:
            self._places = {self._name(place): place for place in range(self._length())}
        stored = name.encode(errors="replace")  # it may be that of a data file
        place = self._places.get(stored)
        if place is None:
            if len(stored) > MAX_LOGGED_NAME_BYTES or len(self._places) == MAX_LOGGED:
                return False
            place = self._places[stored] = len(self._places)
            self._names[place, : len(stored)] = np.frombuffer(stored, np.uint8)
            self._lengths[place] = len(stored)
        self._steps[place] = step
        self._values[place] = value
        self._count[0] = len(self._places)
        return True

    def entries(self) -> tuple[Logged, ...]:
        """Return all entries, in the order in which their names were first logged."""
        return tuple(
            Logged(self._name(place).decode("utf-8", "replace"), float(self._values[place]), int(self._steps[place]))
            for place in range(self._length())
        )

    def _length(self) -> int:
        return min(int(self._count[0]), MAX_LOGGED)

    def _name(self, place: int) -> bytes:
        return self._names[place, : int(self._lengths[place])].tobytes()


@dataclass(frozen=True, slots=True)
class DataParallelRank:
    """This node's place among the nodes that train, ordered by name.

    The trainer derives its part of the data from this place.
    """

    index: int
    """Starts at 0."""
    count: int
    """Number of nodes that train."""


def write_place(header: Header, place: DataParallelRank) -> None:
    """Write this node's place for the trainer. The daemon calls this whenever the membership changes.

    Index and count share one word, so a reader sees the old or the new place, never a mix.
    """
    header.place = place.count << _COUNT_SHIFT | place.index


def read_place(header: Header) -> DataParallelRank | None:
    """Return this node's place, or None if the daemon has not written one."""
    word = header.place
    place = DataParallelRank(word & (1 << _COUNT_SHIFT) - 1, word >> _COUNT_SHIFT)
    return place if place.index < place.count else None  # both are 0 until the daemon writes them


def count_nodes(header: Header) -> int:
    """Return the number of nodes that train; 1 if the daemon has not written a place."""
    return header.place >> _COUNT_SHIFT or 1
