"""The events that the state machine of a release receives, and the actions that it returns.

A *request* is an action that produces one event. It is always the last action of a step, so at most one is in progress.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Node, Service, SpecVersion, Task
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import ReleaseStatus, ReleaseStep, SettingsReport
from swarmbus.kit.model.rollback_data import CurrentMounts
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.releases.core.rollout.failures import PortFailure, TaskFailure

# -- actions ----------------------------------------------------------------------------------------------------------


class Save(Struct, frozen=True):
    status: ReleaseStatus


class Note(Struct, frozen=True):
    text: str


class SetInterruptText(Struct, frozen=True):
    """Sets the message for a user who interrupts a release that runs in their own command."""

    text: str


class ReportApplied(Struct, frozen=True):
    service: Service


class ReportVerifying(Struct, frozen=True):
    """All steps have been applied."""


class ShowProgress(Struct, frozen=True):
    progress: Progress
    is_first: bool
    """Whether the display moves on to this service."""


class ReportFailure(Struct, frozen=True):
    name: str
    error: SwarmError


class ReportHeldTask(Struct, frozen=True):
    """Shows the output of a task that returns errors, and that gets no traffic while it is retried."""

    service: Service
    failure: PortFailure


class Probe(Struct, frozen=True):
    """Starts the check of a port in the background. A later snapshot has the result."""

    task_id: TaskId
    address: PublishedAddress
    path: str
    """Empty to open only a connection."""
    timeout_s: float


# -- requests ---------------------------------------------------------------------------------------------------------


class Observe(Struct, frozen=True):
    """Takes a snapshot after a pause, which the end of a probe cuts short. Produces ``Snapshot``."""

    pause_s: float
    with_tasks: frozenset[str]
    with_diagnosis: frozenset[str] = frozenset()
    with_nodes: bool = False


class Apply(Struct, frozen=True):
    """Produces ``Written``."""

    step: ReleaseStep
    current: Service | None
    skips_canary: bool = False


class Resume(Struct, frozen=True):
    """Resumes a paused update, unless the service has changed. Produces ``Written``."""

    service: Service


class Rotate(Struct, frozen=True):
    """Applies the plan's rotations. Produces ``Written``."""


class StoreVariables(Struct, frozen=True):
    """Stores the changes to variables with which a verified deployment was built. Produces ``Written``."""


class ApplyBackups(Struct, frozen=True):
    """Creates or updates the plan's backup jobs. Produces ``Written``."""


class Prune(Struct, frozen=True):
    """Removes the plan's unused secrets, configs, and networks. Produces ``Pruned``."""


class Explain(Struct, frozen=True):
    """Reads the output of a task that failed. Produces ``Explained``."""

    service: Service
    failure: TaskFailure | PortFailure


class SettingsTarget(Struct, frozen=True):
    service: Service
    task_id: TaskId
    addresses: tuple[PublishedAddress, ...]


class CheckSettings(Struct, frozen=True):
    """Reads the settings that the servers of these tasks have loaded. Produces ``Checked``, and is never rejected."""

    targets: tuple[SettingsTarget, ...]


class Inspect(Struct, frozen=True):
    """Finds the data that services use now, for a rollback to these specs. Produces ``Inspected``."""

    restored: tuple[tuple[Service, ServiceSpec], ...]


class Undo(Struct, frozen=True):
    """Restores the variables and the services in ``status.undone``. Produces ``Undone``."""

    status: ReleaseStatus


Request = (
    Observe | Rotate | Apply | StoreVariables | Resume | ApplyBackups | Prune | Explain | CheckSettings | Inspect | Undo
)
Action = (
    Save
    | Note
    | SetInterruptText
    | ReportApplied
    | ReportVerifying
    | ShowProgress
    | ReportFailure
    | ReportHeldTask
    | Probe
)

# -- events -----------------------------------------------------------------------------------------------------------


class Snapshot(FrozenStruct):
    """The stack as ``Observe`` found it. Services, tasks, and diagnoses are keyed by service name."""

    at: float
    """The cluster's time, with which the times of tasks can be compared."""
    services: Mapping[str, Service]
    tasks: Mapping[str, tuple[Task, ...]] = {}
    specs: Mapping[str, tuple[SpecVersion, ...]] = {}
    diagnoses: Mapping[str, WhyReply] = {}
    nodes: Mapping[NodeId, Node] | None = None
    results: tuple[tuple[Probe, HttpResult | None], ...] = ()
    """The probes that finished before the snapshot. The result is None if the cluster couldn't send the probe."""


class Written(Struct, frozen=True):
    service: Service | None = None


class Pruned(Struct, frozen=True):
    removed: tuple[tuple[str, str], ...]


class Explained(Struct, frozen=True):
    error: SwarmError


class Checked(Struct, frozen=True):
    reports: tuple[SettingsReport, ...]


class Inspected(Struct, frozen=True):
    data: Mapping[str, CurrentMounts]
    verified: frozenset[str]
    """The services whose version a newer release has verified."""


class Undone(Struct, frozen=True):
    restored: tuple[Service, ...]
    """The services that are returning to their previous version."""
    rejections: tuple[str, ...] = ()
    """The reason for each step that the cluster didn't allow to be undone."""


class Rejected(Struct, frozen=True):
    """The cluster rejected a request. If the cluster doesn't respond, the run ends instead, and another continues it."""

    error: SwarmError


Event = Snapshot | Written | Pruned | Explained | Checked | Inspected | Undone | Rejected
