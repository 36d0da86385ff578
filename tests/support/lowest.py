"""Print the lowest version of each dependency that `pyproject.toml` allows, as constraints for pip.

The builds of torch differ by machine: its version is that of `constraints.txt`, unless another is given.
"""

from __future__ import annotations

import argparse
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
LOWEST = re.compile(r"([\w-]+)>=([\w.]+)")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("torch", nargs="?", default="", help="version of torch")
    options = parser.parse_args()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["examples"]]
    for name, version in LOWEST.findall("\n".join(wanted)):
        if name != "torch":
            print(f"{name}=={version}")
    pinned = next(line for line in (ROOT / "constraints.txt").read_text().splitlines() if line.startswith("torch=="))
    print(f"torch=={options.torch}" if options.torch else pinned)


if __name__ == "__main__":
    main()
