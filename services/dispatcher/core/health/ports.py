"""Explains why clients of a service's published ports get errors: closed ports, port options, and 5xx responses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.context import (
    IssueContext,
    build_service_issue,
    get_service_issue_key,
    report_finding,
)
from swarmbus.dispatcher.core.health.sites import find_service_site_issues
from swarmbus.dispatcher.core.health.slots import find_unserved_issue, list_volume_problems
from swarmbus.dispatcher.core.health.suspects import (
    find_failing_peer,
    find_reachable_time,
    list_serving_tasks,
    suggest_error_fix,
)
from swarmbus.dispatcher.core.metrics.traffic import POINT_S, ServerErrors
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.routing.route_policies import find_login_route_key, read_password_hashes
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.networking.exclusive_hostnames import RESERVED_ID_PREFIX
from swarmbus.kit.model.networking.ingress import effective_port, get_effective_ports
from swarmbus.kit.model.networking.port_coverage import UNPUBLISHED_LABEL, format_port_numbers
from swarmbus.kit.model.networking.port_policies import HTPASSWD_HINT, parse_forward_auth
from swarmbus.kit.model.objects import Node, Service, format_node_name, get_stack_name
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.issues import as_final
from swarmbus.kit.model.status.remedy import Remedy, get_remedy, host_command, suggest, swarmctl
from swarmbus.kit.model.workloads.app_domains import MAINTENANCE_LABEL
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.state.view import StoreView

IN_MAINTENANCE = "in maintenance mode"


def diagnose_port_policies(view: StoreView, service: Service) -> Iterator[Issue]:
    """Yield the reasons that a port responds with status 503: maintenance mode, or a login that can't be checked."""
    about = f"service {service.name}"
    if service.endpoint is None:
        return
    for port in service.endpoint.ports:
        http = effective_port(port, service.spec.annotations.labels).ingress.http
        if http is None:
            continue
        effect = f"port {port.published_port} responds to every request with status 503"
        if http.maintenance:
            remedy = suggest("remove the port's maintenance option or label")
            if str(port.target_port) in service.spec.annotations.labels.get(MAINTENANCE_LABEL, "").split():
                remedy = suggest("run ", swarmctl("app maintenance off -a", get_stack_name(service)))
            yield Issue(about=about, state=IN_MAINTENANCE, waits_for=f"maintenance to end: {effect}", **remedy.fields)
        if http.basic_auth_secret and not read_password_hashes(view, http.basic_auth_secret):
            waits_for = f"a valid htpasswd file in secret {http.basic_auth_secret}: {effect}"
            yield Issue(about=about, state="cannot check logins", waits_for=waits_for, **HTPASSWD_HINT.fields)
        if (login := parse_forward_auth(http.forward_auth)) and not find_login_route_key(view, http.forward_auth):
            yield Issue(
                about=about,
                state="cannot check logins",
                waits_for=f"service {login.service} to publish its port {login.port}: {effect}",
                remedy=f"run {login.service} with that port published in ingress mode, without h2c or TLS passthrough",
            )


def diagnose_published_ports(
    view: PlannerView, service: Service, gateways: Mapping[NodeId, Sequence[PortProblem]]
) -> Iterator[Issue]:
    """Yield the gateways' problems with a service's ports. The same problem on several nodes is one finding.

    Refused connections come first, and then closed ports, because they can cause the other gateways' problems.
    """
    nodes: dict[PortProblem, list[str]] = {}
    for node_id, problems in sorted(gateways.items()):
        node = view.nodes.get(node_id)
        for problem in problems:
            if problem.service_id == service.id and node is not None:
                nodes.setdefault(problem, []).append(node.name or node_id)
    for problem in sorted(nodes, key=lambda each: (not each.is_refused, not each.is_closed)):
        names = nodes[problem]
        where = names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more nodes"
        yield _build_port_finding(f"service {service.name}", problem.port, where, problem.cause)


