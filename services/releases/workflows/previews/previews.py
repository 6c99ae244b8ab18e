"""Turns a stack file into a preview environment, which runs alongside the original stack and expires (``--ttl``).

Object names derive from the stack name, so they differ from the original's. Any other conflict with the original is
either resolved here or rejected with a hint that shows the fix. This module does no I/O.

Invariants: a preview changes only its own objects, and every object that is created for it is labeled as part of the
preview.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import Problem, reject
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking import ingress, port_sharing
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Annotations, PortConfig, ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_reference_names
from swarmbus.kit.model.workloads import stack_expiry
from swarmbus.releases.workflows.rollout.backup_steps import BACKUP_KEY
from swarmbus.spec.stack.file import StackFile

_SLOT: Final = NodeId("\0")
"""A placeholder for the slot number in a volume name, which is substituted afterward."""
_PROXY_RULES: Final = "traefik."


def convert_to_preview(
    file: StackFile, others: Iterable[Service], existing_volumes: Iterable[VolumeKey], end: stack_expiry.StackEnd
) -> StackFile:
    """Return the stack file as a preview. Raises InvalidArgument listing every conflict with the original.

    ``others`` are the services of other stacks, and ``existing_volumes`` are the cluster's local volumes.
    """
    other_services = tuple(others)
    reject(
        (
            *_find_shared_name_problems(file),
            *(*find_hostname_conflicts(file.name, spec, other_services) for spec in file.services),
            *(*_find_proxy_rule_conflicts(file.name, spec, other_services) for spec in file.services),
        )
    )
    label = {stack_expiry.EXPIRY_LABEL: stack_expiry.expiry_label_value(file.name)}

    def with_preview_label(annotations: Annotations) -> Annotations:
        return replace(annotations, labels={**annotations.labels, **label})

    def to_preview_spec(spec: ServiceSpec) -> ServiceSpec:
        ports = tuple(_with_dynamic_port(port, spec.annotations.labels) for port in spec.endpoint.ports)
        annotations = with_preview_label(spec.annotations)
        return replace(spec, annotations=annotations, endpoint=replace(spec.endpoint, ports=ports))

    networks = tuple(
        each
        if each.spec is None
        else replace(each, spec=replace(each.spec, annotations=with_preview_label(each.spec.annotations)))
        for each in file.networks
    )
    return replace(
        file,
        services=tuple(map(to_preview_spec, file.services)),
        payloads=tuple(
            each if each.data is None else replace(each, labels={**each.labels, **label}) for each in file.payloads
        ),
        networks=networks,
        volumes=tuple(replace(each, settings={}) for each in file.volumes),
        remarks=(*file.remarks, *_list_preview_notices(file, other_services, frozenset(existing_volumes), end)),
    )


def find_preview_volumes(
    file: StackFile, existing_volumes: Iterable[VolumeKey], known: stack_expiry.StackEnd | None
) -> tuple[str, ...]:
    """Return the local volumes that expire with a preview: those that it already owns, and those that don't exist yet."""
    keys, before = frozenset(existing_volumes), () if known is None else known.volumes
    new = (each for each in _list_volume_names(file) if not _find_matching_volume_keys(file.name, each, keys))
    return tuple(dict.fromkeys((*before, *new)))


def _list_volume_names(file: StackFile) -> Iterator[str]:
    """Yield the volume names of a file's services, in the format of the expiry record."""
    external = {each.name for each in file.volumes if each.external}
    for spec in file.services:
        for mounted in list_slot_volume_mounts(spec, "", _SLOT):
            name = get_volume_reference_names(mounted.key)[1]
            if mounted.key.name not in external and stack_expiry.ANY_SLOT not in name and " " not in name:
                yield name.replace(_SLOT, stack_expiry.ANY_SLOT)


def _find_matching_volume_keys(stack: str, name: str, keys: Iterable[VolumeKey]) -> list[VolumeKey]:
    end = stack_expiry.StackEnd(stack=stack, at=0.0, volumes=(name,))
    return [key for key in keys if end.includes_volume(key)]


def _find_shared_name_problems(file: StackFile) -> Iterator[Problem]:
    """Yield a problem for each explicit object name that every preview would share with the original."""
    given = [("volume", each.name) for each in file.volumes if not each.external]
    given += [("network", each.name) for each in file.networks if each.spec is not None]
    given += [(each.noun, each.name) for each in file.payloads if each.data is not None]
    for noun, name in given:
        if not stack_expiry.has_stack_prefix(name, file.name):
            hint = f'set name: "${{{_suggest_env_variable_name(noun, name)}:-{name}}}" in the file, and deploy the preview with {_suggest_env_variable_name(noun, name)}={file.name}_{name}'
            reason = f"would be the same {noun} for the original and for {file.name}"
            yield Problem(path=f"{noun}s: name", reason=reason, value=name, hint=hint)


