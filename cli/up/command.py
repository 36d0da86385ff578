"""Start a node: the daemon and, under it, the user's script."""

from __future__ import annotations

import gc
import os
import re
import shlex
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import typer

from adpsgd_cli.up.misplaced_options import misplaced_option_warnings
from adpsgd_cli.up.ranks import with_ranks
from adpsgd_node.config import JOIN_VARIABLE, compose, config_path, configure_grpc, given_settings, join_text
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.script.console_command import find_command
from adpsgd_node.daemon.script.identity import LAUNCHERS, find_module
from adpsgd_node.errors import ConfigError

DEFAULT_SCRIPT = ("-m", "adpsgd_node.tasks.digits")
_INTERPRETER = re.compile(r"python[\d.]*t?")
"""File names of Python itself, such as python3.13t."""

IsModule = Annotated[bool, typer.Option("-m", help="SCRIPT is a module name, as with python -m.")]
ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE.toml",
        help="TOML file with settings; ADPSGD_* variables override it, options override both.",
    ),
]
Invites = Annotated[
    bool,
    typer.Option("--invite", help="Let other machines join: make a key, listen on all interfaces, print a join token."),
]
TokenFile = Annotated[
    str | None,
    typer.Option(
        "--join", metavar="FILE", help=f"Join the run of the token in FILE; {JOIN_VARIABLE} takes the token itself."
    ),
]


def up(
    script: Annotated[
        str | None,
        typer.Argument(
            metavar="SCRIPT",
            help="Python script or console command to run; default: the digits example.",
            show_default=False,
        ),
    ] = None,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="ARGS", help="Arguments for the script, passed on unchanged.", show_default=False),
    ] = None,
    module: IsModule = False,
    config: ConfigFile = None,
    invite: Invites = False,
    join: TokenFile = None,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Start the run again, untrained; its old files are moved, not deleted.")
    ] = False,
    per_gpu: Annotated[
        bool, typer.Option("--per-gpu", help="Start a node for each GPU of this machine; one signal stops all.")
    ] = False,
    ranks: Annotated[
        str | None,
        typer.Option(
            "--ranks",
            metavar="INT|auto",
            help="Start SCRIPT as so many processes that train in step (DistributedDataParallel), as torchrun does; "
            "auto: one for each GPU.",
        ),
    ] = None,
    trainer_fd: Annotated[int | None, typer.Option("--trainer-fd", hidden=True)] = None,
    **given: object,
) -> None:
    """Start a node and run SCRIPT with it; without SCRIPT, train on handwritten digits as an example.

    Options come before SCRIPT: everything after it goes to the script.

    Each setting can also be given in a TOML file or an environment variable: --run is ADPSGD_RUN.
    """
    file = config if config is not None else config_path()
    command = None if trainer_fd is not None else find_script(script, arguments or (), module=module)
    notes = [*misplaced_option_warnings(command or ())]
    if ranks is not None and command is not None:
        if per_gpu:
            raise ConfigError(
                "--per-gpu starts a node for each GPU, and --ranks one node for all: give only one of them"
            )
        command = with_ranks(command, ranks)
    configure_grpc()
    joins = bool(join or join_text())
    if fresh and joins:
        raise ConfigError(
            "--fresh cannot be used with a join token: give it on the first machine, and this machine follows"
        )
    given = with_token_or_invitation(file, given, join, invite=invite)
    node_config = compose(NodeConfig, file, given)
    if join and not os.path.exists(os.path.expanduser(join)):
        notes.append(f"other users of this machine can read the token in --join: give it in {JOIN_VARIABLE} or a file")
    if joins and "name" not in given_settings(NodeConfig, file, given):
        from adpsgd_cli.up.own_name import own_name

        given["name"] = own_name(node_config)
        node_config = compose(NodeConfig, file, given)
    if per_gpu and command is not None:
        from adpsgd_cli.per_gpu.local_node import plan_nodes, run_nodes
        from adpsgd_cli.per_gpu.usable_gpu import usable_gpus

        nodes = plan_nodes(usable_gpus(), file, given)
        if fresh:
            _start_fresh([compose(NodeConfig, file, node.given) for node in nodes])
        raise typer.Exit(run_nodes(nodes, file, command, invite=invite))
    if fresh:
        _start_fresh([node_config])

    gc.disable()  # imports leave no garbage, and looking for it takes a sixth of the time
    from adpsgd_node.daemon.app import run  # late: --help must not import gRPC

    gc.enable()

    raise typer.Exit(run(node_config, command, trainer_fd, notes=notes, invites=invite))


def with_token_or_invitation(
    file: Path | None, given: dict[str, object], join: str | None, *, invite: bool
) -> dict[str, object]:
    """Return the options with those that follow from `--invite` or a join token. join: the value of `--join`."""
    text = join or join_text()
    if not text and not invite:
        return given
    from adpsgd_cli.up.joining import read_token, with_key  # late: only nodes with a key need cryptography

    return with_key(file, given, read_token(text, "--join" if join else JOIN_VARIABLE) if text else None)


def _start_fresh(nodes: list[NodeConfig]) -> None:
    from adpsgd_cli.reset import start_fresh  # late: --help must not import numpy

    start_fresh(nodes)


def find_script(script: str | None, arguments: Iterable[str], *, module: bool) -> tuple[str, ...]:
    """Return the arguments with which python runs the script. Raises `ConfigError` if there is no such script."""
    if script is None:
        if module:
            raise ConfigError("-m needs the name of a module: adpsgd-node up -m MODULE [ARGS...]")
        _, script = DEFAULT_SCRIPT
        module = True
    if not module and script in LAUNCHERS and not Path(script).is_file():
        script, module = LAUNCHERS[script], True
    if module:
        if find_module(script) is None:
            raise ConfigError(
                f"no module named {script} is installed or in the current folder: start adpsgd-node in the folder that "
                "contains it"
            )
        return ("-m", script, *arguments)
    if _INTERPRETER.fullmatch(Path(script).name):
        raise ConfigError(
            f"{script} is not a training script: leave out the word {script}, as adpsgd-node starts Python itself"
        )
    return (_find_file(script), *arguments)


def _find_file(script: str) -> str:
    """Return the file of a script, or of a console command. Raises `ConfigError` if Python cannot run it."""
    path = Path(script)
    if path.is_file():
        if path.suffix.lower() == ".ipynb":
            raise ConfigError(
                f"{script} is a notebook, and a node runs a script: convert the notebook with `jupyter nbconvert --to "
                f"script {shlex.quote(script)}`, remove the lines with get_ipython() from {path.with_suffix('.py')}, "
                "and give that file instead. In a running notebook, adpsgd_node.join() starts a node by itself"
            )
        return script
    if (command := find_command(script)) is not None:
        return command
    if path.is_dir():
        raise ConfigError(f"script {script} is a folder: give the path of your training script")
    if (program := shutil.which(script)) is not None:
        raise ConfigError(
            f"{script} ({program}) is not written in Python, so a node cannot run it: give the Python script or "
            f"command that {script} would start"
        )
    raise ConfigError(
        f"script {script} does not exist in {Path.cwd()}: give the path of your training script"
        + ", or the name of a command in PATH" * (path.name == script and not path.suffix)
    )
