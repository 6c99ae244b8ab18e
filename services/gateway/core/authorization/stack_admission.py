"""Checks that a service is isolated from other stacks if its user has access only to certain stacks.

A stack-scoped user is a user whose access is limited to certain stacks. ``stack_permissions`` runs these checks first,
and then ``operator_permissions`` checks whether the service has access to the host.

Invariants:

- The service uses only objects that the user owns or that are shared with its stack.
- The service can't take a port, name, or node away from other services, and can't move to another stack.
- The service may keep anything that an admin has already granted it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from swarmbus.gateway.core.authorization.image_permissions import (
    collect_images,
    find_foreign_images,
    list_service_images,
)
from swarmbus.gateway.core.authorization.network_names import find_dns_name_conflicts
from swarmbus.gateway.core.authorization.stack_scope import Owned, StackScope
from swarmbus.kit.errors import InvalidArgument, Problem, reject
from swarmbus.kit.model.networking.ingress import (
    ANY,
    WILDCARD,
    effective_port,
    find_port_sharing_conflict,
    get_acme_hosts_by_secret,
    get_certificate_hostnames,
    get_routed_hostnames,
    is_port_shareable,
    port_limit_problems,
)
from swarmbus.kit.model.networking.port_policies import get_login_service_names, iter_http_configs
from swarmbus.kit.model.objects import Secret, Service
from swarmbus.kit.model.security.certificates import ORDERED_FROM
from swarmbus.kit.model.specs import Annotations, HttpConfig, IngressConfig, Mount, PortConfig, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL, matches_any_stack
from swarmbus.kit.model.states import MountType, Protocol, PublishMode
from swarmbus.kit.model.workloads.scaling import list_target_services
from swarmbus.kit.model.workloads.stack_expiry import ANY_SLOT, VOLUMES

_CONTACT_ADMIN = "ask an admin"
_TARGETS = "autoscale.targets"
ACME_HTTP_PORT = 80
"""The HTTP port, which is also reserved for every hostname that has an ACME certificate.

See the dispatcher's ``build_port_80_routes``.
"""
_PROXY_LABELS = "traefik."
"""The prefix of labels from which an external reverse proxy reads a service's hostnames."""


def check_name_in_user_stacks(bounds: StackScope, annotations: Annotations) -> str:
    """Return the stack of a new object. Raises InvalidArgument if it isn't one of the user's stacks."""
    stack = annotations.labels.get(STACK_LABEL, "")
    if matches_any_stack(stack, bounds.user.stacks) and bounds.name_belongs_to_stack(annotations.name, stack):
        return stack
    example = stack if matches_any_stack(stack, bounds.user.stacks) else "STACK"
    hint = f"name it {example}_… and label it {STACK_LABEL}={example}, as `swarmctl stack deploy` does"
    raise InvalidArgument.at("annotations", f"is not in {bounds.stacks_description}", annotations.name, hint)


def check_expiry_volumes(bounds: StackScope, annotations: Annotations) -> None:
    """Reject a stack's expiry labels if they would delete volumes outside the user's stacks when the stack expires."""
    for volume in annotations.labels.get(VOLUMES, "").split():
        name = volume.partition("/")[2]
        if not bounds.is_own_name(name.replace(ANY_SLOT, "0")) or _may_name_others(bounds, name):
            raise InvalidArgument.at(
                "annotations.labels", "lists a volume outside your stacks", volume, "remove the volume from the list"
            )


def _may_name_others(bounds: StackScope, name: str) -> bool:
    """Return whether a volume name with a wildcard for the slot number could match another stack's volumes.

    For example, ``site_*_data`` matches a volume of the stack ``site_2``.
    """
    prefix, slot, _ = name.partition(ANY_SLOT)
    return bool(slot) and any(stack.startswith(prefix) for stack in bounds.other_stacks)


def check_stack_label_unchanged(bounds: StackScope, before: Owned, after: Annotations) -> None:
    """Reject a label change that removes an object from its stack or moves it to another."""
    stack = before.spec.annotations.labels[STACK_LABEL]
    if after.labels.get(STACK_LABEL) != stack:
        hint = f"keep the label {STACK_LABEL}={stack}"
        raise InvalidArgument.at("annotations.labels", "would remove the object from its stack", before.name, hint)


def check_service_isolation(bounds: StackScope, spec: ServiceSpec, before: ServiceSpec | None = None) -> None:
    """Reject a service spec that conflicts with other stacks, and report every conflict.

    ``before`` is the service's current spec, if the service exists.
    """
    stack = spec.annotations.labels.get(STACK_LABEL, "")
    reject(port_limit_problems(spec))
    reject(_StackIsolationChecker(bounds, stack, spec, before).find_problems())


