"""A join token is found among other lines of a file, and in a wrong place it gets a hint without being printed."""

from __future__ import annotations

import pytest

from adpsgd_cli.misplaced_token import refuse_misplaced_token
from adpsgd_node.daemon.config.join_token import JoinToken, decode_token, encode_token
from adpsgd_node.errors import ConfigError
from adpsgd_node.net.tls.run_key import new_key

TEXT, OLD = (encode_token(JoinToken(keys=(new_key(),), addresses=(one,), settings={})) for one in ("new:1", "old:1"))


@pytest.mark.parametrize(
    "text",
    [
        f"ADPSGD_JOIN={TEXT}\nOMP_NUM_THREADS=1\n",
        f"A=1\nexport ADPSGD_JOIN={TEXT}; cd work\n# it's the run of March\n",
        f"# ADPSGD_JOIN={OLD}\nADPSGD_JOIN={TEXT} # new\n",
        f"{TEXT[:30]}\n{TEXT[30:61]}\\\n{TEXT[61:]}\nB\n",
        f"# ADPSGD_JOIN={TEXT} python SCRIPT\n",  # copied with the prompt of root
    ],
    ids=range(5),
)
def test_a_token_is_found_among_other_lines(text: str) -> None:
    assert decode_token(text, "file").addresses == ("new:1",)


def test_a_damaged_token_is_not_replaced_by_one_in_a_comment() -> None:
    with pytest.raises(ConfigError, match="damaged or truncated"):
        decode_token(f"ADPSGD_JOIN={TEXT[:-5]}\n# ADPSGD_JOIN={OLD}\n", "file")


@pytest.mark.parametrize(
    "line",
    [
        "TOKEN",
        "up TOKEN",
        "up --seeds=TOKEN train.py",
        "up --invite TOKEN train.py",
        "up train.py --join TOKEN",
        "up --join TOKEN train.py TOKEN",
        "doctor ADPSGD_JOIN=TOKEN train.py",
        "status --join TOKEN",
    ],
)
def test_a_token_among_the_arguments_is_not_printed(cli, line: str) -> None:
    message = cli.error(*line.replace("TOKEN", TEXT).split())
    assert "ADPSGD_JOIN=TOKEN adpsgd-node up" in message
    assert TEXT[10:20] not in message + cli.out


def test_a_token_in_another_variable_is_not_printed(cli, monkeypatch) -> None:
    monkeypatch.setenv("ADPSGD_SEEDS", TEXT)
    message = cli.error("up")
    assert "ADPSGD_JOIN=TOKEN adpsgd-node up" in message
    assert TEXT[10:20] not in message


@pytest.mark.parametrize("line", ["up --auto --join TOKEN t.py", "doctor --join=TOKEN", "up --run adpsgd1-a-long-name"])
def test_the_value_of_join_and_names_that_begin_like_a_token_are_accepted(line: str) -> None:
    assert refuse_misplaced_token(line.replace("TOKEN", TEXT).split()) is None
