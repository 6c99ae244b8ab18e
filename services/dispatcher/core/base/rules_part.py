"""The part of a feature that adds decisions to the dispatcher. Like the rest of the core, it performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, ClassVar

from msgspec import Struct

from swarmbus.kit.features import FeaturePart

if TYPE_CHECKING:
    from collections.abc import Iterable

    from swarmbus.dispatcher.core.base.stack_history import StackHistory
    from swarmbus.dispatcher.core.health.context import IssueContext
    from swarmbus.dispatcher.core.health.health_part import SystemTaskRules
    from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
    from swarmbus.dispatcher.core.local_volumes.protection import VolumeOwner, VolumeProtection
    from swarmbus.dispatcher.core.permissions.reserved_labels import LabelPermissions
    from swarmbus.dispatcher.core.planning.control_loop import ControlLoop
    from swarmbus.dispatcher.core.tasks.lifecycle import NewId
    from swarmbus.kit.messages.issues import Issue
    from swarmbus.kit.model.objects import Config, Object, Secret, Service
    from swarmbus.kit.model.specs import ServiceSpec
    from swarmbus.kit.model.storage.local_volumes import VolumeKey
    from swarmbus.kit.model.task_declarations import SystemTask
    from swarmbus.kit.state.view import StoreView


class FeatureLoop(Struct, frozen=True, kw_only=True):
    """A control loop that runs in each pass on the leader."""

    after: type[ControlLoop]
    """The core's loop that this one follows. Loops that follow the same one run in the order of the registry."""
    create: Callable[[NewId, VolumePinningLoop], ControlLoop]


class RulesPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "rules"

    reserved_labels: Mapping[str, LabelPermissions] = {}
    """The feature's ``swarmbus.*`` labels, each with an operator's permissions. A name that ends with a dot is a prefix."""
    loops: tuple[FeatureLoop, ...] = ()
    system_tasks: Mapping[type[SystemTask], SystemTaskRules] = {}
    """The rules for the services of each of the feature's kinds of system task."""
    volume_protection: VolumeProtection | None = None
    find_volume_owner: Callable[[StoreView, VolumeKey], VolumeOwner | None] = lambda view, key: None
    """Returns how a local volume is recovered, if it belongs to one of the feature's objects."""
    find_service_issues: Callable[[IssueContext, Service], Iterable[Issue]] = lambda context, service: ()
    """Returns more issues of a service. It isn't called while the service's tasks or its update have an issue."""
    find_outage_issues: Callable[[IssueContext, Service], Iterable[Issue]] = lambda context, service: ()
    """Like ``find_service_issues``, but always called, so that it can state the effects of missing tasks."""
    describe_service: Callable[[IssueContext, Service], Iterable[str]] = lambda context, service: ()
    """Returns the notes that ``why`` shows for a service, with or without issues."""
    list_retained_images: Callable[[StoreView], Iterable[str]] = lambda view: ()
    """Returns the images that nodes must retain without a task, the most important first."""
    is_version_retained: Callable[[StoreView, Secret | Config], bool] = lambda view, version: False
    """Returns whether a superseded version is still needed. It is called again after a resource changes."""
    restore_object: Callable[[Object, float], Object] = lambda obj, now: obj
    """Returns the version to store for an object of a cluster backup: a service, or a type without a rule in the core."""
    is_only_own_change: Callable[[ServiceSpec, ServiceSpec], bool] = lambda old, new: False
    """Returns whether an update changes only the feature's own settings, so that it doesn't rerun a job."""
    replaces_broken_version: Callable[[StoreView, Service], bool] = lambda view, service: False
    """Returns whether a service's previous version never worked, so that a failing update continues."""
    suggest_database: Callable[[StoreView, Service], str] = lambda view, service: ""
    """Returns the advice that gives a service its database server back, if it writes to SQLite without one."""
    stack_history: StackHistory | None = None
    """The record of the deployments of stacks. At most one feature has it."""
