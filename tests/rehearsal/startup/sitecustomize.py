"""Install the rehearsal's probe in each process that imports torch. This file's folder is in PYTHONPATH."""

import importlib

import rehearsal  # noqa: F401 - at once, as the fork server takes `tests` off its path
from adpsgd_node.auto.after_import import AfterImport

AfterImport(["torch"], lambda _: importlib.import_module("rehearsal.probe").install()).start()
