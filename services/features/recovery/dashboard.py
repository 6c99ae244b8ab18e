"""The dashboard's route that reports whether data is off the server.

Its code is loaded on demand, because most web processes never need it, and it imports other features.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from aiohttp import web

from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.web.shell.context import HandlerContext, json_response
from swarmbus.web.shell.leader_reads import read_from_leader
from swarmbus.web.shell.web_part import Route, WebPart

TIMEOUT_S = 8.0


async def _get_coverage(context: HandlerContext, request: web.Request) -> web.StreamResponse:
    """Return the coverage by kind and ID: that of one stack's data, or else that of all data."""
    from swarmbus.features.recovery.workflows.coverage import fetch_coverage  # noqa: PLC0415 - see the module's docstring

    context.require_write_access(request, "details of backups")
    workflow = Context(context.client, CallbackReporter(None), context.clock)
    coverage = await read_from_leader(fetch_coverage(workflow), TIMEOUT_S)
    if coverage is None:
        return json_response({"message": "the cluster's leader is not responding"}, status=503)
    if stack := request.query.get("stack"):
        return json_response({"stack": {stack: coverage.describe_stack(stack)}})
    cluster = {"all": coverage.describe_cluster(), "new database": coverage.describe_new_database()}
    return json_response(
        {"cluster": cluster, "volume": coverage.describe_volumes(), "database": coverage.describe_databases()}
    )


def _create_routes(context: HandlerContext, _: TaskOwner) -> tuple[Route, ...]:
    return (("GET", "/ui/backups", partial(_get_coverage, context)),)


PART = WebPart(create_routes=_create_routes, script=Path(__file__).parent / "static" / "coverage.js")
