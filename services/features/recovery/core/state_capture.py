"""Selects the state that the leader uploads, and decides when an upload is due."""

from __future__ import annotations

import hmac
from collections.abc import Container, Iterator
from itertools import islice
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.control.backup import objects_to_back_up, split_into_batches
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.features.recovery.core.catalog import INACTIVE_S, StateDetails
from swarmbus.features.recovery.core.store_service import is_store_service
from swarmbus.features.recovery.records import RECOVERY_KIND, Status, is_recovery_object
from swarmbus.features.volume_backups.core.cluster_location import SETTINGS_NAME
from swarmbus.features.volume_backups.core.stored_policies import POLICIES, list_saved_policies
from swarmbus.features.volume_backups.policies import JobOverrides
from swarmbus.kit.messages.backup import BackupItem
from swarmbus.kit.model.ids import ClusterId
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import (
    Cluster,
    LocalVolume,
    Meta,
    Node,
    Object,
    Resource,
    Service,
    SpecVersion,
    Task,
    Volume,
    select_objects,
)
from swarmbus.kit.model.security.users import decode_user, is_user_resource
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import UPDATES_IN_PROGRESS, TaskState
from swarmbus.kit.model.syntax.image_names import find_image_stack, is_in_builtin_registry, parse_registry_host
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.restarts import CRASH_LOOP_MIN
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import with_meta
from swarmbus.kit.state.view import StoreView

REFRESH_S: Final = INACTIVE_S - 3600.0
"""How often the leader uploads an unchanged state, and checks the destination."""
SETTLE_S: Final = 3.0
"""An upload waits this long for the other changes of the same command."""
INTERVAL_MIN_S: Final = 25.0
OUTAGE_INTERVAL_S: Final = 3600.0
"""The minimum time between uploads that only record an outage, so that a flapping service causes few."""
_STABLE_S: Final = 60.0
_UNAVAILABLE_MAX: Final = 1000


class CapturedState(FrozenStruct):
    """The cluster's objects at one version. They are immutable, so a thread can process them."""

    version: int
    groups: tuple[tuple[Object, ...], ...]
    details: StateDetails
    optional_images: frozenset[str]
    """The images of old releases, which nodes may delete to free space."""

    def build_parts(self) -> list[BackupItem]:
        empty = BackupItem(
            version=self.version,
            cluster_id=ClusterId(self.details.cluster_id),
            at=self.details.at,
            total=sum(map(len, self.groups)),
            has_local_volumes=True,
        )
        return [replace(empty, objects=each) for each in split_into_batches(self.groups)]

    def compute_digest(self, master_key: str) -> str:
        """Return a digest of the fields that a recovery needs. Without the key, it doesn't help to guess a secret."""
        objects = [*group for group in self.groups]
        services = select_objects(objects, Service)
        recurring = {each.id for each in services if get_cron_schedule(each) or is_recovery_object(each)}
        digest = hmac.new(master_key.encode(), b"swarmbus state digest\0", "sha256")
        for each in objects:
            if (fields := _select_lasting_fields(each, recurring)) is not None:
                digest.update(msgspec.msgpack.encode((each.id, fields), order="deterministic"))
        for stored in list_saved_policies(objects):
            if stored.policy.overrides != JobOverrides():
                digest.update(msgspec.msgpack.encode(stored.policy.overrides))
        return digest.hexdigest()


def capture_state(state: StoreState, images: NeededImageIndex, now: float) -> CapturedState:
    """Return the objects of a cluster backup, plus the users, the ACME account, and the unlock key."""
    cluster = find_cluster(state, "")
    *groups, (settings,) = objects_to_back_up(state, state.take_snapshot())
    assert isinstance(settings, Cluster), "the cluster is the last object of a backup"
    groups = [tuple(each for each in group if not _is_own_work(each)) for group in groups]
    groups += ((each,) for each in sorted(filter(is_user_resource, state.resources.values()), key=lambda x: x.id))
    needed = images.get_list()
    stores = (state.services[each] for each, is_for_stacks in images.stores.items() if not is_for_stacks)
    hosts = {f"127.0.0.1:{port.published_port}" for each in stores for port in each.spec.endpoint.ports}

    def is_uploaded(image: str) -> bool:
        # An operator can name any local port in an image, and the state store must not send requests to it.
        return is_in_builtin_registry(image) and (parse_registry_host(image) in hosts or bool(find_image_stack(image)))

    return CapturedState(
        version=state.version,
        groups=(*groups, (replace(settings, acme_account=cluster.acme_account, unlock_key=cluster.unlock_key),)),
        details=StateDetails(
            cluster_id=cluster.id,
            at=now,
            current_images=tuple(filter(is_uploaded, needed.current)),
            rollback_images=tuple(filter(is_uploaded, needed.rollback)),
            unavailable=tuple(islice(_find_unavailable_services(state, now), _UNAVAILABLE_MAX)),
        ),
        optional_images=frozenset(needed.rollback[len(needed.rollback) - needed.optional_count :]),
    )


