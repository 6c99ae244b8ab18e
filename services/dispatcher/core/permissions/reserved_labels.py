"""Decides which ``swarmbus.*`` labels a user with the operator role can write.

These labels control swarmbus's behavior: they expire stacks, share objects, and identify containers. The prefix is
therefore reserved for admins. ``LABELS`` and the features' rules list every label that swarmbus uses, and define the
exceptions that operators need for deployments.

Invariants:

- Only admins can write a ``swarmbus.*`` label that isn't listed.
- A label whose value doesn't change is always accepted, so an operator can redeploy an object that an admin labeled.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Final

from swarmbus.dispatcher.core.base.label_permissions import LabeledObjectType, LabelPermissions
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.kit.features import load_parts
from swarmbus.kit.model.attachments import ATTACHMENTS_LABEL
from swarmbus.kit.model.ids import ConfigId
from swarmbus.kit.model.networking import engine_names
from swarmbus.kit.model.networking.ingress import LABELS as INGRESS_PREFIX
from swarmbus.kit.model.networking.port_coverage import UNPUBLISHED_LABEL
from swarmbus.kit.model.networking.route_costs import DISCOVERY_LABEL
from swarmbus.kit.model.networking.sites import RELAY_LABEL, SITE_LABEL
from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.ownership import OWNER_LABEL
from swarmbus.kit.model.port_protections import DROP_LABEL
from swarmbus.kit.model.previous_release.linked_paths import MOVE_LABEL
from swarmbus.kit.model.previous_release.version_labels import VERSION_LABELS
from swarmbus.kit.model.releases.records import RELEASE_STACK_LABEL, RELEASE_STATE_LABEL
from swarmbus.kit.model.releases.verify_settings import VERIFY_LABEL_PREFIX
from swarmbus.kit.model.retained_objects import RETAINED_LABEL
from swarmbus.kit.model.scaling_specs import METRIC_LABEL
from swarmbus.kit.model.security.certificates import ORDERED_FROM
from swarmbus.kit.model.security.secret_fingerprints import FINGERPRINT, REJECTED_FINGERPRINT_LABEL
from swarmbus.kit.model.security.stored_logins import LOGIN_STACK_LABEL, REGISTRY_LABEL, SYSTEM_SECRET_LABEL
from swarmbus.kit.model.specs import Annotations, ConfigSpec, ServiceSpec
from swarmbus.kit.model.stacks import DEPLOYED_LABEL, SHARED_LABEL, STACK_LABEL
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL
from swarmbus.kit.model.storage.local_volumes import BACKGROUND_COPY_LABEL, PIN_LABEL
from swarmbus.kit.model.task_declarations import DECLARATION_LABEL
from swarmbus.kit.model.typed_data.keys import RESERVED_LABEL_PREFIX
from swarmbus.kit.model.validation.secret_variables import SECRET_VARIABLES_LABEL
from swarmbus.kit.model.workloads import stack_expiry
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL, MAINTENANCE_LABEL, PROXY_LABEL
from swarmbus.kit.model.workloads.app_variables import (
    GENERATED_LABEL,
    VARIABLES_LABEL,
)
from swarmbus.kit.model.workloads.isolation import ADVISORY_READ_ONLY_LABEL
from swarmbus.kit.model.workloads.leases import LEASE_LABEL, LEASE_SCOPE_LABEL, ROUTE_TO_LABEL
from swarmbus.kit.model.workloads.manager_tasks import MANAGER_TASK_LABEL
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from swarmbus.kit.model.workloads.restore_tests import ORIGINAL_LABEL
from swarmbus.kit.model.workloads.service_size import DECLARED_SIZE_LABEL
from swarmbus.kit.model.workloads.spec_equivalence import RELOADED_SECRET_LABEL
from swarmbus.kit.model.workloads.store_addresses import FORMER_PORTS
from swarmbus.kit.model.workloads.system_tasks import RESTORE_APPLIED_LABEL
from swarmbus.kit.model.workloads.task_reports import STATUS_COMMAND_LABEL

_FINGERPRINT: Final = re.compile(r"[0-9a-f]{32}:[0-9a-f]{32}")


def parse_stack_expiry(annotations: Annotations) -> stack_expiry.StackEnd | None:
    """Return the stack expiry that a config with this name and these labels records, if any."""
    return stack_expiry.parse_expiry_record(Config(id=ConfigId(""), spec=ConfigSpec(annotations=annotations, data=b"")))


def _lists_own_volumes(target: LabeledObjectType, annotations: Annotations) -> bool:
    """Return whether an operator may list these volumes for removal when the stack expires.

    Any Docker volume is allowed, because only those with the stack's prefix are removed. A native process's volume is
    allowed only if it belongs to the stack.
    """
    expiry = parse_stack_expiry(annotations)
    return expiry is not None and all(
        volume.startswith("docker/") or volume.partition("/")[2].startswith(f"{expiry.stack}_")
        for volume in expiry.volumes
    )


def _expires_with_own_stack(target: LabeledObjectType, annotations: Annotations) -> bool:
    is_expiry = target is LabeledObjectType.CONFIG and parse_stack_expiry(annotations) is not None
    if is_expiry or stack_expiry.expires_with_group(annotations.labels):
        return True
    return stack_expiry.expires_with_stack(annotations.labels, annotations.labels.get(STACK_LABEL, ""))


def _has_valid_fingerprint(target: LabeledObjectType, annotations: Annotations) -> bool:
    return _FINGERPRINT.fullmatch(annotations.labels[FINGERPRINT]) is not None


ADMINS_ONLY: Final = LabelPermissions()
REMOVABLE: Final = LabelPermissions(removable=True)
"""The rule for labels that swarmbus adds to an operator's object, and that the next deployment removes."""
ON_SERVICES: Final = LabelPermissions(set_on=(LabeledObjectType.SERVICE,), removable=True)

