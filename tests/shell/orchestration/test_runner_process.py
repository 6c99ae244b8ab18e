"""Tests that stored work survives the loss of the runner process, and that only running jobs can write."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from swarmbus.dispatcher.core.base.runner_crashes import CRASHES_MAX
from swarmbus.dispatcher.shell import runner_jobs
from swarmbus.kit import errors
from swarmbus.kit.messages.releases import SAVE_STATUS
from swarmbus.kit.messages.runner import SAVE_STEP, SaveStepRequest
from swarmbus.kit.messages.supervise import NodeReport
from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.kit.model.stored_operations import OperationState
from swarmbus.operations.stored.jobs import RunningJob
from swarmbus.operations.stored.kinds import STORED_JOURNAL
from swarmbus.operations.stored.submission import follow_operation
from swarmbus.releases.workflows.rollout.rollout import Rollout
from tests.shell.orchestration.test_stored_operations import Work, check
from tests.shell.releases.test_releases import Blog, acting_as, render, run
from tests.support.components.dispatching import StubSupervisorLink
from tests.support.waiting import eventually

__all__ = ["check", "run"]


def test_operation_resumes_from_checkpoint_as_its_user_when_runner_is_killed(check: Any) -> None:
    async def test(work: Work) -> None:
        with acting_as("ana"):
            operation = await work.start()
        work.blog.runner.kill()
        await eventually(lambda: len(work.calls) == 2)
        work.gate.set()
        assert b"operator on the leader" in await follow_operation(work.context, operation)
        assert work.calls == [("run", None), ("run", 7)]

    check(test)


@pytest.mark.parametrize("is_stored", [False, True])
def test_release_succeeds_when_runner_is_killed_at_any_save(
    run: Any, monkeypatch: pytest.MonkeyPatch, is_stored: bool
) -> None:
    original = RunningJob.call

    async def test(blog: Blog) -> None:
        async def call(job: RunningJob, method: Any, request: Any) -> Any:
            nonlocal saves_left
            saves_left -= method is SAVE_STATUS
            if method is not SAVE_STATUS or saves_left:
                return await original(job, method, request)
            if is_stored:
                await original(job, method, request)
            blog.runner.kill()
            return await asyncio.Event().wait()

        monkeypatch.setattr(RunningJob, "call", call)
        for fatal_save in range(1, 50):
            saves_left, image = fatal_save, f"v{fatal_save}"
            await blog.deploy(render(web=image, api=image))
            assert blog.images() == {"web": image, "api": image}
            if saves_left > 0:
                break
        assert 2 < fatal_save < 49
        assert set(await blog.outcomes()) == {ReleaseState.SUCCEEDED}

    run(test)


@pytest.mark.parametrize("forward_only", [False, True])
def test_operation_that_crashes_runner_fails_alone(check: Any, forward_only: bool) -> None:
    async def test(work: Work) -> None:
        wait = work.gate.wait

        async def crash_if_fatal() -> None:
            if STORED_JOURNAL.get()._job._job.key != bystander.id:
                work.blog.runner.kill()
            await wait()

        bystander = await work.start(name="blog_other")
        work.gate.wait = crash_if_fatal
        fatal = await work.start(forward_only=forward_only)
        with pytest.raises(errors.Internal, match=f"crashed {CRASHES_MAX} times"):
            await follow_operation(work.context, fatal)
        assert (("undo", 7) in work.calls) is not forward_only
        work.gate.set()
        await follow_operation(work.context, bystander)
        assert [each.is_incomplete for each in await work.client.operations.list()] == [False, forward_only]

    check(test)


def test_release_that_crashes_runner_fails(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(blog: Blog) -> None:
        async def crash(_: Rollout) -> None:
            blog.runner.kill()
            await asyncio.Event().wait()

        with monkeypatch.context() as patch:
            patch.setattr(Rollout, "run", crash)
            with pytest.raises(errors.SwarmError, match=f"crashed {CRASHES_MAX} times"):
                await blog.deploy(render(web="v1"))
        await blog.deploy(render(web="v2"))
        assert await blog.outcomes() == [ReleaseState.FAILED, ReleaseState.SUCCEEDED]

    run(test)


def test_undo_waits_for_canceled_attempt_which_cannot_save(check: Any) -> None:
    async def test(work: Work) -> None:
        async def clean_up_slowly() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(5)  # sleep: simulates a slow cleanup
                with pytest.raises(errors.Unavailable, match="the job has finished"):
                    await STORED_JOURNAL.get().save("late", 8)
                work.calls.append(("cleaned", None))

        work.gate.wait = clean_up_slowly
        await work.client.operations.cancel((await work.start()).id)
        await work.wait_for(OperationState.FAILED)
        assert work.calls == [("run", None), ("cleaned", None), ("undo", 7)]

    check(test)


def test_control_socket_does_not_serve_job_calls(run: Any) -> None:
    async def test(blog: Blog) -> None:
        with pytest.raises(errors.Unimplemented):
            await blog.client._connection.call(SAVE_STEP, SaveStepRequest(step="", checkpoint=b""))

    run(test)


def test_release_reports_missing_runner_and_waits_for_it(run: Any) -> None:
    async def test(blog: Blog) -> None:
        lines: list[str] = []
        blog.runner.can_start.clear()
        blog.runner.kill()
        deploying = asyncio.create_task(blog.deploy(render(web="v1"), progress=lambda x: lines.append(x.message)))
        await eventually(
            lambda: any("runner process has not started" in x for x in lines), 2 * runner_jobs.START_TIMEOUT_S
        )
        blog.runner.can_start.set()
        assert await deploying == 1

    run(test)


def test_runner_is_needed_from_first_job_until_it_has_been_idle(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    reports: list[bool] = []

    async def record(_: StubSupervisorLink, report: NodeReport) -> None:
        if report.needs_runner is not None:
            reports.append(report.needs_runner)

    async def test(blog: Blog) -> None:
        assert reports == [False]
        for image in "v1", "v2":
            await blog.deploy(render(web=image))
        assert reports == [False, True]
        await eventually(lambda: reports == [False, True, False])

    monkeypatch.setattr(runner_jobs, "LINGER_S", 5.0)
    monkeypatch.setattr(StubSupervisorLink, "report_node", record)
    run(test)
