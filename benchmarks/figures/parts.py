"""List the measured tables of the documents: the command that measures each, and the table that shows its result.

To add one, give it an entry in `PARTS`, and the lines `<!-- NAME -->` and `<!-- end -->` in
docs/reference/performance.md or benchmarks/README.md.
"""

from __future__ import annotations

import functools
import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from figures import plots

Result = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Part:
    """One generated block of a page."""

    title: str
    """What the page calls its table."""
    command: str
    """As the page shows it; its last line of output is one JSON object."""
    small: str
    """Further options, which make it tiny."""
    table: Callable[[Result], str]
    """Formats that object as Markdown."""
    plot: Callable[[Result, Path], None] | None = None
    """Draws that object into the file docs/images/NAME.png, which a page shows."""


def markdown(head: Sequence[object], rows: Iterable[Sequence[object]]) -> str:
    """Format a table."""
    first, *others = (f"| {' | '.join(map(str, row))} |" for row in (head, *rows))
    return "\n".join([first, "|---" * len(head) + "|", *others])


def percent(fraction: float, digits: int = 0) -> str:
    return f"{100 * fraction:.{digits}f} %"


def computing(result: Result, *, details: bool = True) -> str:
    """Format a column for each script. A figure is over the seeds for which its cells have a result.

    Losses are means. All other figures are medians, as a single run may be disturbed.

    details: also show what the manual leaves out: the causes of a speed-up, another installation, and DDP's settings.
    """

    def row(title: str, form: str, figure: Callable[..., float | None], *kinds: str) -> list[str]:
        cells = []
        for runs in result["scripts"].values():
            seeds = [seed for seed in runs.get(kinds[0], {}) if all(seed in runs.get(kind, {}) for kind in kinds)]
            found = [one for seed in seeds if (one := figure(*(runs[kind][seed] for kind in kinds))) is not None]
            middle = statistics.fmean if "loss" in title else statistics.median
            cells.append(form.format(middle(found)).replace("%", " %") if found else "")
        return [title, *cells]

    def speed(run: Result) -> float:
        return statistics.fmean(run["steps_per_s"])

    def loss_and_speed_up(name: str, kind: str) -> list[list[str]]:
        return [
            row(
                f"{name}: loss compared with one machine's",
                "{:+.1%}",
                lambda a, b: a["loss"] / b["loss"] - 1,
                kind,
                "plain",
            ),
            row(f"**{name}: speed-up**", "**{:.2f}**", lambda a, b: b["seconds"] / a["seconds"], kind, "plain"),
        ]

    def of_nodes(name: str, kind: str) -> list[list[str]]:
        return [
            *loss_and_speed_up(name, kind),
            row("speed-up in steps", "{:.2f}", lambda a, b: b["steps"][0] / max(a["steps"]), kind, "plain"),
            row(
                "steps a second of the slower node, over that of two plain scripts at once",
                "{:.2f}",
                lambda a, b: min(a["steps_per_s"]) / speed(b),
                kind,
                "pair",
            ),
            row(
                "speed-up over two plain scripts at once",
                "{:.2f}",
                lambda a, b: b["seconds"] / a["seconds"],
                kind,
                "pair",
            ),
            row("speed-up in the terminal's live line", "{:.2f}", lambda a: a["shown_live"], kind),
            row("speed-up in the terminal's summary", "{:.2f}", lambda a: a["shown_at_end"], kind),
            row(
                "bytes sent for each parameter and step",
                "{:.2f}",
                lambda a: a["sent_bytes"] / a["parameters"] / sum(a["steps"]),
                kind,
            ),
        ]

    rows = [
        row("plain Python: held-out loss", "{:.4f}", lambda a: a["loss"], "plain"),
        row("seconds", "{:.0f}", lambda a: a["seconds"], "plain"),
        row("ms a step", "{:.1f}", lambda a: 1000 / speed(a), "plain"),
        row("ms a step of two plain scripts at once", "{:.1f}", lambda a: 1000 / speed(a), "pair"),
        row(
            "a node alone: steps a second, over plain Python's",
            "{:.2f}",
            lambda a, b: speed(a) / speed(b),
            "alone",
            "plain",
        ),
        *of_nodes("two nodes", "nodes"),
        *of_nodes("the other installation", "other"),
        *loss_and_speed_up("DDP", "ddp"),
        row("seconds", "{:.0f}", lambda a: a["seconds"], "ddp"),
        row("its batch, over one machine's", "{:.0f}", lambda a: 1 if a["divided"] else 2, "ddp"),
        row("its learning rate, over one machine's", "{:.2f}", lambda a: a["rate_percent"] / 100, "ddp"),
        row("its epochs, over one machine's", "{:.2f}", lambda a: a["epochs_percent"] / 100, "ddp"),
    ]
    if not details:
        ours = of_nodes("two nodes", "nodes")
        rows = [*rows[:5], *ours[:4], *ours[-2:], *loss_and_speed_up("DDP", "ddp")]
    return markdown(["", *result["scripts"]], [cells for cells in rows if any(cells[1:])])


