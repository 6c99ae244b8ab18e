"""The client API for users of the remote API."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress

from swarmbus.client.clusters import Clusters
from swarmbus.client.connection import ControlConnection
from swarmbus.client.credential import Credential, managers_among
from swarmbus.client.extensions import Extensions, Resources
from swarmbus.client.nodes import Nodes
from swarmbus.kit.deprecation import old_names
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, Problem, reject
from swarmbus.kit.messages.control import VERSION, Filters
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.security.users import (
    KIND,
    KIND_SPEC,
    TOKEN_BYTES,
    User,
    UserRole,
    build_user_token,
    decode_user,
    encode_user_resource,
    hash_token,
    is_user_name,
    user_resource_name,
)
from swarmbus.kit.model.stacks import is_stack_pattern
from swarmbus.kit.model.states import Role


class Users:
    """Creates, lists, and removes users. Available as ``client.users``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._resources = Resources(connection)

    @old_names(lasts_s="ttl_s")
    async def create(self, name: str, role: UserRole, *, ttl_s: float, stacks: Collection[str] = ()) -> Credential:
        """Create a user and return their credential, which holds the only copy of their key and token.

        ``stacks`` limits the user to stacks with these names or patterns. Raises InvalidArgument or AlreadyExists.

        >>> credential = await client.users.create("ana", UserRole.VIEWER, ttl_s=86400.0)  # doctest: +SKIP
        """
        from swarmbus.kit.bus.node_key import generate_key  # noqa: PLC0415 - avoids loading cryptography at startup

        if not is_user_name(name):
            hint = "use up to 63 lowercase letters, digits, periods, hyphens, and underscores, starting with a letter"
            raise InvalidArgument.at("name", "is not a valid username", name, hint)
        reject(_validate_stack_patterns(role, stacks))
        if ttl_s <= 0:
            raise InvalidArgument.at("ttl_s", "must be more than 0", f"{ttl_s:g}")
        cluster = await Clusters(self._connection).get()
        managers = managers_among(await Nodes(self._connection).list(Filters(roles=(Role.MANAGER,))))
        if not managers:
            raise FailedPrecondition("no manager has an address that is reachable from other hosts")
        now = (await self._connection.call(VERSION, Empty())).at or self._connection.clock.wall()
        key, token = generate_key(), build_user_token(self._connection.ids.generate_secret("token", TOKEN_BYTES))
        user = User(
            name=name,
            role=role,
            public_key=key.public,
            ends_at=now + ttl_s,
            token_digest=hash_token(token),
            stacks=tuple(stacks),
        )
        with suppress(AlreadyExists):
            await Extensions(self._connection).create(KIND_SPEC)
        try:
            await self._resources.create(encode_user_resource(user))
        except AlreadyExists:
            hint = f"remove it with `swarmctl user rm {name}`, or choose another name"
            raise AlreadyExists(f"user {name} already exists: {hint}") from None
        return Credential(
            user=name,
            role=role,
            cluster_id=cluster.id,
            ends_at=user.ends_at,
            lasts_s=ttl_s,
            secret=key.secret,
            roots=cluster.root_ca.ca_cert,
            managers=managers,
            learnt_at=now,
            token=token,
            stacks=user.stacks,
        )

    async def list(self, *, stale: bool = False) -> tuple[User, ...]:
        """Return users, sorted by name."""
        found = await self._resources.list(Filters(kinds=(KIND,)), stale=stale)
        return tuple(user for resource in found if (user := decode_user(resource)) is not None)

    async def remove(self, name: str) -> Resource:
        """Revoke a user's access immediately on all managers, and return their record. Raises NotFound."""
        try:
            return await self._resources.remove(user_resource_name(name))
        except NotFound:
            raise NotFound(f"there is no user {name!r}") from None


def _validate_stack_patterns(role: UserRole, stacks: Collection[str]) -> Iterator[Problem]:
    for stack in stacks:
        if not is_stack_pattern(stack):
            hint = "use a stack name such as site, or a pattern such as pr-*"
            yield Problem(path="stacks", reason="is not a valid stack name", value=stack, hint=hint)
    if stacks and role is UserRole.ADMIN:
        hint = "use the operator role, or omit the stacks"
        yield Problem(path="stacks", reason="cannot be set for an admin", value=", ".join(stacks), hint=hint)
