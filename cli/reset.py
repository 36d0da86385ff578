"""Reset a run, so that it begins again with an untrained model: for `runs reset` and `up --fresh`.

A reset is refused while the run still trains. To find that out, the nodes that its checkpoints name are asked whether
they still run.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from adpsgd_node.checkpoint.folders.lease import Claim
from adpsgd_node.checkpoint.folders.run_folder import RunFolder, leased_folders, read_folder, reset_run
from adpsgd_node.checkpoint.folders.stored_progress import progress_of
from adpsgd_node.checkpoint.run_file import RunRecord, write_run
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.joining.mismatch import OTHER_RUN_PREFIX
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig
from adpsgd_node.errors import AdpsgdError, HandshakeError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId, SchemaHash, valid_name
from adpsgd_node.wire.limits import SCHEMA_BYTES

ASK_TIMEOUT_S = 2.0
MAX_ASKED = 64
"""Most nodes asked, those of the newest checkpoint first."""


async def live_members(folders: Sequence[RunFolder], network: NetworkConfig) -> list[str]:
    """Return the names of the nodes that still train the run of these folders. `network` has the run's key.

    Raises `AdpsgdError` if a node runs but does not accept this command's key.
    """
    from adpsgd_node.daemon.config.credentials import credentials_of
    from adpsgd_node.net.grpc_transport import GrpcTransport

    known = {
        hint.address: hint.name
        for folder in folders
        if folder.checkpoint is not None
        for hint in folder.checkpoint.manifest.members
    }
    credentials = credentials_of(network, "")
    transport = GrpcTransport(Address("127.0.0.1:0"), credentials=credentials)
    certificates = credentials.current()
    # peers check that the certificate contains the name that is sent
    source = NodeId(next(filter(valid_name, sorted(certificates.names if certificates else ())), "runs-reset"), 0)
    run_id = folders[0].record.run_id
    try:
        asked = list(known.items())[:MAX_ASKED]
        answers = await asyncio.gather(*(_is_running(transport, address, run_id, source) for address, _ in asked))
    finally:
        await transport.close(grace_s=0.0)
    return sorted({name for (_, name), lives in zip(asked, answers, strict=True) if lives})


async def _is_running(transport: object, address: Address, run_id: RunId, source: NodeId) -> bool:
    """Return whether a node of this run is running at `address`.

    The node is asked for its model on terms that no run has. A running node refuses, and so shows that it runs.
    """
    from adpsgd_node.net.transport import Method, Transport
    from adpsgd_node.wire.model import OfferRequest, decode_offer_response, encode_offer_request

    assert isinstance(transport, Transport)
    request = OfferRequest(
        protocol=PROTOCOL_VERSION,
        run_id=run_id,
        schema=SchemaHash(bytes(SCHEMA_BYTES)),
        source=source,
        terms=TrainingTerms("none"),
    )
    try:
        answer = await transport.call(address, Method.OFFER, encode_offer_request(request), timeout_s=ASK_TIMEOUT_S)
        offer = decode_offer_response(answer)
    except HandshakeError as error:
        raise AdpsgdError(
            f"nothing was changed: the node at {address} may belong to this run, but does not answer without the right "
            f"key. Give the run's key with --key-file ({error})"
        ) from None
    except (TransportError, WireError):
        return False
    has_other_run = offer.refusal is not None and offer.refusal.detail.startswith(OTHER_RUN_PREFIX)
    # Such a node trains nothing, and follows the reset when it joins. In a shell loop, it waits for just that.
    waits_outside = offer.phase is Phase.JOINING and offer.run.finished and not offer.has_model
    return not (has_other_run or waits_outside)


def check_stopped(folders: Sequence[RunFolder], network: NetworkConfig) -> None:
    """Raise `AdpsgdError` if a node of the run of these folders is running. `network` has the run's key."""
    run = folders[0].record.run_id
    if busy := [str(folder.path) for folder in folders if folder.in_use and not _reserve(folder)]:
        raise AdpsgdError(
            f"a running node of run {run!r} uses {', '.join(busy)}: stop this node first, with `adpsgd-node drain`"
        )
    if live := asyncio.run(live_members(folders, network)):
        raise AdpsgdError(
            f"nodes of run {run!r} are still running: {', '.join(live)}. First stop each of these nodes, with "
            "`adpsgd-node drain` on the node's machine"
        )


