"""Let background threads read the model's tensors while the script trains.

`TensorReader` is the interface. `HostReader` reads tensors on the CPU in place. `SteppedReader` reads tensors on a
device: a thread requests one piece at a time, and the training thread copies that piece after an optimizer step.

Until the training thread ends, no other thread may call the device. A script may capture a CUDA graph at any time, and
the capture fails if another thread copies, registers memory or queries an event meanwhile
(`cudaStreamCaptureModeGlobal`, the default of `torch.cuda.graph`). Right after an optimizer step, the training thread
captures nothing, as a step inside a capture is refused.

On the device, the optimizer waits for the piece that is being copied, so all values in a piece are from one step.
Different pieces may be from different steps, as the chunks of a checkpoint's model are.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import numpy.typing as npt
import torch

from adpsgd_node.trainer.device.copy_engine import CopyEngine, Ticket
from adpsgd_node.trainer.device.spans import views

POLL_INTERVAL_S = 0.02
"""Interval at which a wait checks its condition, in seconds."""
PART_BYTES = 64 << 20
"""Most bytes that `host_parts` copies from a device at a time."""

PIECE_BYTES = 128 << 20
"""Most bytes that are copied after one step. That takes about 5 ms on the device's link, while the next step runs."""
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


def host_parts(tensor: torch.Tensor) -> Iterator[memoryview]:
    """Yield the bytes of a tensor in row-major order, in parts of at most `PART_BYTES`.

    The parts of a contiguous tensor on the CPU are its own memory. Those of other tensors are copies.
    """
    flat = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    for start in range(0, flat.numel(), PART_BYTES):
        yield _memory(flat[start : start + PART_BYTES].to("cpu"))


def _memory(part: torch.Tensor) -> memoryview:
    """Return the memory of a uint8 tensor on the CPU.

    A tensor cannot be resized after a call of `numpy()`, so that call is made on a second storage over the same memory.
    """
    start = part.storage_offset()
    storage = part.untyped_storage()[start : start + part.numel()]
    return torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage, 0, part.shape, part.stride()).numpy().data


class _Request:
    """A thread's request for one piece."""

    def __init__(self, spans: Sequence[Span]) -> None:
        self.spans = spans
        self.ticket: Ticket | None = None
        """The copy from the device; None if it has not started."""
        self.failure: RuntimeError | None = None
        self.over = threading.Event()
        """Set once the piece has arrived, or its copy has failed."""


