"""The control API method that lists the caller's permitted changes, so that the dashboard offers only those."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.messages.method import Empty, declare_user_query
from swarmbus.kit.model.value import Value

EDIT: Final = "edit"
"""Changing or removing a service, or replacing a secret or config."""
RESTART: Final = "restart"
"""Restarting or scaling a service, and controlling its update."""
SHELL: Final = "shell"
"""Running commands in the tasks of one spec version."""


class PermittedActions(Value):
    """The actions that the caller's permissions allow. A request can still be denied for its content."""

    is_unrestricted: bool = False
    actions: dict[str, tuple[str, ...]] = {}
    """The actions by ``service:NAME``, ``secret:NAME``, ``config:NAME``, and ``task:SERVICE:VERSION``."""

    def allows(self, action: str, kind: str, name: str) -> bool:
        return self.is_unrestricted or action in self.actions.get(f"{kind}:{name}", ())


LIST_PERMITTED_ACTIONS = declare_user_query("control.list_permitted_actions", Empty, PermittedActions)
