"""Compose settings from a TOML file, the environment and flags; the only file that reads `ADPSGD_*` variables.

A configuration is a tree of frozen dataclasses. A field whose type is a dataclass is a group (a TOML table); any other
field is a setting. A setting's name is unique in the tree, so flags (`--chunk-bytes`) and environment variables
(`ADPSGD_CHUNK_BYTES`) do not name the group; the TOML file does (`[exchange]` `chunk_bytes`).
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import os
import re
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar, get_type_hints

from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.address import split_address
from adpsgd_node.settings.auto_options import AutoOptions
from adpsgd_node.settings.setting import SettingError, convert, shown
from adpsgd_node.settings.toml_file import read_toml

__all__ = [
    "AUTO_VARIABLE",
    "ENVIRONMENT_PREFIX",
    "JOIN_VARIABLE",
    "REPEATED_VARIABLE",
    "SCRIPT_FOLDER_VARIABLE",
    "WRITER_VARIABLE",
    "Setting",
    "auto_options",
    "child_environment",
    "compose",
    "config_path",
    "configure_grpc",
    "given_settings",
    "is_launched",
    "is_repeated",
    "join_text",
    "keep_process_on_nccl_error",
    "launched_rank",
    "mapped_address",
    "runtime_dir",
    "runtime_dirs",
    "script_folder",
    "settings",
    "supports_control_sequences",
    "trainer_fd",
    "trainer_socket",
    "wants_color",
    "writer_names",
]

ENVIRONMENT_PREFIX = "ADPSGD_"

JOIN_VARIABLE = "ADPSGD_JOIN"
AUTO_VARIABLE = "_ADPSGD_AUTO_OPTIONS"
"""Carries `AutoOptions` from a node to its script. Launchers pass the environment on to all ranks."""
REPEATED_VARIABLE = "_ADPSGD_REPEATED"
"""Set for a script whose run has begun before this start of the node, or is finished."""
SCRIPT_FOLDER_VARIABLE = "_ADPSGD_SCRIPT_FOLDER"
"""Carries the folder in which a node keeps its script's files, as the script may clear them before it joins."""
WRITER_VARIABLE = "_ADPSGD_WRITER"
"""Carries a word for the run and one for the node, by which unchanged scripts in one folder tell each other apart."""

_CONFIG = "ADPSGD_CONFIG"
_TRAINER_FD = "ADPSGD_TRAINER_FD"
_TRAINER_SOCKET = "ADPSGD_TRAINER_SOCKET"
_RESERVED = frozenset({JOIN_VARIABLE, _CONFIG, _TRAINER_FD, _TRAINER_SOCKET})
"""Variables with the prefix `ADPSGD_` that are not settings."""

_RUNTIME_NAME = "adpsgd-node"
_SESSIONS = Path("/run/user")
"""Holds the runtime folders of login sessions, one per user, named by the user id (pam_systemd(8))."""

_SERVICE_LINK = re.compile(
    r"ADPSGD_(.*_)?(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)"
)
_SERVICE_URL = re.compile(r"(tcp|udp|sctp)://.*")
"""Kubernetes sets variables like these in every pod if a Service is named `adpsgd` or `adpsgd-...`; ignore them."""

_PORT_MAPPINGS = (("PUBLIC_IPADDR", "VAST_TCP_PORT_{}"), ("RUNPOD_PUBLIC_IP", "RUNPOD_TCP_PORT_{}"))
"""Variables in which vast.ai and RunPod give a machine's public host, and the public port for one of its own."""

Config = TypeVar("Config")


@dataclass(frozen=True, slots=True)
class Setting:
    """One leaf of a configuration class."""

    path: tuple[str, ...]
    """Names of the enclosing groups, then the setting's own name."""
    type: Any
    form: Any
    """The type; `Annotated` with a unit or separator if users may write the value in several ways."""
    owner: type[Any]
    """The dataclass that has this field."""
    topic: str = ""
    """The heading under which help and manual list the setting: its group, unless its field's metadata has a `topic`.
    Empty for the other settings at the top level."""

    @property
    def name(self) -> str:
        return self.path[-1]

    @property
    def is_switch(self) -> bool:
        """Whether the setting is given as `--name` or `--no-name`, without a value."""
        return self.type in (bool, bool | None)

    @property
    def is_hidden(self) -> bool:
        """Whether the help leaves the setting out, as its group says. The manual still lists it."""
        return bool(getattr(self.owner, "is_hidden", False))

    @property
    def flag(self) -> str:
        """The command-line flag, without a unit of seconds: `--join-timeout` for `join_timeout_s`."""
        return _flag(self.name)