def example_stages(result: Result) -> str:
    """Format a column for each way in which README's example has run."""
    runs = result["runs"]
    titles = {"pair": "plain Python", "nodes": "two nodes", "ddp": "DDP"}
    stages = {
        "start_s": "seconds from the command to the first micro-batch",
        "training_s": "from there to the last micro-batch",
        "finish_s": "from there to the end of `train()`",
        "rest_s": "evaluation, saving and exit",
    }

    def row(title: str, cell: Callable[[Result], str]) -> list[str]:
        return [title, *map(cell, runs.values())]

    rows = [
        row("held-out loss", lambda run: ", ".join(dict.fromkeys(f"{loss:.4f}" for loss in run["losses"]))),
        row("micro-batches on a machine", lambda run: f"{run['micro_batches']:.0f}"),
        row("ms for each", lambda run: f"{1000 * run['training_s'] / (run['micro_batches'] - 1):.0f}"),
        *([title, *(f"{run[stage]:.1f}" for run in runs.values())] for stage, title in stages.items()),
        row("**from the command to the exit**", lambda run: f"**{run['seconds']:.0f}**"),
    ]
    if "pair" in runs:
        rows.append(row("**speed-up**", lambda run: f"**{runs['pair']['seconds'] / run['seconds']:.2f}**"))
    return markdown(["", *map(titles.get, runs)], rows)


def recipes(result: Result) -> str:
    """Format a row for each run of a recipe that has its two plain scripts. More than two processes have no time."""
    rows = []
    for title, runs in result["recipes"].items():
        if not (plain := runs.get("pair-2")):
            continue
        loss, seconds = statistics.fmean(plain["losses"]), statistics.fmean(plain["own_seconds"])
        others = {tuple(name.split("-")): run for name, run in runs.items() if run is not plain}
        time = f"{seconds:.0f} s" if any(count == "2" for _, count in others) else ""
        rows.append([title, "one, two seeds", ", ".join(f"{one:.4f}" for one in plain["losses"]), "", time])
        for (kind, count), run in others.items():
            machines = f"{count} nodes" if kind == "nodes" else f"{count} with DDP"
            above = f"{100 * (max(run['losses']) / loss - 1):+.1f} %"
            time = f"{run['seconds']:.0f} s ({seconds / run['seconds']:.2f})" if count == "2" else ""
            rows.append(["", machines, above, f"{plain['samples'][0] / max(run['samples']):.2f}", time])
    return markdown(["recipe", "machines", "held-out loss", "speed-up in samples", "time (speed-up)"], rows)


def speed_up(result: Result) -> str:
    def cells(rows: Result) -> list[str]:
        one, *several = rows.values()
        return [
            f"loss {one['loss']:.4g} in {one['seconds']:.0f} s",
            *(_beside(row["loss"], one["loss"], one["seconds"] / row["seconds"]) for row in several),
        ]

    tasks = result["tasks"]
    return markdown(["machines", *tasks], zip(next(iter(tasks.values())), *map(cells, tasks.values()), strict=True))


