"""Stores an ``App`` as a resource of a built-in extension, whose payload is never returned."""

from __future__ import annotations

from typing import Final

import msgspec

from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.extensions import APPS_KIND, ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ExtensionId
from swarmbus.kit.model.objects import Extension, Object, Resource, get_stack_name
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.stacks import STACK_LABEL

APPS_EXTENSION: Final = Extension(
    id=ExtensionId(APPS_KIND),
    spec=ExtensionSpec(annotations=Annotations(name=APPS_KIND), description="applications; see `swarmctl app ls`"),
)


def encode_app(name: str, app: App) -> ResourceSpec:
    annotations = Annotations(name=f"{APPS_KIND}:{name}", labels={STACK_LABEL: name})
    return ResourceSpec(annotations=annotations, kind=APPS_KIND, payload=msgspec.msgpack.encode(app))


def decode_app(record: Resource | None) -> App:
    return App() if record is None else msgspec.msgpack.decode(record.spec.payload, type=App)


def get_app_name(stored: Object) -> str:
    """Return the name of the application whose record an object is, or an empty string."""
    return get_stack_name(stored) if isinstance(stored, Resource) and stored.spec.kind == APPS_KIND else ""