def _flag(name: str) -> str:
    """Return the command-line flag of a setting, without a unit of seconds: `--join-timeout` for `join_timeout_s`."""
    return "--" + (name if name.endswith("_per_s") else name.removesuffix("_s")).replace("_", "-")


@dataclass(frozen=True, slots=True)
class _SetValue:
    value: object
    source: str
    """Where the user set it: `--window`, `ADPSGD_WINDOW` or `exchange.window in node.toml`."""

    @property
    def is_empty(self) -> bool:
        return isinstance(self.value, str) and not self.value.strip()


def compose(
    config_class: type[Config],
    toml_path: Path | None,
    flags: Mapping[str, object],
    environ: Mapping[str, str] | None = None,
) -> Config:
    """Build a `config_class` from defaults, TOML file, `ADPSGD_*` and flags, in order of increasing priority.

    `flags` maps setting names to values; None means that a flag was not given. An empty value resets a setting to its
    default, even if a source of lower priority sets it.
    Raises `ConfigError` for an unknown key (naming the nearest known one), a value that does not fit (naming key,
    value, source and what was expected), and a TOML file that cannot be read.
    """
    given = _gather(config_class, toml_path, flags, environ)
    try:
        return _build(config_class, _values(config_class, given))
    except SettingError as error:
        entry = given.get(error.key)
        if entry is None:
            raise
        raise ConfigError(f"{error} (set by {entry.source})") from None


def given_settings(config_class: type[Any], toml_path: Path | None, flags: Mapping[str, object]) -> dict[str, object]:
    """Return the settings that the user has given, by name, without checking them against each other; see `compose`."""
    return _values(config_class, _gather(config_class, toml_path, flags, None))


def _gather(
    config_class: type[Any], toml_path: Path | None, flags: Mapping[str, object], environ: Mapping[str, str] | None
) -> dict[str, _SetValue]:
    """Return the value of the highest priority for each setting that some source has."""
    known = {setting.name: setting for setting in settings(config_class)}
    given: dict[str, _SetValue] = {}
    other_names: Mapping[str, str] = getattr(config_class, "other_names", {})
    removed: Collection[tuple[str, ...]] = getattr(config_class, "removed", ())
    if toml_path is not None:
        given.update(_from_toml(toml_path, known, other_names, removed))
    given.update(_from_environment(os.environ if environ is None else environ, known, other_names, removed))
    for name, value in flags.items():
        assert name in known, f"flag {name} belongs to no setting of {config_class.__name__}"
        if value is not None:
            given[name] = _SetValue(value, known[name].flag)
    return given


def _values(config_class: type[Any], given: Mapping[str, _SetValue]) -> dict[str, object]:
    """Return the values that are not empty, each as its setting's type."""
    known = {setting.name: setting for setting in settings(config_class)}
    return {name: _converted(known[name], entry) for name, entry in given.items() if not entry.is_empty}


def config_path(environ: Mapping[str, str] | None = None) -> Path | None:
    """Return the path of the TOML file named by `ADPSGD_CONFIG`; None if that is not set."""
    text = (os.environ if environ is None else environ).get(_CONFIG, "").strip()
    return Path(text) if text else None


def join_text(environ: Mapping[str, str] | None = None) -> str:
    """Return `ADPSGD_JOIN`: a join token, or the path of a file with one; empty if it is not set."""
    return _unquoted((os.environ if environ is None else environ).get(JOIN_VARIABLE, ""))


def mapped_address(port: int, environ: Mapping[str, str] | None = None) -> str:
    """Return the public `host:port` that a provider of rented machines maps to this port; empty if none says so."""
    variables = os.environ if environ is None else environ
    for host_variable, port_variable in _PORT_MAPPINGS:
        names = host_variable, port_variable.format(port)
        host, mapped = (variables.get(name, "").strip() for name in names)
        if host and mapped:
            address = f"[{host}]:{mapped}" if ":" in host else f"{host}:{mapped}"
            try:
                split_address(address)
            except ValueError:
                raise ConfigError(
                    f"{' and '.join(names)} give {shown(address)}, which is no address: give the public address of "
                    "this machine with --advertise HOST:PORT"
                ) from None
            return address
    return ""


