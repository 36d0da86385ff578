"""Reset a run, so that it begins again with an untrained model: for `runs reset` and `up --fresh`."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from adpsgd_cli.live import live_members
from adpsgd_node.checkpoint.run_folder import RunFolder, read_folder, reset_run
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig
from adpsgd_node.errors import AdpsgdError


def check_stopped(folders: Sequence[RunFolder], network: NetworkConfig) -> None:
    """Raise `AdpsgdError` if a node of the run of these folders is running. `network` has the run's key."""
    run = folders[0].record.run_id
    if busy := [str(folder.path) for folder in folders if folder.in_use]:
        raise AdpsgdError(
            f"a running node of run {run!r} uses {', '.join(busy)}: stop this node first, with `adpsgd-node drain`"
        )
    if live := asyncio.run(live_members(folders, network)):
        raise AdpsgdError(
            f"nodes of run {run!r} are still running: {', '.join(live)}. First stop each of these nodes, with "
            "`adpsgd-node drain` on the node's machine"
        )


def reset_folders(folders: Sequence[RunFolder]) -> Iterator[tuple[RunFolder, Path | None]]:
    """Reset each folder; yield it with the place to which its files were moved, or None if it had none."""
    generation = 1 + max(folder.record.state.generation for folder in folders)
    for folder in folders:
        try:
            yield folder, reset_run(folder, generation)
        except OSError as error:
            raise AdpsgdError(
                f"cannot move the run's files in {folder.path} aside ({error.strerror or error}): make the folder "
                "writable, and run the command again"
            ) from None


def start_fresh(nodes: Sequence[NodeConfig]) -> None:
    """Reset the run in the folders of the nodes that are about to start; ask first if the run is unfinished."""
    run = nodes[0].run
    found = (read_folder(node.folder.absolute(), lambda _: None, node.checkpoint.checkpoints) for node in nodes)
    folders = [folder for folder in found if folder is not None and folder.record.run_id == run]
    if not folders:
        return
    check_stopped(folders, nodes[0].network)
    samples = max(folder.samples for folder in folders)
    if samples and not any(folder.is_finished for folder in folders):
        question = f"The run {run!r} is unfinished, at {samples} samples. Move its files aside and start again? [y/N] "
        print(question, end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise AdpsgdError(
                f"nothing was changed. Without --fresh, the run goes on; `adpsgd-node runs reset {run}` resets it "
                "without asking"
            )
    if places := [str(aside) for _, aside in reset_folders(folders) if aside is not None]:
        print(f"Moved the files of the earlier run to {', '.join(places)}", file=sys.stderr)
