"""Tests the agent against a scripted dispatcher over an in-memory bus: sessions, assignments, statuses, and restarts."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
import time
from pathlib import Path
from typing import cast

import msgspec
import pytest

from swarmbus.agent.core.probes import HttpProbe, TcpProbe
from swarmbus.agent.drivers.api import Controller, Failed, Observed, Rejected
from swarmbus.agent.drivers.fake import FakeController
from swarmbus.agent.shell.health import HealthProber
from swarmbus.kit.errors import DeadlineExceeded, Details, ErrorReason, Unavailable
from swarmbus.kit.messages.logs import LogOptions, LogRequest
from swarmbus.kit.messages.session import Assignments, SessionMessage
from swarmbus.kit.model.ids import NodeId, SecretId, SubscriptionId
from swarmbus.kit.model.objects import ManagerPeer, PortStatus, Secret, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    FileTarget,
    GenericResource,
    HealthCheck,
    PortConfig,
    SecretReference,
    SecretSpec,
)
from swarmbus.kit.model.states import Role, TaskState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.migrations import image_stores
from tests.support.fakes.scripted_dispatcher import (
    NODE,
    describe_tasks,
    last_description,
    make_spec,
    make_task,
    one_agent,
    one_world,
    task_id,
)
from tests.support.running import run_async
from tests.support.waiting import eventually

ONE = task_id(1)


def test_agent_is_ready_after_first_session_registers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            await world.shut()
            async with world.agent():
                assert not world.node.ready.is_set()
                await world.open()
                await eventually(world.node.ready.is_set)
                assert len(world.dispatcher.registrations) == 1
                await eventually(lambda: world.dispatcher.beats == 1)

    run_async(scenario())


def test_agent_reports_node_description(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path, generic_resources=("SSD=2", "GPU=b", "GPU=a")) as (_, dispatcher):
            await eventually(lambda: dispatcher.registrations)
            description = last_description(dispatcher)
            assert (description.hostname, description.platform.os) == ("worker-1", "linux")
            assert description.drivers == ("fake",)
            assert description.resources.nano_cpus > 0
            assert description.resources.memory_bytes > 0
            assert [(r.kind, r.count, r.names) for r in description.resources.generic] == [
                ("GPU", 0, ("b", "a")),
                ("SSD", 2, ()),
            ]
            assert dispatcher.registrations[0].addr == "127.0.0.1"

    run_async(scenario())


def test_agent_does_not_start_assigned_task_after_its_node_was_marked_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            dispatcher.assign(make_task(2))
            dispatcher.mark_node_lost()  # the assignment is already in flight, and is read only now
            await eventually(lambda: len(dispatcher.registrations) == 2)
            dispatcher.assign(make_task(3), specs=(make_spec(),))
            await dispatcher.saw(task_id(3), TaskState.RUNNING)
            assert dispatcher.state(task_id(2)) < TaskState.RUNNING

    run_async(scenario())


def test_heartbeats_report_free_disk_space(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            await eventually(lambda: dispatcher.disks)
            (disk,) = dispatcher.disks
            assert disk.path == str(tmp_path)
            assert disk.size_bytes == shutil.disk_usage(tmp_path).total

    run_async(scenario())


def test_task_reports_states_in_order_until_it_exits(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(run_for="0.7", exit_code="3"),))
            status = await dispatcher.saw(ONE, TaskState.FAILED)
            assert (status.exit_code, status.error) == (3, "task: non-zero exit (3)")
            states = [status.state for status in dispatcher.history[ONE]]
            assert states == sorted(states), "states only move forward"
            assert TaskState.RUNNING in states

    run_async(scenario())


def test_finished_task_is_reported_complete(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(run_for="0.01"),))
            assert (await dispatcher.saw(ONE, TaskState.COMPLETE)).exit_code == 0

    run_async(scenario())


def test_task_is_stopped_and_removed_on_request(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (app, dispatcher):
            spec = make_spec()
            dispatcher.assign(make_task(), specs=(spec,))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            assert (await dispatcher.saw(ONE, TaskState.SHUTDOWN)).exit_code == 128 + 15
            dispatcher.assign(removed=(ONE,))
            await eventually(lambda: not describe_tasks(app))
            assert not list((tmp_path / "worker" / "fake").iterdir())

    run_async(scenario())


def test_task_stays_in_ready_state_until_desired_state_is_running(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (app, dispatcher):
            dispatcher.assign(make_task(desired=TaskState.READY), specs=(make_spec(),))
            await dispatcher.saw(ONE, TaskState.READY)
            assert describe_tasks(app)[0]["state"] == "READY"
            dispatcher.assign(make_task(desired=TaskState.RUNNING))
            await dispatcher.saw(ONE, TaskState.RUNNING)

    run_async(scenario())


def test_unrunnable_task_is_rejected_with_reason(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(
                *(make_task(n, version=n) for n in (1, 2, 3, 4)),
                specs=(
                    make_spec("nosuch", version=1),
                    make_spec(version=2, container=ContainerSpec(env=("A={{.Task.Nonsense}}",))),
                    make_spec(version=3, fail_prepare="no room"),
                    make_spec(version=4, colour="red"),
                ),
            )
            errors = [(await dispatcher.saw(task_id(n), TaskState.REJECTED)).error for n in (1, 2, 3, 4)]
            assert errors == [
                "this node has no driver 'nosuch' (available: fake)",
                "{{.Task.Nonsense}} in variable A: there is no field .Task.Nonsense",
                "no room",
                "the fake driver does not support driver_options.colour",
            ]
            dispatcher.assign(removed=tuple(task_id(n) for n in (1, 2, 3, 4)))

    run_async(scenario())


def test_task_is_marked_failed_when_it_cannot_start(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(fail_start="bad luck"),))
            assert (await dispatcher.saw(ONE, TaskState.FAILED)).error == "bad luck"

    run_async(scenario())


def test_task_is_reported_running_only_after_first_successful_health_check(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (app, dispatcher):
            dispatcher.assign(
                make_task(1), make_task(2, version=2), specs=(make_spec(ready_after="60"), make_spec(version=2))
            )
            await dispatcher.saw(task_id(2), TaskState.RUNNING)
            await eventually(lambda: describe_tasks(app)[0]["verb"] == "ready")
            assert TaskState.RUNNING not in {status.state for status in dispatcher.history[ONE]}

    run_async(scenario())


@pytest.mark.parametrize(
    ("message", "state"),
    [("exited before it became healthy: exit code 0", TaskState.COMPLETE), ("stopped as unhealthy", TaskState.FAILED)],
)
def test_driver_can_report_clean_exit_before_health_as_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, message: str, state: TaskState
) -> None:
    async def ready(controller: FakeController) -> None:
        raise Failed(message, await controller.wait())

    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(ready_after="60", run_for="0.05"),))
            await eventually(lambda: any(status.state.terminal for status in dispatcher.history.get(ONE, ())))
            assert dispatcher.history[ONE][-1].state is state

    monkeypatch.setattr(FakeController, "ready", ready)
    run_async(scenario())


def test_driver_error_can_have_its_own_reason_attribute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def prepare(controller: FakeController) -> None:
        error = Rejected("the hypervisor has no free slot")
        vars(error)["reason"] = "Service Unavailable"
        raise error

    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(),))
            rejected = await dispatcher.saw(ONE, TaskState.REJECTED)
            assert (rejected.error, rejected.reason) == ("the hypervisor has no free slot", None)

    monkeypatch.setattr(FakeController, "prepare", prepare)
    run_async(scenario())


def test_task_is_reported_running_only_once_healthy_and_fails_when_it_turns_unhealthy(tmp_path: Path) -> None:
    async def scenario() -> None:
        check = HealthCheck(
            test=("CMD", "am I well"), interval_s=0.05, retries=2, start_period_s=60, start_interval_s=0.05
        )
        container = ContainerSpec(health_check=check)
        async with one_agent(tmp_path) as (_, dispatcher):
            spec = make_spec(container=container, ready_after="0.2", unhealthy_after="2")
            assigned_at = time.time()
            dispatcher.assign(make_task(), specs=(spec,))
            running = await dispatcher.saw(ONE, TaskState.RUNNING)
            starting = await dispatcher.saw(ONE, TaskState.STARTING)
            assert starting.timestamp < running.timestamp
            assert running.timestamp - assigned_at >= 0.2
            failed = await dispatcher.saw(ONE, TaskState.FAILED)
            assert failed.error == "unhealthy: exit code 1: am I well"

    run_async(scenario())


def test_task_that_never_becomes_healthy_fails_without_being_reported_running(tmp_path: Path) -> None:
    async def scenario() -> None:
        check = HealthCheck(test=("CMD", "am I\n\twell"), interval_s=0.05, retries=2)
        container = ContainerSpec(health_check=check)
        async with one_agent(tmp_path) as (_, dispatcher):
            spec = make_spec(container=container, unhealthy_after="1e-9")
            dispatcher.assign(make_task(), specs=(spec,))
            failed = await dispatcher.saw(ONE, TaskState.FAILED)
            assert failed.error == "never healthy: exit code 1: am I well", "the error must fit on one line"
            assert TaskState.RUNNING not in {status.state for status in dispatcher.history[ONE]}

    run_async(scenario())


def test_health_check_accepts_fragmented_response() -> None:
    served = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"HTTP/1.0 ")
        await asyncio.sleep(0.01)
        writer.write(b"200 OK\r\n\r\n")
        writer.close()
        served.set()

    async def scenario() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            controller = cast("Controller", None)  # only command checks use the controller
            assert not await HealthProber("").probe(HttpProbe(str(port), "/"), controller, Observed(), 10.0)
            await served.wait()

    run_async(scenario())


def test_health_check_reaches_task_that_listens_only_on_loopback() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = PortStatus(target_port=80, port=server.getsockname()[1], protocol="tcp")
        observed = Observed(pid=os.getpid(), ports=(port,))
        with subprocess.Popen(("cat",), stdin=subprocess.PIPE, pass_fds=[server.fileno()]):
            assert not run_async(
                HealthProber("127.0.0.2").probe(TcpProbe("80"), cast("Controller", None), observed, 10)
            )


def test_task_with_invalid_health_check_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            container = ContainerSpec(health_check=HealthCheck(test=("PING",)))
            dispatcher.assign(make_task(), specs=(make_spec(container=container),))
            assert "health check" in (await dispatcher.saw(ONE, TaskState.REJECTED)).error

    run_async(scenario())


def test_task_waits_for_generic_resource_until_previous_holder_exits(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path, generic_resources=("GPU=a",)) as (_, dispatcher):
            allocated = (GenericResource(kind="GPU", names=("a",)),)
            first, second = (msgspec.structs.replace(make_task(n), generic=allocated) for n in (1, 2))
            dispatcher.assign(first, specs=(make_spec(),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            dispatcher.assign(second)
            await eventually(lambda: "still held by" in dispatcher.history.get(task_id(2), [TaskStatus()])[-1].error)
            dispatcher.assign(msgspec.structs.replace(first, desired_state=TaskState.SHUTDOWN))
            running = await dispatcher.saw(task_id(2), TaskState.RUNNING)
            assert running.timestamp >= dispatcher.status(ONE).timestamp
            assert running.error == ""

    run_async(scenario())


def test_task_ports_are_reported(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            endpoint = EndpointSpec(ports=(PortConfig(name="web", target_port=80, published_port=8080),))
            dispatcher.assign(make_task(), specs=(make_spec(endpoint=endpoint),))
            status = await dispatcher.saw(ONE, TaskState.RUNNING)
            assert [(port.name, port.target_port) for port in status.ports] == [("web", 80)]

    run_async(scenario())


def test_task_starts_only_after_its_delayed_secret_arrives(tmp_path: Path) -> None:
    async def scenario() -> None:
        reference = SecretReference(secret_id=SecretId("secret"), secret_name="token", target=FileTarget(name="token"))
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(container=ContainerSpec(secrets=(reference,))),))
            await eventually(
                lambda: any(
                    s.error
                    == "the task is waiting for the manager to send its dependencies: secret token not delivered yet"
                    for s in dispatcher.history.get(ONE, ())
                )
            )
            secret = Secret(id=SecretId("secret"), spec=SecretSpec(annotations=Annotations(name="token"), data=b"x"))
            dispatcher.assign(secrets=(secret,))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            assert dispatcher.status(ONE).error == ""

    run_async(scenario())


def test_restarted_agent_adopts_tasks_without_restarting_them(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            async with world.agent():
                world.dispatcher.assign(make_task(1), make_task(2), specs=(make_spec(),))
                await world.dispatcher.saw(task_id(1), TaskState.RUNNING)
                await world.dispatcher.saw(task_id(2), TaskState.RUNNING)
            await world.shut()
            world.dispatcher.history.clear()
            async with world.agent() as app:
                assert [task["state"] for task in describe_tasks(app)] == ["RUNNING", "RUNNING"]
                await eventually(lambda: all(task["verb"] == "wait" for task in describe_tasks(app)))
                await world.open()
                await world.dispatcher.saw(task_id(1), TaskState.RUNNING)
                assert world.dispatcher.state(task_id(2)) is TaskState.RUNNING

    run_async(scenario())


def test_shutdown_that_migration_stored_overrides_assignment(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            async with world.agent():
                world.dispatcher.assign(make_task(), specs=(make_spec(),))
                await world.dispatcher.saw(ONE, TaskState.RUNNING)
            image_stores._request_shutdown(tmp_path, ONE)
            async with world.agent():
                assert not (await world.dispatcher.saw(ONE, TaskState.SHUTDOWN)).error

    run_async(scenario())


def test_task_exit_during_agent_downtime_is_reported_after_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            async with world.agent():
                world.dispatcher.assign(make_task(), specs=(make_spec(run_for="0.2", exit_code="7"),))
                await world.dispatcher.saw(ONE, TaskState.RUNNING)
            async with world.agent():
                assert (await world.dispatcher.saw(ONE, TaskState.FAILED)).exit_code == 7

    run_async(scenario())


def test_tasks_unassigned_during_agent_downtime_are_removed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            async with world.agent():
                world.dispatcher.assign(make_task(), specs=(make_spec(),))
                await world.dispatcher.saw(ONE, TaskState.RUNNING)
            world.dispatcher.assign(removed=(ONE,))
            async with world.agent() as app:
                await eventually(lambda: world.node.ready.is_set() and not describe_tasks(app))
                assert not list((tmp_path / "worker" / "fake").iterdir())

    run_async(scenario())


@pytest.mark.parametrize("readable_bytes", [0, 4096])
def test_agent_recovers_tasks_from_driver_when_database_is_lost(tmp_path: Path, readable_bytes: int) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            async with world.agent():
                world.dispatcher.assign(make_task(1), make_task(2), specs=(make_spec(),))
                await world.dispatcher.saw(task_id(1), TaskState.RUNNING)
                await world.dispatcher.saw(task_id(2), TaskState.RUNNING)
            for path in (tmp_path / "worker").glob("tasks.db*"):
                path.write_bytes(path.read_bytes()[:readable_bytes] + b"nonsense" * 2000)
            running = make_task(1, state=TaskState.RUNNING)
            world.dispatcher.assign(running, removed=(task_id(2),))
            world.dispatcher.history.clear()
            async with world.agent() as app:
                records = tmp_path / "worker" / "fake"
                await eventually(lambda: [path.name for path in records.iterdir()] == [task_id(1)])
                await eventually(lambda: [task["verb"] for task in describe_tasks(app)] == ["wait"])
                world.dispatcher.assign(make_task(1, desired=TaskState.SHUTDOWN))
                await world.dispatcher.saw(task_id(1), TaskState.SHUTDOWN)
            assert (tmp_path / "worker" / "tasks.db.damaged").exists()

    run_async(scenario())


def test_lost_session_is_resumed_with_same_id(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent():
            world.dispatcher.assign(make_task(), specs=(make_spec(),))
            await world.dispatcher.saw(ONE, TaskState.RUNNING)
            world.dispatcher.history.clear()
            world.network.cut("manager", "worker")
            await eventually(lambda: len(world.dispatcher.registrations) == 2)
            assert [request.session_id for request in world.dispatcher.registrations] == ["", "session-1"]
            await world.dispatcher.saw(ONE, TaskState.RUNNING)

    run_async(scenario())


def test_session_unknown_to_dispatcher_is_replaced(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent():
            await eventually(lambda: world.dispatcher.beats)
            world.dispatcher.drop_session()
            await eventually(lambda: len(world.dispatcher.registrations) == 2)
            await eventually(lambda: world.dispatcher.beats == 2)

    run_async(scenario())


def test_heartbeats_follow_requested_period(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            world.dispatcher.period_s = 0.02
            async with world.agent():
                await eventually(lambda: world.dispatcher.beats >= 5)
                assert len(world.dispatcher.registrations) == 1

    run_async(scenario())


def test_missed_assignment_message_triggers_full_resync(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(1), specs=(make_spec(),))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            dispatcher.skip()
            dispatcher.assign(make_task(2))
            await dispatcher.saw(task_id(2), TaskState.RUNNING)
            assert dispatcher.assignment_streams == 2
            dispatcher.assign(make_task(3))
            await dispatcher.saw(task_id(3), TaskState.RUNNING)
            assert dispatcher.assignment_streams == 2

    run_async(scenario())


def test_task_without_spec_triggers_full_resync(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            await eventually(lambda: dispatcher.assignment_streams)
            dispatcher.assign(specs=(make_spec(version=9),))
            dispatcher.assign(make_task(1, version=9))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)

    run_async(scenario())


def test_statuses_are_resent_until_acknowledged(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent() as app:
            await eventually(world.node.ready.is_set)
            world.dispatcher.assign(make_task(), specs=(make_spec(run_for="0.3"),))
            await world.dispatcher.saw(ONE, TaskState.RUNNING)
            world.dispatcher.status_error = Unavailable("not now")
            await eventually(lambda: len(world.dispatcher.registrations) >= 2)
            assert describe_tasks(app)[0]["state"] == "COMPLETE"
            assert world.dispatcher.state(ONE) is TaskState.RUNNING
            world.dispatcher.status_error = None
            await world.dispatcher.saw(ONE, TaskState.COMPLETE)

    run_async(scenario())


def test_statuses_are_resent_in_same_session_when_leader_is_slow(tmp_path: Path) -> None:
    """A new session would add work to an overloaded leader, and a busy cluster would stall."""

    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.status_error = DeadlineExceeded(
                "session.update_status took too long", Details(reason=ErrorReason.TIMED_OUT)
            )
            dispatcher.assign(make_task(), specs=(make_spec(),))
            await eventually(lambda: dispatcher.rejected_batches >= 2)
            assert not dispatcher.batches
            dispatcher.status_error = None
            await dispatcher.saw(ONE, TaskState.RUNNING)
            assert len(dispatcher.registrations) == 1

    run_async(scenario())


def test_status_changes_are_batched(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(*(make_task(n) for n in range(1, 201)), specs=(make_spec(),))
            await eventually(
                lambda: sum(dispatcher.state(task_id(n)) is TaskState.RUNNING for n in range(1, 201)) == 200
            )
            assert len(dispatcher.batches) < 40

    run_async(scenario())


def test_manager_list_is_forwarded_to_supervisor(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent():
            await eventually(lambda: world.node.managers == [(world.peer,)])
            other = ManagerPeer(node_id=NodeId("o" * 25), addr="other:4242", certificate=b"x")
            world.dispatcher.send_session_message(
                SessionMessage(session_id=world.dispatcher.registrations[0].session_id, managers=(world.peer, other))
            )
            await eventually(lambda: world.node.managers[-1] == (world.peer, other))
            assert world.node.nodes, "the node's desired role must be forwarded"

    run_async(scenario())


def test_certificate_renewal_keeps_session_unless_role_changed_or_certificate_expired(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world, world.agent():
            now = SystemClock().wall()
            await eventually(world.node.ready.is_set)
            facts = msgspec.structs.replace(world.node.facts, identity_serial=7, not_after=now + 3600)
            world.node.change(facts)
            world.dispatcher.assign(make_task(), specs=(make_spec(),))
            await world.dispatcher.saw(ONE, TaskState.RUNNING)
            assert len(world.dispatcher.registrations) == 1
            world.node.change(msgspec.structs.replace(facts, role=Role.MANAGER))
            await eventually(lambda: len(world.dispatcher.registrations) == 2)
            expired = msgspec.structs.replace(facts, role=Role.MANAGER, not_after=now - 1)
            world.node.change(expired)
            await world.node.wait_facts_consumed()
            world.node.change(msgspec.structs.replace(expired, not_after=now + 3600))
            await eventually(lambda: len(world.dispatcher.registrations) == 3)

    run_async(scenario())


def request(number: int, *tasks: int, follow: bool = False, tail: int = -1, closed: bool = False) -> LogRequest:
    return LogRequest(
        subscription_id=SubscriptionId(f"subscription-{number}"),
        task_ids=tuple(task_id(n) for n in tasks),
        options=LogOptions(follow=follow, tail=tail),
        closed=closed,
    )


def test_agent_sends_all_requested_log_lines_followed_by_one_done_message(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(1), make_task(2), specs=(make_spec(log_lines="1200", log_line="{n}"),))
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            await dispatcher.saw(task_id(2), TaskState.RUNNING)
            dispatcher.request_logs(request(1, 1, 2))
            await eventually(lambda: dispatcher.publications and dispatcher.publications[-1].done)
            for number in (1, 2):
                lines = [line for line in dispatcher.lines if line.task_id == task_id(number)]
                assert [int(line.data) for line in lines] == list(range(1200))
                assert {(line.node_id, line.slot) for line in lines} == {(NODE, number)}
            assert [message.done for message in dispatcher.publications].count(True) == 1

    run_async(scenario())


def test_unstarted_task_has_empty_complete_log(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(desired=TaskState.READY), specs=(make_spec(),))
            await dispatcher.saw(ONE, TaskState.READY)
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(ONE, TaskState.SHUTDOWN)
            dispatcher.request_logs(request(1, 1))
            await eventually(lambda: dispatcher.publications and dispatcher.publications[-1].done)
            assert (dispatcher.lines, dispatcher.publications[-1].error) == ([], "")

    run_async(scenario())


def test_log_tail_sends_only_last_lines(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(log_lines="100", log_line="{n}"),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            dispatcher.request_logs(request(1, 1, tail=3))
            await eventually(lambda: dispatcher.publications and dispatcher.publications[-1].done)
            assert [line.data for line in dispatcher.lines] == [b"97", b"98", b"99"]

    run_async(scenario())


def test_request_for_last_log_lines_excludes_output_written_after_stop_signal(tmp_path: Path) -> None:
    """Long shutdown output would otherwise hide the reason that the task was stopped."""

    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            chatty = make_spec(log_lines="100000", log_interval="0.01", log_line="{n}", stop_delay="0.5")
            dispatcher.assign(make_task(), specs=(chatty,))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            dispatcher.assign(make_task(desired=TaskState.SHUTDOWN))
            await dispatcher.saw(ONE, TaskState.SHUTDOWN)
            received: list[list[int]] = []
            for number, before_stop in enumerate((True, False), 1):
                subscription = request(number, 1)
                dispatcher.request_logs(
                    msgspec.structs.replace(subscription, options=LogOptions(tail=3, before_stop=before_stop))
                )
                await eventually(lambda: dispatcher.publications and dispatcher.publications[-1].done)
                received.append([int(line.data) for line in dispatcher.lines])
                dispatcher.lines.clear()
                dispatcher.publications.clear()
            first, last = received
            assert 0 < len(first) <= 3
            assert first[-1] < last[0]

    run_async(scenario())


def test_following_logs_delivers_new_lines_and_new_tasks_until_closed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(
                make_task(1), make_task(2, version=2, desired=TaskState.READY),
                specs=(make_spec(log_lines="50", log_interval="0.01"), make_spec(version=2, log_lines="1")),
            )  # fmt: skip
            await dispatcher.saw(task_id(1), TaskState.RUNNING)
            dispatcher.request_logs(request(1, 1, 2, follow=True))
            await eventually(lambda: len(dispatcher.lines) == 50)
            dispatcher.assign(make_task(2, version=2))
            await eventually(lambda: len(dispatcher.lines) == 51)
            dispatcher.assign(make_task(3, version=2))
            await dispatcher.saw(task_id(3), TaskState.RUNNING)
            dispatcher.request_logs(request(1, 3, follow=True))
            await eventually(lambda: len(dispatcher.lines) == 52)
            assert not any(message.done for message in dispatcher.publications)
            dispatcher.request_logs(request(1, closed=True))

    run_async(scenario())


def test_following_logs_works_for_task_prepared_before_agent_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            dispatcher = world.dispatcher
            async with world.agent():
                dispatcher.assign(make_task(desired=TaskState.READY), specs=(make_spec(log_lines="3"),))
                await dispatcher.saw(ONE, TaskState.READY)
            async with world.agent() as app:
                await eventually(lambda: len(dispatcher.registrations) == 2)
                dispatcher.request_logs(request(1, 1, follow=True))
                await eventually(lambda: any("read " in task.get_name() for task in asyncio.all_tasks()))
                assert describe_tasks(app)[0]["state"] == "READY"
                dispatcher.assign(make_task())
                await eventually(lambda: len(dispatcher.lines) == 3)

    run_async(scenario())


def test_task_starts_with_full_bundle_although_its_controller_was_needed_before_assignments(tmp_path: Path) -> None:
    reference = SecretReference(secret_id=SecretId("secret"), secret_name="token", target=FileTarget(name="token"))
    secret = Secret(id=SecretId("secret"), spec=SecretSpec(annotations=Annotations(name="token"), data=b"x"))

    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            dispatcher, spec = world.dispatcher, make_spec(container=ContainerSpec(secrets=(reference,)))
            async with world.agent():
                dispatcher.assign(make_task(desired=TaskState.READY), specs=(spec,), secrets=(secret,))
                await dispatcher.saw(ONE, TaskState.READY)
            await world.shut()
            async with world.agent() as app:
                await eventually(lambda: ONE in app.tasks.entries)
                entry = app.tasks.entries[ONE]
                assert not (await app.tasks.get_controller(entry))._bundle.payloads
                await world.open()
                await eventually(lambda: len(dispatcher.registrations) == 2)
                dispatcher.assign(make_task())
                await dispatcher.saw(ONE, TaskState.RUNNING)
                assert entry.controller._bundle.payloads

    run_async(scenario())


def test_slow_log_reader_uses_bounded_memory_and_loses_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (_, dispatcher):
            dispatcher.assign(make_task(), specs=(make_spec(log_lines="20000", log_line="{n}"),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            dispatcher.hold_logs.clear()
            dispatcher.request_logs(request(1, 1))
            dispatcher.assign(make_task(2))
            await dispatcher.saw(task_id(2), TaskState.RUNNING)
            assert not dispatcher.publications, "only one batch may be in flight"
            dispatcher.log_rejections = 3
            dispatcher.hold_logs.set()
            await eventually(lambda: dispatcher.publications and dispatcher.publications[-1].done)
            assert [int(line.data) for line in dispatcher.lines] == list(range(20000))
            assert max(len(message.lines) for message in dispatcher.publications) <= 500

    run_async(scenario())


def test_out_of_sequence_assignment_message_is_not_applied(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_agent(tmp_path) as (app, dispatcher):
            dispatcher.assign(make_task(1), specs=(make_spec(),))
            await dispatcher.saw(ONE, TaskState.RUNNING)
            dispatcher.send(Assignments(full=False, applies_to=77, results_in=78, removed_tasks=(ONE,)))
            await eventually(lambda: dispatcher.assignment_streams == 2)
            assert [task["verb"] for task in describe_tasks(app)] == ["wait"]

    run_async(scenario())


class JumpingClock(SystemClock):
    """A wall clock that the test can adjust."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def wall(self) -> float:
        """Return the adjusted time."""
        return super().wall() + self.ahead_s


def test_clock_jump_does_not_affect_tasks_or_session(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with one_world(tmp_path) as world:
            world.clock = clock = JumpingClock()
            dispatcher = world.dispatcher
            dispatcher.period_s = 0.02
            async with world.agent():
                dispatcher.assign(make_task(), specs=(make_spec(),))
                await dispatcher.saw(ONE, TaskState.RUNNING)
                for number, ahead_s in ((2, 86_400.0), (3, -86_400.0)):
                    clock.ahead_s = ahead_s
                    beats = dispatcher.beats
                    await eventually(lambda beats=beats: dispatcher.beats > beats + 3)  # type: ignore[misc]
                    dispatcher.assign(make_task(number))
                    await dispatcher.saw(task_id(number), TaskState.RUNNING)
                dispatcher.assign(*(make_task(number, desired=TaskState.SHUTDOWN) for number in (1, 2, 3)))
                for number in (1, 2, 3):
                    await dispatcher.saw(task_id(number), TaskState.SHUTDOWN)
                    times = [status.timestamp for status in dispatcher.history[task_id(number)]]
                    assert times == sorted(times), "a status is never older than the one before"
                assert len(dispatcher.registrations) == 1

    run_async(scenario())
