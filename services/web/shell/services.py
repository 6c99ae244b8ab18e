"""Handlers for ``/services`` and ``/tasks``."""

from __future__ import annotations

from aiohttp import web

from swarmbus.client.random_name import ENTROPY_BYTES, random_name
from swarmbus.client.services import fetch_listed_statuses
from swarmbus.kit.errors import AlreadyExists
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.ids import build_spec_version_id
from swarmbus.kit.model.objects import Service, SpecVersion, Task
from swarmbus.kit.model.port_protections import describe_kept_protections, list_removed_protections, take_drop_label
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.storage.local_volumes import NO_PIN_OPTION, PIN_LABEL
from swarmbus.kit.model.validation.validate import find_service_warnings
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_task_up_to_date
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.spec.docker.from_docker import get_written_replicas, parse_service_spec
from swarmbus.spec.docker.scaling_labels import build_docker_labels, iter_scaling_warnings
from swarmbus.spec.json import BadRequest, Json
from swarmbus.spec.scaling_warnings import find_scaling_warnings
from swarmbus.web.core import errors, filters, to_docker
from swarmbus.web.core.networks import iter_compatibility_warnings
from swarmbus.web.shell.context import (
    HandlerContext,
    empty_response,
    get_by_ref,
    in_batches,
    json_response,
    parse_bool_query_param,
    parse_object_version,
    read_json_body,
)
from swarmbus.web.shell.distribution import get_registry_auth
from swarmbus.web.shell.networks import substitute_cluster_networks
from swarmbus.web.shell.spec_version_cache import SpecVersionCache

SERVICE_FILTERS = ("id", "label", "mode", "name", "runtime")
UP_TO_DATE = "_up-to-date"
"""The task filter that Docker clients use only while they wait for a service to converge."""
TASK_FILTERS = ("desired-state", "id", "label", "name", "node", "runtime", "service", UP_TO_DATE)


class ServiceHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._served_specs = SpecVersionCache()

    async def list(self, request: web.Request) -> web.StreamResponse:
        wanted = filters.parse_filters(request.query.get("filters", ""), SERVICE_FILTERS)
        found = [
            service
            for service in await self._context.client.services.list()
            if not is_standalone(service.spec.task)
            and filters.matches_prefix(wanted, "id", service.id)
            and filters.matches_prefix(wanted, "name", service.spec.annotations.name)
            and filters.matches_any(wanted, "mode", to_docker.get_service_mode_name(service.spec))
            and filters.matches_labels(wanted, "label", build_docker_labels(service.spec))
        ]
        for service in found:
            self._served_specs.record(service)
        networks = await self._context.networks()
        if not parse_bool_query_param(request, "status") or not found:
            return json_response([to_docker.service_to_json(service, networks) for service in found])
        statuses = await fetch_listed_statuses(self._context.client.services, tuple(service.id for service in found))
        counts = {status.service_id: status for status in statuses}
        return json_response(
            [to_docker.service_to_json(service, networks, counts.get(service.id)) for service in found]
        )

    async def create(self, request: web.Request) -> web.StreamResponse:
        body = await read_json_body(request)
        if not body.get("Name"):
            body["Name"] = random_name(self._context.ids.generate_secret("name", ENTROPY_BYTES))
        spec = await substitute_cluster_networks(
            self._context, request, parse_service_spec(body, None, registry_auth=get_registry_auth(request))
        )
        spec, dropped = take_drop_label(spec)
        warnings = (*await self.get_compatibility_warnings(spec), *_list_scaling_warnings(None, spec, body))
        try:
            service = await self._context.client.services.create(spec, drop_settings=dropped)
        except AlreadyExists:
            raise errors.make_name_conflict_error("service", spec.annotations.name) from None
        return json_response({"ID": service.id, "Warnings": warnings or None}, status=201)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        service = await self.get_service(request.match_info["ref"])
        self._served_specs.record(service)
        defaults = parse_bool_query_param(request, "insertDefaults")
        return json_response(to_docker.service_to_json(service, await self._context.networks(), defaults=defaults))

    async def update(self, request: web.Request) -> web.StreamResponse:
        rollback = request.query.get("rollback", "")
        if rollback not in {"", "none", "previous"}:
            raise BadRequest(f"unrecognized rollback option {rollback}")
        is_rollback = rollback == "previous"
        if request.query.get("registryAuthFrom", "spec") not in {"", "spec", "previous-spec"}:
            raise BadRequest("unsupported registryAuthFrom value")
        body = {} if is_rollback else await read_json_body(request)
        warnings: tuple[str, ...] = ()

        async def write_update_or_rollback(service: Service, version: int) -> None:
            nonlocal warnings
            if is_rollback:
                await self._context.client.services.put_rollback(service.id, version)
                notice = describe_kept_protections(service.previous_spec or service.spec, service.spec)
                warnings = (notice,) if notice else ()
                return
            auth = get_registry_auth(request) or _get_previous_registry_auth(request, service)
            spec = await substitute_cluster_networks(
                self._context, request, parse_service_spec(body, service.spec, registry_auth=auth)
            )
            spec, dropped = take_drop_label(spec)
            removed = list_removed_protections(service.spec, spec)
            is_confirmed = bool(dropped) and all(each.option in dropped for each in removed)
            warnings = (*await self.get_compatibility_warnings(spec), *_list_scaling_warnings(service, spec, body))
            updated = await self._context.client.services.put(service.id, version, spec, drop_settings=is_confirmed)
            warnings += _list_manual_step_warnings(updated)

        await self._served_specs.write(
            lambda: self.get_service(request.match_info["ref"]), parse_object_version(request), write_update_or_rollback
        )
        return json_response({"Warnings": warnings or None})

    async def get_compatibility_warnings(self, spec: ServiceSpec) -> tuple[str, ...]:
        """Return warnings about settings that don't behave as they do in Docker, or that can't take effect."""
        notices = await self._context.client.volumes.notices(spec)
        volume_warnings = (each.replace(NO_PIN_OPTION, f"{PIN_LABEL}=no as a volume-label") for each in notices)
        others = () if spec.autoscale is None else await self._context.client.services.list()
        scaling_warnings = find_scaling_warnings([spec], (*(each.spec for each in others), spec))
        spec_warnings = (*map(str, find_service_warnings(spec)), *volume_warnings, *scaling_warnings)
        wanted = {each.target for each in spec.task.networks}
        if not wanted:
            return spec_warnings
        used = [each for each in await self._context.client.networks.list() if wanted & {each.id, each.name}]
        return (*spec_warnings, *iter_compatibility_warnings(used, await self._context.client.nodes.list()))

    async def remove(self, request: web.Request) -> web.StreamResponse:
        service = await self.get_service(request.match_info["ref"])
        await self._context.client.services.remove(service.id)
        return empty_response()

    async def get_service(self, ref: str) -> Service:
        """Return a service. Raises NotFound with Docker's wording."""
        return await get_by_ref("service", ref, self._context.client.services.get)


