"""Pass file names that are not UTF-8, and texts with such names, to libraries that accept only UTF-8.

A file name on Linux is any sequence of bytes. Python represents each byte that is not UTF-8 by a lone surrogate, which
no UTF-8 encoder accepts.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator

_SURROGATE = re.compile(r"[\ud800-\udfff]")


def as_utf8(text: str) -> str:
    """Return a text for people, of the same length, with a replacement character for each byte that is not UTF-8."""
    return _SURROGATE.sub("\N{REPLACEMENT CHARACTER}", text)


@contextlib.contextmanager
def utf8_path(path: str | os.PathLike[str]) -> Iterator[str]:
    """Yield a name in UTF-8 for an existing file, as torch needs one to map a file. Raises `OSError`."""
    name = os.fspath(path)
    if as_utf8(name) == name:
        yield name
        return
    with open(name, "rb") as file:
        yield f"/proc/self/fd/{file.fileno()}"
