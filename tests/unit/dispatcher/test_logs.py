"""Tests for the log broker: the requests that it sends to nodes, and when a subscription finishes."""

from __future__ import annotations

import pytest

from swarmbus.dispatcher.core.brokers.logs import LogBroker
from swarmbus.kit.errors import NotFound, PermissionDenied
from swarmbus.kit.messages.logs import LogLine, LogOptions, LogRequest, LogSelector, PublishLogs, SubscribeLogs
from swarmbus.kit.model.ids import NodeId, ServiceId, SubscriptionId, TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import LogStream, NodeState, TaskState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action, build_remove_op
from tests.support.simulated.convergence import MemorySwarm

SUBSCRIPTION_ID = SubscriptionId("x")
ALL = {NodeId("n1"), NodeId("n2"), NodeId("n3")}


def swarm_with(replicas: int = 3) -> MemorySwarm:
    swarm = MemorySwarm(3)
    swarm.create_service(replicas=replicas)
    swarm.settle()
    return swarm


def by_service(*, follow: bool = False, tail: int = -1, since: float = 0.0) -> SubscribeLogs:
    options = LogOptions(follow=follow, tail=tail, since=since)
    return SubscribeLogs(selector=LogSelector(service_ids=(ServiceId("id-web"),)), options=options)


def line(task: Task, node: NodeId | None = None, at: float = 1.0) -> LogLine:
    assert task.node_id is not None
    return LogLine(
        task_id=task.id,
        node_id=node or task.node_id,
        service_id=task.service_id,
        timestamp=at,
        stream=LogStream.STDOUT,
        data=b"hello",
    )


def done(broker: LogBroker, *nodes: str) -> None:
    for node in nodes:
        broker.publish(NodeId(node), PublishLogs(subscription_id=SUBSCRIPTION_ID, done=True))


def test_each_node_gets_one_request_for_its_tasks() -> None:
    swarm = swarm_with(6)
    requests = LogBroker().subscribe(swarm.state, SUBSCRIPTION_ID, by_service(tail=5, since=9.0))
    assert sorted(node for node, _ in requests) == ["n1", "n2", "n3"]
    for node, request in requests:
        assert {swarm.state.tasks[task].node_id for task in request.task_ids} == {node}
        assert len(request.task_ids) == 2
        assert (request.options.tail, request.options.since, request.closed) == (5, 9.0, False)


def test_log_selector_matches_union_of_selected_tasks_and_nodes() -> None:
    swarm = swarm_with(3)
    first, second, third = swarm.running()
    assert first.node_id is not None
    assert second.node_id is not None
    selector = LogSelector(task_ids=(first.id,), node_ids=(second.node_id,))
    requests = LogBroker().subscribe(swarm.state, SUBSCRIPTION_ID, SubscribeLogs(selector=selector))
    assert {task for _, request in requests for task in request.task_ids} == {first.id, second.id}
    assert third.id not in {task for _, request in requests for task in request.task_ids}


@pytest.mark.parametrize(
    "selector",
    [
        LogSelector(service_ids=(ServiceId("no"),)),
        LogSelector(task_ids=(TaskId("no"),)),
        LogSelector(node_ids=(NodeId("no"),)),
    ],
)
def test_unknown_selector_raises_not_found(selector: LogSelector) -> None:
    with pytest.raises(NotFound):
        LogBroker().subscribe(swarm_with().state, SUBSCRIPTION_ID, SubscribeLogs(selector=selector))


def test_subscription_without_follow_finishes_when_all_nodes_are_done() -> None:
    swarm, broker = swarm_with(), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service())
    done(broker, "n1", "n2")
    assert not broker.is_finished(SUBSCRIPTION_ID)
    done(broker, "n3")
    assert broker.is_finished(SUBSCRIPTION_ID)
    assert broker.pop_unavailable_nodes(swarm.state, SUBSCRIPTION_ID) == ()


def test_log_subscription_reports_unavailable_node_without_waiting_for_it() -> None:
    swarm, broker = swarm_with(), LogBroker()
    swarm.set_node_state("n2", NodeState.DISCONNECTED)
    requests = broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service())
    assert broker.pop_unavailable_nodes(swarm.state, SUBSCRIPTION_ID) == ("n2",)
    assert broker.pop_unavailable_nodes(swarm.state, SUBSCRIPTION_ID) == (), "once"
    done(broker, "n1", "n3")
    assert broker.is_finished(SUBSCRIPTION_ID)
    assert len(requests) == 3, "the node may return while other nodes are still responding"


@pytest.mark.parametrize("how", ["stopped", "removed", "error"])
def test_node_is_reported_unavailable_when_it_disconnects_or_fails_before_sending_all_logs(how: str) -> None:
    swarm, broker = swarm_with(), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service())
    swarm.on_events.append(lambda events: [broker.on_store_event(event) for event in events])
    done(broker, "n1", "n3")
    if how == "stopped":
        swarm.set_node_state("n2", NodeState.DISCONNECTED)
    elif how == "removed":
        swarm.write(build_remove_op(swarm.state.nodes[NodeId("n2")]))
    else:
        broker.publish(NodeId("n2"), PublishLogs(subscription_id=SUBSCRIPTION_ID, error="disk"))
    assert broker.is_finished(SUBSCRIPTION_ID)
    assert broker.pop_unavailable_nodes(swarm.state, SUBSCRIPTION_ID) == ("n2",)


def test_unassigned_task_has_empty_log() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(replicas=2)
    swarm.settle()
    broker = LogBroker()
    assert broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service()) == []
    assert broker.is_finished(SUBSCRIPTION_ID)


