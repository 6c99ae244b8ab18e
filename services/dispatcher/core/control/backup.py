"""Selects the objects for a cluster backup, and restores them into another cluster.

A backup includes objects that users created (services, all versions of secrets and configs, networks, settings, and
node labels), and the records of local volumes with their pins. It also includes the finished tasks of jobs and
one-shot services, so that a restore doesn't run them again.

Invariants:

- A restored service runs the version that was serving when the backup was taken.
- A service that needs a pinned volume is never restored without that pin. The pin refers to a former node until the
  volume's host rejoins (``orchestrator/rejoined_nodes.py``).

A backup excludes:

- Other tasks, which are recreated on nodes that have capacity.
- The cluster's identity, because the new cluster has its own.
- Remote API users and their sessions, because a restore would reinstate revoked access. A recovery supplies the
  users from its newest copy of the state.
- The leases and records of services. An outdated record could make a database promote a replica that lacks data.
- Standalone containers, which their engine manages.
- The services of commands that are running, such as a volume move.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.base.release_status import stop_restored_release
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.base.stack_history import is_version_retained
from swarmbus.dispatcher.core.control.stored_operations import stop_restored_operation
from swarmbus.dispatcher.core.leases.stored import get_leased_service_id
from swarmbus.dispatcher.core.local_volumes.affinity import (
    build_former_node,
    build_unknown_node,
    find_slot_pinned_volumes,
    get_or_build_copy,
    get_owning_slot,
    get_volume_pin_setting,
    is_volume_unpinned,
)
from swarmbus.dispatcher.core.local_volumes.restored_hosts import record_absent_hosts
from swarmbus.dispatcher.core.planning.control_loop import get_slot_key
from swarmbus.dispatcher.core.tasks.lifecycle import (
    exited_on_its_own,
    may_have_started,
    was_stopped_by_node,
)
from swarmbus.dispatcher.core.versions.specs import build_spec_version, iter_secret_and_config_ids, roll_back_service
from swarmbus.kit.errors import InvalidArgument, reject
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.backup import GROUP_BYTES_MAX, ITEM_BYTES_MAX, ITEM_OBJECTS_MAX, StoredObject
from swarmbus.kit.model.apps.stored import APPS_EXTENSION, get_app_name
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.extensions import get_record_key
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_active, is_task_live
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    LocalVolume,
    Meta,
    Network,
    Node,
    NodeDescription,
    Object,
    Resource,
    Secret,
    Service,
    Task,
    Volume,
    get_job_iteration,
)
from swarmbus.kit.model.objects_part import list_owner_types
from swarmbus.kit.model.restored_services import belongs_to_command, restores_previous_spec
from swarmbus.kit.model.security.sign_ins import is_sign_ins_resource
from swarmbus.kit.model.security.users import is_user_resource
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import NodeSpec, Replicated, ReplicatedJob, is_global
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.storage.local_volumes import UNKNOWN_NODE, get_volume_key
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion, is_migration
from swarmbus.kit.model.workloads.scaling import get_canary_status, get_desired_replicas
from swarmbus.kit.model.workloads.spec_equivalence import (
    is_same_code,
    is_same_work,
    is_task_up_to_date,
    with_secret_versions_of,
)
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.model.workloads.store_addresses import FORMER_PORTS
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.state.state import StateSnapshot, StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table, decode_object, encode_object, with_meta
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.migrations.backup_parts import upgrade_backup_part

_WITH_SERVICE = frozenset({Table.SPEC, Table.SERVICE, Table.TASK})
_RESTORED_LAST = frozenset({Table.NODE, Table.CLUSTER})
SLOTS_MAX = 500
"""The maximum number of a service's slots that wait for their own volumes, if the backup doesn't have the pins."""


def objects_to_back_up(state: StoreState, frozen: StateSnapshot) -> list[tuple[Object, ...]]:
    """Return the objects to back up, in dependency order and in groups that must be restored together.

    An old version of a secret or config is grouped with the first service that uses it. If it were restored alone, it
    would be deleted immediately as unused.
    """
    tables = dict(frozen.tables)
    first = [*_sort_by_id(tables[table]) for table in tables if table not in _WITH_SERVICE | _RESTORED_LAST]
    old: dict[str, Secret | Config] = {
        obj.id: obj for obj in first if isinstance(obj, Secret | Config) and obj.superseded_by is not None
    }
    groups: list[tuple[Object, ...]] = [
        (obj,) for obj in first if obj.id not in old and not (_is_ingress_network(obj) or _is_never_restored(obj))
    ]
    for stored in _sort_by_id(tables[Table.SERVICE]):
        assert isinstance(stored, Service)
        if is_standalone(stored.spec.task) or belongs_to_command(stored):
            continue
        service = _with_serving_version(state, stored)
        specs = (spec for spec in (service.spec, service.previous_spec) if spec is not None)
        references = (*iter_secret_and_config_ids(spec.task.container) for spec in specs)
        used = [old.pop(object_id) for object_id in references if object_id in old]
        groups.append((*used, *_finished_job_tasks(state, service), service))
    groups += [(obj,) for obj in old.values() if is_version_retained(state, obj)]
    groups += [(obj,) for obj in _sort_by_id(tables[Table.NODE])]
    return groups + [(_strip_cluster_credentials(obj),) for obj in tables[Table.CLUSTER] if isinstance(obj, Cluster)]


def split_into_batches(groups: Iterable[tuple[Object, ...]]) -> Iterator[tuple[StoredObject, ...]]:
    """Yield the objects in order, in batches that fit in a message. A group is split only if it is too large."""
    part: list[StoredObject] = []
    for group in groups:
        stored = [StoredObject(table=TABLE_OF[type(obj)], object=encode_object(obj)) for obj in group]
        if part and _is_batch_full([*part, *stored], ITEM_BYTES_MAX):
            yield tuple(part)
            part = []
        for each in stored:
            if part and _is_batch_full([*part, each], GROUP_BYTES_MAX):
                yield tuple(part)
                part = []
            part.append(each)
    if part:
        yield tuple(part)


def _with_serving_version(state: StoreState, service: Service) -> Service:
    """Return a service whose update status makes a restore choose the version that its tasks are running."""
    status = service.update_status
    if status is None or not is_being_updated(service) or get_canary_status(service) is not None:
        return service
    tasks = state.tasks_of_service(service.id).values()
    active = [task for task in tasks if is_task_active(task)]
    versions = {
        task.spec_version for task in [each for each in active if each.status.state is TaskState.RUNNING] or active
    }
    templates = [each for version in sorted(versions) if (each := state.spec(service.id, version)) is not None]
    outdated = [each for each in templates if not is_same_code(each, service.spec)]
    if not outdated:
        return replace(service, update_status=None)
    # The new version may have converted the data in its volumes, which the old version then must not open.
    newer = (task for task in tasks if task.spec_version > outdated[0].version)
    if status.state is UpdateState.UPDATING and any(_may_have_converted_data(state, service, task) for task in newer):
        return replace(service, update_status=None)
    if status.state is UpdateState.ROLLBACK_STARTED or (
        status.state is UpdateState.ROLLBACK_PAUSED and outdated != templates
    ):
        return service
    if status.state is UpdateState.ROLLBACK_PAUSED:
        service = replace(service, update_status=replace(status, state=UpdateState.PAUSED))
    if service.previous_spec is not None and is_same_code(outdated[0], service.previous_spec):
        return service
    serving = replace(service.spec, task=outdated[0].task, endpoint=outdated[0].endpoint)
    serving = with_secret_versions_of(serving, service.spec)
    return (
        service
        if find_service_errors(serving, serving)
        else replace(service, previous_spec=serving, previous_spec_version=outdated[0].version)
    )


def _may_have_converted_data(state: StoreState, service: Service, task: Task) -> bool:
    """Return whether a task may have run the service's current version with write access to a pinned volume."""
    template = state.spec(service.id, task.spec_version)
    if template is None or not may_have_started(task):
        return False
    writable = {
        each.key for each in list_slot_volume_mounts(template, service.id, task.slot) if not each.mount.read_only
    }
    pinned = find_slot_pinned_volumes(state, service, task.slot, template)
    return any(get_volume_key(each.held) in writable for each in pinned) and is_same_work(template, service.spec)


