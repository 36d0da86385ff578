"""Compare the script's folder, its arguments and the main packages with those of a seed.

The seed sends names and keyed digests. The comparison is made here, and nothing about this machine is sent back.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
from collections.abc import Iterator, Sequence
from dataclasses import replace

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.doctor.seed import SeedNode
from adpsgd_node.core.joining.project_code import MAIN_PACKAGES, MAX_FILES, CodeDifference, ProjectCode, public_version
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.code_exchange import CALL_TIMEOUT_S
from adpsgd_node.daemon.script.identity import script_arguments
from adpsgd_node.daemon.script.project import code_key, folder_code
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import RunId
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.text import join_names
from adpsgd_node.wire.code import CodeRequest, decode_code, encode_code_request

CHECK = "code"


async def check_code(
    seed: SeedNode, config: NodeConfig, transport: Transport, command: Sequence[str]
) -> list[CheckResult]:
    """Ask a seed for its code, and compare. command: the arguments with which python would run the script here."""
    name, request = seed.offer.source.name, encode_code_request(CodeRequest(run_id=RunId(config.run)))
    try:
        theirs = decode_code(await transport.call(seed.address, Method.CODE, request, timeout_s=CALL_TIMEOUT_S))
    except (TransportError, WireError) as error:
        return [CheckResult(CHECK, Severity.UNKNOWN, f"{name} has not described its code: {error}")]
    own = replace(folder_code(command, theirs.files), packages=_versions())
    return list(_compare(name, theirs, own.keyed(code_key(config), script_arguments(command))))


def _compare(name: str, theirs: ProjectCode, own: ProjectCode) -> Iterator[CheckResult]:
    """Yield one finding on the files, and a hint if arguments or packages differ, which may be intended."""
    if theirs.key_id != own.key_id:
        yield CheckResult(CHECK, Severity.UNKNOWN, f"the key files of {name} and this node begin with different keys")
        return
    difference = CodeDifference.between(theirs, own)
    missing = [file for file in theirs.files if file not in own.files and file != theirs.script]
    if not theirs.files or not own.files:
        where = f"on {name}" if own.files else "here"
        yield CheckResult(
            CHECK, Severity.UNKNOWN, f"no files are compared, as the script {where} is in no project folder"
        )
    elif difference.files or missing:
        facts = [f"{name} has other code in {join_names(difference.files)}"] * bool(difference.files)
        facts += [f"this machine lacks {join_names(missing)}, which {name} has"] * bool(missing)
        fix = "unless the script does not use these files, copy the newer ones to the other machine, such as with rsync"
        yield CheckResult(CHECK, Severity.WARNING, "; ".join(facts), fix)
    else:
        fact = f"the Python files in the script's folder on {name} are the same here ({len(theirs.files)} compared"
        yield CheckResult(
            CHECK, Severity.FINE, fact + (", which is the limit)" if len(theirs.files) == MAX_FILES else ")")
        )
    if others := replace(difference, files=()).phrases():
        fix = "unless that is intended, as with paths or batch sizes, use the same on both machines"
        yield CheckResult(CHECK, Severity.HINT, f"{name} runs with {', '.join(others)}", fix)


def _versions() -> dict[str, str]:
    """Return the versions of the main packages that are installed, without importing them."""
    versions = {}
    for package in MAIN_PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions[package] = public_version(importlib.metadata.version(package) or "")
    return versions
