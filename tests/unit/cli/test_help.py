"""Help is quick because it imports little, and tells what a user needs."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import typer.main
from typer.testing import CliRunner

from adpsgd_cli.main import build
from adpsgd_cli.options import ESSENTIAL
from adpsgd_node import errors
from adpsgd_node.config import settings
from adpsgd_node.daemon.config.settings import NodeConfig

HEAVY = ("torch", "grpc", "aiohttp", "matplotlib", "numpy", "google.protobuf")

PROBE = """
import json, sys
from adpsgd_cli.main import main
try:
    main()
except SystemExit as end:
    print(json.dumps({"code": end.code, "modules": [name for name in sys.modules]}), file=sys.stderr)
"""


@pytest.mark.parametrize(
    "arguments",
    [
        *(["--help"], ["up", "--help"], ["demo", "--help"], ["status", "--help"]),
        *(["drain", "--help"], ["checkpoint", "--help"], ["set", "--help"], ["--version"]),
    ],
)
def test_help_imports_nothing_heavy(arguments: list[str]) -> None:
    ended = subprocess.run([sys.executable, "-c", PROBE, *arguments], capture_output=True, text=True, check=True)
    report = json.loads(ended.stderr.splitlines()[-1])
    assert report["code"] == 0
    assert "adpsgd_cli.main" in report["modules"]
    assert [name for name in HEAVY if name in report["modules"]] == []


@pytest.mark.parametrize("command", ["up", "doctor"])
def test_help_fits_on_a_page_and_leads_to_the_rest(command: str) -> None:
    help_text = CliRunner().invoke(build(), [command, "--help"], env={"COLUMNS": "80"}).output
    assert len(help_text.splitlines()) <= 66
    options = [line.split()[1] for line in help_text.splitlines() if re.match("│ +-", line)]
    assert {"--seeds", "--listen", "--samples", "--output", "--help-all"} <= set(options)
    assert command != "up" or {"--auto", "--invite", "--fresh", "--ranks"} <= set(options)
    assert len(options) <= 15 + len(["--help", "--help-all"])
    assert "--chunk-bytes " not in help_text.partition("Arguments")[2]


def test_no_flag_looks_as_if_it_took_a_value() -> None:
    app = build()
    commands = [([], typer.main.get_command(app))]
    for words, command in commands:  # grows meanwhile
        names = command.list_commands(None) if hasattr(command, "commands") else []
        commands += [([*words, name], command.get_command(None, name)) for name in names]
    asked = [[*words, "--help"] for words, _ in commands] + [["up", "--help-all"]]
    assert ["simulate", "training", "--help"] in asked
    for words in asked:
        result = CliRunner().invoke(build(words[0]), words, env={"COLUMNS": "200"})
        assert "--help" in result.output, words
        assert "<bool" not in result.output, words


def test_every_option_of_the_short_help_exists() -> None:
    params = {param.name for param in typer.main.get_command(build()).commands["up"].params}  # type: ignore[attr-defined]
    assert {name for options in ESSENTIAL.values() for name in options} <= params


def test_help_all_of_up_offers_every_setting() -> None:
    help_text = CliRunner().invoke(build(), ["up", "--help-all"], env={"COLUMNS": "200"}).output
    for setting in settings(NodeConfig):
        assert (f"{setting.flag} " in help_text) is not setting.retired, setting.flag
    assert "--trainer-fd" not in help_text


def test_the_help_points_to_a_table_with_every_exit_code() -> None:
    help_text = CliRunner().invoke(build(), ["up", "--help-all"], env={"COLUMNS": "200"}).output
    page = re.search(r"(docs/\S+)#exit-codes", help_text)
    assert page, help_text
    table = (Path(__file__).parents[3] / page[1]).read_text().partition("## Exit codes")[2]
    for code in {0, *(getattr(errors, name).exit_code for name in errors.__all__)}:
        assert f"| {code} |" in table


@pytest.mark.parametrize(
    ("words", "text"),
    [(["up", "--help-all"], "'adpsgd-node[wandb]'"), (["up", "--help-all"], '[["a",'), (["compare", "--help"], "own]")],
)
def test_help_keeps_its_brackets(words: list[str], text: str) -> None:
    assert text in CliRunner().invoke(build(), words, env={"COLUMNS": "200"}).output


@pytest.mark.parametrize("asked", ["version", "--version"])
def test_version_is_told(asked: str) -> None:
    result = CliRunner().invoke(build(), [asked])
    assert (result.exit_code, result.output) == (0, "adpsgd-node 0.3.0 (protocol 1)\n")
