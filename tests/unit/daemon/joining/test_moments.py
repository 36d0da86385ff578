"""A daemon fetches the second moments that its script asks for from the peer that has made the most steps."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from adpsgd_node.checkpoint.extra_files import OWN_MOMENTS_FILE, PEER_MOMENTS_FILE
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.joining import moments
from adpsgd_node.daemon.joining.moments import MomentsFetcher
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import NodeId
from support.donor_group import RUN, DonorGroup, DonorNode

OWN_STEPS = 2


class Joiner:
    """A daemon whose script has asked for moments, beside donors that have made so many steps."""

    def __init__(self, group: DonorGroup, folder: Path, steps: list[int]) -> None:
        fetcher, model_buffer, _ = group.joiner()
        own = replace(group.members[0], id=NodeId("late", 1))
        made = {own.id: OWN_STEPS} | {member.id: count for member, count in zip(group.members, steps, strict=True)}
        progress = SimpleNamespace(of=lambda node: SimpleNamespace(steps=made[node]))
        swim = SimpleNamespace(self_member=own, live=lambda: [own, *group.members], progress=progress)
        self.faults: list[BaseException] = []
        self.header, self.path = model_buffer.header, folder / PEER_MOMENTS_FILE
        self.header.fetch_moments = 1
        self._tasks = Tasks(lambda _, error: self.faults.append(error))
        fetching = MomentsFetcher(RUN, fetcher.transport, swim, self._tasks, lambda: folder)
        fetching.follow_trainer(model_buffer)
        fetching.follow_trainer(model_buffer)
        assert len(self._tasks) == 1

    async def answered(self, scripts: list[DonorNode], content: bytes | None = None) -> None:
        """Wait for the answer, while the scripts of these donors write their names, or `content`, when asked."""
        while self.header.moments_fetched != 1:
            assert not self.faults
            for giver in scripts:
                if (header := giver.model_buffer.header).save_moments > header.moments_saved:
                    (giver.folder / OWN_MOMENTS_FILE).write_bytes(content or giver.member.name.encode())
                    header.moments_saved = header.save_moments
            await asyncio.sleep(0.01)


async def donors(folder: Path, count: int) -> DonorGroup:
    group = DonorGroup(elements=1000, chunk_bytes=1024)
    for number in range(count):
        giver = await group.add(bytes_per_s=1 << 30)
        giver.folder = folder / str(number)
        giver.folder.mkdir()
    return group


async def test_the_moments_come_from_the_training_peer_with_the_most_steps(tmp_path: Path) -> None:
    group = await donors(tmp_path, 3)
    _, best, leaving = group.givers
    leaving.member = replace(leaving.member, phase=Phase.DRAINING)
    joiner = Joiner(group, tmp_path, [50, 70, 90])
    await joiner.answered(group.givers)
    assert joiner.path.read_bytes() == b"n1"
    assert [giver.model_buffer.header.save_moments for giver in group.givers] == [0, 1, 0]
    while (best.folder / OWN_MOMENTS_FILE).exists():  # the next node is to get newer ones
        await asyncio.sleep(0.01)


async def test_a_peer_with_no_more_steps_is_not_asked(tmp_path: Path) -> None:
    group = await donors(tmp_path, 1)
    joiner = Joiner(group, tmp_path, [OWN_STEPS])
    await joiner.answered(group.givers)
    assert (joiner.path.exists(), group.givers[0].headers) == (False, [])


@pytest.mark.parametrize("fault", ["the script stands still", "the file is too large"])
async def test_without_a_usable_file_the_daemon_gives_up(tmp_path: Path, monkeypatch, fault: str) -> None:
    monkeypatch.setattr(moments, "PATIENCE_S", 0.3)
    monkeypatch.setattr(moments, "HEADER_BYTES", 0)
    group = await donors(tmp_path, 1)
    joiner = Joiner(group, tmp_path, [100])
    await joiner.answered(group.givers if "large" in fault else [], bytes(9000))
    assert not joiner.path.exists()
    assert "large" in fault or group.givers[0].model_buffer.header.save_moments == 1, "a waiting request stands once"
