"""Let background threads read the model's tensors while the script trains.

`TensorReader` is the interface. `HostReader` reads tensors on the CPU in place. `SteppedReader` reads tensors on
devices: a thread requests a few pieces ahead, and the training thread starts their copies after an optimizer step, more
of them after a long step than after a short one.

Until the training thread ends, no other thread may call the device. A script may capture a CUDA graph at any time, and
the capture fails if another thread copies, registers memory or queries an event meanwhile
(`cudaStreamCaptureModeGlobal`, the default of `torch.cuda.graph`). Right after an optimizer step, the training thread
captures nothing, as a step inside a capture is refused.

On the device, the optimizer waits for the pieces that are being copied, so all values in a piece are from one step.
Different pieces may be from different steps, as the chunks of a checkpoint's model are.
"""

from __future__ import annotations

import contextlib
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import islice

import numpy as np
import numpy.typing as npt
import torch

from adpsgd_node.trainer.device.copy_engine import CopyEngine, Ticket
from adpsgd_node.trainer.device.page_lock import lockable_memory
from adpsgd_node.trainer.device.spans import views

POLL_INTERVAL_S = 0.02
"""Interval at which a wait checks its condition, in seconds."""
PART_BYTES = 64 << 20
"""Most bytes that `host_parts` copies from a device at a time."""

PIECE_BYTES = 64 << 20
"""Most bytes of one piece. Its copy takes about 5 ms on the device's link, while the next step runs."""
LEAST_PIECE_BYTES = 1 << 20
"""Size of the pieces of a small model."""
PIECES = 8
"""Number of pieces for which each device has host memory. A piece usually needs its memory for two steps: it is copied
during the first, and its thread reads it during the second."""
SECONDS_PER_PIECE = 0.05
"""One piece is copied for each so many seconds of a step, and at least one. The copies then end long before the next
optimizer step, which would have to wait for them."""
ALIGNMENT = 16
"""Byte alignment that suits every dtype."""

MakeEngine = Callable[[npt.NDArray[np.uint8], torch.device], CopyEngine]
"""Creates the engine for copies between this host memory and this device."""
Span = tuple[int, torch.Tensor, int, int]
"""A tensor's index, the tensor, and the range [first, last) of its elements in row-major order."""


class TensorReader(ABC):
    """Reads tensors for other threads. These threads call only `read`; the training thread calls everything else."""

    @property
    @abstractmethod
    def at_rest(self) -> bool:
        """Whether a signal handler may use the device: no device call of this class and no graph capture is running."""

    @abstractmethod
    def read(self, tensors: Sequence[torch.Tensor]) -> Iterator[tuple[int, memoryview]]:
        """Yield the bytes of the tensors in row-major order, in parts, each with its tensor's index.

        A part is valid until the next one is requested. Raises `RuntimeError` if the device fails.
        """

    @abstractmethod
    def before_step(self) -> None:
        """Note that the optimizer is about to write to its tensors. Called before each step."""

    @abstractmethod
    def after_step(self) -> None:
        """Serve threads that read. Called after each step."""

    @abstractmethod
    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Serve threads that read until `condition()` is true. Called between two steps."""

    @abstractmethod
    def close(self) -> None:
        """Release the device's resources. Threads that still read continue without the training thread's help."""


class HostReader(TensorReader):
    """Reads tensors on the CPU in place."""

    @property
    def at_rest(self) -> bool:
        return True

    def read(self, tensors: Sequence[torch.Tensor]) -> Iterator[tuple[int, memoryview]]:
        for ordinal, tensor in enumerate(tensors):
            for part in host_parts(tensor):
                yield ordinal, part

    def before_step(self) -> None:
        pass

    def after_step(self) -> None:
        pass

    def wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            time.sleep(POLL_INTERVAL_S)  # shared memory wakes nobody

    def close(self) -> None:
        pass


def reader_for(tensors: Sequence[torch.Tensor], make_engine: MakeEngine, piece_bytes: int) -> TensorReader:
    """Return the reader for a model with these tensors, and for its optimizers' state.

    piece_bytes: the largest piece. A small model gets smaller ones, so that they take no more memory than the model.
    """
    far = [tensor for tensor in tensors if tensor.device.type != "cpu"]
    if not far:
        return HostReader()
    share = sum(tensor.numel() * tensor.itemsize for tensor in far) // PIECES
    return SteppedReader(far[0].device, make_engine, min(piece_bytes, max(LEAST_PIECE_BYTES, share)))


def is_paged(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is state of a paged optimizer of bitsandbytes: a GPU's managed memory, labelled as CPU.

    The mark is an attribute of the Python object, which views and detached tensors lack.
    """
    return "is_paged" in tensor.__dict__ and bool(tensor.__dict__["is_paged"])


