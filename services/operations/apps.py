"""Reads and changes the record of an application. See ``kit/model/apps/app.py``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from swarmbus.client.client import Client, call_method, send_order
from swarmbus.kit.errors import Conflict, PermissionDenied, Unimplemented
from swarmbus.kit.messages.apps import LIST_APPS, UPDATE_APP, ListAppsRequest, UpdateAppRequest
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.apps.stored import decode_app
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.previous_release.nodes import build_outdated_manager_error
from swarmbus.kit.model.workloads.app_variables import VARIABLES_LABEL

WRITE_ATTEMPTS_MAX: Final = 10
_PENDING: Final = ContextVar[tuple[str, AppChange | None]]("pending_changes", default=("", None))


async def fetch_app(client: Client, name: str) -> App:
    """Return an application's record. For a viewer, each value is a placeholder."""
    app = (await fetch_apps(client, name)).get(name, App()) if name else App()
    return app if (change := get_pending_changes(name)) is None else app.apply(change)


async def fetch_apps(client: Client, name: str = "") -> dict[str, App]:
    """Return the reply to ``ListAppsRequest``."""
    try:
        return (await call_method(client, LIST_APPS, ListAppsRequest(name=name))).apps
    except Unimplemented, PermissionDenied:  # The manager runs 0.5.0, whose gateway denies unknown methods.
        from swarmbus.migrations.app_records import import_app  # noqa: PLC0415

        configs = await client.configs.list(Filters(labels={VARIABLES_LABEL: ""}))
        return {app: decode_app(import_app(app, configs, None)) for app in map(get_stack_name, configs)}


@contextmanager
def with_pending_changes(app: str, change: AppChange | None) -> Iterator[None]:
    """Make this task read an application with a change that its deployment stores only if it succeeds."""
    with _PENDING.set((app, change)):
        yield


def get_pending_changes(app: str) -> AppChange | None:
    owner, change = _PENDING.get()
    return change if owner == app else None


async def store_app_change(client: Client, name: str, change: AppChange, revision: int | None = None) -> None:
    """Store a change that needs no release, or that its release can't store when it starts."""
    try:
        await send_order(client, UPDATE_APP, UpdateAppRequest(stack=name, change=change, revision=revision))
    except Unimplemented:
        raise build_outdated_manager_error(name) from None


async def update_app(client: Client, name: str, build_change: Callable[[App], AppChange]) -> App:
    """Store a change that depends on the record, and return the result. A conflict repeats ``build_change``."""
    for _ in range(WRITE_ATTEMPTS_MAX):
        old = (await fetch_apps(client, name)).get(name, App())
        change = build_change(old)
        with suppress(Conflict):
            await store_app_change(client, name, change, old.revision)
            return old.apply(change)
    raise Conflict(f"the variables of {name} were modified concurrently: try again")
