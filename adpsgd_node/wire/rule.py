"""Convert between dataclasses and protobuf messages by rules, so that a message is declared once, with its limits.

`form` makes the rule of a dataclass from those of its fields; `coder` ties it to a message of `proto/`. A field has the
name of its counterpart there, and the first of these rules:

1. the one given to `form` under its name: for dataclasses of `core`, which knows nothing of the wire;
2. the one in its annotation: `hold_ms: Annotated[int, at_most(MAX_HOLD_MS)]`;
3. that of its type. Numbers and booleans are taken as they are; texts, enums, ids and addresses are checked. Bytes,
   lists and other dataclasses have none, so that no limit is forgotten.

A value of None is absent from the message. Only what is received is checked.
"""

from __future__ import annotations

import enum
import math
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import NoneType
from typing import Annotated, Any, Generic, TypeVar, get_args, get_origin, get_type_hints

from google.protobuf.message import Message

from adpsgd_node.errors import WireError
from adpsgd_node.ids import MAX_BOOT, PROTOCOL_VERSION, Address, NodeId, RunId, SchemaHash, valid_name
from adpsgd_node.system.utf8 import as_utf8
from adpsgd_node.wire import check, limits

T = TypeVar("T")
Choice = TypeVar("Choice", bound=enum.IntEnum)


def _same(value: Any, _path: str = "") -> Any:
    return value


@dataclass(frozen=True, slots=True)
class Rule(Generic[T]):
    """How one value is received and sent."""

    read: Callable[[Any, str], T] = _same
    """Checks and converts what protobuf has parsed. Its `WireError` names the path it is given: `source.boot`."""
    write: Callable[[T], Any] = _same
    """Returns what protobuf takes; for a message, a dict of its fields."""
    name: str = ""
    """Of the field in the message; empty: as in the dataclass."""
    inline: bool = False
    """The value is spread over fields of the enclosing message: `read` gets that message, `write` returns a dict."""
    kind: type[T] | None = None
    """The dataclass, if `form` has made the rule."""
    most: int | None = None
    """A number up to this one is taken without a call of `read`: packets have many, and calls cost time."""

    def at(self, name: str) -> Rule[T]:
        """Return this rule for a field that has another name in the message."""
        return replace(self, name=name)

    def inlined(self) -> Rule[T]:
        """Return this rule of a dataclass for fields that stand in the enclosing message."""
        return replace(self, inline=True)

    def after_read(self, step: Callable[[T], T]) -> Rule[T]:
        """Return this rule with a further step for what was received, such as a check of several fields together."""
        return replace(self, read=lambda value, path: step(self.read(value, path)), most=None)

    def before_write(self, step: Callable[[T], T]) -> Rule[T]:
        """Return this rule with a step for what will be sent, such as cutting it to its limit."""
        return replace(self, write=lambda value: self.write(step(value)))

    def or_empty(self) -> Rule[T]:
        """Return this rule for a text or for bytes that may also be empty."""
        return replace(self, read=lambda value, path: value and self.read(value, path))


_Field = tuple[str, str, Rule[Any], bool]
"""Name in the dataclass, name in the message, rule, and whether the value may be None."""


def coder(proto: type[Message], rule: Rule[T], most_bytes: int) -> tuple[Callable[[T], bytes], Callable[[bytes], T]]:
    """Return the functions that encode and decode a whole message of at most `most_bytes`."""

    def encode(value: T) -> bytes:
        return proto(**rule.write(value)).SerializeToString()

    def decode(data: bytes) -> T:
        """Decode and check a message. Raises `WireError`, which names the field, and nothing else."""
        return rule.read(check.parsed(proto, data, most_bytes), "")

    return encode, decode


def at_most(limit: int) -> Rule[int]:
    return Rule(lambda value, path: check.at_most(value, limit, path), most=limit)


