"""The links of the documents lead somewhere, and their trees, tables and references say what the code says."""

from __future__ import annotations

import itertools
import re
import tomllib
from pathlib import Path

import pytest
import typer.main

import adpsgd_node
from adpsgd_cli.main import build
from adpsgd_node.net.admin import SERVICE, AdminMethod
from adpsgd_node.net.transport import Method, StreamMethod
from support import api_page, patches_page, protocol_numbers, settings_page
from support.documents import broken, documents

ROOT = Path(__file__).parents[2]
PROTOS = sorted(ROOT.glob("proto/adpsgd_node/wire/v1/*.proto"))
DOCS = ROOT / "docs"
INDEX = (DOCS / "README.md").read_text()
ARCHITECTURE = (DOCS / "internals/architecture.md").read_text()
TEXT_SUFFIXES = {".py", ".c", ".html", ".proto", ".toml", ".yaml", ".yml", ".json", ".service"}

Tree = dict[str, str]
"""The layer of each path in the tree of docs/internals/architecture.md; empty: it has none of its own."""


@pytest.mark.parametrize("document", documents(ROOT), ids=str)
def test_links_lead_somewhere(document: Path) -> None:
    assert broken(ROOT, document, (ROOT / document).read_text()) == []


def test_the_index_leads_to_every_page() -> None:
    linked = {(DOCS / target).resolve() for target in re.findall(r"\]\(([^)#]+)\)", INDEX)}
    pages = [page for page in DOCS.resolve().rglob("*.md") if page.name != "README.md"]
    assert {page.parent.name for page in pages} == {"guide", "deployment", "reference", "internals", "decisions"}
    assert [page for page in pages if not {page, page.parent} & linked] == []


def test_each_page_of_the_guide_leads_to_the_next_one_of_the_index() -> None:
    order = re.findall(r"^\d+\. \[.+\]\(guide/(.+)\)$", INDEX, re.MULTILINE)
    assert sorted(order) == sorted(page.name for page in DOCS.glob("guide/*.md"))
    for page, following in itertools.pairwise(order):
        assert re.findall(r"^Next: \[.+\]\((.+)\)$", (DOCS / "guide" / page).read_text(), re.MULTILINE) == [following]


def test_pages_that_messages_alerts_and_comments_name_exist() -> None:
    folders = ("adpsgd_node", "cli", "deploy", "examples", "k8s", "proto")
    files = [file for folder in folders for file in (ROOT / folder).rglob("*") if file.suffix in TEXT_SUFFIXES]
    text = "".join(file.read_text() for file in [*files, ROOT / "compose.yaml"])
    named = set(re.findall(r"(?<![\w./])docs/[\w/-]+\.md(?:#[\w-]+)?", text))
    assert "docs/reference/exit-codes.md#exit-codes" in named
    assert broken(ROOT, Path("README.md"), " ".join(f"[]({link})" for link in sorted(named))) == []


def test_tree_has_every_package_and_nothing_else() -> None:
    tree = _tree(ARCHITECTURE)
    packages = [path.parent for folder in ("adpsgd_node", "cli") for path in (ROOT / folder).rglob("__init__.py")]
    assert [str(path.relative_to(ROOT)) for path in packages if str(path.relative_to(ROOT)) not in tree] == []
    assert [path for path in tree if not (ROOT / path).exists()] == []


def test_tree_has_the_layers_that_import_linter_enforces() -> None:
    assert {path: layer for path, layer in _tree(ARCHITECTURE).items() if layer} == _enforced_layers()


@pytest.mark.parametrize(
    ("page", "generated"),
    [
        (api_page.PAGE, api_page.with_reference),
        (settings_page.PAGE, settings_page.with_tables),
        (protocol_numbers.PAGE, protocol_numbers.with_numbers),
        (patches_page.PAGE, patches_page.with_table),
    ],
    ids=["api", "settings", "protocol", "patches"],
)
def test_generated_parts_are_those_of_the_source(page: Path, generated) -> None:
    assert generated(page.read_text()) == page.read_text(), "run make docs"


def test_every_public_name_is_in_the_reference() -> None:
    assert [name for name in adpsgd_node.__all__ if f"\n## {name}\n" not in api_page.PAGE.read_text()] == []


def test_every_option_of_up_is_on_the_page_of_settings() -> None:
    up = typer.main.get_command(build("up")).commands["up"]  # type: ignore[attr-defined]
    flags = [
        flag for option in up.params if not getattr(option, "hidden", True) for flag in option.opts if flag[0] == "-"
    ]
    assert "--listen" in flags
    assert [flag for flag in flags if f"`{flag}" not in settings_page.PAGE.read_text()] == []


@pytest.mark.parametrize("proto", PROTOS, ids=lambda proto: proto.name)
def test_proto_file_and_each_message_enum_and_call_say_what_they_are_for(proto: Path) -> None:
    lines = ["", *map(str.strip, proto.read_text().splitlines())]
    bare = [line for above, line in itertools.pairwise(lines) if not above.startswith("//") and "//" not in line]
    assert [line for line in bare if line.startswith(("syntax ", "message ", "enum ", "rpc "))] == []


def test_sections_that_the_schema_refers_to_exist() -> None:
    sections = re.findall(r'(docs/[\w/]+\.md), "([^"]+)"', "".join(proto.read_text() for proto in PROTOS))
    links = [f"[]({page}#{re.sub('[^a-z ]', '', heading.lower()).replace(' ', '-')})" for page, heading in sections]
    assert links
    assert broken(ROOT, Path("README.md"), " ".join(links)) == []


def test_every_call_of_the_program_is_listed() -> None:
    calls = [method.value for method in (*Method, *StreamMethod)]
    calls += [f"/{SERVICE}/{method.value}" for method in AdminMethod]
    services = re.findall(r"^service (\w+) \{(.*?)^\}", "".join(each.read_text() for each in PROTOS), re.M | re.S)
    listed = {f"/adpsgd.v1.{service}/{call}" for service, body in services for call in re.findall(r"rpc (\w+)", body)}
    assert [call for call in calls if call not in listed] == []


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
    whole, daemon, trainer = (contract["layers"] for contract in contracts if contract["type"] == "layers")
    layers: Tree = {}
    parts = (("", "", whole), ("adpsgd_node.daemon.", "8.", daemon), ("adpsgd_node.trainer.", "8.", trainer))
    for prefix, number, names in parts:
        for layer, line in enumerate(reversed(names), 1):
            layers |= {_path(prefix + name): f"{number}{layer}" for name in line.split(" | ")}
    return layers


def _path(module: str) -> str:
    path = module.replace("adpsgd_cli", "cli").replace(".", "/")
    return path if (ROOT / path).is_dir() else f"{path}.py"
