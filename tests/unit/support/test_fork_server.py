"""What runs in a fork of a loaded process ends as it would in an interpreter of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.fork_server import ForkServer
from support.patience import on_clock

LIMIT_S = 60.0
PROGRAMS = {
    "end": "print('through')",
    "error": "raise ValueError('wrong')",
    "code": "sys.exit(300)",
    "words": "sys.exit('why it ends')",
    "interrupt": "raise KeyboardInterrupt",
    "signal": "os.kill(os.getpid(), signal.SIGTERM)",
    "handler": "atexit.register(print, 'last words')",
    "thread": "threading.Timer(0.05, print, ['from a thread']).start()",
    "file": "file = open('written', 'w'); file.write('not closed')",
    "place": "print(sys.argv, __file__, __name__, sys.path[0], os.getcwd(), os.environ['PLACE'])",
}


@pytest.fixture(scope="module")
def server() -> ForkServer:
    return ForkServer.start("support.forked_script")


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_forked_script_ends_as_in_a_new_interpreter(server: ForkServer, tmp_path: Path, name: str) -> None:
    script = tmp_path / "script.py"
    script.write_text(f"import atexit, os, signal, sys, threading\n{PROGRAMS[name]}\n")
    command = [sys.executable, str(script), "--option"]
    environment = {**os.environ, "PLACE": "here"}

    def left(code: int) -> tuple[int, str, list[str], str]:
        """Return the exit code, stdout, the last line of stderr, and the file written."""
        out, error, written = (tmp_path / file for file in ("out", "error", "written"))
        kept = written.read_text() if written.exists() else ""
        written.unlink(missing_ok=True)
        return code, out.read_text(), error.read_text().splitlines()[-1:], kept

    with (tmp_path / "out").open("w") as out, (tmp_path / "error").open("w") as error:
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, stdout=out, stderr=error, timeout=on_clock(LIMIT_S)
        )
    expected = left(done.returncode)
    with (
        open(os.devnull) as nothing,
        (tmp_path / "out").open("w") as out,
        (tmp_path / "error").open("w") as error,
    ):
        files = [nothing.fileno(), out.fileno(), error.fileno()]
        forked = server.fork(environment, str(tmp_path), files, *command)
    assert left(forked.wait(on_clock(LIMIT_S))) == expected
