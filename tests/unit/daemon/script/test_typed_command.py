"""The command in a warning is the user's own with the advised options, and has no secret."""

from __future__ import annotations

import pytest

from adpsgd_node.config import compose
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.script.typed_command import command_with


@pytest.mark.parametrize(
    ("typed", "given", "options", "expected"),
    [
        ("--auto --epochs 4 t.py --epochs 9", {"epochs": "4"}, "--steps 50", "--auto --steps 50 t.py <arguments>"),
        ("--steps=4 --fresh --invite t.py", {"steps": "4"}, "--steps 50", "--invite --steps 50 t.py"),
        ("--config n.toml t.py", {"epochs": "4"}, "--steps 50", "--config n.toml --steps 50 --epochs= t.py"),
        ("--no-thaw --ranks 2 -m train -m", {}, "--thaw", "--ranks 2 --thaw -m train <arguments>"),
        ("--per-gpu -- torchrun t.py", {}, "--thaw", "--per-gpu --thaw -- torchrun <arguments>"),
        ("--batches i t.py", {"batches": "i"}, "--batches j", "--batches i --batches j t.py"),
        ("--join=abc t.py", {}, "--thaw", "--join TOKEN --thaw t.py"),
        ("--join token.txt --key-file k t.py", {}, "--thaw", "--join token.txt --key-file k --thaw t.py"),
        ("t.py postgresql://me:secret@db -psecret", {}, "--thaw", "--thaw t.py <arguments>"),
        ("-- t.py", {}, "--thaw", "--thaw -- t.py"),
    ],
)
def test_options_are_added_or_replaced(
    monkeypatch, tmp_path, typed: str, given: dict[str, str], options: str, expected: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token.txt").touch()
    config = compose(NodeConfig, None, {"name": "a", "auto": True, **given}, {})
    assert command_with(options.split(), typed=["up", *typed.split()], config=config) == f"adpsgd-node up {expected}"


def test_words_are_quoted_and_a_token_in_the_environment_gets_a_placeholder() -> None:
    command = command_with(["--batches", "s['i']"], typed=["up", "my t.py"], config=NodeConfig(name="a"), by_token=True)
    assert command == """ADPSGD_JOIN=TOKEN adpsgd-node up --batches 's['"'"'i'"'"']' 'my t.py'"""
