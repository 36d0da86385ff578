"""The model buffer's header: small fields at fixed offsets, each written by only one of the two processes.

The trainer's and the daemon's fields lie in separate cache lines, so that neither process slows the other down.
Every field is one aligned machine word: the other process reads the old or the new value, never a mix.

Store the last value of each name that a script logs, in memory that its daemon reads.

Only the trainer writes. An entry is counted once it is complete, so no reader sees half a name. Value and step are two
words: a reader may see the new step with the old value, until it reads again.

Store this node's place among the live nodes in the header, from which the trainer derives its part of the data.

The daemon writes it whenever the membership changes. It is one word, so a reader sees the old or the new place, never a
mix.
"""

from __future__ import annotations

import enum
import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.logged_values import MAX_LOGGED, MAX_LOGGED_NAME_BYTES, Logged
from adpsgd_node.model_buffer.assigned_table import ASSIGNED_TABLE_BYTES, AssignedTable

HEADER_BYTES = 16384
STEP_SECONDS_ENTRIES = 1024
"""Length of the ring buffer of step times; step s has the entry s % 1024."""

BUSY_BYTES = 64
"""Longest text in `Header.busy`, in UTF-8 bytes; the rest is cut."""
AFTER_LAST_STEP = "work after its last step"
"""`Header.busy` of a script that has seen the end of the run, but has not called `finish` yet."""
REMARKS_BYTES = 512
"""Longest text in `Header.remarks`, in UTF-8 bytes; the rest is cut."""
STACK_SIGNAL = signal.SIGRTMAX - 7
"""Makes a trainer that handles it report its stack. A real-time signal, as scripts may use SIGUSR1 and SIGUSR2."""
SAVE_SIGNAL = signal.SIGRTMAX - 6
"""Makes a trainer that handles it save its last state in the middle of a step."""

WHOLE, REAL = "Q", "d"
"""Format characters of `struct` for a word: unsigned integer and float64."""

_TRAINER = 256
_DAEMON = 1024
_REMARKS = 1536
_RING = 4096
_LOGGED = 8192
_ASSIGNED = 2048

LOGGED_BYTES = 8192

_ENTRY = np.dtype(
    [("value", np.float64), ("step", np.uint64), ("length", np.uint64), ("name", np.uint8, (MAX_LOGGED_NAME_BYTES,))]
)
_FIRST_ENTRY = 64
"""Offset of the entries in bytes; before them stands their number."""

_COUNT_SHIFT = 32


class TrainerState(enum.IntEnum):
    """What the trainer is doing; `SETTLING`: it makes no more steps and waits until the models of all nodes agree."""

    NONE = 0
    STEPPING = 1
    SETTLING = 2
    FINISHED = 3


class Command(enum.IntEnum):
    """What the daemon wants the trainer to do."""

    RUN = 0
    STOP = 1


V = TypeVar("V", int, float, TrainerState, Command)


_STOP = int(Command.STOP)


class _Field(Generic[V]):
    """One word of the header, read and written as a Python value."""

    def __init__(self, offset: int, stored: str, value: type[V]) -> None:
        self._index = offset // 8
        self._stored = stored
        self._value: Callable[[Any], V] = value

    def __get__(self, header: Header, owner: type[Any] | None = None) -> V:
        return self._value(header.words[self._stored][self._index])

    def __set__(self, header: Header, value: V) -> None:
        header.words[self._stored][self._index] = value


class _Text:
    """A short text, ended by a zero byte. A reader may see a mix of two texts, which does no harm."""

    def __init__(self, offset: int, length: int) -> None:
        self._slot = slice(offset, offset + length)
        self._length = length

    def __get__(self, header: Header, owner: type[Any] | None = None) -> str:
        return header.memory[self._slot].tobytes().partition(b"\0")[0].decode("utf-8", "ignore")

    def __set__(self, header: Header, text: str) -> None:
        stored = text.encode("utf-8", "replace")[: self._length].ljust(self._length, b"\0")
        header.memory[self._slot] = np.frombuffer(stored, np.uint8)