def expect(holds: Callable[[Any], bool], what: str) -> Rule[Any]:
    """Return the rule of a number for which something holds; `what` says it in the error."""

    def read(value: float, path: str) -> float:
        if not holds(value):
            raise WireError(f"{path}: {value} is not {what}")
        return value

    return Rule(read)


def text(longest: int) -> Rule[str]:
    """Return the rule of a text of at most `longest` characters."""

    def read(value: str, path: str) -> str:
        check.at_most(len(value), longest, f"length of {path}")
        return value

    return Rule(read, as_utf8)  # a message may name a file


def sized(length: int) -> Rule[Any]:
    """Return the rule of exactly `length` bytes."""

    def read(value: bytes, path: str) -> bytes:
        if len(value) != length:
            raise WireError(f"{path}: expected {length} bytes, got {len(value)}")
        return value

    return Rule(read)


def blob(most: int) -> Rule[bytes]:
    """Return the rule of at most `most` bytes."""

    def read(value: bytes, path: str) -> bytes:
        check.at_most(len(value), most, f"length of {path}")
        return value

    return Rule(read)


def many(each: Rule[T], most: int = sys.maxsize, what: str = "") -> Rule[tuple[T, ...]]:
    """Return the rule of a list; without `most`, only the size of the message limits it. what: its name in errors."""

    def read(values: Any, path: str) -> tuple[T, ...]:
        check.at_most(len(values), most, f"number of {what or path}")
        return tuple([each.read(value, path) for value in values])

    return Rule(read, lambda values: [each.write(value) for value in values])


def node(name: str = "name", boot: str = "boot") -> Rule[NodeId]:
    """Return the rule of a node's id in these two fields of the enclosing message."""

    def read(message: Message, path: str) -> NodeId:
        found = NodeId(getattr(message, name), getattr(message, boot))
        if valid_name(found.name) and found.boot <= MAX_BOOT:  # most of a packet is ids: the path is only for errors
            return found
        return check.node_id(*found, _below(path) + name)

    return Rule(read, lambda value: {name: value.name, boot: value.boot}, inline=True)


def enum_member(choices: type[Choice]) -> Rule[Choice]:
    """Return the rule of an enum that has the numbers of its counterpart; most have none for 0 (unspecified)."""
    members = {choice.value: choice for choice in choices}

    def read(number: int, path: str) -> Choice:
        if number not in members:
            raise WireError(f"{path}: {number} is not one of {', '.join(choice.name for choice in choices)}")
        return members[number]

    return Rule(read, int)


def unsent(value: object = None) -> Rule[Any]:
    """Return the rule of a field that is not sent, and has this value when it is received."""
    return Rule(lambda _message, _path: value, lambda _value: {}, inline=True)


AS_IS: Rule[Any] = Rule()
ANY_TEXT: Rule[str] = Rule(write=as_utf8)
"""A text that only the size of its message limits."""
PATH: Rule[str] = Rule(lambda value, path: text(limits.MAX_PATH_LENGTH).read(os.fsdecode(value), path), os.fsencode)
"""A file's path, in a field of bytes, as it need not be UTF-8."""
SHORT_TEXT = text(limits.MAX_DETAIL_LENGTH)
DETAIL = SHORT_TEXT.before_write(lambda detail: detail[: limits.MAX_DETAIL_LENGTH])
"""An explanation: it is better cut than refused."""
NAME = Rule(check.node_name)
NODE = Rule(lambda message, path: check.node_id(message.name, message.boot, path), node().write)
"""A node's id, as a `Member` with nothing but name and boot."""
FINITE = expect(math.isfinite, "a finite number")
NOT_NEGATIVE = expect(lambda value: 0 <= value < math.inf, "a finite number of at least 0")
COUNT = at_most(limits.MAX_COUNT)
TOTAL = at_most(limits.MAX_TOTAL)
CHUNK_COUNT = at_most(limits.MAX_CHUNK_COUNT)
CHUNK_BYTES = at_most(limits.MAX_CHUNK_BYTES)
THIS_PROTOCOL = expect(lambda protocol: protocol == PROTOCOL_VERSION, f"this node's protocol, {PROTOCOL_VERSION}")

