"""The requests that read and change the records of databases."""

from __future__ import annotations

from swarmbus.features.databases.records import Database, DatabaseRecord, Origin, Runtime
from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_query, declare_user_write
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.value import Value


class ListDatabasesRequest(Value):
    """Get one database or, without a name, all of them. Those of other users' stacks are omitted."""

    name: str = ""


class DatabaseList(Value):
    records: tuple[DatabaseRecord, ...] = ()
    has_hidden_clients: bool = False
    """Whether the requested database is attached to a service or an application that the user can't see."""


class UpdateDatabaseRequest(Order, frozen=True, kw_only=True):
    """Create or change a database, together with its services. Its secrets and its network must exist."""

    database: Database
    base: Database | None = None
    """The stored definition, or None for a new database. The request fails with Conflict if it is outdated."""
    server_version: int | None = None
    """If set, the request also fails with Conflict unless the server's service has this version."""
    runtime: Runtime | None = None
    """With a runtime, both services are built again. Without one, only a service that the change affects is."""
    origin: Origin | None = None
    """Counts only for data that the database doesn't have yet."""
    server_node_id: NodeId | None = None
    """The node on which a server with an origin creates its volume."""
    periods: tuple[tuple[float, float], ...] = ()
    """The restorable periods of an archive whose archiver is about to stop."""
    starts_removal: bool = False
    """Stops both services permanently, and lets the caller remove them and their volumes."""
    lost_services: tuple[Service, ...] = ()
    """In an admin's recovery, the saved server and archiver, whose IDs the services get.

    The origin and the terms are then stored as they are.
    """


LIST_DATABASES = declare_user_query("databases.list", ListDatabasesRequest, DatabaseList)
UPDATE_DATABASE = declare_user_write("databases.update", UpdateDatabaseRequest, Empty)
