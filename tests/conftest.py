"""Settings of all tests."""

from __future__ import annotations

import multiprocessing
import os
import resource
import sys
from pathlib import Path

import hypothesis

from support.order import (  # noqa: F401 - hooks, which pytest finds here
    pytest_collection_modifyitems,
    pytest_xdist_make_scheduler,
)
from support.short_stack import _short_stack  # noqa: F401 - likewise
from support.small_heap import _small_heap, _without_imports, pytest_collection  # noqa: F401 - likewise
from support.time_limit import pytest_timeout_set_timer  # noqa: F401 - likewise

hypothesis.settings.register_profile("no deadline", deadline=None)  # others may want the processors
hypothesis.settings.load_profile("no deadline")

for finder in [finder for finder in sys.meta_path if type(finder).__module__ == "sitecustomize"]:
    sys.meta_path.remove(finder)  # not for this process, which another one of the tests' has started
if sys.version_info >= (3, 14):
    # Its default, forkserver, cannot pickle the data sets that tests define. Tests of forkserver ask for it by name.
    multiprocessing.set_start_method("fork", force=True)
# Tests leave their model buffers open, so a worker ends with up to 6,000 descriptors. Many shells allow only 1,024.
_, _most_descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (min(_most_descriptors, 20_000), _most_descriptors))
os.environ.setdefault("OMP_NUM_THREADS", "1")  # torch's threads wait for each other where tests take their processors
os.environ["PYTHONPATH"] = os.pathsep.join(  # of the scripts that tests start
    filter(None, [str(Path(__file__).parent / "support" / "lean"), os.environ.get("PYTHONPATH", "")])
)
