"""Formats the rollback commands that remedies suggest for the services of a stack."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.dispatcher.core.base.stack_history import list_stack_releases
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.releases.partial_releases import list_undoable
from swarmbus.kit.model.releases.records import (
    ReleaseRecord,
    ReleaseState,
    decode_releases,
    is_same_deployment,
)
from swarmbus.kit.model.releases.remedies import suggest_rollback
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion, is_migration
from swarmbus.kit.state.view import StoreView


def format_stack_rollback(view: StoreView, service: Service, records: Sequence[ReleaseRecord]) -> Remedy:
    """Return the stack's rollback command if it gives a service the last version that worked, or an empty remedy."""
    full = [each for each in records if not each.release.is_partial]
    good = [each for each in full if each.release.state is ReleaseState.SUCCEEDED]
    if not good or _is_left_by_rollback(view, service, full[full.index(good[-1]) :]):
        return NO_REMEDY
    last, update, is_app = good[-1].release, service.update_status, is_app_process(service.spec)
    changed_at = service.meta.updated_at if update is None else update.started_at
    if good[-1] is not full[-1]:
        is_restored = _has_other_version(good[-1], service)
    elif changed_at > last.finished_at:
        is_restored = last.images.get(service.name) != service.spec.task.container.image
    else:  # After a rollback, the next one goes further back instead of undoing it.
        is_last_change = changed_at >= last.started_at and not last.restores
        is_restored = is_last_change and len(good) > 1 and _has_other_version(good[-2], service)
        if is_restored and list_undoable([each.release for each in records]):  # Those would be undone first.
            return suggest_rollback(last.stack, is_app=is_app, to=good[-2].release.number)
    return suggest_rollback(last.stack, is_app=is_app) if is_restored else NO_REMEDY


def _is_left_by_rollback(view: StoreView, service: Service, records: Sequence[ReleaseRecord]) -> bool:
    if get_permitted_completion(service.spec) is not Completion.ONCE:
        return False
    is_known = any(service.name in each.release.one_time for each in records)
    return is_known or is_migration(service, view.tasks_of_service(service.id).values())


def _has_other_version(record: ReleaseRecord, service: Service) -> bool:
    spec = record.unpack_plan().specs.get(service.name)
    return spec is not None and not is_same_deployment(spec, service.spec)


def find_rollback_command(view: StoreView, service: Service) -> Remedy | None:
    """Return the stack's rollback command or an empty remedy, or None if no release made the service's last update.

    A release can also change, add, and remove other services, so a rollback of one service isn't enough.
    """
    stack, update, previous = get_stack_name(service), service.update_status, service.previous_spec
    records = decode_releases(list_stack_releases(view, stack))
    # A rollback of the stack would undo the last release too, if a user has only changed a setting since then.
    is_manual_setting = (
        update is not None
        and previous is not None
        and previous.task.container.image == service.spec.task.container.image
        and all(not x.release.state.is_active and x.release.finished_at < update.started_at for x in records)
    )
    if records and not is_manual_setting:
        return format_stack_rollback(view, service, records)
    return None
