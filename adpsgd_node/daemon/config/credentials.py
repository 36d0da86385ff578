"""Load the key, the certificates and the HTTP token that the settings name."""

from __future__ import annotations

import contextlib
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from adpsgd_node.daemon.config.settings import NetworkConfig
from adpsgd_node.errors import ConfigError
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.certificates import CertificateSource
from adpsgd_node.text import read_text

MIN_TOKEN_LENGTH = 16
MAX_TOKEN_LENGTH = 1024


def credentials_of(network: NetworkConfig, name: str) -> Credentials:
    """Return the credentials of the node called `name`, from its key or certificate files. Raises `ConfigError`."""
    source: CertificateSource | None = None
    if network.key_file is not None:
        from adpsgd_node.net.tls.run_key import KeySource  # late: only nodes with a key need cryptography

        source = KeySource(network.key_file)
    elif network.tls_cert is not None and network.tls_key is not None and network.tls_ca is not None:
        from adpsgd_node.net.tls.authority_source import AuthoritySource

        source = AuthoritySource(network.tls_cert, network.tls_key, network.tls_ca, name)
    return Credentials(insecure=network.insecure, source=source)


def open_secrets(network: NetworkConfig) -> Iterator[tuple[str, str]]:
    """Return a sentence and its fix for each secret of these settings that every user of this machine can read."""
    return open_files(filter(None, (network.key_file, network.tls_key, network.http_token_file)))


def open_files(secrets: Iterable[Path]) -> Iterator[tuple[str, str]]:
    """Yield a sentence and its fix for each of these files that every user of this machine can read."""
    for path in secrets:
        with contextlib.suppress(OSError):  # who reads the file reports that
            mode = stat.S_IMODE(path.stat().st_mode)
            if mode & (stat.S_IROTH | stat.S_IWOTH):
                fact = f"every user of this machine can read {path} (mode {mode:04o}), and use the secret in it"
                yield fact, f"chmod 600 {path}"


def read_token(path: Path | None) -> str:
    """Return the HTTP server's token, or an empty text without a file. Raises `ConfigError`."""
    if path is None:
        return ""
    try:
        token = read_text(path, 4 * MAX_TOKEN_LENGTH).strip()
    except OSError as error:
        raise ConfigError(f"--http-token-file: cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"--http-token-file: {path} contains no token: {error}") from None
    if not (MIN_TOKEN_LENGTH <= len(token) <= MAX_TOKEN_LENGTH and token.isascii() and token.isprintable()):
        wanted = f"one line of {MIN_TOKEN_LENGTH} to {MAX_TOKEN_LENGTH} ASCII characters"
        raise ConfigError(f"--http-token-file: {path} must contain {wanted}, such as `openssl rand -hex 32` prints")
    return token
