"""Prove the GPU path on one machine: `make gpu`.

    make gpu                        # a CUDA device, all parts, in about 20 minutes
    make gpu PARTS=pages,exact      # of pages, exact, habits, ranks, speed and stacks
    make gpu SMALL=1                # the same on the CPU with a tiny model, to see that it runs

`pages`: page-locked memory and copies. `exact`: two nodes must end at the average that arithmetic gives. `habits`: the
same while the script does what scripts do, such as to capture a CUDA graph; and an unchanged script with fp16 and a
scheduler goes on after a crash. `ranks`: as `exact`, if one node trains in step on two GPUs by NCCL, or in two
processes on one GPU or CPU by gloo. `speed`: steps a second without and with a node, alone and with another one on the
same GPU, with which it exchanges all the time. `stacks`: the scripts of `make rehearsal`, such as QLoRA, which need
the libraries of Hugging Face, bitsandbytes and torchao.

Each part says what to expect, and what it means if that does not hold. The last line is the result as one JSON object,
whose `ok` says whether all did.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

from gpu.parts import GROUPS, parts
from gpu.processes import Found, Runner, importable


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--small", action="store_true")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--parts", type=_groups, default=GROUPS, help=f"of {', '.join(GROUPS)}")
    parser.add_argument("--port", type=int, default=23_200, help="first of 300 ports on 127.0.0.1")
    parser.add_argument("--seconds", type=float, help="of each measurement")
    parser.add_argument("--wheels", type=Path, default=Path("build/wheels"), help="for what Python lacks here")
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="adpsgd-gpu-"))
    os.environ.update(importable(folder, options.wheels))
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # several processes share the cores
    runner = Runner(folder, options.device, options.small, 120.0 if options.small else 150.0, options.port)
    began = time.monotonic()
    results: dict[str, Found] = {}
    for part in parts(runner, options.seconds or (1.5 if options.small else 12.0), options.parts):
        found = results[part.name] = part.run()
        print(f"{'ok  ' if found['ok'] else 'FAIL'}  {part.name}\n        expected: {part.expect}", flush=True)
        if not found["ok"]:
            print(f"        if not: {part.if_not}", flush=True)
        for key, value in found.items():
            if key != "ok":
                print(f"        {key}: {value if not isinstance(value, list) else chr(10).join(value)}", flush=True)
    ok = all(found["ok"] for found in results.values())
    print(f"took {time.monotonic() - began:.0f} s" + ("" if ok else f"; logs are in {folder}"), file=sys.stderr)
    if ok:
        shutil.rmtree(folder)
    print(json.dumps({"ok": ok, "device": options.device, "parts": results}))
    sys.exit(not ok)


def _groups(text: str) -> tuple[str, ...]:
    names = tuple(filter(None, text.split(",")))
    if not names or not set(names) <= set(GROUPS):
        raise argparse.ArgumentTypeError(f"{text!r}: choose of {', '.join(GROUPS)}")
    return names


if __name__ == "__main__":
    main()
