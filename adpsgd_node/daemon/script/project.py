"""Describe the files in a script's folder, and derive the key with which nodes hash their files and arguments."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable, Sequence

from adpsgd_node.core.joining.project_code import MAX_FILES, ProjectCode, is_valid_path
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.script.identity import project_script
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import split_address
from adpsgd_node.system.source_files import python_files, source_digests


def code_key(config: NodeConfig) -> bytes:
    """Return the key for `ProjectCode.keyed`. Raises `ConfigError` if the run's key cannot be read.

    The nodes of a run without a key file share no secret, so only the run's name goes into their key.
    """
    secret = 0
    if config.network.key_file is not None:
        from adpsgd_node.net.tls.run_key import read_keys  # late: only nodes with a key need cryptography

        secret = read_keys(config.network.key_file)[0].private.private_numbers().private_value
    return hashlib.sha256(f"adpsgd code digests/{config.run}/{secret:x}".encode()).digest()


def writer_of(config: NodeConfig, address: Address) -> str:
    """Return the value of `WRITER_VARIABLE` for the node at an address. Raises what `code_key` raises.

    A script writes before its node knows the run. Separate runs of one name have other keys, or else other ports.
    """
    ports = (split_address(one)[1] for one in config.network.seeds or (address,))
    port = min(ports) if config.network.key_file is None else 0
    run = hashlib.sha256(code_key(config) + f"writer/{port}".encode()).hexdigest()[:16]
    return f"{run} {secrets.token_hex(8)}"


def folder_code(command: Sequence[str], names: Iterable[str] | None = None) -> ProjectCode:
    """Return digests of a script and of the `.py` files below its folder; of none if the script is installed.

    command: the arguments with which python runs the script.
    names: the relative paths of the files to read; None: search the folder.
    """
    if (found := project_script(command)) is None:
        return ProjectCode()
    folder, script = found
    others = (name for name in (python_files(folder) if names is None else names) if name != script)
    wanted = (name for group in ([script], others) for name in group if is_valid_path(name))
    files = source_digests(((name, folder / name) for name in wanted), MAX_FILES + (names is not None))
    return ProjectCode(script=script if script in files else "", files=files)
