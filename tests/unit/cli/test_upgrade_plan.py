"""Tests for the node upgrade order and the conditions that block an upgrade."""

from __future__ import annotations

import base64
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import EngineDescription, ManagerStatus, Node, NodeDescription, NodeStatus
from swarmbus.kit.model.states import NodeState, Reachability, Role
from swarmbus.operations.provision.install_archive import detect_local_platform
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.upgrade import discovery, remote_upgrade
from swarmbus.operations.upgrade.hosts import NodeUpgrader, list_ssh_targets
from swarmbus.operations.upgrade.plan import (
    RunningNode,
    TargetRelease,
    find_restart_blocker,
    find_upgrade_blocker,
    find_version_blocker,
    upgrade_sort_key,
)
from tests.support.inputs.node_messages import format_restarting_message

NEW = TargetRelease(digest="new", has_package=False)
INSTALLED = RunningNode(
    python="/opt/swarmbus/bin/python3",
    state_dir="/var/lib/swarmbus",
    pid=7,
    owner=(0, 0),
    unit="",
    may_restart=True,
    home="/opt/swarmbus",
    kind="environment",
    release="old",
    runs="old",
    system=detect_local_platform(),
)


def node(name: str, *, votes: bool | None = None, leads: bool = False, state: NodeState = NodeState.READY) -> Node:
    """Return a worker, or a manager if ``votes`` is set."""
    reachability = Reachability.REACHABLE if votes else Reachability.UNREACHABLE
    return Node(
        id=NodeId(name),
        description=NodeDescription(hostname=name),
        role=Role.WORKER if votes is None else Role.MANAGER,
        status=NodeStatus(
            state=state, message=format_restarting_message(1e9) if state is NodeState.DISCONNECTED else ""
        ),
        manager_status=None if votes is None else ManagerStatus(leader=leads, reachability=reachability),
    )


def test_upgrade_tries_last_working_ssh_target_before_guessing_from_other_nodes() -> None:
    remembered = {NodeId("w1"): "bob@alias:2222"}
    assert list_ssh_targets(node("w1"), remembered, "") == ["bob@alias:2222", "w1", "bob@w1:2222"]
    assert list_ssh_targets(node("w2"), remembered, "") == ["w2", "bob@w2:2222"]
    assert list_ssh_targets(node("w1"), remembered, "root")[0] == "root@alias:2222"
    assert list_ssh_targets(node("w1"), {}, "") == ["w1"]


def test_node_is_not_considered_upgraded_while_interrupted_upgrade_has_left_previous_release() -> None:
    fleet = NodeUpgrader(user="", package="", report=print, unlock_key="")
    same = replace(INSTALLED, kind="deb", release=fleet._release.digest, runs=fleet._release.digest)
    fleet._hosts[NodeId("w1")] = RemoteHost("w1"), same
    assert fleet.is_node_upgraded(node("w1"))
    fleet._hosts[NodeId("w1")] = RemoteHost("w1"), replace(same, has_previous=True)
    assert not fleet.is_node_upgraded(node("w1"))
    assert not fleet.is_node_upgraded(node("w1", state=NodeState.DOWN))


@pytest.mark.parametrize(("runs", "expected"), [("previous", True), ("unknown", True), ("another", False)])
def test_leftover_previous_release_is_used_for_rollback_unless_node_runs_different_one(
    tmp_path: Path, runs: str, expected: bool
) -> None:
    package = tmp_path / "lib/python3.11/site-packages/swarmbus"
    package.mkdir(parents=True)
    digest = {"previous": remote_upgrade.compute_package_digest(package), "unknown": ""}.get(runs, runs)
    assert remote_upgrade.has_previous_release({"owner": [os.geteuid()], "runs": digest}, tmp_path) is expected


def test_upgrade_order_puts_workers_first_and_leader_last() -> None:
    pending = [node("m1", votes=True, leads=True), node("m2", votes=True), node("w1")]
    order = [each.id for each in sorted(pending, key=upgrade_sort_key)]
    assert order == ["w1", "m2", "m1"]


def test_unreachable_manager_blocks_manager_upgrade_but_not_worker_upgrade() -> None:
    unreachable = node("m2", votes=False)
    assert "m2 cannot vote, so m1 must keep running" in find_restart_blocker(
        node("m1", votes=True), [unreachable, node("w1")]
    )
    assert (
        find_restart_blocker(node("m1", votes=True), [node("m2", votes=True), node("w1", state=NodeState.DOWN)]) == ""
    )
    assert find_restart_blocker(node("w1"), [unreachable]) == ""


@pytest.mark.parametrize(("state", "status_label"), [(NodeState.DOWN, "down"), (NodeState.DISCONNECTED, "restarting")])
def test_unavailable_node_is_not_upgraded(state: NodeState, status_label: str) -> None:
    assert f"w1 is {status_label}: recover it first" in find_restart_blocker(node("w1", state=state), [])


@pytest.mark.parametrize(
    ("running", "expected"),
    [
        (replace(INSTALLED, kind="checkout"), "runs from a checkout"),
        (replace(INSTALLED, kind="system"), "not installed in a virtual environment"),
        (replace(INSTALLED, kind="deb"), "pass the new package with --package"),
        (replace(INSTALLED, system=INSTALLED.system._replace(libc="musl")), "no packages are available"),
    ],
)
def test_upgrade_reports_blocking_problem_with_fix_unless_release_is_already_installed(
    running: RunningNode, expected: str
) -> None:
    assert expected in find_upgrade_blocker(running, NEW)
    assert find_upgrade_blocker(replace(running, release="new"), NEW) == ""


OLD_PYTHON = replace(INSTALLED, system=INSTALLED.system._replace(python=(3, 11)), host_python=(3, 11))


