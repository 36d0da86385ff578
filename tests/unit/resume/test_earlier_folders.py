"""A restarted script that writes to a new folder finds the files of its trained epochs there."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch

from adpsgd_node.resume.files import earlier_folders
from support.restarted_script import Machine, script

pytestmark = pytest.mark.extended

SCORES = [1.0, 0.0, 1.0, 2.0, 3.0, 4.0]
STAMP = "stamp = f'at-{progress():04}'\n"
FOLDERS = {
    "a variable": ("out = f'runs/{stamp}'\nos.makedirs(out)", "out"),
    "a path below it": ("import pathlib\nout = pathlib.Path('runs', stamp, 'models')\nout.mkdir(parents=True)", "out"),
    "a part of the name": ("os.makedirs(f'runs/net_{stamp}')", "'runs/net_' + stamp"),
    "an attribute": ("box = Box()\nbox.out = f'./runs/{stamp}/'\nos.makedirs(box.out)", "box.out"),
    "the working directory": ("os.makedirs(f'runs/{stamp}/0')\nos.chdir(f'runs/{stamp}/0')", "'.'"),
}
OF_LIBRARY = "library.hidden.out = f'runs/{stamp}'\nos.makedirs(library.hidden.out)", "library.hidden.out"


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Machine:
    machine = Machine(monkeypatch, tmp_path)
    monkeypatch.setattr("adpsgd_node.trainer.loop.inform", machine.said.append)
    return machine


def writing(setup: str, folder: str, before: str = "") -> str:
    """Return a script that saves a model in each epoch, and keeps a table whose header its first epoch writes."""
    after = f"""torch.save(score(), os.path.join({folder}, f'{{epoch}}.pt'))
with open(os.path.join({folder}, 'table'), 'a') as file: print('epoch ' * (epoch == 0) + str(epoch), file=file)"""
    return script(STAMP + setup, after, before=before)


def run_with_stops(machine: Machine, source: str, *stops: int, replays: bool = False) -> Path:
    """Return the folder of the script's last start."""
    home = Path.cwd()
    for before, stop in zip((0, *stops), (*stops, 999), strict=True):
        machine.start(source, before=before, stop=stop, replays=replays)
        os.chdir(home)
    return max(home.glob("runs/**/table")).parent


@pytest.mark.parametrize("replays", [False, True])
@pytest.mark.parametrize("form", FOLDERS.values(), ids=FOLDERS)
def test_the_last_folder_has_the_files_of_all_epochs(machine: Machine, form: tuple[str, str], replays: bool) -> None:
    folder = run_with_stops(machine, writing(*form), 25, 45, replays=replays)
    assert [torch.load(path) for path in sorted(folder.glob("*.pt"))] == SCORES
    assert (folder / "table").read_text().split() == ["epoch", *"012345"]
    (line,) = (line for line in machine.said if "new folder" in line)
    assert "at-0025" in line.partition(", from ")[2]
    assert not machine.warnings
    first = min(Path().glob("runs/**/table"))
    assert first.read_text().split() == ["epoch", *"01"], "the earlier folder stays as it is"


def test_a_folder_that_only_a_library_knows_is_filled_at_the_first_save(machine: Machine) -> None:
    folder = run_with_stops(machine, writing(*OF_LIBRARY), 35)
    assert [torch.load(path) for path in sorted(folder.glob("*.pt"))] == SCORES


def test_a_file_that_the_script_misses_there_is_copied_when_it_reads_it(machine: Machine) -> None:
    after = "with open(f'{library.hidden.out}/{epoch}', 'w') as file: print(score(), file=file)"
    reads = "if epoch == 5:\n    with open(f'{library.hidden.out}/1') as file: kept = float(file.read())"
    source = script(STAMP + OF_LIBRARY[0], after, before=reads) + "note((kept,))"
    machine.start(source, stop=35)
    assert machine.start(source, before=35)[0][-1] == (0.0,)
    assert any("at-0000" in line for line in machine.said)


def test_a_file_that_no_start_has_written_stays_missing(machine: Machine) -> None:
    source = writing(*FOLDERS["a variable"], "if epoch == 5: torch.load(f'{out}/9.pt')")
    machine.start(source, stop=35)
    with pytest.raises(FileNotFoundError, match=r"at-0035/9\.pt"):
        machine.start(source, before=35)


def test_files_beyond_the_limit_get_a_warning_and_come_when_they_are_read(machine: Machine, monkeypatch) -> None:
    monkeypatch.setattr(earlier_folders, "MAX_COPIED_BYTES", 100)
    folder = run_with_stops(machine, writing(*FOLDERS["a variable"], "if epoch == 5: torch.load(f'{out}/1.pt')"), 35)
    assert [torch.load(path) for path in sorted(folder.glob("*.pt"))] == [0.0, 2.0, 3.0, 4.0]
    (warning,) = machine.warnings
    assert "lacks 3 of its files" in warning
    assert "at-0000" in warning


def test_the_folder_of_an_epoch_is_no_new_place(machine: Machine) -> None:
    source = script(
        "", "torch.save(0, f'runs/{epoch}/model-{epoch}.pt')", before="os.makedirs(f'runs/{epoch}', 0o777, True)"
    )
    source = source.replace("range(6)", "range(progress() // 10, 6)")
    machine.start(source, stop=15)
    machine.start(source, before=15)
    assert {path.name == f"model-{path.parent.name}.pt" for path in Path().glob("runs/*/*")} == {True}
    assert not any("new folder" in line for line in machine.said)
