"""The in-memory cluster state: its tables and indexes, and the methods that apply changes to them.

``apply`` runs a transaction and determines its outcome. The Raft process calls it for every committed entry, in the
same order on every manager, so it must depend only on the state and the transaction. Replicas call ``apply_committed_changes`` with the
changes that ``apply`` produced elsewhere.

Invariant: the same transactions in the same order produce the same state.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import cast

import msgspec

from swarmbus.kit.model.ids import (
    ConfigId,
    ExtensionId,
    LocalVolumeId,
    NetworkId,
    NodeId,
    ResourceId,
    SecretId,
    ServiceId,
    SpecVersionId,
    TaskId,
    VolumeId,
    build_spec_version_id,
)
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    Extension,
    LocalVolume,
    Meta,
    Network,
    Node,
    Object,
    Resource,
    Secret,
    Service,
    SpecVersion,
    Task,
    Volume,
)
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.value import FrozenStruct, Value
from swarmbus.kit.state.addresses import AddressIndex
from swarmbus.kit.state.packed_task_writes import (
    CreatedTasks,
    Group,
    decode_packed_tasks,
    unpack_in_bulk,
    unpack_sequentially,
)
from swarmbus.kit.state.ports import PortIndex
from swarmbus.kit.state.sessions import ClientSession, ClientSessionTable
from swarmbus.kit.state.spec_interning import intern_spec_parts
from swarmbus.kit.state.tables import (
    TABLE_OF,
    TYPES,
    Table,
    decode_object,
    encode_object,
    get_unique_name,
    pinned_volume_name,
    with_meta,
)
from swarmbus.kit.state.tasks import TaskTable
from swarmbus.kit.state.transaction import (
    OPS_MAX,
    Action,
    ConflictReason,
    Op,
    StoredObjectChange,
    Transaction,
    TxConflict,
    TxResult,
)
from swarmbus.kit.state.transaction_checks import check_operation
from swarmbus.kit.state.view import get_task_spec


class ObjectChangeEvent(Value):
    """One object before and after a transaction; ``old`` is None for a create, ``new`` for a remove."""

    action: Action
    table: Table
    old: Object | None = None
    new: Object | None = None

    @property
    def object(self) -> Object:
        """The object's current version, or its last version if it was removed."""
        item = self.new if self.new is not None else self.old
        assert item is not None
        return item


class StateSnapshot(FrozenStruct):
    """All objects and sessions at one version."""

    version: int
    tables: tuple[tuple[Table, Collection[Object]], ...]
    sessions: tuple[ClientSession, ...]

    def iter_objects_as_creates(self) -> Iterator[StoredObjectChange]:
        """Yield every object as a create, in an order that ``State.apply_committed_changes`` accepts."""
        for table, objects in self.tables:
            for item in objects:
                yield StoredObjectChange(action=Action.CREATE, table=table, id=item.id, object=encode_object(item))


Touched = tuple[Object | None, Object | None]
"""One object before a step of a transaction (None for a create) and after it (None for a remove)."""


def get_changed_object(touched: Touched) -> Object:
    """Return a touched object's current version, or its last version if it was removed."""
    item = touched[0] if touched[1] is None else touched[1]
    assert item is not None
    return item


