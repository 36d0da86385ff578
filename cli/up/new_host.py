"""Choose and reserve the name and the folder with which a machine continues the run on its volume.

A node's name and folder follow its host's name, which a launcher changes whenever it replaces the machine. But what a
volume holds belongs to the run. So a node takes the first of these whose lease it gets:

1. the folder that its host has last used, if that holds training;
2. the folder of a stopped node, the furthest first; it is then that node's next start, under that node's name;
3. a new folder. Unless a seed has the run's training, the node copies the furthest checkpoint beside it.

A node with `--name` considers only its own folder.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from adpsgd_cli.up.joining import last_host, store_name
from adpsgd_cli.up.stored_node import Answers, StoredNode, ask_running, find_nodes
from adpsgd_node.checkpoint.folders.continuation import copy_training
from adpsgd_node.checkpoint.folders.lease import WATCH_S, Claim
from adpsgd_node.checkpoint.folders.run_folder import CHECKPOINTS, RunFolder, read_folder
from adpsgd_node.config import runtime_dir
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.control.node_files import socket_path
from adpsgd_node.errors import CheckpointError, ConfigError
from adpsgd_node.ids import numbered_name
from adpsgd_node.system.file_lock import is_locked

MAX_NEW_NAMES = 1024
"""Most numbered names that are tried for a new folder."""


@dataclass(frozen=True, slots=True)
class NameChoice:
    name: str
    warning: str = ""


def choose_name(config: NodeConfig, *, is_named: bool, per_gpu: bool, may_copy: bool) -> NameChoice:
    """Return the name under which a node starts, and reserve its folders. Raises `ConfigError`.

    is_named: whether the user has given `config.name`; otherwise it is the host's.
    may_copy: whether a folder without training gets that of the run's other folders.
    """
    return _Volume(config, per_gpu=per_gpu).choose(is_named=is_named, may_copy=may_copy)


class _Volume:
    """The folders among which a starting node chooses."""

    def __init__(self, config: NodeConfig, *, per_gpu: bool) -> None:
        self._config = config
        self._per_gpu = per_gpu
        self._stored = find_nodes(config, per_gpu=per_gpu)
        generation = max((node.generation for node in self._stored), default=0)
        self._present = [node for node in self._stored if node.generation == generation]
        """The nodes that hold the run since its last reset."""
        self._trained = [node for node in self._present if node.samples]
        self._claims: dict[str, list[Claim]] = {}
        """For each name, the attempts to get its folders; empty if a folder cannot be read."""

    def choose(self, *, is_named: bool, may_copy: bool) -> NameChoice:
        host = self._config.name
        if self._runs_here() and (is_named or last_host(self._first_folder(host)) in ("", host)):
            return NameChoice(host)  # the daemon refuses to start a second time
        if is_named:
            return self._choose_named(may_copy=may_copy)
        usable = [node for node in self._stored if self._has_layout(node)]
        own = sorted((node for node in usable if node.host == host), key=lambda node: node.name != host)
        others = [node for node in usable if node in self._present and node not in own]
        others.sort(key=lambda node: not (node.name == host and node.samples))
        for node in own:
            if node.samples and self._reserve(node.name):
                return NameChoice(node.name)

        for node in [*own, *others]:
            self._watch(node.name)  # their leases expire together
        answers = ask_running(self._config, others) if others or self._trained else Answers()
        running = answers.names(per_gpu=self._per_gpu)
        others = [node for node in others if node.name not in running]  # its folder here may be a copy
        others = [node for node in others if not answers.belongs_to_another_start(node)]
        # Without training, the own folder still has what the script has recorded, so it is left only for a better one.
        is_needed = bool(self._trained) and not answers.seed_has(self._trained[0])
        needed = [node for node in others if node.samples and is_needed]
        taken = next((node for node in [*needed, *own, *others] if self._reserve(node.name)), None)
        name = self._reserve_new(running) if taken is None else taken.name
        _note_host(self._first_folder(name) if taken is None else taken.path, host, name)

        warnings = [_takes_place(taken, host)] if taken is not None and taken not in own and name != host else []
        if may_copy and is_needed and (taken is None or not taken.samples):
            warnings.append(self._copy_training(name))
        return NameChoice(name, ". ".join(filter(None, warnings)))

    def _choose_named(self, *, may_copy: bool) -> NameChoice:
        name = self._config.name
        if not self._reserve(name):
            return NameChoice(name)  # the daemon says why it cannot have the folder
        has_training = any(node.name == name and node.samples for node in self._stored)
        if has_training or not self._trained or not may_copy:
            return NameChoice(name)
        if ask_running(self._config, []).seed_has(self._trained[0]):
            return NameChoice(name)
        return NameChoice(name, self._copy_training(name))

    def _runs_here(self) -> bool:
        """Return whether a node of the wanted name runs on this machine."""
        name = self._first_folder(self._config.name).name
        return is_locked(socket_path(runtime_dir(), self._config.run, name).with_suffix(".lock"))

    def _has_layout(self, node: StoredNode) -> bool:
        """Return whether a node of this start could have these folders: that of a GPU has the GPU in its name."""
        return not self._per_gpu or any(folder.path.name != node.name for folder in node.folders)

    def _first_folder(self, name: str) -> Path:
        """Return the output folder of the node with this name, or with `--per-gpu` that of its first GPU."""
        return (self._config.output or self._config.folder.parent) / (f"{name}-gpu0" if self._per_gpu else name)

    def _watch(self, name: str) -> list[Claim]:
        """Begin to watch the leases of a name's folders, unless that was done."""
        if name not in self._claims:
            stored = [folder.path for node in self._stored if node.name == name for folder in node.folders]
            folders = {self._first_folder(name), *(path for path in stored if path.name != name)}
            try:
                self._claims[name] = [Claim(folder / CHECKPOINTS) for folder in sorted(folders)]
            except OSError:
                self._claims[name] = []
        return self._claims[name]

    def _reserve(self, name: str) -> bool:
        """Reserve all folders of a name; return False if another node has one, or this user cannot write there."""
        claims = self._watch(name)
        if (wait_s := max((claim.wait_s for claim in claims), default=0.0)) >= WATCH_S / 2:
            with contextlib.suppress(OSError):  # the terminal has closed, or `--detach` has returned
                print(f"adpsgd-node: waiting up to {wait_s:.0f} s to see whether {name} still runs", file=sys.stderr)
        with contextlib.suppress(OSError), contextlib.ExitStack() as reserved:
            for claim in claims:
                if (lease := claim.reserve()) is None:
                    return False
                reserved.callback(lease.close)
            reserved.pop_all()
            return bool(claims)
        return False

    def _reserve_new(self, running: set[str]) -> str:
        """Reserve a folder that holds no run, and return its name: the host's, or a numbered one if that is taken."""
        used = running | {node.name for node in self._stored if self._has_layout(node)}
        for name in _names_for(self._config.name):
            if name not in used and (self._reserve(name) or not self._claims[name]):
                return name  # the daemon reports a folder that cannot be created
        return self._config.name

    def _copy_training(self, name: str) -> str:
        """Copy the run's furthest checkpoint into the folder of this name; return what to tell the user."""
        output, checkpoints = self._first_folder(name), self._config.checkpoint.checkpoints
        if checkpoints is not None and self._per_gpu:
            checkpoints /= output.name
        folders = [folder for node in self._trained for folder in node.folders if folder.samples]
        source = _copy(self._config, sorted(folders, key=lambda folder: -folder.samples), output, checkpoints)
        if source is None:
            return ""
        return (
            f"this node has no checkpoint of its own, so it has copied that of {source.path}, and continues the run "
            f"{self._config.run!r}. To train another model, give another --run; to start this run again, --fresh"
        )


