"""Serves the dashboard's forms for services and node labels: their values, their previews, and their writes.

A write applies a form's changes to the stored spec, and only if that spec is still the one that the form read.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from aiohttp import web

from swarmbus.kit import errors
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import CheckQuotasRequest, PlannedService
from swarmbus.kit.model.networking.ingress import get_acme_hosts_by_secret
from swarmbus.kit.model.objects import Node, Service, get_spec_stack
from swarmbus.kit.model.ownership import check_direct_edit
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import ROLLBACK_STATES
from swarmbus.kit.model.validation.validate import validate_node_spec, validate_service_spec
from swarmbus.spec.flags.swarm import ObjectIdsByName
from swarmbus.spec.json import Json
from swarmbus.web.core import placement_preview
from swarmbus.web.core.deployed_services import list_revert_warnings
from swarmbus.web.core.errors import make_name_conflict_error
from swarmbus.web.core.form_changes import (
    Changes,
    FormRequest,
    apply_label_changes,
    compute_version,
    parse_form_request,
)
from swarmbus.web.core.service_form import apply_form_changes, read_form_values
from swarmbus.web.core.service_stack_file import format_stack_file
from swarmbus.web.core.spec_changes import describe_change_effects, diff_service_specs, diff_settings, list_settings
from swarmbus.web.shell.context import HandlerContext, get_by_ref, json_response, read_json_body
from swarmbus.web.shell.placement_previews import fetch_placement_state, list_placement_warnings
from swarmbus.web.shell.services import ServiceHandlers
from swarmbus.web.shell.spec_version_cache import ATTEMPTS_MAX
from swarmbus.web.shell.web_part import Route

_REJECTIONS = (
    errors.InvalidArgument,
    errors.FailedPrecondition,
    errors.PermissionDenied,
    errors.AlreadyExists,
    errors.NotFound,
    errors.Conflict,
)


class FormHandlers:
    def __init__(self, context: HandlerContext, services: ServiceHandlers) -> None:
        self._context = context
        self._client = context.client
        self._services = services

    def routes(self) -> tuple[Route, ...]:
        return (
            *(("GET", f"/ui/form/service{ref}", self.read_service) for ref in ("", "/{ref}")),
            *(("POST", f"/ui/plan/service{ref}", self.preview_service) for ref in ("", "/{ref}")),
            *(("POST", f"/ui/form/service{ref}", self.save_service) for ref in ("", "/{ref}")),
            ("GET", "/ui/form/node/{ref}", self.read_node),
            ("POST", "/ui/plan/node/{ref}", self.preview_node),
            ("POST", "/ui/form/node/{ref}", self.save_node),
        )

    # -- Services. Without a reference, the form creates one.

    async def read_service(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request, "settings of a service")
        return json_response(_build_service_form(await self._find_service(request)))

    async def preview_service(self, request: web.Request) -> web.StreamResponse:
        """Return a change's differences, effects, and verdict, or the current form if the request's is outdated."""
        service, sent = await self._find_service(request), await _read_request(request)
        form = _build_service_form(service)
        if sent.version not in {"", form["version"]}:
            return json_response({"conflict": form})
        old, known = service.spec if service else None, await self._fetch_known_ids(sent.changes)
        spec = _build_spec(service, sent.changes, known)
        problem = "" if spec == old else await self._find_rejection(old, spec)
        warnings = (
            *await self._services.get_compatibility_warnings(spec),
            *await list_placement_warnings(self._context, request, service, spec),
            *list_revert_warnings(old, spec),
            *await self._list_acme_warnings(spec),
        )
        return json_response(
            {
                "version": form["version"],
                "changes": diff_service_specs(old, spec) if old else [],
                "effects": describe_change_effects(service, spec),
                "warnings": warnings,
                "problem": problem,
                "stack_file": "" if old else format_stack_file(spec, known.networks),
            }
        )

    async def save_service(self, request: web.Request) -> web.StreamResponse:
        sent = await _read_request(request)

        async def write() -> Service:
            service, known = await self._find_service(request), await self._fetch_known_ids(sent.changes)
            if service is None:
                return await self._client.services.create(_build_spec(None, sent.changes, known))
            check_version(service.name, sent.version, _build_service_form(service)["version"])
            spec = _build_spec(service, sent.changes, known)
            return await self._client.services.put(service.id, service.meta.version, spec)

        return json_response({"name": (await retry_on_conflict(write)).name})

    async def _find_service(self, request: web.Request) -> Service | None:
        ref = request.match_info.get("ref")
        return None if ref is None else await get_by_ref("service", ref, self._client.services.get)

    async def _fetch_known_ids(self, changes: Changes) -> ObjectIdsByName:
        nouns = {name.partition(":")[0] for name, text in changes.items() if text}
        secrets = await self._client.secrets.list() if "secret" in nouns else ()
        configs = await self._client.configs.list(bare=True) if "config" in nouns else ()
        networks = await self._client.networks.list() if "network" in nouns else ()
        return ObjectIdsByName(
            networks={each.name: each.id for each in networks},
            secrets={each.name: each.id for each in secrets if each.superseded_by is None},
            configs={each.name: each.id for each in configs if each.superseded_by is None},
        )

    async def _find_rejection(self, old: ServiceSpec | None, spec: ServiceSpec) -> str:
        """Return the error with which the leader would reject a write, or an empty string."""
        name, stack = spec.annotations.name, get_spec_stack(spec)
        planned = (PlannedService(name=name, spec=spec),)
        try:
            # The dry run is that of a deployment, which may update a service that has this name, or that has an owner.
            check_direct_edit(old, spec)
            if old is None and any(
                each.name == name for each in await self._client.services.list(Filters(names=(name,)))
            ):
                return str(make_name_conflict_error("service", name))
            await self._client.services.check_deployment(CheckDeploymentRequest(stack=stack, services=planned))
            if stack:
                await self._client.quotas.check(CheckQuotasRequest(stack=stack, services=planned))
        except _REJECTIONS as error:
            return str(error)
        return ""

    async def _list_acme_warnings(self, spec: ServiceSpec) -> tuple[str, ...]:
        if not get_acme_hosts_by_secret(spec) or (await self._client.clusters.get(stale=True)).spec.acme.directory:
            return ()
        command = "`swarmctl cluster update --acme-directory URL --acme-contact ADDRESS`"
        return (f"No ACME server is configured for the cluster yet. Set one with {command}.",)

    # -- Node labels

    async def read_node(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request, "settings of a node")
        return json_response(_build_node_form(await self._find_node(request)))

    async def preview_node(self, request: web.Request) -> web.StreamResponse:
        old, sent = await self._find_node(request), await _read_request(request)
        form = _build_node_form(old)
        if sent.version not in {"", form["version"]}:
            return json_response({"conflict": form})
        new = _with_label_changes(old, sent.changes)
        changes, effects, warnings = (
            diff_settings(form["settings"], _build_node_form(new)["settings"]),
            ["No changes."],
            list[str](),
        )
        if changes:
            state, services = await fetch_placement_state(self._client), await self._client.services.list()
            effects, warnings = placement_preview.describe_label_change(state, services, old, new)
        return json_response({"changes": changes, "effects": effects, "warnings": warnings})

    async def save_node(self, request: web.Request) -> web.StreamResponse:
        sent = await _read_request(request)

        async def write() -> Node:
            node = await self._find_node(request)
            check_version(node.name, sent.version, _build_node_form(node)["version"])
            return await self._client.nodes.put(
                node.id, node.meta.version, _with_label_changes(node, sent.changes).spec
            )

        return json_response({"name": (await retry_on_conflict(write)).name})

    async def _find_node(self, request: web.Request) -> Node:
        return await get_by_ref("node", request.match_info["ref"], self._client.nodes.get)


async def _read_request(request: web.Request) -> FormRequest:
    return parse_form_request(await read_json_body(request))


def check_version(name: str, read: str, current: str) -> None:
    if read != current:
        raise errors.FailedPrecondition(f"{name} has changed since the preview: review the change, and try again")


async def retry_on_conflict[ResultT](write: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Repeat a read, check, and write. The cluster's own writes, such as autoscaling's, also cause conflicts."""
    for _ in range(ATTEMPTS_MAX):
        with suppress(errors.Conflict):
            return await write()
    raise errors.FailedPrecondition("the request conflicted with other writes: try again")


def _build_service_form(service: Service | None) -> Json:
    settings = {} if service is None else list_settings(service.spec)
    status = service.update_status if service else None
    return {
        "version": compute_version(settings),
        "values": read_form_values(service),
        "settings": settings,
        "is_rolled_back": status is not None and status.state in ROLLBACK_STATES,
    }


def _build_spec(service: Service | None, changes: Changes, known: ObjectIdsByName) -> ServiceSpec:
    """Raise InvalidArgument for the problems that the changes cause. Others must not keep a user from scaling."""
    old, spec = service.spec if service else None, apply_form_changes(service, changes, known)
    existing = validate_service_spec(old, old) if old else ()
    errors.reject(each for each in validate_service_spec(spec, old) if each not in existing)
    return spec


def _build_node_form(node: Node) -> Json:
    labels = sorted(node.spec.annotations.labels.items())
    settings = {"Label": [f"{name}={value}" for name, value in labels]}
    return {"version": compute_version(settings), "values": {"labels": labels}, "settings": settings}


def _with_label_changes(node: Node, changes: Changes) -> Node:
    new = placement_preview.with_labels(node, apply_label_changes(node.spec.annotations.labels, changes))
    errors.reject(validate_node_spec(new.spec))
    return new
