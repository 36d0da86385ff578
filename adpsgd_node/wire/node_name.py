"""Encode and decode the name that a new node asks for, and the one that it is given."""

from __future__ import annotations

from adpsgd_node.wire.rule import NAME, coder, only
from adpsgd_node.wire.v1 import membership_pb2 as pb

MAX_BYTES = 1 << 10

encode_node_name, decode_node_name = coder(pb.NodeName, only("name", NAME), MAX_BYTES)
