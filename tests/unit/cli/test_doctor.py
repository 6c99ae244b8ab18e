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

from swarmbus.cli.doctor import host, network, volumes
from swarmbus.cli.doctor.checks import certificate_finding, manager_count_findings, process_findings, raft_findings
from swarmbus.cli.doctor.findings import Finding, Level, lines
from swarmbus.kit.bus.ports import node_ports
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
from tests.support.ports import free_remote_api


def levels(findings: Iterator[Finding]) -> list[Level]:
    return [each.level for each in findings]


def worst(findings: Iterator[Finding]) -> Level:
    found = set(levels(findings))
    return next(level for level in (Level.PROBLEM, Level.WARNING, Level.FINE) if level in found)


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


def test_duplicate_node_identity_is_problem() -> None:
    found = next(process_findings(replace(status(process("agent")), trouble=f"{TWO_MACHINES}: 10.0.0.1 and 10.0.0.2")))
    assert (found.level, found.mend) == (Level.PROBLEM, DUPLICATE_NODE_HINT)


def test_stale_manager_is_problem_on_every_manager() -> None:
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
        found = list(raft_findings(status))
        assert [each.level for each in found] == [Level.PROBLEM, Level.WARNING]
        assert found[0].what.startswith("this manager has stale" if queried == "b" else "manager b has stale")
    assert levels(raft_findings(replace(status, members=members[:1], leader=NodeId("a")))) == [Level.FINE]


def test_state_directory_accessible_to_others_is_problem(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    assert next(iter(host.state_findings(tmp_path))).level is Level.FINE, (
        "no warning is expected, because a starting node restricts the directory"
    )
    (tmp_path / "certificates").mkdir()
    found = next(iter(host.state_findings(tmp_path)))
    assert (found.level, found.mend) == (Level.PROBLEM, f"chmod 700 {tmp_path}")
    for mode in (0o700, 0o711):  # 0o711 lets tasks of other users reach their own files
        tmp_path.chmod(mode)
        assert next(iter(host.state_findings(tmp_path))).level is Level.FINE


def test_key_readable_by_others_is_problem(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "certificates").mkdir()
    key = tmp_path / "certificates" / "swarm-node.key"
    key.write_text("secret")
    key.chmod(0o644)
    assert any(each.level is Level.PROBLEM and str(key) in each.what for each in host.state_findings(tmp_path))


def test_missing_state_directory_is_fine(tmp_path: Path) -> None:
    assert next(iter(host.state_findings(tmp_path / "a" / "b"))).level is Level.FINE


def test_file_instead_of_state_directory_is_problem(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert worst(host.state_findings(tmp_path / "file")) is Level.PROBLEM


def test_disk_check_leaves_no_files(tmp_path: Path) -> None:
    assert "durable write" in next(iter(host.sync_findings(tmp_path, SystemClock()))).what
    assert list(tmp_path.iterdir()) == []


def test_unwritable_disk_is_problem() -> None:
    assert worst(host.sync_findings(Path("/proc"), SystemClock())) is Level.PROBLEM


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
    [(b"HTTP/1.0 200 OK\r\n\r\nOK", Level.FINE), (b"HTTP/1.0 404 no\r\n\r\n", Level.PROBLEM), (b"", Level.PROBLEM)],
)
def test_engine_check_requires_valid_engine_response(tmp_path: Path, response: bytes, level: Level) -> None:
    with fake_engine(tmp_path / "e", response):
        assert worst(host.engine_findings(f"unix://{tmp_path}/e")) is level


def test_missing_engine_is_fine_and_dead_engine_is_problem(tmp_path: Path) -> None:
    assert worst(host.engine_findings(f"unix://{tmp_path}/none")) is Level.FINE
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / "dead"))
    assert worst(host.engine_findings(f"unix://{tmp_path}/dead")) is Level.PROBLEM


def test_port_in_use_is_reported_with_its_process() -> None:
    ports = node_ports(free_remote_api())
    assert worst(network.free_port_findings(ports)) is Level.FINE
    with socket.create_server(("127.0.0.1", ports.join.port)):
        (found,) = network.free_port_findings(ports)
    assert found.level is Level.PROBLEM
    assert str(ports.join.port) in found.what
    assert "process" in found.what


