"""A script that is stopped and started again ends with the files and the data that it has without a stop."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import textwrap
from pathlib import Path

import pytest
import torch

from adpsgd_node.resume import script_memory, variables
from adpsgd_node.resume.snapshot import read_snapshot
from support.counted_script import counted_scripts

pytestmark = pytest.mark.extended

HEAD = """
import copy, dataclasses, json, os, sys, torch
def progress(): return script.header.global_samples
def validate(): return abs(progress() - 30) / 10 + 0.5
def learn():
    train()
    if progress() >= int(os.environ["STOP"]): raise KeyboardInterrupt
def one_epoch():
    for batch in loader: learn()
def write(name, value, mode="w"):
    with open(name, mode) as file: print(value, file=file)
class Watcher:
    top, idle, over = None, 0, False
    def __call__(self, loss):
        score = -loss
        if self.top is None or self.beats(score):
            self.top, self.idle = score, 0
            torch.save(loss, "best.pt")
            return
        self.idle += 1
        if self.idle >= 6: self.over = True
    def beats(self, score): return score > self.top
"""
"""An epoch has 10 samples, and the model is best after the third one."""
BEGIN = "best, best_at, history, saved = float('inf'), -1, [], []\n"
KEEP = """
loss = validate()
history.append(loss)
write("history", history)
write("log", (at, loss), "a")
write(f"sample_{at}", loss)
saved.append(f"{at}-{loss}.pt")
torch.save(loss, saved[-1])
if len(saved) > 2: os.remove(saved.pop(0))
if loss < best:
    best, best_at = loss, at
    torch.save(loss, "best.pt")
"""
END = "note((best, best_at, history, torch.load('best.pt')))\n"


def indented(text: str, depth: int = 1) -> str:
    return textwrap.indent(text, "    " * depth)


EPOCHS = "for at in range(10):\n    one_epoch()\n"
PLAIN = BEGIN + EPOCHS + indented(KEEP) + END
FORMS = {
    "module": PLAIN,
    "function": f"def main():\n{indented(PLAIN)}main()",
    "closure": f"def main():\n    {BEGIN}    def keep(at):\n        nonlocal best, best_at\n{indented(KEEP, 2)}"
    f"{indented(EPOCHS)}        keep(at)\n    {END}main()",
    "global": f"{BEGIN}def keep(at):\n    global best, best_at\n{indented(KEEP)}{EPOCHS}    keep(at)\n{END}",
    "epochs since the best": BEGIN + EPOCHS + indented(KEEP) + "    if at - best_at > 4: break\n" + END,
    "steps": f"{BEGIN}for at in range(1, 101):\n    learn()\n    if at % 10 == 0:{indented(KEEP, 2)}{END}",
    "steps that validate first": f"{BEGIN}at = 0\nwhile at < 95:\n    if at % 10 == 0 and at:{indented(KEEP, 2)}"
    f"    learn()\n    at += 1\n{END}",
    "steps with an object": "watch = Watcher()\nfor at in range(1, 201):\n    learn()\n    if at % 10 == 0:\n"
    "        with torch.no_grad(): script.model(torch.ones(1))\n"
    "        watch(validate())\n        if watch.over: break\nnote(at)",
    "object": f"watch = Watcher()\n{EPOCHS}    watch(validate())\n    if watch.over: break\nnote((at, watch.top))",
    "method with callbacks": """
@dataclasses.dataclass(slots=True)
class State:
    rows: list
    smooth: float = 0.0
class Trainer:
    def __init__(self): self.state, self.callbacks = State([]), [Watcher()]
    def fit(self):
        for self.epoch in range(10):
            one_epoch()
            self.judge(validate())
    def judge(self, loss):
        self.state.rows += [{"epoch": self.epoch, "loss": torch.tensor(loss)}]
        self.state.smooth = 0.5 * self.state.smooth + loss
        for callback in self.callbacks: callback(loss)
