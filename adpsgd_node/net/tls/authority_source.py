"""Read certificates signed by the users' own certificate authority. They also prove node names."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from adpsgd_node.errors import ConfigError
from adpsgd_node.net.tls.certificates import Certificates, CertificateSource
from adpsgd_node.text import read_text

MAX_FILE_BYTES = 1 << 20
"""Largest certificate file in bytes; a bundle of all public authorities has a quarter of that."""
READ_AGAIN_S = 3600.0


def validity(certificate: x509.Certificate) -> tuple[datetime, datetime]:
    """Return when a certificate begins and ends to be valid."""
    if hasattr(certificate, "not_valid_after_utc"):
        return certificate.not_valid_before_utc, certificate.not_valid_after_utc
    # cryptography 41 has only these, which are in UTC but lack a time zone. Later versions warn of their use.
    return certificate.not_valid_before.replace(tzinfo=UTC), certificate.not_valid_after.replace(tzinfo=UTC)


class AuthoritySource(CertificateSource):
    """A node's certificate and key, and the trusted authorities: several, so that one can replace another."""

    def __init__(self, certificate: Path, key: Path, authorities: Path, name: str) -> None:
        """`name`: the name of this node. Its certificate must contain it, or other nodes would refuse its messages.

        Empty for a command of the CLI, which is no node.
        """
        self._certificate, self._key, self._authorities, self._name = certificate, key, authorities, name
        super().__init__([certificate, key, authorities])

    def _make(self) -> Certificates:
        """Read the three files, and check that they fit together and to this node's name. Raises `ConfigError`."""
        chain_text, chain = _certificates(self._certificate, "--tls-cert")
        roots_text, _ = _certificates(self._authorities, "--tls-ca")
        key_text = _text(self._key, "--tls-key")
        try:
            private = serialization.load_pem_private_key(key_text.encode(), password=None)
        except (ValueError, TypeError, UnsupportedAlgorithm):
            raise ConfigError(
                f"--tls-key: {self._key} holds no private key in PEM format, or its key has a password: give a PEM "
                "file whose private key has no password"
            ) from None
        own = chain[0]
        if private.public_key() != own.public_key():
            raise ConfigError(
                f"--tls-key: {self._key} is not the key of the certificate in {self._certificate}: give the private "
                "key for which this certificate was issued"
            )
        begins, expires = validity(own)
        if expires.timestamp() <= time.time():
            raise ConfigError(
                f"--tls-cert: {self._certificate} expired on {expires:%Y-%m-%d %H:%M} UTC: renew this certificate"
            )
        names = _names(own)
        if self._name and self._name not in names:
            raise ConfigError(
                f"--tls-cert: {self._certificate} is issued to {', '.join(sorted(names)) or 'nobody'}, not to "
                f"{self._name}: start this node with a --name from this certificate, or with a certificate that has "
                f"the DNS name {self._name}"
            )
        return Certificates(
            private_key=key_text.encode(),
            chain=chain_text.encode(),
            roots=roots_text.encode(),
            server_name="",
            names=names,
            begins_at=begins.timestamp(),
            expires_at=expires.timestamp(),
            made_at=time.time(),
            renew_after_s=READ_AGAIN_S,
            summary=f"certificate of {self._name} valid until {expires:%Y-%m-%d %H:%M} UTC",
        )


def _names(certificate: x509.Certificate) -> frozenset[str]:
    """Return the DNS names in a certificate."""
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return frozenset()
    return frozenset(found.get_values_for_type(x509.DNSName))


def _certificates(path: Path, option: str) -> tuple[str, Sequence[x509.Certificate]]:
    """Return the text of a PEM file and the certificates in it. `option`: named in errors."""
    text = _text(path, option)
    try:
        return text, x509.load_pem_x509_certificates(text.encode())
    except ValueError:
        raise ConfigError(
            f"{option}: {path} holds no certificate in PEM format, which begins with -----BEGIN "
            "CERTIFICATE-----: give another file"
        ) from None


def _text(path: Path, option: str) -> str:
    try:
        return read_text(path, MAX_FILE_BYTES)
    except OSError as error:
        raise ConfigError(f"{option}: {path} cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{option}: {path} is not a PEM file: {error}") from None
