"""Arguments are compared by name, and no value appears in what a node sends or says."""

from __future__ import annotations

import pytest

from adpsgd_node.core.joining.project_code import MAX_ARGUMENTS, CodeDifference, ProjectCode
from adpsgd_node.errors import WireError
from adpsgd_node.wire.code import decode_code, encode_code


def described(line: str, key: bytes = b"key") -> ProjectCode:
    return decode_code(encode_code(ProjectCode().keyed(key, line.split())))


@pytest.mark.parametrize(
    ("one", "other", "named"),
    [
        ("--lr 0.1 --fp16 --data=a", "--data a --lr=0.1 --fp16", ()),
        ("--lr 0.1 --data a", "--lr 0.1 --data b", ("--data",)),
        ("--lr 0.1", "--lr 0.1 --fp16", ("--fp16",)),
        ("-b 8 --shift -1", "-b 16 --shift -2", ("--shift", "-b")),
        ("model.width=64 +seed=1", "+seed=1 model.width=32", ("model.width",)),
        ("--lr 0.1 data/a", "data/b --lr 0.1", ("positional argument 1",)),
        ("1.0", "", ("positional argument 1",)),
        ("--tag a --tag b", "--tag a --tag c", ("--tag",)),
    ],
)
def test_the_options_that_differ_are_named(one: str, other: str, named: tuple[str, ...]) -> None:
    assert CodeDifference.between(described(one), described(other)).arguments == named
    assert (described(one).fingerprint() == described(other).fingerprint()) == (not named)


@pytest.mark.parametrize(
    "line",
    [
        "--token hunter2",
        "--token=hunter2",
        "-phunter2",
        "token=hunter2",
        "hunter2==",
        "--key hunter2=x",
        "a://hunter2=x",
    ],
)
def test_a_value_travels_only_as_a_digest_that_depends_on_the_key(line: str) -> None:
    assert b"hunter2" not in encode_code(described(line))
    assert set(described(line).arguments.values()).isdisjoint(described(line, b"other").arguments.values())


def test_arguments_beyond_the_limit_are_compared_together() -> None:
    many = " ".join(map(str, range(2 * MAX_ARGUMENTS)))
    assert CodeDifference.between(described(f"{many} a"), described(f"{many} b")).arguments == ("further arguments",)


def test_scripts_are_compared_whatever_their_names_and_modules_only_if_both_nodes_have_imported_them() -> None:
    own = ProjectCode(script="train.py", files={"train.py": b"1", "net.py": b"2", "plot.py": b"3"})
    theirs = ProjectCode(script="old.py", files={"old.py": b"4", "net.py": b"2", "cuda_only.py": b"5"})
    assert CodeDifference.between(theirs, own).files == ("train.py",)


@pytest.mark.parametrize(
    "code",
    [
        *(ProjectCode(files={name: bytes(8)}) for name in ("../a.py", "/etc/a.py", "a\x1b[31m.py", "a" * 201)),
        ProjectCode(files={"a.py": bytes(32)}),
        ProjectCode(files={f"{number}.py": bytes(8) for number in range(513)}),
        ProjectCode(script="a.py"),
        ProjectCode(packages={"torch": "2\n3"}),
    ],
)
def test_an_invalid_description_is_refused(code: ProjectCode) -> None:
    with pytest.raises(WireError):
        decode_code(encode_code(code))