LABELS: Final[Mapping[str, LabelPermissions]] = {
    # An operator can set the expiry label, because on expiry the leader removes only objects of the stack that the
    # label names. For a user who is limited to certain stacks, ``stack_isolation`` also checks that stack and the
    # volumes that the label lists.
    stack_expiry.EXPIRY_LABEL: LabelPermissions(
        set_on=(
            LabeledObjectType.SERVICE,
            LabeledObjectType.SECRET,
            LabeledObjectType.CONFIG,
            LabeledObjectType.NETWORK,
        ),
        is_valid=_expires_with_own_stack,
        removable=True,
    ),
    stack_expiry.VOLUMES: LabelPermissions(
        set_on=(LabeledObjectType.CONFIG,), is_valid=_lists_own_volumes, removable=True
    ),
    FINGERPRINT: LabelPermissions(set_on=(LabeledObjectType.SECRET,), is_valid=_has_valid_fingerprint, removable=True),
    VARIABLES_LABEL: ON_SERVICES,
    # The label guards against mistakes, and isn't a permission: whoever may change an object may also remove it.
    RETAINED_LABEL: LabelPermissions(
        set_on=(
            LabeledObjectType.SERVICE,
            LabeledObjectType.SECRET,
            LabeledObjectType.CONFIG,
            LabeledObjectType.NETWORK,
        ),
        removable=True,
    ),
    # No request can set it directly. The leader sets it in the name of the user who changes the owner.
    OWNER_LABEL: ON_SERVICES,
    SITE_LABEL: ADMINS_ONLY,
    FORMER_PORTS.label: ADMINS_ONLY,
    RELAY_LABEL: ADMINS_ONLY,
    # A task can already read the secrets that its variables use.
    SECRET_VARIABLES_LABEL: LabelPermissions(set_on=(LabeledObjectType.CONTAINER,), removable=True),
    # Like a health check, the command runs only in tasks of the spec that has it.
    STATUS_COMMAND_LABEL: LabelPermissions(set_on=(LabeledObjectType.CONTAINER,), removable=True),
    # A lease is shared only by the tasks of one service.
    LEASE_LABEL: LabelPermissions(set_on=(LabeledObjectType.CONTAINER,), removable=True),
    LEASE_SCOPE_LABEL: LabelPermissions(set_on=(LabeledObjectType.CONTAINER,), removable=True),
    MOVE_LABEL: REMOVABLE,
    # The directory counts as one of the spec's volumes, so it gets their checks.
    DIRECTORY_LABEL: LabelPermissions(set_on=(LabeledObjectType.CONTAINER,), removable=True),
    # An operator's native process is confined, so its read-only mounts are always enforced.
    ADVISORY_READ_ONLY_LABEL: LabelPermissions(set_on=(LabeledObjectType.CONTAINER,), removable=True),
    RELOADED_SECRET_LABEL: ON_SERVICES,
    ROUTE_TO_LABEL: ON_SERVICES,
    # The label opens only the tasks of ports that admit every client anyway.
    DISCOVERY_LABEL: ON_SERVICES,
    GENERATED_LABEL: ON_SERVICES,
    DOMAINS_LABEL: ON_SERVICES,
    PROXY_LABEL: ON_SERVICES,
    MAINTENANCE_LABEL: ON_SERVICES,
    UNPUBLISHED_LABEL: ON_SERVICES,
    ONE_OFF_LABEL: ON_SERVICES,
    PIN_LABEL: LabelPermissions(set_on=(LabeledObjectType.MOUNT,), removable=True),
    # Operators can set ingress labels, because the port options that result from them are checked later.
    INGRESS_PREFIX: ON_SERVICES,
    DEPLOYED_LABEL: ON_SERVICES,
    ATTACHMENTS_LABEL: ON_SERVICES,
    DECLARED_SIZE_LABEL: ON_SERVICES,
    VERIFY_LABEL_PREFIX: ON_SERVICES,
    RELEASE_STACK_LABEL: ADMINS_ONLY,
    RELEASE_STATE_LABEL: ADMINS_ONLY,
    "swarmbus.program": ON_SERVICES,
    **dict.fromkeys(VERSION_LABELS, REMOVABLE),
    # The web process converts these labels to spec fields, which have their own checks. A stored one has no effect.
    "swarmbus.autoscale.": REMOVABLE,
    METRIC_LABEL: REMOVABLE,
    DROP_LABEL: REMOVABLE,
    "swarmbus.update.canary": REMOVABLE,
    stack_expiry.LEFT: REMOVABLE,
    REJECTED_FINGERPRINT_LABEL: REMOVABLE,
    SHARED_LABEL: ADMINS_ONLY,
    SYSTEM_SECRET_LABEL: ADMINS_ONLY,
    REGISTRY_LABEL: ADMINS_ONLY,
    LOGIN_STACK_LABEL: ADMINS_ONLY,
    ORDERED_FROM: ADMINS_ONLY,
    RESTORE_APPLIED_LABEL: ADMINS_ONLY,
    engine_names.GLIBC_LABEL: ADMINS_ONLY,
    ORIGINAL_LABEL: ADMINS_ONLY,
    # Drivers find their containers and networks by these labels.
    engine_names.STANDALONE_LABEL: ADMINS_ONLY,
    engine_names.ATTACHMENTS_LABEL: ADMINS_ONLY,
    engine_names.NODE_LABEL: ADMINS_ONLY,
    engine_names.NETWORK_LABEL: ADMINS_ONLY,
    engine_names.NAME_LABEL: ADMINS_ONLY,
    MANAGER_TASK_LABEL: ADMINS_ONLY,
    DECLARATION_LABEL: ADMINS_ONLY,
    BACKGROUND_COPY_LABEL: ADMINS_ONLY,
}
"""The core's labels. An entry that ends with a dot applies to every label that starts with it."""


