"""Tests that a leader converts the store, and records that only when no manager can need 0.5.0."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore, split_into_batches
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.dispatcher.shell import migration
from swarmbus.kit.messages import store as store_messages
from swarmbus.kit.model.ids import ClusterId, ConfigId, ServiceId
from swarmbus.kit.model.objects import Cluster, Config, Object, Service, SpecVersion
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import BYTES_MAX, Op, Transaction, create
from swarmbus.migrations import steps
from tests.support.components.dispatching import house, wait_for_leader
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.running import run_async
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import eventually

CLUSTER = Cluster(id=ClusterId("c"))
WEB = Service(id=ServiceId("web"), spec=a_service_spec(replicas=0, image="old"))


def upgrade(stored: Object) -> Object:
    match stored:
        case Service() if stored.spec.task.container.image == "old":
            return replace(stored, spec=a_service_spec(replicas=0, image="new"))
        case SpecVersion() if stored.task.container.image == "old":
            return replace(stored, task=a_service_spec(image="new").task)
        case Config():
            return replace(stored, spec=replace(stored.spec, data=bytes(BYTES_MAX)))
    return stored


@pytest.fixture(autouse=True)
def _one_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEPS", (steps.StoreStep(upgrade),))
    monkeypatch.setattr(migration, "CHECK_S", 0.001)


def apply(state: StoreState, *ops: Op) -> StoreState:
    result, _ = state.apply(Transaction(client="before", sequence=state.version + 1, at=1.0, ops=ops))
    assert result.conflict is None
    return state


def build_state(*objects: Object) -> StoreState:
    return apply(StoreState(), *map(create, (*objects, WEB, build_spec_version(WEB))))


def list_images(state: StoreState) -> list[str]:
    tasks = (state.services[WEB.id].spec.task, *(each.task for each in state.get_spec_versions(WEB.id).values()))
    return [each.container.image for each in tasks]


def count_checks(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Return a list that grows each time that the migration checks whether a manager is outdated."""
    checks: list[None] = []

    class Limit(int):
        def __le__(self, count: int) -> bool:
            checks.append(None)
            return int(self) <= count

    monkeypatch.setattr(migration, "CHECKS_BEFORE_RECORD", Limit(2))
    return checks


class MixedStore(OneMemberStore):
    has_old_manager = True

    @property
    def status(self) -> store_messages.RaftStatus:
        status = super().status
        return replace(status, members=tuple(replace(x, is_outdated=self.has_old_manager) for x in status.members))


def test_store_is_converted_before_term_and_recorded_after_last_manager_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks, store = count_checks(monkeypatch), MixedStore("manager", build_state(CLUSTER))

    async def scenario() -> None:
        async with house(tmp_path, store=store) as swarm:
            await wait_for_leader(swarm)
            assert list_images(store.state) == ["new", "new"]
            await eventually(lambda: len(checks) > 5)
            assert store.state.cluster.migrated == 0
            store.has_old_manager = False
            store.follow_leader(None)
            await eventually(lambda: store.state.cluster.migrated == 1)

    run_async(scenario())


def test_rejected_write_holds_back_only_the_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = Config(id=ConfigId("large"), spec=ConfigSpec(annotations=Annotations(name="large"), data=b"x"))
    checks, store = count_checks(monkeypatch), OneMemberStore("manager", build_state(CLUSTER, config))

    async def scenario() -> None:
        async with house(tmp_path, store=store) as swarm:
            await wait_for_leader(swarm)
            await eventually(lambda: len(checks) > 5)

    run_async(scenario())
    assert list_images(store.state) == ["new", "new"]
    assert (store.state.configs[config.id].spec.data, store.state.cluster.migrated) == (b"x", 0)


def test_crashing_step_leaves_data_and_leader_intact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    crashes: list[BaseException] = []
    monkeypatch.setattr(steps, "STEPS", (*steps.STEPS, steps.StoreStep(lambda stored: stored.spec and stored)))
    monkeypatch.setattr(migration.Log, "crash", lambda _self, _message, error: crashes.append(error))
    store = OneMemberStore("manager", build_state(CLUSTER))

    async def scenario() -> None:
        async with house(tmp_path, store=store) as swarm:
            await wait_for_leader(swarm)
            await eventually(lambda: len(crashes) > 1)

    run_async(scenario())
    assert isinstance(crashes[0], AttributeError)  # A template has no field `spec`.
    assert (list_images(store.state), store.state.cluster.migrated) == (["old", "old"], 0)


def test_service_and_its_templates_change_in_one_transaction_and_only_once() -> None:
    state = build_state(CLUSTER)
    (ops,) = migration.plan_migration(state)
    assert list_images(apply(state, *ops)) == ["new", "new"]
    assert not migration.plan_migration(state)


def test_recorded_step_is_skipped_but_applies_to_restored_objects() -> None:
    old = build_state(replace(CLUSTER, migrated=1))
    assert not migration.plan_migration(old)
    (part,) = split_into_batches(objects_to_back_up(old, old.take_snapshot()))
    for migrated in (0, 1):
        new = apply(StoreState(), create(replace(CLUSTER, migrated=migrated)))
        apply(new, *plan_backup_restore(new, part)[0].ops)
        assert (list_images(new), new.cluster.migrated) == (["new", "new"], migrated)
