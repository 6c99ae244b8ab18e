"""Tests which copy of a volume a recovery restores, and that it never replaces or reverts what a cluster has."""

from __future__ import annotations

from unittest.mock import AsyncMock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus import restore_volume
from swarmbus.features.recovery.core.catalog import SavedCluster, StateVersion, select_cluster
from swarmbus.features.recovery.core.progress import RecoveryRequest
from swarmbus.features.recovery.core.settings import find_settings
from swarmbus.features.recovery.records import Mode
from swarmbus.features.recovery.workflows import settings
from swarmbus.features.volume_backups.core.cluster_location import DATA_KEY_SECRET, Predecessor
from swarmbus.features.volume_backups.core.listings import ListingFailure
from swarmbus.features.volume_backups.core.snapshot_selection import SELECTION, SnapshotSelector
from swarmbus.features.volume_backups.programs.restoring import find_matching_snapshot
from swarmbus.features.volume_backups.workflows.cluster_copies import get_destination
from swarmbus.kit.model.objects import Config, Extension, LocalVolume, SavedVolume, Secret
from swarmbus.kit.model.security.users import KIND_SPEC, is_user_resource
from swarmbus.kit.model.specs import Annotations, ConfigSpec, SecretSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.state.transaction import build_remove_op, create
from tests.shell.databases.test_data_recovery import Bucket
from tests.shell.databases.test_data_recovery import bucket as bucket
from tests.shell.databases.test_database_operations import Cluster
from tests.shell.recovery.test_incomplete_recovery import build_settings, list_unrestored, run_recovery, save_state
from tests.support.components.user_requests import OPERATOR, build_account
from tests.support.simulated.convergence import a_service_spec
from tests.unit.dispatcher.test_local_volumes import add_copies, pin
from tests.unit.dispatcher.test_volume_pinning import with_volume
from tests.unit.volume_backups.test_cluster_jobs import list_snapshots

START = 1_700_001_000
"""Later than the clocks of the clusters."""
CONFIG = Config(id="config", spec=ConfigSpec(annotations=Annotations(name="config"), data=b"x"))


def build_secret(name: str) -> Secret:
    return Secret(id=name, spec=SecretSpec(annotations=Annotations(name=name), data=b"x"))


def upload(bucket: Bucket, cluster_id: str = "lost") -> None:
    bucket.snapshots["data.node", f"s3://host/{cluster_id}"] = list_snapshots(START + 10, START + 20, START + 30)


class NewCluster(Cluster):
    """A cluster that recovers ``lost``, and whose restore tasks select their snapshots from a bucket."""

    def __init__(self, bucket: Bucket) -> None:
        super().__init__()
        self.bucket, self.lost, self.is_disk_full = bucket, Cluster(nodes=0), False
        self.restored: list[float] = []
        self.lost.add_node("old")
        self.lost.create_service(with_volume())
        self.lost.advance_time(5)
        self.write(create(build_secret(DATA_KEY_SECRET)))

    def advance_time(self, seconds: float) -> None:
        super().advance_time(seconds / 10)  # The leader removes an applied job after 30 seconds.
        for task in [each for each in self.state.tasks.values() if each.status.state is TaskState.RUNNING]:
            spec = self.state.spec(task.service_id, task.spec_version).task
            if spec.copies and self.is_disk_full:
                self.end_task(task, TaskState.FAILED, error="the disk is full")
            elif spec.copies:
                selection = dict(each.split("=", 1) for each in spec.container.env)[SELECTION]
                snapshots = self.bucket.snapshots[spec.container.command[-2:]]
                found = find_matching_snapshot(snapshots, msgspec.json.decode(selection, type=SnapshotSelector), "")
                self.restored.append(found.created_at - START)
                add_copies(self, task.node_id, key=VolumeKey(engine="", name=spec.copies.name))
                self.end_task(task, TaskState.COMPLETE, saved=(SavedVolume(id=found.id, at=found.created_at),))

    def recover(self, at: float | None = None, *, has_pin: bool = True) -> str:
        state = save_state(self.lost)
        objects = tuple(each for each in state.objects if has_pin or not isinstance(each, LocalVolume))
        objects += tuple(filter(is_user_resource, self.lost.state.resources.values()))
        fakes = {
            "get_destination": get_destination,
            "load_state": AsyncMock(return_value=replace(state, objects=objects)),
        }
        return run_recovery(self.lost, "lost", self, RecoveryRequest(at=at), **fakes)


