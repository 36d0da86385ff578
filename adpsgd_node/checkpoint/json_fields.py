"""Read the fields of a JSON object in a stored file, and check their types and limits."""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from typing import Any

from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import valid_name
from adpsgd_node.wire.limits import MAX_TOTAL


@dataclass(frozen=True, slots=True)
class JsonFields:
    """One JSON object; a missing field is 0 or empty. Each `CheckpointError` begins with the file's name."""

    file: str
    values: dict[str, Any]
    within: str = ""
    """Path of the object in the file, for errors: `finish.`."""

    @classmethod
    def parse(cls, file: str, data: bytes) -> JsonFields:
        try:
            values = json.loads(data)
        except (ValueError, RecursionError):
            raise CheckpointError(f"{file} is incomplete or damaged: it is not valid JSON") from None
        if not isinstance(values, dict):
            raise CheckpointError(f"{file} is damaged: it is not a JSON object")
        return cls(file, values)

    def count(self, key: str, most: int = MAX_TOTAL) -> int:
        value: int = self.values.get(key, 0)
        self.expect(type(value) is int and 0 <= value <= most, key, f"a whole number from 0 to {most}")
        return value

    def number(self, key: str) -> float:
        value = self.values.get(key, 0.0)
        self.expect(type(value) in (int, float) and abs(value) <= sys.float_info.max, key, "a finite number")
        return float(value)

    def text(self, key: str, longest: int) -> str:
        value: str = self.values.get(key, "")
        self.expect(isinstance(value, str) and len(value) <= longest, key, f"a text of at most {longest} characters")
        return value

    def name(self, key: str) -> str:
        value: str = self.values.get(key, "")
        self.expect(isinstance(value, str) and valid_name(value), key, "the name of a node or run")
        return value

    def inner(self, key: str) -> JsonFields:
        """Return a field that is an object itself; an empty one for null."""
        value = self.values.get(key) or {}
        self.expect(isinstance(value, dict), key, "a JSON object")
        return JsonFields(self.file, value, f"{self.within}{key}.")

    def rows(self, key: str, *columns: str, most: int = sys.maxsize) -> list[JsonFields]:
        """Return a field that is a list of at most `most` lists, each as an object with these keys."""
        rows = self.values.get(key, [])
        fits = isinstance(rows, list) and all(isinstance(row, list) and len(row) == len(columns) for row in rows)
        self.expect(fits, key, f"a list of [{', '.join(columns)}]")
        self.expect(len(rows) <= most, key, f"a list of at most {most} entries")
        return [JsonFields(self.file, dict(zip(columns, row, strict=True)), f"{self.within}{key}.") for row in rows]

    def expect(self, holds: bool, key: str, what: str) -> None:
        """Raise `CheckpointError` unless it holds that the field is `what`."""
        if not holds:
            raise CheckpointError(f"{self.file} is damaged: its field '{self.within}{key}' is not {what}")