class Header:
    """Reads and writes the fields of a mapped header. `memory`: uint8, at least `HEADER_BYTES` long."""

    trainer_pid = _Field(_TRAINER, WHOLE, int)
    trainer_state = _Field(_TRAINER + 8, WHOLE, TrainerState)
    step = _Field(_TRAINER + 16, WHOLE, int)
    samples = _Field(_TRAINER + 24, WHOLE, int)
    loss = _Field(_TRAINER + 32, REAL, float)
    """Last logged loss; NaN until there is one."""
    accuracy = _Field(_TRAINER + 40, REAL, float)
    """Last logged accuracy; NaN until there is one."""
    non_finite = _Field(_TRAINER + 48, WHOLE, int)
    """1 when the last logged loss was not finite."""
    redo_commit = _Field(_TRAINER + 56, WHOLE, int)
    """Index of the first element of the block in the redo log, plus 1; 0: the log is empty."""
    redo_elements = _Field(_TRAINER + 192, WHOLE, int)
    """Length of that block, unless its chunk ends sooner."""

    state_saved = _Field(_TRAINER + 64, WHOLE, int)
    """The last `save_state` request that the trainer has completed or failed."""

    waiting = _Field(_TRAINER + 72, WHOLE, int)
    """1 while the trainer waits for the trainers of other nodes (allreduce)."""

    momentum = _Field(_TRAINER + 80, REAL, float)
    nesterov = _Field(_TRAINER + 88, WHOLE, int)
    """Momentum that the parameter servers apply to this trainer's steps, and 1 if it is Nesterov momentum (A-PSGD)."""

    busy = _Text(_TRAINER + 96, BUSY_BYTES)
    """What the script does instead of stepping, such as "validation"; empty: it should be stepping."""

    receiving = _Field(_TRAINER + 160, WHOLE, int)
    """1 while a trainer with a staged model buffer accepts deltas; the daemon sets it to 0 once that trainer is gone."""
    published = _Field(_TRAINER + 168, WHOLE, int)
    """Number of chunks that the trainer of a staged model buffer has published."""
    calls = _Field(_TRAINER + 176, WHOLE, int)
    """Raised when the trainer waits for the daemon to process published chunks and hand out deltas."""

    paused = _Field(_TRAINER + 184, WHOLE, int)
    """The `pause` request for which the trainer stands still now, with all its steps published; 0: it is running."""

    stepped_at = _Field(_TRAINER + 200, REAL, float)
    """When the last step ended, or the first could begin, by `time.monotonic` (shared by all processes); 0: unknown."""
    state_taken = _Field(_TRAINER + 208, WHOLE, int)
    """The last `save_state` request whose state is being written, or was; its step has ended."""
    state_seconds = _Field(_TRAINER + 216, REAL, float)
    """Seconds that copying and writing the last state took; 0: unknown."""
    state_step = _Field(_TRAINER + 232, WHOLE, int)
    """Step after which the last state was copied; 0: unknown."""
    save_signal = _Field(_TRAINER + 224, WHOLE, int)
    """Signal on which the trainer saves its last state at once, in the middle of a step; 0: it handles none."""

    script_target = _Field(_TRAINER + 240, WHOLE, int)
    """Samples that the script would train on one machine: the run's target, unless an option gives one; 0: unknown.
    With `--steps`, the samples of that many steps."""
    samples_taken = _Field(_TRAINER + 248, WHOLE, int)
    """Samples that steps have taken from the script's loader. The script may count others by `node.batch_size`."""
    order_digest = _Field(_TRAINER + 256, WHOLE, int)
    """Digest of the order of the script's sampler in the first epoch; 0: not known."""
    batches_digest = _Field(_TRAINER + 264, WHOLE, int)
    """Digest of the first batches of a script that chooses them itself; 0: not known."""
    loading = _Field(_TRAINER + 272, WHOLE, int)
    """1 from a `load_state_dict` of the script until its next step: the model buffer may not have the run's model."""
    loss_jump = _Field(_TRAINER + 280, REAL, float)
    """The last logged loss that was far above all before it; 0: none was."""
    extra_samples = _Field(_TRAINER + 288, WHOLE, int)
    """The part of `samples` that does not advance the run, as `weight` was below 1."""
    learning_rate = _Field(_TRAINER + 296, REAL, float)
    """The script's own rate in its last step, of its first parameter group; 0 also if it is not known."""
    remarks = _Text(_REMARKS, REMARKS_BYTES)
    """What the trainer wants the node's last log line to say; see `add_remark`."""

    command = _Field(_DAEMON, WHOLE, Command)
    global_steps = _Field(_DAEMON + 8, WHOLE, int)
    global_samples = _Field(_DAEMON + 16, WHOLE, int)
    target_samples = _Field(_DAEMON + 24, WHOLE, int)
    """Samples of all nodes together after which the run stops; 0: no target. With the gain, a running estimate."""
    weighted_samples = _Field(_DAEMON + 152, WHOLE, int)
    weighted_target = _Field(_DAEMON + 160, WHOLE, int)
    """`global_samples` and `target_samples`, weighted by the gain; 0: the run does not weight its samples."""
    gain = _Field(_DAEMON + 168, REAL, float)
    """Factor on the learning rate; 0: the run does not use the gain."""
    weight = _Field(_DAEMON + 176, REAL, float)
    """What a sample counts toward the run's progress; 0 stands for 1."""
    dataset_size = _Field(_DAEMON + 128, WHOLE, int)
    """Samples in one epoch of the run; 0: no script has given it."""
    exchanges = _Field(_DAEMON + 32, WHOLE, int)
    save_state = _Field(_DAEMON + 40, WHOLE, int)
    """Raised to make the trainer write its part of a checkpoint after its current step."""

    released_step = _Field(_DAEMON + 48, WHOLE, int)
    """Last step for which the daemon has done what the algorithm makes the next one wait for; unused by AD-PSGD."""

    drain_timeout_s = _Field(_DAEMON + 56, REAL, float)
    """Most seconds that the daemon may take to leave the run in an orderly way; 0: unknown."""

    work_counter = _Field(_DAEMON + 64, WHOLE, int)
    """Raised whenever there is work for the trainer of a staged model buffer: a new delta, or a chunk to publish."""
    deltas_sent = _Field(_DAEMON + 72, WHOLE, int)
    """Number of deltas handed to the trainer of a staged model buffer."""
    updates_applied = _Field(_DAEMON + 80, WHOLE, int)
    """Number of published chunks that the daemon has copied to `live`."""
    answered = _Field(_DAEMON + 88, WHOLE, int)
    """The last of the trainer's `calls` that the daemon has answered."""

    pause = _Field(_DAEMON + 96, WHOLE, int)
    """Number of a request to stand still between two steps while the model is copied; 0: none."""

    final_save = _Field(_DAEMON + 104, WHOLE, int)
    """The `save_state` request after which the trainer makes no more steps, as this node leaves; 0: none."""

    leaving = _Field(_DAEMON + 112, WHOLE, int)
    """1 once the daemon was told to leave. Telling it a second time would make it hurry."""
    exit_code = _Field(_DAEMON + 136, WHOLE, int)
    """Exit code of the node once it leaves, and of the script."""
    copies = _Field(_DAEMON + 144, WHOLE, int)
    """Raised when the daemon has replaced a stale model by deltas."""
    place = _Field(_DAEMON + 120, WHOLE, int)
    """This node's place among those that train; see `model_buffer.header`."""

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self.memory = memory[:HEADER_BYTES]
        self.words: dict[str, memoryview[Any]] = {WHOLE: self.memory.data.cast("Q"), REAL: self.memory.data.cast("d")}
        """The memory as words of each format; not as arrays, as numpy takes three times as long for a single value."""
        self._run = self.memory[_DAEMON : _DAEMON + 32].data.cast("Q")  # command, steps, samples, target
        self.step_seconds: npt.NDArray[np.float32] = self.memory[_RING : _RING + 4 * STEP_SECONDS_ENTRIES].view(
            np.float32
        )
        """Duration of the trainer's last steps, in seconds; written by the trainer."""
        self.redo_commit_word: npt.NDArray[np.uint64] = self.memory[_TRAINER + 56 : _TRAINER + 64].view(np.uint64)
        """The memory of `redo_commit`, for the kernels."""
        self.logged = LoggedTable(self.memory[_LOGGED : _LOGGED + LOGGED_BYTES])
        """The last value of each name that the script has logged; written by the trainer."""
        self.assigned = AssignedTable(self.memory[_ASSIGNED : _ASSIGNED + ASSIGNED_TABLE_BYTES])
        """The samples that the daemon assigns to the trainer."""

    @property
    def stopping(self) -> bool:
        """Whether the daemon has asked for a stop or the run has reached its target. Quick, as samplers often ask."""
        command, _, samples, target = self._run
        return command == _STOP or 0 < target <= samples

    def add_remark(self, remark: str) -> None:
        """Add a clause to `remarks`, unless they have it already."""
        if remark not in (earlier := self.remarks):
            self.remarks = f"{earlier}; and {remark}" if earlier else remark

    def copy_from(self, other: Header) -> None:
        """Copy all fields of another header to this one. The model buffer's identity, which stands before them, stays."""
        self.memory[_TRAINER:] = other.memory[_TRAINER:]

    def reset(self) -> None:
        """Initialize the fields of a new model buffer that do not start at 0: loss and accuracy are NaN."""
        self.loss = float("nan")
        self.accuracy = float("nan")


