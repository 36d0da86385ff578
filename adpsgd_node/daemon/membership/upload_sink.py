"""Answer `Membership/Upload`, with which `doctor` measures how fast its machine can send."""

from __future__ import annotations

from adpsgd_node.errors import WireError
from adpsgd_node.ids import RunId
from adpsgd_node.net.transport import SILENCE_S, Stream, broken_after
from adpsgd_node.wire.membership import MAX_UPLOAD_PIECES, UploadPiece, decode_upload_piece, encode_upload_piece


async def receive_upload(run_id: RunId, stream: Stream) -> None:
    """Discard each piece, and confirm it with an empty one."""
    confirmation = encode_upload_piece(UploadPiece(run_id))
    async with broken_after(SILENCE_S, "the measurement of an upload has gone on"):
        count = 0
        while (message := await stream.receive()) is not None:
            if (named := decode_upload_piece(message).run_id) != run_id:
                raise WireError(f"run_id: expected {run_id!r}, got {named!r}")
            if (count := count + 1) > MAX_UPLOAD_PIECES:
                raise WireError(f"an upload has more than {MAX_UPLOAD_PIECES} pieces")
            await stream.send(confirmation)
