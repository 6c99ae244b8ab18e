"""Dashboard endpoints for managing users."""

from __future__ import annotations

from aiohttp import web

from swarmbus.client.credential import Credential, encode_credential
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.spec.json import read_object_strictly
from swarmbus.web.shell.context import HandlerContext, empty_response, json_response, read_json_body

DAY_S = 86400.0


class UserHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def list(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request, "users")
        users = await self._context.client.users.list(stale=True)
        return json_response(
            [
                {
                    "name": each.name,
                    "role": each.role.value,
                    "stacks": each.stacks,
                    "until": each.ends_at,
                    "used": each.used_at,
                    "version": _derive_version(each),
                }
                for each in users
            ]
        )

    async def create(self, request: web.Request) -> web.StreamResponse:
        """Create a user and return their credential, which can't be retrieved again later."""
        with read_object_strictly(await read_json_body(request)) as body:
            name, role, days = body.get_str("name"), body.get_enum("role", UserRole), body.get_float("days")
            stacks = body.texts("stacks")
        if not isinstance(role, UserRole):
            raise InvalidArgument.at("role", "is missing", hint="use " + ", ".join(UserRole))
        credential = await self._context.client.users.create(name, role, ttl_s=days * DAY_S, stacks=stacks)
        return _credential_response(credential, 201)

    async def update(self, request: web.Request) -> web.StreamResponse:
        with read_object_strictly(await read_json_body(request)) as body:
            role, stacks, seen = body.get_enum("role", UserRole), body.texts("stacks"), body.get_str("version")
        if not isinstance(role, UserRole):
            raise InvalidArgument.at("role", "is missing", hint="use " + ", ".join(UserRole))
        await self._context.client.users.update(await self._check_unchanged(request, seen), role=role, stacks=stacks)
        return empty_response(204)

    async def renew(self, request: web.Request) -> web.StreamResponse:
        """Return a user's new credential. Their old credential and their sessions end."""
        with read_object_strictly(await read_json_body(request)) as body:
            days, seen = body.get_float("days"), body.get_str("version")
        name = await self._check_unchanged(request, seen)
        return _credential_response(await self._context.client.users.renew(name, ttl_s=days * DAY_S), 200)

    async def _check_unchanged(self, request: web.Request, seen: str) -> str:
        """Return the name of the request's user, unless the user has changed since the page showed them."""
        name = request.match_info["name"]
        user = next((each for each in await self._context.client.users.list() if each.name == name), None)
        if user is None:
            raise NotFound(f"there is no user {name!r}")
        if _derive_version(user) != seen:
            raise FailedPrecondition(
                f"user {name} has changed since the page showed them: check the list, and try again"
            )
        return name

    async def remove(self, request: web.Request) -> web.StreamResponse:
        await self._context.client.users.remove(request.match_info["name"])
        return empty_response(204)


def _derive_version(user: User) -> str:
    """Return a value that changes with a user's access, but not with their activity."""
    return f"{user.role.value} {user.ends_at} {','.join(user.stacks)}"


def _credential_response(credential: Credential, status: int) -> web.Response:
    return json_response({"credential": encode_credential(credential), "token": credential.token}, status=status)