def check_volume_ownership(bounds: StackScope, spec: ServiceSpec) -> None:
    """Check only the volumes of a service, and reject those outside the user's stacks."""
    known = bounds.own_services.values()
    before = next((each.spec for each in known if each.name == spec.annotations.name), None)
    reject(
        _StackIsolationChecker(bounds, spec.annotations.labels.get(STACK_LABEL, ""), spec, before).check_volume_mounts()
    )


def check_network_names(bounds: StackScope, stack: str, spec: ServiceSpec) -> None:
    """Check only the names that a service would have on its networks, and reject conflicting names.

    The service is about to be deployed. Only networks that already exist and that its stack may use are checked.
    """
    known = bounds.own_services.values()
    before = next((each.spec for each in known if each.name == spec.annotations.name), None)
    targets = {each.target for each in spec.task.networks}
    for network in bounds.inventory.networks:
        if not targets.isdisjoint((network.id, network.name)) and bounds.may_use(network, stack):
            reject(find_dns_name_conflicts(bounds, network, spec, before))


class _StackIsolationChecker:
    """Checks one service spec. Settings that the previous spec already had are allowed."""

    def __init__(self, bounds: StackScope, stack: str, spec: ServiceSpec, before: ServiceSpec | None) -> None:
        self._bounds = bounds
        self._stack = stack
        self._spec = spec
        self._before = before

    def find_problems(self) -> Iterator[Problem]:
        yield from self._check_secrets_and_configs()
        yield from self._check_images()
        yield from self._check_networks()
        yield from self.check_volume_mounts()
        yield from self._check_port_conflicts()
        yield from self._check_tls_certificates()
        yield from self._check_port_references()
        yield from self._check_service_references()
        yield from self._check_priority_and_labels()

    def _get_previous_spec_values(self, of: Callable[[ServiceSpec], Iterable[object]]) -> frozenset[object]:
        return frozenset(() if self._before is None else of(self._before))

    def _check_secrets_and_configs(self) -> Iterator[Problem]:
        """Check secrets and configs by name, because a task receives the newest version with that name."""
        inventory = self._bounds.inventory
        container = self._spec.task.container
        for kind, uses, objects, previous in (
            (
                "secret",
                [(each.secret_id, each.secret_name) for each in container.secrets],
                inventory.secrets,
                self._get_previous_spec_values(lambda spec: [each.secret_id for each in spec.task.container.secrets]),
            ),
            (
                "config",
                [(each.config_id, each.config_name) for each in container.configs],
                inventory.configs,
                self._get_previous_spec_values(lambda spec: [each.config_id for each in spec.task.container.configs]),
            ),
        ):
            usable = {each.name for each in objects if each.superseded_by is None and self._may_use_object(each)}
            names = {each.id: each.name for each in objects}
            for used, name in uses:
                if used not in previous and (name not in usable or names.get(used) != name):
                    yield self._not_found_problem(f"task.container.{kind}s", kind, name)

    def _check_images(self) -> Iterator[Problem]:
        if self._spec.task.driver == "fake":
            return  # The fake driver doesn't pull or run its image.
        bounds = self._bounds
        # Trust only the images that are visible to the user, because a service's previous spec may date from when it
        # belonged to another stack.
        own = (each for each in map(bounds.filter_object, bounds.own_services.values()) if isinstance(each, Service))
        new = sorted(set(list_service_images(self._spec)) - collect_images(own))
        yield from find_foreign_images(bounds.user, new, bounds.inventory.services)

    def _check_networks(self) -> Iterator[Problem]:
        granted = self._get_previous_spec_values(lambda spec: [each.target for each in spec.task.networks])
        for target in dict.fromkeys(each.target for each in self._spec.task.networks):
            network = next((each for each in self._bounds.inventory.networks if target in {each.id, each.name}), None)
            if network is not None and (self._may_use_object(network) or target in granted):
                yield from find_dns_name_conflicts(self._bounds, network, self._spec, self._before)
            elif target not in granted:
                yield self._not_found_problem("task.networks", "network", target)

    def check_volume_mounts(self) -> Iterator[Problem]:
        # Compare whole mounts, because an admin may have granted only read access or only a subpath.
        previous = () if self._before is None else self._before.task.container.mounts
        for mount in self._spec.task.container.mounts:
            if mount not in previous and not self._is_mount_allowed(mount):
                yield self._not_found_problem("task.container.mounts", "volume", mount.source)

    def _is_mount_allowed(self, mount: Mount) -> bool:
        bounds = self._bounds
        match mount.type:
            case MountType.CLUSTER:
                return any(
                    mount.source == each.name and self._may_use_object(each) for each in bounds.inventory.volumes
                )
            case MountType.VOLUME if mount.source:
                return bounds.name_belongs_to_stack(mount.source, self._stack) and not bounds.is_mounted_by_other_stack(
                    mount.source
                )
            case _:
                return True  # Other mounts are either removed with their task or already restricted to admins.

    def _check_port_conflicts(self) -> Iterator[Problem]:
        """Check for ports and hostnames that other stacks use.

        The store also checks for port conflicts, but it compares hostnames only for exact equality.
        """
        previous = self._get_previous_spec_values(
            lambda spec: [effective_port(port, spec.annotations.labels) for port in spec.endpoint.ports]
        )
        held = [port for each in self._bounds.others for port in _iter_published_ports(each)]
        for port in _get_requested_ports(self._spec):
            if port in previous:
                continue
            same = [each for each in held if _port_key(each) == _port_key(port)]
            if reason := next(filter(None, (_describe_port_conflict(each, port) for each in same)), ""):
                yield Problem(
                    path="endpoint.ports", reason=f"a service outside your stacks {reason}",
                    value=f"{port.published_port}/{port.protocol}", hint="choose another port, or use 0 to allocate a free one",
                )  # fmt: skip
                continue
            if not is_port_shareable(port):
                continue
            anywhere = {
                name for each in held if is_port_shareable(each) for name in get_routed_hostnames(each.ingress)
            } - {ANY}
            on_same_port = {name for each in same for name in get_routed_hostnames(each.ingress)}
            for name in sorted(get_routed_hostnames(port.ingress)):
                if any(
                    _hosts_overlap(name, other) for other in (anywhere | on_same_port if name != ANY else on_same_port)
                ):
                    label = "another host" if name == ANY else name
                    yield Problem(
                        path="endpoint.ports", reason=f"a service outside your stacks already serves {label} on that port",
                        value=f"{name} on port {port.published_port}", hint=f"use different hostnames, or {_CONTACT_ADMIN}",
                    )  # fmt: skip

    def _check_tls_certificates(self) -> Iterator[Problem]:
        """Check that the user may use each port's TLS certificate.

        An ACME certificate belongs to the service that serves its hostnames.
        """
        previous = self._get_previous_spec_values(
            lambda spec: [port.ingress.tls_secret for port in _get_requested_ports(spec)]
        )
        current = {each.name.lower(): each for each in self._bounds.inventory.secrets if each.superseded_by is None}
        ordered = get_acme_hosts_by_secret(self._spec)
        for port in _get_requested_ports(self._spec):
            name = port.ingress.tls_secret
            secret = current.get(name.lower())
            if not name or name in previous or (secret is not None and self._may_use_object(secret)):
                continue
            if name.lower() in ordered and (secret is None or self._is_unused_acme_certificate(secret)):
                continue
            yield self._not_found_problem("endpoint.ports", "secret", name)

    def _check_port_references(self) -> Iterator[Problem]:
        """Check that the user may use each port's htpasswd secret, error page, and login service."""
        inventory = self._bounds.inventory
        previous = self._get_previous_spec_values(_list_port_references)
        for kind, name in _list_port_references(self._spec):
            objects = inventory.secrets if kind == "secret" else inventory.configs
            named = [each for each in objects if each.superseded_by is None and each.name.lower() == name.lower()]
            if (kind, name) not in previous and not (named and all(map(self._may_use_object, named))):
                yield self._not_found_problem("endpoint.ports", kind, name)
        # Check that the login service doesn't belong to another stack. Its name can have this stack's prefix even so,
        # if an admin created it.
        added = get_login_service_names(self._spec) - self._get_previous_spec_values(get_login_service_names)
        for service in self._bounds.others:
            if service.name.lower() in added and self._bounds.is_own_name(service.name):
                yield self._not_found_problem("endpoint.ports", "service", service.name)

    def _is_unused_acme_certificate(self, secret: Secret) -> bool:
        """Return whether a secret is an ACME certificate that no service outside the user's stacks uses."""
        others = (
            port.ingress.tls_secret.lower() for each in self._bounds.others for port in _iter_published_ports(each)
        )
        return ORDERED_FROM in secret.spec.annotations.labels and secret.name.lower() not in others

    def _check_service_references(self) -> Iterator[Problem]:
        """Reject affinity, dependency, forward-auth, and metric references to services outside the user's stacks.

        Such a reference could keep the other service off a node, or reveal information about it.
        """
        previous = self._get_previous_spec_values(_referenced_services)
        foreign = {each.name.lower() for each in self._bounds.others}
        for path, name in _referenced_services(self._spec):
            is_own = name in self._bounds.own_service_names or self._bounds.is_own_name(name)
            # A name can have this stack's prefix even though an admin created the service outside the stack.
            if (path, name) not in previous and (not is_own or (path == _TARGETS and name.lower() in foreign)):
                yield self._not_found_problem(path, "service", name)

    def _check_priority_and_labels(self) -> Iterator[Problem]:
        priority = self._spec.task.placement.priority
        if priority > max(0, 0 if self._before is None else self._before.task.placement.priority):
            yield Problem(
                path="task.placement.priority",
                reason="could preempt other services",
                value=str(priority),
                hint=_CONTACT_ADMIN,
            )
        previous = self._get_previous_spec_values(_list_spec_labels)
        for label, value in _list_spec_labels(self._spec):
            if label.lower().startswith(_PROXY_LABELS) and (label, value) not in previous:
                reason = "configures hostnames in an external proxy, which cannot be checked for conflicts"
                hint = f"{_CONTACT_ADMIN} to deploy the service with this label once; after that, you can keep it"
                yield Problem(path="annotations.labels", reason=reason, value=label, hint=hint)

    def _may_use_object(self, obj: Owned) -> bool:
        return self._bounds.may_use(obj, self._stack)

    def _not_found_problem(self, path: str, kind: str, name: str) -> Problem:
        """Return the same problem whether the object doesn't exist or belongs to another stack."""
        hint = f"use an existing one, or {_CONTACT_ADMIN} to share it with the stack"
        return Problem(path=path, reason=f"{kind} not found in stack {self._stack}", value=name, hint=hint)


