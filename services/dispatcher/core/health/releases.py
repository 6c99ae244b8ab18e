"""Reports a release that failed or was abandoned, because its command may have exited earlier, and unsafe settings.

Invariant: such a release is an issue until a later release, a rollback, or an update has changed its services.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue
from swarmbus.dispatcher.core.health.rollback_commands import format_stack_rollback
from swarmbus.kit.errors import Code
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import Resource, Service, get_stack_name
from swarmbus.kit.model.releases.partial_releases import list_setting_targets
from swarmbus.kit.model.releases.records import (
    PlanAction,
    Release,
    ReleaseRecord,
    ReleaseState,
    decode_releases,
    describe_lost_access,
    get_release_stack,
    has_release_failed,
)
from swarmbus.kit.model.releases.remedies import suggest_history, suggest_rollback
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy, get_remedy, suggest
from swarmbus.kit.model.workloads.app_variables import has_app_process, is_app_process
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion, is_unscheduled_job

SUSPECTED_S = 86400.0
"""How long after a release a crash is attributed to it."""


class _StackIndex:
    """The encoded releases of each stack, and caches of their records and of their issues."""

    def __init__(self, context: IssueContext) -> None:
        self.releases: dict[str, list[Resource]] = {}
        self.issues: dict[str, dict[str, Issue]] = {}
        self.checked: dict[str, list[ReleaseRecord]] = {}
        for resource in filter(get_release_stack, context.state.resources.values()):
            self.releases.setdefault(get_release_stack(resource), []).append(resource)
        self._records: dict[str, list[ReleaseRecord]] = {}

    def decode(self, stack: str) -> list[ReleaseRecord]:
        if stack not in self._records:
            self._records[stack] = decode_releases(self.releases.get(stack, ()))
        return self._records[stack]


def find_release_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield an issue if the service is the subject of a release that didn't succeed, and wasn't changed since."""
    if issue := _get_stack_issues(context, get_stack_name(service)).get(service.name):
        yield issue


