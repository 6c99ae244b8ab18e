"""Translates a task's spec and related data (``TaskBundle``) into a Docker Engine container configuration.

The docker driver uses this module, which does no I/O. Each field of the spec is either supported or rejected with an
error that names the field.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from msgspec import Struct

from swarmbus.agent.core.ports import substitute_ports_in_spec
from swarmbus.agent.core.resources import build_resource_env_vars
from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import Option, OptionKind, Rejected, Unsupported
from swarmbus.agent.drivers.docker import devices as docker_devices
from swarmbus.agent.drivers.docker.networks import build_endpoint_config, is_overlay
from swarmbus.agent.drivers.docker.state import LOOPBACK_LABEL, format_port_and_protocol
from swarmbus.agent.drivers.local_volumes import should_create_bind_source
from swarmbus.agent.drivers.options import read_options
from swarmbus.agent.drivers.task_files import (
    build_container_socket_env_vars,
    build_container_socket_mounts,
    decode_secret_env_vars,
)
from swarmbus.kit.model.networking.engine_names import STANDALONE_LABEL, to_engine_network_name
from swarmbus.kit.model.specs import ContainerSpec, DriverConfig, HealthCheck, Mount, Privileges, TaskSpec
from swarmbus.kit.model.states import MountType, PublishMode
from swarmbus.kit.model.workloads.driver_fields import find_unsupported_fields, get_non_default_fields
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.host.resolver import render_resolv_conf

DRIVER = "docker"
LABEL = "swarmbus."
TASK_LABEL = f"{LABEL}task.id"
IMAGE_LABEL = f"{LABEL}image"

OPTIONS = (
    Option(
        name="network",
        kind=OptionKind.TEXT,
        default="bridge",
        meaning="the Docker network: bridge, host, none, or the name of an existing network on the node",
    ),
)

Json = dict[str, object]

CREATES_SOURCES = (1, 42)
"""The first Docker API version that can create a mount's missing source directory.

Older versions create it only for mounts in the ``Binds`` format (``docker run -v``).
"""
_MIN_API_VERSION = {
    "read_only_non_recursive": (1, 44),
    "read_only_force_recursive": (1, 44),
    "subpath": (1, 45),
    "tmpfs_options": (1, 46),
}
"""The API version that each mount field requires. Older engines silently ignore the field."""

RESOLVER = "/etc/resolv.conf"
LOG_FILES = frozenset({"json-file", "local"})
"""Log drivers that write files on the node."""
_ENGINE_CHECK_TYPES = frozenset({"CMD", "CMD-SHELL"})
_HEALTH_TIMES = {
    "interval_s": "Interval",
    "timeout_s": "Timeout",
    "start_period_s": "StartPeriod",
    "start_interval_s": "StartInterval",
}

ApiVersion = tuple[int, int]


class EngineFeatures(Struct, frozen=True, kw_only=True):
    """The features that Docker Engine supports on this node.

    The driver checks a spec against them, because the engine silently ignores unsupported options.
    """

    api: ApiVersion
    swap: bool = True
    """Whether the engine can limit swap."""
    swappiness: bool = True
    security: frozenset[str] = frozenset({"apparmor", "selinux"})
    """The kernel security modules that the engine can apply to containers."""
    cdi: bool = True
    """Whether the engine supports CDI devices."""
    devices: frozenset[str] = frozenset()
    """Names of the CDI devices that the engine has discovered."""
    no_gpus: str = ""
    """The engine's error about missing GPU support, once it has returned one."""
    log_driver: str = "json-file"
    """The engine's default log driver."""


DEFAULT_FEATURES = EngineFeatures(api=CREATES_SOURCES)


def standalone_task_id(labels: Mapping[str, str] | None) -> str:
    """Return the ID of the placeholder task that represents a standalone container, or "" for any other container.

    A container that has a task label is never treated as standalone. It could have inherited the standalone label from
    its image, and any operator can set an image's labels.
    """
    return "" if not labels or TASK_LABEL in labels else labels.get(STANDALONE_LABEL, "")


