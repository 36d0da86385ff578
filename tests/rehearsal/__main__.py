"""Rehearse real fine-tuning stacks on two nodes, and count what adpsgd-node adds to them: `make rehearsal`.

An unchanged script trains a narrow Llama under `--auto`. One node joins late, writes a checkpoint, is killed, and is
restarted. Both must end with exit code 0 and a model that loads, and whose loss is near that of the script alone. The
restarted node must have its optimizer's state. No usual step may wait for a device, and no other thread may call it.

Each stack runs with half of its layers, too. With twice the layers, the calls of `state_dict()` must not grow, and the
other counts at most 2.2 times. `census.py` says what counts. The last line is the result as one JSON object.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import json
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from adpsgd_node.errors import AdpsgdError
from rehearsal.counts import KINDS, STATE_DICTS, places
from rehearsal.judge import faults_of, faults_of_growth
from rehearsal.machines import Machines, RehearsalError
from rehearsal.run import Outcome, rehearse
from rehearsal.stacks import STACKS, Stack
from support.fork_server import TESTS
from support.node_process import SLOW_IMPORTS

LIBRARIES = ("accelerate", "bitsandbytes", "peft", "torchao", "transformers")
ENVIRONMENT = {
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "USE_HUB_KERNELS": "NO",  # Transformers would look for kernels on the Hub, and refuses the simulated device
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",  # without kernels for a device, bitsandbytes would compile some in each process
}
PRELOADED = {"BitsAndBytesConfig": "bitsandbytes", "Llama": "transformers.models.llama.modeling_llama", "peft": "peft"}
"""Further entries for `SLOW_IMPORTS`."""
DEVICE_NAMES = {"sim": "the simulated device", "cpu": "the CPU"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stacks", nargs="+", choices=STACKS, default=list(STACKS))
    parser.add_argument("--layers", type=int, default=32, help="of the larger model: an even number")
    parser.add_argument("--growth", action=argparse.BooleanOptionalAction, default=True, help="also run half of them")
    parser.add_argument("--device", choices=["sim", "cpu", "cuda"], help="default: cuda if there is one, else sim")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for logs, models, and the counts by their place")
    options = parser.parse_args()
    if options.layers < 2 or options.layers % 2:
        parser.error(f"--layers {options.layers}: expected an even number, 2 or more")
    if missing := [name for name in LIBRARIES if importlib.util.find_spec(name) is None]:
        sys.exit(f"{sys.executable} lacks libraries: pip install {' '.join(missing)}")
    if options.device in (None, "sim"):
        from support.sim_device import device_for_tests  # imports torch, and compiles the device

        found = device_for_tests()
        if options.device not in (None, found):
            parser.error("--device sim: this machine has a GPU; hide it by CUDA_VISIBLE_DEVICES=")
        options.device = found
    path = [str(Path(__file__).with_name("startup")), str(TESTS), os.environ.get("PYTHONPATH")]
    os.environ.update(ENVIRONMENT, PYTHONPATH=os.pathsep.join(filter(None, path)))
    SLOW_IMPORTS.update(PRELOADED)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the nodes are ended, too
    folder = (options.keep or Path(tempfile.mkdtemp(prefix="adpsgd-rehearsal-"))).resolve()
    sizes = [options.layers // 2, options.layers] if options.growth else [options.layers]
    faults = {name: _faults(name, sizes, options.device, folder) for name in options.stacks}
    ok = not any(faults.values())
    if not ok:
        print(f"logs are in {folder}", file=sys.stderr)
    elif options.keep is None:
        shutil.rmtree(folder)
    print(json.dumps({"ok": ok, "device": options.device, "faults": faults}))
    sys.exit(not ok)


def _faults(name: str, sizes: list[int], device: str, folder: Path) -> list[str]:
    """Run one stack with each number of layers, print what it has shown, and return what is wrong."""
    stack = STACKS[name]
    devices, environment = _placement(stack, device)
    print(f"\n{name}: {stack.what}; on {' and '.join(DEVICE_NAMES.get(one, one) for one in devices)}", flush=True)
    faults, outcomes = [], []
    for layers in sizes:
        run_folder = folder / f"{name}-{layers}"
        run_folder.mkdir(parents=True)
        # A fork cannot use CUDA once a library has asked for the GPU at its import.
        machines = Machines(run_folder, Path(tempfile.mkdtemp(prefix="nodes-")), fresh=device == "cuda")
        try:
            outcome = asyncio.run(rehearse(machines, stack, layers, devices, environment))
        except (RehearsalError, AdpsgdError, TimeoutError) as error:
            faults.append(f"{layers} layers: {type(error).__name__}: {error}")
            break
        finally:
            machines.close()
        outcomes.append(outcome)
        (run_folder / "counts.json").write_text(
            json.dumps({**outcome.counts, "whole run": outcome.whole_run}, indent=1)
        )
        print(_table(layers, outcome), flush=True)
        faults += (f"{layers} layers: {fault}" for fault in faults_of(outcome, on_device=device != "cpu"))
    if len(outcomes) == 2:
        faults += faults_of_growth(*outcomes)
    print("\n".join(f"  FAIL {fault}" for fault in faults) or "  ok", flush=True)
    return faults


def _placement(stack: Stack, device: str) -> tuple[list[str], dict[str, str]]:
    """Return the devices of a stack's model, and the environment in which the libraries use these."""
    if device == "cpu":
        return ["cpu"], {}
    if device == "sim":  # there is only one
        return ["sim", "cpu"] if stack.is_split else ["sim"], {}
    import torch

    if stack.is_split:
        return ["cuda:0", "cuda:1" if torch.cuda.device_count() > 1 else "cpu"], {}
    # A Trainer would copy the model to all GPUs that it sees.
    return ["cuda:0"], {"CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]}


def _table(layers: int, outcome: Outcome) -> str:
    losses = f"{max(outcome.losses):.3f}, alone {outcome.plain_loss:.3f}, untrained {outcome.untrained_loss:.3f}"
    calls = places(outcome.whole_run, STATE_DICTS).total()
    rows = [("", *KINDS)]
    rows += ((name, *(str(places(counts, kind).total()) for kind in KINDS)) for name, counts in outcome.counts.items())
    lines = (
        f"    {name:15}" + "".join(f"{cell:>{len(kind) + 3}}" for cell, kind in zip(cells, KINDS, strict=True))
        for name, *cells in rows
    )
    return "\n".join([f"  {layers} layers: loss {losses}; {calls} calls of {STATE_DICTS} in the whole run", *lines])


if __name__ == "__main__":
    main()
