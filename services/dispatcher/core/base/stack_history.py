"""The queries of control loops, permission checks, and remedies about the stored releases of stacks."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from typing import NamedTuple

import msgspec

from swarmbus.kit.model.objects import Config, Resource, Secret, Service, get_stack_name
from swarmbus.kit.model.releases.records import (
    ReleasePlan,
    ReleaseRecord,
    ReleaseState,
    decode_releases,
    get_release_stack,
    has_release_failed,
    is_active_release,
    is_same_deployment,
)
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.traffic_holds import TrafficHold
from swarmbus.kit.state.view import StoreView

PortKey = tuple[str, Protocol, int, int]
"""The name, protocol, target, and slot that identify a port of a service."""


class RemovedService(FrozenStruct):
    """A service that an admin's deployment removes, and that its rollback may create again."""

    spec: ServiceSpec
    are_newer_secrets_trusted: Callable[[], bool]
    """Returns whether no operator could have written the current versions of the spec's secrets."""


def list_stack_releases(view: StoreView, stack: str) -> list[Resource]:
    return [each for each in view.resources.values() if get_release_stack(each) == stack] if stack else []


def list_active_releases(view: StoreView, stack: str) -> list[ReleaseRecord]:
    return decode_releases(filter(is_active_release, list_stack_releases(view, stack)))


def map_allocated_ports(view: StoreView) -> dict[tuple[str, PortKey], int]:
    """Return the numbers that were allocated before recorded deployments, by the service's name and port."""
    newest = {each.release.stack: each for each in decode_releases(view.resources.values())}
    return {(name, key): number for each in newest.values() for name, key, number in each.allocated_ports}


def list_removed_services(view: StoreView) -> Iterator[RemovedService]:
    """Yield each service that an admin's active release removes before its verification."""
    for record in decode_releases(filter(is_active_release, view.resources.values())):
        if not record.removes_early or record.author is not None:
            continue
        for step in record.unpack_plan().steps:
            if step.spec is None and step.old is not None:
                is_trusted = partial(_are_newer_secrets_trusted, view, record, step.old)
                yield RemovedService(spec=step.old, are_newer_secrets_trusted=is_trusted)


def list_removed_logins(view: StoreView, stack: str) -> list[ServiceSpec]:
    """Return specs with the registry logins of the services that an operator's rollback may create again."""
    return [*record.removed_logins for record in list_active_releases(view, stack)]


def list_admin_images(view: StoreView, stack: str) -> set[str]:
    """Return the images of the applications that admins have released in a stack, which its operators can restore."""
    records = decode_releases(list_stack_releases(view, stack))
    specs = (*each.unpack_plan().specs.values() for each in records if each.author is None)
    # An admin's release can repeat an operator's spec, and the fake driver's images are never checked.
    return {each.task.container.image for each in specs if is_app_process(each) and each.task.driver != "fake"}


def find_rollback_configs(view: StoreView, stack: str) -> set[str] | None:
    """Return the IDs of the config versions that a running rollback restores, or None if no rollback is running."""
    active = list_active_releases(view, stack)
    rollbacks = [each for each in active if each.release.restores or each.release.state is ReleaseState.ROLLING_BACK]
    return {*each.config_ids for each in rollbacks} if rollbacks else None


def describe_progress(view: StoreView, stack: str) -> tuple[str, ...]:
    """Return a note for each deployment that is in progress."""
    releases = (each.release for each in list_active_releases(view, stack))
    return tuple(f"release {each.number} is in progress: {each.state}" for each in releases)


def describe_update_owner(view: StoreView, service: Service) -> str:
    """Describe the deployment that a service's failed update waits for, or return an empty string."""
    for record in reversed(list_active_releases(view, get_stack_name(service))):
        if service.name in record.unpack_plan().changed:
            return f"release {record.release.number}, which may still resume the update or roll it back"
    return ""


def _are_newer_secrets_trusted(view: StoreView, record: ReleaseRecord, removed: ServiceSpec) -> bool:
    """Return whether each secret that a removed spec has an old version of was rotated by or during its release."""
    used = {each.secret_name: each.secret_id for each in removed.task.container.secrets}
    started_at, rotated = view.resources[record.release.id].meta.created_at, record.unpack_plan().rotated
    return all(
        each.id == used[each.name] or each.meta.created_at >= started_at or f"secret {each.name}" in rotated
        for each in view.secrets.values()
        if each.name in used and each.superseded_by is None
    )


def read_holds(resource: Resource) -> tuple[TrafficHold, ...]:
    return _decode_holds(resource.spec.payload) if is_active_release(resource) else ()


@lru_cache(maxsize=16)
def _decode_holds(payload: bytes) -> tuple[TrafficHold, ...]:
    try:
        return msgspec.msgpack.decode(payload, type=ReleaseRecord).status.holds
    except msgspec.DecodeError:
        return ()


def find_check_plan(view: StoreView, service: Service) -> ReleasePlan:
    """Return the plan whose checks apply to a service: that of its last deployment, or else one with the defaults."""
    for record in reversed(decode_releases(list_stack_releases(view, get_stack_name(service)))):
        if not record.release.is_partial and service.name in (plan := record.unpack_plan()).specs:
            return plan
    return ReleasePlan(stack="")


class RecordedImages(NamedTuple):
    """The images of a deployment that is in progress, or that a rollback can restore."""

    is_active: bool
    has_worked: bool
    started_at: float
    images: tuple[tuple[str, str], ...]
    """Pairs of a service's name and an image."""
    is_rolled_back: bool


def list_recorded_images(resource: Resource) -> Iterator[RecordedImages]:
    """Yield the images with which a release can start tasks."""
    for record in decode_releases((resource,)):
        release, images = record.release, list(record.release.images.items())
        if release.state.is_active:
            with suppress(zlib.error, msgspec.DecodeError):  # A release with an unreadable plan can't roll back.
                plan = record.unpack_plan()
                old = (*((step.name, step.old) for step in plan.all_steps), *plan.rollback_targets.items())
                images += ((name, spec.task.container.image) for name, spec in old if spec is not None)
        has_worked, is_rolled_back = release.state is ReleaseState.SUCCEEDED, release.state is ReleaseState.ROLLED_BACK
        yield RecordedImages(release.state.is_active, has_worked, release.started_at, tuple(images), is_rolled_back)


def is_version_retained(view: StoreView, version: Secret | Config) -> bool:
    """Return whether a release needs a config. Searching the records' bytes first avoids decoding all of them."""
    wanted = version.id.encode()
    candidates = (each for each in view.resources.values() if wanted in each.spec.payload)
    return any(version.id in record.config_ids for record in decode_releases(candidates))


def replaces_broken_version(view: StoreView, service: Service) -> bool:
    """Return whether a service has the spec of its stack's last release, which found no version that ever worked."""
    own = list_stack_releases(view, get_stack_name(service))
    if not any(b"never_worked" in each.spec.payload for each in own):  # This avoids decoding the records.
        return False
    for record in decode_releases(own)[-1:]:
        if service.name in record.status.never_worked and record.release.state is not ReleaseState.SUCCEEDED:
            spec = record.unpack_plan().specs.get(service.name)
            return spec is not None and is_same_deployment(spec, service.spec)
    return False


def has_failed_deployment(view: StoreView, service: Service) -> bool:
    """Return whether a service may be left from a failed release, as opposed to one in progress."""
    own = [each for each in view.resources.values() if get_release_stack(each) == get_stack_name(service)]
    is_current = any(is_active_release(each) and each.meta.created_at <= service.meta.updated_at for each in own)
    return not is_current and any(map(has_release_failed, own))
