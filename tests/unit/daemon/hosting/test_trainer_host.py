from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.tensor import FrozenDigests
from adpsgd_node.daemon.hosting.trainer_host import TrainerHost
from adpsgd_node.errors import TrainerError
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.wire.trainer import Attach, Ready
from support.checkpoints import SPECS
from support.status_bench import Bench


async def test_script_that_copies_its_model_before_the_first_step_then_counts_as_stepping(tmp_path: Path) -> None:
    node: Any = Bench(tmp_path, Credentials()).node
    callbacks = TrainerHost(node).link_host()
    model_buffer, _ = callbacks.attach(Attach(pid=os.getpid(), tensors=SPECS, staged=True))
    node.link = SimpleNamespace(pid=os.getpid())
    node.enter(Phase.TRAINING)
    gossip = node.session.gossip

    callbacks.stepped()  # the script has copied the model
    model_buffer.header.trainer_state = TrainerState.STEPPING
    model_buffer.header.step = 1
    callbacks.stepped()
    assert not gossip.resting

    model_buffer.header.trainer_state = TrainerState.NONE
    callbacks.stepped()
    assert gossip.resting


async def test_options_of_join_reach_the_node_as_the_script_has_sent_them(tmp_path: Path) -> None:
    node: Any = Bench(tmp_path, Credentials()).node
    node.fatal_error = TrainerError("the node ends, so it looks for no model")
    ready = Ready(compared={"mask": b"12345678"}, adopt_frozen=True)
    assert await TrainerHost(node).link_host().prepare(ready) is None
    assert node.training.ready == ready
    assert node.training.initial_digests == FrozenDigests(ready.compared)


async def test_a_script_that_has_started_its_daemon_itself_counts_as_up(tmp_path: Path) -> None:
    node: Any = Bench(tmp_path, Credentials()).node
    assert b"adpsgd_trainer_up 0" in node.metrics.render()
    TrainerHost(node).link_host().attach(Attach(pid=os.getpid(), tensors=SPECS))
    assert b"adpsgd_trainer_up 1" in node.metrics.render()


async def test_a_node_on_probation_holds_its_model_back_from_joining_nodes(tmp_path: Path) -> None:
    node: Any = Bench(tmp_path, Credentials()).node
    node.session.renewal.on_probation = True
    assert node._offered_model().held
    node.session.renewal.end_probation()
    assert not node._offered_model().held
