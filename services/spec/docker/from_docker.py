"""Parses a Docker service spec. Fields that Docker can't express are copied from the spec that is being updated."""

from __future__ import annotations

from enum import StrEnum
from typing import TypeVar

from msgspec.structs import replace

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId
from swarmbus.kit.model.networking.network_rules import ENGINE_BUILTIN_NETWORKS
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ContainerSpec,
    CronSchedule,
    DriverConfig,
    EndpointSpec,
    FileTarget,
    GenericResource,
    Global,
    GlobalJob,
    HealthCheck,
    Mount,
    NetworkAttachmentConfig,
    Placement,
    Platform,
    PortConfig,
    Privileges,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    SecretReference,
    ServiceMode,
    ServiceSpec,
    SpreadPreference,
    TaskSpec,
    Ulimit,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    EndpointMode,
    MountType,
    Protocol,
    PublishMode,
)
from swarmbus.spec.docker import table_settings as docker
from swarmbus.spec.docker.to_docker import (
    CONTAINER_RUNTIME,
    DOCKER,
    LEGACY_NETWORKS_FIELD,
    default_valued_paths,
    service_spec,
)
from swarmbus.spec.json import BadRequest, Body, reading
from swarmbus.spec.settings import CONTAINER, HEALTH, PLACEMENT, RESOURCES, RESTART, SWAPPING, UPDATE

_UNSET_HEALTH_CHECK = HealthCheck(interval_s=0.0, timeout_s=0.0, retries=0, start_interval_s=0.0)
_SECCOMP_MODES = frozenset({"", "default", "unconfined", "custom"})
ChoiceT = TypeVar("ChoiceT", bound=StrEnum)


def read_service(value: object, old: ServiceSpec | None, *, registry_auth: str = "") -> ServiceSpec:
    """Parse a Docker service spec. Raises InvalidArgument, or Unimplemented for an unsupported feature."""
    base = ServiceSpec(annotations=Annotations()) if old is None else old
    with reading(value) as body:
        networks = body.children("Networks")
        annotations = Annotations(name=body.text("Name"), labels=body.mapping("Labels"))
        spec = replace(
            base,
            annotations=annotations,
            task=_task(body.child("TaskTemplate"), base.task, networks, registry_auth),
            mode=_mode(body.child("Mode"), base.mode),
            update=_update(body.child("UpdateConfig"), base.update),
            rollback=_update(body.child("RollbackConfig"), base.rollback),
            endpoint=_endpoint(body.child("EndpointSpec"), base.endpoint),
        )
        written = [path for path in default_valued_paths(service_spec(spec)) if _is_written(body, path)]
        if networks and not body.child("TaskTemplate").children("Networks"):
            written.append(LEGACY_NETWORKS_FIELD)
        return replace(spec, spelled_out=tuple(written))


def _is_written(body: Body, path: str) -> bool:
    *parents, name = path.split(".")
    for each in parents:
        body = body.child(each)
    return body.has(name)


def _task(body: Body, old: TaskSpec, legacy: list[Body], registry_auth: str) -> TaskSpec:
    """Parse a task template. ``legacy`` has the networks from the deprecated top-level ``Networks`` field."""
    # ``Runtime`` selects the task driver. If it is omitted, the service keeps its current driver.
    runtime = body.text("Runtime")
    if runtime in {"plugin", "attachment"}:
        raise body.reject("Runtime", f"swarmbus doesn't run {runtime}s as services")
    options = {key: text for key, text in old.driver_options.items() if key != "network"}
    network, networks = _networks(body, legacy, old)
    pids = body.child("Resources").child("Limits").number("Pids")
    container = _container(body.child("ContainerSpec"), old.container)
    return replace(
        old,
        driver=DOCKER if runtime == CONTAINER_RUNTIME else runtime or old.driver,
        driver_options={**options, "network": network} if network else options,
        container=replace(
            container,
            pids_limit=pids or container.pids_limit,
            registry_auth=registry_auth or old.container.registry_auth,
        ),
        resources=_requirements(body.child("Resources")),
        restart=docker.read(RESTART, body.child("RestartPolicy"), old.restart),
        placement=_placement(body.child("Placement"), old.placement),
        log_driver=_driver(body.child("LogDriver")),
        networks=networks,
        force_update=body.number("ForceUpdate"),
    )


def _networks(body: Body, legacy: list[Body], old: TaskSpec) -> tuple[str, tuple[NetworkAttachmentConfig, ...]]:
    """Return the name of the requested built-in engine network, such as ``host`` (usually empty), and the cluster
    networks.
    """
    known = {each.target: each for each in old.networks}

    def parse_attachment(each: Body) -> NetworkAttachmentConfig:
        target = NetworkId(each.text("Target"))
        base = known.get(target, NetworkAttachmentConfig(target=target))
        return replace(base, aliases=each.texts("Aliases"), driver_options=each.mapping("DriverOpts"))

    found, legacy_attachments = [*map(parse_attachment, body.children("Networks"))], [*map(parse_attachment, legacy)]
    # Accept identical lists, because some dashboards write the networks in both fields.
    if found and legacy_attachments and found != legacy_attachments:
        raise body.reject("Networks", "the task's network list differs from the top-level Networks field")
    found = found or legacy_attachments
    own = [each.target for each in found if each.target in ENGINE_BUILTIN_NETWORKS]
    if own and len(found) > 1:
        raise body.reject(
            "Networks", f"{own[0]} is a built-in engine network and can't be combined with other networks"
        )
    return (own[0], ()) if own else ("", tuple(found))


