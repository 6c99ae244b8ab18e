"""Serves ``/distribution/NAME/json``, which resolves an image name in its registry.

The docker command calls it before it creates a service, and writes the digest into the spec.
"""

from __future__ import annotations

from aiohttp import web

from swarmbus.kit.model.specs import Platform
from swarmbus.web.shell.context import HandlerContext, json_response

AUTH_HEADER = "X-Registry-Auth"


class ImageDistributionHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        """Resolve an image through a manager's engine.

        This requires write access, because it makes the engine connect to whichever registry the image name specifies.
        """
        self._context.require_write_access(request, "registry queries")
        auth = get_registry_auth(request)
        found = await self._context.client.images.resolve(request.match_info["name"], auth)
        descriptor = {"mediaType": found.media_type, "digest": found.digest, "size": found.size_bytes}
        return json_response({"Descriptor": descriptor, "Platforms": [*map(_platform_to_json, found.platforms)]})


def get_registry_auth(request: web.Request) -> str:
    """Return the request's registry credentials. An empty JSON object counts as none."""
    header = request.headers.get(AUTH_HEADER, "")
    return "" if header in {"", "e30=", "e30"} else header


def _platform_to_json(platform: Platform) -> dict[str, str]:
    return {"architecture": platform.architecture, "os": platform.os}
