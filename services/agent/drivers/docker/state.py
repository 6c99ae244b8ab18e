"""Typed models of Docker Engine's responses about the engine and its containers.

The docker driver uses this module, which does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Final

import msgspec

from swarmbus.agent.core.driver_results import exit_from_code
from swarmbus.agent.core.ports import PortNeed
from swarmbus.agent.core.probes import format_probe_failure
from swarmbus.agent.drivers.api import Exit, Stats
from swarmbus.agent.drivers.docker.image_rules import EngineImage, normalize_name
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.messages.session import PortAccess
from swarmbus.kit.model.networking.engine_names import BUILD_LABEL
from swarmbus.kit.model.networking.ingress import ANY_ADDRESSES
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.model.storage.local_volumes import is_stored_on_node
from swarmbus.kit.model.syntax.image_names import short_digest
from swarmbus.kit.runtime.host.local_address import LOOPBACK

LOOPBACK_LABEL: Final = "swarmbus.loopback-ports"
"""The container's ports that are bound to loopback although the node has another address."""
LOCAL: Final = "local"
"""The engine's built-in volume driver."""
ANONYMOUS: Final = "com.docker.volume.anonymous"
"""The label that Engine 24 and later set on anonymous volumes."""
_NO_NAME: Final = ("<none>", "moby-dangling@")
"""The prefixes of the placeholders that engines list for an image without a name."""
ANONYMOUS_VOLUME: Final = re.compile("[0-9a-f]{64}")
"""Matches the names that the engine generates for anonymous volumes."""


class DiscoveredDevice(msgspec.Struct, frozen=True):
    """A device that the engine can assign to containers by name."""

    id: str = msgspec.field(default="", name="ID")


class ContainerdInfo(msgspec.Struct, frozen=True):
    address: str = msgspec.field(default="", name="Address")
    namespaces: dict[str, str] = msgspec.field(default_factory=dict, name="Namespaces")


class EngineInfo(msgspec.Struct, frozen=True):
    id: str = msgspec.field(default="", name="ID")
    version: str = msgspec.field(default="", name="ServerVersion")
    labels: list[str] | None = msgspec.field(default=None, name="Labels")
    storage: str = msgspec.field(default="", name="Driver")
    root: str = msgspec.field(default="", name="DockerRootDir")
    log_driver: str = msgspec.field(default="json-file", name="LoggingDriver")
    live_restore: bool = msgspec.field(default=False, name="LiveRestoreEnabled")
    memory_limit: bool = msgspec.field(default=True, name="MemoryLimit")
    cpu_quota: bool = msgspec.field(default=True, name="CpuCfsQuota")
    pids_limit: bool = msgspec.field(default=True, name="PidsLimit")
    swap_limit: bool = msgspec.field(default=True, name="SwapLimit")
    cgroup_version: str = msgspec.field(default="", name="CgroupVersion")
    security: list[str] | None = msgspec.field(default=None, name="SecurityOptions")
    plugins: dict[str, list[str] | None] = msgspec.field(default_factory=dict, name="Plugins")
    https_proxy: str = msgspec.field(default="", name="HttpsProxy")
    cdi_dirs: list[str] | None = msgspec.field(default=None, name="CDISpecDirs")
    """The directories that the engine searches for CDI devices. Empty if CDI is disabled."""
    found_devices: list[DiscoveredDevice] | None = msgspec.field(default=None, name="DiscoveredDevices")
    """The CDI devices that the engine has discovered. Only API version 1.50 and later report them."""
    storage_status: list[list[str]] | None = msgspec.field(default=None, name="DriverStatus")
    containerd: ContainerdInfo = msgspec.field(default_factory=ContainerdInfo, name="Containerd")
    """Only API version 1.46 and later report it."""

    @property
    def uses_containerd_store(self) -> bool:
        return ["driver-type", "io.containerd.snapshotter.v1"] in (self.storage_status or ())

    @property
    def devices(self) -> frozenset[str]:
        return frozenset(each.id for each in self.found_devices or ())


