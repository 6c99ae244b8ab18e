"""Checks the port options that name secrets and configs, and those that older releases would drop or ignore."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import product

from swarmbus.dispatcher.core.control.placeholders import PLACEHOLDER_DATA
from swarmbus.dispatcher.core.routing.route_policies import find_current_version, find_version_port, find_version_spec
from swarmbus.dispatcher.core.tasks.lifecycle import is_task_active
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Problem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.ingress import effective_port, get_effective_ports
from swarmbus.kit.model.networking.port_coverage import find_uncovered_ports
from swarmbus.kit.model.networking.port_policies import (
    HTPASSWD_HINT,
    find_error_page_problem,
    find_htpasswd_problem,
    get_basic_auth_secret_names,
    get_error_page_config_names,
    get_task_options,
    iter_http_configs,
    list_required_options,
)
from swarmbus.kit.model.objects import Config, Node, Secret, Service
from swarmbus.kit.model.specs import HttpConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import NodeState, PublishMode
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.state.view import StoreView


def find_missing_policy_objects(view: StoreView, spec: ServiceSpec) -> Iterator[Problem]:
    """Yield a problem for each missing secret or config. A login service may be created later."""
    for path, noun, name, found in _iter_policy_objects(view, spec):
        if found is None:
            yield Problem(path=path, reason=f"there is no such {noun}", value=name)


def find_bypassing_ports(spec: ServiceSpec) -> Iterator[Problem]:
    """Yield a problem for each port that can't have the access controls of its target. ``spec`` must be valid."""
    for index, reason in find_uncovered_ports(spec):
        hint = "remove or change this port; if its target has no login and anyone may use it, give it the option public"
        yield Problem(path=f"endpoint.ports[{index}]", reason=reason, hint=hint)


def find_invalid_policy_data(view: StoreView, spec: ServiceSpec, before: ServiceSpec | None) -> Iterator[Problem]:
    """Yield a problem for each newly named secret or config that gateways can't use."""
    known = set() if before is None else {(noun, name) for _, noun, name, _ in _iter_policy_objects(view, before)}
    for path, noun, name, found in _iter_policy_objects(view, spec):
        if found is not None and (noun, name) not in known and found.spec.data != PLACEHOLDER_DATA:
            known.add((noun, name))
            if reason := _describe_invalid_data(found, found.spec.data):
                yield Problem(path=path, reason=reason, value=name, hint=HTPASSWD_HINT.text if noun == "secret" else "")


def check_rotated_policy_data(view: StoreView, old: Secret | Config, data: bytes) -> None:
    """Raise InvalidArgument if a port uses a secret or config, and gateways couldn't use its new data."""
    get_names = get_basic_auth_secret_names if isinstance(old, Secret) else get_error_page_config_names
    user = next((each for each in view.services.values() if old.name.lower() in get_names(each.spec)), None)
    if user is not None and (reason := _describe_invalid_data(old, data)):
        raise InvalidArgument.at("data", reason, hint=HTPASSWD_HINT.text if isinstance(old, Secret) else "")


def _iter_policy_objects(view: StoreView, spec: ServiceSpec) -> Iterator[tuple[str, str, str, Secret | Config | None]]:
    """Yield the field path, kind, name, and current version of each htpasswd secret and error page config."""
    for path, http in iter_http_configs(spec):
        if name := http.basic_auth_secret:
            yield f"{path}.basic_auth_secret", "secret", name, find_current_version(view.secrets, name)
        if name := http.error_page_config:
            yield f"{path}.error_page_config", "config", name, find_current_version(view.configs, name)


def _describe_invalid_data(obj: Secret | Config, data: bytes) -> str:
    if isinstance(obj, Config):
        if obj.spec.templating:
            return "is a template, which gateways cannot use as an error page"
        return find_error_page_problem(data)
    return (
        "is stored by a secret driver, which gateways cannot use"
        if obj.spec.driver.name
        else find_htpasswd_problem(data)
    )


def check_gateways_support(view: StoreView, spec: ServiceSpec | None, outdated: Collection[NodeId]) -> None:
    """Reject a new option if a node that serves the port would have to reject all clients because it is too old.

    ``spec`` must already be valid.
    """
    if spec is None or not outdated or list_limit_problems(spec, spec):
        return
    nodes = [node for node_id in sorted(outdated) if (node := view.nodes.get(node_id)) is not None]
    old = view.find_service_by_name(spec.annotations.name)
    known = set() if old is None else {option for option, _ in _iter_required_options(old.spec)}
    for option, constraints in _iter_required_options(spec):
        serving = (node for node in nodes if satisfies_all_constraints(node, parse_constraints(constraints)))
        node = next((each for each in serving if each.status.state is not NodeState.DOWN), None)
        if option not in known and node is not None:
            raise FailedPrecondition(
                f"cannot use {option} in service {spec.annotations.name}: node {node.name or node.id} runs an older "
                "version that does not support it: upgrade the node, or exclude it with the port option node"
            )


def check_ports_reach_old_tasks(view: StoreView, old: Service, new: Service) -> None:
    """Reject an update if gateways can't give both the old and the new tasks the traffic that they expect."""
    ports = _list_ingress_ports(new.spec)
    is_changed = ports != _list_ingress_ports(old.spec)
    tasks = view.tasks_of_service(old.id).values() if ports and old.spec_version != new.spec_version else ()
    for version, port in product(sorted({task.spec_version for task in tasks if is_task_active(task)}), ports):
        if (spec := find_version_spec(view, new, version)) is new.spec:
            continue
        both = find_version_port(spec, new, port).ingress, port.ingress
        before, after = map(get_task_options, both)
        is_switched = len({(each.http is None, bool(each.http or each.tls_secret)) for each in both}) > 1
        # A switch is harmless to a task that serves plain HTTP/1.1, which only a canary release doesn't assume.
        is_plain = before.http == after.http == HttpConfig() and all(each.tls_secret or not each.sni for each in both)
        hint = "change the port's options and the tasks in separate updates, or publish another port"
        if before != get_task_options(find_version_port(find_version_spec(view, old, version), new, port).ingress):
            reason = "cannot keep the options of the tasks from before the unfinished update"
            hint = f"wait for that update to finish, or run `swarmctl service rollback {old.name}` first"
        elif is_changed and is_switched and (get_canary_status(new) or not is_plain):
            reason = "cannot switch between TCP, TLS termination, and HTTP for only the new tasks"
        elif is_changed and before != after and (outdated := _find_node_without_task_options(view)):
            reason = f"cannot have different options for the new tasks until node {outdated.name} is upgraded"
        else:
            continue
        raise InvalidArgument.at("endpoint.ports", reason, value=str(port.target_port), hint=hint)


def _list_ingress_ports(spec: ServiceSpec) -> list[PortConfig]:
    return [port for port in get_effective_ports(spec) if port.publish_mode is PublishMode.INGRESS]


def _find_node_without_task_options(view: StoreView) -> Node | None:
    nodes = (each for each in view.nodes.values() if each.status.state is not NodeState.DOWN)
    return next((each for each in nodes if not has_capability(each, NodeCapability.TASK_OPTIONS)), None)


def _iter_required_options(spec: ServiceSpec) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each option that older gateways can't ignore, with the constraints that select its port's nodes."""
    for port in spec.endpoint.ports:
        ingress = effective_port(port, spec.annotations.labels).ingress
        yield from ((option, ingress.nodes) for option in list_required_options(ingress))
