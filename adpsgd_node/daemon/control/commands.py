"""Carry out the commands that act on a running node.

`adpsgd-node set` changes settings of the node, or the run's target. `adpsgd-node export` averages the models of the run
into a file.
"""

from __future__ import annotations

from pathlib import Path

from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Phase
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.daemon.config.settings import check_bandwidth
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.export.export import DEFAULT_TIMEOUT_S, Export, ExportContext
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.runtime.upload_limit import UploadLimit
from adpsgd_node.daemon.script.script_output import NamedSink
from adpsgd_node.errors import ConfigError, ExportError
from adpsgd_node.settings.setting import choice, convert
from adpsgd_node.telemetry.log import EventLog, LogFormat, LogLevel, change_logging
from adpsgd_node.wire.commands import Exported, ExportRequest, LiveSettings, TargetChange, TargetChanged


def apply_live(output: NamedSink, upload_limit: UploadLimit, change: LiveSettings) -> None:
    """Change settings. Raises `ConfigError` for an invalid one, and then changes none."""
    level = convert("log_level", LogLevel, change.log_level) if change.log_level else None
    form = convert("log_format", LogFormat, change.log_format) if change.log_format else None
    assert level is None or isinstance(level, LogLevel)
    assert form is None or isinstance(form, LogFormat)
    if change.max_bandwidth is not None:
        check_bandwidth(change.max_bandwidth)
        upload_limit.change(change.max_bandwidth)
    change_logging(level, form)
    output.form = form or output.form
    changed = {
        "log_level": level and choice(level),
        "log_format": form and choice(form),
        "max_bandwidth": change.max_bandwidth,
    }
    new = {name: value for name, value in changed.items() if value is not None}
    EventLog("app").info("`adpsgd-node set` has changed settings of this node", **new)


def set_target(node: DaemonNode, change: TargetChange) -> TargetChanged:
    """Change the run's target. Raises `ConfigError` if the node is not training, or epochs lack the data set's size."""
    if node.target_reached or node.phase in CONSENSUS_PHASES:
        raise ConfigError(
            "cannot change how long the run trains, because the run has finished its training; to train the model "
            f"further, start all nodes again with a larger {node.config.target.flag}"
        )
    if node.phase is not Phase.TRAINING:
        raise ConfigError(
            "cannot change how long the run trains, because this node is not training now; run `adpsgd-node set` "
            "again once `adpsgd-node status` shows that this node trains"
        )
    before, samples = node.run_store.set_target(change.samples, change.epochs)
    node.refresh()
    return TargetChanged(samples=samples, before=before)


async def export(node: DaemonNode, swim: Swim, engine: ExchangeIO, request: ExportRequest) -> Exported:
    """Write the average of the run's models to the requested file. Raises `ExportError`."""
    path = Path(request.path) if request.path else None
    if path is not None and not path.is_absolute():
        raise ExportError(f"cannot export to {path}: give an absolute path, as the node may run in another folder")
    context = ExportContext(
        model_context=node.model_context,
        exchange_pause=node.exchange_pause,
        transport=node.session.relayed,
        members=swim.members,
        quarantine_of=engine.quarantine_of,
        output=node.config.folder,
        trainer_folder=lambda: node.checkpointing.trainer_folder,
        own_buffers=lambda: node.own_buffers,
    )
    return await Export(context).run(path, request.timeout_s or DEFAULT_TIMEOUT_S)
