"""The part of a feature that adds rules about stored objects to the dispatcher. It performs no I/O.

Every layer of the core reads this part, so it uses no types from higher layers. Those define their own parts:
``VolumeProtectionPart``, ``HealthPart``, and ``LoopsPart``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import ClassVar, Final, NamedTuple

from swarmbus.dispatcher.core.base.label_permissions import LabelPermissions
from swarmbus.dispatcher.core.base.stack_history import StackHistory
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.messages.exec import Act
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Config, Object, Resource, Secret, Service, SpecVersion
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.task_declarations import SystemTask
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.model.workloads.traffic_holds import TrafficHold
from swarmbus.kit.state.view import StoreView


class RecordedImages(NamedTuple):
    """The images of a deployment that is in progress, or that a rollback can restore."""

    is_active: bool
    has_worked: bool
    started_at: float
    images: tuple[tuple[str, str], ...]
    """Pairs of a service's name and an image."""
    is_rolled_back: bool


class SystemTaskRules:
    """The rules for one kind of system task. The defaults apply to every other service."""

    def apply_update(self, old: Service, new: Service) -> Service:
        """Return the service to store when a request replaces its spec."""
        return new

    def follow_unverified_host(self, view: StoreView, service: Service) -> Iterable[Service]:
        """Return the services to write when ``data_node_id`` is replaced by a host that only has the same hostname."""
        return ()


class RulesPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "rules"

    reserved_labels: Mapping[str, LabelPermissions] = {}
    """The feature's ``swarmbus.*`` labels, each with an operator's permissions. A name that ends with a dot is a prefix."""
    system_tasks: Mapping[type[SystemTask], SystemTaskRules] = {}
    """The rules for the services of each of the feature's kinds of system task."""
    list_recorded_images: Callable[[Resource], Iterable[RecordedImages]] = lambda resource: ()
    """Returns the images with which a resource can start tasks."""
    is_version_retained: Callable[[StoreView, Secret | Config], bool] = lambda view, version: False
    """Returns whether a superseded version is still needed. It is called again after a resource changes."""
    restore_object: Callable[[Object, float], Object] = lambda obj, now: obj
    """Returns the version to store for an object of a cluster backup: a service, or a type without a rule in the core."""
    is_restoring: Callable[[StoreView], bool] = lambda view: False
    """Returns whether services are still to be restored, so that a stack without any must retain its history."""
    check_secret_change: Callable[[StoreView, Secret], None] = lambda view, secret: None
    """Raises a SwarmError if a secret must not be rotated or removed, even by an admin."""
    adapt_secret_to_node: Callable[[StoreView, Secret, NodeId], Secret] = lambda view, secret, node_id: secret
    """Returns the version of a secret that one node gets."""
    authorize_task_access: Callable[[SpecVersion, Act, User | None], bool] = lambda version, act, user: False
    """Returns True to allow an exec session, or False to apply the core's rules. It can deny even an admin."""
    find_system_secrets: Callable[[StoreView], Mapping[str, str]] = lambda view: {}
    """Returns the system secrets that only the feature's records name, in the form of ``SystemSecrets``."""
    is_only_own_change: Callable[[ServiceSpec, ServiceSpec], bool] = lambda old, new: False
    """Returns whether an update changes only the feature's own settings, so that it doesn't rerun a job."""
    replaces_broken_version: Callable[[StoreView, Service], bool] = lambda view, service: False
    """Returns whether a service's previous version never worked, so that a failing update continues."""
    has_failed_deployment: Callable[[StoreView, Service], bool] = lambda view, service: False
    """Returns whether a service may be left from a failed deployment, as opposed to one in progress."""
    may_restore_operator_spec: Callable[[StoreView, Service], bool] = lambda view, service: False
    """Returns whether a service is about to be written by a rollback, with a spec that may be an operator's."""
    list_traffic_holds: Callable[[Resource], Iterable[TrafficHold]] | None = None
    """Returns the holds of a resource that records a deployment in progress."""
    get_watch_period: Callable[[StoreView, Service], float] = lambda view, service: 0.0
    """Returns the seconds for which a service's new tasks must keep running before their version counts as working."""
    stack_history: StackHistory | None = None
    """The record of the deployments of stacks. At most one feature has it."""


_DEFAULT_RULES: Final = SystemTaskRules()


def get_system_task_rules(service: Service) -> SystemTaskRules:
    kind = classify_system_task(service.spec)
    return _DEFAULT_RULES if kind is None else _load_system_task_rules().get(type(kind), _DEFAULT_RULES)


@cache
def _load_system_task_rules() -> Mapping[type[SystemTask], SystemTaskRules]:
    return {**part.system_tasks for part in load_parts(RulesPart)}


@cache
def get_stack_history() -> StackHistory:
    found = [part.stack_history for part in load_parts(RulesPart) if part.stack_history is not None]
    assert len(found) <= 1, "only one feature records deployments"
    return found[0] if found else StackHistory()
