"""A restarted script leaves its trained epochs where the node has seen that this is safe, and else replays them."""

from __future__ import annotations

import json
import textwrap
from pathlib import Path

import pytest

from adpsgd_node.resume.epochs import record, trained_epochs
from adpsgd_node.resume.epochs.record import ReplayError
from support.restarted_script import Machine, script

pytestmark = pytest.mark.extended


def in_function(source: str) -> str:
    return f"def main():\n{textwrap.indent(source, '    ')}\nmain()"


def names(table, *in_ci) -> list:
    return [pytest.param(name, marks=[] if name in in_ci else pytest.mark.slow) for name in table]


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Machine:
    return Machine(monkeypatch, tmp_path)


DATA = {
    "count of steps": script("steps = 0", seen="steps", step="steps += 1"),
    "count with a limit": script("made = 0", seen="made", step="if (made := made + 1) == 99: raise SystemExit"),
    "scheduler of another class": script(
        "class Warm:\n    calls = 0\n    def step(self):\n        self.calls += 1\n"
        "        group['lr'] = self.calls / 99\nwarm = Warm()",
        step="warm.step()",
    ),
    "history that the next epoch reads": script("rows = []", "rows.append(score())", "last", before="last = rows[-1:]"),
    "variable that the first epoch lacks": script("", "loss = score()", "last", before="last = epoch and loss"),
    "cut behind a flag": script(
        "best, cut = 9, False",
        "if score() > best and not cut:\n    group['lr'] /= 10\n    cut = True\nbest = min(best, score())",
    ),
    "field of a named tuple with a name that the loop assigns": script(
        "options = collections.namedtuple('Options', 'level')(1)\nOptions = type(options)", "level = Options.level"
    ),
    "weight decay": script("", "group['weight_decay'] *= 2", "group['weight_decay']"),
    "layers": script(
        "layers = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.BatchNorm1d(1))",
        "layers[0].p += 0.1\nif epoch == 1: layers[1].eval().requires_grad_(False)",
        "(layers, layers[1].training, layers[1].weight.requires_grad)",
    ),
    "data set and sampler": script(
        "rows = torch.utils.data.Subset(range(9), [0])\nother = torch.utils.data.DataLoader(rows, shuffle=True)",
        "rows.indices.append(epoch)\nother.sampler.replacement = True",
        "(len(rows), other.sampler.replacement)",
    ),
    "class and default": script(
        "def calls(new, log=[]):\n    log += new\n    return log",
        "Box.level += 1\ncalls([epoch])",
        "(Box.level, calls([]))",
    ),
    "closure": in_function(script("n = 0\ndef more():\n    nonlocal n\n    n += 2", "more()", "n")),
    "arrays in place": script("a, t = numpy.ones(3), torch.ones(3)", "a[1] += 1\nt.data.mul_(2)", "(a, t)"),
    "generators": script(
        "a, b, c = random.Random(0), numpy.random.default_rng(0), torch.Generator().manual_seed(0)",
        seen="(a.random(), b.random(), torch.rand(1, generator=c))",
    ),
    "one list under two names": script(
        "box, stages = Box(), [[], []]\nbox.rows = rows = []",
        "rows.append(epoch)\nif epoch == 0: box.rows = rows = stages[1]\nif epoch == 2: box.rows = rows = [7]",
        "(box.rows, stages)",
    ),
    "containers": script(
        "table, ring, seen = {0: 0}, collections.deque(maxlen=2), set()",
        "table[epoch + 1] = table.pop(epoch) + 1\nring.append(epoch)\nseen.add(epoch)",
        "(table, ring, seen)",
    ),
    "file that the next epoch reads": script(
        "def put(level):\n    with open('level', 'w') as file: print(level, file=file)\nput(0)",
        "put(epoch + 1)",
        "level",
        before="with open('level') as file: level = file.read()",
    ),
    "own logger": script("import logging\nclass Log(logging.Logger): n = 0\nlog = Log('')", "log.n += 1", "log.n"),
    "long history": script("rows = [0.5] * 9000", seen="(len(rows), sum(rows))", step="rows.append(score())"),
    "objects of one epoch": in_function(script("", "with open(os.devnull) as file: box = Box()\nbox.file = file")),
    "while": script("epoch = -1", seen="epoch", before="epoch += 1").replace(
        "for epoch in range(6)", "while epoch < 5"
    ),
}


