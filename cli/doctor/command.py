"""Check, before a node is started, whether it could train here."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Annotated

import typer

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.options import quantity_parser
from adpsgd_cli.up.command import (
    ConfigFile,
    Invites,
    IsModule,
    TokenFile,
    find_script,
    misplaced_option_warnings,
    with_token_or_invitation,
)
from adpsgd_node.config import compose, config_path
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.quantity import Seconds
from adpsgd_node.text import printable

_STYLES = {
    Severity.FINE: "green",
    Severity.HINT: "cyan",
    Severity.UNKNOWN: "cyan",
    Severity.WARNING: "yellow",
    Severity.FAILED: "bold red",
}
_WIDTH = max(len(outcome.value) for outcome in Severity) + 2

MAX_ACCUMULATION = 1_000_000


def doctor(
    script: Annotated[
        str | None, typer.Argument(metavar="SCRIPT", help="As for up; it is not run.", show_default=False)
    ] = None,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="ARGS", help="Arguments for the script, as for up.", show_default=False),
    ] = None,
    module: IsModule = False,
    config: ConfigFile = None,
    invite: Invites = False,
    join: TokenFile = None,
    step_time: Annotated[
        float | None,
        typer.Option(
            "--step-time",
            metavar="SECONDS",
            parser=quantity_parser("step_time", Seconds, 0.001),
            help="Time of a training step, to say how often nodes would average.",
        ),
    ] = None,
    accumulation: Annotated[
        int,
        typer.Option(
            "--accumulation",
            metavar="N",
            min=1,
            max=MAX_ACCUMULATION,
            help="Micro-batches in that step, which the nodes can divide.",
        ),
    ] = 1,
    **given: object,
) -> None:
    """Check, before a node is started, whether it could train here. Type doctor instead of up, with the same options.

    This opens the ports for a moment, asks the nodes in --seeds whether they would accept this node, and whether they
    can connect to it. It looks for the modules that SCRIPT imports, and compares the Python files in its folder with
    those of a seed. If nothing has failed, a node in a temporary folder then trains a tiny model, on the GPU if there
    is one. That node joins no run, and SCRIPT is not started. Leave out --ranks, --per-gpu and --fresh.

    Exit codes: 0 nothing would stop the node, though there may be warnings; 1 something would: the output says what to
    do; 2 wrong options; 130 interrupted.
    """
    try:
        file = config if config is not None else config_path()
        given = with_token_or_invitation(file, given, join, invite=invite)
        node_config = compose(NodeConfig, file, given).with_absolute_folders()
        command = find_script(script, arguments or (), module=module)
    except ConfigError as error:
        _show(CheckResult("settings", Severity.FAILED, str(error)))
        raise typer.Exit(1) from None
    outcomes = asyncio.run(_examine(node_config, command if script else (), step_time, accumulation))
    for warning in misplaced_option_warnings(command or (), more=["--step-time"]):
        _show(CheckResult("options", Severity.WARNING, warning))
        outcomes[Severity.WARNING] += 1
    failed, warnings = outcomes[Severity.FAILED], outcomes[Severity.WARNING]
    print()
    if failed:
        print(f"{node_config.name} cannot train with these options; failed checks: {failed}, warnings: {warnings}")
        raise typer.Exit(1)
    print(f"{node_config.name} can train with these options" + (f"; warnings: {warnings}" if warnings else ""))


async def _examine(
    config: NodeConfig, command: Sequence[str], step_s: float | None, accumulation: int
) -> Counter[Severity]:
    """Print each finding as it comes, and return how many there are of each outcome."""
    from adpsgd_cli.doctor.examine import examine  # late: --help must not import gRPC
    from adpsgd_cli.doctor.trial import check_training

    outcomes: Counter[Severity] = Counter()
    async for finding in examine(config, command, step_s, accumulation):
        _show(finding)
        outcomes[finding.outcome] += 1
    if not outcomes[Severity.FAILED]:  # last, as it takes longest, and would disturb the measurements of the network
        trial = await check_training()
        _show(trial)
        outcomes[trial.outcome] += 1
    return outcomes


def _show(finding: CheckResult) -> None:
    from rich.console import Console
    from rich.text import Text

    console = Console(soft_wrap=True, highlight=False)
    label = Text(finding.outcome.value.ljust(_WIDTH), _STYLES[finding.outcome])
    console.print(label + Text(printable(f"{finding.check}: {finding.fact}")))
    if finding.fix and finding.outcome is not Severity.FINE:
        console.print(Text(printable(f"{' ' * _WIDTH}do: {finding.fix}")))
