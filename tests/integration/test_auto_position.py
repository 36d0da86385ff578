"""`--auto` finds the training among a script's loops and loaders, shows it, and keeps its length through a restart."""

from __future__ import annotations

import pytest

from adpsgd_node.daemon.status.verdict import explanation_of
from support.loop_scripts import ONE, START, forms, start, told
from support.node_process import Nodes


async def test_the_summary_names_the_training_and_the_debug_log_has_the_decisions(nodes: Nodes) -> None:
    code = f"""
for experiment in range(1):
    model, noise = build(0), iter(DataLoader(torch.zeros(4096, 8), 32))
    optimizer = sgd(model)
    for turn in range(4):
        for batch in loader:
            step(model, optimizer, [batch[0] + next(noise)])
        while not os.path.exists({str(nodes.folder / "go")!r}): time.sleep(0.02)
"""
    node = start(nodes, code, "--log-level=debug")
    await node.says("differs:")
    explained = explanation_of(await node.wait_for(lambda status: status.evidence.summary))
    (nodes.folder / "go").touch()
    assert await node.ended() == 0, node.text()
    line = (START + code).splitlines().index("    for turn in range(4):") + 1
    for fact in ("loader (DataLoader), with 320 samples", f"train.py:{line}\n", "target:  4 epochs", "steps:   whole"):
        assert fact in explained
        assert node.text().count(fact) == 1
    for decision in ("begins at epoch 0, because", "loop is 1280 samples", "finishes, because the script's count"):
        assert decision in node.text()
    assert "only the first" not in node.text()
    assert not node.script_warnings()


NOISY = {
    "a generator": "mixed(loader):",
    "zip with a cycle": "(pair[0] for pair in zip(loader, itertools.cycle(noise))):",
    "zip with more noise": "map(lambda batch, _: batch, loader, noise):",
    "the same data": "loader:\n        next(other := iter(again))",
}


@pytest.mark.slow
@pytest.mark.parametrize("batches", NOISY.values(), ids=NOISY)
async def test_a_second_loader_in_the_step_is_not_the_training_data(nodes: Nodes, batches: str) -> None:
    code = f"""
noise, again = DataLoader(torch.zeros(640, 8), 32), DataLoader(data, 32, shuffle=True)
def mixed(batches):
    rest = iter(noise)
    for batch in batches:
        yield [batch[0] + next(rest)]
for epoch in range(3):
    for batch in {batches}
        step(model, optimizer, batch)
"""
    node = start(nodes, ONE + code)
    assert await node.ended() == 0, node.text()
    assert "loader (DataLoader), with 320 samples" in node.text()
    assert "target:  3 epochs" in node.text()
    assert not node.script_warnings()


RESUMES = """
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: 1 - count / {calls})
done = 0
if os.path.exists("last.pt"):
    *states, done = torch.load("last.pt")
    for part, state in zip((model, optimizer, schedule), states):
        part.load_state_dict(state)
first, had = divmod(done // {nodes}, 10)
for epoch in range(first, 8):
    for batch in ({rest} if had and epoch == first else loader):
        before = model.weight.clone()
        step(model, optimizer, batch)
        if not model.weight.equal(before):
            tell([epoch, optimizer.param_groups[0]["lr"]])
        if {calls} == 80: schedule.step()
        done += 1
        if done == 54 and not os.path.exists("crashed"):
            torch.save((model.state_dict(), optimizer.state_dict(), schedule.state_dict(), done), "last.pt")
            crash_once()
    if {calls} == 8: schedule.step()
"""
# With `nodes`, the script's count is as low as if it had been one of so many nodes.
PLACES = {
    "a subset": {"rest": "DataLoader(Subset(data, range(32 * had, 320)), 32)"},
    "a batch sampler": {"rest": "DataLoader(data, batch_sampler=list(torch.arange(320).view(10, 32).tolist())[had:])"},
    "its own steps": {"nodes": 2},
    "its own steps, a schedule by epochs": {"nodes": 2, "calls": 8},
    "its own steps in the first epoch": {"nodes": 8},
    "its own steps, and a subset": {"nodes": 2, "rest": "DataLoader(Subset(data, range(32 * had, 320)), 32)"},
}


@pytest.mark.parametrize("place", forms(PLACES))
async def test_the_place_at_which_a_script_resumes_changes_neither_epochs_nor_rates(nodes: Nodes, place: dict) -> None:
    place = {"nodes": 1, "rest": "loader", "calls": 80} | place
    node = start(nodes, ONE + RESUMES.format(**place))
    assert await node.ended() == 0, node.text()
    epochs, rates = zip(*told(node.text()), strict=True)
    assert list(epochs) == [number // 10 for number in range(80)], node.text()
    calls = place["calls"]
    assert rates == pytest.approx([0.01 * (1 - number * calls // 80 / calls) for number in range(80)])
    assert not node.script_warnings()