def _list_scaling_warnings(service: Service | None, spec: ServiceSpec, body: Json) -> tuple[str, ...]:
    old, current = (None, None) if service is None else (service.spec, to_docker.get_current_replicas(service))
    written = get_written_replicas(body)
    return tuple(iter_scaling_warnings(old, spec, written_replicas=written, current_replicas=current))


def _list_manual_step_warnings(service: Service) -> tuple[str, ...]:
    """Return a warning if a canary release needs a promotion, because Docker's CLI waits without giving a reason."""
    canary = get_canary_status(service)
    manual = [] if canary is None else [step for step in service.spec.update.canary[canary.step :] if step.is_manual]
    command = f"`swarmctl service promote {service.name}`"
    return tuple(f"the canary release waits at {step.percent:g}% until you run {command}" for step in manual[:1])


def _get_previous_registry_auth(request: web.Request, service: Service) -> str:
    if request.query.get("registryAuthFrom") != "previous-spec" or service.previous_spec is None:
        return ""
    return service.previous_spec.task.container.registry_auth


class TaskHandlers:
    def __init__(self, context: HandlerContext, services: ServiceHandlers) -> None:
        self._context = context
        self._services = services

    async def list(self, request: web.Request) -> web.StreamResponse:
        wanted = filters.parse_filters(request.query.get("filters", ""), TASK_FILTERS)
        for state in wanted.get("desired-state", ()):
            if state not in {"running", "shutdown", "accepted"}:
                raise BadRequest(f"invalid desired state: {state}")
        client = self._context.client
        named = await self._resolve_filters(wanted)
        found = await client.tasks.list_with_specs(named)
        specs = {spec.id: spec for spec in found.specs}
        # Convert each task template only once, however many tasks share it.
        templates = {spec.id: to_docker.template(spec) for spec in found.specs}
        published = {spec.id: to_docker.get_host_mode_ports(spec) for spec in found.specs}
        networks = await self._context.networks()
        owners = {service.id: service for service in await client.services.list()}
        results, now = [], self._context.clock.wall()
        async for batch in in_batches(found.tasks):
            for task in batch:
                owner = owners.get(task.service_id)
                version = build_spec_version_id(task.service_id, task.spec_version)
                if _matches_task_filters(wanted, task, owner, specs.get(version), now):
                    ports = published.get(version, ())
                    results.append(to_docker.task_to_json(task, templates.get(version, {}), networks, ports))
        return json_response([*map(to_docker.with_zero_based_slot, results)] if UP_TO_DATE in wanted else results)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        reply = await get_by_ref("task", request.match_info["ref"], self._context.client.tasks.get)
        template, published = to_docker.template(reply.spec), to_docker.get_host_mode_ports(reply.spec)
        return json_response(to_docker.task_to_json(reply.task, template, await self._context.networks(), published))

    async def _resolve_filters(self, wanted: filters.Wanted) -> Filters:
        """Return the services and nodes that the filters name. Raises NotFound with Docker's wording."""
        services = [(await self._services.get_service(ref)).id for ref in wanted.get("service", ())]
        nodes = [(await get_by_ref("node", ref, self._context.client.nodes.get)).id for ref in wanted.get("node", ())]
        return Filters(service_ids=tuple(services), node_ids=tuple(nodes))


def _matches_task_filters(
    wanted: filters.Wanted, task: Task, owner: Service | None, spec: SpecVersion | None, now: float
) -> bool:
    current = filters.get_bool_filter(wanted, UP_TO_DATE)
    runs_current = (
        current is not None
        and owner is not None
        and spec is not None
        and not to_docker.is_awaiting_canary_result(owner, now)
        and is_task_up_to_date(task, owner, spec)
    )
    name = "" if owner is None else f"{owner.spec.annotations.name}.{task.slot or task.node_id}.{task.id}"
    return (
        (spec is None or not is_standalone(spec.task))
        and filters.matches_prefix(wanted, "id", task.id)
        and filters.matches_prefix(wanted, "name", name)
        and filters.matches_any(wanted, "desired-state", to_docker.get_task_state_name(task.desired_state))
        and filters.matches_labels(
            wanted, "label", build_docker_labels(owner.spec) if owner and "label" in wanted else {}
        )
        and (current is None or current is runs_current)
    )