_OF_TYPE: dict[object, Rule[Any]] = {
    bool: AS_IS,
    int: AS_IS,
    float: AS_IS,
    Address: Rule(check.address),
    NodeId: NODE,
    RunId: Rule(check.run_id),
    SchemaHash: sized(limits.SCHEMA_BYTES),
}


def form(kind: type[T], texts: Rule[str] = SHORT_TEXT, /, **given: Rule[Any]) -> Rule[T]:
    """Return the rule of a dataclass. texts: the rule of each `str` that has none. given: rules of fields, by name."""
    lists: list[_Field] = []
    others: list[_Field] = []
    for attribute, hint in get_type_hints(kind, include_extras=True).items():
        hint, annotated = get_args(hint) if get_origin(hint) is Annotated else (hint, None)
        optional = NoneType in get_args(hint)
        rule = given.pop(attribute, annotated) or _of_type(get_args(hint)[0] if optional else hint, texts)
        (lists if get_origin(hint) is tuple else others).append((attribute, rule.name or attribute, rule, optional))
    assert not given, f"{kind.__name__} has no fields {list(given)}"
    steps = lists + others  # of several faults, a list that is too long is the one to name

    def read(message: Message, path: str) -> T:
        values, below = {}, _below(path)
        for attribute, name, rule, optional in steps:
            if rule.inline:
                value = rule.read(message, path)
            elif optional and not message.HasField(name):
                value = None
            else:
                value = getattr(message, name)
                if rule is not AS_IS and (rule.most is None or value > rule.most):
                    value = rule.read(value, below + name)
            values[attribute] = value
        return kind(**values)

    def write(whole: T) -> dict[str, Any]:
        written = {}
        for attribute, name, rule, _ in steps:
            value = getattr(whole, attribute)
            if value is None:
                continue
            if rule.inline:
                written.update(rule.write(value))
            else:
                written[name] = value if rule.write is _same else rule.write(value)
        return written

    return Rule(read, write, kind=kind)


def in_this_protocol(rule: Rule[T]) -> Rule[T]:
    """Return the rule of a message whose field `protocol` is set when it is sent, and checked before all others."""

    def read(message: Any, path: str) -> T:
        THIS_PROTOCOL.read(message.protocol, "protocol")
        return rule.read(message, path)

    return Rule(read, lambda value: {**rule.write(value), "protocol": PROTOCOL_VERSION})


def only(name: str, rule: Rule[T]) -> Rule[T]:
    """Return the rule of a message with a single field, whose value stands for the message."""
    return Rule(lambda message, _path: rule.read(getattr(message, name), name), lambda value: {name: rule.write(value)})


def one_of(group: str, unknown: str = "", /, **rules: Rule[Any]) -> Rule[Any]:
    """Return the rule of the oneof `group` from those of its fields. Only what `form` has made can be sent.

    unknown: the error for a message with none of them; empty: such a message is read as None.
    """
    names = {rule.kind: name for name, rule in rules.items()}

    def read(message: Message, path: str) -> Any:
        name = message.WhichOneof(group)
        if name is not None and name in rules:
            return rules[name].read(getattr(message, name), _below(path) + name)
        if unknown:
            raise WireError(unknown)
        return None

    def write(value: Any) -> dict[str, Any]:
        name = names[type(value)]
        return {name: rules[name].write(value)}

    return Rule(read, write, inline=True)


def _of_type(kind: Any, texts: Rule[str]) -> Rule[Any]:
    if kind is str:
        return texts
    if isinstance(kind, type) and issubclass(kind, enum.IntEnum):
        return enum_member(kind)
    assert kind in _OF_TYPE, f"a field of type {kind} needs a rule"
    return _OF_TYPE[kind]


def _below(path: str) -> str:
    return path and path + "."
