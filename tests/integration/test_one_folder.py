"""Unchanged scripts that share a folder leave one machine's files, and each reads what it has written."""

from __future__ import annotations

import json
import os
import re
import signal

import pytest

from support.loop_scripts import START, told
from support.node_process import NodeProcess, Nodes

EPOCHS = 8
SCRIPT = f"""
import csv, fcntl, logging, pathlib
os.chdir(os.path.dirname(__file__))
logging.basicConfig(filename="train.log", level=logging.INFO, format="%(message)s", force=True)
with open("data.lock", "w") as lock:
    fcntl.flock(lock, fcntl.LOCK_EX)
    assert os.path.samestat(os.fstat(lock.fileno()), os.lstat("data.lock"))
table = open("table.csv", "w")
if not os.path.exists("scores.csv"):
    with open("scores.csv", "a") as file:
        print("epoch", file=file)
class StaysInPlace(int):
    def __reduce__(self):  # this runs in the middle of a save, in which the other script may read the file
        assert not self or os.path.exists("last.pt")
        return str, ()
model, history = build(0), []
optimizer = sgd(model)
for epoch in range({EPOCHS}):
    for index, batch in enumerate(loader):
        step(model, optimizer, batch)
        if (epoch, index) == (3, 4):
            print("waits in process", os.getpid(), flush=True)
            while not os.path.exists(sys.argv[1] + ".go"):
                time.sleep(0.02)
    torch.save({{**model.state_dict(), "check": StaysInPlace(epoch > 0 and os.path.exists("watch"))}}, "last.pt")
    torch.load("last.pt", weights_only=False)
    history.append(epoch)
    pathlib.Path("history.new").write_text(json.dumps(history, indent=1))
    os.replace("history.new", "history.json")
    with open("scores.csv", "a") as file:
        print(epoch, file=file)
    print(epoch, file=table, flush=True)
    logging.info(epoch)
with open("results.txt", "a") as file:
    print("done", file=file)
tell([int(row["epoch"]) for row in csv.DictReader(open("scores.csv"))])
tell(json.load(open("history.json")))
"""
ALL = list(range(EPOCHS))


async def start(nodes: Nodes, name: str, *options: str, seed: NodeProcess | None = None) -> NodeProcess:
    if not (script := nodes.folder / "train.py").exists():
        script.write_text(START + SCRIPT)
    seeds = [(await seed.up()).self_member.address] if seed else []
    options = "--auto", "--emulate-step-ms=30", f"--output={nodes.folder / 'runs' / name}", *options
    return nodes.start(name, *options, script=[str(script), name], seeds=seeds)


async def in_fourth_epoch(*group: NodeProcess) -> None:
    for node in group:
        await node.until(lambda node=node: "waits" in node.text(), "its fourth epoch")


async def end_with_one_machines_files(nodes: Nodes, *group: NodeProcess, restarted: bool = False) -> None:
    for node in group:
        (nodes.folder / f"{node.name}.go").touch()
    for node in group:
        assert await node.ended() == 0, node.text()
        scores, history = told(node.text())
        assert history == ALL
        # A restarted script's copy begins as the log is when the script has caught up, and the writer may lag then.
        assert scores[-1] == ALL[-1] if restarted else scores == ALL
    epochs = list(map(str, ALL))
    logs = {"train.log": epochs, "table.csv": epochs, "scores.csv": ["epoch", *epochs], "results.txt": ["done"]}
    found = {name: (nodes.folder / name).read_text().split() for name in logs}
    if restarted:  # a restarted writer leaves out the epochs that the other node trains during its replay
        skipped = {name: set(epochs[3:-1]) - set(found[name]) for name in logs}
        logs = {name: [line for line in lines if line not in skipped[name]] for name, lines in logs.items()}
    assert found == logs
    assert json.loads((nodes.folder / "history.json").read_text()) == ALL


@pytest.mark.parametrize("event", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)])
async def test_the_other_script_goes_on_in_the_logs_when_their_writer_has_gone(nodes: Nodes, event: int) -> None:
    a = await start(nodes, "a", "--wait-for-nodes=2")
    await a.until((nodes.folder / "scores.csv").exists, "its logs")
    b = await start(nodes, "b", seed=a)
    await in_fourth_epoch(a, b)
    (nodes.folder / "b.go").touch()
    a.signal(event)
    if event == signal.SIGKILL:
        os.kill(int(re.findall(r"waits in process (\d+)", a.text())[0]), event)
    (nodes.folder / "a.go").touch()
    await end_with_one_machines_files(nodes, b)


@pytest.mark.slow
async def test_two_scripts_that_start_together_leave_each_entry_once(nodes: Nodes) -> None:
    (nodes.folder / "watch").touch()
    a = await start(nodes, "a", "--wait-for-nodes=2")
    b = await start(nodes, "b", seed=a)
    await end_with_one_machines_files(nodes, a, b)
    assert not a.script_warnings() + b.script_warnings()
    assert "AssertionError" not in a.text() + b.text()


@pytest.mark.slow
@pytest.mark.parametrize("stays", [True, False], ids=["the writer stays", "the writer goes"])
async def test_a_late_script_neither_empties_the_logs_nor_repeats_their_entries(nodes: Nodes, stays: bool) -> None:
    a = await start(nodes, "a")
    await in_fourth_epoch(a)
    b = await start(nodes, "b", seed=a)
    await in_fourth_epoch(b)
    if not stays:
        a.signal(signal.SIGTERM)
        await a.ended()
    await end_with_one_machines_files(nodes, *[a] * stays, b)


@pytest.mark.slow
@pytest.mark.parametrize("first", "ab")
async def test_either_script_goes_on_in_the_logs_after_a_stop_of_both(nodes: Nodes, first: str) -> None:
    a = await start(nodes, "a", "--wait-for-nodes=2")
    await a.until((nodes.folder / "scores.csv").exists, "its logs")
    b = await start(nodes, "b", seed=a)
    await in_fourth_epoch(a, b)
    for node in (a, b):
        node.signal(signal.SIGTERM)
        (nodes.folder / f"{node.name}.go").touch()
    for node in (a, b):
        await node.ended()
        (nodes.folder / f"{node.name}.go").unlink()
    one = await start(nodes, first, "--cold-start-timeout=60")
    other = await start(nodes, "ab".replace(first, ""), seed=one)
    await end_with_one_machines_files(nodes, one, other, restarted=True)


@pytest.mark.slow
async def test_separate_runs_of_one_name_both_append_to_a_log(nodes: Nodes) -> None:
    group = []
    for name in "ab":  # one after the other, as separate runs could damage each other's saves
        group.append(await start(nodes, name))
        await in_fourth_epoch(group[-1])
    for node in group:
        (nodes.folder / f"{node.name}.go").touch()
        assert await node.ended() == 0, node.text()
    assert sorted((nodes.folder / "train.log").read_text().split()) == sorted(map(str, ALL * 2))