class ImageIdentity(msgspec.Struct, frozen=True):
    pulls: list[object] | None = msgspec.field(default=None, name="Pull")


class LocalImage(msgspec.Struct, frozen=True):
    id: str = msgspec.field(name="Id")
    digests: list[str] | None = msgspec.field(default=None, name="RepoDigests")
    """``REPOSITORY@DIGEST`` for each registry that the image was pulled from or pushed to."""
    identity: ImageIdentity | None = msgspec.field(default=None, name="Identity")

    def display_digest(self, repository: str) -> str:
        """Return a short digest that identifies the image.

        The digest is the same on every node that pulled the image from the same registry.
        """
        digests = {each.partition("@")[0]: each.partition("@")[2] for each in self.digests or ()}
        digest = digests.get(repository) or next(iter(digests.values()), self.id)
        return short_digest(digest)


class ImageSummary(msgspec.Struct, frozen=True):
    id: str = msgspec.field(name="Id")
    tags: list[str] | None = msgspec.field(default=None, name="RepoTags")
    digests: list[str] | None = msgspec.field(default=None, name="RepoDigests")

    @property
    def names(self) -> frozenset[str]:
        listed = (*(self.tags or ()), *(self.digests or ()))
        return frozenset(normalize_name(each) for each in listed if not each.startswith(_NO_NAME))


class _ImageLayers(msgspec.Struct, frozen=True):
    layers: tuple[str, ...] | None = msgspec.field(default=None, name="Layers")


class InspectedImage(ImageSummary, frozen=True):
    parent: str = msgspec.field(default="", name="Parent")
    created_at: str = msgspec.field(default="", name="Created")
    size: int = msgspec.field(default=0, name="Size")
    config: ContainerConfig | None = msgspec.field(default=None, name="Config")
    root: _ImageLayers = msgspec.field(default=_ImageLayers(), name="RootFS")

    def to_engine_image(self) -> EngineImage:
        return EngineImage(
            id=self.id,
            names=self.names,
            parent=self.parent,
            layers=self.root.layers or (),
            created_at=parse_engine_timestamp(self.created_at),
            built_as=((self.config or ContainerConfig()).labels or {}).get(BUILD_LABEL, ""),
            size_bytes=self.size,
        )


class LocalVolume(msgspec.Struct, frozen=True):
    """A volume in the engine."""

    name: str = msgspec.field(default="", name="Name")
    driver: str = msgspec.field(default="", name="Driver")
    options: dict[str, str] | None = msgspec.field(default=None, name="Options")
    labels: dict[str, str] | None = msgspec.field(default=None, name="Labels")
    path: str = msgspec.field(default="", name="Mountpoint")
    created_at: str = msgspec.field(default="", name="CreatedAt")

    @property
    def is_persistent(self) -> bool:
        """Whether the volume is named and stored on this node. Other volumes are removed with their container."""
        is_anonymous = ANONYMOUS in (self.labels or {}) or ANONYMOUS_VOLUME.fullmatch(self.name) is not None
        return is_stored_on_node(self.driver, self.options or {}) and not is_anonymous

    def describe_mismatched_settings(self, driver: str, options: Mapping[str, str]) -> str:
        """Return the names of the settings in which this existing volume differs from those that a mount requests.

        The values are omitted because they may be passwords. Options are compared only for the engine's local volume
        driver, because no other driver stores them as they were given.
        """
        if (driver or LOCAL) != LOCAL:
            return f"driver {self.driver}" if self.driver == LOCAL else ""
        existing = self.options or {}
        names = sorted(name for name in {*existing, *options} if existing.get(name) != options.get(name))
        return ", ".join(names) if self.driver == LOCAL else f"driver {self.driver}"


class _ManifestDescriptor(msgspec.Struct, frozen=True):
    digest: str
    media_type: str = msgspec.field(default="", name="mediaType")
    size: int = 0