def plan_backup_restore(
    state: StoreState,
    stored: Sequence[StoredObject],
    *,
    at: float = 0.0,
    has_local_volumes: bool = False,
    is_recovery: bool = False,
) -> tuple[RequestResult, int]:
    """Return the writes that add the objects to this cluster, and the number of objects that those writes change.

    ``RestoreRequest`` describes the options. Raises InvalidArgument if an item is not a valid store object.
    """
    restore = _PartRestore(state, at, has_local_volumes=has_local_volumes, is_recovery=is_recovery)
    objects = upgrade_backup_part(map(_decode_stored_object, stored), has_local_volumes=has_local_volumes)
    written = sum(map(restore.add, objects))
    ops = (
        create(obj) if (old := state.get(*key)) is None else build_update_op(obj, base=old.meta.version)
        for key, obj in restore.objects.items()
    )
    return RequestResult(ops=tuple(ops), obj=restore.cluster), written


class _PartRestore:
    """Collects the objects to write for one part of a backup."""

    def __init__(self, state: StoreState, at: float, *, has_local_volumes: bool, is_recovery: bool) -> None:
        self.cluster = find_cluster(state, "")
        self.objects: dict[tuple[Table, str], Object] = {}
        self._state = state
        self._at = at
        self._has_local_volumes = has_local_volumes
        self._is_recovery = is_recovery
        self._pinned = {get_volume_key(each.held) for each in state.local_volumes.values() if each.kept}
        self._removed_nodes = {each.node_id for each in self.cluster.revoked}

    def add(self, obj: Object) -> bool:
        """Restore an object of the backup, and return whether that changes the cluster."""
        writes: dict[tuple[Table, str], Object] = {
            (TABLE_OF[type(each)], each.id): each for each in self._build_objects(obj)
        }
        self.objects |= writes
        return bool(writes)

    def _get(self, table: Table, object_id: str) -> Object | None:
        return self.objects.get((table, object_id)) or self._state.get(table, object_id)

    def _build_objects(self, obj: Object) -> Iterator[Object]:
        match obj:
            case Cluster():
                yield from self._finish_restore(obj)
            case Node():
                yield from self._restore_node(obj)
            case _ if _is_never_restored(obj) and not (self._is_recovery and is_user_resource(obj)):
                return
            case _ if _is_ingress_network(obj) and any(map(_is_ingress_network, self._state.networks.values())):
                return
            case Service() if self._is_recovery and (own := self._state.services.get(obj.id)) is not None:
                # The image store that a recovery needs first may have taken the name of a user's service.
                # It also inherits the ports of the saved store.
                is_changed = own.name != obj.name or FORMER_PORTS.read(own.spec) != FORMER_PORTS.read(obj.spec)
                if is_changed and is_system_service(own.spec):
                    yield replace(own, spec=replace(own.spec, annotations=obj.spec.annotations), previous_spec=None)
            # An interrupted restore can have left an earlier version of an owner, without its service.
            case _ if self._get(TABLE_OF[type(obj)], obj.id) is not None and not self._is_unused_owner(obj):
                return
            case Service():
                service = self._apply_record_rules(_recreate_service(obj))
                assert isinstance(service, Service), "a feature doesn't change an object's type"
                pins = () if self._is_recovery else self._pin_unlocated_volumes(service)
                yield from (*pins, build_spec_version(service), service)
            case LocalVolume():
                yield from self._restore_local_volume(obj)
            case Volume():
                # Drop the volume's publications, because they refer to the nodes of the original cluster.
                yield replace(with_meta(obj, Meta()), publications=(), message="")
            case Task():
                # A global job's task counts only for its node, so a recovery supplies one for each new node.
                if obj.slot or self._is_recovery:
                    yield replace(with_meta(obj, Meta()), node_id=None if obj.slot else obj.node_id, networks=())
            case Resource():
                if get_app_name(obj) and self._get(Table.EXTENSION, APPS_EXTENSION.id) is None:
                    yield APPS_EXTENSION  # A backup of 0.5.0 lacks it.
                yield with_meta(self._apply_record_rules(stop_restored_operation(obj, self._at)), Meta())
            case _:
                yield with_meta(self._apply_record_rules(obj), Meta())

    def _is_unused_owner(self, obj: Object) -> bool:
        is_owner = isinstance(obj, Resource) and any(obj.spec.kind == owner.kind for owner in list_owner_types())
        return is_owner and self._get(Table.SERVICE, get_record_key(obj.id)) is None

    def _apply_record_rules(self, obj: Object) -> Object:
        obj = stop_restored_release(obj, self._at)
        for part in load_parts(RulesPart):
            obj = part.restore_object(obj, self._at)
        return obj

    def _finish_restore(self, backed_up: Cluster) -> Iterator[Object]:
        """Yield the writes for the cluster, which is the last object of a backup."""
        yield from _restore_cluster_settings(self.cluster, backed_up)
        if not self._is_recovery:
            nodes = (each for each in (*self._state.nodes.values(), *self.objects.values()) if isinstance(each, Node))
            former = {each.id for each in nodes if each.backed_up_at is not None} - {UNKNOWN_NODE}
            yield from record_absent_hosts(self._state, former, self.objects.values())
        if self._get(Table.NODE, UNKNOWN_NODE) is not None:
            yield from self._restore_node(build_unknown_node(self._at))

    def _get_former_node(self, node_id: NodeId) -> Node | None:
        """Return the former node with an ID, or None if that ID is or was a member of this cluster."""
        node = self._get(Table.NODE, node_id) or build_former_node(node_id, self._at)
        assert isinstance(node, Node)
        return None if node.backed_up_at is None or node_id in self._removed_nodes else node

    def _restore_local_volume(self, volume: LocalVolume) -> Iterator[Object]:
        """Yield a volume's record and its former node. A pin that this cluster already has takes precedence.

        The node is written even if it exists, so that the transaction conflicts with the node's removal.
        """
        key, node = get_volume_key(volume.held), self._get_former_node(volume.node_id)
        if node is not None:
            is_pinned = volume.kept and key not in self._pinned
            self._pinned.update((key,) if is_pinned else ())
            yield from (node, replace(volume, meta=Meta(), kept=is_pinned, move=None))

    def _pin_unlocated_volumes(self, service: Service) -> Iterator[Object]:
        """Make a service wait for each volume that has no pin in the backup, because it may have data by now."""
        for slot in list_volume_slots(service):
            for mounted in list_slot_volume_mounts(service.spec, service.id, slot):
                key = mounted.key
                if self._has_local_volumes or mounted.is_optional:
                    needs_pin = not is_volume_unpinned(self._state, service.spec, mounted)
                else:  # A pin outlasts a change that spreads the replicas, so the spec doesn't rule one out.
                    needs_pin = (
                        not is_global(service.spec) and get_volume_pin_setting(service.spec, mounted) is not False
                    )
                if needs_pin and key not in self._pinned:
                    volume = get_or_build_copy(self._state, UNKNOWN_NODE, key)
                    held = replace(volume.held, made_at=self._at)
                    yield from self._restore_local_volume(
                        replace(volume, held=held, kept=True, slot=get_owning_slot(service.spec, mounted, slot))
                    )

    def _restore_node(self, backed_up: Node) -> Iterator[Object]:
        """Yield a saved node as a former node. If a node with its hostname has joined, that node gets its labels now."""
        hostname, annotations = backed_up.description.hostname, backed_up.spec.annotations
        former = self._get_former_node(backed_up.id)
        if former is not None and hostname and not former.description.hostname:
            spec = NodeSpec(annotations=annotations, availability=backed_up.spec.availability)
            yield replace(former, spec=spec, description=NodeDescription(hostname=hostname))
        joined = (node for node in self._state.nodes.values() if node.backed_up_at is None)
        if self._is_recovery:
            same = [node for node in joined if node.id == backed_up.id]
        else:
            same = [node for node in joined if node.description.hostname == hostname]
        if (
            len(same) == 1
            and (labels := {**annotations.labels, **same[0].spec.annotations.labels}) != same[0].spec.annotations.labels
        ):
            yield replace(same[0], spec=replace_labels(same[0].spec, labels))


