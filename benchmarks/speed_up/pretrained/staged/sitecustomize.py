"""Give a script on the CPU the staged model buffer, which it would get on a GPU.

`--auto` has no option for that, and the scripts are to know nothing of adpsgd-node. Python imports this file when it
starts, as its folder is in PYTHONPATH. The file `staged` shows the benchmark that the script has got that buffer.
"""

from pathlib import Path
from types import ModuleType
from typing import Any

from adpsgd_node.auto.after_import import AfterImport


def _patch(join: ModuleType) -> None:
    join.Inventory.is_plain = False
    initialize = join.StagedReplica.__init__

    def initialize_and_report(*arguments: Any, **options: Any) -> None:
        initialize(*arguments, **options)
        Path("staged").touch()

    join.StagedReplica.__init__ = initialize_and_report


AfterImport(["adpsgd_node.trainer.join"], _patch).start()
