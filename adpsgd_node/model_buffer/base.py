"""Define the model buffer: a flat fp32 copy of the model, cut into chunks, in memory that daemon and trainer share.

The memory holds a header and then the arrays, each on pages of its own. There are two kinds of model buffer: `shared`
contains the trainer's parameters themselves, and with `staged` the trainer copies them in and out.

An exchange with a peer yields a *delta* for each chunk, which the trainer has to add to its parameters. The parameters
that the trainer has made visible to the daemon are called *published*. The *view* of a chunk is its published
parameters plus all deltas that they do not contain yet. Exchanges read the view.

There is no lock. A read during a write may return a mix of old and new values. That is harmless, because both sides of
an exchange compute their delta from the bytes that were sent (docs/internals/architecture.md, invariant 1).
"""

from __future__ import annotations

import fcntl
import mmap
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Self

import numpy as np
import numpy.typing as npt

from adpsgd_node.errors import ModelBufferError
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout
from adpsgd_node.system import linux
from adpsgd_node.system.linux import memory_file

Vector = npt.NDArray[np.float32]

BLOCK_ELEMENTS = 65536
"""Most elements in a block of the redo log through which deltas are applied (see `shared`). In numpy, 25 M elements
take 16 ms in blocks of 256 KiB, and 40 ms in blocks of 16 KiB."""

_PAGE = 4096
_MAGIC = 0x414450534750_4C01


