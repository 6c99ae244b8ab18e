"""A backup counts only while its repository is reachable, and every view of the cluster reports the same state."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.output import TableCell
from swarmbus.cli.subcommands.local_volumes import build_rows_by_volume_name
from swarmbus.dispatcher.core.control.nodes import drain_and_demote_node, remove_node
from swarmbus.dispatcher.core.local_volumes.requests import list_with_backups
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.features.volume_backups.core.status import find_backup_problems
from swarmbus.features.volume_backups.records import RESTORE_TEST_LABEL, SAVE, STORE, UNREACHABLE_EXIT_CODE
from swarmbus.features.volume_backups.system_tasks import TESTED_VOLUME
from swarmbus.features.volume_backups.task_messages import format_inconsistency
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import Filters, RemoveNodeRequest
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import LocalVolumeId, NodeId, ServiceId
from swarmbus.kit.model.objects import LocalVolume, SavedVolume, Service
from swarmbus.kit.model.specs import (
    ContainerSpec,
    EndpointSpec,
    Placement,
    PortConfig,
    ReplicatedJob,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import Availability, NodeState, RestartCondition, TaskState
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.syntax.image_names import SERVE_IMAGES
from swarmbus.kit.model.workloads.system_tasks import find_system_volume, is_system_volume
from swarmbus.kit.state.transaction import create
from swarmbus.web.core.storage_view import StorageObjects, build_storage_view
from tests.support.simulated.backup_policies import change_policy
from tests.support.simulated.convergence import a_service_spec
from tests.support.simulated.diagnosis import why
from tests.unit.dispatcher.test_issues import issues
from tests.unit.dispatcher.test_volume_pinning import a_database

RETRY = RestartPolicy(condition=RestartCondition.ON_FAILURE, delay_s=60.0, max_attempts=2)
PORT = 30500


class Cluster:
    """A database with one tested backup, stored on another node."""

    def __init__(self) -> None:
        self.swarm, pinned_node_id = a_database()
        self.pinned_node_id = NodeId(pinned_node_id)
        self.node = next(each for each in self.swarm.state.nodes if each != pinned_node_id)
        task = TaskSpec(
            driver="process",
            container=ContainerSpec(command=(*STORE, "4260", "/srv/backup")),
            placement=Placement(constraints=(f"node.id=={self.node}",)),
        )
        endpoint = EndpointSpec(ports=(PortConfig(target_port=4260, published_port=PORT),))
        self.swarm.create_service(replace(a_service_spec("store", task=task), endpoint=endpoint))
        self.swarm.advance_time(5)
        self.swarm.responsive_nodes.discard(self.pinned_node_id)
        spec = job_spec(f"{self.node}:/srv/backup", str(PORT))
        labels = {RESTORE_TEST_LABEL: "2026-12-21 03:00:00 UTC: good"}
        self.swarm.create_service(replace(spec, annotations=replace(spec.annotations, labels=labels)))
        self.finish(TaskState.COMPLETE, saved=(SavedVolume(id="a", at=self.swarm.now),))

    def finish(self, state: TaskState, **status: object) -> None:
        """Finish the job's current attempt."""
        self.swarm.settle()
        task = max(self.swarm.tasks("job"), key=lambda each: (each.job_iteration, each.attempt))
        self.swarm.report_task_statuses(
            self.pinned_node_id, [StatusUpdate(task_id=task.id, status=replace(task.status, state=state, **status))]
        )
        self.swarm.settle()

    def run_again(self) -> None:
        spec = self.swarm.service("job").spec
        self.swarm.update_service(
            "job", replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))
        )
        self.swarm.settle()

    def set_availability(self, availability: Availability) -> None:
        spec = self.swarm.state.nodes[self.node].spec
        self.swarm.change_node(self.node, spec=replace(spec, availability=availability))
        self.swarm.advance_time(30)

    def remove_node(self, *, force: bool = False) -> None:
        request = RemoveNodeRequest(node_id=self.node, force=force)
        self.swarm.write(*remove_node(self.swarm.state, request, None, self.swarm.now).ops)
        self.swarm.advance_time(30)

    def columns(self) -> tuple[str, ...]:
        """Return the last backup and restore test columns of ``volume ls``."""
        state = self.swarm.state
        [row] = build_rows_by_volume_name(list_with_backups(state, Filters()), state.nodes, self.swarm.now)
        return tuple(cell.text if isinstance(cell, TableCell) else cell for cell in row[-2:])

    def snapshots_on_dashboard(self) -> list[str]:
        state = self.swarm.state
        storage = StorageObjects(local=list_with_backups(state, Filters()), problems=tuple(find_backup_problems(state)))
        [volume] = build_storage_view(storage, tuple(state.services.values()), (), {}, issues=())["volumes"]
        return [each["id"] for each in volume["backup"]["saved"]]

    def issues(self) -> list[Issue]:
        return [each for each in issues(self.swarm) if each.kind != "node"]

    def why(self, ref: str) -> tuple[Issue, ...]:
        return why(PendingState(self.swarm.state), ref, self.swarm.now).findings