def trainer_fd(environ: Mapping[str, str] | None = None) -> int | None:
    """Return the descriptor of the socket to the daemon that started this script; None if no daemon did."""
    text = (os.environ if environ is None else environ).get(_TRAINER_FD)
    if text is None:
        return None
    if not text.isdecimal():
        raise ConfigError(
            f"{_TRAINER_FD} = {shown(text)}: only adpsgd-node itself may set this environment variable; run "
            f"`unset {_TRAINER_FD}`, and start the script again"
        )
    return int(text)


def trainer_socket(environ: Mapping[str, str] | None = None) -> Path | None:
    """Return the path of the socket at which the daemon serves this script, as launchers close inherited descriptors.

    None: no daemon started this script.
    """
    text = (os.environ if environ is None else environ).get(_TRAINER_SOCKET)
    return Path(text) if text else None


def auto_options(environ: Mapping[str, str] | None = None) -> AutoOptions:
    """Return the options with which the node has started this script under `--auto`; else the defaults."""
    return AutoOptions.decode((os.environ if environ is None else environ).get(AUTO_VARIABLE, ""))


def is_repeated() -> bool:
    """Return whether the script may have trained at an earlier start, and so may have nothing left to train."""
    return REPEATED_VARIABLE in os.environ


def script_folder(environ: Mapping[str, str] | None = None, *, any_rank: bool = False) -> Path | None:
    """Return the folder of `SCRIPT_FOLDER_VARIABLE`; None unless a node has started this process.

    any_rank: whether ranks other than 0 get the folder, too.
    """
    text = (os.environ if environ is None else environ).get(SCRIPT_FOLDER_VARIABLE)
    return Path(text) if text and (any_rank or not launched_rank(environ)[0]) else None


def writer_names(environ: Mapping[str, str] | None = None) -> tuple[str, str]:
    """Return the two words of `WRITER_VARIABLE`; they are empty unless a node has started this process."""
    run, _, node = (os.environ if environ is None else environ).get(WRITER_VARIABLE, "").partition(" ")
    return run, node


