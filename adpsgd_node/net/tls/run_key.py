"""Create and read the file with a run's key. Every node that has this key is a member of the run.

The key is the private key of a certificate authority for this run alone. It signs only the short-lived certificates
that each node makes for itself. While a key is being replaced the file holds two: the first one signs, both are
trusted.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import os
import re
from dataclasses import dataclass
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from adpsgd_node.errors import ConfigError
from adpsgd_node.system.file_sync import sync_file
from adpsgd_node.text import read_text

MAX_FILE_BYTES = 64 << 10
MAX_KEYS = 4
_BLOCK = re.compile(
    r"(?:^made (?P<made>[0-9T:-]{19})Z$\s*)?(?P<pem>^-----BEGIN (?P<kind>[A-Z ]+)-----$.*?^-----END (?P=kind)-----$)",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class RunKey:
    private: ec.EllipticCurvePrivateKey
    made: str
    """Creation time in UTC, such as 2026-01-31T12:00:00; empty: the file does not contain it."""

    @property
    def fingerprint(self) -> str:
        """First 8 hex digits of the public key's SHA-256, which identify the key without revealing it."""
        public = self.private.public_key().public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        digest = hashes.Hash(hashes.SHA256())
        digest.update(public)
        return digest.finalize().hex()[:8]

    def pem(self) -> str:
        block = self.private.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return (f"made {self.made}Z\n" if self.made else "") + block.decode()


def new_key() -> RunKey:
    """Generate a new random key."""
    now = dt.datetime.now(dt.UTC).replace(microsecond=0, tzinfo=None)
    return RunKey(ec.generate_private_key(ec.SECP256R1()), now.isoformat())


def read_keys(path: Path) -> tuple[RunKey, ...]:
    """Return the keys in the file, the one that signs first. Raises `ConfigError`."""
    make_one = (
        "copy the key file from another node of the run. For a new run, create a key file with `adpsgd-node key new "
        "run.key`"
    )
    try:
        text = read_text(path, MAX_FILE_BYTES)
    except FileNotFoundError:
        raise ConfigError(f"there is no key file {path}: {make_one}") from None
    except OSError as error:
        raise ConfigError(f"the key file {path} cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{path} is not a key file of adpsgd-node ({error}): {make_one}") from None
    text = "\n".join(filter(None, map(str.strip, text.splitlines())))
    blocks = list(_BLOCK.finditer(text))
    if not blocks:
        raise ConfigError(f"{path} is not a key file of adpsgd-node: {make_one}")
    if len(blocks) > MAX_KEYS:
        raise ConfigError(
            f"{path} holds {len(blocks)} keys, but a key file needs only one or two: keep the first key, which the "
            "nodes use, and the second key, and delete the keys after them"
        )
    return tuple(RunKey(_private(block["pem"], path, make_one), block["made"] or "") for block in blocks)


def write_keys(path: Path, keys: tuple[RunKey, ...], *, replace: bool) -> None:
    """Write a key file that only its owner can read. Raises `ConfigError`, also if it exists and not `replace`."""
    target = path.with_name(f".{path.name}.{os.getpid()}") if replace else path
    try:
        descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "w") as file:
            file.write("\n".join(key.pem() for key in keys))
            file.flush()
            sync_file(file.fileno())
        if replace:
            os.replace(target, path)
    except FileExistsError:
        raise ConfigError(
            f"{path} exists already, and is not overwritten, because a run may use its key: choose another file name"
        ) from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from None


def rotate(path: Path) -> str:
    """Perform the next of three steps that replace a run's key while its nodes run. Returns what to do next.

    All nodes must trust a key before any node signs with it, and for as long as any node does.
    """
    keys = read_keys(path)
    copy = "Copy the file to every node, wait until `adpsgd-node status` shows the change on each"
    match keys:
        case (only,):
            fresh = new_key()
            if only.made >= fresh.made:  # the clock was set back: without its date, the first key counts as older
                only = dataclasses.replace(only, made="")
            write_keys(path, (only, fresh), replace=True)
            return (
                f"step 1 of 3: nodes with this file accept the new key {fresh.fingerprint}, but still use the old one, "
                f"{only.fingerprint}. {copy}, then run this command again."
            )
        case (old, fresh) if old.made < fresh.made or not old.made:
            write_keys(path, (fresh, old), replace=True)
            return (
                f"step 2 of 3: nodes with this file use the new key {fresh.fingerprint}. {copy}, then run this command "
                "again."
            )
        case (fresh, old):
            write_keys(path, (fresh,), replace=True)
            return (
                f"step 3 of 3: nodes with this file no longer accept the old key {old.fingerprint}. Copy the file to "
                "every node: then the key is replaced."
            )
    raise ConfigError(
        f"{path} holds {len(keys)} keys, but a key file needs only one or two: keep the first key, which the nodes "
        "use, and the second key, and delete the keys after them"
    )


def _private(pem: str, path: Path, make_one: str) -> ec.EllipticCurvePrivateKey:
    """Return the private key in a PEM block. Raises `ConfigError` that ends with the advice `make_one`."""
    try:
        private = serialization.load_pem_private_key(pem.encode(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise ConfigError(f"the key in {path} is damaged or protected by a password: {make_one}") from None
    if not isinstance(private, ec.EllipticCurvePrivateKey) or not isinstance(private.curve, ec.SECP256R1):
        raise ConfigError(f"{path} holds a key of another program, not of adpsgd-node: {make_one}")
    return private
