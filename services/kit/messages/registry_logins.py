"""Messages that check, store, list, and remove registry logins. No reply has a password.

A client calls ``CHECK_LOGIN`` before ``SET_LOGIN``. The leader sends the check to a manager's engine, like an image
lookup.
"""

from __future__ import annotations

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import (
    MANAGERS,
    Empty,
    Owner,
    declare_leader_call,
    declare_user_query,
    declare_user_write,
)
from swarmbus.kit.model.security.stored_logins import RegistryLogin
from swarmbus.kit.model.value import Value


class CheckLoginRequest(Value):
    """Check a login against its registry. The caller must be allowed to store it."""

    registry: str
    stack: str = ""
    registry_auth: str = ""


class LoginRequest(Order):
    """Store or replace the login of a stack, or of the cluster if ``stack`` is empty."""

    registry: str
    stack: str = ""
    registry_auth: str = ""
    """The credentials, in the format of ``ContainerSpec.registry_auth``."""


class LoginCheck(Value):
    """The result of checking a login that its registry didn't reject."""

    problem: str = ""
    """The reason that the login couldn't be checked. Empty if the registry accepted it."""


class LogoutRequest(Order):
    """Remove the login of a stack, or of the cluster if ``stack`` is empty."""

    registry: str
    stack: str = ""


class ListLoginsRequest(Value):
    """List the stored registry logins."""

    stale: bool = False


class LoginList(Value):
    """Registry logins, sorted by registry and stack."""

    logins: tuple[RegistryLogin, ...] = ()


CHECK_LOGIN = declare_leader_call("image.check_login", CheckLoginRequest, LoginCheck, Owner.DISPATCHER, MANAGERS)
SET_LOGIN = declare_user_write("control.set_registry_login", LoginRequest, Empty)
REMOVE_LOGIN = declare_user_write("control.remove_registry_login", LogoutRequest, Empty)
LIST_LOGINS = declare_user_query("control.list_registry_logins", ListLoginsRequest, LoginList)