def host_parts(tensor: torch.Tensor) -> Iterator[memoryview]:
    """Yield the bytes of a tensor in row-major order, in parts of at most `PART_BYTES`.

    The parts of a contiguous tensor on the CPU are its own memory. Those of other tensors are copies.
    """
    flat = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    for start in range(0, flat.numel(), PART_BYTES):
        yield memory_of(flat[start : start + PART_BYTES].to("cpu"))


def memory_of(part: torch.Tensor) -> memoryview:
    """Return the memory of a uint8 tensor on the CPU.

    A tensor cannot be resized after a call of `numpy()`, so that call is made on a second storage over the same memory.
    """
    start = part.storage_offset()
    storage = part.untyped_storage()[start : start + part.numel()]
    return torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage, 0, part.shape, part.stride()).numpy().data


class _Piece:
    """Spans of tensors on one device, which are copied together."""

    def __init__(self, device: torch.device | None) -> None:
        self.device = device
        """The device whose engine copies the piece; None for host memory, which any thread can read in place."""
        self.spans: list[Span] = []
        self.on_host: set[int] = set()
        """The indices of tensors in host memory that lie between those of the device. They are read in place."""
        self.memory: npt.NDArray[np.uint8] | None = None
        """The host memory that the piece is copied to; None if the copy has not started."""
        self.ticket: Ticket | None = None
        """The copy from the device, while it is under way."""
        self.failure: Exception | None = None
        self.over = threading.Event()
        """Set once the piece has arrived, or its copy has failed."""
        self.released = False
        """Whether its thread has read the piece, or no longer wants it."""

    def collect(self, *, wait: bool) -> None:
        """Hand the piece over to its thread if it has arrived. wait: block until it has."""
        if self.ticket is None:
            return
        try:
            if wait:
                self.ticket.wait()
            elif not self.ticket.done():
                return
        except RuntimeError as error:  # a device error: the script's own next call raises it, too
            self.failure = error
        self.ticket = None
        self.over.set()


class _Staging:
    """The page-locked memory for the pieces of one device, and the engine that copies to it."""

    def __init__(self, device: torch.device, make_engine: MakeEngine, piece_bytes: int) -> None:
        memory = lockable_memory(PIECES * piece_bytes)
        self.engine = make_engine(memory, device)
        self.free = np.split(memory, PIECES)


