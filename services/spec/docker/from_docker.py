"""Parses a Docker service spec. Fields that Docker can't express are copied from the spec that is being updated."""

from __future__ import annotations

from itertools import chain

from msgspec.structs import replace

from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId
from swarmbus.kit.model.networking.network_rules import ENGINE_BUILTIN_NETWORKS
from swarmbus.kit.model.spec_edits import without_keys
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from swarmbus.kit.model.states import (
    EndpointMode,
    MountType,
    Protocol,
    PublishMode,
)
from swarmbus.spec.docker import table_settings as docker
from swarmbus.spec.docker.scaling_labels import apply_scaling_labels
from swarmbus.spec.docker.to_docker import (
    CONTAINER_RUNTIME,
    DOCKER,
    LEGACY_NETWORKS_FIELD,
    default_valued_paths,
    service_spec,
)
from swarmbus.spec.json import BadRequest, Json, JsonObjectReader, parse_enum_value, read_object_strictly
from swarmbus.spec.settings import CONTAINER, HEALTH, PLACEMENT, RESOURCES, RESTART, SWAPPING, UPDATE

_UNSET_HEALTH_CHECK = specs.HealthCheck(interval_s=0.0, timeout_s=0.0, retries=0, start_interval_s=0.0)
_SECCOMP_MODES = frozenset({"", "default", "unconfined", "custom"})


def parse_service_spec(value: object, old: specs.ServiceSpec | None, *, registry_auth: str = "") -> specs.ServiceSpec:
    """Parse a Docker service spec. Raises InvalidArgument, or Unimplemented for an unsupported feature."""
    base = specs.ServiceSpec(annotations=specs.Annotations()) if old is None else old
    with read_object_strictly(value) as body:
        networks = body.get_object_list("Networks")
        annotations = specs.Annotations(name=body.get_str("Name"), labels=body.get_str_map("Labels"))
        spec = replace(
            base,
            annotations=annotations,
            task=_parse_task_template(body.get_object("TaskTemplate"), base.task, networks, registry_auth),
            mode=_parse_service_mode(body.get_object("Mode"), base.mode),
            update=_parse_update_config(body.get_object("UpdateConfig"), base.update),
            rollback=_parse_update_config(body.get_object("RollbackConfig"), base.rollback),
            endpoint=_parse_endpoint_spec(body.get_object("EndpointSpec"), base.endpoint),
        )
        written = [path for path in default_valued_paths(service_spec(spec)) if _has_field_at_path(body, path)]
        if networks and not body.get_object("TaskTemplate").get_object_list("Networks"):
            written.append(LEGACY_NETWORKS_FIELD)
        return apply_scaling_labels(replace(spec, spelled_out=tuple(written)), base)


def get_written_replicas(value: Json) -> int | None:
    """Return the number of replicas in a valid Docker service spec, or None if the client omitted it."""
    replicated = JsonObjectReader(value, "").get_object("Mode").get_object("Replicated")
    return replicated.get_int("Replicas") if replicated.has("Replicas") else None


def _has_field_at_path(body: JsonObjectReader, path: str) -> bool:
    *parents, name = path.split(".")
    for each in parents:
        body = body.get_object(each)
    return body.has(name)


def _parse_task_template(
    body: JsonObjectReader, old: specs.TaskSpec, legacy: list[JsonObjectReader], registry_auth: str
) -> specs.TaskSpec:
    """Parse a task template. ``legacy`` has the networks from the deprecated top-level ``Networks`` field."""
    # ``Runtime`` selects the task driver. If it is omitted, the service keeps its current driver.
    runtime = body.get_str("Runtime")
    if runtime in {"plugin", "attachment"}:
        raise body.make_unsupported_error("Runtime", f"swarmbus doesn't run {runtime}s as services")
    options = without_keys(old.driver_options, "network")
    network, networks = _parse_networks(body, legacy, old)
    pids = body.get_object("Resources").get_object("Limits").get_int("Pids")
    container = _parse_container_spec(body.get_object("ContainerSpec"), old.container)
    return replace(
        old,
        driver=DOCKER if runtime == CONTAINER_RUNTIME else runtime or old.driver,
        driver_options={**options, "network": network} if network else options,
        container=replace(
            container,
            pids_limit=pids or container.pids_limit,
            registry_auth=registry_auth or old.container.registry_auth,
        ),
        resources=_parse_resource_requirements(body.get_object("Resources")),
        restart=docker.parse_spec_section(RESTART, body.get_object("RestartPolicy"), old.restart),
        placement=_parse_placement(body.get_object("Placement"), old.placement),
        log_driver=_parse_driver_config(body.get_object("LogDriver")),
        networks=networks,
        force_update=body.get_int("ForceUpdate"),
    )


