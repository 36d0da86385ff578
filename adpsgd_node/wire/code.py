"""Encode and decode the description of a node's code, and the call `Membership/DescribeCode` that asks for it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from adpsgd_node.core.joining.project_code import (
    DIGEST_BYTES,
    MAX_ARGUMENTS,
    MAX_FILES,
    MAX_NAME_LENGTH,
    MAX_PACKAGES,
    ProjectCode,
    is_valid_name,
    is_valid_path,
)
from adpsgd_node.errors import WireError
from adpsgd_node.ids import RunId
from adpsgd_node.wire import check
from adpsgd_node.wire.rule import Rule, coder, form, in_this_protocol, sized
from adpsgd_node.wire.v1 import membership_pb2 as pb

MAX_CODE_BYTES = 1 << 20
"""Largest request or response; enough for the most names, each of the greatest length."""
_SHA256_BYTES = 32


def _name(name: str, path: str) -> str:
    if not is_valid_name(name):
        raise WireError(f"{path}: expected one line of 1 to {MAX_NAME_LENGTH} characters")
    return name


def _file_name(name: str, path: str) -> str:
    if not is_valid_path(_name(name, path)):
        raise WireError(f"{path}: {name!r} is not a path below the script's folder")
    return name


def _table(names: Rule[str], values: Rule[Any], most: int) -> Rule[Mapping[str, Any]]:
    """Return the rule of a protobuf map with at most `most` entries."""

    def read(table: Mapping[str, Any], path: str) -> dict[str, Any]:
        check.at_most(len(table), most, f"number of {path}")
        return {names.read(name, path): values.read(table[name], path) for name in sorted(table)}

    return Rule(read)


def _with_script(code: ProjectCode) -> ProjectCode:
    if code.script and code.script not in code.files:
        raise WireError("script: it is not one of the files")
    return code


def _code(digest_bytes: int) -> Rule[ProjectCode]:
    return form(
        ProjectCode,
        files=_table(Rule(_file_name), sized(digest_bytes), MAX_FILES),
        arguments=_table(Rule(_name), sized(digest_bytes), MAX_ARGUMENTS),
        packages=_table(Rule(_name), Rule(_name), MAX_PACKAGES),
        key_id=sized(DIGEST_BYTES).or_empty(),
    ).after_read(_with_script)


_KEYED = _code(DIGEST_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class CodeRequest:
    """Asks a node to describe its code."""

    run_id: RunId
    own: Annotated[ProjectCode | None, _KEYED] = None
    """What the caller's script has imported. None: the caller is `doctor`, and asks for the script's folder."""


encode_code_request, decode_code_request = coder(pb.CodeRequest, in_this_protocol(form(CodeRequest)), MAX_CODE_BYTES)
encode_code, decode_code = coder(pb.ProjectCode, _KEYED, MAX_CODE_BYTES)
encode_imported, decode_imported = coder(pb.ProjectCode, _code(_SHA256_BYTES), MAX_CODE_BYTES)
"""For `Attach.code`, whose digests have no key yet."""
