"""Start a node: the daemon and, under it, the user's script.

This file also prepares the script's command line. It finds the script, and with `--ranks` has torchrun start the script
as several ranks of one node. Options of `up` that were typed after the script go to the script, so the user is warned
if the script does not seem to know them.
"""

from __future__ import annotations

import ast
import gc
import itertools
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, NamedTuple
from warnings import catch_warnings

import typer

from adpsgd_cli.up.script_source import source_of, with_imports
from adpsgd_node.config import JOIN_VARIABLE, compose, config_path, given_settings, join_text, settings
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.lifecycle.lost_folder import pop_lost_folder
from adpsgd_node.daemon.run.next_commands import again_command, as_options, child_variables
from adpsgd_node.daemon.script.identity import LAUNCHERS, entry_point, find_command, find_module, script_file
from adpsgd_node.daemon.script.typed_command import TYPED_VARIABLE
from adpsgd_node.errors import ConfigError, JoinError
from adpsgd_node.system.processor import usable_processors
from adpsgd_node.text import join_names

DEFAULT_SCRIPT = ("-m", "adpsgd_node.tasks.digits")
_INTERPRETER = re.compile(r"python[\d.]*t?")
"""File names of Python itself, such as python3.13t."""
_IN_A_SHELL_SCRIPT = "In a shell script, write `adpsgd-node up` and its options in place of `python` where it trains"
_SHELL = re.compile(r"#![^\n]*[/ ](ba|da|z|k|c|tc|fi)?sh\b")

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

_FLAG_DERIVING_PARSERS = re.compile(
    r"\b(HfArgumentParser|TrlParser|LightningCLI|typer|tyro|fire|jsonargparse|simple_parsing|pydantic_settings|draccus|absl)\b"
)
"""Parsers that derive an option such as `--epochs` from a variable named epochs."""

THREADS = "OMP_NUM_THREADS"
PREFIX = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"
"""Environment variable of torchrun: what stands before each line of a rank."""
MACHINES = "PET_NNODES"
"""Environment variable of torchrun: on how many machines it starts ranks."""
AUTO = "auto"


def misplaced_option_warnings(command: Sequence[str], more: Sequence[str] = ()) -> list[str]:
    """Return a warning if a script gets options of `up` that it does not seem to know, else an empty list.

    more: further options of the calling command.
    """
    path = script_file(command)
    if path is not None and entry_point(str(path)):
        return []  # the file of an installed command does not show which options the command knows
    is_module = command[:1] == ("-m",)
    start = 2 if is_module else 1  # index of the script's first argument
    arguments = command[start:]
    words = sys.argv[1:]
    before = words[1 : len(words) - len(arguments) - 1]  # the options typed before the script
    given_to_node = {word.partition("=")[0] for word in before}
    options = [flag for flag in _node_options(arguments, more) if flag not in given_to_node]
    if not options:
        return []
    script = command[start - 1]
    is_own_module = is_module and script not in LAUNCHERS.values()
    source = "" if path is None else with_imports(path, script.partition(".")[0] if is_own_module else "")
    unknown = list(dict.fromkeys(flag for flag in options if not _takes(source, flag)))
    if not unknown:
        return []
    # The script keeps its arguments. A library may parse them, and the script would then train with a default instead.
    return [
        f"options after the script go to the script, but {script} does not seem to know {join_names(unknown)}. "
        "If the script rejects that, move it before the script. To give it to both the node and the script, type it "
        "before and after the script"
    ]


def _node_options(arguments: Sequence[str], more: Sequence[str]) -> list[str]:
    """Return the options of `up` among a script's arguments, without their values, which may be secrets."""
    known = {setting.flag for setting in settings(NodeConfig)}
    known |= {"--config", "--per-gpu", "--ranks", "--invite", "--fresh", "--detach", *more}
    flags = (word.partition("=")[0] for word in itertools.takewhile(lambda word: word != "--", arguments))
    return [flag for flag in flags if flag in known]


def _takes(source: str, flag: str) -> bool:
    """Return whether a script's source suggests that it takes an option.

    The source mostly shows this, as a parser is either given the options' names, or derives them from variables.
    """
    name = flag.removeprefix("--").replace("-", "[-_]")
    if re.search(rf"--{name}\b", source):
        return True
    return bool(re.search(rf"\b{name}\b", source) and _FLAG_DERIVING_PARSERS.search(source))


