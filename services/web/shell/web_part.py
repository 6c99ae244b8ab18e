"""The part of a feature that adds pages and HTTP routes to the dashboard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import ClassVar

from aiohttp import web

from swarmbus.kit.features import FeaturePart
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.web.shell.context import HandlerContext

Route = tuple[str, str, Callable[[web.Request], Awaitable[web.StreamResponse]]]
"""The method, path, and handler."""


class WebPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "dashboard"

    create_routes: Callable[[HandlerContext, TaskOwner], Iterable[Route]]
    """Returns routes below ``/ui/``. The task owner runs work that outlives a request, until the server stops.

    The server authenticates each request, and requires write access for each request that isn't a read.
    """
    script: Path | None = None
    """The JavaScript module that adds the feature's pages, through ``web/dashboard/extensions.js``.

    The scripts and style sheets in its directory are served as ``/ui/NAME``, without sign-in. The core's files have the
    same prefix, so a script imports them as ``./NAME``, and each name must be unique. Every style sheet applies.
    """
