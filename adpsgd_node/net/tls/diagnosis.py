"""Find out why the TLS handshake with a peer failed.

gRPC reports nothing of a failed handshake to the server's application, and little to the caller. So the caller repeats
the handshake with Python's own TLS, and describes the outcome.
"""

from __future__ import annotations

import socket
import ssl

from adpsgd_node.ids import Address
from adpsgd_node.net.tls.certificates import Certificates
from adpsgd_node.settings.address import split_address

TIMEOUT_S = 2.0
_NO_KEY_THERE = "the other node runs without a key, but this node has a key: start all nodes with the same --key-file"


def why_refused(peer: Address, certificates: Certificates | None) -> str:
    """Return why the TLS handshake with `peer` fails, and how to fix it; empty if TLS is not the cause.

    Blocks for up to a few seconds: call it in a thread.
    """
    try:
        connection = socket.create_connection(split_address(peer), timeout=TIMEOUT_S)
    except OSError:
        return ""
    with connection:
        return (
            _try_without_certificate(connection)
            if certificates is None
            else _try_with_certificate(connection, certificates)
        )


def _try_without_certificate(connection: socket.socket) -> str:
    """Return why the peer refuses this node, which has no key; empty if the peer does not use TLS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # no data is sent on this connection
    context.set_alpn_protocols(["h2"])
    try:
        context.wrap_socket(connection).close()
    except OSError:
        return ""
    return (
        "the other node requires a key, and this node has none: start this node with the run's --key-file (or with "
        "--tls-cert, if the other nodes use certificates)"
    )


def _try_with_certificate(connection: socket.socket, certificates: Certificates) -> str:
    """Return why a TLS handshake with this node's certificate fails; empty if it succeeds or TLS is not the cause."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # gRPC itself reports a wrong name
    context.load_verify_locations(cadata=certificates.roots.decode())
    context.set_alpn_protocols(["h2"])
    try:
        certificates.load_into(context)
        with context.wrap_socket(connection) as secured:
            if secured.recv(1):
                return ""
    except ssl.SSLCertVerificationError as error:
        return _explain_verify_error(error)
    except ssl.SSLError as error:
        return _NO_KEY_THERE if error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST") else ""
    except OSError:
        return ""
    return (
        "the other node rejects this node's certificate: the two nodes have different keys, or the clock of one "
        "machine is wrong; compare the keys that `adpsgd-node status` shows on both machines"
    )


def _explain_verify_error(error: ssl.SSLCertVerificationError) -> str:
    match error.verify_code:
        case 9 | 10:  # X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED
            return (
                f"the other node's {error.verify_message}: set the clocks of both machines, or renew the certificate "
                "of the other node"
            )
        case _:
            return (
                "the other node has another run's key, or a certificate of another authority: start both nodes with "
                "the same --key-file or --tls-ca"
            )
