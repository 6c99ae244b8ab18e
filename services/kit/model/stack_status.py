"""Summarizes the status of a stack or an application, for ``swarmctl app`` and the dashboard."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.releases.records import Release
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.specs import ServiceSpec, is_job
from swarmbus.kit.model.status.health_summary import Counts
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.model.workloads.scaling import is_asleep

MAINTENANCE: Final = "maintenance"
STOPPED: Final = "stopped"
ASLEEP: Final = "asleep"


def is_stack_process(spec: ServiceSpec) -> bool:
    """Return whether a service belongs to its stack's deployment, unlike a database or a one-off command."""
    return not is_one_off(spec) and not is_retained(spec.annotations)


def is_in_maintenance(spec: ServiceSpec) -> bool:
    return any(port.ingress.http is not None and port.ingress.http.maintenance for port in get_effective_ports(spec))


def count_reachable(counts: Counts, *, is_failing: bool) -> int:
    """Count the running tasks. Without an issue, a node that isn't responding is only registering with a new leader."""
    return counts.running - counts.unknown if is_failing else counts.running


def summarize_status(
    processes: Sequence[Service],
    counts: Mapping[ServiceId, Counts],
    release: Release | None,
    failing_ids: Collection[str],
) -> str:
    """Return ``running``, ``degraded``, ``down``, ``asleep``, ``stopped``, ``maintenance``, or a release's state.

    It is down if none of its processes runs, or none of those with ports. ``failing_ids`` include its databases.
    """
    if release is not None and release.state.is_active:
        return release.state.value
    if any(is_in_maintenance(each.spec) for each in processes):
        return MAINTENANCE
    awake = (each for each in processes if not is_job(each.spec) and not is_asleep(each))
    wanted = {each.id: counts[each.id] for each in awake if each.id in counts and counts[each.id].desired}
    lost = {key for key, each in wanted.items() if not count_reachable(each, is_failing=key in failing_ids)}
    serving = {x.id for x in processes if get_effective_ports(x.spec) and (x.id in wanted or is_asleep(x))}
    if lost and (lost == wanted.keys() or (serving and serving <= lost)):
        return "down"
    if failing_ids or any(each.running < each.desired for each in wanted.values()):
        return "degraded"
    if wanted or all(is_job(each.spec) for each in processes):
        return "running"
    return ASLEEP if any(map(is_asleep, processes)) else STOPPED
