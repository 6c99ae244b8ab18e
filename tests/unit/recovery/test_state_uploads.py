"""Tests when the leader uploads the state, and which state a recovery trusts, against a state store in memory."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.features.recovery.core import evidence
from swarmbus.features.recovery.core import store_service as store
from swarmbus.features.recovery.core.catalog import (
    CatalogEntry,
    SavedCluster,
    StateStamp,
    StateVersion,
    select_cluster,
    sign_record,
)
from swarmbus.features.recovery.records import Status, UploadStatus
from swarmbus.features.recovery.workflows import state_store, uploader
from swarmbus.features.recovery.workflows.state_store import SavedState, list_clusters, load_state
from swarmbus.kit.errors import FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.model.extensions import ExtensionSpec
from swarmbus.kit.model.ids import ExtensionId, ResourceId, SecretId
from swarmbus.kit.model.objects import AcmeAccount, Extension, Resource, Secret
from swarmbus.kit.model.security.users import KIND, User, UserRole, encode_user_resource
from swarmbus.kit.model.specs import Annotations, CronSchedule, ReplicatedJob, SecretSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.stored_operations import StoredError
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.fakes.state_store import MASTER_KEY, UploadingCluster
from tests.support.running import run_async
from tests.unit.ca.test_certificate_orders import AUTHORITY
from tests.unit.dispatcher.test_local_volumes import add_copies, pin

DAY = 86400.0
IMAGE = f"127.0.0.1:4252/shop/web:1@sha256:{'a' * 64}"
USER = User(name="ann", role=UserRole.VIEWER, public_key=bytes(32), ends_at=2e9)


class Cluster(UploadingCluster):
    def __init__(self) -> None:
        super().__init__(self.reply)
        self.requests: list[type] = []
        self.failing: type | None = None
        self.saved: list[store.SaveState] = []
        self.catalog: list[bytes] = []
        self.problems: dict[str, str] = {}

    def reply(self, request: store.AnyStoreRequest) -> store.StoreReply:
        self.requests.append(type(request))
        if type(request) is self.failing:
            return store.StoreReply(error=StoredError.from_error(Unavailable("no response")), is_unreachable=True)
        match request:
            case store.SaveState():
                self.saved.append(request)
                return store.StoreReply(was_empty=len(self.saved) == 1)
            case store.AddToCatalog():
                self.catalog.append(request.record)
            case store.ReadCatalog():
                return store.StoreReply(records={str(at): each for at, each in enumerate(self.catalog)})
            case store.ListStates():
                return store.StoreReply(records={str(at): each.record for at, each in enumerate(self.saved)})
            case store.Poll() | store.Verify():
                records = [each.record for each in self.saved]
                records += self.catalog if isinstance(request, store.Poll) and request.has_catalog else []
                return store.StoreReply(records={str(at): each for at, each in enumerate(records)})
            case store.ReadState():
                return store.StoreReply(content=self.saved[int(request.snapshot_id)].content)
        return store.StoreReply(problems=self.problems)

    def add_secret(self, name: str) -> None:
        self.write(
            create(Secret(id=SecretId(name), spec=SecretSpec(annotations=Annotations(name=name), data=b"hidden")))
        )

    def count_uploads(self) -> int:
        before = len(self.saved)
        self.upload_after(30, 30, 30)
        return len(self.saved) - before

    def load(self, at: float | None = None) -> SavedState:
        selected = select_cluster(run_async(list_clusters(self.context, self.destination)), at=at)
        return run_async(load_state(self.context, self.destination, selected, at))


def test_state_upload_coalesces_changes_and_survives_leader_change() -> None:
    cluster = Cluster()
    cluster.upload_after(0)
    for name in "abc":
        cluster.add_secret(name)
        cluster.upload_after(5)
    assert len(cluster.saved) == 1
    assert cluster.status.state.pending_since
    for expected in (1, 0):
        cluster.change_leader()
        assert cluster.count_uploads() == expected
    assert {"a", "b", "c"} <= {each.id for each in cluster.load().objects}
    assert b"hidden" not in cluster.saved[-1].content
    assert len(cluster.catalog) == 1


def test_state_upload_follows_changes_of_existing_objects() -> None:
    cluster, account = Cluster(), AcmeAccount(settings=AUTHORITY, key=b"key")
    cluster.create_service(replicas=0)
    cluster.add_secret("a")
    add_copies(cluster, "n1")
    cluster.upload_after(0)
    state = cluster.state
    for change in (
        lambda: cluster.write(
            build_update_op(replace(cluster.service(), spec=replace(cluster.service().spec, rebalance=True)))
        ),
        lambda: cluster.write(
            build_update_op(replace(state.secrets["a"], spec=replace(state.secrets["a"].spec, data=b"new")))
        ),
        lambda: cluster.change_node(
            "n1", spec=replace(state.nodes["n1"].spec, annotations=Annotations(labels={"a": "b"}))
        ),
        lambda: pin(cluster, "n1"),
        lambda: cluster.write(build_update_op(replace(state.cluster, acme_account=account))),
    ):
        change()
        assert cluster.count_uploads() == 1
    assert cluster.load().objects[-1].acme_account == account


def test_idle_cluster_polls_within_five_minutes_and_repairs_catalog() -> None:
    cluster = Cluster()
    cluster.inspect_after(0, 5)
    cluster.requests.clear()
    cluster.inspect_after(*[145] * 4)
    assert cluster.requests == [store.Poll] * 2
    successor = CatalogEntry(cluster_id="new", started_at=cluster.time, predecessors=(cluster.cluster_id,))
    cluster.catalog[:] = [sign_record(successor, MASTER_KEY)]
    cluster.inspect_after(290)
    assert (cluster.status.recovered_by, len(cluster.catalog)) == ("new", 2)
    cluster.inspect_after(DAY, 2, 2)
    cluster.inspect_after(DAY, 2, 2)
    assert [cluster.requests.count(each) for each in (store.SaveState, store.Verify, store.Prune)] == [2, 2, 1]


@pytest.mark.parametrize(("changes", "uploads"), [({"used_at": 5.0}, 0), ({"token_digest": b"new"}, 1)])
def test_state_upload_follows_user_access_but_not_activity(changes: dict[str, object], uploads: int) -> None:
    cluster = Cluster()
    cluster.write(create(Extension(id=ExtensionId("users"), spec=ExtensionSpec(annotations=Annotations(name=KIND)))))
    cluster.write(create(Resource(id=ResourceId("ann"), spec=encode_user_resource(USER))))
    cluster.upload_after(0)
    old = cluster.state.resources[ResourceId("ann")]
    cluster.write(
        build_update_op(replace(old, spec=encode_user_resource(replace(USER, **changes))), base=old.meta.version)
    )
    assert cluster.count_uploads() == uploads
    assert "ann" in {each.id for each in cluster.load().objects}


@pytest.mark.parametrize(("schedule", "uploads"), [(None, 1), (CronSchedule(cron="* * * * *"), 0)])
def test_state_upload_follows_finished_job_unless_scheduled(schedule: CronSchedule | None, uploads: int) -> None:
    cluster = Cluster()
    cluster.create_service(replace(service_spec("job", command=("true",)), mode=ReplicatedJob(schedule=schedule)))
    cluster.upload_after(0)
    cluster.advance_time(61)
    cluster.end_task(cluster.tasks("job")[0], TaskState.COMPLETE)
    assert cluster.count_uploads() == uploads


@pytest.mark.parametrize("failing", [store.SaveState, store.AddToCatalog])
def test_state_counts_as_saved_only_when_recovery_can_find_it(failing: type) -> None:
    cluster = Cluster()
    cluster.failing = failing
    cluster.upload_after(0, 2, 2)
    status = cluster.status.state
    assert (status.as_of, status.is_unreachable, cluster.requests.count(failing)) == (0, True, 1)
    cluster.failing = None
    cluster.upload_after(10)
    assert (cluster.status.state.error, cluster.load().at) == ("", cluster.time)


def test_missing_image_is_reported_and_retried_without_blocking_state() -> None:
    cluster = Cluster()
    cluster.problems[IMAGE] = "no node has it"
    for name, image in (("web", IMAGE), ("other-port", IMAGE.replace("4252", "2375"))):
        cluster.create_service(service_spec(name, image=image))
    cluster.upload_after(0)
    assert cluster.requests[:2] == [store.SaveImages, store.SaveState]
    assert cluster.status.missing_images == cluster.saved[0].images == cluster.load().missing_images == (IMAGE,)
    cluster.problems.clear()
    cluster.upload_after(10)
    assert not cluster.status.missing_images


@pytest.mark.parametrize("slow", [store.SaveImages, store.Prune])
def test_state_is_uploaded_during_slow_request(slow: type, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, saved = Cluster(), asyncio.Event()
    cluster.upload_after(0)

    async def run_request(_context: object, _destination: object, request: store.AnyStoreRequest) -> store.StoreReply:
        if isinstance(request, slow):
            cluster.add_secret("late")
            saved.clear()
            while not saved.is_set():
                cluster.time += 1
                await asyncio.sleep(0.001)  # sleep: lets the uploader run while the simulated time advances
        elif isinstance(request, store.SaveState):
            saved.set()
        return cluster.reply(request)

    monkeypatch.setattr(state_store, "run_request", run_request)
    monkeypatch.setattr(uploader, "IMAGE_WAIT_S", 0.0)
    monkeypatch.setattr(uploader, "RECHECK_S", 0.0)
    cluster.upload_after(DAY, 2)
    assert "late" in {each.id for each in cluster.load().objects}
    assert not cluster.status.state.pending_since


def test_recovery_ignores_what_node_with_data_key_can_forge() -> None:
    cluster = Cluster()
    for name in "ab":
        cluster.add_secret(name)
        cluster.count_uploads()
    (old, new), at = cluster.saved, cluster.status.state.as_of
    stamp = sign_record(StateStamp(cluster_id=cluster.cluster_id, at=at + 5), "data key")
    cluster.saved += [old, replace(old, record=stamp), replace(old, record=new.record)]
    cluster.catalog += [sign_record(CatalogEntry(cluster_id="forged", started_at=at + 5), "data key"), new.record]
    loaded = cluster.load()
    assert (loaded.at, "b" in {each.id for each in loaded.objects}) == (at, True)
    assert "b" not in {each.id for each in cluster.load(at - 1).objects}


def build_cluster(name: str, first: float, last: float, *predecessors: str) -> SavedCluster:
    states = tuple(StateVersion(snapshot_id="", at=each * DAY) for each in (first, last))
    return SavedCluster(id=name, started_at=first * DAY, predecessors=predecessors, states=states)


@pytest.mark.parametrize(
    ("old_until", "at", "expected"),
    [
        (4, None, "new"),
        (4, 4.5, "old"),
        (4, 6, "new"),
        (7, None, "new"),
        (7, 6, ""),
        (8.5, None, ""),
        (20, None, ""),
        (20, 3, "old"),
    ],
)
def test_cluster_selection_needs_user_when_two_clusters_wrote(
    old_until: float, at: float | None, expected: str
) -> None:
    clusters = [build_cluster("old", 1, old_until), build_cluster("new", 5, 9, "old")]
    assert select_cluster(clusters, cluster_id="ol", at=None).id == "old"
    if expected:
        assert select_cluster(clusters, at=at and at * DAY).id == expected
    else:
        with pytest.raises(FailedPrecondition, match=r"(?s)--cluster new.*--cluster old"):
            select_cluster(clusters, at=at and at * DAY)


def test_cluster_selection_never_falls_back_silently() -> None:
    old, new = build_cluster("old", 1, 2), build_cluster("new", 5, 9, "old")
    with pytest.raises(FailedPrecondition, match="is missing"):
        select_cluster([old, replace(new, states=())], at=None)
    with pytest.raises(NotFound, match="backups from 1970-01-02"):
        select_cluster([old, new], at=5.0)


@pytest.mark.parametrize("is_busy", [False, True])
def test_emptied_destination_is_lost_until_verified_despite_leader_change(is_busy: bool) -> None:
    cluster = Cluster()
    cluster.inspect_after(0, 5)
    cluster.saved.clear()
    cluster.catalog.clear()
    cluster.failing = store.Verify
    if is_busy:  # An upload creates the repository again before the next poll.
        cluster.add_secret("a")
        cluster.upload_after(30, 30)
    cluster.inspect_after(290, 30)
    assert (len(cluster.saved), len(cluster.catalog), [*cluster.status.losses]) == (1, 1, [store.STATES])
    cluster.failing = None
    cluster.change_leader()
    cluster.inspect_after(5)
    assert (cluster.status.losses, cluster.status.verification.as_of) == ({}, cluster.time)


def test_requested_check_does_not_wait_for_retry() -> None:
    cluster = Cluster()
    cluster.inspect_after(0, 5)
    for failing in (store.Poll, None):
        cluster.failing = failing
        cluster.inspect_after(1, is_requested=True)
        assert (cluster.status.checked_at, bool(cluster.status.poll.error)) == (cluster.time, bool(failing))


def test_old_trial_does_not_hide_data_that_production_wrote_since() -> None:
    def build(name: str, last_day: int, **fields) -> SavedCluster:
        at = last_day * 86400.0
        return SavedCluster(id=name, states=(StateVersion(snapshot_id="s", at=at),), data_at=at, **fields)

    trial = build("trial", 40, started_at=86400.0, forked_at=86400.0, predecessors=("production",))
    assert select_cluster([build("production", 1, started_at=0.0), trial], at=None) is trial
    with pytest.raises(FailedPrecondition, match="--cluster"):
        select_cluster([build("production", 30, started_at=0.0), trial], at=None)


def test_loss_of_one_copy_causes_verification_of_all() -> None:
    status = Status(verification=UploadStatus(as_of=5.0))
    after = evidence.record_verification(status, status, {"data": evidence.Copy("a")}, {"data": "is missing"}, None)
    assert not after.verification.as_of
