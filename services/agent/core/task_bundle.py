"""Builds task bundles. A bundle contains a task and everything that a driver needs to run it, such as its spec and
secrets.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum

import msgspec

from swarmbus.agent.core.ports import PortNeed, get_required_ports
from swarmbus.agent.core.resources import DeviceMap, allocated_devices
from swarmbus.agent.core.templates import (
    EnvVarTemplateScope,
    FileTemplateScope,
    SpecTemplateScope,
    TemplateError,
    expand_spec_templates,
    render,
    render_env_variable,
    render_mount_source,
    render_secret_or_config,
)
from swarmbus.kit.messages.overlay import JoinedNetwork, JoinNetworks, JoinNetworksReply, to_overlay_network
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.objects import Config, Network, Secret, SpecVersion, Task
from swarmbus.kit.model.specs import ConfigSpec, ContainerSpec, FileTarget, Mount, Platform, SecretSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import get_volume_base_name, is_volume_name
from swarmbus.kit.model.syntax.template_parser import Budget
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.validation.secret_variables import find_secret_env_templates
from swarmbus.kit.model.validation.template_limits import (
    PATH_LENGTH_MAX,
    PAYLOADS_BYTES_MAX,
    mount_source_template_limits,
    secret_config_template_limits,
    spec_template_limits,
)
from swarmbus.kit.model.workloads.restore_tests import ORIGINAL_LABEL, ORIGINAL_TASK, OriginalTask
from swarmbus.kit.model.workloads.standalone_containers import is_standalone


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFacts:
    """The node information that is visible to a task."""

    id: NodeId
    hostname: str
    platform: Platform
    devices: DeviceMap = field(default_factory=dict)
    """The devices that belong to each of this node's generic resources."""
    volumes_dir: str = ""
    """The node's directory for named volumes that aren't managed by a container engine."""


class PayloadKind(StrEnum):
    """Whether a file that is provided to a task comes from a secret or from a config."""

    SECRET = "secret"
    CONFIG = "config"


@dataclass(frozen=True, slots=True, kw_only=True)
class Payload:
    """A secret or config that a task sees as a file."""

    kind: PayloadKind
    target: FileTarget
    data: bytes = field(repr=False)
    sensitive: bool
    """Whether the file is a secret or contains one. Such a file must stay in memory and never be written to disk."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """A task's attachment to a cluster network."""

    network: Network
    addresses: tuple[str, ...] = ()
    """The task's addresses, one per address family."""
    aliases: tuple[str, ...] = ()
    """DNS names by which other tasks on the network reach this task, including the service name."""
    options: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskBundle:
    task: Task
    spec: SpecVersion
    """The spec as the user wrote it, with the service's ``annotations``.

    Its templates aren't expanded, so use ``container`` to run the task.
    """
    container: ContainerSpec
    """``spec.task.container`` with its templates expanded, except for port placeholders (see
    ``core.ports.substitute_ports_in_spec``).
    """
    name: str
    """Display name: ``service.slot.task-id``, or ``service.node-id.task-id`` for a task without a slot."""
    node: NodeFacts
    ports: tuple[PortNeed, ...] = ()
    payloads: tuple[Payload, ...] = field(default=(), repr=False)
    """The secrets and configs that the task sees as files, with templates expanded.

    They can still contain port placeholders, which ``substitute_ports_in_bytes`` replaces with port numbers.
    """

    secret_env: tuple[bytes, ...] = field(default=(), repr=False)
    """The ``NAME=value`` entries of environment variables that reference secrets or configs.

    They aren't included in ``container.env``. The process driver keeps them only in memory.
    """

    attachments: tuple[Attachment, ...] = ()
    """The task's cluster networks, in the order of the task template."""
    devices: tuple[str, ...] = ()
    """Devices that belong to the task's allocated generic resources, in the format of ``container.devices``."""
    volumes: Mapping[str, str] = field(default_factory=dict)
    """The path at which the task sees each volume, keyed by the task's name for the volume."""
    is_restore_test: bool = False
    """Whether the task is a restore test's copy of a service, which must not reach that service's volumes."""
    original_volume_paths: Mapping[int, str] = field(default_factory=dict)
    """For such a copy, the host paths of the original's volumes by mount index.

    A sandbox mounts the copy's volumes at these paths too, because commands and stored data can contain them.
    """
    overlay: JoinNetworksReply | None = None
    """How the task connects to its overlay networks, or None if it has none."""
    required_directories: Mapping[str, str] = field(default_factory=dict)
    """The paths of the bind mounts that must already exist, each with the other node that has the data, if any."""
    checkout: str = ""
    """For an application, the path of a link to its files. The agent can change the link until the task starts."""
    app_uid: int = 0
    """The user of the application's other processes, for a task that has none of its own."""
    task_socket: str = ""
    """The host path of the agent's socket for a task with a lease. Only the agent's user can reach it there.

    A driver mounts the socket's directory, because a restarted agent replaces the socket.
    """
    is_for_local_gateway: bool = False
    """Whether only the node's own gateway connects to the task's ports, although no firewall closes them."""

    @property
    def id(self) -> TaskId:
        """The task ID, which drivers use to look up all of the task's resources."""
        return self.task.id