@pytest.mark.parametrize("name", names(DATA, "layers", "data set and sampler", "closure", "one list under two names"))
def test_epochs_that_change_only_plain_data_are_left(machine: Machine, name: str) -> None:
    assert machine.restart(DATA[name]) == [4, 5], machine.said
    assert "skips epochs 0 to 3" in machine.said[0]


SCHEDULES = {
    "by epochs": script("s = CosineAnnealingLR(optimizer, 6)", "s.step()"),
    "before the pass": script("s = StepLR(optimizer, 2)", before="s.step()"),
    "by steps": script("s = OneCycleLR(optimizer, 0.1, total_steps=60)", seen="group['momentum']", step="s.step()"),
    "in sequence": script(
        "s = SequentialLR(optimizer, [LinearLR(optimizer, total_iters=15), ExponentialLR(optimizer, 0.9)], [15])",
        step="s.step()",
    ),
    "replaced": script("s = StepLR(optimizer, 1)", "s.step()", before="if epoch == 2: s = StepLR(optimizer, 1, 2)"),
    "plateau": script("s = ReduceLROnPlateau(optimizer, patience=2)", "s.step(score())"),
    "by a counter": script("n = 0", "if n >= 57: break", step="n += 1\nif n >= 57: break").replace(
        "learn(0)", "group['lr'] = 1 / (n + 1); learn(n)"
    ),
}


@pytest.mark.parametrize("at", names([40, 41, 47], 47))
@pytest.mark.parametrize("name", names(SCHEDULES, "by steps", "plateau", "by a counter"))
def test_each_step_after_left_epochs_has_its_learning_rate(machine: Machine, name: str, at: int) -> None:
    assert machine.restart(SCHEDULES[name], at)[0] == 4, machine.said


BY_HAND = {
    "index": script()
    .replace("for batch in loader", "for i, batch in enumerate(loader)")
    .replace("learn(0)", "group['lr'] = 1 / (1 + epoch + i / len(loader)); learn(0)"),
    "range": script(before="batches = iter(loader)")
    .replace("for batch in loader", "for i in range(len(loader))")
    .replace("learn(0)", "next(batches); group['lr'] = 1 / (1 + epoch + i / len(loader)); learn(0)"),
    "count": script("n = 0", step="n += 1").replace("learn(0)", "group['lr'] = 1 / (n + 1); learn(0)"),
    "count, after the step": script("n = 0", step="n += 1\ngroup['lr'] = 1 / (n + 1)"),
    "counter, after the step": script(
        "n = 0", "if n >= 57: break", step="n += 1\ngroup['lr'] = 1 / (n + 1)\nif n >= 57: break"
    ),
}


@pytest.mark.parametrize("replays", names([False, True], False))
@pytest.mark.parametrize("at", names([40, 42, 47], 47))
@pytest.mark.parametrize("name", names(BY_HAND, "index", "count, after the step"))
def test_a_learning_rate_that_is_computed_from_a_count_goes_on_in_the_middle_of_an_epoch(
    machine: Machine, name: str, at: int, replays: bool
) -> None:
    source = "script.assign((progress(), 60))\n" + BY_HAND[name]
    assert machine.restart(source, at, replays=replays)[0] == (0 if replays else 4), machine.said


HIDDEN = {
    "`box.change`": script(
        "box = Box()\nbox.change = abs", "box.change = functools.partial(max, epoch)", "box.change(0)"
    ),
    "`model._forward_hooks`": script("", "model.register_forward_hook(lambda *_: None)", "len(model._forward_hooks)"),
    "`levels`": script("levels, level = itertools.cycle('abc'), 0", "level = next(levels)", "level"),
    "`labels`": script(
        "labels = numpy.zeros(10**5)\ndef fix(y, at): y[at] = 1", "fix(labels, epoch + 1)", "labels[:9]"
    ),
    "`box.data`": script("box = Box()\nbox.data = [0] * 10**5", "box.data[epoch + 1] = 1", "box.data[:9]"),
    "`weights`": script("weights = torch.zeros(10**5)", "_ = weights[1].add_(1)", "weights[1]"),
    "`library.level`": script("", "library.raise_level()", "library.level"),
    "`torch.nn.Tanh.gain`": script("torch.nn.Tanh.gain = 0", "torch.nn.Tanh.gain += 1", "torch.nn.Tanh.gain"),
    "`own.level`": script("import threading\nown = threading.local()\nown.level = 0", "own.level += 1", "own.level"),
    "`os.environ`": script("", "os.environ['LEVEL'] = str(epoch)", "os.getenv('LEVEL')"),
    "`shared._obj.value`": script("shared = multiprocessing.Value('i')", "shared.value += 1", "shared.value"),
    "changes the model": script(before="model.bias.data += 1"),
    "`finally`": "for epoch in range(6):\n    try:\n        for batch in loader: learn(0)\n    finally: note(epoch)",
    "one training pass in each": "for stage in range(1):" + textwrap.indent(script(), "    "),
}


