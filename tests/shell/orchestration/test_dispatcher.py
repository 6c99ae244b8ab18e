"""Tests the dispatcher over an in-memory bus, from a user's request to running tasks and routes, including failures."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import pytest

from swarmbus.agent.core.session import BACK_OFF_MAX_S
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.dispatcher.shell.term import LeaderTerm
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import (
    AlreadyExists,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.messages import control, logs, session, store
from swarmbus.kit.messages import exec as exec_messages
from swarmbus.kit.model.ids import NodeId, ServiceId, SessionId, TaskId
from swarmbus.kit.model.objects import ManagerPeer, Service, TaskStatus
from swarmbus.kit.model.specs import EndpointSpec, PortConfig, Replicated, ServiceSpec
from swarmbus.kit.model.states import Availability, LogStream, NodeState, TaskState
from swarmbus.kit.model.status.node_status_messages import format_node_state, has_duplicate_identity
from swarmbus.kit.state.transaction import Op, build_update_op, create
from tests.sim.loop import VirtualLoop, run_virtual
from tests.support.components.dispatching import house, wait_for_leader
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.running import run_async
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import eventually

_replace = msgspec.structs.replace


def published(name: str = "web", replicas: int = 3, port: int = 8080) -> ServiceSpec:
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, published_port=port),))
    return a_service_spec(name, replicas=replicas, endpoint=endpoint)


def scaled(replicas: int) -> Callable[[ServiceSpec], ServiceSpec]:
    return lambda spec: _replace(spec, mode=Replicated(replicas=replicas))


def test_service_runs_on_agents_and_port_routes_to_tasks(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            routes = swarm.watch_routes()
            agents = [await swarm.start_agent(name) for name in ("n1", "n2", "n3")]
            await swarm.create(published())
            await eventually(lambda: len(swarm.running()) == 3)
            assert sorted(str(task.node_id) for task in swarm.running()) == ["n1", "n2", "n3"]
            assert {len(agent.tasks) for agent in agents} == {1}
            await eventually(lambda: len(routes.backends(8080)) == 3)
            assert {backend.addr for backend in routes.backends(8080)} == {"10.0.0.1"}

            await swarm.update("web", scaled(6))
            await eventually(lambda: len(swarm.running()) == 6)
            await eventually(lambda: len(routes.backends(8080)) == 6)

            await swarm.update("web", scaled(1))
            await eventually(lambda: len(routes.backends(8080)) == 1 and len(swarm.store.state.tasks) == 1)

            statuses = await swarm.call(control.SERVICE_STATUSES, control.StatusesRequest())
            assert [(status.desired, status.running) for status in statuses.statuses] == [(1, 1)]

            await swarm.call(control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=ServiceId("web")))
            await eventually(lambda: not swarm.store.state.tasks and not routes.routes)
            await eventually(lambda: not any(agent.tasks for agent in agents))

    run_async(scenario())


def test_request_sent_before_leadership_starts_is_served_once_it_starts(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            routes = swarm.watch_routes()
            assert not (await swarm.start_agent("n1")).errors
            await eventually(lambda: routes.epoch >= 0)
        async with house(tmp_path) as swarm:
            await swarm.create(a_service_spec("web"))

    run_async(scenario())


def test_request_without_leader_fails_within_timeout(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            created = await swarm.create(a_service_spec("web"))
            swarm.store.follow_leader(ManagerPeer(node_id=NodeId(""), addr=""))
            with pytest.raises(SwarmError):  # the term ends in the meantime
                await swarm.connection.call(control.LIST_SERVICES, control.ListRequest(), timeout_s=0.1)
            removal = control.RemoveServiceRequest(service_id=created.service.id)
            with pytest.raises(Unavailable, match="no leader") as caught:
                await swarm.connection.call(control.REMOVE_SERVICE, removal, timeout_s=0.5, meta=swarm.user)
            assert not caught.value.details.maybe_executed

    run_async(scenario())


class ReplayingStore(OneMemberStore):
    """A store that has just started, and serves no watches until it has caught up."""

    def __init__(self) -> None:
        super().__init__("manager")
        self.is_caught_up = asyncio.Event()

    async def _watch(self, context: Context, request: store.WatchRequest) -> AsyncIterator[store.WatchItem]:
        await self.is_caught_up.wait()
        async for item in super()._watch(context, request):
            yield item


def test_reads_that_allow_stale_data_are_rejected_until_raft_log_is_replayed(tmp_path: Path) -> None:
    async def scenario() -> None:
        starting = ReplayingStore()
        async with house(tmp_path, store=starting) as swarm:
            request = control.GetRequest(ref="", stale=True)
            with pytest.raises(Unavailable, match="just started") as caught:
                await swarm.connection.call(control.GET_CLUSTER, request, timeout_s=0.5, meta=swarm.user)
            assert caught.value.details.retry_ms
            starting.is_caught_up.set()
            assert (await swarm.call(control.GET_CLUSTER, request)).cluster.id == "c"

    run_async(scenario())


def test_agent_session_stream_sends_only_node_and_root_ca_changes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            cluster = swarm.store.state.cluster
            assert cluster is not None
            swarm.write(build_update_op(_replace(cluster, root_ca=_replace(cluster.root_ca, ca_cert=b"a root"))))
            agent = await swarm.start_agent("n1")
            first = agent.messages[0]
            assert first.node is not None
            assert (first.root_bundle, [manager.node_id for manager in first.managers]) == (b"a root", ["manager"])
            cluster = swarm.store.state.cluster
            assert cluster is not None
            swarm.write(build_update_op(_replace(cluster, root_ca=_replace(cluster.root_ca, ca_cert=b"another root"))))
            await eventually(lambda: agent.messages[-1].root_bundle == b"another root")
            assert agent.messages[-1].node is None
            node = swarm.store.state.nodes[NodeId("n1")]
            swarm.write(build_update_op(_replace(node, spec=_replace(node.spec, availability=Availability.PAUSE))))
            await eventually(lambda: agent.messages[-1].node is not None)
            assert agent.messages[-1].root_bundle == b""

    run_async(scenario())


def test_assignments_are_sent_in_full_once_then_incrementally(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("n1")
            await swarm.create(a_service_spec("web", replicas=2))
            await eventually(lambda: len(swarm.running()) == 2)
            await swarm.update("web", scaled(3))
            await eventually(lambda: len(swarm.running()) == 3)
            assert [item.full for item in agent.assignments] == [True] + [False] * (len(agent.assignments) - 1)
            assert sum(len(item.tasks) for item in agent.assignments) == 3, "a status-only change was sent to the agent"
            assert sum(len(item.specs) for item in agent.assignments) == 1, "a template was sent twice"

    run_async(scenario())


def test_unresponsive_node_is_marked_down_and_tasks_are_rescheduled(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path, period_s=0.1) as swarm:
            await wait_for_leader(swarm)
            first, _ = await swarm.start_agent("n1"), await swarm.start_agent("n2")
            await swarm.create(a_service_spec("web", replicas=4))
            await eventually(lambda: len(swarm.running()) == 4)
            first.beats = False
            first.auto_report = False
            await eventually(lambda: swarm.node_state("n1") is NodeState.DOWN)
            await eventually(lambda: [task.node_id for task in swarm.running()] == ["n2"] * 4)
            await eventually(lambda: first.errors)
            assert isinstance(first.errors[0], InvalidArgument)

    run_async(scenario())


def test_reregistration_creates_new_session_and_ends_old_streams(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            first = await swarm.start_agent("n1")
            second = await swarm.start_agent("n1")
            assert first.session != second.session
            await eventually(lambda: first.errors)
            with pytest.raises(InvalidArgument):
                await first.call(session.HEARTBEAT, session.Heartbeat(session_id=first.session))

    run_async(scenario())


def test_duplicate_node_identity_is_rejected_and_reported(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            await swarm.start_agent("n1", run_id="original")
            copy = await swarm.start_agent("n1", run_id="copy")
            for _ in range(2):
                again = await swarm.start_agent("n1", run_id="original")
                assert isinstance(again.errors[0], FailedPrecondition)
            node = swarm.store.state.nodes[NodeId("n1")]
            assert (format_node_state(node), node.status.state) == ("Two machines", NodeState.READY)
            await eventually(
                lambda: copy.messages[-1].node is not None and has_duplicate_identity(copy.messages[-1].node)
            )
            assert not copy.errors

    run_async(scenario())


def test_registration_requires_membership_and_is_rate_limited(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            for _ in range(3):
                agent = await swarm.start_agent("n1")
                assert not agent.errors
            rejected = await swarm.start_agent("n1")
            assert isinstance(rejected.errors[0], Unavailable)
            swarm.add_node("n2")
            unknown_agent = swarm.agents["n1"]
            unknown_agent.name = "nobody"
            await unknown_agent.run()
            assert isinstance(unknown_agent.errors[-1], NotFound)
            with pytest.raises(NotFound):
                await unknown_agent.call(session.HEARTBEAT, session.Heartbeat(session_id=SessionId("x")))

    run_async(scenario())


def test_node_cannot_report_status_of_foreign_task(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            first, second = await swarm.start_agent("n1"), await swarm.start_agent("n2")
            await swarm.create(a_service_spec("web", replicas=2))
            await eventually(lambda: len(swarm.running()) == 2)
            foreign = next(iter(second.tasks))
            lie = session.StatusUpdate(task_id=foreign, status=TaskStatus(state=TaskState.FAILED))
            with pytest.raises(PermissionDenied):
                await first.report(lie)
            assert swarm.store.state.tasks[foreign].status.state is TaskState.RUNNING
            unknown = session.StatusUpdate(task_id=TaskId("gone"), status=TaskStatus(state=TaskState.FAILED))
            await first.report(unknown)

    run_async(scenario())


def test_task_status_update_to_earlier_state_is_ignored(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("n1")
            await swarm.create(a_service_spec("web"))
            await eventually(lambda: len(swarm.running()) == 1)
            task = swarm.running()[0]
            await agent.report(
                session.StatusUpdate(task_id=task.id, status=_replace(task.status, state=TaskState.PREPARING))
            )
            assert swarm.running()[0].status.state is TaskState.RUNNING
            assert swarm.running()[0].status.applied_by == "manager"

    run_async(scenario())


def test_failed_task_is_replaced_in_its_slot(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("n1")
            spec = a_service_spec("web", replicas=2)
            task_spec = _replace(spec.task, restart=_replace(spec.task.restart, delay_s=0.05))
            await swarm.create(_replace(spec, task=task_spec))
            await eventually(lambda: len(swarm.running()) == 2)
            failed = swarm.running()[0]
            await agent.report(
                session.StatusUpdate(task_id=failed.id, status=_replace(failed.status, state=TaskState.FAILED))
            )
            await eventually(lambda: len(swarm.running()) == 2)
            assert failed.id not in {task.id for task in swarm.running()}
            assert sorted(task.slot for task in swarm.running()) == [1, 2]

    run_async(scenario())


def test_leadership_loss_ends_calls_with_new_leader_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("n1")
            await swarm.create(a_service_spec("web"))
            await eventually(lambda: len(swarm.running()) == 1)
            swarm.store.follow_leader(ManagerPeer(node_id=NodeId("other"), addr="10.0.0.2:4242"))
            await eventually(lambda: agent.errors)
            error = agent.errors[0]
            assert isinstance(error, Unavailable)
            assert (error.details.leader, error.details.leader_addr) == ("other", "10.0.0.2:4242")
            with pytest.raises(Unavailable) as rejected:
                await swarm.create(a_service_spec("late"))
            assert rejected.value.details.leader == "other"
            with pytest.raises(Unavailable):
                await swarm.call(control.LIST_SERVICES, control.ListRequest())
            stale = await swarm.call(control.LIST_SERVICES, control.ListRequest(stale=True))
            assert [service.spec.annotations.name for service in stale.services] == ["web"]

            swarm.store.follow_leader(None)
            await eventually(lambda: swarm.node_state("n1") is NodeState.UNKNOWN)
            await swarm.start_agent("n1")
            await eventually(lambda: swarm.node_state("n1") is NodeState.READY)
            assert len(swarm.running()) == 1, "a leader change restarted a task"

    run_async(scenario())


def test_leader_state_is_freed_when_leadership_is_lost(tmp_path: Path) -> None:
    def terms() -> int:
        return sum(isinstance(each, LeaderTerm) for each in gc.get_objects())

    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            await swarm.start_agent("n1")
            await swarm.create(a_service_spec("web"))
            await eventually(lambda: len(swarm.running()) == 1)
            assert terms() == 1
            gc.disable()
            try:
                swarm.store.follow_leader(ManagerPeer(node_id=NodeId("other"), addr="10.0.0.2:4242"))
                await eventually(lambda: terms() == 0)
            finally:
                gc.enable()

    gc.collect()
    run_async(scenario())


def test_writes_during_leader_startup_are_processed_once(tmp_path: Path) -> None:
    def service(name: str, replicas: int) -> tuple[Op, Op]:
        made = Service(id=ServiceId(f"id-{name}"), spec=a_service_spec(name, replicas=replicas))
        return create(made), create(build_spec_version(made))

    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("n1")
            for first in range(0, 2000, 100):  # enough that startup takes several iterations
                swarm.write(*(op for number in range(first, first + 100) for op in service(f"idle-{number}", 0)))
            swarm.store.follow_leader(ManagerPeer(node_id=NodeId("other"), addr="10.0.0.2:4242"))
            await eventually(lambda: agent.errors)
            swarm.store.follow_leader(None)
            names: list[str] = []
            while True:
                try:
                    await swarm.call(control.LIST_NODES, control.ListRequest())
                    break
                except Unavailable:
                    names.append(f"late-{len(names)}")
                    swarm.write(*service(names[-1], 1))
            await swarm.start_agent("n1")
            await eventually(lambda: all(len(swarm.running(name)) == 1 for name in names))
            assert len(swarm.store.state.tasks) == len(names) > 0

    run_async(scenario())


def test_control_api_reports_validation_errors(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            first = await swarm.create(published())
            with pytest.raises(AlreadyExists):
                await swarm.create(published("WEB", port=0))
            with pytest.raises(InvalidArgument, match="8080/tcp is already published by service 'web'"):
                await swarm.create(published("other"))
            bad = published("-bad-", replicas=-1, port=99_999)
            with pytest.raises(InvalidArgument) as rejected:
                await swarm.create(bad)
            paths = {problem.path for problem in rejected.value.problems}
            assert paths == {"annotations.name", "mode.replicas", "endpoint.ports[0].published_port"}
            with pytest.raises(NotFound, match="did you mean 'web'"):
                await swarm.call(control.GET_SERVICE, control.GetRequest(ref="wbe"))
            old = control.UpdateServiceRequest(service_id=first.service.id, version=1, spec=first.service.spec)
            with pytest.raises(Conflict, match="out of sequence"):
                await swarm.call(control.UPDATE_SERVICE, old)
            fresh = (await swarm.call(control.GET_SERVICE, control.GetRequest(ref="web"))).service
            back = control.UpdateServiceRequest(service_id=fresh.id, version=fresh.meta.version, rollback=True)
            with pytest.raises(FailedPrecondition):
                await swarm.call(control.UPDATE_SERVICE, back)

    run_async(scenario())


class DeposedLeaderStore(OneMemberStore):
    """A deposed leader that hasn't noticed yet. Its read barriers fail."""

    is_replaced = False

    async def _barrier(self, context: Context, request: store.Barrier) -> store.BarrierReply:
        if self.is_replaced:
            raise Unavailable("another manager leads")
        return await super()._barrier(context, request)


