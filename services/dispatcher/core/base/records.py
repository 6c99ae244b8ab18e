"""Stores the leader's own facts about a service as resources, which managers of every release can store."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache

import msgspec

from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec, get_record_key
from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Meta, Object, Resource
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.state.view import StoreView


class RecordKind[ValueT]:
    """A kind of resource with one value for each key."""

    def __init__(self, name: str, description: str, value_type: type[ValueT]) -> None:
        self._name = name
        self._extension = Extension(
            id=ExtensionId(name), spec=ExtensionSpec(annotations=Annotations(name=name), description=description)
        )
        self._decode = lru_cache(maxsize=32)(msgspec.json.Decoder(value_type).decode)

    def find(self, view: StoreView, key: str) -> Resource | None:
        return view.resources.get(ResourceId(f"{self._name}:{key}"))

    def get_key(self, obj: Object) -> str:
        """Return a record's key, or an empty string for any other object."""
        return get_record_key(obj.id) if isinstance(obj, Resource) and obj.spec.kind == self._name else ""

    def read(self, view: StoreView, key: str) -> ValueT | None:
        """Return a record's value, which must not be modified, or None if it is missing or can't be decoded."""
        found = self.find(view, key)
        return None if found is None else self.decode(found)

    def decode(self, record: Resource) -> ValueT | None:
        """Like ``read``, for a record outside the store. Returns None for another kind."""
        if record.spec.kind == self._name:
            with suppress(msgspec.DecodeError):
                return self._decode(record.spec.payload)
        return None

    def build(self, view: StoreView, key: str, value: ValueT) -> tuple[Extension | Resource, ...]:
        """Return the objects to write, in order: the kind's extension if it is missing, and the record."""
        name, old = f"{self._name}:{key}", self.find(view, key)
        spec = ResourceSpec(annotations=Annotations(name=name), kind=self._name, payload=msgspec.json.encode(value))
        record = Resource(id=ResourceId(name), meta=Meta() if old is None else old.meta, spec=spec)
        is_declared = any(each.name == self._name for each in view.extensions.values())
        return (record,) if is_declared else (self._extension, record)
