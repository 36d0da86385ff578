"""Create the key that all nodes of a run share, and replace it while they run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from adpsgd_cli.typer_app import TyperApp

KeyFile = Annotated[Path, typer.Argument(metavar="FILE", show_default=False)]

key = TyperApp(help="Create or replace the key that keeps strangers out of a run.", no_args_is_help=True)


@key.command()
def new(
    file: KeyFile,
    keep: Annotated[bool, typer.Option("--keep", help="Keep an existing key, and succeed.")] = False,
) -> None:
    """Write a new key to FILE, readable only by you. Copy it to every machine; start each node with --key-file FILE.

    Anyone who has the key can join the run. If FILE is -, the key is printed, for another program. Exit codes:
    0 written; 2 FILE exists, or cannot be written.
    """
    from adpsgd_node.net.tls.run_key import new_key, read_keys, write_keys  # late: --help does not need it

    made = new_key()
    if str(file) == "-":
        print(made.pem(), end="")
        return
    if keep and file.exists():
        print(f"{file} exists: kept its key {read_keys(file)[0].fingerprint}")
        return
    write_keys(file, (made,), replace=False)
    print(
        f"wrote key {made.fingerprint} to {file}. Keep it out of git, and copy it to every machine (scp keeps it "
        "secret). Then start each node:"
    )
    print(f"  adpsgd-node up --key-file {file} --listen 0.0.0.0:7400 --seeds MACHINE-1:7400,MACHINE-2:7400")


@key.command()
def rotate(file: KeyFile) -> None:
    """Replace the key in FILE while the run goes on. This takes three calls; each prints what to do before the next.

    Running nodes read the file again by themselves. Exit codes: 0 step done; 2 FILE holds no key, or cannot be written.
    """
    from adpsgd_node.net.tls.run_key import rotate as take_step

    print(f"{file}: {take_step(file)}")
