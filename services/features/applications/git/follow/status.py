"""Describes followed branches for ``git ls``, ``why``, and alerts. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from msgspec import Struct

from swarmbus.dispatcher.core.health.context import IssueContext, get_service_issue_key
from swarmbus.features.applications.core.follow_messages import BranchPoll, FollowState, FollowStatus
from swarmbus.features.applications.git.follow.records import FOLLOWS, Follow, list_app_services, list_follows
from swarmbus.kit.model.security.control_chars import replace_control_chars
from swarmbus.kit.model.security.credential_text import redact_credentials
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Placeholder, suggest, swarmctl

SILENT_S: Final = 150.0
FAILING_S: Final = 45.0
"""How long polls must fail to be an issue. One failed poll is none."""
_ERROR_LENGTH_MAX: Final = 400


class Contact(Struct):
    """The facts about a follower that change too often to store."""

    since: float
    poll: BranchPoll | None = None
    polled_at: float = 0.0
    problem: str = ""
    """The reason that the leader can't create or update the follower."""

    def is_silent(self, now: float) -> bool:
        return now - max(self.since, self.polled_at) > SILENT_S


class Contacts(dict[str, Contact]):
    """The contacts of one leadership term, by the follower's name."""


def build_status(follow: Follow, contacts: Contacts, now: float) -> FollowStatus:
    settings, attempt, contact = follow.effective_settings, follow.attempt, contacts.get(follow.name) or Contact(now)
    poll = contact.poll if contact.poll and contact.poll.settings_id == settings.id else None
    state, commit = attempt.state, attempt.commit
    if poll and poll.commit not in {"", commit} and state is not FollowState.DEPLOYING:
        state, commit = FollowState.WAITING, poll.commit
    errors = (
        follow.proposal.rejection if follow.proposal and not follow.settings else "",
        contact.problem,
        "the follower has stopped polling" if contact.is_silent(now) else "",
        poll.error if poll else follow.poll_error,
        attempt.error if commit == attempt.commit else "",
    )
    return FollowStatus(
        app=follow.app,
        url=settings.url,
        branch=settings.branch,
        path=settings.path,
        webhook=settings.webhook_host and f"https://{settings.webhook_host}/{follow.app}",
        state=FollowState.PAUSED if follow.is_paused else state,
        commit=commit,
        polled_at=contact.polled_at if poll else 0.0,
        error=_summarize_error(next(filter(None, errors), "")),
        service=follow.name,
    )


def describe_follow(context: IssueContext, stack: str) -> Iterator[str]:
    if follow := FOLLOWS.read(context.state, stack):
        yield f"{stack} follows {build_status(follow, context.get_memory(Contacts), context.now).describe(context.now)}"


def find_follow_issues(context: IssueContext) -> Iterator[Issue]:
    return (*_find_issues(context, each) for each in list_follows(context.state) if each.settings)


def _find_issues(context: IssueContext, follow: Follow) -> Iterator[Issue]:
    app, attempt, contacts = follow.app, follow.attempt, context.get_memory(Contacts)
    status, contact = build_status(follow, contacts, context.now), contacts.get(follow.name)
    issue = partial(Issue, kind="update", name=app, stack=app, severity=WARN)
    text = f"new commits of {app} are not deployed"
    if follow.is_paused:
        remedy = suggest(f"to deploy {status.branch} again, run ", swarmctl("git follow", app, status.url))
        yield issue(id=f"git:{app}:paused", text=f"{text}, because the cluster was restored", **remedy.fields)
        return
    if contact and contact.is_silent(context.now):
        service = context.state.find_service_by_name(follow.name)
        remedy = suggest("as an admin, read ", swarmctl("git logs", app), " and ", swarmctl("why"))
        cause = get_service_issue_key(service) if service else ""
        yield issue(id=f"git:{app}:poll", text=f"{text}: {status.error}", caused_by=cause, **remedy.fields)
    elif follow.poll_error and context.now - follow.failing_since >= FAILING_S:
        command = swarmctl("git follow", app, status.url, "--token-file", Placeholder("FILE"))
        remedy = suggest("check the repository and its branch; to replace the token, run ", command)
        yield issue(id=f"git:{app}:poll", text=f"{text}: {status.error}", since=follow.failing_since, **remedy.fields)
    # A failed release is already an issue of the application's services.
    is_reported = attempt.has_failed_release and list_app_services(context.state, app)
    if attempt.state is FollowState.FAILED and not is_reported:
        remedy = suggest("read ", swarmctl("git logs", app), ", and push a fix or run ", swarmctl("git retry", app))
        text = f"commit {attempt.commit[:7]} of {app} was not deployed: {_summarize_error(attempt.error)}"
        yield issue(id=f"git:{app}:{attempt.commit}", text=text, since=attempt.finished_at, **remedy.fields)


def _summarize_error(error: str) -> str:
    """Return the part of an error that viewers may read. Later lines can have a task's output."""
    return replace_control_chars(redact_credentials(error.partition("\n")[0]))[:_ERROR_LENGTH_MAX]