(trainer := Trainer()).fit()
note(repr(trainer.state))
""",
    "dict and helpers": f"""
state, curves = {{"best": 99.0}}, {{}}
def record(table, **values):
    for key in values: table.setdefault(key, []).append(values[key])
{EPOCHS}    record(curves, loss=(loss := validate()))
    is_best = loss < state["best"]
    state["best"] = min(loss, state["best"])
    if is_best: torch.save(loss, "best.pt")
note((state, curves))
""",
    "returned": f"""
def judge(loss, lowest):
    if loss < lowest:
        lowest = loss
        torch.save(loss, "best.pt")
    return lowest
best = 99.0
{EPOCHS}    best = judge(validate(), best)
note(best)
""",
    "lowest of a list": f"losses = []\n{EPOCHS}    losses.append(validate())\n"
    "    if losses[-1] == min(losses): torch.save(losses[-1], 'best.pt')\nnote(losses)",
    "named after its loss": f"""
best, path = 99.0, None
{EPOCHS}    if (loss := validate()) < best:
        if path: os.remove(path)
        best, path = loss, f"best-{{loss}}.pt"
        torch.save(loss, path)
note(path)
""",
    "small copy in memory": f"best = 99.0\n{EPOCHS}    loss = validate()\n"
    "    if loss < best: best, weights = loss, {'weight': torch.full((1, 1), loss)}\nnote(weights)",
}


class Desk:
    """Starts scripts in one folder, each on a new node in the test's process."""

    def __init__(self, patch: pytest.MonkeyPatch, folder: Path) -> None:
        self.warnings: list[str] = []
        self._patch, self._folder, self._numbers = patch, folder, itertools.count()
        patch.setattr("adpsgd_node.trainer.loop.warn", self.warnings.append)
        patch.setattr(script_memory, "BUDGET", (math.inf, 0))
        self.clear()

    def clear(self) -> None:
        self.kept = self.new_folder() / "kept"
        self._patch.chdir(self.new_folder())

    def start(self, source: str, *, stop: int = 999, **run) -> list:
        """Return what the script has noted. stop: the run's progress at which the script is interrupted."""
        self._patch.setenv("STOP", str(stop))
        samples = 10 * ("one_epoch" in source or "loader" in source)
        with contextlib.contextmanager(counted_scripts)(self._patch, self.new_folder()) as counted:
            with contextlib.suppress(KeyboardInterrupt):
                counted.run(HEAD + source, samples=samples, others=0, script_folder=str(self.kept), **run)
            return counted.noted

    def new_folder(self) -> Path:
        (folder := self._folder / f"folder-{next(self._numbers)}").mkdir()
        return folder


