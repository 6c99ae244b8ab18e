"""The service that ``swarmctl run`` creates, and how the leader removes it."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.orchestrator.one_off_tasks import (
    CHECK_INTERVAL_S,
    CONNECT_TIMEOUT_S,
    DETACHED_RESULT_S,
    SCHEDULE_TIMEOUT_S,
    OneOffCleanupLoop,
)
from swarmbus.features.applications.core.one_off_command import build_one_off_command
from swarmbus.features.applications.detection.procfile import parse_procfile_command
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.one_off_spec import build_one_off_spec
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Mount,
    NetworkAttachmentConfig,
    Placement,
    PortConfig,
    Replicated,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.workloads.one_off_tasks import DETACHED_LABEL
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, expires_with_stack, expiry_label_value
from tests.support.simulated.convergence import MemorySwarm

RUN = "shop_run-1"


def web_spec(*, replicas: int = 1, placement: Placement = Placement(), **container: object) -> ServiceSpec:
    return ServiceSpec(
        annotations=Annotations(name="web", labels={STACK_LABEL: "shop"}),
        task=TaskSpec(driver="fake", container=ContainerSpec(**container), placement=placement),
        mode=Replicated(replicas=replicas),
    )


def start_one_off(swarm: MemorySwarm) -> Service:
    nodes = [task.node_id for task in swarm.running()]
    service = swarm.create_service(
        build_one_off_spec(swarm.service(), RUN, tuple(swarm.state.local_volumes.values()), nodes)
    )
    swarm.settle()
    return service


def start_cluster(spec: ServiceSpec) -> MemorySwarm:
    swarm = MemorySwarm(3)
    swarm.create_service(spec)
    swarm.advance_time(30)
    return swarm


def count_command(swarm: MemorySwarm, service: Service, change: int) -> None:
    loop = swarm.planning.loop(OneOffCleanupLoop)
    swarm.planning.enqueue_keys(loop, loop.count_command(swarm.state, service.id, change))
    swarm.settle()


def test_one_off_service_is_removed_when_its_last_command_exits() -> None:
    swarm = start_cluster(web_spec())
    service = start_one_off(swarm)
    for each, change in (service, 1), (service, 1), (service, -1), (swarm.service(), 1), (swarm.service(), -1):
        count_command(swarm, each, change)
    swarm.advance_time(86_400)
    assert swarm.tasks(RUN)
    count_command(swarm, service, -1)
    assert [each.name for each in swarm.state.services.values()] == ["web"]
    assert not swarm.tasks(RUN)


@pytest.mark.parametrize(
    ("constraints", "timeout_s"), [((), CONNECT_TIMEOUT_S), (("node.id==none",), SCHEDULE_TIMEOUT_S)]
)
def test_one_off_service_is_removed_when_no_command_starts(constraints: tuple[str, ...], timeout_s: float) -> None:
    swarm = start_cluster(web_spec(placement=Placement(constraints=constraints)))
    service = start_one_off(swarm)
    swarm.advance_time(timeout_s - 1)
    assert service.id in swarm.state.services
    swarm.advance_time(1 + 2 * CHECK_INTERVAL_S)
    assert service.id not in swarm.state.services


def test_detached_service_outlasts_leader_and_shells_until_its_task_has_finished() -> None:
    swarm = start_cluster(web_spec())
    service = swarm.create_service(
        add_labels(build_one_off_spec(swarm.service(), RUN, (), ()), {DETACHED_LABEL: "true"})
    )
    swarm.advance_time(60)
    count_command(swarm, service, 1)
    count_command(swarm, service, -1)
    swarm.become_leader()
    swarm.advance_time(2 * DETACHED_RESULT_S)
    (task,) = swarm.tasks(RUN)
    swarm.end_task(task, TaskState.FAILED)
    swarm.advance_time(DETACHED_RESULT_S - 10)
    assert [each.id for each in swarm.tasks(RUN)] == [task.id]
    swarm.advance_time(20)
    assert service.id not in swarm.state.services


def test_new_leader_removes_one_off_service_whose_exec_session_ended_with_old_leader() -> None:
    swarm = start_cluster(web_spec())
    service = start_one_off(swarm)
    count_command(swarm, service, 1)
    swarm.become_leader()
    swarm.advance_time(CONNECT_TIMEOUT_S + 2 * CHECK_INTERVAL_S)
    assert service.id not in swarm.state.services


@pytest.mark.parametrize("source", ["data", "{{.Service.Name}}-{{.Task.Slot}}"])
def test_one_off_task_runs_on_node_with_pinned_volume_even_when_service_has_no_tasks(source: str) -> None:
    mounts = (Mount(type=MountType.VOLUME, source=source, target="/data"),)
    swarm = start_cluster(web_spec(mounts=mounts, placement=Placement(constraints=("node.id==n3",))))
    swarm.update_service("web", web_spec(mounts=mounts, replicas=0))
    swarm.settle()
    start_one_off(swarm)
    assert [task.node_id for task in swarm.tasks(RUN)] == [NodeId("n3")]


def test_one_off_task_does_not_pin_volume() -> None:
    swarm = start_cluster(web_spec(replicas=0, mounts=(Mount(type=MountType.VOLUME, source="cache", target="/c"),)))
    start_one_off(swarm)
    assert swarm.tasks(RUN)[0].node_id
    assert not any(each.kept for each in swarm.state.local_volumes.values())


def test_one_off_service_receives_no_traffic_and_expires_with_its_stack() -> None:
    spec = web_spec(hostname="www", labels={"traefik.enable": "true"}, env=('A={{.Task.Port "admin"}}',))
    labels = {STACK_LABEL: "shop", EXPIRY_LABEL: expiry_label_value("shop"), "traefik.enable": "true"}
    spec = replace(
        spec,
        annotations=Annotations(name="web", labels=labels),
        task=replace(spec.task, networks=(NetworkAttachmentConfig(target="net", aliases=("web",)),)),
        endpoint=EndpointSpec(ports=(PortConfig(target_port=80), PortConfig(name="admin", target_port=81))),
    )
    one_off = build_one_off_spec(Service(id=ServiceId("web"), spec=spec), RUN, (), ())
    assert (one_off.endpoint.ports, one_off.task.networks) == ((), (NetworkAttachmentConfig(target="net"),))
    assert (one_off.task.container.hostname, one_off.task.container.env) == ("", ("A=81",))
    assert "traefik" not in repr(one_off)
    assert expires_with_stack(one_off.annotations.labels, "shop")


def test_one_off_command_sources_profile_script_like_procfile_process_does(tmp_path: Path) -> None:
    (tmp_path / ".profile").write_text("export GREETING=hello")
    source = web_spec(command=parse_procfile_command("serve", tmp_path))
    for command in ("sh", "-c", 'echo "$GREETING" "$0"', "a 'b"), ('true && echo "$GREETING" "a \'b"',):
        assert subprocess.check_output(build_one_off_command(source, command), cwd=tmp_path) == b"hello a 'b\n"
    assert build_one_off_command(web_spec(), ("ls", "-l")) == ("ls", "-l")
