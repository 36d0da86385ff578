"""Stop, kill, rename, add and remove the machines of runs: `python -m preemption`, with `tests` on PYTHONPATH.

Prints each seed that fails at once, with its events, and keeps its files. Each result is appended to `results.jsonl` in
`--folder`, so the same command goes on where it has stopped. By default, that folder changes with the source files.
"""

from __future__ import annotations

import argparse

from preemption.judge import judge, report
from preemption.plan import draw_plan
from preemption.trial import Trial
from support.campaign import Campaign, Result, add_options, launch
from support.node_process import Nodes


async def main() -> int:
    add_options(parser := argparse.ArgumentParser(description=__doc__), seeds=100)
    campaign = Campaign("preemption", parser.parse_args())
    seeds = {f"seed {seed}": seed for seed in campaign.seeds}

    async def try_seed(name: str, nodes: Nodes) -> Result:
        plan = draw_plan(seeds[name])
        wrong = judge(outcome := await Trial(plan, nodes).run())
        (nodes.folder / "report.txt").write_text(text := report(plan, outcome, wrong))
        if wrong:
            print(f"{text}\n  the logs are in {nodes.folder}", flush=True)
        return {"wrong": wrong, "events": outcome.events}

    await campaign.run(campaign.missing(list(seeds)), try_seed)
    failed = [seed for name, seed in seeds.items() if campaign.results[name]["wrong"]]
    events, repeated = sum(campaign.results[name]["events"] for name in seeds), campaign.repeated
    summary = f"{len(seeds) - len(failed)} of {len(seeds)} seeds pass, with {events} events"
    print(summary + f"; {repeated} have run again" * bool(repeated) + f"; these fail: {failed}" * bool(failed))
    return int(bool(failed))


launch(main)
