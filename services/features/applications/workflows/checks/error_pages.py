"""Requests the error pages that show how a web framework is configured."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.client.client import Client
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.operations import http_requests

_HOST_ERROR_PAGE: Final = re.compile(
    rb"Invalid HTTP_HOST header|<h1>Bad Request \(400\)</h1>|Invalid host header|Host \S+ is not trusted|Blocked host"
)
"""Matches the pages of Django (with and without DEBUG), Starlette, Flask, and Rails for a host that isn't allowed."""
_CUSTOM_ERROR_PAGE: Final = re.compile(
    rb"(?is)HTTP/1\.\d 400(?!.*<title>(?:Error(?: response)?</title>|400 Bad Request</title>\n<h1>)).*<(?:html|h1)\b"
)
"""Matches an HTML page with status 400, except those that Express, http.server, and Flask generate for any cause."""
_END_OF_DEBUG_PAGE: Final = re.compile(rb"EVALEX|</html>")
_MISSING_PATH: Final = "/swarmctl-host-check"


async def fetch_debug_page(client: Client, task_id: TaskId, address: PublishedAddress) -> bytes:
    """Request a path for which Django's debug mode sends its own 404 page, and Werkzeug's debugger its script."""
    path = f"{_MISSING_PATH}?__debugger__=yes&cmd=resource&f=debugger.js"
    return await http_requests.fetch_response(client, task_id, address, path, _END_OF_DEBUG_PAGE)


async def has_host_error_page(client: Client, task_id: TaskId, address: PublishedAddress) -> bool:
    # Django has one page for every bad request. Only a rejected host gets it for a path without a view.
    page = await http_requests.fetch_response(client, task_id, address, _MISSING_PATH, until=_HOST_ERROR_PAGE)
    return bool(_HOST_ERROR_PAGE.search(page) or _CUSTOM_ERROR_PAGE.match(page))
