"""Store the command that starts a node again, without showing the script's arguments in the output folder.

Any argument may be a secret. So a command with arguments goes into a shell file in the private folder, and messages and
`command.txt` give the command that runs this file.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from adpsgd_node.checkpoint.disk import read_small
from adpsgd_node.daemon.config.private_folder import create_private_folder, private_folder
from adpsgd_node.daemon.run.next_commands import StartCommand
from adpsgd_node.errors import CheckpointError
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.text import shell_join

COMMAND_FILE = "command.txt"
"""File in the output folder with two commands: `cd` to the node's working directory, and the one that starts it."""
MAX_COMMAND_BYTES = 1 << 20


def store_command(output: Path, command: StartCommand) -> str:
    """Store the command that starts this node again. Return it as messages may show it; empty if it is not known."""
    shown = command.shown
    if command.true != command.shown:
        with contextlib.suppress(OSError):  # the user then has to fill in the arguments
            shown = shell_join(["bash", str(_store_privately(output, command.true))])
    with contextlib.suppress(OSError):  # the file is a convenience: the log has the command, too
        (output / COMMAND_FILE).unlink(missing_ok=True)
        if shown:
            (output / COMMAND_FILE).write_bytes(os.fsencode(f"{_change_to(os.getcwd())} || exit\n{shown}\n"))
    return shown


def stored_command(output: Path) -> str:
    """Return the command that starts a folder's node again, from the present directory; empty if it is not known."""
    try:
        # A file that is cut short lacks its last line end, and may hold another command.
        directory, command, _ = os.fsdecode(read_small(output / COMMAND_FILE, MAX_COMMAND_BYTES)).rsplit("\n", 2)
        # Version 0.9.0 has stored the path itself.
        change = _change_to(directory) if os.path.isabs(directory) else directory.removesuffix(" || exit")
        return command if change == _change_to(os.getcwd()) or not command else f"{change} && {command}"
    except (OSError, CheckpointError, ValueError):
        return ""


def _change_to(directory: str) -> str:
    return shell_join(["cd", directory])


def _store_privately(output: Path, command: str) -> Path:
    """Write a shell file that runs the command, and that only its owner can read. Raises `OSError`."""
    folder = private_folder(output)
    create_private_folder(folder)
    # Output folders of different runs have the same name, and share the private folder.
    path = folder / f"{output.name}-{hashlib.sha256(os.fsencode(output)).hexdigest()[:8]}.sh"
    with write_atomically(path) as file:
        with contextlib.suppress(PermissionError):  # a mounted bucket or a FAT disk has no modes
            os.fchmod(file.fileno(), 0o600)
        file.write(os.fsencode(f"{_change_to(os.getcwd())} || exit\nexec env {command}\n"))
    return path
