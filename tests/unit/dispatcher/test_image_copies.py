"""Tests the leader's list of needed images, its requests for copies, and the issues about them."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.cli.node import leave
from swarmbus.cli.subcommands.drain_wait import wait_for_image_copies, warn_of_images
from swarmbus.client.backups import Backups
from swarmbus.dispatcher.core.control.nodes import drain_and_demote_node, remove_node
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.images import SINGLE_AFTER_S
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.health.services import find_service_issues
from swarmbus.dispatcher.core.sessions import image_copies, needed_images
from swarmbus.dispatcher.core.sessions.image_copies import RECOVERY_S, REPORTS_DUE_S, ImageCopies
from swarmbus.dispatcher.shell.agents import AgentStreams
from swarmbus.dispatcher.shell.control import ControlApi
from swarmbus.kit.bus.api import Caller
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition
from swarmbus.kit.messages.backup import BackupItem, StoredObject
from swarmbus.kit.messages.control import LEAVE, DepartRequest, RemoveNodeRequest
from swarmbus.kit.messages.needed_images import ImageReport
from swarmbus.kit.messages.session import Heartbeat
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeDescription
from swarmbus.kit.model.specs import ContainerSpec, TaskSpec
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.syntax.image_names import get_store_key
from swarmbus.kit.model.workloads.runtime_images import RUNTIME_NAMESPACE
from swarmbus.kit.model.workloads.stack_image_store import build_stack_store_spec
from swarmbus.kit.state.tables import Table, encode_object
from swarmbus.kit.wire.codec import encode
from swarmbus.operations.images.push import build_image_store_spec
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.running import run_async
from tests.support.simulated import simulated_control
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.waiting import scaled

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


def test_last_holder_is_not_removed_without_force() -> None:
    swarm = Cluster(2)
    swarm.report_copies(n1="held", n2="")
    node, last = swarm.state.nodes[N1], swarm.copies.describe_last_copies(N1, swarm.now)
    drained = replace(node.spec, availability=Availability.DRAIN)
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


def test_image_is_not_last_copy_when_drained_node_has_it() -> None:
    swarm = Cluster(2)
    swarm.report_copies(n1="held", n2="held")
    swarm.change_node(N1, spec=replace(swarm.state.nodes[N1].spec, availability=Availability.DRAIN))
    for node in swarm.state.nodes:
        assert swarm.copies.describe_last_copies(node, swarm.now) == swarm.copies.get_copy_state(node, swarm.now) == ""


def test_copy_on_down_node_does_not_let_live_holder_leave() -> None:
    swarm = Cluster(2)
    swarm.report_copies(n1="held", n2="held")
    swarm.lose_node("n2")
    assert [swarm.copies.describe_last_copies(node, swarm.now) for node in ("n1", "n2")] == ["shop:1", ""]


@pytest.mark.parametrize("is_runtime", [True, False])
def test_runtime_or_rollback_image_does_not_block_removal(is_runtime: bool) -> None:
    swarm = Cluster(2, IMAGE.replace("shop", f"{RUNTIME_NAMESPACE}/valkey") if is_runtime else IMAGE)
    if not is_runtime:
        swarm.set_image("web", "v2")
    swarm.report_copies(n1="held", n2="")
    assert swarm.list_fetching() == ["n2"]
    assert not swarm.copies.describe_last_copies(N1, swarm.now)


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    swarm = Cluster(2)
    monkeypatch.setattr(simulated_control._Leader, "get_image_copies", lambda _: swarm.copies)
    swarm.report_copies(n1="held")
    return swarm


def test_drain_waits_for_copy_within_its_timeout(served: Cluster) -> None:
    async def scenario(loop: VirtualLoop) -> None:
        served.report_copies(n2="")
        async with simulated_control.client_of(served) as client:
            context, node = Mock(client=client, clock=VirtualClock(loop)), served.state.nodes[N1]
            loop.call_later(20, lambda: served.report_copies(n2="held"))
            with pytest.raises(DeadlineExceeded, match="n1 was not drained"):
                await wait_for_image_copies(context, node, timeout_s=1, quiet=True)
            await wait_for_image_copies(context, node, timeout_s=None, quiet=True)
            assert not served.list_fetching()

    run_virtual(scenario)


def test_drain_without_timeout_stops_waiting_for_stalled_copy() -> None:
    async def scenario(loop: VirtualLoop) -> None:
        context = Mock(clock=VirtualClock(loop))
        context.client.nodes.get_image_copy_state = AsyncMock(return_value="copying")
        with pytest.raises(DeadlineExceeded, match="try again, or use --force"):
            await asyncio.wait_for(wait_for_image_copies(context, Mock(), timeout_s=None, quiet=True), scaled(1000))

    run_virtual(scenario)


@pytest.mark.parametrize(
    ("reports", "warning"), [({}, "cannot verify"), ({"n2": ""}, "still copying"), ({"n2": "declined"}, "could copy")]
)
def test_drain_of_last_holder_is_accepted_with_warning(served: Cluster, reports: dict[str, str], warning: str) -> None:
    async def scenario(_: VirtualLoop) -> None:
        served.report_copies(**reports)
        async with simulated_control.client_of(served) as client:
            await warn_of_images(context := Mock(client=client), N1)
            assert warning in context.output.print_warnings.call_args.args[0][0]
            assert (await client.nodes.set_availability(N1, Availability.DRAIN)).spec.availability is Availability.DRAIN

    run_virtual(scenario)


def test_leader_rejects_departure_and_removal_of_last_holder(served: Cluster) -> None:
    async def scenario(_: VirtualLoop) -> None:
        served.report_copies(n2="declined")
        leave_call = simulated_control.methods_of(served, Mock()).find(LEAVE.name)
        with pytest.raises(FailedPrecondition, match="last copy of the image"):
            await leave_call.run(Mock(caller=Caller(node_id=N1), remaining_s=None), encode(DepartRequest()))
        served.lose_node(N1)
        async with simulated_control.client_of(served) as client:
            with pytest.raises(FailedPrecondition, match="last copy of the image"):
                await client.nodes.remove(N1)

    run_virtual(scenario)


def test_leave_waits_for_copy_and_checks_only_before_drain(served: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = Mock(state=served.state, now=lambda: served.now, readable=AsyncMock())
    requests.leader.get_image_copies.return_value = served.copies
    requests.change = AsyncMock(side_effect=lambda _, rule: (ops := rule().ops) and served.write(*ops))
    reports, seen = iter(("", "held", "")), []

    async def call_leader(_: object, request: DepartRequest) -> object:
        served.settle()
        served.report_copies(n2=next(reports))
        seen.append(served.state.nodes[N1].spec.availability)
        return await ControlApi(requests, Mock())._handle_node_leave(Mock(caller=Mock(node_id=N1)), request)

    monkeypatch.setattr(leave, "_call_leader", call_leader)
    run_virtual(lambda _: leave._drain_and_demote(Mock(), Mock()))
    assert seen == [Availability.ACTIVE, Availability.ACTIVE, Availability.DRAIN]


def test_list_is_incomplete_after_restore(served: Cluster) -> None:
    async def restore(_: VirtualLoop) -> None:
        former = Node(id=NodeId("former"), description=NodeDescription(hostname="lost"))
        stored = StoredObject(table=Table.NODE, object=encode_object(former))
        async with simulated_control.client_of(served) as client:
            await client.backups.restore([BackupItem(objects=(stored,), total=1, version=1, at=1.0, cluster_id="c")])

    run_virtual(restore)
    stored_at = served.state.nodes["former"].meta.created_at
    for leader, now in ((served.copies, served.now), (ImageCopies(served.state, stored_at), stored_at)):
        first = leader.instruct(N1, ImageReport(), now)
        later = leader.instruct(N1, ImageReport(list_id=first.list_id), now + RECOVERY_S)
        assert (first.needed.is_complete, later.needed.is_complete) == (False, True)


def test_list_is_incomplete_after_forced_new_cluster() -> None:
    swarm = Cluster(1)
    clock, leadership = Mock(wall=lambda: swarm.now), Mock(status=Mock(forced_at=swarm.now - 60))
    streams = AgentStreams(swarm.state, clock, Mock(), Mock(), Mock(), leadership, Mock(get_node_services=lambda _: ()))
    reply = run_async(streams.handle_heartbeat(Mock(), Heartbeat(session_id="s", images=ImageReport())))
    assert not reply.images.needed.is_complete


def test_planning_does_not_rank_every_node_for_every_image(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Cluster(20)
    for number in range(30):
        task = TaskSpec(driver="docker", container=ContainerSpec(image=f"{IMAGE[:-4]}{number + 1:04}"))
        swarm.create_service(replace(a_service_spec(name=f"web{number}", replicas=0), task=task))
    swarm.report_copies(**dict.fromkeys(swarm.state.nodes, ""))
    monkeypatch.setattr(image_copies, "hashlib", counted := Mock(wraps=image_copies.hashlib))
    held = tuple(get_store_key(each) for each in swarm.copies.index.get_list().current if each != IMAGE)
    swarm.copies.instruct(N1, ImageReport(held=held), swarm.now)
    assert len(swarm.list_fetching()) == 1
    assert counted.sha256.call_count <= 2 * 20 + 30


@pytest.mark.parametrize(("state", "after_s"), [("declined", 0), ("", REPORTS_DUE_S)])
def test_rollback_is_rejected_once_image_is_known_to_be_lost(state: str, after_s: float) -> None:
    swarm = Cluster(1)
    old = swarm.service().spec
    swarm.set_image("web", "v2")
    for accepted in ("held", ""):
        swarm.report_copies(n1=accepted)
        swarm.copies.check_rollback(old, swarm.now)
    swarm.report_copies(n1=state)
    with pytest.raises(FailedPrecondition, match="no node stores its image shop:1"):
        swarm.copies.check_rollback(old, swarm.now + after_s)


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
