"""Give the original code of rewritten functions to the libraries that read bytecode.

numba cannot compile the calls that the rewriting adds. `datasets` names its cache by a hash of a function's code and
globals, so it would prepare the data again. Nothing here depends on how a file was rewritten: its source is compiled
once more, as Python compiles it. TorchScript and Triton need no help, as they read the source.
"""

from __future__ import annotations

import functools
import sys
import warnings
from contextvars import ContextVar
from types import CodeType, ModuleType
from typing import Any

from adpsgd_node.resume.files.file_watch import unpatched
from adpsgd_node.source.syntax import SOURCES
from adpsgd_node.system.patches import Patch

_hashing = ContextVar("hashing", default=False)
"""Whether `datasets` is computing a hash. Other users of dill pickle the rewritten code, which needs its globals."""


def original(thing: Any) -> Any:
    """Return the code that Python would have compiled in place of this code object; any other object as it is."""
    if type(thing) is not CodeType or (source := SOURCES.get(thing.co_filename)) is None:
        return thing
    place, positions = (thing.co_qualname, thing.co_firstlineno), set(thing.co_positions())
    found = (one for one in _compiled(source, thing.co_filename) if (one.co_qualname, one.co_firstlineno) == place)
    # One line may have several lambdas, which differ in their columns.
    return min(found, key=lambda one: len(positions ^ set(one.co_positions())), default=thing)


@functools.cache
def _compiled(source: bytes, path: str) -> list[CodeType]:
    """Return all code objects of a file."""
    with warnings.catch_warnings(action="ignore"):  # Python has given them once
        codes = [compile(source, path, "exec", dont_inherit=True)]
    for code in codes:
        codes += [one for one in code.co_consts if isinstance(one, CodeType)]
    return codes


def patch_numba(bytecode: ModuleType, _run: str) -> None:
    """Patch the module `numba.core.bytecode`, or the copy of it in numba-cuda."""
    get_code_object = bytecode.get_code_object
    Patch.NUMBA.put(bytecode, "get_code_object", lambda function: original(get_code_object(function)))


def patch_hasher(pickling: ModuleType, _run: str) -> None:
    """Patch the module `datasets.utils._dill`, whose pickles are only hashed, and never loaded."""
    kind, detect = pickling.Pickler, sys.modules["dill.detect"]
    dump, save, globals_of = kind.dump, kind.save, detect.nestedglobals

    @Patch.HASHER.over(kind, "dump")
    def hashing(pickler: Any, obj: Any) -> None:
        token = _hashing.set(True)
        try:
            dump(pickler, obj)
        finally:
            _hashing.reset(token)

    @Patch.HASHER.over(kind, "save")
    def save_original(pickler: Any, obj: Any, *args: Any, **kwargs: Any) -> None:
        save(pickler, original(unpatched(obj)), *args, **kwargs)

    @Patch.HASHER.over(detect, "nestedglobals")
    def original_globals(func: Any, *args: Any, **kwargs: Any) -> Any:
        return globals_of(original(func) if _hashing.get() else func, *args, **kwargs)
