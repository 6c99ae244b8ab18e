"""Tests that a command waiting for a service stops when no progress is possible, and reports the findings of ``why``."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.subcommands.drain_wait import FAILURES_MAX, NodeDrainTracker
from swarmbus.cli.subcommands.node import _drain_nodes
from swarmbus.cli.swarmctl import main
from swarmbus.client.client import Client
from swarmbus.client.waiting import watch_progress
from swarmbus.kit.convergence.tracker import Stage
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, Internal, Unavailable
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.logs import LogBatch, LogLine
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import UpdateStatus
from swarmbus.kit.model.specs import Global
from swarmbus.kit.model.states import Availability, LogStream, TaskState, UpdateState
from swarmbus.kit.model.status.issues import PlacementFailure
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.operations.task_replacements import explain_failed_start
from tests.sim.loop import VirtualClock, VirtualLoop, run_virtual
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm
from tests.support.waiting import scaled

SOCKET = "/run/control.sock"
NO_NODE_FINDING = Issue(
    about="service web",
    state="0 tasks",
    waits_for="a node that fits",
    refusals=(PlacementFailure(reason="insufficient resources on 3 nodes", nodes=3),),
    is_idle=True,
)


def run(work: Callable[[Client, ControlServer], Awaitable[None]]) -> None:
    async def main() -> None:
        network = MemoryNetwork()
        server, bus, own = ControlServer(), MemoryBus(network), MemoryBus(network)
        server.runs_tasks = False
        await server.listen(bus, SOCKET)
        try:
            async with asyncio.timeout(scaled(30)), Client(SOCKET, bus=own) as client:
                await work(client, server)
        finally:
            await own.close()
            await bus.close()

    run_async(main())


def test_waiting_for_global_service_returns_when_no_node_is_eligible() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.findings = (NO_NODE_FINDING,)
        await client.services.create(replace(service_spec("web", command=("run",)), mode=Global()))
        last = await client.services.wait("web")
        assert (last.stage, last.done, last.desired, last.message) == (Stage.CONVERGED, 0, 0, "no node is eligible yet")

    run(work)


def test_waiting_for_service_fails_when_no_suitable_node_exists() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.findings = (NO_NODE_FINDING,)
        service = await client.services.create(service_spec("web", command=("run",)))
        steps = watch_progress(client.services._connection, service.id, stable_s=0, rollback=False, idle_s=1.0)
        *_, last = [step async for step in steps]
        assert last.stage is Stage.FAILED
        assert "insufficient resources on 3 nodes" in last.message

    run(work)


NODE_DOWN_FINDING = Issue(
    about="task db.1",
    state="new",
    waits_for="node n2, which has its volume data and is drained",
    remedy="`swarmctl node activate n2`",
    is_idle=True,
    volume="data",
    needs_user=True,
)


def test_waiting_for_service_fails_immediately_with_hint_when_user_must_act() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.findings = (NODE_DOWN_FINDING,)
        await client.services.create(service_spec("db", command=("run",)))
        with pytest.raises(FailedPrecondition, match="it waits for node n2, which has its volume data") as caught:
            await client.services.wait("db", timeout_s=scaled(20))
        assert caught.value.__notes__ == ["to fix: `swarmctl node activate n2`"]

    run(work)


def test_waiting_for_service_continues_when_only_some_tasks_are_blocked_by_down_node() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.findings = (
            NODE_DOWN_FINDING,
            Issue(about="task db.2", state="preparing", waits_for="its node to prepare it"),
        )
        service = await client.services.create(service_spec("db", command=("run",)))
        server.add_task(service, 1, TaskState.NEW, message="waiting for node n2, which has its volume data")
        with pytest.raises(DeadlineExceeded, match=r"0 of 1 tasks are in their desired state \(waiting for node n2"):
            await client.services.wait("db", timeout_s=2.5)

    run(work)


def test_failed_update_error_includes_last_log_lines() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        service = await client.services.create(service_spec("web", command=("run",)))
        status = UpdateStatus(state=UpdateState.ROLLBACK_COMPLETED, message="rollback completed")
        server.commit(build_update_op(replace(server.state.services[service.id], update_status=status)))
        failed = TaskId("nasxk970icwb")
        server.findings = (replace(NO_NODE_FINDING, is_idle=False, failed_task=failed),)
        line = LogLine(
            task_id=failed,
            node_id=NodeId("n1"),
            service_id=service.id,
            stream=LogStream.STDERR,
            data=b"config error: FLAG is not set",
            timestamp=1.0,
        )
        server.log_batches = [LogBatch(lines=(line,))]
        with pytest.raises(FailedPrecondition, match="rolled back") as caught:
            await client.services.wait("web")
        log_lines, command = caught.value.__notes__
        assert "config error: FLAG is not set" in log_lines
        assert f"swarmctl logs {failed}" in command

    run(work)


def test_timeout_and_failed_restart_include_error_and_log_of_failed_task() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        service = await client.services.create(service_spec("web", command=("run",)))
        failed = server.add_task(service, 1, TaskState.FAILED, error="exit code 3")
        line = LogLine(
            task_id=failed.id,
            node_id=NodeId("n1"),
            service_id=service.id,
            stream=LogStream.STDERR,
            data=b"no FLAG",
            timestamp=1.0,
        )
        server.log_batches = [LogBatch(lines=(line,))]
        with pytest.raises(DeadlineExceeded, match="exit code 3") as caught:
            await client.services.wait("web", timeout_s=scaled(1))
        assert caught.value.__notes__[0] == "last log lines: no FLAG"
        await explain_failed_start(Mock(client=client), error := FailedPrecondition("did not start"), "web")
        assert error.__notes__[:2] == ["the last task failed: exit code 3", "last log lines: no FLAG"]

    run(work)


def test_timeout_while_waiting_for_service_reports_update_in_progress() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.runs_tasks = True
        service = await client.services.create(service_spec("web", command=("run",)))
        status = UpdateStatus(state=UpdateState.UPDATING, message="update in progress")
        server.commit(build_update_op(replace(server.state.services[service.id], update_status=status)))
        with pytest.raises(DeadlineExceeded, match=r"1 of 1 tasks are in their desired state \(update in progress\)"):
            await client.services.wait("web", timeout_s=0.1)

    run(work)


def test_unreachable_port_is_reported_for_running_service() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.runs_tasks = True
        server.findings = (
            Issue(about="service web", state="x", waits_for="port 80/tcp to answer on n1", port="80/tcp"),
        )
        await client.services.create(service_spec("web", command=("run",)))
        last = await client.services.wait("web")
        assert last.stage is Stage.CONVERGED
        assert "port 80/tcp to answer on n1" in last.message

    run(work)


def test_waiting_for_converged_service_reports_task_on_down_node() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.runs_tasks = True
        server.findings = (
            replace(NODE_DOWN_FINDING, state="running", waits_for="node n2, which has its volume data and is down"),
        )
        await client.services.create(service_spec("db", command=("run",)))
        last = await client.services.wait("db")
        assert last.message == "but it waits for node n2, which has its volume data and is down"

    run(work)


def test_waiting_for_service_times_out_while_leader_reports_it_as_unavailable() -> None:
    async def scenario(loop: VirtualLoop) -> None:
        server, bus = ControlServer(), MemoryBus(MemoryNetwork())
        await server.listen(bus, SOCKET)
        async with Client(SOCKET, bus=bus, clock=VirtualClock(loop)) as client:
            service = await client.services.create(service_spec("web", driver="fake"))
            text, remedy = "service web waits for port 80/tcp", "free the port"
            issue = Issue(kind="port", id=service.id, name="web", severity="bad", text=text, remedy=remedy)
            server.issues = (replace(issue, is_unavailable=True),)
            with pytest.raises(DeadlineExceeded, match="did not converge: waits for port 80/tcp") as caught:
                await client.services.wait("web")
            assert caught.value.__notes__ == ["to fix: free the port"]
            loop.call_later(9, setattr, server, "issues", ())
            started = loop.time()
            assert (await client.services.wait("web")).stage is Stage.CONVERGED
            assert loop.time() - started >= 9
        await bus.close()

    run_virtual(scenario)


def test_service_is_not_reported_as_converged_while_its_issues_cannot_be_read() -> None:
    class Server(ControlServer):
        is_responding = False

        def _why(self, context, request):
            if not self.is_responding:
                raise Unavailable("the leader is not responding")
            return super()._why(context, request)

    async def scenario(loop: VirtualLoop) -> None:
        server, bus = Server(), MemoryBus(MemoryNetwork())
        await server.listen(bus, SOCKET)
        async with Client(SOCKET, bus=bus, clock=VirtualClock(loop)) as client:
            await client.services.create(service_spec("web", driver="fake"))
            with pytest.raises(DeadlineExceeded, match="its health is unknown: the leader is not responding"):
                await client.services.wait("web")
            loop.call_later(14, setattr, server, "is_responding", True)
            assert (await client.services.wait("web")).stage is Stage.CONVERGED
            assert server.is_responding
        await bus.close()

    run_virtual(scenario)


@pytest.mark.parametrize("noun", ["service", "node"])
def test_list_is_printed_when_issues_cannot_be_computed(
    noun: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ControlServer, "_list_issues", Mock(side_effect=Internal("a detector failed")))
    with closing(ServedSocket(tmp_path / "control.sock")) as served:
        assert main(["-s", served.path, "service", "create", "-d", "--name=alpha", "web:1"]) == 0
        capsys.readouterr()
        assert main(["-s", served.path, noun, "ls"]) == 0
    printed = capsys.readouterr()
    assert "alpha" in printed.out
    assert "cannot list issues: a detector failed" in printed.err


@pytest.mark.parametrize("template", ["{{.Issue}}", "{{.issue}}"])
def test_format_template_has_issue_of_service(
    template: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(ServedSocket(tmp_path / "control.sock")) as served:
        assert main(["-s", served.path, "service", "create", "-d", "--name=web", "web:1"]) == 0
        (service_id,) = served.server.state.services
        served.server.issues = (Issue(kind="service", id=service_id, name="web", severity="bad", text="it crashes"),)
        assert main(["-s", served.path, "service", "ls", "--format", template]) == 0
    assert "it crashes" in capsys.readouterr().out


def test_why_command_shows_last_log_lines_when_started_without_event_loop(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    control_socket, failed = ServedSocket(tmp_path / "control.sock"), TaskId("nasxk970icwb")
    monkeypatch.setenv("SWARM_SOCKET", str(tmp_path / "control.sock"))
    try:
        control_socket.server.findings = (replace(NO_NODE_FINDING, failed_task=failed),)
        written = LogLine(
            task_id=failed,
            node_id=NodeId("n1"),
            service_id=ServiceId("s"),
            timestamp=1.0,
            stream=LogStream.STDERR,
            data=b"\x1b[35m\x1b[1mno\x1b(B\x1b[m \x1b]8;;file:///a\x07FLAG\x1b[0K",
        )
        control_socket.server.log_batches = [LogBatch(lines=(written,))]
        create_web = ["service", "create", "-d", "--name", "web", "--driver", "process", "--", "run"]
        assert (main(create_web), main(["why", "web"])) == (0, 0)
    finally:
        control_socket.close()
    assert f"last log line of {failed}: no FLAG" in capsys.readouterr().out


def test_why_command_without_arguments_lists_all_issues(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    control_socket, failed = ServedSocket(tmp_path / "control.sock"), TaskId("nasxk970icwb")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    line = LogLine(
        task_id=failed,
        node_id=NodeId("n1"),
        service_id=ServiceId("s"),
        timestamp=1.0,
        stream=LogStream.STDERR,
        data=b"no FLAG",
    )
    try:
        assert main(["why"]) == 0
        assert capsys.readouterr().out == "no issues\n"
        text, remedy = "service web runs 0 of 1 task: exit code 1", "`swarmctl logs nasxk970icwb`"
        control_socket.server.log_batches = [LogBatch(lines=(line,))]
        control_socket.server.issues = (
            Issue(kind="service", id="s", name="web", severity="bad", text=text, remedy=remedy, task=failed),
            Issue(kind="node", id="n", name="n2", severity="bad", text="node n2 is down"),
        )
        assert main(["why"]) == 0
    finally:
        control_socket.close()
    assert capsys.readouterr().out.splitlines() == [
        text,
        f"  last log line of {failed}: no FLAG",
        f"  to fix: {remedy}",
        "node n2 is down",
    ]


def test_node_drain_timeout_applies_to_each_node() -> None:
    async def scenario(loop: VirtualLoop) -> None:
        server, bus = ControlServer(), MemoryBus(MemoryNetwork())
        await server.listen(bus, SOCKET)
        async with Client(SOCKET, bus=bus) as client:
            await client.services.create(service_spec("web", driver="fake", replicas=2))
            await client.services.wait("web")
            tasks = await client.services.tasks("web")
            for task, delay_s in zip(tasks, (40, 80), strict=True):
                loop.call_later(delay_s, server.set_task, task, TaskState.SHUTDOWN)
                loop.call_later(
                    81, server.add_task, server.state.services[task.service_id], task.slot, TaskState.RUNNING
                )
            context = Mock(client=client, clock=VirtualClock(loop))
            context.apply_to_each = partial(Context.apply_to_each, context)
            context.run_for_each = partial(Context.run_for_each, context)
            nodes = [task.node_id for task in tasks]
            flags = Namespace(nodes=nodes, timeout="60s", move_volumes=False, force=False, detach=False, quiet=True)
            assert await _drain_nodes.run(context, flags) == CommandExitCode.OK
        await bus.close()

    run_virtual(scenario)


@pytest.mark.parametrize("state", [TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED])
def test_node_drain_stops_waiting_when_replacements_exit_before_they_are_healthy(state: TaskState) -> None:
    swarm = MemorySwarm(2)
    swarm.create_service()
    swarm.settle()
    (old,) = swarm.running()
    tracker = NodeDrainTracker(swarm.state.nodes[old.node_id], [old])
    for attempt in range(FAILURES_MAX):
        assert tracker.find_stuck_task() is None
        exited = replace(old, id=f"t{attempt}", node_id="other", status=replace(old.status, state=state))
        tracker.apply_changes([Mock(action="update", object=exited)])
    assert tracker.find_stuck_task() == old


@pytest.mark.parametrize(
    ("replicas", "replacement", "force", "is_resumed", "is_pinned", "succeeds"),
    [
        (1, TaskState.RUNNING, False, False, False, True),
        (1, TaskState.STARTING, False, False, False, False),
        (1, TaskState.STARTING, False, True, False, False),
        (1, TaskState.PENDING, False, False, False, True),
        (1, TaskState.PENDING, True, False, False, True),
        (1, TaskState.PENDING, False, False, True, True),
        (2, TaskState.PENDING, False, False, False, True),
        (2, TaskState.FAILED, True, False, False, False),
    ],
)
def test_node_drain_fails_only_when_replacement_has_node_but_does_not_run(
    replicas: int,
    replacement: TaskState,
    force: bool,
    is_resumed: bool,
    is_pinned: bool,
    succeeds: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("swarmbus.operations.task_replacements.CHECK_INTERVAL_S", 2.0)  # It polls for 15 minutes.

    async def scenario(loop: VirtualLoop) -> None:
        server, bus = ControlServer(), MemoryBus(MemoryNetwork())
        await server.listen(bus, SOCKET)
        async with Client(SOCKET, bus=bus) as client:
            await client.services.create(service_spec("web", driver="fake", replicas=replicas))
            await client.services.wait("web")
            task = (await client.services.tasks("web"))[0]

            def replace_task() -> None:
                server.commit(build_update_op(replace(server.state.tasks[task.id], desired_state=TaskState.SHUTDOWN)))
                new = server.add_task(server.state.services[task.service_id], task.slot, TaskState.PENDING)
                if replacement is not TaskState.PENDING:
                    other = next(node for node in server.state.nodes if node != task.node_id)
                    status = replace(new.status, state=replacement)
                    server.commit(build_update_op(replace(new, node_id=other, status=status)))
                server.set_task(task, TaskState.SHUTDOWN)

            if is_pinned:
                finding = Mock(volume="data", state="pending", task_name=f"web.{task.slot}.new")
                client.why = AsyncMock(return_value=Mock(findings=[finding]))  # type: ignore[method-assign]
            if is_resumed:
                await client.nodes.set_availability(task.node_id, Availability.DRAIN)
                replace_task()
            else:
                loop.call_later(5, replace_task)
            context = Mock(client=client, clock=VirtualClock(loop))
            context.apply_to_each = partial(Context.apply_to_each, context)
            context.run_for_each = partial(Context.run_for_each, context)
            flags = Namespace(
                nodes=[task.node_id], timeout=None, move_volumes=False, force=force, detach=False, quiet=True
            )
            if succeeds:
                assert await _drain_nodes.run(context, flags) == CommandExitCode.OK
            else:
                with pytest.raises(FailedPrecondition, match="the drain stopped web"):
                    await _drain_nodes.run(context, flags)
        await bus.close()

    run_virtual(scenario)


def test_node_drain_checks_each_node_however_short_timeout_is(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(ServedSocket(tmp_path / "control.sock")) as served:
        assert main(["-s", served.path, "service", "create", "--name=web", "--replicas=2", "--stable=0s", "web:1"]) == 0
        drain = ["-s", served.path, "node", "drain", "-q", "--timeout=0s", "alpha", "beta"]
        assert main(drain) == CommandExitCode.TIMED_OUT
    errors = capsys.readouterr().err
    assert "timed out. alpha: 1 task remaining" in errors
    assert "timed out. beta: 1 task remaining" in errors


def test_node_drain_still_waits_for_valid_nodes_when_one_name_is_unknown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    try:
        assert main(["node", "drain", "nobody", "alpha"]) == CommandExitCode.NOT_FOUND
    finally:
        control_socket.close()
    assert "alpha is empty" in capsys.readouterr().err


@pytest.mark.parametrize("flags", [(), ("-q",)])
def test_drain_names_tasks_that_wait_for_node_to_return(
    flags: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    control_socket.server.findings = (replace(NODE_DOWN_FINDING, about="task db.1.nasxk970icwb"),)
    try:
        assert main(["node", "drain", *flags, "alpha"]) == CommandExitCode.OK
    finally:
        control_socket.close()
    assert capsys.readouterr().err.splitlines() == [
        *([] if flags else ["alpha is empty"]),
        "db.1 is waiting for node n2, which has its volume data and is drained; to fix: `swarmctl node activate n2`",
    ]


def test_why_marks_outcome_as_final_when_leader_is_of_earlier_release() -> None:
    async def work(client: Client, server: ControlServer) -> None:
        server.findings = (
            replace(NO_NODE_FINDING, waits_for="nothing: the task stopped", is_final=True),
            NO_NODE_FINDING,
        )
        outcome, wait = (await client.why("web")).findings
        assert (outcome.is_final, outcome.detail) == (True, "the task stopped")
        assert wait == NO_NODE_FINDING

    run(work)


def test_wait_returns_soon_after_gateways_acknowledge(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = AsyncMock(
        side_effect=[WhyReply(noun="service", name="web", is_access_change_pending=x) for x in (True, False)]
    )
    monkeypatch.setattr("swarmbus.client.waiting.fetch_diagnosis", replies)

    async def measure(loop: VirtualLoop) -> float:
        network = MemoryNetwork()
        server, bus, own = ControlServer(), MemoryBus(network), MemoryBus(network)
        await server.listen(bus, SOCKET)
        async with Client(SOCKET, bus=own, clock=VirtualClock(loop)) as client:
            await client.services.create(service_spec("web", command=("run",), replicas=0))
            started_at = loop.time()
            await client.services.wait("web", stable_s=0.0)
            waited_s = loop.time() - started_at
        await own.close()
        await bus.close()
        return waited_s

    assert 0 < run_virtual(measure) < 0.5
