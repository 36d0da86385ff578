"""Remember what a run is an experiment of, and compare each start of its script with the previous one.

The *experiment* is the script, the project's modules, the arguments, and the configuration files that the script reads
but does not write. Only a running script shows which files these are, so it describes them when it joins. Before it
starts, the files of the previous start are read again instead. Nodes compare the same description with each other.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from adpsgd_node.checkpoint.experiment_file import EXPERIMENT_FILE, ExperimentRecord, read_experiment, write_experiment
from adpsgd_node.checkpoint.folders.run_folder import CHECKPOINTS, EARLIER
from adpsgd_node.checkpoint.folders.siblings import find_siblings
from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.core.joining.project_code import MAX_FILES, CodeDifference, ProjectCode
from adpsgd_node.core.run.run_state import NOTHING_KNOWN
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.script.identity import project_script, script_arguments, script_name
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import RunId
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER, written_files
from adpsgd_node.resume.training_folders import script_folders
from adpsgd_node.system.source_files import source_digests
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import join_names
from adpsgd_node.wire.code import decode_imported, encode_imported
from adpsgd_node.wire.trainer import Attach

MAX_NAMED = 10
"""Most files and options that a message names."""
_SETTINGS = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin")
_RESUMING = re.compile(
    r"(?i).*(resum|restor|continu|checkpoint|ckpt|load(?!er)|init.from|start.(epoch|step|iter)).*|-r"
)
"""Options that are no edit if the script has in fact resumed from a checkpoint of this run."""


@dataclass(frozen=True, slots=True)
class Changes:
    """In what a start differs from the previous one. It has names, but no values."""

    files: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    """Options of the script, and the script's name if that is another."""

    def __bool__(self) -> bool:
        return bool(self.files or self.command)

    def without_resuming(self) -> Changes:
        """Leave out the options by which scripts resume from a checkpoint of their own."""
        return replace(self, command=tuple(name for name in self.command if not _RESUMING.fullmatch(name)))

    def __str__(self) -> str:
        return join_names(list(dict.fromkeys((*self.files, *self.command))), MAX_NAMED)