def overlay_join_request(
    task: Task, spec: SpecVersion, networks: Iterable[Network], *, makes_namespace: bool
) -> JoinNetworks | None:
    """Return the request that joins a task to its overlay networks, or None if it has none."""
    allocated = {each.network_id: each.addresses for each in task.networks}
    joined = tuple(
        JoinedNetwork(network=to_overlay_network(network), addresses=allocated[network.id])
        for network in networks
        if network.spec.driver.name == OVERLAY and network.id in allocated
    )
    if not joined:
        return None
    host = spec.task.container.hostname
    return JoinNetworks(
        task_id=task.id,
        networks=joined,
        names=(host,) if host and "{{" not in host else (),
        name_servers=spec.task.container.nameservers,
        makes_namespace=makes_namespace,
        replaces_engine_dns=len(joined) == len(spec.task.networks)
        and not (makes_namespace or is_standalone(spec.task)),
    )


def format_task_name(task: Task, spec: SpecVersion) -> str:
    return f"{spec.annotations.name}.{task.slot or task.node_id}.{task.id}"


def build_template_scope(task: Task, spec: SpecVersion, node: NodeFacts) -> SpecTemplateScope:
    """Return the values that a task's templates can reference. A restore test's copy gets those of its original."""
    original = ORIGINAL_TASK.decode(spec.annotations.labels) or OriginalTask(
        service_id=task.service_id,
        service_name=spec.annotations.name,
        service_labels=spec.annotations.labels,
        slot=str(task.slot or node.id),
    )
    scope = SpecTemplateScope(
        task_id=task.id,
        task_name=f"{original.service_name}.{original.slot}.{task.id}",
        task_slot=original.slot,
        service_id=original.service_id,
        service_name=original.service_name,
        service_labels=original.service_labels,
        node_id=node.id,
        node_hostname=node.hostname,
        node_platform=node.platform,
        port_names=frozenset(port.name for port in spec.endpoint.ports if port.name),
    )
    if not spec.task.container.mounts:
        return scope
    return replace(scope, volumes=_resolve_volume_paths(spec, scope, node, original))


def _resolve_volume_paths(
    spec: SpecVersion, scope: SpecTemplateScope, node: NodeFacts, original: OriginalTask
) -> dict[str, str]:
    """Return the path of each of a task's volumes: the host path for a native process, and otherwise the mount target."""
    found: dict[str, str] = {}
    sources, targets = mount_source_template_limits(), spec_template_limits()
    for mount in spec.task.container.mounts:
        name = get_volume_base_name(original.sources.get(mount.target, mount.source), scope.service_labels)
        if not name or mount.type not in {MountType.VOLUME, MountType.CLUSTER}:
            continue
        with suppress(TemplateError):
            is_native = spec.task.driver == "process" and mount.type is MountType.VOLUME and node.volumes_dir
            if is_native and mount.source:
                path = f"{node.volumes_dir}/{render_mount_source(mount, scope, sources)}"
            else:
                path = render(mount.target, scope, budget=targets, length_max=PATH_LENGTH_MAX)
            found.setdefault(name, path)
    return found


