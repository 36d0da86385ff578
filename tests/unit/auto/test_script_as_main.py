"""Under `--auto`, a script finds its own module, file and arguments as under plain Python."""

from __future__ import annotations

import py_compile
import subprocess
import sys

import pytest

from adpsgd_node.daemon.script.script import AUTO

SCRIPT = """
import atexit, pickle, sys

class Settings:
    width: int

print(__name__, __file__, sys.argv, sys.path[0], __spec__, __package__, type(__loader__), type(__builtins__))
print(sys._getframe().f_code.co_filename, Settings.__annotations__)
atexit.register(lambda: print(pickle.dumps(Settings())))
"""


@pytest.mark.parametrize("typed", ["code/train.py", "./code/../code/train.py", "link.py", "code/compiled.pyc"])
def test_script_prints_the_same_as_under_plain_python(tmp_path, typed) -> None:
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text(SCRIPT)
    (tmp_path / "link.py").symlink_to("code/train.py")
    py_compile.compile(str(tmp_path / "code/train.py"), str(tmp_path / "code/compiled.pyc"))

    def output(*launcher):
        command = [sys.executable, *launcher, typed, "--lr", "1"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60)

    under_auto = output(AUTO, "run")
    assert under_auto.stdout == output().stdout != ""
    assert "--auto found no training" in under_auto.stderr
    assert not (tmp_path / "code/__pycache__").exists()
