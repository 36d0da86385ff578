"""Encode chunks of the model for the wire, and compute the deltas of an exchange from the encoded chunks.

An exchange must keep the sum of all models, so the deltas of its two sides must be exact opposites. Both sides
therefore compute their delta from the two chunks as they were sent, and not from their own exact values. This is why an
encoding also provides `compare` and `move`, whose arithmetic is in `kernels`.

- `codec` has the interfaces: `ChunkCode` for any encoding, and `Codec` for one that can be decoded to values.
- `floats` has the codecs fp32 and bf16, and finds them by name.
- `modulo` sends only the lowest 4 or 8 bits of each quantized value. That gives the difference of two models that are
  close, but not the values themselves.
- `checksum` sends no values of a chunk that is equal on both sides.
- `near` serves agreements, and not exchanges: the receiver of its 8 bits gets the sender's rounded values.
"""

from adpsgd_node.codecs.codec import ChunkCode, Codec
from adpsgd_node.codecs.floats import codec_named

__all__ = ["ChunkCode", "Codec", "codec_named"]
