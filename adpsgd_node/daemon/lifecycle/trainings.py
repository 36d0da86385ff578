"""Host the sequence of a script's trainings, such as its stages or folds.

The first training is the run as the user has started it. It stays open as long as the daemon runs, as new nodes join
there. A later training is opened when this node's script begins it, or when a peer asks for it:

- A peer whose script is ahead then counts this node as a member that is still starting, and stays for it at the end.
- A peer whose script is behind gets the model of a training that this node has finished.

A later training is closed again when the script has gone on, and no peer needs it.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from functools import partial

from adpsgd_node.checkpoint.folders.trainings import show_last_model
from adpsgd_node.checkpoint.run_file import RUN_FILE
from adpsgd_node.core.joining.adoption import STARTING
from adpsgd_node.core.joining.setup import Setup
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import AlgorithmName, NodeConfig, PairingName
from adpsgd_node.daemon.leaving.finished_run import load_finished_model
from adpsgd_node.daemon.lifecycle.hosted_training import HostedTraining, Process
from adpsgd_node.daemon.membership.identity import BootFile
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.run.recorded_trainings import RecordedTrainings, settings_of
from adpsgd_node.daemon.runtime.task import Tasks, in_thread
from adpsgd_node.errors import AdpsgdError, ConfigError, DataMismatchError, JoinError, SchemaMismatchError, TrainerError
from adpsgd_node.ids import Address
from adpsgd_node.net.of_training import OfTraining
from adpsgd_node.resume.training_folders import FIRST, training_folder
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.trainer import Attach

LOOK_EVERY_S = 2.0
"""How often the members of the first training are asked into the present one, and unneeded trainings are closed."""
KEEP_OPEN_S = 10.0
"""Time for which a training stays open after it was last asked for."""
MAX_OPEN = 8
"""Number of open trainings from which a peer's request opens no further one."""
MAX_AHEAD = 100
"""How far a peer's training may be ahead of those that this node knows."""
LEAVE_S = 5.0
"""Time for each part of leaving a training while the daemon runs on."""

_LABEL = re.compile(r"([1-9]\d{0,3})(\..{1,60})")


