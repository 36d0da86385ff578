"""Which of the files that a script opens count as its configuration."""

from __future__ import annotations

import os
import subprocess
import sys
import time

from adpsgd_node.resume.files.config_files import MAX_CONFIG_BYTES, MAX_CONFIG_FILES, ConfigFiles


def found(tmp_path, contents: dict[str, bytes], written: tuple[str, ...] = ()) -> set[str]:
    files = ConfigFiles()
    files.folder = f"{tmp_path}/job/"
    for name, content in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
        files.note(str(tmp_path / name), False)
    for name in written:
        files.note(str(tmp_path / name), True)
        files.note(str(tmp_path / name), False)
    return set(files.found(script := str(tmp_path / "job/train.py"), [script]))


def test_small_text_files_count_unless_they_are_written_cached_or_of_the_machine(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "argv", ["train.py", "--settings=../named"])
    counted = ("job/settings", "job/conf/net.yaml", "shared/base.yaml", "named")
    others = ("job/train.py", "job/history.json", "job/.cache/a.json", "hub/token", "job/env/site-packages/a.json")
    contents = dict.fromkeys((*counted, *others), b"rate: 1")
    contents |= {"job/weights.pt": b"PK\0", "job/corpus.txt": b"x" * (MAX_CONFIG_BYTES + 1)}
    assert found(tmp_path, contents, ("job/history.json",)) == {name.removeprefix("job/") for name in counted}


def test_a_file_of_a_config_map_has_the_name_of_its_link(tmp_path) -> None:
    (tmp_path / "job/conf").mkdir(parents=True)
    (tmp_path / "job/conf/net.yaml").symlink_to(hidden := "..2031_05_06_07_08_09.1234567890/net.yaml")
    assert found(tmp_path, {f"job/conf/{hidden}": b"rate: 1"}) == {"conf/net.yaml"}


def test_many_small_files_of_data_do_not_displace_the_settings(tmp_path) -> None:
    names = found(tmp_path, {f"job/{number % 4}/{number}.txt": b"1" for number in range(200)} | {"job/a.toml": b""})
    assert "a.toml" in names
    assert len(names) == MAX_CONFIG_FILES


def test_a_file_that_another_process_writes_for_the_script_is_no_configuration(tmp_path) -> None:
    (tmp_path / "settings.json").write_text("{}")
    os.utime(tmp_path / "settings.json", (0, 0))
    (tmp_path / "from_another_time_zone.json").write_text("{}")
    os.utime(tmp_path / "from_another_time_zone.json", (time.time() + 3600,) * 2)
    script = """
import glob, subprocess
from adpsgd_node.resume.files.config_files import CONFIG_FILES
CONFIG_FILES.watch()
subprocess.run("sleep 0.05; date > started.txt", shell=True)  # the clock of files lags by some milliseconds
for name in glob.glob("*"):
    open(name).read()
print(*sorted(CONFIG_FILES.found("train.py", [])))
"""
    shown = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert shown.stdout.split() == ["from_another_time_zone.json", "settings.json"]
