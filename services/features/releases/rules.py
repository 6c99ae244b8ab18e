"""Adds the rules of releases to the dispatcher: their labels, and what they retain for a rollback."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from swarmbus.dispatcher.core.base.rules_part import RecordedImages, RulesPart
from swarmbus.dispatcher.core.permissions.protection import list_operator_scopes, select_covering_scopes
from swarmbus.dispatcher.core.permissions.reserved_labels import ADMINS_ONLY, ON_SERVICES
from swarmbus.dispatcher.core.releases.control import stop_restored_release
from swarmbus.dispatcher.core.releases.history import ReleaseHistory
from swarmbus.dispatcher.core.releases.stored_holds import read_holds
from swarmbus.kit.model.attachments import ATTACHMENTS_LABEL
from swarmbus.kit.model.objects import Config, Resource, Secret, Service, get_stack_name
from swarmbus.kit.model.releases.records import (
    RELEASE_STACK_LABEL,
    RELEASE_STATE_LABEL,
    ReleaseState,
    decode_releases,
    get_release_stack,
    has_release_failed,
    is_active_release,
    is_same_deployment,
)
from swarmbus.kit.model.releases.verify_settings import VERIFY_LABEL_PREFIX, is_only_verify_change
from swarmbus.kit.model.workloads.service_size import DECLARED_SIZE_LABEL
from swarmbus.kit.state.view import StoreView


def _list_recorded_images(resource: Resource) -> Iterator[RecordedImages]:
    for record in decode_releases((resource,)):
        release, images = record.release, list(record.release.images.items())
        if release.state.is_active:
            with suppress(zlib.error, msgspec.DecodeError):  # A release with an unreadable plan can't roll back.
                plan = record.unpack_plan()
                old = (*((step.name, step.old) for step in plan.all_steps), *plan.rollback_targets.items())
                images += ((name, spec.task.container.image) for name, spec in old if spec is not None)
        has_worked, is_rolled_back = release.state is ReleaseState.SUCCEEDED, release.state is ReleaseState.ROLLED_BACK
        yield RecordedImages(release.state.is_active, has_worked, release.started_at, tuple(images), is_rolled_back)


def _is_version_retained(view: StoreView, version: Secret | Config) -> bool:
    """Return whether a release needs a config. Searching the records' bytes first avoids decoding all of them."""
    wanted = version.id.encode()
    candidates = (each for each in view.resources.values() if wanted in each.spec.payload)
    return any(version.id in record.config_ids for record in decode_releases(candidates))


def _replaces_broken_version(view: StoreView, service: Service) -> bool:
    """Return whether a service has the spec of its stack's last release, which found no version that ever worked."""
    stack = get_stack_name(service)
    own = [each for each in view.resources.values() if stack and get_release_stack(each) == stack]
    if not any(b"never_worked" in each.spec.payload for each in own):  # This avoids decoding the records.
        return False
    for record in decode_releases(own)[-1:]:
        if service.name in record.status.never_worked and record.release.state is not ReleaseState.SUCCEEDED:
            spec = record.unpack_plan().specs.get(service.name)
            return spec is not None and is_same_deployment(spec, service.spec)
    return False


def _has_failed_deployment(view: StoreView, service: Service) -> bool:
    own = [each for each in view.resources.values() if get_release_stack(each) == get_stack_name(service)]
    is_current = any(is_active_release(each) and each.meta.created_at <= service.meta.updated_at for each in own)
    return not is_current and any(map(has_release_failed, own))


def _may_restore_operator_spec(view: StoreView, service: Service) -> bool:
    stack = get_stack_name(service)
    records = decode_releases([each for each in view.resources.values() if stack and get_release_stack(each) == stack])
    active = (each.release for each in records if each.release.state.is_active)
    if not any(each.restores or each.state is ReleaseState.ROLLING_BACK for each in active):
        return False
    # An operator may also have changed a removed service outside of any release.
    is_in_doubt = service.id not in view.services and bool(select_covering_scopes(list_operator_scopes(view), service))
    return is_in_doubt or any(each.author is not None for each in records)


def _get_watch_period(view: StoreView, service: Service) -> float:
    # Most managers never run a canary, so they don't load its checks.
    from swarmbus.dispatcher.core.releases.canary_checks import find_check_plan  # noqa: PLC0415
    from swarmbus.releases.core.rollout.limits import get_watch_period  # noqa: PLC0415

    return get_watch_period(service.spec, find_check_plan(view, service))


PART = RulesPart(
    reserved_labels={
        ATTACHMENTS_LABEL: ON_SERVICES,
        DECLARED_SIZE_LABEL: ON_SERVICES,
        VERIFY_LABEL_PREFIX: ON_SERVICES,
        RELEASE_STACK_LABEL: ADMINS_ONLY,
        RELEASE_STATE_LABEL: ADMINS_ONLY,
    },
    list_recorded_images=_list_recorded_images,
    is_version_retained=_is_version_retained,
    restore_object=stop_restored_release,
    is_only_own_change=is_only_verify_change,
    replaces_broken_version=_replaces_broken_version,
    may_restore_operator_spec=_may_restore_operator_spec,
    has_failed_deployment=_has_failed_deployment,
    list_traffic_holds=read_holds,
    get_watch_period=_get_watch_period,
    stack_history=ReleaseHistory(),
)