def _container(body: Body, old: ContainerSpec) -> ContainerSpec:
    return docker.read(
        CONTAINER,
        body,
        old,
        mounts=tuple(_mount(each, {mount.target: mount for mount in old.mounts}) for each in body.children("Mounts")),
        secrets=tuple(_secret(each) for each in body.children("Secrets")),
        configs=tuple(_config(each) for each in body.children("Configs")),
        health_check=_health(body.child("Healthcheck")) if body.has("Healthcheck") else None,
        privileges=_privileges(body.child("Privileges"), old.privileges),
        ulimits=tuple(
            Ulimit(name=each.text("Name"), soft=each.number("Soft"), hard=each.number("Hard"))
            for each in body.children("Ulimits")
        ),
    )


def _privileges(body: Body, old: Privileges) -> Privileges:
    """Parse security options. If an engine doesn't support one, its node reports that when it gets a task."""
    selinux, seccomp, apparmor = body.child("SELinuxContext"), body.child("Seccomp"), body.child("AppArmor")
    if seccomp.text("Mode") not in _SECCOMP_MODES | {old.seccomp_mode}:
        raise seccomp.reject("Mode", "use default, unconfined, or custom with a Profile")
    return replace(
        old,
        selinux_disable=selinux.flag("Disable"),
        selinux_user=selinux.text("User"),
        selinux_role=selinux.text("Role"),
        selinux_type=selinux.text("Type"),
        selinux_level=selinux.text("Level"),
        seccomp_mode=seccomp.text("Mode") or "default",
        seccomp_profile=seccomp.data("Profile").decode(errors="replace"),
        apparmor_mode=apparmor.text("Mode") or "default",
        no_new_privileges=body.flag("NoNewPrivileges"),
    )


def _mount(body: Body, old_mounts: dict[str, Mount]) -> Mount:
    """Parse a mount, preserving the fields that Docker can't express."""
    kind = _choice(MountType, body.text("Type"), "Mounts.Type")
    bind, volume, tmpfs = body.child("BindOptions"), body.child("VolumeOptions"), body.child("TmpfsOptions")
    driver = volume.child("DriverConfig")
    target = body.text("Target")
    return replace(
        old_mounts.get(target, Mount(target=target)),
        type=kind,
        source=body.text("Source"),
        read_only=body.flag("ReadOnly"),
        consistency=body.text("Consistency"),
        propagation=bind.text("Propagation"),
        non_recursive=bind.flag("NonRecursive"),
        create_mountpoint=bind.flag("CreateMountpoint"),
        read_only_non_recursive=bind.flag("ReadOnlyNonRecursive"),
        read_only_force_recursive=bind.flag("ReadOnlyForceRecursive"),
        no_copy=volume.flag("NoCopy"),
        labels=volume.mapping("Labels"),
        volume_driver=driver.text("Name"),
        volume_driver_options=driver.mapping("Options"),
        subpath=volume.text("Subpath"),
        tmpfs_size_bytes=tmpfs.number("SizeBytes"),
        tmpfs_mode=tmpfs.number("Mode", bits=32),
    )


def _secret(body: Body) -> SecretReference:
    secret_id = SecretId(body.text("SecretID"))
    return SecretReference(secret_id=secret_id, secret_name=body.text("SecretName"), target=_file(body.child("File")))


def _config(body: Body) -> ConfigReference:
    if body.has("Runtime"):
        raise body.reject("Runtime", "no driver supports runtime configs")
    config_id = ConfigId(body.text("ConfigID"))
    return ConfigReference(config_id=config_id, config_name=body.text("ConfigName"), target=_file(body.child("File")))


def _file(body: Body) -> FileTarget:
    return FileTarget(
        name=body.text("Name"),
        uid=body.text("UID", "0"),
        gid=body.text("GID", "0"),
        mode=body.number("Mode", 0o444, bits=32),
    )


def _health(body: Body) -> HealthCheck:
    """Parse a health check. A duration of 0 selects the default, and is stored as 0 so that it round-trips."""
    return docker.read(HEALTH, body, _UNSET_HEALTH_CHECK, defaults=_UNSET_HEALTH_CHECK, test=body.texts("Test"))


def _requirements(body: Body) -> ResourceRequirements:
    limits, reservations = _resources(body.child("Limits")), _resources(body.child("Reservations"))
    return docker.read(SWAPPING, body, ResourceRequirements(limits=limits, reservations=reservations))


