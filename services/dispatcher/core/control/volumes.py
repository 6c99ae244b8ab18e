"""Handles requests to create, update, and remove cluster volumes.

These functions only write to the store. The calls to volume drivers are derived from the stored objects later.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_by_id_or_name
from swarmbus.dispatcher.core.base.results import (
    RequestResult,
    build_idempotent_create,
    build_removal_result,
    build_update_result,
    check_version,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Problem, reject
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.ids import VolumeId
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.paused_activities import may_have_original_data, with_original_data
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.retained_objects import build_retained_volume_error, is_retained
from swarmbus.kit.model.security.stored_logins import LOGIN_PURPOSE, is_login_secret_name
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.volumes import GROUP, AccessMode, CapacityRange, VolumeSpec
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.model.validation.validate import validate_label_update
from swarmbus.kit.state.view import StoreView

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_NAME_HINT = "use at most 64 letters, digits, underscores, periods, and hyphens"


def find_volume(view: StoreView, ref: str) -> Volume:
    """Return a volume by ID, name, or ID prefix. Raises NotFound, or FailedPrecondition if ``ref`` is ambiguous."""
    return find_by_id_or_name("volume", view.volumes, ref)


def create_volume(view: StoreView, spec: VolumeSpec, request_id: str, fresh_id: str) -> RequestResult:
    """Return the write that creates a volume, or no write if this request already created it."""
    reject(list_limit_problems(spec))
    problems = [*validate_volume_spec(spec)]
    problems += [
        Problem(path=f"secrets[{index}]", reason="there is no such secret", value=secret.secret_id)
        for index, secret in enumerate(spec.secrets)
        if secret.secret_id not in view.secrets
    ]
    problems += [
        Problem(
            path=f"secrets[{index}]",
            reason="comes from a secret driver, which provides secrets only to tasks",
            value=secret.secret_id,
        )
        for index, secret in enumerate(spec.secrets)
        if secret.secret_id in view.secrets and view.secrets[secret.secret_id].spec.driver.name
    ]
    problems += [
        Problem(path=f"secrets[{index}]", reason=f"{LOGIN_PURPOSE}, which no driver can read", value=secret.secret_id)
        for index, secret in enumerate(spec.secrets)
        if secret.secret_id in view.secrets and is_login_secret_name(view.secrets[secret.secret_id].name)
    ]
    reject(problems)
    volume_id = VolumeId(derive_object_id("volume", request_id, fresh_id))
    return build_idempotent_create(view.volumes.get(volume_id), Volume(id=volume_id, spec=spec))


def update_volume(view: StoreView, volume_id: VolumeId, version: int, spec: VolumeSpec) -> RequestResult:
    """Return the write that changes labels and availability. Any other change is rejected."""
    volume = find_volume(view, volume_id)
    check_version("volume", volume, version)
    annotations = replace(volume.spec.annotations, labels=spec.annotations.labels)
    fresh = replace(volume.spec, annotations=annotations, availability=spec.availability)
    if fresh != spec:
        hint = "only the labels and the availability can be changed"
        raise InvalidArgument.at("spec", "changes an immutable field", hint=hint)
    reject(list_limit_problems(spec, volume.spec) or validate_label_update(spec.annotations.labels))
    changed = replace(volume, spec=fresh)
    return build_update_result(changed)


def remove_volume(view: StoreView, volume_id: VolumeId, *, force: bool) -> RequestResult:
    """Return the write that marks a volume for removal. The request is rejected while a task uses the volume.

    With ``force``, the volume object is deleted immediately.
    """
    volume = find_volume(view, volume_id)
    sources = {volume.name.lower(), volume.id, f"{GROUP}{volume.spec.group}".lower()}
    for service in view.services.values():
        mounts = service.spec.task.container.mounts if is_retained(service.spec.annotations) else ()
        if any(each.type is MountType.CLUSTER and each.source.lower() in sources for each in mounts):
            raise build_retained_volume_error(volume.name, service)
    if force:
        return build_removal_result(volume)
    users = sorted(
        task.id
        for task in view.tasks.values()
        if not task.status.state.terminal and any(use.volume_id == volume.id for use in task.volumes)
    )
    if users:
        raise FailedPrecondition(f"volume {volume.name!r} is used by task {users[0]}")
    pending_removal = replace(volume, pending_delete=True)
    if may_have_original_data(view.cluster, volume):  # The removal can outlast the rehearsal's pauses.
        pending_removal = with_original_data(pending_removal)
    return build_update_result(pending_removal)


def validate_volume_spec(spec: VolumeSpec) -> tuple[Problem, ...]:
    problems = Problems()
    _check_name(problems, "annotations.name", spec.annotations.name)
    if spec.driver.name:
        _check_name(problems, "driver.name", spec.driver.name)
    else:
        problems.add("driver.name", "is missing", "", "specify a volume driver that is installed on the nodes")
    if spec.group:
        _check_name(problems, "group", spec.group)
    _check_access_mode(problems, spec.access_mode)
    _check_capacity(problems, spec.capacity)
    first: dict[str, int] = {}
    for index, secret in enumerate(spec.secrets):
        if not secret.key or first.setdefault(secret.key, index) != index:
            problems.add(f"secrets[{index}].key", "is missing or used twice", secret.key)
    return tuple(problems.found)


def _check_name(problems: Problems, path: str, name: str) -> None:
    if not _NAME.fullmatch(name):
        problems.add(path, "is not a valid name", name, _NAME_HINT)


def _check_access_mode(problems: Problems, mode: AccessMode) -> None:
    if mode.block and (mode.fs_type or mode.mount_flags):
        problems.add("access_mode", "a block device cannot have file system options", mode.fs_type)


def _check_capacity(problems: Problems, capacity: CapacityRange) -> None:
    problems.check_minimum("capacity.required_bytes", capacity.required_bytes, 0)
    problems.check_minimum("capacity.limit_bytes", capacity.limit_bytes, 0)
    if 0 < capacity.limit_bytes < capacity.required_bytes:
        problems.add("capacity.required_bytes", "is more than the limit", capacity.required_bytes)