@pytest.mark.parametrize("reason", names(HIDDEN, "`box.change`", "`labels`", "`library.level`"))
def test_epochs_that_change_anything_else_are_replayed_and_one_line_says_why(machine: Machine, reason: str) -> None:
    assert machine.restart(HIDDEN[reason]) == list(range(6))
    assert reason in machine.said[0]


def test_only_the_epochs_up_to_the_last_such_change_are_replayed(machine: Machine) -> None:
    source = script("s, f = LinearLR(optimizer, total_iters=60), min", "if epoch == 1: f = max", "f", step="s.step()")
    assert machine.restart(source, 45) == [0, 1, 4, 5]


@pytest.mark.parametrize(("run", "reason"), [({"replays": True}, "--replay-epochs"), ({"edits": 1}, "was edited")])
def test_the_option_and_an_edit_replay_all_epochs(machine: Machine, run: dict, reason: str) -> None:
    assert machine.restart(script(), **run) == list(range(6))
    assert reason in machine.said[0]


def test_a_schedule_that_has_changed_without_an_edit_is_not_overwritten(machine: Machine) -> None:
    source = script("s = StepLR(optimizer, 1, 0.5 if progress() else 0.1)", "s.step()")
    machine.start(source, stop=40)
    assert machine.start(source, before=40)[0][0][1] == 0.1 / 16


def test_epochs_that_the_node_has_missed_are_replayed_once(machine: Machine) -> None:
    source = SCHEDULES["by steps"]
    expected, _ = machine.start(source, script_folder="")
    machine.start(source, stop=15)
    assert machine.start(source, before=34, stop=45) == (expected[34:45], [1, 2, 3])
    assert machine.start(source, before=45) == (expected[45:], [4, 5])


@pytest.mark.parametrize(("source", "first", "said"), [(script(), 5, "without"), (HIDDEN["`levels`"], 0, "`levels`")])
def test_the_script_of_a_finished_run_leaves_all_epochs_but_its_last(machine: Machine, source, first, said) -> None:
    machine.start(source)
    assert machine.start(source, before=60, target=60) == ([], list(range(first, 6)))
    assert said in machine.said[0]


@pytest.mark.parametrize(("name", "value", "effect"), [("TRACKERS", ["library"], "to library"), ("LONG_S", 0, "takes")])
def test_a_long_or_tracked_replay_is_explained(machine: Machine, monkeypatch, name: str, value, effect: str) -> None:
    monkeypatch.setattr("adpsgd_node.trainer.reporting.skipped_epochs.TRACKERS", ())
    monkeypatch.setattr(f"adpsgd_node.trainer.reporting.skipped_epochs.{name}", value)
    machine.start(script(), before=40, stop=41)
    (advice,) = machine.said[1:]
    assert effect in advice
    assert "epoch_is_skipped" in advice


def test_after_a_kill_the_script_gets_the_data_of_its_checkpoints_epoch(machine: Machine) -> None:
    expected, _ = machine.start(DATA["layers"])
    assert machine.start(DATA["layers"], before=13) == (expected[13:], [1, 2, 3, 4, 5])


def test_an_epoch_whose_change_of_the_model_may_be_missing_from_the_checkpoint_is_replayed(machine: Machine) -> None:
    assert machine.restart(script("", "model.bias.data.zero_()")) == [3, 4, 5]


