"""The dispatcher's streams check their callers in the current state, and send nodes the restrictions of their tasks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.records import MEMBER_LABEL
from swarmbus.kit.bus.api import Caller, Context, Meta
from swarmbus.kit.errors import InvalidArgument, NotFound, Unauthenticated
from swarmbus.kit.messages import control, images, logs, session
from swarmbus.kit.messages import exec as exec_messages
from swarmbus.kit.messages.exec import OPEN, OpenExec, RunCommand
from swarmbus.kit.messages.needed_images import ImageReport
from swarmbus.kit.messages.registry_logins import CHECK_LOGIN, CheckLoginRequest
from swarmbus.kit.messages.store import WatchItem, WatchRequest
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import Mount, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.stack_image_store import STORE_COMMAND, build_stack_store_spec
from swarmbus.kit.state.transaction import build_remove_op, create
from tests.shell.images.test_images import engine_node
from tests.shell.images.test_registry_logins import HOST, LOGINS, VIEWER, get_passwords
from tests.support.components.dispatching import Agent, DispatcherHarness, house, wait_for_leader
from tests.support.components.user_requests import OPERATOR, SITE_OPERATOR, build_account, build_spec, build_state
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.fakes.registry import credentials
from tests.support.virtual_time import run_in_virtual_time
from tests.support.waiting import eventually, scaled
from tests.unit.dispatcher.test_registry_addresses import running

Run = Callable[[Callable[[DispatcherHarness, Agent], Awaitable[None]]], None]
SHELL = RunCommand(argv=("sh",), input=True)


class LaggingStore(OneMemberStore):
    def __init__(self) -> None:
        super().__init__("manager", build_state(*map(build_account, (OPERATOR, SITE_OPERATOR, VIEWER)), *LOGINS))
        self._is_current = asyncio.Event()
        self._is_current.set()

    def delay_changes(self) -> None:
        self._is_current.clear()
        asyncio.get_running_loop().call_later(0.5, self._is_current.set)

    async def _watch(self, context: Context, request: WatchRequest) -> AsyncIterator[WatchItem]:
        async for item in super()._watch(context, request):
            await self._is_current.wait()
            yield item


@pytest.fixture
def run(tmp_path: Path) -> Run:
    async def scenario(test: Any) -> None:
        async with house(tmp_path, store=LaggingStore()) as swarm:
            await wait_for_leader(swarm)
            await test(swarm, await swarm.start_agent("n1", drivers=("docker", "process")))

    return lambda test: run_in_virtual_time(scenario(test))


def as_user(user: User) -> Meta:
    return Meta(caller=Caller(node_id="manager", role="swarm-manager", cluster_id="c", addr=f"uid:{user.name}"))


def with_label(spec: ServiceSpec, key: str, value: str) -> ServiceSpec:
    return replace(spec, annotations=replace(spec.annotations, labels={**spec.annotations.labels, key: value}))


async def start_task(swarm: DispatcherHarness, spec: ServiceSpec) -> str:
    await swarm.create(spec)
    return (await eventually(lambda: swarm.running(spec.annotations.name)))[0].id


async def read_first(swarm: DispatcherHarness, method: Any, request: Any, meta: Meta) -> Any:
    async with asyncio.timeout(scaled(60)), swarm.connection.open(method, request, meta=meta) as items:
        return await anext(items)


def test_followed_log_omits_protected_databases_even_if_they_are_created_later(run: Run) -> None:
    async def test(swarm: DispatcherHarness, agent: Agent) -> None:
        async def start_services(stack: str) -> str:
            database = build_spec(f"{stack}_db", capability_add=("ALL",))
            await start_task(swarm, with_label(database, MEMBER_LABEL, f"{stack}_db"))
            return await start_task(swarm, build_spec(f"{stack}_web"))

        first, selector = await start_services("shop"), logs.LogSelector(node_ids=("n1",), include_removed=True)
        request = logs.SubscribeLogs(selector=selector, options=logs.LogOptions(follow=True))
        async with swarm.connection.open(logs.SUBSCRIBE, request, meta=as_user(OPERATOR)):
            await eventually(lambda: agent.log_requests)
            second = await start_services("site")
            await eventually(lambda: any(second in each.task_ids for each in agent.log_requests))
        assert {task for each in agent.log_requests for task in each.task_ids} == {first, second}
        assert [each.search.omits_private for each in agent.log_requests if each.search] == [True]

    run(test)


def test_exec_session_is_closed_to_other_users_and_nodes(run: Run) -> None:
    async def test(swarm: DispatcherHarness, _: Agent) -> None:
        request = OpenExec(task_id=await start_task(swarm, build_spec("shop_web")), act=SHELL)
        other = await swarm.start_agent("n2")
        async with swarm.connection.open(OPEN, request, meta=as_user(OPERATOR)) as outputs:
            opened = await anext(outputs)
            item = exec_messages.ExecInput(conversation_id=opened.conversation_id, sequence=1, data=b"id")
            await swarm.connection.call(exec_messages.INPUT, item, meta=as_user(OPERATOR))
            with pytest.raises(NotFound):
                await swarm.connection.call(exec_messages.INPUT, replace(item, sequence=2), meta=as_user(SITE_OPERATOR))
            with pytest.raises(NotFound):
                await other.call(exec_messages.PUBLISH, opened)
            serve = exec_messages.ServeExec(conversation_id=opened.conversation_id)
            with pytest.raises(NotFound):
                await read_first(swarm, exec_messages.SERVE, serve, other.meta)

    run(test)


def test_image_store_gets_only_rebuilt_command_of_operator(run: Run) -> None:
    async def test(swarm: DispatcherHarness, agent: Agent) -> None:
        act = RunCommand(argv=(*STORE_COMMAND, "take", "site"), env=("PATH=/tmp",))
        request = OpenExec(task_id=await start_task(swarm, build_stack_store_spec()), act=act)
        await read_first(swarm, OPEN, request, as_user(SITE_OPERATOR))
        sent = await eventually(lambda: [each for message in agent.messages for each in message.exec_requests])
        assert sent[0].act == RunCommand(argv=(*act.argv, "--shared-with=site"), input=True)

    run(test)


def test_exec_and_image_deletion_wait_for_changes_that_dispatcher_has_not_received(run: Run) -> None:
    async def test(swarm: DispatcherHarness, agent: Agent) -> None:
        request = OpenExec(task_id=await start_task(swarm, build_spec("shop_web")), act=SHELL)
        swarm.store.delay_changes()
        swarm.write(build_remove_op(swarm.store.state.resources["user-otto"]))
        with pytest.raises(Unauthenticated):
            await read_first(swarm, OPEN, request, as_user(OPERATOR))

        heartbeat = session.Heartbeat(session_id=agent.session, images=ImageReport(is_deleting=True))
        swarm.store.delay_changes()
        swarm.write(create(Service(id="new", spec=running("site:2"))))
        needed = (await agent.call(session.HEARTBEAT, heartbeat)).images.needed
        assert (needed.current, needed.stacks) == (("nginx", "site:2"), ("shop", "site"))

    run(test)


def test_registry_request_of_operator_is_checked_and_has_no_login_of_other_stack(run: Run) -> None:
    async def test(swarm: DispatcherHarness, _: Agent) -> None:
        questions, meta = await engine_node(swarm, "engine"), as_user(SITE_OPERATOR)
        check = CheckLoginRequest(registry=HOST, stack="site", registry_auth=credentials("own"))
        with pytest.raises(InvalidArgument, match="is not in the stack site"):
            await swarm.connection.call(CHECK_LOGIN, replace(check, stack="shop"), meta=meta)
        lookup = images.ResolveImage(image=f"{HOST}/web", stack="shop")
        for method, request, password in (images.RESOLVE, lookup, "cluster"), (CHECK_LOGIN, check, "own"):
            call = swarm.tasks.spawn(password, swarm.connection.call(method, request, meta=meta))
            question = await questions.get()
            assert get_passwords((question.registry_auth, *question.other_auths)) == [password]
            assert question.checks_registry
            call.cancel()

    run(test)


def test_node_gets_restrictions_that_change_without_new_task(run: Run) -> None:
    async def test(swarm: DispatcherHarness, agent: Agent) -> None:
        def get_assigned() -> session.AssignedTask:
            return [each for message in agent.assignments for each in message.tasks][-1]

        agent.auto_report = False
        data = Mount(type=MountType.VOLUME, source="site_data", target="/data")
        spec = replace(running(f"{HOST}/web", mounts=(data,)), endpoint=build_spec("site_web", "8080").endpoint)
        service_id = (await swarm.create(spec)).service.id
        await eventually(lambda: agent.tasks and swarm.store.state.services[service_id].endpoint)
        assert (get_assigned().isolated_volumes, get_assigned().checks_registry) == ((), False)
        service = swarm.store.state.services[service_id]
        request = control.build_spec_update(service, replace(service.spec, rebalance=True))
        await swarm.connection.call(control.UPDATE_SERVICE, request, meta=as_user(OPERATOR))
        await eventually(lambda: get_assigned().isolated_volumes == ("site_data",) and get_assigned().checks_registry)
        await agent.report_progress()

        node = swarm.store.state.nodes["n1"]
        description = CAPABILITIES.add(node.description, frozenset({NodeCapability.LOOPBACK_PORTS}))
        update = session.UpdateDescription(session_id=agent.session, description=description, number=1)
        await agent.call(session.UPDATE_DESCRIPTION, update)
        await eventually(lambda: get_assigned().port_access == {"80/tcp": session.PortAccess.MESH})
        await swarm.update("site_web", lambda spec: with_label(spec, "swarmbus.ingress.80.allow", "10.0.0.0/8"))
        await eventually(lambda: get_assigned().port_access == {"80/tcp": session.PortAccess.RESTRICTED})
        assert len(agent.tasks) == 1

        agent.auto_report = True
        await start_task(swarm, build_spec("site_job"))
        await swarm.update("site_job", lambda spec: with_label(spec, STACK_LABEL, "shop"))
        await eventually(lambda: any(each.has_changed_stack for x in agent.assignments for each in x.tasks))

    run(test)


def test_node_needs_own_current_session_and_node_from_backup_gets_none(run: Run) -> None:
    async def test(swarm: DispatcherHarness, agent: Agent) -> None:
        other = (await swarm.start_agent("n2")).session
        for method, request in (
            (session.UPDATE_STATUS, session.UpdateTaskStatus(session_id=other, updates=())),
            (session.REPORT_VOLUMES, session.ReportVolumes(session_id=other)),
            (session.UPDATE_VOLUMES, session.UpdateVolumes(session_id=other, unpublished=())),
        ):
            with pytest.raises(InvalidArgument, match="session invalid"):
                await agent.call(method, request)
        with pytest.raises(InvalidArgument, match="session invalid"):
            await read_first(swarm, session.ASSIGNMENTS, session.AssignmentsRequest(session_id=other), agent.meta)
        swarm.write(create(Node(id="former", backed_up_at=1.0)))
        assert list(map(type, (await swarm.start_agent("former")).errors)) == [NotFound]

    run(test)
