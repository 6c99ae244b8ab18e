"""Transactions: atomic lists of creates, updates, and removes, whose outcome is decided when they are applied."""

from __future__ import annotations

from enum import StrEnum

from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.tables import TABLE_OF, Table, encode_object

ANY_VERSION = -1

OPS_MAX = 2000
BYTES_MAX = 1_572_864
"""Maximum size of a transaction: 1.5 MiB, as in SwarmKit."""


class Action(StrEnum):
    CREATE = "create"
    UPDATE = "update"
    REMOVE = "remove"
    TASKS = "tasks"
    """Packed creates and updates of many tasks (see ``packed_task_writes.py``). ``id`` is the first task's ID."""


class Op(Value):
    """One operation of a transaction.

    ``base`` is the object version that the writer read. An update or remove fails if the object has another version,
    unless ``base`` is ANY_VERSION.
    """

    action: Action
    table: Table
    id: str
    object: bytes = b""
    base: int = 0


class Origin(Value):
    """The actor, cause, and time of a transaction. These turn the event stream into an audit log."""

    actor: str = ""
    """A user, a node, or a process of the leader."""
    cause: str = ""
    """The method that was called, or the control loops that planned the change."""
    at: float = 0.0
    """The time of the transaction, by the proposer's wall clock."""


NO_ORIGIN = Origin()


class Transaction(Value):
    """A transaction, identified by (client, sequence). It is applied once, and every retry receives the same result."""

    client: str
    sequence: int
    at: float
    """The proposer's wall-clock time, in seconds since the epoch.

    It becomes the objects' ``created_at`` or ``updated_at``.
    """
    ops: tuple[Op, ...]
    actor: str = ""
    cause: str = ""
    unanswered_from: int = 0
    """The client's oldest pending sequence number when this was created. The store can discard earlier results."""

    @property
    def origin(self) -> Origin:
        return Origin(actor=self.actor, cause=self.cause, at=self.at)


class ConflictReason(StrEnum):
    VERSION = "version"
    EXISTS = "exists"
    MISSING = "missing"
    NAME = "name"
    PORT = "port"
    ADDRESS = "address"
    """An address is already allocated, or a subnet overlaps another network's."""
    REFERENCE = "reference"
    BACKWARD = "backward"
    """A task's observed or desired state would revert to an earlier state."""
    MALFORMED = "malformed"
    TOO_LARGE = "too_large"
    REPEATED = "repeated"
    """The transaction was completed long ago, and its result has been discarded."""
    TOO_NEW = "too_new"
    """A manager with an older version couldn't interpret the transaction, so the leader rejects it and writes nothing."""


CONCURRENT_WRITE_CONFLICTS = frozenset(
    {
        ConflictReason.VERSION,
        ConflictReason.EXISTS,
        ConflictReason.MISSING,
        ConflictReason.REFERENCE,
        ConflictReason.BACKWARD,
        ConflictReason.ADDRESS,
    }
)
"""Conflicts that are caused by concurrent writes. After one, the request is evaluated again on the current state."""


class TxConflict(Value):
    """The first operation that failed."""

    reason: ConflictReason
    table: Table
    id: str
    message: str


class TxResult(Value):
    """A transaction's result. ``version`` is the store version after it. If there is a conflict, nothing changed."""

    version: int
    conflict: TxConflict | None = None


class StoredObjectChange(Value):
    """An object's state after a transaction, or its last state if it was removed."""

    action: Action
    table: Table
    id: str
    object: bytes = b""


def create(stored_object: Object) -> Op:
    return Op(
        action=Action.CREATE,
        table=TABLE_OF[type(stored_object)],
        id=stored_object.id,
        object=encode_object(stored_object),
    )


def build_update_op(stored_object: Object, *, base: int | None = None) -> Op:
    """Return an update operation. ``base`` defaults to the object's version."""
    version = stored_object.meta.version if base is None else base
    return Op(
        action=Action.UPDATE,
        table=TABLE_OF[type(stored_object)],
        id=stored_object.id,
        object=encode_object(stored_object),
        base=version,
    )


def build_write_op(stored_object: Object) -> Op:
    """Return an update operation, or a create operation for an object that has never been stored."""
    return build_update_op(stored_object) if stored_object.meta.version else create(stored_object)


def build_remove_op(stored_object: Object, *, base: int | None = None) -> Op:
    """Return a remove operation. ``base`` defaults to the object's version."""
    version = stored_object.meta.version if base is None else base
    return Op(action=Action.REMOVE, table=TABLE_OF[type(stored_object)], id=stored_object.id, base=version)
