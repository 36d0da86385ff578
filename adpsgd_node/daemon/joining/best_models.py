"""Track the best evaluations of a run, and at its end give every node the model of the same, best evaluation.

Each node keeps the model of its own best evaluation in a file, and announces the score in the run's state, which gossip
spreads. Once the nodes' models agree, the node with the best score chooses its file for all nodes. The choice is part
of the run's state too, and no node writes its final model before it knows the choice. A node that has fetched the file
also sends it to others, so the node that made the file may end before all have a copy. An outbound-only node
sends its file through a relay. A node that leaves before the end hands its file to a peer (`best_handover`). If
the node is gone, but its folder is beside another node's, that node copies the file from there.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.folders.siblings import find_siblings
from adpsgd_node.checkpoint.model_file import MAX_HEADER_BYTES
from adpsgd_node.checkpoint.models.best_file import (
    BEST_FILE,
    EVALUATED_BY,
    PEER_BEST_FILE,
    copy_best,
    describe_best,
    evaluator_of,
    read_best,
    why_unfit,
)
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, WholeTensor, entry_of
from adpsgd_node.core.membership.member import HOLDING, Member
from adpsgd_node.core.relay import call_address
from adpsgd_node.core.run.best import Best, Choice, best_of
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.joining.transfer import RefusedError, describe_failure, fetch_file
from adpsgd_node.daemon.runtime.task import clean_up, in_thread
from adpsgd_node.errors import CheckpointError, DisagreementError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.transport import Transport
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.model import FetchRequest
from adpsgd_node.wire.trainer import Evaluated

BEST_LIMIT_S = 6 * 3600.0
"""Longest time that a node waits for the best model while the senders are busy with other nodes. It is also the longest
time that a finished node keeps running to send that model."""

MAX_ASKED = 64
"""Most further nodes that are asked for the file in one round, after the node that made the file."""
PAUSE_S = 0.5
"""Pause between two checks for a choice, and between two rounds of requests for the file."""


class BestModels:
    """Follows the run's best evaluations for one node, and fetches the chosen model."""

    def __init__(
        self,
        run_id: RunId,
        transport: Transport,
        run: Run,
        own: Callable[[], Member],
        peers: Callable[[], Sequence[Member]],
        folder: Path,
        patience_s: float,
        rng: random.Random,
    ) -> None:
        """Keep the best model's file in `folder`.

        `patience_s` is the longest wait for a live node that should choose and does not, and for some node to send the
        file. `own` returns this node's member record, and `peers` those of the other live members. `transport` also
        carries calls through relays.
        """
        self.path = folder / BEST_FILE
        self._unfinished = folder / f".{BEST_FILE}.part"
        """The path of the file while it is being fetched; it is renamed to `path` once it is complete and checked."""
        self._from_volume = folder / f".{BEST_FILE}.copy"
        """The same for a file that is copied from another folder."""
        self._of_peer = folder / PEER_BEST_FILE
        self._copied: Best | None = None
        """The evaluation in that file, as last read."""
        self._unusable: set[Path] = set()
        """The files of other folders that this node has failed to copy."""
        self._damaged: set[Path] = set()
        """Those that it has reported as damaged. Their nodes may still replace them."""
        self._run_id = run_id
        self._transport = transport
        self._run = run
        self._own = own
        self._peers = peers
        self._patience_s = patience_s
        self._rng = rng
        self._chosen: Choice | None = None
        """The choice that this node has followed; None until it has followed one."""
        self._log = EventLog("best")

    async def open(self) -> None:
        """Announce the evaluations whose models an earlier start of this node has left in its files."""
        for found in await self.kept():
            self._announce(found)

    async def kept(self) -> list[Best]:
        """Return the evaluations that still count, and whose models this node has: its own, and that of a peer."""
        own = await self._read_own_best()
        self._copied = await in_thread(lambda: read_best(self._of_peer, self._run_id))
        since = self._run.state.best_since
        return [best for best in (own, self._copied) if best is not None and best_of([best], since=since)]

    def path_of(self, best: Best) -> Path:
        """Return the file of an evaluation that `kept` has returned."""
        return self._of_peer if best == self._copied else self.path

    async def only_here(self) -> Best | None:
        """Return the best evaluation whose model the run would lose with this node; None if there is none."""
        if not self._run.state.best:  # the run keeps no best model
            return None
        best, state = max(await self.kept(), default=None), self._run.state
        is_chosen = state.choice is not None and state.choice.revision >= state.target.revision
        if best is None or is_chosen or state.finished:
            return None
        staying = {peer.name for peer in self._peers() if peer.phase in HOLDING}
        return None if any(other.node in staying and other.is_as_good_as(best) for other in state.best) else best

    async def take_over(self, peer: Member, best: Best, model_buffer: ModelBuffer, frozen: FrozenTensors | None) -> str:
        """Fetch a leaving peer's model, and announce it as this node's. Return why that failed; empty on success."""
        part = self._of_peer.with_name(f".{PEER_BEST_FILE}.part")
        tensors, give_up_at = _tensors_of(model_buffer, frozen), asyncio.get_running_loop().time() + self._patience_s
        try:
            await clean_up(partial(_remove, part))  # a process that was killed may have left one of another model
            while True:
                failure, may_succeed_later = await self._fetch(peer, best, model_buffer, tensors, part)
                if not (may_succeed_later and asyncio.get_running_loop().time() < give_up_at):
                    break
                await asyncio.sleep(PAUSE_S)
            return failure or await self._keep_as_own(part, best)
        finally:
            await clean_up(partial(_remove, part))

    async def take_from_volume(self, model_buffer: ModelBuffer, frozen: FrozenTensors | None) -> None:
        """Copy the best model in the run's other folders, and announce it, unless a live node has one as good."""
        state = self._run.state
        if state.choice is not None and state.choice.revision >= state.target.revision:
            return
        holders = {peer.name for peer in self._peers() if peer.phase in HOLDING}
        available = [*await self.kept(), *(best for best in state.best if best.node in holders)]
        part = self._from_volume
        for best, path in await in_thread(self._on_volume):
            if any(other.is_as_good_as(best) for other in available):
                return
            if best.node in holders or path in self._unusable:  # a live node announces its own file
                continue
            try:
                failure = await in_thread(partial(self._copy, path, best, _tensors_of(model_buffer, frozen), part))
                failure = failure or await self._keep_as_own(part, best)
            finally:
                await clean_up(partial(_remove, part))
            if not failure:
                self._log.info(f"this node keeps the best model of {best.node}, which is not running", path=path)
                return
            self._unusable.add(path)
            self._warn_of_file(path, best.node, failure)

    def _warn_of_file(self, path: Path, owner: str, why: str) -> None:
        self._log.warning(f"this node cannot use {path}, the best model of {owner}: {why}")

    def _on_volume(self) -> list[tuple[Best, Path]]:
        """Return the evaluations that still count in the run's other folders, with their files; the best first."""
        state = self._run.state
        siblings = find_siblings(self.path.parent, self._run_id, state)
        paths = [sibling.path / name for sibling in siblings for name in (BEST_FILE, PEER_BEST_FILE)]
        for path in set(paths) - self._damaged:
            if os.path.exists(path) and not evaluator_of(path):
                self._damaged.add(path)
                self._warn_of_file(path, "another node", "the file is damaged")
        found = [(best, path) for path in paths if (best := read_best(path, self._run_id)) is not None]
        return sorted(((best, path) for best, path in found if best_of([best], since=state.best_since)), reverse=True)

    def _copy(self, path: Path, best: Best, tensors: Sequence[WholeTensor], part: Path) -> str:
        """Copy another folder's file to `part`. Return why that failed; empty on success.

        The copy is checked, and not the original, which its node may replace at any moment.
        """
        try:
            if path.stat().st_size > _most_bytes(tensors):
                return "the file is larger than this run's model"
            shutil.copyfile(path, part)
            return why_unfit(part, tensors) if read_best(part, self._run_id) == best else "the file has changed"
        except OSError as error:
            return f"the file cannot be copied to {part.parent}: {error.strerror or error}"

    async def _keep_as_own(self, part: Path, best: Best) -> str:
        """Keep another node's checked model, and announce it as this node's. Return why that failed, or nothing."""
        own = replace(best, node=self._own().name)
        metadata = describe_best(self._run_id, own.node, own.score, own.samples, own.key)
        try:
            await in_thread(lambda: copy_best(part, self._of_peer, metadata | {EVALUATED_BY: evaluator_of(part)}))
        except (OSError, CheckpointError) as error:
            return f"it cannot write {self._of_peer}: {getattr(error, 'strerror', None) or error}"
        self._announce(own)
        return ""

    def evaluated(self, found: Evaluated) -> None:
        """Announce this node's best evaluation so far."""
        self._announce(Best(found.score, found.samples, self._own().name, found.key))

    def _announce(self, best: Best) -> None:
        """Add an evaluation to the run's state, which spreads to all nodes."""
        self._run.note(replace(self._run.state, best=best_of(self._run.state.best, [best])))

    async def choose(self) -> Best | None:
        """Wait for the choice of the final model, or make it, and return the chosen evaluation.

        The live node with the best evaluation chooses. If that node has not chosen within `patience_s`, the node with
        the next best evaluation does. Returns None if no live node has the model of an evaluation: the final model is
        then the average of all nodes' models.
        """
        loop_time = asyncio.get_running_loop().time
        began, revision = loop_time(), self._run.state.target.revision
        while self._run.state.best:
            kept = await self.kept()  # a node that leaves may hand its model over meanwhile
            state = self._run.state
            if state.choice is not None and state.choice.revision >= revision:
                return self._follow(state.choice)
            holders = [each for each in (self._own(), *self._peers()) if each.phase in HOLDING]
            givers = {each.name for each in holders}
            # The run's state still names an evaluation of this node whose file is lost, so the files count instead.
            own = self._own().name
            known = [*(best for best in state.best if best.node != own), *(best for best in kept if best.node == own)]
            available = [best for best in best_of(known) if best.node in givers]  # the best first
            # Each node with a better evaluation gets `patience_s` to choose first. A node without any comes last.
            better = next((index for index, best in enumerate(available) if best in kept), len(available))
            if loop_time() - began < better * self._patience_s:
                await asyncio.sleep(PAUSE_S)
            else:  # choose this node's own evaluation; without one, the average of all models
                self._run.note(replace(state, choice=Choice(revision, tuple(available[better : better + 1]))))
        return None

    def _warn_of_lost(self, lost: Best, instead: str, **fields: object) -> None:
        self._log.warning(
            f"{lost.node} had the run's best model, but cannot send this model: the run's final model is {instead}",
            **fields,
        )

    def _follow(self, choice: Choice) -> Best | None:
        """Record and log the choice; return the chosen evaluation, or None if the average of all models was chosen."""
        self._chosen, first = choice, self._run.state.best[0]
        if not choice.best:
            self._warn_of_lost(first, "the average of all nodes' models")
            return None
        (best,) = choice.best
        # A late script evaluates a kept model again, and so announces the same score with more samples.
        if best.key != first.key and best.score < first.score:
            self._warn_of_lost(first, f"the model of {best.node}, which had the next best score", score=best.score)
        elif sum(other.key == best.key for other in self._run.state.best) > 1:
            self._log.info(
                f"the run's final model is that of the best of all evaluations, which {best.node} has kept",
                node=best.node,
                score=best.score,
            )
        else:
            self._log.info(
                f"the run's final model is the model of {best.node}, which had the best score of all evaluations",
                node=best.node,
                score=best.score,
            )
        return best

    def compare(self) -> None:
        """Raise `DisagreementError` if other nodes chose another final model, as can happen in a network partition."""
        choice, chosen = self._run.state.choice, self._chosen
        if choice is None or chosen is None or choice.revision != chosen.revision or choice.keys == chosen.keys:
            return
        theirs, ours = (
            ", ".join(f"{best.node}'s best model" for best in each.best) or "the average of all nodes"
            for each in (choice, chosen)
        )
        raise DisagreementError(
            f"the run's final model is {theirs}, but this node's model.safetensors has {ours}, because this node "
            "could not reach the other nodes at the end of the run. Replace this node's model.safetensors with the "
            "file of another node; nothing has to be trained again"
        )

    async def fetch(self, best: Best, model_buffer: ModelBuffer, frozen: FrozenTensors | None = None) -> str:
        """Return the path of the file with the model of `best`; fetch the file first if this node does not have it.

        A node that is busy sending to others is waited for. After a broken transfer, any node that has the file can
        send the rest. Raises `DisagreementError` if no node sends the file.
        """
        if best not in await self.kept():
            _remove(self._unfinished)  # a process that was killed may have left one of another model
            try:
                await self._ask_holders(best, model_buffer, _tensors_of(model_buffer, frozen))
            finally:
                _remove(self._unfinished)
        elif best == self._copied:
            try:
                await in_thread(partial(self._of_peer.replace, self.path))
            except OSError:  # the script can read the model where it is
                return str(self._of_peer.absolute())
        if self._copied is not None and best.is_as_good_as(self._copied):
            await in_thread(partial(_remove, self._of_peer))
        return str(self.path.absolute())

    async def _ask_holders(self, best: Best, model_buffer: ModelBuffer, tensors: Sequence[WholeTensor]) -> None:
        """Ask the nodes that may have the file in turn, until one has sent it, or copy it from another folder.

        The node that made the file comes first, except that outbound-only nodes come after all others: what they send
        also takes a relay's bandwidth.
        """
        loop_time = asyncio.get_running_loop().time
        give_up_at, limit_at = loop_time() + self._patience_s, loop_time() + BEST_LIMIT_S
        while True:
            holders = [peer for peer in self._peers() if peer.phase in HOLDING]
            asked = self._rng.sample(holders, min(MAX_ASKED, len(holders)))
            asked = [peer for peer in holders if peer.name == best.node] + [p for p in asked if p.name != best.node]
            asked.sort(key=lambda peer: peer.outbound_only)
            why = f"{best.node} has left, and no other node has this model"
            for peer in asked:
                failure, may_succeed_later = await self._fetch(peer, best, model_buffer, tensors, self._unfinished)
                if not (failure := failure or await self._put_in_place()):
                    return
                if may_succeed_later:
                    give_up_at = loop_time() + self._patience_s
                if may_succeed_later or peer.name == best.node:
                    why = failure
            if await self._copy_chosen(best, tensors):
                return
            if loop_time() >= min(give_up_at, limit_at):
                raise DisagreementError(
                    f"this node could not copy the run's final model, which is the best model of {best.node}: {why}. "
                    "This node's model.safetensors has the average of all nodes' models instead: replace this file "
                    "with model.safetensors of another node; nothing has to be trained again"
                )
            await asyncio.sleep(PAUSE_S)

    async def _copy_chosen(self, best: Best, tensors: Sequence[WholeTensor]) -> bool:
        """Copy the chosen model from another folder, as its node may have died since; return whether that worked."""
        part = self._from_volume
        for found, path in await in_thread(self._on_volume):
            if found.key != best.key or path in self._unusable:
                continue
            try:
                if not await in_thread(partial(self._copy, path, found, tensors, part)):
                    with suppress(OSError):  # the next fetch reports what is wrong with the folder
                        await in_thread(partial(part.replace, self.path))
                        return True
            finally:
                await clean_up(partial(_remove, part))
            self._unusable.add(path)
        return False

    async def _put_in_place(self) -> str:
        """Give the fetched file its name; return why that failed, or an empty text."""
        try:
            await in_thread(partial(self._unfinished.replace, self.path))
        except OSError as error:
            _remove(self._unfinished)
            return f"this node cannot write {self.path}: {error.strerror or error}"
        return ""

    async def _read_own_best(self) -> Best | None:
        """Return the evaluation whose model is in this node's file; None if there is no such file."""
        return await in_thread(lambda: read_best(self.path, self._run_id))

    async def _fetch(
        self, peer: Member, best: Best, model_buffer: ModelBuffer, tensors: Sequence[WholeTensor], part: Path
    ) -> tuple[str, bool]:
        """Fetch the file from one peer to `part`, and check it.

        Returns why that failed, or an empty text on success, and whether another attempt may succeed. It may if the
        peer was only busy, or has sent a part of the file.
        """
        schema = model_buffer.layout.schema
        request = FetchRequest(PROTOCOL_VERSION, self._run_id, schema, best=best.key)
        had_bytes = _size_bytes(part)
        try:
            await fetch_file(self._transport, call_address(peer), request, part, _most_bytes(tensors))
            if await in_thread(lambda: read_best(part, self._run_id)) != best:
                failure = f"{peer.name} sent another model, or a damaged file"
            elif why := await in_thread(lambda: why_unfit(part, tensors)):
                failure = f"{peer.name} sent a model that this node refuses, as {why}"
            else:
                return "", False
        except (TransportError, WireError) as error:
            busy = isinstance(error, RefusedError) and error.retry_after_ms > 0
            has_sent = _size_bytes(part) not in (0, had_bytes)
            return f"{peer.name} {describe_failure(error, advise=False)}", busy or has_sent
        except OSError as error:
            failure = f"this node cannot write {self.path}: {error.strerror or error}"
        _remove(part)
        return failure, False


def _tensors_of(model_buffer: ModelBuffer, frozen: FrozenTensors | None) -> Sequence[WholeTensor]:
    """Return the tensors that a file with the whole model must have."""
    return (frozen or FrozenTensors.all_exchanged([each.spec for each in model_buffer.layout.placements])).tensors


def _most_bytes(tensors: Sequence[WholeTensor]) -> int:
    """Return the largest size of a file with these tensors. Its frozen base may be float32, where ours has 16 bits."""
    return MAX_HEADER_BYTES + sum(entry_of(each).size_bytes * (1 if each.exchanged else 2) for each in tensors)


def _remove(path: Path) -> None:
    with suppress(OSError):  # there is none, or the next fetch reports what is wrong with the folder
        path.unlink()


def _size_bytes(path: Path) -> int:
    with suppress(OSError):  # there is no such file yet
        return path.stat().st_size
    return 0