def list_volume_slots(service: Service) -> range:
    """Return the slots in which a service may have had its own volumes."""
    spec = service.spec
    if isinstance(spec.mode, ReplicatedJob):
        return range(1, min(spec.mode.total_completions, SLOTS_MAX) + 1)
    count = get_desired_replicas(service) if isinstance(spec.mode, Replicated) else 0
    return range(1, min(max(count, 1), SLOTS_MAX) + 1)


def _sort_by_id(objects: Iterable[Object]) -> list[Object]:
    return sorted(objects, key=lambda obj: obj.id)


def _is_batch_full(part: Sequence[StoredObject], bytes_max: int) -> bool:
    return len(part) > ITEM_OBJECTS_MAX or sum(len(each.object) for each in part) > bytes_max


def _is_never_restored(obj: Object) -> bool:
    is_access = is_user_resource(obj) or is_sign_ins_resource(obj)
    return is_access or belongs_to_command(obj) or get_leased_service_id(obj) is not None


def _is_ingress_network(obj: Object) -> bool:
    """Return whether this is the ingress network, which each cluster creates itself and which has no attachments."""
    return isinstance(obj, Network) and obj.spec.ingress


def _list_finished_tasks(state: StoreState, service: Service) -> list[Task]:
    """Return the finished tasks of a job's current run, or those that did the work of a one-shot service."""
    is_replicated_job = isinstance(service.spec.mode, ReplicatedJob)
    if not is_replicated_job and get_permitted_completion(service.spec) is not Completion.ONCE:
        return []
    tasks = sorted(state.tasks_of_service(service.id).values(), key=lambda task: task.id)
    current = [task for task in tasks if task.job_iteration == get_job_iteration(service)]
    if is_replicated_job:
        return [
            task
            for task in current
            if task.status.state is TaskState.COMPLETE
            or ((exited_on_its_own(task) or was_stopped_by_node(task)) and not is_task_active(task))
        ]
    if not is_migration(service, tasks) or restores_previous_spec(service):
        return []
    busy = {get_slot_key(task) for task in current if is_task_live(task)}
    done = [
        task
        for task in current
        if task.status.state is TaskState.COMPLETE and task.desired_state < TaskState.REMOVE
        if get_slot_key(task) not in busy
        and is_task_up_to_date(task, service, state.spec(service.id, task.spec_version))
    ]
    return done[:1] if is_global(service.spec) else done


