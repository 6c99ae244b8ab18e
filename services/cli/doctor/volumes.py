"""Checks the cluster's volumes through a manager: volumes that tasks wait for, unreachable data, and pinned tasks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping

from swarmbus.cli.doctor.findings import DiagnosticFinding, ok_finding, warning_finding
from swarmbus.client.client import Client
from swarmbus.kit.bus.api import Bus
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import format_node_name
from swarmbus.kit.model.status.remedy import get_remedy
from swarmbus.kit.model.storage.local_volumes import NO_PIN_OPTION
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.text import format_names

VOLUMES_TIMEOUT_S = 3.0
LISTED_MAX = 10


async def check_local_volumes(bus: Bus, socket: str) -> AsyncIterator[DiagnosticFinding]:
    """Yield findings about local volumes from a manager's control socket."""
    try:
        async with Client(socket, bus=bus, timeout_s=VOLUMES_TIMEOUT_S) as client:
            problems = await client.volumes.problems(stale=True)
            entries = await client.volumes.list_local(stale=True)
            names = {node.id: format_node_name(node) for node in await client.nodes.list(stale=True)}
    except SwarmError as error:
        yield warning_finding(
            "data", f"cannot list the cluster's volumes: {error}", "fix the problems with the managers"
        )
        return
    for each in (*volume_problems_to_findings(problems), *check_node_pinned_tasks(entries, names)):
        yield each


def volume_problems_to_findings(problems: Iterable[VolumeProblem]) -> Iterator[DiagnosticFinding]:
    for each in problems:
        since = f" since {format_timestamp(each.since)}" if each.since else ""
        yield warning_finding("data", f"{each.what}{since}", get_remedy(each))


def check_node_pinned_tasks(
    entries: Iterable[LocalVolumeEntry], names: Mapping[NodeId, str]
) -> Iterator[DiagnosticFinding]:
    """Report the tasks that are pinned to a node by a volume, and so wouldn't be rescheduled if that node failed.

    They are listed because some of those volumes may be only caches, which the user can unpin.
    """
    pinned = [each for each in entries if each.volume.kept and each.used_by]
    descriptions = [
        f"{', '.join(each.used_by)} on {names.get(each.volume.node_id, each.volume.node_id)} ({each.volume.name})"
        for each in pinned
    ]
    if descriptions:
        yield ok_finding(
            "data",
            f"pinned to their volumes: {format_names(descriptions, LISTED_MAX, '; ')}. To unpin a cache, set {NO_PIN_OPTION} on the mount",
        )