def _resolve_original_volume_paths(spec: SpecVersion, scope: SpecTemplateScope, node: NodeFacts) -> dict[int, str]:
    original, budget = ORIGINAL_TASK.decode(spec.annotations.labels), mount_source_template_limits()
    names = {
        index: render(original.sources[mount.target], scope, "a mount's source", budget)
        for index, mount in enumerate(spec.task.container.mounts)
        if original is not None and mount.type is MountType.VOLUME and mount.target in original.sources
    }
    return {index: f"{node.volumes_dir}/{name}" for index, name in names.items() if is_volume_name(name)}


def build_bundle(
    task: Task,
    spec: SpecVersion,
    node: NodeFacts,
    *,
    secrets: tuple[Secret, ...] = (),
    configs: tuple[Config, ...] = (),
    volume_paths: Mapping[str, str] = frozendict(),
    networks: tuple[Network, ...] = (),
    partial: bool = False,
) -> TaskBundle:
    """Expand the task's templates and assemble its bundle. Raises TemplateError.

    ``volume_paths`` maps the mount target of each cluster volume to its path on this node. Drivers see these volumes as
    bind mounts. A ``partial`` bundle omits secrets and configs, and the variables that reference them.
    """
    scope = build_template_scope(task, spec, node)
    variables = find_secret_env_templates(spec.task)
    plain = tuple(entry for entry in spec.task.container.env if entry.partition("=")[0] not in variables)
    budget = spec_template_limits()
    expanded = expand_spec_templates(msgspec.structs.replace(spec.task.container, env=plain), scope, budget)
    container = _replace_volumes_with_binds(expanded, volume_paths)
    payloads = _render_secrets_and_configs(container, scope, secrets, configs, variables)
    return TaskBundle(
        task=task,
        spec=spec,
        container=container,
        name=format_task_name(task, spec),
        node=node,
        ports=get_required_ports(spec),
        attachments=_build_network_attachments(task, spec, networks),
        devices=allocated_devices(task.generic, node.devices),
        volumes=scope.volumes,
        is_restore_test=ORIGINAL_LABEL in spec.annotations.labels,
        original_volume_paths=_resolve_original_volume_paths(spec, scope, node),
        payloads=payloads,
        secret_env=() if partial else _render_secret_env_vars(variables, scope, payloads, budget),
    )


def require_directories(bundle: TaskBundle, nodes_by_source: Mapping[str, str]) -> TaskBundle:
    """Return a bundle whose driver doesn't create these bind mounts. The keys are sources with unexpanded templates."""
    if not nodes_by_source:
        return bundle
    pairs = zip(bundle.spec.task.container.mounts, bundle.container.mounts, strict=True)
    required = {mount.source: nodes_by_source[raw.source] for raw, mount in pairs if raw.source in nodes_by_source}
    mounts = tuple(
        msgspec.structs.replace(each, create_mountpoint=False) if each.source in required else each
        for each in bundle.container.mounts
    )
    container = msgspec.structs.replace(bundle.container, mounts=mounts)
    return replace(bundle, container=container, required_directories=required)


def expand_bind_mounts(task: Task, spec: SpecVersion, node: NodeFacts) -> dict[str, Mount]:
    """Return a task's bind mounts with expanded sources, by their sources in the spec. Raises TemplateError."""
    scope, budget = build_template_scope(task, spec, node), mount_source_template_limits()
    return {
        each.source: msgspec.structs.replace(each, source=render_mount_source(each, scope, budget))
        for each in sorted(spec.task.container.mounts, key=lambda mount: mount.create_mountpoint)
        if each.type is MountType.BIND
    }


