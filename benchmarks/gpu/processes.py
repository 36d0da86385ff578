"""Run one part of the proof in processes of its own: a node each, all on the same device."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

__all__ = ["Found", "Runner", "device_count", "importable", "node_settings"]

NEEDED = {
    "adpsgd_cli": "adpsgd-node",
    "aiohttp": "aiohttp",
    "cryptography": "cryptography",
    "dns": "dnspython",
    "google.protobuf": "protobuf",
    "grpc": "grpcio",
    "ml_dtypes": "ml-dtypes",
    "numpy": "numpy",
    "prometheus_client": "prometheus-client",
    "psutil": "psutil",
    "pynvml": "nvidia-ml-py",
    "rich": "rich",
    "safetensors": "safetensors",
    "torch": "torch",
    "typer": "typer",
    "xxhash": "xxhash",
}
"""What the product imports, and what it is called to pip."""
LIBRARIES = ("bitsandbytes", "torchao")
"""What some scripts need, and CUDA images rarely have."""

PORTS_A_GROUP = 20
LOG_LINES = 12

Found = dict[str, Any]


@dataclass(slots=True)
class Runner:
    """Starts groups of processes, each with ports of its own."""

    folder: Path
    device: str
    small: bool
    limit_s: float
    next_port: int

    def run(
        self, role: str, run: str, names: str, ranks: Mapping[str, int] | None = None, **options: object
    ) -> dict[str, Found]:
        """Run `role` once for each letter of `names`; return what each found, or its last lines under `failed`.

        ranks: starts each by `adpsgd-node up --ranks` with so many processes.
        """
        port, self.next_port = self.next_port, self.next_port + PORTS_A_GROUP
        started = []
        for ordinal, name in enumerate(names):
            result = self.folder / f"{run}.{name}"
            given: dict[str, object] = {
                "role": role,
                "run": run,
                "node": name,
                "nodes": len(names),
                "port": port + 2 * ordinal,
                "seed-port": port if ordinal else 0,
                "folder": self.folder,
                "device": self.device,
                "result": f"{result}.json",
                **options,
            }
            flags = [f"--{key}={value}" for key, value in given.items()] + (["--small"] if self.small else [])
            launcher = []
            if ranks is not None:
                settings = node_settings(self.folder, run, name, port + 2 * ordinal, port if ordinal else 0)
                launcher = [*_up(settings), f"--ranks={ranks[name]}"]
            with Path(f"{result}.log").open("w") as log:
                process = subprocess.Popen(
                    [sys.executable, *launcher, "-m", "gpu.child", *flags], stdout=log, stderr=subprocess.STDOUT
                )
            started.append((name, result, process))
        until = time.monotonic() + self.limit_s
        return {name: _ended(process, result, until) for name, result, process in started}

    def run_unchanged(self) -> Found:
        """Run `unchanged.py` under `--auto`; return its lines under `batches`, or its last output under `failed`."""
        port, self.next_port = self.next_port, self.next_port + PORTS_A_GROUP
        result = self.folder / "unchanged.a"
        script = [str(Path(__file__).with_name("unchanged.py")), self.device, f"{result}.json"]
        launcher = [*_up(node_settings(self.folder, "unchanged", "a", port, 0)), "--auto", "--epochs=1"]
        with Path(f"{result}.log").open("w") as log:
            process = subprocess.Popen([sys.executable, *launcher, *script], stdout=log, stderr=subprocess.STDOUT)
        until = time.monotonic() + self.limit_s
        return _ended(process, result, until, lambda text: {"batches": list(map(json.loads, text.splitlines()))})

    def run_rehearsal(self) -> Found:
        """Run `make rehearsal` with one size of model; return its output under `log`. It limits its own waits."""
        options = [f"--device={self.device}", "--no-growth", f"--keep={self.folder / 'stacks'}"]
        options += ["--layers=2", "--stacks=qlora"] if self.small else []
        path = os.pathsep.join([str(Path(__file__).parents[2] / "tests"), os.environ["PYTHONPATH"]])
        ended = subprocess.run(
            [sys.executable, "-m", "rehearsal", *options],
            env={**os.environ, "PYTHONPATH": path},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        return {"ok": ended.returncode == 0, "log": ended.stdout.splitlines()}


def node_settings(folder: Path, run: str, node: str, port: int, seed_port: int) -> dict[str, object]:
    """Return the settings of a node. port: the first of its two; seed_port: that of another node, or 0."""
    settings: dict[str, object] = {
        "name": node,
        "run": run,
        "listen": f"127.0.0.1:{port}",
        "http": f"127.0.0.1:{port + 1}",
        "output": str(folder / f"out-{run}-{node}"),
        "membership": "local",
        "tolerance": 1e-5,
        "donor_bytes_per_s": 4 << 30,
        "checkpoint_interval": 0,
        "cold_start_timeout": 2,
        "drain_timeout": 5,
    }
    return settings | ({"seeds": f"127.0.0.1:{seed_port}"} if seed_port else {})


def device_count(device: str) -> int:
    """Return how many devices of this kind there are; for a CPU, 0."""
    if device == "cpu":
        return 0
    look = [sys.executable, "-c", "import torch; print(torch.cuda.device_count())"]
    return int(subprocess.run(look, capture_output=True, text=True, check=True).stdout)


def _up(settings: Mapping[str, object]) -> list[str]:
    """Return Python's arguments for `adpsgd-node up` with these settings."""
    return ["-m", "adpsgd_cli", "up", *(f"--{key.replace('_', '-')}={value}" for key, value in settings.items())]


