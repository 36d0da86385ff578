"""Provide `join`, the one call that makes a training script a node of a run.

`join` connects to the daemon, gives it the model's initial values, and waits until the daemon says from which values to
start: these, those of a checkpoint, or those of a donor, which is another node that sends its model. It then restores
the node's saved state, and returns the `Node`. With several ranks, only rank 0 talks to the daemon.

`join` may be called again in the same process, as when a notebook's cell runs again. `JoinCall` then ends the node that
the earlier call has left behind.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import socket
import sys
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import FrameType

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from adpsgd_node.config import is_launched
from adpsgd_node.errors import (
    ConfigError,
    DaemonLostError,
    DeviceError,
    ModelError,
    NothingLeftError,
    SchemaMismatchError,
)
from adpsgd_node.model_buffer import SharedModelBuffer, StagedModelBuffer
from adpsgd_node.resume.fingerprint import OF_FIRST_ROWS, Fingerprint
from adpsgd_node.trainer.algorithms.baselines.common_state import common_state
from adpsgd_node.trainer.algorithms.baselines.world import TrainerGroup
from adpsgd_node.trainer.algorithms.choice import listener_of
from adpsgd_node.trainer.attach import DaemonChild, DaemonConnection, attach, connect
from adpsgd_node.trainer.checkpoint.state import resume
from adpsgd_node.trainer.checkpoint.user_state import Stateful, UserState
from adpsgd_node.trainer.device.copy_engine import (
    BlockingCopyEngine,
    CopyEngine,
    StreamCopyEngine,
    has_streams,
    memory_advice,
    out_of_memory,
)
from adpsgd_node.trainer.device.engine_group import engine_for
from adpsgd_node.trainer.device.reader import PIECE_BYTES, MakeEngine, TensorReader, reader_for
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.device.shared import SharedReplica
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.device.stream_waits import OnWait, WaitCounter
from adpsgd_node.trainer.hooks.hook import plain_optimizers
from adpsgd_node.trainer.link import DaemonLink
from adpsgd_node.trainer.model.called_modules import CalledModules
from adpsgd_node.trainer.model.copies import WeightCopies
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.model.guard import ModelGuard
from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.rank_roles.follow import follow
from adpsgd_node.trainer.rank_roles.lead import Lead, LeadingNode, pass_on
from adpsgd_node.trainer.ranks.link import open_meeting
from adpsgd_node.trainer.ranks.rank import Rank, this_rank
from adpsgd_node.trainer.ranks.sharded_state import FrozenRows
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import Inventory, take_inventory
from adpsgd_node.trainer.training import Restored, Training
from adpsgd_node.wire.trainer import Go, Ready

_nodes: weakref.WeakSet[Node] = weakref.WeakSet()
"""The nodes that `join` has returned in this process, as long as something else refers to them."""

_started: list[_Started] = []
"""The calls of `join` that have started a daemon which may still run."""


class _Default(int):
    """A default value that `is` tells apart from the same number given by the caller."""


_ONE_SAMPLE = _Default(1)


def join(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    *,
    batch_size: int = _ONE_SAMPLE,
    dataset_size: int | None = None,
    staged: bool | None = None,
    state: Mapping[str, Stateful] | None = None,
    local: Sequence[str] = (),
    averaged: Sequence[str] = (),
    thaw: bool = False,
    adopt_frozen: bool = False,
    counts: torch.optim.Optimizer | None = None,
    scale_lr: bool = False,
    adascale: bool | None = None,
    scheduler: object | Sequence[object] | None = None,
    **options: object,
) -> Node:
    """Make this script a node of a run; return the node when training may begin.

    Under `adpsgd-node up` the script uses the daemon that started it, else it starts one. Several ranks need `up`;
    each calls `join`, and together they are one node.

    Call it after the model is built, loaded and moved to its devices, where it must stay. It may replace the parameters
    by those of another node, a checkpoint, or this script before a restart, and the state of optimizers and `state` by
    that of this node's newest checkpoint. What the script has loaded from a newer checkpoint of this run stays.

    From then on, each `optimizer.step()` first applies the averages with other nodes, and counts as one step. Several
    optimizers count one step once each has stepped: five steps of a critic and one of its generator are one. An
    optimizer that makes no step during 100 steps of another is ignored until it steps again. Most schedulers follow the
    run, and after the first step each node and rank has its own random numbers.

        with adpsgd_node.join(model, optimizer) as node:
            loader = node.loader(loader)
            for epoch in range(epochs):
                ...  # the loop of one machine

    batch_size: without `node.loader`: samples in one optimizer step of this process, over all its backward passes.
    dataset_size: without `node.loader`: samples in the training set, for `--epochs`.
    staged: copy parameters to and from the memory shared with the daemon, instead of keeping the model in it. None
        copies unless the script has one process and a float32 model on the CPU.
    state: other objects with `state_dict` and `load_state_dict` to keep in checkpoints: `{"scaler": scaler}`. They are
        saved between steps: at `should_stop`, `log` or the loader's next batch, else before the next step.
    local: name patterns of parameters and buffers that each node keeps for itself: `["personal.*"]`.
    averaged: name patterns of buffers and frozen parameters to average: `["codebook.embed", "teacher.*"]`. Buffers
        named `running_*`, as BatchNorm's, are averaged anyway; a node copies the other floating-point buffers of
        `state_dict` when it joins, then keeps its own.
    thaw: average frozen parameters from the start, so that they can be unfrozen and trained later.
    adopt_frozen: if frozen parameters or integer buffers differ from the run's, load the run's. Without it, a new node
        is rejected, and a restarted node loads its earlier frozen parameters, with a warning. Tensors that are local or
        averaged may differ in either case, and frozen ones may differ in precision.
    counts: the only one of several optimizers whose steps count.
    scale_lr: with ad-psgd and d-psgd, multiply the learning rate during each step by a factor that grows from 1 to a
        fixed value for the number of nodes, as `--scale-lr` does. The script and its schedulers see the unscaled
        learning rate. A run that uses `adascale` ignores it.
    adascale: with ad-psgd, aim at the loss of one machine, as `--adascale` does: multiply the learning rate during
        each step by a measured gain, and train more samples where the gain is below the number of nodes, unless
        `--samples` fixes them. None: the node's options decide. The node that starts the run decides for all.
    scheduler: the learning-rate scheduler, or a list of them. Without it, a search of the process finds those of torch,
        and other objects that hold the optimizer and set its learning rate in a `step()` without arguments.
    options: options of `adpsgd-node up` for a daemon started here: `name="a"`, `seeds="host:7400"`. Under `up` they are
        ignored, with a warning.

    Until `finish` or `detach`, a step raises `ModelError` if a parameter was replaced, added, or unfrozen without
    `thaw`, or is trained by an optimizer not given here.

    Raises `ModelError` naming a tensor that cannot be exchanged, `ConfigError`, `DaemonLostError`, or the error that
    kept the daemon from joining the run.
    """
    call = JoinCall.at(sys._getframe(1), options)
    call.make_way(model)
    _check_place(model)
    for name, size in (("batch_size", batch_size), ("dataset_size", dataset_size)):
        if size is not None and size < 1:
            raise ConfigError(f"join(..., {name}={size}): expected 1 or more samples")
    rank = this_rank()
    optimizers = plain_optimizers(optimizer)
    user = UserState(state or {})
    inventory = take_inventory(model, local, averaged, thaw=thaw)
    training = Training(
        model=inventory.model,
        optimizers=optimizers,
        batch_size=1 if batch_size is _ONE_SAMPLE else batch_size * (rank.count if rank else 1),
        batch_size_given=batch_size is not _ONE_SAMPLE,
        schedulers=None if scheduler is None else _schedulers(scheduler),
        dataset_size=dataset_size,
        guard=ModelGuard(inventory, optimizers),
        called=CalledModules(inventory.model),
        copies=WeightCopies(inventory.model, optimizers, user.objects),
        counted_index=None if counts is None else _position(counts, optimizers),
        scale_lr=scale_lr,
        adascale=adascale,
    )
    _warn_of_sharded_state(optimizers)
    if rank is None and inventory.is_sharded:  # the script has called fully_shard, but has only one process
        rank = Rank(0, 1, Path())
    use_staging = _needs_staging(staged, inventory, rank)
    if rank is not None and rank.number > 0:  # only rank 0 connects to the daemon
        return _kept(follow(rank, inventory, training, user, _copy_engine))

    # Buffers are left out: under --auto, the first forward pass has changed them already.
    parameters = [entry.tensor for entry in inventory.exchanged if isinstance(entry.tensor, nn.Parameter)]
    fingerprint = Fingerprint(parameters, optimizers)
    training = replace(training, fingerprint=fingerprint)
    digests = fingerprint.at_join
    ready = Ready(
        adopt_frozen=adopt_frozen,
        weights=digests.weights[0],
        optimizer=digests.optimizer[0],
        first_weights=digests.weights[OF_FIRST_ROWS],
        first_moments=digests.optimizer[OF_FIRST_ROWS],
    )

    attempt = _JoinAttempt(call, inventory, rank, is_later=training.place.ordinal > 1)
    try:
        with torch.inference_mode(False):  # each step writes to the tensors made here, even outside that mode
            return _kept(attempt.make_node(training, user, ready, staged=use_staging))
    except BaseException as error:
        attempt.give_up(error)
        raise


class _JoinAttempt:
    """Takes rank 0 from its first contact with the daemon to a node, and holds what a failure must release."""

    def __init__(self, call: JoinCall, inventory: Inventory, rank: Rank | None, *, is_later: bool) -> None:
        """Connect to the daemon that has started the script, or start one. For `is_later`, see `connect`."""
        self._call = call
        self._inventory = inventory
        self._rank = rank
        self._rank_count = 1 if rank is None else rank.count
        self._meeting = open_meeting(rank.meeting) if rank is not None and rank.count > 1 else None
        """The socket to which the other ranks connect."""
        launched = self._rank_count > 1 or is_launched()
        self._link, self._own_daemon = connect(call.options, launched=launched, is_later=is_later)
        self._connection: DaemonConnection | None = None
        self._replica: Replica | None = None
        self._reader: TensorReader | None = None
        self._lead: Lead | None = None

    def make_node(self, training: Training, user: UserState, ready: Ready, *, staged: bool) -> Node:
        """Return the node, once the model and the optimizers have the values with which the run goes on."""
        inventory = self._inventory

        # Share the model with the daemon.
        connection = attach(self._link, self._own_daemon, inventory, training, staged=staged, ranks=self._rank_count)
        self._connection = connection
        attached = connection.attached
        header = connection.model_buffer.header
        training = replace(
            training, scale_lr=training.scale_lr or attached.scale_lr, repeat_calls=attached.repeat_calls
        )
        make_engine = partial(_copy_engine, on_wait=WaitCounter(header).add)
        replica = self._replica = _replica(inventory, connection, make_engine)
        if self._rank is not None:
            assert isinstance(replica, StagedReplica), "as several ranks copy their model"
            self._lead = Lead(self._rank, connection, replica)
        listener = listener_of(attached)
        reader = self._reader = _reader(inventory, make_engine)

        # Collect the tensors that nodes compare instead of exchanging. Other ranks may hold parts of them.
        frozen_rows = FrozenRows(inventory, attached.state_folder)
        if self._lead is not None and self._meeting is not None:
            self._lead.gather(self._meeting, inventory)
        frozen = FrozenSaver(inventory, attached.state_folder, reader, frozen_rows.whole())
        # What a later training leaves frozen may come from an earlier one, of which each start has other last digits.
        frozen.load_files(attached.frozen, warns=training.place.ordinal <= 1)

        # Take the model and the state that the daemon chooses.
        go = _wait_to_start(connection, replica, listener, frozen, ready)
        frozen.load_files([go.frozen] if go.frozen else [], asked_for=True)
        world = None if listener is None else _connect_world(connection, training, inventory.device, go, listener)
        restored = _resume(go, world, training, user, frozen).with_origin(go)
        if _copies_are_stale(go, restored, is_allreduce=world is not None):
            training.copies.took_model()
        frozen.raise_batch_counters(header.global_steps)
        frozen.start()

        if self._lead is None:
            node = Node(connection, replica, training, frozen, reader, world, user, restored)
            self._call.remember(node, training.model, self._own_daemon)
            return node
        self._lead.start(go, inventory.model)
        frozen_rows.take_back(remove=True)
        return LeadingNode(connection, replica, training, frozen, reader, None, user, restored, self._lead)

    def give_up(self, error: BaseException) -> None:
        """Release everything, so that `join` can be called again. May raise what explains `error` better."""
        if isinstance(error, SchemaMismatchError) and is_unchanged():  # --auto may join again, with other tensors
            self._link.keep()
            if self._rank is not None and self._meeting is not None:
                pass_on(error, self._meeting, self._rank, self._lead)
        if self._meeting is not None:
            self._meeting.close()
        _release(self._link, self._connection, self._replica, self._reader)
        if self._own_daemon is None:
            return
        self._own_daemon.stop()
        is_interactive = hasattr(sys, "ps1")
        if isinstance(error, NothingLeftError) and not is_interactive:
            print(error, file=sys.stderr)  # no traceback: an earlier run of this script has finished the training
            raise SystemExit(error.exit_code) from None
        if isinstance(error, DaemonLostError) and self._own_daemon.refused_its_options:
            raise ConfigError(
                "one of the options given to join() is wrong: the line above that begins with `adpsgd-node:` says why"
            ) from None


def has_joined() -> bool:
    """Return whether `join` has returned a node in this process that still exists."""
    return bool(_nodes)


def epoch_is_skipped() -> bool:
    """Return whether the script's last training pass was for an epoch that the run had trained already.

    A script that restarts, or joins late, goes through such epochs without training. Guard its work after each epoch
    with `if not adpsgd_node.epoch_is_skipped():`, so that it does not validate or stop early there.
    This also works under `--auto`. The result is False outside a run, once the run has ended, and while the node leaves
    it.
    """
    return any(loop_of(node).skipping for node in _nodes)


def _warn_of_sharded_state(optimizers: Sequence[torch.optim.Optimizer]) -> None:
    """Warn of an optimizer such as `ZeroRedundancyOptimizer`."""
    if sharded := next((optimizer for optimizer in optimizers if hasattr(optimizer, "consolidate_state_dict")), None):
        warn(
            f"checkpoints do not have the state of {type(sharded).__name__}, which the ranks divide, so it is lost at "
            "each restart: use a plain optimizer, or fully_shard"
        )


def _needs_staging(staged: bool | None, inventory: Inventory, rank: Rank | None) -> bool:
    """Return whether the model is copied to the model buffer. Raises `ModelError` if `staged=False` is impossible."""
    if staged is False and not inventory.is_plain:
        raise ModelError("staged=False is only for float32 models on the CPU: remove staged=False from join(...)")
    if staged is False and rank is not None:
        raise ModelError("staged=False is only for scripts of one process: remove staged=False from join(...)")
    if rank is not None:
        return True
    return not inventory.is_plain if staged is None else staged


def _copies_are_stale(go: Go, restored: Restored, *, is_allreduce: bool) -> bool:
    """Return whether copies of the weights, such as a moving average, are of another model than the one loaded."""
    # With allreduce, a restored state belongs to the run's model, even if that model came from a donor.
    if go.donor and not is_allreduce:
        return True
    return go.adopted and not restored.rates


def _schedulers(given: object) -> list[object]:
    """Return the schedulers given to `join`. Raises `ConfigError` for an object without a method `step`."""
    schedulers = list(given) if isinstance(given, list | tuple) else [given]
    for one in schedulers:
        if not callable(getattr(one, "step", None)) or isinstance(one, torch.optim.Optimizer):
            raise ConfigError(
                f"join() was given a {type(one).__name__} as scheduler: pass the object whose step() changes the "
                "learning rate, or a list of them"
            )
    return schedulers


def _kept(node: Node) -> Node:
    """Add a node to `_nodes`, and return it."""
    _nodes.add(node)
    return node


def _check_place(model: object) -> None:
    """Raise `ConfigError` if `join` cannot be called for this model, or in this process.

    That is so if `model` is not a module, if a node trains it already, or if this is a worker process that is importing
    the script.
    """
    if not isinstance(model, nn.Module):
        advice = "pass the torch.nn.Module that is trained"
        if isinstance(model, list | tuple | dict):
            advice = 'combine several models into one: torch.nn.ModuleDict({"generator": generator, "critic": critic})'
        raise ConfigError(f"join() was given a {type(model).__name__} as model: {advice}")
    if getattr(multiprocessing.current_process(), "_inheriting", False):  # multiprocessing's own mark of that import
        raise ConfigError(
            "a worker process, such as one of a DataLoader, imported this script and so called join() again: "
            'put the training code under `if __name__ == "__main__":`'
        )
    for node in _nodes:
        if node.trains(model):
            raise ConfigError(
                f"this model already trains as {node.name}: call node.detach() before you call join() for it again"
            )


def _position(counts: torch.optim.Optimizer, optimizers: Sequence[torch.optim.Optimizer]) -> int:
    """Return the index of the optimizer `counts` in `optimizers`. Raises `ConfigError` if it is not among them."""
    (wanted,) = plain_optimizers(counts)
    for position, optimizer in enumerate(optimizers):
        if optimizer is wanted:
            return position
    raise ConfigError(
        f"the {type(wanted).__name__} optimizer in join(..., counts=...) is not among the optimizers given to join(): "
        "pass one of the optimizers given to join() as counts"
    )


def _wait_to_start(
    connection: DaemonConnection,
    replica: Replica,
    listener: socket.socket | None,
    frozen: FrozenSaver,
    options: Ready,
) -> Go:
    """Send the initial parameters, wait until the daemon allows steps, and load the parameters to start from.

    listener: the socket on which this trainer accepts those of other nodes; None if the algorithm needs none.
    options: the `Ready` message with the options of `join` that the daemon needs; its other fields are filled in here.
    """
    resumed = connection.attached.resumed
    # After a restart of only the script, the model buffer has the trained model, which must not be overwritten.
    if not resumed:
        replica.write_initial_values()
    port = listener.getsockname()[1] if listener else 0
    ready = replace(options, port=port, rest=frozen.encoded(), compared=frozen.comparison.at_start())
    connection.link.send(replace(ready, samples=frozen.samples()))
    go = connection.link.receive(Go, None)
    replica.bind(from_live=resumed or go.adopted)
    return go


def _resume(go: Go, world: TrainerGroup | None, training: Training, user: UserState, frozen: FrozenSaver) -> Restored:
    """Restore this node's saved state, and return what was restored.

    With allreduce, which has a `world`, all nodes get the same state for their optimizers and the objects of `state`.
    """
    if world is None:
        return resume(go.restore, training, user, frozen, from_save=bool(go.saved_epochs))
    parameters = sum(parameter.numel() for parameter in training.model.parameters())
    common = common_state(world, go.restore, has_own_model=not go.donor, parameters=parameters)
    return resume("" if common is None else go.restore, training, user, frozen, common, from_save=bool(go.saved_epochs))


def _release(
    link: DaemonLink, connection: DaemonConnection | None, replica: Replica | None, reader: TensorReader | None
) -> None:
    """Release the memory and connections of a failed `join`, so that it can be called again."""
    for held in (reader and reader.close, replica and replica.release):
        if held:
            with contextlib.suppress(RuntimeError):  # from a lost device; the first error is the one to raise
                held()
    if connection is not None:
        connection.close()
    else:
        link.close()


def _connect_world(
    connection: DaemonConnection, training: Training, device: torch.device, go: Go, listener: socket.socket
) -> TrainerGroup:
    """Connect to the trainers of all other nodes, for allreduce."""
    host, header = connection.attached.host, connection.model_buffer.header
    world = TrainerGroup(go, host, device, training.batch_size, header, connection.link)
    world.connect(listener)
    return world


def _replica(inventory: Inventory, connection: DaemonConnection, make_engine: MakeEngine) -> Replica:
    """Return the replica, which connects the model's tensors to this kind of model buffer.

    Raises `DeviceError` if a device has too little memory for the replica, or cannot copy the model.
    """
    model_buffer = connection.model_buffer
    if isinstance(model_buffer, SharedModelBuffer):
        return SharedReplica(inventory, model_buffer)
    assert isinstance(model_buffer, StagedModelBuffer), "there is no third kind"
    engine = engine_for(model_buffer.slot_memory, inventory.devices, make_engine)
    try:
        return StagedReplica(inventory, model_buffer, engine, connection.wait_for_daemon)
    except RuntimeError as error:  # torch reports device errors as RuntimeError
        engine.close()
        why = str(error).partition("\n")[0]
        devices = [device for device in inventory.devices if device.type != "cpu"] or inventory.devices
        where = " or ".join(map(str, devices))
        if out_of_memory(error):
            raise DeviceError(
                f"{where} has too little free memory to average the model with other nodes: "
                f"{memory_advice(devices[0])} ({why})"
            ) from error
        raise DeviceError(
            f"this node cannot copy the model to and from {where}: {why}. Correct this error, and start this node again"
        ) from error


def _reader(inventory: Inventory, make_engine: MakeEngine) -> TensorReader:
    """Return the object through which other threads read the model's tensors."""
    return reader_for([*inventory.model.parameters(), *inventory.model.buffers()], make_engine, PIECE_BYTES)


