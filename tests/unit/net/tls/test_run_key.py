"""The file with a run's key: written for its owner alone, read as people's editors save it, replaced in three steps."""

from __future__ import annotations

import codecs
import dataclasses
import stat
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from adpsgd_node.errors import ConfigError
from adpsgd_node.net.tls.run_key import MAX_FILE_BYTES, new_key, read_keys, rotate, write_keys
from support.authority import key_file


def fingerprints(path: Path) -> list[str]:
    return [key.fingerprint for key in read_keys(path)]


def test_new_key_is_read_back_and_only_its_owner_can_read_it(tmp_path: Path) -> None:
    made = new_key()
    write_keys(tmp_path / "run.key", (made,), replace=False)
    assert fingerprints(tmp_path / "run.key") == [made.fingerprint]
    assert stat.S_IMODE((tmp_path / "run.key").stat().st_mode) == 0o600
    assert new_key().fingerprint != made.fingerprint


def test_key_that_is_there_is_not_overwritten(tmp_path: Path) -> None:
    path = key_file(tmp_path)
    before = path.read_bytes()
    with pytest.raises(ConfigError, match="exists"):
        write_keys(path, (new_key(),), replace=False)
    assert path.read_bytes() == before
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.encode("utf-16"),
        lambda text: "\n\n".join(f"  {line}  " for line in text.splitlines()).encode(),
        lambda text: text[text.index("-----") :].encode(),
        lambda text: f"the key of our run\n{text}\n\n".encode(),
    ],
    ids=["Windows", "byte-order mark", "UTF-16", "blanks", "pasted without its date", "with a remark"],
)
def test_key_is_read_as_it_was_saved_again(tmp_path: Path, saved) -> None:
    path = key_file(tmp_path)
    before = fingerprints(path)
    path.write_bytes(saved(path.read_text()))
    assert fingerprints(path) == before


def test_what_is_no_key_is_refused_with_the_command_that_makes_one(tmp_path: Path) -> None:
    private = rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP384R1())
    others = [
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        for key in private
    ]
    half = key_file(tmp_path).read_bytes()[:-60]
    for content in [b"", b"secret", b"\xff\x00\x01", b"x" * (MAX_FILE_BYTES + 1), half, *others]:
        path = tmp_path / "wrong.key"
        path.write_bytes(content)
        with pytest.raises(ConfigError, match=r"wrong\.key .*adpsgd-node key new run\.key"):
            read_keys(path)
    with pytest.raises(ConfigError, match=r"there is no key file .*adpsgd-node key new run\.key"):
        read_keys(tmp_path / "missing.key")


@pytest.mark.parametrize("made", ["2026-01-01T00:00:00", "2999-01-01T00:00:00", ""])
def test_key_is_replaced_in_three_steps_whatever_the_date_of_the_old_key(tmp_path: Path, made: str) -> None:
    path = tmp_path / "run.key"
    old = dataclasses.replace(new_key(), made=made)
    write_keys(path, (old,), replace=True)
    assert "step 1 of 3" in rotate(path)
    first, fresh = fingerprints(path)
    assert first == old.fingerprint
    assert "step 2 of 3" in rotate(path)
    assert fingerprints(path) == [fresh, old.fingerprint]
    assert "step 3 of 3" in rotate(path)
    assert fingerprints(path) == [fresh]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_two_keys_from_a_join_token_are_not_swapped_without_end(tmp_path: Path) -> None:
    keys = tuple(dataclasses.replace(new_key(), made="") for _ in range(2))
    write_keys(path := tmp_path / "run.key", keys, replace=False)
    with pytest.raises(ConfigError, match="machine on which you began"):
        rotate(path)
    assert fingerprints(path) == [key.fingerprint for key in keys]
