"""Measure the tables of docs/reference/performance.md, and write them into that page.

    make figures                       # the parts of the pages that have no result of this commit and machine yet
    make figures PARTS=exchange,sizes  # only these; a part that no page has is only printed
    make figures AGAIN=1               # also those that have one
    make figures STORED=1              # write the stored results, of whichever commit, and measure nothing
    make figures SMALL=1               # tiny sizes, which only show that everything runs; the pages stay as they are

Results are kept in build/figures. Those of a tree with uncommitted changes are always measured again.
"""

from __future__ import annotations

import argparse
import json
import shlex
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import machine

from figures.page import Origin, has_block, with_block, with_origin
from figures.parts import PARTS

PAGES = (machine.ROOT / "docs/reference/performance.md",)
RESULTS = machine.ROOT / "build/figures"


def main(arguments: Sequence[str] | None = None) -> None:
    options = parse(arguments)
    failed = []
    for name in options.parts:
        try:
            renew(name, options)
        except Exception:  # the other parts go on, as nobody watches so long a run
            traceback.print_exc()
            failed.append(name)
    if not options.small:
        for page in PAGES:  # also if nothing was measured, as the version may be another
            page.write_text(with_its_origin(page.read_text()))
    if failed:
        sys.exit(f"failed, and left as they were: {','.join(failed)}")


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("figures", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--parts", default=[name for name in PARTS if page_of(name)], type=lambda text: text.split(","))
    parser.add_argument("--small", action="store_true")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--again", action="store_true")
    source.add_argument("--stored", action="store_true")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.parts if name not in PARTS]:
        parser.error(f"no part {', '.join(unknown)}: choose from {','.join(PARTS)}")
    return options


def renew(name: str, options: argparse.Namespace) -> None:
    """Measure a part if need be, print its figures, and write them into the page that has its block."""
    part = PARTS[name]
    file = RESULTS / f"{name}{'.small' if options.small else ''}.json"
    if not options.stored:
        measure(f"{part.command} {part.small}" if options.small else part.command, file, again=options.again)
    elif not file.exists():
        print(f"{name}: no stored result", file=sys.stderr)
        return
    stored = json.loads(file.read_text())
    block = f"    {stored['command']}\n\n{part.table(stored['result'])}"
    print(f"\n{name}, measured in {stored['seconds']:.0f} s:\n\n{block}\n", flush=True)
    if not options.small and (page := page_of(name)) is not None:
        # A benchmark with a store of its own knows better where its results come from.
        commit, described = (stored["result"].get(key, stored[key]) for key in ("commit", "machine"))
        origin = Origin(commit, machine.version_of(commit), described)
        page.write_text(with_its_origin(with_block(page.read_text(), name, block, origin)))
        if part.plot:
            part.plot(stored["result"], machine.ROOT / f"docs/images/{name}.png")


def page_of(name: str) -> Path | None:
    """Return the page that has a place for a part; None if there is none."""
    return next((page for page in PAGES if has_block(page.read_text(), name)), None)


def with_its_origin(page: str) -> str:
    return with_origin(page, {name: part.title for name, part in PARTS.items()}, machine.version())


def measure(command: str, file: Path, *, again: bool) -> None:
    """Store the result of a command in `file`, unless that holds one of this command, commit and machine."""
    origin = {"command": command, "commit": machine.commit(), "machine": machine.describe()}
    repeatable = origin["commit"].isalnum() and origin["commit"] != "unknown"
    if repeatable and not again and file.exists() and origin.items() <= json.loads(file.read_text()).items():
        return
    print(command, file=sys.stderr, flush=True)
    began = time.monotonic()
    result = run(command)
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_suffix(".part")
    draft.write_text(json.dumps(origin | {"seconds": time.monotonic() - began, "result": result}, indent=1))
    draft.rename(file)


def run(command: str) -> Any:
    """Return the JSON object in the last line that a command prints. Raises `CalledProcessError` if it fails."""
    words = ["env", *shlex.split(command)]
    with subprocess.Popen(words, cwd=machine.ROOT, stdout=subprocess.PIPE, text=True, process_group=0) as child:
        try:
            output, _ = child.communicate()
        except KeyboardInterrupt:
            child.send_signal(signal.SIGINT)  # on which each benchmark ends its nodes
            child.communicate()
            raise
    if child.returncode:
        print(output, file=sys.stderr)
        raise subprocess.CalledProcessError(child.returncode, command)
    return json.loads(output.splitlines()[-1])


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interrupted: the parts that were finished are kept")
