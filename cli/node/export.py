"""Write the average of all nodes' models while the run trains."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Annotated

import typer

from adpsgd_cli.node.lookup import NodeSelector, find_node, takes_node
from adpsgd_cli.options import quantity_parser
from adpsgd_node.settings.quantity import Seconds

DEFAULT_TIMEOUT_S = 600.0


@takes_node
def export(
    selector: NodeSelector,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            help="File to write; default: export-N-samples.safetensors in the node's output folder.",
        ),
    ] = None,
    timeout: Annotated[
        float,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            parser=quantity_parser("timeout", Seconds, 1),
            help="Give up after this time.",
        ),
    ] = DEFAULT_TIMEOUT_S,
) -> None:
    """Average the models of all nodes and write the result as safetensors; training goes on.

    Each script pauses between two steps while its parameters are copied. The file's path is printed to stdout; which
    models are in the average, and which nodes are missing, to stderr. If the node runs with --max-shard-size, a larger
    model is divided among several files, and the path is that of their index.

    Exit codes: 0 written, even if nodes are missing; 1 not written, or no such node runs here; 2 wrong options;
    130 interrupted.
    """
    asyncio.run(_export(selector, output.absolute() if output else None, timeout))


async def _export(selector: NodeSelector, output: Path | None, timeout_s: float) -> None:
    from adpsgd_node.daemon.control.admin import request_export
    from adpsgd_node.wire.commands import ExportRequest

    path, _ = await find_node(selector)
    exported = await request_export(path, ExportRequest(path=str(output or ""), timeout_s=timeout_s))
    print(exported.path)
    nodes = ", ".join(f"{part.name} at step {part.step}" for part in exported.parts)
    notes = [f"averaged {len(exported.parts)} models after {exported.samples} samples: {nodes}"]
    notes += [f"{name} is not in the average: {why}" for name, why in exported.absences]
    if exported.missing:
        notes.append(
            f"these tensors are missing from the file, as only the training scripts have them: {exported.missing}"
        )
    print("\n".join(notes), file=sys.stderr)
