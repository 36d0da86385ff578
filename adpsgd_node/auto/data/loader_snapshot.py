"""Keep a subclass of DataLoader as it was when its `__iter__` asked torch for the batches.

Torch reads a loader's attributes in `DataLoader.__iter__`, and a subclass may change them only around that call. The
loaders of RecBole show torch row numbers in that moment, and their table at all other times. But the node starts
torch's iterator later, and may start it again within a pass. So the node works on a *snapshot*: a shallow copy of the
loader, which is brought up to date whenever the subclass calls torch.

RecBole decides in `__getattribute__`, by a global variable. So the copy has the values that torch would have read, and
reads them without that method.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

from torch.utils.data import DataLoader

_SNAPSHOT, _SOURCE = "_adpsgd_snapshot", "_adpsgd_source"
"""The attributes in which a loader keeps its `_Snapshot`, and in which the copy keeps its `_Source`."""
_OF_ORDER = ("dataset", "sampler", "batch_sampler")
"""The attributes from which the node has derived the copy's order. If one changes, the loader gets a new copy."""


class _Snapshot:
    def __init__(self, loader: DataLoader[Any], fields: dict[str, Any]) -> None:
        self.order = {name: fields.get(name) for name in _OF_ORDER}
        kind: Any = type(loader)
        self.copy: DataLoader[Any] = object.__new__(_with_plain_reads(kind) if _redirects_reads(loader) else kind)
        vars(self.copy).update(fields, **{_SOURCE: _Source(loader), _SNAPSHOT: None})

    def __reduce__(self) -> Any:
        return type(None), ()  # a pickled or copied loader gets a snapshot of its own


class _Source(weakref.ref[DataLoader[Any]]):
    def __reduce__(self) -> Any:
        return type(None), ()  # a worker process may get the copy


def snapshot_of(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a copy of a loader with its present attributes. That is the same object in each pass."""
    fields = vars(loader)
    if _redirects_reads(loader):
        fields = {name: getattr(loader, name, value) for name, value in list(fields.items())}
    snapshot = fields.get(_SNAPSHOT)
    is_own = snapshot is not None and script_loader(snapshot.copy) is loader  # `copy.copy` passes it on
    if snapshot is None or not is_own or any(fields.get(name) is not old for name, old in snapshot.order.items()):
        snapshot = vars(loader)[_SNAPSHOT] = _Snapshot(loader, fields)
    # The copy has the node's sampler, and the persistent workers.
    kept = (*_OF_ORDER, "_iterator", _SNAPSHOT)
    vars(snapshot.copy).update({name: value for name, value in fields.items() if name not in kept})
    return snapshot.copy


def script_loader(loader: Any) -> Any:
    """Return the script's own loader for a snapshot; any other object is returned as it is."""
    source = getattr(loader, "__dict__", {}).get(_SOURCE)
    return loader if source is None or (own := source()) is None else own


def _redirects_reads(loader: DataLoader[Any]) -> bool:
    return type(loader).__getattribute__ is not DataLoader.__getattribute__


@functools.cache
def _with_plain_reads(kind: type[DataLoader[Any]]) -> type[DataLoader[Any]]:
    """Return a subclass without the loader's own `__getattribute__`. Its objects are pickled as those of `kind`."""
    members = {
        "__module__": kind.__module__,
        "__getattribute__": object.__getattribute__,
        "__reduce_ex__": lambda copy, _protocol: (object.__new__, (kind,), vars(copy)),
    }
    return type(kind.__name__, (kind,), members)
