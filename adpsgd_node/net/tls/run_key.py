"""Manage the file with a run's key, and issue certificates with it. Every node with the key is a member of the run.

The key is the private key of a certificate authority for this run alone. It signs only short-lived certificates: each
node makes its own, and renews it before it expires (`KeySource`). While a key is being replaced, the file holds two
keys: the first one signs, and both are trusted.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import os
import re
import time
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from adpsgd_node.errors import ConfigError
from adpsgd_node.net.tls.certificates import Certificates, CertificateSource
from adpsgd_node.system.file_sync import sync_file
from adpsgd_node.text import read_text

MAX_FILE_BYTES = 64 << 10
MAX_KEYS = 4
_BLOCK = re.compile(
    r"(?:^made (?P<made>[0-9T:-]{19})Z$\s*)?(?P<pem>^-----BEGIN (?P<kind>[A-Z ]+)-----$.*?^-----END (?P=kind)-----$)",
    re.MULTILINE | re.DOTALL,
)

VALIDITY_S = 24 * 3600.0
"""Seconds for which a certificate is valid both before and after its creation. The clocks of two nodes may differ by
that time, less the certificate's age."""
RENEW_S = 8 * 3600.0
MEMBER_NAME = "member.adpsgd.invalid"
"""Name in all certificates made with a run's key: the key proves that a node is a member, not which one."""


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
        case (one, other) if not one.made and not other.made:
            raise ConfigError(
                f"{path} does not show which of its two keys is the new one, as is the case with keys from a join "
                "token: run this command on the machine on which you began to replace the key"
            )
        case (old, fresh) if old.made < fresh.made:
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


class KeySource(CertificateSource):
    """Provides certificates made with the run's key file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        super().__init__([path])

    def _make(self) -> Certificates:
        return issue(read_keys(self._path), time.time())


def issue(keys: tuple[RunKey, ...], now: float) -> Certificates:
    """Return a new certificate signed by the first of `keys`, with root certificates for all of them."""
    roots = [_root(key, now) for key in keys]
    private = ec.generate_private_key(ec.SECP256R1())
    usage = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        _certificate_builder(x509.Name([]), roots[0].subject, private.public_key(), now)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(MEMBER_NAME)]), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usage), critical=False)
        .sign(keys[0].private, hashes.SHA256())
    )
    others = "".join(f", also accepts {key.fingerprint}" for key in keys[1:])
    return Certificates(
        private_key=private.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ),
        chain=_pem(certificate),
        roots=b"".join(map(_pem, roots)),
        server_name=MEMBER_NAME,
        names=frozenset(),
        begins_at=now - VALIDITY_S,
        expires_at=now + VALIDITY_S,
        made_at=now,
        renew_after_s=RENEW_S,
        summary=f"run's key {keys[0].fingerprint}{others}",
    )


def _root(key: RunKey, now: float) -> x509.Certificate:
    """Return a certificate of the run's authority, signed by `key` itself."""
    # Each node makes its own root certificate and uses it only itself; its name and key are the same on all nodes.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"adpsgd run's key {key.fingerprint}")])
    return (
        _certificate_builder(name, name, key.private.public_key(), now)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key.private, hashes.SHA256())
    )


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, public: ec.EllipticCurvePublicKey, now: float
) -> x509.CertificateBuilder:
    """Begin a certificate that is valid for `VALIDITY_S` before and after `now`."""
    made = dt.datetime.fromtimestamp(now, dt.UTC)
    life = dt.timedelta(seconds=VALIDITY_S)
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(public)
    return builder.serial_number(x509.random_serial_number()).not_valid_before(made - life).not_valid_after(made + life)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
