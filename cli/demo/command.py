"""Define `adpsgd-node demo`: several nodes on this machine train one model together."""

from __future__ import annotations

import asyncio
import importlib.util
import signal
from collections.abc import Awaitable
from pathlib import Path
from typing import Annotated

import typer

from adpsgd_cli.demo.plan import DemoPlan, Task
from adpsgd_cli.options import parse_choice, quantity_parser
from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.daemon.config.settings import TopologyName
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.quantity import Seconds

SIGNALS = (signal.SIGINT, signal.SIGTERM)

AsJson = Annotated[
    bool,
    typer.Option("--json", help="Print the result as one JSON object, on the last line of stdout; progress to stderr."),
]
TaskOption = Annotated[str, typer.Option("--task", metavar="digits|char_lm", help="Example to train.")]
TopologyOption = Annotated[
    str,
    typer.Option(
        "--topology", metavar="complete|ring|exponential|hypercube", help="Which nodes average with each other."
    ),
]


def demo(
    nodes: Annotated[int, typer.Option("--nodes", metavar="INT", help="How many nodes to start, 1 to 64.")] = 4,
    kill: Annotated[bool, typer.Option("--kill", help="Kill one node (SIGKILL) half-way; the others go on.")] = False,
    as_json: AsJson = False,
    task: TaskOption = "digits",
    epochs: Annotated[
        float | None,
        typer.Option("--epochs", metavar="FLOAT", help="Passes over the data by all nodes together."),
    ] = None,
    topology: TopologyOption = "complete",
    codec: Annotated[
        str, typer.Option("--codec", metavar="auto|fp32|bf16|int8|int4", help="Encoding of parameters on the network.")
    ] = "auto",
    output: Annotated[
        Path, typer.Option("--output", metavar="FOLDER", help="Folder for logs, models and the plot.")
    ] = Path("demo-output"),
    timeout: Annotated[
        float,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            parser=quantity_parser("timeout", Seconds, 0),
            help="Stop with an error after this time.",
        ),
    ] = 600.0,
    seed: Annotated[
        int, typer.Option("--seed", metavar="INT", help="Random seed of initial weights and all random choices.")
    ] = 0,
) -> None:
    """Start several nodes on this machine, show how they train one model together, and compare their final models.

    The exit code is 0 only if every node that was not killed finishes, and their models agree.
    """
    plan = DemoPlan(
        nodes=nodes,
        kill=kill,
        task=parse_choice("task", Task, task.replace("_", "-")),
        epochs=epochs,
        topology=parse_choice("topology", TopologyName, topology),
        codec=parse_choice("codec", CodecChoice, codec),
        output=output,
        timeout_s=timeout,
        seed=seed,
    )
    check_installed()

    from adpsgd_cli.demo.run import run_demo  # late: imports rich and protobuf

    if code := asyncio.run(cancel_on_signal(run_demo(plan, as_json=as_json))):
        raise typer.Exit(code)


def check_installed() -> None:
    """Raise `ConfigError` if matplotlib, which draws the plots, is not installed."""
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("this command needs matplotlib: pip install 'adpsgd-node[examples]'")


async def cancel_on_signal(work: Awaitable[None]) -> int:
    """Run `work`, and return the exit code: 0, or that of the SIGINT or SIGTERM that cancelled it.

    Signals after the first are ignored, as the nodes are already being stopped.
    """
    loop, task, code = asyncio.get_running_loop(), asyncio.ensure_future(work), 0

    def interrupt(number: int) -> None:
        nonlocal code
        if not code:
            code = 128 + number
            task.cancel()

    for number in SIGNALS:
        loop.add_signal_handler(number, interrupt, number)
    try:
        await task
    except asyncio.CancelledError:
        if not code:
            raise
        return code
    finally:
        for number in SIGNALS:
            loop.remove_signal_handler(number)
    return 0
