"""Applies a migration of specs to every object that stores one."""

from __future__ import annotations

from typing import Protocol

from msgspec.structs import replace

from swarmbus.kit.model.objects import Object, Service, SpecVersion
from swarmbus.kit.model.specs import ServiceSpec


class SpecUpgrade(Protocol):
    def __call__[SpecT: (ServiceSpec, SpecVersion)](self, spec: SpecT, /) -> SpecT:
        """Return the spec itself if there is nothing to change."""


def upgrade_specs(stored: Object, upgrade: SpecUpgrade) -> Object:
    """Convert a spec version, or both specs of a service. Return the object itself if nothing changes."""
    if isinstance(stored, SpecVersion):
        return upgrade(stored)
    if not isinstance(stored, Service):
        return stored
    spec = upgrade(stored.spec)
    previous = stored.previous_spec and upgrade(stored.previous_spec)
    is_current = spec is stored.spec and previous is stored.previous_spec
    return stored if is_current else replace(stored, spec=spec, previous_spec=previous)
