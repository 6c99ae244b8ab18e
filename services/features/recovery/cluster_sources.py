"""Lets the commands that restore one volume or database find the cluster's backups, even without a job."""

from __future__ import annotations

from typing import Final

from swarmbus.features.recovery.workflows.settings import fetch_settings, get_destination
from swarmbus.features.volume_backups.core.data_items import RecoverySource
from swarmbus.features.volume_backups.workflows.recovery_parts import ClusterSourcesPart
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.context import Context


async def _fetch_sources(context: Context) -> list[RecoverySource]:
    settings = await fetch_settings(context) if await context.is_admin() else None
    if settings is None:
        return []
    clusters = ((settings.cluster_id, None), *((each.cluster_id, each.until) for each in settings.predecessors))
    try:
        return [
            RecoverySource(destination=await get_destination(context, settings, cluster_id), until=until)
            for cluster_id, until in clusters
        ]
    except FailedPrecondition as error:  # Disabled backups that lack a secret must not prevent other restores.
        context.output.print_to_stderr(f"warning: cannot read the cluster's backups: {error}")
        return []


PART: Final = ClusterSourcesPart(fetch_sources=_fetch_sources)
