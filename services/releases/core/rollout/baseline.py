"""Records how a stack works before its release changes it, so that the release is judged only by its own effects."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from swarmbus.kit.convergence.tracker import Convergence
from swarmbus.kit.model.liveness import is_node_ready, is_task_serving
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.port_responses import BASELINE_TIMEOUT_S, HttpResult, Reach
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.releases.records import ReleasePlan, ReleaseStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import has_recently_restarted
from swarmbus.kit.model.workloads.completion import is_migration, is_unscheduled_job
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.releases.core.rollout.events import Probe, Snapshot
from swarmbus.releases.core.rollout.limits import list_checked_ports
from swarmbus.releases.core.rollout.precedent import Precedent


def plan_baseline_probes(plan: ReleasePlan, snapshot: Snapshot) -> Iterator[Probe]:
    """Yield the checks that the new version will get, for the version that runs now."""
    nodes = snapshot.nodes or {}
    ready = {each.id for each in nodes.values() if is_node_ready(each)}
    for step in (each for each in plan.steps if each.name in snapshot.services):
        service = snapshot.services[step.name]
        tasks = (each for each in snapshot.tasks.get(step.name, ()) if each.node_id in ready)
        running = (each for each in tasks if is_task_serving(each))
        task = min(
            running, key=lambda each: each.meta.created_at, default=None
        )  # Another release may hold a newer one.
        if task is not None and service.spec.endpoint.ports:
            addresses = list(list_published_addresses(service, list(nodes.values()), plan.public_hosts))
            for address, path in list_checked_ports(addresses, step.spec or service.spec, plan):
                yield Probe(task.id, address, path, BASELINE_TIMEOUT_S)


def with_baseline(
    status: ReleaseStatus,
    plan: ReleasePlan,
    precedent: Precedent,
    snapshot: Snapshot,
    results: Iterable[tuple[Probe, HttpResult | None]],
) -> ReleaseStatus:
    """Return the status with the baseline. ``results`` has the outcome of each of the baseline's probes."""
    existing = {step.name: snapshot.services[step.name] for step in plan.steps if step.name in snapshot.services}
    down = tuple(name for name, each in existing.items() if _is_down(each, snapshot))
    found = [(probe.address, result) for probe, result in results if result is not None and result.is_conclusive]
    live = {(address.service, address.port.published_port): int(result.reach) for address, result in found}
    slow = {(address.service, address.port.published_port) for address, result in found if result.is_timed_out}
    # A rollback helps a failing service if it returns to an earlier version that did better.
    better = {name for name, port, reach in precedent.responded if reach > live.get((name, port), reach)}
    found = [each for each in found if each[0].service not in better & plan.rollback_targets.keys()]
    # The running version doesn't set the standard if a failed release left it, or if it already has a rotated secret.
    for name, port, reach in (each for each in precedent.responded if each[0] in existing):
        is_unknown = (name, port) not in live or (name, port) in slow
        if is_unknown or name in precedent.replaced or uses_rotated_object(plan, existing[name]):
            live[name, port] = max(reach, live.get((name, port), reach))
    failing = [address.service for address, result in found if result.is_server_error or result.rejected_host]
    if plan.is_partial:
        failing += down
    return replace(
        status,
        already_failing=tuple(dict.fromkeys(failing)),
        had_rejected_host=tuple(dict.fromkeys(address.service for address, result in found if result.rejected_host)),
        had_canary=tuple(name for name, each in snapshot.services.items() if get_canary_status(each) is not None),
        responded=tuple((name, port, reach) for (name, port), reach in sorted(live.items())),
        was_down=down,
        never_worked=tuple(
            name for name in down if name in precedent.always_failed and not _has_steady_task(name, snapshot)
        ),
        ran_once=tuple(
            name
            for name, each in existing.items()
            if not is_unscheduled_job(each.spec) and is_migration(each, snapshot.tasks.get(name, ()))
        ),
    )


def list_previous_results(plan: ReleasePlan, status: ReleaseStatus, name: str) -> dict[int, Reach]:
    """Return the results of a service's ports before the release. In a rename, they belonged to a removed service."""
    owners = {name, *(step.name for step in plan.steps if step.spec is None)}
    found = sorted((each for each in status.responded if each[0] in owners), key=lambda each: each[0] == name)
    return {port: Reach(reach) for _, port, reach in found}


def has_worked(status: ReleaseStatus, name: str) -> bool:
    """Return whether one of a service's ports served its clients before the release."""
    reaches = {reach for service, _, reach in status.responded if service == name}
    is_broken = name in (status.already_failing or ()) and name not in (*status.had_rejected_host, *status.was_down)
    # With several results, the error may belong to another port.
    return bool(reaches & {Reach.CONNECTED, Reach.RESPONDED}) and not (is_broken and len(reaches) == 1)


def uses_rotated_object(plan: ReleasePlan, service: Service) -> bool:
    """Return whether the deployment changed one of a service's secrets or configs before the release started."""
    container = service.spec.task.container
    names = (
        *(f"secret {each.secret_name}" for each in container.secrets),
        *(f"config {each.config_name}" for each in container.configs),
    )
    return not set(plan.rotated).isdisjoint(names)


def _has_steady_task(name: str, snapshot: Snapshot) -> bool:
    running = (each for each in snapshot.tasks.get(name, ()) if each.status.state is TaskState.RUNNING)
    return any(not has_recently_restarted(each, snapshot.at) for each in running)


def _is_down(service: Service, snapshot: Snapshot) -> bool:
    tasks = snapshot.tasks.get(service.name, ())
    progress = Convergence(service, tasks, snapshot.specs.get(service.name, ()), ignore_canary=True).progress()
    return progress.done < progress.desired or any(has_recently_restarted(each, snapshot.at) for each in tasks)
