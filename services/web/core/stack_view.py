"""Builds the status of each stack and application, from the issues of ``why STACK`` and the status of ``app ls``.

Invariant: a stack is healthy only if it has no issue, it serves, and its last release has succeeded.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import Release, ReleaseState
from swarmbus.kit.model.stack_status import ASLEEP, MAINTENANCE, STOPPED, is_stack_process, summarize_status
from swarmbus.kit.model.status.health_summary import BAD, DONE, GOOD, RANKS, WAIT, WARN
from swarmbus.kit.model.status.issues import Issue, list_failing_ids, select_stack_issues
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.spec.json import Json
from swarmbus.web.core.issues import UNKNOWN_HEALTH_IDS, describe_healthy_services, format_issue_key

_IDLE_TEXTS = {
    MAINTENANCE: (DONE, "visitors get status 503"),
    STOPPED: (DONE, "scaled to 0"),
    ASLEEP: (GOOD, "scaled to zero until there is load"),
}


def build_stack_rows(
    state: Json,
    services: Mapping[ServiceId, Service],
    counts: Mapping[ServiceId, ServiceStatus],
    issues: Sequence[Issue],
    releases: Mapping[str, Release],
) -> list[Json]:
    """Return a row for each stack. Its ``issues`` are keys of ``state["needs"]``. ``releases`` has the newest ones."""
    members: dict[str, list[Json]] = {}
    for row in state["services"]:
        members.setdefault(row["stack"], []).append(row)
    unknown = [each["key"] for each in state["needs"] if each["id"] in UNKNOWN_HEALTH_IDS]
    failing_ids, found = list_failing_ids(issues), []
    for name in sorted(members.keys() - {""}):
        rows = [row for row in members[name] if not row["system"]]
        deployed = [services[row["id"]] for row in rows if is_stack_process(services[row["id"]].spec)]
        app = [service for service in deployed if is_app_process(service.spec)]
        listed, release = select_stack_issues(issues, name), releases.get(name)
        status = summarize_status(app or deployed, counts, release, failing_ids & {row["id"] for row in rows})
        if own := [issue for issue in listed if issue.stack == name]:
            health, text = _describe_issues(own)
        elif unknown:
            health, text = WARN, "the cluster's health is unknown"
        elif release is not None and release.state.is_active:
            health, text = WAIT, f"release {release.number} is in progress"
        elif not deployed:
            health, text = (
                DONE,
                f"nothing is deployed except {format_names((x['name'] for x in rows or members[name]), 3)}",
            )
        else:
            health, text = _describe_services(status, rows, release)
        if app or status in _IDLE_TEXTS:
            text = f"{status}: {text}"
        keys = [*unknown, *map(format_issue_key, listed)]
        is_releasing = release is not None and release.state.is_active
        found.append({"name": name, "standing": health, "why": text, "issues": keys, "is_releasing": is_releasing})
    return found


def _describe_issues(issues: Sequence[Issue]) -> tuple[str, str]:
    health = min((issue.severity for issue in issues), key=RANKS.__getitem__)
    names = {issue.name for issue in issues if issue.severity == health}
    singular, plural = ("is failing", "are failing") if health == BAD else ("needs attention", "need attention")
    return health, f"{format_names(sorted(names), 3)} {singular if len(names) == 1 else plural}"


def _describe_services(status: str, rows: Sequence[Json], release: Release | None) -> tuple[str, str]:
    if status in _IDLE_TEXTS:
        return _IDLE_TEXTS[status]
    if waiting := [row["name"] for row in rows if row["standing"] == WAIT]:
        return WAIT, f"{format_names(waiting, 3)} {'is' if len(waiting) == 1 else 'are'} in progress"
    if release is not None and release.state in {ReleaseState.FAILED, ReleaseState.ROLLED_BACK}:
        outcome = "failed" if release.state is ReleaseState.FAILED else "was rolled back"
        return DONE, f"release {release.number} {outcome}"  # A later change of its services has resolved its issue.
    return GOOD, describe_healthy_services(rows)