def _parse_networks(
    body: JsonObjectReader, legacy: list[JsonObjectReader], old: specs.TaskSpec
) -> tuple[str, tuple[specs.NetworkAttachmentConfig, ...]]:
    """Return the name of the requested built-in engine network, such as ``host`` (usually empty), and the cluster
    networks.
    """
    known = {each.target: each for each in old.networks}

    def parse_attachment(each: JsonObjectReader) -> specs.NetworkAttachmentConfig:
        target = NetworkId(each.get_str("Target"))
        base = known.get(target, specs.NetworkAttachmentConfig(target=target))
        return replace(base, aliases=each.texts("Aliases"), driver_options=each.get_str_map("DriverOpts"))

    found, legacy_attachments = (
        [*map(parse_attachment, body.get_object_list("Networks"))],
        [*map(parse_attachment, legacy)],
    )
    # Accept identical lists, because some dashboards write the networks in both fields.
    if found and legacy_attachments and found != legacy_attachments:
        raise body.make_unsupported_error(
            "Networks", "the task's network list differs from the top-level Networks field"
        )
    found = found or legacy_attachments
    own = [each.target for each in found if each.target in ENGINE_BUILTIN_NETWORKS]
    if own and len(found) > 1:
        raise body.make_unsupported_error(
            "Networks", f"{own[0]} is a built-in engine network and can't be combined with other networks"
        )
    return (own[0], ()) if own else ("", tuple(found))


def _parse_container_spec(body: JsonObjectReader, old: specs.ContainerSpec) -> specs.ContainerSpec:
    return docker.parse_spec_section(
        CONTAINER,
        body,
        old,
        mounts=tuple(
            _parse_mount(each, {mount.target: mount for mount in old.mounts}) for each in body.get_object_list("Mounts")
        ),
        secrets=tuple(_parse_secret_reference(each) for each in body.get_object_list("Secrets")),
        configs=tuple(_parse_config_reference(each) for each in body.get_object_list("Configs")),
        health_check=_parse_health_check(body.get_object("Healthcheck")) if body.has("Healthcheck") else None,
        privileges=_parse_privileges(body.get_object("Privileges"), old.privileges),
        ulimits=tuple(
            specs.Ulimit(name=each.get_str("Name"), soft=each.get_int("Soft"), hard=each.get_int("Hard"))
            for each in body.get_object_list("Ulimits")
        ),
    )


def _parse_privileges(body: JsonObjectReader, old: specs.Privileges) -> specs.Privileges:
    """Parse security options. If an engine doesn't support one, its node reports that when it gets a task."""
    selinux, seccomp, apparmor = (
        body.get_object("SELinuxContext"),
        body.get_object("Seccomp"),
        body.get_object("AppArmor"),
    )
    if seccomp.get_str("Mode") not in _SECCOMP_MODES | {old.seccomp_mode}:
        raise seccomp.make_unsupported_error("Mode", "use default, unconfined, or custom with a Profile")
    return replace(
        old,
        selinux_disable=selinux.get_bool("Disable"),
        selinux_user=selinux.get_str("User"),
        selinux_role=selinux.get_str("Role"),
        selinux_type=selinux.get_str("Type"),
        selinux_level=selinux.get_str("Level"),
        seccomp_mode=seccomp.get_str("Mode") or "default",
        seccomp_profile=seccomp.get_base64_bytes("Profile").decode(errors="replace"),
        apparmor_mode=apparmor.get_str("Mode") or "default",
        no_new_privileges=body.get_bool("NoNewPrivileges"),
    )


