"""Encode chunks of the model buffer for the wire: one codec per file, behind one interface."""

from adpsgd_node.codecs.codec import ChunkCode, Codec
from adpsgd_node.codecs.floats import codec_named

__all__ = ["ChunkCode", "Codec", "codec_named"]
