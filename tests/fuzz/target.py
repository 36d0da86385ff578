"""Every parser of ours that reads what others wrote: what it is fed, and what it may raise."""

from __future__ import annotations

import json
import random
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from fuzz.messages import damaged, random_message
from google.protobuf.message import Message

from adpsgd_node.checkpoint.extra_files import decode_specs
from adpsgd_node.checkpoint.manifest import StoredFile, decode_extra_files, decode_manifest, encode_extra_files
from adpsgd_node.checkpoint.model_file import decode_header
from adpsgd_node.checkpoint.run_file import RunRecord, decode_run, encode_run
from adpsgd_node.core.joining.project_code import ProjectCode
from adpsgd_node.core.run.run_state import Finish, RunState
from adpsgd_node.core.run.run_state import Target as RunTarget
from adpsgd_node.errors import AdpsgdError, CheckpointError, ConfigError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, RELEASE, RunId
from adpsgd_node.net.tls.run_key import new_key, read_keys
from adpsgd_node.settings.address import parse_seed, split_address
from adpsgd_node.wire import (
    admin,
    baselines,
    chunk,
    code,
    commands,
    framing,
    membership,
    model,
    relay,
    samples,
    snapshot,
    trainer,
)
from adpsgd_node.wire.v1 import (
    admin_pb2,
    exchange_pb2,
    export_pb2,
    live_settings_pb2,
    membership_pb2,
    model_pb2,
    relay_pb2,
    samples_pb2,
    server_pb2,
    target_pb2,
)

__all__ = ["TARGETS", "Target"]

STORED = Path(__file__).parents[1] / "released/stored"
SEEDS = ("a:1", "[::1]:7400", "dns+a://name.example:7400", "dns+srv://_gossip._tcp.name")


@dataclass(frozen=True, slots=True)
class Target:
    parse: Callable[[bytes], Any]
    sample: Callable[[random.Random], bytes]
    """Makes a text that is valid, or nearly."""
    refuses_with: tuple[type[Exception], ...] = (WireError,)

    def feed(self, data: bytes) -> bool:
        """Parse; tell whether it was accepted. Raises what the parser should not have."""
        try:
            self.parse(data)
        except self.refuses_with:
            return False
        return True


def _proto(kind: type[Message], rng: random.Random) -> bytes:
    return random_message(kind, rng, {"protocol": PROTOCOL_VERSION, "release": RELEASE}).SerializeToString()


def _wire(parse: Callable[[bytes], Any], kind: type[Message]) -> Target:
    return Target(parse, partial(_proto, kind))


def _status(rng: random.Random) -> bytes:
    """Make a status of this release, as little is read of any other."""
    return random_message(admin_pb2.StatusResponse, rng, {"version": RELEASE}).SerializeToString()


def _sample_news(rng: random.Random) -> bytes:
    """Make news whose ranges are pairs of numbers, and whose first claim is that of the sender."""
    news = random_message(
        samples_pb2.SampleNews, rng, {"protocol": PROTOCOL_VERSION, "name": "a", "boot": 1, "floor": 0}
    )
    assert isinstance(news, samples_pb2.SampleNews)
    for ranges in (
        news.answer.ranges,
        *(each for claim in news.claims for each in (claim.held, claim.kept, claim.trained)),
    ):
        if len(ranges) % 2:
            ranges.append(1)
    return news.SerializeToString()


def _exchange_frame(data: bytes) -> None:
    """Read a frame both ways: by hand, as chunks are read, and by protobuf."""
    quick = framing.read_chunk(data)
    slow = framing._parse_frame(data) if quick is not None else framing.decode_frame(data)
    assert quick is None or quick == slow, f"read as {quick} and as {slow}"


def _varint(data: bytes) -> None:
    try:
        chunk.read_varint(data, 0)
    except IndexError:  # of a message that ends within; its callers say so
        return


def _stored(pattern: str) -> Callable[[random.Random], bytes]:
    texts = [path.read_bytes() for path in sorted(STORED.rglob(pattern))]
    assert texts, f"nothing stored fits {pattern}"
    return lambda rng: rng.choice(texts)


def _header(rng: random.Random) -> bytes:
    shape = [rng.choice((1, 3, 1 << 40))]
    entry = {"dtype": rng.choice(("F32", "BF16", "X")), "shape": shape, "data_offsets": [0, rng.choice((4, 12, -1))]}
    text = json.dumps({"__metadata__": {"samples": "7"}, "w": entry}).encode()
    return len(text).to_bytes(8, "little") + text + bytes(12)


def _specs(rng: random.Random) -> bytes:
    entry = {"name": "w", "shape": [rng.choice((1, 1 << 40))], "dtype": "float32", "segment": "parameters"}
    return json.dumps([entry] * rng.randrange(3)).encode()