def _list_spec_labels(spec: ServiceSpec) -> list[tuple[str, str]]:
    """Return the labels of a service and of its containers.

    Proxies that watch a Docker engine read container labels.
    """
    return sorted({*spec.task.container.labels.items(), *spec.annotations.labels.items()})


def _referenced_services(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    placement = spec.task.placement
    yield from (("task.placement.affinity", name) for name in placement.affinity)
    yield from (("task.placement.anti_affinity", name) for name in placement.anti_affinity)
    yield from (("depends_on", each.service) for each in spec.depends_on)
    yield from ((_TARGETS, name) for name in list_target_services(spec))
    for _, http in iter_http_configs(spec):
        if http.forward_auth:
            yield "endpoint.ports", http.forward_auth.partition(":")[0]


def _list_port_references(spec: ServiceSpec) -> list[tuple[str, str]]:
    """Return the kind and name of each htpasswd secret and error page config."""
    return [
        (kind, name)
        for _, http in iter_http_configs(spec)
        for kind, name in (("secret", http.basic_auth_secret), ("config", http.error_page_config))
        if name
    ]


def _get_requested_ports(spec: ServiceSpec) -> list[PortConfig]:
    return [effective_port(port, spec.annotations.labels) for port in spec.endpoint.ports]


def _iter_published_ports(service: Service) -> Iterator[PortConfig]:
    """Yield a service's published ports, including those with automatically allocated numbers."""
    allocated = () if service.endpoint is None else service.endpoint.ports
    for port in (*service.spec.endpoint.ports, *allocated):
        if port.published_port:
            port = effective_port(port, service.spec.annotations.labels)
            yield port
            if port.ingress.tls_auto:  # The service also uses port 80, for ACME challenges and redirects to HTTPS.
                http = HttpConfig(hosts=get_certificate_hostnames(port.ingress))
                yield replace(port, published_port=ACME_HTTP_PORT, ingress=IngressConfig(http=http))


def _port_key(port: PortConfig) -> tuple[int, Protocol]:
    return port.published_port, port.protocol


def _describe_port_conflict(theirs: PortConfig, ours: PortConfig) -> str:
    """Return the reason that two published ports with the same number conflict, or an empty string.

    Two host-mode ports always conflict, because their tasks would compete for the same nodes.
    """
    if theirs.publish_mode is ours.publish_mode is PublishMode.HOST:
        return "uses the port exclusively"
    return find_port_sharing_conflict(theirs, ours)


def _hosts_overlap(one: str, other: str) -> bool:
    """Return whether two host patterns can match the same hostname."""
    if ANY in {one, other} or one == other:
        return True
    for wild, name in ((one, other), (other, one)):
        if wild.startswith(WILDCARD) and name.partition(".")[2] == wild.removeprefix(WILDCARD):
            return True
    return False
