"""Detects the settings that give a service more access to its host than an isolated container has.

Only admins can deploy such a service: the leader denies it to operators, and the dashboard doesn't offer it to them.

Invariant: a field that isn't in ``DECLARED_FIELDS`` counts as host access unless it has its default value.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from msgspec import Struct
from msgspec.structs import fields, replace

from swarmbus.kit.model import scaling_specs, specs
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import without_keys
from swarmbus.kit.model.specs import ContainerSpec, Mount, Privileges, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import list_source_names
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.task_input import INPUT_OPTIONS

DECLARED_FIELDS: Mapping[type[Struct], str] = {
    specs.ServiceSpec: "annotations task mode update rollback endpoint depends_on rebalance spelled_out autoscale metrics",
    specs.Annotations: "name labels",
    TaskSpec: "driver driver_options container resources restart placement log_driver networks force_update copies",
    ContainerSpec: """image command args env labels hostname dir user groups init tty open_stdin read_only stop_signal
        stop_grace_period_s mounts secrets configs health_check privileges capability_add capability_drop isolation
        sysctls ulimits oom_score_adj pids_limit hosts nameservers dns_search dns_options registry_auth devices
        shm_size_bytes privileged""",
    Mount: """type source target read_only consistency propagation non_recursive create_mountpoint no_copy labels
        volume_driver volume_driver_options subpath tmpfs_size_bytes tmpfs_mode tmpfs_options read_only_non_recursive
        read_only_force_recursive""",
    specs.SecretReference: "secret_id secret_name target",
    specs.ConfigReference: "config_id config_name target",
    specs.FileTarget: "name uid gid mode",
    specs.HealthCheck: "test interval_s timeout_s retries start_period_s start_interval_s",
    specs.Ulimit: "name soft hard",
    specs.ResourceRequirements: "limits reservations swap_bytes memory_swappiness",
    specs.Resources: "nano_cpus memory_bytes generic",
    specs.GenericResource: "kind count names",
    specs.RestartPolicy: "condition delay_s max_attempts window_s backoff_factor delay_max_s jitter",
    specs.Placement: "constraints preferences platforms max_replicas strategy affinity anti_affinity priority",
    specs.SpreadPreference: "descriptor",
    specs.Platform: "architecture os",
    specs.DriverConfig: "name options",
    specs.NetworkAttachmentConfig: "target aliases addresses driver_options",
    specs.Replicated: "replicas",
    specs.Global: "",
    specs.ReplicatedJob: "max_concurrent total_completions schedule",
    specs.GlobalJob: "schedule",
    specs.CronSchedule: "cron time_zone overlap missed_window_s keep_last suspended",
    specs.UpdateConfig: "parallelism delay_s failure_action monitor_s max_failure_ratio order canary",
    specs.Dependency: "service condition",
    specs.EndpointSpec: "mode ports",
    specs.PortConfig: "name protocol target_port published_port publish_mode ingress",
    specs.IngressConfig: """algorithm weight_label local_first slow_start_s drain_s idle_timeout_s connections_max
        addresses nodes proxy_from proxy_to transparent http tls_secret plane sni tls_auto allow slot task_socket
        public""",
    specs.HttpConfig: """head_bytes_max head_timeout_s hosts paths body_bytes_max hsts_s rate_per_s rate_burst
        answer_timeout_s access_log upgrades trusted_proxies http2 h2c compress redirect_from request_headers
        response_headers strip_prefix basic_auth_secret forward_auth forward_auth_headers error_page_config maintenance
        sticky_cookie no_wake canary_header""",
    scaling_specs.Autoscale: "min_replicas max_replicas targets scale_down_delay_s is_pinned",
    scaling_specs.ScaleTarget: "metric value is_percent",
    scaling_specs.CanaryStep: "percent duration_s is_manual",
}
"""The fields that either affect only their own service, or that this module and ``claims.py`` turn into claims.