class SteppedReader(TensorReader):
    """Reads tensors on a device, which the training thread copies to the host in pieces, between its steps.

    All pieces pass through one page-locked buffer, so only one thread is served at a time.
    """

    def __init__(self, device: torch.device, make_engine: MakeEngine, piece_bytes: int = PIECE_BYTES) -> None:
        self._memory = np.empty(max(piece_bytes, 4 * ALIGNMENT), np.uint8)
        self._engine = make_engine(self._memory, device)
        self._trainer = threading.current_thread()
        self._turn = threading.Lock()
        """Held by the thread whose piece is in the buffer."""
        self._asked = threading.Event()
        """Set when a thread requests a piece."""
        self._request: _Request | None = None
        self._serving = False
        """Whether the training thread is calling the device for a request."""
        self._closed = False

    @property
    def at_rest(self) -> bool:
        return not self._serving and not self._engine.capturing()

    def read(self, tensors: Sequence[torch.Tensor]) -> Iterator[tuple[int, memoryview]]:
        """Yield the bytes of the tensors, in parts, each with its tensor's index.

        A background thread waits until the training thread has copied each piece. The caller copies the pieces by
        itself if it is the training thread, or if the training thread has ended or called `close`.
        """
        in_training_thread = threading.current_thread() is self._trainer
        for piece in _cut_into_pieces(tensors, len(self._memory)):
            if not in_training_thread:
                with self._turn:
                    if self._wait_for_piece(piece):
                        yield from self._arrived(piece)
                        continue
            for ordinal, tensor, first, last in piece:  # no capture can be in progress
                for view in views(tensor, first, last):
                    for part in host_parts(view):
                        yield ordinal, part

    def before_step(self) -> None:
        """Make the optimizer's step wait, on the device only, for the piece that is being copied."""
        if (request := self._request) is not None and request.ticket is not None:
            request.ticket.follow()

    def after_step(self) -> None:
        """Start copying the piece that a thread has requested, or hand it over if it has arrived."""
        if self._request is not None:
            self._serve(wait=False)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Copy pieces for other threads until `condition()` is true."""
        while not condition():
            if self._request is not None:
                self._serve(wait=True)
            else:
                self._asked.wait(POLL_INTERVAL_S)
                self._asked.clear()

    def close(self) -> None:
        """Finish the copy in progress, and release the buffer; threads then read the tensors by themselves."""
        self._closed = True
        if (request := self._request) is not None and request.ticket is not None:
            self._serve(wait=True)
        self._engine.close()

    def _serve(self, *, wait: bool) -> None:
        """Start copying the requested piece, or hand it over once it has arrived."""
        request = self._request
        assert request is not None, "no piece is requested"
        self._serving = True
        try:
            if request.ticket is None:
                request.ticket = self._engine.to_host(self._copies(request.spans))
            if wait:
                request.ticket.wait()
            elif not request.ticket.done():
                return
        except RuntimeError as error:  # a device error: the script's own next call raises it, too
            request.failure = error
        finally:
            self._serving = False
        self._request = None
        request.over.set()

    def _wait_for_piece(self, piece: Sequence[Span]) -> bool:
        """Request a piece, and wait until it is in the buffer. Raises the device's error if the copy fails.

        Returns False if the piece will not be copied, as the training thread has ended or called `close`.
        """
        if self._closed:
            return False
        request = self._request = _Request(piece)
        self._asked.set()
        while not request.over.wait(POLL_INTERVAL_S):
            trainer_ended = not self._trainer.is_alive()
            if (trainer_ended or self._closed) and request.ticket is None:
                self._request = None
                return False
            if trainer_ended:  # after the copy began: no capture can be in progress, so finish it in this thread
                self._serve(wait=True)
        if request.failure is not None:
            raise request.failure
        return True

    def _copies(self, spans: Sequence[Span]) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return the copies that bring each span to its place in the buffer."""
        copies = []
        for (_, tensor, first, last), at in zip(spans, _places(spans), strict=True):
            for view in views(tensor, first, last):
                source = view.contiguous().view(-1)
                place = torch.from_numpy(self._memory[at : at + source.nbytes])
                copies.append((place.view(source.dtype), source))
                at += source.nbytes
        return copies

    def _arrived(self, spans: Sequence[Span]) -> Iterator[tuple[int, memoryview]]:
        """Yield the bytes of a piece from the buffer, in parts, each with its tensor's index."""
        for (ordinal, tensor, first, last), at in zip(spans, _places(spans), strict=True):
            yield ordinal, self._memory[at : at + (last - first) * tensor.itemsize].data


def _cut_into_pieces(tensors: Sequence[torch.Tensor], piece_bytes: int) -> Iterator[list[Span]]:
    """Yield the tensors in pieces of at most `piece_bytes`."""
    piece: list[Span] = []
    room = piece_bytes
    for ordinal, tensor in enumerate(tensors):
        first = 0
        while first < tensor.numel():
            count = min(tensor.numel() - first, room // tensor.itemsize)
            if count <= 0:
                yield piece
                piece, room = [], piece_bytes
                continue
            piece.append((ordinal, tensor, first, first + count))
            room -= _aligned(count * tensor.itemsize)
            first += count
    if piece:
        yield piece


def _places(spans: Sequence[Span]) -> Iterator[int]:
    """Yield the offset of each span in the buffer, in bytes."""
    at = 0
    for _, tensor, first, last in spans:
        yield at
        at += _aligned((last - first) * tensor.itemsize)


def _aligned(size: int) -> int:
    """Round a number of bytes up to a multiple of `ALIGNMENT`."""
    return -(-size // ALIGNMENT) * ALIGNMENT