def job_spec(*destination: str) -> ServiceSpec:
    container = ContainerSpec(command=(*SAVE, "data", *destination))
    task = TaskSpec(driver="process", container=container, copies=VolumeCopy(name="data"), restart=RETRY)
    return a_service_spec("job", task=task, mode=ReplicatedJob())


@pytest.fixture
def cluster() -> Cluster:
    created = Cluster()
    assert (created.issues(), created.columns()[1], created.snapshots_on_dashboard()) == ([], "good", ["a"])
    return created


def test_inconsistent_backup_is_reported_until_consistent_one_succeeds(cluster: Cluster) -> None:
    cluster.run_again()
    cluster.finish(TaskState.COMPLETE, error=format_inconsistency("a running SQLite database"))
    [issue] = cluster.issues()
    assert "the snapshot is not consistent" in issue.text
    assert "`swarmctl volume backup data --stop`" in issue.remedy
    assert (cluster.columns()[0].endswith("(inconsistent)"), cluster.columns()[1]) == (True, "-")
    cluster.run_again()
    cluster.finish(TaskState.COMPLETE)
    assert cluster.issues() == []


def test_node_with_backups_is_removed_only_with_force(cluster: Cluster) -> None:
    message = "stores the backups of data in /srv/backup: .*volume backup data --to.*service rm store.*--force"
    with pytest.raises(FailedPrecondition, match=message):
        drain_and_demote_node(cluster.swarm.state, cluster.node, None, last_images="")
    with pytest.raises(FailedPrecondition, match=f"is ready.*{message}"):
        cluster.remove_node()
    cluster.swarm.set_node_state(cluster.node, NodeState.DOWN)
    with pytest.raises(FailedPrecondition, match=message):
        cluster.remove_node()
    cluster.swarm.remove_service("job")
    with pytest.raises(FailedPrecondition, match="that no job updates"):
        cluster.remove_node()
    cluster.swarm.remove_service("store")
    cluster.remove_node()
    assert cluster.node not in cluster.swarm.state.nodes


def test_why_command_suggests_restore_when_only_stale_volume_copy_remains(cluster: Cluster) -> None:
    [volume] = cluster.swarm.state.local_volumes.values()
    old = LocalVolume(id=LocalVolumeId(f"{cluster.node}//data"), node_id=cluster.node, held=volume.held)
    cluster.swarm.write(create(old))
    cluster.swarm.set_node_state(cluster.pinned_node_id, NodeState.DOWN)
    request = RemoveNodeRequest(node_id=cluster.pinned_node_id, force=True)
    cluster.swarm.write(*remove_node(cluster.swarm.state, request, None, cluster.swarm.now).ops)
    cluster.swarm.advance_time(30)
    assert "`swarmctl volume pin data" in cluster.why("db")[0].remedy
    assert "`swarmctl volume restore data`" in cluster.why("db")[0].remedy


def test_backups_are_lost_when_their_node_is_removed(cluster: Cluster) -> None:
    cluster.remove_node(force=True)
    assert (cluster.columns(), cluster.snapshots_on_dashboard()) == (("lost", "-"), [])
    [issue] = cluster.issues()
    assert (issue.kind, issue.severity) == ("backup", "bad")
    assert issue.text.startswith("data has no backup")
    assert "`swarmctl service rm store`" in issue.remedy
    assert "`swarmctl volume backup data --to DESTINATION`" in issue.remedy
    assert issue.remedy in [each.remedy for each in cluster.why("job")]
    assert all(not each.refusals for each in cluster.why("store"))
    assert issue.remedy in [each.remedy for each in cluster.why("store")]
    cluster.swarm.remove_service("store")
    assert cluster.columns() == ("lost", "-")
    cluster.swarm.set_node_state(cluster.pinned_node_id, NodeState.DOWN)
    assert "volume restore" not in cluster.why("db")[0].remedy


def test_unused_backup_store_service_on_removed_node_is_reported(cluster: Cluster) -> None:
    cluster.remove_node(force=True)
    cluster.swarm.remove_service("job")
    [issue] = cluster.issues()
    assert (issue.name, issue.remedy) == ("store", "run `swarmctl service rm store`")


