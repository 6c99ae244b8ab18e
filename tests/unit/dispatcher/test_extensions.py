"""Tests for extension and resource requests, and for the store's own checks on them."""

from __future__ import annotations

import itertools

import msgspec
import pytest

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore, split_into_batches
from swarmbus.dispatcher.core.control.extensions import (
    create_extension,
    create_resource,
    find_extension,
    find_resource,
    remove_extension,
    remove_resource,
    update_resource,
)
from swarmbus.dispatcher.core.control.filters import list_extensions, list_resources
from swarmbus.kit.errors import AlreadyExists, Conflict, InvalidArgument, NotFound
from swarmbus.kit.messages.backup import StoredObject
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ClusterId, ExtensionId, ResourceId
from swarmbus.kit.model.objects import Cluster, Extension, Resource
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole, decode_user, encode_user_resource
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.state.redaction import without_payload
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table, encode_object
from swarmbus.kit.state.transaction import ConflictReason, Op, Transaction, build_remove_op, create

_replace = msgspec.structs.replace
SEQUENCES = itertools.count(1)
KIND = ExtensionSpec(annotations=Annotations(name="Widget"), description="what turns")
SPEC = ResourceSpec(annotations=Annotations(name="left", labels={"side": "l"}), kind="Widget", payload=b"one")


def write(state: StoreState, *ops: Op) -> ConflictReason | None:
    result, _ = state.apply(Transaction(client="test", sequence=next(SEQUENCES), at=1.0, ops=ops))
    return None if result.conflict is None else result.conflict.reason


@pytest.fixture
def state() -> StoreState:
    """A store with one extension and one resource of it."""
    state = StoreState()
    assert write(state, *create_extension(state, KIND, "", "e1").ops) is None
    assert write(state, *create_resource(state, SPEC, "", "r1").ops) is None
    return state


def test_repeated_request_creates_one_extension_or_resource() -> None:
    state = StoreState()
    extension = create_extension(state, KIND, "request", "fresh")
    write(state, *extension.ops)
    assert create_extension(state, KIND, "request", "other") == RequestResult(obj=find_extension(state, "widget"))
    resource = create_resource(state, SPEC, "request", "fresh")
    write(state, *resource.ops)
    assert create_resource(state, SPEC, "request", "other") == RequestResult(obj=find_resource(state, "LEFT"))
    assert (len(state.extensions), len(state.resources)) == (1, 1)


@pytest.mark.parametrize("name", ["", "two words", "a\tb", "x" * 129])
def test_invalid_extension_or_resource_name_is_rejected(state: StoreState, name: str) -> None:
    annotations = Annotations(name=name)
    with pytest.raises(InvalidArgument) as of_extension:
        create_extension(state, _replace(KIND, annotations=annotations), "", "x")
    with pytest.raises(InvalidArgument) as of_resource:
        create_resource(state, _replace(SPEC, annotations=annotations), "", "x")
    for caught in (of_extension, of_resource):
        assert [problem.path for problem in caught.value.problems] == ["annotations.name"]


def test_extension_cannot_use_builtin_type_name(state: StoreState) -> None:
    with pytest.raises(AlreadyExists, match="is a built-in object type"):
        create_extension(state, ExtensionSpec(annotations=Annotations(name="Service")), "", "x")


def test_resource_requires_existing_extension(state: StoreState) -> None:
    for kind, reason in (("gadget", "no such extension"), ("", "must not be empty")):
        with pytest.raises(InvalidArgument) as caught:
            create_resource(state, _replace(SPEC, kind=kind), "", "x")
        assert [(problem.path, problem.reason) for problem in caught.value.problems] == [("kind", reason)]
    unknown_kind = Resource(id=ResourceId("x"), spec=_replace(SPEC, annotations=Annotations(name="x"), kind="gadget"))
    assert write(state, create(unknown_kind)) is ConflictReason.REFERENCE
    assert create_resource(state, _replace(SPEC, kind="WIDGET"), "", "x").obj == Resource(id=ResourceId("x"), spec=SPEC)


def test_names_are_unique_across_kinds_ignoring_case(state: StoreState) -> None:
    other = create_extension(state, ExtensionSpec(annotations=Annotations(name="gadget")), "", "e2")
    assert write(state, *other.ops) is None
    again = _replace(SPEC, annotations=Annotations(name="LEFT"), kind="gadget")
    assert write(state, *create_resource(state, again, "", "r2").ops) is ConflictReason.NAME
    assert write(state, *create_extension(state, KIND, "", "e3").ops) is ConflictReason.NAME


