"""A sealed message opens only as it was sent, at its place, on its connection and in its direction."""

from __future__ import annotations

import hmac
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk import seal
from adpsgd_node.net.bulk.seal import TAG_BYTES, Seal

SECRET, SALT, TICKET, HEADER = b"s" * 32, b"c" * 16, b"t" * 16, b"\x05\0\0\0"


@pytest.fixture(
    autouse=True, params=sorted({False, seal._WRITES_INTO}), ids=lambda new: f"cryptography-{'new' if new else 'old'}"
)
def library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Call the library as its older releases need it, too."""
    monkeypatch.setattr(seal, "_WRITES_INTO", request.param)


def end(secret: bytes = SECRET, ticket: bytes = TICKET, *, from_caller: bool = True) -> Seal:
    return Seal(secret + SALT, ticket, from_caller=from_caller)


@pytest.mark.parametrize("per_key", [seal.MESSAGES_PER_KEY, 2])
def test_messages_open_in_order_and_do_not_show_their_data(monkeypatch: pytest.MonkeyPatch, per_key: int) -> None:
    monkeypatch.setattr(seal, "MESSAGES_PER_KEY", per_key)
    sender, receiver = end(), end()
    sealed = [bytes(sender.seal(HEADER, b"same!")) for _ in range(5)]
    assert len({*sealed}) == 5  # each key has a nonce 0 of its own
    assert all(len(each) == 5 + TAG_BYTES and b"same" not in each for each in sealed)
    assert [receiver.open(HEADER, each) for each in sealed] == [b"same!"] * 5
    with pytest.raises(StreamBrokenError):
        end().open(HEADER, sealed[2])


def test_format_is_that_of_the_protocol() -> None:
    """The keys are computed with HMAC alone, by the text of docs/internals/protocol.md and RFC 5869."""
    derived = hmac.digest(
        hmac.digest(SALT, SECRET, "sha256"), b"adpsgd bulk" + TICKET + b"\1" + bytes(8) + b"\1", "sha256"
    )
    sender = end()
    for number in range(3):
        nonce = bytes([derived[16] ^ number]) + derived[17:28]
        assert bytes(sender.seal(HEADER, b"hello")) == AESGCM(derived[:16]).encrypt(nonce, b"hello", HEADER)


def test_threads_never_use_one_nonce_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seal, "MESSAGES_PER_KEY", 2)  # threads change places while a key is derived
    sender, usual = end(), sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as threads:
            parts = threads.map(lambda _: {bytes(sender.seal(HEADER, b"same")) for _ in range(2000)}, range(4))
            assert len(set().union(*parts)) == 8000
    finally:
        sys.setswitchinterval(usual)


@pytest.mark.parametrize(
    "receiver",
    [end(secret=b"x" * 32), end(ticket=b"x" * 16), end(from_caller=False)],
    ids=["another secret", "another connection", "the other direction"],
)
def test_message_from_elsewhere_does_not_open(receiver: Seal) -> None:
    with pytest.raises(StreamBrokenError, match="changed on its way"):
        receiver.open(HEADER, end().seal(HEADER, b"hello"))


@pytest.mark.parametrize(
    ("header", "change"),
    [
        (HEADER, lambda sealed: bytes([sealed[0] ^ 1]) + sealed[1:]),
        (HEADER, lambda sealed: sealed[:-1] + bytes([sealed[-1] ^ 1])),
        (HEADER, lambda sealed: sealed[:-1]),
        (HEADER, lambda _: b""),
        (b"\x06\0\0\0", lambda sealed: sealed),
    ],
    ids=["data", "tag", "shorter", "empty", "length"],
)
def test_changed_message_does_not_open(header: bytes, change: object) -> None:
    assert callable(change)
    with pytest.raises(StreamBrokenError, match="changed on its way"):
        end().open(header, change(bytes(end().seal(HEADER, b"hello"))))


@pytest.mark.parametrize("order", [(1,), (0, 0), (0, 2)], ids=["the first is missing", "repeated", "one is left out"])
def test_message_at_another_place_does_not_open(order: tuple[int, ...]) -> None:
    sender, receiver = end(), end()
    sealed = [sender.seal(HEADER, b"hello") for _ in range(3)]
    *before, wrong = order
    for each in before:
        receiver.open(HEADER, sealed[each])
    with pytest.raises(StreamBrokenError, match="changed on its way"):
        receiver.open(HEADER, sealed[wrong])
