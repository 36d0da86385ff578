"""Measure the connection to a seed: delay, rates, clock difference, and whether the seed can connect back.

From the delay and the lower rate follows how often the node would average its model over such a link, and from that a
rough speed-up, by the rule of `--adascale`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import AsyncIterator

from rich.filesize import decimal

from adpsgd_cli.doctor.file import SET_CLOCK
from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.doctor.port import ConnectionListener
from adpsgd_cli.doctor.seed import SeedNode, request_offer
from adpsgd_node.core.exchange.encoding import CODINGS, EIGHTH, QUARTER, EncodingChooser, bytes_per_value
from adpsgd_node.core.exchange.rate import is_local
from adpsgd_node.core.gain.division import expected
from adpsgd_node.core.gain.interval import shortest_interval
from adpsgd_node.core.gain.rule import FREQUENT_STEPS, TYPICAL_SIMILARITY, Gain
from adpsgd_node.daemon.config.settings import AlgorithmName, ExchangeConfig, NodeConfig, PairingName
from adpsgd_node.daemon.membership.own_address import advertised_address
from adpsgd_node.daemon.membership.reachability import CONNECT_TIMEOUT_S, is_undecided
from adpsgd_node.daemon.membership.resolve import look_up
from adpsgd_node.daemon.runtime.task import end
from adpsgd_node.errors import DeadlineError, TransportError, UnreachableError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.model_buffer import Layout
from adpsgd_node.net.transport import Method, Stream, StreamMethod, Transport
from adpsgd_node.settings.address import Seed, SeedKind, is_loopback, join_address, split_address
from adpsgd_node.text import measured_duration
from adpsgd_node.wire.membership import (
    MAX_UPLOAD_PIECES,
    UPLOAD_PIECE_BYTES,
    DialBackRequest,
    DialBackResponse,
    UploadPiece,
    decode_dial_back_response,
    encode_dial_back_request,
    encode_upload_piece,
)
from adpsgd_node.wire.model import FetchChunk, FetchHeader, FetchRequest, decode_fetch, encode_fetch

REACHABLE = "reachable"

ROUND_TRIPS = 5
SAMPLE_BYTES = 4 << 20
"""Most bytes of the model that are fetched to measure the rate."""
LEAST_BYTES = 256 << 10
"""Least bytes that are enough to measure a rate."""
SAMPLE_TIMEOUT_S = 10.0
"""Time for the measurement, unless `LEAST_BYTES` are still under way."""
LEAST_TIMEOUT_S = 90.0
"""Time for `LEAST_BYTES`. Only whole chunks arrive, and one of the default size takes so long at 93 kbit/s."""
CALL_TIMEOUT_S = 4.0
CONNECTION_WAIT_S = CONNECT_TIMEOUT_S + 1.0
"""Time for a seed to connect after it was asked to, in seconds."""
CLOCK_S = 60.0
"""Clocks that differ by more make logs hard to compare, and will drift further."""

SIZING = "worth it"
EXCHANGE_ROUND_TRIPS = 2
"""Round trips that an exchange takes, besides the time for its bytes."""


def check_sizing(
    config: NodeConfig,
    elements: int,
    bytes_per_s: float,
    round_trip_s: float,
    step_s: float | None,
    accumulation: int = 1,
) -> CheckResult:
    """Return how often this node would average with AD-PSGD if all nodes had its link, in both directions.

    elements: the number of values in the model.
    step_s: the seconds of a training step; None if not known. accumulation: its micro-batches.
    """
    exchange = config.exchange
    # Most nodes answer as many exchanges as they start, and both kinds share the link.
    roles = 1 if config.network.outbound_only or exchange.pairing is PairingName.BIPARTITE else 2
    own_bytes_per_s = min(bytes_per_s, exchange.max_bandwidth or math.inf) / roles
    has_budget = not exchange.exchanges_per_step and (exchange.metered or not is_local(round_trip_s, own_bytes_per_s))
    most_bytes = math.inf if exchange.exchanges_per_step else (EIGHTH if has_budget else QUARTER).value_bytes
    seconds, value_bytes = _usual_exchange(config, elements, own_bytes_per_s, round_trip_s, most_bytes)
    models = roles * exchange.exchange_fraction  # averaged for each exchange that this node starts
    link_s, least_steps = seconds / models, 1 / ((exchange.exchanges_per_step or 1.0) * models)
    chosen_steps = shortest_interval(elements, value_bytes) if has_budget else 0.0
    steps = max(least_steps, chosen_steps, link_s / step_s if step_s else 0.0)
    if step_s:
        often = "in every step" if steps <= 1 else f"every {steps:.{1 if steps < 10 else 0}f} steps"
        fact = f"with steps of {measured_duration(step_s)}, this node would average its model {often}"
    else:
        fact = f"this link lets the node average its model every {measured_duration(link_s)}"
    fact += f"; all-reduce would send for {measured_duration(4 * elements / bytes_per_s)} or more in each step"
    if step_s:
        two, four = (Gain.of(count, count, TYPICAL_SIMILARITY, steps).speed_up for count in (2, 4))
        if accumulation > 1 and False not in (config.trainer.divide, config.trainer.adascale):
            two, four = (expected(count, accumulation, least_steps, link_s / step_s).speed_up for count in (2, 4))
            fact += f". The nodes would divide the {accumulation} micro-batches of a step as far as that pays"
        fact += f". Two such machines would train roughly {two:.1f} times as fast as one, and four {four:.1f} times"
    fixes = []
    if least_steps > FREQUENT_STEPS:
        fixes.append("raise --exchanges-per-step or --exchange-fraction")
    if step_s and link_s / step_s > FREQUENT_STEPS:
        fixes.append(
            f"make a step last {measured_duration(link_s / FREQUENT_STEPS)} with larger batches or gradient "
            "accumulation, or train fewer parameters, as with LoRA"
        )
    if fixes:
        return CheckResult(SIZING, Severity.HINT, fact, f"for a higher speed-up, {', and '.join(fixes)}")
    if not step_s:
        return CheckResult(SIZING, Severity.HINT, fact, "give doctor the time of a training step with --step-time")
    return CheckResult(SIZING, Severity.FINE, fact)


def _usual_exchange(
    config: NodeConfig, elements: int, bytes_per_s: float, round_trip_s: float, most_bytes: float
) -> tuple[float, float]:
    """Return the seconds of an exchange and its bytes for each value, once the node has tried each encoding."""
    exchange = config.exchange
    chooser, peer = EncodingChooser(exchange.codec), NodeId(config.name, 0)
    for _ in CODINGS:
        coding = chooser.choose(peer, elements, most_bytes=most_bytes)
        # clipped exchanges send no quantized values
        value_bytes = coding.whole_bytes if exchange.clip_exchange else coding.value_bytes
        seconds = (
            EXCHANGE_ROUND_TRIPS * round_trip_s + value_bytes * elements * exchange.exchange_fraction / bytes_per_s
        )
        chooser.measured(peer, coding, seconds)
    return seconds, value_bytes


async def measure(
    seed: SeedNode, config: NodeConfig, transport: Transport, step_s: float | None, accumulation: int = 1
) -> list[CheckResult]:
    """Measure how long a message takes there and back, and how long the model, with the calls of a joining node.

    step_s: seconds of a training step, if known. accumulation: its micro-batches.
    """
    delays = []
    check = f"--seeds {seed.address}"
    try:
        for _ in range(ROUND_TRIPS):
            begun = time.perf_counter()
            await request_offer(seed.address, seed.request, transport)
            delays.append(time.perf_counter() - begun)
        rate = await _rate(seed, config, transport)
    except (TransportError, WireError) as error:
        fact = f"{seed.offer.source.name} does not answer every time: {error}"
        return [CheckResult(check, Severity.WARNING, fact, "check the network between this machine and that node")]
    fact = f"{seed.offer.source.name} accepts this node; {1000 * min(delays):.3g} ms round trip"
    if not rate or not seed.tensors:
        return [CheckResult(check, Severity.FINE, fact)]
    elements = sum(spec.elements for spec in seed.tensors)
    fact += f", {decimal(round(rate))}/s: to fetch the model takes {measured_duration(4 * elements / rate)}"
    upload = await _upload_rate(seed, config, transport)
    if upload:
        fact += f"; this machine uploads {decimal(round(upload))}/s"
    if config.algorithm in (AlgorithmName.AD_PSGD, AlgorithmName.D_PSGD):
        fact += f"; each time two nodes average their models, each sends {_exchange_size(config.exchange, elements)}"
    findings = [CheckResult(check, Severity.FINE, fact)]
    if not upload:
        fact = (
            f"{seed.offer.source.name} has not confirmed the test data; this machine may send more slowly than it "
            "receives"
        )
        findings.append(CheckResult("upload", Severity.UNKNOWN, fact))
    if config.algorithm is AlgorithmName.AD_PSGD:  # an exchange sends as much as it receives
        findings.append(check_sizing(config, elements, min(rate, upload or rate), min(delays), step_s, accumulation))
    return findings


def _exchange_size(config: ExchangeConfig, elements: int) -> str:
    """Return how much of a model with so many elements an exchange sends; less, the closer the models are."""
    counts = bytes_per_value(config.codec, elements)
    least, most = (decimal(round(each * elements * config.exchange_fraction)) for each in counts)
    if least == most or config.clip_exchange:  # clipped exchanges send no quantized values
        return most
    return f"between {least.removesuffix(most[most.index(' ') :])} and {most}"


async def _rate(seed: SeedNode, config: NodeConfig, transport: Transport) -> float:
    """Return the bytes per second at which part of the model arrives; 0 if there is none, or the seed is busy.

    Raises `DeadlineError` if the link is too slow to be measured.
    """
    count = 1
    if seed.tensors:
        layout = Layout.build(seed.tensors, config.exchange.chunk_bytes)
        count = min(len(layout.chunks), -(-SAMPLE_BYTES // layout.chunk_bytes))
    request = FetchRequest(PROTOCOL_VERSION, RunId(config.run), seed.request.schema, 0, count)
    stream = await transport.open(seed.address, StreamMethod.FETCH, bulk=True)
    now = asyncio.get_running_loop().time
    received, begun, arrived, accepted = 0, now(), now(), False
    try:
        async with asyncio.timeout(SAMPLE_TIMEOUT_S) as limit:
            await stream.send(encode_fetch(request))
            await stream.end()
            while (message := await stream.receive()) is not None:
                match decode_fetch(message):
                    case FetchHeader(refusal=None):
                        begun, accepted = now(), True
                    case FetchChunk(data=data):
                        received, arrived = received + len(data), now()
                if accepted and not limit.expired():
                    limit.reschedule(begun + (LEAST_TIMEOUT_S if received < LEAST_BYTES else SAMPLE_TIMEOUT_S))
    except TimeoutError:
        if accepted and received < LEAST_BYTES:
            raise DeadlineError(f"the first part of its model has not arrived within {LEAST_TIMEOUT_S:g} s") from None
    finally:
        stream.cancel()
    return received / (arrived - begun) if received >= LEAST_BYTES else 0.0


async def _upload_rate(seed: SeedNode, config: NodeConfig, transport: Transport) -> float:
    """Return the bytes per second at which a seed receives data from this machine; 0 if it confirms none.

    The seed's confirmations are timed, as sending only fills buffers. The first piece is empty, and starts the clock.
    """
    now = asyncio.get_running_loop().time
    confirmed: list[float] = []
    with contextlib.suppress(TransportError, WireError, TimeoutError):
        stream = await transport.open(seed.address, StreamMethod.UPLOAD, bulk=True)
        sending = asyncio.create_task(_send_pieces(stream, RunId(config.run)))
        try:
            async with asyncio.timeout(SAMPLE_TIMEOUT_S):
                while await stream.receive() is not None and len(confirmed) < MAX_UPLOAD_PIECES:
                    confirmed.append(now())
        finally:
            stream.cancel()
            await end(sending)
    seconds = confirmed[-1] - confirmed[0] if confirmed else 0.0
    return (len(confirmed) - 1) * UPLOAD_PIECE_BYTES / seconds if seconds else 0.0


async def _send_pieces(stream: Stream, run_id: RunId) -> None:
    await stream.send(encode_upload_piece(UploadPiece(run_id)))
    for _ in range(MAX_UPLOAD_PIECES - 1):
        # Random bytes, as a tunnel may compress.
        await stream.send(encode_upload_piece(UploadPiece(run_id, os.urandom(UPLOAD_PIECE_BYTES))))
    await stream.end()


async def ask_to_connect(seed: SeedNode, config: NodeConfig, transport: Transport, port: int) -> DialBackResponse:
    """Ask a seed to connect to a port of this machine. Raises `TransportError` or `WireError`."""
    request = DialBackRequest(protocol=PROTOCOL_VERSION, run_id=RunId(config.run), source=config.name, port=port)
    data = await transport.call(
        seed.address, Method.DIAL_BACK, encode_dial_back_request(request), timeout_s=CALL_TIMEOUT_S
    )
    return decode_dial_back_response(data)


async def check_reachability(
    seed: SeedNode, config: NodeConfig, transport: Transport, listener: ConnectionListener, port: int
) -> AsyncIterator[CheckResult]:
    """Ask a seed to connect to this node, which listens at `port`; its answer also shows the clock difference."""
    advertised = await advertised_address(config.network)
    host, _, advertised_port = advertised.rpartition(":")
    advertised = Address(f"{host}:{int(advertised_port) or port}")
    sent = time.time()
    try:
        answer = await ask_to_connect(seed, config, transport, split_address(advertised)[1])
    except (TransportError, WireError) as error:
        yield CheckResult(
            REACHABLE,
            Severity.UNKNOWN,
            f"{seed.offer.source.name} was asked to connect to this node, but did not answer: {error}",
        )
        return
    ahead_s = (sent + time.time()) / 2 - answer.clock_ms / 1000
    if abs(ahead_s) > CLOCK_S:
        where = "ahead of" if ahead_s > 0 else "behind"
        fact = f"this machine's clock is {abs(ahead_s):.0f} s {where} that of {seed.offer.source.name}"
        yield CheckResult("clock", Severity.WARNING, fact, f"{SET_CLOCK}, on both machines")
    if config.network.outbound_only:
        yield CheckResult(REACHABLE, Severity.FINE, "not needed: with --outbound-only, this node opens all connections")
    else:
        found = await _check_connection(seed, answer, advertised, listener)
        if found.fix and is_undecided(config):  # the node makes the same test when it joins, and adapts
            fact = f"{found.fact}. The node adapts to that by itself: if nobody can call it, it opens all connections"
            found = CheckResult(REACHABLE, Severity.HINT, fact)
        yield found


async def _check_connection(
    seed: SeedNode, answer: DialBackResponse, advertised: Address, listener: ConnectionListener
) -> CheckResult:
    """Return whether other nodes can connect to this one. advertised: the address that they will be given."""
    host, port = split_address(advertised)
    if is_loopback(host) and answer.caller_address and not is_loopback(answer.caller_address):
        fact = f"other nodes would connect to {advertised}, which is their own machine"
        return CheckResult(
            REACHABLE,
            Severity.FAILED,
            fact,
            f"start this node with --listen {join_address(answer.caller_address, port)}",
        )
    if answer.refusal is not None:
        return CheckResult(
            REACHABLE,
            Severity.UNKNOWN,
            f"{seed.offer.source.name} did not test whether it can connect to this node, because "
            f"{answer.refusal.detail}",
        )
    connected = await listener.wait_for_connection(CONNECTION_WAIT_S)
    if not await _resolves_to(host, port, answer.caller_address):
        seen = f"{seed.offer.source.name} sees this node at {answer.caller_address}"
        fact = f"{seen}, but other nodes connect to {advertised}"
        seen_address = join_address(answer.caller_address, port)
        fix = f"if they cannot reach {advertised}, start this node with --advertise {seen_address}"
        return CheckResult(REACHABLE, Severity.UNKNOWN, fact, fix)
    if connected:
        return CheckResult(REACHABLE, Severity.FINE, f"{seed.offer.source.name} reaches this node at {advertised}")
    return CheckResult(
        REACHABLE,
        Severity.FAILED,
        f"{seed.offer.source.name} cannot connect to this node at {advertised}",
        f"check that {advertised} is an address of this machine (--advertise), and open TCP port {port} in its "
        "firewall. If no other machine can connect to this one, start the node with --outbound-only",
    )


async def _resolves_to(host: str, port: int, ip_address: str) -> bool:
    """Return whether `host` is this IP address or a name that resolves to it. The port has no effect."""
    try:
        found = await look_up(Seed(kind=SeedKind.ALL, host=host, port=port, text=host))
    except UnreachableError:
        return False
    return ip_address in [split_address(each)[0] for each in found]
