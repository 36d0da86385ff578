"""A join token becomes the settings of the next node; a damaged one gets an error that repeats none of it."""

from __future__ import annotations

import os
import socket
import stat
import subprocess
from pathlib import Path

import pytest

from adpsgd_cli.up.joining import own_name, read_token, token_warnings, with_key
from adpsgd_node.checkpoint.run_file import RunRecord, write_run
from adpsgd_node.config import compose, runtime_dir, settings
from adpsgd_node.daemon.config.join_token import PREFIX, JoinToken, decode_token, encode_token
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.config.shared_settings import SHARED
from adpsgd_node.daemon.control.node_files import ended_nodes
from adpsgd_node.errors import ConfigError, JoinError
from adpsgd_node.ids import RunId
from adpsgd_node.net.interfaces import InterfaceAddress, Rank
from adpsgd_node.net.tls.run_key import new_key, read_keys, rotate, write_keys

KEY = new_key()
TOKEN = JoinToken(keys=(KEY,), addresses=("192.0.2.1:7400",), settings={"run": "mine", "auto": True})
TEXT = encode_token(TOKEN)
PRIVATE = Path("runs/.adpsgd-private")


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("ADPSGD_", "VAST_", "RUNPOD_"))]:
        monkeypatch.delenv(name)


def config_of(token: JoinToken | None, **given: object) -> NodeConfig:
    return compose(NodeConfig, None, with_key(None, given, token))


def test_a_token_gives_seeds_settings_and_a_private_key_file() -> None:
    config = config_of(read_token(TEXT, "ADPSGD_JOIN"))
    assert (config.run, config.trainer.auto, config.network.seeds) == ("mine", True, TOKEN.addresses)
    assert config.network.listen.startswith("0.0.0.0:")
    assert config.network.http_address.startswith("127.0.0.1:")
    assert read_keys(config.network.key_file)[0].fingerprint == KEY.fingerprint
    assert stat.S_IMODE(config.network.key_file.stat().st_mode) == 0o600


def test_what_the_user_gives_overrides_the_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ADPSGD_LISTEN", "127.0.0.1:7500")
    network = config_of(TOKEN, seeds="127.0.0.1:7401").network
    assert (network.listen, network.seeds) == ("127.0.0.1:7500", ("127.0.0.1:7401",))


def test_a_node_leaves_the_usual_port_to_a_seed_on_its_own_machine() -> None:
    assert config_of(TOKEN, seeds="127.0.0.1:7400").network.listen == "0.0.0.0:0"


def test_the_old_command_keeps_the_key_that_a_rotation_has_stored() -> None:
    path = config_of(TOKEN).network.key_file
    for _ in range(3):
        rotate(path)
    assert config_of(TOKEN).network.key_file == path
    assert KEY.fingerprint not in [key.fingerprint for key in read_keys(path)]


def test_invite_makes_a_key_once() -> None:
    network = config_of(None).network
    first = network.key_file.read_text()
    assert (network.listen, network.key_file) == ("0.0.0.0:7400", PRIVATE / "run.key")
    assert config_of(None).network.key_file.read_text() == first


@pytest.mark.parametrize("token", [None, TOKEN])
def test_git_does_not_take_a_new_key(token: JoinToken | None) -> None:
    path = config_of(token).network.key_file
    assert (path.parent, stat.S_IMODE(path.stat().st_mode)) == (PRIVATE, 0o600)
    subprocess.run(["git", "init", "-q"], check=True)
    assert subprocess.check_output(["git", "add", "--dry-run", "."]) == b""


@pytest.mark.parametrize(
    ("token", "name"), [(None, "run.key"), (TOKEN, f"run-{KEY.fingerprint}.key")], ids=["own", "token"]
)
def test_a_key_in_the_working_folder_is_still_used(token: JoinToken | None, name: str) -> None:
    write_keys(Path(name), (KEY,), replace=False)
    assert config_of(token).network.key_file == Path(name)
    assert not PRIVATE.exists()


def test_invite_finds_the_key_of_a_token_after_the_project_was_moved(tmp_path, monkeypatch) -> None:
    Path("old").mkdir()
    monkeypatch.chdir("old")
    joined = config_of(TOKEN)
    write_run(joined.folder, RunRecord(run_id=RunId("mine"), key_file=str(joined.network.key_file.absolute())))
    monkeypatch.chdir((tmp_path / "old").rename(tmp_path / "new"))
    assert config_of(None, run="mine").network.key_file == joined.network.key_file


@pytest.mark.parametrize("is_recorded", [True, False])
def test_invite_keeps_the_key_and_the_name_with_which_this_machine_has_trained(is_recorded: bool) -> None:
    joined, folder = config_of(TOKEN), Path("runs/mine/host-2")
    key_file = joined.network.key_file
    write_run(folder, RunRecord(run_id=RunId("mine"), key_file=str(key_file.absolute()) * is_recorded))
    (folder / "name").write_text(f"{joined.name} host-2\n")
    if not is_recorded:  # a release that did not record the key kept it in the working folder
        key_file = key_file.rename(key_file.name)
    else:  # a later token, whose run this machine has not trained
        config_of(JoinToken(keys=(new_key(),), addresses=TOKEN.addresses, settings={}))
    inviting = config_of(None, run="mine")
    assert (inviting.name, inviting.network.key_file.absolute()) == ("host-2", key_file.absolute())
    assert config_of(None, run="another").network.key_file == PRIVATE / "run.key"


