"""Determines whether a task is up to date with its service's spec. Code that replaces tasks and code that waits for
convergence both use this rule.

Changes to placement, registry credentials, volume pinning, or the input for later tasks don't restart tasks, and neither
do the gateway options of a port. The dispatcher checks placement separately
(``dispatcher/core/orchestrator/update_progress.py``).
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.previous_release.database_variables import without_variables
from swarmbus.kit.model.spec_edits import replace_task, without_keys
from swarmbus.kit.model.specs import (
    EndpointSpec,
    HealthCheck,
    IngressConfig,
    Placement,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.storage.local_volumes import without_pin_labels
from swarmbus.kit.model.syntax.hostname import format_hosts_entry
from swarmbus.kit.model.task_declarations import DECLARATION_LABEL
from swarmbus.kit.model.workloads.task_input import CONFIGURATION, ORIGIN

RELOADED_SECRET_LABEL = "swarmbus.reloaded-secret"
"""A service label with the IDs of a secret's versions between which its tasks switch without a restart."""
_DEFAULT_INGRESS = IngressConfig()
_DEFAULT_CHECK = HealthCheck()


def is_same_work(old: SpecVersion | ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether tasks of a stored template or an earlier spec are equivalent to those of a new spec."""
    return endpoint_of_tasks(old) == endpoint_of_tasks(new) and are_task_specs_equivalent(
        _with_reloaded_secret(old.task, new), new.task
    )


def _with_reloaded_secret(old: TaskSpec, new: ServiceSpec) -> TaskSpec:
    if RELOADED_SECRET_LABEL not in new.annotations.labels:
        return old
    versions = new.annotations.labels[RELOADED_SECRET_LABEL].split()
    ids = {each.secret_name: each.secret_id for each in new.task.container.secrets if each.secret_id in versions}
    secrets = tuple(
        replace(each, secret_id=ids.get(each.secret_name, each.secret_id)) if each.secret_id in versions else each
        for each in old.container.secrets
    )
    return replace(old, container=replace(old.container, secrets=secrets))


def is_same_code(old: SpecVersion | ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs do the same work, apart from the versions of their secrets."""
    return is_same_work(old, with_secret_versions_of(new, old))


def with_secret_versions_of(spec: ServiceSpec, source: SpecVersion | ServiceSpec) -> ServiceSpec:
    """Return a spec in which each secret that ``source`` also uses has the version that it has in ``source``."""
    container, ids = spec.task.container, {each.secret_name: each.secret_id for each in source.task.container.secrets}
    secrets = tuple(replace(each, secret_id=ids.get(each.secret_name, each.secret_id)) for each in container.secrets)
    return replace_task(spec, container=replace(container, secrets=secrets))


def is_task_up_to_date(task: Task, service: Service, template: SpecVersion | None) -> bool:
    """Return whether a task is up to date. ``template`` is the template that it was created from, if known."""
    return task.spec_version == service.spec_version or (template is not None and is_same_work(template, service.spec))


def are_task_specs_equivalent(old: TaskSpec, new: TaskSpec) -> bool:
    """Return whether two templates produce equivalent tasks, ignoring ports."""
    return normalize_task_spec(old) == normalize_task_spec(new)


def endpoint_of_tasks(spec: SpecVersion | ServiceSpec) -> EndpointSpec:
    """Return the part of an endpoint that tasks depend on. In host mode, a task listens on a port's addresses itself."""

    def keep_task_options(port: PortConfig) -> PortConfig:
        if port.publish_mode is not PublishMode.HOST:
            return replace(port, ingress=_DEFAULT_INGRESS)
        addresses = effective_port(port, spec.annotations.labels).ingress.addresses
        return replace(port, ingress=IngressConfig(addresses=tuple(sorted(addresses))))

    if not spec.endpoint.ports:
        return spec.endpoint
    return replace(spec.endpoint, ports=tuple(map(keep_task_options, spec.endpoint.ports)))


def without_later_input(task: TaskSpec) -> TaskSpec:
    """Return a template with its input in one form, and without the parts that only later tasks get."""
    task = without_variables(task)
    return replace(task, driver_options=without_keys(task.driver_options, CONFIGURATION, ORIGIN))


def normalize_task_spec(task: TaskSpec) -> TaskSpec:
    task = without_later_input(task)
    check = task.container.health_check
    normalized_check = None if check is None else with_default_timings(check)
    mounts = without_pin_labels(task.container.mounts)
    hosts = tuple(map(format_hosts_entry, task.container.hosts))
    container = replace(task.container, registry_auth="", health_check=normalized_check, mounts=mounts, hosts=hosts)
    # The declaration has a fingerprint of the placement.
    container = replace(container, labels=without_keys(container.labels, DECLARATION_LABEL))
    return replace(task, placement=Placement(), container=container)


def with_default_timings(check: HealthCheck) -> HealthCheck:
    """Return a health check with each 0 replaced by the default that it represents."""
    return replace(
        check,
        interval_s=check.interval_s or _DEFAULT_CHECK.interval_s,
        timeout_s=check.timeout_s or _DEFAULT_CHECK.timeout_s,
        retries=check.retries or _DEFAULT_CHECK.retries,
        start_interval_s=check.start_interval_s or _DEFAULT_CHECK.start_interval_s,
    )
