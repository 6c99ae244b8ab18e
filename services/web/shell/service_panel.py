"""Handlers for the parts of the dashboard's service panel that Docker's API lacks: charts, updates, and previews."""

from __future__ import annotations

from aiohttp import web
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.port_protections import describe_kept_protections, keep_protections
from swarmbus.kit.model.retained_objects import build_retained_error, is_retained
from swarmbus.kit.model.rollback_data import describe_rollback_data, keep_current_data
from swarmbus.kit.model.workloads.spec_equivalence import with_secret_versions_of
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.current_data import fetch_current_data
from swarmbus.spec.json import BadRequest, read_object_strictly
from swarmbus.web.core.deployed_services import describe_removal_effects
from swarmbus.web.core.errors import make_not_found_error
from swarmbus.web.core.form_changes import compute_version
from swarmbus.web.core.metrics_charts import RANGES_S, build_chart_data
from swarmbus.web.core.scaling_view import find_stale_request_reason
from swarmbus.web.core.spec_changes import describe_change_effects, diff_service_specs, list_settings
from swarmbus.web.shell.context import HandlerContext, get_by_ref, json_response, read_json_body
from swarmbus.web.shell.forms import check_version, retry_on_conflict
from swarmbus.web.shell.leader_reads import read_from_leader


class ServicePanelHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._client = context.client
        self._context = context
        self._services = context.client.services

    async def get_chart_data(self, request: web.Request) -> web.StreamResponse:
        """Return a service's history. Without a leader, return this manager's copy of it."""
        name = request.query.get("range", "hour")
        if name not in RANGES_S:
            raise BadRequest(f"invalid range {name[:80]!r}: must be one of {', '.join(RANGES_S)}")
        range_s, services = RANGES_S[name], self._services
        service = await get_by_ref("service", request.match_info["ref"], lambda ref: services.get(ref, stale=True))
        reply = await read_from_leader(services.metrics(service.id, since_s=range_s))
        reply = reply or await services.metrics(service.id, since_s=range_s, stale=True)
        if not reply.services:  # The service has just moved to a stack that the user can't see.
            raise make_not_found_error("service", service.name)
        return json_response(build_chart_data(reply.services[0], service.spec, range_s=range_s, until=reply.until))

    async def control_update(self, request: web.Request) -> web.StreamResponse:
        """Promote a canary release or abort an update, but only the one that the user was looking at."""
        verb, services = request.match_info["verb"], self._services
        with read_object_strictly(await read_json_body(request)) as body:
            version, step = body.get_int("version"), body.get_int("step")

        async def write() -> Service:
            service = await self._find_service(request)
            if reason := find_stale_request_reason(service, version=version, step=step if verb == "promote" else None):
                raise FailedPrecondition(f"{reason}: check its status and try again")
            if verb == "abort":
                return await services.abort(service.id, version=service.meta.version)
            return await services.promote(service.id, full=verb == "promote-fully", version=service.meta.version)

        await retry_on_conflict(write)
        return json_response({})

    async def preview_rollback(self, request: web.Request) -> web.StreamResponse:
        """Return the changes of a rollback. As on the leader, it keeps the current secrets, data, and protections."""
        self._context.require_write_access(request, "versions of a service")
        service = await self._find_service(request)
        old, wanted = service.spec, service.previous_spec or service.spec
        current = await fetch_current_data(Context(self._client, CallbackReporter(None)), service, wanted)
        new = keep_protections(keep_current_data(with_secret_versions_of(wanted, old), *current), old)
        data_warning = describe_rollback_data(current.spec, wanted, new, "edit its volumes")
        paced = old if new == old else replace(new, update=replace(new.rollback, canary=()))
        return json_response(
            {
                "version": _compute_rollback_version(service),
                "changes": diff_service_specs(old, new),
                "effects": describe_change_effects(service, paced),
                "warnings": [*filter(None, (describe_kept_protections(wanted, old), data_warning))],
            }
        )

    async def roll_back(self, request: web.Request) -> web.StreamResponse:
        with read_object_strictly(await read_json_body(request)) as body:
            version = body.get_str("version")

        async def write() -> Service:
            service = await self._find_service(request)
            check_version(service.name, version, _compute_rollback_version(service))
            return await self._services.put_rollback(service.id, service.meta.version)

        await retry_on_conflict(write)
        return json_response({})

    async def preview_removal(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request)
        service = await self._find_service(request)
        if is_retained(service.spec.annotations):
            return json_response({"problem": str(build_retained_error("remove", service.spec.annotations))})
        (status,) = await self._services.statuses((service.id,))
        return json_response(
            {"effects": describe_removal_effects(service, status.running, await self._services.list())}
        )

    async def _find_service(self, request: web.Request) -> Service:
        return await get_by_ref("service", request.match_info["ref"], self._services.get)


def _compute_rollback_version(service: Service) -> str:
    return compute_version(*map(list_settings, filter(None, (service.spec, service.previous_spec))))
