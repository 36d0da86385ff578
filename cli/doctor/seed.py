"""Ask each seed whether it would accept this node, with the calls of a joining node."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from dataclasses import dataclass, replace

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.joining.mismatch import OTHER_RUN_PREFIX, UPGRADE
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.core.tensor import TensorSpec
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.membership_io import summarize_error
from adpsgd_node.daemon.membership.resolve import LOOKUP_TIMEOUT_S, look_up
from adpsgd_node.errors import HandshakeError, RemoteError, TransportError, UnreachableError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, RELEASE, Address, NodeId, RunId, SchemaHash
from adpsgd_node.model_buffer.layout import schema_of
from adpsgd_node.net.probe import SILENCE
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.settings.address import Seed, SeedKind, parse_seed, split_address
from adpsgd_node.settings.setting import choice
from adpsgd_node.wire.limits import SCHEMA_BYTES
from adpsgd_node.wire.model import (
    MAX_LISTED_TENSORS,
    OfferRequest,
    OfferResponse,
    decode_offer_response,
    encode_offer_request,
)

MAX_ASKED = 8
"""Most addresses asked; a DNS name may resolve to thousands."""
ASK_TIMEOUT_S = 4.0


@dataclass(frozen=True, slots=True)
class SeedNode:
    """A seed that accepts this node."""

    address: Address
    offer: OfferResponse
    request: OfferRequest
    """A request that gets a short answer, to measure delays: it names the seed's own model."""

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """Tensors of the run's model; empty if the seed has no model, or too many tensors to list."""
        return self.offer.tensors if len(self.offer.tensors) < MAX_LISTED_TENSORS else ()


@dataclass(frozen=True, slots=True)
class Seeds:
    """Results of asking all seeds."""

    findings: tuple[CheckResult, ...]
    nodes: tuple[SeedNode, ...] = ()


async def ask_seeds(config: NodeConfig, transport: Transport) -> Seeds:
    """Resolve the seeds, and ask each address. One seed that accepts this node is enough: others may be down."""
    if not config.network.seeds:
        fact = "no addresses of other nodes are given: this node starts the run, and other nodes can join it"
        return Seeds((CheckResult("--seeds", Severity.FINE, fact),))
    seeds = [parse_seed(text) for text in config.network.seeds]
    found = await asyncio.gather(*(_look_up(seed) for seed in seeds))
    unresolved = [entry for entry in found if isinstance(entry, CheckResult)]
    addresses: dict[Address, Seed] = {}
    for seed, entry in zip(seeds, found, strict=True):
        if not isinstance(entry, CheckResult):
            addresses.update((address, seed) for address in entry if not _leads_here(address, config))
    asked = dict(list(addresses.items())[:MAX_ASKED])
    for address, seed in asked.items():
        if seed.kind is SeedKind.ALL:  # as the daemon does: the certificate must name this host
            transport.expect(address, seed.host)
    answers = await asyncio.gather(*(_ask(address, config, transport) for address in asked))
    nodes = tuple(answer for answer in answers if isinstance(answer, SeedNode))
    findings = [*unresolved, *(answer for answer in answers if isinstance(answer, CheckResult))]
    if not asked and not unresolved:
        findings.append(
            CheckResult(
                "--seeds", Severity.FINE, "all addresses in --seeds are this node's own: this node starts the run"
            )
        )
    return Seeds(tuple(_as_warning(finding) if nodes else finding for finding in findings), nodes)


def _as_warning(finding: CheckResult) -> CheckResult:
    """Turn the failure of a seed that is down into a warning, as another seed accepts this node."""
    return replace(finding, outcome=Severity.WARNING) if finding.fix in (NOBODY_FIX, SILENCE_FIX, NAME_FIX) else finding


NOBODY_FIX = (
    "start a node at this address, or correct --seeds. If a node is running at this address, open its port in the "
    "firewall"
)
SILENCE_FIX = "run `adpsgd-node explain` on that machine; if its node works, lower the MTU. The port is open"
NAME_FIX = "correct the name in --seeds. If the name is right, add it to DNS or /etc/hosts"


async def _look_up(seed: Seed) -> list[Address] | CheckResult:
    """Return the addresses to connect to for a seed, or a finding if its name does not resolve."""
    plain = seed.kind is SeedKind.PLAIN
    named = Seed(SeedKind.ALL, seed.host, seed.port, seed.text) if plain else seed
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            addresses = await look_up(named)
        why = "" if addresses else "DNS knows no address for it"
    except TimeoutError:
        why = f"no answer in {LOOKUP_TIMEOUT_S:g} s"
    except UnreachableError as error:
        why = str(error)
    if why:
        return CheckResult(
            f"--seeds {seed}", Severity.FAILED, f"the name {seed.host} does not resolve: {why}", NAME_FIX
        )
    return [Address(seed.text)] if plain else addresses


def _leads_here(address: Address, config: NodeConfig) -> bool:
    """Return whether an address is this node's own: as advertised, or its port on an address of this machine."""
    network = config.network
    if address in (network.advertise, network.listen):
        return True
    (host, port), (_, own_port) = split_address(address), split_address(network.advertise or network.listen)
    if port != own_port:
        return False
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.bind((host, 0))  # only possible at an address of this machine
        return True
    return False


async def _ask(address: Address, config: NodeConfig, transport: Transport) -> SeedNode | CheckResult:
    """Ask for an offer as a joining node does, but with a model hash that no model has.

    The seed then lists the tensors of its own model.
    """
    check = f"--seeds {address}"
    request = OfferRequest(
        protocol=PROTOCOL_VERSION,
        run_id=RunId(config.run),
        schema=SchemaHash(bytes(SCHEMA_BYTES)),
        source=NodeId(config.name, 0),
        terms=TrainingTerms(choice(config.algorithm), config.servers),
    )
    try:
        offer = await request_offer(address, request, transport)
    except HandshakeError as error:
        return CheckResult(check, Severity.FAILED, str(error))
    except (RemoteError, WireError) as error:
        fact = f"another program than adpsgd-node answers at this address ({error})"
        return CheckResult(
            check,
            Severity.FAILED,
            fact,
            "correct the port in --seeds: give the port that the other node has in --listen",
        )
    except TransportError as error:
        fix = SILENCE_FIX if SILENCE in str(error) else NOBODY_FIX
        return CheckResult(check, Severity.FAILED, f"no node answers: {summarize_error(error)}", fix)
    if offer.refusal is not None and offer.refusal.reason is not RefusalReason.SCHEMA:
        return CheckResult(
            check,
            Severity.FAILED,
            f"the node at this address refuses this node: {offer.refusal.detail}",
            _refusal_fix(offer.refusal),
        )
    known = replace(request, schema=schema_of(offer.tensors)) if offer.tensors else request
    return SeedNode(address, offer, known)


async def request_offer(address: Address, request: OfferRequest, transport: Transport) -> OfferResponse:
    """Return the answer to an offer request. Raises `TransportError` or `WireError`."""
    answer = await transport.call(address, Method.OFFER, encode_offer_request(request), timeout_s=ASK_TIMEOUT_S)
    return decode_offer_response(answer)


def _refusal_fix(refusal: Refusal) -> str:
    """Return what to do if a seed refuses this node."""
    if refusal.reason is RefusalReason.PROTOCOL:
        return f"this machine has adpsgd-node {RELEASE}: install the release that the run has. To upgrade, {UPGRADE}"
    if refusal.detail.startswith(OTHER_RUN_PREFIX):
        return "give this node the --run of the nodes in --seeds, or the --seeds of its own run"
    return "give this node the same --algorithm and --servers as the others"
