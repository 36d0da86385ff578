"""Fine-tune all of distilgpt2 on two nodes with fp32 and with four bits a value, and with DDP on as many samples.

    python benchmarks/fine_tune.py [--arms ddp,fp32,int4] [--examples 192] [--length 32]

Each arm runs `examples/fine_tune.py`, an ordinary script of Transformers' Trainer with warm-up and cosine, on one
processor a replica. The nodes exchange about once in a step, at the script's own learning rate. The last line is a JSON
object with the held-out loss before training and of each arm's saved model. For nodes, it also has:

    exchanges, bytes_sent   while a node trained; bytes of both nodes together
    bits_per_value          what these bytes come to: above 4 with int4, as a chunk whose distance is not known is bf16
    final_exchanges         ended after the last step, and their `final_bytes`
    distance_before_final   |theirs - mine| / |mine| before the last exchange of the run, in that exchange's codec
    steps_off_schedule      how far a node's learning rate was ahead of DDP's or behind it, at most
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import runpy
import subprocess
import sys
import sysconfig
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

import machine
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from adpsgd_cli.demo.cluster import HOST, free_ports

SCRIPT = Path(__file__).parents[1] / "examples/fine_tune.py"
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
NODES = 2
DDP = "ddp"
NODE_ARMS = ("fp32", "int4")
"""Each is named after the nodes' codec."""
SCRAPE_EVERY_S = 0.25
"""Shorter than an exchange in fp32, so that the final one is not counted as one of the training."""


def start(command: list[str], log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as file:
        return subprocess.Popen(command, cwd=log.parent, env=ENVIRONMENT, stdout=file, stderr=file)


def read_results(log: Path) -> dict[str, Any]:
    """Return the results in the script's last line; exit with the end of its log if there are none."""
    text = log.read_text(errors="replace")
    lines = [line[line.index("{") :] for line in text.splitlines() if '"held_out_loss"' in line]
    if not lines:
        sys.exit(f"{log}:\n{text[-3000:]}")
    found: dict[str, Any] = json.loads(lines[-1])
    return found


def steps_apart(rates: list[float], others: list[float]) -> int:
    """Return how many steps early or late a schedule is at most, beside another one."""

    def apart(step: int, rate: float) -> int:
        for steps in range(len(others)):
            near = others[max(0, step - steps) : step + steps + 1]
            if near and min(near) <= rate <= max(near):
                return steps
        return len(others)

    return max(apart(step, rate) for step, rate in enumerate(rates))


def scrape(http: str) -> dict[str, float]:
    """Return a node's counts of its exchanges in both roles, and how many nodes train."""
    with urllib.request.urlopen(f"http://{http}/metrics", timeout=60.0) as answer:
        lines = answer.read().decode().splitlines()

    def total(name: str, label: str = "") -> float:
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name) and label in line)

    return {
        "training": total("adpsgd_member_phases", '"training"'),
        "exchanges": total("adpsgd_exchanges_total", '"complete"'),
        "bytes": total("adpsgd_bytes_sent_total") + total("adpsgd_bytes_received_total"),
        "distance": total("adpsgd_consensus_distance"),
    }


def on_nodes(arm: str, given: argparse.Namespace, folder: Path) -> tuple[list[Path], list[dict[str, float]]]:
    """Train on two nodes; return their logs, and all scrapes of the first one."""
    http, *addresses = (f"{HOST}:{port}" for port in free_ports(1 + NODES))
    logs, running, scrapes = [folder / f"n{index}.log" for index in range(NODES)], [], []
    try:
        for index, log in enumerate(logs):
            command = [sys.executable, "-m", "adpsgd_cli", "up", f"--run={arm}", f"--name=n{index}", "--insecure"]
            command += [f"--listen={addresses[index]}", f"--output=n{index}", f"--samples={given.examples}"]
            command += [f"--seeds={addresses[0]}", f"--http={HOST}:0"] if index else [f"--http={http}"]
            command += [f"--codec={arm}", f"--exchanges-per-step={1 / NODES}", "--max-slowdown=100"]
            command += ["--checkpoint-interval=0", "--max-restarts=0"]
            command += [*script(given, given.warmup), "--no-scale-lr", f"--output=trainer-{index}"]
            running.append(start(command, log))
        while None in (codes := [process.poll() for process in running]) and not any(codes):
            with contextlib.suppress(OSError):  # the node does not listen yet, or no longer
                scrapes.append(scrape(http))
            time.sleep(SCRAPE_EVERY_S)
    finally:
        for process in running:
            process.terminate()
            process.wait()
    for code, log in zip(codes, logs, strict=True):
        if code:
            sys.exit(f"{log.stem}, exit code {code}:\n{log.read_text(errors='replace')[-3000:]}")
    return logs, scrapes


