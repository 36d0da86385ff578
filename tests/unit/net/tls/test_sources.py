"""Certificates follow their files while a node runs, and never stand on half-written ones."""

from __future__ import annotations

import datetime as dt
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509

from adpsgd_node.errors import ConfigError
from adpsgd_node.net.tls import certificates as certificates_module
from adpsgd_node.net.tls.authority_source import AuthoritySource, validity
from adpsgd_node.net.tls.run_key import RENEW_S, VALIDITY_S, KeySource, issue, new_key, read_keys, rotate
from support.authority import Authority, key_file


@pytest.fixture(autouse=True)
def looks_each_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates_module, "POLL_INTERVAL_S", 0.0)


def test_the_times_of_cryptography_41_are_read_as_utc() -> None:
    old = SimpleNamespace(not_valid_before=dt.datetime(2030, 1, 1), not_valid_after=dt.datetime(2030, 1, 2))
    assert validity(old) == (dt.datetime(2030, 1, 1, tzinfo=dt.UTC), dt.datetime(2030, 1, 2, tzinfo=dt.UTC))


def test_certificate_counts_for_a_day_both_ways_and_is_renewed_before(tmp_path: Path) -> None:
    made = issue((new_key(),), now=1_800_000_000.0)
    (certificate,) = x509.load_pem_x509_certificates(made.chain)
    begins, expires = validity(certificate)
    assert begins.timestamp() == 1_800_000_000 - VALIDITY_S
    assert expires.timestamp() == 1_800_000_000 + VALIDITY_S == made.expires_at
    assert made.renew_after_s == RENEW_S < VALIDITY_S / 2


def test_source_stays_the_same_until_its_time_or_its_file_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = key_file(tmp_path)
    source = KeySource(path)
    first = source.current()
    assert source.current() is first
    assert read_keys(path)[0].fingerprint in first.summary
    assert len(first.summary) < 40, "the private key is in no text that people see"
    rotate(path)
    second = source.current()
    assert second is not first
    assert "also accepts" in second.summary
    for later_s in (RENEW_S + 1, -VALIDITY_S):  # by the hour, and by who set the clock back
        known = source.current()
        monkeypatch.setattr(certificates_module.time, "time", lambda now=known.made_at + later_s: now)
        assert source.current() is not known


def test_damaged_file_leaves_what_there_was_and_is_told_until_it_is_mended(tmp_path: Path) -> None:
    path = key_file(tmp_path)
    source = KeySource(path)
    first, content = source.current(), path.read_bytes()
    path.write_bytes(content[:50])
    assert source.current() is first
    assert "run.key is not a key file of adpsgd-node" in source.problem
    path.unlink()
    assert source.current() is first
    assert "there is no key file" in source.problem
    path.write_bytes(content)
    assert source.current() is not first
    assert source.problem == ""


def test_certificate_of_an_authority_is_taken_as_it_is(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.sign("node", "gpu-7", "gpu-7.example")
    made = AuthoritySource(certificate, key, authority.ca, "gpu-7").current()
    assert made.names == {"gpu-7", "gpu-7.example"}
    assert made.server_name == ""


def test_files_that_do_not_fit_are_named_with_what_is_wrong(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.sign("node", "a")
    _, other_key = authority.sign("other", "a")
    expired, expired_key = authority.sign("old", "a", valid_for=dt.timedelta(hours=-1))
    nothing = tmp_path / "nothing.pem"
    nothing.write_text("nothing")
    for files, name, message in [
        ((certificate, key, authority.ca), "b", r"issued to a, not to b: start this node with"),
        ((certificate, other_key, authority.ca), "a", r"other\.key is not the key of the certificate in .*node\.crt"),
        ((expired, expired_key, authority.ca), "a", r"old\.crt expired on .*: renew this certificate"),
        ((nothing, key, authority.ca), "a", r"--tls-cert: .*nothing\.pem holds no certificate"),
        ((certificate, nothing, authority.ca), "a", r"--tls-key: .*nothing\.pem holds no private key"),
        ((certificate, key, nothing), "a", r"--tls-ca: .*nothing\.pem holds no certificate"),
        ((certificate, key, tmp_path / "gone"), "a", r"--tls-ca: .*gone cannot be read: No such file"),
    ]:
        with pytest.raises(ConfigError, match=message):
            AuthoritySource(*files, name)
