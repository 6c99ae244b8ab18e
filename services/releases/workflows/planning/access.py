"""Lists what a stack uses or exposes outside itself, so that a user can review a repository's plan.

Invariant: the list has only names, never a variable's value or a file's content.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from ipaddress import ip_address

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import NotFound, PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.attachments import without_attachments
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.security.claims import Claims
from swarmbus.kit.model.security.host_volumes import list_host_volumes
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_engine
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.isolation import PROCESS_ISOLATION
from swarmbus.releases.workflows.planning.plan import Access, DeploymentPlan
from swarmbus.spec.stack.file import StackFile

_Item = tuple[str, str]
"""The kind and the name of an ``Access``."""


async def with_access(client: Client, plan: DeploymentPlan, file: StackFile) -> DeploymentPlan:
    """Return the plan with its access. That is new unless the service has it now, or the last deployment read it."""
    claims = [Claims(step.spec) for step in plan.steps if step.spec]
    has_networks, has_volumes = any(x.spec.task.networks for x in claims), any(x.volumes for x in claims)
    networks: dict[str, str] = {each.id: each.name for each in await client.networks.list()} if has_networks else {}
    host_volumes = list_host_volumes(await client.nodes.list() if has_volumes else ())

    def list_items(spec: ServiceSpec | None) -> list[_Item]:
        if spec is None:
            return []
        hosts = (("host access", each) for each in _list_host_access(spec, host_volumes))
        return [*hosts, *_list_external_objects(spec, file, networks), *_list_public_ports(spec)]

    changes = [(step.name, list_items(step.old), list_items(step.spec)) for step in plan.steps]
    # Of a provided service, such as a database, the file chooses only whether the port is public.
    for spec in file.provided_objects:
        if isinstance(spec, ServiceSpec) and (ports := list(_list_public_ports(spec))):
            current = await client.services.list(Filters(names=(spec.annotations.name,)))
            changes.append((spec.annotations.name, [*_list_public_ports(each.spec) for each in current], ports))
    users = group_values(
        ((item, item not in before), service) for service, before, after in changes for item in dict.fromkeys(after)
    )
    if inputs := hash_inputs(file):
        # The plan has the result of every input, except that of a Docker build.
        is_same = plan.has_no_changes and all(each.is_directory for each in file.built.values())
        known = tuple(inputs) if is_same else await _fetch_known_inputs(client, plan.stack)
        users |= {(item, digest not in known): [] for digest, item in inputs.items()}
    access = (
        Access(kind=kind, name=name, services=tuple(x), is_new=is_new) for ((kind, name), is_new), x in users.items()
    )
    return replace(plan, access=tuple(access))


def hash_inputs(file: StackFile) -> dict[str, _Item]:
    """Return what a stack takes from the deployer's computer, by the digest that its release stores."""
    items = [*(("outside file", x) for x in file.outside_paths), *(("shell variable", x) for x in file.shell_variables)]
    return {sha256(repr(each).encode()).hexdigest()[:32]: each for each in items}


async def _fetch_known_inputs(client: Client, stack: str) -> tuple[str, ...]:
    """Return the inputs of the last deployment. For an admin, an operator's deployment doesn't count."""
    with suppress(NotFound, PermissionDenied):
        for release in reversed(await client.releases.list(stack)):
            if not (release.is_partial or release.restores):
                reply = await client.releases.get(stack, release.number)
                if reply.plan is not None and not reply.untrusted_author:
                    return reply.plan.input_digests
    return ()


def _list_host_access(spec: ServiceSpec, host_volumes: Container[VolumeKey]) -> Iterator[str]:
    """Yield the settings with their values, so that a wider use of the same setting is new."""
    claims, task, container = Claims(spec), spec.task, spec.task.container
    yield from (each for each in claims.host_access if each not in {"capability add", "devices", "isolation"})
    yield from (f"capability {each}" for each in container.capability_add)
    yield from (f"device {each}" for each in container.devices)
    if task.driver_options.get("network") == "host":
        yield "host network"
    if not is_confined(task) and container.isolation not in {"", "default", PROCESS_ISOLATION}:
        yield f"isolation {container.isolation}"
    if task.driver == "process" and not is_confined(task):
        if container.user:
            yield f"user {container.user}"
        yield from (f"group {each}" for each in container.groups)
    for mount in container.mounts:
        if mount.type is MountType.BIND and not mount.read_only:
            yield f"writes to {mount.source}"
        elif (device := mount.volume_driver_options.get("device", "")).startswith("/"):
            yield f"device {device}"
        elif VolumeKey(engine=get_volume_engine(task.driver), name=mount.source) in host_volumes:
            yield f"host volume {mount.source}"


def _list_external_objects(spec: ServiceSpec, file: StackFile, networks: Mapping[str, str]) -> Iterator[_Item]:
    """Yield the objects that are declared as external, or that a ``name`` key places outside the stack."""
    claims = Claims(without_attachments(spec))
    declared = {(each.noun, each.name) for each in file.payloads if each.data is None}
    declared |= {("network", each.name) for each in file.networks if each.spec is None}
    declared |= {("volume", each.name) for each in file.volumes if each.external}
    used: set[_Item] = {
        (each.kind, networks.get(each.name, each.name))
        for each in claims.references
        if each.kind != "service" and not (each.option == "tls" and each.name.lower() in claims.certificate_orders)
    }
    for kind, name in sorted(used | {("volume", each.source) for each in claims.volumes}):
        if (kind, name) in declared or not name.startswith(f"{file.name}_"):
            yield f"external {kind}", name


def _list_public_ports(spec: ServiceSpec) -> Iterator[_Item]:
    for port in Claims(spec).ports:
        ingress = port.ingress
        if not ingress.addresses or not all(map(_is_loopback, ingress.addresses)):
            number = f"{port.published_port or 'auto'}:{port.target_port}/{port.protocol.value}"
            hosts = (*(ingress.http.hosts if ingress.http else ()), *ingress.sni)
            yield from (("public port", f"{number} for {host}" if host else number) for host in hosts or ("",))


def _is_loopback(address: str) -> bool:
    with suppress(ValueError):
        return ip_address(address).is_loopback
    return False
