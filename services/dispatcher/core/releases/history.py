"""Implements the core's queries about the deployments of a stack from its releases."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from swarmbus.dispatcher.core.base.stack_history import PortKey, RemovedService, StackHistory
from swarmbus.dispatcher.core.releases.remedies import find_rollback_command, list_active_releases, list_stack_releases
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.releases.records import (
    ReleaseRecord,
    ReleaseState,
    decode_releases,
    get_release_stack,
    is_active_release,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.remedy import Remedy
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.state.view import StoreView


class ReleaseHistory(StackHistory):
    def has_stack(self, view: StoreView, stack: str) -> bool:
        return bool(list_stack_releases(view, stack))

    def map_allocated_ports(self, view: StoreView) -> dict[tuple[str, PortKey], int]:
        newest = {each.release.stack: each for each in decode_releases(view.resources.values())}
        return {(name, key): number for each in newest.values() for name, key, number in each.allocated_ports}

    def list_removed_services(self, view: StoreView) -> Iterator[RemovedService]:
        """Yield each service that an admin's active release removes before its verification."""
        for record in decode_releases(filter(is_active_release, view.resources.values())):
            if not record.removes_early or record.author is not None:
                continue
            for step in record.unpack_plan().steps:
                if step.spec is None and step.old is not None:
                    is_trusted = partial(_are_newer_secrets_trusted, view, record, step.old)
                    yield RemovedService(spec=step.old, are_newer_secrets_trusted=is_trusted)

    def list_removed_logins(self, view: StoreView, stack: str) -> list[ServiceSpec]:
        return [*record.removed_logins for record in list_active_releases(view, stack)]

    def list_admin_images(self, view: StoreView, stack: str) -> set[str]:
        records = decode_releases(each for each in view.resources.values() if get_release_stack(each) == stack)
        specs = (*each.unpack_plan().specs.values() for each in records if each.author is None)
        # An admin's release can repeat an operator's spec, and the fake driver's images are never checked.
        return {each.task.container.image for each in specs if is_app_process(each) and each.task.driver != "fake"}

    def find_rollback_configs(self, view: StoreView, stack: str) -> set[str] | None:
        active = list_active_releases(view, stack)
        rollbacks = [
            each for each in active if each.release.restores or each.release.state is ReleaseState.ROLLING_BACK
        ]
        return {*each.config_ids for each in rollbacks} if rollbacks else None

    def describe_progress(self, view: StoreView, stack: str) -> tuple[str, ...]:
        releases = (each.release for each in list_active_releases(view, stack))
        return tuple(f"release {each.number} is in progress: {each.state}" for each in releases)

    def describe_update_owner(self, view: StoreView, service: Service) -> str:
        for record in reversed(list_active_releases(view, get_stack_name(service))):
            if service.name in record.unpack_plan().changed:
                return f"release {record.release.number}, which may still resume the update or roll it back"
        return ""

    def format_rollback_command(self, view: StoreView, service: Service) -> Remedy | None:
        return find_rollback_command(view, service)


def _are_newer_secrets_trusted(view: StoreView, record: ReleaseRecord, removed: ServiceSpec) -> bool:
    """Return whether each secret that a removed spec has an old version of was rotated by or during its release."""
    used = {each.secret_name: each.secret_id for each in removed.task.container.secrets}
    started_at, rotated = view.resources[record.release.id].meta.created_at, record.unpack_plan().rotated
    return all(
        each.id == used[each.name] or each.meta.created_at >= started_at or f"secret {each.name}" in rotated
        for each in view.secrets.values()
        if each.name in used and each.superseded_by is None
    )