@cache
def list_reserved_labels() -> Mapping[str, LabelPermissions]:
    """Return the labels of the core and of all features. A feature can't override the core."""
    return {**part.reserved_labels for part in load_parts(RulesPart)} | {**LABELS}


def _get_label_permissions(label: str) -> LabelPermissions:
    rules = list_reserved_labels()
    prefixes = (name for name in rules if name.endswith(".") and label.startswith(name))
    return rules.get(next(prefixes, label), ADMINS_ONLY)


def get_label_denial_reason(target: LabeledObjectType, new: Annotations, old: Mapping[str, str]) -> str:
    """Return the reason that an operator can't replace the labels ``old`` with those of ``new``, or an empty string."""
    for label in sorted({*new.labels, *old}):
        if not label.lower().startswith(RESERVED_LABEL_PREFIX) or new.labels.get(label) == old.get(label):
            continue
        rule = _get_label_permissions(label)
        if label not in new.labels:
            if not rule.removable:
                return f"cannot remove the reserved {target} label {label} (keep {label}={old[label]})"
        elif label in VERSION_LABELS:
            return f"only swarmctl 0.5.0 sets the label {label}: upgrade swarmctl"
        elif target not in rule.set_on:
            return f"cannot set the reserved {target} label {label}"
        elif not rule.is_valid(target, new):
            return f"cannot set the reserved {target} label {label} to {new.labels[label]!r}"
    return ""


def service_label_denial(new: ServiceSpec, old: ServiceSpec | None) -> str:
    """Like ``get_label_denial_reason``, for the labels of a service, its containers, and its mounts."""
    container = new.task.container
    old_mounts = {} if old is None else {mount.target: mount.labels for mount in old.task.container.mounts}
    changes = (
        (LabeledObjectType.SERVICE, new.annotations, {} if old is None else old.annotations.labels),
        (
            LabeledObjectType.CONTAINER,
            Annotations(labels=container.labels),
            {} if old is None else old.task.container.labels,
        ),
        *(
            (LabeledObjectType.MOUNT, Annotations(labels=mount.labels), old_mounts.get(mount.target, {}))
            for mount in container.mounts
        ),
    )
    return next(filter(None, (get_label_denial_reason(*change) for change in changes)), "")
