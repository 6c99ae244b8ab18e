"""Builds this node's description from host properties, settings, and the capabilities that each driver reports."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmbus import VERSION
from swarmbus.kit.errors import Problem, reject
from swarmbus.kit.model.networking.engine_names import GLIBC_LABEL, normalize_architecture
from swarmbus.kit.model.objects import EngineDescription, NodeDescription
from swarmbus.kit.model.specs import GenericResource, Platform, Resources
from swarmbus.kit.model.storage.volumes import VolumeDriverNode
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability

BUILTIN_ENGINE = EngineDescription(name="swarmbus", version=VERSION)
"""The engine that is reported for a node without a container engine."""


class HostFacts(Struct, frozen=True, kw_only=True):
    hostname: str
    architecture: str
    os: str
    nano_cpus: int
    memory_bytes: int
    glibc: str = ""
    """The version of glibc, or empty if the host has another C library."""
    routes: tuple[str, ...] = ()
    """The destinations of the host's IPv4 routes, in CIDR notation."""


class DriverFacts(Struct, frozen=True, kw_only=True):
    is_available: bool = True
    """Whether the driver can currently run tasks."""
    generic: tuple[GenericResource, ...] = ()
    unenforced: tuple[str, ...] = ()
    engine: EngineDescription | None = None
    can_confine: bool = False
    """Whether the driver can run confined native processes, if the node supports overlay networks."""
    can_build: bool = False


def get_host_platform(host: HostFacts) -> Platform:
    """Return the platform using SwarmKit's names, such as x86_64, aarch64, and linux."""
    return Platform(architecture=normalize_architecture(host.architecture), os=host.os.lower())


def describe_node(
    host: HostFacts,
    generic: tuple[GenericResource, ...],
    drivers: Mapping[str, DriverFacts],
    volume_drivers: tuple[VolumeDriverNode, ...] = (),
    *,
    has_overlay: bool = False,
    has_firewall: bool = False,
) -> NodeDescription:
    """Return the node's description. ``drivers`` has all loaded drivers by name. The result is deterministic."""
    ordered = sorted(drivers.items())
    engines = [facts.engine for _, facts in ordered if facts.engine is not None]
    engine = engines[0] if engines else BUILTIN_ENGINE
    if "process" in drivers:
        engine = replace(engine, labels={**engine.labels, GLIBC_LABEL: host.glibc or "none"})
    depends_on_host = {
        NodeCapability.OVERLAY: has_overlay,
        NodeCapability.CONFINEMENT: has_overlay and any(facts.can_confine for _, facts in ordered),
        NodeCapability.BUILDS: has_overlay and any(facts.can_build for _, facts in ordered),
        NodeCapability.RUNTIMES: "process" in drivers and bool(host.glibc),
        NodeCapability.APP_PACKAGES: "process" in drivers and bool(host.glibc),
        NodeCapability.TASK_FIREWALL: has_firewall,
    }
    capabilities = frozenset(each for each in NodeCapability if depends_on_host.get(each, True))
    description = NodeDescription(
        hostname=host.hostname,
        platform=get_host_platform(host),
        resources=Resources(
            nano_cpus=host.nano_cpus,
            memory_bytes=host.memory_bytes,
            generic=_merge_resources((generic, *(facts.generic for _, facts in ordered))),
        ),
        engine=engine,
        drivers=tuple(name for name, facts in ordered if facts.is_available),
        unenforced=tuple(f"{name}.{limit}" for name, facts in ordered for limit in sorted(facts.unenforced)),
        volume_drivers=volume_drivers,
    )
    return CAPABILITIES.add(description, capabilities)


def parse_generic_resources(entries: Iterable[str]) -> tuple[GenericResource, ...]:
    """Parse ``KIND=AMOUNT`` and ``KIND=name`` entries. Raises InvalidArgument, which lists every error."""
    counts: dict[str, int] = {}
    names: dict[str, list[str]] = {}
    problems: list[Problem] = []
    for index, entry in enumerate(entries):
        kind, _, value = (part.strip() for part in entry.partition("="))
        path = f"generic_resources.{index}"
        if not kind or not value:
            problems.append(Problem(path=path, reason="must have the form KIND=AMOUNT or KIND=name", value=entry))
        elif not value.isdecimal():
            names.setdefault(kind, []).append(value)
        elif kind in counts:
            problems.append(Problem(path=path, reason=f"must specify an amount for {kind} only once", value=entry))
        else:
            counts[kind] = int(value)
    problems += [
        Problem(path="generic_resources", reason=f"must not specify both an amount and names for {kind}")
        for kind in sorted(counts.keys() & names.keys())
    ]
    reject(problems)
    counted = [GenericResource(kind=kind, count=count) for kind, count in counts.items()]
    named = [GenericResource(kind=kind, names=tuple(dict.fromkeys(values))) for kind, values in names.items()]
    return tuple(sorted((*counted, *named), key=lambda resource: resource.kind))


def _merge_resources(groups: Iterable[tuple[GenericResource, ...]]) -> tuple[GenericResource, ...]:
    """Merge groups of resources. If a kind appears more than once, the first occurrence wins."""
    found: dict[str, GenericResource] = {}
    for group in groups:
        for resource in group:
            found.setdefault(resource.kind, resource)
    return tuple(sorted(found.values(), key=lambda resource: resource.kind))
