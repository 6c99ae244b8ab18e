"""Selects the objects for a cluster backup, and restores them into another cluster.

A backup includes objects that users created (services, all versions of secrets and configs, networks, settings, and
node labels). It also includes the completed tasks of jobs, so that a restore doesn't run a job again.

A backup excludes:

- Other tasks, which are recreated on nodes that have capacity.
- The cluster's identity, because the new cluster has its own.
- Remote API users, because a restore would reinstate removed users.
- Standalone containers, which their engine manages.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.object_lookup import find_cluster
from swarmbus.dispatcher.core.control.results import RequestResult
from swarmbus.dispatcher.core.specs import build_spec_version, iter_secret_and_config_ids, roll_back_service
from swarmbus.dispatcher.core.tasks import get_job_iteration
from swarmbus.kit.errors import InvalidArgument, reject
from swarmbus.kit.messages.backup import GROUP_BYTES_MAX, ITEM_BYTES_MAX, ITEM_OBJECTS_MAX, StoredObject
from swarmbus.kit.model.objects import Cluster, Config, Meta, Network, Node, Object, Secret, Service, Task, Volume
from swarmbus.kit.model.security.users import is_user_resource
from swarmbus.kit.model.specs import ReplicatedJob
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.state.state import StateSnapshot, StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table, decode_object, encode_object, with_meta
from swarmbus.kit.state.transaction import Op, build_update_op, create

_WITH_SERVICE = frozenset({Table.SPEC, Table.SERVICE, Table.TASK})
_RESTORED_LAST = frozenset({Table.NODE, Table.CLUSTER})
_EXCLUDED_TABLES = frozenset({Table.LOCAL_VOLUME})
"""The tables that aren't backed up. Nodes report their local volumes again after a restore."""


def objects_to_back_up(state: StoreState, frozen: StateSnapshot) -> list[tuple[Object, ...]]:
    """Return the objects to back up, in dependency order and in groups that must be restored together.

    An old version of a secret or config is grouped with the first service that uses it. If it were restored alone, it
    would be deleted immediately as unused.
    """
    tables = dict(frozen.tables)
    first = [
        obj
        for table in tables
        if table not in _WITH_SERVICE | _RESTORED_LAST | _EXCLUDED_TABLES
        for obj in _sort_by_id(tables[table])
    ]
    old: dict[str, Object] = {
        obj.id: obj for obj in first if isinstance(obj, Secret | Config) and obj.superseded_by is not None
    }
    groups: list[tuple[Object, ...]] = [
        (obj,) for obj in first if obj.id not in old and not _is_ingress_network(obj) and not is_user_resource(obj)
    ]
    for service in _sort_by_id(tables[Table.SERVICE]):
        assert isinstance(service, Service)
        if is_standalone(service.spec.task):
            continue
        specs = (spec for spec in (service.spec, service.previous_spec) if spec is not None)
        references = (object_id for spec in specs for object_id in iter_secret_and_config_ids(spec.task.container))
        used = [old.pop(object_id) for object_id in references if object_id in old]
        groups.append((*used, *_completed_job_tasks(state, service), service))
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


def plan_backup_restore(state: StoreState, stored: Sequence[StoredObject]) -> tuple[RequestResult, int]:
    """Return the writes that add the objects to this cluster, and the number of objects that those writes change.

    Raises InvalidArgument if an item is not a valid store object.
    """
    cluster = find_cluster(state, "")
    ops: dict[str, Op] = {}
    missing = 0
    for each in stored:
        fresh = {
            op.id: op
            for op in _build_restore_operations(state, cluster, _decode_stored_object(each))
            if op.id not in ops
        }
        missing += bool(fresh)
        ops |= fresh
    return RequestResult(ops=tuple(ops.values()), obj=cluster), missing


def _build_restore_operations(state: StoreState, cluster: Cluster, obj: Object) -> Iterator[Op]:
    match obj:
        case Cluster():
            yield from _restore_cluster_settings(cluster, obj)
        case Node():
            yield from _restore_node_labels(state, obj)
        case _ if is_user_resource(obj):
            return
        case _ if _is_ingress_network(obj) and any(map(_is_ingress_network, state.networks.values())):
            return
        case _ if state.get(TABLE_OF[type(obj)], obj.id) is not None:
            return
        case Service():
            yield from _recreate_service(obj)
        case Volume():
            # Drop the volume's publications, because they refer to the nodes of the original cluster.
            yield create(replace(with_meta(obj, Meta()), publications=(), message=""))
        case Task():
            yield create(replace(with_meta(obj, Meta()), node_id=None, networks=()))
        case _:
            yield create(with_meta(obj, Meta()))


def _sort_by_id(objects: Iterable[Object]) -> list[Object]:
    return sorted(objects, key=lambda obj: obj.id)


def _is_batch_full(part: Sequence[StoredObject], bytes_max: int) -> bool:
    return len(part) > ITEM_OBJECTS_MAX or sum(len(each.object) for each in part) > bytes_max


def _is_ingress_network(obj: Object) -> bool:
    """Return whether this is the ingress network, which each cluster creates itself and which has no attachments."""
    return isinstance(obj, Network) and obj.spec.ingress


def _completed_job_tasks(state: StoreState, service: Service) -> Iterator[Object]:
    """Yield the completed tasks of a job's current run, preceded by the templates that they refer to."""
    if not isinstance(service.spec.mode, ReplicatedJob):
        return
    iteration = get_job_iteration(service)
    done = [
        task
        for task in _sort_by_id(state.tasks_of_service(service.id).values())
        if isinstance(task, Task) and task.status.state is TaskState.COMPLETE and task.job_iteration == iteration
    ]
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


def _restore_cluster_settings(cluster: Cluster, backed_up: Cluster) -> Iterator[Op]:
    """Restore the cluster settings and quotas, but keep this cluster's CA, autolock, and Raft settings."""
    own = cluster.spec
    spec = replace(backed_up.spec, ca=own.ca, auto_lock_managers=own.auto_lock_managers, raft=own.raft)
    by_stack = {each.stack: each for each in (*backed_up.quotas, *cluster.quotas)}
    quotas = tuple(by_stack[stack] for stack in sorted(by_stack))
    if (spec, quotas) != (own, cluster.quotas):
        yield build_update_op(replace(cluster, spec=spec, quotas=quotas))


def _restore_node_labels(state: StoreState, backed_up: Node) -> Iterator[Op]:
    """Copy a saved node's labels to the node with the same hostname. Existing labels take precedence."""
    same = [node for node in state.nodes.values() if node.description.hostname == backed_up.description.hostname]
    if len(same) != 1 or not backed_up.spec.annotations.labels:
        return
    node = same[0]
    labels = {**backed_up.spec.annotations.labels, **node.spec.annotations.labels}
    if labels != node.spec.annotations.labels:
        annotations = replace(node.spec.annotations, labels=labels)
        yield build_update_op(replace(node, spec=replace(node.spec, annotations=annotations)))


def _recreate_service(backed_up: Service) -> Iterator[Op]:
    """Recreate a service with its published ports. All tasks are new, so any update in progress is dropped.

    A canary release that wasn't promoted is rolled back, because its version isn't approved for all requests.
    """
    if get_canary_status(backed_up) is not None and backed_up.previous_spec is not None:
        backed_up = roll_back_service(backed_up, keep_previous=True)
    reject(find_service_errors(backed_up.spec))
    fresh = replace(with_meta(backed_up, Meta()), update_status=None)
    yield create(build_spec_version(fresh))
    yield create(fresh)