def _suggest_env_variable_name(noun: str, name: str) -> str:
    letters = "".join(each if each.isascii() and each.isalnum() else "_" for each in name)
    return f"{letters}_{noun}".upper().lstrip("_0123456789")


def find_hostname_conflicts(stack: str, spec: ServiceSpec, others: Iterable[Service]) -> Iterator[Problem]:
    """Yield a problem for each hostname that another service already serves."""
    labels = spec.annotations.labels
    for port in spec.endpoint.ports:
        mine = ingress.effective_port(port, labels)
        if not _routes_by_hostname(mine):
            continue
        for other in others:
            for held in other.spec.endpoint.ports:
                theirs = ingress.effective_port(held, other.spec.annotations.labels)
                if theirs.published_port != mine.published_port or not port_sharing.is_port_shareable(theirs):
                    continue
                same = ingress.get_routed_hostnames(mine.ingress) & ingress.get_routed_hostnames(theirs.ingress)
                if same and port_sharing.find_port_sharing_conflict(mine, theirs):
                    yield build_hostname_problem(stack, f"{spec.annotations.name}: ports", min(same), other.name)


def _find_proxy_rule_conflicts(stack: str, spec: ServiceSpec, others: Iterable[Service]) -> Iterator[Problem]:
    labels = spec.annotations.labels
    rules = {name: value for name, value in labels.items() if name.startswith(_PROXY_RULES) and "Host(" in value}
    for name, value in rules.items():
        for other in others:
            if value in other.spec.annotations.labels.values():
                yield build_hostname_problem(stack, f"{spec.annotations.name}: labels: {name}", value, other.name)


def build_hostname_problem(stack: str, path: str, name: str, other: str) -> Problem:
    hint = (
        f'set the hostname in the file to "${{SITE:-{name}}}", and deploy {stack} with its own hostname:'
        f" SITE={stack}.{name.removeprefix('*.')}"
    )
    if "(" in name:
        hint = "set the hostname in the file to ${SITE:-…}, and deploy the preview with a different SITE"
    return Problem(path=path, reason=f"is a hostname that {other} already serves", value=name, hint=hint)


def _routes_by_hostname(port: PortConfig) -> bool:
    return port_sharing.is_port_shareable(port) and ingress.ANY not in ingress.get_routed_hostnames(port.ingress)


def _with_dynamic_port(port: PortConfig, labels: Mapping[str, str]) -> PortConfig:
    """Return the port with an automatically assigned number, unless it is routed by hostname."""
    return port if _routes_by_hostname(ingress.effective_port(port, labels)) else replace(port, published_port=0)


def _list_preview_notices(
    file: StackFile, others: Iterable[Service], existing_volumes: frozenset[VolumeKey], end: stack_expiry.StackEnd
) -> Iterator[str]:
    """Yield the notices about a preview."""
    yield f"{file.name} expires on {end.time}; to change that, deploy it again with --ttl"
    shared = [f"volume {each.name}" for each in file.volumes if each.external]
    shared += [f"network {each.name}" for each in file.networks if each.spec is None and not each.is_engine_builtin]
    shared += [f"{each.noun} {each.name}" for each in file.payloads if each.data is None]
    if shared:
        yield f"{file.name} shares these external objects, which are not removed when it expires: {', '.join(shared)}"
    old = sorted(
        {
            key.name
            for name in _list_volume_names(file)
            if name not in end.volumes
            for key in _find_matching_volume_keys(file.name, name, existing_volumes)
        }
    )
    if old:
        yield f"existed before {file.name}, and is not removed when it expires: volume {', '.join(old)}"
    freed = [
        f"{port.published_port} of {spec.annotations.name}"
        for spec in file.services
        for port in spec.endpoint.ports
        if port.published_port and not _routes_by_hostname(ingress.effective_port(port, spec.annotations.labels))
    ]
    if freed:
        yield f"the original keeps its published ports, so {file.name} gets free ports instead of {', '.join(freed)}"
    if file.list_volume_settings(BACKUP_KEY):
        yield f"{file.name} is a preview, so its volumes are not backed up"
    written = {
        mount.source: other.name
        for other in others
        for mount in other.spec.task.container.mounts
        if mount.type is MountType.BIND
    }
    for spec in file.services:
        for mount in spec.task.container.mounts:
            if mount.type is MountType.BIND and not mount.read_only and mount.source in written:
                yield (
                    f"{spec.annotations.name} writes to {mount.source} on its node, which {written[mount.source]} "
                    "also mounts"
                )
