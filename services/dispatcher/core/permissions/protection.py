"""Finds the protected objects, which only admins may change.

A service is privileged if it has host access or mounts a system secret, because its tasks could read the cluster's keys
or backups. Privileged services are protected, and so is every object that a protected service trusts.

Invariant: protection is computed from the whole store, so it is the same for every user.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from functools import cached_property

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.base.stack_history import list_removed_services
from swarmbus.dispatcher.core.permissions.reserved_hostnames import read_reserved_ports
from swarmbus.kit.features import load_parts
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.exclusive_hostnames import find_hostname_overlap, find_named_overlap
from swarmbus.kit.model.networking.port_sharing import is_port_shareable
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.objects_part import get_data_store_name, is_internal_secret
from swarmbus.kit.model.security.admin_only import describe_host_access
from swarmbus.kit.model.security.claims import Claims, MountedVolumes
from swarmbus.kit.model.security.host_volumes import list_host_volumes
from swarmbus.kit.model.security.system_secrets import find_system_secrets
from swarmbus.kit.model.security.users import UserRole, decode_user
from swarmbus.kit.model.specs import Mount, PortConfig, ServiceSpec
from swarmbus.kit.model.stacks import matches_any_stack, may_access_stack
from swarmbus.kit.model.states import MountType, Protocol, TaskState
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    get_source_engine,
    list_volume_sources,
)
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.route_claims import RouteClaims
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs
from swarmbus.kit.state.view import StoreView


class Protection:
    def __init__(self, view: StoreView, demoted: Container[str] = ()) -> None:
        """The services named in ``demoted`` count as not privileged, because their specs are about to be replaced."""
        self._view = view
        cluster = ClusterSpec() if view.cluster is None else view.cluster.spec
        self.system_secrets = find_system_secrets(
            cluster, view.services.values(), view.secrets.values(), view.volumes.values()
        )
        for part in load_parts(RulesPart):
            self.system_secrets = {**part.find_system_secrets(view), **self.system_secrets}
        self.services: list[Service] = []
        self._claims: list[Claims] = []
        """The claims of the protected services, of their old tasks, and during an update, of their previous specs."""
        self._reasons: dict[tuple[str, str], str] = {}
        for service in view.services.values():
            if service.name not in demoted and (privilege := self.find_privilege(service)):
                self._reasons["service", service.name.lower()] = privilege
                self.services.append(service)
        # Without this, an operator could claim the name and volumes of a removed privileged service before a rollback
        # restores it.
        removed = list_removed_services(view)
        self.restorable = [each for each in removed if self.list_privileges(each.spec)]
        """The privileged specs that a rollback may create again, which are protected like existing services."""
        for spec in (each.spec for each in self.restorable):
            self._reasons.setdefault(("service", spec.annotations.name.lower()), self.list_privileges(spec)[0])
            self.services.append(Service(id=ServiceId(""), spec=spec))
        for service in self.services:  # The list grows as trusted services are found.
            for claims in map(Claims, (*current_and_rollback_specs(service), *self._list_old_task_specs(service))):
                self._claims.append(claims)
                self._protect_trusted_objects(service, claims)

    def _protect_trusted_objects(self, service: Service, claims: Claims) -> None:
        """Protect objects by name, so that an operator can't create one that doesn't exist yet."""
        for reference in sorted(claims.references):
            if not reference.is_trusted or self.get_reason(reference.kind, reference.name):
                continue
            relation = "authorizes the requests of" if reference.kind == "service" else "is read by"
            self._reasons[reference.kind, reference.name.lower()] = (
                f"{relation} {describe_protected_service(service.name)}"
            )
            if reference.kind == "service" and (login := self._view.find_service_by_name(reference.name)) is not None:
                self.services.append(login)

    def find_privilege(self, service: Service) -> str:
        """Return a reason that a service is privileged. Its previous spec counts, because a rollback restores it."""
        specs = filter(None, (service.spec, service.previous_spec, *self._list_old_task_specs(service)))
        return next((*self.list_privileges(spec) for spec in specs), "")

    def _list_old_task_specs(self, service: Service) -> list[ServiceSpec]:
        """Return the earlier privileged specs that tasks still run. A restart or rollback drops them from the service."""
        specs = {
            number: spec
            for number, each in self._view.get_spec_versions(service.id).items()
            if number != service.spec_version
            and self.list_privileges(spec := ServiceSpec(annotations=each.annotations, task=each.task))
        }
        tasks = self._view.tasks_of_service(service.id).values() if specs else ()
        in_use = {task.spec_version for task in tasks if task.status.state <= TaskState.RUNNING}
        return [spec for number, spec in specs.items() if number in in_use]

    def list_privileges(self, spec: ServiceSpec) -> list[str]:
        """Return the reasons that a spec is privileged, worded to follow the service's name."""
        secrets = (each.secret_name for each in spec.task.container.secrets)
        return [
            *(f"has {describe_host_access(setting, spec)}" for setting in self.list_host_access(Claims(spec))),
            *(f"uses the system secret {name}" for name in secrets if name.lower() in self.system_secrets),
        ]

    def list_host_access(self, claims: Claims) -> tuple[str, ...]:
        """Return the settings that give a spec host access, and the host volumes that it mounts by name."""
        task = claims.spec.task
        keys = (VolumeKey(engine=get_source_engine(task, name), name=name) for name in list_volume_sources(task))
        return (*claims.host_access, *(f"host volume {key.name}" for key in keys if key in self.host_volumes))

    @cached_property
    def host_volumes(self) -> frozenset[VolumeKey]:
        return list_host_volumes(self._view.nodes.values())

    def get_reason(self, kind: str, name: str) -> str:
        """Return the reason that an object is protected, worded to follow its name, or an empty string."""
        return (kind == "secret" and self.get_secret_purpose(name)) or self._reasons.get((kind, name.lower()), "")

    def get_secret_purpose(self, name: str) -> str:
        """Return the reason that no operator's service may use a secret, worded to follow its name."""
        return self.system_secrets.get(name.lower()) or self._internal_secrets.get(name.lower(), "")

    @cached_property
    def _internal_secrets(self) -> dict[str, str]:
        """The internal secrets of protected data stores, including those that no service reads at the moment."""
        secrets = filter(is_internal_secret, (each.spec.annotations for each in self._view.secrets.values()))
        return {
            each.name.lower(): f"is internal to {describe_protected_service(owner)}"
            for each in secrets
            if ("service", (owner := get_data_store_name(each)).lower()) in self._reasons
        }

    @cached_property
    def access_secrets(self) -> set[str]:
        """The lowercase names of the secrets that guard protected services: those of ports and of login services."""
        uses = [(each.spec.annotations.name.lower(), used) for each in self._claims for used in each.references]
        logins = {used.name.lower() for _, used in uses if used.option == "forward-auth"}
        return {used.name.lower() for name, used in uses if used.kind == "secret" and (used.option or name in logins)}

    @cached_property
    def exclusive_certificates(self) -> set[str]:
        """The lowercase names of the certificates of exclusive hostnames, which only managers may get."""
        kinds = ((claims, classify_system_task(claims.spec)) for claims in self._claims)
        ports = (*claims.ports for claims, kind in kinds if kind and kind.HAS_EXCLUSIVE_HOSTNAMES)
        return {port.ingress.tls_secret.lower() for port in ports}

    @cached_property
    def volumes(self) -> MountedVolumes:
        return MountedVolumes(self._claims)

    @cached_property
    def routes(self) -> RouteClaims:
        return RouteClaims(self.services)

    def find_exclusive_overlap(self, ports: Iterable[PortConfig]) -> str:
        """Return the reason that ports overlap a hostname that only a system service may serve, or an empty string."""
        ports = tuple(ports)
        for claims in self._claims:
            kind = classify_system_task(claims.spec)
            if kind and kind.HAS_EXCLUSIVE_HOSTNAMES and (overlap := find_hostname_overlap(claims.ports, ports)):
                owner = describe_protected_service(claims.spec.annotations.name)
                return f"a port that {overlap} could take the traffic of {owner}"
        reserved = read_reserved_ports(self._view) if ports else {}
        for port in ports:
            if overlap := find_named_overlap(reserved, port):
                return f"a port that {overlap} could impersonate the dashboard, which was published at that hostname"
            # Gateways keep reserved hostnames from a catch-all route, but only on a port that they route by name.
            is_raw = port.protocol is Protocol.TCP and not is_port_shareable(port)
            if is_raw and any(port.published_port in numbers for numbers in reserved.values()):
                return (
                    f"a port that serves every hostname on port {port.published_port} could impersonate the "
                    "dashboard, which was published there; use an ingress port with the option http, host, or sni"
                )
        return ""