def _resources(body: Body) -> Resources:
    body.ignore("Pids")
    counted: dict[str, int] = {}
    named: dict[str, list[str]] = {}
    for each in body.children("GenericResources"):
        discrete, name = each.child("DiscreteResourceSpec"), each.child("NamedResourceSpec")
        if each.has("DiscreteResourceSpec"):
            counted[discrete.text("Kind")] = discrete.number("Value")
        if each.has("NamedResourceSpec"):
            named.setdefault(name.text("Kind"), []).append(name.text("Value"))
    return docker.read(
        RESOURCES,
        body,
        Resources(),
        generic=(
            *(GenericResource(kind=kind, count=count) for kind, count in counted.items()),
            *(GenericResource(kind=kind, names=tuple(names)) for kind, names in named.items()),
        ),
    )


def _placement(body: Body, old: Placement) -> Placement:
    return docker.read(
        PLACEMENT,
        body,
        old,
        preferences=tuple(
            SpreadPreference(descriptor=each.child("Spread").text("SpreadDescriptor"))
            for each in body.children("Preferences")
        ),
        platforms=tuple(
            Platform(architecture=each.text("Architecture"), os=each.text("OS")) for each in body.children("Platforms")
        ),
    )


def _driver(body: Body) -> DriverConfig:
    return DriverConfig(name=body.text("Name"), options=body.mapping("Options"))


def _update(body: Body, old: UpdateConfig) -> UpdateConfig:
    """Parse update settings. A monitor period of 0 selects the default."""
    found = docker.read(UPDATE, body, old)
    return found if found.monitor_s else replace(found, monitor_s=UPDATE.defaults.monitor_s)


def _mode(body: Body, old: ServiceMode) -> ServiceMode:
    given = [key for key in ("Replicated", "Global", "ReplicatedJob", "GlobalJob") if body.has(key)]
    if len(given) > 1:
        raise BadRequest("must specify only one service mode")
    replicated, job = body.child("Replicated"), body.child("ReplicatedJob")
    body.ignore("Global", "GlobalJob")
    match given[0] if given else "Replicated":
        case "Global":
            return Global()
        case "GlobalJob":
            return old if isinstance(old, GlobalJob) else GlobalJob()
        case "ReplicatedJob":
            max_concurrent = job.number("MaxConcurrent", 1)
            base = old if isinstance(old, ReplicatedJob) else ReplicatedJob()
            schedule = _schedule(job.child("Schedule"), base.schedule) if job.has("Schedule") else base.schedule
            total = job.number("TotalCompletions", max_concurrent)
            return replace(base, max_concurrent=max_concurrent, total_completions=total, schedule=schedule)
        case _:
            return Replicated(replicas=replicated.number("Replicas", 1))


def _schedule(body: Body, old: CronSchedule | None) -> CronSchedule | None:
    """Parse ``Schedule``, a swarmbus extension to Docker's API. An empty value removes the schedule."""
    cron, zone = body.text("Cron"), body.text("TimeZone") or "UTC"
    return replace(old or CronSchedule(cron=cron), cron=cron, time_zone=zone) if cron else None


def _endpoint(body: Body, old: EndpointSpec) -> EndpointSpec:
    mode = _choice(EndpointMode, body.text("Mode") or "vip", "EndpointSpec.Mode")
    ports = [_port(each) for each in body.children("Ports")]
    return replace(old, mode=mode, ports=tuple(_with_previous_options(port, ports, old.ports) for port in ports))


def _port(body: Body) -> PortConfig:
    return PortConfig(
        name=body.text("Name"),
        protocol=_choice(Protocol, body.text("Protocol") or "tcp", "Ports.Protocol"),
        target_port=body.number("TargetPort"),
        published_port=body.number("PublishedPort"),
        publish_mode=_choice(PublishMode, body.text("PublishMode") or "ingress", "Ports.PublishMode"),
    )


def _with_previous_options(port: PortConfig, wanted: list[PortConfig], before: tuple[PortConfig, ...]) -> PortConfig:
    """Return ``port`` with its previous ingress options, which Docker can't express.

    A port keeps its options when its published port number changes. A port that is newly added for the same target port
    doesn't inherit them.
    """
    old_by_key = {_port_key(each): each for each in before}
    left = [each for each in before if _port_key(each) not in map(_port_key, wanted)]
    moved = (each for each in left if (each.protocol, each.target_port) == (port.protocol, port.target_port))
    same = old_by_key.get(_port_key(port)) or next(moved, port)
    return replace(port, ingress=same.ingress)


def _port_key(port: PortConfig) -> tuple[object, ...]:
    return port.protocol, port.target_port, port.published_port, port.publish_mode


def _choice(kind: type[ChoiceT], text: str, path: str) -> ChoiceT:
    try:
        return kind(text)
    except ValueError:
        hint = "use " + ", ".join(member.value for member in kind)
        raise BadRequest.of((Problem(path=path, reason="is not a valid value", value=text[:80], hint=hint),)) from None
