"""The part of a feature that adds rules about stored objects to the dispatcher. It performs no I/O.

Every layer of the core reads this part, so it uses no types from higher layers. Those define their own parts:
``HealthPart`` and ``LoopsPart``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import ClassVar, Final

from swarmbus.dispatcher.core.base.label_permissions import LabelPermissions
from swarmbus.dispatcher.core.base.stack_history import RecordedImages
from swarmbus.dispatcher.core.base.volume_protection import VolumeOwner, VolumeProtection
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.messages.exec import Act
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Object, Resource, Secret, Service, SpecVersion
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.task_declarations import SystemTask
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.view import StoreView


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
    volume_protection: VolumeProtection | None = None
    """At most one feature provides it."""
    find_volume_owner: Callable[[StoreView, VolumeKey], VolumeOwner | None] = lambda view, key: None
    """Returns a local volume's owner and its recovery steps, if the volume belongs to one of the feature's objects."""


_DEFAULT_RULES: Final = SystemTaskRules()


def get_system_task_rules(service: Service) -> SystemTaskRules:
    kind = classify_system_task(service.spec)
    return _DEFAULT_RULES if kind is None else _load_system_task_rules().get(type(kind), _DEFAULT_RULES)


@cache
def _load_system_task_rules() -> Mapping[type[SystemTask], SystemTaskRules]:
    return {**part.system_tasks for part in load_parts(RulesPart)}


def find_volume_owner(view: StoreView, key: VolumeKey) -> VolumeOwner | None:
    return next(filter(None, (part.find_volume_owner(view, key) for part in load_parts(RulesPart))), None)


@cache
def get_volume_protection() -> VolumeProtection:
    (protection,) = [part.volume_protection for part in load_parts(RulesPart) if part.volume_protection] or [
        VolumeProtection()
    ]
    return protection
