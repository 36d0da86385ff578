"""Write one line per event: `TIME LEVEL node component: message key=value`, or one JSON object.

    log = EventLog("exchange")
    log.warning("declined", peer="node-2", reason="busy")
    # 2026-03-01T12:00:00.123Z WARNING node-1 exchange: declined peer=node-2 reason=busy

A terminal for people gets only warnings, errors and notices, as plain sentences. A warning says that the result may be
wrong, or that the user has something to mend. What the node handles by itself is information.

Values may come from peers: control characters are escaped and long values cut, so that no value forges a line.
"""

from __future__ import annotations

import enum
import json
import logging
import time
from collections.abc import Callable, Hashable, Mapping
from datetime import UTC, datetime

from adpsgd_node.core.membership.member import Member
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict
from adpsgd_node.text import printable

ROOT = "adpsgd_node"
"""Every logger of this project is a child of this one; the root logger stays the user's."""

MAX_VALUE_LENGTH = 500
"""Characters of one value (or message) in a line; the rest is cut and marked with `...`."""

MAX_ONCE_KEYS = 1024
"""Default number of keys that a `OncePer` remembers; beyond it, the least recently used is forgotten."""

RETRY_PATIENCE_S = 60.0
"""Time for which attempts may fail without a warning. Machines that start together find each other sooner."""

_FOR_PEOPLE = ("why", "cause", "path", "folder")
"""The values that complete a sentence; the others are details for the log."""

_COLORS = {logging.WARNING: "\x1b[33m", logging.ERROR: "\x1b[31m"}
_UNCOLORED = "\x1b[0m"


class LogLevel(enum.Enum):
    """The lowest severity that is logged."""

    DEBUG = logging.DEBUG
    INFO = logging.INFO
    WARNING = logging.WARNING
    ERROR = logging.ERROR


class LogFormat(enum.Enum):
    """The format of log lines."""

    TEXT = enum.auto()
    JSON = enum.auto()


class EventLog:
    """Logs messages with named values; `component` names the part of the daemon that logs them."""

    def __init__(self, component: str, *, max_length: int = MAX_VALUE_LENGTH) -> None:
        """max_length: characters of a message after which it is cut."""
        self._max_length = max_length
        self._logger = logging.getLogger(f"{ROOT}.{component}")

    def debug(self, message: str, /, **fields: object) -> None:
        self._emit(logging.DEBUG, message, fields)

    def info(self, message: str, /, **fields: object) -> None:
        self._emit(logging.INFO, message, fields)

    def notice(self, message: str, /, **fields: object) -> None:
        """Log information that a terminal for people shows, too; of other information it shows none."""
        self._emit(logging.INFO, message, fields, notice=True)

    def warning(self, message: str, /, **fields: object) -> None:
        self._emit(logging.WARNING, message, fields)

    def error(self, message: str, /, **fields: object) -> None:
        self._emit(logging.ERROR, message, fields)

    def exception(self, message: str, error: BaseException, /, **fields: object) -> None:
        """Log a bug of this program, with its traceback."""
        self._emit(logging.ERROR, message, fields, error)

    def _emit(
        self,
        level: int,
        message: str,
        fields: Mapping[str, object],
        error: BaseException | None = None,
        *,
        notice: bool = False,
    ) -> None:
        if self._logger.isEnabledFor(level):
            # "%s" keeps a percent sign in the message from being read as a placeholder.
            extra = {"fields": fields, "notice": notice, "max_length": self._max_length}
            self._logger.log(level, "%s", message, extra=extra, exc_info=error)


class OncePer:
    """Limits how often an event is logged: once per key in every `interval_s`. Remembers up to `capacity` keys."""

    def __init__(self, interval_s: float, capacity: int = MAX_ONCE_KEYS) -> None:
        if capacity < 1:
            raise ValueError(f"capacity is {capacity}, but a OncePer needs at least 1")
        self._interval_s = interval_s
        self._last: RecentDict[Hashable, float] = RecentDict(capacity)

    def due(self, key: Hashable, now: float) -> bool:
        """Return True and remember `now` (in seconds), unless `key` was due less than `interval_s` ago."""
        last = self._last.get(key)
        if last is not None and now - last < self._interval_s:
            self._last.move_to_end(key)
            return False
        self._last[key] = now
        return True


class RetryLog:
    """Logs the failures of something that the node tries again by itself.

    A failure that passes asks nothing of the user, so it is a notice. It is a warning once all attempts have failed
    for `RETRY_PATIENCE_S`.
    """

    def __init__(self, log: EventLog, interval_s: float) -> None:
        """interval_s: least time between two lines of the same level."""
        self._log = log
        self._once = OncePer(interval_s)
        self._failing_since: float | None = None

    def failed(self, now: float, message: str, /, *, needs_user: bool = False, **fields: object) -> None:
        """Log a failed attempt. now: in seconds. needs_user: whether the cause is known not to pass by itself."""
        if self._failing_since is None:
            self._failing_since = now
        is_lasting = needs_user or now - self._failing_since >= RETRY_PATIENCE_S
        if self._once.due(is_lasting, now):
            level = self._log.warning if is_lasting else self._log.notice
            level(message, **fields)

    def succeeded(self) -> None:
        """Note that an attempt has succeeded, so that the next failure counts as a first one."""
        self._failing_since = None


