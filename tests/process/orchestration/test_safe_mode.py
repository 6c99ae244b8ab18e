"""An admin can find and remove an object that makes the dispatcher fail, and running tasks don't notice."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.client.build import service_spec
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.issues import SAFE_MODE_ID
from tests.support.nodes.planted_bugs import BUG_LABEL, copy_with_bugs
from tests.support.nodes.swarm import READY_S, Swarm, SwarmNode, run_swarmctl, send
from tests.support.nodes.timers import REAL_TIMERS, Timers
from tests.support.waiting import scaled, wait_until

SAFE_MODE_S = 5 * READY_S
SHORT_STALLS = {
    "swarmbus.dispatcher.shell.failure_monitor:BLOCKED_CPU_MAX_S": 4.0,
    "swarmbus.dispatcher.shell.failure_monitor:PASS_CPU_MAX_S": 5.0,
    "swarmbus.supervisor.core.child:UNRESPONSIVE_FIRST_S": scaled(2.0),
}
"""A stall still lasts long enough to be logged, and to cost the leadership."""
LONG_PAUSE = {"swarmbus.dispatcher.core.safe_mode:PAUSE_FIRST_S": 600.0}
"""After the pause, the dispatcher tries normal mode again, and a test's next command would meet the failure."""
pytestmark = [pytest.mark.timeout(3 * SAFE_MODE_S), pytest.mark.crashes("ZeroDivisionError")]


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return copy_with_bugs(tmp_path_factory.mktemp("bugs"))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as swarm:
        yield swarm


def start_managers(
    cluster: Swarm, source: Path, count: int, timers: Timers = SHORT_STALLS | LONG_PAUSE
) -> list[SwarmNode]:
    """Start managers, and a service named web whose tasks must keep running."""
    nodes: list[SwarmNode] = []
    for number in range(1, count + 1):
        node = cluster.joining(f"n{number}", role="manager") if nodes else cluster.node("n1")
        node.source, node.was_killed, node.timers = source, True, timers
        nodes.append(node.start())
    with nodes[0].client() as client:
        client.services.create(service_spec("web", driver="process", command=("sleep", "86400"), replicas=count))
        client.services.wait("web")
    return nodes


def web_tasks(node: SwarmNode) -> set[tuple[object, ...]]:
    with node.client() as client:
        web = client.services.get("web").id
        tasks = [task for task in client.tasks.list() if task.service_id == web]
    assert all(Path(f"/proc/{task.status.pid}").exists() for task in tasks)
    return {(task.id, task.node_id, task.status.pid, task.status.state, task.desired_state) for task in tasks}


def create_harmful_service(node: SwarmNode, bug: str) -> None:
    with node.client() as client:
        client.services.create(service_spec("harmful", driver="fake", labels={BUG_LABEL: bug}))


def count_lines(node: SwarmNode, event: str) -> int:
    return sum(event in line for line in tuple(node.lines))


def wait_for_safe_mode(nodes: list[SwarmNode], *, kill_stalled: bool = False) -> None:
    """Wait until the leader reports safe mode. A stalled dispatcher exits by itself, unless the test kills it first."""
    killed = {node.name: count_lines(node, "dispatcher stalled") for node in nodes}

    def is_in_safe_mode() -> bool:
        for node in nodes if kill_stalled else ():
            if (stalls := count_lines(node, "dispatcher stalled")) > killed[node.name]:
                killed[node.name] = stalls
                node.kill_process("dispatcher")
        if not any(count_lines(node, "safe mode started") for node in nodes):
            return False
        try:
            with nodes[0].client() as client:
                return [issue.id for issue in client.issues.list()] == [SAFE_MODE_ID]
        except SwarmError:
            return False

    wait_until(is_in_safe_mode, "the leader is in safe mode", SAFE_MODE_S)


def remove_and_recover(node: SwarmNode, before: set[tuple[object, ...]]) -> None:
    """Remove the harmful service, and check that the cluster works again with the tasks that it had before."""
    assert BUG_LABEL in node.swarmctl("service", "inspect", "--json", "harmful")
    assert web_tasks(node) == before
    node.swarmctl("service", "rm", "harmful")
    with node.client() as client:
        client.services.create(service_spec("after", driver="fake"))
        client.services.wait("after", timeout_s=scaled(SAFE_MODE_S))
        wait_until(lambda: all(each.status.state is NodeState.READY for each in client.nodes.list()), "nodes are ready")
        assert not [issue for issue in client.issues.list() if issue.id == SAFE_MODE_ID]
        assert [task.status.state for task in client.tasks.list()] == [TaskState.RUNNING] * (len(before) + 1)
    assert web_tasks(node) == before


