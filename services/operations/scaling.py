"""Scales services, and looks up what commands show about autoscaling and canary releases."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from swarmbus.client.client import Client
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.syntax.scaling_syntax import is_replica_range, parse_replica_range
from swarmbus.kit.model.syntax.value_parsing import parse_int
from swarmbus.kit.model.workloads.canary import is_canary_task, is_update_held
from swarmbus.kit.model.workloads.scaling import get_canary_status, is_asleep, with_fixed_replicas, with_replica_range
from swarmbus.spec.scaling_warnings import find_scaling_warnings

AUTO: Final = "auto"


class ServiceSize(NamedTuple):
    """A fixed number of replicas or a range. With neither, autoscaling resumes in the service's current range."""

    replicas: int | None = None
    bounds: tuple[int, int] | None = None


def parse_service_size(text: str, path: str) -> ServiceSize:
    """Parse a number, ``MIN..MAX``, or ``auto``. Raises InvalidArgument."""
    if text.strip().lower() == AUTO:
        return ServiceSize()
    if is_replica_range(text):
        return ServiceSize(bounds=parse_replica_range(text, path))
    return ServiceSize(replicas=parse_int(text, path))


async def scale_service(client: Client, ref: str, size: ServiceSize) -> tuple[Service, tuple[str, ...]]:
    """Scale a service, and return it with the notices for the user."""
    spec = (await client.services.get(ref)).spec
    if size.replicas is None:
        notices = await list_spec_notices(client, with_replica_range(spec, *size.bounds)) if size.bounds else ()
        return await client.services.autoscale(ref, *(size.bounds or ())), notices
    notices = await client.volumes.notices(with_fixed_replicas(spec, size.replicas))
    service = await client.services.scale(ref, size.replicas)
    if service.spec.autoscale is not None:
        name = service.name
        notices += (f"{name} is pinned at {size.replicas}; `swarmctl service scale {name}=auto` resumes autoscaling",)
    return service, notices


def with_forced_update(spec: ServiceSpec) -> ServiceSpec:
    return replace_task(spec, force_update=spec.task.force_update + 1)


async def list_spec_notices(client: Client, spec: ServiceSpec, old: ServiceSpec | None = None) -> tuple[str, ...]:
    """Return the notices about the volumes, ports, and autoscaling of a service that is about to get this spec."""
    from swarmbus.kit.model.networking.ingress import effective_port  # noqa: PLC0415 - slow to import
    from swarmbus.kit.model.networking.port_policies import find_bypass_warnings, is_restricted  # noqa: PLC0415 - slow to import

    notices = (*await client.volumes.notices(spec), *await list_scaling_warnings(client, [spec]))
    if any(is_restricted(effective_port(port, spec.annotations.labels).ingress) for port in spec.endpoint.ports):
        notices += tuple(find_bypass_warnings([spec], await client.nodes.list(stale=True)))
    if old is not None and old.autoscale is not None and spec.autoscale is None:
        name = spec.annotations.name
        notices += (f"{name} no longer autoscales; to suspend autoscaling instead, use `swarmctl service scale`",)
    return notices


async def list_scaling_warnings(client: Client, specs: Sequence[ServiceSpec]) -> list[str]:
    """Return the warnings about the autoscaling of services that are about to get these specs."""
    is_autoscaled = any(each.autoscale is not None for each in specs)
    stored = [each.spec for each in await client.services.list()] if is_autoscaled else []
    return [f"warning: {each}" for each in find_scaling_warnings(specs, (*stored, *specs))]


async def find_canary_task_ids(client: Client, services: Iterable[Service]) -> set[TaskId]:
    """Return the IDs of the services' current canary tasks."""
    releases = {each.id: each for each in services if get_canary_status(each) is not None}
    if not releases:
        return set()
    found = await client.tasks.list_with_specs(Filters(service_ids=tuple(releases)))
    templates = {(each.service_id, each.version): each for each in found.specs}
    return {
        task.id
        for task in found.tasks
        if task.desired_state <= TaskState.RUNNING
        and is_canary_task(task, releases[task.service_id], templates.get((task.service_id, task.spec_version)))
    }


def build_no_task_error(service: Service) -> FailedPrecondition:
    """Return the error for a command that needs a running task of a service that has none."""
    name = service.name
    if not is_asleep(service):
        return FailedPrecondition(f"service {name!r} has no running task")
    error = FailedPrecondition(f"service {name!r} has no running task: it is asleep (scaled to zero)")
    error.add_note(f"to start a task, run `swarmctl service scale {name}=1`; afterward, scale it to {name}=auto")
    error.add_note(f"`swarmctl logs {name}` and `swarmctl stats --since 1h {name}` work while it sleeps")
    return error


async def describe_held_rotations(client: Client, names: Collection[str]) -> dict[str, str]:
    """Return a warning for each of a rotation's services in which a canary release or a pause delays the new version."""
    return {
        each.name: f"running tasks of service {each.name} keep the old version until its "
        + ("canary release ends" if get_canary_status(each) else "paused update is resumed or aborted")
        for each in (await client.services.list() if names else ())
        if each.name in names and is_update_held(each)
    }
