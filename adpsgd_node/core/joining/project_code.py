"""Describe the code that a node runs, and find out in what the code of two nodes differs.

Arguments and files can hold secrets, so nodes send each other only their names, with keyed digests of their contents.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from adpsgd_node.text import join_names

MAX_FILES = 512
MAX_ARGUMENTS = 256
MAX_PACKAGES = 32
MAX_NAME_LENGTH = 200
"""Longest name of a file, option or package, and longest version, in characters."""
DIGEST_BYTES = 8

MAIN_PACKAGES = (
    *("torch", "torchvision", "torchaudio", "torchao", "bitsandbytes", "numpy", "timm", "diffusers"),
    *("transformers", "tokenizers", "datasets", "peft", "trl", "accelerate", "lightning", "pytorch_lightning"),
)
"""The packages whose versions are compared, as they decide what a script computes."""

_OPTION = re.compile(r"(--[A-Za-z][\w.-]{0,63}|-[A-Za-z][a-z]?)(?:=(.*))?", re.ASCII | re.DOTALL)
"""A longer word with one dash counts as a value: it may be an option with its value attached, such as `-pSECRET`."""
_ASSIGNMENT = re.compile(r"\+{0,2}([a-z_][a-z0-9_./]{0,63})=([^=].*)", re.DOTALL)
"""An override such as Hydra's `model.width=64`. A secret in base64, which may end with `=`, does not match."""
_FURTHER = "further arguments"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProjectCode:
    """The files, arguments and packages of one node's script."""

    script: str = ""
    """Name of the script's own file in `files`; empty: it has none, as in a notebook."""
    files: Mapping[str, bytes] = field(default_factory=dict)
    """Digests of modules and configuration files, by relative path."""
    arguments: Mapping[str, bytes] = field(default_factory=dict)
    """Digests of the values, by the name of the option."""
    packages: Mapping[str, str] = field(default_factory=dict)
    """Versions by name."""
    key_id: bytes = b""
    """Identifies the key of the digests; empty: they have none yet, and must not leave this machine."""

    def keyed(self, key: bytes, arguments: Sequence[str]) -> ProjectCode:
        """Return this description with the script's arguments, and with all digests made with `key`."""

        def digest(*parts: object) -> bytes:
            return hmac.digest(key, json.dumps(parts).encode(), "sha256")[:DIGEST_BYTES]

        return ProjectCode(
            script=self.script,
            files={name: digest(content.hex()) for name, content in self.files.items()},
            arguments={name: digest(name, values) for name, values in named_arguments(arguments).items()},
            packages=self.packages,
            key_id=digest(),
        )

    def fingerprint(self) -> str:
        """Return a short digest of the whole description."""
        parts = (
            self.script,
            self.key_id,
            *(sorted(one.items()) for one in (self.files, self.arguments, self.packages)),
        )
        return hashlib.sha256(json.dumps(parts, default=bytes.hex).encode()).hexdigest()[:12]


@dataclass(frozen=True, slots=True)
class CodeDifference:
    """In what another node's code differs from this node's."""

    files: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    """Each with both versions, in words."""

    @classmethod
    def between(cls, theirs: ProjectCode, own: ProjectCode) -> CodeDifference:
        """Compare two descriptions that have the same key.

        A file or package that only one node has imported does not count: an import may depend on the machine, and if
        it does not, then the importing file differs.
        """
        # The two scripts are compared with each other, whatever their names are.
        other = {**theirs.files, own.script: theirs.files[theirs.script]} if theirs.script else theirs.files
        files = [name for name, digest in own.files.items() if other.get(name, digest) != digest]
        options = {**own.arguments, **theirs.arguments}
        arguments = [name for name in options if own.arguments.get(name) != theirs.arguments.get(name)]
        packages = [
            f"{name} {theirs.packages[name]} (here {version})"
            for name, version in own.packages.items()
            if theirs.packages.get(name, version) != version
        ]
        return cls(tuple(sorted(files)), tuple(sorted(arguments)), tuple(sorted(packages)))

    def phrases(self) -> list[str]:
        """Return the differences as phrases that can follow "with". They contain no value of an argument."""
        kind = "code" if all(name.endswith(".py") for name in self.files) else "content"
        files = [f"other {kind} in {join_names(self.files)}"] * bool(self.files)
        arguments = [f"other arguments ({join_names(self.arguments, 10)})"] * bool(self.arguments)
        return [*files, *arguments, *self.packages]


def named_arguments(words: Sequence[str]) -> dict[str, list[str]]:
    """Return the values of a script's arguments by name, so that neither their order nor `=` makes a difference.

    The script's parser is not known, so an option is assumed to take one value at most. Names are shown and sent as
    they are, so a word that is not clearly a name counts as a value.
    """
    named: dict[str, list[str]] = {}
    open_option, positions = "", 0
    for word in words:
        match = _OPTION.fullmatch(word) or (None if open_option else _ASSIGNMENT.fullmatch(word))
        if match:
            name, value = match.groups()
        elif open_option:
            name, value = open_option, word
        else:
            positions += 1
            name, value = f"positional argument {positions}", word
        open_option = name if value is None else ""
        if name not in named and len(named) >= MAX_ARGUMENTS - 1:
            name, value = _FURTHER, word
        named.setdefault(name, []).extend(() if value is None else (value,))
    return named


def is_valid_name(name: str) -> bool:
    """Return whether a description may contain this name or version."""
    return 0 < len(name) <= MAX_NAME_LENGTH and name.isprintable()


def is_valid_path(name: str) -> bool:
    """Return whether a description may contain this file name: a relative path that does not lead upward."""
    return is_valid_name(name) and {"", ".."}.isdisjoint(name.split("/"))


def public_version(version: str) -> str:
    """Return a version without its build, such as `+cu126`, which rightly differs between machines."""
    return version.partition("+")[0]
