"""The client API for users of the remote API."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.client.clusters import Clusters
from swarmbus.client.connection import ControlConnection
from swarmbus.client.credential import Credential, managers_among
from swarmbus.client.extensions import Extensions, Resources
from swarmbus.client.nodes import Nodes
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, Problem, reject
from swarmbus.kit.messages.control import VERSION, Filters
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.ids import ResourceId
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
    """Creates, lists, changes, and removes users. Available as ``client.users``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._resources = Resources(connection)

    async def create(self, name: str, role: UserRole, *, ttl_s: float, stacks: Collection[str] = ()) -> Credential:
        """Create a user and return their credential, which holds the only copy of their key and token.

        ``stacks`` limits the user to stacks with these names or patterns. Raises InvalidArgument or AlreadyExists.

        >>> credential = await client.users.create("ana", UserRole.VIEWER, ttl_s=86400.0)  # doctest: +SKIP
        """
        if not is_user_name(name):
            hint = "use up to 63 lowercase letters, digits, periods, hyphens, and underscores, starting with a letter"
            raise InvalidArgument.at("name", "is not a valid username", name, hint)
        reject(_validate_stack_patterns(role, stacks))
        credential = await self._generate_credential(name, role, ttl_s)
        user = _with_credential(
            User(name=name, role=role, public_key=b"", ends_at=0.0, stacks=tuple(stacks)), credential
        )
        with suppress(AlreadyExists):
            await Extensions(self._connection).create(KIND_SPEC)
        try:
            await self._resources.create(encode_user_resource(user))
        except AlreadyExists:
            hint = f"use `swarmctl user update {name}` or `swarmctl user renew {name}`, or choose another name"
            raise AlreadyExists(f"user {name} already exists: {hint}") from None
        return replace(credential, stacks=user.stacks)

    async def update(self, name: str, *, role: UserRole | None = None, stacks: Collection[str] | None = None) -> User:
        """Change a user's role or stacks for all new requests. Their credential and sessions remain valid.

        Their open streams and terminals close.
        None keeps the current value, and empty ``stacks`` removes the limit. Raises InvalidArgument or NotFound.
        """

        def change(user: User) -> User:
            changed = replace(user, role=role or user.role, stacks=user.stacks if stacks is None else tuple(stacks))
            reject(_validate_stack_patterns(changed.role, changed.stacks))
            return changed

        return await self._change(name, change)

    async def renew(self, name: str, *, ttl_s: float) -> Credential:
        """Return a new credential for a user, even an expired one. Their old credential, links, and sessions end.

        Raises InvalidArgument or NotFound.
        """
        credential = await self._generate_credential(name, UserRole.VIEWER, ttl_s)
        user = await self._change(name, lambda old: _with_credential(old, credential))
        return replace(credential, role=user.role, stacks=user.stacks)

    async def _generate_credential(self, name: str, role: UserRole, ttl_s: float) -> Credential:
        from swarmbus.kit.bus.node_key import generate_key  # noqa: PLC0415 - avoids loading cryptography at startup

        if ttl_s <= 0:
            raise InvalidArgument.at("ttl_s", "must be more than 0", f"{ttl_s:g}")
        cluster = await Clusters(self._connection).get()
        managers = managers_among(await Nodes(self._connection).list(Filters(roles=(Role.MANAGER,))))
        if not managers:
            raise FailedPrecondition("no manager has an address that is reachable from other hosts")
        now = (await self._connection.call(VERSION, Empty())).at or self._connection.clock.wall()
        return Credential(
            user=name,
            role=role,
            cluster_id=cluster.id,
            ends_at=now + ttl_s,
            lasts_s=ttl_s,
            secret=generate_key().secret,
            roots=cluster.root_ca.ca_cert,
            managers=managers,
            learnt_at=now,
            token=build_user_token(self._connection.ids.generate_secret("token", TOKEN_BYTES)),
        )

    async def _change(self, name: str, change: Callable[[User], User]) -> User:
        def decode(spec: ResourceSpec) -> User:
            if (user := decode_user(Resource(id=ResourceId(""), spec=spec))) is None:
                raise FailedPrecondition(f"this version cannot read the record of user {name}: upgrade swarmctl")
            return user

        def change_spec(spec: ResourceSpec) -> ResourceSpec:
            return replace(spec, payload=encode_user_resource(change(decode(spec))).payload)

        try:
            return decode((await self._resources.update(user_resource_name(name), change_spec)).spec)
        except NotFound:
            raise NotFound(f"there is no user {name!r}") from None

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


def _with_credential(user: User, credential: Credential) -> User:
    from swarmbus.kit.bus.node_key import derive_key_pair  # noqa: PLC0415 - avoids loading cryptography at startup

    key = derive_key_pair(credential.secret).public
    return replace(
        user,
        public_key=key,
        token_digest=hash_token(credential.token),
        ends_at=credential.ends_at,
        issued_at=credential.ends_at - credential.lasts_s,
    )


def _validate_stack_patterns(role: UserRole, stacks: Collection[str]) -> Iterator[Problem]:
    for stack in stacks:
        if not is_stack_pattern(stack):
            hint = "use a stack name such as site, or a pattern such as pr-*"
            yield Problem(path="stacks", reason="is not a valid stack name", value=stack, hint=hint)
    if stacks and role is UserRole.ADMIN:
        hint = "use the operator role, or allow all stacks"
        yield Problem(path="stacks", reason="cannot be set for an admin", value=", ".join(stacks), hint=hint)
