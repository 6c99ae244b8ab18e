"""Stores the build records of stacks, limits their size, and removes them with their releases."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.releases.control import REMOVED_MAX, list_records
from swarmbus.dispatcher.core.releases.plan_validation import validate_stack
from swarmbus.kit.errors import InvalidArgument, NotFound
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.releases import SaveBuildRequest
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.extensions import BUILD_KIND, ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Resource
from swarmbus.kit.model.releases.build_records import PACKED_BYTES_MAX, BuildRecord
from swarmbus.kit.model.releases.records import RELEASE_STACK_LABEL, Release, decode_releases, get_latest_number
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Op, build_remove_op, build_update_op, create

BYTES_PER_STACK_MAX: Final = 256 << 10
"""The limit for trusted records and, separately, for the others, so that operators can't displace an admin's."""
UNDEPLOYED_STACKS_MAX: Final = 20
"""The number of stacks without a release whose failed build is retained."""
_EXTENSION: Final = Extension(
    id=ExtensionId(derive_object_id(Table.EXTENSION, BUILD_KIND, "")),
    spec=ExtensionSpec(annotations=Annotations(name=BUILD_KIND), description="see `swarmctl logs --build`"),
)


def list_builds(state: StoreState, stack: str) -> list[BuildRecord]:
    """Return a stack's records, oldest first."""
    found = sorted(_decode_builds(state, stack), key=lambda each: each[0].meta.created_at)
    return [record for _, record in found]


def save_build(state: StoreState, request: SaveBuildRequest, user: User | None) -> RequestResult:
    """Return the writes that store a record. An image keeps its first log, because later builds come from a cache."""
    stack, record = request.stack, request.record
    operator = None if user is None or user.role is UserRole.ADMIN else user
    validate_stack(stack, operator)
    variables = msgspec.msgpack.encode(record.variables)
    parts = (record.packed_log, record.packed_pins, record.digest, record.input_digest, variables)
    if max(map(len, parts)) > PACKED_BYTES_MAX:
        raise InvalidArgument.at(
            "record", f"must have at most {PACKED_BYTES_MAX} bytes of log, and as many of versions"
        )
    history = [each.release for each in list_records(state, stack)]
    is_trusted = record.is_trusted and operator is None and bool(record.digest)
    record = replace(record, is_trusted=is_trusted, after_release=get_latest_number(history))
    if not _is_used(record, history):
        raise NotFound(f"no release of stack {stack} has this image")
    record_id = ResourceId(derive_object_id(BUILD_KIND, repr((stack, record.digest, is_trusted)), ""))
    others = {each.id: old for each, old in _decode_builds(state, stack) if old.is_trusted == is_trusted}
    if (old := others.pop(record_id, None)) and record.digest:
        record = replace(record, packed_log=old.packed_log)
    annotations = Annotations(name=f"build:{record_id}", labels={RELEASE_STACK_LABEL: stack})
    spec = ResourceSpec(annotations=annotations, kind=BUILD_KIND, payload=msgspec.msgpack.encode(record))
    known = state.resources.get(record_id)
    resource = replace(known, spec=spec) if known else Resource(id=record_id, spec=spec)
    ops: list[Op] = [] if state.find_id_by_name(Table.EXTENSION, BUILD_KIND) else [create(_EXTENSION)]
    ops.append(build_update_op(resource) if known else create(resource))
    size = len(spec.payload)
    for other in (state.resources[each] for each in others):
        size += len(other.spec.payload)
        if size > BYTES_PER_STACK_MAX:
            ops.append(build_remove_op(other))
    return RequestResult(ops=tuple(ops), obj=resource)


def remove_unused_builds(state: StoreState) -> tuple[Op, ...]:
    if any(part.is_restoring(state) for part in load_parts(RulesPart)):
        return ()
    if not any(each.spec.kind == BUILD_KIND for each in state.resources.values()):
        return (build_remove_op(extension),) if (extension := state.extensions.get(_EXTENSION.id)) else ()
    histories: dict[str, list[Release]] = defaultdict(list)
    for each in decode_releases(state.resources.values()):
        histories[each.release.stack].append(each.release)
    unused, undeployed = [], []
    for resource, record in _decode_builds(state):
        if not _is_used(record, history := histories[_get_stack(resource)]):
            unused.append(resource)
        elif not history:
            undeployed.append(resource)
    return tuple(map(build_remove_op, (*unused, *undeployed[UNDEPLOYED_STACKS_MAX:])[:REMOVED_MAX]))


def _is_used(record: BuildRecord, history: Sequence[Release]) -> bool:
    """Return whether a release has the image. A failed build stays until the stack is deployed or removed."""
    if record.digest:
        return any(split_image(image)[2] == record.digest for each in history for image in each.images.values())
    is_fixed = any(x.number > record.after_release and not x.is_partial and not x.restores for x in history)
    return not is_fixed and (bool(history) or not record.after_release)


def _get_stack(resource: Resource) -> str:
    return resource.spec.annotations.labels.get(RELEASE_STACK_LABEL, "")


def _decode_builds(state: StoreState, stack: str | None = None) -> Iterator[tuple[Resource, BuildRecord]]:
    """Yield the records of a stack, or of all stacks, starting with the one that was saved last."""
    found = (x for x in state.resources.values() if x.spec.kind == BUILD_KIND and stack in {None, _get_stack(x)})
    for resource in sorted(found, key=lambda each: -each.meta.updated_at):
        with suppress(msgspec.DecodeError):
            yield resource, msgspec.msgpack.decode(resource.spec.payload, type=BuildRecord)
