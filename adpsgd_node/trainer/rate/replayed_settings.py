"""Keep a restarted script from changing its momentum or weight decay a second time.

The node's checkpoint restores these settings. A script that changes them by hand does so again in the epochs that it
replays, so it must begin with its own values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch.optim import Optimizer

from adpsgd_node.trainer.checkpoint.optimizer_state import hand_set_of


class _Setting(NamedTuple):
    group: dict[str, Any]
    key: str
    own: object
    """The script's value at its start."""
    saved: object


class ReplayedSettings:
    """The settings that the checkpoint has changed, and that the script has not changed again so far."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._restored = [
            _Setting(group, key, own, group[key])
            for optimizer in optimizers
            for group, settings in zip(optimizer.param_groups, hand_set_of(optimizer), strict=False)
            for key, own in settings.items()
            if group.get(key, own) != own
        ]
        self.rewound: list[_Setting] = []

    def rewind(self) -> None:
        """Give the script its own values back, except those that it has set again after `join`."""
        self.rewound = [setting for setting in self._restored if setting.group[setting.key] == setting.saved]
        for group, key, own, _ in self.rewound:
            group[key] = own

    def before_step(self, *, trains: bool) -> None:
        """Return to the checkpoint's value where the replay has changed nothing, as under a rule by a metric."""
        self.rewound = [setting for setting in self.rewound if setting.group[setting.key] == setting.own]
        while trains and self.rewound:
            group, key, _, saved = self.rewound.pop()
            group[key] = saved
