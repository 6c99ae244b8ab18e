"""Tests the leader's list of needed images, its requests for copies, and the issues about them."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.client.backups import Backups
from swarmbus.dispatcher.core.control.nodes import drain_and_demote_node, remove_node, update_node
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.images import SINGLE_AFTER_S
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.health.services import find_service_issues
from swarmbus.dispatcher.core.sessions import needed_images
from swarmbus.dispatcher.core.sessions.image_copies import ImageCopies
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.backup import BackupItem, StoredObject
from swarmbus.kit.messages.control import RemoveNodeRequest, UpdateNodeRequest
from swarmbus.kit.messages.needed_images import ImageReport
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.specs import ContainerSpec, TaskSpec
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.syntax.image_names import get_store_key
from swarmbus.kit.model.workloads.stack_image_store import build_stack_store_spec
from swarmbus.kit.state.tables import Table, encode_object
from swarmbus.operations.images.push import build_image_store_spec
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

IMAGE = f"127.0.0.1:4250/shop:1@sha256:{'0' * 64}"
N1 = NodeId("n1")


class Cluster(MemorySwarm):
    def __init__(self, nodes: int, image: str = IMAGE) -> None:
        super().__init__(nodes)
        self.key = get_store_key(image)
        self.copies = ImageCopies(self.state, self.now)
        self.on_events.append(lambda events: [*map(self.copies.on_store_event, events)])
        for node in list(self.state.nodes.values()):
            self.change_node(node.id, description=replace(node.description, drivers=("fake", "process")))
        task = TaskSpec(driver="docker", container=ContainerSpec(image=image)) if self.key else None
        for spec in (
            build_image_store_spec(),
            build_stack_store_spec(),
            a_service_spec(task=task, image=image, replicas=0),
        ):
            self.create_service(spec)
        self.settle()

    def report_copies(self, **states: str) -> None:
        for node, state in states.items():
            self.copies.instruct(NodeId(node), ImageReport(**({state: (self.key,)} if state else {})), self.now)

    def list_fetching(self) -> list[str]:
        return [node for node in self.state.nodes if self.copies.instruct(node, None, self.now).fetch]

    def describe_issues(self, after_s: float = SINGLE_AFTER_S) -> str:
        self.list_fetching()
        view, now = self.planning.pending, self.now + after_s
        context = IssueContext(
            state=self.state, view=view, now=now, placements=PlacementAnalyzer(view), image_copies=self.copies
        )
        return "".join(f"{each.text}; {each.remedy}" for each in find_service_issues(context, self.service()))


def test_list_follows_services_and_unfinished_tasks() -> None:
    swarm = Cluster(1, "v1")
    swarm.scale("web", 1)
    swarm.settle()
    get_list = swarm.copies.index.get_list
    assert get_list() is get_list()
    for image in ("v2", "v3"):
        swarm.set_image("web", image)
    assert (get_list().current, get_list().rollback, get_list().optional_count) == (("v1", "v3"), ("v2",), 0)
    swarm.settle()
    assert get_list().current == ("v3",)
    swarm.remove_service("web")
    assert get_list().current == get_list().rollback == ()


def test_truncated_list_is_marked_incomplete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(needed_images, "LIST_BYTES_MAX", 10)
    assert not Cluster(1).copies.index.get_list().is_complete


@pytest.mark.parametrize("image", [IMAGE, IMAGE.replace("4250", "4252/site")], ids=["cluster", "stack"])
def test_copy_is_requested_from_node_with_space_and_again_after_loss(image: str) -> None:
    swarm = Cluster(3, image)
    swarm.report_copies(n1="held", n2="", n3="")
    (first,) = swarm.list_fetching()
    assert not swarm.describe_issues(after_s=1)
    assert "only node n1 has the image shop:1" in swarm.describe_issues()
    swarm.report_copies(**{first: "declined"})
    (second,) = swarm.list_fetching()
    swarm.report_copies(**{first: "", second: "held"})
    assert (swarm.list_fetching(), swarm.describe_issues()) == ([], "")
    swarm.lose_node("n1")
    assert swarm.list_fetching() == [first] != [second]


@pytest.mark.parametrize(("nodes", "state"), [(1, "held"), (2, "held"), (2, "")])
def test_single_node_or_node_without_report_causes_no_issue(nodes: int, state: str) -> None:
    swarm = Cluster(nodes)
    swarm.report_copies(n1=state)
    assert (swarm.list_fetching(), swarm.describe_issues()) == ([], "")


def test_last_holder_is_not_drained_or_removed_without_force() -> None:
    swarm = Cluster(2)
    swarm.report_copies(n1="held", n2="")
    node, last = swarm.state.nodes[N1], swarm.copies.describe_last_copies(N1, swarm.now, is_drain=True)
    drained = replace(node.spec, availability=Availability.DRAIN)
    with pytest.raises(FailedPrecondition, match="last copy of the image shop:1"):
        update_node(swarm.state, UpdateNodeRequest(node_id=N1, version=node.meta.version, spec=drained), None, last)
    with pytest.raises(FailedPrecondition, match="last copy of the image shop:1"):
        drain_and_demote_node(swarm.state, N1, None, last)
    swarm.change_node(N1, spec=drained)
    assert "node update --availability active n1" in swarm.describe_issues()
    swarm.lose_node(N1)
    last = swarm.copies.describe_last_copies(N1, swarm.now)
    with pytest.raises(FailedPrecondition, match="last copy of the image shop:1"):
        remove_node(swarm.state, RemoveNodeRequest(node_id=N1), None, swarm.now, last)
    swarm.write(*remove_node(swarm.state, RemoveNodeRequest(node_id=N1, force=True), None, swarm.now, last).ops)
    assert "new tasks can fail; deploy it again" in swarm.describe_issues()


def test_image_store_is_restored_after_services_that_need_its_images() -> None:
    swarm, connection = Cluster(1), AsyncMock()
    connection.call.return_value.written = 1
    store, web = (
        (StoredObject(table=Table.SERVICE, object=encode_object(swarm.service(x))),) for x in ("images", "web")
    )
    run_async(
        Backups(connection).restore(
            BackupItem(objects=each, total=2, version=1, at=0.0, cluster_id="c") for each in (store, web)
        )
    )
    assert [each.args[1].objects for each in connection.call.await_args_list] == [web, store]
