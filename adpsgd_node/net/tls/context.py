"""Set up TLS for relayed streams, with the same certificates as gRPC."""

from __future__ import annotations

import ssl

from adpsgd_node.net.tls.certificates import Certificates


def server_context(certificates: Certificates) -> ssl.SSLContext:
    """Return a server context that accepts only clients with a certificate of the run."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, certificates)
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0  # sessions are never resumed, and a ticket would look like data on an idle connection
    return context


def client_context(certificates: Certificates) -> ssl.SSLContext:
    """Return a client context that accepts only a server whose certificate has the requested name."""
    return _context(ssl.PROTOCOL_TLS_CLIENT, certificates)


def _context(protocol: int, certificates: Certificates) -> ssl.SSLContext:
    """Return a TLS context with the node's own certificate, which trusts the run's authorities."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=certificates.roots.decode())
    certificates.load_into(context)
    return context