class ImageDistributionInfo(msgspec.Struct, frozen=True):
    """A registry's description of an image, as returned by the engine."""

    descriptor: _ManifestDescriptor = msgspec.field(name="Descriptor")
    platforms: list[Platform] | None = msgspec.field(default=None, name="Platforms")

    def to_registry_image(self) -> RegistryImage:
        return RegistryImage(
            digest=self.descriptor.digest,
            media_type=self.descriptor.media_type,
            size_bytes=self.descriptor.size,
            platforms=tuple(self.platforms or ()),
        )


class MountPoint(msgspec.Struct, frozen=True):
    """A container's mount, including one from ``--volumes-from``. Only a volume has a name."""

    name: str = msgspec.field(default="", name="Name")
    source: str = msgspec.field(default="", name="Source")
    destination: str = msgspec.field(default="", name="Destination")
    is_writable: bool = msgspec.field(default=True, name="RW")


class ContainerSummary(msgspec.Struct, frozen=True):
    id: str = msgspec.field(name="Id")
    state: str = msgspec.field(default="", name="State")
    labels: dict[str, str] = msgspec.field(default_factory=dict, name="Labels")
    names: list[str] = msgspec.field(default_factory=list, name="Names")
    status: str = msgspec.field(default="", name="Status")
    """Human-readable status: the time in the current state, and the health in parentheses."""
    mounts: list[MountPoint] | None = msgspec.field(default=None, name="Mounts")
    image_id: str = msgspec.field(default="", name="ImageID")

    @property
    def name(self) -> str:
        return self.names[0].lstrip("/") if self.names else ""

    @property
    def state_and_health(self) -> str:
        """The container's state and health as one string, for detecting changes."""
        return f"{self.state} {self.status.partition('(')[2] if self.state == 'running' else ''}"


class ExecState(msgspec.Struct, frozen=True):
    running: bool = msgspec.field(default=False, name="Running")
    exit_code: int | None = msgspec.field(default=None, name="ExitCode")
    pid: int = msgspec.field(default=0, name="Pid")
    """The process ID on the host, or 0 until the process has started."""


class HostPortBinding(msgspec.Struct, frozen=True):
    """The host address and port to which a container's port is bound."""

    ip: str = msgspec.field(default="", name="HostIp")
    port: str = msgspec.field(default="", name="HostPort")


class ProbeResult(msgspec.Struct, frozen=True):
    """The result of one health check probe."""

    code: int = msgspec.field(default=0, name="ExitCode")
    output: str = msgspec.field(default="", name="Output")
    started_at: str = msgspec.field(default="", name="Start")


class ContainerHealth(msgspec.Struct, frozen=True):
    status: str = msgspec.field(default="", name="Status")
    results: tuple[ProbeResult, ...] | None = msgspec.field(default=None, name="Log")
    """The results of recent health check probes, oldest first."""


class ContainerState(msgspec.Struct, frozen=True):
    status: str = msgspec.field(default="", name="Status")
    pid: int = msgspec.field(default=0, name="Pid")
    exit_code: int = msgspec.field(default=0, name="ExitCode")
    oom_killed: bool = msgspec.field(default=False, name="OOMKilled")
    error: str = msgspec.field(default="", name="Error")
    started_at: str = msgspec.field(default="", name="StartedAt")
    finished_at: str = msgspec.field(default="", name="FinishedAt")
    health: ContainerHealth | None = msgspec.field(default=None, name="Health")


class ContainerConfig(msgspec.Struct, frozen=True):
    """The fields of a container's configuration that the driver reads."""

    labels: dict[str, str] | None = msgspec.field(default=None, name="Labels")
    stop_signal: str = msgspec.field(default="", name="StopSignal")
    tty: bool = msgspec.field(default=False, name="Tty")
    working_dir: str = msgspec.field(default="", name="WorkingDir")
    volumes: dict[str, object] | None = msgspec.field(default=None, name="Volumes")


