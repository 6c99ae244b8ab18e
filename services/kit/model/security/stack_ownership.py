"""Determines which objects and names belong to a user whose access is limited to certain stacks.

Invariant: the user owns an object only if it is explicitly marked as part of one of their stacks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import chain

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument, NotFound, Problem
from swarmbus.kit.model.objects import (
    Config,
    Network,
    Secret,
    Service,
    SpecVersion,
    Volume,
    get_spec_stack,
    get_stack_name,
)
from swarmbus.kit.model.security.claims import Claims, MountedVolumes
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL, get_allowed_stack_patterns, matches_any_stack
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.validation.validate import NAME_LENGTH_MAX
from swarmbus.kit.model.value import FrozenStruct

Owned = Service | Secret | Config | Network | Volume
"""The object types that have a label for the stack that owns them."""


class StackObjects(FrozenStruct):
    services: tuple[Service, ...] = ()
    secrets: tuple[Secret, ...] = ()
    configs: tuple[Config, ...] = ()
    networks: tuple[Network, ...] = ()
    volumes: tuple[Volume, ...] = ()


class StackOwnership:
    def __init__(self, user: User, inventory: StackObjects) -> None:
        self.user = user
        self.inventory = inventory
        self.own_services = {each.id: each for each in inventory.services if self.owns(each)}
        self.others = tuple(each for each in inventory.services if each.id not in self.own_services)

    def owns(self, obj: Owned | SpecVersion) -> bool:
        annotations = obj.annotations if isinstance(obj, SpecVersion) else obj.spec.annotations
        return matches_any_stack(annotations.labels.get(STACK_LABEL, ""), self.user.stacks)

    def may_use(self, obj: Owned, stack: str) -> bool:
        """Return whether a service in one of the user's stacks may use an object."""
        return self.owns(obj) or matches_any_stack(stack, get_allowed_stack_patterns(obj.spec.annotations.labels))

    def hide_foreign_previous_spec(self, service: Service) -> Service:
        """Return the service, without its previous spec if that spec belongs to a stack outside the user's scope."""
        before = service.previous_spec
        if before is None or matches_any_stack(get_spec_stack(before), self.user.stacks):
            return service
        return replace(service, previous_spec=None)

    def not_found_error(self, noun: str, ref: str) -> NotFound:
        return NotFound(f"{noun} {ref!r} not found in {self.stacks_description}")

    @property
    def stacks_description(self) -> str:
        return format_stacks(self.user)

    def name_belongs_to_stack(self, name: str, stack: str) -> bool:
        """Return whether an object name starts with a stack's prefix and doesn't match a longer stack name.

        For example, ``shop_old_data`` belongs to the stack ``shop_old`` if that stack exists, and not to ``shop``.
        """
        theirs = (other for other in self.other_stacks if len(other) > len(stack))
        return name.startswith(f"{stack}_") and not any(name.startswith(f"{other}_") for other in theirs)

    def is_own_name(self, name: str) -> bool:
        """Return whether an object name has the prefix of a stack that the user may use, even if it doesn't exist yet."""
        stacks = (name[:end] for end, letter in enumerate(name[:NAME_LENGTH_MAX]) if letter == "_")
        return any(
            matches_any_stack(stack, self.user.stacks) and self.name_belongs_to_stack(name, stack) for stack in stacks
        )

    def sees_local_volume(self, name: str) -> bool:
        """Return whether a local volume has a name in the user's stacks or is mounted by one of the user's services."""
        return self.is_own_name(name) or self._own_volumes.may_include(name)

    def is_mounted_by_other_stack(self, name: str) -> bool:
        return self._other_volumes.may_include(name)

    @cached_property
    def other_stacks(self) -> frozenset[str]:
        """The names of the stacks outside the user's scope."""
        inventory = self.inventory
        objects: Iterable[Owned] = chain(
            inventory.services, inventory.secrets, inventory.configs, inventory.networks, inventory.volumes
        )
        found = {get_stack_name(each) for each in objects}
        return frozenset(stack for stack in found if stack and not matches_any_stack(stack, self.user.stacks))

    @cached_property
    def own_service_names(self) -> frozenset[str]:
        return frozenset(each.name for each in self.own_services.values())

    def check_name_in_user_stacks(self, annotations: Annotations) -> str:
        """Return the stack of a new object. Raises InvalidArgument if it isn't one of the user's stacks."""
        stack = annotations.labels.get(STACK_LABEL, "")
        if matches_any_stack(stack, self.user.stacks) and self.name_belongs_to_stack(annotations.name, stack):
            return stack
        example = stack if matches_any_stack(stack, self.user.stacks) else "STACK"
        hint = f"name it {example}_… and label it {STACK_LABEL}={example}, as `swarmctl stack deploy` does"
        raise InvalidArgument.at("annotations", f"is not in {self.stacks_description}", annotations.name, hint)

    def find_foreign_volumes(self, spec: ServiceSpec, before: ServiceSpec | None) -> Iterator[Problem]:
        """Yield a problem for each new mount of a volume that the service's stack may not use."""
        stack = get_spec_stack(spec)
        # Compare whole mounts, because an admin may have granted only read access or only a subpath.
        granted = () if before is None else Claims(before).volumes
        for mount in (each for each in Claims(spec).volumes if each not in granted):
            name = mount.source
            if mount.type is MountType.CLUSTER:
                is_allowed = any(each.name == name and self.may_use(each, stack) for each in self.inventory.volumes)
            else:
                is_allowed = self.name_belongs_to_stack(name, stack) and not self.is_mounted_by_other_stack(name)
            if not is_allowed:
                yield build_not_found_problem("task.container.mounts", "volume", name, stack)

    @cached_property
    def _own_volumes(self) -> MountedVolumes:
        return MountedVolumes(_list_claims(self.own_services.values()))

    @cached_property
    def _other_volumes(self) -> MountedVolumes:
        return MountedVolumes(_list_claims(self.others))


def build_not_found_problem(path: str, kind: str, name: str, stack: str) -> Problem:
    """Return the same problem whether an object doesn't exist or belongs to another stack."""
    hint = "use an existing one, or ask an admin to share it with the stack"
    return Problem(path=path, reason=f"{kind} not found in stack {stack}", value=name, hint=hint)


def format_stacks(user: User) -> str:
    """Format a user's stacks for use in a message."""
    return f"the stack{'s' if len(user.stacks) > 1 else ''} {', '.join(user.stacks)}"


def _list_claims(services: Iterable[Service]) -> list[Claims]:
    return [Claims(spec) for each in services for spec in (each.spec, each.previous_spec) if spec is not None]