def check(bundle: TaskBundle, engine: EngineFeatures) -> None:
    """Verify that the engine can run the task as specified. Raises Unsupported or Rejected."""
    task, container = bundle.spec.task, bundle.container
    fields = [*find_unsupported_fields(task, container)]
    too_new = frozenset(name for name, since in _MIN_API_VERSION.items() if engine.api < since)
    for index, mount in enumerate(container.mounts):
        if not _needs_tmpfs_string(mount, engine.api):
            fields += [f"container.mounts[{index}].{name}" for name in too_new & get_non_default_fields(mount)]
    if bundle.overlay is None:
        fields += [f"networks.{x.network.name} (overlay)" for x in bundle.attachments if is_overlay(x)]
    fields += _unsupported_fields(task, container, engine)
    if not engine.cdi and (
        cdi := [device for device in (*container.devices, *bundle.devices) if docker_devices.is_cdi_device(device)]
    ):
        fields.append(f"container.devices ({', '.join(cdi)}: the engine does not support CDI, or CDI is disabled)")
    if fields:
        raise Unsupported(DRIVER, tuple(sorted(set(fields))))
    if not container.image:
        raise Rejected("the docker driver needs an image")
    for device in (*container.devices, *bundle.devices):
        docker_devices.parse_device(device)
    if engine.no_gpus and any(
        device.startswith(docker_devices.GPUS) for device in (*container.devices, *bundle.devices)
    ):
        raise Rejected(docker_devices.add_gpu_hint_to_error(engine.no_gpus))
    docker_devices.security_options(container.privileges)
    if bundle.ports and get_primary_network(bundle) == "none":
        raise Rejected("a task without a network cannot publish ports")


def _unsupported_fields(task: TaskSpec, container: ContainerSpec, engine: EngineFeatures) -> Iterator[str]:
    """Yield the fields that this engine would ignore because its kernel doesn't support them."""
    if task.resources.swap_bytes is not None and not engine.swap:
        yield "resources.swap_bytes"
    if task.resources.memory_swappiness is not None and not engine.swappiness:
        yield "resources.memory_swappiness"
    if "selinux" not in engine.security:
        for name in ("selinux_level", "selinux_role", "selinux_type", "selinux_user"):
            if getattr(container.privileges, name):
                yield f"container.privileges.{name}"
    if "apparmor" not in engine.security and container.privileges.apparmor_mode not in docker_devices.NO_PROFILE:
        yield "container.privileges.apparmor_mode"
    for index, config in enumerate(container.configs):
        if config.target is None:
            yield f"container.configs[{index}] (without a target)"


def build_container_config(
    bundle: TaskBundle,
    *,
    addr: str,
    files: Mapping[str, Path],
    hidden: Collection[str] = (),
    note: str = "",
    engine: EngineFeatures = DEFAULT_FEATURES,
) -> Json:
    """Return the body of the engine's create request.

    ``files`` maps container paths to host files, which are mounted read-only. ``note`` is a note for users, such as the
    image that a tag resolved to. The ``hidden`` ports, such as ``80/tcp``, are bound to loopback instead of ``addr``.
    """
    container = substitute_ports_in_spec(bundle.container, container_ports_by_name(bundle))
    devices = (*container.devices, *(device for device in bundle.devices if device not in container.devices))
    bindings = _build_port_bindings(bundle, addr, hidden)
    notes = {IMAGE_LABEL: note, LOOPBACK_LABEL: ",".join(sorted(hidden))}
    config: Json = {
        "Image": container.image,
        "Entrypoint": list(container.command) or None,
        "Cmd": list(container.args) or None,
        "Env": [
            *(f"{key}={value}" for key, value in build_resource_env_vars(bundle.task.generic).items()),
            *(f"{key}={value}" for key, value in build_container_socket_env_vars(bundle).items()),
            *container.env,
            *decode_secret_env_vars(bundle, container_ports_by_name(bundle)),
        ],
        "Labels": {**container.labels, **_build_container_labels(bundle), **{k: v for k, v in notes.items() if v}},
        "Hostname": container.hostname,
        "WorkingDir": container.dir,
        "User": container.user,
        "Tty": container.tty,
        "OpenStdin": container.open_stdin,
        "ExposedPorts": {key: {} for key in bindings},
        "HostConfig": {
            **_build_host_config(bundle.spec.task, container, devices, get_primary_network(bundle), bindings),
            **_build_mounts_and_binds(container.mounts, {**files, **build_container_socket_mounts(bundle)}, engine.api),
            **_build_log_config(bundle, engine),
            **({} if bundle.overlay is None else {"Dns": list(bundle.overlay.name_servers)}),
        },
    }
    if bundle.attachments:
        # Attach only the first network at creation, because older engines accept only one here. The driver connects the
        # other networks before it starts the container.
        first = bundle.attachments[0]
        config["NetworkingConfig"] = {
            "EndpointsConfig": {to_engine_network_name(first.network.id): build_endpoint_config(first)}
        }
    if container.stop_signal:
        config["StopSignal"] = container.stop_signal
    if container.health_check is not None:
        config["Healthcheck"] = _build_health_check_config(container.health_check)
    return config


