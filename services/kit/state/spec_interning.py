"""Saves memory by sharing equal parts between a service's spec, its previous spec, and its task templates.

Invariant: sharing (interning) the parts doesn't change an object's encoding.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from sys import intern
from typing import Any

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.ids import (
    ServiceId,
)
from swarmbus.kit.model.objects import (
    Object,
    Service,
    SpecVersion,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.state.view import StoreView

_PARTS = ("annotations", "task", "endpoint")
_encode = msgspec.msgpack.Encoder().encode


def intern_spec_parts(item: Object, view: StoreView) -> Object:
    """Return an equal object whose spec parts are shared with the stored service wherever they are equal."""
    interner = _INTERNERS.get(type(item))
    return item if interner is None else interner(item, view)


def _intern_service(new: Service, view: StoreView) -> Service:
    old = view.services.get(new.id)
    known = () if old is None else _current_and_previous_specs(old)
    spec, previous = _reuse_equal_fields(new.spec, known), new.previous_spec
    if previous is not None:
        previous = _reuse_equal_fields(previous, (spec, *known))
    return replace(new, id=ServiceId(intern(new.id)), spec=spec, previous_spec=previous)


def _intern_task_template(new: SpecVersion, view: StoreView) -> SpecVersion:
    service = view.services.get(new.service_id)
    if service is None:
        return new
    meta = service.meta if service.meta == new.meta else new.meta
    return replace(_reuse_equal_fields(new, _current_and_previous_specs(service)), service_id=service.id, meta=meta)


def _current_and_previous_specs(service: Service) -> Sequence[ServiceSpec]:
    return (service.spec,) if service.previous_spec is None else (service.spec, service.previous_spec)


def _reuse_equal_fields[SpecT: (ServiceSpec, SpecVersion)](spec: SpecT, known: Sequence[ServiceSpec]) -> SpecT:
    same: dict[str, object] = {}
    if known:
        for name in _PARTS:
            encoded = _encode(getattr(spec, name))
            for each in known:
                part = getattr(each, name)
                if _encode(part) == encoded:
                    same[name] = part
                    break
    return replace(spec, **same) if same else spec


_INTERNERS: Mapping[type[Object], Callable[[Any, StoreView], Object]] = {
    Service: _intern_service,
    SpecVersion: _intern_task_template,
}
