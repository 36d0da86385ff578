"""Change a run's target, or a node's log or bandwidth limit, while it trains."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from adpsgd_cli.node.lookup import ASK_TIMEOUT_S, Found, NodeSelector, find_node, takes_node
from adpsgd_cli.options import parse_choice, quantity_parser
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.quantity import BytesPerSecond
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import LogFormat, LogLevel


@takes_node
def set_(
    selector: NodeSelector,
    samples: Annotated[
        int | None,
        typer.Option(
            "--samples",
            metavar="INT",
            parser=quantity_parser("samples", int, 1),
            help="Train until all nodes together have processed this many samples.",
        ),
    ] = None,
    epochs: Annotated[
        float | None,
        typer.Option("--epochs", metavar="FLOAT", help="Train as far as one machine would in this many epochs."),
    ] = None,
    log_level: Annotated[
        str | None,
        typer.Option(
            "--log-level", metavar="debug|info|warning|error", help="Least severe messages that this node logs."
        ),
    ] = None,
    log_format: Annotated[
        str | None,
        typer.Option("--log-format", metavar="text|json", help="Format of this node's log."),
    ] = None,
    max_bandwidth: Annotated[
        int | None,
        typer.Option(
            "--max-bandwidth",
            metavar="BYTES/S",
            parser=quantity_parser("max_bandwidth", BytesPerSecond, 0),
            help="Most bytes that this node sends per second; 0: no limit.",
        ),
    ] = None,
) -> None:
    """Change settings of a run, or of one node, while it trains.

    --samples and --epochs change how long the whole run trains: the node passes this on to all others. The other
    options change this node only.

    Exit codes: 0 changed; 1 not changed, or no such node runs here; 2 wrong options; 130 interrupted.
    """
    if samples is not None and epochs is not None:
        raise ConfigError("both --samples and --epochs are given: choose one")
    if epochs is not None and not epochs > 0:
        raise ConfigError(f"--epochs {epochs:g}: expected a number above 0")
    if all(option is None for option in (samples, epochs, log_level, log_format, max_bandwidth)):
        raise ConfigError("nothing to change: give --samples, --epochs, --log-level, --log-format or --max-bandwidth")
    level = None if log_level is None else parse_choice("log_level", LogLevel, log_level)
    form = None if log_format is None else parse_choice("log_format", LogFormat, log_format)
    asyncio.run(_set(selector, samples, epochs, level, form, max_bandwidth))


async def _set(
    selector: NodeSelector,
    samples: int | None,
    epochs: float | None,
    level: LogLevel | None,
    form: LogFormat | None,
    bandwidth: int | None,
) -> None:
    node = await find_node(selector)
    if samples is not None or epochs is not None:
        await _change_target(node, samples or 0, epochs or 0.0)
    if any(given is not None for given in (level, form, bandwidth)):
        await _change(node, level, form, bandwidth)


async def _change_target(node: Found, samples: int, epochs: float) -> None:
    from adpsgd_node.daemon.control.admin import request_target
    from adpsgd_node.wire.commands import TargetChange

    path, status = node
    changed = await request_target(path, TargetChange(samples=samples, epochs=epochs), ASK_TIMEOUT_S)
    before = f"{changed.before} samples" if changed.before else "none"
    print(f"the target of run {status.run_id} is {changed.samples} samples (before: {before})")


async def _change(node: Found, level: LogLevel | None, form: LogFormat | None, bandwidth: int | None) -> None:
    """Change the log or the bandwidth limit of one node; None keeps a setting."""
    from adpsgd_node.daemon.control.admin import request_live_settings
    from adpsgd_node.wire.commands import LiveSettings

    path, status = node
    change = LiveSettings(
        log_level=choice(level) if level else "", log_format=choice(form) if form else "", max_bandwidth=bandwidth
    )
    await request_live_settings(path, change, ASK_TIMEOUT_S)
    logs = [f"level {change.log_level}"] * bool(level) + [f"format {change.log_format}"] * bool(form)
    does = [f"logs with {' and '.join(logs)}"] * bool(logs)
    if bandwidth is not None:
        does.append(f"sends at most {bandwidth} bytes a second" if bandwidth else "sends without a bandwidth limit")
    print(f"{status.self_member.name} of run {status.run_id} {' and '.join(does)}")
