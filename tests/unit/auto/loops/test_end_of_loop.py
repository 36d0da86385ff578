"""A script whose loop gives the run no target, or ends before that target, still saves the run's model after it."""

from __future__ import annotations

import pytest

from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)

EPOCH = "def one_epoch():\n    for batch in loader: train()\n"
WHOLE = {
    "a while loop": "left = [1, 1, 1]\nwhile left:\n    for batch in loader: train()\n    left.pop()",
    "a loop over a list": "for rate in [0.1, 0.01]:\n    for batch in loader: train()",
    "an endless loop": "import itertools\nfor n in itertools.count():\n    for batch in loader: train()\n"
    "    if n: break",
    "early stopping": EPOCH + "for epoch in range(9):\n    one_epoch()\n    if epoch == 2: break",
    "a single pass": "for batch in loader: train()",
}
PARTS = {
    "a second loop": EPOCH + "for rate in [1, 2]: one_epoch()\nfor rate in [3]: one_epoch()",
    "a comprehension": "def stage():\n    for rate in [1, 2]:\n        for batch in loader: train()\n"
    "[stage() for _ in range(2)]",
    "a loop that is not seen": "def one_epoch(_):\n    for batch in loader: train()\nlist(map(one_epoch, range(3)))",
}


@pytest.mark.parametrize("source", WHOLE.values(), ids=WHOLE)
def test_the_node_finishes_when_the_training_loop_ends(counted: CountedScript, source: str) -> None:
    counted.run(source + "\nnote('saved')", samples=10, others=0)
    assert counted.noted_after_finish == ["saved"]


@pytest.mark.parametrize("source", PARTS.values(), ids=PARTS)
def test_the_node_stays_if_the_script_may_train_again(counted: CountedScript, source: str) -> None:
    counted.run(source, samples=10, others=0)
    assert counted.steps >= 30
    assert (counted.script.no_op_steps, counted.warnings) == (0, [])


def test_the_node_stays_if_the_loop_runs_to_its_end_before_a_typed_target(counted: CountedScript) -> None:
    counted.run(WHOLE["a loop over a list"], samples=10, others=0, target=90)
    assert not counted.finished


def test_a_script_that_leaves_its_loop_at_a_signal_can_still_save(counted: CountedScript, monkeypatch) -> None:
    monkeypatch.setattr(counted, "note", lambda _: setattr(counted.script.header, "leaving", 1))
    source = "for epoch in range(9):\n    for batch in loader: train()\n    note('SIGTERM')\n    break\nsaved = True"
    assert counted.run(source, samples=10, others=0)["saved"]
    assert not counted.finished


def test_a_loop_that_is_left_by_return_finishes_the_node(counted: CountedScript) -> None:
    source = """
        def fit():
            for epoch in range(9):
                for batch in loader: train()
                if epoch == 2: return note("tested")
        fit()
        note("saved")
        """
    counted.run(source, samples=10, others=0)
    assert counted.noted_after_finish == ["tested", "saved"]


LEARNER = "class Learner:\n    def fit(self, count):\n        for n in range(count): train()\nmodel = Learner()\n"
STAGES = {
    "a method": "model.fit(20)\nmodel.fit(60)",
    "an alias": "again = model.fit\nmodel.fit(20)\nagain(60)",
    "one statement": "results = model.fit(20), model.fit(60)",
    "a later object": "model.fit(20)\nother = Learner()\nother.fit(60)",
    "a later function": "model.fit(20)\ndef finish(): model.fit(60)\nfinish()",
    "a loop": "for count in (20, 60): model.fit(count)",
    "the optimizer's own step": "sgd = optimizer\nmodel.fit(20)\nfor n in range(60):\n    backward()\n    sgd.step()",
}


@pytest.mark.parametrize("source", STAGES.values(), ids=STAGES)
def test_a_second_stage_is_trained_whatever_its_names(counted: CountedScript, source: str) -> None:
    counted.run(LEARNER + source, others=0)
    assert (counted.script.header.step, counted.warnings) == (80, [])


@pytest.mark.parametrize("samples", [0, 10])
def test_a_stage_that_the_source_does_not_show_gets_a_warning(counted: CountedScript, samples: int) -> None:
    body = "for batch in loader: train()" if samples else "train()"
    counted.run(f"def fit():\n    for n in range(9):\n        {body}\nfit()\neval('fit()')", samples=samples, others=0)
    (warning,) = counted.warnings
    assert "the run's model lacks these steps" in warning


@pytest.mark.parametrize("before", [0, 50])
def test_the_last_call_of_a_loop_over_epochs_gives_the_target(counted: CountedScript, before: int) -> None:
    source = """
        def fit(count):
            for epoch in range(count):
                for batch in loader: train()
                note(script.header.script_target)
        fit(1)
        fit(2)
        fit(2)
        """
    counted.run(source, samples=20, before=before)
    assert (counted.noted, counted.warnings) == ([0, 0, 0, 100, 100], [])
    assert counted.finished


def test_setting_the_mode_of_a_model_is_no_further_stage(counted: CountedScript) -> None:
    source = "import torch\nstep, x = train, torch.nn.ReLU()\ndef train():\n    for n in range(20): step()\n"
    counted.run(source + "train()\nx.train()", others=0)
    assert counted.target == 20