def _parse_mount(body: JsonObjectReader, old_mounts: dict[str, specs.Mount]) -> specs.Mount:
    """Parse a mount, preserving the fields that Docker can't express."""
    kind = parse_enum_value(MountType, body.get_str("Type"), "Mounts.Type")
    bind, volume, tmpfs = (
        body.get_object("BindOptions"),
        body.get_object("VolumeOptions"),
        body.get_object("TmpfsOptions"),
    )
    driver = volume.get_object("DriverConfig")
    target = body.get_str("Target")
    return replace(
        old_mounts.get(target, specs.Mount(target=target)),
        type=kind,
        source=body.get_str("Source"),
        read_only=body.get_bool("ReadOnly"),
        consistency=body.get_str("Consistency"),
        propagation=bind.get_str("Propagation"),
        non_recursive=bind.get_bool("NonRecursive"),
        create_mountpoint=bind.get_bool("CreateMountpoint"),
        read_only_non_recursive=bind.get_bool("ReadOnlyNonRecursive"),
        read_only_force_recursive=bind.get_bool("ReadOnlyForceRecursive"),
        no_copy=volume.get_bool("NoCopy"),
        labels=volume.get_str_map("Labels"),
        volume_driver=driver.get_str("Name"),
        volume_driver_options=driver.get_str_map("Options"),
        subpath=volume.get_str("Subpath"),
        tmpfs_size_bytes=tmpfs.get_int("SizeBytes"),
        tmpfs_mode=tmpfs.get_int("Mode", bits=32),
    )


def _parse_secret_reference(body: JsonObjectReader) -> specs.SecretReference:
    secret_id = SecretId(body.get_str("SecretID"))
    return specs.SecretReference(
        secret_id=secret_id, secret_name=body.get_str("SecretName"), target=_parse_file_target(body.get_object("File"))
    )


def _parse_config_reference(body: JsonObjectReader) -> specs.ConfigReference:
    if body.has("Runtime"):
        raise body.make_unsupported_error("Runtime", "no driver supports runtime configs")
    config_id = ConfigId(body.get_str("ConfigID"))
    return specs.ConfigReference(
        config_id=config_id, config_name=body.get_str("ConfigName"), target=_parse_file_target(body.get_object("File"))
    )


def _parse_file_target(body: JsonObjectReader) -> specs.FileTarget:
    return specs.FileTarget(
        name=body.get_str("Name"),
        uid=body.get_str("UID", "0"),
        gid=body.get_str("GID", "0"),
        mode=body.get_int("Mode", 0o444, bits=32),
    )


def _parse_health_check(body: JsonObjectReader) -> specs.HealthCheck:
    """Parse a health check. A duration of 0 selects the default, and is stored as 0 so that it round-trips."""
    return docker.parse_spec_section(
        HEALTH, body, _UNSET_HEALTH_CHECK, defaults=_UNSET_HEALTH_CHECK, test=body.texts("Test")
    )


def _parse_resource_requirements(body: JsonObjectReader) -> specs.ResourceRequirements:
    limits, reservations = (
        _parse_resources(body.get_object("Limits")),
        _parse_resources(body.get_object("Reservations")),
    )
    return docker.parse_spec_section(
        SWAPPING, body, specs.ResourceRequirements(limits=limits, reservations=reservations)
    )


def _parse_resources(body: JsonObjectReader) -> specs.Resources:
    body.ignore_keys("Pids")
    counted: dict[str, int] = {}
    named: dict[str, list[str]] = {}
    for each in body.get_object_list("GenericResources"):
        discrete, name = each.get_object("DiscreteResourceSpec"), each.get_object("NamedResourceSpec")
        if each.has("DiscreteResourceSpec"):
            counted[discrete.get_str("Kind")] = discrete.get_int("Value")
        if each.has("NamedResourceSpec"):
            named.setdefault(name.get_str("Kind"), []).append(name.get_str("Value"))
    return docker.parse_spec_section(
        RESOURCES,
        body,
        specs.Resources(),
        generic=(
            *(specs.GenericResource(kind=kind, count=count) for kind, count in counted.items()),
            *(specs.GenericResource(kind=kind, names=tuple(names)) for kind, names in named.items()),
        ),
    )


def _parse_placement(body: JsonObjectReader, old: specs.Placement) -> specs.Placement:
    return docker.parse_spec_section(
        PLACEMENT,
        body,
        old,
        preferences=tuple(
            specs.SpreadPreference(descriptor=each.get_object("Spread").get_str("SpreadDescriptor"))
            for each in body.get_object_list("Preferences")
        ),
        platforms=tuple(
            specs.Platform(architecture=each.get_str("Architecture"), os=each.get_str("OS"))
            for each in body.get_object_list("Platforms")
        ),
    )


def _parse_driver_config(body: JsonObjectReader) -> specs.DriverConfig:
    return specs.DriverConfig(name=body.get_str("Name"), options=body.get_str_map("Options"))