def has_elapsed(since: float, interval_s: float, now: float) -> bool:
    """Return whether an interval is over. A time far in the future is from a wrong clock, and must not delay backups."""
    return abs(now - since) >= interval_s


def is_state_due(status: Status, details: StateDetails) -> bool:
    """Return whether to upload the state at ``details.at``."""
    last, now = status.state, details.at
    if not last.as_of or last.error:
        return True
    if last.pending_since:
        return has_elapsed(last.pending_since, SETTLE_S, now) and has_elapsed(last.as_of, INTERVAL_MIN_S, now)
    if not set(status.unavailable) <= set(details.unavailable):
        # A recovery would excuse the failure of a service that works by now.
        return has_elapsed(last.as_of, INTERVAL_MIN_S, now)
    return has_elapsed(last.as_of, REFRESH_S if status.unavailable == details.unavailable else OUTAGE_INTERVAL_S, now)


def _is_own_work(obj: Object) -> bool:
    if isinstance(obj, Resource):
        return obj.spec.kind == RECOVERY_KIND and obj.name != SETTINGS_NAME
    return isinstance(obj, Service) and is_store_service(obj.spec)


def _select_lasting_fields(obj: Object, recurring: Container[str]) -> object:
    """Return the part of an object whose change needs an upload, or None. An idle cluster changes only other parts."""
    match obj:
        case Service() if not is_recovery_object(obj):
            run = obj.job_status.iteration if obj.job_status and obj.id not in recurring else 0
            return obj.spec, obj.previous_spec, obj.endpoint, obj.update_status and obj.update_status.state, run
        case Resource() if POLICIES.get_key(obj):  # A user's policy changes together with its job.
            return None
        case Task() if obj.service_id not in recurring:
            return obj.status.state
        case LocalVolume() if obj.kept:
            return obj.slot, obj.missing, obj.is_chosen
        case Service() | Task() | LocalVolume() | SpecVersion():
            return None
        case Node():
            return obj.spec, obj.description.hostname, obj.description.platform
        case Volume():
            return obj.spec, obj.info, obj.pending_delete
        case Resource() if user := decode_user(obj):
            return replace(user, used_at=0.0)
        case _:
            return with_meta(obj, Meta())


def _find_unavailable_services(view: StoreView, now: float) -> Iterator[str]:
    for service_id in sorted(view.services):
        service, tasks = view.services[service_id], view.tasks_of_service(service_id).values()
        spec = service.spec
        # A release can stop the old task first, and a recovery restores a version that may work.
        is_updating = service.update_status is not None and service.update_status.state in UPDATES_IN_PROGRESS
        if is_job(spec) or is_updating or any(_is_working(each, now) for each in tasks):
            continue
        if any(_is_first_attempt(each) for each in tasks):
            continue
        is_wanted = any(x.desired_state <= TaskState.RUNNING or x.status.error for x in tasks)
        if is_wanted and not is_system_service(spec):
            yield service_id


def _is_first_attempt(task: Task) -> bool:
    """Return whether a node is starting a task that replaces no failed one."""
    is_starting = (
        TaskState.ASSIGNED <= task.status.state < TaskState.RUNNING and task.desired_state <= TaskState.RUNNING
    )
    return is_starting and not task.attempt and not task.status.error


def _is_working(task: Task, now: float) -> bool:
    is_stable = task.attempt < CRASH_LOOP_MIN or now - task.status.timestamp > _STABLE_S
    return is_task_serving(task) and is_stable