def _ended(
    process: subprocess.Popen[bytes], result: Path, until: float, parse: Callable[[str], Found] = json.loads
) -> Found:
    try:
        code: object = process.wait(max(1.0, until - time.monotonic()))
    except subprocess.TimeoutExpired:
        process.terminate()
        code = "took too long"
    file = Path(f"{result}.json")
    if code == 0 and file.exists():
        return parse(file.read_text())
    return {"failed": code, "log": Path(f"{result}.log").read_text(errors="replace").splitlines()[-LOG_LINES:]}


def importable(folder: Path, wheels: Path) -> Mapping[str, str]:
    """Return an environment in which this checkout is installed.

    What Python lacks is installed from `wheels` into `folder`. Raises `SystemExit` naming what is missing there, too.
    """
    root, packages = Path(__file__).parents[2], folder / "packages"
    path = [str(packages), str(root / "benchmarks"), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, path))}
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-index"]
    pip += [f"--find-links={wheels}", f"--target={packages}"]
    if importlib.util.find_spec("adpsgd_cli") is None:  # this compiles the kernels of the exchanges, too
        subprocess.run([*pip, "--no-deps", str(root)], check=False)
    if missing := _missing(NEEDED, environment):
        subprocess.run([*pip, *missing], check=False)
        if missing := _missing(NEEDED, environment):
            raise SystemExit(
                f"{sys.executable} lacks {', '.join(missing)}: install them, or run `make gpu-wheels` before"
            )
    for library in LIBRARIES:
        if importlib.util.find_spec(library) is None:  # their dependencies would bring another torch
            subprocess.run([*pip, "--no-deps", library], check=False)
    return environment


def _missing(packages: Mapping[str, str], environment: Mapping[str, str]) -> list[str]:
    """Name the packages whose modules cannot be imported."""
    look = (
        "import importlib, sys\nfor name in sys.argv[1:]:\n"
        "  try: importlib.import_module(name)\n  except Exception: print(name)"
    )
    told = subprocess.run(
        [sys.executable, "-c", look, *packages], env=environment, capture_output=True, text=True, check=True
    )
    return sorted({packages[name] for name in told.stdout.split()})