def _reserve(folder: RunFolder) -> bool:
    """Reserve a folder that seems to be in use; return False if its node does renew its lease."""
    try:
        return all(Claim(path).reserve() for path in leased_folders(folder.path, folder.checkpoints))
    except OSError:
        return False


def reset_folders(folders: Sequence[RunFolder]) -> Iterator[tuple[RunFolder, Path | None]]:
    """Reset each folder; yield it with the place to which its files were moved, or None if it had none."""
    generation = 1 + max(folder.record.state.generation for folder in folders)
    for folder in folders:
        try:
            yield folder, reset_run(folder, generation, lambda text: print(f"Warning: {text}", file=sys.stderr))
        except OSError as error:
            raise AdpsgdError(
                f"cannot move the run's files in {folder.path} aside ({error.strerror or error}): make the folder "
                "writable, and run the command again"
            ) from None


def folders_of(nodes: Sequence[NodeConfig]) -> list[RunFolder]:
    """Return what the nodes that are about to start have stored of their run."""
    found = (read_folder(node.folder.absolute(), lambda _: None, node.checkpoint.checkpoints) for node in nodes)
    return [folder for folder in found if folder is not None and folder.record.run_id == nodes[0].run]


def joins_others(nodes: Sequence[NodeConfig]) -> bool:
    """Return whether the machine of these nodes joins other machines."""
    return len(nodes[0].network.seeds) > (len(nodes) > 1)  # the node of the first GPU has that of the second as a seed


def start_fresh(nodes: Sequence[NodeConfig], *, confirmed: bool = False) -> None:
    """Reset the run in the folders of the nodes that are about to start.

    If the run is unfinished, ask first, unless the user has `confirmed` the reset.
    """
    run, folders = nodes[0].run, folders_of(nodes)
    if not folders:
        _mark_as_reset(nodes)
        return
    check_stopped(folders, nodes[0].network)
    samples = max(folder.samples for folder in folders)
    if samples and not confirmed and not any(folder.is_finished for folder in folders):
        far = progress_of(max(folders, key=lambda folder: folder.samples))
        question = f"The run {run!r} is unfinished, at {far}. Move its files aside and start again? [y/N] "
        print(question, end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise AdpsgdError(
                f"nothing was changed. Without --fresh, the run goes on; `adpsgd-node runs reset {run}` resets it "
                "without asking"
            )
    if places := [str(aside) for _, aside in reset_folders(folders) if aside is not None]:
        print(f"Moved the files of the earlier run to {', '.join(places)}", file=sys.stderr)


def _mark_as_reset(nodes: Sequence[NodeConfig]) -> None:
    """Store a reset on a machine that has no files of the run, so that machines with an earlier model follow it.

    A machine that joins others stores none: it cannot check that their run has stopped.
    """
    from adpsgd_cli.up.stored_node import find_nodes  # late: `runs` must not import gRPC

    if joins_others(nodes):
        return
    # The new run must replace those of other nodes on the volume, or a later machine would continue one of them.
    beside = find_nodes(nodes[0], per_gpu=False) if nodes[0].output is None else []
    state = RunState(generation=1 + max((other.generation for other in beside if other.samples), default=0))
    for node in nodes:
        with contextlib.suppress(OSError):  # the node reports a folder that it cannot write to
            if read_folder(node.folder, lambda _: None) is None:  # files of another run stay as they are
                write_run(node.folder, RunRecord(run_id=RunId(node.run), state=state))
