"""Implements ``swarmctl why NAME``: one object's part of the list of issues, and the findings that give the details.

Invariant: a reply with issues has findings too, because a client that waits for a service reads them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_node, find_service, find_task, format_full_task_name
from swarmbus.dispatcher.core.base.stack_history import describe_progress, list_stack_releases
from swarmbus.dispatcher.core.health.autoscaling import explain_scaling, find_scaling_problems
from swarmbus.dispatcher.core.health.canary import explain_canary, find_canary_stall
from swarmbus.dispatcher.core.health.certificates import diagnose_certificates
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.firewalls import explain_limited_ports
from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.dispatcher.core.health.listing import list_issues, list_object_issues
from swarmbus.dispatcher.core.health.nodes import diagnose_node
from swarmbus.dispatcher.core.health.ports import (
    diagnose_node_gateway,
    diagnose_port_policies,
    diagnose_published_ports,
)
from swarmbus.dispatcher.core.health.rejected_writes import why_write_rejected
from swarmbus.dispatcher.core.health.remedies import with_rollback_verdict
from swarmbus.dispatcher.core.health.services import diagnose_service
from swarmbus.dispatcher.core.health.stored_operations import describe_active_operations
from swarmbus.dispatcher.core.health.tasks import diagnose_task
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.diagnosis import STACK_PREFIX, WhyReply
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import Node, Service, Task, get_stack_name
from swarmbus.kit.model.status.downtime import describe_return, find_recent_downtime
from swarmbus.kit.model.status.health_summary import BAD, should_task_run
from swarmbus.kit.model.status.issues import select_stack_issues
from swarmbus.kit.model.status.remedy import get_remedy
from swarmbus.kit.state.tables import TABLE_OF
from swarmbus.kit.state.view import StoreView

FINDINGS_MAX = 20
"""The maximum number of findings in a reply."""


def find_service_task_or_node(view: StoreView, ref: str) -> Service | Task | Node:
    """Return the service, task, or node that ``ref`` names. Raises NotFound, or FailedPrecondition if ambiguous."""
    ambiguous: SwarmError | None = None
    finders: tuple[Callable[[StoreView, str], Service | Task | Node], ...] = (find_service, find_task, find_node)
    for find in finders:
        try:
            return find(view, ref)
        except NotFound:
            continue
        except FailedPrecondition as error:
            ambiguous = error
    raise ambiguous or NotFound(f"no such service, task, or node: {ref!r}")


def find_stack(view: StoreView, ref: str) -> str:
    """Return the stack that ``ref`` names, or an empty string. Other objects' names come first, but not ID prefixes."""
    name = ref.removeprefix(STACK_PREFIX)
    if name == ref:
        with suppress(NotFound, FailedPrecondition):
            obj = find_service_task_or_node(view, ref)
            if obj.id == ref or not obj.id.startswith(ref) or start_reply(view, obj).name.lower() == ref.lower():
                return ""
    has_services = name in map(get_stack_name, view.services.values())
    is_expected = any(part.has_stack(view, name) for part in load_parts(HealthPart))
    return name if has_services or is_expected or list_stack_releases(view, name) else ""


def start_reply(view: StoreView, obj: Service | Task | Node) -> WhyReply:
    """Return a reply that only names the object."""
    name = format_full_task_name(view, obj) if isinstance(obj, Task) else obj.name or obj.id
    return WhyReply(noun=TABLE_OF[type(obj)].value, name=name)


def why_stack(context: IssueContext, stack: str) -> Iterator[WhyReply]:
    """Yield replies, of which the last explains a stack. The earlier ones let the caller pause and run other work."""
    reply, listed = WhyReply(noun="stack", name=stack), tuple[Issue, ...]()
    for part in list_issues(context):
        listed = part.issues
        yield reply
    own = [issue for issue in listed if issue.stack == stack]
    findings: list[Issue] = []
    for service in context.stack_services.get(stack, ()):
        if len(findings) < FINDINGS_MAX:
            findings += _link_findings(context, service, [each for each in own if each.object_id == service.id])
            yield reply
    yield replace(
        reply,
        findings=tuple(islice(findings or _restate_issues(reply, own), FINDINGS_MAX)),
        issues=select_stack_issues(listed, stack),
        notes=(
            *describe_progress(context.view, stack),
            *describe_active_operations(context, stack=stack),
            *(*part.describe_stack(context, stack) for part in load_parts(HealthPart)),
        ),
    )


def why(context: IssueContext, ref: str) -> WhyReply:
    """Explain why a service, task, or node has not reached its desired state."""
    view, now = context.view, context.now
    obj = find_service_task_or_node(view, ref)
    reply = start_reply(view, obj)
    if not isinstance(obj, Task):
        owner: str = obj.id
    elif should_task_run(obj):
        owner = obj.service_id
    else:
        owner = ""
    issues = list_object_issues(context, owner)
    own = [issue for issue in issues if issue.object_id == owner]  # Findings aren't filtered by a user's stacks.
    findings = _link_findings(context, obj, own) or _restate_issues(reply, own)
    notes: tuple[str, ...] = ()
    if isinstance(obj, Service):
        reply = replace(reply, is_access_change_pending=context.is_access_change_pending(obj.id))
        reply = with_rollback_verdict(reply, view, obj)
        notes = (
            *describe_active_operations(context, subject=obj.name),
            *explain_canary(obj, context.canaries, now),
            *explain_scaling(view, obj, context.autoscaler, now),
            *explain_limited_ports(context, obj),
            *(*part.describe_service(context, obj) for part in load_parts(HealthPart)),
        )
    elif isinstance(obj, Node) and (downtime := find_recent_downtime(obj, now)):
        notes = (describe_return(obj, downtime),)
    return replace(reply, findings=tuple(findings[:FINDINGS_MAX]), notes=notes, issues=issues)


def _link_findings(context: IssueContext, obj: Service | Task | Node, issues: Sequence[Issue]) -> list[Issue]:
    """Return an object's findings, each with the key of the issue that already states it."""
    return [
        replace(finding, issue=next((issue.key for issue in issues if finding.detail in issue.text), ""))
        for finding in (*why_write_rejected(context.view, obj, context.rejections), *_list_findings(context, obj))
    ]


def _restate_issues(reply: WhyReply, issues: Iterable[Issue]) -> list[Issue]:
    return [
        Issue(
            about=f"{reply.noun} {reply.name}",
            state="failing" if issue.severity == BAD else "needs attention",
            waits_for=f"a fix: {issue.text}",
            since=issue.since,
            **get_remedy(issue).fields,
            failed_task=issue.task,
            issue=issue.key,
        )
        for issue in issues
    ]


def _list_findings(context: IssueContext, obj: Service | Task | Node) -> Iterator[Issue]:
    view, placements, now = context.view, context.placements, context.now
    match obj:
        case Service():
            yield from diagnose_service(view, obj, placements, now)
            yield from find_canary_stall(view, obj, context.canaries, now)
            yield from diagnose_certificates(view, obj, now)
            yield from diagnose_port_policies(view, obj)
            yield from diagnose_published_ports(view, obj, context.gateways)
            yield from (each.finding for each in find_scaling_problems(view, obj, context.autoscaler, placements, now))
        case Node():
            yield from diagnose_node(view, obj, placements, now)
            yield from diagnose_node_gateway(view, obj, context.gateways.get(obj.id, ()))
        case Task():
            yield from filter(None, (diagnose_task(view, obj, placements, now),))
