"""Decides when a followed branch is deployed, and what an attempt's result is. Does no I/O.

Invariants:

- Only a commit that differs from the last attempt's starts a deployment, so a manual rollback holds.
- An attempt is stored before it starts, and belongs to one task. If it started a release, it has that release's result.
- A report that contains nothing new doesn't change the record.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.core.follow_messages import (
    FollowerJob,
    FollowerReport,
    FollowerResult,
    FollowerWork,
    FollowState,
)
from swarmbus.features.applications.git.follow.records import Attempt, Follow
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.releases.records import Release, ReleaseState, find_current_release, get_latest_number

RETRY_DELAYS_S: Final = (15.0, 60.0, 240.0)
_INTERRUPTED: Final = FollowerResult(job_id="", error="the follower stopped during the deployment", is_retryable=True)


def apply_report(follow: Follow, report: FollowerReport, releases: Sequence[Release], now: float) -> Follow:
    results, attempt, poll = {each.job_id: each for each in report.results}, follow.attempt, report.poll
    if (proposal := follow.proposal) and (check := results.get(proposal.settings.id)):
        found = replace(proposal.settings, branch=proposal.settings.branch or check.branch)
        proposal = replace(proposal, settings=found, is_verified=not check.error, rejection=check.error)
        follow = replace(follow, proposal=proposal)
    result = results.get(str(attempt.number)) if attempt.task_id == report.task_id else _INTERRUPTED
    if attempt.state is FollowState.DEPLOYING and result is not None:
        attempt = _finish_attempt(attempt, result, releases, now)
    attempt = _track_later_releases(attempt, releases)
    if follow.is_paused or follow.settings is None or poll is None or poll.settings_id != follow.settings.id:
        return replace(follow, attempt=attempt)
    if poll.error:
        since = follow.failing_since or now
        return replace(follow, attempt=attempt, poll_error=follow.poll_error or poll.error, failing_since=since)
    is_new = (poll.commit, follow.settings.path) != (attempt.commit, attempt.path)
    is_due = attempt.state is FollowState.WAITING or (
        attempt.state is FollowState.RETRYING and now >= attempt.finished_at + RETRY_DELAYS_S[attempt.retries - 1]
    )
    is_busy = attempt.state is FollowState.DEPLOYING or any(each.state.is_active for each in releases)
    if (is_new or is_due) and not is_busy:
        attempt = Attempt(
            number=attempt.number + 1,
            state=FollowState.DEPLOYING,
            commit=poll.commit,
            path=follow.settings.path,
            task_id=report.task_id,
            after_release=get_latest_number(releases),
            retries=0 if is_new else attempt.retries,
        )
    return replace(follow, attempt=attempt, poll_error="", failing_since=0.0)


def _finish_attempt(attempt: Attempt, result: FollowerResult, releases: Sequence[Release], now: float) -> Attempt:
    later = [each for each in releases if each.number > attempt.after_release]
    own = next((x for x in reversed(later) if _has_commit(x, attempt) and not (x.restores or x.is_partial)), None)
    if own is not None and own.state.is_active:
        return attempt
    failed = replace(attempt, state=FollowState.FAILED, finished_at=now, error=result.error, output=result.output)
    if own is not None and own.state is not ReleaseState.SUCCEEDED:
        cause = f": {result.error}" if result.error and not result.is_retryable else ""
        error = f"release {own.number} {own.state}{cause}"
        return replace(failed, error=error, has_failed_release=own.state is not ReleaseState.SUPERSEDED)
    if not result.error or (own is not None and result.is_retryable):
        return replace(failed, state=FollowState.DEPLOYED, error="")
    if result.is_retryable and any(each.restores for each in later):
        return replace(failed, error="the application was rolled back during the build")
    if result.is_retryable and later:
        return replace(failed, state=FollowState.WAITING, error="")
    if result.is_retryable and attempt.retries < len(RETRY_DELAYS_S):
        return replace(failed, state=FollowState.RETRYING, retries=attempt.retries + 1)
    return failed


def _track_later_releases(attempt: Attempt, releases: Sequence[Release]) -> Attempt:
    later = [each for each in releases if each.number > attempt.after_release]
    if attempt.state is FollowState.RETRYING and any(each.restores for each in later):
        return replace(attempt, state=FollowState.FAILED)  # A retry would undo the rollback.
    current = find_current_release([each for each in later if not each.state.is_active])
    if current and attempt.state in {FollowState.DEPLOYED, FollowState.REPLACED}:
        return replace(attempt, state=FollowState.DEPLOYED if _has_commit(current, attempt) else FollowState.REPLACED)
    return attempt


def _has_commit(release: Release, attempt: Attempt) -> bool:
    return release.commit == attempt.commit and not release.is_dirty


def assign_work(follow: Follow, task_id: str) -> FollowerWork:
    settings, attempt, jobs = None if follow.is_paused else follow.settings, follow.attempt, []
    if (proposal := follow.proposal) and not (proposal.is_verified or proposal.rejection):
        old, new = follow.settings, proposal.settings
        # A bad commit must not prevent the replacement of a token.
        is_same = old is not None and (old.url, old.branch, old.path) == (new.url, new.branch, new.path)
        jobs.append(FollowerJob(id=new.id, settings=new, checks_commit=not is_same))
    if settings and attempt.state is FollowState.DEPLOYING and attempt.task_id == task_id:
        jobs.append(FollowerJob(id=str(attempt.number), settings=settings, commit=attempt.commit))
    return FollowerWork(settings=settings, webhook_secret=follow.webhook_secret, jobs=tuple(jobs))


def request_retry(follow: Follow) -> Follow:
    if follow.is_paused or follow.settings is None or follow.poll_error:
        reason = follow.poll_error or "its branch is not polled"
        command = f"swarmctl git follow {follow.app} {follow.effective_settings.url}"
        raise FailedPrecondition(f"cannot deploy {follow.app}: {reason}; an admin can fix that with `{command}`")
    if follow.attempt.state is FollowState.DEPLOYING:
        return follow
    return replace(follow, attempt=replace(follow.attempt, state=FollowState.WAITING, retries=0, error=""))


def advance_follow(follow: Follow, now: float, *, has_app: bool, is_shared: bool, is_releasing: bool) -> Follow | None:
    """Apply or expire a proposal. Return None to remove the record."""
    has_app = follow.has_app if is_releasing else has_app  # A first release that fails can remove its services.
    if follow.has_app and not has_app:
        return None
    if (proposal := follow.proposal) and proposal.is_verified and not proposal.rejection and is_shared:
        follow = replace(follow, settings=proposal.settings, proposal=None, is_paused=False)
        follow = replace(follow, poll_error="", failing_since=0.0)
    elif proposal and now >= proposal.expires_at and not is_releasing:
        follow = replace(follow, proposal=None)
    return replace(follow, has_app=has_app) if follow.settings or follow.proposal else None
