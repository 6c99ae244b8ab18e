"""The remedies of ``why`` after a cluster backup is restored without any of its hosts."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.images import find_image_issues
from swarmbus.dispatcher.core.health.listing import list_issues
from swarmbus.dispatcher.core.health.nodes import diagnose_node
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.local_volumes.requests import list_local_volumes, pin_volume
from swarmbus.features.databases.core.issues import suggest_runtime_upload
from swarmbus.features.databases.core.lost_data import suggest_replacement
from swarmbus.features.databases.records import Database, Engine, Operation, RemoteBackup, Unfinished
from swarmbus.features.databases.workflows import lifecycle
from swarmbus.features.volume_backups.core.status import find_backup_problems
from swarmbus.features.volume_backups.records import SAVE, STORE
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import KeepVolumeRequest
from swarmbus.kit.model.objects import JobStatus, SavedVolume
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Placement,
    PortConfig,
    ReplicatedJob,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.storage.local_volumes import HeldVolume, VolumeKey
from swarmbus.kit.state.transaction import build_update_op
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.databases import test_database_members as members
from tests.unit.databases.test_database_safeguards import DATABASE, Cluster, define
from tests.unit.dispatcher.test_cluster_restores import restored
from tests.unit.dispatcher.test_volume_pinning import a_database, with_volume

REMOTE = replace(DATABASE, remote_backup=RemoteBackup(to="s3://storage.example/bucket"))
POSTGRES = replace(define("shop_db", 30500, Engine.POSTGRES), remote_backup=REMOTE.remote_backup)
MEMBERS = replace(members.DATABASE, remote_backup=REMOTE.remote_backup)
NEW = define("shop_db-new", 30501)
RESTORE, PROMOTE = "db restore shop_db --as shop_db-new", "db promote shop_db-new --replace shop_db"


def lose(*databases: Database) -> MemorySwarm:
    old = Cluster()
    for each in databases:
        old.add(each)
    return restored(old)


def build_context(swarm: MemorySwarm, **fields: Mock) -> IssueContext:
    view = swarm.planning.pending
    return IssueContext(state=swarm.state, view=view, now=swarm.now + 600, placements=PlacementAnalyzer(view), **fields)


def list_commands(swarm: MemorySwarm) -> set[str]:
    *_, reply = list_issues(build_context(swarm))
    return {" ".join(command.argv[1:]) for issue in reply.issues for command in issue.commands}


def add_backup_job(swarm: MemorySwarm, *destination: str) -> None:
    container = ContainerSpec(command=(*SAVE, "data", *destination), isolation="none")
    task = TaskSpec(driver="process", container=container, copies=VolumeCopy(name="data"))
    job = swarm.create_service(a_service_spec("job", task=task, mode=ReplicatedJob()))
    swarm.write(build_update_op(replace(job, job_status=JobStatus(saved=(SavedVolume(id="a", at=5.0),)))))
    swarm.advance_time(5)


@pytest.mark.parametrize("database", [REMOTE, POSTGRES, MEMBERS])
def test_lost_database_is_only_offered_its_restore(database: Database) -> None:
    swarm = restored(members.Cluster(database)) if database.is_highly_available else lose(database)
    assert list_commands(swarm) == {RESTORE, PROMOTE}
    assert "db update" not in suggest_runtime_upload(swarm.state, swarm.service("shop_db")).text


def test_lost_database_starts_empty_when_it_has_no_remote_copy() -> None:
    assert list_commands(lose(DATABASE)) == {"db create shop_db-new --engine valkey:9 --stack shop", PROMOTE}


@pytest.mark.parametrize("unfinished", [None, Unfinished(operation=Operation.RESTORE, other="shop_db")])
def test_restore_is_repeated_only_when_unfinished(unfinished: Unfinished | None) -> None:
    swarm = lose(REMOTE)
    Cluster.add(swarm, replace(NEW, is_stopped=True, unfinished=unfinished))
    assert list_commands(swarm) == ({RESTORE, PROMOTE} if unfinished else {PROMOTE})


@pytest.mark.parametrize("has_archive", [False, True])
def test_lost_database_is_offered_copy_on_rejoined_host(has_archive: bool) -> None:
    database, old = replace(POSTGRES, remote_backup=None), Cluster()
    old.add(database)
    volume = database.instance.archive_volume if has_archive else database.instance.data_volume
    old.add_node("n2")
    old.create_service(with_volume("archiver", database.instance.archive_volume))
    old.advance_time(5)
    swarm = restored(old)
    old.held["n2"] = {VolumeKey(engine="", name=volume): HeldVolume(name=volume, made_at=old.now)}
    swarm.join(old, "n2", hostname="able")
    pin = f"swarmctl volume pin {volume} able"
    remedy = suggest_replacement(swarm.state, database).text
    assert (pin in remedy, RESTORE in remedy, "db create" in remedy) == (True, has_archive, False)
    assert pin in Cluster.run(swarm, lambda context: lifecycle.describe_volume_outage(context, volume))
    pin_request = KeepVolumeRequest(name=volume, node="able")
    swarm.write(*pin_volume(swarm.state, pin_request)[0].ops)
    assert not Cluster.run(swarm, lambda context: lifecycle.describe_volume_outage(context, volume))


def test_restore_avoids_name_of_another_lost_database() -> None:
    assert f"{RESTORE}2" in list_commands(lose(REMOTE, NEW))


def test_replaced_database_is_only_offered_its_removal() -> None:
    old = Cluster()
    old.add(POSTGRES)
    old.run(lambda context: lifecycle.apply_database(context, POSTGRES, base=POSTGRES))
    old.advance_time(30)
    retired = replace(POSTGRES, is_stopped=True, former_name="shop_other")
    old.run(lambda context: lifecycle.apply_database(context, retired, base=POSTGRES))
    swarm = restored(old)
    swarm.add_node("able", description=replace(old.state.nodes["n1"].description, hostname="able"))
    assert list_commands(swarm) == {"db rm shop_db"}


def test_database_volumes_are_not_offered_volume_backup() -> None:
    cluster = Cluster()
    cluster.add(POSTGRES)
    cluster.run(lambda context: lifecycle.apply_database(context, POSTGRES, base=POSTGRES))
    cluster.advance_time(30)
    assert sum(bool(each.volume.kept and each.used_by) for each in list_local_volumes(cluster.state, Filters())) == 2
    assert list(find_backup_problems(cluster.state)) == []


def test_volume_with_backup_is_not_offered_empty_start_or_node_removal() -> None:
    old, node = a_database()
    add_backup_job(old, "s3://storage.example/bucket")
    swarm = restored(old)
    assert list_commands(swarm) == {"volume restore data"}
    view = swarm.planning.pending
    findings = diagnose_node(view, view.nodes[node], PlacementAnalyzer(view), swarm.now)
    assert not any("node rm" in each.remedy for each in findings)


def test_volume_is_not_offered_restore_or_backup_when_its_store_is_lost() -> None:
    old, node = a_database()
    container = ContainerSpec(command=(*STORE, "1", "/srv"), isolation="none")
    task = TaskSpec(driver="process", container=container, placement=Placement(constraints=("node.id==n3",)))
    endpoint = EndpointSpec(ports=(PortConfig(target_port=1, published_port=4260),))
    old.create_service(a_service_spec("store", task=task, endpoint=endpoint))
    add_backup_job(old, "n3:/srv", "4260")
    swarm = restored(old)
    assert list_commands(swarm) == {"why job", f"volume rm --force --node {node} data"}
    assert [each.commands for each in find_backup_problems(swarm.state)] == [()]


def test_deployment_is_suggested_after_recovery_of_its_stack() -> None:
    swarm = lose(REMOTE)
    annotations = Annotations(name="shop_web", labels={STACK_LABEL: "shop"})
    spec = replace(a_service_spec("shop_web", task=TaskSpec(driver="process")), annotations=annotations)
    copies = Mock(find_shortage=Mock(return_value=Mock(since=0.0, serving=(), unavailable=())))
    (issue,) = find_image_issues(
        build_context(swarm, image_copies=copies), replace(swarm.service("shop_db"), spec=spec)
    )
    assert issue.remedy.startswith("recover the missing volumes")