class SteppedReader(TensorReader):
    """Reads tensors on devices, which the training thread copies to the host in pieces, between its steps.

    Pieces are copied in the order in which threads have requested them. Threads only append to `_requested`, and mark
    their pieces as released, so the training thread never waits for a lock.
    """

    def __init__(self, device: torch.device, make_engine: MakeEngine, piece_bytes: int = PIECE_BYTES) -> None:
        """Create the engine for `device`. Any other device gets its engine when a tensor on it is first read."""
        self._device, self._make_engine = device, make_engine
        self._piece_bytes = _aligned(max(piece_bytes, 4 * ALIGNMENT))
        self._stagings = {device: _Staging(device, make_engine, self._piece_bytes)}
        self._trainer = threading.current_thread()
        self._requested: deque[_Piece] = deque()
        """The pieces whose copies have not started."""
        self._started: list[_Piece] = []
        """The pieces that have host memory."""
        self._changed = threading.Event()
        """Set when a thread requests or releases a piece."""
        self._stepped_at: float | None = None
        """When the last step ended; None if no thread was reading then."""
        self._serving = False
        """Whether the training thread is calling the device for a piece."""
        self._closed = False

    @property
    def at_rest(self) -> bool:
        return not self._serving and not any(one.engine.capturing() for one in self._stagings.values())

    def read(self, tensors: Sequence[torch.Tensor]) -> Iterator[tuple[int, memoryview]]:
        """Yield the bytes of the tensors, in parts, each with its tensor's index.

        A background thread waits until the training thread has copied each piece. The caller copies the pieces by
        itself if it is the training thread, or if the training thread has ended or called `close`.
        """
        served = threading.current_thread() is not self._trainer
        pieces, ahead = self._cut_into_pieces(tensors), deque[_Piece]()
        try:
            while True:
                for piece in islice(pieces, PIECES - len(ahead)):
                    ahead.append(piece)
                    if served and piece.device is not None and not self._closed:
                        self._requested.append(piece)
                        self._changed.set()
                if not ahead:
                    return
                piece = ahead[0]
                if served and piece.device is not None and self._wait_for(piece):
                    yield from _arrived_parts(piece)
                else:  # host memory, or no capture can be in progress
                    yield from _direct_parts(piece)
                self._release(ahead.popleft())
        finally:
            for piece in ahead:
                self._release(piece)

    def before_step(self) -> None:
        """Make the optimizer's step wait, on the device only, for the pieces that are being copied."""
        if self._started:
            self._serve(0)
            for piece in self._started:
                if piece.ticket is not None:
                    piece.ticket.follow()

    def after_step(self) -> None:
        """Hand over the pieces that have arrived, and start as many further copies as suit the length of a step."""
        if self._requested or self._started:
            now = time.monotonic()
            step_s = 0.0 if self._stepped_at is None else now - self._stepped_at
            self._serve(max(1, int(step_s / SECONDS_PER_PIECE)))
            self._stepped_at = now if self._requested or self._started else None

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Copy pieces for other threads until `condition()` is true."""
        while not condition():
            self._changed.clear()
            self._serve(PIECES, wait=True)
            self._changed.wait(POLL_INTERVAL_S)
        self._stepped_at = None

    def close(self) -> None:
        """Finish the copies in progress, and unlock the memory; threads then read the tensors by themselves."""
        self._closed = True
        self._serve(0, wait=True)
        self._requested.clear()
        with contextlib.ExitStack() as engines:  # closes all of them, even if one device is lost
            for staging in self._stagings.values():
                engines.callback(staging.engine.close)

    def _serve(self, most: int, *, wait: bool = False) -> None:
        """Hand over the pieces that have arrived, and start up to `most` copies. wait: block until all have arrived."""
        self._serving = True
        try:
            for piece in list(self._started):
                piece.collect(wait=False)
                if piece.released and piece.ticket is None:
                    assert piece.device is not None, "host memory is not requested"
                    assert piece.memory is not None, "as it was started"
                    self._started.remove(piece)
                    self._stagings[piece.device].free.append(piece.memory)
            while most and self._requested and not self._closed:
                piece = self._requested[0]
                if piece.memory is None and not piece.released:
                    if not self._start(piece):
                        break
                    most -= 1
                self._requested.popleft()
            for piece in self._started if wait else ():
                piece.collect(wait=True)
        finally:
            self._serving = False

    def _start(self, piece: _Piece) -> bool:
        """Start to copy a piece, or report to its thread that this fails. Returns False if no memory is free for it."""
        assert piece.device is not None, "host memory is not requested"
        try:
            if piece.device not in self._stagings:
                self._stagings[piece.device] = _Staging(piece.device, self._make_engine, self._piece_bytes)
            staging = self._stagings[piece.device]
            if not staging.free:
                return False
            # Nothing is recorded before this call, so a start that KeyboardInterrupt breaks off is simply repeated.
            ticket = staging.engine.to_host(_copies(piece, staging.free[-1]))
            piece.ticket, piece.memory = ticket, staging.free.pop()
            self._started.append(piece)
        except (RuntimeError, MemoryError) as error:
            piece.failure = error
            piece.over.set()
        return True

    def _wait_for(self, piece: _Piece) -> bool:
        """Wait until a requested piece is in host memory. Raises the device's error if the copy fails.

        Returns False if the piece will not be copied, as the training thread has ended or called `close`.
        """
        while not piece.over.is_set():
            trainer_ended = not self._trainer.is_alive()
            if (trainer_ended or self._closed) and piece.memory is None:
                return False
            if trainer_ended:  # after the copy began: no capture can be in progress, so finish it in this thread
                piece.collect(wait=True)
            piece.over.wait(POLL_INTERVAL_S)
        if piece.failure is not None:
            raise piece.failure
        return True

    def _release(self, piece: _Piece) -> None:
        piece.released = True
        self._changed.set()

    def _cut_into_pieces(self, tensors: Sequence[torch.Tensor]) -> Iterator[_Piece]:
        """Yield the tensors in pieces that fit the memory for one piece, and are copied from only one device.

        A small tensor on the host does not end a piece. Each 4-bit layer of bitsandbytes has one, and a step starts
        only a few pieces, however small they are.
        """
        piece, room = _Piece(None), 0
        for ordinal, tensor in enumerate(tensors):
            device, first = self._device_of(tensor), 0
            if device is None and piece.device is not None and tensor.nbytes <= room:
                device = piece.device
                piece.on_host.add(ordinal)
            while first < tensor.numel():
                if device != piece.device or room < tensor.itemsize:
                    if piece.spans:
                        yield piece
                    piece, room = _Piece(device), self._piece_bytes
                count = min(tensor.numel() - first, room // tensor.itemsize)
                piece.spans.append((ordinal, tensor, first, first + count))
                room -= _aligned(count * tensor.itemsize)
                first += count
        if piece.spans:
            yield piece

    def _device_of(self, tensor: torch.Tensor) -> torch.device | None:
        """Return the device whose engine copies a tensor; None if it is plain host memory.

        Paged state is copied by the training thread, too. Another thread would read it while the optimizer writes, and
        some systems end a process whose host code reads managed memory while a kernel runs.
        """
        if is_paged(tensor):
            return self._device
        return tensor.device if tensor.device.type != "cpu" or tensor.device == self._device else None


def _copies(piece: _Piece, memory: npt.NDArray[np.uint8]) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Return the copies that bring each span on the device to its place in `memory`."""
    copies = []
    for (ordinal, tensor, first, last), at in zip(piece.spans, _places(piece.spans), strict=True):
        for view in () if ordinal in piece.on_host else views(tensor, first, last):
            source = view.contiguous().view(-1)
            place = torch.from_numpy(memory[at : at + source.nbytes])
            copies.append((place.view(source.dtype), source))
            at += source.nbytes
    return copies


