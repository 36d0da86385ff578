"""Encrypt whole messages with AES-GCM. TLS, which handles 16 KiB at a time, takes twice the processor time.

    sealed message = length (4 bytes, readable) encrypted data, tag (16 bytes)

Both ends get the secret over the TLS of the gRPC call that opens a pooled connection. Each direction of each connection
has its own keys, and each message its own nonce, by its place. So a message that was changed, left out, repeated or
moved to another place or connection does not open.
"""

from __future__ import annotations

import functools
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import cryptography
import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk.secret import SECRET_BYTES
from adpsgd_node.net.transport import Message
from adpsgd_node.system.processor import usable_processors

TAG_BYTES = 16
_KEY_BYTES = 16
_NONCE_BYTES = 12
_LETS_OTHERS_RUN = int(cryptography.__version__.partition(".")[0]) >= 50
"""Whether cryptography lets other Python threads run while it encrypts."""
_WRITES_INTO = hasattr(AESGCM, "encrypt_into")
"""Whether cryptography can write into given memory (release 47 on), which saves zeroing its own first."""
MESSAGES_PER_KEY = 1 << 14
"""Messages after which the next key is used. Even the longest ones are together below the 2^38.5 bytes that TLS allows
for one key (RFC 8446, section 5.5)."""


MANY_PROCESSORS = 4
"""With fewer processors, the event loop seals large messages itself, as none is free for a thread."""


@functools.cache
def sealing_threads() -> ThreadPoolExecutor | None:
    """Return the threads that seal and open large messages; None if the event loop should do so itself."""
    processors = usable_processors(os.environ)
    pays = _LETS_OTHERS_RUN and processors >= MANY_PROCESSORS
    return ThreadPoolExecutor(processors // 2, "seal") if pays else None  # the script needs the others


class Seal:
    """Seals the messages of one direction of a connection, or opens them at its other end."""

    def __init__(self, secret: bytes, ticket: bytes, *, from_caller: bool) -> None:
        """secret: of the pooled connection. ticket: of the socket. from_caller: the direction."""
        self._secret, self._salt = secret[:SECRET_BYTES], secret[SECRET_BYTES:]
        self._lock = threading.Lock()
        self._info = b"adpsgd bulk" + ticket + bytes([from_caller])
        self._messages = 0

    def seal(self, header: Message, data: Message) -> Message:
        """Return the next message encrypted, with its tag. header: sent before it, and authenticated with it."""
        cipher, nonce = self._next()
        if not _WRITES_INTO:
            return cipher.encrypt(nonce, data, header)
        sealed = np.empty(len(data) + TAG_BYTES, np.uint8).data
        cipher.encrypt_into(nonce, data, header, sealed)
        return sealed

    def open(self, header: Message, sealed: Message) -> memoryview:
        """Return the data of the next message. Raises `StreamBrokenError` if it is not what the peer has sealed."""
        cipher, nonce = self._next()
        try:
            if not _WRITES_INTO:
                return memoryview(cipher.decrypt(nonce, sealed, header))
            data = np.empty(max(0, len(sealed) - TAG_BYTES), np.uint8).data
            cipher.decrypt_into(nonce, sealed, header, data)
            return data
        except InvalidTag:
            raise StreamBrokenError("a message was changed on its way, or is not from the peer") from None

    def _next(self) -> tuple[AESGCM, bytes]:
        """Return the cipher and the nonce of the next message."""
        with self._lock:  # one nonce that two threads use would break the key (RFC 5116, section 5.1.1)
            generation, place = divmod(self._messages, MESSAGES_PER_KEY)
            if not place:
                info, length = self._info + generation.to_bytes(8, "little"), _KEY_BYTES + _NONCE_BYTES
                derived = HKDF(SHA256(), length, salt=self._salt, info=info).derive(self._secret)
                self._cipher = AESGCM(derived[:_KEY_BYTES])
                self._offset = int.from_bytes(derived[_KEY_BYTES:], "little")
            self._messages += 1
            return self._cipher, (place ^ self._offset).to_bytes(_NONCE_BYTES, "little")
