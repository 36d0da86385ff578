"""Replace methods of an object in place, for schedulers and loaders that a framework has created and keeps using."""

from __future__ import annotations

import copyreg
from typing import Any

from adpsgd_node.system.patches import Patch

_MARK = "_adpsgd_plain_type"
"""Attribute in which a subclass made by `override` keeps the original class."""


def override(thing: Any, patch: Patch, /, **methods: Any) -> None:
    """Change the class of `thing` to a new subclass with these methods, as torch's `fully_shard` does.

    A second call discards the methods of the first. Copies and pickles of `thing` have the original class.

    patch: the entry that lists the methods which are replaced.

    Raises `TypeError` for an object whose class cannot be changed, such as a list.
    """
    plain = plain_type(thing)
    patch.check(name for name in methods if hasattr(plain, name))
    names = {"__module__": plain.__module__, "__qualname__": plain.__qualname__, "__reduce_ex__": _reduce, _MARK: plain}
    thing.__class__ = type(plain.__name__, (plain,), {**names, **methods})


def give_back_type(thing: Any) -> None:
    """Restore the class that `thing` had before `override`."""
    if type(thing) is not plain_type(thing):
        thing.__class__ = plain_type(thing)


def plain_type(thing: Any) -> type[Any]:
    """Return the class that `thing` had before `override`, with the original methods."""
    plain: type[Any] = getattr(type(thing), _MARK, type(thing))
    return plain


def _reduce(thing: Any, protocol: Any) -> Any:
    """Pickle `thing` as an instance of its original class, as the subclass made by `override` cannot be imported."""
    changed, plain = type(thing), plain_type(thing)
    reduced = plain.__reduce_ex__(thing, protocol)  # type: ignore[call-arg] # it takes `self`, as any method
    if isinstance(reduced, str):  # the name of a global object
        return reduced
    make, given, *rest = reduced
    if make is changed:
        make = plain
    elif make is copyreg.__newobj__:  # type: ignore[attr-defined] # pickle accepts it only with the object's own class
        make = plain.__new__
    return make, tuple(plain if one is changed else one for one in given), *rest