@pytest.mark.parametrize(
    ("source", "at", "has_pin", "expected"),
    [("lost", None, True, 30), ("lost", None, False, 30), ("lost", START + 25, True, 20), ("older", None, True, 10)],
)
def test_recovery_and_later_restore_use_newest_copy_that_counts(
    bucket: Bucket, source: str, at: float | None, has_pin: bool, expected: int
) -> None:
    new = NewCluster(bucket)
    saved = build_settings(new.lost, Mode.DISABLED, predecessors=(Predecessor(cluster_id="older", until=START + 15),))
    new.lost.run(lambda context: settings.write_settings(context, saved))
    upload(bucket, source)
    assert not new.recover(at, has_pin=has_pin)
    new.run(lambda context: restore_volume(context.client, "data", new_name="copy", source="cluster"))
    assert (new.restored, len(new.running("db"))) == ([expected] * 2, 1)


@pytest.mark.parametrize("has_pin", [True, False])
def test_repeated_recovery_restores_missing_volume_but_nothing_that_user_removed(bucket: Bucket, has_pin: bool) -> None:
    new = NewCluster(bucket)
    new.lost.create_service(a_service_spec("web"))
    new.lost.write(create(Extension(id="users", spec=KIND_SPEC)))
    new.lost.write(create(build_account(OPERATOR)), create(build_secret("token")), create(CONFIG))
    upload(bucket)
    new.is_disk_full = True
    assert "the disk is full" in new.recover(has_pin=has_pin)
    assert (new.running("db"), list_unrestored(new)) == ([], ["volume data"])
    [user] = filter(is_user_resource, new.state.resources.values())
    removed = (user, new.service("web"), new.state.secrets["token"], new.state.configs["config"])
    new.write(*map(build_remove_op, removed))
    new.is_disk_full = False
    assert not new.recover(has_pin=has_pin)
    assert (new.restored, len(new.running("db")), list(new.state.nodes)) == ([30], 1, ["n1"])
    assert {each.id for each in removed}.isdisjoint(
        {*new.state.resources, *new.state.services, *new.state.secrets, *new.state.configs}
    )


@pytest.mark.parametrize(("failure", "has_pin"), [(ListingFailure.NO_REPOSITORY, True), (ListingFailure.OTHER, False)])
def test_repeated_recovery_does_not_replace_volume_that_user_has_provided(
    bucket: Bucket, failure: ListingFailure, has_pin: bool
) -> None:
    new, bucket.failures["s3://host/lost"] = NewCluster(bucket), failure
    assert "service db waits for its volume data" in new.recover(has_pin=has_pin)
    assert not new.running("db")
    bucket.failures.clear()
    bucket.snapshots["data.node", "s3://host/lost"] = list_snapshots(10)
    pin(new, "n1", force=True)
    new.advance_time(50)
    assert (new.recover(), new.restored) == ("", [])


@pytest.mark.parametrize("content", ["service db", "volume data", "config config", "backups of its own"])
def test_recovery_leaves_cluster_in_use_unchanged(bucket: Bucket, content: str) -> None:
    new = NewCluster(bucket)
    if content == "service db":
        new.create_service(a_service_spec("db"))
    elif content == "volume data":
        add_copies(new, "n1")
        pin(new, "n1")
    elif content == "config config":
        new.write(create(CONFIG))
    else:
        new.run(lambda context: settings.write_settings(context, build_settings(new, Mode.DISABLED)))
    assert f"needs a new cluster, and this one has {content}" in new.recover()
    has_backups = content == "backups of its own"
    assert (bool(find_settings(new.state)), DATA_KEY_SECRET in new.state.secrets) == (has_backups, has_backups)


@pytest.mark.parametrize(("trial_at", "needs_choice"), [(25, True), (35, False)])
def test_recovery_needs_choice_when_original_uploaded_data_after_trial(
    bucket: Bucket, trial_at: int, needs_choice: bool
) -> None:
    new, states = NewCluster(bucket), (StateVersion(snapshot_id="", at=START),)
    original = SavedCluster(id="lost", started_at=START, states=states)
    trial = SavedCluster(id="trial", started_at=START + trial_at, predecessors=("lost",), states=states)
    upload(bucket)
    saved = build_settings(
        new.lost, Mode.ENABLED, predecessors=(Predecessor(cluster_id="lost", until=START + trial_at),)
    )
    new.lost.run(lambda context: settings.write_settings(context, saved))
    fakes = {"list_clusters": AsyncMock(return_value=[original, trial]), "select_cluster": select_cluster}
    error = run_recovery(new.lost, "", new, get_destination=get_destination, **fakes)
    assert ("--cluster" in error, new.restored) == (needs_choice, [] if needs_choice else [30])