@pytest.fixture
def desk(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Desk:
    return Desk(monkeypatch, tmp_path)


def files() -> dict[str, object]:
    paths = (one for one in Path().rglob("*") if one.is_file())
    return {str(one): torch.load(one) if one.suffix == ".pt" else one.read_text() for one in paths}


def forms(*in_ci: str) -> list:
    return [pytest.param(FORMS[name], id=name, marks=[] if name in in_ci else pytest.mark.slow) for name in FORMS]


@pytest.mark.parametrize("source", forms("closure", "steps", "method with callbacks", "dict and helpers"))
def test_two_stops_change_nothing(desk: Desk, source: str) -> None:
    expected = desk.start(source), files()
    desk.clear()
    desk.start(source, stop=45)
    desk.start(source, before=45, stop=75)
    assert (desk.start(source, before=75), files()) == expected
    assert not desk.warnings


@pytest.mark.parametrize("source", forms("epochs since the best", "named after its loss"))
@pytest.mark.parametrize("checkpoint", [pytest.param(0, marks=pytest.mark.slow), 44])
def test_after_a_kill_only_a_log_shows_the_epochs_that_are_trained_again(desk: Desk, source: str, checkpoint: int):
    expected = desk.start(source), files()
    desk.clear()
    desk.start(source, stop=75)
    found = desk.start(source, before=checkpoint), files()
    lines = expected[1].pop("log", "").splitlines()
    assert found[1].pop("log", "").splitlines() == lines[:7] + lines[checkpoint // 10 :]
    assert found == expected
    assert not desk.warnings


@pytest.mark.parametrize("has_logged", [False, True])
def test_the_epoch_at_whose_end_the_script_has_stopped_is_logged_once(desk: Desk, has_logged: bool) -> None:
    source = "log = open('open log', 'w', 1)\nfor at in range(4):\n    one_epoch()\n    print(validate(), file=log)\n"
    source += "    write('log', validate(), 'a')\n"
    desk.start(source + "    if at == 2: raise KeyboardInterrupt", stop=999 if has_logged else 30)
    desk.start(source + "log.close()", before=30)
    assert files() == dict.fromkeys(("log", "open log"), "2.5\n1.5\n0.5\n1.5\n")


def test_a_checkpoint_that_the_user_has_deleted_does_not_come_back(desk: Desk) -> None:
    source = "for at in range(4):\n    one_epoch()\n    torch.save(validate(), f'{at}.pt')"
    desk.start(source, stop=35)
    os.remove("0.pt")
    desk.start(source, before=35)
    assert (files(), desk.warnings) == ({"1.pt": 1.5, "2.pt": 0.5, "3.pt": 1.5}, [])


def test_nor_does_one_that_was_saved_along_with_the_best_model_of_a_dated_folder(desk: Desk) -> None:
    source = "best, out = 99.0, f'start{progress()}'\nos.mkdir(out)\nfor at in range(4):\n    one_epoch()\n"
    source += "    torch.save(at, f'{at}.pt')\n    if (loss := at + 0.1 * validate()) < best:\n        best = loss\n"
    source += "        torch.save(loss, f'{out}/best.pt')\n"
    desk.start(source, stop=35)
    os.remove("0.pt")
    desk.start(source, before=35)
    assert {"0.pt", "start35/best.pt"} & files().keys() == {"start35/best.pt"}


def test_a_new_file_stays_if_the_snapshot_does_not_show_which_epochs_are_replayed(desk: Desk) -> None:
    source = "for at in range(4):\n    one_epoch()\n    write(str(at), at)"
    desk.start(source, stop=15)
    (desk.kept / "variables.json").write_text('{"format": 1, "values": []}')
    desk.start(source, before=35)
    assert sorted(files()) == ["0", "1", "2", "3"]


def test_epochs_that_other_nodes_have_trained_get_an_entry_and_use_up_no_patience(desk: Desk) -> None:
    source = "watch, losses = Watcher(), []\nfor at in range(30):\n    one_epoch()\n    losses.append(validate())\n"
    source += "    watch(losses[-1])\n    if watch.over: break\nnote(losses)"
    desk.start(source, stop=85)
    assert desk.start(source, before=120) == [[2.5, 1.5, 0.5, 1.5, 2.5, 3.5, 4.5, 5.5, *[9.5] * 4, 10.5]]
    assert files() == {"best.pt": 0.5}


def test_a_count_of_epochs_is_no_patience_that_skipped_epochs_give_back(desk: Desk) -> None:
    source = """
watch, at, seen = Watcher(), 0, []
while True:
    one_epoch()
    seen.append(at)
    watch(validate())
    if watch.over is None:
        continue
    if watch.over or at == 29:
        break
    at += 1
note(seen)"""
    desk.start(source, stop=85)
    assert desk.start(source, before=120) == [list(range(13))]


NAMESAKES = """
class Stats: steps, tokens = 0, 0
class Options: accumulation = 2
class Feed:
    def reset(self): self.batches = iter(loader)
def judge(args, loss):
    if args.accumulation > loss: args = copy.copy(args), loss
    if loss < record["loss"]:
        record["loss"], record["iter"] = loss, stats.steps
        torch.save(loss, "best.pt")
class Trainer:
    args, optimizers = Options(), [optimizer]
    def set_up(self): self.optimizers.append(optimizer)
    def fit(self):
        for at in range(6):
            if at < 0: self.set_up()
            feed.reset()
            for index, batch in enumerate(feed.batches):
                if index % self.args.accumulation < 2:
                    learn()
                    stats.steps += 1
                    note(stats.steps)
            judge(self.args, validate())
stats, feed, record, trainer = Stats(), Feed(), {"loss": 9, "iter": 0}, Trainer()
trainer.optimizers = [optimizer]
trainer.fit()
note(record)
"""


def test_namesakes_of_a_score_make_no_count_of_steps_a_patience_and_cause_no_warning(desk: Desk) -> None:
    desk.start(NAMESAKES, stop=45)
    assert desk.start(NAMESAKES, before=45) == [*range(1, 61), {"loss": 0.5, "iter": 30}]
    assert not desk.warnings


def test_a_save_on_the_way_out_of_a_stop_is_not_taken_for_a_better_model(desk: Desk) -> None:
    loop = EPOCHS + "    loss = validate()\n    torch.save(loss, 'last.pt')\n"
    source = f"best = 9\n{loop}    if loss < best: best = loss; torch.save(loss, 'best.pt')\nnote(best)"
    desk.start(source, stop=35)
    torch.save("at the stop", "last.pt")
    script_memory._note_saves_at_stop(desk.kept, read_snapshot(desk.kept))
    assert desk.start(source, before=35) == [0.5]
    assert not desk.warnings


def test_the_maximum_in_a_meter_of_one_epoch_is_no_score(desk: Desk) -> None:
    source = """
class Meter:
    highest = 0
    def update(self, value): self.highest = max(value, self.highest)
for at in range(6):
    meter = Meter()
    for batch in loader:
        learn()
        meter.update(validate())
    torch.save(at, "latest.pt")
"""
    desk.start(source, stop=35)
    assert not any(value.is_of_best for value in read_snapshot(desk.kept).values)


def test_a_script_that_names_its_best_file_after_its_start_loads_the_earlier_best_model(desk: Desk) -> None:
    source = f"""
class Trainer:
    def __init__(self): self.path, self.best = f"best-{{progress()}}.pt", 9
    def save(self, loss, **options):
        path = options.pop("path", self.path)
        torch.save(loss, path)
    def judge(self, loss):
        if loss < self.best:
            self.best = loss
            self.save(loss)
trainer = Trainer()
{EPOCHS}    trainer.judge(validate())
    if at == 8: note((trainer.best, torch.load(trainer.path)))
"""
    desk.start(source, stop=55)
    assert desk.start(source, before=55) == [(0.5, 0.5)]
    assert files() == {"best-0.pt": 0.5, "best-55.pt": 0.5}
    assert not desk.warnings


def test_a_link_to_the_best_model_that_the_replay_has_replaced_counts_as_unchanged(desk: Desk) -> None:
    source = f"""
best = 9
{EPOCHS}    if (loss := validate()) < best:
        best = loss
        torch.save(loss, f"{{at}}.pt")
        if os.path.lexists("best.pt"): os.remove("best.pt")
        os.symlink(f"{{at}}.pt", "best.pt")
note((best, torch.load("best.pt")))
"""
    desk.start(source, stop=55)
    assert desk.start(source, before=55) == [(0.5, 0.5)]
    assert not desk.warnings


def test_a_cache_is_no_score(desk: Desk) -> None:
    source = """
tables = {}
for at in range(6):
    one_epoch()
    key = at % 2, torch.device("cpu")
    if key not in tables:
        tables[key] = torch.ones(2, device=key[1])
    torch.save(at, f"{at}.pt")
"""
    desk.start(source, stop=35)
    desk.start(source, before=35)
    assert desk.warnings == []


def test_counts_of_steps_and_sums_of_one_epoch_are_those_of_one_machine(desk: Desk) -> None:
    source = "steps, seen = 0, []\nfor at in range(6):\n    rows = []\n    for batch in loader:\n        steps += 1\n"
    source += "        rows.append(1)\n        learn()\n        write('status', at)\n    seen.append(len(rows))\n"
    desk.start(source, stop=45)
    assert desk.start(source + "note((steps, seen))", before=45) == [(60, [10] * 6)]


def test_after_an_edit_the_history_goes_on_and_the_best_model_is_kept_beside_the_new_one(desk: Desk) -> None:
    desk.start(PLAIN.replace("torch.save(loss, saved[-1])", "write(saved[-1], 0)"), stop=75)
    ((best, best_at, history, of_file),) = desk.start(PLAIN, before=75, edits=1)
    assert (history[:4], torch.load("best.before-restart.pt")) == ([2.5, 1.5, 0.5, 1.5], 0.5)
    assert (best, best_at, of_file) == (5.5, 7, 5.5), "the score must be that of the model in the file"
    (warning,) = desk.warnings
    assert "was edited" in warning
    assert "best.before-restart.pt" in warning


def test_after_an_edit_a_best_copy_in_memory_gets_a_warning(desk: Desk) -> None:
    desk.start(FORMS["small copy in memory"], stop=45)
    desk.start(FORMS["small copy in memory"], before=45, edits=1, stop=46)
    assert "was edited" in desk.warnings[0]


@pytest.mark.parametrize(
    ("keeps", "reason"),
    [
        ("kept = copy.deepcopy(script.model)", "`kept`, holds a Linear"),
        ("kept.load_state_dict(script.model.state_dict())", "`kept`, holds a Linear"),
        ("kept = [torch.ones(1, 1), torch.ones(2**21)]", "`kept`, is too large"),
        ("torch.save(loss, f'{out}/best.pt')", "another place"),
        ("torch.save(loss, f'best-{out}.pt')", "another place"),
        ("torch.save(loss, 'gone.pt')", "gone.pt is missing"),
    ],
)
def test_a_score_whose_model_is_gone_is_not_restored(desk: Desk, keeps: str, reason: str) -> None:
    source = "best, kept, out = 99.0, copy.deepcopy(script.model), f'start{progress()}'\nos.mkdir(out)\n"
    source += f"{EPOCHS}    loss = validate()\n    if loss < best:\n        best = loss\n        {keeps}\n"
    source += "note(best)\nprint(len([kept]))"
    desk.start(source, stop=75)
    Path("gone.pt").unlink(missing_ok=True)
    assert desk.start(source, before=75) == [5.0]
    (warning,) = desk.warnings
    assert reason in warning
    assert (files().get("start75/best.before-restart.pt") == 0.5) == ("{out}/" in keeps)


SAVE = "torch.save(validate(), 'best.pt')"
SUM = "total = 0.0\nfor part in range(2): total += validate() / 2\n"
SPELLINGS = {
    "a sum": f"{SUM}if total < best:\n    best = total\n    {SAVE}",
    "a sum that is divided in the test": f"{SUM}if total / 2 < best:\n    best = total / 2\n    {SAVE}",
    "a sum that begins again afterwards": "running = running + validate()\n"
    f"if running < best:\n    best = running\n    {SAVE}\nrunning = 0",
    "a count of errors": "errors = 0\nfor row in range(int(2 * validate())): errors += 1\n"
    f"if errors < best:\n    best = errors\n    {SAVE}",
    "two names": f"loss = validate()\nlosses.append(loss)\nif losses[-1] < best:\n    best = loss\n    {SAVE}",
    "an index": f"losses += [validate()]\nlowest = numpy.argmin(losses)\nif lowest == at: {SAVE}",
    "a table": f"table[at] = validate()\nif table[at] == min(table.values()): {SAVE}",
    "all": f"loss = validate()\nif all(loss < other for other in losses): {SAVE}\nlosses.append(loss)",
    "a library": "best = hidden(validate(), best)",
}
HIDDEN = "exec('def hidden(loss, best):\\n if loss < best: torch.save(loss, \"best.pt\")\\n return min(loss, best)')\n"


@pytest.mark.parametrize("keeps", SPELLINGS.values(), ids=SPELLINGS)
def test_after_an_edit_the_best_model_is_kept_however_its_score_is_spelled(desk: Desk, keeps: str) -> None:
    source = f"import numpy\n{HIDDEN}best, running, losses, table = 99.0, 0, [], {{}}\n{EPOCHS}{indented(keeps)}"
    desk.start(source, stop=55)
    desk.start(source, before=55, edits=1, stop=65)
    assert torch.load("best.before-restart.pt") == 0.5
    (warning,) = desk.warnings
    assert "was edited" in warning


@pytest.mark.parametrize(
    "keeps",
    [
        "seen += len([at])\nif seen - mark >= 2:\n    mark = seen\n    torch.save(at, 'last.pt')",
        "if at in (0, 2): rate = rate / 2\ntorch.save(at, f'{at}.pt')",
        "rate = 0.9 * rate + validate()\ntorch.save(at, 'last.pt')",
    ],
    ids=["a mark", "a cut", "a smoothed loss"],
)
def test_other_numbers_that_change_with_a_save_are_no_scores(desk: Desk, keeps: str) -> None:
    source = f"seen, mark, rate = 0, 0, 1.0\n{EPOCHS}{indented(keeps)}"
    desk.start(source, stop=55)
    desk.start(source, before=55, edits=1, stop=65)
    assert not desk.warnings


@pytest.mark.parametrize(("checkpoint", "warnings"), [(30, 0), (15, 1)])
def test_a_kill_right_after_a_save_loses_no_best_model(desk: Desk, checkpoint: int, warnings: int) -> None:
    desk.start(PLAIN.replace(END, "    if at == 2: raise KeyboardInterrupt"))
    ((best, best_at, history, saved),) = desk.start(PLAIN, before=checkpoint)
    assert (best, best_at, history[:4], saved) == (0.5, 2, [2.5, 1.5, 0.5, 1.5], 0.5)
    assert len(desk.warnings) == warnings == os.path.exists("best.before-restart.pt")


def test_a_history_beyond_the_limit_is_named_and_the_best_score_is_kept(desk: Desk, monkeypatch) -> None:
    monkeypatch.setattr(variables, "MAX_DATA_BYTES", 200)
    desk.start(PLAIN, stop=75)
    assert desk.start(PLAIN, before=75)[0][:2] == (0.5, 2)
    assert "`history` is too large" in desk.warnings[0]


@pytest.mark.parametrize("text", ["", "[]", '{"format": 3}', '{"format": 1, "values": [], "epoch": "7"}'])
def test_a_damaged_snapshot_is_named_and_the_files_are_still_put_back(desk: Desk, text: str) -> None:
    desk.start(PLAIN, stop=31)
    (desk.kept / "variables.json").write_text(text)
    desk.start(PLAIN, before=31, stop=32)
    assert files()["sample_2"] == "0.5\n"
    assert "cannot read" in desk.warnings[0]


WORSE_THEN_BETTER = """
best = 99.0
for at in range(10):
    one_epoch()
    loss = validate() if at < 7 else 2.0
    if loss < best:
        best = loss
        torch.save(loss, "best.pt")
note((best, torch.load("best.pt")))
"""


def test_a_late_script_in_a_shared_folder_takes_the_score_of_the_best_model(desk: Desk) -> None:
    desk.start(WORSE_THEN_BETTER, stop=55)
    first, desk.kept = desk.kept, desk.new_folder() / "kept"
    assert desk.start(WORSE_THEN_BETTER, before=55, other_script_folders=(str(first),)) == [(0.5, 0.5)]
    assert (files(), desk.warnings) == ({"best.pt": 0.5}, [])
    assert read_snapshot(desk.kept).best_files == {"best": [os.path.realpath("best.pt")]}


def test_a_late_script_that_cannot_see_the_other_node_keeps_its_best_model_and_warns(desk: Desk) -> None:
    desk.start(WORSE_THEN_BETTER, stop=55)
    desk.kept = desk.new_folder() / "kept"
    assert desk.start(WORSE_THEN_BETTER, before=55) == [(2.0, 2.0)]
    (kept,) = desk.kept.with_name("kept-files").rglob("best.pt")
    assert torch.load(kept) == 0.5
    assert str(kept) in desk.warnings[0]


SNAPSHOTS = ["variables.json", "variables-at-best.json"]


@pytest.mark.parametrize("names", [SNAPSHOTS[:1], ["written.jsonl"], SNAPSHOTS, [*SNAPSHOTS, "written.jsonl"]])
@pytest.mark.parametrize("damage", ["emptied", "cut", "removed"])
def test_no_damaged_record_costs_the_best_model(desk: Desk, names: list[str], damage: str) -> None:
    desk.start(WORSE_THEN_BETTER, stop=55)
    for path in (desk.kept / name for name in names):
        path.unlink() if damage == "removed" else os.truncate(path, path.stat().st_size // 2 * (damage == "cut"))
    ((best, of_file),) = desk.start(WORSE_THEN_BETTER, before=55)
    assert best == of_file
    copies = [*Path().glob("best*.pt"), *desk.kept.with_name("kept-files").rglob("best.pt")]
    assert 0.5 in map(torch.load, copies)
    assert (best == 0.5) == (len(names) == 1)
    assert best == 0.5 or any("kept as" in warning for warning in desk.warnings)


BEST_FORMS = {
    "in place": "best = float('inf')\n{loop}    if loss < best:\n"
    "        torch.save(loss, 'best.pt')\n        best = loss",
    "numbered": "best = 0\n{loop}    if 1 / loss > best:\n"
    "        torch.save(loss, f'{{at}}.pt')\n        best = 1 / loss",
    "from None": "best = None\n{loop}    if best is None or loss < best:\n        best = loss\n"
    "        torch.save(loss, 'best.pt')",
}


@pytest.mark.parametrize("form", BEST_FORMS)
@pytest.mark.parametrize(("lowest_at", "expected"), [(44, [0.6]), (60, [])], ids=["stays the best", "is beaten later"])
def test_a_replay_that_beats_the_stored_best_leaves_a_copy(desk: Desk, form: str, lowest_at: int, expected: list):
    source = BEST_FORMS[form].format(loop=f"{EPOCHS}    loss = (5 + abs(progress() - {lowest_at})) / 10\n")
    desk.start(source, stop=45)
    desk.start(source, before=45)
    assert [torch.load(path) for path in desk.kept.parent.glob("kept-files/*/*")] == expected
    assert not desk.warnings


@pytest.mark.parametrize(("lowest_at", "expected"), [(44, [0.6]), (30, [])], ids=["better", "worse"])
def test_a_late_script_in_a_shared_folder_leaves_a_copy_of_a_better_model(desk: Desk, lowest_at: int, expected: list):
    source = BEST_FORMS["in place"].format(loop=f"{EPOCHS}    loss = (5 + abs(progress() - {lowest_at})) / 10\n")
    desk.start(source, stop=45)
    earlier, first, desk.kept = files(), desk.kept, desk.new_folder() / "kept"
    desk.start(source, before=45, other_script_folders=(str(first),))
    assert [torch.load(path) for path in desk.kept.parent.glob("kept-files/*/*")] == expected
    assert files() == earlier


def test_a_replay_with_a_worse_model_leaves_no_copy(desk: Desk) -> None:
    desk.start(PLAIN, stop=45)
    desk.start(PLAIN, before=45)
    assert not list(desk.kept.parent.glob("kept-files/*"))
