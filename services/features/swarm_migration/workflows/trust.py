"""Finds the existing objects that an admin-only service must not trust. ``core/trust.py`` blocks those services."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.steps import ImportStep, Kind
from swarmbus.features.swarm_migration.core.trust import block_untrusted, convert_services
from swarmbus.kit.model.objects import Config, Secret, Service, get_stack_name
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_secrets_and_configs, select_current_versions


async def reject_untrusted(
    context: Context, steps: Sequence[ImportStep], docker: DockerSwarmState, cluster: Cluster, *, trusts_existing: bool
) -> tuple[list[ImportStep], Collection[tuple[str, str]]]:
    """Return the steps, in which each service that would rely on such an object is blocked, and the newly trusted keys."""
    admin_only = await fetch_admin_only(context, convert_services(steps).values())
    names = [
        name for kind, name in cluster.ids if kind == Kind.CONFIG and (kind, name.lower()) in admin_only.newly_trusted
    ]
    payloads = select_current_versions(await list_secrets_and_configs(context.client, names))
    existing = {**payloads, **{(Kind.SERVICE.value, name): each for name, each in cluster.services.items()}}
    doubts = {
        (kind, name.lower()): f"{kind} {name}, but {doubt}"
        for (kind, name), each in existing.items()
        if (kind, name.lower()) in admin_only.newly_trusted and (doubt := await _describe_doubt(context, each, docker))
    }
    checked = block_untrusted(steps, cluster, admin_only, doubts, trusts_existing=trusts_existing)
    return checked, admin_only.newly_trusted


async def _describe_doubt(context: Context, found: Secret | Config | Service, docker: DockerSwarmState) -> str:
    """Return the reason not to trust an object. A secret can't be compared, because its fingerprint is only a label."""
    original = next((each for each in docker.configs if each.name == found.name), None)
    if not isinstance(found, Config) or original is None:
        return await describe_operator_access(context, get_stack_name(found))
    wanted = original.convert()
    is_same = (found.spec.data, found.spec.templating) == (wanted.data, wanted.templating)
    return "" if is_same else "it differs from the one in Docker Swarm"
