"""Validates specs. The dispatcher calls this module for every request, and clients call it to check specs in advance.

Every function returns all problems together, each with its path, value, and remedy, and none raises. The dispatcher
checks the rules that depend on other objects, such as whether a secret exists or a port is free. The rules follow
SwarmKit unless noted.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.kit.errors import Problem
from swarmbus.kit.model import specs
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.networking.ingress import (
    effective_port,
    is_routed_by_name,
    validate_ingress_labels,
)
from swarmbus.kit.model.networking.network_rules import (
    check_network_spec,
    check_networking_config,
    check_task_networks,
)
from swarmbus.kit.model.problems import Problems, format_variable_name
from swarmbus.kit.model.specs import get_argv
from swarmbus.kit.model.states import DataPlane, EndpointMode, MountType, Protocol, PublishMode
from swarmbus.kit.model.storage.app_directories import check_directory_label
from swarmbus.kit.model.storage.local_volumes import check_pin_label
from swarmbus.kit.model.storage.volume_copies import check_volume_copy_settings
from swarmbus.kit.model.storage.volumes import GROUP
from swarmbus.kit.model.syntax.cron import parse_cron, parse_zone
from swarmbus.kit.model.syntax.hostname import HOSTNAME_MAX, min_hostname_length
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.model.validation.secret_variables import secret_variable_problems
from swarmbus.kit.model.validation.spec_size_limits import spec_size_problems
from swarmbus.kit.model.validation.template_limits import PATH_LENGTH_MAX, payload_size_problems, template_size_problems
from swarmbus.kit.model.validation.validate_external_servers import check_external_servers
from swarmbus.kit.model.validation.validate_ingress import check_ingress_config
from swarmbus.kit.model.validation.validate_port_policies import check_port_policies
from swarmbus.kit.model.validation.validate_routing import check_single_task_routing
from swarmbus.kit.model.validation.validate_scaling import check_scaling_settings, check_slot_suffix
from swarmbus.kit.model.validation.validate_templates import check_container_templates
from swarmbus.kit.model.validation.validate_tls import HTTPS
from swarmbus.kit.model.workloads.confinement import find_confinement_problems
from swarmbus.kit.model.workloads.constraints import KEYS, is_known_key, parse_constraint
from swarmbus.kit.model.workloads.driver_fields import find_unsupported_fields
from swarmbus.kit.model.workloads.leases import check_lease_labels
from swarmbus.kit.model.workloads.stack_expiry import check_volumes_label
from swarmbus.kit.model.workloads.task_reports import check_status_command

NAME_LENGTH_MAX = 63
FILE_NAME_LENGTH_MAX = 64
"""Maximum length of a secret's or config's name."""
CRON_LENGTH_MAX = 1000
SECRET_BYTES_MAX = 511_999
CONFIG_BYTES_MAX = 1_023_999
NANO_CPUS_MIN = 1_000_000
"""The smallest CPU limit or reservation: one thousandth of a core."""
MEMORY_BYTES_MIN = 4 << 20
PORT_MAX = 65535
REPLICAS_MAX = 1_000_000
"""The maximum replica count, which prevents a mistyped number from filling the store. SwarmKit has no such limit."""
CERT_EXPIRY_MIN_S = 3600.0
EXTERNAL_CA_OPTIONS = frozenset({"auth_key", "profile", "label"})
_HEXADECIMAL = re.compile(r"([0-9a-fA-F]{2})*")
HEALTH_INTERVAL_MIN_S = 0.001
HEALTH_TESTS = ("CMD", "CMD-SHELL", "TCP", "HTTP", "NONE")
HEARTBEAT_PERIOD_MIN_S = 0.1
"""The shortest heartbeat period. SwarmKit has no minimum and accepts zero, which makes every heartbeat late."""
OVERCOMMIT_MAX = 100
DRIVERS_HINT = "remove it, or choose another driver; see docs/concepts/drivers.md"

_NAME = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_-]*[a-zA-Z0-9])?")
_FILE_NAME = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_.-]*[a-zA-Z0-9])?")
_DRIVER = re.compile(r"[a-z][a-z0-9_-]*")
_ENV = re.compile(r"[^=\s\0]+(=[^\0]*)?", re.DOTALL)
_IMAGE = re.compile(
    r"(?:[a-zA-Z0-9](?:[a-zA-Z0-9.-]*[a-zA-Z0-9])?(?::[0-9]+)?/)?"  # registry host and port
    r"[a-z0-9]+(?:(?:\.|_{1,2}|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:\.|_{1,2}|-+)[a-z0-9]+)*)*"  # repository path
    # tag and digest
    r"(?::[\w][\w.-]{0,127})?(?:@[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,})?"
)
_LABEL_FAMILIES = ("node.labels.", "engine.labels.")


def validate_service_spec(spec: specs.ServiceSpec, before: specs.ServiceSpec | None = None) -> tuple[Problem, ...]:
    """Return a service's errors and warnings. They are collected separately, so that warnings can't displace errors."""
    return (*find_service_errors(spec, before), *find_service_warnings(spec))


def find_service_errors(spec: specs.ServiceSpec, before: specs.ServiceSpec | None = None) -> tuple[Problem, ...]:
    """Return the problems for which the cluster rejects a service. ``before`` is its stored spec, if it has one."""
    if too_costly := list_limit_problems(spec, before):
        return too_costly
    problems = Problems()
    _check_object_name(problems, "annotations.name", spec.annotations.name)
    _check_task_spec(problems, "task", spec.task)
    _check_service_mode(problems, "mode", spec.mode)
    _check_update_config(problems, "update", spec.update)
    _check_update_config(problems, "rollback", spec.rollback)
    _check_endpoint_spec(problems, "endpoint", spec.endpoint, spec.annotations.labels)
    problems.found += validate_ingress_labels(spec)
    problems.found += spec_size_problems(spec)
    if min_hostname_length(spec.task.container.hostname, spec.annotations.name) > HOSTNAME_MAX:
        reason = f"expands to more than {HOSTNAME_MAX} characters, which is the limit for a hostname"
        problems.add("task.container.hostname", reason, spec.task.container.hostname)
    else:
        problems.found += template_size_problems(spec)
    _check_dependencies(problems, "depends_on", spec)
    check_scaling_settings(problems, spec, REPLICAS_MAX)
    check_status_command(problems, spec)
    check_directory_label(problems, spec.task)
    check_lease_labels(problems, spec)
    check_slot_suffix(problems, spec)
    check_single_task_routing(problems, spec)
    if isinstance(spec.mode, specs.ReplicatedJob | specs.GlobalJob) and spec.update != specs.UpdateConfig():
        problems.add(
            "update", "a job cannot have an update configuration", hint="remove it: updating a job runs it again"
        )
    return tuple(problems.found)


def find_service_warnings(spec: specs.ServiceSpec) -> tuple[Problem, ...]:
    """Return the problems that don't cause the cluster to reject a service, matching SwarmKit's behavior.

    These are a constraint on an unknown key, a reservation of a named resource, and a spread preference that isn't a
    label. Interactive users see them before the spec is sent. The cluster accepts them because an API client might use
    them on purpose.
    """
    problems = Problems()
    _check_placement_satisfiable(problems, "task.placement", spec.task.placement)
    _check_named_resources(problems, "task.resources", spec.task.resources)
    return tuple(problems.found)


def validate_node_spec(spec: specs.NodeSpec) -> tuple[Problem, ...]:
    problems = Problems()
    if spec.annotations.name:
        _check_object_name(problems, "annotations.name", spec.annotations.name)
    check_labels(problems, spec.annotations.labels)
    return tuple(problems.found)


def validate_cluster_spec(spec: ClusterSpec) -> tuple[Problem, ...]:
    problems = Problems()
    if spec.annotations.name != "default":
        problems.add("annotations.name", "the cluster's name cannot change", spec.annotations.name, 'it is "default"')
    problems.check_minimum(
        "ca.node_cert_expiry_s",
        spec.ca.node_cert_expiry_s,
        CERT_EXPIRY_MIN_S,
        "certificates must be valid for at least an hour",
    )
    problems.check_minimum(
        "dispatcher.heartbeat_period_s",
        spec.dispatcher.heartbeat_period_s,
        HEARTBEAT_PERIOD_MIN_S,
        "this is the interval between agent heartbeats; the default is 5",
    )
    absence = spec.orchestration
    problems.check_minimum("orchestration.archive_nodes_after_s", absence.archive_nodes_after_s, 0, "0 means never")
    problems.check_minimum("orchestration.ghost_nodes_after_s", absence.ghost_nodes_after_s, 0, "0 means never")
    scheduling = spec.scheduling
    problems.check_minimum(
        "scheduling.evictions_max", scheduling.evictions_max, 0, "0 means that no task is ever evicted"
    )
    problems.check_minimum("scheduling.moves_max", scheduling.moves_max, 0, "0 means that no task is ever moved")
    problems.check_minimum("scheduling.moves_interval_s", scheduling.moves_interval_s, 0)
    for field, factor in (("cpu", scheduling.cpu_overcommit), ("memory", scheduling.memory_overcommit)):
        if not 0 < factor <= OVERCOMMIT_MAX:
            problems.add(f"scheduling.{field}_overcommit", f"must be more than 0 and at most {OVERCOMMIT_MAX}", factor)
    check_networking_config(problems, "networking", spec.networking)
    check_external_servers(problems, spec)
    if spec.log_driver.options and not spec.log_driver.name:
        problems.add("log_driver.options", "require a log driver", "", "also specify the log driver")
    problems.check_minimum("raft.snapshot_interval", spec.raft.snapshot_interval, 1)
    problems.check_minimum("raft.keep_old_snapshots", spec.raft.keep_old_snapshots, 0)
    problems.check_minimum("raft.log_entries_for_slow_followers", spec.raft.log_entries_for_slow_followers, 0)
    for index, external in enumerate(spec.ca.external_cas):
        if external.protocol != "cfssl":
            problems.add(f"ca.external_cas[{index}].protocol", "is not supported", external.protocol, 'use "cfssl"')
        if not HTTPS.fullmatch(external.url):
            problems.add(f"ca.external_cas[{index}].url", "must be an https URL", external.url)
        for name in external.options.keys() - EXTERNAL_CA_OPTIONS:
            problems.add(
                f"ca.external_cas[{index}].options",
                "is not a valid option",
                name,
                f"valid options: {', '.join(sorted(EXTERNAL_CA_OPTIONS))}",
            )
        if not _HEXADECIMAL.fullmatch(external.options.get("auth_key", "")):
            problems.add(f"ca.external_cas[{index}].options.auth_key", "must be bytes in hexadecimal")
    return tuple(problems.found)


def validate_network_spec(spec: specs.NetworkSpec) -> tuple[Problem, ...]:
    if too_costly := list_limit_problems(spec, spec):  # The network may exist, so the leader checks the other limits.
        return too_costly
    problems = Problems()
    _check_object_name(problems, "annotations.name", spec.annotations.name)
    check_labels(problems, spec.annotations.labels)
    check_network_spec(problems, spec)
    return tuple(problems.found)


def validate_secret_spec(spec: specs.SecretSpec) -> tuple[Problem, ...]:
    problems = Problems()
    _check_secret_or_config_name(problems, spec.annotations.name)
    check_labels(problems, spec.annotations.labels)
    if not spec.driver.name:
        _check_data_size(problems, len(spec.data), SECRET_BYTES_MAX)
    elif spec.data:
        problems.add("data", "must be empty: the driver provides the data", f"{len(spec.data)} bytes")
    return (*problems.found, *payload_size_problems(spec))


def validate_config_spec(spec: specs.ConfigSpec) -> tuple[Problem, ...]:
    problems = Problems()
    _check_secret_or_config_name(problems, spec.annotations.name)
    check_labels(problems, spec.annotations.labels)
    _check_data_size(problems, len(spec.data), CONFIG_BYTES_MAX)
    return (*problems.found, *payload_size_problems(spec))


def _check_data_size(problems: Problems, size: int, most: int) -> None:
    """Validate the size of data. The problem never includes the data."""
    if not 1 <= size <= most:
        problems.add("data", f"must be 1 to {most} bytes", f"{size} bytes")


def _check_secret_or_config_name(problems: Problems, name: str) -> None:
    path = "annotations.name"
    if len(name) > FILE_NAME_LENGTH_MAX:
        problems.add(path, f"has {len(name)} characters, but the limit is {FILE_NAME_LENGTH_MAX}", name)
    elif not _FILE_NAME.fullmatch(name):
        hint = "use letters, digits, - _ and ., and start and end with a letter or digit"
        problems.add(path, "is not a valid name", name, hint)


def _check_object_name(problems: Problems, path: str, name: str) -> None:
    if not name:
        problems.add(path, "must not be empty")
    elif len(name) > NAME_LENGTH_MAX:
        problems.add(path, f"has {len(name)} characters, but the limit is {NAME_LENGTH_MAX}", name)
    elif not _NAME.fullmatch(name):
        hint = "use letters, digits, - and _, and start and end with a letter or digit"
        problems.add(path, "is not a valid name", name, hint)


def validate_label_update(labels: dict[str, str]) -> tuple[Problem, ...]:
    """Return the problems of an update that changes only labels."""
    problems = Problems()
    check_labels(problems, labels)
    return tuple(problems.found)


def check_labels(problems: Problems, labels: dict[str, str]) -> None:
    """Report labels that have no key or that exceed a limit."""
    path = "annotations.labels"
    check_volumes_label(problems, path, labels)
    for key in labels:
        if not key.strip() or "\0" in key:
            problems.add(path, "a label needs a key", key, "use key=value")


def _check_service_mode(problems: Problems, path: str, mode: specs.ServiceMode) -> None:
    match mode:
        case specs.Replicated():
            problems.check_range(f"{path}.replicas", mode.replicas, 0, REPLICAS_MAX)
        case specs.ReplicatedJob():
            problems.check_range(f"{path}.max_concurrent", mode.max_concurrent, 0, REPLICAS_MAX)
            if mode.max_concurrent == 0 and mode.total_completions > 0:
                # Reject max_concurrent=0 even though SwarmKit accepts it, because the job would never run a task.
                problems.add(f"{path}.max_concurrent", "must be at least 1", 0, "no task would ever run")
            problems.check_range(f"{path}.total_completions", mode.total_completions, 0, REPLICAS_MAX)
            _check_cron_schedule(problems, f"{path}.schedule", mode.schedule)
        case specs.GlobalJob():
            _check_cron_schedule(problems, f"{path}.schedule", mode.schedule)
        case specs.Global():
            pass


def _check_cron_schedule(problems: Problems, path: str, schedule: specs.CronSchedule | None) -> None:
    if schedule is None:
        return
    if len(schedule.cron) > CRON_LENGTH_MAX:
        problems.add(f"{path}.cron", f"has more than {CRON_LENGTH_MAX} characters", schedule.cron)
        return
    try:
        parse_cron(schedule.cron)
    except ValueError as error:
        problems.add(f"{path}.cron", f"is not a schedule: {error}", schedule.cron, "for example 30 4 * * mon-fri")
    try:
        parse_zone(schedule.time_zone)
    except ValueError as error:
        problems.add(f"{path}.time_zone", str(error), schedule.time_zone, "for example Europe/Berlin")
    problems.check_minimum(f"{path}.missed_window_s", schedule.missed_window_s, 0)
    problems.check_minimum(f"{path}.keep_last", schedule.keep_last, 1)


def _check_dependencies(problems: Problems, path: str, spec: specs.ServiceSpec) -> None:
    for index, dependency in enumerate(spec.depends_on):
        _check_object_name(problems, f"{path}[{index}].service", dependency.service)
        if dependency.service.lower() == spec.annotations.name.lower():
            problems.add(f"{path}[{index}].service", "a service cannot wait for itself", dependency.service)
    _check_no_duplicates(
        problems, path, "lists a service twice", (dependency.service for dependency in spec.depends_on)
    )


def _check_task_spec(problems: Problems, path: str, task: specs.TaskSpec) -> None:
    if not _DRIVER.fullmatch(task.driver):
        problems.add(f"{path}.driver", "is not a valid driver name", task.driver, "docker, process, oci or fake")
    _check_container_spec(problems, f"{path}.container", task.container)
    for field in find_unsupported_fields(task, _with_cluster_volumes_as_binds(task.container)):
        problems.add(f"{path}.{field}", f"is not supported by the {task.driver} driver", hint=DRIVERS_HINT)
    _check_driver_requirements(problems, path, task)
    for problem in find_confinement_problems(task):
        problems.add(f"{path}.{problem.path}", problem.reason, problem.value, problem.hint)
    secret_variable_problems(problems, path, task)
    _check_resource_requirements(problems, f"{path}.resources", task.resources)
    _check_restart_policy(problems, f"{path}.restart", task.restart)
    _check_placement(problems, f"{path}.placement", task.placement)
    check_task_networks(problems, path, task)
    check_volume_copy_settings(problems, path, task)


def _with_cluster_volumes_as_binds(container: specs.ContainerSpec) -> specs.ContainerSpec:
    """Return a container spec as its node sees it, with cluster volumes as bind mounts."""
    if not any(mount.type is MountType.CLUSTER for mount in container.mounts):
        return container
    mounts = tuple(
        replace(mount, type=MountType.BIND) if mount.type is MountType.CLUSTER else mount for mount in container.mounts
    )
    return replace(container, mounts=mounts)


def _check_driver_requirements(problems: Problems, path: str, task: specs.TaskSpec) -> None:
    """Check that the task has the command or image that its driver requires."""
    container = task.container
    if task.driver == "process" and not get_argv(container):
        problems.add(f"{path}.container.command", "the process driver needs a command", hint="specify it after --")
    if task.driver == "process" and container.image and not is_in_builtin_registry(container.image):
        hint = "remove the image or use the docker driver; to upload an application, use `build` in a stack file"
        problems.add(
            f"{path}.container.image", "is not an application that was uploaded to the cluster", container.image, hint
        )
    if task.driver == "oci":
        if not container.image.startswith("/"):
            problems.add(
                f"{path}.container.image",
                "must be an absolute path",
                container.image,
                "the oci driver runs a directory on the node",
            )
        if not get_argv(container):
            problems.add(
                f"{path}.container.command", "the oci driver needs a command", hint="specify it after the directory"
            )
    if task.driver == "docker":
        if not container.image:
            problems.add(
                f"{path}.container.image", "must not be empty", hint="specify an image, or choose another driver"
            )
        elif not _IMAGE.fullmatch(container.image):
            problems.add(f"{path}.container.image", "is not an image reference", container.image, "use name:tag")


def _check_container_spec(problems: Problems, path: str, container: specs.ContainerSpec) -> None:
    for index, entry in enumerate(container.env):
        if not _ENV.fullmatch(entry):
            problems.add(f"{path}.env[{index}]", "is not NAME=value", format_variable_name(entry))
    problems.check_minimum(f"{path}.stop_grace_period_s", container.stop_grace_period_s, 0)
    problems.check_minimum(f"{path}.pids_limit", container.pids_limit, -1)
    problems.check_minimum(f"{path}.shm_size_bytes", container.shm_size_bytes, 0, "0 means the engine's default")
    problems.check_range(f"{path}.oom_score_adj", container.oom_score_adj, -1000, 1000)
    for index, mount in enumerate(container.mounts):
        if not mount.target:
            problems.add(f"{path}.mounts[{index}].target", "must not be empty")
        if len(mount.source) > PATH_LENGTH_MAX:
            reason = f"has {len(mount.source)} characters, but the limit is {PATH_LENGTH_MAX}"
            problems.add(f"{path}.mounts[{index}].source", reason, mount.source)
        if mount.type is MountType.CLUSTER and not mount.source.removeprefix(GROUP):
            hint = "specify a cluster volume, or group:NAME for any volume in a group"
            problems.add(f"{path}.mounts[{index}].source", "must not be empty", mount.source, hint)
        check_pin_label(problems, f"{path}.mounts[{index}]", mount)
    _check_no_duplicates(
        problems, f"{path}.mounts", "two mounts have the same target", (m.target for m in container.mounts if m.target)
    )
    # A secret and a config can have the same name, because they are in different directories.
    files = [_resolve_target_path("/run/secrets/", secret.target.name) for secret in container.secrets]
    files += [_resolve_target_path("/", each.target.name) for each in container.configs if each.target is not None]
    _check_no_duplicates(problems, f"{path}.secrets", "two secrets or configs have the same target file", files)
    _check_secret_and_config_refs(problems, path, container)
    if container.health_check is not None:
        _check_health_check(problems, f"{path}.health_check", container.health_check)
    check_container_templates(problems, path, container)


def _resolve_target_path(directory: str, name: str) -> str:
    return name if name.startswith("/") else directory + name


def _check_secret_and_config_refs(problems: Problems, path: str, container: specs.ContainerSpec) -> None:
    for index, secret in enumerate(container.secrets):
        if not (secret.secret_id and secret.secret_name and secret.target.name):
            problems.add(f"{path}.secrets[{index}]", "needs an id, a name and a target", secret.secret_name)
    for index, config in enumerate(container.configs):
        if not (config.config_id and config.config_name) or (config.target is not None and not config.target.name):
            problems.add(
                f"{path}.configs[{index}]",
                "needs an ID and a name, and its target must have a name",
                config.config_name,
            )


def _check_health_check(problems: Problems, path: str, check: specs.HealthCheck) -> None:
    for field in ("interval_s", "timeout_s", "start_period_s", "start_interval_s"):
        value: float = getattr(check, field)
        if value != 0 and value < HEALTH_INTERVAL_MIN_S:
            problems.add(f"{path}.{field}", "must be 0 or at least a millisecond", value)
    problems.check_minimum(f"{path}.retries", check.retries, 0)
    if check.test and check.test[0] not in HEALTH_TESTS:
        hint = f"start with {', '.join(HEALTH_TESTS)}"
        problems.add(f"{path}.test", "has an unknown health check type", check.test[0], hint)


def _check_resource_requirements(problems: Problems, path: str, needs: specs.ResourceRequirements) -> None:
    _check_resource_amounts(problems, f"{path}.limits", needs.limits)
    _check_resource_amounts(problems, f"{path}.reservations", needs.reservations)
    for index, generic in enumerate(needs.reservations.generic):
        if not generic.names and generic.count <= 0:
            problems.add(f"{path}.reservations.generic[{index}]", "must be at least 1", generic.count)
    swappiness = needs.memory_swappiness
    if swappiness is not None and not -1 <= swappiness <= 100:
        problems.add(f"{path}.memory_swappiness", "must be between 0 and 100, or -1", swappiness)


def _check_named_resources(problems: Problems, path: str, needs: specs.ResourceRequirements) -> None:
    """Report reservations of a resource by name, which no node can satisfy."""
    for index, generic in enumerate(needs.reservations.generic):
        if generic.names:
            hint = "request a count; the scheduler assigns specific resources"
            problems.add(f"{path}.reservations.generic[{index}]", "a reservation must be a count", generic.kind, hint)


def _check_resource_amounts(problems: Problems, path: str, amount: specs.Resources) -> None:
    if amount.nano_cpus != 0 and amount.nano_cpus < NANO_CPUS_MIN:
        hint = f"the minimum is 0.001 of a core ({NANO_CPUS_MIN})"
        problems.add(f"{path}.nano_cpus", "is too small", amount.nano_cpus, hint)
    if amount.memory_bytes != 0 and amount.memory_bytes < MEMORY_BYTES_MIN:
        problems.add(f"{path}.memory_bytes", "is too small", amount.memory_bytes, "the minimum is 4 MiB (4194304)")


def _check_restart_policy(problems: Problems, path: str, policy: specs.RestartPolicy) -> None:
    problems.check_minimum(f"{path}.delay_s", policy.delay_s, 0)
    problems.check_minimum(f"{path}.window_s", policy.window_s, 0)
    problems.check_minimum(f"{path}.max_attempts", policy.max_attempts, 0, "0 means unlimited")
    problems.check_minimum(f"{path}.backoff_factor", policy.backoff_factor, 1, "1 means that the delay stays the same")
    problems.check_minimum(f"{path}.delay_max_s", policy.delay_max_s, 0)
    problems.check_range(f"{path}.jitter", policy.jitter, 0, 1)


def _check_placement(problems: Problems, path: str, placement: specs.Placement) -> None:
    for index, text in enumerate(placement.constraints):
        _check_constraint_syntax(problems, f"{path}.constraints[{index}]", text)
    problems.check_minimum(f"{path}.max_replicas", placement.max_replicas, 0, "0 means unlimited")
    for name in sorted(set(placement.affinity) & set(placement.anti_affinity)):
        problems.add(f"{path}.affinity", "lists a service that is also in anti_affinity", name)


def _check_constraint_syntax(problems: Problems, where: str, text: str) -> None:
    try:
        parse_constraint(text)
    except ValueError as error:
        problems.add(where, f"is not a constraint: {error}", text, "for example, node.labels.disk==ssd")


def _check_constraint_key(problems: Problems, where: str, text: str) -> None:
    with suppress(ValueError):
        key = parse_constraint(text).key
        if not is_known_key(key):
            known = ", ".join((*KEYS, "node.labels.NAME", "engine.labels.NAME"))
            problems.add(where, f"no node has the key {key!r}", text, f"valid keys are {known}")


def _check_placement_satisfiable(problems: Problems, path: str, placement: specs.Placement) -> None:
    """Report placement rules that are well formed but can't apply to any node."""
    for index, text in enumerate(placement.constraints):
        _check_constraint_key(problems, f"{path}.constraints[{index}]", text)
    for index, preference in enumerate(placement.preferences):
        if not preference.descriptor.startswith(_LABEL_FAMILIES):
            hint = "spread over node.labels.NAME or engine.labels.NAME"
            problems.add(f"{path}.preferences[{index}].descriptor", "is not a label", preference.descriptor, hint)


