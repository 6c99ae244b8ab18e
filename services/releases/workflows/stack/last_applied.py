"""Stores a fingerprint of a service's last deployed spec in a label, to detect manual changes.

Invariants: the fingerprint doesn't depend on fields that a stack file can't set (forced updates, rotated secrets,
credentials), and it doesn't change when a new release adds spec fields.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.attachments import without_attachments
from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId
from swarmbus.kit.model.networking.ingress import LABELS
from swarmbus.kit.model.networking.port_coverage import list_covered_ports
from swarmbus.kit.model.previous_release.linked_paths import MOVE_LABEL
from swarmbus.kit.model.previous_release.version_labels import VERSION_LABELS
from swarmbus.kit.model.spec_edits import replace_labels, replace_ports, without_keys
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.stacks import DEPLOYED_LABEL
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL
from swarmbus.kit.model.workloads.app_domains import without_domains
from swarmbus.kit.model.workloads.app_variables import PROGRAM, without_app_variables
from swarmbus.kit.model.workloads.service_size import (
    DECLARED_SIZE,
    is_same_size,
    record_declared_size,
    with_declared_size,
    with_size_of,
)

_INTERNAL_LABELS: Final = frozenset({DEPLOYED_LABEL, PROGRAM, *VERSION_LABELS})
"""Labels that deployments set for their own bookkeeping."""
_FINGERPRINT_LENGTH: Final = 16


def with_fingerprint(spec: ServiceSpec, fingerprint: str) -> ServiceSpec:
    """Return the spec with the given fingerprint label. An empty fingerprint removes the label."""
    labels = without_keys(spec.annotations.labels, DEPLOYED_LABEL)
    if fingerprint:
        labels |= {DEPLOYED_LABEL: fingerprint}
    return replace_labels(spec, labels)


def get_stored_fingerprint(spec: ServiceSpec) -> str:
    """Return the last deployment's fingerprint, or an empty string if swarmbus never deployed the service."""
    return spec.annotations.labels.get(DEPLOYED_LABEL, "")


def compute_fingerprint(spec: ServiceSpec) -> str:
    """Compute the fingerprint of a spec."""
    serialized = json.dumps(_to_builtins_without_defaults(file_settable_spec(spec)), sort_keys=True)
    return hashlib.sha256(serialized.encode()).hexdigest()[:_FINGERPRINT_LENGTH]


def keep_chosen_size(wanted: ServiceSpec, current: ServiceSpec, *, is_generated: bool) -> ServiceSpec:
    """Return a process's spec with the size that a user chose, unless the size in its stack file was edited since.

    ``is_generated`` is set if the file was generated for this deployment, and so repeats the current size.
    """
    if not (isinstance(wanted.mode, Replicated) and isinstance(current.mode, Replicated)):
        return wanted
    if is_generated:
        return DECLARED_SIZE.write(wanted, DECLARED_SIZE.read(current))
    if DECLARED_SIZE.is_set(current):
        is_overridden = is_same_size(wanted, with_declared_size(current))
    else:  # `service scale` overrides only the default of one replica.
        unscaled = replace(current, mode=wanted.mode, autoscale=wanted.autoscale)
        is_default = wanted.mode.replicas == 1 < current.mode.replicas
        is_overridden = is_default and compute_fingerprint(unscaled) == get_stored_fingerprint(current)
    return record_declared_size(with_size_of(wanted, current), wanted) if is_overridden else wanted


def comparable_spec(spec: ServiceSpec) -> ServiceSpec:
    """Like ``file_settable_spec``, but with each port's effective options, wherever they are set.

    A generated stack file has a password in a label, which the user may have added to a port.
    """
    spec = file_settable_spec(spec)
    labels = {key: value for key, value in spec.annotations.labels.items() if not key.startswith(LABELS)}
    return replace_labels(replace_ports(spec, list_covered_ports(spec)), labels)


def file_settable_spec(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec without the fields that a stack file can't set."""
    spec = without_attachments(without_app_variables(without_domains(with_declared_size(spec))))
    container = spec.task.container
    container = replace(
        container,
        registry_auth="",
        labels={name: value for name, value in container.labels.items() if name not in {MOVE_LABEL, DIRECTORY_LABEL}},
        secrets=tuple(replace(each, secret_id=SecretId("")) for each in container.secrets),
        configs=tuple(replace(each, config_id=ConfigId("")) for each in container.configs),
    )
    networks = tuple(replace(each, target=NetworkId("")) for each in spec.task.networks)
    labels = without_keys(spec.annotations.labels, *_INTERNAL_LABELS)
    return replace(
        spec,
        annotations=replace(spec.annotations, labels=labels),
        task=replace(spec.task, container=container, networks=networks, force_update=0),
        spelled_out=(),
    )


def _to_builtins_without_defaults(value: Any) -> Any:
    """Convert a value to plain data, omitting fields that have their default values."""
    match value:
        case msgspec.Struct():
            fields = {
                field.name: _to_builtins_without_defaults(getattr(value, field.name))
                for field in msgspec.structs.fields(type(value))
                if getattr(value, field.name) != field.default
            }
            return {
                "": value.__struct_config__.tag,
                **{name: each for name, each in fields.items() if each not in ({}, [])},
            }
        case dict():
            return {str(name): _to_builtins_without_defaults(each) for name, each in value.items()}
        case tuple():
            return [_to_builtins_without_defaults(each) for each in value]
        case bytes():
            return value.hex()
        case _:
            return value