def with_ddp(given: argparse.Namespace, folder: Path) -> Path:
    """Train with torchrun; return the log."""
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={NODES}", "--standalone"]
    start([*command, *script(given, given.warmup // NODES), "--output=trainer"], log := folder / "ddp.log").wait()
    return log


def script(given: argparse.Namespace, warmup: int) -> list[str]:
    options = {"examples": given.examples, "length": given.length, "lr": given.lr, "warmup": warmup}
    return [str(SCRIPT), *(f"--{name}={value}" for name, value in options.items())]


def exchanged(scrapes: list[dict[str, float]], values: int) -> dict[str, float]:
    """Return what the nodes exchanged while they trained and afterwards. values: parameters of the model."""
    trained, last = [each for each in scrapes if each["training"]][-1], scrapes[-1]
    return {
        "exchanges": int(trained["exchanges"]),
        "bytes_sent": int(trained["bytes"]),
        "bits_per_value": round(8 * trained["bytes"] / (NODES * values * trained["exchanges"]), 2),
        "final_exchanges": int(last["exchanges"] - trained["exchanges"]),
        "final_bytes": int(last["bytes"] - trained["bytes"]),
        "distance_before_final": float(f"{last['distance']:.3g}"),
    }


def loss_of(model: Any, held_out: torch.Tensor) -> float:
    """Return the mean loss on tokens [examples, length]. The script's own is not used: DDP pads its last batch."""
    with torch.no_grad():
        return round(
            sum(len(rows) * model(rows, labels=rows).loss.item() for rows in held_out.split(10)) / len(held_out), 4
        )


def main() -> None:
    given = parse()
    example = runpy.run_path(str(SCRIPT))
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[:20]  # the script does not train on these
    texts = [file.read_text(errors="replace") for file in files]
    windows = example["windows"](AutoTokenizer.from_pretrained(example["MODEL"]), texts, given.length, 100)
    held_out = torch.stack([window["input_ids"] for window in windows])
    results: dict[str, Any] = {"commit": machine.commit()}
    results["loss_before"] = loss_of(AutoModelForCausalLM.from_pretrained(example["MODEL"]), held_out)
    ddp_rates: list[float] = []
    for arm in given.arms:
        with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name:
            began, folder = time.monotonic(), Path(name)
            logs, scrapes = ([with_ddp(given, folder)], []) if arm == DDP else on_nodes(arm, given, folder)
            seconds, told = time.monotonic() - began, [read_results(log) for log in logs]
            saved = next(folder.glob("trainer/*/checkpoint-*")) if arm == DDP else folder / "n0"
            model = AutoModelForCausalLM.from_pretrained(saved)
            result: dict[str, Any] = {"loss": loss_of(model, held_out), "seconds": round(seconds)}
        result |= {"samples": sum(each["samples"] for each in told), "steps": [each["steps"] for each in told]}
        if arm == DDP:
            ddp_rates = told[0]["rates"]
        else:
            result |= {"codec": arm, **exchanged(scrapes, model.num_parameters())}
            if ddp_rates:
                result["steps_off_schedule"] = max(steps_apart(each["rates"], ddp_rates) for each in told)
        del model  # the next arm needs the memory
        results[arm] = result
        print(f"{arm}: {result}", flush=True)
    print(json.dumps(results))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--arms", default="ddp,fp32,int4")
    parser.add_argument("--examples", type=int, default=192)
    parser.add_argument("--length", type=int, default=32, help="tokens in an example")
    parser.add_argument("--lr", type=float, default=5e-5)
    parser.add_argument("--warmup", type=int, default=8, help="steps of one replica's batches")
    given = parser.parse_args()
    given.arms = given.arms.split(",")
    if unknown := set(given.arms) - {DDP, *NODE_ARMS}:
        parser.error(f"--arms {', '.join(sorted(unknown))}: give some of {', '.join([DDP, *NODE_ARMS])}")
    return given


if __name__ == "__main__":
    main()