def _build_health_check_config(check: HealthCheck) -> Json:
    """Return the health check configuration for the engine: a command, or the timing for the image's own check.

    The engine runs only command checks, and then displays the container's health. The agent runs all other kinds of
    checks. The agent also runs command checks until they first pass, because the engine delays its first probe.
    """
    if check.test and check.test[0] not in _ENGINE_CHECK_TYPES:
        return {"Test": ["NONE"]}
    given = get_non_default_fields(check)
    config: Json = {"Test": list(check.test)} if check.test else {}
    config |= {key: round(getattr(check, name) * 1e9) for name, key in _HEALTH_TIMES.items() if name in given}
    if "retries" in given:
        config["Retries"] = check.retries
    return config


def build_resolv_conf(bundle: TaskBundle, domains: Iterable[str]) -> str:
    """Return the ``resolv.conf`` for a task that is only on overlay networks, and otherwise an empty string.

    The file bypasses the engine's embedded DNS server, whose results would differ between nodes: it knows only this
    node's containers, and it doesn't forward short names if ``ndots`` is set. A task that is also on one of the
    engine's local networks must use the embedded server, because no other server can resolve the containers on those
    networks.
    """
    container = bundle.container
    is_taken = any(mount.target == RESOLVER for mount in container.mounts)
    if bundle.overlay is None or is_taken or not all(map(is_overlay, bundle.attachments)):
        return ""
    return render_resolv_conf(bundle.overlay.name_servers, container.dns_search or domains, container.dns_options)


def _build_port_bindings(bundle: TaskBundle, addr: str, hidden: Collection[str]) -> dict[str, list[Json]]:
    """Return the host ports of each container port.

    A host-mode port listens on all addresses, as in Docker, unless it has the ``address`` option. A port that only the
    gateways use listens on ``addr``, because a node without a firewall would expose it on every other address too.
    """
    shared = {format_port_and_protocol(need) for need in bundle.ports if need.is_on_all_addresses}
    found: dict[str, dict[tuple[str, int] | None, Json]] = {}
    for need in bundle.ports:
        key, number = format_port_and_protocol(need), str(need.fixed_port or "")
        bindings = found.setdefault(key, {})
        if need.publish_mode is PublishMode.HOST:
            for host in need.addresses or ("",):
                bindings[host, need.fixed_port] = {"HostIp": host, "HostPort": number}
        elif key not in shared:
            bindings[None] = {"HostIp": LOOPBACK if key in hidden else addr, "HostPort": number}
    return {key: list(each.values()) for key, each in found.items()}