def _replace_volumes_with_binds(container: ContainerSpec, paths: Mapping[str, str]) -> ContainerSpec:
    if not paths:
        return container
    mounts = tuple(
        Mount(type=MountType.BIND, source=paths[mount.target], target=mount.target, read_only=mount.read_only)
        if mount.type is MountType.CLUSTER and mount.target in paths
        else mount
        for mount in container.mounts
    )
    return msgspec.structs.replace(container, mounts=mounts)


def _build_network_attachments(task: Task, spec: SpecVersion, networks: tuple[Network, ...]) -> tuple[Attachment, ...]:
    known = {network.id: network for network in networks}
    allocated = {each.network_id: each.addresses for each in task.networks}
    return tuple(
        Attachment(
            network=known[attachment.target],
            addresses=allocated.get(attachment.target, ()),
            aliases=_build_dns_aliases(spec.annotations.name, attachment.aliases, task.slot),
            options=attachment.driver_options,
        )
        for attachment in spec.task.networks
        if attachment.target in known
    )


def _build_dns_aliases(service: str, aliases: Iterable[str], slot: int) -> tuple[str, ...]:
    names = (service, *aliases)
    return tuple(dict.fromkeys((service, f"tasks.{service}", *aliases, *(f"{name}.{slot}" for name in names if slot))))


def _render_secret_env_vars(
    variables: Mapping[str, str], scope: SpecTemplateScope, payloads: Iterable[Payload], budget: Budget
) -> tuple[bytes, ...]:
    files: dict[str, dict[str, bytes]] = {kind: {} for kind in PayloadKind}
    for payload in payloads:
        files[payload.kind][payload.target.name] = payload.data
    names = EnvVarTemplateScope(scope=scope, files=files)
    return tuple(render_env_variable(name, text, names, budget) for name, text in variables.items())


def _render_secrets_and_configs(
    container: ContainerSpec,
    scope: SpecTemplateScope,
    secrets: tuple[Secret, ...],
    configs: tuple[Config, ...],
    variables: Mapping[str, str],
) -> tuple[Payload, ...]:
    secrets_by_id = {secret.id: secret.spec for secret in secrets}
    configs_by_id = {config.id: config.spec for config in configs}
    wanted_secrets = [
        (use, secrets_by_id[use.secret_id]) for use in container.secrets if use.secret_id in secrets_by_id
    ]
    wanted_configs = [
        (use.config_name, use.target, configs_by_id[use.config_id])
        for use in container.configs
        if use.target is not None and use.config_id in configs_by_id
    ]
    size = sum(len(spec.data) for _, spec in wanted_secrets) + sum(len(spec.data) for _, _, spec in wanted_configs)
    if size > PAYLOADS_BYTES_MAX:
        raise TemplateError(
            f"the task's secrets and configs have {size:,} bytes, and the limit is {PAYLOADS_BYTES_MAX:,}"
        )
    budget = secret_config_template_limits()
    env = parse_assignments(container.env)
    secret_data = {use.target.name: spec.data for use, spec in wanted_secrets}
    config_data = {target.name: spec.data for _, target, spec in wanted_configs}

    def render_file(kind: PayloadKind, name: str, target: FileTarget, spec: SecretSpec | ConfigSpec) -> Payload:
        payload_scope = FileTemplateScope(
            scope=scope, env=env, secrets=secret_data, configs=config_data, variables=variables, budget=budget
        )
        data = render_secret_or_config(spec.data, spec.templating, payload_scope, f"{kind} {name}")
        return Payload(
            kind=kind,
            target=target,
            data=data,
            sensitive=kind is PayloadKind.SECRET or payload_scope.used_secret,
        )

    return (
        *(render_file(PayloadKind.SECRET, use.secret_name, use.target, spec) for use, spec in wanted_secrets),
        *(render_file(PayloadKind.CONFIG, name, target, spec) for name, target, spec in wanted_configs),
    )