def many_divided(result: Result) -> str:
    def losses(runs: Iterable[Result]) -> str:
        return ", ".join(f"{run['loss']:.3f}" for run in runs)

    alone = statistics.fmean(run["loss"] for run in result["seeds"])
    rows = [
        [f"one, at the learning rate {result['rate']:g}, three seeds", losses(result["seeds"]), ""],
        [f"one, at the learning rates {', '.join(result['rates'])}", losses(result["rates"].values()), ""],
    ]
    for count, run in result["nodes"].items():
        seconds = f"{run['time'] * run['alone_s']:.0f} of {run['alone_s']:.0f}"
        rows.append([f"{count} nodes", _beside(run["loss"], alone, 1 / run["time"]), seconds])
    return markdown(["machines", "held-out loss (speed-up)", "seconds, of one machine's"], rows)


def early_stopping(result: Result) -> str:
    """Format each seed's figures, and compare the means of the nodes with those of one machine."""

    def by_seed(runs: Sequence[Result]) -> list[str]:
        forms = {"loss": "{:.3f}", "epochs": "{}", "seconds": "{:.0f}"}
        return [", ".join(form.format(run[key]) for run in runs) for key, form in forms.items()]

    def mean(runs: Sequence[Result], key: str) -> float:
        return statistics.fmean(run[key] for run in runs)

    alone, nodes = result["alone"], result["nodes"]
    rows = [["one", *by_seed(alone), ""]]
    if alone and nodes:
        sooner = mean(alone, "seconds") / mean(nodes, "seconds")
        rows.append(["4 nodes", *by_seed(nodes), _beside(mean(nodes, "loss"), mean(alone, "loss"), sooner)])
    return markdown(["machines", "held-out loss, by seed", "epochs", "seconds", "mean loss (speed-up)"], rows)


def scaling(result: Result) -> str:
    rows = [
        [
            f"{row['task']} (loss {row['alone']:.3f} at the learning rate {row['rate']:g})"
            * (row["task"] != before.get("task")),
            row["replicas"],
            _beside(row["loss"], statistics.fmean(row["alone_by_seed"]), row["speed_up"])
            + "†" * (len(row["alone_by_seed"]) > 1),
            f"{row['all_reduce_speed_up']:.2f} ({row['all_reduce_rate']:g})",
            f"{row['speed_up'] / row['all_reduce_speed_up']:.2f}",
        ]
        for before, row in itertools.pairwise([{}, *result["rows"]])
    ]
    head = ["adpsgd-node: loss (speed-up)", "all-reduce: speed-up (its learning rate)", "ratio of the speed-ups"]
    return markdown(["one machine", "replicas", *head], rows)


def slow_speed_up(result: Result) -> str:
    def cells(row: Result, one: Result) -> list[str]:
        chunks = sum(row[encoding] for encoding in ("int4", "missed", "bf16"))
        return [
            _beside(row["loss"], one["loss"], one["last_step_s"] / row["last_step_s"]),
            f"{(row['seconds'] - row['last_step_s']) / row['exchange_s']:.1f}",
            f"{one['seconds'] / row['seconds']:.2f}",
            " / ".join(f"{100 * row[encoding] / chunks:.1f}" for encoding in ("int4", "missed", "bf16")),
        ]

    lines = []
    for task, rows in result["tasks"].items():
        (alone, one), *several = rows.items()
        lines.append([task, alone, f"loss {one['loss']:.4g} in {one['seconds']:.0f} s", "", "", ""])
        lines += [["", title, *cells(row, one)] for title, row in several]
    columns = ["loss (speed-up)", "the end, in exchanges", "speed-up with the end", "% of chunks: int4 / missed / bf16"]
    return markdown(["task", "machines", *columns], lines)


def slow_summary(result: Result) -> str:
    """Format the figures of `slow_speed_up` that a user decides by, with a column for each task."""

    def cells(rows: Result) -> list[str]:
        one, *several = rows.values()
        return [
            f"loss {one['loss']:.4g} in {one['seconds']:.0f} s",
            *(
                f"{100 * (row['loss'] / one['loss'] - 1):+.1f} % "
                f"({one['last_step_s'] / row['last_step_s']:.2f}; {one['seconds'] / row['seconds']:.2f})"
                for row in several
            ),
        ]

    tasks = result["tasks"]
    return markdown(["machines", *tasks], zip(next(iter(tasks.values())), *map(cells, tasks.values()), strict=True))


