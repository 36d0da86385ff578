"""Check the folders that a node writes to, so that a problem does not first show after hours of training.

`check_writable` tests at the start that the output folder is writable. `watch_disks` keeps measuring the free space.
"""

from __future__ import annotations

import asyncio
import math
import shutil
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import ConfigError
from adpsgd_node.telemetry.node_state import Disk, NodeStateGauges

POLL_INTERVAL_S = 15.0


async def watch_disks(folders: Mapping[Disk, Path], gauges: NodeStateGauges) -> None:
    """Update the disk gauges of `folders` until cancelled. It measures in a thread, as network disks may not answer."""
    while True:
        for disk, folder in folders.items():
            try:
                usage = await in_thread(partial(shutil.disk_usage, folder))
            except OSError:  # the folder was removed or unmounted, which the next checkpoint reports
                gauges.set_disk(disk, size_bytes=math.nan, free_bytes=math.nan)
            else:
                gauges.set_disk(disk, size_bytes=usage.total, free_bytes=usage.free)
        await asyncio.sleep(POLL_INTERVAL_S)  # there is no event for a disk that fills up


def check_writable(folder: Path) -> None:
    """Create the folder if it is missing. Raises `ConfigError` if it is not writable."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=folder):  # a named one, as some network shares cannot delete an open file
            pass
    except OSError as error:
        raise ConfigError(
            f"cannot write to the output folder {folder}: {error.strerror}; choose another folder with --output"
        ) from None