def _finished_job_tasks(state: StoreState, service: Service) -> Iterator[Object]:
    """Yield the tasks that keep a service from running again, preceded by the templates that they refer to."""
    done = _list_finished_tasks(state, service)
    for version in sorted({task.spec_version for task in done}):
        template = state.spec(service.id, version)
        assert template is not None, "a stored task has a stored template"
        yield template
    yield from done


def _decode_stored_object(stored: StoredObject) -> Object:
    try:
        return decode_object(Table(stored.table), stored.object)
    except (ValueError, msgspec.DecodeError) as error:
        raise InvalidArgument(f"cannot decode an object in the backup: {error}") from None


def _strip_cluster_credentials(cluster: Cluster) -> Cluster:
    """Strip keys, tokens, and removed nodes, so that a backup doesn't expose the original cluster's credentials."""
    spec = replace(cluster.spec, ca=replace(cluster.spec.ca, signing_ca_key=b"", signing_ca_cert=b"", external_cas=()))
    return Cluster(id=cluster.id, meta=cluster.meta, spec=spec, quotas=cluster.quotas)


def _restore_cluster_settings(cluster: Cluster, backed_up: Cluster) -> Iterator[Cluster]:
    """Restore the cluster settings and quotas, but keep this cluster's CA and Raft settings.

    Autolock changes only if this cluster lacks it, and the backup has the unlock key, as the state of a recovery does.
    """
    own = cluster.spec
    spec = replace(backed_up.spec, ca=own.ca, auto_lock_managers=own.auto_lock_managers, raft=own.raft)
    by_stack = {each.stack: each for each in (*backed_up.quotas, *cluster.quotas)}
    quotas = tuple(by_stack[stack] for stack in sorted(by_stack))
    restored = replace(cluster, spec=spec, quotas=quotas, acme_account=cluster.acme_account or backed_up.acme_account)
    if backed_up.unlock_key and backed_up.spec.auto_lock_managers and not own.auto_lock_managers:
        restored = replace(restored, spec=replace(spec, auto_lock_managers=True), unlock_key=backed_up.unlock_key)
    if restored != cluster:
        yield restored


def _recreate_service(backed_up: Service) -> Service:
    """Return a service with its published ports. All tasks are new, so an unfinished update or canary is rolled back."""
    if restores_previous_spec(backed_up):
        backed_up = roll_back_service(backed_up, keep_previous=True)
    reject(find_service_errors(backed_up.spec, backed_up.spec))
    return replace(with_meta(backed_up, Meta()), update_status=None)