def pretrained(result: Result) -> str:
    def of_nodes(run: Result, alone: Sequence[Result]) -> list[str]:
        steps, between = run["node_steps"], run["steps_between_exchanges"]
        worst = max((one["loss"] for one in alone), default=None)
        return [
            " ".join([f"{len(steps)} nodes", *(f"`{option}`" for option in run["options"])]),
            f"{run['loss']:.4f}",
            # The run lasts as long as the node with the most steps needs.
            _beside(run["loss"], worst, alone[0]["steps"] / max(steps)) if worst else "",
            ", ".join(map(str, steps)),
            f"{between:.1f}" if between else "no exchange",
        ]

    lines = []
    for title, runs in result["scripts"].items():
        rows = [of_nodes(run, runs["alone"]) for run in runs["nodes"]]
        if alone := runs["alone"]:
            losses = ", ".join(f"{one['loss']:.4f}" for one in alone)
            if earlier := alone[0]["earlier_losses"]:
                losses += f" (before each epoch: {', '.join(f'{loss:.2f}' for loss in earlier)})"
            rows.insert(0, ["one machine", losses, "", alone[0]["steps"], ""])
        lines += [[title if row is rows[0] else "", *row] for row in rows]
    columns = ["held-out loss", "compared with the worse seed (speed-up in steps)", "steps", "steps between exchanges"]
    return markdown(["script", "machines", *columns], lines)


def cells(result: Result) -> str:
    """Format a table of `rates.tables`. One machine's loss is the range of its seeds."""
    rows: dict[str, dict[str, str]] = {}
    alone: dict[str, list[float]] = {}
    for cell in result["rows"]:
        figures = _beside(cell["loss"], statistics.fmean(cell["alone"]), cell["speed_up"])
        rows.setdefault(cell["row"], {})[cell["column"]] = figures + "†" * (len(cell["alone"]) > 1)
        alone.setdefault(cell["row"], []).extend(cell["alone"])
    columns = list(dict.fromkeys(cell["column"] for cell in result["rows"]))
    ranges = {title: dict.fromkeys(f"{end(losses):.3f}" for end in (min, max)) for title, losses in alone.items()}
    lines = ([title, " to ".join(ranges[title]), *(row.get(key, "") for key in columns)] for title, row in rows.items())
    return markdown(["", "one machine", *columns], lines)


def convergence(result: Result) -> str:
    rows = []
    for row in result["rows"]:
        ends = [row[key][-1] for key in ("all_reduce", "gossip", "smoothed")]
        epochs, exact, _ = ends[0]
        losses = (f"{loss:.3f} ({100 * (loss / exact - 1):+.1f} %)" for _, loss, _ in ends[1:])
        accuracies = (percent(accuracy, 1) for *_, accuracy in ends)
        rows.append([row["replicas"], f"{epochs:.1f}", f"{exact:.3f}", *losses, *accuracies])
    ours = ["AD-PSGD", "with smoothing"]
    return markdown(["replicas", "epochs", "loss: all-reduce", *ours, "accuracy: all-reduce", *ours], rows)


def _beside(loss: float, alone: float, sooner: float) -> str:
    """Format a loss relative to one machine's, with the speed-up in brackets."""
    return f"{100 * (loss / alone - 1):+.1f} % ({sooner:.2f})" if math.isfinite(loss) else "diverges"


