"""Reads the records of databases from the store or from a backup, and links services to their record.

A database exists while its server does. Its record is keyed by that service's ID, so a record that a restore has stored
ahead of its server never counts for a namesake.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.features.databases.core import definitions, label_records
from swarmbus.features.databases.objects import DATABASES_KIND
from swarmbus.features.databases.records import Database, DatabaseRecord, Status
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import LocalVolume, Object, Resource, Service
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.state.view import StoreView

RECORDS: Final = RecordKind(
    DATABASES_KIND, "databases, by the ID of their server; see `swarmctl db ls`", DatabaseRecord
)


class StoredDatabase(NamedTuple):
    server: Service
    record: DatabaseRecord

    @property
    def database(self) -> Database:
        return self.record.spec

    @property
    def status(self) -> Status:
        return self.record.status


def get_record_id(server_id: str) -> ResourceId:
    return ResourceId(f"{DATABASES_KIND}:{server_id}")


def read_record(view: StoreView, server: Service | None) -> DatabaseRecord | None:
    """Return the record of the database whose server this service is, or None for any other service."""
    return None if server is None else _read(server, view.resources.get, view.find_service_by_name)


def read_database(view: StoreView, server: Service | None) -> Database | None:
    record = read_record(view, server)
    return None if record is None else record.spec


def list_stored(view: StoreView) -> list[StoredDatabase]:
    return [
        StoredDatabase(server, record) for server in view.services.values() if (record := read_record(view, server))
    ]


def list_saved(objects: Collection[Object]) -> list[StoredDatabase]:
    """Like ``list_stored``, for the objects of a backup."""
    services = {obj.name: obj for obj in objects if isinstance(obj, Service)}
    resources = {obj.id: obj for obj in objects if isinstance(obj, Resource)}
    found = ((server, _read(server, resources.get, services.get)) for server in services.values())
    return [StoredDatabase(server, record) for server, record in found if record is not None]


def list_databases(view: StoreView) -> Iterable[Database]:
    return (stored.database for stored in list_stored(view))


def find_archiver(view: StoreView, database: Database) -> Service | None:
    """Return the service that writes the archive of a database's current instance."""
    found = view.find_service_by_name(definitions.get_archiver_name(database.name))
    return found if found is not None and definitions.writes_archive(found, database) else None


def find_volume(view: StoreView, name: str) -> LocalVolume | None:
    """Return the pinned copy of a database's volume."""
    return view.find_pinned_volume(VolumeKey(engine="", name=name))


def _read(
    server: Service,
    find_resource: Callable[[ResourceId], Resource | None],
    find_service: Callable[[str], Service | None],
) -> DatabaseRecord | None:
    if get_owner_id(server.spec) == get_record_id(server.id):
        resource = find_resource(get_record_id(server.id))
        return None if resource is None else RECORDS.decode(resource)
    if label_records.DEFINITION.is_set(server.spec):
        with suppress(label_records.InvalidDefinition):
            return label_records.import_record(server.spec, find_service(definitions.get_archiver_name(server.name)))
    return None
