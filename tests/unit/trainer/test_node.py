"""The node handle against a daemon's end in the same process."""

from __future__ import annotations

import copy
import json
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from adpsgd_node.checkpoint.model_file import read_metadata, read_tensors
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.errors import (
    DaemonLostError,
    JoinError,
    PoisonedError,
    TrainerError,
)
from adpsgd_node.model_buffer import Command, TrainerState
from adpsgd_node.wire.trainer import Attach, EndRun, Evaluated, Failed, FinalConsensus, Saved
from support.fake_daemon import FakeDaemon
from support.joined_script import Training, exchange, fake_daemons
from support.readable import readable
from support.stored_tensors import write_model


@pytest.fixture(params=[False, True], ids=["shared", "staged"])
def staged(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


start = pytest.fixture(fake_daemons)


def test_a_run_from_join_to_finish(start, staged: bool, tmp_path: Path) -> None:
    daemon, run = start(output=str(tmp_path / "n0")), Training()
    with run.join(batch_size=6, dataset_size=12, staged=staged) as node:
        header = daemon.model_buffer.header
        assert (node.name, node.run_id, node.output) == ("n0", "test-run", tmp_path / "n0")
        assert (header.trainer_pid, header.trainer_state) == (os.getpid(), TrainerState.STEPPING)
        run.train(4)
        node.log(loss=torch.tensor(0.5), accuracy=0.75, **{"eval/loss": np.float32(0.25)})
        assert (node.step, header.step, header.samples) == (4, 4, 24)
        assert daemon.steps() == 4 + 1, "the daemon is woken after each step, and once for the size of the batch"
        assert (header.loss, header.accuracy, header.non_finite) == (0.5, 0.75, 0)
        assert header.logged.entries()[-1] == Logged("eval/loss", 0.25, 4)
        assert all(header.step_seconds[1:5] > 0)
        node.log(loss=math.nan)
        assert (math.isnan(header.loss), header.non_finite) == (True, 1)
        node.log(loss=1.0)
        assert header.non_finite == 0
    result = node.finish()
    daemon.join()
    assert header.trainer_state is TrainerState.FINISHED
    assert result.path == tmp_path / "n0" / "model.safetensors"
    assert (result.steps_total, result.samples_total, result.consensus_distance) == (30, 960, 1e-4)
    assert daemon.frame(Attach).dataset_size == 12
    assert daemon.frame(Saved).path == str(result.path)
    metadata = read_metadata(result.path)
    assert (metadata["run"], metadata["node"]) == ("test-run", "n0")
    assert (metadata["steps"], metadata["samples"], metadata["consensus_distance"]) == ("30", "960", "0.0001")
    assert metadata["schema"] == daemon.model_buffer.layout.schema.hex()
    stored = read_tensors(result.path)
    assert np.array_equal(stored["0.weight"], run.model[0].weight.detach().numpy())
    assert node.should_stop


def test_finish_loads_what_was_exchanged_until_the_end(start, staged: bool) -> None:
    start(before_agreed=exchange)
    run = Training()
    node = run.join(staged=staged)
    run.train(2)
    weight = run.model[0].weight.detach().clone()
    result = node.finish()
    assert torch.equal(run.model[0].weight, weight + 1)
    assert result.path is None
    assert node.finish() is result


@pytest.mark.parametrize("buffer", ["counts", "scale", "table"])
def test_buffer_that_becomes_unstorable_leaves_the_others_a_readable_model(start, buffer: str, tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.mkdir()
    start(output=str(tmp_path), state_folder=str(state))
    run = Training()
    run.model.register_buffer("counts", torch.zeros(2, dtype=torch.int64))
    run.model.register_buffer("scale", torch.zeros(2))
    run.model.register_buffer("table", torch.zeros(1 << 15, dtype=torch.int64))
    node = run.join()
    setattr(run.model, buffer, torch.zeros(2, dtype=torch.complex128))
    with pytest.warns(RuntimeWarning, match=f"{buffer} is missing from the model file.* complex128"):
        path = node.finish().path
    assert path is not None
    stored = load_file(path)
    assert stored.keys() == run.model.state_dict().keys() - {buffer}


def test_training_with_no_exchange_is_bitwise_what_it_is_alone(start, staged: bool) -> None:
    start(steps_total=5)
    run = Training(kind=torch.optim.AdamW)
    plain = Training(copy.deepcopy(run.model), torch.optim.AdamW)
    with run.join(staged=staged):
        run.train(5)
    plain.train(5)
    torch.testing.assert_close(run.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0)


def test_a_late_joiner_starts_from_its_donors_parameters(start, staged: bool) -> None:
    start(adopt=lambda model_buffer: model_buffer.live.fill(7))
    run = Training()
    with run.join(staged=staged):
        assert run.model[0].weight.tolist() == [[7.0] * 4] * 3


def test_a_restarted_script_carries_on_from_the_model_buffer(start, staged: bool) -> None:
    first = start()
    run = Training()
    node = run.join(batch_size=2, staged=staged)
    run.train(3)
    weight = run.model[0].weight.detach().clone()
    node.detach()
    first.join()
    keeper = first.model_buffer
    keeper.header.non_finite = 1

    start(model_buffer=keeper)
    again = Training()
    with again.join(batch_size=2, staged=staged) as node:
        assert torch.equal(again.model[0].weight, weight)
        assert (node.step, keeper.header.non_finite) == (3, 0)
        again.train()
        assert (node.step, keeper.header.samples) == (4, 8)


def test_an_exception_detaches_and_goes_on(start, staged: bool) -> None:
    daemon, run = start(), Training()
    node = run.join(staged=staged)
    with pytest.raises(ZeroDivisionError), node:
        run.train()
        raise ZeroDivisionError
    daemon.join()
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE
    run.train()  # on its own now
    assert daemon.model_buffer.header.step == 1
    with pytest.raises(TrainerError, match="has left the run"):
        node.finish()


def test_progress_is_that_of_the_whole_run(start) -> None:
    daemon, run = start(), Training()
    node = run.join(batch_size=10, dataset_size=40)
    header = daemon.model_buffer.header
    run.train(3)
    assert (node.progress.steps, node.progress.samples, node.progress.epoch) == (3, 30, 0.75)
    assert (node.progress.fraction, node.progress.target_samples, node.should_stop) == (0.0, 0, False)
    header.global_steps, header.global_samples, header.target_samples = 9, 100, 400
    assert (node.progress.steps, node.progress.samples, node.progress.epoch) == (9, 100, 2.5)
    assert (node.progress.fraction, node.should_stop) == (0.25, False)
    header.global_samples = 500
    assert (node.progress.fraction, node.should_stop) == (1.0, True)
    header.global_samples, header.command = 100, Command.STOP
    assert node.should_stop
    node.detach()


def test_a_daemon_that_dies_ends_training_at_the_next_step_after_its_end_is_seen(start) -> None:
    process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    start(daemon_pid=process.pid)
    run = Training()
    node = run.join()
    run.train(2)
    process.kill()
    process.communicate()
    assert readable(node._connection.link._daemon, 30)
    with pytest.raises(DaemonLostError, match="daemon is gone.*adpsgd-node up"):
        run.train()
    run.train()  # the hooks are gone


def test_what_the_daemon_says_during_training_ends_it_by_name(start) -> None:
    daemon, run = start(), Training()
    run.join()
    daemon.send(Failed("PoisonedError", "loss is NaN: lower the learning rate"))
    with pytest.raises(PoisonedError, match="lower the learning rate"):
        run.train()


def test_a_failure_to_agree_detaches(start, staged: bool) -> None:
    start(refuse_agreement=Failed("JoinError", "no agreement"))
    node = Training().join(staged=staged)
    with pytest.raises(JoinError, match="no agreement"):
        node.finish()
    with pytest.raises(TrainerError, match="has left the run"):
        node.finish()


def test_forked_workers_do_not_disturb_the_node(start, staged: bool) -> None:
    daemon, run = start(), Training()
    node = run.join(staged=staged)
    run.train()

    class Samples(torch.utils.data.Dataset):
        def __len__(self) -> int:
            return 8

        def __getitem__(self, index: int) -> float:
            run.optimizer.step()  # what no worker should do: it must not count
            node.log(loss=float("nan"))
            node.detach()
            return float(index)

    loader = torch.utils.data.DataLoader(
        Samples(), batch_size=4, num_workers=2, multiprocessing_context="fork", persistent_workers=True
    )
    for _ in loader:
        run.train()
    assert (daemon.model_buffer.header.step, daemon.model_buffer.header.non_finite) == (3, 0)
    assert daemon.model_buffer.header.trainer_state is TrainerState.STEPPING
    assert node.finish().members == 3
    del loader


def test_tied_frozen_and_integer_tensors_are_all_in_the_model_file(start, staged: bool, tmp_path: Path) -> None:
    class Tied(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.embed = nn.Embedding(3, 2)
            self.head = nn.Linear(2, 3, bias=False)
            self.head.weight = self.embed.weight
            self.frozen = nn.Parameter(torch.ones(2), requires_grad=False)
            self.register_buffer("count", torch.tensor(4))
            self.register_buffer("brain", torch.ones(2, dtype=torch.bfloat16))

    run = Training(Tied())
    start(output=str(tmp_path))
    with run.join(staged=staged or None):
        pass
    path = tmp_path / "model.safetensors"
    stored = load_file(path)
    assert set(stored) == {"frozen", "count", "brain", "embed.weight"}
    assert json.loads(read_metadata(path)["aliases"]) == {"head.weight": "embed.weight"}
    assert stored["count"] == 4
    assert stored["brain"].dtype is torch.bfloat16
    assert torch.equal(stored["embed.weight"], run.model.embed.weight)


def test_a_full_disk_does_not_end_the_script_and_the_daemon_is_told(start, staged: bool, tmp_path: Path) -> None:
    (tmp_path / "out").write_text("in the way")
    daemon, run = start(output=str(tmp_path / "out")), Training()
    node = run.join(staged=staged)
    run.train(2)
    with pytest.warns(RuntimeWarning, match="node keeps the trained model"):
        result = node.finish()
    daemon.join()
    assert result.path == tmp_path / "out" / "model.safetensors"
    assert daemon.frame(Saved).path == str(result.path)
    assert daemon.frame(Saved).failure


def test_a_model_that_only_the_script_has_all_of_goes_to_another_folder(
    start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The frozen parameters could not be handed over either: the daemon would write a part of the model."""
    (tmp_path / "out").write_text("in the way")
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "elsewhere"))
    daemon, run = start(output=str(tmp_path / "out")), Training()
    run.model.frozen = nn.Parameter(torch.ones(2), requires_grad=False)
    node = run.join()
    with pytest.warns(RuntimeWarning, match="The model is in"):
        result = node.finish()
    daemon.join()
    (folder,) = (tmp_path / "elsewhere").glob("test-run.n0.*")  # no other user can guess its name, or enter it
    assert (result.path, folder.stat().st_mode & 0o777) == (folder / "model.safetensors", 0o700)
    assert "frozen" in read_tensors(result.path)
    assert daemon.frame(Saved) == Saved(str(result.path))


def test_a_better_evaluation_withdraws_the_vote_unless_it_is_the_one_that_asked(start, tmp_path: Path) -> None:
    """Early stopping passes over an improvement that is too small for it."""
    daemon, run = start(output=str(tmp_path)), Training()
    node = run.join()
    run.train()
    node.end_run(vote=True)
    assert node.keep_best(2.0)
    run.train()
    assert node.keep_best(1.0)
    node.finish()
    daemon.join()
    told = [frame for frame in daemon.frames if isinstance(frame, EndRun | Evaluated)]
    assert [type(frame) for frame in told] == [EndRun, Evaluated, Evaluated, EndRun]
    assert told[-1] == EndRun(vote=True, withdrawn=True)


def test_a_full_disk_has_the_daemon_write_the_best_model_too(start, tmp_path: Path) -> None:
    """The daemon has its file, so nothing of it is with the script alone."""
    (tmp_path / "out").write_text("in the way")
    run = Training()
    run.model.frozen = nn.Parameter(torch.ones(2), requires_grad=False)
    best = {name: torch.full_like(value, 7.0).clone() for name, value in run.model.state_dict().items()}
    save_file(best, tmp_path / "best.safetensors")
    daemon = start(output=str(tmp_path / "out"), best=str(tmp_path / "best.safetensors"))
    node = run.join()
    with pytest.warns(RuntimeWarning, match="node keeps the trained model"):
        node.finish()
    daemon.join()
    assert torch.equal(run.model.frozen, torch.full((2,), 7.0))
    assert daemon.frame(Saved).path == str(tmp_path / "out" / "model.safetensors")
    assert daemon.frame(Saved).failure


def test_a_model_with_fewer_samples_behind_it_does_not_replace_one_with_more(start, tmp_path: Path) -> None:
    write_model(tmp_path / "model.safetensors", [], {"samples": "961"})
    daemon, node = start(output=str(tmp_path)), Training().join()
    with pytest.warns(RuntimeWarning, match="was trained on more samples than the 960"):
        result = node.finish()
    daemon.join()
    assert result.path == tmp_path / "model-960-samples.safetensors"
    assert read_metadata(tmp_path / "model.safetensors") == {"samples": "961"}


def leave(daemon: FakeDaemon, exit_code: int = 0) -> None:
    """Tell the script that its node leaves: it ends without a result, unless the run is over."""
    header = daemon.model_buffer.header
    header.exit_code, header.leaving, header.command = exit_code, 1, Command.STOP


def test_no_step_follows_and_every_way_to_the_end_of_the_block_exits(start, tmp_path: Path) -> None:
    daemon, run = start(output=str(tmp_path)), Training()
    node = run.join()
    run.train()
    leave(daemon, exit_code=130)
    assert node.should_stop
    for end in (run.train, node.finish, lambda: node.__exit__(None, None, None)):
        with pytest.raises(SystemExit) as ended:
            end()
        assert ended.value.code == 130
    assert daemon.model_buffer.header.step == 1
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE
    assert not any(isinstance(frame, FinalConsensus) for frame in daemon.frames)
    assert list(tmp_path.iterdir()) == []


def test_a_script_goes_on_to_its_end_when_the_run_has_reached_its_target(start, tmp_path: Path) -> None:
    daemon, run = start(output=str(tmp_path)), Training()
    node = run.join()
    run.train()
    header = daemon.model_buffer.header
    header.target_samples = header.global_samples = 100
    leave(daemon)
    node.leave_if_told()
    assert node.should_stop
    result = node.finish()
    assert result.path is not None
    assert result.path.exists()


def test_a_script_that_has_detached_by_itself_lives_on(start, tmp_path: Path) -> None:
    daemon, run = start(output=str(tmp_path)), Training()
    node = run.join()
    with node:
        leave(daemon)
        node.detach()
        run.train()
    node.leave_if_told()
    with pytest.raises(TrainerError, match="has left the run"):
        node.finish()


def test_what_the_daemon_has_said_goes_before_its_leaving(start, tmp_path: Path) -> None:
    daemon, run = start(output=str(tmp_path)), Training()
    node = run.join()
    leave(daemon)
    daemon.send(Failed("PoisonedError", "its parameters are not finite"))
    with pytest.raises(PoisonedError, match="not finite"):
        node.finish()
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE


def test_a_script_told_to_leave_while_it_waits_for_the_others_writes_no_model(start, tmp_path: Path) -> None:
    """The run goes on without it, so the model that its daemon gives it is half trained."""
    daemon, run = start(output=str(tmp_path)), Training()
    node = run.join()
    run.train()
    daemon.before_agreed = lambda _: leave(daemon, exit_code=130)
    with pytest.raises(SystemExit) as ended:
        node.finish()
    assert ended.value.code == 130
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE
    assert list(tmp_path.iterdir()) == []
