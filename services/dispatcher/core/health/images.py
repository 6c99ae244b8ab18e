"""Reports the services whose uploaded image has no available copy, or only one."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_node_reference
from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue, find_unavailable_node_key
from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.model.syntax.image_names import find_image_stack, format_image

MISSING_AFTER_S: Final = 30.0
SINGLE_AFTER_S: Final = 120.0
"""The time that a node has to make the second copy."""


def find_image_issues(context: IssueContext, service: Service) -> Iterator[Issue]:
    image, view = service.spec.task.container.image, context.view
    found = None if context.image_copies is None else context.image_copies.find_shortage(image, context.now)
    if found is None or context.now - found.since < (SINGLE_AFTER_S if found.serving else MISSING_AFTER_S):
        return
    # The fake driver accepts any image, so an issue would reveal whether another stack has it.
    if found.candidate is None or service.spec.task.driver == "fake":
        return
    about = f"the image {format_image(image)} of service {service.name}"
    if found.serving:
        text = f"only node {format_node_reference(view, min(found.serving))} has {about}"
        remedy = suggest(
            "the cluster keeps trying to copy it: check for disk space with ",
            swarmctl("node df", format_node_reference(view, found.candidate)),
            ", and for failed downloads with ",
            swarmctl("logs", found.store),
        )
    else:
        text, remedy = f"no available node has {about}, so new tasks can fail", _suggest_upload(context, service)
        if found.unavailable and (node := view.nodes.get(min(found.unavailable))):
            name = format_node_reference(view, node.id)
            if not is_node_ready(node):
                first = suggest("start it again")
            elif node.spec.availability is Availability.DRAIN:
                first = suggest("run ", swarmctl("node update --availability active", name))
            else:
                first = suggest("check its store with ", swarmctl("why", found.store))
            remedy = suggest(f"node {name} has a copy: ", first, ". Otherwise, ", remedy)
    issue = build_service_issue("service", service, WARN, text, "image-copies", since=found.since, remedy=remedy)
    yield replace(
        issue, caused_by="" if found.serving else find_unavailable_node_key(context, sorted(found.unavailable))
    )


def _list_stacks_without_data(context: IssueContext) -> frozenset[str]:
    waiting = (context.view.find_service_by_name(each.service) for each in context.volume_problems if each.tasks)
    return frozenset(get_stack_name(each) for each in waiting if each is not None) - {""}


def _suggest_upload(context: IssueContext, service: Service) -> Remedy:
    for part in load_parts(HealthPart):
        if remedy := part.suggest_image_upload(context.view, service):
            return remedy
    # A deployment would wait for the data, and then roll back.
    is_blocked = get_stack_name(service) in context.compute_once(_list_stacks_without_data)
    first = suggest("recover the missing volumes that ", swarmctl("why"), " lists, and then ") if is_blocked else ""
    if service.spec.task.driver == "process":
        return suggest(first, "deploy it again from its source directory")
    stack = find_image_stack(service.spec.task.container.image)
    push = swarmctl("image push", *(("--stack", stack) if stack else ()), Placeholder("IMAGE"))
    return suggest(first, "deploy it again, or upload the same image with ", push)