class ModelBuffer(ABC):
    """One process's mapping of the model buffer. The daemon calls `create`, the trainer `attach`."""

    KIND: ClassVar[int]
    """Number of the memory's format. It must change whenever an array is added, moved or interpreted differently."""

    live: Vector
    """The published parameters. Until the daemon sends `Go` to the trainer, it may write the initial values here."""
    received: Vector
    """The sum of deltas from exchanges, written by the daemon. Each kind of model buffer says which deltas."""
    version: npt.NDArray[np.uint64]
    """For each chunk, a counter that the daemon increments after each delta that it adds."""

    def __init__(self, fd: int, layout: Layout, mapping: mmap.mmap) -> None:
        self.fd = fd
        self.layout = layout
        self._mapping = mapping
        self._memory: npt.NDArray[np.uint8] = np.frombuffer(mapping, np.uint8)
        self.header = Header(self._memory)
        offsets = offsets_of(self.sizes(layout))
        self.replacement: Vector = self._array(offsets["replacement"], np.float32, layout.elements)
        """A peer's model that the trainer is to load in place of its own (`Header.replace`); written by the daemon. No
        delta can mend NaN, so this is a second way to the trainer. The array takes memory only while it is in use."""
        self._map(offsets)

    @classmethod
    @abstractmethod
    def sizes(cls, layout: Layout) -> dict[str, int]:
        """Return the size of each array in bytes, in the order of the arrays."""

    @abstractmethod
    def _map(self, offsets: Mapping[str, int]) -> None:
        """Create the arrays over the memory at these offsets."""

    @classmethod
    def create(cls, layout: Layout) -> Self:
        """Create a zeroed model buffer in anonymous shared memory. Raises `ModelBufferError` if memory is short.

        The memory is not in /dev/shm, which has only 64 MB in most containers.
        """
        size = offsets_of(cls.sizes(layout))["end"]
        fd = memory_file("adpsgd-model-buffer")
        try:
            os.ftruncate(fd, size)
            # Seal the size: if the file shrank, the other process would be killed by SIGBUS.
            fcntl.fcntl(fd, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
            model_buffer = cls(fd, layout, mmap.mmap(fd, size))
        except (OSError, ValueError, OverflowError) as error:
            os.close(fd)
            raise ModelBufferError(
                f"cannot allocate {-(-size >> 20)} MiB of shared memory for the model ({error}): use a machine or "
                "container with more memory"
            ) from error
        model_buffer.header.reset()
        model_buffer._identity()[:] = identity_of(layout, cls.KIND)
        return model_buffer

    @classmethod
    def attach(cls, fd: int, layout: Layout) -> Self:
        """Map the model buffer in the file `fd`, and take ownership of the descriptor.

        Raises `ModelBufferError` if the model buffer does not have this `layout`.
        """
        size, needed = os.fstat(fd).st_size, offsets_of(cls.sizes(layout))["end"]
        if size != needed:
            raise ModelBufferError(
                f"this node still holds another model than this script's: {size} bytes instead of {needed} bytes. "
                "Stop this node, and start this node again"
            )
        model_buffer = cls(fd, layout, mmap.mmap(fd, size))
        if not np.array_equal(model_buffer._identity(), identity_of(layout, cls.KIND)):
            raise ModelBufferError(
                "this node still holds another model than this script's, or runs another version of adpsgd-node than "
                "the script. Stop this node, and start this node again"
            )
        return model_buffer

    def close(self) -> None:
        """Close the descriptor. The memory is released once no array refers to it."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    @abstractmethod
    def read_view(self, chunk: int, scratch: Vector) -> Vector:
        """Return the view of a chunk: the node's current parameters, with all deltas.

        If no deltas are pending, the result is a part of `live` and not a copy. Otherwise it is written to `scratch`.

        scratch: float32, at least as long as the chunk. If it is exactly as long and gets filled, the result is the
            object `scratch` itself.
        """

    @abstractmethod
    def read_at(self, chunk: int, offsets: npt.NDArray[np.intp]) -> Vector:
        """Return a copy of the view of one chunk at these offsets, without reading the whole chunk."""

    def step_of(self, chunk: int) -> int:
        """Return the last step that the view of a chunk includes."""
        del chunk
        return self.header.step  # unless staged, `live` is the trainer's parameters, and always current

    @abstractmethod
    def live_chunk(self, chunk: int) -> Vector:
        """Return one chunk as the trainer last published it, without later deltas of exchanges."""

    def add_delta(self, chunk: int, delta: Vector) -> None:
        """Add a delta to `received`, for the trainer (daemon only)."""
        self.add_delta_in_place(chunk, lambda received: np.add(received, delta, out=received))

    @abstractmethod
    def add_delta_in_place(self, chunk: int, add: Callable[[Vector], object]) -> None:
        """Call `add` with a chunk's part of `received`: it must add a delta in place (daemon only)."""

    def replace_published(self, chunk: int, values: Vector) -> None:
        """Put `values` in place of a chunk's published parameters, and keep the difference as a delta (daemon only).

        The view stays the same. The trainer must have published all its steps, and must wait until it has loaded
        `live`.
        """
        live = self.live_chunk(chunk)
        self.add_delta(chunk, live - values)
        live[:] = values

    @abstractmethod
    def has_pending(self, chunk: int) -> bool:
        """Return whether the trainer's published parameters of this chunk lack a delta of an exchange."""

    @abstractmethod
    def pending_count(self) -> int:
        """Return the number of chunks for which `has_pending` is true."""

    @abstractmethod
    def recover(self) -> None:
        """Repair the model buffer after its trainer has ended at any point (daemon or next trainer)."""

    @abstractmethod
    def reclaim_deltas(self) -> None:
        """Put deltas that the trainer got, but has not published, back into `received` (daemon only).

        Call this only when the trainer makes no more steps.
        """

    def drop_rounding_error(self, chunk: int) -> None:
        """Discard what rounding has kept of earlier deltas from the trainer (daemon only).

        Call this only for a model that has diverged, whose rounding errors may be NaN or huge.
        """
        del chunk  # unless staged, the model is in fp32

    def release_pages(self, vector: Vector, chunk: int) -> None:
        """Release the memory pages of a chunk in the unused buffer `vector`. These pages then read as zeros.

        Pages that the chunk shares with other chunks are kept.
        """
        start, stop = self.layout.chunks[chunk]
        base = vector.ctypes.data - self._memory.ctypes.data
        first = -(-(base + ELEMENT_BYTES * start) // mmap.PAGESIZE) * mmap.PAGESIZE
        last = (base + ELEMENT_BYTES * stop) // mmap.PAGESIZE * mmap.PAGESIZE
        if first < last:
            try:
                self._mapping.madvise(mmap.MADV_REMOVE, first, last - first)
            except OSError:  # gVisor lacks this advice, and locked pages refuse it: the memory stays in use
                self._memory[first:last] = 0

    def copy_model_and_counters(self, other: ModelBuffer) -> None:
        """Copy model and counters from another model buffer of the same layout, whose trainer has ended."""
        other.recover()
        for chunk, (start, stop) in enumerate(self.layout.chunks):
            live = self.live[start:stop]
            live[:] = other.read_view(chunk, live)  # `live` also serves as the scratch memory
        self.header.copy_from(other.header)

    def copy_common_tensors(self, other: ModelBuffer) -> None:
        """Copy from `other` the tensors whose names both model buffers have, including their pending deltas."""
        starts = {placement.spec.name: placement.start for placement in self.layout.placements}
        scratch = np.empty(max(stop - start for start, stop in other.layout.chunks), np.float32)
        for chunk, parts in enumerate(other.layout.parts()):
            view = other.read_view(chunk, scratch)
            for part in parts:
                at = starts.get(other.layout.placements[part.ordinal].spec.name)
                if at is not None:
                    self.live[at + part.first : at + part.last] = view[part.at : part.at + part.last - part.first]

    def process_slots(self) -> bool:
        """Take in the chunks that the trainer has published, and hand it waiting deltas (daemon only).

        Returns whether published chunks are left for another call.
        """
        return False  # only a staged model buffer passes chunks and deltas through slots

    @property
    def first_read(self) -> range:
        """The first chunks, which should be published recently before the daemon begins to read the whole model.

        The range is empty if all chunks are always current.
        """
        return range(0)  # unless staged, `live` is the trainer's parameters, and always current

    def stale(self, chunks: range) -> bool:
        """Return whether any of these chunks was published too many steps ago, and the trainer can publish it again."""
        del chunks
        return False  # unless staged, `live` is the trainer's parameters, and always current

    def request_publication(self, chunks: Iterable[int], older_than: int = 0) -> None:
        """Ask the trainer to publish those of these chunks that are more than `older_than` steps old."""
        del chunks, older_than  # unless staged, `live` is the trainer's parameters, and always current

    def published_progress(self) -> tuple[int, int]:
        """Return the numbers of steps and samples that all published chunks include."""
        return self.header.step, self.header.samples

    def has_published_load(self) -> bool:
        """Return whether all published chunks are from after the trainer last loaded other weights (daemon only).

        If they are not, this asks the trainer to publish them.
        """
        if self.published_progress()[0] >= self.header.loaded_step:
            return True
        self.request_publication(range(len(self.layout.chunks)), self.header.step - self.header.loaded_step)
        return False

    def _array(self, offset: int, dtype: type[np.generic], count: int) -> npt.NDArray[Any]:
        size = np.dtype(dtype).itemsize * count
        return self._memory[offset : offset + size].view(dtype)

    def _identity(self) -> npt.NDArray[np.uint8]:
        return self._memory[: len(identity_of(self.layout, self.KIND))]


def identity_of(layout: Layout, kind: int) -> npt.NDArray[np.uint8]:
    """Return the bytes that identify a model buffer: magic number, kind, sizes and schema.

    They stand at the start of the memory, so that `attach` can reject the buffer of another model or format.
    """
    numbers = np.array([_MAGIC, kind, layout.elements, len(layout.chunks), layout.chunk_bytes], np.uint64)
    return np.frombuffer(numbers.tobytes() + layout.schema, np.uint8)


def offsets_of(sizes: Mapping[str, int]) -> dict[str, int]:
    """Return the offset of each array, given the sizes in bytes. Each starts on a new page; `end` is the total size."""
    offsets: dict[str, int] = {}
    at = HEADER_BYTES
    for name, size in sizes.items():
        offsets[name] = at
        at += -(-size // _PAGE) * _PAGE
    offsets["end"] = at
    return offsets
