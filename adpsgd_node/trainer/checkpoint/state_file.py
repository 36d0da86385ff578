"""Write a state in the format of `torch.save`, while its tensors arrive from a device piece by piece.

`torch.save` needs each tensor whole in host memory. Its `skip_data` mode leaves room to fill in later, but is missing
in torch 2.4, and cannot write the checksums of that data. So this module writes the archive with `zipfile`:

    archive/data.pkl     the pickled state; tensors pickle themselves, and refer to their storages by number
    archive/data/0       the bytes of storage 0, uncompressed and aligned, so that `torch.load(mmap=True)` works
    archive/byteorder
    archive/version
"""

from __future__ import annotations

import io
import math
import pickle
import struct
import sys
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, BinaryIO

import torch

from adpsgd_node.system.file_sync import sync_file
from adpsgd_node.trainer.device.reader import PART_BYTES, is_paged, memory_of

ALIGNMENT = 64
"""Each record's data begins at a multiple of this many bytes, as in the files of `torch.save`."""
SYNC_BYTES = 256 << 20
"""The file is synced after so many bytes. That bounds the memory of unwritten pages, and the time of the last sync, in
which the daemon sees no progress."""

_PROTOCOL = 2
"""The protocol of pickle that `torch.load(weights_only=True)` reads."""
_HEADER_BYTES = 30 + 4 + 20
"""Length of a record's header without its name and padding: the fixed part, the padding's tag, and ZIP64's sizes."""

Read = Callable[[Sequence[torch.Tensor]], Iterator[tuple[int, memoryview]]]
"""Yields the bytes of tensors, as `TensorReader.read` does."""
_Identity = tuple[torch.device, int, int]


def storage_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a uint8 tensor over the whole storage of a tensor, without a copy."""
    whole = _bytes_of(tensor.untyped_storage())
    if is_paged(tensor):
        whole.is_paged = True  # type: ignore[attr-defined]
    return whole


def write_state(file: BinaryIO, state: Any, late: Sequence[torch.Tensor], read: Read, *, syncs: bool = True) -> None:
    """Write a state to a file, with all its tensors as tensors on the CPU. Only `read` may call a device.

    Raises `OSError`, `RuntimeError`, or what `read` raises.

    late: the `storage_bytes` of all tensors of the state that are not in host memory. None of them is empty.
    syncs: whether to sync the file after each `SYNC_BYTES`.
    """
    pickled = io.BytesIO()
    pickler = _Pickler(pickled)
    pickler.dump(state)
    sources = {_identity(one.untyped_storage()): one for one in late}
    far = [(number, sources[key]) for number, one in enumerate(pickler.storages) if (key := _identity(one)) in sources]
    output = _Output(file, SYNC_BYTES if syncs else math.inf)
    with zipfile.ZipFile(output, "w") as archive:  # type: ignore[call-overload]

        def add(name: str, content: Iterable[bytes | memoryview]) -> None:
            record = zipfile.ZipInfo(f"archive/{name}")
            padding = -(output.tell() + _HEADER_BYTES + len(record.filename)) % ALIGNMENT
            record.extra = b"FB" + struct.pack("<H", padding) + bytes(padding)
            with archive.open(record, "w", force_zip64=True) as opened:
                for part in content:
                    opened.write(part)

        add("data.pkl", [pickled.getvalue()])
        for place, own in groupby(read([source for _, source in far]), key=lambda part: part[0]):
            add(f"data/{far[place][0]}", (part for _, part in own))
        for number, storage in enumerate(pickler.storages):
            if _identity(storage) not in sources:
                add(f"data/{number}", _parts_of(storage))
        add("byteorder", [sys.byteorder.encode()])
        add("version", [b"3\n"])


def _identity(storage: torch.UntypedStorage) -> _Identity:
    """Return a key that is equal for the storages of tensors that share their memory."""
    return storage.device, storage.data_ptr(), storage.nbytes()


class _Pickler(pickle.Pickler):
    """Pickles storages as references to records, as `torch.save` does."""

    def __init__(self, file: BinaryIO) -> None:
        super().__init__(file, _PROTOCOL)
        self._numbers: dict[tuple[_Identity, type], int] = {}
        self.storages: list[torch.UntypedStorage] = []
        """The storage of each record. One that is used with two dtypes has two records, as a record has one dtype."""

    def persistent_id(self, obj: Any) -> Any:
        if isinstance(obj, torch.TypedStorage):  # its public methods warn that the class is deprecated
            storage, kind = obj._untyped_storage, getattr(torch, obj._pickle_storage_type())  # type: ignore[no-untyped-call]
            length = storage.nbytes() // obj.dtype.itemsize
        elif isinstance(obj, torch.UntypedStorage):  # of a newer dtype, such as float8
            storage, kind, length = obj, torch.UntypedStorage, obj.nbytes()
        else:
            return None
        number = self._numbers.setdefault((_identity(storage), kind), len(self.storages))
        if number == len(self.storages):
            self.storages.append(storage)
        return "storage", kind, str(number), "cpu", length


class _Output:
    """A file without `seek`, so that `zipfile` only appends; some network file systems allow nothing else."""

    def __init__(self, file: BinaryIO, sync_bytes: float) -> None:
        self._file, self._sync_bytes = file, sync_bytes
        self._written = self._synced = 0

    def write(self, data: bytes | memoryview) -> int:
        count = self._file.write(data)
        self._written += count
        if self._written - self._synced >= self._sync_bytes:
            self._synced = self._written
            self.flush()
            sync_file(self._file.fileno())
        return count

    def tell(self) -> int:
        return self._written

    def flush(self) -> None:
        self._file.flush()


def _bytes_of(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _parts_of(storage: torch.UntypedStorage) -> Iterator[memoryview]:
    """Yield the memory of a storage on the CPU, in parts."""
    if storage.device.type != "cpu":
        raise RuntimeError(f"a tensor on {storage.device} was not copied to the host")
    whole = _bytes_of(storage)
    for start in range(0, len(whole), PART_BYTES):
        yield memory_of(whole[start : start + PART_BYTES])