@pytest.mark.parametrize(
    ("running", "expected"),
    [
        (replace(OLD_PYTHON, kind="checkout"), "cannot replace the Python of a checkout"),
        (replace(OLD_PYTHON, kind="system", release="new"), "uses the system's packages"),
        (replace(OLD_PYTHON, uses_system_packages=True), "uses the system's packages"),
        (replace(OLD_PYTHON, compiled=frozenset({"numpy", "msgspec"})), "compiled for the old one: numpy. Uninstall"),
        (replace(OLD_PYTHON, system=OLD_PYTHON.system._replace(libc="musl")), "no packages are available"),
    ],
)
def test_upgrade_is_blocked_when_old_python_cannot_be_replaced(running: RunningNode, expected: str) -> None:
    why = find_upgrade_blocker(running, replace(NEW, packages=frozenset({"msgspec"})))
    assert why.startswith("the node runs on Python 3.11, but this version needs Python 3.15")
    assert expected in why


def test_old_python_is_replaced_by_that_of_host_or_else_by_upload() -> None:
    assert find_upgrade_blocker(replace(OLD_PYTHON, compiled=frozenset({"backports-zstd"})), NEW) == ""
    assert (OLD_PYTHON.needs_python_upload, OLD_PYTHON.target_system.python) == (True, (3, 15))
    newer_host = replace(OLD_PYTHON, host_python=(3, 16))
    assert (newer_host.needs_python_upload, newer_host.target_system.python) == (False, (3, 16))
    assert not replace(OLD_PYTHON, kind="deb").needs_python_upload


def test_systemd_node_is_skipped_without_restart_permission() -> None:
    running = replace(INSTALLED, unit="swarmbus.service", may_restart=False)
    for release in ("old", "new"):
        assert "runs as the systemd unit swarmbus.service" in find_upgrade_blocker(
            replace(running, release=release), NEW
        )
    assert find_upgrade_blocker(replace(running, release="new", runs="new"), NEW) == ""


def test_upgrade_is_not_blocked_for_compatible_release() -> None:
    assert find_upgrade_blocker(INSTALLED, NEW) == ""
    assert find_upgrade_blocker(replace(INSTALLED, kind="deb"), replace(NEW, has_package=True)) == ""


def test_restart_after_upgrade_keeps_command_line_options_except_join_flags() -> None:
    given = [
        "--detach",
        "-d",
        "x",
        "--join-token",
        "t",
        "--join-token-file=f",
        "--force-new-cluster",
        "--hostname",
        "n",
    ]
    assert remote_upgrade.without_join_options(given) == ["-d", "x", "--hostname", "n"]


def test_installed_packages_are_compared_by_content_ignoring_bytecode(tmp_path: Path) -> None:
    local, remote = tmp_path / "here", tmp_path / "there"
    for packages, text in ((local, "new"), (remote, "old")):
        (packages / "yaml" / "__pycache__").mkdir(parents=True)
        (packages / "yaml" / "__init__.py").write_text("same")
        (packages / "yaml" / "__pycache__" / "made.pyc").write_text(text)
        (packages / "zmq.py").write_text("same")
        (packages / "attr.py").write_text(text)
    same = [
        path.name
        for path in local.iterdir()
        if remote_upgrade.compute_package_digest(path) == remote_upgrade.compute_package_digest(remote / path.name)
    ]
    assert sorted(same) == ["yaml", "zmq.py"]
    assert remote_upgrade.compute_package_digest(local / "msgspec") == ""


def test_node_discovery_identifies_node_by_id_in_its_certificate() -> None:
    def certificate(name: str) -> str:
        text = base64.encodebytes(b"\x30\x82" + name.encode() + b"\x00" * 60).decode()
        return f"-----BEGIN CERTIFICATE-----\n{text}-----END CERTIFICATE-----\n"

    own = certificate("q7joa3n0k4ra2h4zl6e4w3c9p") + certificate("the authority")
    assert discovery.certificate_has_node_id(own, "q7joa3n0k4ra2h4zl6e4w3c9p")
    assert not discovery.certificate_has_node_id(own, "another")
    assert not discovery.certificate_has_node_id("", "another")


def test_node_needs_upgrade_when_dependency_differs_in_same_release() -> None:
    fleet = NodeUpgrader(user="", package="", report=print, unlock_key="")
    same = replace(INSTALLED, release=fleet._release.digest, runs=fleet._release.digest)
    code = frozenset(name for name in fleet._dependency_digests if not name.endswith(".dist-info"))
    assert "cryptography" in code
    for running, is_done in (
        (replace(same, held=code), True),
        (replace(same, held=code - {"cryptography"}), False),
        (replace(same, held=code, runs_former_python=True), False),
        (replace(same, kind="deb"), True),
    ):
        fleet._hosts[NodeId("w1")] = RemoteHost("w1"), running
        assert fleet.is_node_upgraded(node("w1")) is is_done


@pytest.mark.parametrize("hostname", ["other@build.test:2222", "build.test:2222", "-oProxyCommand=x", "localhost"])
def test_reported_host_name_cannot_choose_ssh_user_port_or_option(hostname: str) -> None:
    assert list_ssh_targets(node(hostname), {}, "") == []


def test_rolling_upgrade_cannot_skip_previous_version() -> None:
    manager, worker, down = node("m", votes=True), node("w"), node("d", state=NodeState.DOWN)
    assert "upgrade m to 0.5.0 first" in find_version_blocker([manager, worker], {"m", "w"})
    engine = EngineDescription(plugins=("Gateway/sites",))
    manager = replace(manager, description=replace(manager.description, engine=engine))
    assert "upgrade w to 0.5.0 first" in find_version_blocker([manager, worker], {"m"})
    assert find_version_blocker([manager, worker, down], {"m", "w"}) == ""
