"""Converts a service spec to Docker's JSON. from_docker.py is the inverse, and the two must round-trip."""

from __future__ import annotations

import base64
from collections.abc import Collection
from functools import cache
from typing import Any

from swarmbus.kit.model import specs
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.syntax.hostname import format_hosts_entry
from swarmbus.spec.docker import table_settings as docker
from swarmbus.spec.docker.scaling_labels import build_docker_labels
from swarmbus.spec.json import Json, omit_empty_values
from swarmbus.spec.settings import CONTAINER, HEALTH, PLACEMENT, RESOURCES, RESTART, SWAPPING, UPDATE

DOCKER = "docker"
CONTAINER_RUNTIME = "container"
_OPTIONAL_PATHS = (
    "TaskTemplate.ContainerSpec.StopGracePeriod",
    "TaskTemplate.RestartPolicy.Delay",
    "TaskTemplate.RestartPolicy.Window",
    "TaskTemplate.RestartPolicy",
    "UpdateConfig.Delay",
    "UpdateConfig.Monitor",
    "UpdateConfig",
    "RollbackConfig.Delay",
    "RollbackConfig.Monitor",
    "RollbackConfig",
)
"""The fields that Docker returns only if the user specified them. Nested fields are listed before their parents."""


LEGACY_NETWORKS_FIELD = "Networks"
"""The deprecated top-level field where older clients read and write networks."""


def service_spec(spec: specs.ServiceSpec, *, defaults: bool = True) -> Json:
    """Convert a service spec to Docker's JSON.

    If ``defaults`` is false, omit default values that the user didn't specify, so that tools that diff specs see no
    change.
    """
    document: Json = {
        "Name": spec.annotations.name,
        "Labels": build_docker_labels(spec),
        "TaskTemplate": task_template_to_json(spec.task),
        "Mode": _service_mode_to_json(spec.mode),
        "UpdateConfig": docker.spec_section_to_json(UPDATE, spec.update, whole=True),
        "RollbackConfig": docker.spec_section_to_json(UPDATE, spec.rollback, whole=True),
        "EndpointSpec": endpoint_spec_to_json(spec.endpoint),
    }
    if LEGACY_NETWORKS_FIELD in spec.spelled_out and "Networks" in document["TaskTemplate"]:
        document[LEGACY_NETWORKS_FIELD] = document["TaskTemplate"].pop("Networks")
    return document if defaults else _drop_unspecified_defaults(document, spec.spelled_out)


def task_template_without_defaults(task: specs.TaskSpec) -> Json:
    """Convert a task template, omitting default values."""
    template: Json = _drop_unspecified_defaults({"TaskTemplate": task_template_to_json(task)}, ())["TaskTemplate"]
    return template


def _drop_unspecified_defaults(document: Json, spelled_out: Collection[str]) -> Json:
    for path in default_valued_paths(document):
        if path not in spelled_out:
            parent, _, name = path.rpartition(".")
            _get_value_at_path(document, parent).pop(name)
    return document


def default_valued_paths(document: Json) -> tuple[str, ...]:
    """Return the paths in a spec, or part of one, that have default values and can be omitted."""
    present = (path for path in _OPTIONAL_PATHS if path.partition(".")[0] in document)
    return tuple(
        path
        for path in present
        if _get_value_at_path(document, path) == _get_value_at_path(_default_service_spec_json(), path)
    )


@cache
def _default_service_spec_json() -> Json:
    return service_spec(specs.ServiceSpec(annotations=specs.Annotations()))


def _get_value_at_path(document: Json, path: str) -> Any:
    if not path:
        return document
    for name in path.split("."):
        document = document[name]
    return document


def task_template_to_json(task: specs.TaskSpec) -> Json:
    """Convert a task template to Docker's JSON.

    ``Runtime`` is set only for the docker driver, because the Docker CLI doesn't send other values back in an update.
    """
    network = task.driver_options.get("network", "")
    return {
        "ContainerSpec": _container_spec_to_json(task.container),
        "Resources": _resource_requirements_to_json(task.resources, task.container.pids_limit),
        "RestartPolicy": docker.spec_section_to_json(RESTART, task.restart, whole=True),
        "Placement": _placement_to_json(task.placement),
        **omit_empty_values(
            {"Networks": [{"Target": network}] if network else [*map(_network_attachment_to_json, task.networks)]}
        ),
        **omit_empty_values({"LogDriver": driver_config_to_json(task.log_driver)}),
        "ForceUpdate": task.force_update,
        **({"Runtime": CONTAINER_RUNTIME} if task.driver == DOCKER else {}),
    }


def _network_attachment_to_json(attachment: specs.NetworkAttachmentConfig) -> Json:
    more = {"Aliases": list(attachment.aliases), "DriverOpts": dict(attachment.driver_options)}
    return {"Target": attachment.target, **omit_empty_values(more)}


def _container_spec_to_json(container: specs.ContainerSpec) -> Json:
    document = docker.spec_section_to_json(
        CONTAINER,
        container,
        privileges=_privileges_to_json(container.privileges),
        mounts=[_mount_to_json(mount) for mount in container.mounts],
        hosts=[format_hosts_entry(entry) for entry in container.hosts],
        secrets=[
            {"SecretID": each.secret_id, "SecretName": each.secret_name, "File": _file_target_to_json(each.target)}
            for each in container.secrets
        ],
        configs=[
            {
                "ConfigID": each.config_id,
                "ConfigName": each.config_name,
                **({"Runtime": {}} if each.target is None else {"File": _file_target_to_json(each.target)}),
            }
            for each in container.configs
        ],
        ulimits=[{"Name": each.name, "Soft": each.soft, "Hard": each.hard} for each in container.ulimits],
        health_check=None if container.health_check is None else _health_check_to_json(container.health_check),
        pids_limit=0,  # Omit the PID limit here, because Docker reports it under Resources.
    )
    return {"Image": "", **document}


