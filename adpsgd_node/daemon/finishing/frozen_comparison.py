"""After the last step, compare the tensors that nodes do not average, and name those that differ."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from adpsgd_node.core.frozen_digests import MISMATCH_ADVICE, FrozenDigests
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Member
from adpsgd_node.daemon.joining.peer_offers import PeerOffers
from adpsgd_node.daemon.model.training import TrainerView
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.text import join_names

_AUTO_ADVICE = "make sure that the script does not change frozen tensors, or changes them in the same way on all nodes"


class FrozenCheck:
    """Compares this node's unaveraged tensors with the others', by the digest that each node announces at the end."""

    def __init__(
        self,
        training: TrainerView,
        live: Callable[[], Sequence[Member]],
        peer_offers: PeerOffers,
        tasks: Tasks,
        on_compared: Callable[[], None],
        *,
        auto: bool = False,
    ) -> None:
        """`on_compared` is called when a comparison has ended. auto: whether the node runs with `--auto`."""
        self._advice = _AUTO_ADVICE if auto else MISMATCH_ADVICE
        self.difference = ""
        """Message that names the node and the tensors that differ; empty while all nodes agree."""
        self._training = training
        self._live = live
        self._peer_offers = peer_offers
        self._tasks = tasks
        self._on_compared = on_compared
        self._asking: asyncio.Task[None] | None = None
        """Asks a peer which tensors differ; None: no peer had another digest so far."""
        self._alike: set[bytes] = set()
        """Digests of other nodes that differ from this node's only in tensors that may differ."""

    @property
    def is_done(self) -> bool:
        """Whether no comparison is running. Until then this node must not agree, or the peer could end unasked."""
        return self._asking is None or self._asking.done()

    def compare(self) -> None:
        """Compare with all nodes that have stopped. A difference is kept, as the other node may leave at once."""
        ours, model_buffer = self._training.final_digests, self._training.model_buffer
        if ours is None or model_buffer is None or self.difference:
            return
        for member in self._live():
            if member.phase in CONSENSUS_PHASES and member.compared not in (b"", ours.digest, *self._alike):
                # names all tensors, in case the peer does not answer
                self.difference = _complaint(member, list(ours.tensors), self._advice)
                self._asking = self._tasks.start("compare", self._name_differences(member, ours, model_buffer))
                return

    async def _name_differences(self, member: Member, ours: FrozenDigests, model_buffer: ModelBuffer) -> None:
        """Ask a peer with another digest which tensors differ, and name these in `difference`; empty it if none do."""
        different = await self._peer_offers.differing_tensors(member, ours, model_buffer.layout, at_end=True)
        if different:
            self.difference = _complaint(member, list(different), self._advice)
        elif different is not None and member.compared:
            self._alike.add(member.compared)
            self.difference = ""
        asyncio.get_running_loop().call_soon(self._on_compared)  # after this task has ended, which `is_done` checks


def _complaint(member: Member, names: Sequence[str], advice: str) -> str:
    """Return the message that these tensors differ between this node and `member`."""
    return (
        f"the final models of this node and {member.name} differ in tensors that nodes do not average: "
        f"{join_names(names) or 'only one of the two has them'}; {advice}"
    )