def time_to_loss(result: Result) -> str:
    def mean(row: Result, key: str) -> float:
        return statistics.fmean(seed[key] for seed in row["seeds"])

    rows, first = [], {}
    samples = result["size"]["steps"] * result["size"]["batch_size"]
    for row in result["rows"]:
        ours = first.setdefault(row["scenario"], row)
        bound, loss = (
            max(seed["bound"] for seed in row["seeds"]),
            mean(row, "loss") / statistics.fmean(row["losses"]),
        )
        rows.append(
            [
                row["scenario"] if row is ours else "",
                row["system"],
                ", ".join(f"{seed['bound']}{seed['seconds']:.0f}" for seed in row["seeds"]),
                f"{bound}{mean(row, 'seconds') / mean(ours, 'seconds'):.2f}",
                f"{100 * (loss - 1):+.1f} %" if math.isfinite(loss) else "stopped",
                f"{mean(row, 'samples') / samples:.2f}",
                f"{mean(row, 'sent_bytes') / 1e9:.2f}",
                row["settings"],
            ]
        )
    head = ["machines", "system", "seconds, by seed", "relative", "loss", "samples", "GB sent", "settings"]
    losses, late = ", ".join(f"{loss:.3f}" for loss in result["losses"]), max(row["late"] for row in result["rows"])
    return (
        f"{markdown(head, rows)}\n\nThe loss to reach, by seed: {losses} nats a byte. Busy processors delayed the "
        f"simulated steps by {percent(late, 1)} at most."
    )


def race_summary(result: Result) -> str:
    """Format the times and bytes of `time_to_loss`, with a column for each system, as means over the seeds."""
    scenarios: dict[str, dict[str, str]] = {}
    for row in result["rows"]:
        seconds, sent = (statistics.fmean(seed[key] for seed in row["seeds"]) for key in ("seconds", "sent_bytes"))
        bound, gigabytes = max(seed["bound"] for seed in row["seeds"]), round(sent / 1e9, 2)
        cell = f"{bound}{seconds:.0f} ({gigabytes:.2f})" if gigabytes else f"{bound}{seconds:.0f}"
        scenarios.setdefault(row["scenario"], {})[row["system"]] = cell
    systems = list(dict.fromkeys(row["system"] for row in result["rows"]))
    rows = ([title, *(cells.get(system, "") for system in systems)] for title, cells in scenarios.items())
    return markdown(["machines", *systems], rows)


def fine_tuning(result: Result) -> str:
    rows = [["before training", f"{result['loss_before']:.3f}", "", "", "", ""]]
    rows.append(["DDP", f"{result['ddp']['loss']:.3f}", result["ddp"]["samples"], "", "", ""])
    for codec in ("fp32", "int4"):
        arm = result[codec]
        sent = f"{arm['bytes_sent'] / 1e9:.1f} and {arm['final_bytes'] / 1e9:.1f}"
        apart = f"{arm['distance_before_final']:.1e}"
        rows.append([f"`--codec {codec}`", f"{arm['loss']:.3f}", arm["samples"], arm["exchanges"], sent, apart])
    head = ["", "held-out loss", "samples", "exchanges", "GB sent in training, and after it", "last relative distance"]
    return markdown(head, rows)


def codecs(result: Result) -> str:
    ways: dict[str, list[Result]] = {}
    for run in result["runs"]:
        ways.setdefault(run["way"], []).append(run)
    rows = []
    for way, runs in ways.items():
        pairs = list(zip(runs, ways["fp32"], strict=True))  # of the same seed
        sent = statistics.fmean(run["bytes_per_sample"] / exact["bytes_per_sample"] for run, exact in pairs)
        more = [run["test_loss"] - exact["test_loss"] for run, exact in pairs]
        difference = f"{statistics.fmean(more):+.3f} ± {statistics.stdev(more) / len(more) ** 0.5:.3f}"
        loss = statistics.fmean(run["test_loss"] for run in runs)
        rows.append([way, percent(sent), f"{loss:.3f}", "" if way == "fp32" else difference])
    return markdown(["", "bytes", "test loss", "difference to fp32, with its standard error"], rows)


def exchange(result: Result) -> str:
    rows = [
        [name, f"{way['median_s']:.3f}", f"{way['max_s']:.3f}", f"{way['cpu_s']:.2f}"]
        for name, way in result["contenders"].items()
    ]
    return markdown(["seconds", "median", "longest", "processor time of both sides"], rows)


def busy(result: Result) -> str:
    rows = [
        [
            f"{int(parameters):,}",
            percent(run["speed"]),
            percent(run["p99"]),
            f"{run['exchanges_per_s']:.1f}",
            percent(run["hooks"], 1),
            percent(run["daemon"], 1),
        ]
        for parameters, run in result["models"].items()
    ]
    head = ["parameters", "steps", "99th percentile of a step's time", "a node's exchanges per second"]
    return markdown([*head, "its hooks' part of a core", "its daemon's"], rows)


