"""Plans how a recovery stores the objects of a lost cluster in a new one. Does no I/O.

Invariants:

- A plan replaces no object of the new cluster, so a recovery can plan again at any point.
- A volume that isn't restored stays pinned to its lost node, so that no service starts without its data. No other lost
  node is stored, so a host that returns can't replace restored data.
- Users come from the newest state, so that recovering an earlier time reinstates no revoked access.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import split_into_batches
from swarmbus.dispatcher.core.local_volumes.affinity import build_unknown_node
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule
from swarmbus.dispatcher.core.permissions.operator_volumes import OPERATOR_VOLUMES
from swarmbus.dispatcher.core.tasks.started_versions import STARTED_VERSIONS, compute_fingerprint
from swarmbus.dispatcher.core.versions.specs import build_spec_version, iter_secret_and_config_ids, roll_back_service
from swarmbus.features.databases.core.stored import RECORDS
from swarmbus.features.recovery.core.cluster_policies import iter_expiring_volumes
from swarmbus.features.recovery.core.plan_addresses import AddressMoves
from swarmbus.features.recovery.core.plan_holds import (
    carry_over_tasks,
    find_external_volume,
    hold_service,
    is_unfinished,
    list_one_shot_services,
    stop_service,
)
from swarmbus.features.recovery.core.plan_placement import (
    could_run,
    fit_reservations,
    inherit_labels,
    iter_slot_volumes,
    list_usable_nodes,
)
from swarmbus.features.recovery.core.progress import describe_host_path
from swarmbus.features.recovery.records import is_recovery_object
from swarmbus.features.volume_backups.core.stored_policies import POLICIES
from swarmbus.features.volume_backups.system_tasks import Backup, BackupStore
from swarmbus.kit.messages.backup import StoredObject
from swarmbus.kit.model.apps.stored import get_app_name
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.ids import ConfigId, NodeId, SecretId, ServiceId
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    Extension,
    JobStatus,
    LocalVolume,
    Network,
    Node,
    Object,
    Resource,
    Secret,
    Service,
    Task,
    Volume,
    select_objects,
)
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.paused_activities import Activity, format_resume_command, with_all_paused, with_original_data
from swarmbus.kit.model.restored_services import restores_previous_spec
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.users import KIND as USER_KIND
from swarmbus.kit.model.security.users import is_user_resource
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Mount, ServiceSpec, is_job
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.remedy import NO_REMEDY, Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.local_volumes import (
    UNKNOWN_NODE,
    HeldVolume,
    VolumeKey,
    build_local_volume_id,
    can_mount_volume,
    get_requested_pinning,
    get_volume_key,
)
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.kit.model.workloads.stack_expiry import parse_expiry_record
from swarmbus.kit.model.workloads.store_addresses import (
    FORMER_PORTS,
    list_store_ports,
)
from swarmbus.kit.model.workloads.system_tasks import (
    ImageStore,
    StackImageStore,
    classify_system_task,
    is_system_service,
)
from swarmbus.kit.model.workloads.writers import (
    find_database_conflict,
    has_anti_affinity,
    is_turned_off,
    locate_database,
)
from swarmbus.kit.state.ports import PortIndex
from swarmbus.kit.state.tables import get_unique_name
from swarmbus.releases.core.adapted_services import (
    Note,
    adapt_service,
    change_specs,
    filter_nodes,
    list_host_ports,
    mark_recovered,
)

_Group = tuple[Object, ...]
Batches = tuple[tuple[StoredObject, ...], ...]
"""The argument of ``client.backups.recover``."""


class RecoveryPlan(Value):
    """The stages of a recovery, in order. They contain secrets, so only the notes can go in a checkpoint."""

    foundation: Batches
    """The cluster's settings, node labels, secrets, configs, networks, resources, and image stores."""
    objects: tuple[Object, ...]
    """The saved objects, with the services adapted to this cluster. The stage that restores data uses these."""
    services: Batches
    """The services that aren't claimed. One whose volume isn't pinned in this cluster yet waits for that volume."""
    users: Batches
    started: frozenset[ServiceId]
    """The services of ``services`` that are expected to run. The others are jobs, stopped, or explained by a note."""
    rejected: tuple[str, ...]
    """The names of the services that this cluster can't store."""
    obsolete_nodes: tuple[NodeId, ...]
    """The former nodes to remove, because the volumes that were pinned to them have been restored since."""
    notes: tuple[Note, ...]