def with_ranks(command: Sequence[str], ranks: str) -> tuple[str, ...]:
    """Return the arguments with which python starts `command` as so many ranks. Raises `ConfigError`.

    Also sets environment variables, unless the user has set them: the output lines of ranks other than 0 begin with
    their rank, and each rank gets its part of the processors.
    """
    if command[:2] in [("-m", module) for module in LAUNCHERS.values()]:
        raise ConfigError(f"{command[1]} starts the ranks itself: leave out --ranks, or start the script without it")
    count = _count(ranks)
    os.environ.setdefault(PREFIX, "[rank ${rank}] ")
    os.environ.setdefault(THREADS, str(max(1, usable_processors(os.environ) // count)))
    if MACHINES in os.environ:  # Kubeflow's number counts the nodes, and torchrun would wait for their ranks
        os.environ[MACHINES] = "1"
    # torchrun takes ranks of one digit only, so with more, the lines of rank 0 are marked too.
    tee = "3" if count > 10 else ",".join(f"{rank}:3" for rank in range(1, count))
    # Without an address, it connects to the machine's name, which may not resolve.
    options = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={count}", *[f"--tee={tee}"] * (count > 1)]
    flag, rest = (command[:1], command[1:]) if command[0] == "-m" else ((), command)
    # Without the dashes, torchrun refuses options of the script that are like several of its own, such as --run.
    return ("-m", LAUNCHERS["torchrun"], *options, *flag, "--", *rest)


def _count(ranks: str) -> int:
    """Return the number of ranks that the user asks for. Raises `ConfigError`."""
    if ranks.strip().lower() == AUTO:
        from adpsgd_cli.per_gpu.usable_gpu import usable_gpus

        gpus = usable_gpus(f"--ranks {AUTO}")
        if len(gpus) > 1 and any(name.startswith("MIG-") for name in gpus):
            raise ConfigError(
                f"--ranks {AUTO}: a script's ranks cannot use several MIG instances; start a node on each by --per-gpu"
            )
        return len(gpus)
    if not ranks.strip().isdecimal() or not int(ranks):
        raise ConfigError(f"--ranks {ranks}: expected a number of processes, or {AUTO} for one on each GPU")
    return int(ranks)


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
    detach: Annotated[
        bool,
        typer.Option("--detach", help="Return once the node trains; it runs on in the background, without a terminal."),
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
    joins = bool(join or join_text())
    if fresh and joins:
        raise ConfigError(
            "--fresh cannot be used with a join token: give it on the first machine, and this machine follows"
        )
    typed, given = given, dict(with_token_or_invitation(file, given, join, invite=invite))
    node_config = compose(NodeConfig, file, given)
    warnings: list[str] = []
    lost = pop_lost_folder()
    if lost is not None:
        from adpsgd_cli.up.new_host import after_loss

        moved, warning = after_loss(node_config, lost)
        given, warnings = given | moved | {"drop_own_model": False}, [warning]
        node_config = compose(NodeConfig, file, given)
    elif joins:
        from adpsgd_cli.up.joining import token_warnings

        warnings = token_warnings(join)
        if "name" not in given_settings(NodeConfig, file, given):
            given["name"] = _name_in_run(node_config, _added(typed, given))
            node_config = compose(NodeConfig, file, given)
    elif _has_folders(node_config, per_gpu=per_gpu):
        from adpsgd_cli.up.new_host import choose_name

        is_child = TYPED_VARIABLE in os.environ  # of `--per-gpu` or `--detach`, whose parent has made the choice
        is_named = is_child or "name" in given_settings(NodeConfig, file, given)
        may_copy = not (is_child or fresh or node_config.checkpoint.drop_own_model)
        chosen = choose_name(node_config, is_named=is_named, per_gpu=per_gpu, may_copy=may_copy)
        warnings = [chosen.warning] if chosen.warning else []
        if chosen.name != node_config.name:  # `--invite` then finds the key that belongs to that node's folder
            given = dict(with_token_or_invitation(file, typed | {"name": chosen.name}, join, invite=invite))
            node_config = compose(NodeConfig, file, given)
    from_token = _added(typed, given) if joins else {}
    if command is not None and (per_gpu or detach):
        for warning in warnings:  # the new processes get neither the token nor the choice of a name
            print(f"adpsgd-node: {warning}", file=sys.stderr)
        how = _Start(invite=invite, fresh=fresh, per_gpu=per_gpu, detach=detach)
        raise typer.Exit(_start_children(file, given, command, child_variables(from_token), how))
    again = again_command(node_config, from_token)
    if lost is None:
        _reset_if_wanted([node_config], command, fresh=fresh)

    gc.disable()  # imports leave no garbage, and looking for it takes a sixth of the time
    from adpsgd_node.daemon.app import run  # late: --help must not import gRPC

    gc.enable()

    raise typer.Exit(run(node_config, command, trainer_fd, notes=notes + warnings, invites=invite, again=again))


def _has_folders(config: NodeConfig, *, per_gpu: bool) -> bool:
    """Return whether there are folders of nodes to choose from."""
    if config.output is not None and not per_gpu:  # that folder does not depend on the name
        return False
    return any((config.output or config.folder.parent).glob("*/"))


class _Start(NamedTuple):
    """The switches of `up` that are not settings."""

    invite: bool
    fresh: bool
    per_gpu: bool
    detach: bool


def _start_children(
    file: Path | None, given: dict[str, object], command: Sequence[str], environment: Mapping[str, str], how: _Start
) -> int:
    """Start the nodes of `--per-gpu` or `--detach` in processes of their own. Returns the exit code."""
    from adpsgd_cli.per_gpu.local_node import plan_nodes, run_nodes
    from adpsgd_cli.per_gpu.usable_gpu import usable_gpus
    from adpsgd_node.daemon.runtime.stop import SSH_HINT, ends_with_ssh

    nodes = plan_nodes(usable_gpus(), file, given) if how.per_gpu else []
    configs = [compose(NodeConfig, file, each) for each in [node.given for node in nodes] or [given]]
    _reset_if_wanted(configs, command, fresh=how.fresh)  # here, as it may ask the user
    if how.detach:
        from adpsgd_cli.up.detach import run_detached

        options = [*[f"--config={file}"] * (file is not None), *["--invite"] * how.invite, *["--per-gpu"] * how.per_gpu]
        return run_detached([*options, *as_options(given), *command], environment, configs, invite=how.invite)
    if TYPED_VARIABLE not in os.environ and ends_with_ssh():
        print(f"adpsgd-node: {SSH_HINT}", file=sys.stderr)
    return run_nodes(nodes, file, command, environment, invite=how.invite)


def _added(typed: Mapping[str, object], given: Mapping[str, object]) -> dict[str, object]:
    """Return the options in `given` that the user has not typed."""
    return {name: value for name, value in given.items() if typed.get(name) is None}


def _name_in_run(config: NodeConfig, from_token: Mapping[str, object]) -> str:
    """Return the name of a node that joins by token. Raises `JoinError`, whose message names a command."""
    from adpsgd_cli.up.joining import own_name

    try:
        return own_name(config)
    except JoinError as error:
        if "adpsgd-node " in str(error):
            raise
        raise type(error)(f"{error}. To try again, type: {again_command(config, from_token).shown}") from None


def with_token_or_invitation(
    file: Path | None, given: dict[str, object], join: str | None, *, invite: bool
) -> dict[str, object]:
    """Return the options with those that follow from `--invite` or a join token. join: the value of `--join`."""
    text = join or join_text()
    if not text and not invite:
        return given
    from adpsgd_cli.up.joining import read_token, with_key  # late: only nodes with a key need cryptography

    return with_key(file, given, read_token(text, "--join" if join else JOIN_VARIABLE) if text else None)


def _reset_if_wanted(nodes: list[NodeConfig], command: Sequence[str] | None, *, fresh: bool) -> None:
    """Reset the run for `--fresh`, or if its experiment has changed and the user chooses a new run."""
    from adpsgd_cli.reset import start_fresh  # late: --help must not import numpy
    from adpsgd_cli.up.question import wants_new_run

    if fresh:
        start_fresh(nodes)
    elif command is not None and TYPED_VARIABLE not in os.environ and wants_new_run(nodes, command):
        start_fresh(nodes, confirmed=True)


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
        if _is_other_language(path):
            raise ConfigError(
                f"{script} is not written in Python, so a node cannot run it. {_IN_A_SHELL_SCRIPT}, and type: "
                f"{shlex.quote(os.path.join('.', path)) if os.access(path, os.X_OK) else shlex.join(['bash', script])}"
            )
        return script
    if (command := find_command(script)) is not None:
        return command
    if path.is_dir():
        raise ConfigError(f"script {script} is a folder: give the path of your training script")
    if (program := shutil.which(script)) is not None:
        raise ConfigError(
            f"{script} ({program}) is not written in Python, so a node cannot run it: give the Python script or "
            f"command that {script} would start. {_IN_A_SHELL_SCRIPT}"
        )
    raise ConfigError(
        f"script {script} does not exist in {Path.cwd()}: give the path of your training script"
        + ", or the name of a command in PATH" * (path.name == script and not path.suffix)
    )


def _is_other_language(path: Path) -> bool:
    """Return whether a file says that it is a shell script, and Python cannot parse it.

    Neither suffices: pip writes commands that a shell and Python can both run, and a script may have a syntax error.
    """
    source = source_of(path)
    if path.suffix == ".py" or not (path.suffix in (".sh", ".bash", ".slurm", ".sbatch") or _SHELL.match(source)):
        return False
    try:
        with catch_warnings(action="ignore"):
            ast.parse(source)
    except (SyntaxError, ValueError):
        return True
    return False
