"""Sends an HTTP request from a thread, or from a program without an event loop."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse


@contextmanager
def open_response(
    connection: HTTPConnection, path: str, body: bytes | None = None, headers: Mapping[str, str] = {}
) -> Iterator[HTTPResponse]:
    """Send a GET request, or a POST request with a body, and close the connection afterward.

    Unlike urllib, this uses no proxy and follows no redirect. Raises OSError or HTTPException.
    """
    with closing(connection):
        connection.request("GET" if body is None else "POST", path, body, headers)
        with connection.getresponse() as response:
            yield response
