"""Creates, updates, and removes extensions and resources. They are only stored: no control loop acts on them."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_by_id_or_name, find_by_name, format_name_list
from swarmbus.dispatcher.core.base.results import (
    RequestResult,
    build_idempotent_create,
    build_removal_result,
    build_update_result,
    check_version,
)
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Problem, reject
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.extensions import APPS_KIND, LEASES_KIND, OPERATIONS_KIND, ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Resource
from swarmbus.kit.model.objects_part import list_owner_types
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.validation.validate import CONFIG_BYTES_MAX, check_labels
from swarmbus.kit.model.workloads.leases import LEASE_SCOPE_LABEL
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction_checks import list_extension_resources
from swarmbus.kit.state.view import StoreView

NAME_LENGTH_MAX = 128
"""The maximum length of an extension or resource name. SwarmKit is less strict, and accepts any non-empty name."""


def find_extension(view: StoreView, ref: str) -> Extension:
    """Return an extension by ID, name, or ID prefix. Raises NotFound, or FailedPrecondition if ``ref`` is ambiguous."""
    return find_by_id_or_name(Table.EXTENSION, view.extensions, ref)


def find_resource(view: StoreView, ref: str) -> Resource:
    """Return a resource by ID, name, or ID prefix. Raises NotFound, or FailedPrecondition if ``ref`` is ambiguous."""
    return find_by_id_or_name(Table.RESOURCE, view.resources, ref)


def create_extension(view: StoreView, spec: ExtensionSpec, request_id: str, fresh_id: str) -> RequestResult:
    """Return the write that creates an extension, or no write if this request already created it."""
    reject(validate_extension_spec(spec))
    name = spec.annotations.name
    if name.lower() in {*Table, APPS_KIND, LEASES_KIND, OPERATIONS_KIND, *(owner.kind for owner in list_owner_types())}:
        raise AlreadyExists(f"{name!r} is a built-in object type; choose another name")
    extension_id = ExtensionId(derive_object_id(Table.EXTENSION, request_id, fresh_id))
    return build_idempotent_create(view.extensions.get(extension_id), Extension(id=extension_id, spec=spec))


def remove_extension(view: StoreView, extension_id: ExtensionId) -> RequestResult:
    """Return the write that removes an extension. The request is rejected while resources of its kind exist."""
    extension = find_extension(view, extension_id)
    used = list_extension_resources(view, extension)
    if used:
        reason, hint = f"has resources: {format_name_list(used)}", "remove them first"
        raise InvalidArgument.at("extension", reason, value=extension.name, hint=hint)
    return build_removal_result(extension)


def create_resource(view: StoreView, spec: ResourceSpec, request_id: str, fresh_id: str) -> RequestResult:
    """Return the write that creates a resource, or no write if this request already created it."""
    _check_writable(spec)
    problems = [*validate_resource_spec(spec)]
    extension = find_by_name(view.extensions.values(), spec.kind)
    if spec.kind and extension is None:
        hint = "see `swarmctl extension ls`, or create it first"
        problems.append(Problem(path="kind", reason="no such extension", value=spec.kind, hint=hint))
    if problems or extension is None:
        raise InvalidArgument.of(tuple(problems))
    resource_id = ResourceId(derive_object_id(Table.RESOURCE, request_id, fresh_id))
    resource = Resource(id=resource_id, spec=replace(spec, kind=extension.name))
    return build_idempotent_create(view.resources.get(resource_id), resource)


def update_resource(view: StoreView, resource_id: ResourceId, version: int, spec: ResourceSpec) -> RequestResult:
    """Return the write that changes a resource's labels and payload. Any other change is rejected."""
    resource = find_resource(view, resource_id)
    _check_writable(resource.spec)
    check_version(Table.RESOURCE, resource, version)
    problems = [*validate_resource_spec(spec)]
    for path, old, new in (
        ("annotations.name", resource.name, spec.annotations.name),
        ("kind", resource.spec.kind, spec.kind),
    ):
        if old != new:
            hint = "only the labels and the payload can be changed"
            problems.append(Problem(path=path, reason=f"cannot change from {old!r}", value=new, hint=hint))
    reject(problems)
    changed = replace(resource, spec=spec)
    return build_update_result(changed)


def remove_resource(view: StoreView, resource_id: ResourceId) -> RequestResult:
    resource = find_resource(view, resource_id)
    _check_writable(resource.spec)
    return build_removal_result(resource)


def _check_writable(spec: ResourceSpec) -> None:
    """Reject a user's write to an application or an operation, or to a stored lease, which could give the lease a second holder."""
    for owner in list_owner_types():
        if spec.kind.lower() == owner.kind:
            raise FailedPrecondition(f"only the leader can change {owner.noun}: {owner.hint}")
    if spec.kind.lower() == APPS_KIND:
        raise FailedPrecondition("only the leader can change an application: use `swarmctl env` or `swarmctl app`")
    if spec.kind.lower() == OPERATIONS_KIND:
        raise FailedPrecondition("only the leader can change an operation: use `swarmctl operation cancel` to stop one")
    if spec.kind.lower() == LEASES_KIND or spec.annotations.name.lower().startswith(f"{LEASES_KIND}:"):
        raise FailedPrecondition(
            "only a service's tasks can change its lease: to empty its record, change the container label "
            f"{LEASE_SCOPE_LABEL}"
        )


def validate_extension_spec(spec: ExtensionSpec) -> tuple[Problem, ...]:
    problems = Problems()
    _check_annotations(problems, spec.annotations)
    return tuple(problems.found)


def validate_resource_spec(spec: ResourceSpec) -> tuple[Problem, ...]:
    """Return all errors in a resource's spec. Whether its kind exists is checked separately, against the store."""
    problems = Problems()
    _check_annotations(problems, spec.annotations)
    if not spec.kind:
        problems.add("kind", "must not be empty", hint="specify an extension")
    if len(spec.payload) > CONFIG_BYTES_MAX:
        problems.add("payload", f"must be at most {CONFIG_BYTES_MAX} bytes", f"{len(spec.payload)} bytes")
    return tuple(problems.found)


def _check_annotations(problems: Problems, annotations: Annotations) -> None:
    name, path = annotations.name, "annotations.name"
    if not name:
        problems.add(path, "must not be empty")
    elif len(name) > NAME_LENGTH_MAX:
        problems.add(path, f"has {len(name)} characters, but the limit is {NAME_LENGTH_MAX}", name)
    elif not name.isprintable() or " " in name:
        problems.add(path, "is not a valid name", ascii(name), "remove spaces and control characters")
    check_labels(problems, annotations.labels)
