"""Defines the base types of system tasks, and the declaration in which a task template states its kind and parameters.

The declaration is a container label, which only admins can set.

Invariants:

- A declaration has the fingerprint of the fields that it describes, and is ignored once they differ. A backup would
  otherwise report one destination and write to another. The leader renews it in an update (``redeclare_system_task``).
- A change to the label alone replaces no task.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, ClassVar, Final, Self

import msgspec

from swarmbus.kit.model.ids import NodeId, SecretId
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec, TaskSpec
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.value import Value

DECLARATION_LABEL: Final = "swarmbus.system-task"
_FINGERPRINT_BYTES: Final = 8
_ON_NODE: Final = "node.id=="


class SystemTask(Value):
    """A task that swarmbus runs for itself. A subclass is a kind, and its fields are the parameters.

    Declarations store ``KIND`` and the names of the fields, so neither can change, and a new field needs a default.
    """

    KIND: ClassVar[str]
    IS_TEMPORARY: ClassVar[bool] = False
    """Whether the service exists for only one operation, so that a cluster restore must not run it again."""
    HAS_EXCLUSIVE_HOSTNAMES: ClassVar[bool] = False
    """Whether an operator's routes must not overlap the service's hostnames, not even with a wildcard.

    No other process may receive their requests either, so the tasks listen as ``IngressConfig.task_socket`` describes.
    """

    @property
    def own_volume(self) -> VolumeKey | None:
        """The volume that belongs to the task and has no user data, if any."""
        return None

    def list_own_secret_ids(self, task: TaskSpec) -> list[SecretId]:
        """Return the template's secrets that were created for one operation, and are removed with its services."""
        return []

    @property
    def data_node_id(self) -> NodeId | None:
        """The node that has the task's data outside any volume. After a cluster restore, the task follows its hostname."""
        return None

    def with_node(self, node_id: NodeId) -> Self:
        """Return the kind of the same task if its constraints require this node, or none if the ID is empty."""
        return self


class VolumeTask(SystemTask):
    """A system task that reads or creates a local volume, as specified by ``TaskSpec.copies``."""

    IS_CANCELED_BY_PIN: ClassVar[bool] = False
    """Whether the service is removed when a user pins the volume to another node."""

    volume: VolumeKey


class RestoreTask(VolumeTask):
    """A task that creates a volume from saved data. No task starts on the volume until the result is pinned."""

    IS_TEMPORARY: ClassVar[bool] = True

    replaces: str | None = None
    """The node that had the pinned copy when the user confirmed the restore, or empty if no copy was pinned.

    None if the leader doesn't pin the result, as in a restore test.
    """


class _Declaration(Value):
    kind: str
    parameters: dict[str, Any] = {}
    fingerprint: str


def declare_system_task(spec: ServiceSpec, kind: SystemTask) -> ServiceSpec:
    """Return a new service's spec with a declaration. Set its command, environment, constraints, and volume first."""
    task = spec.task
    declaration = _Declaration(kind=kind.KIND, parameters=msgspec.to_builtins(kind), fingerprint=_fingerprint(task))
    labels = {**task.container.labels, DECLARATION_LABEL: msgspec.json.encode(declaration).decode()}
    return replace_container(spec, labels=labels)


def update_declaration(old: ServiceSpec, new: ServiceSpec, kind: SystemTask) -> ServiceSpec:
    """Return a changed spec with ``kind`` as its declaration, if it has one and the described fields changed."""
    if DECLARATION_LABEL not in new.task.container.labels or _fingerprint(old.task) == _fingerprint(new.task):
        return new
    return declare_system_task(new, kind)


def read_declaration(task: TaskSpec, kinds: Mapping[str, type[SystemTask]]) -> SystemTask | None:
    """Return the kind that a template declares, or None if its declaration is missing, invalid, or outdated.

    The result proves nothing about who wrote the template. Use ``classify_system_task`` to make a decision.
    """
    text = task.container.labels.get(DECLARATION_LABEL)
    if text is None:
        return None
    try:
        declaration = msgspec.json.decode(text, type=_Declaration)
        if declaration.kind not in kinds or declaration.fingerprint != _fingerprint(task):
            return None
        return msgspec.convert(declaration.parameters, kinds[declaration.kind])
    except msgspec.DecodeError, RecursionError:
        return None


def find_required_node(task: TaskSpec) -> NodeId:
    """Return the ID of the node that a template's constraints require, or an empty one."""
    ids = (each.removeprefix(_ON_NODE) for each in task.placement.constraints if each.startswith(_ON_NODE))
    return NodeId(next(ids, ""))


def _fingerprint(task: TaskSpec) -> str:
    """Return a digest of the fields that a declaration describes. Every release must compute the same value."""
    container, copy = task.container, task.copies
    copied = None if copy is None else (copy.engine, copy.name, copy.is_new, copy.stop, copy.moves_to)
    described = (container.command, container.args, container.env, task.placement.constraints, copied)
    return hashlib.blake2b(msgspec.json.encode(described), digest_size=_FINGERPRINT_BYTES).hexdigest()
