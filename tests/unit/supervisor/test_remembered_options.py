"""Tests which options a node remembers, how a user removes them, and that paths become absolute."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.provision import remote_install
from swarmbus.supervisor.config import NodeSettings, StoredOptions
from swarmbus.supervisor.core.options import OptionSources, plan_options
from swarmbus.supervisor.settings_reader import load_node_settings, load_startup_settings
from swarmbus.supervisor.shell.stored_options import save_options

HTTP = {"listen_http": '["0.0.0.0:4280"]'}


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "certificates").mkdir()
    (tmp_path / "certificates" / "swarm-node.crt").touch()
    return tmp_path


def start(state: Path, file: Path | None = None, **flags: object) -> NodeSettings:
    settings = load_startup_settings({"state_dir": str(state), **flags}, file)
    assert settings.launch.to_store is not None
    save_options(state, settings.launch.to_store)
    return settings


def test_node_remembers_options_but_not_secrets_or_actions(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("SWARMBUS_DRIVERS", "process")
        once = {"join_token": "token-text", "unlock_key": "key-text", "force_new_cluster": "true"}
        first = start(state, hostname="n1", join_addr=("127.0.0.1:1",), http_tls_dir="tls", election_tick="16", **once)
    monkeypatch.chdir("/")
    second = start(state, heartbeat_tick="5")
    assert (second.hostname, second.join_addr, second.http_tls_dir) == ("n1", ("127.0.0.1:1",), str(state / "tls"))
    assert second.inside == first.inside == {"drivers": '["process"]'}
    assert not any((second.force_new_cluster, second.join_token, second.unlock_key))
    assert "-text" not in (state / "options.json").read_text()


def test_remembered_option_is_removed_by_empty_value_or_reset(state: Path) -> None:
    start(state, hostname="n1", listen_http=("127.0.0.1:1",), listen_metrics="127.0.0.1:2")
    start(state, listen_http=("",), listen_metrics="")
    settings = start(state)
    assert (settings.hostname, settings.listen_http, settings.listen_metrics) == ("n1", (), "")
    start(state, reset_options="true")
    assert start(state).hostname == ""


def test_remembered_settings_file_is_read_again(state: Path) -> None:
    file = Path("node.toml")
    file.write_text('hostname = "n1"\nlisten_metrics = "127.0.0.1:2"\n')
    start(state, file)
    file.write_text('hostname = "n1"\n')
    settings = start(state)
    assert (settings.hostname, settings.listen_metrics) == ("n1", "")


@pytest.mark.parametrize("was_unit", [True, False])
@pytest.mark.parametrize("is_unit", [True, False])
def test_listener_closes_when_deleted_from_host_file(*, was_unit: bool, is_unit: bool) -> None:
    stored = plan_options(OptionSources(given=HTTP, host_file=HTTP, is_unit=was_unit)).to_store
    assert plan_options(OptionSources(given={}, host_file={}, stored=stored, is_unit=is_unit)).inherited == {}


def test_unit_keeps_name_but_not_listeners_of_manual_start() -> None:
    stored = StoredOptions(options={"hostname": "n1", **HTTP})
    assert plan_options(OptionSources(given={}, stored=stored, is_unit=True)).inherited == {"hostname": "n1"}


def test_unit_runs_node_unless_options_change() -> None:
    def is_unchanged(**given: str) -> bool:
        return plan_options(OptionSources(given=given, host_file={"hostname": "n1"})).is_unchanged

    assert is_unchanged(state_dir="/s", force_new_cluster="true", hostname="n1")
    assert not is_unchanged(hostname="n2")


def test_relative_paths_become_absolute(state: Path) -> None:
    names = ("listen_control_api", "http_tls_dir", "http_token_file", "log_file")
    flags = {"listen_http": ("unix://api.sock",), "engine_addr": "unix://./engine.sock", "dns_drivers_dir": "dns"}
    settings = load_node_settings({**dict.fromkeys(names, "./a/b"), **flags}, None)
    assert {getattr(settings, name) for name in names} == {f"{state}/a/b"}
    assert settings.listen_http == (f"unix://{state}/api.sock",)
    assert settings.engine_addr == f"unix://{state}/engine.sock"
    assert settings.inside == {"dns_drivers_dir": f"{state}/dns"}


def test_options_that_another_user_can_write_are_rejected(state: Path) -> None:
    start(state, log_file="node.log")
    state.chmod(0o777)
    with pytest.raises(InvalidArgument, match="other users can write"):
        start(state)


def test_repair_copies_only_trusted_options_to_host_file(state: Path) -> None:
    options = {"hostname": "n1", "a=1\nld_preload": "/tmp/a.so", "force_new_cluster": "true"}
    (state / "options.json").write_text(json.dumps({"host_file": {}, "options": options}))
    assert remote_install.read_remembered_options(state) == {"SWARMBUS_HOSTNAME": "n1"}
    state.chmod(0o777)
    assert remote_install.read_remembered_options(state) is None