def _parse_update_config(body: JsonObjectReader, old: specs.UpdateConfig) -> specs.UpdateConfig:
    """Parse update settings. A monitor period of 0 selects the default."""
    found = docker.parse_spec_section(UPDATE, body, old)
    return found if found.monitor_s else replace(found, monitor_s=UPDATE.defaults.monitor_s)


def _parse_service_mode(body: JsonObjectReader, old: specs.ServiceMode) -> specs.ServiceMode:
    given = [key for key in ("Replicated", "Global", "ReplicatedJob", "GlobalJob") if body.has(key)]
    if len(given) > 1:
        raise BadRequest("must specify only one service mode")
    replicated, job = body.get_object("Replicated"), body.get_object("ReplicatedJob")
    body.ignore_keys("Global", "GlobalJob")
    match given[0] if given else "Replicated":
        case "Global":
            return specs.Global()
        case "GlobalJob":
            return old if isinstance(old, specs.GlobalJob) else specs.GlobalJob()
        case "ReplicatedJob":
            max_concurrent = job.get_int("MaxConcurrent", 1)
            base = old if isinstance(old, specs.ReplicatedJob) else specs.ReplicatedJob()
            schedule = (
                _parse_cron_schedule(job.get_object("Schedule"), base.schedule)
                if job.has("Schedule")
                else base.schedule
            )
            total = job.get_int("TotalCompletions", max_concurrent)
            return replace(base, max_concurrent=max_concurrent, total_completions=total, schedule=schedule)
        case _:
            return specs.Replicated(replicas=replicated.get_int("Replicas", 1))


def _parse_cron_schedule(body: JsonObjectReader, old: specs.CronSchedule | None) -> specs.CronSchedule | None:
    """Parse ``Schedule``, a swarmbus extension to Docker's API. An empty value removes the schedule."""
    cron, zone = body.get_str("Cron"), body.get_str("TimeZone") or "UTC"
    return replace(old or specs.CronSchedule(cron=cron), cron=cron, time_zone=zone) if cron else None


def _parse_endpoint_spec(body: JsonObjectReader, old: specs.EndpointSpec) -> specs.EndpointSpec:
    mode = parse_enum_value(EndpointMode, body.get_str("Mode") or "vip", "EndpointSpec.Mode")
    ports = [_parse_port_config(each) for each in body.get_object_list("Ports")]
    return replace(old, mode=mode, ports=tuple(_with_previous_options(port, ports, old.ports) for port in ports))


def _parse_port_config(body: JsonObjectReader) -> specs.PortConfig:
    return specs.PortConfig(
        name=body.get_str("Name"),
        protocol=parse_enum_value(Protocol, body.get_str("Protocol") or "tcp", "Ports.Protocol"),
        target_port=body.get_int("TargetPort"),
        published_port=body.get_int("PublishedPort"),
        publish_mode=parse_enum_value(PublishMode, body.get_str("PublishMode") or "ingress", "Ports.PublishMode"),
    )


def _with_previous_options(
    port: specs.PortConfig, wanted: list[specs.PortConfig], before: tuple[specs.PortConfig, ...]
) -> specs.PortConfig:
    """Return ``port`` with its previous ingress options, which Docker can't express.

    A port keeps its options when one of its numbers changes, or when it takes another's position in a list of the same
    length. A port that is added doesn't inherit them. ``public`` never moves to the target of another port.
    """
    old_by_key = {_port_identity_key(each): each for each in before}
    left = [each for each in before if _port_identity_key(each) not in map(_port_identity_key, wanted)]
    left = [each for each in left if each.protocol is port.protocol]
    moved = chain(
        (each for each in left if each.target_port == port.target_port),
        (each for each in left if each.published_port == port.published_port),
        (each for each in left if len(before) == len(wanted) and before.index(each) == wanted.index(port)),
    )
    same = old_by_key.get(_port_identity_key(port)) or next(moved, port)
    if same.target_port != port.target_port and any(each.target_port == port.target_port for each in before):
        return replace(port, ingress=replace(same.ingress, public=False))
    return replace(port, ingress=same.ingress)


def _port_identity_key(port: specs.PortConfig) -> tuple[object, ...]:
    return port.protocol, port.target_port, port.published_port, port.publish_mode


def parse_config_spec(value: object) -> ConfigSpec:
    with read_object_strictly(value) as body:
        return ConfigSpec(
            annotations=Annotations(name=body.get_str("Name"), labels=body.get_str_map("Labels")),
            data=body.get_base64_bytes("Data"),
            templating=body.get_object("Templating").get_str("Name"),
        )