def after_loss(config: NodeConfig, lost: Path) -> tuple[dict[str, object], str]:
    """Reserve a new folder for a node whose folder another node has taken. Raises `ConfigError`.

    Returns the settings that lead to the new folder, and a warning.
    """
    output, checkpoints = config.output, config.checkpoint.checkpoints
    for number in range(2, MAX_NEW_NAMES):
        name = numbered_name(config.name, number)
        moved = replace(config, name=name, output=None if output is None else _numbered(output, number))
        try:
            if not moved.folder.exists() and Claim(moved.folder / CHECKPOINTS).reserve():
                break
        except OSError as error:
            raise ConfigError(
                f"another node has taken the folder {lost}, and this node cannot create {moved.folder} in its place "
                f"({error.strerror}): start this node with another folder for --output"
            ) from None
    checkpoints = None if checkpoints is None else _numbered(checkpoints, number)
    _note_host(moved.folder, config.name, name)
    source = read_folder(lost, lambda _: None)
    if source is not None and source.samples and source.record.run_id == config.run:
        _copy(config, [source], moved.folder, checkpoints)
    settings: dict[str, object] = {"name": name}
    for key, folder in ("output", moved.output), ("checkpoints", checkpoints):
        if folder is not None:
            settings[key] = str(folder)
    return settings, (
        f"another node has taken the folder {lost} while this node was suspended or could not reach it, so this node "
        f"has started again as {name}, with the folder {moved.folder}"
    )


def _numbered(folder: Path, number: int) -> Path:
    return Path(f"{folder.resolve()}-{number}")


def _names_for(host: str) -> Iterator[str]:
    return itertools.chain([host], (numbered_name(host, number) for number in range(2, MAX_NEW_NAMES)))


def _note_host(folder: Path, host: str, name: str) -> None:
    """Note in a folder which host uses it, unless its name says so."""
    if (last_host(folder) or name) != host:
        with contextlib.suppress(OSError):  # the host then finds the folder as that of a stopped node
            store_name(folder, host, name)


def _copy(config: NodeConfig, sources: Sequence[RunFolder], output: Path, checkpoints: Path | None) -> RunFolder | None:
    """Copy the training of one of these folders, and return that folder; None if `--checkpoints` holds training.

    Raises `ConfigError`.
    """
    own = read_folder(output, lambda _: None, checkpoints)
    if own is not None and (own.samples or own.record.run_id != config.run):
        return None
    try:
        if checkpoints is not None and Claim(checkpoints).reserve() is None:
            return None  # the daemon says that another node uses the folder
        return copy_training(sources, output, checkpoints or output / CHECKPOINTS)
    except (CheckpointError, OSError) as error:
        raise ConfigError(
            f"{sources[0].path} holds the training of the run {config.run!r}, but this node cannot copy it ({error}), "
            "and would begin untrained. Give --seeds with a node that trains the run, or --fresh to start the run again"
        ) from None


def _takes_place(node: StoredNode, host: str) -> str:
    return (
        f"this machine has no checkpoint under its host name, so it takes the place of the stopped node {node.name}, "
        f"with its folder {node.path}. To keep a machine apart from such folders, give --name {host}"
    )
