"""Tests for which hosts can't become nodes, and the errors that users get."""

from __future__ import annotations

from base64 import b64encode
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.parser import UsageError
from swarmbus.cli.subcommands.node_add import parse_supervisor_options
from swarmbus.operations.provision.add_node import Diagnosis, HostInfo, find_join_blocker
from swarmbus.operations.provision.install_archive import (
    can_use_local_packages,
    detect_local_platform,
    parse_required_glibc,
)
from swarmbus.operations.provision.remote_install import quote_systemd_value, remove_package
from swarmbus.operations.upgrade.remote_upgrade import upgrade

BARE = HostInfo(
    system=detect_local_platform(),
    home="/opt/swarmbus",
    installed="",
    is_taken=False,
    state_dir="/var/lib/swarmbus",
    is_node=False,
    unreached={},
    ports_taken=[],
)


def existing_node(cluster_id: bytes = b"ours", **found: str) -> HostInfo:
    certificate = f"-----BEGIN CERTIFICATE-----\n{b64encode(cluster_id).decode()}\n-----END CERTIFICATE-----"
    return replace(BARE, is_node=True, diagnosis=Diagnosis(certificate=certificate, **found))


def test_upgrade_suggests_repair_when_interpreter_is_gone(tmp_path: Path) -> None:
    node = {"home": f"{tmp_path}/home", "python": f"{tmp_path}/home/bin/python3", "kind": "environment"}
    with pytest.raises(SystemExit, match="to repair the installation, run `swarmctl node add"):
        upgrade({"node": {**node, "owner": [0, 0]}})


def test_settings_are_quoted_for_systemd() -> None:
    """Within double quotes, a backslash escapes only these four characters (systemd.exec(5))."""
    assert quote_systemd_value("Küche 1") == '"Küche 1"'
    assert quote_systemd_value('a"b$c`d\\e') == '"a\\"b\\$c\\`d\\\\e"'


def test_uploading_package_to_node_removes_its_other_installed_versions(tmp_path: Path) -> None:
    retained = {"yaml-6.0.dist-info", "my_driver", "my_driver-1.dist-info"}
    gone = {"yaml", "typing_extensions.py", "typing_extensions-4.16.0.dist-info", "PyZMQ-27.3.0.dist-info"}
    for name in retained | gone:
        (tmp_path / name).mkdir()
    names = ["yaml", "typing_extensions.py", "Typing.Extensions-5.dist-info", "pyzmq-28.dist-info"]
    for name in names:
        remove_package(tmp_path, name)
    assert {path.name for path in tmp_path.iterdir()} == retained


@pytest.mark.parametrize(
    ("tags", "required"),
    [
        (["manylinux_2_34_x86_64"], (2, 34)),
        (["manylinux_2_28_aarch64", "manylinux2014_aarch64"], (2, 17)),
        (["linux_x86_64"], (2, 36)),
    ],
)
def test_required_glibc_is_read_from_wheel_tags(tags: list[str], required: tuple[int, int]) -> None:
    assert parse_required_glibc("".join(f"Tag: cp311-abi3-{tag}\n" for tag in tags), (2, 36)) == required


def test_host_with_older_glibc_gets_no_local_packages_and_is_rejected_below_minimum() -> None:
    local = detect_local_platform()
    ancient = local._replace(libc_version=(2, 12))
    assert can_use_local_packages(local._replace(libc_version=(2, 99)))
    assert not can_use_local_packages(ancient)
    assert "glibc 2.12, but swarmbus requires glibc 2.28" in find_join_blocker(replace(BARE, system=ancient), "ours")


def test_node_setup_accepts_fresh_host_and_existing_node_of_same_cluster() -> None:
    assert find_join_blocker(BARE, "ours") == ""
    node = replace(existing_node(version="99.0.0"), installed="swarmbus 99.0.0", unreached={"m1:4242": "gone"})
    assert find_join_blocker(node, "ours") == ""
    assert find_join_blocker(replace(existing_node(damage="gone", version="0.3.0"), is_taken=True), "ours") == ""


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (existing_node(b"theirs"), "node of another cluster"),
        (existing_node(b"theirs", damage="gone"), "node of another cluster: repair it"),
        (existing_node(damage="gone", version="0.100.0"), "with swarmbus 0.100.0 or newer"),
        (existing_node(damage="gone", blocker="it is a Debian package"), "because it is a Debian package"),
        (replace(BARE, is_state_missing=True), "mount or restore it"),
        (replace(BARE, is_taken=True), "contains other files"),
        (replace(BARE, system=BARE.system._replace(libc="musl")), "Alternatively, install swarmbus in"),
        (replace(BARE, ports_taken=[4242, 4244]), "ports already in use on the host: 4242, 4244"),
        (replace(BARE, unreached={"10.0.0.5:4242": "No route to host"}), "10.0.0.5:4242 (No route to host)"),
        (replace(BARE, unreached={"127.0.0.1:4242": "Connection refused"}), "start them with --advertise-remote-api"),
    ],
)
def test_node_setup_explains_why_host_is_unsuitable_and_how_to_fix_it(found: HostInfo, expected: str) -> None:
    assert expected in find_join_blocker(found, "ours")


def test_host_needs_python_when_its_own_is_old_or_prerelease_unless_swarmbus_is_installed() -> None:
    old = replace(BARE, system=BARE.system._replace(python=(3, 10)))
    assert old.needs_python
    assert find_join_blocker(old, "ours") == ""
    assert replace(BARE, is_python_suitable=False).needs_python
    assert not BARE.needs_python
    assert not replace(old, installed="swarmbus 0.3.0").needs_python


@pytest.mark.parametrize("flag", ["--unlock-key", "--join-token"])
def test_secrets_are_not_written_to_settings_file(flag: str) -> None:
    with pytest.raises(UsageError, match=f"{flag} cannot be used when adding a node"):
        parse_supervisor_options([flag, "SWMKEY-1-x"])


def test_node_setup_accepts_another_architecture_without_uv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.which", lambda name: None)
    monkeypatch.setattr("sys.executable", "/nowhere/python3")
    assert find_join_blocker(replace(BARE, system=BARE.system._replace(machine="aarch64")), "ours") == ""
