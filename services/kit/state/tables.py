"""The store's tables: their names, their object types, and object encoding and decoding."""

from __future__ import annotations

from enum import StrEnum

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    Extension,
    LocalVolume,
    Meta,
    Network,
    Node,
    Object,
    Resource,
    Secret,
    Service,
    SpecVersion,
    Task,
    Volume,
)
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key


class Table(StrEnum):
    """Names of the tables, in the order in which a full state is sent."""

    CLUSTER = "cluster"
    NODE = "node"
    SERVICE = "service"
    SPEC = "spec"
    TASK = "task"
    SECRET = "secret"
    CONFIG = "config"
    NETWORK = "network"
    VOLUME = "volume"
    EXTENSION = "extension"
    RESOURCE = "resource"
    LOCAL_VOLUME = "local_volume"


TYPES: dict[Table, type[Object]] = {
    Table.CLUSTER: Cluster,
    Table.NODE: Node,
    Table.SERVICE: Service,
    Table.SPEC: SpecVersion,
    Table.TASK: Task,
    Table.SECRET: Secret,
    Table.CONFIG: Config,
    Table.NETWORK: Network,
    Table.VOLUME: Volume,
    Table.EXTENSION: Extension,
    Table.RESOURCE: Resource,
    Table.LOCAL_VOLUME: LocalVolume,
}

TABLE_OF: dict[type[Object], Table] = {kind: table for table, kind in TYPES.items()}


class _LazyDecoderCache(dict[Table, msgspec.msgpack.Decoder[Object]]):
    """Decoders, created on first use because most commands need none and each is slow to create."""

    def __missing__(self, table: Table) -> msgspec.msgpack.Decoder[Object]:
        decoder = self[table] = msgspec.msgpack.Decoder(TYPES[table])
        return decoder


_decoders = _LazyDecoderCache()
_encoder = msgspec.msgpack.Encoder()


def encode_object(item: Object) -> bytes:
    return _encoder.encode(item)


def decode_object(table: Table, data: bytes) -> Object:
    """Decode the output of ``encode_object``. Raises msgspec.DecodeError for any other data."""
    return _decoders[table].decode(data)


def with_meta[ObjectT: Object](item: ObjectT, meta: Meta) -> ObjectT:
    return replace(item, meta=meta)


def pinned_volume_name(key: VolumeKey) -> str:
    """Return the unique index name of a pinned local volume. Unlike other names, it's case-sensitive."""
    return f"{key.engine}/{key.name.encode().hex()}"


_NAMELESS = frozenset({Node, SpecVersion, Task})


def get_unique_name(item: Object) -> str:
    """Return the lowercase name that must be unique in the object's table, or an empty string if there is none."""
    if type(item) in _NAMELESS:  # This is a fast path, because most objects have one of these types.
        return ""
    match item:
        case Secret() | Config() if item.superseded_by is not None:
            return ""  # The name now belongs to the newer version that superseded this one.
        case Service() | Secret() | Config() | Network() | Volume() | Extension() | Resource():
            name = item.spec.annotations.name
            lowered = name.lower()
            # Reuse the original string if it's already lowercase, so that the index doesn't store a copy.
            return name if name == lowered else lowered
        case LocalVolume(kept=True):
            return pinned_volume_name(get_volume_key(item.held))
        case Cluster():
            return "default"
        case _:
            return ""