def diagnose_node_gateway(view: PlannerView, node: Node, problems: Sequence[PortProblem]) -> Iterator[Issue]:
    name = format_node_name(node)
    for problem in problems:
        if problem.service_id.startswith(RESERVED_ID_PREFIX):
            continue  # Such a route is meant to reject its clients.
        service = view.services.get(ServiceId(problem.service_id))
        about = f"node {name}" if service is None else f"service {service.name}"
        yield _build_port_finding(about, problem.port, name, problem.cause)


def _build_port_finding(about: str, port: str, where: str, cause: str) -> Issue:
    ports = f"port {port}" if port else "its published ports"
    return Issue(about=about, state="not responding", waits_for=f"{ports} to respond on {where}: {cause}", port=port)


def diagnose_responses(service: Service, found: ServerErrors, remedy: Remedy) -> Issue:
    """Explain that most of a service's requests or connections fail. ``remedy`` applies if its tasks fail them."""
    state, detail = "returns mostly 5xx responses", "responses were server errors"
    ports = get_effective_ports(service.spec)
    if found.is_from_gateway:
        state, detail = "doesn't receive most requests", "requests failed in a gateway, before they reached a task"
        remedy = suggest(
            "check the port's connection limits and login service, and run ",
            host_command("supervisor doctor"),
            " on the nodes",
        )
    elif ports and all(port.ingress.http is None for port in ports):
        state, detail = "fails most connections", "connections failed or received a 5xx response"
    text = f"{found.gateway_errors if found.is_from_gateway else found.errors} of its last {found.responses} {detail}"
    return as_final(
        Issue(about=f"service {service.name}", state=state, waits_for=text, since=found.since, **remedy.fields)
    )


def find_outage(context: IssueContext, service: Service) -> Issue | None:
    """Return the issue that makes a service unavailable, if it has one."""
    unserved = find_unserved_issue(context, service, list_volume_problems(context, service))
    issues = (unserved, *_find_gateway_issues(context, service, is_failing_in_gateway=False))
    return next((each for each in issues if each is not None and each.is_unavailable), None)


def find_traffic_issues(
    context: IssueContext, service: Service, unserved: Issue | None, *, is_explained: bool
) -> Iterator[Issue]:
    """Yield the issues that clients notice. With ``is_explained``, missing tasks account for the gateway's errors."""
    found = _find_server_errors(context, service)
    is_failing_in_gateway = found is not None and found.is_from_gateway
    for issue in _find_gateway_issues(context, service, is_failing_in_gateway=is_failing_in_gateway):
        is_explained = True
        yield issue
    for finding in diagnose_port_policies(context.view, service):
        is_explained, is_planned = True, finding.state == IN_MAINTENANCE
        yield report_finding(
            "port", service, WARN if is_planned else BAD, finding, "maintenance" if is_planned else "login"
        )
    yield from _find_unpublished_port_issue(service)
    is_turned_off = isinstance(service.spec.mode, Replicated) and get_desired_replicas(service) == 0
    if found is not None and not is_turned_off and not (found.is_from_gateway and is_explained):
        yield _build_server_error_issue(context, service, found, unserved)


def _find_unpublished_port_issue(service: Service) -> Iterator[Issue]:
    removed = service.spec.annotations.labels.get(UNPUBLISHED_LABEL, "").split()
    if missing := [each for each in removed if each not in map(format_port_numbers, service.spec.endpoint.ports)]:
        text = f"service {service.name} no longer publishes {', '.join(missing)}, which bypassed its access controls"
        remedy = suggest(
            "if anyone may use such a port, publish it again with the option public, as an HTTP port if its target has a "
            "login. Otherwise, run ",
            swarmctl("service update --label-rm", UNPUBLISHED_LABEL, service.name),
        )
        yield build_service_issue("port", service, WARN, text, "unpublished", remedy=remedy)


