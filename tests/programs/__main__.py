"""Train released public programs with tiny models, alone and on two nodes under `--auto`: `make programs`.

The nodes get no further option. Outside CI, each program that passes gets its row in the
manual. The exit code is 0 if all have passed, 1 if one has failed, and otherwise 3 if one could not be installed.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from programs.catalog import PROGRAMS, Program
from programs.installation import Installer
from programs.judge import faults
from programs.page import PAGE, row, with_row
from programs.training import Training
from pythons.environment import Failure, Unavailable

UNAVAILABLE = 3
DEFAULT_FOLDER = Path(f"/var/tmp/adpsgd-node-programs-{os.geteuid()}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", type=_programs, default=PROGRAMS, help="names, separated by commas")
    parser.add_argument("--folder", type=Path, default=DEFAULT_FOLDER, help="keeps the environments for later runs")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the nodes are killed
    folder = options.folder.absolute()
    folder.mkdir(parents=True, exist_ok=True)
    if folder.lstat().st_uid != os.geteuid():
        parser.error(f"{folder} belongs to another user, so its programs are not run: set ENVIRONMENTS=FOLDER")
    with (folder / "lock").open("w") as lock:
        print(f"installing into {folder}; the first time, that takes some minutes", flush=True)
        fcntl.flock(lock, fcntl.LOCK_EX)  # another clone would install its own wheel meanwhile
        try:
            paths = _install(options.only, folder)
        except Failure as error:
            sys.exit(f"adpsgd-node cannot be installed: {error}")
        began = time.monotonic()
        passed = [program for program, path in paths.items() if _passes(program, path)]
    failed = [program for program in paths if program not in passed]
    unavailable = [program for program in options.only if program not in paths]
    outcomes = {"passed": passed, "failed": failed, "not checked": unavailable}
    lists = [f"{outcome}: {', '.join(one.name for one in group)}" for outcome, group in outcomes.items() if group]
    print(*lists, f"{(time.monotonic() - began) / 60:.1f} minutes without the installation", sep="; ")
    return 1 if failed else UNAVAILABLE if unavailable else 0


def _install(programs: list[Program], folder: Path) -> dict[Program, str]:
    """Return the PATH of each program that can be installed here."""
    installer, paths = Installer(folder), {}
    for program in programs:
        try:
            paths[program] = installer.install(program)
        except Unavailable as error:
            print(f"{program.name}: NOT CHECKED, as it cannot be installed here: {error}", flush=True)
    return paths


def _passes(program: Program, path: str) -> bool:
    """Train and judge one program. After a failure, the folders of its machines are kept."""
    homes = Path(tempfile.mkdtemp(prefix="programs-", dir="/tmp"))  # short, as the path of a socket must be
    print(f"{program.name}: training in {homes}", flush=True)
    try:
        result = Training(program, path, homes).compare()
        if found := list(faults(program, result)):
            raise Failure("\n".join([row(program, result), *found]))
    except (Failure, FileNotFoundError) as error:
        print(f"{program.name}: FAILED: {error}\nThe logs are in {homes}", flush=True)
        return False
    print(f"{program.name}: passed: {row(program, result)}", flush=True)
    if not os.environ.get("CI"):
        PAGE.write_text(with_row(PAGE.read_text(), program, result))
    shutil.rmtree(homes)
    return True


def _programs(text: str) -> list[Program]:
    known = {program.name: program for program in PROGRAMS}
    for name in text.split(","):
        if name not in known:
            raise argparse.ArgumentTypeError(f"there is no program {name!r}: choose from {', '.join(known)}")
    return [known[name] for name in text.split(",")]


if __name__ == "__main__":
    sys.exit(main())