WRAPPERS = {
    "a generator": "def wrapped(data):\n    for batch in data: yield batch\n",
    "yield from": "def wrapped(data):\n    yield from (batch for batch in data)\n",
    "an iterator": "class wrapped:\n    def __init__(self, data): self.rest = iter(data)\n"
    "    def __iter__(self): return self\n    def __next__(self): return next(self.rest)\n",
}


@pytest.mark.parametrize("wrapper", WRAPPERS.values(), ids=WRAPPERS)
def test_a_wrapper_around_the_loader_does_not_hide_the_epochs(counted: CountedScript, wrapper: str) -> None:
    loop = "for epoch in range(3):\n    for batch in wrapped(loader): train()\n    note(script.header.script_target)"
    counted.run(wrapper + loop, samples=10, others=0)
    assert counted.noted == [30, 30, 30]


def test_a_wrapper_that_makes_several_passes_gives_no_target(counted: CountedScript) -> None:
    wrapper = "def twice():\n    for _ in 'ab':\n        yield from loader\n"
    counted.run(wrapper + "for epoch in range(1):\n    for batch in twice(): train()", samples=10, others=0)
    assert (counted.steps, counted.target) == (20, 0)


@pytest.mark.parametrize("before", [0, 50])
def test_next_has_a_batch_for_each_number_below_the_length_of_the_loader(counted: CountedScript, before: int) -> None:
    source = """
        for epoch in range(4):
            batches = iter(loader)
            for index in range(len(loader)):
                next(batches)
                train()
            note(index)
        """
    counted.run(source, samples=20, before=before)
    assert (counted.noted, counted.noted_after_finish, counted.target) == ([19] * 4, [19], 80)
    assert counted.steps == pytest.approx((80 - before) / 2, abs=2)


@pytest.mark.parametrize("data", ["loader", "(one for one, _ in pairwise(chain(loader, [None])))"])
@pytest.mark.parametrize(("before", "others"), [(0, 0), (0, 1), (50, 1)])
def test_such_a_range_gives_the_target(counted, data: str, before: int, others: int) -> None:
    source = f"""
        from itertools import chain, pairwise
        for epoch in range(4):
            batches = iter({data})
            for index in range(len(loader)):
                next(batches)
                train()
            note(epoch)
        """
    counted.run(source, samples=20, before=before, others=others)
    assert (counted.noted, counted.target, counted.warnings) == ([0, 1, 2, 3], 80, [])
    assert counted.steps == pytest.approx((80 - before) / (1 + others), abs=2)


@pytest.mark.parametrize("before", [0, 50])
def test_such_a_range_may_lie_in_a_loop_over_stages(counted: CountedScript, before: int) -> None:
    source = """
        for stage in range(2):
            for epoch in range(2):
                batches = iter(loader)
                for index in range(len(loader)):
                    next(batches)
                    train()
                note((stage, epoch))
        """
    counted.run(source, samples=20, before=before)
    assert counted.noted == [(0, 0), (0, 1), (1, 0), (1, 1)]
    assert counted.steps == pytest.approx((80 - before) / 2, abs=2)


@pytest.mark.parametrize(("before", "limit"), [(0, 70), (30, 70), (50, 70), (0, 1000), (50, 1000)])
@pytest.mark.parametrize("loop", [("range(len(loader))", "next(batches)"), ("enumerate(loader)", "pass")])
def test_such_a_loop_may_also_end_by_a_count_of_all_steps(counted, loop, before: int, limit: int) -> None:
    source = f"""
        n = 0
        for epoch in range(4):
            batches = iter(loader)
            for index in {loop[0]}:
                {loop[1]}
                train()
                n += 1
                if n >= {limit}: break
            note(n)
        """
    counted.run(source, samples=20, before=before)
    assert counted.target == min(80, limit)
    assert counted.noted[2] == 60
    assert counted.steps == pytest.approx((counted.target - before) / 2, abs=2)
    assert counted.finished


LIBRARIES = {
    "for": "for done in range(1, count + 1):\n{}",
    "while": "while done < count:\n{}\n        done += 1",
    "flag": "while True:\n{}\n        stop = done + 1 >= count\n        if stop: break\n        done += 1",
}
TIME_LIMIT = """
        stepped_at = -1
        for index, batch in enumerate(loader):
            if index - stepped_at >= 1:
                train()
                stepped_at = index
                if out_of_time: break"""


@pytest.mark.parametrize("target", [0, 120])
@pytest.mark.parametrize("loop", LIBRARIES.values(), ids=LIBRARIES)
def test_the_loop_of_a_library_needs_no_option(counted, tmp_path, loop, target) -> None:
    (path := tmp_path / "site-packages" / "engine.py").parent.mkdir()
    path.write_text("def fit(loader, train, count, done=0, out_of_time=False):\n    " + loop.format(TIME_LIMIT))
    counted.run(f"import runpy\nrunpy.run_path({str(path)!r})['fit'](loader, train, 3)", samples=40, target=target)
    assert not counted.warnings
    assert counted.steps == pytest.approx(60, abs=3)
    assert counted.target == 120