def _check_update_config(problems: Problems, path: str, config: specs.UpdateConfig) -> None:
    problems.check_minimum(f"{path}.parallelism", config.parallelism, 0, "0 means unlimited")
    problems.check_minimum(f"{path}.delay_s", config.delay_s, 0)
    problems.check_minimum(f"{path}.monitor_s", config.monitor_s, 0)
    problems.check_range(f"{path}.max_failure_ratio", config.max_failure_ratio, 0, 1)


def _check_endpoint_spec(
    problems: Problems, path: str, endpoint: specs.EndpointSpec, labels: Mapping[str, str]
) -> None:
    for index, port in enumerate(endpoint.ports):
        where = f"{path}.ports[{index}]"
        port = effective_port(port, labels)
        problems.check_range(f"{where}.target_port", port.target_port, 1, PORT_MAX)
        if not 0 <= port.published_port <= PORT_MAX:
            problems.add(
                f"{where}.published_port",
                f"must be between 0 and {PORT_MAX}",
                port.published_port,
                "0 lets swarmbus choose",
            )
        check_ingress_config(problems, f"{where}.ingress", port.ingress)
        check_port_policies(problems, where, port)
        _check_ingress_nodes(problems, f"{where}.ingress.nodes", port.ingress.nodes)
        if port.ingress.plane is DataPlane.NFT and port.protocol is not Protocol.TCP:
            problems.add(f"{where}.protocol", "the nft plane supports only TCP", port.protocol)
        if is_routed_by_name(port.ingress) and port.protocol is not Protocol.TCP:
            problems.add(f"{where}.protocol", "HTTP and TLS are supported only on TCP ports", port.protocol)
        if endpoint.mode is EndpointMode.DNSRR and port.publish_mode is PublishMode.INGRESS:
            hint = "publish in host mode, or use the vip endpoint mode"
            problems.add(f"{where}.publish_mode", "ingress cannot be combined with dnsrr", port.publish_mode, hint)
    published = (f"{p.published_port}/{p.protocol}" for p in endpoint.ports if p.published_port)
    _check_no_duplicates(problems, f"{path}.ports", "a port is published twice", published)


def _check_ingress_nodes(problems: Problems, path: str, constraints: Sequence[str]) -> None:
    for index, text in enumerate(constraints):
        _check_constraint_syntax(problems, f"{path}[{index}]", text)
        _check_constraint_key(problems, f"{path}[{index}]", text)


def _check_no_duplicates(problems: Problems, path: str, reason: str, values: Iterable[str]) -> None:
    for value, times in Counter(values).items():
        if times > 1:
            problems.add(path, reason, value)
