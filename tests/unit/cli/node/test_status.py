"""`status` finds the daemons of this machine, shows one, and says so when there is none."""

from __future__ import annotations

import io
import json
import math
import re
import sys
import types
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from adpsgd_cli.node.status_view import number, to_table
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.core.run.script_progress import ProgressUnit, ScriptProgress
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.errors import UnreachableError
from adpsgd_node.wire.admin import MemberStatus, Status
from support.run_pictures import large_hurt, one_dead
from support.status import example_status


class AnsweringSockets(types.ModuleType):
    """Stands where `daemon.control.admin` does: some sockets answer, the others are what a killed daemon leaves."""

    def __init__(self, folder: Path) -> None:
        super().__init__("adpsgd_node.daemon.control.admin")
        self.folder = folder
        self.answers: dict[Path, list[Status]] = {}

    def add(self, name: str, *statuses: Status) -> Path:
        self.folder.mkdir(exist_ok=True)
        path = self.folder / name
        path.touch()
        self.answers[path] = list(statuses)
        return path

    async def fetch_status(self, path: Path, timeout_s: float) -> Status:
        if not self.answers.get(path):
            raise UnreachableError(f"nobody answers at {path}")
        return self.answers[path].pop(0)


@pytest.fixture
def sockets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AnsweringSockets:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    stand_in = AnsweringSockets(tmp_path / "adpsgd-node")
    monkeypatch.setitem(sys.modules, "adpsgd_node.daemon.control.admin", stand_in)
    return stand_in


def rendered(shown: Status, width: int = 200) -> str:
    console = Console(file=io.StringIO(), width=width)
    console.print(to_table(shown))
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def listed(text: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.strip("│").split("│")] for line in text.splitlines() if line[:1] == "│"]


def test_the_one_live_node_is_found_beside_a_dead_ones_socket(sockets, cli) -> None:
    sockets.add("demo.dead.sock")
    assert "no node runs on this machine" in cli.error("status", code=1)
    assert "adpsgd-node up" in cli.err
    assert cli.out == ""
    sockets.add("demo.node-0.sock", example_status("node-0"))
    assert json.loads(cli("status", "--json"))["node"] == "node-0"
    assert cli.err == ""


def test_a_node_is_chosen_by_name_or_socket_or_as_the_first(sockets, cli) -> None:
    path = sockets.add("demo.node-1.sock", *[example_status("node-1")] * 3)
    sockets.add("demo.node-0.sock", *[example_status("node-0")] * 3)
    assert json.loads(cli("status", "--json"))["node"] == "node-0"
    assert "node-1 (run demo)" in cli.err
    for option in ("--node=node-1", f"--socket={path}"):
        assert json.loads(cli("status", "--json", option))["node"] == "node-1"


def test_a_node_is_chosen_by_its_run(sockets, cli) -> None:
    for run in ("first", "second"):
        sockets.add(f"{run}.node-0.sock", example_status("node-0", run))
    assert json.loads(cli("status", "--json", "--run", "second"))["run"] == "second"
    assert cli.err == ""
    assert "no node of run third runs" in cli.error("status", "--run", "third", code=1)


@pytest.mark.parametrize(
    ("name", "message"), [("node-7", "these nodes run: node-0"), ("node-9", "node-9 runs at 127.0.0.1:7401")]
)
def test_another_name_is_refused_with_the_known_ones_or_with_its_machine(sockets, cli, name, message) -> None:
    known = example_status("node-0")
    peer = replace(known.members[1].member, state=MemberState.ALIVE)
    sockets.add("demo.node-0.sock", replace(known, members=(MemberStatus(peer, 90, 2880, True),)))
    assert message in cli.error("status", "--node", name, code=1)
    assert name in cli.err


@pytest.mark.parametrize(
    ("options", "step"), [(["--json"], r'(?m)^.*?"step": (\d+),'), ([], r"step (\d) of this node")]
)
def test_watching_prints_each_status_and_ends_with_the_node(sockets, cli, monkeypatch, options, step) -> None:
    monkeypatch.setattr("adpsgd_cli.node.status.WATCH_INTERVAL_S", 0.0)
    sockets.add("demo.node-0.sock", *(replace(example_status(), step=step) for step in (1, 2, 3)))
    assert re.findall(step, cli("status", "--watch", *options)) == ["1", "2", "3"]
    assert "node-0 no longer answers" in cli.err


