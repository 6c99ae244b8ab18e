"""Checks the port options that name secrets and configs, and those that depend on other ports or on old tasks."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

from swarmbus.dispatcher.core.control.placeholders import PLACEHOLDER_DATA
from swarmbus.dispatcher.core.routing.route_policies import find_current_version, find_version_port, find_version_spec
from swarmbus.kit.errors import InvalidArgument, Problem
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.networking.port_coverage import find_uncovered_ports
from swarmbus.kit.model.networking.port_policies import (
    HTPASSWD_HINT,
    find_error_page_problem,
    find_htpasswd_problem,
    get_basic_auth_secret_names,
    get_error_page_config_names,
    get_task_options,
    iter_http_configs,
)
from swarmbus.kit.model.objects import Config, Secret, Service
from swarmbus.kit.model.specs import HttpConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.states import PublishMode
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
        else:
            continue
        raise InvalidArgument.at("endpoint.ports", reason, value=str(port.target_port), hint=hint)


def _list_ingress_ports(spec: ServiceSpec) -> list[PortConfig]:
    return [port for port in get_effective_ports(spec) if port.publish_mode is PublishMode.INGRESS]