def _arrived_parts(piece: _Piece) -> Iterator[tuple[int, memoryview]]:
    """Yield the bytes of a piece that has arrived, in parts, each with its tensor's index."""
    assert piece.memory is not None, "as it has arrived"
    for (ordinal, tensor, first, last), at in zip(piece.spans, _places(piece.spans), strict=True):
        if ordinal in piece.on_host:
            yield from ((ordinal, part) for part in host_parts(tensor))
        else:
            yield ordinal, piece.memory[at : at + (last - first) * tensor.itemsize].data


def _direct_parts(piece: _Piece) -> Iterator[tuple[int, memoryview]]:
    """Yield the bytes of a piece as `_arrived_parts` does, but read them in this thread."""
    for ordinal, tensor, first, last in piece.spans:
        for view in views(tensor, first, last):
            for part in host_parts(view):
                yield ordinal, part


def _places(spans: Sequence[Span]) -> Iterator[int]:
    """Yield the offset of each span in the memory of its piece, in bytes."""
    at = 0
    for _, tensor, first, last in spans:
        yield at
        at += _aligned((last - first) * tensor.itemsize)


def _aligned(size: int) -> int:
    """Round a number of bytes up to a multiple of `ALIGNMENT`."""
    return -(-size // ALIGNMENT) * ALIGNMENT