class ContainerNetworkEndpoint(msgspec.Struct, frozen=True):
    """A container's attachment to a network."""

    address: str = msgspec.field(default="", name="IPAddress")
    ipv6_address: str = msgspec.field(default="", name="GlobalIPv6Address")
    mac_address: str = msgspec.field(default="", name="MacAddress")

    def list_addresses(self) -> list[str]:
        """Return the IP addresses, including the link-local one that the kernel derives from the MAC address."""
        found = [each for each in (self.address, self.ipv6_address) if each]
        if self.ipv6_address and (mac := self.mac_address.replace(":", "")):
            found.append(f"fe80::{int(mac[:4], 16) ^ 0x200:x}:{mac[4:6]}ff:fe{mac[6:8]}:{mac[8:]}")
        return found


class NetworkSettings(msgspec.Struct, frozen=True):
    ports: dict[str, list[HostPortBinding] | None] | None = msgspec.field(default=None, name="Ports")
    networks: dict[str, ContainerNetworkEndpoint] | None = msgspec.field(default=None, name="Networks")

    @property
    def address(self) -> str:
        """The address at which the node reaches the container, or empty if the container has none."""
        return next((each.address for _, each in sorted((self.networks or {}).items()) if each.address), "")


class ContainerLogConfig(msgspec.Struct, frozen=True):
    driver: str = msgspec.field(default="", name="Type")
    options: dict[str, str] | None = msgspec.field(default=None, name="Config")


class ContainerHostConfig(msgspec.Struct, frozen=True):
    log: ContainerLogConfig | None = msgspec.field(default=None, name="LogConfig")
    ports: dict[str, list[HostPortBinding] | None] | None = msgspec.field(default=None, name="PortBindings")


class InspectedContainer(msgspec.Struct, frozen=True):
    id: str = msgspec.field(name="Id")
    state: ContainerState = msgspec.field(name="State")
    config: ContainerConfig = msgspec.field(name="Config")
    network: NetworkSettings = msgspec.field(name="NetworkSettings")
    host_config: ContainerHostConfig = msgspec.field(default=ContainerHostConfig(), name="HostConfig")
    created: str = msgspec.field(default="", name="Created")
    mounts: tuple[MountPoint, ...] = msgspec.field(default=(), name="Mounts")

    @property
    def started(self) -> bool:
        return not self.state.started_at.startswith("0001-") and self.state.status not in {"created", ""}

    @property
    def ended(self) -> bool:
        return self.state.status in {"exited", "dead"}

    def is_hidden(self, key: str, binding: HostPortBinding) -> bool:
        """Return whether a binding of a port, such as ``80/tcp``, is on loopback to keep other hosts out."""
        return binding.ip == LOOPBACK and key in (self.config.labels or {}).get(LOOPBACK_LABEL, "").split(",")

    def contradicts(self, access: Mapping[str, PortAccess]) -> bool:
        """Return whether other hosts can connect to a restricted port, or can't connect to a listed one."""
        for key, bindings in (self.host_config.ports or {}).items():
            is_hidden = any(self.is_hidden(key, each) for each in bindings or ())
            if access.get(key) is (PortAccess.LISTED if is_hidden else PortAccess.RESTRICTED):
                return True
        return False

    def has_ports_on_other_address(self, addr: str, ports: tuple[PortNeed, ...]) -> bool:
        """Return whether the container has a host port on an address that is neither ``addr`` nor one of ``ports``."""
        bound = (self.host_config.ports or {}).items()
        hosts = {each.ip for key, bindings in bound for each in bindings or () if not self.is_hidden(key, each)}
        requested = {*need.addresses for need in ports}
        return bool(hosts - {"", addr, *ANY_ADDRESSES, *requested})

    @property
    def unhealthy(self) -> bool:
        return self.state.health is not None and self.state.health.status == "unhealthy"

    @property
    def unhealthy_reason(self) -> str:
        results = None if self.state.health is None else self.state.health.results
        return (
            f"unhealthy: {format_probe_failure(results[-1].code, results[-1].output)}"
            if results
            else "unhealthy container"
        )

    @property
    def has_health_check(self) -> bool:
        """Whether the engine runs a health check for the container."""
        return self.state.health is not None and self.state.health.status not in {"none", ""}

    @property
    def healthy(self) -> bool:
        return self.state.health is not None and self.state.health.status == "healthy"


