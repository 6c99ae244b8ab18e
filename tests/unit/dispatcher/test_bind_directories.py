"""Tests that the leader never lets a node create a directory whose data a service had on another node."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.local_volumes import build_missing_directory_error
from swarmbus.dispatcher.core.control import nodes
from swarmbus.dispatcher.core.local_volumes import bind_directories
from swarmbus.dispatcher.core.sessions.assignments import AssignmentsBuilder
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import RemoveNodeRequest
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    Global,
    Mount,
    ReplicatedJob,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import NodeState, RestartCondition, TaskState
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from swarmbus.kit.state.transaction import build_remove_op
from tests.support.components.user_requests import annotate
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

PATH = "/srv/data"


class Hosts(MemorySwarm):
    """A cluster whose agents create a bind mount's directory unless the assignment requires it."""

    def __init__(self, count: int) -> None:
        super().__init__(count, history=1)
        self.directories: defaultdict[str, set[str]] = defaultdict(set)

    def report_task_statuses(self, node: NodeId, updates: list[StatusUpdate]) -> list[TaskId]:
        assigned = {each.task.id: each for each in AssignmentsBuilder(node, self.state).next_message(self.state).tasks}
        checked = []
        for update in updates:
            task, status = assigned[update.task_id].task, update.status
            (mount,) = self.state.spec(task.service_id, task.spec_version).task.container.mounts
            path = mount.source.replace("{{.Task.Slot}}", str(task.slot)).rstrip("/")
            if status.state in {TaskState.READY, TaskState.RUNNING} and path not in self.directories[node]:
                if mount.source in assigned[task.id].used_directories:
                    last = assigned[task.id].required_directories.get(mount.source, "")
                    error = str(build_missing_directory_error(path, last))
                    status = replace(status, state=TaskState.REJECTED, error=error)
                else:
                    self.directories[node].add(path)
            checked.append(replace(update, status=status))
        return super().report_task_statuses(node, checked)

    def start(self, spec: ServiceSpec) -> list[str]:
        self.create_service(spec)
        return self.locate(spec.annotations.name)

    def locate(self, name: str = "web") -> list[str]:
        """Wait, and return the node of each running task."""
        self.advance_time(120)
        return [task.node_id for task in self.running(name)]

    def count_directories(self) -> int:
        return sum(map(len, self.directories.values()))


def binding(source: str = PATH, *, read_only: bool = False, **fields: Any) -> ServiceSpec:
    mount = Mount(source=source, target="/data", create_mountpoint=True, read_only=read_only)
    container = ContainerSpec(command=("db",), mounts=(mount,))
    return a_service_spec(task=TaskSpec(driver="process", container=container), **fields)


@pytest.mark.parametrize("source", [PATH, "/srv/{{.Task.Slot}}"])
@pytest.mark.parametrize("event", ["nothing", "node removed", "new leader", "scaled to 0", "deployed again"])
def test_service_does_not_start_on_new_directory(event: str, source: str) -> None:
    hosts = Hosts(3)
    (first,) = hosts.start(binding(source))
    if event == "scaled to 0":
        hosts.scale("web", 0)
    elif event == "deployed again":
        hosts.remove_service("web")
    hosts.settle()
    hosts.lose_node(first)
    if event == "scaled to 0":
        hosts.scale("web", 1)
    elif event == "deployed again":
        hosts.create_service(binding(f"{source}/"))
    elif event != "nothing":
        hosts.write(*nodes.remove_node(hosts.state, RemoveNodeRequest(node_id=first, force=True), None, hosts.now).ops)
        hosts.advance_time(60)
    if event == "new leader":
        hosts.become_leader()
    assert hosts.locate() == []
    assert hosts.count_directories() == 1


def test_running_service_of_earlier_release_is_recorded() -> None:
    hosts = Hosts(2)
    (first,) = hosts.start(binding())
    hosts.depose()
    hosts.write(*map(build_remove_op, list(hosts.state.resources.values())))
    hosts.lose_node(first)
    hosts.become_leader()
    assert hosts.locate() == []


@pytest.mark.parametrize("attempts", [0, 2])
def test_task_finds_node_with_copy_and_stays_there(attempts: int) -> None:
    hosts = Hosts(9)
    (first,) = hosts.start(binding(restart=RestartPolicy(max_attempts=attempts)))
    hosts.lose_node(first)
    assert hosts.locate() == []
    hosts.directories["n8"].add(PATH)
    assert hosts.locate() == ["n8"]
    hosts.set_node_state(first, NodeState.READY)
    hosts.responsive_nodes.add(first)
    hosts.end_task(hosts.running()[0], TaskState.FAILED)
    assert hosts.locate() == ["n8"]