def sizes(result: Result) -> str:
    rows = [
        [
            millions,
            f"{run['first_step_s']:.1f}",
            f"{run['exchange_s']:.2f}",
            f"{run['checkpoint_s']:.1f}",
            f"{run['end_s']:.1f}",
            f"{run['peak_bytes'] / 1e9:.1f}",
        ]
        for millions, run in result["models"].items()
    ]
    head = ["million parameters", "first step after", "exchange", "checkpoint", "from target to end", "peak memory"]
    return markdown(head, rows)


def features(result: Result) -> str:
    models = result["models"]
    rows = ([name, *(f"{model[name]:.2f}" for model in models.values())] for name in next(iter(models.values())))
    return markdown(["seconds", *(f"{size} million parameters" for size in models)], rows)


def memory(result: Result) -> str:
    rows = [[model, f"{run['training']:.1f}", f"{run['checkpoint']:.1f}"] for model, run in result["models"].items()]
    return markdown(["bytes per parameter", "in training", "while a checkpoint is written"], rows)


def stops(result: Result) -> str:
    spans = {
        "the other nodes, before the stop": result["stop"]["before"],
        "the other nodes, during the stop": result["stop"]["during"],
        "the script of the stopped daemon": result["stop"]["own_trainer_during"],
        "the other nodes, after the kill": result["kill"]["after"],
    }
    rows = [[title, *(f"{span[key]:.0f}" for key in ("p50_ms", "p99_ms", "max_ms"))] for title, span in spans.items()]
    return markdown(["milliseconds of a step", "median", "99th percentile", "longest"], rows)


def faults(result: Result) -> str:
    rows = [
        ["kinds that this machine cannot cause", ", ".join(result["left_out"]) or "none"],
        ["change of the sum of all models by exchanges, relative to that sum", f"{result['sum_drift']:.0e}"],
        ["exchanges left half-done between live nodes", result["unsettled_with_live_peers"]],
        ["tasks that hung", result["hung_tasks"]],
        ["seconds from the last fault until all nodes know the same members", f"{result['converge_s']:.1f}"],
        ["test accuracy", f"{result['test_accuracy']:.3f}"],
    ]
    return markdown(["faults", result["faults"]], rows)


def many_nodes(result: Result) -> str:
    forms = {
        "exit_0": ("surviving nodes that end with 0", "{:.0%}"),
        "widest": ("largest relative distance of two final models", "{:.1e}"),
        "false_deaths": ("live nodes declared dead", "{}"),
        "throughput": ("steps, relative to nodes that never wait", "{:.1%}"),
        "loss": ("final loss", "{:.2f}"),
        "allreduce_loss": ("loss of all-reduce after equally many samples, computed in one process", "{:.2f}"),
        "overshoot": ("samples beyond the target", "{:.0%}"),
        "processor": ("a daemon's part of a core", "{:.2%}"),
        "kilobytes_per_s": ("kB sent by a node per second", "{:.1f}"),
        "megabytes": ("a daemon's resident memory, MB", "{:.0f}"),
        "files": ("a daemon's open files", "{:.0f}"),
        "end_s": ("seconds from the target to the last exit", "{:.0f}"),
    }
    rows = [
        [title, *(form.format(run[key]).replace("%", " %") for run in result["runs"].values())]
        for key, (title, form) in forms.items()
    ]
    return markdown(["nodes", *result["runs"]], rows)


