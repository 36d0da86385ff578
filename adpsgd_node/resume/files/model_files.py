"""Recognize a saved model by the content of its file, without loading it."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import re
import zipfile

_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".pth.tar")
_ZIP, _LEGACY = b"PK\x03\x04", b"\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19"
"""The first bytes of a file of `torch.save`, and the magic number near the start of its format before torch 1.6."""
_HEAD_BYTES = 256


def is_model(path: str, *, or_archive: bool = False) -> bool:
    """Return whether a file is of `torch.save` or of safetensors. or_archive: accept any pickle or zip file, too."""
    head = head_of(path)
    if head and (path.endswith(_SUFFIXES) or (or_archive and head.startswith((b"\x80", _ZIP)))):
        return True
    return (head.startswith(_ZIP) and b"/data.pkl" in head) or _LEGACY in head[:32] or head[4:10] == b'\0\0\0\0{"'


def is_cut_off(path: str) -> bool:
    """Return whether a file is the beginning of a saved model, as after a kill during `torch.save`."""
    if not (head := head_of(path)):
        return path.endswith(_SUFFIXES) and not os.path.islink(path)
    return head.startswith(_ZIP) and not zipfile.is_zipfile(path)


@functools.lru_cache(maxsize=4096)  # each write of the script asks for it
def series_of(path: str) -> str:
    """Return a text that is equal for names that differ only in their numbers, as the checkpoints of two epochs do."""
    return re.sub(r"\d+", "0", path)


def head_of(path: str, size: int = _HEAD_BYTES) -> bytes:
    """Return the first bytes of a regular file; nothing if it cannot be read."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path):  # opening a named pipe would block
            with io.FileIO(path) as file:  # cheaper than `open`, which is patched
                return file.read(size)
    return b""
