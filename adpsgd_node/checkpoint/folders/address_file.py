"""Note in a node's folder where the node answers.

A copy of the folder on another volume has a lease that nobody renews. Only by asking at this address does a new machine
learn that the node still runs, and so needs its name.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from adpsgd_node.checkpoint.folders.run_folder import CHECKPOINTS
from adpsgd_node.ids import Address
from adpsgd_node.settings.address import split_address
from adpsgd_node.text import read_text

ADDRESS_FILE = Path(CHECKPOINTS, ".address")
MAX_ADDRESS_BYTES = 512


def write_address(output: Path, address: Address) -> None:
    """Note a node's address in its output folder, if the disk allows it."""
    with contextlib.suppress(OSError):  # the seeds are asked, too
        (output / ADDRESS_FILE).write_text(f"{address}\n")


def read_address(output: Path) -> Address | None:
    """Return the address at which the node of an output folder has last answered; None if it is missing or damaged."""
    try:
        address, is_whole, _ = read_text(output / ADDRESS_FILE, MAX_ADDRESS_BYTES).partition("\n")
        split_address(address)
    except (OSError, ValueError):
        return None
    return Address(address) if is_whole else None