assert _FIRST_ENTRY + MAX_LOGGED * _ENTRY.itemsize <= LOGGED_BYTES


class LoggedTable:
    """A table in `LOGGED_BYTES` of shared memory. All zeros are an empty table."""

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self._count: npt.NDArray[np.uint64] = memory[:8].view(np.uint64)
        entries = memory[_FIRST_ENTRY : _FIRST_ENTRY + MAX_LOGGED * _ENTRY.itemsize].view(_ENTRY)
        self._values: npt.NDArray[np.float64] = entries["value"]
        self._steps: npt.NDArray[np.uint64] = entries["step"]
        self._lengths: npt.NDArray[np.uint64] = entries["length"]
        self._names: npt.NDArray[np.uint8] = entries["name"]
        self._places: dict[bytes, int] | None = None
        """Index of each name's entry; None: not read yet. Entries of an earlier script on this model buffer are kept."""

    def put(self, name: str, value: float, step: int) -> bool:
        """Set the last value of a name. Returns False if the name is too long, or there is no room for a new one."""
        if self._places is None:
            self._places = {self._name(place): place for place in range(self._length())}
        stored = name.encode()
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
    """This node's place among the nodes that train, ordered by name."""

    index: int
    """Starts at 0."""
    count: int


def write_place(header: Header, place: DataParallelRank) -> None:
    """Write this node's place for the trainer (daemon only)."""
    header.place = place.count << _COUNT_SHIFT | place.index


def read_place(header: Header) -> DataParallelRank | None:
    """Return this node's place, or None if the daemon has not written one."""
    word = header.place
    place = DataParallelRank(word & (1 << _COUNT_SHIFT) - 1, word >> _COUNT_SHIFT)
    return place if place.index < place.count else None  # both are 0 until the daemon writes them