PARTS = {
    "example": Part("The example of README", 'make -s speed-up DO="example"', 'DO="example --small"', example_stages),
    "computing": Part(
        "Steps that compute",
        'make -s speed-up DO="computing --scripts readme line mlp --kinds plain pair alone nodes"',
        'DO="computing --small --scripts line --repeats 1"',
        functools.partial(computing, details=False),
    ),
    "recipes": Part(
        "Recipes with large steps",
        'make -s speed-up DO="recipes"',
        'DO="recipes --small --recipes scratch-pair-2 scratch-nodes-2"',
        recipes,
    ),
    "speed-up": Part(
        "Simulated compute",
        'make -s speed-up DO="table"',
        'DO="table --tasks fine-tuning --rows 2 --step-s 0.01"',
        speed_up,
    ),
    "everyday": Part("The everyday script", 'make -s speed-up DO="everyday"', 'DO="everyday --small"', early_stopping),
    "many-divided": Part(
        "Up to 32 nodes", 'make -s speed-up DO="many"', 'DO="many --small --nodes 2"', many_divided, plots.loss_curves
    ),
    "scaling": Part(
        "Up to 128 replicas",
        "PYTHONPATH=benchmarks python -m rates scaling",
        "--batches 64 --replicas 2",
        scaling,
        plots.scaling,
    ),
    "links": Part(
        "Slow links",
        'make -s speed-up DO="links"',
        'DO="links --tasks language --rows 2-50 --step-s 0.02"',
        slow_summary,
    ),
    "pretrained": Part(
        "Pretrained models", 'make -s speed-up DO="pretrained"', 'DO="pretrained --small --cells resnet-2"', pretrained
    ),
    **{
        name: Part(title, f"PYTHONPATH=benchmarks python -m rates {name}", f"--batches 16 --cells {small}", cells)
        for name, title, small in (
            ("tasks", "Six tasks", "short"),
            ("events", "Late and unequal replicas", "short"),
            ("gain", "Learning rates", "SGD.0.01:.2"),
            ("rare", "Outer momentum", "^AdamW:"),
            ("divide", "Divided steps", "SGD,.scratch,.best:.2"),
            ("plain", "Many machines", "^2:"),
        )
    },
    "convergence": Part(
        "Convergence by epochs",
        "PYTHONPATH=benchmarks python -m rates paper",
        "--batches 10 --replicas 2",
        convergence,
        plots.convergence,
    ),
    "time-to-loss": Part(
        "Time to a loss",
        'make -s time-to-loss DO="--seeds 0"',
        'DO="--small --seeds 0 --runs 1"',
        race_summary,
    ),
    "codecs": Part(
        "Accuracy with fewer bytes",
        "PYTHONPATH=tests python benchmarks/accuracy.py --task char-lm --samples 8000 --seeds 3",
        "--samples 400 --seeds 2",
        codecs,
    ),
    "fine-tuning": Part(
        "Fine-tuning",
        "HF_HUB_DISABLE_TELEMETRY=1 python benchmarks/fine_tune.py",
        "--examples 32 --length 8",
        fine_tuning,
    ),
    "exchange": Part(
        "One exchange",
        "python benchmarks/exchange.py --megabytes 200 --repeats 7 --json",
        "--megabytes 4 --repeats 1",
        exchange,
    ),
    "busy": Part(
        "Busy processors",
        "python benchmarks/slowdown.py --parameters 10000 5000000 --step-ms 50 --rounds 1 --seconds 20",
        "--parameters 10000 --step-ms 5 --seconds 4",
        busy,
    ),
    "sizes": Part("A run by the model's size", "python benchmarks/sizes.py --millions 1,50,200", "--millions 1", sizes),
    "features": Part("From command to exit", "python benchmarks/features.py", "--millions 0.1", features),
    "memory": Part(
        "Memory", "PYTHONPATH=tests python benchmarks/memory.py", "--widths 512 1024 --models cpu:float32", memory
    ),
    "stops": Part(
        "A machine that stops",
        "python benchmarks/wait_free.py --nodes 4 --step-ms 50 --stop-s 20 --watch-s 10 --json",
        "--nodes 2 --stop-s 2 --watch-s 4",
        stops,
    ),
    "faults": Part(
        "Random faults",
        "PYTHONPATH=tests python -m chaos --nodes 8 --minutes 2 --seed 400",
        "--nodes 4 --minutes 0.5",
        faults,
    ),
    "many-nodes": Part(
        "Many nodes",
        "PYTHONPATH=tests python benchmarks/scale.py --nodes 96 --steps 30 --step-ms 4000 --membership wan",
        "--nodes 4 --step-ms 200",
        many_nodes,
    ),
}