def is_launched(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether torchrun, or `accelerate launch` for several processes, has started this one."""
    return "TORCHELASTIC_RUN_ID" in (os.environ if environ is None else environ)


def launched_rank(environ: Mapping[str, str] | None = None) -> tuple[int, int, int]:
    """Return this process's rank by torchrun or `accelerate launch`, the number of ranks, and that on this machine."""
    variables = os.environ if environ is None else environ
    # Some clusters set WORLD_SIZE for every pod; only torchrun also sets TORCHELASTIC_RUN_ID.
    names = ("RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE") if is_launched(variables) else ()
    numbers = [int(text) for name in names if (text := variables.get(name, "")).isdecimal()]
    return (numbers[0], numbers[1], numbers[2]) if len(numbers) == len(names) > 0 else (0, 1, 1)


def supports_control_sequences(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether a terminal would understand control sequences; the terminals inside editors often do not."""
    return (os.environ if environ is None else environ).get("TERM", "dumb") != "dumb"


def wants_color(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether to use colors on a terminal: not if NO_COLOR has any value (https://no-color.org)."""
    return supports_control_sequences(environ) and not (os.environ if environ is None else environ).get("NO_COLOR")


def configure_grpc() -> None:
    """Set up gRPC's C core, where the user has not. Call before importing gRPC.

    It logs nothing, as relevant problems also come back as exceptions. And it lets the system look up names: its own
    resolver knows no source but /etc/hosts and name servers, and so no `desk.local`.
    """
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")


def keep_process_on_nccl_error() -> None:
    """Make NCCL's watchdog close only its communicator when a peer is lost, instead of ending this process.

    A value set by the user stays. torch reads the variable when it creates a process group; 2 means "only abort NCCL
    communicator".
    """
    os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "2")


def child_environment(*, overrides: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return a copy of the environment for a child process, without `ADPSGD_*`; `overrides` are applied last."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
    return {**kept, **(overrides or {})}


def runtime_dir(environ: Mapping[str, str] | None = None) -> Path:
    """Create and return the folder of this user's daemon sockets: `$XDG_RUNTIME_DIR/adpsgd-node`, else one in /tmp.

    The folder is private (mode 0700), because anybody who can enter it can send requests to the daemons. The one in
    /tmp is also used if the first cannot be created, for example after the login session has ended. Raises
    `ConfigError` if the folder belongs to another user: anybody can create it first in /tmp.
    """
    base = (os.environ if environ is None else environ).get("XDG_RUNTIME_DIR", "")
    if base:
        with contextlib.suppress(OSError):  # the session has ended, or belongs to another user
            return _private(Path(base) / _RUNTIME_NAME)
    folder = _runtime_dir_without_session()
    try:
        return _private(folder)
    except OSError as error:
        raise ConfigError(
            f"cannot create {folder}, in which adpsgd-node keeps track of running nodes ({error.strerror}). Set the "
            "environment variable XDG_RUNTIME_DIR to a folder that you can write to"
        ) from None


def runtime_dirs(environ: Mapping[str, str] | None = None) -> tuple[Path, ...]:
    """Return the folders that may hold sockets of this user's daemons, that of `runtime_dir` first.

    A daemon started in another login session, or outside of any (cron, `su`), may have its socket in another folder
    than this session's. If XDG_RUNTIME_DIR is not a login session's folder, the user chose it, and it is the only one.
    Raises as `runtime_dir` does.
    """
    first = runtime_dir(environ)
    base = (os.environ if environ is None else environ).get("XDG_RUNTIME_DIR", "")
    if base and Path(base).parent != _SESSIONS:
        return (first,)
    others = (_SESSIONS / str(os.getuid()) / _RUNTIME_NAME, _runtime_dir_without_session())
    return (first, *(folder for folder in others if folder != first and _is_private(folder)))


def _runtime_dir_without_session() -> Path:
    return Path(tempfile.gettempdir()) / f"{_RUNTIME_NAME}-{os.getuid()}"


def _is_private(folder: Path) -> bool:
    """Return whether this is a folder that belongs to this user and that nobody else may enter."""
    try:
        found = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and stat.S_IMODE(found.st_mode) == 0o700


def _private(folder: Path) -> Path:
    """Create a folder that only this user may enter. Raises `OSError`, or `ConfigError` if another user owns it."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        raise ConfigError(
            f"{folder}, in which adpsgd-node keeps track of running nodes, belongs to another user or is not a folder. "
            "Set the environment variable XDG_RUNTIME_DIR to a folder of your own"
        )
    if stat.S_IMODE(found.st_mode) != 0o700 and not _made_private(folder):
        raise ConfigError(
            f"other users can enter {folder}, in which adpsgd-node keeps track of running nodes, and its permissions "
            "cannot be changed to 0700. Set the environment variable XDG_RUNTIME_DIR to a folder on a local disk"
        )
    return folder


def _made_private(folder: Path) -> bool:
    """Close a folder to other users. Returns False if its file system has no owners, like vfat and some shares."""
    try:
        folder.chmod(0o700)
        return not stat.S_IMODE(folder.stat().st_mode) & 0o077
    except OSError:
        return False


def settings(config_class: type[Any], groups: tuple[str, ...] = ()) -> Iterator[Setting]:
    """Yield the settings of a configuration class, including those of its groups."""
    hints, forms = get_type_hints(config_class), get_type_hints(config_class, include_extras=True)
    for field in dataclasses.fields(config_class):
        path = (*groups, field.name)
        if dataclasses.is_dataclass(hints[field.name]):
            yield from settings(hints[field.name], path)
        else:
            topic = field.metadata.get("topic", groups[0] if groups else "")
            yield Setting(path, hints[field.name], forms[field.name], config_class, topic)


def _build(config_class: type[Config], values: Mapping[str, object]) -> Config:
    """Create a configuration with these values, by setting name; all other settings keep their default."""
    hints = get_type_hints(config_class)
    arguments: dict[str, Any] = {}
    for field in dataclasses.fields(config_class):  # type: ignore[arg-type]
        if dataclasses.is_dataclass(hints[field.name]):
            arguments[field.name] = _build(hints[field.name], values)
        elif field.name in values:
            arguments[field.name] = values[field.name]
    return config_class(**arguments)


def _from_toml(
    path: Path, known: Mapping[str, Setting], other_names: Mapping[str, str], removed: Collection[tuple[str, ...]]
) -> dict[str, _SetValue]:
    """Return the settings in a TOML file, by name. Raises `ConfigError` for an unknown key that is not `removed`."""
    file = convert("config", Path, path)
    assert isinstance(file, Path)
    by_path = {setting.path: setting for setting in known.values()}
    groups = {setting.path[:depth] for setting in known.values() for depth in range(len(setting.path))}
    given = {}
    for key, value in _leaves(read_toml(file), (), groups):
        if key in removed:
            continue
        if key in groups:
            raise ConfigError(
                f"{key[-1]} in {path} is a section, not a setting: write [{key[-1]}] on a line of its own, "
                "and its settings on the lines below"
            )
        if key not in by_path:
            tables = {group[-1]: ".".join(group) for group in groups if group}
            names = {name: ".".join(setting.path) for name, setting in known.items()}
            raise _unknown(".".join(key), str(path), tables | names, other_names)
        given[key[-1]] = _SetValue(value, f"{'.'.join(key)} in {path}")
    return given


def _leaves(
    table: Mapping[str, object], above: tuple[str, ...], groups: Iterable[tuple[str, ...]]
) -> Iterator[tuple[tuple[str, ...], object]]:
    """Yield the path and value of each setting in a TOML table, entering only tables that are `groups`."""
    for name, value in table.items():
        path = (*above, name)
        if isinstance(value, dict) and path in groups:
            yield from _leaves(value, path, groups)
        else:
            yield path, value


def _from_environment(
    environ: Mapping[str, str],
    known: Mapping[str, Setting],
    other_names: Mapping[str, str],
    removed: Collection[tuple[str, ...]],
) -> dict[str, _SetValue]:
    """Return the settings in `ADPSGD_*` variables, by name. Raises `ConfigError` for an unknown variable."""
    variables = {ENVIRONMENT_PREFIX + name.upper(): name for name in known}
    ignored = _RESERVED | {ENVIRONMENT_PREFIX + path[-1].upper() for path in removed}
    given = {}
    for variable, text in environ.items():
        if not variable.startswith(ENVIRONMENT_PREFIX) or variable in ignored or _is_service_link(variable, text):
            continue
        if variable not in variables:
            names = {name: variable for variable, name in variables.items()}
            raise _unknown(variable, "the environment", names | {"config": _CONFIG, "join": JOIN_VARIABLE}, other_names)
        given[variables[variable]] = _SetValue(_unquoted(text), variable)
    return given


def _unquoted(text: str) -> str:
    """Remove the quotes that `docker run --env-file` and lists in a Compose file leave around a value."""
    text = text.strip()
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def _is_service_link(variable: str, text: str) -> bool:
    """Return whether this is a variable that Kubernetes sets for a Service, not a setting."""
    return bool(_SERVICE_LINK.fullmatch(variable)) or (variable.endswith("_PORT") and bool(_SERVICE_URL.match(text)))


def _unknown(key: str, source: str, known: Mapping[str, str], other_names: Mapping[str, str]) -> ConfigError:
    """Return the error for an unknown key; it suggests the key that was probably meant.

    known: the key of each setting as written in `source`, by setting name. other_names: setting names by the words that
    users try instead.
    """
    name = key.removeprefix(ENVIRONMENT_PREFIX).rpartition(".")[2].lower().replace("-", "_")
    if (meant := other_names.get(name, "")) in known:
        advice = f"did you mean {known[meant]} ({_flag(meant)})?"
    elif near := [name] if name in known else difflib.get_close_matches(name, known, 1):
        advice = f"did you mean {known[near[0]]}?"
    else:
        advice = f"known settings are {', '.join(sorted(known.values()))}"
    return ConfigError(f"unknown setting {key} in {source}: {advice}")


def _converted(setting: Setting, given: _SetValue) -> object:
    """Return a value as its setting's type. Raises `ConfigError` that says where the value was set."""
    try:
        return convert(setting.name, setting.form, given.value)
    except SettingError as error:
        raise ConfigError(f"{error} (set by {given.source})") from None
