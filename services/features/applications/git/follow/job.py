"""Runs one job of a follower. It is a process of its own, so that an idle follower doesn't load the deployment code.

The arguments are the application, the credential, and the file for the result. The job is on standard input.
"""

from __future__ import annotations

import asyncio
import resource
import shutil
import sys
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.client.client import Client
from swarmbus.features.applications.core.follow_messages import FollowerJob, FollowerResult
from swarmbus.features.applications.git.commit_deploy import CommitSource, check_commit, deploy_commit, is_retryable
from swarmbus.features.applications.git.follow.remote import fetch_commit, read_branch
from swarmbus.kit.errors import ResourceExhausted, SwarmError, get_hints
from swarmbus.operations.context import CallbackReporter, Context

FETCH_BYTES_MAX: Final = 512 << 20
_ERROR_LENGTH_MAX: Final = 4000


def run_job(app: str, credential: str, job: FollowerJob, repository: Path) -> FollowerResult:
    settings, is_fetched = job.settings, False
    try:
        branch, commit = (settings.branch, job.commit) if job.commit else read_branch(settings)
        if job.commit or job.checks_commit:
            _fetch_within_limit(job, commit, repository)
            source = CommitSource(repository=repository, commit=commit, path=settings.path, url=settings.url)
            is_fetched = True
            asyncio.run(_use_commit(app, credential, job, source))
    except SwarmError as error:
        text = "\n".join((str(error), *get_hints(error)))
        _print(f"error: {text}")
        retries = not is_fetched or is_retryable(error)
        return FollowerResult(job_id=job.id, error=text[:_ERROR_LENGTH_MAX], is_retryable=retries)
    return FollowerResult(job_id=job.id, branch=branch)


def _fetch_within_limit(job: FollowerJob, commit: str, repository: Path) -> None:
    repository.mkdir()
    size_max = min(FETCH_BYTES_MAX, shutil.disk_usage(repository).free // 3)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_max, limits[1]))
    try:
        fetch_commit(job.settings, commit, repository)
    except SwarmError:
        if any(each.stat().st_size >= size_max for each in repository.glob("objects/pack/*")):
            limit = f"{FETCH_BYTES_MAX >> 20} MiB, or a third of the node's free disk space"
            raise ResourceExhausted(f"the commit is larger than {limit}") from None
        raise
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


async def _use_commit(app: str, credential: str, job: FollowerJob, source: CommitSource) -> None:
    async with Client(credential, timeout_s=30.0) as client:
        context = Context(client, CallbackReporter(lambda event: _print(event.message)))
        if job.commit:
            _print(f"deployed {job.commit} as release {await deploy_commit(context, app, source)}")
        else:
            await check_commit(context, app, source)


def _print(text: str) -> None:
    sys.stderr.write(f"{text}\n")


if __name__ == "__main__":
    _job = msgspec.json.decode(sys.stdin.buffer.read(), type=FollowerJob)
    _result = run_job(sys.argv[1], sys.argv[2], _job, Path(sys.argv[3]).with_name("repository"))
    Path(sys.argv[3]).write_bytes(msgspec.json.encode(_result))
