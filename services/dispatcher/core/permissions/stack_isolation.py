"""Adds the denials for a user whose access is limited to certain stacks.

Invariants:

- The user changes only objects of their stacks, and can't move an object to another stack.
- Their services use only objects that they own, or that are shared with the service's stack.
- Their services can't take a port, name, or node away from other services.
- A service may keep any claim that an admin has already granted it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cached_property

from swarmbus.dispatcher.core.base.stack_history import list_admin_images
from swarmbus.dispatcher.core.permissions.dns_names import NeighborNames, find_dns_name_conflicts
from swarmbus.dispatcher.core.permissions.images import collect_images, find_foreign_images
from swarmbus.kit.errors import InvalidArgument, PermissionDenied, Problem
from swarmbus.kit.model.networking.route_costs import PROXY_LABELS
from swarmbus.kit.model.objects import Config, Network, Secret, Service, get_spec_stack, get_stack_name
from swarmbus.kit.model.security.certificates import ORDERED_FROM
from swarmbus.kit.model.security.claims import Claims, Reference
from swarmbus.kit.model.security.stack_ownership import Owned, StackObjects, StackOwnership, build_not_found_problem
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL, matches_any_stack
from swarmbus.kit.model.workloads.stack_expiry import ANY_SLOT, VOLUMES
from swarmbus.kit.state.route_claims import RouteClaims
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs


class StackIsolation(StackOwnership):
    def __init__(self, user: User, state: StoreState) -> None:
        objects = StackObjects(
            services=tuple(state.services.values()),
            secrets=tuple(state.secrets.values()),
            configs=tuple(state.configs.values()),
            networks=tuple(state.networks.values()),
            volumes=tuple(state.volumes.values()),
        )
        super().__init__(user, objects)
        self._state = state
        self._neighbors: dict[str, NeighborNames] = {}
        self._admin_images: dict[str, Collection[str]] = {}

    def check_change(self, old: Owned | None, new: Owned | None) -> None:
        """Reject the creation, update, or removal of an object if it affects other stacks, apart from a spec's claims."""
        if old is not None and not self.owns(old):
            raise self.not_found_error(TABLE_OF[type(old)], old.name)
        if new is None:
            return
        if old is None:
            self.check_name_in_user_stacks(new.spec.annotations)
        elif get_stack_name(new) != get_stack_name(old):
            hint = f"keep the label {STACK_LABEL}={get_stack_name(old)}"
            raise InvalidArgument.at("annotations.labels", "would remove the object from its stack", old.name, hint)
        _check_expiry_volumes(self, new.spec.annotations)
        if isinstance(new, Service):
            return
        if (old is None or old.id != new.id) and (TABLE_OF[type(new)], new.name.lower()) in self.trusted_by_others:
            raise PermissionDenied(
                f"{new.name} is also used outside {self.stacks_description}: ask an admin to change its data"
            )

    def find_problems(self, claims: Claims, granted: Claims) -> Iterator[Problem]:
        """Yield a problem for each claim that affects other stacks, and that the service didn't have."""
        spec, before = claims.spec, granted.spec
        stack = get_spec_stack(spec)
        yield from self._find_reference_problems(claims, granted, stack)
        for name, hosts in claims.certificate_orders.items():
            if granted.certificate_orders.get(name) != hosts and not self._may_order_certificate(name):
                yield build_not_found_problem("endpoint.ports", "secret", name, stack)
        yield from self.find_foreign_volumes(spec, before)
        if claims.ports != granted.ports:
            for _, reason, hint in self._other_routes.find_conflicts(claims.ports, granted.ports, allow_broader=False):
                yield Problem(path="endpoint.ports", reason=f"a service outside your stacks {reason}", hint=hint)
        if spec.task.driver != "fake":  # The fake driver doesn't pull or run its image.
            images = {spec.task.container.image} - self._own_images
            for problem in find_foreign_images(self.user, images, self.inventory.services):
                if problem.value not in self._list_admin_images(stack):
                    yield problem
        yield from _find_admin_settings(spec, before)

    def _list_admin_images(self, stack: str) -> Collection[str]:
        if stack not in self._admin_images and matches_any_stack(stack, self.user.stacks):
            self._admin_images[stack] = list_admin_images(self._state, stack)
        return self._admin_images.get(stack, ())

    def _find_reference_problems(self, claims: Claims, granted: Claims, stack: str) -> Iterator[Problem]:
        spec, before = claims.spec, granted.spec
        for reference in sorted(claims.references):
            found = self._find_object(reference.kind, reference.name)
            is_ordered = reference.option == "tls" and reference.name.lower() in claims.certificate_orders
            stored = reference._replace(name=found.id) if isinstance(found, Network) else reference
            if not (is_ordered or stored in granted.references or self._may_refer_to(reference, found, stack)):
                yield build_not_found_problem(reference.path, reference.kind, reference.name, stack)
            elif isinstance(found, Network) and reference.name in {found.id, found.name}:
                if found.id not in self._neighbors:
                    self._neighbors[found.id] = NeighborNames(self, found)
                yield from find_dns_name_conflicts(self, self._neighbors[found.id], spec, before)
        # A grant covers one version of a secret or config. The new version of a rotation isn't stored yet.
        for table, object_id, name in sorted(_list_mounted_versions(spec) - _list_mounted_versions(before)):
            version, current = self._state.get(table, object_id), self._find_object(table, name)
            if isinstance(version, Secret | Config) and not (
                version.name == name and current is not None and self.may_use(current, stack)
            ):
                yield build_not_found_problem(f"task.container.{table}s", table, name, stack)

    def _find_object(self, kind: str, name: str) -> Owned | None:
        """Return the current object with a name, or the network with an ID."""
        state, table = self._state, Table(kind)
        by_id = state.get(table, name) if table is Table.NETWORK else None
        found = by_id or state.get(table, state.find_id_by_name(table, name) or "")
        return found if isinstance(found, Service | Secret | Config | Network) else None

    def _may_refer_to(self, reference: Reference, found: Owned | None, stack: str) -> bool:
        if reference.kind == "service":  # A service can be created after those that refer to it.
            return self.is_own_name(reference.name) if found is None else self.owns(found)
        return found is not None and self.may_use(found, stack)

    def _may_order_certificate(self, name: str) -> bool:
        """Return whether the cluster may write a certificate to this secret for the user."""
        if ("secret", name) in self.trusted_by_others:
            return False
        secret = self._find_object("secret", name)
        if secret is None:
            return self.is_own_name(name) or not name.startswith(tuple(f"{s.lower()}_" for s in self.other_stacks))
        return self.owns(secret) or ORDERED_FROM in secret.spec.annotations.labels

    @cached_property
    def trusted_by_others(self) -> set[tuple[str, str]]:
        claims = (Claims(spec) for each in self.others for spec in current_and_rollback_specs(each))
        return {(used.kind, used.name.lower()) for each in claims for used in each.references if used.is_trusted}

    @cached_property
    def _other_routes(self) -> RouteClaims:
        return RouteClaims(self.others)

    @cached_property
    def _own_images(self) -> frozenset[str]:
        return collect_images(map(self.hide_foreign_previous_spec, self.own_services.values()))


