"""The program of a follower's task. It polls the branch, reports to the leader, and runs the jobs that it gets."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE, STDOUT
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.client.client import Client, call_method
from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.git.follow.remote import read_branch
from swarmbus.features.applications.git.follow.webhook import WebhookReceiver
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.process_groups import kill_process_group
from swarmbus.kit.runtime.notifier import wait_at_most

POLL_S: Final = 30.0
POLL_GAP_S: Final = 1.0
"""The minimum time between polls, however many webhooks arrive."""
REPORT_S: Final = 5.0
JOB_TIMEOUT_S: Final = 3 * 3600.0
OUTPUT_BYTES_MAX: Final = 16 << 10


class Follower:
    def __init__(self, client: Client, app: str, task_id: str, log: Callable[[str], None]) -> None:
        self._client = client
        self._log = log
        self._clock = SystemClock()
        self._report = messages.FollowerReport(stack=app, task_id=task_id)
        self._settings: messages.FollowSettings | None = None
        self._polled_at = 0.0
        self._jobs: dict[str, asyncio.Task[messages.FollowerResult]] = {}
        self._poll_now, self._report_now = asyncio.Event(), asyncio.Event()
        self.webhook = WebhookReceiver(self._on_webhook)

    async def run(self) -> None:
        """Run until an upgrade has removed this installation. The task's replacement then uses the new one."""
        async with asyncio.TaskGroup() as group:
            polling, problem = group.create_task(self._poll_forever()), ""
            while self._jobs or os.access(__file__, os.R_OK):
                try:
                    await self._exchange(group)
                    problem = ""
                except SwarmError as error:
                    if problem != (problem := str(error)):
                        self._log(f"cannot report to the leader: {error}")
                await _wait(self._report_now, REPORT_S if self._settings else POLL_GAP_S)
            polling.cancel()

    async def _exchange(self, group: asyncio.TaskGroup) -> None:
        results = tuple(each.result() for each in self._jobs.values() if each.done())
        report = replace(self._report, results=results, poll_age_s=self._clock.monotonic() - self._polled_at)
        work = await call_method(self._client, messages.REPORT_FOLLOWER, report)
        if work.settings != self._settings:
            self._poll_now.set()
        self._settings, self.webhook.secret = work.settings, work.webhook_secret.encode()
        for job_id in self._jobs.keys() - {each.id for each in work.jobs}:
            self._jobs.pop(job_id).cancel()
        for job in work.jobs:
            if job.id not in self._jobs:
                self._jobs[job.id] = group.create_task(self._run_job(job))
                self._jobs[job.id].add_done_callback(lambda _: self._report_now.set())

    def _on_webhook(self) -> None:
        if not self._poll_now.is_set():
            self._log("received a webhook")
        self._poll_now.set()

    async def _poll_forever(self) -> None:
        while True:
            await _wait(self._poll_now, POLL_S - POLL_GAP_S)
            if (settings := self._settings) is None:
                continue
            poll = messages.BranchPoll(settings_id=settings.id)
            try:
                poll = replace(poll, commit=(await asyncio.to_thread(read_branch, settings))[1])
            except SwarmError as error:
                poll = replace(poll, error=str(error))
            if poll != self._report.poll:
                self._log(poll.error or f"{settings.branch} is at {poll.commit}")
            self._report, self._polled_at = replace(self._report, poll=poll), self._clock.monotonic()
            self._report_now.set()
            await asyncio.sleep(POLL_GAP_S)

    async def _run_job(self, job: messages.FollowerJob) -> messages.FollowerResult:
        self._log(f"deploying {job.commit}" if job.commit else f"checking {job.settings.url}")
        output, failure = bytearray(), messages.FollowerResult(job_id=job.id, is_retryable=True)
        try:
            # The working directory is on disk, but a confined task's /tmp is in memory.
            with tempfile.TemporaryDirectory(dir=Path.cwd(), ignore_cleanup_errors=True) as directory:
                file = Path(directory, "result")
                if code := await asyncio.wait_for(self._run_process(job, file, output), JOB_TIMEOUT_S):
                    result = replace(failure, error=f"the deployment's process exited with code {code}")
                else:
                    result = msgspec.json.decode(await asyncio.to_thread(file.read_bytes), type=type(failure))
        except TimeoutError:
            result = replace(failure, error="the deployment timed out", is_retryable=False)
        except OSError as error:
            result = replace(failure, error=f"cannot run the deployment: {error}")
        return replace(result, output=output.decode(errors="replace"))

    async def _run_process(self, job: messages.FollowerJob, file: Path, output: bytearray) -> int:
        argv = (sys.executable, "-P", "-m", f"{__package__}.job", self._report.stack, self._client.socket, str(file))
        env = {**os.environ, "HOME": str(file.parent), "TMPDIR": str(file.parent)}
        process = await asyncio.create_subprocess_exec(
            *argv, env=env, stdin=PIPE, stdout=PIPE, stderr=STDOUT, start_new_session=True
        )
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            process.stdin.write(msgspec.json.encode(job))
            process.stdin.close()
            while chunk := await process.stdout.read(OUTPUT_BYTES_MAX):
                self._log(chunk.decode(errors="replace").removesuffix("\n"))
                output[:] = (output + chunk)[-OUTPUT_BYTES_MAX:]
            return await process.wait()
        finally:
            kill_process_group(process.pid)


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    await wait_at_most(timeout_s, event)
    event.clear()
