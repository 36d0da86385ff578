"""Start a script as several ranks of one node, by torchrun."""

from __future__ import annotations

import os
from collections.abc import Sequence

from adpsgd_node.daemon.script.identity import LAUNCHERS
from adpsgd_node.errors import ConfigError
from adpsgd_node.system.processor import usable_processors

THREADS = "OMP_NUM_THREADS"
PREFIX = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"
"""Environment variable of torchrun: what stands before each line of a rank."""
AUTO = "auto"


def with_ranks(command: Sequence[str], ranks: str) -> tuple[str, ...]:
    """Return the arguments with which python starts `command` as so many ranks. Raises `ConfigError`.

    Sets the environment for them, unless the user has: the lines of ranks other than 0 begin with their rank, and each
    rank gets its part of the processors.
    """
    if command[:2] in [("-m", module) for module in LAUNCHERS.values()]:
        raise ConfigError(f"{command[1]} starts the ranks itself: leave out --ranks, or start the script without it")
    count = _count(ranks)
    os.environ.setdefault(PREFIX, "[rank ${rank}] ")
    os.environ.setdefault(THREADS, str(max(1, usable_processors(os.environ) // count)))
    # torchrun takes ranks of one digit only, so with more, the lines of rank 0 are marked too.
    tee = "3" if count > 10 else ",".join(f"{rank}:3" for rank in range(1, count))
    # Without an address, it connects to the machine's name, which may not resolve.
    options = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={count}", *[f"--tee={tee}"] * (count > 1)]
    flag, rest = (command[:1], command[1:]) if command[0] == "-m" else ((), command)
    # Without the dashes, torchrun refuses options of the script that are like several of its own, such as --run.
    return ("-m", LAUNCHERS["torchrun"], *options, *flag, "--", *rest)


def _count(ranks: str) -> int:
    """Return the number of ranks that the user asks for. Raises `ConfigError`."""
    if ranks.strip().lower() == AUTO:
        from adpsgd_cli.per_gpu.usable_gpu import usable_gpus

        gpus = usable_gpus(f"--ranks {AUTO}")
        if len(gpus) > 1 and any(name.startswith("MIG-") for name in gpus):
            raise ConfigError(
                f"--ranks {AUTO}: a script's ranks cannot use several MIG instances; start a node on each by --per-gpu"
            )
        return len(gpus)
    if not ranks.strip().isdecimal() or not int(ranks):
        raise ConfigError(f"--ranks {ranks}: expected a number of processes, or {AUTO} for one on each GPU")
    return int(ranks)
