"""Tests for the findings of ``supervisor doctor``."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from swarmbus.cli.doctor import host, network
from swarmbus.cli.doctor.checks import (
    check_certificate_validity,
    check_manager_count,
    check_node_processes,
    check_raft_status,
)
from swarmbus.cli.doctor.findings import DiagnosticFinding, FindingSeverity, format_findings
from swarmbus.cli.doctor.volumes import check_node_pinned_tasks, volume_problems_to_findings
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.messages.store import Member, RaftStatus
from swarmbus.kit.messages.supervise import ProcessStatus, StatusReply
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import ClusterId, LocalVolumeId, NodeId
from swarmbus.kit.model.objects import LocalVolume, ManagerPeer
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.status.node_status_messages import DUPLICATE_NODE_HINT, TWO_MACHINES
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.hosts.ports import free_remote_api


def levels(findings: Iterator[DiagnosticFinding]) -> list[FindingSeverity]:
    return [each.level for each in findings]


def worst(findings: Iterator[DiagnosticFinding]) -> FindingSeverity:
    found = set(levels(findings))
    return next(
        level for level in (FindingSeverity.PROBLEM, FindingSeverity.WARNING, FindingSeverity.FINE) if level in found
    )


def status(*processes: ProcessStatus, state: str = "ready") -> StatusReply:
    return StatusReply(
        node_id=NodeId("n"),
        cluster_id=ClusterId("c"),
        role=Role.MANAGER,
        state=state,
        pid=1,
        remote_addr="127.0.0.1:4242",
        control_socket="/c",
        processes=processes,
    )


def process(name: str, state: str = "ready", restarts: int = 0) -> ProcessStatus:
    return ProcessStatus(process=name, pid=2, state=state, restarts=restarts, since=0.0)


def test_doctor_reports_duplicate_node_identity() -> None:
    found = next(
        check_node_processes(replace(status(process("agent")), problem=f"{TWO_MACHINES}: 10.0.0.1 and 10.0.0.2"))
    )
    assert (found.level, found.remedy) == (FindingSeverity.PROBLEM, DUPLICATE_NODE_HINT)


def test_every_manager_reports_member_with_stale_state_in_doctor_output() -> None:
    members = tuple(Member(node_id=NodeId(name), raft_addr=name, is_older=name == "b") for name in "abc")
    for queried in "ab":
        status = RaftStatus(
            node_id=NodeId(queried),
            state="follower",
            term=2,
            commit_index=9,
            applied_index=9,
            version=7,
            leader=None,
            members=members,
        )
        found = list(check_raft_status(status))
        assert [each.level for each in found] == [FindingSeverity.PROBLEM] * 2, "it also has no leader"
        assert found[0].what.startswith("this manager has stale" if queried == "b" else "manager b has stale")
    assert levels(check_raft_status(replace(status, members=members[:1], leader=NodeId("a")))) == [FindingSeverity.FINE]


def test_doctor_reports_state_directory_accessible_to_other_users(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    assert next(iter(host.check_state_directory(tmp_path))).level is FindingSeverity.FINE, (
        "no warning is expected, because a starting node restricts the directory"
    )
    (tmp_path / "certificates").mkdir()
    found = next(iter(host.check_state_directory(tmp_path)))
    assert (found.level, found.remedy) == (FindingSeverity.PROBLEM, f"chmod 700 {tmp_path}")
    for mode in (0o700, 0o711):  # 0o711 lets tasks of other users reach their own files
        tmp_path.chmod(mode)
        assert next(iter(host.check_state_directory(tmp_path))).level is FindingSeverity.FINE


def test_doctor_reports_node_key_readable_by_other_users(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "certificates").mkdir()
    key = tmp_path / "certificates" / "swarm-node.key"
    key.write_text("secret")
    key.chmod(0o644)
    assert any(
        each.level is FindingSeverity.PROBLEM and str(key) in each.what for each in host.check_state_directory(tmp_path)
    )


def test_doctor_accepts_missing_state_directory(tmp_path: Path) -> None:
    assert next(iter(host.check_state_directory(tmp_path / "a" / "b"))).level is FindingSeverity.FINE


def test_doctor_reports_state_directory_that_is_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert worst(host.check_state_directory(tmp_path / "file")) is FindingSeverity.PROBLEM


def test_disk_check_leaves_no_files(tmp_path: Path) -> None:
    assert "durable write" in next(iter(host.check_fsync_latency(tmp_path, SystemClock()))).what
    assert list(tmp_path.iterdir()) == []


def test_doctor_reports_unwritable_disk() -> None:
    assert worst(host.check_fsync_latency(Path("/proc"), SystemClock())) is FindingSeverity.PROBLEM


@contextlib.contextmanager
def fake_engine(path: Path, response: bytes) -> Iterator[None]:
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()

        def serve() -> None:
            line, _ = server.accept()
            with line:
                line.recv(1000)
                line.sendall(response)

        thread = threading.Thread(target=serve)
        thread.start()
        yield
        thread.join()


@pytest.mark.parametrize(
    ("response", "level"),
    [
        (b"HTTP/1.0 200 OK\r\n\r\nOK", FindingSeverity.FINE),
        (b"HTTP/1.0 404 no\r\n\r\n", FindingSeverity.PROBLEM),
        (b"", FindingSeverity.PROBLEM),
    ],
)
def test_engine_check_requires_valid_engine_response(tmp_path: Path, response: bytes, level: FindingSeverity) -> None:
    with fake_engine(tmp_path / "e", response):
        assert worst(host.check_container_engine(f"unix://{tmp_path}/e")) is level


def test_doctor_accepts_missing_docker_engine_but_reports_unresponsive_one(tmp_path: Path) -> None:
    assert worst(host.check_container_engine(f"unix://{tmp_path}/none")) is FindingSeverity.FINE
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / "dead"))
    assert worst(host.check_container_engine(f"unix://{tmp_path}/dead")) is FindingSeverity.PROBLEM


def test_port_in_use_is_reported_with_its_process() -> None:
    ports = derive_node_ports(free_remote_api())
    assert worst(network.check_ports_available(ports)) is FindingSeverity.FINE
    with socket.create_server(("127.0.0.1", ports.join.port)):
        (found,) = network.check_ports_available(ports)
    assert found.level is FindingSeverity.PROBLEM
    assert str(ports.join.port) in found.what
    assert "process" in found.what


def test_unavailable_published_port_is_reported_with_cause() -> None:
    held = network.build_published_port_warning(
        PortProblem(port="8080/tcp", cause="another program listens at this port", is_closed=True)
    )
    assert "stop the process" in held.remedy
    assert "4240/tcp" in network.build_published_port_warning(PortProblem(port="80/tcp", cause="timed out")).remedy
    assert "behind NAT" in network.build_published_port_warning(PortProblem(port="80/tcp", cause="timed out")).remedy
    assert (held.level, "8080/tcp" in held.what, "another program" in held.what) == (
        FindingSeverity.WARNING,
        True,
        True,
    )
    assert "log" in network.build_published_port_warning(PortProblem(cause="a worker ended")).remedy


def test_doctor_warns_on_loopback_address_and_reports_unresolvable_hostname() -> None:
    assert worst(network.check_advertise_address("127.0.0.1:4242", "", ())) is FindingSeverity.WARNING
    assert (
        worst(network.check_advertise_address("127.0.0.1:4242", "no-such-name.invalid:4242", ()))
        is FindingSeverity.PROBLEM
    )


@pytest.mark.parametrize(
    ("skew_s", "level", "expected"),
    [
        (0.2, FindingSeverity.FINE, "ahead of"),
        (-5.0, FindingSeverity.WARNING, "behind"),
        (60.0, FindingSeverity.PROBLEM, "ahead of"),
        (-3600.0, FindingSeverity.PROBLEM, "behind"),
    ],
)
def test_clock_skew_severity_increases_with_skew(skew_s: float, level: FindingSeverity, expected: str) -> None:
    found = network.check_clock_skew("10.0.0.1:4242", skew_s)
    assert found.level is level
    assert expected in found.what


@pytest.mark.parametrize(
    ("now", "level"),
    [
        (50.0, FindingSeverity.PROBLEM),
        (150.0, FindingSeverity.FINE),
        (185.0, FindingSeverity.WARNING),
        (200.0, FindingSeverity.PROBLEM),
    ],
)
def test_doctor_checks_certificate_validity_period_against_current_time(now: float, level: FindingSeverity) -> None:
    identity = SimpleNamespace(role="swarm-worker", node_id="n", not_before=100.0, not_after=200.0)
    assert check_certificate_validity(identity, now).level is level  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("number", "level"),
    [
        (1, FindingSeverity.WARNING),
        (2, FindingSeverity.WARNING),
        (3, FindingSeverity.FINE),
        (4, FindingSeverity.WARNING),
        (5, FindingSeverity.FINE),
    ],
)
def test_doctor_rates_manager_count_by_fault_tolerance(number: int, level: FindingSeverity) -> None:
    peers = tuple(ManagerPeer(node_id=NodeId(str(each)), addr="10.0.0.1:4242") for each in range(number))
    assert levels(check_manager_count(peers)) == [level]


def test_restarting_missing_and_locked_processes_are_reported() -> None:
    assert worst(check_node_processes(status(process("raft"), process("ca")))) is FindingSeverity.FINE
    assert worst(check_node_processes(status(process("raft", restarts=5)))) is FindingSeverity.WARNING
    assert worst(check_node_processes(status(process("raft", state="backing-off")))) is FindingSeverity.WARNING
    (locked,) = check_node_processes(status(process("raft", state="stopped"), state="locked"))
    assert (locked.level, "unlock" in locked.remedy) == (FindingSeverity.PROBLEM, True)


def test_summary_line_counts_problems() -> None:
    wrong = DiagnosticFinding(about="disk", level=FindingSeverity.PROBLEM, what="full", remedy="make room")
    text = "\n".join(format_findings([wrong]))
    assert "→ make room" in text
    assert text.endswith("1 problem, 0 warnings")
    assert list(format_findings([]))[-1] == "no problems found"


def test_doctor_reports_unreachable_volume_with_suggested_fix() -> None:
    problem = VolumeProblem(volume="data", node="n2", what="db.1 waits for node n2", remedy="start n2", since=1.0)
    [found] = volume_problems_to_findings([problem])
    assert (found.level, found.remedy) == (FindingSeverity.WARNING, "start n2")
    assert found.what.startswith("db.1 waits for node n2 since 1970-")


def test_doctor_lists_pinned_volumes_only_when_services_use_them() -> None:
    def entry(name: str, *used_by: str, pinned: bool = True) -> LocalVolumeEntry:
        held, node = HeldVolume(name=name), NodeId("n")
        return LocalVolumeEntry(
            volume=LocalVolume(id=LocalVolumeId(f"n//{name}"), node_id=node, held=held, kept=pinned), used_by=used_by
        )

    found = check_node_pinned_tasks(
        [entry("data", "db.1"), entry("old"), entry("cache", "web", pinned=False)], {NodeId("n"): "alpha"}
    )
    assert [(each.level, each.what.partition(") ")[0]) for each in found] == [
        (
            FindingSeverity.FINE,
            "pinned to their volumes: db.1 on alpha (data). To unpin a cache, set volume-pin=no on the mount",
        )
    ]
    many = [entry(f"v{number}", f"s{number}") for number in range(12)]
    [found] = check_node_pinned_tasks(many, {})
    assert "; s9 on n (v9); and 2 more" in found.what
