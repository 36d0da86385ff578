"""Make a Python process refuse to train if a script under `--auto` has started it; see `adpsgd_node.auto.children`.

Python imports `sitecustomize` when it starts, and finds this file because its folder is first in PYTHONPATH. The
process may belong to any installation of Python, also an old one, so this file uses no recent syntax.
"""

import contextlib
import importlib
import os
import sys

sys.path[:] = [folder for folder in sys.path if folder != os.path.dirname(__file__)]

with contextlib.suppress(ImportError, SyntaxError):  # another Python, which lacks adpsgd-node or is too old for it
    importlib.import_module("adpsgd_node.auto.children").watch_this_child()

# This file hides the `sitecustomize` of the installation or of the user, which must still run.
_this = sys.modules.pop(__name__)
try:
    importlib.import_module(__name__)
except ImportError as _error:
    if _error.name != __name__:
        raise
    sys.modules[__name__] = _this
