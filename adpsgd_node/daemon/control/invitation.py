"""Build the command that adds a node to the run: with a join token if the run has a key, otherwise with options."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

from adpsgd_node.config import ENVIRONMENT_PREFIX, JOIN_VARIABLE, Setting, settings
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.config.settings import DEFAULT_LISTEN, NodeConfig
from adpsgd_node.daemon.config.shared_settings import PROTECTION, SHARED, changed_settings
from adpsgd_node.daemon.membership.own_address import out_of_reach
from adpsgd_node.daemon.membership.reachability import is_undecided
from adpsgd_node.daemon.membership.wsl import wsl_advice
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.script.identity import as_typed
from adpsgd_node.daemon.script.typed_command import without_arguments
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import Address, numbered_name
from adpsgd_node.net.interfaces import Rank, interface_addresses
from adpsgd_node.settings.address import is_loopback, is_wildcard, join_address, split_address
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import shell_join

MAX_ADDRESSES = 12
"""Most addresses in a token, which must stay short enough to copy."""
MAX_OF_MEMBERS = 4
"""Most of these that lead to other members, through which a machine can join after this one has gone."""
HEADING = "To add a machine, run this there. Keep it secret: it holds the run's key."
BY_COMMAND = "to add a machine, run `adpsgd-node invite` on this one, which prints the command for that machine"


async def invite(node: DaemonNode, command: Sequence[str] | None, show: Callable[[str], None] | None) -> None:
    """Print or log the instructions for adding a node, and warn if a seed cannot connect to this node.

    command: as for `invitation`. show: writes a line to the terminal alone, for the token; None: log no token.
    """
    log, address = EventLog("membership"), node.session.membership.swim.self_member.address
    if not is_undecided(node.config) and (seed := await out_of_reach(node.config.network, address)):
        log.warning(
            f"the node at {seed}, which --seeds names, is on another machine, and cannot connect to this node at "
            f"{address}, an address for this machine alone: start this node again with --listen 0.0.0.0:7400 and the "
            "--key-file of the other nodes"
        )
    await node.watch.until(lambda: node.phase is not Phase.JOINING)
    if node.run_store.is_finished:
        return
    if (show is not None or not node.config.network.seeds) and (advice := wsl_advice(address)):
        log.warning(advice)
    if show is not None:
        try:
            show(f"{HEADING}\n  {join_command(node, command)}")
        except ConfigError as error:
            log.warning(str(error))
    elif node.session.membership.started_run:
        for sentence in invitation(node.config, address, command):
            log.info(sentence)


def join_command(node: DaemonNode, command: Sequence[str] | None) -> str:
    """Return the shell command, with a token, that starts a node on another machine. Raises `ConfigError`."""
    config, own = node.config, node.session.membership.swim.self_member
    if config.network.key_file is None:
        raise ConfigError(
            f"{config.name} has no --key-file, and a join token needs the run's key: start the node again with --invite"
            if not config.network.secure
            else "a join token needs a run with a key, but this run uses certificates: give the next machine its own "
            "certificate, and --seeds"
        )
    from adpsgd_node.daemon.config.join_token import JoinToken, encode_token  # late: they need cryptography
    from adpsgd_node.net.tls.run_key import read_keys

    token = JoinToken(
        keys=read_keys(config.network.key_file),
        addresses=token_addresses(config, own, node.session.membership.peers(), node.transport.dialed),
        settings={setting.name: value for setting, value in changed_settings(config, SHARED)},
    )
    start = "python SCRIPT" if command is None else shell_join(["adpsgd-node", "up", *as_typed(command)])
    return f"{JOIN_VARIABLE}={encode_token(token)} {start}"


def token_addresses(
    config: NodeConfig, own: Member, peers: Sequence[Member], dialed: Callable[[Address], Address]
) -> tuple[str, ...]:
    """Return the addresses for a token: this node's by their rank, those of living members, and bridges last.

    dialed: returns where this node calls a member, given the address that the member advertises.
    """
    network, (own_host, port) = config.network, split_address(own.address)
    callable_ = (peer for peer in peers if peer.state is MemberState.ALIVE and not peer.outbound_only)
    of_members = (address for peer in callable_ for address in (dialed(peer.address), peer.address))
    # A loopback address, such as the end of a tunnel, is of use only in a run on one machine. So is 0.0.0.0, at which
    # the nodes of --per-gpu call each other.
    is_local = is_loopback(own_host) and not own.outbound_only
    usable = dict.fromkeys(one for one in of_members if is_local or not _stays_here(split_address(one)[0]))
    members = list(itertools.islice(usable, MAX_OF_MEMBERS))
    if own.outbound_only:
        return tuple(dict.fromkeys([*members, *network.seeds, *[own.address] * (not network.seeds)]))[:MAX_ADDRESSES]
    guessed = not network.advertise and is_wildcard(split_address(network.listen)[0])
    ranks = {join_address(one.host, port): one.rank for one in interface_addresses()} if guessed else {}
    likely = list(dict.fromkeys([own.address, *(address for address in ranks if ranks[address] is not Rank.BRIDGE)]))
    return tuple(dict.fromkeys([*likely[: MAX_ADDRESSES - len(members)], *members, *ranks]))[:MAX_ADDRESSES]


def _stays_here(host: str) -> bool:
    """Return whether a call to `host` reaches the caller's own machine."""
    return is_loopback(host) or is_wildcard(host)


