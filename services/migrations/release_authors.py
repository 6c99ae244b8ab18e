"""Records which parts of an operator's release came from admins, which version 0.3.0 didn't store."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.objects import Resource, Service, get_stack_name
from swarmbus.kit.model.security.registry_logins import without_login
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.service_size import is_same_except_size
from swarmbus.kit.model.workloads.spec_equivalence import with_secret_versions_of

_KIND: Final = "swarmbus-release"
_STACK_LABEL: Final = "swarmbus.release.stack"


class _Release(msgspec.Struct):
    number: int
    state: str = ""
    is_partial: bool = False
    images: dict[str, str] = {}


class _Authorship(msgspec.Struct):
    by_admin: tuple[str, ...] = ()
    protected: tuple[str, ...] = ()


class _Record(msgspec.Struct):
    release: _Release
    packed_plan: bytes
    author: dict[str, msgspec.Raw] | None = None
    authorship: _Authorship | None = None


class _Step(msgspec.Struct):
    name: str
    spec: ServiceSpec | None = None


class _Plan(msgspec.Struct):
    steps: tuple[_Step, ...] = ()


def add_authorship(stored: Resource, resources: Collection[Resource], services: Iterable[Service]) -> Resource:
    """A spec is an admin's if it repeats the preceding release. Any service of the stack may have been protected."""
    if (record := _read(stored)) is None or record.author is None or record.authorship is not None:
        return stored
    stack = _get_stack(stored)
    history = [found for each in resources if _get_stack(each) == stack and (found := _read(each))]
    earlier = (each for each in history if each.release.number < record.release.number)
    names = {*each.release.images for each in (record, *history)}
    names.update(each.name for each in services if get_stack_name(each) == stack)
    by_admin = _list_inherited(record, max(earlier, key=lambda each: each.release.number, default=None))
    fields = msgspec.msgpack.decode(stored.spec.payload, type=dict[str, msgspec.Raw])
    payload = msgspec.msgpack.encode({**fields, "authorship": _Authorship(by_admin, tuple(sorted(names)))})
    return replace(stored, spec=replace(stored.spec, payload=payload))


def _list_inherited(record: _Record, last: _Record | None) -> tuple[str, ...]:
    if last is None or last.release.state != "succeeded" or last.release.is_partial:
        return ()
    specs, trusted = _read_specs(record), last.authorship.by_admin if last.authorship else ()
    return tuple(
        name
        for name, spec in sorted(_read_specs(last).items())
        if (last.author is None or name in trusted) and name in specs and _is_same_version(specs[name], spec)
    )


def _is_same_version(one: ServiceSpec, other: ServiceSpec) -> bool:
    task = replace(with_secret_versions_of(one, other).task, force_update=other.task.force_update)
    return is_same_except_size(without_login(replace(one, task=task)), without_login(other))


def _get_stack(resource: Resource) -> str:
    return resource.spec.annotations.labels.get(_STACK_LABEL, "") if resource.spec.kind == _KIND else ""


def _read(resource: Resource) -> _Record | None:
    if _get_stack(resource):
        with suppress(msgspec.DecodeError, RecursionError):
            return msgspec.msgpack.decode(resource.spec.payload, type=_Record)
    return None


def _read_specs(record: _Record) -> dict[str, ServiceSpec]:
    with suppress(zlib.error, msgspec.DecodeError, RecursionError):
        plan = msgspec.msgpack.decode(zlib.decompress(record.packed_plan), type=_Plan)
        return {step.name: step.spec for step in plan.steps if step.spec is not None}
    return {}
