"""Tests stored operations, which a real dispatcher and runner run through a real gateway."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.connection import RUNS_ON_LEADER, is_isolated_from_host
from swarmbus.client.task_exec import LEADER_OUTPUT_BYTES_MAX, Exec
from swarmbus.dispatcher.core.control import stored_operations as rules
from swarmbus.dispatcher.core.safe_mode import SafeModeStatus
from swarmbus.dispatcher.shell import stored_operations as controller
from swarmbus.dispatcher.shell.app import DispatcherApp
from swarmbus.kit import errors
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.extensions import OPERATIONS_KIND
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.security.users import UserRole, decode_user, encode_user_resource
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.status.remedy import swarmctl
from swarmbus.kit.model.stored_operations import (
    VALUE_BYTES_MAX,
    OperationScope,
    OperationState,
    StoredOperation,
    decode_operations,
)
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.transaction import build_remove_op, create
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.stored import attempt
from swarmbus.operations.stored.kinds import Journal, OperationKind, report_warning
from swarmbus.operations.stored.progress import record_progress
from swarmbus.operations.stored.submission import follow_operation, run_operation, submit_operation
from tests.shell.releases.test_releases import HOST_ACCESS, Blog, acting_as, render, run
from tests.support.running import run_async
from tests.support.waiting import eventually

__all__ = ["run"]


class Request(Value, kw_only=False):
    name: str = "blog_db"
    timeout_s: float = 600.0
    forward_only: bool = False


class Work:
    """A kind of operation that saves a checkpoint, waits for ``gate``, and then raises the next of ``errors``."""

    def __init__(self, blog: Blog) -> None:
        self.blog, self.client, self.gate = blog, blog.client, asyncio.Event()
        self.lines: list[str] = []
        self.calls: list[tuple[str, int | None]] = []
        self.errors: list[Exception] = []
        self.can_undo = True
        self.context = Context(blog.client, CallbackReporter(lambda event: self.lines.append(event.message)))
        self.kind = OperationKind(
            name="work",
            arguments=Request,
            checkpoint=int,
            result=str,
            describe=self._describe,
            run=self._run,
            undo=self._undo,
        )
        self.admin_kind = dataclasses.replace(self.kind, name="admin-work", role=UserRole.ADMIN)

    def _describe(self, request: Request) -> OperationScope:
        assert request.name
        name = request.name
        return OperationScope(title=f"work on {name}", subjects=(name,), stack="blog", timeout_s=request.timeout_s)

    async def _run(self, context: Context, request: Request, journal: Journal[int]) -> str:
        before = journal.checkpoint
        report_warning(context, "be careful")
        await journal.save("waiting", 7, forward_only=request.forward_only)
        context.output.print_to_stderr("working")
        self.calls.append(("run", before))
        await self.gate.wait()
        if self.errors:
            raise self.errors.pop(0)
        return f"{await context.get_role()} {'on the leader' if is_isolated_from_host() else 'in the command'}"

    async def _undo(self, context: Context, request: Request, journal: Journal[int]) -> None:
        if not self.can_undo:
            raise errors.FailedPrecondition("the volume is in use")
        self.calls.append(("undo", journal.checkpoint))

    async def start(self, **fields: Any) -> StoredOperation:
        count, operation = len(self.calls), await submit_operation(self.context, self.kind, Request(**fields))
        await eventually(lambda: len(self.calls) > count)
        return operation

    async def complete(self, **fields: Any) -> str:
        self.gate.set()
        return await run_operation(self.context, self.kind, Request(**fields))

    async def wait_for(self, state: OperationState) -> None:
        await eventually(lambda: rules.list_records(self.blog.state)[-1].operation.state is state)

    async def list_issues(self) -> list[str]:
        return [each.text for each in await self.client.issues.list() if "work on" in each.text]


@pytest.fixture
def check(run: Any, monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[Work], Awaitable[None]]], None]:
    def create_work(blog: Blog) -> Work:
        work = Work(blog)
        for module in controller, attempt:
            monkeypatch.setattr(module, "load_operation_kind", {x.name: x for x in (work.kind, work.admin_kind)}.get)
        return work

    monkeypatch.setattr(controller, "RETRY_S", 0.01)
    return lambda test: run(lambda blog: test(create_work(blog)))


def test_operation_runs_as_its_user_and_resumes_after_transient_error(check: Any) -> None:
    async def test(work: Work) -> None:
        work.errors.append(errors.Unavailable("no leader"))
        with acting_as("ana"):
            assert await work.complete() == "operator on the leader"
        assert work.calls == [("run", None), ("run", 7)]
        assert work.lines == ["working", "retrying after an error: no leader", "working", "warning: be careful"]
        assert await work.complete() == "admin on the leader"

    check(test)


@pytest.mark.crashes("a bug")
def test_failed_operation_is_undone_and_keeps_its_error(check: Any) -> None:
    async def test(work: Work) -> None:
        work.errors += [errors.NotFound("no backup"), AssertionError("a bug")]
        work.errors[0].add_note("a hint")
        with pytest.raises(errors.NotFound, match="no backup\na hint"):
            await work.complete()
        with pytest.raises(errors.Internal):
            await work.complete()
        assert work.calls == [("run", None), ("undo", 7)] * 2
        assert await work.list_issues() == []

    check(test)


def test_unattended_timeout_is_undone_and_reported_until_success(check: Any) -> None:
    async def test(work: Work) -> None:
        await submit_operation(work.context, work.kind, Request("shop_web", timeout_s=0.1))
        await work.wait_for(OperationState.FAILED)
        assert work.calls[-1][0] == "undo"
        assert any("work on shop_web failed" in each.text for each in (await work.client.why("shop_web")).issues)
        await work.complete(name="shop_web")
        assert await work.list_issues() == []

    check(test)


def test_active_operation_outlives_its_command_and_locks_its_subject(check: Any) -> None:
    async def test(work: Work) -> None:
        command = asyncio.create_task(run_operation(work.context, work.kind, Request("shop_web")))
        await eventually(lambda: work.lines)
        command.cancel()
        (operation,) = await work.client.operations.list()
        for ref in "shop_web", "shop":
            assert operation.describe_progress() in (await work.client.why(ref)).notes
        assert (await submit_operation(work.context, work.kind, Request("shop_web"))).id == operation.id
        with pytest.raises(errors.FailedPrecondition, match="is in progress"):
            await work.start(name="SHOP_web")
        await work.client.operations.cancel(operation.id[:12])
        with pytest.raises(errors.FailedPrecondition, match="was canceled"):
            await follow_operation(work.context, operation)
        assert work.calls == [("run", None), ("undo", 7)]

    check(test)


def test_forward_only_operation_is_retried_and_never_undone(check: Any) -> None:
    async def test(work: Work) -> None:
        operation = await work.start(forward_only=True)
        with pytest.raises(errors.FailedPrecondition, match="no longer be undone"):
            await work.client.operations.cancel(operation.id)
        work.errors.append(errors.Conflict("changed"))
        work.gate.set()
        await work.wait_for(OperationState.SUCCEEDED)
        assert work.calls == [("run", None), ("run", 7)]

    check(test)


def test_failing_undo_is_reported_and_retried_until_its_deadline(check: Any) -> None:
    async def test(work: Work) -> None:
        work.errors, work.can_undo = [errors.NotFound("no backup")], False
        with pytest.raises(errors.NotFound, match=r"volume is in use\n.*keeps trying to undo"):
            await work.complete()
        assert await work.list_issues() == [
            "the work on blog_db cannot be undone, and is being retried (last step: waiting)"
        ]
        work.can_undo = True
        await work.wait_for(OperationState.FAILED)
        assert work.calls[-1] == ("undo", 7)
        work.can_undo = False
        with pytest.raises(errors.DeadlineExceeded, match="is incomplete"):
            await work.complete(timeout_s=1e-6)
        assert "the work on blog_db was neither finished nor undone" in await work.list_issues()
        for each in await work.client.operations.list():
            await work.client.operations.cancel(each.id)
        assert await work.list_issues() == []

    check(test)


def test_operator_cannot_lock_read_or_cancel_what_is_not_theirs(check: Any) -> None:
    async def test(work: Work) -> None:
        await work.blog.deploy(render(root={"image": "v1", **HOST_ACCESS}))
        operations, foreign = work.client.operations, await work.start(name="shop_web")
        with acting_as("ben"):
            other = await work.start()
        with acting_as("ana"):
            for name in "shop_web", "shop_new", "blog_root", "BLOG_ROOT", "blog_volume:data":
                with pytest.raises(errors.PermissionDenied):
                    await work.start(name=name)
            with pytest.raises(errors.PermissionDenied):
                await submit_operation(work.context, work.admin_kind, Request("blog_new"))
            with pytest.raises(errors.FailedPrecondition, match="is in progress"):
                await work.start()
            assert [each.id for each in await operations.list(stale=True)] == [other.id]
            for call in operations.follow, operations.cancel:
                with pytest.raises(errors.NotFound):
                    await call(foreign.id)
                with pytest.raises(errors.PermissionDenied):
                    await call(other.id)
        with acting_as("viewer"), pytest.raises(errors.PermissionDenied):
            await work.start(name="blog_new")
        assert [x.spec.payload for x in await work.client.resources.list(Filters(kinds=(OPERATIONS_KIND,)))] == [
            b""
        ] * 2
        with pytest.raises(errors.FailedPrecondition, match="only the leader"):
            await work.client.resources.remove(other.id)

    check(test)


def test_operation_of_removed_user_pauses_until_same_permissions_return(check: Any) -> None:
    async def test(work: Work) -> None:
        swarm, resources = work.blog.swarm, work.blog.state.resources
        with acting_as("ana"):
            await work.start()
        renewed = replace(decode_user(resources["ana"]), public_key=b"n" * 32)
        swarm.write(build_remove_op(resources["ana"]))
        swarm.write(create(Resource(id="wide", spec=encode_user_resource(replace(renewed, stacks=())))))
        work.errors.append(errors.Unauthenticated("no such user"))
        work.gate.set()
        assert "user ana no longer has access" in (await work.list_issues())[0]
        (record,) = rules.list_records(work.blog.state)
        with pytest.raises(errors.FailedPrecondition, match="no longer has access"):
            await follow_operation(work.context, record.operation)
        with pytest.raises(errors.FailedPrecondition, match="cannot undo"):
            await work.client.operations.cancel(record.operation.id)
        assert rules.pause(record, record.operation.deadline).operation.is_incomplete
        swarm.write(build_remove_op(resources["wide"]))
        swarm.write(create(Resource(id="same", spec=encode_user_resource(renewed))))
        await work.wait_for(OperationState.SUCCEEDED)

    check(test)


@pytest.mark.crashes("assert request.name")
def test_invalid_arguments_are_rejected_and_history_is_limited(check: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(work: Work) -> None:
        for arguments in b"", b"\xc1", b"\x81\xa1x\x01", b"x" * (VALUE_BYTES_MAX + 1):
            with pytest.raises(errors.InvalidArgument):
                await work.client.operations.start("work", arguments)
        for fields in {"timeout_s": float("nan")}, {"name": "a\x1b"}, {"name": "a" * 9000}:
            with pytest.raises(errors.InvalidArgument):
                await work.start(**fields)
        with pytest.raises(errors.Internal):
            await work.start(name="")
        for name in "abc":
            await work.complete(name=name)
        assert [each.scope.subjects for each in await work.client.operations.list()] == [("b",), ("c",)]

    monkeypatch.setattr(rules, "FINISHED_PER_USER_MAX", 2)
    check(test)


def test_command_runs_operation_itself_in_safe_mode(check: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(work: Work) -> None:
        status = SafeModeStatus(manager="m", failures=(), remaining_s=60)
        monkeypatch.setattr(DispatcherApp, "safe_mode", lambda _: status)
        command = asyncio.create_task(run_operation(work.context, work.kind, Request()))
        await eventually(lambda: work.calls)
        command.cancel()
        await asyncio.wait([command])
        assert work.calls == [("run", None), ("undo", 7)]
        assert await work.complete() == "admin in the command"

    check(test)


def test_operation_from_cluster_backup_is_not_replayed(check: Any) -> None:
    async def test(work: Work) -> None:
        stored = work.blog.state.resources[(await work.start()).id]
        (record,) = decode_operations([rules.stop_restored_operation(stored, 5.0)])
        assert (record.operation.state, record.operation.is_incomplete) == (OperationState.FAILED, True)

    check(test)


def test_operation_gets_only_end_of_long_output(monkeypatch: pytest.MonkeyPatch) -> None:
    async def output() -> Any:
        for data in b"x" * LEADER_OUTPUT_BYTES_MAX, b"end":
            yield SimpleNamespace(stream=LogStream.STDOUT, data=data)

    async def read(on_leader: bool) -> tuple[int, bytes]:
        RUNS_ON_LEADER.set(on_leader)
        _, out, _ = await Exec(None).run("task", ["yes"])
        return len(out) - LEADER_OUTPUT_BYTES_MAX, out[-3:]

    monkeypatch.setattr(Exec, "open", lambda *_: nullcontext(SimpleNamespace(output=output, exit_code=0)))
    assert [run_async(read(each)) for each in (True, False)] == [(0, b"end"), (3, b"end")]


def test_runner_stops_although_cleanup_hides_cancellation(check: Any) -> None:
    async def test(work: Work) -> None:
        runners = []

        async def wait() -> None:
            runners.append(asyncio.current_task())
            try:
                await asyncio.Event().wait()
            finally:
                raise errors.Unavailable("no leader")

        work.gate.wait = wait
        await work.start()
        runners[0].cancel()
        await eventually(runners[0].cancelled)

    check(test)


def test_success_for_some_subjects_leaves_issue_of_others(check: Any) -> None:
    async def test(work: Work) -> None:
        async def report(state: OperationState, *subjects: str) -> int:
            scope = OperationScope(title="work on nodes", subjects=subjects)
            await work.client.operations.report("upgrade", scope, "a", state, is_incomplete=True)
            return len(await work.list_issues())

        assert await report(OperationState.FAILED, "all:a", "some:a") == 1
        assert await report(OperationState.SUCCEEDED, "some:a") == 1
        assert await report(OperationState.FAILED, "some:a") == 2
        assert await report(OperationState.SUCCEEDED, "all:a", "some:a") == 0

    check(test)


def test_abandoned_command_is_issue_until_later_run_succeeds(check: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    scope = OperationScope(title="work on shop", subjects=("stack:shop",), stack="shop", remedy=swarmctl("stack ls"))

    async def test(work: Work) -> None:
        async with record_progress(work.context, "move", scope) as progress:
            await progress.start_step("moving")
            assert "(step: moving)" in (await work.client.why("shop")).notes[0]
            progress.has_failed = True
        assert await work.list_issues() == []
        with monkeypatch.context() as patch:
            patch.setattr(rules, "REPORT_INTERVAL_S", -1.0)
            await work.client.operations.report("move", scope, "moving", OperationState.RUNNING)
        for has_failed in True, False:
            (issue,) = (each for each in (await work.client.why("shop")).issues if "work on" in each.text)
            assert issue.commands[0] == scope.remedy.commands[0]
            async with record_progress(work.context, "move", scope) as progress:
                await progress.start_step("moving")
                progress.has_failed = has_failed
        assert await work.list_issues() == []

    check(test)