def _file_target_to_json(target: specs.FileTarget) -> Json:
    return {"Name": target.name, "UID": target.uid, "GID": target.gid, "Mode": target.mode}


def _privileges_to_json(privileges: specs.Privileges) -> Json:
    selinux = {
        "Disable": privileges.selinux_disable,
        "User": privileges.selinux_user,
        "Role": privileges.selinux_role,
        "Type": privileges.selinux_type,
        "Level": privileges.selinux_level,
    }
    seccomp = {
        "Mode": privileges.seccomp_mode,
        "Profile": base64.b64encode(privileges.seccomp_profile.encode()).decode(),
    }
    defaults = specs.Privileges()
    return omit_empty_values(
        {
            "NoNewPrivileges": privileges.no_new_privileges,
            "SELinuxContext": selinux if any(selinux.values()) else {},
            "Seccomp": omit_empty_values(seccomp) if privileges.seccomp_mode != defaults.seccomp_mode else {},
            "AppArmor": {"Mode": privileges.apparmor_mode}
            if privileges.apparmor_mode != defaults.apparmor_mode
            else {},
        }
    )


def _mount_to_json(mount: specs.Mount) -> Json:
    common = {
        "Type": mount.type.value,
        **omit_empty_values(
            {
                "Source": mount.source,
                "Target": mount.target,
                "ReadOnly": mount.read_only,
                "Consistency": mount.consistency,
            }
        ),
    }
    match mount.type:
        case MountType.BIND:
            bind = {
                "Propagation": mount.propagation,
                "NonRecursive": mount.non_recursive,
                "CreateMountpoint": mount.create_mountpoint,
                "ReadOnlyNonRecursive": mount.read_only_non_recursive,
                "ReadOnlyForceRecursive": mount.read_only_force_recursive,
            }
            return {**common, **omit_empty_values({"BindOptions": omit_empty_values(bind)})}
        case MountType.VOLUME:
            driver = omit_empty_values({"Name": mount.volume_driver, "Options": dict(mount.volume_driver_options)})
            volume = {
                "NoCopy": mount.no_copy,
                "Labels": dict(mount.labels),
                "DriverConfig": driver,
                "Subpath": mount.subpath,
            }
            return {**common, **omit_empty_values({"VolumeOptions": omit_empty_values(volume)})}
        case MountType.TMPFS:
            tmpfs = omit_empty_values({"SizeBytes": mount.tmpfs_size_bytes, "Mode": mount.tmpfs_mode})
            return {**common, **omit_empty_values({"TmpfsOptions": tmpfs})}
        case _:
            return common


def _health_check_to_json(check: specs.HealthCheck) -> Json:
    return omit_empty_values(docker.spec_section_to_json(HEALTH, check, test=list(check.test)))


def _resource_requirements_to_json(requirements: specs.ResourceRequirements, pids: int) -> Json:
    limits = {**resources_to_json(requirements.limits), **omit_empty_values({"Pids": pids})}
    return {
        "Limits": limits,
        "Reservations": resources_to_json(requirements.reservations),
        **docker.spec_section_to_json(SWAPPING, requirements),
    }


def resources_to_json(amount: specs.Resources) -> Json:
    return docker.spec_section_to_json(
        RESOURCES, amount, generic=[*_generic_resource_to_json(item) for item in amount.generic]
    )


def _generic_resource_to_json(item: specs.GenericResource) -> list[Json]:
    if item.names:
        return [{"NamedResourceSpec": {"Kind": item.kind, "Value": name}} for name in item.names]
    return [{"DiscreteResourceSpec": {"Kind": item.kind, "Value": item.count}}]


def _placement_to_json(placement: specs.Placement) -> Json:
    return docker.spec_section_to_json(
        PLACEMENT,
        placement,
        preferences=[{"Spread": {"SpreadDescriptor": each.descriptor}} for each in placement.preferences],
        platforms=[
            omit_empty_values({"Architecture": each.architecture, "OS": each.os}) for each in placement.platforms
        ],
    )


def driver_config_to_json(driver: specs.DriverConfig) -> Json:
    return omit_empty_values({"Name": driver.name, "Options": dict(driver.options)})


def _service_mode_to_json(mode: specs.ServiceMode) -> Json:
    match mode:
        case specs.Replicated():
            return {"Replicated": {"Replicas": mode.replicas}}
        case specs.Global():
            return {"Global": {}}
        case specs.ReplicatedJob():
            counts = {"MaxConcurrent": mode.max_concurrent, "TotalCompletions": mode.total_completions}
            return {
                "ReplicatedJob": {**counts, **omit_empty_values({"Schedule": _cron_schedule_to_json(mode.schedule)})}
            }
        case specs.GlobalJob():
            return {"GlobalJob": {}}


def _cron_schedule_to_json(schedule: specs.CronSchedule | None) -> Json:
    """Convert a cron schedule to ``Schedule``, a swarmbus extension for the dashboard.

    Docker clients ignore the field and may not send it back.
    """
    return {} if schedule is None else {"Cron": schedule.cron, "TimeZone": schedule.time_zone}


def endpoint_spec_to_json(endpoint: specs.EndpointSpec) -> Json:
    return {
        "Mode": endpoint.mode.value,
        **omit_empty_values({"Ports": [port_config_to_json(each) for each in endpoint.ports]}),
    }


def port_config_to_json(published: specs.PortConfig) -> Json:
    return {
        **omit_empty_values({"Name": published.name}),
        "Protocol": published.protocol.value,
        "TargetPort": published.target_port,
        **omit_empty_values({"PublishedPort": published.published_port}),
        "PublishMode": published.publish_mode.value,
    }