def find_unsafe_settings_issue(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield an issue if the last release that checked a service's code found settings that are unsafe to expose."""
    index, stack = context.compute_once(_StackIndex), get_stack_name(service)
    if stack not in index.checked:  # Searching the records' bytes first avoids decoding all of them.
        resources = index.releases.get(stack, ())
        has_any = any(b"dangers" in each.spec.payload for each in resources)
        index.checked[stack] = index.decode(stack) if has_any else []
    for record in reversed(index.checked[stack]):
        release, name = record.release, service.name
        report = next((each for each in record.status.settings if each.service == name), None)
        is_deployed = release.images.get(name) == service.spec.task.container.image and name not in record.status.undone
        if report is not None and is_deployed:
            if report.dangers and service.spec.endpoint.ports:
                text, since = "; ".join(report.dangers), release.finished_at or release.started_at
                yield build_service_issue(
                    "service", service, WARN, text, "settings", since=since, remedy=get_remedy(report)
                )
            return


def _get_stack_issues(context: IssueContext, stack: str) -> dict[str, Issue]:
    index = context.compute_once(_StackIndex)
    if stack not in index.issues:
        resources = index.releases.get(stack, ())
        records = index.decode(stack) if any(map(has_release_failed, resources)) else []
        index.issues[stack] = {
            issue.name: issue for at in range(len(records)) for issue in _find_issues(context, records, at)
        }
    return index.issues[stack]


def _find_issues(context: IssueContext, records: Sequence[ReleaseRecord], index: int) -> Iterator[Issue]:
    record, later = records[index], [each.release for each in records[index + 1 :]]
    release = record.release
    if release.failed_services:  # A release that finished before the failure can't have resolved it.
        later = [each for each in later if each.state.is_active or each.finished_at >= release.finished_at]
    if release.state.is_active or release.state is ReleaseState.SUCCEEDED or any(each.restores for each in later):
        return
    deployed = {*each.images for each in later}
    if release.images and deployed.issuperset(release.images):
        return
    cause = ""
    for service, text in _list_subjects(context, record):
        if service.name not in deployed and _get_change_time(context, service) <= release.finished_at:
            remedy = _format_remedy(context, release, format_stack_rollback(context.view, service, records))
            issue = build_service_issue(
                "update", service, WARN, text, "release", since=release.finished_at, remedy=remedy
            )
            yield replace(issue, caused_by=cause)
            cause = cause or issue.key


def _list_subjects(context: IssueContext, record: ReleaseRecord) -> list[tuple[Service, str]]:
    """Return the services that have a release's issue, with its text, which viewers may read."""
    release, status, find = record.release, record.status, context.state.find_service_by_name
    title = f"release {release.number} of {'' if _is_app(context, release) else 'stack '}{release.stack}"
    is_undone = release.state is ReleaseState.ROLLED_BACK
    codes, suffix = {each.code for each in status.errors}, ", which was rolled back" if is_undone else ""
    outcomes = {x.service: "timed out" if x.code == Code.DEADLINE_EXCEEDED else "failed" for x in status.errors}
    texts = {name: f"service {name} {outcome} in {title}{suffix}" for name, outcome in outcomes.items() if name}
    if Code.UNAUTHENTICATED in codes:
        summary = f"{title} was stopped, because {describe_lost_access(release)}"
    elif release.state is ReleaseState.SUPERSEDED:
        summary = f"{title} was superseded"
    else:
        summary = f"{title} timed out" if Code.DEADLINE_EXCEEDED in codes else f"an error occurred in {title}{suffix}"
    # A failure explains why the later steps weren't applied. Without one, nothing else shows that they are missing.
    steps = record.unpack_plan().steps
    changed = [step.name for step in steps if step.verb is not PlanAction.LEAVE]
    pending = [step.name for step in steps[status.applied :] if step.verb is not PlanAction.LEAVE]
    if not is_undone and not any(each.has_output for each in status.errors):
        texts |= {name: f"{summary}, so service {name} was not changed" for name in pending if name not in texts}
    subjects = [(service, text) for name, text in texts.items() if (service := find(name))]
    if subjects or (release.state is ReleaseState.SUPERSEDED and not pending):
        return [each for each in subjects if get_stack_name(each[0]) == release.stack]
    # The service that failed doesn't exist, or no single service failed.
    others = filter(None, map(find, (*status.undone, *changed, *release.images)))
    return [(each, summary) for each in others if get_stack_name(each) == release.stack][:1]


def _is_app(context: IssueContext, release: Release) -> bool:
    return has_app_process(context.stack_services.get(release.stack, ()))


def _format_remedy(context: IssueContext, release: Release, command: Remedy) -> Remedy:
    history = suggest_history(release.stack, is_app=_is_app(context, release), number=release.number)
    remedy = suggest("read the error with ", history, ", fix it, and deploy again")
    if release.state is ReleaseState.ROLLED_BACK or release.is_partial or not command:
        return remedy
    return suggest(remedy, "; to return to the last version that worked, run ", command)


def _get_change_time(context: IssueContext, service: Service) -> float:
    """Return when a service's last update started. Scaling and the progress of a rollback don't count."""
    template = context.view.spec(service.id, service.spec_version)
    if template is None:
        return service.meta.updated_at
    if service.job_status is not None and get_permitted_completion(service.spec) is Completion.ONCE:
        return max(template.meta.created_at, service.job_status.last_execution)
    return max(template.meta.created_at, 0.0 if service.update_status is None else service.update_status.started_at)


def suggest_release_rollback(context: IssueContext, service: Service, crashed_at: float) -> Remedy:
    """Name the verified release that recently gave a crashing process its code or variables, and its rollback."""
    if not is_app_process(service.spec) or is_unscheduled_job(service.spec):
        return NO_REMEDY
    records = context.compute_once(_StackIndex).decode(get_stack_name(service))
    history = [each.release for each in records]
    for record in (each for each in reversed(records) if each.release.state is not ReleaseState.ROLLED_BACK):
        release, is_rollback = record.release, record.release.restores or record.release.undoes
        if release.state is not ReleaseState.SUCCEEDED and service.name in record.unpack_plan().changed:
            break  # Its own outcome explains the crash.
        if release.state is not ReleaseState.SUCCEEDED or not _has_new_version(record, service):
            continue
        if is_rollback or not release.started_at <= crashed_at < release.finished_at + SUSPECTED_S:
            break
        verified = {each.number for each in history if each.state is ReleaseState.SUCCEEDED and each.can_restore}
        targets = list_setting_targets(history) if release.is_partial else verified
        if to := max((each for each in targets if each < release.number), default=0):
            name = release.commit[:7] if release.commit and not release.is_partial else release.source
            rollback = suggest_rollback(release.stack, is_app=True, to=to)
            return suggest(f"the crashes started with release {release.number} ({name}): to undo it, run ", rollback)
        break
    return NO_REMEDY


def _has_new_version(record: ReleaseRecord, service: Service) -> bool:
    """Return whether a release did more to a service's tasks than scale or restart them."""
    steps = (each for each in record.unpack_plan().steps if each.name == service.name)
    return any(x.spec and (x.old is None or x.old.task.container != x.spec.task.container) for x in steps)


def was_job_left_behind(context: IssueContext, service: Service) -> bool:
    """Return whether a one-time service has a version that the rest of its stack never got, or no longer runs."""
    if get_permitted_completion(service.spec) is not Completion.ONCE:
        return False
    records = context.compute_once(_StackIndex).decode(get_stack_name(service))
    # A recovery stores a job again, but doesn't run it.
    ran_at = service.meta.updated_at if service.job_status is None else service.job_status.last_execution
    has_verified = False
    for record in records:
        release = record.release
        if release.state is ReleaseState.SUCCEEDED:
            has_verified = True
            if release.restores and ran_at < release.started_at and service.name not in release.images:
                return True
        has_failed = service.name in release.failed_services and ran_at <= release.finished_at
        if has_verified and has_failed and _stopped_at_jobs(record):
            return True
    return False


def _stopped_at_jobs(record: ReleaseRecord) -> bool:
    """Return whether a release changed only one-time jobs, which then kept it from changing its other services."""
    steps = record.unpack_plan().steps
    changed = (step for step in steps[: record.status.applied] if step.verb is not PlanAction.LEAVE)
    return record.status.applied < len(steps) and all(step.spec and is_unscheduled_job(step.spec) for step in changed)
