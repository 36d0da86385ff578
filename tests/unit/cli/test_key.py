"""`adpsgd-node key`: what it writes, and what it says to do next."""

from __future__ import annotations

from pathlib import Path

from adpsgd_node.net.tls.run_key import read_keys


def test_new_key_is_written_without_being_shown_and_never_replaced(cli, tmp_path: Path) -> None:
    path = tmp_path / "run.key"
    said = cli("key", "new", path) + cli.err
    (key,), before = read_keys(path), path.read_bytes()
    assert f"key {key.fingerprint}" in said
    assert "--key-file" in said
    assert not set(key.pem().splitlines()) & set(said.splitlines())
    assert "exists" in cli.error("key", "new", path)
    assert "kept its key" in cli("key", "new", "--keep", path) + cli.err
    assert path.read_bytes() == before


def test_key_for_another_program_is_all_that_is_printed(cli, tmp_path: Path) -> None:
    (tmp_path / "run.key").write_text(cli("key", "new", "-") + cli.err)
    assert len(read_keys(tmp_path / "run.key")) == 1


def test_each_step_of_a_rotation_says_what_comes_next(cli, tmp_path: Path) -> None:
    cli("key", "new", "--keep", path := tmp_path / "run.key")
    path.write_text(path.read_text().replace(path.read_text()[5:24], "2026-01-01T00:00:00", 1))
    for step, following in enumerate(("run this command again", "run this command again", "Copy the file"), 1):
        said = cli("key", "rotate", path) + cli.err
        assert f"step {step} of 3" in said
        assert following in said