def _build_host_config(
    task: TaskSpec,
    container: ContainerSpec,
    devices: tuple[str, ...],
    network: str,
    bindings: Mapping[str, list[Json]],
) -> Json:
    config: Json = {
        "NetworkMode": network,
        "RestartPolicy": {"Name": "no"},
        "Privileged": container.privileged,
        "CapAdd": list(container.capability_add),
        "CapDrop": list(container.capability_drop),
        "GroupAdd": list(container.groups),
        "ReadonlyRootfs": container.read_only,
        "Sysctls": container.sysctls,
        "Ulimits": [{"Name": each.name, "Soft": each.soft, "Hard": each.hard} for each in container.ulimits],
        "OomScoreAdj": container.oom_score_adj,
        "ShmSize": container.shm_size_bytes,
        "ExtraHosts": [_format_extra_host(line) for line in container.hosts],
        "Dns": list(container.nameservers),
        "DnsSearch": list(container.dns_search),
        "DnsOptions": list(container.dns_options),
        **_build_resource_limits(task),
    }
    if network != "host":
        config["PortBindings"] = bindings
    if container.init is not None:
        config["Init"] = container.init
    if container.pids_limit:
        config["PidsLimit"] = container.pids_limit
    if container.privileges != Privileges():
        config["SecurityOpt"] = docker_devices.security_options(container.privileges)
    if devices:
        config |= docker_devices.build_device_config(devices)
    return config


def _build_log_config(bundle: TaskBundle, engine: EngineFeatures) -> Json:
    """Return the log configuration from the service's log driver, or else the cluster's, or else the engine's default.

    Options without a driver are assumed to be for file-based logs, the most common setup.
    """
    own, default = bundle.spec.task.log_driver, bundle.task.log_driver
    driver = own if own.name else default
    if own.options and not own.name and not ignored_log_options_note(bundle, engine):
        default = default or DriverConfig(name=engine.log_driver)
        driver = DriverConfig(name=default.name, options={**default.options, **own.options})
    return {} if driver is None else {"LogConfig": {"Type": driver.name, "Config": driver.options}}


def ignored_log_options_note(bundle: TaskBundle, engine: EngineFeatures) -> str:
    """Return a note if log options are ignored because they name no driver and the default driver isn't file-based."""
    own = bundle.spec.task.log_driver
    default = engine.log_driver if bundle.task.log_driver is None else bundle.task.log_driver.name
    if own.name or not own.options or default in LOG_FILES:
        return ""
    return (
        f"log options {', '.join(sorted(own.options))} are ignored: they specify no driver, and the default "
        f"driver is {default}"
    )


def _build_resource_limits(task: TaskSpec) -> Json:
    limits, reservations = task.resources.limits, task.resources.reservations
    config: Json = {
        "NanoCpus": limits.nano_cpus,
        "Memory": limits.memory_bytes,
        "MemoryReservation": reservations.memory_bytes,
    }
    if task.resources.swap_bytes is not None:
        unlimited = task.resources.swap_bytes < 0 or not limits.memory_bytes
        config["MemorySwap"] = -1 if unlimited else limits.memory_bytes + task.resources.swap_bytes
    if task.resources.memory_swappiness is not None:
        config["MemorySwappiness"] = task.resources.memory_swappiness
    return config


def _build_mounts_and_binds(mounts: tuple[Mount, ...], files: Mapping[str, Path], api: ApiVersion) -> Json:
    """Return the mount configuration.

    If the engine doesn't create missing mount sources, mounts whose source may need to be created are passed as binds.
    """
    as_binds = [
        each
        for each in mounts
        if api < CREATES_SOURCES and should_create_bind_source(each) and _can_use_bind_string(each)
    ]
    as_tmpfs = [each for each in mounts if _needs_tmpfs_string(each, api)]
    others = [_build_mount_entry(each) for each in mounts if each not in (*as_binds, *as_tmpfs)]
    config: Json = {
        "Mounts": [*others, *(_build_file_bind_mount(path, source) for path, source in sorted(files.items()))]
    }
    if as_tmpfs:
        config["Tmpfs"] = {each.target: _format_tmpfs_string(each) for each in as_tmpfs}
    return {**config, "Binds": list(map(_format_bind_string, as_binds))} if as_binds else config


def _needs_tmpfs_string(mount: Mount, api: ApiVersion) -> bool:
    """Return whether the engine accepts a mount's options only in the format of ``docker run --tmpfs``.

    That format also accepts options such as ``suid`` and ``dev``, which an operator must not be able to set.
    """
    return mount.type is MountType.TMPFS and mount.tmpfs_options == "exec" and api < _MIN_API_VERSION["tmpfs_options"]