@pytest.mark.parametrize("read", ["getattr(library.hidden, 'p', 0.0)", "epoch and library.hidden.p"])
def test_a_change_that_the_node_has_not_seen_ends_the_script_and_the_next_start_replays(machine: Machine, read: str):
    source = script("layer = torch.nn.Dropout()", "library.hidden.p = epoch / 9", "layer", before=f"layer.p = {read}")
    with pytest.raises(ReplayError, match=r"`layer.p` was 0.0|AttributeError"):
        machine.restart(source)
    assert machine.start(source, before=40)[1] == list(range(6))
    assert "without a replay" in machine.said[0]


def test_clocks_and_requests_to_stop_belong_to_one_start(machine: Machine) -> None:
    setup = "began = mark = time.time()\nspent, stops = 0, False\ndef stop(*_):\n    global stops\n    stops = True\n"
    after = "spent += time.time() - mark\nmark = time.time()\nstop()\nif spent > 1e9: break"
    source = script(
        f"{setup}library.hidden.old = signal.signal(signal.SIGHUP, stop)", after, "(mark - began, spent, stops)"
    )
    source = f"try:\n{textwrap.indent(source, '    ')}finally: signal.signal(signal.SIGHUP, library.hidden.old)"
    machine.start(source, stop=40)
    assert machine.start(source, before=40, stop=41) == ([(40, 0.1, "(0.0, 0, False)")], [])


def test_no_sample_of_a_data_set_is_read_and_no_code_of_the_script_runs(machine: Machine) -> None:
    setup = "class Data(torch.utils.data.Dataset):\n    __getitem__ = __len__ = __getattr__ = lambda *_: 1 / 0\n"
    setup += "data = Data()\ndata.rows = [Box() for _ in range(10**5)]\ndata.pixels = numpy.broadcast_to(0, 10**13)"
    assert machine.restart(script(setup)) == [4, 5], machine.said


@pytest.mark.parametrize("damage", ['[2,{"number":1,"exp', '[3,{"number":1,"experiment":""}]', '[2,{"number":"1"}]'])
def test_an_epoch_whose_record_is_damaged_is_replayed(machine: Machine, damage: str) -> None:
    machine.start(script(), stop=40)
    lines = (path := machine.kept / "epochs-0.jsonl").read_text().split()
    path.write_text("\n".join([lines[0], damage, *lines[2:]]))
    assert machine.start(script(), before=40)[1] == [0, 1, 4, 5]


@pytest.mark.parametrize(("own_part", "has_counter", "first"), [(1, False, 4), (0.5, False, 0), (1, True, 0)])
def test_a_record_in_format_1_is_used_if_it_shows_that_the_node_has_made_all_steps(
    machine: Machine, own_part: float, has_counter: bool, first: int
) -> None:
    source = DATA["count of steps"]
    expected, _ = machine.start(source, script_folder="")
    machine.start(source, stop=40)
    path = machine.kept / "epochs-0.jsonl"
    epochs = [json.loads(line)[1] for line in path.read_text().split()]
    for epoch in epochs:
        steps = epoch["loop"]["position"] = int(own_part * epoch["loop"]["position"])
        epoch["changes"] = [[["__globals__"], "set", "steps", steps]]
    path.write_text("\n".join(json.dumps([1, {**epoch, "has_counter": has_counter}]) for epoch in epochs))
    assert machine.start(source, before=40) == (expected[40:], list(range(first, 6)))


@pytest.mark.parametrize(
    ("owner", "limit", "value"), [(record, "MAX_RECORD_BYTES", 900), (trained_epochs, "FREE_S", -9)]
)
def test_beyond_its_limits_the_record_ends(machine: Machine, monkeypatch, owner, limit: str, value: int) -> None:
    monkeypatch.setattr(owner, limit, value)
    assert machine.restart(script()) == list(range(6))
    assert len(record.EpochRecord(machine.kept, 0).epochs) <= 3


def test_a_script_whose_library_chooses_a_new_folder_measures_its_best_score_again(machine: Machine) -> None:
    setup = "import tempfile\nbest, library.hidden.out = 9, tempfile.mkdtemp(dir='.')"
    after = "if (loss := score()) < best:\n    best = loss\n    torch.save(best, library.hidden.out + '/best.pt')"
    assert machine.restart(script(setup, after) + "torch.load(library.hidden.out + '/best.pt')") == list(range(6))
    assert "new folder" in machine.said[0]
