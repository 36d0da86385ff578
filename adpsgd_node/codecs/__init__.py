"""Encode chunks of the model buffer for the wire: one codec per file, behind one interface."""

from adpsgd_node.codecs.choice import codec_named
from adpsgd_node.codecs.codec import ChunkCode, Codec

__all__ = ["ChunkCode", "Codec", "codec_named"]
