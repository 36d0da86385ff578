"""Every relative link of the documents leads to something that exists, and every heading it names too."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from support.documents import broken, documents

ROOT = Path(__file__).parents[2]
ARCHITECTURE = (ROOT / "docs/architecture.md").read_text()

Tree = dict[str, str]
"""The layer of each path in the tree of docs/architecture.md; empty: it has none of its own."""


@pytest.mark.parametrize("document", documents(ROOT), ids=str)
def test_links_lead_somewhere(document: Path) -> None:
    assert broken(ROOT, document, (ROOT / document).read_text()) == []


def test_a_broken_link_would_be_noticed() -> None:
    text = "[a](README.md) [b](nix.md) [c](README.md#no-such-heading) [d](https://example.org)\n```\n[e](nix)\n```\n"
    assert broken(ROOT, Path("README.md"), text) == ["nix.md", "README.md#no-such-heading"]


def test_tree_has_every_package_and_nothing_else() -> None:
    tree = _tree(ARCHITECTURE)
    packages = [path.parent for folder in ("adpsgd_node", "cli") for path in (ROOT / folder).rglob("__init__.py")]
    assert [str(path.relative_to(ROOT)) for path in packages if str(path.relative_to(ROOT)) not in tree] == []
    assert [path for path in tree if not (ROOT / path).exists()] == []


def test_tree_has_the_layers_that_import_linter_enforces() -> None:
    assert {path: layer for path, layer in _tree(ARCHITECTURE).items() if layer} == _enforced_layers()


def test_a_wrong_layer_or_folder_would_be_noticed() -> None:
    tree = _tree(ARCHITECTURE.replace("  core/                4 ", "  cores/               7 "))
    assert tree["adpsgd_node/cores"] == "7"
    assert "adpsgd_node/core/exchange" not in tree


def _tree(text: str) -> Tree:
    """Parse the tree: lines such as `  seed.py   2   explanation (also other.py, ids)`, indented by two per folder."""
    section = text[text.index("## Layers") :]
    tree: Tree = {}
    folders: list[str] = []
    for line in section.split("```")[1].strip("\n").splitlines():
        if len(line.split("/  ")) > 2:  # several folders on one line
            tree.update(dict.fromkeys(line.replace("/", "").split(), ""))
            continue
        found = re.fullmatch(r"( *)([\w.]+)/? *([\d.]*)(.*)", line)
        assert found, line
        indent, name, layer, explanation = found.groups()
        folders[len(indent) // 2 :] = [name]
        tree["/".join(folders)] = layer
        for others in re.findall(r"\(also (.*)\)", explanation):
            tree |= {"/".join([*folders[:-1], other]): layer for other in others.split(", ")}
    return tree


def _enforced_layers() -> Tree:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    whole, daemon = (contract["layers"] for contract in contracts if contract["type"] == "layers")
    layers: Tree = {}
    for prefix, number, names in (("", "", whole), ("adpsgd_node.daemon.", "7.", daemon)):
        for layer, line in enumerate(reversed(names), 1):
            layers |= {_path(prefix + name): f"{number}{layer}" for name in line.split(" | ")}
    return layers


def _path(module: str) -> str:
    path = module.replace("adpsgd_cli", "cli").replace(".", "/")
    return path if (ROOT / path).is_dir() else f"{path}.py"
