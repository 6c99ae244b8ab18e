"""Remembers the settings that only an admin could add and that an operator has dropped, so that the drop can be undone.

Invariants:

- A grant excuses only the denials that applied when it was dropped. If a host name has since been given to another
  service, or an object is no longer shared, the setting stays lost.
- An admin's change to the service, or an admin's deployment of its stack, revokes its dropped grants.
"""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.kit.model.extensions import GRANTS_KIND
from swarmbus.kit.model.objects import Resource, get_spec_stack
from swarmbus.kit.model.security.grants import Grant
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.state.transaction import Op, build_remove_op, build_write_op
from swarmbus.kit.state.view import StoreView

DROPPED_GRANTS: Final = RecordKind(
    GRANTS_KIND, "settings of admins that operators dropped, by service name", tuple[Grant, ...]
)
GRANTS_MAX: Final = 10
"""The number of grants that a service retains, newest first."""
GRANTS_BYTES_MAX: Final = 128 << 10
SERVICES_MAX: Final = 100
"""The number of a stack's services that can have dropped grants, which are outside any quota."""


def build_grant(spec: ServiceSpec, denials: Iterable[object]) -> Grant:
    """Return the grant of a stored spec, without the values that may be sensitive and that no permission depends on."""
    container = replace(spec.task.container, env=(), command=(), args=(), health_check=None, registry_auth="")
    excused = tuple(sorted(hash_denials(denials)))
    return Grant(spec=replace_task(spec, container=container), excused=excused)


def hash_denials(denials: Iterable[object]) -> frozenset[bytes]:
    """A release that rewords a denial invalidates its grants, which is safe."""
    return frozenset(hashlib.sha256(str(each).encode()).digest()[:16] for each in denials)


def limit_grants(grants: Iterable[Grant]) -> tuple[Grant, ...]:
    """Return the grants that fit the size limit."""
    fitting, size = [], 0
    for grant in grants:
        size += len(msgspec.json.encode(grant))
        if size > GRANTS_BYTES_MAX:
            break
        fitting.append(grant)
    return tuple(fitting)


def list_dropped_grants(view: StoreView, name: str) -> tuple[Grant, ...]:
    return DROPPED_GRANTS.read(view, name.lower()) or ()


def record_dropped_grant(view: StoreView, grant: Grant) -> tuple[Op, ...]:
    name, stack = grant.spec.annotations.name, get_spec_stack(grant.spec)
    if not list_dropped_grants(view, name) and len(_list_stack_records(view, stack)) >= SERVICES_MAX:
        return ()
    grants = (grant, *(each for each in list_dropped_grants(view, name) if each != grant))
    written = DROPPED_GRANTS.build(view, name.lower(), limit_grants(grants[:GRANTS_MAX]))
    return tuple(map(build_write_op, written))


def revoke_service_grants(view: StoreView, name: str) -> tuple[Op, ...]:
    found = DROPPED_GRANTS.find(view, name.lower())
    return () if found is None else (build_remove_op(found),)


def revoke_stack_grants(view: StoreView, stack: str) -> tuple[Op, ...]:
    return tuple(map(build_remove_op, _list_stack_records(view, stack)))


def list_unused_grants(view: StoreView, stacks_with_history: Container[str]) -> list[Resource]:
    """Return the records of the removed services that no rollback can create again."""
    removed = (each for each in _list_records(view) if not view.find_service_by_name(DROPPED_GRANTS.get_key(each)))
    return [each for each in removed if _get_stack(view, each) not in stacks_with_history]


def _list_records(view: StoreView) -> list[Resource]:
    return list(filter(DROPPED_GRANTS.get_key, view.resources.values()))


def _list_stack_records(view: StoreView, stack: str) -> list[Resource]:
    return [each for each in _list_records(view) if _get_stack(view, each) == stack]


def _get_stack(view: StoreView, record: Resource) -> str:
    grants = list_dropped_grants(view, DROPPED_GRANTS.get_key(record))
    return get_spec_stack(grants[0].spec) if grants else ""
