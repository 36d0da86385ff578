"""Prove the GPU path on one machine: `make gpu`.

    make gpu                                # a CUDA device, all parts
    make gpu PARTS=speed,loss ONLY=gpt,bert # some parts, and some of their scripts
    make gpu SMALL=1                        # the same on the CPU with tiny models, to see that it runs

| part       | what it shows                                                                                   |
|------------|-------------------------------------------------------------------------------------------------|
| `pages`    | host memory can be page-locked, and copies do not block                                         |
| `exact`    | two nodes end at the average that arithmetic gives                                              |
| `joined`   | the same while the script replaces tensors or captures a CUDA graph; fp16 goes on after a crash |
| `ranks`    | as `exact`, if one node trains in step on two GPUs by NCCL, or in two processes by gloo         |
| `patterns` | the scripts of `tests/gpu_patterns`, which use CUDA graphs, fused kernels and the like          |
| `habits`   | a dozen short scripts and QLoRA reach the loss of plain Python on two nodes                     |
| `speed`    | the times and the memory of five large workloads on a node, compared with plain Python's        |
| `loss`     | the loss and the real iterations of these workloads on two nodes                                |
| `events`   | two of these workloads go on after a kill and a stop                                            |
| `stacks`   | the scripts of `make rehearsal`, through a late join, a checkpoint and a kill                   |

From `patterns` on, the scripts need the libraries of Hugging Face, Lightning and torchvision, but no download. Each row
says what to expect, and what it means if that does not hold. The last line is the result as one JSON object. Its `ok`
says whether all results were right; a time that misses its aim is only reported.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gpu.parts import GROUPS, SCRIPTS, SIDE_BY_SIDE, Part, parts
from gpu.processes import Found, Runner, importable
from gpu.runs import Bench, RunError

LIMIT_S = 400.0
"""Longest time of one run of a script."""
CORES_FOR_A_SCRIPT = 3
BENCH_PORTS = 400
"""The unchanged scripts take their ports from this offset on."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--small", action="store_true")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--parts", type=_names_of(GROUPS), default=GROUPS, help=f"of {', '.join(GROUPS)}")
    parser.add_argument("--only", type=_names_of(SCRIPTS), default=(), help=f"of {', '.join(SCRIPTS)}")
    parser.add_argument("--port", type=int, default=23_200, help="first of 700 ports on 127.0.0.1")
    parser.add_argument("--wheels", type=Path, default=Path("build/wheels"), help="for what Python lacks here")
    parser.add_argument("--keep", action="store_true", help="keep the logs even if all results are right")
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="adpsgd-gpu-"))
    os.environ.update(importable(folder, options.wheels))
    os.environ.setdefault("OMP_NUM_THREADS", "1" if options.small else "4")  # several processes share the cores
    runner = Runner(folder, options.device, options.small, 120.0 if options.small else 150.0, options.port)
    on_gpu = options.device == "cuda"
    bench = Bench(folder, small=options.small, on_gpu=on_gpu, first_port=options.port + BENCH_PORTS, limit_s=LIMIT_S)
    results: dict[str, Found] = {}
    for group in options.parts:
        began = time.monotonic()
        chosen = list(parts(runner, bench, group, options.only))
        at_once = max(1, len(os.sched_getaffinity(0)) // CORES_FOR_A_SCRIPT) if group in SIDE_BY_SIDE else 1
        with ThreadPoolExecutor(at_once) as pool:
            results.update(zip((part.name for part in chosen), pool.map(_run, chosen), strict=True))
        print(f"{group} took {time.monotonic() - began:.0f} s", flush=True)
    ok = all(found["ok"] for found in results.values())
    if ok and not options.keep:
        shutil.rmtree(folder)
    else:
        print(f"logs are in {folder}", file=sys.stderr)
    print(json.dumps({"ok": ok, "device": options.device, "parts": results}))
    sys.exit(not ok)


def _run(part: Part) -> Found:
    """Run a part, and print its rows."""
    try:
        found = part.run()
    except RunError as error:
        found = {"ok": False, "failed": str(error).splitlines()}
    rows = [f"{'ok  ' if found['ok'] else 'FAIL'}  {part.name}", f"expected: {part.expect}"]
    if not found["ok"]:
        rows.append(f"if not: {part.if_not}")
    for key, value in found.items():
        if key != "ok" and value != []:
            rows.append(f"{key}: " + ("\n          ".join(value) if isinstance(value, list) else str(value)))
    print("\n        ".join(rows), flush=True)
    return found


def _names_of(known: Sequence[str]) -> Callable[[str], tuple[str, ...]]:
    def parse(text: str) -> tuple[str, ...]:
        names = tuple(filter(None, text.split(",")))
        if not names or not set(names) <= set(known):
            raise argparse.ArgumentTypeError(f"{text!r}: choose of {', '.join(known)}")
        return names

    return parse


if __name__ == "__main__":
    main()
