"""adpsgd-node: asynchronous decentralized parallel SGD as a peer-to-peer training daemon.

    with adpsgd_node.join(model, optimizer, batch_size=32) as node: ...

A node is two processes. The *trainer* is the user's script, with hooks around `optimizer.step()`. The *daemon* averages
the model with other nodes meanwhile, so that with AD-PSGD a step does not wait for the network. The two processes share
the model through the *model buffer*, which lies in shared memory.

- `trainer` implements the names below. `auto` and `integrations` connect scripts that do not call `join` themselves.
- `daemon` runs the protocols of `core`, which do no I/O, over the connections of `net` and in the format of `wire`.
- `sim` runs the same protocols in virtual time.
- `model_buffer`, `codecs` and `kernels` store, encode and average the model; `checkpoint` writes it to disk.

The names below are loaded at first use, so that importing the package (as the daemon does) does not import torch.
`docs/internals/architecture.md` lists all packages and their layers.
"""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from adpsgd_node.trainer.join import epoch_is_skipped, join
    from adpsgd_node.trainer.node import Node
    from adpsgd_node.trainer.progress import Progress, Result
    from adpsgd_node.trainer.rate.schedule import ProgressLR

__all__ = ["Node", "Progress", "ProgressLR", "Result", "epoch_is_skipped", "join"]

# A script that calls `join` under `up` reads its configuration and opens its logs before that call, so this import is
# the only moment at which to begin watching. `config.py` explains the two variables, but other programs should not have
# to import it.
if "_ADPSGD_SCRIPT_FOLDER" in os.environ and "_ADPSGD_AUTO_OPTIONS" not in os.environ:
    importlib.import_module("adpsgd_node.resume.files.config_files").CONFIG_FILES.watch()
    importlib.import_module("adpsgd_node.resume.files.file_watch").watch_until_join()


def __getattr__(name: str) -> object:
    if name in __all__:
        return getattr(importlib.import_module("adpsgd_node.trainer"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
