"""Dashboard endpoints for the stored registry logins. No response has a password."""

from __future__ import annotations

from aiohttp import web
from msgspec.structs import asdict

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.objects import get_stack_name
from swarmbus.kit.model.security.stored_logins import get_image_registry, parse_registry
from swarmbus.spec.json import JsonObjectReader, read_object_strictly
from swarmbus.web.shell.context import HandlerContext, empty_response, json_response, read_json_body
from swarmbus.web.shell.web_part import Route


class RegistryLoginHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    def routes(self) -> tuple[Route, ...]:
        return (
            ("GET", "/ui/registry-logins", self.list),
            ("POST", "/ui/registry-logins", self.store),
            ("POST", "/ui/registry-logins/remove", self.remove),
        )

    async def list(self, request: web.Request) -> web.StreamResponse:
        """Return the logins, each with the services that it applies to."""
        self._context.require_write_access(request, "registry logins")
        client = self._context.client
        logins = await client.registries.list(stale=True)
        users: dict[tuple[str, str], list[str]] = {}
        for service in await client.services.list(stale=True) if logins else ():
            if service.spec.task.driver == "docker":
                registry = get_image_registry(service.spec.task.container.image)
                for stack in {"", get_stack_name(service)}:
                    users.setdefault((registry, stack), []).append(service.name)
        return json_response([{**asdict(x), "used_by": sorted(users.get((x.registry, x.stack), ()))} for x in logins])

    async def store(self, request: web.Request) -> web.StreamResponse:
        """Check a login against its registry, and store it."""
        with read_object_strictly(await read_json_body(request)) as body:
            registry, stack, updated_at = _read_displayed_login(body)
            username, password, force = body.get_str("username"), body.get_str("password"), body.get_bool("force")
        await self._check_unchanged(registry, stack, updated_at)
        check = await self._context.client.registries.login(registry, username, password, stack=stack, force=force)
        return json_response(asdict(check))

    async def remove(self, request: web.Request) -> web.StreamResponse:
        with read_object_strictly(await read_json_body(request)) as body:
            registry, stack, updated_at = _read_displayed_login(body)
        await self._check_unchanged(registry, stack, updated_at)
        await self._context.client.registries.logout(registry, stack=stack)
        return empty_response(204)

    async def _check_unchanged(self, registry: str, stack: str, updated_at: float | None) -> None:
        logins = await self._context.client.registries.list()
        if next((x.updated_at for x in logins if (x.registry, x.stack) == (registry, stack)), None) != updated_at:
            reason = "already exists" if updated_at is None else "was changed or removed in the meantime"
            raise FailedPrecondition(f"the login to {registry} {reason}: check the list of logins")


def _read_displayed_login(body: JsonObjectReader) -> tuple[str, str, float | None]:
    """Return the registry, the stack, and the time of the login that the page showed, which is None for a new one."""
    if not (server := body.get_str("registry").strip()):  # An empty field must not send a password to Docker Hub.
        raise InvalidArgument.at("registry", "must not be empty", hint="use docker.io for Docker Hub")
    updated_at = body.get_float("updated_at") if body.has("updated_at") else None
    return parse_registry(server), body.get_str("stack"), updated_at
