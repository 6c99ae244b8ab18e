"""Tests the client over the in-memory bus, against a scripted control server with a real state."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.client.client import Client
from swarmbus.client.connection import RetryBudget, SocketUnavailable, WithoutLeader
from swarmbus.kit.convergence.tracker import Progress, Stage
from swarmbus.kit.errors import (
    AlreadyExists,
    Conflict,
    DeadlineExceeded,
    Details,
    FailedPrecondition,
    NotFound,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.messages.logs import LogBatch, LogLine
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, Task, UpdateStatus
from swarmbus.kit.model.scaling_specs import ScaleStatus
from swarmbus.kit.model.specs import Annotations, ConfigSpec, Replicated, RestartPolicy, ServiceSpec
from swarmbus.kit.model.states import Availability, LogStream, RestartCondition, TaskState, UpdateState
from swarmbus.kit.state.transaction import build_update_op
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.fakes.control_server import ControlServer
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.running import run_async
from tests.support.waiting import eventually

SOCKET = "/run/control.sock"
NOT_RUN = Unavailable("no leader", Details(retry_ms=1))
MAYBE_RUN = Unavailable("the connection was lost", Details(maybe_executed=True, retry_ms=1))


def web(replicas: int = 2) -> ServiceSpec:
    return service_spec("web", command=("run",), replicas=replicas)


@asynccontextmanager
async def swarm(*, timeout_s: float = 5.0) -> AsyncIterator[tuple[Client, ControlServer, MemoryNetwork]]:
    network = MemoryNetwork()
    server, bus, own = ControlServer(), MemoryBus(network), MemoryBus(network)
    await server.listen(bus, SOCKET)
    try:
        async with Client(SOCKET, timeout_s=timeout_s, bus=own) as client:
            yield client, server, network
    finally:
        await own.close()
        await bus.close()


def run(work: Callable[[Client, ControlServer, MemoryNetwork], Coroutine[Any, Any, None]], **settings: float) -> None:
    async def main() -> None:
        async with swarm(**settings) as (client, server, network):
            await work(client, server, network)

    run_async(main())


def test_service_create_get_scale_list_and_remove() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        created = await client.services.create(web())
        assert (await client.services.get("web")).id == created.id
        assert (await client.services.get(created.id[:5])).id == created.id
        assert (await client.services.scale("web", 3)).spec.mode == Replicated(replicas=3)
        assert [s.running for s in await client.services.statuses((created.id,))] == [3]
        assert len(await client.services.tasks("web")) == 3
        await client.services.remove("web")
        assert await client.services.list() == ()
        with pytest.raises(NotFound):
            await client.services.get("web")

    run(work)


def test_client_retries_call_that_server_did_not_execute() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.fail_before["control.create_service"] = deque([NOT_RUN, NOT_RUN])
        await client.services.create(web())
        assert server.calls["control.create_service"] == 3

    run(work)


def test_reads_are_current_again_after_write_succeeds() -> None:
    async def work(_: Client, server: ControlServer, network: MemoryNetwork) -> None:
        warnings: list[str] = []
        patient = WithoutLeader(after_s=0.05, notify=lambda: warnings.append("stale"))
        async with Client(SOCKET, bus=MemoryBus(network), without_leader=patient) as client:
            server.has_leader = False
            await client.services.list()
            server.has_leader = True
            await client.services.create(web())
            server.has_leader = False
            await client.services.list()
        assert warnings == ["stale", "stale"], "the second read must try the leader first"

    run(work)


def test_reads_fall_back_to_stale_state_without_leader_when_enabled() -> None:
    async def main() -> None:
        warnings: list[str] = []
        async with swarm(timeout_s=0.5) as (strict, server, network):
            await strict.services.create(web())
            server.has_leader = False
            with pytest.raises(Unavailable):
                await strict.services.list()
            patient = WithoutLeader(after_s=0.05, notify=lambda: warnings.append("stale"))
            async with Client(SOCKET, timeout_s=0.5, bus=MemoryBus(network), without_leader=patient) as client:
                assert [service.spec for service in await client.services.list()] == [web()]
                assert (await client.services.get("web")).spec == web()
                with pytest.raises(Unavailable):
                    await client.services.remove("web")
        assert warnings == ["stale"]

    run_async(main())


def test_create_retried_after_unknown_outcome_creates_one_service() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.fail_after["control.create_service"] = deque([MAYBE_RUN])
        created = await client.services.create(web())
        assert server.calls["control.create_service"] == 2
        assert [service.id for service in server.state.services.values()] == [created.id]

    run(work)


def test_create_with_duplicate_service_name_fails_without_retry() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        await client.services.create(web())
        with pytest.raises(AlreadyExists):
            await client.services.create(web())
        assert server.calls["control.create_service"] == 2

    run(work)


def test_update_with_unknown_outcome_is_not_applied_twice() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        await client.services.create(web())
        server.fail_after["control.update_service"] = deque([MAYBE_RUN])
        forced = await client.services.update("web", _force)
        assert forced.spec.task.force_update == 1
        assert server.calls["control.update_service"] == 1

    run(work)


def _force(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))


def test_conflicting_update_is_reapplied_to_current_spec() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        service = await client.services.create(web())
        seen: list[int] = []

        def change(spec: ServiceSpec) -> ServiceSpec:
            assert isinstance(spec.mode, Replicated)
            seen.append(spec.mode.replicas)
            if len(seen) == 1:
                now = server.state.services[service.id]
                server.commit(build_update_op(replace(now, spec=replace(now.spec, mode=Replicated(replicas=9)))))
            return replace(spec, annotations=Annotations(name="web", labels={"a": "b"}))

        changed = await client.services.update("web", change)
        assert seen == [2, 9]
        assert changed.spec.mode == Replicated(replicas=9)
        assert changed.spec.annotations.labels == {"a": "b"}

    run(work)


@pytest.mark.parametrize("has_new_spec", [False, True])
def test_rollback_is_retried_only_after_autoscaling_write(has_new_spec: bool) -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        service = await client.services.create(web())
        await client.services.update("web", lambda spec: replace(spec, task=replace(spec.task, force_update=1)))

        def write_concurrently() -> None:
            now = server.state.services[service.id]
            spec = replace(now.spec, mode=Replicated(replicas=9)) if has_new_spec else now.spec
            server.commit(build_update_op(replace(now, spec=spec, scale=ScaleStatus(replicas=3))))

        server.before["control.update_service"] = write_concurrently
        if has_new_spec:
            with pytest.raises(Conflict):
                await client.services.rollback("web")
        else:
            assert (await client.services.rollback("web")).spec == service.spec

    run(work)


def test_update_fails_after_repeated_conflicts() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        await client.services.create(web())
        server.fail_before["control.update_service"] = deque(Conflict("moved on") for _ in range(50))
        with pytest.raises(Conflict):
            await client.services.scale("web", 5)
        assert server.calls["control.update_service"] == 10

    run(work)


def test_service_removal_succeeds_when_response_is_lost_after_it_was_applied() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        await client.services.create(web())
        server.fail_after["control.remove_service"] = deque([MAYBE_RUN])
        await client.services.remove("web")
        assert server.calls["control.remove_service"] == 1
        assert not server.state.services

    run(work)


def test_error_is_marked_possibly_executed_only_after_attempt_with_unknown_outcome() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        rejection = FailedPrecondition("this node is a worker")
        for errors in ([rejection], [MAYBE_RUN, rejection]):
            server.fail_before["control.create_service"] = deque(errors)
            with pytest.raises(FailedPrecondition) as caught:
                await client.services.create(web())
            assert caught.value.details.maybe_executed == (len(errors) == 2)
        await client.services.create(web())
        server.fail_before["control.remove_service"] = deque([MAYBE_RUN, rejection])
        with pytest.raises(FailedPrecondition) as caught:
            await client.services.remove("web")
        assert not caught.value.details.maybe_executed
        server.fail_after["control.remove_service"] = deque([MAYBE_RUN])
        server.fail_before["control.outcome"] = deque([rejection])
        with pytest.raises(Unavailable) as unknown:
            await client.services.remove("web")
        assert unknown.value.details.maybe_executed

    run(work)


def test_error_stays_marked_possibly_executed_when_retries_cannot_reach_socket() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        unavailable = Unavailable(f"nobody listens on {SOCKET}", Details(retry_ms=1))
        server.fail_after["control.create_service"] = deque([MAYBE_RUN])
        server.fail_before["control.create_service"] = deque()
        server.before["control.create_service"] = lambda: server.fail_before["control.create_service"].extend(
            [unavailable] * 100_000
        )
        with pytest.raises(Unavailable) as caught:
            await client.services.create(web())
        assert caught.value.details.maybe_executed
        assert server.state.find_service_by_name("web") is not None

    run(work, timeout_s=0.3)


def test_client_timeout_covers_all_update_retries_together() -> None:
    clock = ManualClock()

    class SlowRejections(deque[SwarmError]):
        def popleft(self) -> SwarmError:
            clock.advance(4)
            return super().popleft()

    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        await client.services.create(web())
        server.fail_before["control.update_service"] = SlowRejections(Conflict("moved on") for _ in range(50))
        async with Client(SOCKET, timeout_s=10, bus=MemoryBus(network), clock=clock) as slow:
            with pytest.raises(Conflict):
                await slow.services.update("web", _force)
        assert server.calls["control.update_service"] == 3

    run(work)


def test_call_without_leader_raises_unavailable_at_timeout() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.fail_before["control.create_service"] = deque([NOT_RUN] * 100_000)
        with pytest.raises(Unavailable):
            await client.services.create(web())
        assert server.calls["control.create_service"] > 1

    run(work, timeout_s=0.3)


def test_no_retry_is_sent_after_timeout() -> None:
    """A client that sends a request without waiting for the response can't know that the request wasn't executed."""

    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.fail_before["control.create_service"] = deque([Unavailable("no leader", Details(retry_ms=300))] * 9)
        with pytest.raises(Unavailable) as caught:
            await client.services.create(web())
        assert not caught.value.details.maybe_executed
        assert server.calls["control.create_service"] == 1

    run(work, timeout_s=0.2)


def test_timeout_during_retry_raises_error_of_previous_attempt() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        slow = DeadlineExceeded("too slow", Details(maybe_executed=True))
        server.fail_before["control.create_service"] = deque([NOT_RUN, slow])
        with pytest.raises(Unavailable, match="no leader") as caught:
            await client.services.create(web())
        assert caught.value.details.maybe_executed

    run(work)


def test_missing_socket_fails_immediately() -> None:
    async def main() -> None:
        bus = MemoryBus(MemoryNetwork())
        with pytest.raises(SocketUnavailable, match="/nowhere"):
            async with Client("/nowhere.sock", bus=bus):
                pass
        await bus.close()

    run_async(main())


def test_broken_connection_is_redialed() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        await client.services.create(web())
        network.cut("", "")
        assert [service.spec.annotations.name for service in await client.services.list()] == ["web"]

    run(work)


def test_waiting_for_service_returns_when_all_new_tasks_run() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.runs_tasks = False
        service = await client.services.create(web())
        steps: list[Progress] = []
        waiting = asyncio.get_running_loop().create_task(client.services.wait("web", on_progress=steps.append))
        first = await _added(server, service, 1, waiting, steps)
        server.set_task(first, TaskState.RUNNING)
        server.add_task(service, 2, TaskState.RUNNING)
        end = await waiting
        assert (end.stage, end.done, end.desired) == (Stage.CONVERGED, 2, 2)
        assert [step.done for step in steps] == sorted(step.done for step in steps)

    run(work)


async def _added(
    server: ControlServer, service: Service, slot: int, waiting: asyncio.Task[Progress], steps: list[Progress]
) -> Task:
    await eventually(lambda: steps)
    assert not waiting.done()
    task = server.add_task(
        service, slot, TaskState.PENDING, message="no suitable node (insufficient memory on 2 nodes)"
    )
    await eventually(lambda: any(slot.reason for step in steps for slot in step.slots))
    return task


def test_waiting_for_service_resumes_when_watch_stream_breaks() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.runs_tasks = False
        service = await client.services.create(web(1))
        steps: list[Progress] = []
        waiting = asyncio.get_running_loop().create_task(client.services.wait("web", on_progress=steps.append))
        await eventually(lambda: steps)
        network.cut("", "")
        server.add_task(service, 1, TaskState.RUNNING)
        assert (await waiting).stage is Stage.CONVERGED
        assert server.calls["control.watch"] == 2

    run(work)


def test_waiting_for_service_continues_when_task_fails_during_stability_check() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.runs_tasks = False
        service = await client.services.create(web(1))
        task = server.add_task(service, 1, TaskState.RUNNING)
        stages: list[Stage] = []
        async with aclosing(client.services.progress("web", stable_s=0.05)) as steps:
            async for step in steps:
                stages.append(step.stage)
                if stages == [Stage.VERIFYING]:
                    server.set_task(task, TaskState.FAILED, error="exit status 1")
                elif stages == [Stage.VERIFYING, Stage.WORKING]:
                    server.add_task(service, 1, TaskState.RUNNING)
        assert stages == [Stage.VERIFYING, Stage.WORKING, Stage.VERIFYING, Stage.CONVERGED]

    run(work)


def test_waiting_for_service_fails_with_reason_when_update_pauses() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        service = await client.services.create(web())
        paused = UpdateStatus(state=UpdateState.PAUSED, message="task failed")
        server.commit(build_update_op(replace(server.state.services[service.id], update_status=paused)))
        with pytest.raises(FailedPrecondition, match="paused: task failed"):
            await client.services.wait("web")

    run(work)


def test_waiting_for_service_fails_when_task_fails_permanently() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.runs_tasks = False
        spec = service_spec("once", command=("run",), restart=RestartPolicy(condition=RestartCondition.NONE))
        service = await client.services.create(spec)
        server.add_task(service, 1, TaskState.FAILED, error="exit status 3")
        with pytest.raises(FailedPrecondition, match="exit status 3"):
            await client.services.wait("once")

    run(work)


def test_timeout_while_waiting_for_service_reports_number_of_running_tasks() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        server.runs_tasks = False
        service = await client.services.create(web())
        server.add_task(service, 1, TaskState.RUNNING)
        with pytest.raises(DeadlineExceeded, match="1 of 2"):
            await client.services.wait("web", timeout_s=0.3)

    run(work)


def test_watch_yields_changes_with_objects() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        changes = client.watch(tables=["service"])
        async with aclosing(changes):
            arriving = asyncio.get_running_loop().create_task(anext(changes))
            await eventually(lambda: server.calls["control.watch"])
            service = await client.services.create(web())
            change = await arriving
        assert change.action == "create"
        assert change.object.id == service.id

    run(work)


def test_long_idle_stream_resumes_after_disconnect() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        clock, bus = ManualClock(), MemoryBus(network)
        async with Client(SOCKET, bus=bus, clock=clock) as quiet, aclosing(quiet.watch(tables=["config"])) as changes:
            arriving = asyncio.get_running_loop().create_task(anext(changes))
            await eventually(lambda: server.calls["control.watch"])
            await client.configs.create(ConfigSpec(annotations=Annotations(name="one"), data=b"1"))
            await arriving
            arriving = asyncio.get_running_loop().create_task(anext(changes))
            await asyncio.sleep(0)  # the watch is now waiting
            clock.advance(3600.0)
            network.cut("", "")
            await eventually(lambda: server.calls["control.watch"] == 2)
            await client.configs.create(ConfigSpec(annotations=Annotations(name="two"), data=b"2"))
            assert (await arriving).object.spec.annotations.name == "two"
            retry_budget, started_at = RetryBudget(quiet._connection), clock.monotonic()
            clock.advance(3600.0)
            assert retry_budget.is_over
            retry_budget.record_stream_closed(
                started_at
            )  # like a log stream, on which a manager sends nothing until there are lines
            assert not retry_budget.is_over
        await bus.close()

    run(work)


def test_logs_arrive_by_line_and_report_missing_nodes() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        service = await client.services.create(web(1))
        task = (await client.services.tasks("web"))[0]
        assert task.node_id is not None
        line = LogLine(
            task_id=task.id,
            node_id=task.node_id,
            service_id=ServiceId(service.id),
            slot=1,
            timestamp=1.0,
            stream=LogStream.STDOUT,
            data=b"hello",
        )
        server.log_batches = [LogBatch(lines=(line,)), LogBatch(missing=("beta",))]
        assert [found.data async for found in client.logs(services=["web"])] == [b"hello"]
        assert [batch.missing async for batch in client.log_batches(services=["web"])] == [(), ("beta",)]

    run(work)


def test_node_drain_works_and_ready_node_removal_requires_force() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        node = await client.nodes.set_availability("beta", Availability.DRAIN)
        assert node.spec.availability is Availability.DRAIN
        with pytest.raises(FailedPrecondition):
            await client.nodes.remove("beta")
        await client.nodes.remove("beta", force=True)
        assert [n.description.hostname for n in await client.nodes.list()] == ["alpha"]

    run(work)


def test_join_tokens_are_rotated_by_role() -> None:
    async def work(client: Client, server: ControlServer, network: MemoryNetwork) -> None:
        tokens = (await client.clusters.rotate_tokens(worker=True)).root_ca.join_tokens
        assert (tokens.worker, tokens.manager) == ("SWMTKN-1-w-new", "SWMTKN-1-m")

    run(work)
