"""Run the suite from the command line: `python -m chaos`, with `tests` on the path, as `make chaos` does.

Events go to stderr; the last line of stdout is one JSON object. The exit code is 0 only if every check passed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import secrets
import signal
import sys
from pathlib import Path

from adpsgd_node.config import configure_grpc


def main() -> None:
    parser = argparse.ArgumentParser(prog="chaos", description="Hurt real nodes at random while they train.")
    parser.add_argument("--minutes", type=float, default=None, help="of random faults; 10, or what --faults needs")
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--faults", type=int, default=None, help="number of random faults; 0: train undisturbed")
    parser.add_argument("--task", default="digits", choices=("digits", "char_lm"), help="what the nodes train; digits")
    parser.add_argument("--seed", type=int, default=None, help="of the faults; default: a new one, which is told")
    parser.add_argument("--output", type=Path, default=Path("runs/chaos"), help="folder of logs; is emptied first")
    parser.add_argument("--authority", action="store_true", help="certificates in place of the run's key")
    parser.add_argument("--ranks", type=int, default=1, help="processes of every second node's script; 1")
    parser.add_argument("--set-backs", action="store_true", help="long sleep, a stop of all nodes and a bad rate")
    parser.add_argument("--slow-links", action="store_true", help="rare exchanges in int4, with --adascale")
    parser.add_argument("--agreements", action="store_true", help="agree on each epoch's model, and validate it")
    options = parser.parse_args()
    configure_grpc()
    from chaos.fault import TooManyFaultsError
    from chaos.plan import ChaosPlan, TaskName, usual_minutes
    from chaos.suite import run_suite

    seed = options.seed if options.seed is not None else secrets.randbelow(1_000_000)
    try:
        plan = ChaosPlan(
            nodes=options.nodes,
            minutes=usual_minutes(options.faults, options.nodes) if options.minutes is None else options.minutes,
            faults=options.faults,
            task=TaskName(options.task),
            seed=seed,
            output=options.output,
            authority=options.authority,
            ranks=options.ranks,
            set_backs=options.set_backs,
            slow_links=options.slow_links,
            agreements=options.agreements,
        )
    except ValueError as error:
        parser.error(str(error))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # as ^C does: ends everything that was started
    try:
        result = asyncio.run(run_suite(plan))
    except TooManyFaultsError as error:
        minutes = usual_minutes(options.faults, options.nodes)
        parser.error(f"{error}: give MINUTES={math.ceil(minutes)}, or fewer faults")
    print(json.dumps(result), flush=True)
    sys.exit(0 if result["passed"] else 1)


if __name__ == "__main__":
    main()