def _run(rng: random.Random) -> bytes:
    state = RunState(
        begun_ms=1, target=RunTarget(1, 200), dataset_size=rng.randrange(100), finish=Finish(1, 200, 20, "n0", "")
    )
    return encode_run(RunRecord(run_id=RunId("run"), state=state))


def _code_request(rng: random.Random) -> bytes:
    own = ProjectCode(script="a.py", files={"a.py": b"", "b/c.py": b""}, packages={"torch": "2.5"})
    return code.encode_code_request(code.CodeRequest(run_id=RunId("run"), own=own.keyed(rng.randbytes(8), ["--lr=1"])))


def _beside(rng: random.Random) -> bytes:
    return encode_extra_files((StoredFile("rest.safetensors", rng.randrange(9), "ab" * 32),))


def _key(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        read_keys(Path(file.name))


def _text(parse: Callable[[str], Any], *texts: str) -> Target:
    return Target(
        lambda data: parse(data.decode(errors="replace")), lambda rng: rng.choice(texts).encode(), (ValueError,)
    )


_KEY = new_key().pem().encode()

TARGETS: dict[str, Target] = {
    "frame": _wire(_exchange_frame, exchange_pb2.ExchangeFrame),
    "settle": _wire(framing.decode_reconcile, exchange_pb2.SettleRequest),
    "settled": _wire(framing.decode_reconciled, exchange_pb2.SettleResponse),
    "packet": _wire(membership.decode_packet, membership_pb2.Packet),
    "deliver response": _wire(membership.decode_deliver_response, membership_pb2.DeliverResponse),
    "join request": _wire(membership.decode_join_request, membership_pb2.JoinRequest),
    "join response": _wire(membership.decode_join_response, membership_pb2.JoinResponse),
    "offer request": _wire(model.decode_offer_request, model_pb2.OfferRequest),
    "offer response": _wire(model.decode_offer_response, model_pb2.OfferResponse),
    "world request": _wire(baselines.decode_world_request, model_pb2.WorldRequest),
    "world response": _wire(baselines.decode_world_response, model_pb2.WorldResponse),
    "fetch": _wire(model.decode_fetch, model_pb2.FetchFrame),
    "samples": Target(samples.decode_sample_news, _sample_news),
    "relay request": _wire(relay.decode_relay_request, relay_pb2.RelayRequest),
    "relay ticket": _wire(relay.decode_relay_ticket, relay_pb2.RelayTicket),
    "relay join": Target(
        relay.decode_relay_join,
        lambda rng: relay.encode_relay_join(relay.RelayJoin("n0", rng.randbytes(relay.TICKET_BYTES))),
    ),
    "snapshot": _wire(snapshot.decode_snapshot, export_pb2.SnapshotFrame),
    "export": _wire(commands.decode_export_request, export_pb2.ExportRequest),
    "exported": _wire(commands.decode_exported, export_pb2.ExportResponse),
    "update": _wire(baselines.decode_update, server_pb2.UpdateFrame),
    "trainer": _wire(trainer.decode, trainer.FRAME_PROTO),
    "target": _wire(commands.decode_target_change, target_pb2.TargetRequest),
    "target response": _wire(commands.decode_target_changed, target_pb2.TargetResponse),
    "dial back": _wire(membership.decode_dial_back_request, membership_pb2.DialBackRequest),
    "dial back response": _wire(membership.decode_dial_back_response, membership_pb2.DialBackResponse),
    "code request": Target(code.decode_code_request, _code_request),
    "upload": _wire(membership.decode_upload_piece, membership_pb2.UploadPiece),
    "live settings": _wire(commands.decode_live_settings, live_settings_pb2.LiveSettings),
    "settings response": _wire(commands.decode_live_settings_response, live_settings_pb2.LiveSettingsResponse),
    "status": Target(admin.decode_status, _status),
    "drain": _wire(admin.decode_drain_request, admin_pb2.DrainRequest),
    "varint": Target(_varint, lambda rng: rng.randbytes(rng.randrange(12))),
    "seed": _text(parse_seed, *SEEDS),
    "address": _text(split_address, "host:7400", "[::1]:1"),
    "manifest": Target(decode_manifest, _stored("manifest.json"), (CheckpointError,)),
    "run": Target(decode_run, _run, (CheckpointError,)),
    "beside": Target(decode_extra_files, _beside, (CheckpointError,)),
    "specs": Target(decode_specs, _specs, (CheckpointError,)),
    "model header": Target(decode_header, _header, (ValueError,)),
    "key": Target(_key, lambda rng: _KEY, (ConfigError,)),
}

assert all(issubclass(kind, AdpsgdError | ValueError) for each in TARGETS.values() for kind in each.refuses_with)


def attack(name: str, seed: int) -> tuple[bytes, bool]:
    """Feed one damaged text to one parser; returns it, and whether it was accepted. The seed repeats it."""
    rng = random.Random(f"{name}/{seed}")
    each = TARGETS[name]
    data = damaged(each.sample(rng), rng)
    return data, each.feed(data)