class StoreState:
    """All objects in the store. Implements ``StoreView``."""

    def __init__(self) -> None:
        self.version = 0
        self.sessions = ClientSessionTable()
        self.tasks = TaskTable()
        self._others: dict[Table, dict[str, Object]] = {table: {} for table in TYPES if table is not Table.TASK}
        self._tables: dict[Table, Mapping[str, Object]] = {
            table: self._others.get(table, cast("Mapping[str, Object]", self.tasks)) for table in TYPES
        }
        self.nodes = cast("Mapping[NodeId, Node]", self._tables[Table.NODE])
        self.services = cast("Mapping[ServiceId, Service]", self._tables[Table.SERVICE])
        self.secrets = cast("Mapping[SecretId, Secret]", self._tables[Table.SECRET])
        self.configs = cast("Mapping[ConfigId, Config]", self._tables[Table.CONFIG])
        self.networks = cast("Mapping[NetworkId, Network]", self._tables[Table.NETWORK])
        self.volumes = cast("Mapping[VolumeId, Volume]", self._tables[Table.VOLUME])
        self.extensions = cast("Mapping[ExtensionId, Extension]", self._tables[Table.EXTENSION])
        self.resources = cast("Mapping[ResourceId, Resource]", self._tables[Table.RESOURCE])
        self.local_volumes = cast("Mapping[LocalVolumeId, LocalVolume]", self._tables[Table.LOCAL_VOLUME])
        self.templates = cast("Mapping[SpecVersionId, SpecVersion]", self._tables[Table.SPEC])
        self._names: dict[Table, dict[str, str]] = {table: {} for table in TYPES}
        self._specs: dict[ServiceId, tuple[SpecVersion, ...]] = {}
        self.ports = PortIndex()
        self.addresses = AddressIndex()
        self.touched: list[Touched] = []
        """The changes of the last applied transaction."""

    # -- reading (View)

    @property
    def cluster(self) -> Cluster | None:
        for item in self._tables[Table.CLUSTER].values():
            return cast("Cluster", item)
        return None

    def get(self, table: Table, object_id: str) -> Object | None:
        return self._tables[table].get(object_id)

    def find_id_by_name(self, table: Table, name: str) -> str | None:
        """Return the ID of the object with this name, in a table with unique names."""
        return self._names[table].get(name.lower())

    def spec(self, service: ServiceId, version: int) -> SpecVersion | None:
        return self.templates.get(build_spec_version_id(service, version))

    def get_spec_versions(self, service: ServiceId) -> Mapping[int, SpecVersion]:
        return {spec.version: spec for spec in self._specs.get(service, ())}

    def find_service_by_name(self, name: str) -> Service | None:
        held = self.find_id_by_name(Table.SERVICE, name)
        return None if held is None else self.services[ServiceId(held)]

    def find_secret_by_name(self, name: str) -> Secret | None:
        held = self.find_id_by_name(Table.SECRET, name)
        return None if held is None else self.secrets[SecretId(held)]

    def find_pinned_volume(self, key: VolumeKey) -> LocalVolume | None:
        held = self.find_id_by_name(Table.LOCAL_VOLUME, pinned_volume_name(key))
        return None if held is None else self.local_volumes[LocalVolumeId(held)]

    def tasks_of_service(self, service: ServiceId) -> Mapping[TaskId, Task]:
        return self.tasks.get_service_tasks(service)

    def tasks_of_node(self, node: NodeId) -> Mapping[TaskId, Task]:
        return self.tasks.get_node_tasks(node)

    # -- modifying the state

    def apply(self, transaction: Transaction) -> tuple[TxResult, tuple[StoredObjectChange, ...]]:
        """Run a transaction. A repeated transaction returns its original result and changes nothing."""
        known = self.sessions.get_stored_result(transaction.client, transaction.sequence)
        if known is not None:
            return known, ()
        if self.sessions.is_result_evicted(transaction.client, transaction.sequence):
            return TxResult(version=self.version, conflict=_duplicate_transaction_conflict(transaction.ops)), ()
        version = self.version + 1
        changes: list[StoredObjectChange] = []
        touched: list[Touched] = []
        conflict = self._check_operation_count(len(transaction.ops), transaction.ops)
        if not conflict:
            for op in transaction.ops:
                conflict = self._apply_operation(op, version, transaction.at, touched, changes)
                if conflict is not None:
                    break
        if conflict is not None:
            for step in reversed(touched):
                old, new = step
                self._put_object(TABLE_OF[type(get_changed_object(step))], new, old)
            result = TxResult(version=self.version, conflict=conflict)
            changes = []
        else:
            self.version, self.touched = version, touched
            result = TxResult(version=version)
        self.sessions.store_result(transaction.client, transaction.sequence, result, transaction.unanswered_from)
        return result, tuple(changes)

    def apply_committed_changes(
        self, version: int, changes: tuple[StoredObjectChange, ...], at: float
    ) -> list[ObjectChangeEvent]:
        """Apply the changes of the transaction that produced ``version``, and return them as events.

        Each event includes the object's previous version. ``at`` is the transaction's time, by the proposer's clock. It
        isn't used if the changes are a full copy of the state.
        """
        events: list[ObjectChangeEvent] = []
        for change in changes:
            if change.action is Action.TASKS:
                events += self._replay_packed_change(change, version, at)
                continue
            old, new = self._tables[change.table].get(change.id), None
            if change.action is not Action.REMOVE:
                new = intern_spec_parts(decode_object(change.table, change.object), self)
            self._put_object(change.table, old, new)
            events.append(ObjectChangeEvent(action=change.action, table=change.table, old=old, new=new))
        self.version = version
        return events

    def iter_objects_as_creates(self) -> Iterator[StoredObjectChange]:
        return self.take_snapshot().iter_objects_as_creates()

    def copy_without_tasks(self) -> StoreState:
        """Return a state with all objects except tasks, for trying writes. The objects are immutable and shared."""
        copy = StoreState()
        copy.version = self.version
        for table, objects in self._others.items():
            for each in objects.values():
                copy._put_object(table, None, each)
        return copy

    def take_snapshot(self) -> StateSnapshot:
        """Return the current state, for a snapshot that is written concurrently. Objects are shared, not copied."""
        tables = tuple(
            (table, self.tasks.snapshot_all() if table is Table.TASK else tuple(objects.values()))
            for table, objects in self._tables.items()
        )
        return StateSnapshot(version=self.version, tables=tables, sessions=self.sessions.dump())

    def __len__(self) -> int:
        return sum(len(objects) for objects in self._tables.values())

    # -- internals

    def _check_operation_count(self, count: int, ops: tuple[Op, ...]) -> TxConflict | None:
        if count <= OPS_MAX:
            return None
        message = f"a transaction has at most {OPS_MAX} operations, this one has {count}"
        return TxConflict(reason=ConflictReason.TOO_LARGE, table=ops[0].table, id=ops[0].id, message=message)

    def _apply_operation(
        self, op: Op, version: int, at: float, touched: list[Touched], changes: list[StoredObjectChange]
    ) -> TxConflict | None:
        """Apply an operation.

        If a check raises an exception, the operation is rejected as malformed. Otherwise, the exception would crash
        every manager, and would crash it again whenever it restarts and replays the log.
        """
        try:
            if op.action is not Action.TASKS:
                return self._apply_plain_operation(op, version, at, touched, changes)
            changes.append(StoredObjectChange(action=op.action, table=op.table, id=op.id, object=op.object))
            return self._apply_packed_operation(op, version, at, touched) or self._check_operation_count(
                len(touched), (op,)
            )
        # Let MemoryError propagate instead of rejecting the operation. Another manager might have enough memory to
        # apply it, and all managers must get the same result.
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - an uncaught error here would crash every manager
            message = f"failed to validate {op.table} {op.id}: {type(error).__name__}: {error}"
            return TxConflict(reason=ConflictReason.MALFORMED, table=op.table, id=op.id, message=message)

    def _apply_plain_operation(
        self, op: Op, version: int, at: float, touched: list[Touched], changes: list[StoredObjectChange]
    ) -> TxConflict | None:
        old = self._tables[op.table].get(op.id)
        new: Object | None = None
        if op.action is not Action.REMOVE:
            try:
                new = decode_object(op.table, op.object)
            except (msgspec.DecodeError, RecursionError) as err:
                return TxConflict(reason=ConflictReason.MALFORMED, table=op.table, id=op.id, message=str(err))
        conflict = check_operation(self, op, old, new)
        if conflict is not None:
            return conflict
        if new is not None:
            created = at if old is None else old.meta.created_at
            new = intern_spec_parts(with_meta(new, Meta(version=version, created_at=created, updated_at=at)), self)
        self._put_object(op.table, old, new)
        last = old if new is None else new
        assert last is not None
        touched.append((old, new))
        changes.append(StoredObjectChange(action=op.action, table=op.table, id=op.id, object=encode_object(last)))
        return None

    def _apply_packed_operation(self, op: Op, version: int, at: float, touched: list[Touched]) -> TxConflict | None:
        """Apply a packed operation's writes in order, with the same checks as plain operations."""
        try:
            packed = decode_packed_tasks(op.object)
        except (msgspec.DecodeError, RecursionError) as err:
            return TxConflict(reason=ConflictReason.MALFORMED, table=op.table, id=op.id, message=str(err))
        for group in packed.all_write_groups():
            pairs = unpack_in_bulk(group, self.tasks.get_many(group.ids), self, version, at)
            if pairs is None:
                conflict = self._apply_writes_sequentially(group, version, at, touched)
                if conflict is not None:
                    return conflict
            else:
                self.tasks.put(pairs)
                touched += pairs
        return None

    def _apply_writes_sequentially(
        self, group: Group, version: int, at: float, touched: list[Touched]
    ) -> TxConflict | None:
        for task_id, base, old, new in unpack_sequentially(group, self, version, at):
            if new is None or not self._is_trivially_valid(base, old, new):
                action = Action.CREATE if base is None else Action.UPDATE
                plain_op = Op(action=action, table=Table.TASK, id=task_id, base=base or 0)
                conflict = check_operation(self, plain_op, old, new)
                if conflict is not None:
                    return conflict
            assert new is not None
            self._put_task(old, new)
            touched.append((old, new))
        return None

    def _is_trivially_valid(self, base: int | None, old: Task | None, new: Task) -> bool:
        """Return whether a packed write is certainly valid. If not, it's checked like a plain write."""
        if new.networks and old is None:
            # Don't take the fast path for a new task with networks, because its addresses must be checked for
            # conflicts. An update never adds addresses.
            return False
        if base is None or old is None:
            return base is None and old is None and get_task_spec(self, new) is not None
        forward = new.status.state >= old.status.state and new.desired_state >= old.desired_state
        return forward and base == old.meta.version

    def _replay_packed_change(self, change: StoredObjectChange, version: int, at: float) -> Iterator[ObjectChangeEvent]:
        """Apply a packed operation that was already run elsewhere, and yield its events."""
        packed = decode_packed_tasks(change.object)
        for group in packed.all_write_groups():
            action = Action.CREATE if isinstance(group, CreatedTasks) else Action.UPDATE
            pairs = unpack_in_bulk(group, self.tasks.get_many(group.ids), self, version, at)
            if pairs is not None:
                self.tasks.put(pairs)
                table = Table.TASK
                yield from [ObjectChangeEvent(action=action, table=table, old=old, new=new) for old, new in pairs]
                continue
            for _, _, old, new in unpack_sequentially(group, self, version, at):
                assert new is not None, "the replica's tasks differ from the store's"
                self._put_task(old, new)
                yield ObjectChangeEvent(action=action, table=Table.TASK, old=old, new=new)

    def _put_object(self, table: Table, old: Object | None, new: Object | None) -> None:
        """Replace an object and update every index. None means that the object is absent."""
        if table is Table.TASK:
            self._put_task(cast("Task | None", old), cast("Task | None", new))
            return
        if old is not None:
            self._remove_from_indexes(table, old)
        if new is not None:
            self._others[table][new.id] = new
            self._add_to_indexes(table, new)
        elif old is not None:
            del self._others[table][old.id]

    def _put_task(self, old: Task | None, new: Task | None) -> None:
        if old is not None and old.networks:
            self.addresses.discard(old)
        if new is not None:
            self.tasks.put(((old, new),))
            if new.networks:
                self.addresses.add(new)
        elif old is not None:
            self.tasks.remove_task(old)

    def _add_to_indexes(self, table: Table, item: Object) -> None:
        name = get_unique_name(item)
        if name:
            self._names[table][name] = item.id
        match item:
            case SpecVersion():
                self._specs[item.service_id] = (*self._specs.get(item.service_id, ()), item)
            case Service():
                self.ports.add(item)
                self.addresses.add(item)
            case _:
                pass

    def _remove_from_indexes(self, table: Table, item: Object) -> None:
        name = get_unique_name(item)
        if name and self._names[table].get(name) == item.id:
            del self._names[table][name]
        match item:
            case SpecVersion():
                left = tuple(each for each in self._specs[item.service_id] if each is not item)
                self._specs[item.service_id] = left
                if not left:
                    del self._specs[item.service_id]
            case Service():
                self.ports.discard(item)
                self.addresses.discard(item)
            case _:
                pass


def _duplicate_transaction_conflict(ops: tuple[Op, ...]) -> TxConflict:
    table, object_id = (ops[0].table, ops[0].id) if ops else (Table.CLUSTER, "")
    message = "this transaction was already processed"
    return TxConflict(reason=ConflictReason.REPEATED, table=table, id=object_id, message=message)
