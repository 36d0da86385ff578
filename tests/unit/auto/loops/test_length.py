"""A plain loop makes all its iterations, gives the run its length, and ends with the run's model."""

from __future__ import annotations

from collections import Counter

import pytest

from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

counted = pytest.fixture(counted_scripts)

LOOPS = {
    "range": "for n in range(200):\n    train()\n    if (n + 1) % 50 == 0: note(n + 1)",
    "range from 1": "for n in range(1, 201):\n    train()\n    if not n % 50: note(n)",
    "tqdm": "from tqdm import tqdm\nbar = tqdm(range(1, 201), disable=True)\nfor n in bar:\n    train()\n"
    "    if n % 50 == 0: note(n)",
    "count": "import itertools\nfor n in itertools.count(1):\n    train()\n    if n % 50 == 0: note(n)\n"
    "    if n == 200: break",
    "zip": "import itertools\nfor x, n in zip(itertools.repeat(0), range(1, 201)):\n    train()\n"
    "    if n % 50 == 0: note(n)",
    "enumerate with a limit": "import itertools\nfor n, x in enumerate(itertools.repeat(0), 1):\n    train()\n"
    "    if n % 50 == 0: note(n)\n    if n >= 200: break",
    "while": "n = 0\nwhile n < 200:\n    train()\n    n += 1\n    if n % 50 == 0: note(n)",
    "assignment": "n = 0\nwhile True:\n    n = n + 1\n    train()\n    if n % 50 == 0: note(n)\n    if n >= 200: break",
    "two assignments in one": "n = 0\nwhile n < 200:\n    n, _ = n + 1, 0\n    train()\n    if n % 50 == 0: note(n)",
    "limit before the step": "n = 0\nwhile True:\n    last = n == 200\n    if last or (n and n % 50 == 0): note(n)\n"
    "    if last: break\n    train()\n    n += 1",
    "flag": "n, done = 0, False\nwhile not done:\n    train()\n    n += 1\n    if n % 50 == 0: note(n)\n"
    "    if n >= 200: done = True",
    "countdown": "left = 200\nwhile left:\n    train()\n    left -= 1\n    if left % 50 == 0: note(200 - left)",
    "tokens": "seen, each = 0, 64\nwhile seen < 200 * each:\n    train()\n    seen += each\n"
    "    if seen % (50 * each) == 0: note(seen // each)",
    "item": "state = {'n': 0}\nwhile state['n'] < 200:\n    train()\n    state['n'] += 1\n"
    "    if state['n'] in [50, 100, 150, 200]: note(state['n'])",
    "micro-batches": "for i in range(800):\n    backward()\n    if (i + 1) % 4 == 0: update()\n"
    "    if (i + 1) % 200 == 0: note((i + 1) // 4)",
    "inner loop of micro-batches": "for n in range(1, 201):\n    for micro in range(3): backward()\n    update()\n"
    "    if n % 50 == 0: note(n)",
    "second counter": "n = 0\nfor _ in range(200):\n    train()\n    n += 1\n    if n % 50 == 0: note(n)",
    "micro-batches and steps": """
        i = n = 0
        while True:
            if i >= 600: break
            i += 1
            backward()
            if i % 3 == 0:
                update()
                n += 1
                if n % 50 == 0: note(n)
        """,
    "limit in the branch of the step": """
        n = 0
        for i in range(10**6):
            backward()
            if (i + 1) % 3 == 0:
                update()
                n += 1
                if n % 50 == 0: note(n)
                if n >= 200: break
        """,
    "flag that a break tests": """
        class Stats:
            n, is_over, has_failed = 0, False, False
        stats, rank = Stats(), 0
        for i in range(10**6):
            backward()
            if (i + 1) % 2 == 0:
                update()
                stats.n += 1
                if stats.n >= 200:
                    stats.is_over = True
                if stats.n % 50 == 0: note(stats.n)
            if (stats.has_failed or stats.is_over) and rank == 0: break
        """,
    "method and callback": """
        class Trainer:
            n, limit = 0, 200
            def one(self):
                train()
                self.n += 1
            def run(self):
                while self.limit is None or self.n < self.limit:
                    self.one()
                    callback(self)
        def callback(trainer):
            if trainer.n % 50 == 0: note(trainer.n)
        Trainer().run()
        """,
    "helper": """
        def divisible(number, by):
            return number % by == 0
        for n in range(200):
            train()
            if divisible(n + 1, 50): note(n + 1)
        """,
    "second counter in a helper": """
        def save_if_due(n):
            if n % 50 == 0: note(n)
        n = 0
        for _ in range(200):
            train()
            n += 1
            save_if_due(n)
        """,
    "moving goal": "goal = 50\nfor n in range(1, 201):\n    train()\n    if n == goal:\n        note(n)\n"
    "        goal += 50",
    "epochs of 50 steps": "for epoch in range(4):\n    for i in range(50): train()\n    note(50 * epoch + i + 1)",
    "early stopping that needs more than the counter": """
        for n in range(1, 201):
            train()
            loss = float(n)
            if n > 20 and loss < 0: break
            if n % 50 == 0: note(n)
        """,
}