def _check_expiry_volumes(bounds: StackOwnership, annotations: Annotations) -> None:
    """Reject a stack's expiry labels if they would delete volumes outside the user's stacks when the stack expires."""
    for volume in annotations.labels.get(VOLUMES, "").split():
        name = volume.partition("/")[2]
        if not bounds.is_own_name(name.replace(ANY_SLOT, "0")) or _may_name_others(bounds, name):
            raise InvalidArgument.at(
                "annotations.labels", "lists a volume outside your stacks", volume, "remove the volume from the list"
            )


def _may_name_others(bounds: StackOwnership, name: str) -> bool:
    """Return whether a volume name with a wildcard for the slot number could match another stack's volumes.

    For example, ``site_*_data`` matches a volume of the stack ``site_2``.
    """
    prefix, slot, _ = name.partition(ANY_SLOT)
    return bool(slot) and any(stack.startswith(prefix) for stack in bounds.other_stacks)


def _find_admin_settings(spec: ServiceSpec, before: ServiceSpec) -> Iterator[Problem]:
    if (priority := spec.task.placement.priority) > max(0, before.task.placement.priority):
        reason = "could preempt other services"
        yield Problem(path="task.placement.priority", reason=reason, value=str(priority), hint="ask an admin")
    for label, _ in sorted(_list_spec_labels(spec) - _list_spec_labels(before)):
        if label.lower().startswith(PROXY_LABELS):
            reason = "configures hostnames in an external proxy, which cannot be checked for conflicts"
            hint = "ask an admin to deploy the service with this label once; after that, you can keep it"
            yield Problem(path="annotations.labels", reason=reason, value=label, hint=hint)


def _list_mounted_versions(spec: ServiceSpec) -> set[tuple[Table, str, str]]:
    container = spec.task.container
    return {
        *((Table.SECRET, each.secret_id, each.secret_name) for each in container.secrets),
        *((Table.CONFIG, each.config_id, each.config_name) for each in container.configs),
    }


def _list_spec_labels(spec: ServiceSpec) -> set[tuple[str, str]]:
    """Return the labels of a service and of its containers.

    Proxies that watch a Docker engine read container labels.
    """
    return {*spec.task.container.labels.items(), *spec.annotations.labels.items()}