def test_extension_with_resources_cannot_be_removed(state: StoreState) -> None:
    with pytest.raises(InvalidArgument, match="has resources: left"):
        remove_extension(state, ExtensionId("e1"))
    assert write(state, build_remove_op(state.extensions[ExtensionId("e1")])) is ConflictReason.REFERENCE
    assert write(state, *remove_resource(state, ResourceId("r1")).ops) is None
    assert write(state, *remove_extension(state, ExtensionId("e1")).ops) is None
    with pytest.raises(NotFound):
        find_extension(state, "widget")


def test_resource_update_can_change_only_labels_and_payload_and_needs_current_version(state: StoreState) -> None:
    held = state.resources[ResourceId("r1")]
    fresh = _replace(SPEC, annotations=Annotations(name="left", labels={"a": "b"}), payload=b"two")
    assert write(state, *update_resource(state, held.id, held.meta.version, fresh).ops) is None
    assert find_resource(state, "left").spec == fresh
    with pytest.raises(Conflict, match="out of sequence"):
        update_resource(state, held.id, held.meta.version, SPEC)
    other = _replace(SPEC, annotations=Annotations(name="right"), kind="gadget")
    with pytest.raises(InvalidArgument) as caught:
        update_resource(state, held.id, find_resource(state, "left").meta.version, other)
    assert [problem.path for problem in caught.value.problems] == ["annotations.name", "kind"]


def test_resource_payload_size_is_limited(state: StoreState) -> None:
    assert create_resource(state, _replace(SPEC, payload=bytes(1_023_999)), "", "x").ops
    with pytest.raises(InvalidArgument, match="at most 1023999 bytes"):
        create_resource(state, _replace(SPEC, payload=bytes(1_024_000)), "", "x")


@pytest.mark.parametrize(
    ("filters", "found"),
    [
        (Filters(), ["left"]),
        (Filters(kinds=("widget",)), ["left"]),
        (Filters(kinds=("gadget",)), []),
        (Filters(names=("left",), labels={"side": ""}), ["left"]),
        (Filters(name_prefixes=("r",)), []),
    ],
)
def test_extension_and_resource_lists_support_filters(state: StoreState, filters: Filters, found: list[str]) -> None:
    assert [each.spec.annotations.name for each in list_resources(state, filters)] == found
    assert [each.id for each in list_extensions(state, Filters(id_prefixes=("e",)))] == ["e1"]


def test_restore_creates_extensions_before_their_resources(state: StoreState) -> None:
    fresh = StoreState()
    write(fresh, create(Cluster(id=ClusterId("c"))))
    for part in split_into_batches(objects_to_back_up(state, state.take_snapshot())):
        assert write(fresh, *plan_backup_restore(fresh, part)[0].ops) is None
    assert (find_extension(fresh, "widget").spec, find_resource(fresh, "left").spec) == (KIND, SPEC)


def test_backup_and_restore_exclude_users(state: StoreState) -> None:
    ana = User(name="ana", role=UserRole.ADMIN, public_key=b"k" * 32, ends_at=1.0)
    write(state, create(Cluster(id=ClusterId("c"))), *create_extension(state, KIND_SPEC, "", "e2").ops)
    write(state, *create_resource(state, encode_user_resource(ana), "", "r2").ops)
    stored = state.resources[ResourceId("r2")]
    assert decode_user(stored) == ana
    assert stored.id not in {obj.id for group in objects_to_back_up(state, state.take_snapshot()) for obj in group}
    write(state, build_remove_op(stored))
    older = StoredObject(table=Table.RESOURCE, object=encode_object(stored))
    assert plan_backup_restore(state, (older,))[0].ops == ()


def test_redacted_resource_omits_payload(state: StoreState) -> None:
    redacted = without_payload(state.resources[ResourceId("r1")])
    assert isinstance(redacted, Resource)
    assert redacted.spec == _replace(SPEC, payload=b"")


def test_replica_loads_extensions_and_resources_from_full_state(state: StoreState) -> None:
    replica = StoreState()
    replica.apply_committed_changes(state.version, tuple(state.take_snapshot().iter_objects_as_creates()), 0.0)
    assert list(replica.iter_objects_as_creates()) == list(state.iter_objects_as_creates())
    assert isinstance(replica.extensions[ExtensionId("e1")], Extension)