def _format_tmpfs_string(mount: Mount) -> str:
    size, mode = mount.tmpfs_size_bytes, mount.tmpfs_mode
    options = (
        "ro" if mount.read_only else "rw",
        "exec",
        f"size={size}" if size else "",
        f"mode={mode:o}" if mode else "",
    )
    return ",".join(filter(None, options))


def _can_use_bind_string(mount: Mount) -> bool:
    return mount.type is MountType.BIND and not mount.non_recursive and ":" not in mount.source + mount.target


def _format_bind_string(mount: Mount) -> str:
    options = ("ro" if mount.read_only else "rw", mount.propagation, mount.consistency)
    return f"{mount.source}:{mount.target}:{','.join(filter(None, options))}"


def _build_mount_entry(mount: Mount) -> Json:
    config: Json = {
        "Type": mount.type.value,
        "Source": mount.source,
        "Target": mount.target,
        "ReadOnly": mount.read_only,
        "Consistency": mount.consistency,
    }
    options: Json
    match mount.type:
        case MountType.BIND:
            config["BindOptions"] = {
                "Propagation": mount.propagation,
                "NonRecursive": mount.non_recursive,
                "CreateMountpoint": should_create_bind_source(mount),
                "ReadOnlyNonRecursive": mount.read_only_non_recursive,
                "ReadOnlyForceRecursive": mount.read_only_force_recursive,
            }
        case MountType.VOLUME:
            options = {"NoCopy": mount.no_copy, "Labels": mount.labels}
            if mount.subpath:
                options["Subpath"] = mount.subpath
            if mount.volume_driver or mount.volume_driver_options:
                options["DriverConfig"] = {"Name": mount.volume_driver, "Options": mount.volume_driver_options}
            config["VolumeOptions"] = options
        case MountType.TMPFS:
            options = {"SizeBytes": mount.tmpfs_size_bytes, "Mode": mount.tmpfs_mode}
            if mount.tmpfs_options:
                # Each entry is name or name=value, as for mount(8). The engine expects lists of one or two items.
                options["Options"] = [entry.split("=", 1) for entry in mount.tmpfs_options.split(",")]
            config["TmpfsOptions"] = options
        case _:
            raise AssertionError(f"internal error: validation should have rejected the {mount.type} mount")
    return config


def _build_file_bind_mount(path: str, source: Path) -> Json:
    # Keep resolv.conf writable, as the engine's own is, for applications that modify it.
    return {"Type": "bind", "Source": str(source), "Target": path, "ReadOnly": path != RESOLVER}


def _build_container_labels(bundle: TaskBundle) -> dict[str, str]:
    """Return the labels that identify a task's container, and the SwarmKit labels that other tools expect."""
    facts = {
        "task.id": bundle.id,
        "task.name": bundle.name,
        "node.id": bundle.node.id,
        "service.id": bundle.task.service_id,
        "service.name": bundle.spec.annotations.name,
    }
    swarm = {f"com.docker.swarm.{key}": value for key, value in facts.items()}
    swarm["com.docker.swarm.task"] = ""  # This label has no value. Its presence marks the container as a task.
    return {**swarm, **{f"{LABEL}{key}": value for key, value in facts.items()}}


def _format_extra_host(line: str) -> str:
    """Convert a hosts file line (``address name``) to the engine's ``name:address`` form, which is also accepted as
    input.
    """
    address, _, name = line.partition(" ")
    return f"{name.split()[0]}:{address}" if name.strip() else line


def get_primary_network(bundle: TaskBundle) -> str:
    """Return the engine network that a task is on, or the first one if there are several."""
    if bundle.spec.task.networks:
        return to_engine_network_name(bundle.spec.task.networks[0].target)
    return str(read_options(DRIVER, OPTIONS, bundle.spec.task.driver_options)["network"])


def container_ports_by_name(bundle: TaskBundle) -> dict[str, int]:
    """Return the ports that the task listens on. Inside a container, these are the target ports."""
    numbers = {need.name: need.target_port for need in reversed(bundle.ports)}
    if bundle.ports:
        numbers[""] = bundle.ports[0].target_port
    return numbers
