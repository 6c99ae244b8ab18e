"""Tests for attaching standalone containers to networks and detaching them."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.dispatcher.core.control.backup import objects_to_back_up
from swarmbus.dispatcher.core.control.networks import remove_network
from swarmbus.dispatcher.core.control.nodes import count_live_tasks
from swarmbus.dispatcher.core.control.standalone_containers import (
    attach_container,
    build_attachment_reply,
    find_attachment_service,
    find_name_conflict_warnings,
    is_attachment_ready_or_failed,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.messages.networks import RemoveNetworkRequest
from swarmbus.kit.messages.standalone_containers import AttachContainer, AttachContainerReply, DetachContainer
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId
from swarmbus.kit.model.objects import EngineDescription, Service
from swarmbus.kit.model.specs import DriverConfig, NetworkAttachmentConfig
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.transaction import build_remove_op
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec

_replace = msgspec.structs.replace
DAY_S = 24 * 3600.0


@pytest.fixture
def swarm() -> MemorySwarm:
    made = MemorySwarm(0)
    for name in ("n1", "n2"):
        description = _replace(
            a_node(name).description, drivers=("docker",), engine=EngineDescription(plugins=(NodeCapability.OVERLAY,))
        )
        made.add_node(name, description=description)
    made.create_network("shop", attachable=True, driver=DriverConfig(name="overlay"))
    made.create_network("closed")
    return made


def attach_request(*networks: str, name: str = "dump", **more: object) -> AttachContainer:
    configs = tuple(NetworkAttachmentConfig(target=NetworkId(each)) for each in networks)
    return _replace(AttachContainer(networks=configs, name=name), **more)


def attach(swarm: MemorySwarm, request: AttachContainer, node: str = "n1") -> AttachContainerReply:
    """Attach a container as the leader does."""
    fresh = swarm.ids.new("service")
    result = attach_container(swarm.state, request, NodeId(node), fresh, swarm.now)
    assert isinstance(result.obj, Service)
    if result.ops:
        assert swarm.write(*result.ops).conflict is None
    swarm.settle()
    assert is_attachment_ready_or_failed(swarm.state, result.obj.id)
    return build_attachment_reply(swarm.state, result.obj.id)


def test_container_keeps_unique_address_until_detached(swarm: MemorySwarm) -> None:
    first, second = attach(swarm, attach_request("shop")), attach(swarm, attach_request("shop"), "n2")
    (mine,), (others,) = first.places, second.places
    assert mine.addresses != others.addresses
    assert mine.name_server == "10.0.0.254"
    task = swarm.state.tasks[first.task_id]
    assert (task.node_id, task.status.state) == ("n1", TaskState.RUNNING)
    with pytest.raises(FailedPrecondition, match="used by: dump-"):
        remove_network(swarm.state, RemoveNetworkRequest(network_id=NetworkId("shop")))
    for each in (first, second):
        swarm.end_task(swarm.state.tasks[each.task_id], TaskState.COMPLETE)
    swarm.settle()
    assert not swarm.state.services
    assert not swarm.state.tasks
    swarm.remove_network("shop")


def test_repeated_request_creates_one_attachment(swarm: MemorySwarm) -> None:
    assert attach(swarm, attach_request("shop", request_id="r")) == attach(
        swarm, attach_request("shop", request_id="r")
    )
    assert len(swarm.state.services) == 1


def test_rejected_attachment_reports_reason(swarm: MemorySwarm) -> None:
    with pytest.raises(PermissionDenied, match=r"network closed not manually attachable: .*--attachable"):
        attach(swarm, attach_request("closed"))
    with pytest.raises(NotFound):
        attach(swarm, attach_request("nowhere"))
    chosen = AttachContainer(networks=(NetworkAttachmentConfig(target=NetworkId("shop"), addresses=("10.0.0.9",)),))
    with pytest.raises(InvalidArgument, match="each task is assigned its own address"):
        attach(swarm, chosen)
    swarm.add_node("plain", description=_replace(a_node("plain").description, drivers=("docker",)))
    with pytest.raises(FailedPrecondition, match=r"tasks on overlay networks cannot run on plain: .*wireguard"):
        attach(swarm, attach_request("shop"), "plain")
    assert not swarm.state.services


@pytest.mark.parametrize("condition", ["down", "drained"])
def test_attachments_survive_down_or_drained_node(swarm: MemorySwarm, condition: str) -> None:
    attachment = attach(swarm, attach_request("shop"))
    if condition == "down":
        swarm.lose_node("n1")
    else:
        node = swarm.state.nodes[NodeId("n1")]
        swarm.change_node("n1", spec=_replace(node.spec, availability=Availability.DRAIN))
    swarm.settle()
    (task,) = swarm.state.tasks.values()
    assert (task.id, task.desired_state) == (attachment.task_id, TaskState.COMPLETE)
    assert count_live_tasks(swarm.state, NodeId("n1")) == 0, "the node may leave"


def test_attachment_is_released_when_node_is_permanently_lost(swarm: MemorySwarm) -> None:
    for node in ("n1", "n2"):
        attach(swarm, attach_request("shop"), node)
    swarm.lose_node("n1")
    swarm.write(build_remove_op(swarm.state.nodes[NodeId("n2")]))
    swarm.settle()
    assert len(swarm.state.services) == 1
    swarm.advance_time(DAY_S + 1)
    swarm.settle()
    assert not swarm.state.services
    assert swarm.state.nodes[NodeId("n1")].status.state is NodeState.DOWN


def test_standalone_container_cannot_use_service_name_as_network_alias(swarm: MemorySwarm) -> None:
    spec = a_service_spec("db")
    config = NetworkAttachmentConfig(target=NetworkId("id-shop"), aliases=("store",))
    swarm.create_service(_replace(spec, task=_replace(spec.task, networks=(config,))))
    request = attach_request("shop", name="DB")
    request = _replace(request, networks=(_replace(request.networks[0], aliases=("store", "mine")),))
    assert [each.split()[0] for each in find_name_conflict_warnings(swarm.state, request)] == ["DB", "store"]
    attachment = attach(swarm, request)
    template = swarm.state.services[swarm.state.tasks[attachment.task_id].service_id].spec.task
    assert template.networks[0].aliases == ("mine",)


def test_backup_excludes_standalone_containers(swarm: MemorySwarm) -> None:
    attach(swarm, attach_request("shop"))
    saved_types = {
        type(obj).__name__ for group in objects_to_back_up(swarm.state, swarm.state.take_snapshot()) for obj in group
    }
    assert "Network" in saved_types
    assert "Service" not in saved_types


def test_node_can_detach_only_its_own_containers(swarm: MemorySwarm) -> None:
    attachment = attach(swarm, attach_request("shop"))
    request = DetachContainer(task_id=attachment.task_id)
    assert (
        find_attachment_service(swarm.state, request, NodeId("n1")) == swarm.state.tasks[attachment.task_id].service_id
    )
    with pytest.raises(PermissionDenied):
        find_attachment_service(swarm.state, request, NodeId("n2"))
    swarm.create_service(name="web")
    swarm.add_node("n3")
    swarm.settle()
    (task,) = swarm.tasks("web")
    with pytest.raises(PermissionDenied):
        find_attachment_service(swarm.state, DetachContainer(task_id=task.id), NodeId("n3"))
    swarm.write(build_remove_op(swarm.state.services[ServiceId(swarm.state.tasks[attachment.task_id].service_id)]))
    swarm.settle()
    assert find_attachment_service(swarm.state, request, NodeId("n1")) is None
