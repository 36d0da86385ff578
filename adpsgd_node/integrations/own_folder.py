"""Keep the Trainers of several nodes on one machine, as under `--per-gpu`, from writing to the same folder.

They run the same script, so they would overwrite and delete each other's checkpoints. The first node to begin keeps the
script's folder, where the script and its user look for the results. Each other node writes to a subfolder of it.
"""

from __future__ import annotations

import fcntl
import os

from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.reporting.warning import inform

_locked: set[tuple[int, int]] = set()
"""Device and inode of the folders that this process holds. It does so until it ends, as scripts save after training."""


def own_folder(node: Node, folder: str) -> str:
    """Return `folder`, or a subfolder with the node's name if another process holds it. All ranks must call this."""
    if "://" in folder or loop_of(node).decide(lambda: int(_claim(folder))):
        return folder
    own = os.path.join(folder, node.name)
    inform(f"another node saves its Trainer's checkpoints in {folder}, so this node saves them in {own}")
    return own


def _claim(folder: str) -> bool:
    """Lock a folder for this process; return False if another one holds it.

    The lock is on the folder itself, as some scripts refuse to start if they find any file in it.
    """
    try:
        os.makedirs(folder, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:  # the Trainer reports that, if it ever saves
        return True
    found = os.fstat(descriptor)
    if (identity := (found.st_dev, found.st_ino)) in _locked:
        os.close(descriptor)
        return True
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        return not isinstance(error, BlockingIOError)  # some file systems have no locks
    _locked.add(identity)
    return True
