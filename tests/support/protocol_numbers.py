"""Write the tables of `docs/internals/protocol.md`, with the times and limits of the code: `make docs` runs it."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from pathlib import Path

from adpsgd_node.core.membership.config import PRESETS
from adpsgd_node.core.membership.roster import least_suspicion_s

__all__ = ["PAGE", "with_numbers"]

PAGE = Path(__file__).parents[2] / "docs/internals/protocol.md"

END = "<!-- end -->"

LIMITS = """
wire.limits.MAX_MESSAGE_BYTES                                message between nodes
wire.limits.MAX_PACKET_BYTES                                 membership packet
wire.limits.MAX_DELIVER_BYTES                                answer to a packet
wire.limits.MAX_JOIN_BYTES                                   join request, and its answer
wire.limits.MAX_DETAIL_LENGTH                                explanatory text, in characters
wire.limits.MAX_CHUNK_BYTES                                  chunk
wire.limits.MAX_CHUNK_COUNT                                  chunks of a model
wire.limits.MAX_WINDOW                                       unacknowledged chunks of one exchange
wire.limits.MAX_PROGRESS_ENTRIES                             progress entries in `Open` or `Accept`
core.membership.config.MAX_MEMBERS                           live members of a run
core.membership.config.MAX_UPDATES_PER_PACKET                updates in a packet
core.membership.roster.MAX_LEAP                             how far an incarnation reported by others may be ahead
daemon.membership.reachability.MAX_FOR_ONE                      `DialBack` connections to one host in a minute
daemon.membership.reachability.MAX_IN_ALL                       `DialBack` connections in a minute
core.joining.project_code.MAX_FILES                          files in a `ProjectCode`
core.joining.project_code.MAX_ARGUMENTS                      arguments in a `ProjectCode`
wire.code.MAX_CODE_BYTES                                     `CodeRequest`, and its answer
wire.membership.UPLOAD_PIECE_BYTES                           padding of an `UploadPiece`, unless it has none
wire.membership.MAX_UPLOAD_PIECES                            pieces of one `Upload`
daemon.exchange.pace.OPEN_WAIT_S                             time until the first message of an exchange
core.exchange.rate.LEAST_IDLE_S                              time between two messages of an exchange: shortest limit
core.exchange.rate.LONGEST_IDLE_S                            time between two messages of an exchange: longest limit
core.exchange.rate.LEAST_WHOLE_S                             time of a whole exchange: shortest limit
core.exchange.rate.LONGEST_WHOLE_S                           time of a whole exchange: longest limit
core.relay.MAX_WAITING                           nodes that wait for calls at one relay
core.relay.WAIT_S                                time until such a node must ask again
core.relay.MAX_CALLS                             calls that one relay carries at one time
core.relay.ANSWER_S                              time until both nodes of a call have come to the relay
daemon.relay.relay.SILENCE_S                                 time for which both nodes of such a call may be silent
daemon.relay.relay_client.MAX_ANSWERED                      relayed calls that a node answers at one time
wire.relay.MAX_PART_BYTES                                    message that a relay passes on
daemon.algorithms.baselines.d_psgd.MAX_NEIGHBORS                       neighbors in a round of D-PSGD
net.channel.LinkConfig.max_connections                        gRPC connections, and at most a sixth of `ulimit -n`
net.channel.LinkConfig.handshake_s                            time until one has completed its handshake
net.channel.LinkConfig.max_connection_age_s                   age of a gRPC connection, after which it is replaced
net.channel.LinkConfig.idle_s                                 least time without a call until one is closed
net.bulk.listener.MAX_CONNECTIONS                            bulk connections
net.bulk.connection_count.MAX_CONNECTIONS                    bulk connections of one stream
net.bulk.striped_socket.SEGMENT_BYTES                         data in a segment of one of several connections
net.bulk.striped_socket.MAX_AHEAD                             segments by which one of them may be ahead
net.bulk.seal.MESSAGES_PER_KEY                               messages sealed with one key
net.transport.HANDSHAKE_S                                    time until a bulk connection has sent its ticket
daemon.joining.donor.MAX_FETCHES                             chunk ranges that a node sends at one time
wire.limits.MAX_RETRY_AFTER_MS                               longest time that a busy node tells a joining one to wait
wire.samples.MAX_NEWS_BYTES                                  `SampleNews`
core.assignment.message.MAX_RANGES                                ranges in each list of a `SampleClaim`
core.algorithms.baselines.a_psgd.MAX_SERVERS                           parameter servers
daemon.algorithms.baselines.server.MAX_STREAMS                         workers of one parameter server
core.algorithms.baselines.world.MAX_WORLD                              nodes of an allreduce run
wire.baselines.MAX_WORLD_BYTES                                   `WorldRequest`, and its answer
wire.snapshot.MAX_HOLD_MS                                    time for which an export may pause exchanges
wire.snapshot.MAX_KEEP_MS                                    time for which a node keeps its copy for an export
"""
"""Each constant or default that binds a peer, by its place in `adpsgd_node`, and what it limits."""

UNITS = {"BYTES": (("MiB", 1 << 20), ("KiB", 1 << 10)), "S": (("h", 3600), ("min", 60), ("s", 1))}


def with_numbers(text: str) -> str:
    """Return the page with a current table between each pair of marks. Raises `ValueError` where they are missing."""
    for name, rows in {"times": _times(), "limits": _limits()}.items():
        mark = f"<!-- {name} -->\n"
        above, begun, rest = text.partition(mark)
        _, ended, below = rest.partition(END)
        if not (begun and ended):
            raise ValueError(f"{PAGE.name} has no place for the {name}: write {mark}{END}")
        text = "".join([above, mark, *rows, END, below])
    return text


def _times() -> Iterator[str]:
    """Yield the table of the presets of `--membership`, in seconds."""
    yield f"| | {' | '.join(f'`{name}`' for name in PRESETS)} |\n|---|{'---|' * len(PRESETS)}\n"
    for meaning, value in {
        "probe interval": lambda preset: preset.probe_interval_s,
        "limit for a direct ack": lambda preset: preset.ack_timeout_s,
        "limit for an ack through relays": lambda preset: preset.indirect_timeout_s,
        "least time to refute, up to 10 members": lambda preset: least_suspicion_s(preset, 10),
        "the same, 1,000 members": lambda preset: least_suspicion_s(preset, 1000),
        "most time to refute, times the least": lambda preset: preset.suspicion_max_factor,
        "interval to compare lists": lambda preset: preset.sync_interval_s,
        "interval to try dead members and seeds": lambda preset: preset.reconnect_interval_s,
    }.items():
        yield f"| {meaning} | {' | '.join(f'{value(preset):g}' for preset in PRESETS.values())} |\n"


def _limits() -> Iterator[str]:
    """Yield the table of limits."""
    yield "| limit | value |\n|---|---|\n"
    for line in LIMITS.strip().splitlines():
        place, meaning = line.split(maxsplit=1)
        yield f"| {meaning} | {_written(place)} |\n"


def _written(place: str) -> str:
    """Return a limit with its unit, which is the end of its name."""
    holder, _, name = place.rpartition(".")
    module, _, config = holder.rpartition(".")
    if config[0].isupper():  # a class of settings, whose defaults count
        value = getattr(getattr(importlib.import_module(f"adpsgd_node.{module}"), config)(), name)
    else:
        value = getattr(importlib.import_module(f"adpsgd_node.{holder}"), name)
    unit = name.upper().rpartition("_")[2]
    if unit == "MS":
        value, unit = value / 1000, "S"
    for symbol, size in UNITS.get(unit, ()):
        if value >= size and value % size == 0:
            return f"{value // size:g} {symbol}"
    return f"{value:,}"


if __name__ == "__main__":
    PAGE.write_text(with_numbers(PAGE.read_text()))
