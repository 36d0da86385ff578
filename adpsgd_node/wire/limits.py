"""Define the limits of what a node accepts from outside.

A message over a limit raises `WireError` before memory is allocated for it.
"""

from __future__ import annotations

MAX_CHUNK_BYTES = 16 * 1024 * 1024
"""Largest chunk of the model buffer, in bytes; also the largest payload of one frame."""

MAX_FETCH_CHUNK_BYTES = MAX_CHUNK_BYTES + 64
"""Largest data of a `FetchChunk`, which has a header in an agreement."""

MAX_CHUNK_COUNT = 1 << 20
"""Most chunks one model buffer may have."""

MAX_MESSAGE_BYTES = MAX_CHUNK_BYTES + 1024 * 1024
"""Largest message between peers: a full chunk with its frame, or an offer that lists all tensors."""

MAX_PROGRESS_ENTRIES = 16
"""Most progress entries that travel with one exchange frame."""

MAX_WINDOW = 64
"""Most chunks that an initiator may have sent before it knows that both sides have applied them."""

MAX_PATH_LENGTH = 4096
MAX_DETAIL_LENGTH = 1024
"""Longest explanatory text, in characters."""

MAX_RETRY_AFTER_MS = 60_000
"""Longest time a donor may ask a joiner to wait before it asks again."""

MAX_DIMENSIONS = 32
"""Most dimensions of a tensor (the limit of the model buffer)."""

SCHEMA_BYTES = 32
"""Length of a schema hash (SHA-256)."""

MAX_PACKET_BYTES = 64 * 1024
"""Largest membership packet, in bytes."""

MAX_DELIVER_BYTES = 16 * MAX_PACKET_BYTES
"""Largest response to a packet: for a caller that nobody can dial it contains the packets that wait for it."""

MAX_JOIN_BYTES = 4 * 1024 * 1024
"""Largest join request or response: both list all members and their progress."""

MAX_ADDRESS_LENGTH = 261
"""Longest `host:port`, in characters: a DNS name of 253, brackets, and a port."""

MAX_INCARNATION = 1 << 62
"""Largest incarnation accepted from a peer, so that a node can still raise its own above it."""

MAX_COUNT = 1 << 48
"""Most steps or samples of one boot of one node; the sum over all entries of a run still fits in 63 bits."""

MAX_REVISION = 1 << 32
"""Largest generation of a run, and revision of its target: users raise them one at a time."""

MAX_TOTAL = (1 << 63) - 1
"""Most steps or samples of a whole run."""
