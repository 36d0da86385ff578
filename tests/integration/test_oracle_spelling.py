"""The oracle's spellings change a script's words, but neither its habits nor what it trains under plain Python."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from oracle.drawing import draw, draw_respelled
from oracle.habits import Habits
from oracle.script import files, source
from oracle.spelling import SCRIPT
from oracle.trial import read_notes

from support.node_process import Nodes
from support.seeds import slices

COUNTED = Habits(loop="counted", sampler="random")
SCRIPTS = (
    Habits(schedule="step", accumulation=2, spelling=("generator", "nested", "module", "stages", "renamed")),
    Habits(ends="count", spelling=("next", "method", "return")),
    replace(COUNTED, counter="while", hand_rate="cuts", spelling=("nested", "method", "return", "renamed")),
)


async def assert_trains_the_same(habits: Habits, nodes: Nodes) -> None:
    folder, habits, notes = nodes.folder, replace(habits, size=96, workers=0, event="none", data=""), []
    for name, text in {"drawn.py": source(habits, alone=True), **files(habits, alone=True)}.items():
        (folder / name).write_text(text)
    for name in ("drawn.py", SCRIPT):
        (folder / f"{name}.go").touch()
        await nodes.run_alone([str(folder / name), str(folder), name, "0"])
        notes.append([note | {"at": 0, "pid": 0} for note in read_notes(folder, name)])
    assert notes[0][-1]["kind"] == "end"
    assert notes[0] == notes[1]


@pytest.mark.parametrize("habits", SCRIPTS, ids=lambda habits: "+".join(habits.spelling))
async def test_each_spelling_trains_the_same(nodes: Nodes, habits: Habits) -> None:
    for word in habits.spelling:
        assert files(replace(habits, spelling=tuple(set(habits.spelling) - {word}))) != files(habits)
    await assert_trains_the_same(habits, nodes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", slices(300, at_once=1, always=24))
async def test_the_spelling_of_a_seed_trains_the_same(nodes: Nodes, seed: int) -> None:
    await assert_trains_the_same(draw_respelled(seed), nodes)


def test_a_seed_keeps_its_habits() -> None:
    for seed in range(24):
        assert replace(draw_respelled(seed), spelling=(), hand_rate="") == draw(seed)


def test_renaming_leaves_no_telling_variable() -> None:
    text = "".join(files(SCRIPTS[0]).values())
    assert not re.findall(r"(?<![.'])\b(?:epoch|EPOCHS|step|STEPS|model|optimizer|loader)\b", text)
