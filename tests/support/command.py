"""Run a command such as `adpsgd-node status` quickly, in a fork of a process that has imported its modules."""

from __future__ import annotations

import asyncio
import functools
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from adpsgd_node.config import configure_grpc
from support.fork_server import ForkServer, program_socket, run, serve
from support.patience import exit_code

MODULES = ("adpsgd_cli.options", "adpsgd_cli.up.command", "adpsgd_cli.doctor.command", "adpsgd_node.daemon.app")
LIMIT_S = 60.0


async def command(
    runtime: Path,
    *arguments: str,
    cwd: Path | None = None,
    typed: str = "",
    program: tuple[str, ...] = ("-m", "adpsgd_cli"),
    **variables: str,
) -> subprocess.CompletedProcess[str]:
    """Run it to its end on the machine whose sockets are in `runtime`, by default in that folder. typed: its input."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ADPSGD_")}
    environment |= {"XDG_RUNTIME_DIR": str(runtime), "COLUMNS": "200", **variables}
    with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        os.pwrite(stdin.fileno(), typed.encode(), 0)
        files = [file.fileno() for file in (stdin, stdout, stderr)]
        process = _server().fork(environment, str(cwd or runtime), files, sys.executable, *program, *arguments)
        try:
            code = await asyncio.to_thread(exit_code, process.wait, LIMIT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            raise TimeoutError(f"adpsgd-node {' '.join(arguments)} did not end") from None
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(arguments, code, stdout.read().decode(), stderr.read().decode())


@functools.cache
def _server() -> ForkServer:
    return ForkServer.start("support.command")


if __name__ == "__main__":
    configure_grpc()
    given, _ = serve(program_socket(), MODULES)
    run(given)
