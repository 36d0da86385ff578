"""Connect to the daemon that started this script, or start a daemon as a child process.

`connect` opens the socket. `attach` then describes the model to the daemon, and maps the model buffer: the shared
memory through which the two processes pass parameters and counters.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from numbers import Real

from adpsgd_node.config import trainer_fd, trainer_socket
from adpsgd_node.errors import ConfigError, DaemonLostError, SchemaMismatchError, WireError
from adpsgd_node.model_buffer import Layout, ModelBuffer, SharedModelBuffer, StagedModelBuffer
from adpsgd_node.model_buffer.header import STACK_SIGNAL
from adpsgd_node.resume.files.config_files import CONFIG_FILES
from adpsgd_node.system.given_seeds import unseeded
from adpsgd_node.trainer.checkpoint.optimizer_state import compared
from adpsgd_node.trainer.data.data_watch import sums_at_join
from adpsgd_node.trainer.link import MAX_DESCRIPTORS, OTHER_VERSION, DaemonLink
from adpsgd_node.trainer.model.embeddings import is_mostly_embeddings
from adpsgd_node.trainer.rate.scaled_rate import first_scalable, is_adaptive
from adpsgd_node.trainer.reporting.imported_code import imported_code
from adpsgd_node.trainer.reporting.shared_folder import watch_folder
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import Inventory
from adpsgd_node.trainer.training import Training
from adpsgd_node.wire.code import encode_imported
from adpsgd_node.wire.trainer import Attach, Attached

ANSWER_LIMIT_S = 60.0
"""Longest wait for the daemon to answer `Attach`; it only has to create the model buffer."""

EXIT_LIMIT_S = 2.0
"""Longest wait for the exit code of a child daemon that closed its socket."""

STOP_LIMIT_S = 35.0
"""Longest wait for a child daemon to exit after SIGTERM, if the daemon has not reported its drain timeout yet."""

_STDERR = 2  # not sys.stderr, which a notebook may have replaced by an object without a descriptor

_connected = False
"""Whether this process has connected to the daemon that started it."""

STOP_MARGIN_S = 5.0
"""Added to a child daemon's drain timeout when waiting for it to exit."""


class DaemonChild:
    """The daemon process that this script has started.

    After `finish`, the daemon keeps running until this process has ended and the other nodes have finished too, as they
    may still exchange with it.
    """

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.drain_timeout_s = 0.0
        """Longest time that the daemon takes to leave the run; 0 until `attach` has read it."""
        self._process = process

    @classmethod
    def start(cls, options: Mapping[str, object]) -> tuple[DaemonChild, socket.socket]:
        """Start `adpsgd-node up` with one end of a socketpair; return the child and the other end."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        # -P: a secrets.py or logging.py in the working folder must not take the place of Python's own module.
        command = [sys.executable, "-P", "-m", "adpsgd_cli", "up", "--trainer-fd", str(theirs.fileno())]
        with theirs:
            # In its own session, so that Ctrl-C in a terminal or notebook reaches this script only.
            process = subprocess.Popen(  # noqa: S603 - our own interpreter and module; options are flags, no shell
                [*command, *_flags(options)],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        return cls(process), ours

    def diagnose(self) -> str:
        """Return the daemon's exit code as text for an error message, or an empty string if the daemon still runs.

        Waits up to `EXIT_LIMIT_S`, because the daemon's socket closes shortly before its process ends.
        """
        try:
            return f"exit code {self._process.wait(EXIT_LIMIT_S)}"
        except subprocess.TimeoutExpired:
            return ""

    @property
    def refused_its_options(self) -> bool:
        """Whether the daemon exited because its options are wrong."""
        return self._process.returncode == ConfigError.exit_code

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def wait_for_end(self) -> None:
        """Wait for a daemon that has finished or is leaving to exit by itself; stop it if that takes too long."""
        try:
            self._process.wait(self.drain_timeout_s + STOP_MARGIN_S)
        except subprocess.TimeoutExpired:  # it still serves other nodes, or was started with `stay`
            self.stop()

    def stop(self, *, already_leaving: bool = False) -> None:
        """Stop the daemon with SIGTERM, and with SIGKILL if it does not exit in time.

        already_leaving: the daemon is leaving the run already. It then gets no SIGTERM, as a second signal
            would make it hurry.
        """
        if not already_leaving:
            self._process.terminate()
        try:
            self._process.wait(self.drain_timeout_s + STOP_MARGIN_S if self.drain_timeout_s else STOP_LIMIT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


CALL_PAUSE_S = 50e-6
"""First pause between two polls in `wait_for_daemon`; each further pause is twice as long."""
MAX_CALL_PAUSE_S = 5e-3
"""Longest pause between two such polls."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonConnection:
    """A trainer's connection to its daemon: socket, shared memory and event descriptors."""

    link: DaemonLink
    child: DaemonChild | None
    """The daemon's process if this script has started it; None if the daemon has started the script."""
    model_buffer: ModelBuffer
    step_event: int
    """Descriptor of the eventfd that signals each step to the daemon."""
    wake_event: int
    """Descriptor of the eventfd with which the daemon wakes a step that waits for other nodes."""
    attached: Attached
    """The daemon's answer to `Attach`, with the node's name and the settings that the trainer needs."""

    def wait_for_daemon(self) -> None:
        """Wait until the daemon has copied all published chunks of the model, and has handed out pending deltas.

        Only a staged model buffer needs this: one that holds a copy of the model instead of the model itself. Raises
        `DaemonLostError` if the daemon ends meanwhile.
        """
        header = self.model_buffer.header
        header.calls += 1
        os.eventfd_write(self.step_event, 1)
        pause_s = CALL_PAUSE_S
        while header.answered < header.calls:
            time.sleep(pause_s)  # poll, as the daemon answers in shared memory and signals no event
            pause_s = min(2 * pause_s, MAX_CALL_PAUSE_S)
            self.link.check()

    def close(self) -> None:
        """Close the socket, the model buffer and the event descriptors."""
        self.link.close()
        self.model_buffer.close()
        for fd in (self.step_event, self.wake_event):
            os.close(fd)


