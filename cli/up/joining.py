"""Turn `--invite` or a join token into ordinary settings. Those that the user has given stay as they are."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from pathlib import Path

from adpsgd_node.config import JOIN_VARIABLE, compose, given_settings, mapped_address
from adpsgd_node.daemon.config.join_token import MAX_TOKEN_LENGTH, JoinToken, decode_token, has_token
from adpsgd_node.daemon.config.settings import DEFAULT_LISTEN, HTTP_PORT_OFFSET, NodeConfig, split_address
from adpsgd_node.daemon.membership.own_address import is_own_host
from adpsgd_node.errors import ConfigError
from adpsgd_node.net.tls.run_key import RunKey, new_key, write_keys
from adpsgd_node.settings.seed import parse_seed
from adpsgd_node.text import read_text

KEY_FILE = "run.key"
PORT = split_address("listen", DEFAULT_LISTEN)[1]

Given = dict[str, object]


def read_token(text: str, source: str) -> JoinToken:
    """Return the token in a text, or in the file that the text names. Raises `ConfigError`.

    source: `--join`, or the environment variable.
    """
    path = Path(os.path.expanduser(text))
    if not os.path.exists(path):
        if not has_token(text):  # the text may be a token without its beginning, so it is not shown
            raise ConfigError(
                f"{source} is neither a whole join token nor the path of a file that exists: copy the whole line "
                "again; `adpsgd-node invite` prints it on a machine of the run"
            )
        return decode_token(text, source)
    try:
        return decode_token(read_text(path, 4 * MAX_TOKEN_LENGTH), str(path))
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read the join token in {path}: {getattr(error, 'strerror', error)}") from None


def with_key(file: Path | None, given: Mapping[str, object], token: JoinToken | None) -> Given:
    """Return the options of a node that invites others, or that joins by `token`; write its key file if there is none.

    file: the settings file. Raises `ConfigError`.
    """
    named = given_settings(NodeConfig, file, given)
    defaults: Given = {"listen": f"0.0.0.0:{PORT}", "key_file": KEY_FILE}
    if token is not None:
        # A file of its own for each run. After `key rotate` it has the new key, and the same command still works.
        defaults |= {**token.settings, "key_file": f"run-{token.keys[0].fingerprint}.key"}
        defaults["seeds"] = ",".join(token.addresses)
    if named.get("insecure") or "tls_cert" in named:
        other = "--insecure" if named.get("insecure") else "--tls-cert"
        raise ConfigError(
            f"{'--invite' if token is None else JOIN_VARIABLE} protects the run with a key, so it cannot be used with "
            f"{other}: leave out one of the two"
        )
    options = {**given, **{name: value for name, value in defaults.items() if name not in named}}
    network = compose(NodeConfig, file, options).network
    if not network.advertise and (mapped := mapped_address(split_address("listen", network.listen)[1])):
        options["advertise"] = mapped
    elif token is not None and not named.keys() & {"listen", "advertise"} and not _has_usual_port(network.seeds):
        options["listen"] = "0.0.0.0:0"
    assert network.key_file is not None, "it has a default here"
    _provide_key(network.key_file, (new_key(),) if token is None else token.keys)
    return options


def _has_usual_port(seeds: tuple[str, ...]) -> bool:
    """Return whether the usual ports are free for this node, also after a seed on this machine has started again."""
    if any(seed.port == PORT and is_own_host(seed.host) for seed in map(parse_seed, seeds)):
        return False
    try:
        for port in (PORT, PORT + HTTP_PORT_OFFSET):
            socket.create_server(("", port)).close()
    except OSError:
        return False
    return True


def _provide_key(path: Path, keys: tuple[RunKey, ...]) -> None:
    """Write the key file unless it exists."""
    try:
        if not path.exists():
            write_keys(path, keys, replace=False)
    except ConfigError as error:
        if not path.exists():  # else another node in this folder has written it just now
            raise ConfigError(f"{error}. Give another place for the run's key with --key-file") from None