def _find_server_errors(context: IssueContext, service: Service) -> ServerErrors | None:
    """Return a service's errors, except those from an outage that is over."""
    if context.traffic is None or (found := context.traffic.find_server_errors(service, context.now)) is None:
        return None
    if found.since < (reachable_at := find_reachable_time(context, service)):
        # The first reports after the recovery still have errors from the outage.
        return context.traffic.find_server_errors(service, context.now, reachable_at + POINT_S)
    return found


def _build_server_error_issue(
    context: IssueContext, service: Service, errors: ServerErrors, unserved: Issue | None
) -> Issue:
    peer, task_id, own_key = None, "", get_service_issue_key(service)
    if errors.is_from_gateway:
        cause = _find_login_service_key(context, service) or own_key
    else:
        peer = find_failing_peer(context, service, errors, partial(find_outage, context))
        # A replica that crashes drops its requests. A replica that can't start doesn't affect the others' responses.
        is_crashing = unserved is not None and unserved.is_unavailable and bool(unserved.task)
        if peer:
            cause = peer.key
        elif is_crashing:
            cause = own_key
        else:
            cause = ""
        task_id = max(
            ((each.meta.created_at, each.id) for each in list_serving_tasks(context, service)), default=(0.0, "")
        )[1]
    finding = diagnose_responses(service, errors, suggest_error_fix(context, service, errors, peer))
    return replace(
        report_finding("service", service, BAD, finding, "5xx"),
        text=f"{finding.about} {finding.state}: {finding.detail}",
        caused_by=cause,
        task=task_id,
    )


def _find_gateway_issues(context: IssueContext, service: Service, *, is_failing_in_gateway: bool) -> Iterator[Issue]:
    """Yield one issue for each of a service's ports with which a gateway has a problem."""
    first: dict[str, Issue] = {}
    for finding in diagnose_published_ports(context.view, service, context.gateways):
        first.setdefault(finding.port, finding)
    for port, finding in first.items():
        reported = ((node_id, each) for node_id, problems in context.gateways.items() for each in problems)
        own = [(node_id, each) for node_id, each in reported if (each.service_id, each.port) == (service.id, port)]
        closed, is_refused = (
            {node_id for node_id, each in own if each.is_closed},
            any(each.is_refused for _, each in own),
        )
        issue = report_finding("port", service, BAD if is_failing_in_gateway else WARN, finding, port)
        if closed and not is_refused:
            issue = replace(issue, **suggest("make the port available on that node, or publish another one").fields)
            is_unreachable = closed >= _list_serving_nodes(context, service, port)
            yield replace(issue, severity=BAD, is_unavailable=True) if is_unreachable else issue
        else:
            remedy = suggest(
                "make sure that the tasks listen on the target port, and run ",
                host_command("supervisor doctor"),
                " on that node",
            )
            issue = replace(issue, **remedy.fields, caused_by=get_service_issue_key(service))
            if not is_refused and (site := next(find_service_site_issues(context, service), None)):
                issue = replace(issue, **get_remedy(site).fields, caused_by=site.caused_by)
            # Without a probe or continuing errors, a client's failure may be resolved by now.
            is_unreachable = is_refused or is_failing_in_gateway
            yield replace(issue, severity=BAD, is_unavailable=True, may_be_starting=True) if is_unreachable else issue


def _list_serving_nodes(context: IssueContext, service: Service, port_key: str) -> set[NodeId]:
    ports = (each for each in get_effective_ports(service.spec) if f"{each.published_port}/{each.protocol}" == port_key)
    constraints = parse_constraints(next((port.ingress.nodes for port in ports), ()))
    ready = (node for node in context.state.nodes.values() if is_node_ready(node))
    return {node.id for node in ready if satisfies_all_constraints(node, constraints)}


def _find_login_service_key(context: IssueContext, service: Service) -> str:
    for port in get_effective_ports(service.spec):
        login = port.ingress.http and parse_forward_auth(port.ingress.http.forward_auth)
        if login and (found := context.view.find_service_by_name(login.service)):
            return get_service_issue_key(found)
    return ""
