"""Write a settings file for a node, and the run's key; ask for what the options leave open."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import shlex
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from adpsgd_node.config import compose
from adpsgd_node.daemon.config.private_folder import KEY_FILE, RUNS, prepare_key_folder, usual_key_file
from adpsgd_node.daemon.config.settings import NodeConfig, default_name, split_address
from adpsgd_node.daemon.membership.own_address import own_address
from adpsgd_node.errors import AdpsgdError, ConfigError
from adpsgd_node.system.utf8 import as_utf8

PORT = 7400
IPV6 = 6
ANY_LOCAL_PORT = "127.0.0.1:0"
DEFAULT_RUN = "default"


def init(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="Settings file to write.")] = Path("node.toml"),
    run: Annotated[str | None, typer.Option("--run", metavar="NAME", help="Name of the run.")] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="Name of this node; default: the host name.")
    ] = None,
    address: Annotated[
        str | None,
        typer.Option("--address", metavar="HOST[:PORT]", help="Address at which other machines reach this one."),
    ] = None,
    local: Annotated[
        bool, typer.Option("--local", help="All nodes run on this machine, so they need no address and no key.")
    ] = False,
    seeds: Annotated[
        str | None,
        typer.Option("--seeds", metavar="HOST:PORT,...", help="Running nodes to join; default: none, start a new run."),
    ] = None,
    key_file: Annotated[
        str | None,
        typer.Option("--key-file", metavar="FILE", help="File with the run's key; created for a new run."),
    ] = None,
    samples: Annotated[
        str | None,
        typer.Option("--samples", metavar="N", help="Train until all nodes together have processed N samples."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Ask nothing; use the defaults.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite FILE without asking.")] = False,
) -> None:
    """Write a settings file for a node, and the run's key.

    Then start the node with `adpsgd-node up --config FILE`. On a terminal, this command asks for what the options leave
    open; elsewhere it uses the defaults. An existing key is kept.

    Exit codes: 0 written; 1 you chose to keep the existing FILE; 2 wrong options, or FILE exists and there is no
    terminal to ask on.
    """
    asker = _Asker(not yes and sys.stdin.isatty())
    if file.exists() and not force:
        if not asker.asks:
            raise ConfigError(f"{file} exists already: add --force to overwrite it")
        if not typer.confirm(f"{file} exists. Overwrite it?"):
            raise AdpsgdError(f"nothing was written: {file} stays as it is")
    run = asker.text("Name of the run", run, DEFAULT_RUN)
    local = local or (address is None and not asker.agrees("Are there nodes on other machines?"))
    network = {} if local else _network_of(asker.text("Address at which they reach this one", address, own_address()))
    joined = asker.text("Nodes to join, as HOST:PORT (leave empty to start a new run)", seeds, "")
    if joined:
        network |= {"seeds": joined} | ({"listen": ANY_LOCAL_PORT} if local else {})
    key = None
    if not local:
        new = key_file or usual_key_file(Path(RUNS, DEFAULT_RUN, default_name()))  # the same for all runs and nodes
        key = Path(asker.text("File with the run's key", key_file, KEY_FILE) if joined else new)
        network["key_file"] = str(key.expanduser().absolute())
        if joined and not key.exists():
            raise ConfigError(
                f"{key} does not exist: copy the run's key to this file from a machine on which one of these nodes "
                f"runs: {joined}"
            )
    name = asker.text("Name of this node", name, default_name() + ("-2" if local and joined else ""))
    samples = asker.text("Samples for all nodes together (leave empty to train until the script ends)", samples, "")
    # Check all settings before anything is written.
    config = compose(NodeConfig, None, {"run": run, "name": name, "samples": samples, **network}, {})
    about_key = "" if key is None else _provide_key(key)
    _write(file, _to_toml(config))
    print(f"wrote {file}{about_key}")
    print("\n".join(_next_steps(file, config)))


@dataclass(frozen=True, slots=True)
class _Asker:
    """Asks the user, or uses the default."""

    asks: bool

    def text(self, question: str, given: str | None, default: str) -> str:
        """Return the option that was given, else the user's answer, or `default` if nothing is asked."""
        if given is not None:
            return given
        return str(typer.prompt(question, default=default, show_default=bool(default))) if self.asks else default

    def agrees(self, question: str) -> bool:
        """Return the user's answer to a yes-or-no question; yes if nothing is asked."""
        return not self.asks or typer.confirm(question, default=True)