def _copy_engine(memory: npt.NDArray[np.uint8], device: torch.device, on_wait: OnWait | None = None) -> CopyEngine:
    """Return the engine for copies between `device` and `memory`. For a GPU, the engine page-locks `memory`."""
    return StreamCopyEngine(memory, device, on_wait=on_wait) if has_streams(device) else BlockingCopyEngine()


@dataclass(frozen=True, slots=True)
class JoinCall:
    """One call of `join`, which may have to end the node of an earlier call first.

    A notebook's cell that is interrupted outside a `with` block leaves its node attached, and that node's daemon keeps
    the node's name, ports and folder. When the cell runs again, the new node takes them over, and continues from the
    checkpoint that the old node writes as it leaves.
    """

    options: Mapping[str, object]
    """The options for the daemon that the call starts."""
    place: tuple[int, str, int]
    """The process id, file and line of the call."""

    @classmethod
    def at(cls, caller: FrameType, options: Mapping[str, object]) -> JoinCall:
        return cls(options, (os.getpid(), caller.f_code.co_filename, caller.f_lineno))

    def make_way(self, model: object) -> None:
        """End the earlier nodes that this call replaces, and wait until their daemons have ended.

        An earlier node is in the way if it trains `model`, or if its daemon would collide with that of this call. In a
        script, a node that is still attached is replaced only by a call from the same line: another `join` with the
        same name is a mistake, which causes an error. In a notebook any call replaces it, as the cell may have been
        edited since its last run.
        """
        if not isinstance(model, nn.Module):  # `join` will raise, so the earlier node can stay
            return
        interactive = hasattr(sys, "ps1")  # set by Python's prompt and by IPython
        own = [one for one in _started if one.call.place[0] == os.getpid()]  # a forked process inherits the list
        _started[:] = [one for one in own if one.daemon.is_running]
        for earlier in own:
            node, its_model = earlier.node(), earlier.model()
            in_the_way = self._collides(earlier.call) or (node is not None and node.trains(model))
            if not in_the_way:
                continue
            if node is not None and its_model is not None and node.trains(its_model):
                if not interactive and earlier.call.place != self.place:
                    continue
                warn(
                    f"join() was called again while node {node.name} was still attached, so that node leaves the run "
                    "and the new one takes its place. To train several models on one node, pass them to one join() "
                    "as a torch.nn.ModuleDict"
                )
                node.detach()
            earlier.daemon.wait_for_end()

    def remember(self, node: Node, model: nn.Module, daemon: DaemonChild | None) -> None:
        """Record the node of this call for later calls of `make_way`, if the call has started a daemon.

        model: the module that the node holds.
        """
        if daemon is not None:
            _started.append(_Started(self, weakref.ref(node), weakref.ref(model), daemon))

    def _collides(self, other: JoinCall) -> bool:
        """Return whether the daemons of two calls would have the same name in one run, or the same name and port."""
        name, run, listen = (self.options.get(key) == other.options.get(key) for key in ("name", "run", "listen"))
        # With port 0, each daemon gets a free port of its own.
        return name and (run or (listen and not str(self.options.get("listen")).endswith(":0")))


@dataclass(frozen=True, slots=True)
class _Started:
    """A node whose daemon this process has started. The references are weak, so that old models can be freed."""

    call: JoinCall
    node: weakref.ref[Node]
    model: weakref.ref[nn.Module]
    daemon: DaemonChild