@pytest.mark.parametrize("source", LOOPS.values(), ids=LOOPS)
def test_two_nodes_share_the_steps_and_each_sees_all_that_it_waits_for(counted: CountedScript, source: str) -> None:
    counted.run(source)
    assert (counted.noted, counted.noted_after_finish) == ([50, 100, 150, 200], [200])
    assert counted.target == 200
    assert 99 <= counted.steps <= 104
    assert not counted.warnings


@pytest.mark.parametrize(  # CI has each loop on two nodes, in the test above
    "source",
    [pytest.param(one, marks=[pytest.mark.slow] * (at % 4 > 0)) for at, one in enumerate(LOOPS.values())],
    ids=LOOPS,
)
def test_one_node_makes_the_steps_of_one_machine(counted: CountedScript, source: str) -> None:
    counted.run(source, others=0)
    assert counted.noted == [50, 100, 150, 200]
    assert (counted.steps, counted.script.no_op_steps, counted.target) == (200, 0, 200)


@pytest.mark.parametrize("test", ["if done and rank == 1: break", "if done and loss < 0: break"])
def test_a_flag_that_does_not_end_the_loop_by_itself_is_no_limit(counted: CountedScript, test: str) -> None:
    source = "done, rank = False, 0\nfor n in range(1, 201):\n    train()\n    loss = n + 1.0\n"
    counted.run(f"{source}    if n >= 50:\n        done = True\n    {test}", others=0)
    assert (counted.steps, counted.target) == (200, 200)


def test_a_script_that_saves_before_its_last_step_saves_the_runs_model(counted: CountedScript) -> None:
    counted.run("for n in range(101):\n    if n % 50 == 0: note(n)\n    train()")
    assert counted.noted_after_finish == [100]


def test_a_late_node_makes_each_step_but_trains_only_near_the_runs(counted: CountedScript) -> None:
    source = """
        for n in range(1000):
            optimizer.param_groups[0]["lr"] = 1000.0 - n
            note(n)
            train()
        """
    counted.run(source, before=750)
    assert counted.noted == list(range(1000))
    assert 250 <= counted.script.rates[0] <= 255
    assert not counted.warnings


@pytest.mark.parametrize(
    "branch", ["factor *= 0.5", "factor = max(factor / 2, 0.01)", "for _ in [0]: factor /= 2"], ids=range(3)
)
def test_a_late_node_visits_each_branch_that_changes_its_state(counted: CountedScript, branch: str) -> None:
    source = f"factor = 1\nfor n in range(1, 500):\n    train()\n    if n % 100 == 0:\n        {branch}"
    assert counted.run(source, before=450)["factor"] == 1 / 16


