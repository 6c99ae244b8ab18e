"""Serves the requests for the records of databases in the dispatcher."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.permissions.users import find_user
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.features.databases.core.admission import DatabaseUpdate, has_hidden_clients, list_visible_records
from swarmbus.features.databases.messages import (
    LIST_DATABASES,
    UPDATE_DATABASE,
    DatabaseList,
    ListDatabasesRequest,
    UpdateDatabaseRequest,
)
from swarmbus.kit.bus.api import Context
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import ServiceId


def register_handlers(requests: RequestProcessor) -> None:
    state = requests.state

    async def list_databases(context: Context, request: ListDatabasesRequest) -> DatabaseList:
        await requests.readable(stale=False, remaining_s=context.remaining_s)
        user = find_user(state, context.caller.addr)
        records = list_visible_records(state, request.name, user)
        is_hidden = any(has_hidden_clients(state, record.spec, user) for record in records if request.name)
        return DatabaseList(records=records, has_hidden_clients=is_hidden)

    async def update_database(context: Context, request: UpdateDatabaseRequest) -> Empty:
        server_id = ServiceId(requests.runtime.ids.new("service"))
        archiver_id = ServiceId(requests.runtime.ids.new("service"))

        def evaluate() -> RequestResult:
            update = DatabaseUpdate(state, request, find_user(state, context.caller.addr), requests.now())
            return update.plan(server_id, archiver_id, requests.leader.raft)

        await requests.change(context, evaluate)
        return Empty()

    requests.table.on_call(LIST_DATABASES, list_databases)
    requests.table.on_call(UPDATE_DATABASE, update_database)
