"""The client API for the registry logins that the cluster stores."""

from __future__ import annotations

from swarmbus.client.connection import ControlConnection
from swarmbus.kit.errors import FailedPrecondition, reject
from swarmbus.kit.messages import registry_logins as messages
from swarmbus.kit.messages.registry_logins import LoginCheck
from swarmbus.kit.model.security.stored_logins import RegistryLogin, encode_auth, find_login_problems, parse_registry


class Registries:
    """Stores logins for image registries. Available as ``client.registries``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    async def login(
        self, registry: str, username: str, password: str, *, stack: str = "", force: bool = False
    ) -> LoginCheck:
        """Check a login against its registry, and store it for a stack or, by default, for the whole cluster.

        ``registry`` is a host with an optional port, and empty means Docker Hub. If the registry rejects the login,
        raises FailedPrecondition and stores nothing. If the login can't be checked, the result has the reason. Such a
        login replaces a stored one only with ``force``.

        >>> await swarm.registries.login("ghcr.io", "ann", token, stack="shop")  # doctest: +SKIP
        """
        auth = encode_auth(parse_registry(registry), {"username": username, "password": password})
        result = await self.check(registry, auth, stack=stack)
        scope = parse_registry(registry), stack
        if result.problem and not force and any((each.registry, each.stack) == scope for each in await self.list()):
            raise FailedPrecondition(
                f"cannot check the login against {scope[0]}: {result.problem}",
                hint="the stored login is unchanged; to replace it without a check, use --force",
            )
        await self.store(registry, auth, stack=stack)
        return result

    async def check(self, registry: str, registry_auth: str, *, stack: str = "") -> LoginCheck:
        """Check a login like ``login``, without storing it. It has the format of ``ContainerSpec.registry_auth``."""
        reject(find_login_problems(stack, registry_auth))
        request = messages.CheckLoginRequest(
            registry=parse_registry(registry), stack=stack, registry_auth=registry_auth
        )
        return await self._connection.call(messages.CHECK_LOGIN, request)

    async def store(self, registry: str, registry_auth: str, *, stack: str = "") -> None:
        """Store or replace a login without checking it. It has the format of ``ContainerSpec.registry_auth``."""
        reject(find_login_problems(stack, registry_auth))
        request = messages.LoginRequest(registry=parse_registry(registry), stack=stack, registry_auth=registry_auth)
        await self._connection.order(messages.SET_LOGIN, request)

    async def list(self, *, stale: bool = False) -> tuple[RegistryLogin, ...]:
        """Return the logins without their passwords, sorted by registry and stack."""
        reply = await self._connection.call(messages.LIST_LOGINS, messages.ListLoginsRequest(stale=stale))
        return reply.logins

    async def logout(self, registry: str, *, stack: str = "") -> None:
        """Remove the login of a stack or, by default, of the cluster. Raises NotFound."""
        request = messages.LogoutRequest(registry=parse_registry(registry), stack=stack)
        await self._connection.order(messages.REMOVE_LOGIN, request)