def _network_of(address: str) -> dict[str, str]:
    """Return the network settings of a node that others reach at `address`. Raises `ConfigError`."""
    if not address:
        raise ConfigError(
            "this machine has no network address: if all nodes are to run on this machine, add --local. Otherwise "
            "give the address of this machine with --address"
        )
    with contextlib.suppress(ValueError):  # it is a host name, or has a port
        address = f"[{address}]" if ipaddress.ip_address(address).version == IPV6 else address
    if ":" not in address or address.endswith("]"):
        address = f"{address}:{PORT}"
    _, port = split_address("address", address)
    return {"listen": f"0.0.0.0:{port}", "advertise": address}  # a cloud machine cannot listen on its public address


def _provide_key(path: Path) -> str:
    """Create the run's key, or check that the existing one can be read. Returns the end of the message on it."""
    from adpsgd_node.net.tls.run_key import new_key, read_keys, write_keys  # late: --help does not need it

    if path.exists():
        return f", which uses the existing key {read_keys(path)[0].fingerprint} in {path}"
    prepare_key_folder(path)
    made = new_key()
    write_keys(path, (made,), replace=False)
    return f", and {path} with the run's new key, which encrypts traffic between nodes"


def _to_toml(config: NodeConfig) -> str:
    """Return the settings that this command asks for, as TOML."""
    network = config.network
    _, http_port = split_address("http", network.http_address)
    lines = [
        "# Settings of one node: adpsgd-node up --config FILE train.py",
        "# All settings: adpsgd-node up --help-all",
        f"run = {_quoted(config.run)}",
        f"name = {_quoted(config.name)}",
        "",
        "[network]",
        f"listen = {_quoted(network.listen)}",
    ]
    if network.advertise:
        lines += [
            f"advertise = {_quoted(network.advertise)}  # the address that other nodes connect to",
            f"key_file = {_quoted(str(network.key_file))}  # the same on every node",
            f'# http = "0.0.0.0:{http_port}"  # shows the status page to other machines, without a password',
        ]
    if network.seeds:
        lines.append(f"seeds = [{', '.join(map(_quoted, network.seeds))}]")
    if config.target.samples is not None:
        lines += ["", "[target]", f"samples = {config.target.samples}  # of all nodes together"]
    return "\n".join(lines) + "\n"


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _write(path: Path, text: str) -> None:
    if as_utf8(text) != text:
        raise ConfigError(f"cannot write {path}: TOML has no place for a path that is not UTF-8. Give another path")
    try:
        path.write_text(text, "utf-8")
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None


def _next_steps(file: Path, config: NodeConfig) -> list[str]:
    """Return the commands to type next: here, and for the next node."""
    network = config.network
    seed = network.advertise or (network.seeds[0] if network.seeds else network.listen)
    run = [] if config.run == DEFAULT_RUN else ["--run", config.run]
    start = "Start this node, which trains until the run's target is reached:" if network.seeds else "Start this node:"
    invite = " --invite" * bool(network.advertise and not network.seeds)
    steps = [start, f"  adpsgd-node up --config {shlex.quote(str(file))}{invite} --auto train.py"]
    if network.seeds and network.advertise:  # the first machine prints how others join
        return steps
    if not network.advertise:
        command = ["adpsgd-node", "init", "--local", *run, "--seeds", seed, "second.toml"]
        return [*steps, "For another node on this machine:", f"  {shlex.join(command)}"]
    return [*steps, "It prints the command that adds another machine; so does `adpsgd-node invite`."]