def test_empty_seeds_override_those_of_a_token() -> None:
    assert config_of(TOKEN, seeds="").network.seeds == ()


@pytest.mark.parametrize("token", [None, TOKEN])
def test_insecure_is_refused_before_a_key_is_written(token: JoinToken | None) -> None:
    with pytest.raises(ConfigError, match="cannot be used with --insecure"):
        config_of(token, insecure=True)
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    "names", [("PUBLIC_IPADDR", "VAST_TCP_PORT_7400"), ("RUNPOD_PUBLIC_IP", "RUNPOD_TCP_PORT_7400")]
)
@pytest.mark.parametrize("token", [None, TOKEN])
def test_a_providers_port_mapping_is_advertised(names, token, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(names[0], "203.0.113.7\n")
    monkeypatch.setenv(names[1], "41234")
    network = config_of(token).network
    assert (network.listen, network.advertise) == ("0.0.0.0:7400", "203.0.113.7:41234")
    assert config_of(token, advertise="example.org:1").network.advertise == "example.org:1"
    monkeypatch.setenv(names[1], "none")
    with pytest.raises(ConfigError, match=f"{names[1]}.*--advertise"):
        config_of(token)


@pytest.mark.parametrize(
    "text",
    [f" {TEXT}\r\n", f"'{TEXT}'", f"{TEXT[:40]}\n  {TEXT[40:]}", f"ADPSGD_JOIN={TEXT} adpsgd-node up train.py\n"],
)
@pytest.mark.parametrize("encoding", [None, "utf-8", "utf-8-sig", "utf-16"])
def test_a_token_is_read_as_people_copy_and_save_it(text: str, encoding: str | None) -> None:
    if encoding:
        Path("token").write_text(text, encoding)
    assert read_token("token" if encoding else text, "--join").settings == TOKEN.settings


def test_each_truncated_or_changed_token_is_refused_without_showing_it() -> None:
    places = range(len(PREFIX), len(TEXT) - 1)  # the last character may have unused bits
    changed = [TEXT[:at] + ("A" if TEXT[at] != "A" else "B") + TEXT[at + 1 :] for at in places]
    for text in [*(TEXT[:at] for at in places), *changed]:
        with pytest.raises(ConfigError, match="damaged or truncated") as error:
            read_token(text, "ADPSGD_JOIN")
        assert TEXT[10:20] not in str(error.value)
    with pytest.raises(ConfigError, match="neither a whole join token nor") as error:
        read_token(TEXT[4:], "ADPSGD_JOIN")
    assert TEXT[10:20] not in str(error.value)


def test_a_setting_that_no_longer_exists_is_ignored() -> None:
    stored = JoinToken(keys=TOKEN.keys, addresses=TOKEN.addresses, settings={"removed_long_ago": True, "run": "kept"})
    assert decode_token(encode_token(stored), "ADPSGD_JOIN").settings == {"run": "kept"}


@pytest.mark.parametrize("setting", ["output", "key_file", "http", "tracker", "insecure"])
def test_a_token_cannot_set_what_is_not_shared(setting: str) -> None:
    text = encode_token(JoinToken(keys=TOKEN.keys, addresses=TOKEN.addresses, settings={setting: "x"}))
    with pytest.raises(ConfigError, match="does not take from a token"):
        read_token(text, "ADPSGD_JOIN")


def test_no_shared_setting_names_a_file() -> None:
    assert [one.name for one in settings(NodeConfig) if one.name in SHARED and "Path" in str(one.type)] == []


def test_a_token_that_other_users_can_read_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    file = Path("token")
    file.write_text(TEXT)
    file.chmod(0o600)
    assert token_warnings("token") == []
    file.chmod(0o644)
    assert "chmod 600 token" in token_warnings("token")[0]
    assert "can read the token in --join" in token_warnings(TEXT)[0]
    for value, count in (("token", 1), (TEXT, 0)):
        monkeypatch.setenv("ADPSGD_JOIN", value)
        assert len(token_warnings(None)) == count


def test_a_first_join_that_nobody_answers_is_recorded_for_explain(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        config = config_of(TOKEN, seeds=f"127.0.0.1:{closed.getsockname()[1]}", join_timeout_s=0.001)
        with pytest.raises(JoinError):
            own_name(config)
    (note,) = ended_nodes(runtime_dir(), "mine", config.name)
    assert (note.exit_code, "no node of the run has answered" in note.why) == (4, True)


def test_only_the_inviters_own_address_is_a_sign_that_it_runs_on_this_machine(monkeypatch) -> None:
    async def second_answers(addresses):
        return addresses[::-1]

    bridge = InterfaceAddress("docker0", "172.17.0.1", Rank.BRIDGE)
    monkeypatch.setattr("adpsgd_node.daemon.membership.own_address.interface_addresses", lambda: [bridge])
    monkeypatch.setattr("adpsgd_cli.up.joining.reachable_first", second_answers)
    monkeypatch.setattr("adpsgd_cli.up.joining.is_own_host", lambda host: host != "2001:db8::1")
    monkeypatch.setattr(socket, "create_server", lambda _: socket.socket())  # the usual ports are free
    addresses = ("172.17.0.1:7400", "[2001:db8::1]:7400", "[2001:db8::2]:7400")
    network = config_of(JoinToken(keys=TOKEN.keys, addresses=addresses, settings={})).network
    assert (network.listen, network.seeds) == ("0.0.0.0:7400", addresses[:0:-1])