``Privileges`` and ``VolumeCopy`` aren't listed, because they count as host access as a whole.
"""
UNDECLARED_FIELDS: Mapping[type[Struct], set[str]] = {
    kind: missing
    for kind, names in DECLARED_FIELDS.items()
    if (missing := {*kind.__struct_fields__} - {*names.split()})
}
_ADMIN_FIELDS = ("privileged", "capability_add", "isolation", "oom_score_adj", "devices")
"""The container fields that give host access with any value except their default."""
_PRIORITY_ULIMITS = frozenset({"rtprio", "nice"})
"""With these limits, a task could take the CPU from the node's own processes."""
_DEFAULT_CONTAINER = ContainerSpec()
_NETWORKS: tuple[dict[str, str], ...] = ({}, {"network": "bridge"}, {"network": "none"})
"""Options of the docker driver that don't put a task on the host network."""
_LOG_DRIVERS = frozenset({"", "json-file", "local", "none"})
_VOLUME = re.compile(r"([A-Za-z0-9][A-Za-z0-9_.-]*)?")


def service_host_access(service: Service) -> str:
    """Return the first setting that gives host access in a service's current spec or its rollback spec."""
    versions = filter(None, (service.spec, service.previous_spec))
    return next((found for spec in versions if (found := task_host_access(spec.task))), "")


def task_host_access(task: TaskSpec) -> str:
    """Return the first setting that gives a task access to its host, or an empty string."""
    return next(find_host_access_settings(task), "")


def find_host_access_settings(task: TaskSpec) -> Iterator[str]:
    """Yield each setting that gives a task access to its host."""
    if task.copies is not None:
        # A backup reads all of a volume's data, and runs commands in other services' tasks.
        yield f"backup of volume {task.copies.name}"
    if task.driver != "fake":  # The fake driver doesn't run anything.
        yield from _find_driver_access_settings(task)


def find_undeclared_settings(value: object, undeclared: Mapping[type[Struct], set[str]]) -> Iterator[str]:
    """Yield the name of each undeclared field that is set anywhere in a value."""
    if isinstance(value, tuple):
        for item in value:
            yield from find_undeclared_settings(item, undeclared)
    elif isinstance(value, Struct):
        for field in fields(value):
            item = getattr(value, field.name)
            default = field.default_factory() if callable(field.default_factory) else field.default
            if field.name in undeclared.get(type(value), ()) and item != default:
                yield field.name.replace("_", " ")
            yield from find_undeclared_settings(item, undeclared)


def _find_driver_access_settings(task: TaskSpec) -> Iterator[str]:
    container = task.container
    if is_confined(task):
        container = replace(container, isolation=_DEFAULT_CONTAINER.isolation)
    elif task.driver != "docker":
        yield f"driver {task.driver}"
    if without_keys(task.driver_options, *INPUT_OPTIONS) not in _NETWORKS:
        yield "driver options"
    if task.log_driver.name not in _LOG_DRIVERS:
        yield f"log driver {task.log_driver.name}"
    if any(network.driver_options for network in task.networks):
        yield "network options"
    for name in _ADMIN_FIELDS:
        if getattr(container, name) != getattr(_DEFAULT_CONTAINER, name):
            yield name.replace("_", " ")
    yield from (
        f"ulimit {each.name}" for each in container.ulimits if each.hard and each.name.lower() in _PRIORITY_ULIMITS
    )
    if replace(container.privileges, no_new_privileges=False) != Privileges():
        yield "privileges"
    yield from (f"mount of {mount.source or mount.type}" for mount in container.mounts if not _is_mount_isolated(mount))
    yield from _list_requested_devices(task)


def _list_requested_devices(task: TaskSpec) -> Iterator[str]:
    for resource in task.resources.reservations.generic:
        if "/" in resource.kind:  # Devices are generic resources named like vendor.com/class.
            yield f"device {resource.kind}"


def _is_mount_isolated(mount: Mount) -> bool:
    if mount.type in {MountType.TMPFS, MountType.CLUSTER}:
        return True
    is_plain = mount.volume_driver in {"", "local"} and not mount.volume_driver_options
    return mount.type is MountType.VOLUME and is_plain and all(map(_VOLUME.fullmatch, list_source_names(mount.source)))