def exit_status(container: InspectedContainer) -> Exit:
    """Return a container's exit status.

    The engine reports termination by signal n as exit code 128 + n. That value is kept as an exit code and isn't
    converted to a signal.
    """
    state = container.state
    return exit_from_code(
        state.exit_code,
        oom_killed=state.oom_killed,
        finished_at=parse_engine_timestamp(state.finished_at),
        message=f"task: {state.error}" if state.error else "",
    )


def parse_engine_timestamp(text: str) -> float:
    """Parse an engine timestamp into seconds since the epoch. Returns 0 for the zero time or an invalid value."""
    try:
        return max(0.0, datetime.fromisoformat(text).timestamp())
    except ValueError, OverflowError:
        return 0.0


def format_port_and_protocol(need: PortNeed) -> str:
    return f"{need.target_port}/{need.protocol.value}"


def build_port_statuses(
    ports: tuple[PortNeed, ...], container: InspectedContainer, *, host_network: bool, is_internal: bool = False
) -> tuple[PortStatus, ...]:
    """Return the address at which the gateway reaches each port.

    The engine binds no host ports for a container that has only internal networks (``is_internal``), so the gateway on
    its node connects to the container's own address.
    """
    bound = container.network.ports or {}
    found: list[PortStatus] = []
    routed = {format_port_and_protocol(need) for need in ports if need.publish_mode is PublishMode.INGRESS}
    # The gateways use the first status of a target port, and may be unable to reach a port's own address.
    for need in sorted(ports, key=lambda each: bool(each.addresses) and format_port_and_protocol(each) in routed):
        binding = _find_binding(need, ports, bound.get(format_port_and_protocol(need)) or [])
        status = partial(PortStatus, name=need.name, target_port=need.target_port, protocol=need.protocol.value)
        if host_network:
            found.append(status(port=need.target_port))
        elif binding is not None:
            is_on_own_address = binding.ip in need.addresses and binding.ip not in ANY_ADDRESSES
            is_on_own_address |= container.is_hidden(format_port_and_protocol(need), binding)
            found.append(status(port=int(binding.port), address=binding.ip if is_on_own_address else ""))
        elif is_internal and container.network.address and need.publish_mode is PublishMode.INGRESS:
            found.append(status(port=need.target_port, address=container.network.address))
    return tuple(found)


def _find_binding(
    need: PortNeed, ports: tuple[PortNeed, ...], bindings: list[HostPortBinding]
) -> HostPortBinding | None:
    """Return the binding that was created for a port, among those of its target."""
    others = {*each.addresses for each in ports} - {*need.addresses}
    return min(bindings, key=lambda each: (each.port != str(need.fixed_port), each.ip in others), default=None)


class _CpuUsage(msgspec.Struct, frozen=True):
    total: int = msgspec.field(default=0, name="total_usage")


class _CpuStats(msgspec.Struct, frozen=True):
    usage: _CpuUsage = msgspec.field(default=_CpuUsage(), name="cpu_usage")


class _MemoryStats(msgspec.Struct, frozen=True):
    usage: int = 0
    stats: dict[str, int] = {}


class _PidsStats(msgspec.Struct, frozen=True):
    current: int = 0


class ContainerStats(msgspec.Struct, frozen=True):
    """A container's resource usage, as reported by the engine."""

    cpu: _CpuStats = msgspec.field(default=_CpuStats(), name="cpu_stats")
    memory: _MemoryStats = msgspec.field(default=_MemoryStats(), name="memory_stats")
    pids: _PidsStats = msgspec.field(default=_PidsStats(), name="pids_stats")


def convert_container_stats(measured: ContainerStats) -> Stats:
    """Convert the engine's statistics. Memory that the kernel can reclaim immediately doesn't count as used."""
    cache = measured.memory.stats.get("total_inactive_file", measured.memory.stats.get("inactive_file", 0))
    return Stats(
        cpu_s=measured.cpu.usage.total / 1e9,
        memory_bytes=max(0, measured.memory.usage - cache),
        pids=measured.pids.current,
    )