@pytest.mark.parametrize("before", [0, 250])
@pytest.mark.parametrize(
    "loop",
    [
        "for n in range(400):\n    train()\n    if (n + 1) % 100 == 0: scheduler.step()",
        "for n in range(399):\n    if n and n % 100 == 0: scheduler.step()\n    train()",
        "for epoch in range(4):\n    for n in range(100): train()\n    scheduler.step()",
    ],
    ids=["after the step", "before the step", "after each epoch"],
)
def test_a_scheduler_that_is_called_every_so_many_steps_counts_each_call_once(counted, loop: str, before: int) -> None:
    source = "from torch.optim.lr_scheduler import ExponentialLR\nscheduler = ExponentialLR(optimizer, 0.5)\n"
    counted.run(source + loop, before=before)
    assert list(dict.fromkeys(counted.script.rates)) == [0.1, 0.05, 0.025, 0.0125][before // 100 :]


@pytest.mark.parametrize("period", [2, 3, 5])
def test_work_in_every_few_steps_gets_its_share_of_the_real_ones(counted: CountedScript, period: int) -> None:
    source = f"for n in range(1, 901):\n    optimizer.param_groups[0]['lr'] = 1e-3 * (1 + n % {period})\n    train()"
    counted.run(source, others=period - 1)
    shares = [count / counted.steps for count in Counter(counted.script.rates).values()]
    assert shares == pytest.approx([1 / period] * period, abs=0.15)


def test_after_a_typed_target_the_rest_of_the_loop_is_dry(counted: CountedScript) -> None:
    counted.run("for n in range(300):\n    train()\n    if n == 299: note(n)", target=100)
    assert (counted.noted_after_finish, counted.warnings) == ([299], [])
    assert counted.steps == pytest.approx(50, abs=1)


def test_a_loop_without_an_end_is_ended_after_the_target(counted: CountedScript) -> None:
    with pytest.raises(SystemExit, match="0"):
        counted.run("n = 0\nwhile True:\n    train()\n    n += 1\n    if n % 50 == 0: note(n)", target=100)
    assert (counted.noted, counted.noted_after_finish) == ([50, 100], [100])


def test_a_loop_that_resumes_begins_the_run_at_its_step(counted: CountedScript) -> None:
    counted.run("for n in range(300, 400):\n    train()", others=0)
    assert (counted.steps, counted.target, counted.script.header.samples) == (100, 400, 400)


def test_the_first_of_two_loops_does_not_end_the_training(counted: CountedScript) -> None:
    counted.run("for n in range(40): train()\nnote(n)\nfor n in range(60): train()\nnote(n)")
    assert (counted.noted, counted.noted_after_finish, counted.target) == ([39, 59], [59], 100)


def test_a_loop_of_unknown_length_is_shared_all_the_same(counted: CountedScript) -> None:
    counted.run("for batch in [0] * 40: train()")
    assert (counted.target, counted.warnings) == (0, [])
    assert 20 <= counted.steps <= 24


def test_a_loop_in_a_library_gives_its_length(counted, tmp_path, monkeypatch) -> None:
    library = "def fit(train, state):\n    while state['n'] < 40:\n        train()\n        state['n'] += 1\n"
    (tmp_path / "counting_library.py").write_text(library)
    monkeypatch.syspath_prepend(tmp_path)
    counted.run("import counting_library\ncounting_library.fit(train, {'n': 0})")
    assert (counted.target, counted.finished, counted.warnings) == (40, True, [])
    assert 20 <= counted.steps <= 24


EPOCHS = {
    "plain": ("for epoch in range(3):\n    for batch in loader: train()", 3),
    "from 1, in a function": ("def one():\n    for batch in loader: train()\nfor epoch in range(1, 4): one()", 3),
    "phases": ("for epoch in range(3):\n    for phase in ['train']:\n        for batch in loader: train()", 3),
    "stages": ("for stage in range(2):\n    for epoch in [0, 1]:\n        for batch in loader: train()", 0),
    "two passes": ("for epoch in range(3):\n    for batch in loader: train()\n    for batch in loader: train()", 0),
    "cut short": (
        "for epoch in range(3):\n    for i, b in enumerate(loader):\n        train()\n        if i == 4: break",
        1.5,
    ),
    "called twice": (
        "def fit(n):\n    for epoch in range(n):\n        for batch in loader: train()\nfit(1)\nfit(2)",
        3,
    ),
    "while": ("epoch = 0\nwhile epoch < 3:\n    for batch in loader: train()\n    epoch += 1", 3),
}


@pytest.mark.parametrize(("source", "epochs"), EPOCHS.values(), ids=EPOCHS)
def test_the_target_is_the_number_of_epochs_where_that_is_plain(counted: CountedScript, source, epochs) -> None:
    counted.run(source, others=0, samples=10)
    assert counted.target == 10 * epochs
    assert " counter " not in counted.described_loop
    assert not counted.script.no_op_steps


PATIENCE = {
    "under a condition": "if loss < best: best, waited = loss, 0\n    else: waited += 1",
    "in each epoch": "waited += 1\n    if loss < best: best, waited = loss, 0",
}


@pytest.mark.parametrize("counts", PATIENCE.values(), ids=PATIENCE)
def test_patience_is_not_taken_for_the_number_of_epochs(counted: CountedScript, counts: str) -> None:
    source = f"""
best, waited = 5, 0
for loss in [6, 6, 4, 3, 2, 1]:
    for batch in loader:
        train()
        note(script.header.script_target)
    {counts}
    if waited >= 3: break
"""
    counted.run(source, others=0, samples=10)
    assert set(counted.noted) <= {0, 60}
    assert counted.steps == 60


@pytest.mark.parametrize("source", [EPOCHS["plain"][0], EPOCHS["while"][0]], ids=["for", "while"])
def test_a_late_node_goes_through_the_trained_epochs_with_dry_steps(counted, source) -> None:
    counted.run(source.replace("3", "9"), samples=10, before=70)
    assert " counter " not in counted.described_loop
    assert counted.steps + counted.script.no_op_steps == 90
    assert counted.steps == pytest.approx(10, abs=2)


DIFFUSERS = """
    n = 0
    for epoch in range(5):
        for batch in loader:
            train()
            n += 1
            if n % 30 == 0: note(n)
            if n >= 120: break
        if n >= 120: break
    """


@pytest.mark.parametrize("before", [0, 100])
def test_a_counter_may_end_a_loop_over_epochs(counted: CountedScript, before: int) -> None:
    counted.run(DIFFUSERS, samples=25, before=before)
    assert (counted.noted, counted.noted_after_finish, counted.target) == ([30, 60, 90, 120], [120], 120)


@pytest.mark.parametrize("short_by", [1, 6])
def test_a_loop_over_a_wrapped_loader_spends_no_round_on_the_rest_of_an_epoch(counted, short_by: int) -> None:
    """A pass may end before the run has trained its epoch: the gain weights samples down, and other nodes are late."""
    source = f"""
        from support.assigning_daemon import reading_ahead
        script.assign((0, 120))
        n, data = 0, loader
        for epoch in range(3):
            for batch in reading_ahead(data):
                train()
                n += 1
                if n >= 110: break
            note(n)
            script.header.global_samples = min(script.header.global_samples, 40 * (epoch + 1) - {short_by})
        """
    counted.run(source, samples=40)
    assert counted.noted == [40, 80, 110]
    assert counted.noted_after_finish == [110]


@pytest.mark.parametrize(
    "raised", ["for batch in loader: train()\n    n += 1", "n += 1\n    for batch in loader: train()"]
)
def test_a_while_loop_gives_its_target_in_its_first_epoch(counted: CountedScript, raised: str) -> None:
    counted.run(f"n = 0\nwhile n < 3:\n    {raised}\n    note(script.header.script_target)", samples=10)
    assert counted.noted == [30, 30, 30]


def test_a_limit_that_is_tested_only_after_each_epoch_ends_with_that_epoch(counted: CountedScript) -> None:
    counted.run("n = 0\nwhile n < 25:\n    for batch in loader:\n        train()\n        n += 1", samples=20, others=0)
    assert (counted.steps, counted.target) == (40, 40)


def test_itertools_cycle_reads_a_loader_again(counted: CountedScript) -> None:
    source = (
        "from itertools import cycle\nit = cycle(loader)\nfor n in range(100):\n    note(int(next(it)))\n    train()"
    )
    counted.run(source, samples=20)
    assert counted.script.header.samples_taken == counted.steps == pytest.approx(50, abs=3)
    assert counted.target == 100


@pytest.mark.parametrize(
    ("batches", "samples"),
    [("iter(loader)", 1000), ("itertools.cycle(loader)", 35), ("endless()", 35), ("endless()", 50)],
    ids=["one long pass", "cycle", "generator", "a pass in each epoch"],
)
def test_epochs_of_steps_give_the_target_if_one_iterator_lasts_through_them(counted, batches: str, samples) -> None:
    source = f"""
        import itertools
        def endless():
            while True:
                yield from loader
        it = {batches}
        for epoch in range(4):
            for i in range(50):
                batch = next(it)
                train()
            note(script.header.script_target)
        """
    counted.run(source, samples=samples)
    assert (counted.noted, counted.noted_after_finish) == ([200] * 4, [200])
    assert 99 <= counted.steps <= 104
    assert not counted.warnings


@pytest.mark.parametrize("others", [0, 1])
def test_a_limit_on_an_epochs_steps_that_its_data_never_reaches_adds_no_steps(counted, others: int) -> None:
    source = """
        class Data:
            def reset(self):
                self.batches = iter(loader)
        data = Data()
        for epoch in range(4):
            data.reset()
            for i in range(1000):
                if next(data.batches, None) is None: break
                train()
            note(i)
        """
    counted.run(source, samples=50, others=others)
    assert (counted.noted, counted.target) == ([50] * 4, 200)
    assert counted.steps == pytest.approx(200 / (1 + others), abs=4)
    assert not counted.warnings


INDEX = """
    for epoch in range(3):
        for i, batch in enumerate(loader):
            optimizer.param_groups[0]["lr"] = 1 / (1 + epoch * 40 + i)
            train()
            if i == len(loader) - 1: note(epoch)
    """


def test_the_index_of_a_loader_takes_each_value(counted: CountedScript) -> None:
    counted.run(INDEX, samples=40)
    assert (counted.noted, counted.noted_after_finish, counted.warnings) == ([0, 1, 2], [2], [])
    assert counted.steps == pytest.approx(60, abs=3)


def test_a_single_node_keeps_its_last_step_although_each_step_tests_the_index(counted: CountedScript) -> None:
    source = """
        accumulation = 1
        for epoch in range(2):
            for i, batch in enumerate(loader):
                if i % accumulation == 0:
                    optimizer.param_groups[0]["lr"] = 1 / (1 + i + 10 * epoch)
                train()
        """
    counted.run(source, samples=10, others=0)
    assert counted.script.rates == [1 / step for step in range(1, 21)]
