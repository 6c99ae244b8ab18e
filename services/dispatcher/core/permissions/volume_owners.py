"""Finds the stacks that own a local volume whose name has the prefixes of several stacks, such as ``site_old_data``.

Invariant: such a volume belongs to the stacks that mounted it last. ``exposed_volumes.py`` records them for each volume
that operators can reach. An unused volume without a record belongs to no stack.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from hashlib import sha256
from typing import Final

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key
from swarmbus.kit.model.extensions import VOLUME_OWNERS_KIND
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.security.claims import Claims, MountedVolumes
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, has_mounts, list_volume_sources
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.view import StoreView

_OWNERS: Final = RecordKind(VOLUME_OWNERS_KIND, "the stacks that last mounted a volume", tuple[str, ...])


def hash_volume_name(name: str) -> str:
    """Return the key of a volume's record. The names of resources ignore case."""
    return sha256(name.encode()).hexdigest()[:32]


def _find_owners(view: StoreView, names: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Return the owners of the volumes with ambiguous names. A template only may match, so it replaces no record."""
    mounting: dict[str, set[str]] = {name: set() for name in names if name.count("_") > 1}
    if not mounting:
        return {}
    services = [x for x in view.services.values() if has_mounts(x.spec.task) and not classify_system_task(x.spec)]
    for service in services:
        for name in mounting.keys() & list_volume_sources(service.spec.task):
            mounting[name].add(get_stack_name(service))
    owners = {name: stacks or _OWNERS.read(view, hash_volume_name(name)) or () for name, stacks in mounting.items()}
    if unknown := [name for name, stacks in owners.items() if not stacks]:
        mounted = [(get_stack_name(each), MountedVolumes([Claims(each.spec)])) for each in services]
        owners |= {name: {stack for stack, each in mounted if each.may_include(name)} for name in unknown}
    return {name: tuple(sorted(stacks)) for name, stacks in owners.items()}


def list_foreign_volumes(view: StoreView, scope: tuple[str, ...], is_reached: Callable[[VolumeKey], bool]) -> list[str]:
    """Return the reached volumes with ambiguous names that no stack in a user's scope owns."""
    names = {each.name for each in view.local_volumes.values() if is_reached(get_volume_key(each.held))}
    owners = _find_owners(view, names)
    return sorted(name for name in owners if not any(matches_any_stack(stack, scope) for stack in owners[name]))


def plan_owner_records(view: StoreView, key: Key, names: Collection[str]) -> Iterator[AtomicWriteStep]:
    """Yield the steps that record the owners of these volumes, and delete all other records."""
    wanted = {hash_volume_name(name): stacks for name, stacks in _find_owners(view, names).items() if stacks}
    for digest, stacks in sorted(wanted.items()):
        if _OWNERS.read(view, digest) != stacks:
            yield AtomicWriteStep(key=key, puts=_OWNERS.build(view, digest, stacks))
    for record in view.resources.values():
        if (digest := _OWNERS.get_key(record)) and digest not in wanted:
            yield AtomicWriteStep(key=key, removes=(record,))
