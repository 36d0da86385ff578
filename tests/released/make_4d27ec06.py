"""Write the files in `stored/4d27ec06/` with that release. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_4d27ec06.py

The files are those that `make_b4f973a7.py` describes, for the script `averaged.py`. So the run has the target of the
script's loop, the checkpoints have the script's moving average, and the join token names a counter.
The path of the checkout in `run.json` and `command.txt` was replaced by `/srv/adpsgd-node` afterward.
"""

from __future__ import annotations

import asyncio

from make_b4f973a7 import main

from support import release_0_5

if __name__ == "__main__":
    asyncio.run(main(release_0_5))