def test_deposed_leader_redirects_requests_instead_of_validating_them_with_stale_state(tmp_path: Path) -> None:
    async def scenario() -> None:
        members = DeposedLeaderStore("manager")
        async with house(tmp_path, store=members) as swarm:
            made = (await swarm.create(a_service_spec("web"))).service
            members.is_replaced = True
            outdated = control.UpdateServiceRequest(service_id=made.id, version=made.meta.version + 1, spec=made.spec)
            gone = control.RemoveServiceRequest(service_id=ServiceId("shop"))
            for method, request in ((control.UPDATE_SERVICE, outdated), (control.REMOVE_SERVICE, gone)):
                with pytest.raises(Unavailable, match="another manager leads"):
                    await swarm.connection.call(method, request, timeout_s=2.0, meta=swarm.user)
            members.is_replaced = False
            with pytest.raises(Conflict):
                await swarm.connection.call(control.UPDATE_SERVICE, outdated, meta=swarm.user)

    run_async(scenario())


def test_repeated_create_request_creates_one_service(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            first = await swarm.create(a_service_spec("web"), request_id="r1")
            again = await swarm.create(a_service_spec("web"), request_id="r1")
            assert first.service.id == again.service.id
            assert len(swarm.store.state.services) == 1

    run_async(scenario())


def test_cluster_response_omits_ca_key_and_worker_join_token_can_be_rotated(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            cluster = (await swarm.call(control.GET_CLUSTER, control.GetRequest(ref="default"))).cluster
            request = control.UpdateClusterRequest(
                version=cluster.meta.version, spec=cluster.spec, rotate_worker_token=True
            )
            rotated = (await swarm.call(control.UPDATE_CLUSTER, request)).cluster
            assert rotated.root_ca.join_tokens.worker.startswith("SWMTKN-1-")
            assert rotated.root_ca.join_tokens.manager == cluster.root_ca.join_tokens.manager
            assert rotated.root_ca.ca_key == b""

    run_async(scenario())


def test_removed_node_is_revoked_and_its_session_ends(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("n1")
            await swarm.create(a_service_spec("web"))
            await eventually(lambda: len(swarm.running()) == 1)
            with pytest.raises(FailedPrecondition):
                await swarm.call(control.REMOVE_NODE, control.RemoveNodeRequest(node_id=NodeId("n1")))
            await swarm.call(control.REMOVE_NODE, control.RemoveNodeRequest(node_id=NodeId("n1"), force=True))
            await eventually(lambda: agent.errors)
            cluster = swarm.store.state.cluster
            assert cluster is not None
            assert [revoked.node_id for revoked in cluster.revoked] == ["n1"]
            await eventually(
                lambda: all(
                    t.status.state is TaskState.ORPHANED or t.node_id is None for t in swarm.store.state.tasks.values()
                )
            )

    run_async(scenario())


def test_exec_waits_for_agent_that_reconnects_after_longest_backoff(tmp_path: Path) -> None:
    async def scenario(loop: VirtualLoop) -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            await swarm.start_agent("n1")
            await swarm.create(a_service_spec("web", replicas=1))
            (task,) = await eventually(swarm.running)
        async with house(tmp_path, store=swarm.store) as swarm:
            await wait_for_leader(swarm)
            loop.call_later(BACK_OFF_MAX_S, lambda: swarm.tasks.spawn("reconnect", swarm.start_agent("n1")))
            request = exec_messages.OpenExec(task_id=task.id, act=exec_messages.RunCommand(argv=("true",)))
            async with swarm.connection.open(exec_messages.OPEN, request, meta=swarm.user) as outputs:
                assert not (await anext(outputs)).done

    run_virtual(scenario)


def test_logs_come_from_nodes_and_report_unavailable_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path, period_s=0.2) as swarm:
            await wait_for_leader(swarm)
            agents = {name: await swarm.start_agent(name) for name in ("n1", "n2")}
            created = await swarm.create(a_service_spec("web", replicas=2))
            await eventually(lambda: len(swarm.running()) == 2)
            agents["n2"].beats = False
            agents["n2"].auto_report = False
            await eventually(lambda: swarm.node_state("n2") is NodeState.DOWN)
            request = logs.SubscribeLogs(selector=logs.LogSelector(service_ids=(created.service.id,)))
            batches: list[logs.LogBatch] = []

            async def read() -> None:
                async with swarm.connection.open(logs.SUBSCRIBE, request, meta=swarm.user) as items:
                    batches.extend([item async for item in items])

            reading = swarm.tasks.spawn("reader", read())
            await eventually(lambda: agents["n1"].log_requests)
            log_request = agents["n1"].log_requests[-1]
            lines = tuple(
                logs.LogLine(
                    task_id=task_id,
                    node_id=NodeId("n1"),
                    service_id=created.service.id,
                    timestamp=1.0,
                    stream=LogStream.STDOUT,
                    data=b"hello",
                )
                for task_id in log_request.task_ids
            )
            batch = logs.PublishLogs(subscription_id=log_request.subscription_id, lines=lines, done=True)
            await agents["n1"].call(logs.PUBLISH, batch)
            await reading
            assert {line.data for item in batches for line in item.lines} == {b"hello"}
            assert [name for item in batches for name in item.missing] == ["n2"]
            with pytest.raises(NotFound):
                await agents["n1"].call(logs.PUBLISH, batch)

    run_async(scenario())


def test_watch_delivers_changes_in_order_and_resumes_from_version(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            seen: list[control.ObjectEvents] = []

            async def watch(version: int, into: list[control.ObjectEvents]) -> None:
                request = control.WatchObjects(tables=("service",), version=version)
                async with swarm.connection.open(control.WATCH, request, meta=swarm.user) as items:
                    async for item in items:
                        into += (item,)

            swarm.tasks.spawn("watcher", watch(0, seen))
            await eventually(lambda: seen)
            await swarm.create(published("one", port=0))
            await swarm.create(published("two", port=0))
            await eventually(lambda: sum(len(item.events) for item in seen) == 4)
            actions = [event.action for item in seen for event in item.events]
            assert sorted(actions) == ["create", "create", "update", "update"]
            assert [item.version for item in seen] == sorted({item.version for item in seen})
            again: list[control.ObjectEvents] = []
            swarm.tasks.spawn("late", watch(seen[0].version, again))
            await eventually(lambda: sum(len(item.events) for item in again) == 4)
            assert again == seen

    run_async(scenario())
