"""The control API messages that read and change the records of applications."""

from __future__ import annotations

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_query, declare_user_write
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.value import Value


class ListAppsRequest(Value):
    """Get one application or, without a name, all of them without their variables. Other users' stacks are omitted."""

    name: str = ""


class AppList(Value):
    apps: dict[str, App] = {}


class UpdateAppRequest(Order):
    """Change an application without a release."""

    stack: str
    change: AppChange
    revision: int | None = None
    """If set, the request fails with Conflict unless the application has this revision."""


LIST_APPS = declare_user_query("control.list_apps", ListAppsRequest, AppList)
UPDATE_APP = declare_user_write("control.update_app", UpdateAppRequest, Empty)