def invitation(config: NodeConfig, address: Address, command: Sequence[str] | None) -> tuple[str, ...]:
    """Return sentences that say how to start the next node. They hold no secret.

    address: what peers dial. command: the arguments after the options of `adpsgd-node up`; None: a script has started
    its node itself, and takes its settings from the environment.
    """
    network, host = config.network, split_address(address)[0]
    everywhere = f"0.0.0.0:{split_address(network.listen)[1] or split_address(DEFAULT_LISTEN)[1]}"
    if not is_loopback(host):
        if network.key_file:
            return (BY_COMMAND,)
        return (f"to add a machine, run there: {_line(config, address, everywhere, command)}",)
    if network.insecure or network.tls_cert or (network.key_file and network.listen != DEFAULT_LISTEN):
        again = f"start this node again with --listen {everywhere}"
    else:
        again = f"start {'the script' if command is None else 'this node'} again with `adpsgd-node up --invite`"
    here = _line(config, address, "127.0.0.1:0", command, name=numbered_name(config.name))
    return (
        f"only nodes on this machine can join the run, as this node listens on {host}; to add other machines, {again}",
        f"to add a node on this machine, run: {here}",
    )


def _line(config: NodeConfig, seed: Address, listen: str, command: Sequence[str] | None, *, name: str = "") -> str:
    """Return the shell command that starts another node.

    `config`: this node's settings, of which it takes over those that all nodes share. `seed`, `listen`, `name`: the new
    node's own settings; an empty name: its default.
    """
    own = {"name": name, "seeds": seed, "listen": listen}
    known = {setting.name: setting for setting in settings(NodeConfig)}
    given = [
        *((known[key], value) for key, value in own.items() if value),
        *changed_settings(config, SHARED | PROTECTION),
    ]
    if command is None:
        variables = [f"{ENVIRONMENT_PREFIX}{one.name.upper()}={shell_join([str(value)])}" for one, value in given]
        return " ".join([*variables, "python SCRIPT"])
    words = [word for setting, value in given for word in _option(setting, value)]
    return f"adpsgd-node up {without_arguments([*words, *as_typed(command)])}"


def _option(setting: Setting, value: str | bool) -> tuple[str, ...]:
    """Return a setting as words of the command line; a switch has no value."""
    if isinstance(value, str):
        return setting.flag, value
    return (setting.flag if value else f"--no-{setting.flag[2:]}",)
