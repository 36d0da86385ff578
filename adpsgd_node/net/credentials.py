"""Open server ports and client channels, with TLS if the node has a key or a certificate.

`Credentials` is the only place that knows whether a port or a channel is secure. gRPC asks for a server's certificate
at each new connection (`dynamic_ssl_server_credentials`); a channel keeps the certificates it was opened with, so
`ChannelCache` opens a new one once `current` returns others.
"""

from __future__ import annotations

from collections.abc import Sequence

import grpc
import grpc.aio

from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import Address
from adpsgd_node.net.tls.certificates import Certificates, CertificateSource
from adpsgd_node.settings.address import is_loopback
from adpsgd_node.settings.address import split_address as split

ChannelOption = tuple[str, int]


class Credentials:
    """How one node authenticates to its peers, and how it verifies them."""

    def __init__(self, *, insecure: bool = False, source: CertificateSource | None = None) -> None:
        """`insecure`: the user accepts that anyone who reaches the port can read and change the model."""
        self.insecure = insecure
        self._source = source
        self._served: Certificates | None = None

    @property
    def secure(self) -> bool:
        """Whether connections are encrypted and both ends authenticated (mutual TLS)."""
        return self._source is not None

    @property
    def proves_names(self) -> bool:
        """Whether a peer's certificate also proves its node name."""
        current = self.current()
        return current is not None and not current.server_name

    @property
    def problem(self) -> str:
        """Why the current content of the key or certificate files is not used; empty if it is."""
        return "" if self._source is None else self._source.problem

    def current(self) -> Certificates | None:
        """Return the certificates for new connections, None without TLS. When they change, this is another object."""
        return None if self._source is None else self._source.current()

    def check(self, listen: Address) -> None:
        """Raise `ConfigError` if other machines can reach `listen` without a key and the user has not allowed that."""
        loopback = is_loopback(split_address(listen)[0])
        if not (loopback or self.secure or self.insecure):
            raise ConfigError(
                f"{listen} can be reached from other machines, and no key protects it: give all nodes the same "
                "--key-file, which `adpsgd-node key new run.key` creates. To let anyone connect, give --insecure."
            )

    def exposed(self, listen: Address) -> bool:
        """Return whether other machines can reach `listen` without a key; shown in log, status and metrics."""
        return not self.secure and not is_loopback(split_address(listen)[0])

    def only_own_user(self, listen: Address) -> bool:
        """Return whether nothing but the kernel's word on whose a connection is protects a node at `listen`."""
        return not (self.secure or self.insecure) and is_loopback(split_address(listen)[0])

    def bind(self, server: grpc.aio.Server, listen: Address) -> int:
        """Add the port to `server` and return its number."""
        self.check(listen)
        self._served = self.current()
        if self._served is None:
            return int(server.add_insecure_port(listen))
        credentials = grpc.dynamic_ssl_server_credentials(
            _server_configuration(self._served), self._renewed_configuration, require_client_authentication=True
        )
        return int(server.add_secure_port(listen, credentials))

    def channel(self, peer: Address, options: Sequence[ChannelOption], name: str = "") -> grpc.aio.Channel:
        """Open a channel to `peer`. name: node that must answer, where certificates prove names; empty: any node."""
        current = self.current()
        if current is None:
            return grpc.aio.insecure_channel(peer, options=options)
        credentials = grpc.ssl_channel_credentials(current.roots, current.private_key, current.chain)
        expected = current.server_name or name
        named = [("grpc.ssl_target_name_override", expected)] if expected else []
        return grpc.aio.secure_channel(peer, credentials, options=[*options, *named])

    def _renewed_configuration(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the new certificate if it has changed, else None. gRPC's threads call this before each handshake."""
        current = self.current()
        if current is self._served or current is None:
            return None
        self._served = current
        return _server_configuration(current)


def _server_configuration(certificates: Certificates) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration(
        [(certificates.private_key, certificates.chain)], certificates.roots
    )


def split_address(address: Address) -> tuple[str, int]:
    """Split an address as `adpsgd_node.settings.address` does, but raise `ConfigError` if it is invalid."""
    try:
        return split(address)
    except ValueError as error:
        raise ConfigError(str(error)) from None