class Trainings:
    """The open trainings of one daemon."""

    def __init__(self, first: HostedTraining, process: Process) -> None:
        self.first = first
        self.present = first
        """The training in which the script is, or was last."""
        self.recorded = RecordedTrainings(process.config, first.node.checkpointing.folder)
        self.is_closed = False
        """Whether the daemon ends, and so opens and closes no further training."""
        self._process = process
        self._open = {FIRST: first}
        self._changing = asyncio.Lock()
        """Held while a training is opened or closed."""
        self._begun = 0
        """The trainings that the present start of the script has begun."""
        self._log = EventLog("run")

    @property
    def all_open(self) -> list[HostedTraining]:
        return list(self._open.values())

    @property
    def concluding(self) -> HostedTraining:
        """The training with which the node ends. A restarted script may not have got back to an unfinished one yet."""
        ahead = (one for one in self._open.values() if one.number > self.present.number)
        unfinished = [one for one in ahead if one.node.training.has_model and one.node.phase is not Phase.FINISHED]
        return max(unfinished, key=lambda one: one.number, default=self.present)

    @property
    def fatal_error(self) -> AdpsgdError | None:
        """The error because of which the daemon cannot continue."""
        return self.first.node.fatal_error or self.present.node.fatal_error

    async def check_target(self) -> None:
        """Raise `ConfigError` if the options ask the first training for more, although later ones build on it."""
        run = self.first.node.run
        if run.state.finished and run.wanted and run.has_more_to_train and await in_thread(self.recorded.has_later):
            raise ConfigError(
                f"{self._process.config.target.flag} gives the length of the script's first training, which cannot be "
                "continued, as the script has gone on to further trainings. Give the earlier value, or start with "
                "--fresh, which deletes nothing"
            )

    # What peers ask for

    async def named(self, label: str, *, opens: bool) -> DaemonNode:
        """Return the node of the training that a peer's call names. Raises `JoinError` if this node has no part in it.

        opens: whether the peer wants to join that training, which is then opened if need be.
        """
        match = _LABEL.fullmatch(label)
        if match is not None and label == self._label(number := int(match[1])) and number != FIRST:
            if opens and number not in self._open:
                await self._open_for_peer(number)
            if (training := self._open.get(number)) is not None and training.is_shared:
                if opens:
                    training.wanted_at = asyncio.get_running_loop().time()
                return training.node
        raise JoinError(f"{self._process.config.name} takes no part in that training of the script")

    def _label(self, number: int) -> str:
        """Return a later training's label. It names the run's start, as another start has trainings of its own."""
        state = self.first.node.run.state
        return f"{number}.{state.generation}.{state.begun_ms}"

    async def _open_for_peer(self, number: int) -> None:
        first = self.first.node
        if first.phase in (Phase.JOINING, Phase.DRAINING) or first.run_store.outdated or not first.run_store.supervises:
            return
        async with self._changing:
            if number in self._open or len(self._open) >= MAX_OPEN or self.is_closed:
                return
            known = await in_thread(self.recorded.numbers)
            is_left_out = number not in known and number < self.present.number
            if is_left_out or number > max(known, default=FIRST) + MAX_AHEAD:
                return
            if await in_thread(partial(self.recorded.is_alone, number)):
                return
            node = (await self._open_later(number)).node
            if node.run_store.is_finished:
                node.training.setup = await in_thread(partial(self.recorded.setup, number))
                node.tasks.start("load the finished model", self._serve_finished(node))

    async def _serve_finished(self, node: DaemonNode) -> None:
        """Load the model of a finished training for other nodes, unless the script has come to that training."""
        async with self._changing:
            if node.training.model_buffer is None:
                await load_finished_model(node, node.session.engine)

    # What the script does

    def script_started(self) -> None:
        self._begun = 0

    async def begin(self, attach: Attach) -> HostedTraining:
        """Return the training with which a script joins. Raises `CheckpointError` or `ConfigError`.

        After the nodes of a later training have refused the script, it joins again, and makes that training alone.
        """
        if not attach.ordinal:  # the script calls `join` itself
            return self.first
        if attach.ordinal == self._begun:
            await self._go_on_alone_if_refused()
        else:
            await self._go_to(await self._identify(attach))
            self._begun = attach.ordinal
        training = self.present
        if training is not self.first:
            first = await in_thread(partial(self.recorded.setup, FIRST))
            view = training.node.training
            view.setup = Setup(settings_of(attach.settings, attach.round), first.own)
            view.compares_setup = not self._has_trained(training)
            await training.greet(self._addresses())
        return training

    async def _identify(self, attach: Attach) -> int:
        expected = self.present.number + 1 if self._begun else FIRST
        command = self.first.node.training.script_command
        number, why = await in_thread(partial(self.recorded.identify, attach, expected, command))
        self._log.debug(f"the script begins its training {number}, because {why}")
        if number != FIRST:
            reason = f", as {why}" * (number != expected)
            self._log.notice(f"the script begins its training {number}{reason}")
        return number

    async def _go_to(self, number: int) -> None:
        """Make a training the present one. If the script has come from another, that one is complete."""
        earlier = self.present
        if self._begun:
            await earlier.node.close_open_run()
            await self.show_last_model()
        elif number != FIRST:  # the nodes that join late still need the model of the training that is left out
            self.first.tasks.start("load the finished model", self._serve_finished(self.first.node))
            if self.first.node.phase is Phase.JOINING:
                self.first.node.enter(Phase.IDLE)
        async with self._changing:
            self._show(self._open.get(number) or await self._open_later(number), is_complete=bool(self._begun))

    def _show(self, training: HostedTraining, *, is_complete: bool = False) -> None:
        earlier, self.present = self.present, training
        earlier.wanted_at = asyncio.get_running_loop().time()
        if training is not earlier:
            if is_complete:
                earlier.monitoring.conclude()
            training.monitoring.take_over(earlier.monitoring)

    async def _go_on_alone_if_refused(self) -> None:
        training = self.present
        error, view = training.node.script_end_error, training.node.training
        if training is self.first or not isinstance(error, SchemaMismatchError) or self._has_trained(training):
            return
        what = "training data" if isinstance(error, DataMismatchError) else "model"
        differs = f"other settings ({view.setup_difference})" if view.setup_difference else f"another {what}"
        self._log.notice(
            f"this node makes training {training.number} alone, because the other nodes have {differs} for it. If the "
            "script draws that at random, as a search for hyperparameters does, give its generator a seed"
        )
        async with self._changing:
            await self._close(training)
            await in_thread(partial(self.recorded.mark_alone, training.number))
            # It holds what this node has heard of the other nodes' training.
            await in_thread(partial((training.node.config.folder / RUN_FILE).unlink, missing_ok=True))
            self._show(await self._open_later(training.number))

    def _has_trained(self, training: HostedTraining) -> bool:
        return training.node.training.has_model or training.node.checkpointing.restorer.newest(None) is not None

    def _addresses(self) -> list[Address]:
        """Return the addresses of the run's other nodes; if none has called yet, those that checkpoints name."""
        peers = [peer for one in self._open.values() for peer in one.node.session.membership.peers()]
        if peers:
            return [peer.address for peer in peers if not peer.outbound_only]
        checkpoints = (one.node.checkpointing.restorer.newest(None) for one in self._open.values())
        return [member.address for one in checkpoints if one is not None for member in one.manifest.members]

    async def show_last_model(self) -> None:
        """Make the node's model file that of the last finished training."""
        folder = self._process.config.folder
        try:
            await in_thread(partial(show_last_model, folder))
        except (OSError, TrainerError) as error:
            self._log.warning(
                f"cannot copy the model of the script's last training to {folder}, whose model file may be that of an "
                "earlier training. Use the model in the last of its folders training-N",
                why=error,
            )

    # Opening and closing

    async def _open_later(self, number: int) -> HostedTraining:
        """Open a later training's folders, and start its node. Raises `CheckpointError` or `ConfigError`."""
        process, first = self._process, self.first.node
        is_alone = await in_thread(partial(self.recorded.is_alone, number))
        config = _later_config(first, number)
        if is_alone:
            config = _without_peers(config)
        await in_thread(partial(config.folder.mkdir, parents=True, exist_ok=True))
        node = DaemonNode(
            config,
            BootFile(config.folder),
            first.session.membership.swim.self_member.address,
            OfTraining(process.transport, self._label(number)),
            process.credentials,
            process.metrics,
            Tasks(process.fault),
            first=first,
            number=number,
        )
        try:
            node.checkpointing.open(asyncio.get_running_loop().time(), within=first.checkpointing)
            await node.run_store.open()
        except BaseException:
            node.checkpointing.close()
            raise
        node.run_store.supervises = node.run_store.repeats_script = True
        node.script, node.training.script_command = first.script, first.training.script_command
        training = self._open[number] = HostedTraining(node, process, is_shared=not is_alone)
        training.start()
        return training

    async def watch(self) -> None:
        """Keep the present training in touch with the run's nodes, and close unneeded trainings, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            if self.present is not self.first and not self.present.node.leaving:
                peers = self.first.node.session.membership.peers()
                await self.present.greet(peer.address for peer in peers if not peer.outbound_only)
            async with self._changing:
                for training in filter(self._is_unneeded, self.all_open):
                    await self._close(training)

    def _is_unneeded(self, training: HostedTraining) -> bool:
        node, now = training.node, asyncio.get_running_loop().time()
        if self.is_closed or training in (self.first, self.present) or now < training.wanted_at + KEEP_OPEN_S:
            return False
        if node.fatal_error is not None:
            return True
        if node.phase is not Phase.FINISHED:  # the script has left it by an exception, or has yet to get there
            return training.number < self.present.number
        is_awaited = any(peer.phase in STARTING for peer in node.session.membership.peers())
        is_unwritten = bool(node.checkpointing.final_model_writer.problem)
        return node.session.finish.all_finished() and not (is_awaited or is_unwritten)

    async def _close(self, training: HostedTraining) -> None:
        await training.leave(exchanges_s=LEAVE_S, grace_s=LEAVE_S, limit_s=LEAVE_S)
        del self._open[training.number]
        await training.close(LEAVE_S)
        training.node.training.close()


def _later_config(first: DaemonNode, number: int) -> NodeConfig:
    """Return the settings of a later training. The options that give a length, or wait for nodes, are the first's."""
    config = first.config
    checkpoints = training_folder(first.checkpointing.folder, number)
    is_outbound_only = first.outbound_only and bool(config.network.seeds)
    return replace(
        config,
        output=training_folder(config.folder, number),
        network=replace(config.network, outbound_only=is_outbound_only),
        checkpoint=replace(config.checkpoint, checkpoints=checkpoints),
        target=replace(config.target, epochs=None, samples=None, steps=None),
        joining=replace(config.joining, wait_for_nodes=1),
    )


def _without_peers(config: NodeConfig) -> NodeConfig:
    """Return the settings with the one algorithm that needs no other node."""
    exchange = replace(config.exchange, pairing=PairingName.ANY)
    return replace(config, algorithm=AlgorithmName.AD_PSGD, world_size=0, servers=(), exchange=exchange)