class Experiment:
    """The experiment in one node's output folder. All methods access the disk."""

    def __init__(self, config: NodeConfig, checkpoints: Path | None = None) -> None:
        """checkpoints: the checkpoint folder of the script's first training; by default that of `config`."""
        self._config = config
        self._checkpoints = checkpoints or config.checkpoint.checkpoints or config.folder / CHECKPOINTS
        self._key = config.run.encode()  # not the run's secret key, which may be replaced between two starts
        self._log = EventLog("run")

    def changes(self, command: Sequence[str]) -> Changes | None:
        """Compare a script that has yet to join with the previous start; None if nothing is known of that start.

        command: the arguments with which python runs the script.
        """
        try:
            before = read_experiment(self._config.folder, self._config.run)
        except CheckpointError:  # `joined` reports it
            return None
        if before is None:
            return None
        paths = {name: Path(path) for name, path in _unwritten(before.paths, self._written()).items()}
        if before.code.script and (script := project_script(command)) is not None:
            paths[before.code.script] = Path(*script)
        code = ProjectCode(script=before.code.script, files=source_digests(iter(paths.items()), MAX_FILES))
        return _between(before, script_name(command), code.keyed(self._key, script_arguments(command)))

    def of_new_node(self, attach: Attach) -> bytes:
        """Return the code that `joined` will return; empty if a script has joined the run in this folder before."""
        if os.path.exists(self._config.folder / EXPERIMENT_FILE):
            return b""
        return encode_imported(_without_outputs(attach, self._written())[0])

    def joined(
        self, attach: Attach, command: Sequence[str], *, trained: int, finished: bool, resumes: bool = False
    ) -> tuple[bytes, int]:
        """Store the experiment of a script that has joined, and warn if the run's model comes from another one.

        Returns `attach.code` without the files that the script writes, and `Go.edits`.

        trained: the run's samples so far. finished: whether the script trains nothing, as the run is finished.
        resumes: whether the script has loaded a checkpoint that it wrote in this run.
        """
        written = self._written()
        code, paths = _without_outputs(attach, written)
        record = ExperimentRecord(
            run_id=self._config.run,
            program=script_name(command),
            code=code.keyed(self._key, script_arguments(command)),
            paths={name: path.removeprefix(_working_folder()) for name, path in paths.items()},
        )
        if (before := self._read()) is not None:
            changes = _between(before, record.program, record.code)
            changes = replace(changes, files=(*changes.files, *self._added_or_removed(before, record, written)))
            if resumes:
                changes = changes.without_resuming()
            record = replace(record, edits=before.edits + bool(changes))
            if changes and trained:
                self._warn(changes, finished=finished)
        elif attach.unseeded and not trained and os.path.isdir(self._config.folder / EARLIER):
            self._log.notice(
                f"the script draws from {join_names(attach.unseeded)} without a seed, so it draws the same numbers as "
                "in the earlier run: --auto takes the seed from the run's name, which --fresh keeps. For other "
                "numbers, start all nodes with another --run"
            )
        with contextlib.suppress(OSError):  # `RunStore` reports an output folder that cannot be written
            write_experiment(self._config.folder, record)
        return encode_imported(code), record.edits

    def warn_if_edited(self, command: Sequence[str]) -> None:
        """Warn if the experiment of a finished run has changed, for a node that ends without training."""
        if changes := self.changes(command):
            self._warn(changes, finished=True)

    def _written(self) -> set[str]:
        """Return the files that the script has written in any start, on this node or on another one of its volume."""
        config, state = self._config, NOTHING_KNOWN
        with contextlib.suppress(CheckpointError):  # `RunStore` reports it
            if (record := read_run(config.folder)) is not None:
                state = record.state
        own = script_folders(self._checkpoints / SCRIPT_FOLDER)
        others = [sibling.script_folder for sibling in find_siblings(config.folder, RunId(config.run), state)]
        return {path for folder in (*own, *others) for path in written_files(folder)}

    def _added_or_removed(self, before: ExperimentRecord, record: ExperimentRecord, written: set[str]) -> list[str]:
        """Return the project's configuration files that only one of two starts has read, as the other lacked them.

        A file among the script's outputs does not count: native code may have written it, as it writes a tokenizer.
        """
        added = {name: path for name, path in record.paths.items() if name not in before.paths}
        found = {
            name: path for name, path in before.paths.items() if not (name in record.paths or os.path.exists(path))
        }
        with contextlib.suppress(OSError):
            joined_at = os.path.getmtime(self._config.folder / EXPERIMENT_FILE)
            found |= {name: path for name, path in added.items() if os.path.getctime(path) >= joined_at}
        outputs = {os.path.join(os.path.dirname(path), "") for path in written} - {_working_folder()}
        return [
            name
            for name, path in _unwritten(found, written).items()
            if path.endswith(_SETTINGS) and not os.path.isabs(path)
            if os.path.join(os.path.dirname(os.path.realpath(path)), "") not in outputs
        ]

    def _read(self) -> ExperimentRecord | None:
        try:
            return read_experiment(self._config.folder, self._config.run)
        except CheckpointError as error:
            self._log.warning("cannot check whether the script has changed since its previous start", why=error)
            return None

    def _warn(self, changes: Changes, *, finished: bool) -> None:
        outcome = (
            "nothing was trained with this change, because the run is finished"
            if finished
            else "the run continues with the model that it has trained so far"
        )
        self._log.warning(
            f"the experiment has changed since this node's previous start ({changes}), but {outcome}. To train a new "
            "model, stop all nodes, and start the first machine with --fresh, which deletes nothing"
        )


def _without_outputs(attach: Attach, written: set[str]) -> tuple[ProjectCode, dict[str, str]]:
    """Return a script's code without the files that the script writes, and the paths of all files by their names."""
    code = decode_imported(attach.code)
    paths = dict(zip(sorted(code.files), map(os.fsdecode, attach.code_paths), strict=False))
    outputs = paths.keys() - _unwritten(paths, written).keys() - {code.script}
    return replace(code, files={name: digest for name, digest in code.files.items() if name not in outputs}), paths


def _unwritten(paths: Mapping[str, str], written: set[str]) -> dict[str, str]:
    """Leave out the files that the script has written, such as a history that it reads to go on."""
    return {name: path for name, path in paths.items() if os.path.realpath(path) not in written}


def _between(before: ExperimentRecord, program: str, code: ProjectCode) -> Changes:
    difference = CodeDifference.between(before.code, code)
    is_renamed = bool(code.script and before.code.script) and code.script not in difference.files
    if program == before.program or is_renamed or not (program and before.program):
        return Changes(difference.files, difference.arguments)
    files = tuple(name for name in difference.files if name != code.script)
    return Changes(files, (f"{program} in place of {before.program}", *difference.arguments))


def _working_folder() -> str:
    """Return the working folder with a final slash; empty if that folder was deleted."""
    try:
        return os.path.join(os.getcwd(), "")
    except FileNotFoundError:
        return ""
