"""Tests that a service, its previous spec, and its templates share equal parts in memory, in every copy of the state."""

from __future__ import annotations

from msgspec import structs

from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Replicated, ServiceSpec, TaskSpec
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, Transaction, build_update_op, create

WEB = ServiceId("id-web")


class Managers:
    """A manager's store, and a replica that receives its changes."""

    def __init__(self) -> None:
        self.store, self.replica = StoreState(), StoreState()

    def write(self, *ops: Op) -> None:
        version = self.store.version
        result, changes = self.store.apply(Transaction(client="c", sequence=version, at=float(version), ops=ops))
        assert result.conflict is None
        self.replica.apply_committed_changes(result.version, changes, float(version))

    def copies(self) -> tuple[StoreState, ...]:
        """Return the store, the replica, and a copy restored from a snapshot."""
        restored = StoreState()
        restored.apply_committed_changes(
            self.store.version, tuple(self.store.take_snapshot().iter_objects_as_creates()), 0.0
        )
        assert (
            list(restored.iter_objects_as_creates())
            == list(self.store.iter_objects_as_creates())
            == list(self.replica.iter_objects_as_creates())
        )
        return self.store, self.replica, restored


def make_service(**labels: str) -> Service:
    task = TaskSpec(container=ContainerSpec(image="web:1", env=("A=1",)))
    return Service(id=WEB, spec=ServiceSpec(annotations=Annotations(name="web", labels=labels), task=task))


def scaled(service: Service) -> Service:
    return structs.replace(
        service,
        spec=structs.replace(service.spec, mode=Replicated(replicas=3)),
        previous_spec=service.spec,
        previous_spec_version=service.spec_version,
    )


def test_equal_parts_of_specs_share_one_object_in_memory() -> None:
    managers = Managers()
    managers.write(create(make_service()), create(build_spec_version(make_service())))
    managers.write(build_update_op(scaled(managers.store.services[WEB])))
    for state in managers.copies():
        service, template = state.services[WEB], state.spec(WEB, 1)
        assert template is not None
        assert service.previous_spec is not None
        for name in ("annotations", "task"):
            assert getattr(service.spec, name) is getattr(service.previous_spec, name) is getattr(template, name)


def test_spec_interning_preserves_label_order() -> None:
    managers = Managers()
    managers.write(create(make_service(a="1", b="2")), create(build_spec_version(make_service(a="1", b="2"))))
    again = structs.replace(make_service(b="2", a="1"), meta=managers.store.services[WEB].meta)
    managers.write(build_update_op(again))
    for state in managers.copies():
        assert list(state.services[WEB].spec.annotations.labels) == ["b", "a"]
