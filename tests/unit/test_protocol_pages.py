"""The schema explains itself, and the tables of `docs/protocol.md` say what the code says."""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import pytest

from adpsgd_node.net.admin import SERVICE, AdminMethod
from adpsgd_node.net.transport import Method, StreamMethod
from support import protocol_numbers
from support.documents import broken

ROOT = Path(__file__).parents[2]
PROTOS = sorted(ROOT.glob("proto/adpsgd_node/wire/v1/*.proto"))


@pytest.mark.parametrize("proto", PROTOS, ids=lambda proto: proto.name)
def test_file_and_each_message_enum_and_call_say_what_they_are_for(proto: Path) -> None:
    lines = ["", *map(str.strip, proto.read_text().splitlines())]
    bare = [line for above, line in itertools.pairwise(lines) if not above.startswith("//") and "//" not in line]
    assert [line for line in bare if line.startswith(("syntax ", "message ", "enum ", "rpc "))] == []


def test_sections_that_the_schema_refers_to_exist() -> None:
    sections = re.findall(r'(docs/\w+\.md), "([^"]+)"', "".join(proto.read_text() for proto in PROTOS))
    links = [f"[]({page}#{re.sub('[^a-z ]', '', heading.lower()).replace(' ', '-')})" for page, heading in sections]
    assert links
    assert broken(ROOT, Path("README.md"), " ".join(links)) == []


def test_numbers_are_those_of_the_code() -> None:
    text = protocol_numbers.PAGE.read_text()
    assert protocol_numbers.with_numbers(text) == text, "run make docs"
    with pytest.raises(ValueError, match="no place for the limits"):
        protocol_numbers.with_numbers(text.replace("<!-- limits", "<!-- numbers"))


def test_every_call_of_the_program_is_listed() -> None:
    calls = [method.value for method in (*Method, *StreamMethod)]
    calls += [f"/{SERVICE}/{method.value}" for method in AdminMethod]
    services = re.findall(r"^service (\w+) \{(.*?)^\}", "".join(each.read_text() for each in PROTOS), re.M | re.S)
    listed = {f"/adpsgd.v1.{service}/{call}" for service, body in services for call in re.findall(r"rpc (\w+)", body)}
    assert [call for call in calls if call not in listed] == []