def connect(
    options: Mapping[str, object], *, launched: bool = False, is_later: bool = False
) -> tuple[DaemonLink, DaemonChild | None]:
    """Connect to the daemon that started this script, or start a daemon with `options`.

    Returns the link, and the daemon's process if this call has started it.

    launched: whether torchrun or another launcher has started this process, even as its only process.
    is_later: whether `--auto` joins with a later training of the script, which needs a connection of its own.
    """
    fd = trainer_fd()
    if fd is None:
        child, daemon = DaemonChild.start(options)
        return DaemonLink(daemon, child.diagnose), child
    given = [name for name, value in options.items() if value is not None]
    if given:
        warn(
            f"adpsgd_node.join() ignores the options {', '.join(given)}, because `adpsgd-node up` has started this "
            "script: give these options to `adpsgd-node up` instead"
        )
    return DaemonLink.reuse() or _daemon_link(fd, launched=launched, is_later=is_later), None


def _daemon_link(fd: int, *, launched: bool, is_later: bool) -> DaemonLink:
    """Connect to the daemon that started this script, through the inherited descriptor `fd` or a socket file.

    Only the first call in a process, and that of a later training, may use the socket file. Raises `DaemonLostError` if
    there is no connection.

    launched: whether a launcher has started this process. Launchers close inherited descriptors, so the socket file is
        preferred then.
    """
    global _connected
    path = None if _connected and not is_later else trainer_socket()
    _connected = True
    if not (launched or is_later) or path is None:
        try:
            return DaemonLink.from_descriptor(fd)
        except DaemonLostError:
            if path is None:
                raise
    try:
        return DaemonLink.from_path(path)
    except OSError as error:
        raise DaemonLostError(
            f"join() cannot connect to the `adpsgd-node up` that started this script ({path}: {error.strerror}): start "
            "the node again"
        ) from error


