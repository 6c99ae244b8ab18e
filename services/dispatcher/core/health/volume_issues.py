"""Reports the problems of local volumes that no task waits for, and the errors of volume drivers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmbus.dispatcher.core.health.context import (
    IssueContext,
    find_unavailable_node_key,
)
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import (
    VolumeProblem,
)
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.remedy import get_remedy


def find_volume_node_key(context: IssueContext, problem: VolumeProblem) -> str:
    """Return the issue of the node that stores a problem's volumes, if that node is down."""
    names = problem.volume.split(", ")
    volumes = (each for each in context.view.local_volumes.values() if each.kept and each.name in names)
    return find_unavailable_node_key(context, (each.node_id for each in volumes)) if problem.since else ""


def find_volume_issues(context: IssueContext, problems: Iterable[VolumeProblem]) -> Iterator[Issue]:
    for each in problems:
        if not each.tasks:
            service = context.view.find_service_by_name(each.service) if each.service else None
            yield Issue(
                kind="volume",
                id=f"{each.volume}@{each.node}",
                name=each.volume,
                stack="" if service is None else get_stack_name(service),
                severity=WARN,
                since=each.since,
                text=each.what,
                **get_remedy(each).fields,
                caused_by=find_volume_node_key(context, each),
                service_id="" if service is None else service.id,
            )


def find_volume_driver_issues(context: IssueContext) -> Iterator[Issue]:
    """Yield the cluster volumes that their driver fails to create, attach, detach, or delete."""
    for volume in context.state.volumes.values():
        if error := volume.message or next((each.message for each in volume.publications if each.message), ""):
            yield Issue(
                kind="volume",
                id=volume.id,
                name=volume.name,
                stack=get_stack_name(volume),
                severity=WARN,
                text=f"the driver of volume {volume.name} fails: {error}",
                remedy=f"fix the error of driver {volume.spec.driver.name}; the operation is retried automatically",
            )
