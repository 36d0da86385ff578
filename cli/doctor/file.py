"""Check the files and folders that a node is given: are they valid, secret, writable and durable?"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_node.daemon.config.credentials import credentials_of, open_secrets, read_token
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig
from adpsgd_node.daemon.runtime.disk import check_writable
from adpsgd_node.errors import ConfigError
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.run_key import read_keys
from adpsgd_node.system.file_sync import can_sync


def check_credentials(config: NodeConfig) -> tuple[CheckResult, Credentials | None]:
    """Check the key or certificate as the daemon does. The credentials are None if it would not start with them."""
    network = config.network
    try:
        credentials = credentials_of(network, config.name)
        read_token(network.http_token_file)
    except ConfigError as error:
        return CheckResult("key", Severity.FAILED, str(error)), None
    current = credentials.current()
    if credentials.exposed(network.listen):
        fact = f"this node has no key: anyone who can reach {network.listen} can read and change the model (--insecure)"
        fix = "give all nodes the run's key with --key-file: `adpsgd-node key new run.key` creates one"
        return CheckResult("key", Severity.WARNING, fact, fix), credentials
    if current is None:
        who = "users of" if network.insecure else "your own programs on"
        return CheckResult("key", Severity.FINE, f"no key is needed: only {who} this machine can join"), credentials
    if current.overdue(time.time()):
        left_h = (current.expires_at - time.time()) / 3600
        fact = f"{network.tls_cert} expires in {left_h:.0f} h; after that, other nodes refuse this node"
        fix = "renew the certificate; a running node reads the new file by itself"
        return CheckResult("certificate", Severity.WARNING, fact, fix), credentials
    return CheckResult("key", Severity.FINE, current.summary), credentials


def check_secrets(network: NetworkConfig) -> Iterator[CheckResult]:
    """Find secrets that other users of this machine can read."""
    return (CheckResult("secrets", Severity.WARNING, fact, fix) for fact, fix in open_secrets(network))


def check_clock(network: NetworkConfig) -> Iterator[CheckResult]:
    """Warn if the run's key was made in the future: then this machine's clock is far behind."""
    if network.key_file is None:
        return
    with contextlib.suppress(ConfigError):  # `check_credentials` reports it
        made = max(key.made for key in read_keys(network.key_file))
        now = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())
        if made > now:
            fact = f"this machine's clock says {now} UTC, but the run's key was made later, at {made}"
            yield CheckResult("clock", Severity.WARNING, fact, SET_CLOCK)


SET_CLOCK = "synchronize the clock with `timedatectl set-ntp true`"


def check_folders(config: NodeConfig) -> Iterator[CheckResult]:
    """Check that the node can write to its folders, and leave nothing there."""
    yield _check_folder("output", "--output", config.folder)
    if config.checkpoint.checkpoints is not None:
        yield _check_folder("checkpoints", "--checkpoints", config.checkpoint.checkpoints)


def _try_checkpoint_operations(folder: Path) -> None:
    """Do what a checkpoint needs beyond writing new files, which some mounted buckets refuse. Raises `ConfigError`."""
    with tempfile.TemporaryDirectory(dir=folder, prefix=".doctor-", ignore_cleanup_errors=True) as name:
        draft = Path(name, "draft")
        draft.mkdir()
        for file in ("old", "new"):
            (draft / file).write_bytes(b"\n")

        def append() -> None:
            with (draft / "old").open("ab") as log:
                log.write(b"\n")

        operations: dict[str, Callable[[], object]] = {
            "append to a file": append,
            "set the time of a file": lambda: os.utime(draft / "old"),
            "replace a file": lambda: (draft / "new").replace(draft / "old"),
            "rename a folder": lambda: draft.rename(Path(name, "complete")),
            "delete a folder": lambda: shutil.rmtree(Path(name, "complete")),
        }
        for what, operation in operations.items():
            try:
                operation()
            except OSError as error:
                raise ConfigError(
                    f"cannot {what} in {folder} ({error.strerror}), which a node must do for its checkpoints: choose a "
                    "folder on a disk or NFS, or mount the bucket with a program that supports this"
                ) from None


def _check_folder(name: str, option: str, folder: Path) -> CheckResult:
    """Check that a folder can be written to and synced; remove it again if it did not exist."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    try:
        check_writable(folder)
        _try_checkpoint_operations(folder)
        synced = can_sync(folder)
    except ConfigError as error:
        return CheckResult(name, Severity.FAILED, str(error))
    except OSError as error:
        return CheckResult(
            name, Severity.FAILED, f"cannot use {folder}: {error.strerror}", f"choose another folder with {option}"
        )
    finally:
        for path in missing:  # the innermost comes first
            with contextlib.suppress(OSError):  # another process has written to it meanwhile
                path.rmdir()
    fact = f"{folder} is writable"
    if synced:
        return CheckResult(name, Severity.FINE, fact)
    fix = f"if that matters, choose a folder on a local disk or NFS with {option}"
    return CheckResult(
        name,
        Severity.WARNING,
        f"{fact}, but its file system has no fsync, so a power cut may lose the newest files",
        fix,
    )