def test_follow_includes_new_tasks_and_stays_open() -> None:
    swarm, broker = swarm_with(1), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service(follow=True))
    requests: list[tuple[NodeId, LogRequest]] = []
    swarm.on_events.append(lambda events: requests.extend(a for e in events for a in broker.on_store_event(e)))
    swarm.scale("web", 3)
    swarm.settle()
    new = {task.id for task in swarm.running() if task.slot > 1}
    assert {task for _, request in requests for task in request.task_ids} == new
    done(broker, "n1", "n2", "n3")
    assert not broker.is_finished(SUBSCRIPTION_ID)
    assert len(requests) == 2, "each task's log must be requested once"


def test_reconnected_node_gets_no_request_for_deleted_tasks() -> None:
    swarm, broker = swarm_with(3), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service(follow=True))
    swarm.on_events.append(lambda events: [broker.on_store_event(event) for event in events])
    swarm.scale("web", 0)
    swarm.settle()
    assert not swarm.state.tasks
    assert [broker.on_node_connected(node) for node in sorted(ALL)] == [[], [], []]


def test_subscription_without_follow_ignores_new_tasks() -> None:
    swarm, broker = swarm_with(1), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service())
    task = swarm.running()[0]
    event = ObjectChangeEvent(action=Action.CREATE, table=Table.TASK, old=None, new=task)
    assert broker.on_store_event(event) == []


def test_node_that_connects_after_log_subscription_starts_is_asked_only_for_its_own_tasks() -> None:
    swarm, broker = swarm_with(), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service(follow=True))
    (request,) = broker.on_node_connected(NodeId("n2"))
    assert {swarm.state.tasks[task].node_id for task in request.task_ids} == {"n2"}
    assert broker.on_node_connected(NodeId("stranger")) == []


def test_node_can_publish_only_requested_logs_of_its_own_tasks() -> None:
    swarm, broker = swarm_with(), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service())
    task = next(task for task in swarm.running() if task.node_id == "n1")
    assert broker.publish(NodeId("n1"), PublishLogs(subscription_id=SUBSCRIPTION_ID, lines=(line(task),))) == (
        line(task),
    )
    with pytest.raises(PermissionDenied):
        broker.publish(NodeId("n1"), PublishLogs(subscription_id=SUBSCRIPTION_ID, lines=(line(task, NodeId("n2")),)))
    with pytest.raises(PermissionDenied):
        broker.publish(NodeId("stranger"), PublishLogs(subscription_id=SUBSCRIPTION_ID))
    with pytest.raises(NotFound):
        broker.publish(NodeId("n1"), PublishLogs(subscription_id=SubscriptionId("y")))


def test_unsubscribe_sends_close_requests_to_nodes() -> None:
    swarm, broker = swarm_with(), LogBroker()
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service(follow=True))
    broker.publish(NodeId("n1"), PublishLogs(subscription_id=SUBSCRIPTION_ID, done=True))
    closing = broker.unsubscribe(SUBSCRIPTION_ID)
    assert sorted(node for node, request in closing if request.closed) == ["n2", "n3"]
    assert broker.unsubscribe(SUBSCRIPTION_ID) == []
    assert broker.is_finished(SUBSCRIPTION_ID)


def test_logs_include_terminated_tasks() -> None:
    swarm, broker = swarm_with(1), LogBroker()
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.advance_time(10)
    requests = broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service())
    assert sum(len(request.task_ids) for _, request in requests) == 2


def test_following_logs_deduplicates_lines_and_survives_node_restart() -> None:
    swarm, broker = swarm_with(), LogBroker()
    swarm.on_events.append(lambda events: [broker.on_store_event(event) for event in events])
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service(follow=True, tail=5))
    node = NodeId("n2")
    task = next(task for task in swarm.running() if task.node_id == node)
    lines = tuple(line(task, at=at) for at in (1.0, 2.0, 2.0, 3.0))
    assert broker.publish(node, PublishLogs(subscription_id=SUBSCRIPTION_ID, lines=lines[:2])) == lines[:2]
    swarm.set_node_state(node, NodeState.DISCONNECTED)
    (request,) = broker.on_node_connected(node)
    assert (request.options.since, request.options.tail) == (2.0, -1)
    assert broker.publish(node, PublishLogs(subscription_id=SUBSCRIPTION_ID, lines=lines[1:])) == lines[2:]
    assert broker.pop_unavailable_nodes(swarm.state, SUBSCRIPTION_ID) == ()


def test_following_logs_reports_down_node() -> None:
    swarm, broker = swarm_with(), LogBroker()
    swarm.on_events.append(lambda events: [broker.on_store_event(event) for event in events])
    broker.subscribe(swarm.state, SUBSCRIPTION_ID, by_service(follow=True))
    swarm.lose_node("n2")
    assert broker.pop_unavailable_nodes(swarm.state, SUBSCRIPTION_ID) == ("n2",)


def test_request_log_queries_every_node_and_follows_new_ones() -> None:
    broker, request = (
        LogBroker(),
        SubscribeLogs(selector=by_service().selector, options=LogOptions(requests=True, follow=True)),
    )
    requests = broker.subscribe(swarm_with(1).state, SUBSCRIPTION_ID, request)
    assert {each.task_ids for _, each in requests} == {(f"id-web@{node}",) for node in ALL}
    assert [each.task_ids for each in broker.on_node_connected(NodeId("n4"))] == [("id-web@n4",)]