@pytest.mark.parametrize(
    ("bug", "kill_stalled"),
    [("stall", True), *((bug, False) for bug in ("stall", "crash", "memory", "deadlock", "endless pass"))],
)
def test_safe_mode_identifies_service_that_crashes_dispatcher_of_single_manager(
    cluster: Swarm, source: Path, bug: str, kill_stalled: bool
) -> None:
    (node,) = start_managers(cluster, source, 1, LONG_PAUSE if kill_stalled else SHORT_STALLS | LONG_PAUSE)
    before = web_tasks(node)
    create_harmful_service(node, bug)
    wait_for_safe_mode([node], kill_stalled=kill_stalled)
    assert "suspects='service harmful'" in node.wait_log("safe mode started")
    assert "`swarmctl service rm harmful`" in node.swarmctl("why")
    assert "while processing service harmful" in node.swarmctl("why", "web")
    remove_and_recover(node, before)


def test_stalled_dispatcher_is_replaced_with_real_timers(cluster: Swarm, source: Path) -> None:
    (node,) = start_managers(cluster, source, 1, REAL_TIMERS)
    create_harmful_service(node, "stall")
    assert "suspects='service harmful'" in node.wait_log("dispatcher stalled")
    assert "dispatcher" in node.wait_log("process died", SAFE_MODE_S)
    node.kill()  # The next dispatcher stalls too, so it would ignore SIGTERM.


@pytest.mark.parametrize("bug", ["crash", "stall"])
def test_safe_mode_survives_leader_change(cluster: Swarm, source: Path, bug: str) -> None:
    nodes = start_managers(cluster, source, 3)
    before = web_tasks(nodes[0])
    create_harmful_service(nodes[0], bug)
    wait_for_safe_mode(nodes)
    leader = cluster.leader()
    others = [node for node in nodes if node is not leader]
    leader.stop()
    wait_for_safe_mode(others)
    assert "`swarmctl service rm harmful`" in others[0].swarmctl("why")
    leader.start(wait=False)
    remove_and_recover(others[0], before)


def test_safe_mode_starts_when_dispatcher_is_killed_repeatedly_without_known_cause(
    cluster: Swarm, source: Path
) -> None:
    (node,) = start_managers(cluster, source, 1)
    before = web_tasks(node)
    create_harmful_service(node, "kill")
    wait_for_safe_mode([node])
    assert "swarmctl events" in node.swarmctl("why")
    assert "harmful" in node.swarmctl("events", "--since", "1h", "--no-follow")
    remove_and_recover(node, before)


def test_safe_mode_rejects_read_request_that_hangs_dispatcher(cluster: Swarm, source: Path) -> None:
    (node,) = start_managers(cluster, source, 1)
    before = web_tasks(node)
    create_harmful_service(node, "read stall")

    def is_rejected() -> bool:
        return (
            "disabled in safe mode" in run_swarmctl("-s", node.control_socket, "volume", "ls", timeout_s=READY_S).stderr
        )

    wait_until(is_rejected, "the read is rejected", SAFE_MODE_S)
    remove_and_recover(node, before)


def test_safe_mode_ends_automatically_after_false_alarm(cluster: Swarm, source: Path) -> None:
    (node,) = start_managers(cluster, source, 1, SHORT_STALLS)
    before = web_tasks(node)
    while not count_lines(node, "safe mode started"):
        seen = count_lines(node, "dispatcher started acting as leader")
        node.kill_process("dispatcher")
        wait_until(
            lambda seen=seen: (
                count_lines(node, "dispatcher started acting as leader") > seen
                or count_lines(node, "safe mode started")
            ),  # type: ignore[misc]
            "the dispatcher has restarted",
        )
    node.wait_log("dispatcher left safe mode")
    assert node.swarmctl("exec", "web.1", "echo", "running") == "running\n"
    assert web_tasks(node) == before


def test_dispatcher_paused_by_sigstop_does_not_trigger_safe_mode(cluster: Swarm, source: Path) -> None:
    nodes = start_managers(cluster, source, 3, REAL_TIMERS)

    def count_elections() -> int:
        return sum(count_lines(node, "became leader") for node in nodes)

    for _ in range(6):
        leader = cluster.leader()
        handovers = count_lines(leader, "dispatcher is unresponsive")
        elections = count_elections()
        pid = leader.kill_process("dispatcher", signal.SIGSTOP)
        wait_until(
            lambda leader=leader, handovers=handovers: count_lines(leader, "dispatcher is unresponsive") > handovers,  # type: ignore[misc]
            "the handover starts",
        )
        wait_until(lambda elections=elections: count_elections() > elections, "another manager leads")
        send(pid, signal.SIGCONT)
    assert not any(count_lines(node, "dispatcher stalled") + count_lines(node, "safe mode") for node in nodes)
