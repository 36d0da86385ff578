"""Run a certificate authority for tests, as platform teams have one."""

from __future__ import annotations

import datetime as dt
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.authority_source import AuthoritySource
from adpsgd_node.net.tls.run_key import KeySource, new_key, write_keys

PEM = serialization.Encoding.PEM


def key_file(folder: Path, name: str = "run.key") -> Path:
    write_keys(folder / name, (new_key(),), replace=True)
    return folder / name


def keyed(path: Path) -> Credentials:
    return Credentials(source=KeySource(path))


class Authority:
    """Signs certificates, and writes them with their keys to `<name>.crt` and `<name>.key`; its own certificate is
    `ca`."""

    def __init__(self, folder: Path, name: str = "ca") -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.ca = folder / f"{name}.crt"
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        root = self._begun(self._name, self._key.public_key(), valid_for=dt.timedelta(days=1))
        root = root.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        self.ca.write_bytes(root.sign(self._key, hashes.SHA256()).public_bytes(PEM))

    def sign(
        self, file: str, *names: str, valid_for: dt.timedelta = dt.timedelta(hours=1), address: str = "127.0.0.1"
    ) -> tuple[Path, Path]:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, file)])
        hosts = [x509.DNSName(name) for name in names]
        alternative = x509.SubjectAlternativeName([*hosts, x509.IPAddress(ipaddress.ip_address(address))])
        certificate = self._begun(subject, key.public_key(), valid_for=valid_for).add_extension(alternative, False)
        paths = self.folder / f"{file}.crt", self.folder / f"{file}.key"
        paths[0].write_bytes(certificate.sign(self._key, hashes.SHA256()).public_bytes(PEM))
        paths[1].write_bytes(key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
        return paths

    def credentials(self, name: str, *names: str) -> Credentials:
        certificate, key = self.sign(name, *(names or (name,)))
        return Credentials(source=AuthoritySource(certificate, key, self.ca, name))

    def _begun(
        self, subject: x509.Name, public: ec.EllipticCurvePublicKey, *, valid_for: dt.timedelta
    ) -> x509.CertificateBuilder:
        now = dt.datetime.now(dt.UTC)
        builder = x509.CertificateBuilder().subject_name(subject).issuer_name(self._name).public_key(public)
        # two successive authorities have the same name: only the key identifier tells which of them signed
        signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        own = x509.SubjectKeyIdentifier.from_public_key(public)
        builder = builder.add_extension(signer, critical=False).add_extension(own, critical=False)
        builder = builder.serial_number(x509.random_serial_number())
        return builder.not_valid_before(now - dt.timedelta(days=2)).not_valid_after(now + valid_for)