def test_backups_are_unreachable_while_their_node_is_drained(cluster: Cluster) -> None:
    cluster.set_availability(Availability.DRAIN)
    assert (cluster.columns(), cluster.snapshots_on_dashboard()) == (("unreachable", "-"), [])
    [issue] = cluster.issues()
    assert issue.text.endswith(f"node {cluster.node} is drained")
    assert issue.remedy.startswith(f"run `swarmctl node activate {cluster.node}`")
    assert [each.backups_of for each in cluster.why(cluster.node) if each.backups_of] == ["data"]
    cluster.set_availability(Availability.ACTIVE)
    assert (cluster.issues(), cluster.columns()[1], cluster.snapshots_on_dashboard()) == ([], "good", ["a"])


def test_backups_are_unreachable_while_their_node_is_down(cluster: Cluster) -> None:
    cluster.swarm.set_node_state(cluster.node, NodeState.DOWN)
    cluster.swarm.advance_time(30)
    assert cluster.columns() == ("unreachable", "-")
    [issue] = cluster.issues()
    assert issue.remedy.startswith(f"start {cluster.node} again")
    cluster.swarm.set_node_state(cluster.pinned_node_id, NodeState.DOWN)
    assert "`swarmctl volume restore data`" in cluster.why("db")[0].remedy
    assert "unreachable now" in cluster.why("db")[0].remedy


def test_backup_failure_is_reported_from_first_failed_attempt_until_backup_succeeds(cluster: Cluster) -> None:
    cluster.run_again()
    cluster.finish(TaskState.FAILED, error="the repository is damaged", exit_code=1)
    failed_at = cluster.swarm.now
    [issue] = cluster.issues()
    assert (issue.text, issue.since) == ("the last backup of data failed: the repository is damaged", failed_at)
    assert cluster.columns()[0].endswith("(failed)")
    cluster.swarm.advance_time(70)
    assert cluster.issues() == [issue], "a retry is in progress"
    cluster.run_again()
    assert cluster.issues() == [issue], "the next run is in progress"
    cluster.finish(TaskState.COMPLETE)
    assert cluster.issues() == []


def test_backups_are_marked_unreachable_when_job_cannot_reach_repository(cluster: Cluster) -> None:
    cluster.run_again()
    cluster.finish(TaskState.REJECTED, error="the repository is missing", exit_code=UNREACHABLE_EXIT_CODE)
    assert (cluster.columns(), cluster.snapshots_on_dashboard()) == (("unreachable", "-"), [])
    cluster.set_availability(Availability.DRAIN)
    cluster.set_availability(Availability.ACTIVE)
    assert cluster.snapshots_on_dashboard() == ["a"], "the store has restarted since"


def test_failed_cleanup_is_reported_as_warning(cluster: Cluster) -> None:
    cluster.run_again()
    cluster.finish(TaskState.COMPLETE, error="old snapshots were not deleted: locked")
    [issue] = cluster.issues()
    assert issue.text == "the last backup of data succeeded, but old snapshots were not deleted: locked"
    assert cluster.snapshots_on_dashboard() == ["a"]


def test_backups_at_previous_destination_are_not_counted(cluster: Cluster) -> None:
    change_policy(cluster.swarm, "job", lambda policy: replace(policy, destination=("s3://host/bucket",)))
    cluster.swarm.become_leader()
    cluster.swarm.settle()
    assert (cluster.columns(), cluster.snapshots_on_dashboard()) == (("never", "-"), [])


def test_volume_created_by_test_restore_is_not_reported_as_never_backed_up() -> None:
    swarm, _ = a_database()
    assert ["never backed up" in each.what for each in find_backup_problems(swarm.state)] == [True]
    container = ContainerSpec(command=("restore",), env=(f"{TESTED_VOLUME}=original",))
    task = TaskSpec(driver="process", container=container, copies=VolumeCopy(name="data", is_new=True))
    swarm.write(create(Service(id=ServiceId("restore"), spec=a_service_spec("restore", task=task))))
    assert list(find_backup_problems(swarm.state)) == []


def test_image_store_volume_is_listed_as_used() -> None:
    swarm, node = a_database()
    swarm.write(create(LocalVolume(id=LocalVolumeId("v"), node_id=NodeId(node), held=HeldVolume(name="images"))))
    task = TaskSpec(driver="process", container=ContainerSpec(command=SERVE_IMAGES))
    swarm.create_service(a_service_spec("images-2", task=task))
    entries = list_with_backups(swarm.state, Filters(names=("images",)))
    [row] = build_rows_by_volume_name(entries, swarm.state.nodes, swarm.now)
    assert "images-2" in row
    view = build_storage_view(StorageObjects(local=entries), tuple(swarm.state.services.values()), (), {}, issues=())
    assert [each["system"] for each in view["volumes"]] == [True]
    pinned_by_user = replace(entries[0].volume, kept=True)
    assert not is_system_volume(pinned_by_user, {find_system_volume(swarm.service("images-2").spec)})
