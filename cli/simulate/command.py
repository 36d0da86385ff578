"""Simulate failure detection, or training under faults, in virtual time, and print the results."""

from __future__ import annotations

import gc
import json
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from adpsgd_cli.simulate.training import SimulateGroup
from adpsgd_cli.typer_app import TyperApp
from adpsgd_node.errors import ConfigError

if TYPE_CHECKING:
    from adpsgd_node.sim import FaultRun, FaultScenario

COLLECT_EVERY = 10
"""Runs between two garbage collections: automatic collection would take a third of the time."""

simulate = TyperApp(
    cls=SimulateGroup,
    help="Simulate a cluster in virtual time, with the protocol code of real nodes.",
    no_args_is_help=True,
)

AsJson = Annotated[bool, typer.Option("--json", help="Print the results as one JSON object, on the last line.")]
Loss = Annotated[float, typer.Option("--loss", metavar="FLOAT", help="Probability that a message is lost, each way.")]


@simulate.command()
def membership(
    members: Annotated[int, typer.Option("--members", metavar="INT", help="How many nodes to start.")] = 100,
    loss: Loss = 0.05,
    minutes: Annotated[
        float, typer.Option("--minutes", metavar="FLOAT", help="Simulated minutes to measure after all have joined.")
    ] = 10.0,
    preset: Annotated[
        str, typer.Option("--preset", metavar="local|lan|wan", help="Timeouts of failure detection.")
    ] = "lan",
    seed: Annotated[int, typer.Option("--seed", metavar="INT", help="Random seed; the same one repeats a run.")] = 0,
    crash: Annotated[int, typer.Option("--crash", metavar="INT", help="How many nodes crash half-way.")] = 1,
    as_json: AsJson = False,
) -> None:
    """Simulate failure detection: some nodes crash, and the report shows when the others notice.

    The nodes join through three of them, over a network that loses messages. The exit code is 0 whatever the results.
    """
    from adpsgd_node.sim import MembershipScenario

    scenario = MembershipScenario(
        members=members, loss=loss, seconds=60.0 * minutes, preset=preset, seed=seed, crash=crash
    )
    gc.disable()  # millions of values, hardly a reference cycle: collection would take most of the time
    began = time.perf_counter()
    report = scenario.run()
    wall_s = time.perf_counter() - began
    if as_json:
        print(json.dumps({**asdict(report), "wall_s": round(wall_s, 2)}))
    else:
        print("\n".join([*report.lines(), f"took:                  {wall_s:.1f} s"]))


@simulate.command()
def faults(
    seeds: Annotated[
        int, typer.Option("--seeds", metavar="INT", help="How many runs to simulate, each with its own random seed.")
    ] = 100,
    nodes: Annotated[int, typer.Option("--nodes", metavar="INT", help="How many nodes to start, at least 4.")] = 16,
    first_seed: Annotated[int, typer.Option("--first-seed", metavar="INT", help="Random seed of the first run.")] = 0,
    seconds: Annotated[
        float, typer.Option("--seconds", metavar="FLOAT", help="Simulated seconds with faults in each run.")
    ] = 30.0,
    loss: Loss = 0.05,
    seed: Annotated[
        int | None, typer.Option("--seed", metavar="INT", help="Simulate only the run with this random seed.")
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(
            "--trace",
            metavar="PATH",
            help="With --seed: file for the transcript of that run; else: folder for transcripts of failed runs.",
        ),
    ] = None,
    as_json: AsJson = False,
    set_backs: Annotated[
        bool,
        typer.Option(
            "--set-backs", help="Add long sleep, a stop of all nodes and a bad learning rate; judge loss and coverage."
        ),
    ] = False,
) -> None:
    """Simulate training under random faults, end the faults, and check that every invariant holds.

    Nodes crash, restart, change their address, leave, freeze, are cut off or slowed down, and connections break.
    Afterwards all nodes must agree on who is alive, no exchange may be stuck, and the sum of all parameters must be
    exactly what the optimizer steps made it. Exit code 1: a run failed.
    """
    from adpsgd_node.sim import Campaign, FaultScenario

    first = first_seed if seed is None else seed
    scenario = FaultScenario(nodes=nodes, seconds=seconds, loss=loss, seed=first, further=True, set_backs=set_backs)
    campaign = Campaign(scenario=scenario, first_seed=scenario.seed, seeds=seeds if seed is None else 1)
    failures = trace if seed is None else None
    if failures is not None:
        _make_trace_folder(failures)
    elif trace is not None:
        _write_transcript(scenario, trace)
    gc.disable()
    began = time.perf_counter()
    report = campaign.report(_failure_printer(scenario, failures))
    wall_s = time.perf_counter() - began
    if as_json:
        print(json.dumps({**asdict(report), "wall_s": round(wall_s, 2)}))
    else:
        print("\n".join([*report.lines(), f"took:                  {wall_s:.1f} s"]))
    if report.failed:
        raise typer.Exit(1)


def _make_trace_folder(path: Path) -> None:
    """Create the folder of `--trace`. Raises `ConfigError`."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"--trace: cannot create the folder {path}: {error.strerror}. Without --seed, --trace takes a folder; "
            "with --seed, it takes a file"
        ) from error


def _write_transcript(scenario: FaultScenario, path: Path) -> None:
    from adpsgd_node.sim import run_with_transcript

    _, transcript = run_with_transcript(scenario)
    try:
        path.write_text(transcript, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--trace: cannot write {path}: {error.strerror}") from error


def _failure_printer(scenario: FaultScenario, failures: Path | None) -> Callable[[FaultRun], None]:
    """Return a callback that prints each failed run at once, and collects garbage now and then.

    failures: folder for the transcripts of failed runs; None: print how to replay them instead.
    """

    def ran(run: FaultRun) -> None:
        if run.seed % COLLECT_EVERY == 0:
            gc.collect()
        if not run.wrong:
            return
        print("\n  ".join([f"the run with seed {run.seed} failed:", *run.wrong[:10]]))
        name = f"seed-{run.seed}.txt"
        if failures is None:
            options = f"--nodes {scenario.nodes} --seconds {scenario.seconds:g} --loss {scenario.loss:g}"
            options += " --set-backs" * scenario.set_backs
            print(f"  replay: adpsgd-node simulate faults {options} --seed {run.seed} --trace {name}")
        else:
            _write_transcript(replace(scenario, seed=run.seed), failures / name)
            print(f"  transcript: {failures / name}")

    return ran