class _Named(logging.Formatter):
    """Formats log lines of the node with this name."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self.node = node


class _Plain(_Named):
    def format(self, record: logging.LogRecord) -> str:
        at, component = _time(record.created), _component(record)
        line = f"{at} {record.levelname} {self.node} {component}: {printable(_message(record))}"
        fields = _fields(record)
        if fields and line[-1] not in ".!?:":
            line += "."  # else the sentence would seem to go on with the first field
        for key, value in fields.items():
            line += f" {key}={_plain_value(value)}"
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class _Json(_Named):
    def format(self, record: logging.LogRecord) -> str:
        entry = _entry(record.created, record.levelname, self.node, _component(record), _message(record))
        fields = {key: _json_value(value) for key, value in _fields(record).items()}
        if fields:
            entry["fields"] = fields
        if record.exc_info:
            entry["traceback"] = self.formatException(record.exc_info)
        return json.dumps(entry)


class _Lines(logging.Handler):
    """Passes each formatted record to a function that does not block, such as `LineWriter.error`."""

    def __init__(self, write: Callable[[str], None], *, colored: bool = False, terminal: bool = False) -> None:
        super().__init__()
        self._write = write
        self._colored = colored
        self._terminal = terminal

    def emit(self, record: logging.LogRecord) -> None:
        try:
            for_people = self._terminal and is_for_people()
            if for_people and record.levelno < logging.WARNING and not getattr(record, "notice", False):
                return
            text = _sentence(record) if for_people and not record.exc_info else self.format(record)
            if self._colored and record.levelno in _COLORS and isinstance(self.formatter, _Plain):
                text = f"{_COLORS[record.levelno]}{text}{_UNCOLORED}"
            self._write(text)
        except Exception:
            self.handleError(record)


def set_up_logging(
    node: str,
    *,
    level: LogLevel = LogLevel.INFO,
    form: LogFormat = LogFormat.TEXT,
    write: Callable[[str], None] | None = None,
    colored: bool = False,
    terminal: bool = False,
    copy: Callable[[str], None] | None = None,
) -> None:
    """Send this project's log to `write`, one line per call, without its newline (default: stderr).

    Replaces the setup of an earlier call. `colored`: color warnings and errors, for a terminal. `terminal`: `write`
    leads to a terminal for people; see `is_for_people`. `copy` receives all lines in the log's format, without color.
    """
    handlers = [logging.StreamHandler() if write is None else _Lines(write, colored=colored, terminal=terminal)]
    if copy is not None:
        handlers.append(_Lines(copy))
    logger = logging.getLogger(ROOT)
    logger.setLevel(level.value)
    logger.propagate = False
    for old in list(logger.handlers):
        logger.removeHandler(old)
        old.close()
    for handler in handlers:
        handler.setFormatter(_FORMATTERS[form](node))
        logger.addHandler(handler)


def change_logging(level: LogLevel | None = None, form: LogFormat | None = None) -> None:
    """Change the level or the format that `set_up_logging` has set, from the next line on; None changes nothing."""
    logger = logging.getLogger(ROOT)
    if level is not None:
        logger.setLevel(level.value)
    for handler in logger.handlers:
        if form is not None and isinstance(handler.formatter, _Named):
            handler.setFormatter(_FORMATTERS[form](handler.formatter.node))


def is_for_people() -> bool:
    """Return whether a terminal shows sentences. With `--log-level debug` or `--log-format json` it shows the log."""
    logger = logging.getLogger(ROOT)
    return logger.level > logging.DEBUG and not any(isinstance(one.formatter, _Json) for one in logger.handlers)


def output_line(node: str, stream: str, text: str) -> str:
    """Return a line of the script's output as a line of the node's JSON log, uncut. `stream`: stdout or stderr."""
    entry = _entry(time.time(), logging.getLevelName(logging.INFO), node, "script output", text)
    return json.dumps({**entry, "fields": {"stream": stream}})


_FORMATTERS: Mapping[LogFormat, type[_Named]] = {LogFormat.TEXT: _Plain, LogFormat.JSON: _Json}


def _entry(at: float, level: str, node: str, component: str, message: str) -> dict[str, object]:
    """Return the keys that every JSON line has. `at`: seconds since 1970."""
    return {"time": _time(at), "level": level, "node": node, "component": component, "message": message}


def _sentence(record: logging.LogRecord) -> str:
    """Return a record without time, level and component."""
    text, fields = printable(record.getMessage()), _fields(record)
    if details := [_one_line(str(fields[key])) for key in _FOR_PEOPLE if fields.get(key)]:
        text += f" ({'; '.join(details)})"
    if record.levelno >= logging.WARNING:
        return f"{record.levelname.capitalize()}: {text}"
    return text if "member" in fields else text[:1].upper() + text[1:]  # a member's name keeps its spelling


def _time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _component(record: logging.LogRecord) -> str:
    return record.name.rpartition(".")[2]


def _fields(record: logging.LogRecord) -> Mapping[str, object]:
    fields = getattr(record, "fields", None)
    return fields if isinstance(fields, Mapping) else {}


def _message(record: logging.LogRecord) -> str:
    return _cut(record.getMessage(), getattr(record, "max_length", MAX_VALUE_LENGTH))


def _cut(text: str, length: int = MAX_VALUE_LENGTH) -> str:
    return text if len(text) <= length else text[:length] + "..."


def _one_line(text: str) -> str:
    return printable(_cut(text))


def _plain_value(value: object) -> str:
    if isinstance(value, NodeId | Member):
        return value.name  # people know a node by its name; JSON lines also say which of its processes is meant
    if isinstance(value, float):
        return f"{value:.6g}"
    text = _one_line(str(value))
    return text if text and not set(' "=') & set(text) else json.dumps(text, ensure_ascii=False)


def _json_value(value: object) -> object:
    # JSON has no NaN or infinity: they are written as text.
    if isinstance(value, bool | int) or value is None or (isinstance(value, float) and value - value == 0.0):
        return value
    return _cut(str(value))