def test_table_shows_node_run_and_members(sockets, cli, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")  # which does not hold for a pipe
    sockets.add("demo.node-0.sock", example_status())
    text = cli("status")
    for expected in (
        "run demo, training 2, node node-0: training, stalled",
        "the run: epoch 8.5 of 20 (42%)",
        "INSECURE",
        "problem: Clock stands still. It shows 1970.\n  do: Wind it up.",
        "problem: Late.",
        "checkpoint /somewhere/out/checkpoints/000004, 31.5 s ago",
        "has paused averaging with node-9: norm jump",
    ):
        assert expected in text
    assert ["node-9", "suspect", "settling", "90", "2880", "790", "2 s ago", "127.0.0.1:7401", "yes"] in listed(text)


@pytest.mark.parametrize("width", [30, 60, 80, 120])
def test_on_a_narrow_terminal_whole_columns_go_and_nothing_is_cut(width: int) -> None:
    text = rendered(example_status(), width)
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= width
    header, *rows = [[cell.strip() for cell in line.strip("│┃").split("│" if "│" in line else "┃")]
                     for line in text.splitlines() if line[:1] in ("│", "┃")]  # fmt: skip
    assert header[:2] == ["member", "state"]
    assert ["node-9", "suspect"] in [row[:2] for row in rows]
    assert ("address" in header) is (width == 120)
    assert ("last heard" in header) is (width >= 60)


def test_name_wider_than_the_terminal_is_whole_all_the_same() -> None:
    name = "a-machine-whose-name-is-as-long-as-it-may-be-in-a-cluster"
    assert name in "".join(row[0] for row in listed(rendered(example_status(name), 40)))


def test_healthy_node_shows_neither_warning() -> None:
    text = rendered(
        replace(
            example_status(),
            insecure=False,
            findings=(),
            samples_target=0,
            progress=ScriptProgress(ProgressUnit.SAMPLES, 6400, 0),
        )
    )
    assert "INSECURE" not in text
    assert "problem" not in text
    assert "6400 samples, no target" in text


def test_a_loop_without_a_loader_is_shown_in_steps_alone() -> None:
    text = rendered(replace(example_status(), progress=ScriptProgress(ProgressUnit.STEPS, 310, 600, True)))
    assert "the run: step 310 of 600 (51%)" in text
    assert "samples" not in text


def test_script_that_is_busy_says_with_what() -> None:
    busy = replace(example_status(), stalled=False)
    assert "node node-0: training, busy with validation" in rendered(busy)
    assert (to_json(busy)["stalled"], to_json(busy)["busy"]) == (False, "validation")


def test_large_number_is_written_as_people_write_it() -> None:
    assert list(map(number, (20160.4, 9999.5, 812.53, 0.00012345))) == ["20160", "10000", "812.5", "0.0001234"]


def test_what_is_not_known_yet_is_a_dash_or_null() -> None:
    unknown = dict.fromkeys(("loss", "accuracy", "consensus_distance", "checkpoint_age_s"), math.nan)
    blank = replace(example_status(), checkpoint="", **unknown)
    assert "loss -, accuracy -, consensus distance -" in rendered(blank)
    shown = json.loads(json.dumps(to_json(blank), allow_nan=False))
    assert [shown[name] for name in (*unknown, "checkpoint")] == [None] * 5
    assert "checkpoint" not in rendered(blank)


def test_what_the_script_has_logged_is_listed_up_to_a_number() -> None:
    assert "logged: eval/loss 0.5\n" in "\n".join(map(str.rstrip, rendered(example_status()).splitlines())) + "\n"
    logged = tuple(Logged(f"v{number}", number, 1) for number in range(20))
    text = rendered(replace(example_status(), logged=logged))
    assert "logged: v0 0, v1 1, v2 2, v3 3, v4 4, v5 5, v6 6, v7 7, 12 more with --json" in text


def test_table_and_problem_tell_one_length_of_a_silence() -> None:
    status = one_dead()
    members = tuple(
        replace(entry, heard_s=52.5, gone_s=41.0) if entry.member.name == "birch-3" else entry
        for entry in status.members
    )
    text = rendered(replace(status, members=members))
    assert "birch-3: No answer for 53 s." in text
    assert "53 s ago" in text


def test_large_run_is_counted_and_lists_the_first_nodes_of_each_condition() -> None:
    text = rendered(large_hurt(), 80)
    assert "128 nodes: 12 dead, 13 slow, 103 training" in text
    assert [row[1] for row in listed(text)] == [*["dead"] * 3, *["slow"] * 3, *["training"] * 4]
    assert listed(text)[-1][0] == "node-0 (this node)"
    assert "and 118 more; `adpsgd-node status --all`" in text
    assert len(text.splitlines()) <= 32


@pytest.mark.parametrize(("terminal", "options", "rows"), [(True, [], 10), (True, ["--all"], 128), (False, [], 128)])
def test_all_nodes_of_a_large_run_are_listed_on_request_and_in_a_pipe(
    sockets, cli, monkeypatch, terminal, options, rows
) -> None:
    monkeypatch.setattr(Console, "is_terminal", terminal)
    sockets.add("demo.node-0.sock", large_hurt())
    assert len(listed(cli("status", *options))) == rows


def test_of_many_nodes_on_one_machine_few_are_named_and_only_the_wanted_one_is_asked(sockets, cli) -> None:
    for each in range(40):
        sockets.add(f"demo.node-{each}.sock", *[example_status(f"node-{each}")] * 2)
    cli("status", "node-7")
    assert [path.name for path, left in sockets.answers.items() if len(left) < 2] == ["demo.node-7.sock"]
    cli("status")
    assert "(run demo) and 24 more; " in cli.err


def test_node_whose_socket_has_a_shortened_name_matches_as_well(sockets, cli) -> None:
    sockets.add("demo.node-0.sock", example_status("node-0"))
    sockets.add("a-long~0123456789abcdef.sock", example_status("node-0", "a-long-name"))
    cli("status", "node-0")
    assert "node-0 (run a-long-name)" in cli.err
