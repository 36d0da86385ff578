"""Keep a patch that fails from failing the import of its library, and report it if the script needs its feature."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

from adpsgd_node.auto.say import say
from adpsgd_node.errors import ConfigError
from adpsgd_node.system.library_names import lacks


class Feature(NamedTuple):
    """What a patch is for."""

    purpose: str
    """Continues "--auto cannot"."""
    is_needed: Callable[[], bool] = lambda: False
    """Asked when the script begins to train. By default, a script that needs the feature fails by itself."""
    is_essential: bool = True
    """Whether a script that needs the feature must not train without it."""


class LostFeatures:
    """The features whose patches have failed in this process."""

    def __init__(self) -> None:
        self.messages: dict[Feature, str] = {}

    @contextlib.contextmanager
    def guard(self, feature: Feature, module: str) -> Iterator[None]:
        """Give up a feature if the block does not find a name or a module in a library."""
        try:
            yield
        except (AttributeError, ImportError, KeyError) as error:
            name = getattr(error, "name", None) or str(error)
            if isinstance(error, ImportError) and error.path:  # the module is there, but not the name to be imported
                name = [*str(error).split("'")[1:2], name][0]
            self.messages[feature] = f"--auto cannot {feature.purpose}: {lacks(module, name)}"

    def check(self) -> None:
        """Report the lost features that the script needs. Raises `ConfigError` for an essential one."""
        for feature, message in self.messages.items():
            if feature.is_needed():
                if feature.is_essential:
                    raise ConfigError(message)
                say(message)


LOST = LostFeatures()