def plan_recovery(
    saved: Sequence[Object],
    newest: Sequence[Object],
    current: Sequence[Object],
    *,
    claimed: Collection[str],
    is_rehearsal: bool,
    now: float,
    copied: Collection[VolumeKey],
    host: str = "",
) -> RecoveryPlan:
    """Plan a recovery. Plan again after the data is restored, because services follow their volumes.

    ``saved`` is the selected state, ``newest`` supplies the users, and ``current`` is a backup of this cluster.
    ``claimed`` has the IDs of the services that are restored together with their data. ``copied`` has the volumes that
    the recovery restores, which may have been pinned only after the state was saved. ``host`` is the address at which
    the user reaches this cluster, if its nodes don't have that address.
    """
    late = sorted(set(copied) - _list_pins(saved).keys())
    saved = [*saved, *(_build_unlocated_pin(key, now) for key in late)]
    addresses = (each.status.addr for each in list_usable_nodes(current))
    moves = AddressMoves(saved, host or min(filter(None, addresses), default=""))
    return _Planner(moves.objects, current, claimed, moves, is_rehearsal=is_rehearsal).build_plan(newest, now)


class _Planner:
    def __init__(
        self,
        saved: Sequence[Object],
        current: Sequence[Object],
        claimed: Collection[str],
        moves: AddressMoves,
        *,
        is_rehearsal: bool,
    ) -> None:
        self._moves = moves
        self._saved = saved
        self._current = current
        self._claimed = claimed
        self._is_rehearsal = is_rehearsal
        self._existing = {(type(each), each.id) for each in current}
        self._names = {(type(each), name): each for each in current if (name := get_unique_name(each))}
        self._pins = _list_pins(current)
        self._files: dict[str, Secret | Config] = {each.id: each for each in saved if isinstance(each, Secret | Config)}
        self._expiries = {each.id: end for each in select_objects(saved, Config) if (end := parse_expiry_record(each))}
        self._saved_pins = _list_pins(saved)
        self._released = {
            x.id for x in select_objects(current, Service) if HELD not in x.spec.task.placement.constraints
        }
        """The stored services that no hold stops, possibly because the user has removed it."""
        self._lost = select_objects(saved, Node)
        self._nodes, self._notes = inherit_labels(
            select_objects(saved, Service), self._lost, list_usable_nodes(current)
        )
        self._tasks = group_values((task.service_id, task) for task in select_objects(saved, Task))
        self._records = group_values(
            (STARTED_VERSIONS.get_key(record) or OPERATOR_VOLUMES.get_key(record), record)
            for record in select_objects(saved, Resource)
        )
        owners = (
            record for record in select_objects(saved, Resource) if RECORDS.get_key(record) or POLICIES.get_key(record)
        )
        self._owners: dict[str, Resource] = {record.id: record for record in owners}
        self._saved_stores = list(filter(_is_image_store, select_objects(saved, Service)))
        self._own_stores = list(filter(_is_image_store, select_objects(current, Service)))
        self._rejected: list[str] = []
        self._idle: set[ServiceId] = set()
        """The services that won't run, although their spec has replicas."""

    def build_plan(self, newest: Sequence[Object], now: float) -> RecoveryPlan:
        [cluster] = map(mark_recovered, select_objects(self._saved, Cluster))
        if self._is_rehearsal:
            cluster = replace(cluster, spec=with_all_paused(cluster.spec))
            for activity in Activity:
                self._note(
                    "tasks cannot connect to hosts outside the cluster in a rehearsal"
                    if activity is Activity.CONNECTIONS
                    else f"{activity} are paused in a rehearsal",
                    suggest("to resume them, run ", format_resume_command(activity)),
                )
            for volume in select_objects(self._saved, Volume):
                self._note(f"cluster volume {volume.name} has the original data, which remains if you remove it here")
        if latest := [each for each in (*select_objects(newest, Cluster), cluster) if each.spec.auto_lock_managers]:
            # The user has the newest key, even in the recovery of an earlier time.
            cluster = replace(
                cluster, spec=replace(cluster.spec, auto_lock_managers=True), unlock_key=latest[0].unlock_key
            )
            self._note(
                "autolock is enabled, so a manager needs the unlock key whenever it starts",
                suggest("make sure that you have the key that ", swarmctl("cluster unlock-key"), " prints"),
            )
        originals = {
            each.id: self._settle(each, now) for each in select_objects(self._saved, Service) if self._is_wanted(each)
        }
        services = self._hold_services([self._adapt(self._relink(each)) for each in originals.values()])
        services, notes = fit_reservations(services, self._nodes, cluster.spec.scheduling)
        self._notes += (*notes, *self._moves.notes)
        adapted: dict[str, Object] = {each.id: each for each in services}
        records = {each.id: list(self._iter_records(originals[each.id], each)) for each in services}
        own = list(self._iter_storable([each for each in services if each.id not in self._claimed]))
        groups = [(each, self._build_group(each, records[each.id])) for each in own if self._is_missing(each)]
        last = [
            *self._iter_lost_volumes(own),
            *((each,) for key in records if key in self._claimed for each in records[key]),
            *(group for each, group in groups if not _is_image_store(each)),
            # A stack that expired any earlier would lose the networks and secrets that its services refer to.
            *((self._files[key],) for key in self._expiries if self._is_missing(self._files[key])),
        ]
        expired = [each for each in self._expiries.values() if each.at <= now]
        self._idle.update(each.id for each in own for end in expired if end.includes(each.spec.annotations.labels))
        self._notes += (Note(text=f"stack {each.stack} has expired, and is removed") for each in expired)
        self._find_waiting_dependents(own, records)
        first = [*self._iter_foundation(cluster), *(group for each, group in groups if _is_image_store(each))]
        users = [
            each for each in select_objects(newest, Extension) if each.name == USER_KIND and not self._is_saved(each)
        ]
        pinned = {each.node_id for each in self._pins.values()}
        return RecoveryPlan(
            foundation=tuple(split_into_batches(first)),
            objects=tuple(adapted.get(each.id, each) if isinstance(each, Service) else each for each in self._saved),
            services=tuple(split_into_batches(last)),
            users=tuple(
                split_into_batches(
                    (each,) for each in (*users, *filter(is_user_resource, newest)) if self._is_missing(each)
                )
            ),
            started=frozenset(each.id for each in own if self._is_running(each)),
            rejected=tuple(self._rejected),
            obsolete_nodes=tuple(
                each.id
                for each in select_objects(self._current, Node)
                if each.backed_up_at is not None and each.id not in pinned
            ),
            notes=tuple(dict.fromkeys(self._notes)),
        )

    def _note(self, text: str, remedy: Remedy = NO_REMEDY, *, is_failure: bool = False) -> None:
        self._notes.append(Note(text=text, remedy=remedy, is_failure=is_failure))

    def _is_saved(self, extension: Extension) -> bool:
        return any(each.name == extension.name for each in select_objects(self._saved, Extension))

    def _find_namesake(self, obj: Object) -> Object | None:
        """Return the other object of this cluster that has a saved object's name. An image store is renamed instead."""
        found = self._names.get((type(obj), get_unique_name(obj)))
        if isinstance(obj, Secret | Config) and obj.superseded_by:
            latest = self._names.get((type(obj), obj.name.lower()))
            found = None if latest is None or latest.id in self._files else latest
        return None if found is None or (type(obj), obj.id) in self._existing or _is_image_store(found) else found

    def _is_missing(self, obj: Object) -> bool:
        return (type(obj), obj.id) not in self._existing and self._find_namesake(obj) is None

    def _is_running(self, service: Service) -> bool:
        is_stopped = is_job(service.spec) or is_turned_off(service.spec)
        return not (is_stopped or service.id in self._idle or service.id in self._tasks)

    def _iter_image_stores(self) -> Iterator[tuple[Service, Service]]:
        """Yield each saved image store with the one that this cluster has created in its place."""
        for old in self._saved_stores:
            for new in self._own_stores:
                if old.id != new.id and classify_system_task(old.spec) == classify_system_task(new.spec):
                    yield old, new

    def _inherit_ports(self, store: Service) -> ServiceSpec:
        """Return the spec of this cluster's store, with the ports that the names of saved images can have."""
        current, *former = list_store_ports(store.spec)
        for old, new in self._iter_image_stores():
            if new.id == store.id:
                former += list_store_ports(old.spec)
        return FORMER_PORTS.write(store.spec, tuple(sorted(set(former) - {current})) or None)

    def _iter_foundation(self, cluster: Cluster) -> Iterator[_Group]:
        yield (cluster,)  # A rehearsal's pauses must precede the alerts.
        yield from ((each,) for each in self._nodes)
        taken = {each.name.lower() for each in select_objects(self._saved, Service) if not _is_image_store(each)}
        for store in self._own_stores:
            spec = self._inherit_ports(store)
            if store.name.lower() in taken:
                spec = replace(spec, annotations=replace(spec.annotations, name=f"{store.name}-{store.id[:6]}"))
            if spec != store.spec:
                yield (replace(store, spec=spec),)
        for obj in self._saved:
            is_later = is_user_resource(obj) or STARTED_VERSIONS.get_key(obj) or obj.id in self._expiries
            if obj.id in self._owners:
                continue  # An owner is stored with its services.
            is_plain = isinstance(obj, Secret | Config | Network | Volume | Extension | Resource)
            if is_plain and not is_later and not is_recovery_object(obj) and self._is_missing(obj):
                yield (with_original_data(obj) if self._is_rehearsal and isinstance(obj, Volume) else obj,)
            elif isinstance(obj, Secret | Config) and not is_recovery_object(obj):
                other = self._find_namesake(obj)
                if isinstance(other, Secret | Config) and other.spec.data != obj.spec.data:
                    self._note(f"{type(obj).__name__.lower()} {obj.name} keeps the value that it has in this cluster")
            elif get_app_name(obj) and self._find_namesake(obj):
                self._note(f"{get_app_name(obj)} keeps the variables that it has in this cluster")

    def _is_wanted(self, service: Service) -> bool:
        """Return whether to restore a service, and note the backup jobs that the user has to set up again."""
        kind = classify_system_task(service.spec)
        if is_recovery_object(service):
            return False
        if isinstance(kind, Backup) and service.id not in self._claimed:
            name = kind.volume.name
            if self._is_rehearsal:
                self._note(f"the backup job of volume {name} is not restored in a rehearsal")
                return False
            if len(kind.destination) > 1:
                command = swarmctl("volume backup", name, "--to", Placeholder("DESTINATION"))
                text = (
                    f"the backup job of volume {name} is not restored, because {kind.destination[0]} is on a lost node"
                )
                self._note(text, suggest("for a copy in addition to the cluster's backups, run ", command))
                return False
        return not isinstance(kind, BackupStore) and all(service.id != old.id for old, _ in self._iter_image_stores())

    def _settle(self, service: Service, now: float) -> Service:
        """Return a service with the version that was serving, and without a scheduled run to finish or to catch up on."""
        if restores_previous_spec(service):
            service = roll_back_service(service, keep_previous=True)
            self._note(
                f"service {service.name} was being updated, and runs its previous version", suggest("deploy it again")
            )
        if get_cron_schedule(service) is not None:
            self._tasks.pop(service.id, None)
            service = replace(
                service, job_status=replace(service.job_status or JobStatus(), iteration=0, last_execution=now)
            )
        return replace(service, update_status=None)

    def _relink(self, service: Service) -> Service:
        """Return a service that refers to the secrets and configs that replace saved ones, and to this cluster's address."""

        def resolve(file_id: str) -> str:
            other = self._find_namesake(self._files[file_id]) if file_id in self._files else None
            return file_id if other is None else other.id

        def relink(spec: ServiceSpec) -> ServiceSpec:
            container = spec.task.container
            secrets = tuple(replace(each, secret_id=SecretId(resolve(each.secret_id))) for each in container.secrets)
            configs = tuple(replace(each, config_id=ConfigId(resolve(each.config_id))) for each in container.configs)
            return self._moves.apply(replace_container(spec, secrets=secrets, configs=configs))

        return change_specs(service, relink)

    def _adapt(self, service: Service) -> Service:
        is_claimed = service.id in self._claimed
        if not is_claimed and not could_run(service, self._lost):
            self._idle.add(service.id)
            self._note(
                f"service {service.name} had no eligible node before the loss",
                suggest("see ", swarmctl("why", service.name)),
            )
            service = replace(service, endpoint=service.endpoint and replace(service.endpoint, virtual_ips=()))
            return change_specs(service, _require_directories)
        slots = [{self._pins[key].node_id for key in keys if key in self._pins} for keys in iter_slot_volumes(service)]
        pinned = [] if is_claimed else [node for ids in slots for node in self._nodes if node.id in ids]
        service, notes = adapt_service(
            service, self._nodes, pinned=pinned, keeps_replicas=is_claimed or is_retained(service.spec.annotations)
        )
        self._notes += notes
        if not (is_claimed or is_system_service(service.spec)):
            for key in sorted(next(iter_slot_volumes(service), set()) - self._saved_pins.keys()):
                if key.name != get_app_directory(service.spec.task):  # That is a volume only if it has data.
                    self._note(f"volume {key.name} starts empty, because only pinned volumes are backed up")
        for mount in filter(_is_data_directory, service.spec.task.container.mounts):
            text = describe_host_path(service.name, mount.source)
            self._note(text, suggest("if the new host lacks it, copy it there, or create it to start without its data"))
        return change_specs(service, _require_directories)

    def _hold_services(self, services: Sequence[Service]) -> list[Service]:
        """Return the services, with those stopped that must not or can't start."""
        one_shot = list_one_shot_services(services)
        result = {each.id: each for each in services}
        exclusive: list[Service] = []
        for service in (each for each in services if each.id not in self._claimed and not is_turned_off(each.spec)):
            tasks = self._tasks.get(service.id, ())
            has_work = get_cron_schedule(service) is not None or is_unfinished(service, tasks, is_one_shot=True)
            if is_unfinished(service, tasks, is_one_shot=service.name.lower() in one_shot):
                result[service.id], command = hold_service(service)
                text = f"job {service.name} had not completed before the loss, and is not run again"
                self._note(text, suggest("to run it, deploy it again or run ", command))
            elif self._is_rehearsal and has_work and (volume := find_external_volume(service.spec)):
                result[service.id], note = stop_service(service, f"it would use the original data in {volume}")
                self._notes.append(note)
            elif self._is_running(service) and (obstacle := self._find_obstacle(service, exclusive)):
                result[service.id], command = hold_service(service)
                text = f"service {service.name} is not started, because {obstacle}"
                self._note(text, suggest("add a node for it, then run ", command), is_failure=True)
            elif self._is_running(service) and (list_host_ports(service.spec) or locate_database(service.spec)):
                exclusive.append(service)
        self._idle.update(each.id for each in services if result[each.id] is not each)
        return list(result.values())

    def _find_obstacle(self, service: Service, exclusive: Sequence[Service]) -> str:
        """Return the reason that no node can run a service. ``exclusive`` has the earlier services with host ports or databases."""
        if service.id in self._released:
            return ""
        task = service.spec.task
        nodes = filter_nodes(self._nodes, task.placement.constraints)
        offered = {each.kind for node in nodes for each in node.description.resources.generic}
        if missing := {each.kind for each in task.resources.reservations.generic} - offered:
            return f"no node has the resource {min(missing)}"
        for other in (each for each in exclusive if filter_nodes(nodes, each.spec.task.placement.constraints)):
            if len(nodes) == 1 and (ports := list_host_ports(service.spec) & list_host_ports(other.spec)):
                return f"service {other.name} has the host port {min(ports)}"
            if find_database_conflict(service.spec, other.spec) and not has_anti_affinity(service.spec, other.spec):
                return f"it would share the database files of service {other.name}"
        return ""

    def _iter_storable(self, services: Sequence[Service]) -> Iterator[Service]:
        """Yield the services that the store accepts. A rejected service would fail its whole batch."""
        ports, holders = PortIndex(), {each.id: each for each in select_objects(self._current, Service)}
        for each in holders.values():
            ports.add(each)
        for service in services:
            failure, moved = f"service {service.name} is not restored, because", replace(service, endpoint=None)
            conflict = ports.find_conflict(moved)
            rival = self._find_namesake(service) or (conflict and holders[ServiceId(conflict[1])])
            if service.id in holders:
                yield service
            elif isinstance(rival, Service):
                # A feature that restores data creates its backup job again.
                if (kind := classify_system_task(service.spec)) is None or type(kind) is not type(
                    classify_system_task(rival.spec)
                ):
                    self._rejected.append(service.name)
                    remedy = suggest("run ", swarmctl("service rm", rival.name), ", then recover again")
                    self._note(f"{failure} service {rival.name} has its name or port", remedy, is_failure=True)
            elif errors := find_service_errors(service.spec, service.spec):
                self._rejected.append(service.name)
                self._note(
                    f"{failure} {errors[0].path} {errors[0].reason}", suggest("deploy it again"), is_failure=True
                )
            elif taken := ports.find_conflict(service):
                self._note(f"service {service.name} gets another port, because {taken[0].published_port} is in use")
                yield moved
            else:
                yield service

    def _iter_records(self, original: Service, adapted: Service) -> Iterator[Resource]:
        """Yield the leader's records about a service. A new leader deletes those that are stored without their service."""
        old, new = (compute_fingerprint(each.spec.task) for each in (original, adapted))
        for record in self._records.get(original.id, ()):
            if (started := STARTED_VERSIONS.decode(record)) is None:
                yield record
                continue
            payload = msgspec.json.encode([new if version == old else version for version in started])
            yield replace(record, spec=replace(record.spec, payload=payload))

    def _build_group(self, service: Service, records: Sequence[Resource]) -> _Group:
        """Return a service, preceded by the objects that the leader would delete without it."""
        specs = (spec for spec in (service.spec, service.previous_spec) if spec is not None)
        ids = dict.fromkeys(*iter_secret_and_config_ids(spec.task.container) for spec in specs)
        superseded = (file for each in ids if (file := self._files.get(each)) and file.superseded_by)
        tasks = carry_over_tasks(service, self._tasks.get(service.id, ()), self._nodes)
        templates = [build_spec_version(service)] if tasks else []
        owners = [record] if (record := self._owners.get(get_owner_id(service.spec))) else []
        return (*superseded, *owners, *records, *templates, *tasks, service)

    def _iter_lost_volumes(self, services: Sequence[Service]) -> Iterator[_Group]:
        """Yield the pins of the volumes that services mount and that aren't restored, each with its lost node."""
        members = {each.id for each in select_objects(self._current, Node) if each.backed_up_at is None}
        stored = {each.id: each for each in select_objects(self._current, Service)}
        services = [stored.get(each.id, each) for each in services]  # A user may have given one another volume.
        for key, volume in self._saved_pins.items():
            pin = self._pins.get(key)
            if pin is not None and pin.node_id in members:
                continue
            users = [each for each in services if not each.spec.task.copies and can_mount_volume(each.spec.task, key)]
            if pin is None and not any(map(self._is_missing, users)):
                continue  # No service needs the volume, or the user has discarded it since.
            if key in iter_expiring_volumes(services, {key: volume}, select_objects(self._saved, Config)):
                self._note(f"volume {key.name} starts empty, because previews are not backed up")
                continue
            for user in (each for each in users if any(key in keys for keys in iter_slot_volumes(each))):
                self._idle.add(user.id)
                text = f"service {user.name} waits for its volume {key.name}, which is not restored"
                self._note(text, suggest("for your options, run ", swarmctl("why", user.name)), is_failure=True)
            nodes = (*self._lost, build_unknown_node(volume.held.made_at))
            yield (volume, *(each for each in nodes if each.id == volume.node_id))

    def _find_waiting_dependents(self, services: Sequence[Service], records: dict[ServiceId, list[Resource]]) -> None:
        """Add to the idle services those whose version never ran, and so still waits for an idle one."""
        waiting = [each for each in services if each.id in self._idle and not is_turned_off(each.spec)]
        for awaited in waiting:  # The loop appends to ``waiting``.
            for service in filter(self._is_running, services):
                if any(each.service.lower() == awaited.name.lower() for each in service.spec.depends_on):
                    version = compute_fingerprint(service.spec.task)
                    if not any(version in (STARTED_VERSIONS.decode(each) or ()) for each in records[service.id]):
                        self._idle.add(service.id)
                        self._note(f"service {service.name} had not started yet, and waits for {awaited.name}")
                        waiting.append(service)


def _list_pins(objects: Iterable[Object]) -> dict[VolumeKey, LocalVolume]:
    return {get_volume_key(each.held): each for each in select_objects(objects, LocalVolume) if each.kept}


def _build_unlocated_pin(key: VolumeKey, now: float) -> LocalVolume:
    held = HeldVolume(name=key.name, engine=key.engine, made_at=now)
    return LocalVolume(id=build_local_volume_id(UNKNOWN_NODE, key), node_id=UNKNOWN_NODE, held=held, kept=True)


def _is_image_store(obj: Object) -> bool:
    return isinstance(obj, Service) and isinstance(classify_system_task(obj.spec), ImageStore | StackImageStore)


def _is_data_directory(mount: Mount) -> bool:
    return (
        mount.type is MountType.BIND
        and not mount.source.endswith(".sock")
        and get_requested_pinning(mount) is not False
    )


def _require_directories(spec: ServiceSpec) -> ServiceSpec:
    """Return a spec whose tasks fail without their host directories, instead of creating empty ones."""
    mounts = (replace(x, create_mountpoint=False) if _is_data_directory(x) else x for x in spec.task.container.mounts)
    return replace_container(spec, mounts=tuple(mounts))
