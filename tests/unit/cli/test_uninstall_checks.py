"""Tests the cases in which the uninstall script must stop before it changes anything."""

from __future__ import annotations

from argparse import Namespace
from io import StringIO
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.subcommands.uninstall import COMMANDS
from swarmbus.operations.provision import remote_repair, remote_uninstall
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.upgrade.discovery import LocalNode
from tests.support.running import run_async


@pytest.fixture(autouse=True)
def isolate_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the host with one that has no installation, and whose unit has the main process 77."""
    replacements = {
        "INSTALL_DIR": str(tmp_path / "opt"),
        "install_dir": lambda: tmp_path / "home",
        "is_root": lambda: True,
        "read_settings": lambda: {"SWARMBUS_STATE_DIR": str(tmp_path / "state")},
        "discover_local_nodes": list,
        "run_and_get_output": lambda *command: "77" if "--property=MainPID" in command else "",
        "remove_unit": lambda: pytest.fail("the script started to remove things"),
    }
    for name, value in replacements.items():
        monkeypatch.setattr(remote_uninstall, name, value)


def check_rejected(text: str, **flags: object) -> None:
    request = {"state_dir": None, "volumes": False, "force": False, "destroy_cluster": False}
    with pytest.raises(SystemExit, match=text):
        remote_uninstall.uninstall(request | flags)


@pytest.mark.parametrize(
    ("role", "managers", "flags", "text"),
    [
        ("worker", ["other"], {"destroy_cluster": True, "volumes": True}, "nothing was uninstalled: .*/state$"),
        ("worker", [], {"force": True}, "nothing was uninstalled: .* --force$"),
        ("manager", ["self", "other"], {"destroy_cluster": True}, "nothing was uninstalled: .*/state$"),
        ("manager", ["self", "other"], {"force": True}, "could lose its quorum"),
        ("manager", ["self"], {"force": True}, "confirm with --destroy-cluster"),
        ("manager", ["self"], {"destroy_cluster": True}, "nothing was uninstalled: .* --force$"),
    ],
)
def test_node_is_kept_until_it_has_left_and_is_forced_only_on_request(
    tmp_path: Path, role: str, managers: list[str], flags: dict[str, bool], text: str
) -> None:
    state, programs = tmp_path / "state", tmp_path / "home" / "bin"
    for directory in (state / "certificates", programs):
        directory.mkdir(parents=True)
    (state / "certificates" / "swarm-node.crt").touch()
    (state / "state.json").write_bytes(msgspec.json.encode({"managers": [{"node_id": each} for each in managers]}))
    check_rejected("contains a node, but swarmbus is not installed")
    (programs / "supervisor").touch()
    # This Python prints the node's identity. Its `supervisor leave` fails, with its arguments as the error.
    (programs / "python3").touch(0o755)
    (programs / "python3").write_text(f'#!/bin/sh\necho self swarm-{role}; echo "$*" >&2; [ "$2" = -c ]')
    check_rejected(text, **flags)


def test_state_directory_inside_installation_is_kept(tmp_path: Path) -> None:
    state = tmp_path / "home" / "lib" / "state"
    state.mkdir(parents=True)
    check_rejected("which would be deleted", state_dir=str(state))
    assert "among the files to replace" in remote_repair.find_repair_blocker(tmp_path / "home", state)


def test_unit_that_runs_another_installation_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    node = LocalNode("/srv/venv/bin/python3", Path("/srv/node"), 77, [0, 0], "")
    monkeypatch.setattr(remote_uninstall, "discover_local_nodes", lambda: [node])
    check_rejected("the node in /srv/node")


def test_user_cannot_uninstall_system_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "opt" / "bin").mkdir(parents=True)
    (tmp_path / "opt" / "bin" / "supervisor").touch()
    monkeypatch.setattr(remote_uninstall, "is_root", lambda: False)
    check_rejected("only root can uninstall")


@pytest.mark.parametrize("name", ["home", "home.old"])
def test_mount_inside_installation_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    table = f"40 1 0:50 / {tmp_path.resolve() / name}/my\\040data rw - nfs server:/data rw\n"
    monkeypatch.setattr(remote_uninstall, "MOUNT_TABLE", tmp_path / "mountinfo")
    remote_uninstall.MOUNT_TABLE.write_text(table)
    check_rejected("my data is a mount point")


def test_uninstall_keeps_directory_of_user_and_warns_about_standby_services(monkeypatch: pytest.MonkeyPatch) -> None:
    removed: list[Path] = []

    def run_step(_: RemoteHost, verb: str, response_type: type[object], **request: object) -> object:
        assert not request["force"]
        return msgspec.convert(remote_uninstall.uninstall(request), response_type)

    replacements = {
        "check_can_uninstall": lambda *_: None,
        "has_node_identity": lambda _: True,
        "leave_cluster": lambda *_: True,
        "is_root": lambda: False,
        "remove_unit": lambda: None,
        "remove_profile": lambda: None,
        "remove_path": removed.append,
        "run_and_get_output": lambda *command: "shop_db\nshop_web" if "docker" in command else "",
    }
    for name, value in replacements.items():
        monkeypatch.setattr(remote_uninstall, name, value)
    monkeypatch.setattr(Path, "rmdir", lambda _: None)
    monkeypatch.setattr(RemoteHost, "run_step", run_step)
    flags, text = (
        Namespace(machine="", local=True, state_dir=None, destroy_cluster=True, force=False, volumes=True),
        StringIO(),
    )
    run_async(COMMANDS[0].run(Mock(output=CommandOutput(text, text)), flags))
    assert "still stopped in Docker Swarm: shop_db, shop_web\n" in text.getvalue()
    assert "worker" not in {each.name for each in removed}, "a directory without a lock file isn't a node's"
