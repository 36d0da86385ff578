"""Measure the gain with replicas of small models in one process. The last line is one JSON object.

A table takes one processor for 2 to 60 minutes. Each training is stored, so a second call goes on where the first has
stopped. After a change of the rule that is not committed, pass another --version.
"""

from __future__ import annotations

import argparse
import json
import re
from dataclasses import replace
from pathlib import Path

import machine
import torch

from rates.fewest_steps import EXCHANGE_COSTS, trials
from rates.paper import convergence
from rates.rules import LEARNING_RATES, comparison
from rates.scaling import TASKS, scaling
from rates.shuffle import shuffles
from rates.store import Store
from rates.tables import TABLES, Cell, measure


def main() -> None:
    parser = argparse.ArgumentParser("rates", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--folder", type=Path, default=machine.ROOT / "build/rates", help="keeps the results")
    parser.add_argument("--version", help="names the rule in the stored results; default: the commit")
    verbs = parser.add_subparsers(dest="verb", required=True)
    for name, table in TABLES.items():
        of_table = verbs.add_parser(name, help=table.__doc__)
        of_table.add_argument("--cells", default="", metavar="REGEX", help="is searched in 'ROW: COLUMN'")
        of_table.add_argument("--batches", type=int, default=0, help="steps of one machine, in place of the table's")
    of_scaling = verbs.add_parser("scaling", help="Up to 128 replicas, compared with tuned all-reduce.")
    of_scaling.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    of_scaling.add_argument("--replicas", type=int, nargs="+", default=[2, 8, 32, 128])
    of_scaling.add_argument("--batches", type=int, default=32768, help="of one machine")
    of_paper = verbs.add_parser("paper", help="Gossip and all-reduce at equal samples and learning rate.")
    of_paper.add_argument("--replicas", type=int, nargs="+", default=[16, 32, 64, 128])
    of_paper.add_argument("--batches", type=int, default=2000, help="of each replica")
    of_rules = verbs.add_parser("rules", help="Gossip with and without smoothing on 32 replicas, at their best gains.")
    of_rules.add_argument("--tasks", nargs="+", choices=LEARNING_RATES, default=list(LEARNING_RATES))
    of_fewest = verbs.add_parser("fewest-steps", help="Fewer steps than the rule's, for the scripts that compute.")
    of_fewest.add_argument("--scripts", nargs="+", choices=EXCHANGE_COSTS, default=list(EXCHANGE_COSTS))
    of_fewest.add_argument("--seeds", type=int, default=2)
    verbs.add_parser("shuffle", help="The nodes' shuffle and torch's, in 30 orders each.")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # else runs near divergence take several times as long
    store = Store(options.folder, options.version or machine.commit())
    if options.verb == "scaling":
        rows = [row for name in options.tasks for row in scaling(TASKS[name], options.replicas, options.batches, store)]
    elif options.verb == "paper":
        rows = list(convergence(options.replicas, options.batches))
    elif options.verb == "rules":
        rows = list(comparison(options.tasks, store))
    elif options.verb == "fewest-steps":
        rows = list(trials(options.scripts, options.seeds, store))
    elif options.verb == "shuffle":
        rows = list(shuffles(30))
    else:
        cells = [cell for cell in TABLES[options.verb]() if re.search(options.cells, f"{cell.row}: {cell.column}")]
        if not cells:
            parser.error(f"--cells {options.cells!r} matches no cell of this table; benchmarks/README.md shows them")
        rows = list(measure([_with_steps(cell, options.batches) for cell in cells], store))
    print(json.dumps({"rows": rows}))


def _with_steps(cell: Cell, steps: int) -> Cell:
    script = cell.case.script
    return cell._replace(case=replace(cell.case, script=replace(script, steps=steps or script.steps)))


if __name__ == "__main__":
    main()