@pytest.mark.parametrize("spec", [binding(replicas=2), binding(mode=Global()), binding("/srv/{{.Node.ID}}")])
def test_tasks_with_own_directory_on_each_node_create_it(spec: ServiceSpec) -> None:
    hosts = Hosts(2)
    before = hosts.start(spec)
    for name in ("n3", "n4"):
        hosts.add_node(name)
    for name in ("n1", "n2"):
        hosts.lose_node(name)
    assert len(hosts.locate()) == len(before)


@pytest.mark.parametrize("source", [PATH, "/srv/{{.Task.Slot}}"])
def test_scaling_creates_directories_and_returns_to_original_replica(source: str) -> None:
    hosts = Hosts(3)
    first = hosts.start(binding(source))
    hosts.scale("web", 4)
    assert len(set(hosts.locate())) == 3
    hosts.scale("web", 1)
    assert hosts.locate() == first


@pytest.mark.parametrize(("stack", "is_started"), [("shop", False), ("blog", True)])
def test_renamed_service_needs_directory_of_its_predecessor(stack: str, is_started: bool) -> None:
    hosts = Hosts(2)
    (first,) = hosts.start(replace(binding(), annotations=annotate("shop_db")))
    hosts.remove_service("shop_db")
    hosts.settle()
    hosts.lose_node(first)
    assert bool(hosts.start(replace(binding(), annotations=annotate(f"{stack}_postgres")))) is is_started


@pytest.mark.parametrize("is_apart", [False, True])
def test_service_joins_directory_of_its_stack_unless_it_is_placed_elsewhere(is_apart: bool) -> None:
    hosts = Hosts(2)
    (first,) = hosts.start(replace(binding(), annotations=annotate("shop_web")))
    spec = replace(binding(), annotations=annotate("shop_worker"))
    placement = replace(spec.task.placement, constraints=(f"node.id!={first}",) * is_apart)
    (second,) = hosts.start(replace(spec, task=replace(spec.task, placement=placement)))
    assert (first != second) is is_apart


def test_new_path_is_created_on_any_node() -> None:
    hosts = Hosts(2)
    hosts.lose_node(*hosts.start(binding()))
    hosts.update_service("web", binding("/srv/new"))
    assert len(hosts.locate()) == 1


def test_one_off_task_runs_on_node_with_applications_directory() -> None:
    hosts = Hosts(3)
    first = hosts.start(binding())
    annotations = Annotations(name="run", labels={ONE_OFF_LABEL: "web"})
    hosts.create_service(replace(binding(mode=ReplicatedJob()), annotations=annotations))
    hosts.settle()
    assert [task.node_id for task in hosts.tasks("run")] == first


def test_node_with_writable_directory_leaves_only_after_service_has_moved() -> None:
    hosts = Hosts(2)
    (first,) = hosts.start(binding())
    hosts.start(binding("/etc/app", read_only=True, name="reader"))
    with pytest.raises(FailedPrecondition, match=r"has the data in /srv/data \(web\): make sure"):
        nodes.drain_and_demote_node(hosts.state, first, None, last_images="")
    hosts.lose_node(first)
    hosts.advance_time(60)
    with pytest.raises(FailedPrecondition, match=r"has the data in /srv/data \(web\)"):
        nodes.remove_node(hosts.state, RemoveNodeRequest(node_id=first), None, hosts.now)
    hosts.directories["n2" if first == "n1" else "n1"].add(PATH)
    assert hosts.locate()
    assert nodes.remove_node(hosts.state, RemoveNodeRequest(node_id=first), None, hosts.now).ops


def test_records_of_removed_services_are_limited() -> None:
    hosts = Hosts(1)
    for number in range(bind_directories.REMOVED_SERVICES_MAX + 2):
        hosts.create_service(binding(name=f"s{number}"))
        hosts.settle()
        hosts.remove_service(f"s{number}")
        hosts.settle()
    assert len(hosts.state.resources) == bind_directories.REMOVED_SERVICES_MAX
    assert bind_directories.DIRECTORIES.find(hosts.state, "s1") is None


@pytest.mark.parametrize("restart", [RestartPolicy(max_attempts=1), RestartPolicy(condition=RestartCondition.NONE)])
def test_task_waits_on_its_node_until_disk_is_back(restart: RestartPolicy) -> None:
    hosts = Hosts(2)
    (first,) = hosts.start(binding(restart=restart))
    hosts.scale("web", 0)
    hosts.settle()
    hosts.directories = defaultdict(set, {"n2" if first == "n1" else "n1": {PATH}})
    hosts.scale("web", 1)
    assert hosts.locate() == []
    hosts.directories[first].add(PATH)
    assert hosts.locate() == [first]