def may_revert_rotation(view: StoreView, failed: Service, kind: str, name: str, readers: Iterable[Service]) -> bool:
    """Return whether a service's failure may revert the rotation of a secret or config for all its ``readers``.

    An operator who controls the service can make it fail, and must not gain a write that they couldn't make directly.
    """
    scopes = select_covering_scopes(list_operator_scopes(view), failed)
    if not scopes or (protection := Protection(view)).get_reason("service", failed.name):
        return True
    is_within_scopes = all(matches_any_stack(get_stack_name(each), s) for each in readers for s in scopes if s)
    return is_within_scopes and not protection.get_reason(kind, name)


def has_restricted_volumes(view: StoreView, service: Service, mounts: Iterable[Mount]) -> bool:
    """Return whether an operator could have written a service's earlier code, and couldn't have added these mounts."""
    scopes = select_covering_scopes(list_operator_scopes(view), service)
    if not scopes:
        return False
    foreign = (each for each in view.services.values() if select_covering_scopes(scopes, each) != scopes)
    mounted, protection = MountedVolumes(Claims(each.spec) for each in foreign), Protection(view)
    hosts = {each.name for each in protection.host_volumes}
    names = [each.source for each in mounts if each.type is MountType.VOLUME]
    return any("{{" in x or x in hosts or protection.volumes.may_include(x) or mounted.may_include(x) for x in names)


def may_use_newer_versions(view: StoreView, spec: ServiceSpec) -> bool:
    """Return whether a new service may get newer versions of secrets and configs than its spec names.

    They aren't protected until the service exists, so an operator could have rotated them since the spec was built.
    """
    if not list_operator_scopes(view):
        return True
    protection = Protection(view)
    for removed in protection.restorable:
        is_same = removed.spec.annotations.name == spec.annotations.name
        if is_same and Claims(spec).references == Claims(removed.spec).references:
            return removed.are_newer_secrets_trusted()
    return not (protection.list_privileges(spec) or protection.get_reason("service", spec.annotations.name))


def list_operator_scopes(view: StoreView) -> list[tuple[str, ...]]:
    users = filter(None, map(decode_user, view.resources.values()))
    return [user.stacks for user in users if user.role is UserRole.OPERATOR]


def select_covering_scopes(scopes: Iterable[tuple[str, ...]], service: Service) -> list[tuple[str, ...]]:
    """Return the scopes that include a service. An empty scope includes every service."""
    return [stacks for stacks in scopes if may_access_stack(get_stack_name(service), stacks)]


def describe_protected_service(name: str) -> str:
    """Describe a protected service without its settings, which may be hidden from the user."""
    return f"service {name}, which only admins can change"