def attach(
    link: DaemonLink,
    child: DaemonChild | None,
    inventory: Inventory,
    training: Training,
    *,
    staged: bool = False,
    ranks: int = 1,
) -> DaemonConnection:
    """Send a description of the model to the daemon, and map the model buffer with which the daemon answers.

    The daemon creates that buffer, or has kept it from before a restart of the script. Raises `SchemaMismatchError` if
    the buffer is for a model with other tensors.

    staged: whether the model is copied to and from the model buffer, instead of living in it.
    ranks: number of processes that train in step as this node, each on a device like that of this process.
    """
    optimizer = first_scalable(training.optimizers)
    code, paths = imported_code()
    link.send(
        Attach(
            pid=os.getpid(),
            tensors=inventory.specs,
            dataset_size=training.dataset_size or 0,
            staged=staged,
            device=inventory.device_name if ranks == 1 else f"{ranks} x {inventory.device_name}",
            own=tuple(at for at, entry in enumerate(inventory.exchanged) if entry.own),
            optimizer=type(optimizer).__name__ if optimizer else "",
            adaptive=optimizer is not None and is_adaptive(optimizer),
            mostly_embeddings=is_mostly_embeddings(training.model),
            scales_rate=training.scale_lr,
            adascale=bool(training.adascale),
            adascale_given=training.adascale is not None,
            unchanged=is_unchanged(),
            settings=compared(training.optimizers),
            code=encode_imported(code),
            code_paths=tuple(os.fsencode(paths[name]) for name in sorted(code.files)),
            unseeded=unseeded(),
            ordinal=training.place.ordinal,
            origins=training.place.origins,
            round=training.place.round,
            has_resumed=training.has_resumed,
            data_sums=sums_at_join(),
        )
    )
    # Between two trainings, the daemon also writes the files of the earlier one.
    attached = link.receive(Attached, None if training.place.ordinal > 1 else ANSWER_LIMIT_S)
    link.watch(attached.daemon_pid)
    descriptors = link.take_descriptors()
    if len(descriptors) != MAX_DESCRIPTORS:
        for fd in descriptors:
            os.close(fd)
        raise WireError(
            f"{OTHER_VERSION} (the node sent {len(descriptors)} file descriptors instead of {MAX_DESCRIPTORS})"
        )
    try:
        layout = Layout.build(inventory.specs, attached.chunk_bytes)
        if layout.schema != attached.schema:
            raise SchemaMismatchError(
                "this script's model differs from the model that the node has trained so far, in the names, shapes "
                "or dtypes of its tensors. To train the changed model, stop all nodes, and start them as a new run, "
                "with a new name after --run"
            )
        kind: type[ModelBuffer] = StagedModelBuffer if staged else SharedModelBuffer
        model_buffer = kind.attach(descriptors[0], layout)
    except BaseException:
        for fd in descriptors:
            os.close(fd)
        raise
    _, step_event, wake_event = descriptors
    header = model_buffer.header
    header.busy, header.awaited, header.usual_pause_s = "", 0, 0.0  # the script may have crashed in a pause before
    if signal.getsignal(STACK_SIGNAL) is signal.SIG_DFL:  # leave the signal alone if the script handles it
        # At the daemon's signal, write the stack traces to stderr, even while no Python code can run.
        faulthandler.register(STACK_SIGNAL, file=_STDERR, all_threads=True)
    if CONFIG_FILES.folder:
        watch_folder(attached.run_id, CONFIG_FILES.folder)
    if child is not None:
        child.drain_timeout_s = model_buffer.header.drain_timeout_s
    return DaemonConnection(
        link=link,
        child=child,
        model_buffer=model_buffer,
        step_event=step_event,
        wake_event=wake_event,
        attached=attached,
    )


def _flags(options: Mapping[str, object]) -> list[str]:
    """Convert options of `join` to flags of `adpsgd-node up`: `exchanges_per_step=2` to `--exchanges-per-step=2`.

    A duration may keep the suffix `_s` that it has in the TOML file: `drain_timeout_s=60` becomes `--drain-timeout=60`.
    Pairs are joined by a colon: `edges=[("a", "b")]` becomes `--edges=a:b`. An option that is None is left out.
    """
    flags: list[str] = []
    for name, value in options.items():
        flag = (name if name.endswith("_per_s") else name.removesuffix("_s")).replace("_", "-")
        if value is None:
            continue
        if isinstance(value, bool):
            flags.append(f"--{flag}" if value else f"--no-{flag}")
        elif isinstance(value, list | tuple):
            entries = (":".join(map(str, entry)) if isinstance(entry, list | tuple) else entry for entry in value)
            flags.append(f"--{flag}={','.join(map(str, entries))}")
        elif isinstance(value, str | Real | os.PathLike):
            flags.append(f"--{flag}={value}")
        else:
            raise ConfigError(f"option {name} of join() is a {type(value).__name__}: pass a string, a number or a list")
    return flags
