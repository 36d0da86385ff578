"""Write the files in `stored/271c6821/` with that release. They are committed, and were written only once.

    PYTHONPATH=tests .venv/bin/python tests/released/make_271c6821.py

The files are those that `make_cfa86fa6.py` describes. `joined` also has the models that its script has kept.
"""

from __future__ import annotations

import asyncio

from make_94102814 import main
from make_cfa86fa6 import make_invited

from support import release_0_9

if __name__ == "__main__":
    asyncio.run(main(release_0_9, make_invited))
