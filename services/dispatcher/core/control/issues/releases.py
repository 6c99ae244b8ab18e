"""Reports a failed release, because its command may have exited earlier."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.issues.context import IssueContext, build_service_issue
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.releases.records import ReleaseState, decode_releases, has_release_failed, is_unscheduled_job
from swarmbus.kit.model.status.health_summary import WARN

VISIBLE_S: Final = 3600.0


def find_release_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    """Yield an issue if the service made a release fail, and has not been changed or deployed since."""
    stack = get_stack_name(service)
    recent = [each for each in context.releases.get(stack, ()) if context.now - each.meta.updated_at <= VISIBLE_S]
    records = decode_releases(recent) if any(map(has_release_failed, recent)) else []
    is_job, history = is_unscheduled_job(service.spec), (each.release for each in records)
    deployments = (each for each in history if service.name in each.images or (is_job and each.restores))
    deployed_at = max((each.started_at for each in deployments), default=0.0)
    for record in (each for each in reversed(records) if each.release.finished_at >= deployed_at):
        release, is_undone = record.release, record.release.state is ReleaseState.ROLLED_BACK
        # A service that only waited has an issue of its own for as long as it still waits.
        failed = [each.service for each in record.status.errors if each.has_output]
        # If the rollback removed the failed service, or a write was rejected, another service has the issue.
        candidates = (*failed, *record.status.undone, *release.images) if is_undone else ()
        substitute = next(filter(context.state.find_service_by_name, candidates), "")
        if service.name not in (*failed, substitute) or _get_change_time(context, service) > release.finished_at:
            continue
        remedy = f"read the error with `swarmctl stack history {stack} {release.number}`, fix it, and deploy again"
        finding = Finding(about="", state="", waits_for="", remedy=remedy, since=release.finished_at)
        text = f"release {release.number} of stack {stack}"
        text = f"service {service.name} failed in {text}" if service.name in failed else f"an error occurred in {text}"
        issue = build_service_issue("update", service, WARN, finding, "release")
        yield replace(issue, text=text + (", which was rolled back" if is_undone else ""))
        return


def _get_change_time(context: IssueContext, service: Service) -> float:
    """Return when a service's last update started. Scaling and the progress of a rollback don't count."""
    template = context.view.spec(service.id, service.spec_version)
    if template is None or service.job_status is not None:
        return service.meta.updated_at
    return max(template.meta.created_at, 0.0 if service.update_status is None else service.update_status.started_at)


def was_job_rolled_back(context: IssueContext, service: Service) -> bool:
    """Return whether a job's stack was rolled back after the job's last change. A rollback doesn't change jobs."""
    resources = context.releases.get(get_stack_name(service), ()) if is_unscheduled_job(service.spec) else ()
    newest = (each.release for each in decode_releases(nlargest(1, resources, key=lambda each: each.meta.created_at)))
    rollbacks = (each for each in newest if each.restores and each.state is ReleaseState.SUCCEEDED)
    return any(service.meta.updated_at < each.started_at for each in rollbacks)