def test_unavailable_published_port_is_reported_with_cause() -> None:
    held = network.port_finding(PortProblem(port="8080/tcp", cause="another program listens at this port"))
    assert (held.level, "8080/tcp" in held.what, "another program" in held.what) == (Level.WARNING, True, True)
    assert "log" in network.port_finding(PortProblem(cause="a worker ended")).mend


def test_loopback_address_is_warning_and_unresolvable_name_is_problem() -> None:
    assert worst(network.address_findings("127.0.0.1:4242", "", ())) is Level.WARNING
    assert worst(network.address_findings("127.0.0.1:4242", "no-such-name.invalid:4242", ())) is Level.PROBLEM


@pytest.mark.parametrize(
    ("skew_s", "level", "expected"),
    [
        (0.2, Level.FINE, "ahead of"),
        (-5.0, Level.WARNING, "behind"),
        (60.0, Level.PROBLEM, "ahead of"),
        (-3600.0, Level.PROBLEM, "behind"),
    ],
)
def test_clock_skew_severity_increases_with_skew(skew_s: float, level: Level, expected: str) -> None:
    found = network.skew_finding("10.0.0.1:4242", skew_s)
    assert found.level is level
    assert expected in found.what


@pytest.mark.parametrize(
    ("now", "level"), [(50.0, Level.PROBLEM), (150.0, Level.FINE), (185.0, Level.WARNING), (200.0, Level.PROBLEM)]
)
def test_certificate_finding_depends_on_current_time(now: float, level: Level) -> None:
    identity = SimpleNamespace(role="swarm-worker", node_id="n", not_before=100.0, not_after=200.0)
    assert certificate_finding(identity, now).level is level  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("number", "level"), [(1, Level.WARNING), (2, Level.WARNING), (3, Level.FINE), (4, Level.WARNING), (5, Level.FINE)]
)
def test_manager_count_is_rated_by_fault_tolerance(number: int, level: Level) -> None:
    peers = tuple(ManagerPeer(node_id=NodeId(str(each)), addr="10.0.0.1:4242") for each in range(number))
    assert levels(manager_count_findings(peers)) == [level]


def test_restarting_missing_and_locked_processes_are_reported() -> None:
    assert worst(process_findings(status(process("raft"), process("ca")))) is Level.FINE
    assert worst(process_findings(status(process("raft", restarts=5)))) is Level.WARNING
    assert worst(process_findings(status(process("raft", state="backing-off")))) is Level.WARNING
    (locked,) = process_findings(status(process("raft", state="stopped"), state="locked"))
    assert (locked.level, "unlock" in locked.mend) == (Level.PROBLEM, True)


def test_summary_line_counts_problems() -> None:
    wrong = Finding(about="disk", level=Level.PROBLEM, what="full", mend="make room")
    text = "\n".join(lines([wrong]))
    assert "→ make room" in text
    assert text.endswith("1 problem, 0 warnings")
    assert list(lines([]))[-1] == "no problems found"


def test_unreachable_volume_is_reported_with_remedy() -> None:
    problem = VolumeProblem(volume="data", node="n2", what="db.1 waits for node n2", mend="start n2", since=1.0)
    [found] = volumes.problem_findings([problem])
    assert (found.level, found.mend) == (Level.WARNING, "start n2")
    assert found.what.startswith("db.1 waits for node n2 since 1970-")


def test_pinned_volumes_are_listed_only_when_used() -> None:
    def entry(name: str, *used_by: str, pinned: bool = True) -> LocalVolumeEntry:
        held, node = HeldVolume(name=name), NodeId("n")
        return LocalVolumeEntry(
            volume=LocalVolume(id=LocalVolumeId(f"n//{name}"), node_id=node, held=held, kept=pinned), used_by=used_by
        )

    found = volumes.pinned_findings(
        [entry("data", "db.1"), entry("old"), entry("cache", "web", pinned=False)], {NodeId("n"): "alpha"}
    )
    assert [(each.level, each.what.partition(") ")[0]) for each in found] == [
        (Level.FINE, "pinned to their volumes: db.1 on alpha (data). To unpin a cache, set volume-pin=no on the mount")
    ]
    many = [entry(f"v{number}", f"s{number}") for number in range(12)]
    [found] = volumes.pinned_findings(many, {})
    assert "; s9 on n (v9) and 2 more" in found.what
