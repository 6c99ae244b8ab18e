"""Tests which task runs a service's metric commands, and which images the leader lists for retention."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.metrics.metric_commands import choose_metric_commands
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.kit.model.objects import UpdateStatus
from swarmbus.kit.model.scaling_specs import CanaryStatus
from swarmbus.kit.model.specs import Global, Replicated, ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import NodeState, UpdateState
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.wire.codec import BYTES_MAX
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_sleeping_services import build_spec, set_replicas, start_service


def list_commands(swarm: MemorySwarm) -> list[tuple[int, str]]:
    """Return the slot and the command of each metric on all nodes."""
    found = []
    for node in swarm.state.nodes:
        for each in choose_metric_commands(swarm.state, node, swarm.state.services):
            assert swarm.state.tasks[each.task_id].node_id == node
            found.append((swarm.state.tasks[each.task_id].slot, each.command))
    return sorted(found)


def with_image(spec: ServiceSpec, image: str) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, image=image)))


def start_half_finished_update(old: dict[str, str], new: dict[str, str]) -> tuple[MemorySwarm, int, int]:
    """Return a cluster with one old task and one new task, and their slots."""
    spec = a_service_spec(mode=Replicated(replicas=2), metrics=old, update=UpdateConfig(delay_s=9000))
    swarm = start_service(spec)
    swarm.update_service("web", replace(with_image(spec, "web:new"), metrics=new))
    swarm.advance_time(10)
    old_task, new_task = sorted(swarm.running(), key=lambda task: task.spec_version)
    assert old_task.spec_version < new_task.spec_version
    return swarm, old_task.slot, new_task.slot


def test_metric_runs_in_lowest_running_slot_and_leaves_lost_node() -> None:
    swarm = start_service(a_service_spec(mode=Replicated(replicas=3), metrics={"a": "echo 1", "b": "echo 2"}))
    assert list_commands(swarm) == [(1, "echo 1"), (1, "echo 2")]
    node = swarm.state.nodes[min(swarm.running(), key=lambda task: task.slot).node_id]
    swarm.write(build_update_op(replace(node, status=replace(node.status, state=NodeState.DOWN))))
    assert list_commands(swarm) == [(2, "echo 1"), (2, "echo 2")]


def test_metric_of_global_service_runs_in_one_task() -> None:
    assert list_commands(start_service(a_service_spec(mode=Global(), metrics={"a": "echo 1"}))) == [(0, "echo 1")]


def test_changing_metric_command_restarts_no_task() -> None:
    swarm = start_service(a_service_spec(metrics={"a": "echo 1"}))
    before = swarm.running()
    swarm.update_service("web", replace(swarm.service().spec, metrics={"a": "echo 2"}))
    swarm.advance_time(60)
    assert swarm.running() == before
    assert list_commands(swarm) == [(1, "echo 2")]


def test_outdated_task_never_runs_metric_command_of_new_spec() -> None:
    swarm, old, new = start_half_finished_update({"a": "old a"}, {"a": "new a", "b": "new b"})
    assert list_commands(swarm) == sorted([(1, "old a" if old == 1 else "new a"), (new, "new b")])


def test_canary_task_runs_no_metric_command() -> None:
    swarm, old, _ = start_half_finished_update({"a": "old a"}, {"a": "new a", "b": "new b"})
    status = UpdateStatus(state=UpdateState.UPDATING, canary=CanaryStatus())
    swarm.write(build_update_op(replace(swarm.service(), update_status=status)))
    assert list_commands(swarm) == [(old, "old a")]


def test_images_of_sleeping_service_and_of_stable_version_are_retained() -> None:
    sleeping, stable = (f"127.0.0.1:5000/{name}:1@sha256:{'0' * 64}" for name in ("sleeping", "stable"))
    swarm = start_service(with_image(build_spec(), sleeping))
    set_replicas(swarm, 0)
    assert NeededImageIndex(swarm.state).get_list().current == (sleeping,)
    fixed = a_service_spec()
    service = replace(swarm.service(), spec=fixed, scale=None, previous_spec=with_image(fixed, stable))
    swarm.write(build_update_op(service))
    assert NeededImageIndex(swarm.state).get_list().rollback == (stable,)
    status = UpdateStatus(state=UpdateState.UPDATING, canary=CanaryStatus())
    swarm.write(build_update_op(replace(swarm.service(), update_status=status)))
    assert stable in NeededImageIndex(swarm.state).get_list().current


def test_long_metric_commands_neither_overflow_heartbeat_reply_nor_displace_other_services() -> None:
    swarm = MemorySwarm(1)
    metrics = {f"m{number}": "\N{GRINNING FACE}" * 4096 for number in range(16)}
    for number in range(17):
        swarm.create_service(a_service_spec(f"large{number}", replicas=1, metrics=metrics))
    swarm.create_service(a_service_spec("queue", metrics={"jobs": "echo 1"}))
    swarm.settle()
    (node,) = swarm.state.nodes
    commands = choose_metric_commands(swarm.state, node, swarm.state.services)
    assert len(msgspec.msgpack.encode(commands)) < BYTES_MAX // 3
    assert len({each.task_id for each in commands}) == 18


def test_overlong_image_name_is_not_listed_for_retention() -> None:
    swarm = start_service(with_image(build_spec(), f"127.0.0.1:5000/{'x' * 200_000}@sha256:{'0' * 64}"))
    assert NeededImageIndex(swarm.state).get_list().current == ()
