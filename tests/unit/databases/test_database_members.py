"""Tests the status, the issues, and the replacement of a highly available database's members, in virtual time."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.output import TableCell, TextStyle
from swarmbus.dispatcher.core.control.nodes import remove_node
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.listing import list_issues
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.health.why import why
from swarmbus.dispatcher.core.leases.stored import LEASES, StoredLease
from swarmbus.dispatcher.core.local_volumes.requests import volume_to_remove
from swarmbus.dispatcher.core.metrics.task_reports import TaskReports
from swarmbus.features.databases.cli import output
from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.core.issues import UNFINISHED_S
from swarmbus.features.databases.core.member_issues import FAILOVER_S, REJOIN_S
from swarmbus.features.databases.core.member_replacement import REPLACE_AFTER_S, RETRY_S
from swarmbus.features.databases.core.placement import check_high_availability
from swarmbus.features.databases.core.replication import REPORT_AGE_MAX_S
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.databases.task_contract import (
    ARCHIVE_FACT,
    ROLE_FACT,
    STANDBYS_FACT,
    UNPROTECTED_FACT,
    VERSION_FACT,
    ArchiveSummary,
    Period,
    Standby,
)
from swarmbus.features.databases.workflows.status import DatabaseState, DatabaseStatus, fetch_statuses
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import CallerInfo, RemoveNodeRequest
from swarmbus.kit.messages.store import Member, RaftStatus
from swarmbus.kit.messages.task_reports import StatusResult
from swarmbus.kit.messages.volumes import RemoveLocalVolumeRequest
from swarmbus.kit.model.ids import NetworkId, NodeId, SecretId
from swarmbus.kit.model.networking.sites import SITE_LABEL
from swarmbus.kit.model.objects import Network, Secret, Service, Task
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Mount, NodeSpec, SecretSpec, TaskSpec
from swarmbus.kit.model.states import Availability, MountType, NodeState, Reachability, Role, TaskState
from swarmbus.kit.model.status.health_summary import BAD
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import HeldVolume, VolumeKey, get_volume_key
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.task_reports import StatusReport, StatusWarning
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.context import CallbackReporter, Context
from tests.support.inputs.stored_databases import put_database
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec
from tests.support.simulated.simulated_control import SwarmTime, client_of

NAME = "shop_db"
INSTANCE = replace(definitions.build_instance(NAME, Engine.POSTGRES, 18, "0a0a0a0a"), generation="g1")
DATABASE = Database(
    name=NAME,
    engine=Engine.POSTGRES,
    instance=INSTANCE,
    port=30500,
    stack="shop",
    is_highly_available=True,
    member_ports=tuple(range(30501, 30507)),
)
SINGLE = replace(DATABASE, instance=replace(INSTANCE, generation=""), member_ports=())
CONFINED = replace(DATABASE, is_confined=True, has_network=True, member_ports=())
VOLUMES = dict(enumerate(definitions.list_member_volumes(INSTANCE), 1))
RAFT = RaftStatus(node_id=NodeId("n1"), state="leader", term=1, commit_index=1, applied_index=1, version=1, leader=None)
LONG_S = 3 * REPLACE_AFTER_S

REFERENCES = specs.References(image="", secret_ids={name: SecretId(name) for name in specs.list_secret_files(DATABASE)})


class Cluster(MemorySwarm):
    """Three managers with one member each. Slot 2 is the primary."""

    def __init__(self, database: Database | None = DATABASE) -> None:
        super().__init__(0)
        self.managers = [self.add_host(f"n{number}", Role.MANAGER) for number in (1, 2, 3)]
        self.reachability: dict[str, Reachability] = {}
        self.reports = TaskReports(self.state)
        if database is not None:
            self.add_database(database)

    def add_host(self, name: str, role: Role = Role.WORKER) -> NodeId:
        description = a_node(name).description
        engine = replace(
            description.engine,
            plugins=(
                NodeCapability.RUNTIMES,
                NodeCapability.CONFINEMENT,
                NodeCapability.OVERLAY,
            ),
        )
        return self.add_node(name, description=replace(description, engine=engine), role=role).id

    def add_database(self, database: Database, image: str = "") -> None:
        ids = {name: SecretId(name) for name in specs.list_secret_files(database)}
        for name, secret_id in ids.items():
            spec = SecretSpec(annotations=specs.build_annotations(database, name), data=b"x")
            self.write(create(Secret(id=secret_id, spec=spec)))
        network = (
            Network(id=NetworkId("network"), spec=specs.build_network_spec(database)) if database.has_network else None
        )
        if network is not None:
            self.write(create(network))
        references = specs.References(image=image, secret_ids=ids, network_id=network.id if network else None)
        put_database(self, database, references, has_archiver=True)
        self.advance_time(1)
        if database.instance.generation:
            self.elect(2)
            self.report()

    @property
    def server(self) -> Service:
        return self.service(NAME)

    def member(self, slot: int) -> Task:
        return next(each for each in self.running(NAME) if each.slot == slot)

    def node_of(self, slot: int) -> NodeId:
        """Return the node of a slot's pinned volume."""
        volume = self.state.find_pinned_volume(VolumeKey(engine="", name=VOLUMES[slot]))
        assert volume is not None
        return volume.node_id

    def elect(self, slot: int) -> None:
        """Give the lease to a slot, or to no task if ``slot`` is 0."""
        self.primary = slot
        lease = StoredLease(scope="g1", holder_id=self.member(slot).id if slot else "", holder_slot=slot)
        is_stored = LEASES.find(self.state, self.server.id) is not None
        self.write(*map(build_update_op if is_stored else create, LEASES.build(self.state, self.server.id, lease)))
        self.settle()

    def report(self, synchronous: tuple[int, ...] = (1, 2, 3), standbys: str = "", *, is_stale: bool = False) -> None:
        for task in (each for each in self.running(NAME) if each.node_id in self.responsive_nodes):
            found = [Standby(slot=x, lag_bytes=2048, is_synchronous=True) for x in synchronous if x != self.primary]
            facts = {ROLE_FACT: "standby"}
            if task.slot == self.primary:
                facts = {ROLE_FACT: "primary", STANDBYS_FACT: standbys or msgspec.json.encode(found).decode()}
            result = StatusResult(task_id=task.id, report=StatusReport(facts=facts), is_stale=is_stale)
            self.reports.record_results(task.node_id or NodeId(""), [result], self.now)

    def build_context(self) -> IssueContext:
        members = tuple(
            Member(
                node_id=each,
                raft_addr="",
                reachability=self.reachability.get(
                    each, Reachability.REACHABLE if each in self.responsive_nodes else Reachability.UNREACHABLE
                ),
            )
            for each in self.managers
        )
        view = self.planning.pending
        return IssueContext(
            state=self.state,
            view=view,
            now=self.now,
            placements=PlacementAnalyzer(view),
            task_reports=self.reports,
            raft=replace(RAFT, members=members),
        )

    def explain(self) -> str:
        return "\n".join(why(self.build_context(), NAME).notes)

    def list_issues(self) -> dict[str, Issue]:
        """Return the server's issues by name. The core's issue about its tasks has no name."""
        *_, reply = list_issues(self.build_context())
        return {x.id.partition(":")[2]: x for x in reply.issues if x.object_id == self.server.id}

    def fetch_status(self) -> DatabaseStatus:
        async def fetch() -> DatabaseStatus:
            async with client_of(self, CallerInfo(), reports=self.reports, raft=self.build_context().raft) as client:
                return (await fetch_statuses(Context(client, CallbackReporter(None), SwarmTime(self))))[0]

        return run_async(fetch())

    def return_node(self, name: NodeId) -> None:
        self.responsive_nodes.add(name)
        self.set_node_state(name, NodeState.READY)
        self.advance_time(REJOIN_S)

    def force_removal(self, name: NodeId) -> None:
        self.managers = [each for each in self.managers if each != name]
        self.write(*remove_node(self.state, RemoveNodeRequest(node_id=name, force=True), None, self.now).ops)
        self.advance_time(RETRY_S)


# -- status


def test_seed_that_commits_alone_accepts_writes_and_does_not_survive_failure() -> None:
    cluster = Cluster()
    cluster.advance_time(LONG_S)
    cluster.report()
    report = StatusReport(facts={ROLE_FACT: "primary", STANDBYS_FACT: "[]", UNPROTECTED_FACT: "true"})
    result = StatusResult(task_id=cluster.member(2).id, report=report)
    cluster.reports.record_results(cluster.node_of(2), [result], cluster.now)
    assert "writes: accepted\nsurvives another failure: no" in cluster.explain()
    assert cluster.list_issues().keys() == {"redundancy"}


def test_why_shows_members_of_healthy_database() -> None:
    cluster = Cluster()
    assert not cluster.list_issues()
    assert cluster.explain().splitlines() == [
        f"member 1 on {cluster.node_of(1)}: standby, synchronous, lag 2KiB",
        f"member 2 on {cluster.node_of(2)}: primary",
        f"member 3 on {cluster.node_of(3)}: standby, synchronous, lag 2KiB",
        "writes: accepted",
        "survives another failure: yes",
    ]


@pytest.mark.parametrize(
    "spoil",
    [
        lambda cluster: cluster.report(is_stale=True),
        lambda cluster: cluster.advance_time(REPORT_AGE_MAX_S + 1),
        lambda cluster: setattr(cluster, "reports", TaskReports(cluster.state)),
        lambda cluster: cluster.report(standbys="[" * 4000),
        lambda cluster: cluster.elect(3),
    ],
    ids=["stale", "old", "new leader", "malformed", "new primary"],
)
def test_survival_is_unknown_without_current_report(spoil: Callable[[Cluster], None]) -> None:
    cluster = Cluster()
    cluster.advance_time(LONG_S)
    cluster.report()
    spoil(cluster)
    assert "writes: unknown\nsurvives another failure: unknown" in cluster.explain()
    assert cluster.list_issues().keys() <= {"status"}


def test_report_does_not_vouch_for_standby_that_restarted_since() -> None:
    cluster = Cluster()
    cluster.advance_time(1)
    cluster.end_task(cluster.member(1), TaskState.FAILED)
    cluster.advance_time(10)
    assert cluster.member(1)
    assert "writes: accepted\nsurvives another failure: unknown" in cluster.explain()


def test_survival_needs_quorum_without_node_of_any_member() -> None:
    cluster = Cluster()
    cluster.managers[0] = cluster.add_host("m4", Role.MANAGER)
    cluster.reachability["m4"] = Reachability.UNKNOWN
    assert "failure: unknown" in cluster.explain()
    assert not cluster.list_issues()
    cluster.reachability.clear()
    cluster.lose_node("m4")
    assert "failure: no, because the managers would lose their quorum" in cluster.explain()
    assert "quorum" in cluster.list_issues()["redundancy"].text


def test_list_shows_primary_lag_and_survival() -> None:
    cluster = Cluster()
    status = cluster.fetch_status()
    assert (status.state, status.node, status.warnings) == (DatabaseState.READY, cluster.node_of(2), ())
    public = replace(status, definition=replace(status.definition, is_public=True))
    header, rows = output.build_table([status, public], cluster.now)
    assert [each[-1] for each in (header, *rows)] == ["PUBLIC PORT", "-", str(status.definition.port)]
    header, (row,) = output.build_table([status], cluster.now)
    cells = dict(zip(header, row, strict=True))
    assert cells["STANDBYS"] == f"{cluster.node_of(1)} (lag 2KiB), {cluster.node_of(3)} (lag 2KiB)"
    assert cells["SURVIVES FAILURE"] == TableCell("yes", TextStyle.PLAIN)
    assert f"member 2 on {status.node}: primary" in "\n".join(output.format_details(status))


@pytest.mark.parametrize(
    ("lost", "state"),
    [((1,), DatabaseState.READY), ((1, 3), DatabaseState.UNAVAILABLE), ((2,), DatabaseState.UNAVAILABLE)],
    ids=["one standby", "both standbys", "primary"],
)
def test_state_is_ready_only_while_writes_succeed(lost: tuple[int, ...], state: DatabaseState) -> None:
    cluster = Cluster()
    for slot in lost:
        cluster.lose_node(cluster.node_of(slot))
    cluster.settle()
    assert cluster.fetch_status().state is state


def test_state_is_unknown_when_report_of_primary_is_stale() -> None:
    cluster = Cluster()
    cluster.report(is_stale=True)
    assert cluster.fetch_status().state is DatabaseState.UNKNOWN


@pytest.mark.parametrize("is_stale", [False, True])
def test_single_database_shows_only_current_reports(is_stale: bool) -> None:
    cluster = Cluster(SINGLE)
    summary = ArchiveSummary(major_version=18, periods=(Period(start=1, end=2),))
    report = StatusReport(facts={VERSION_FACT: "18.1", ARCHIVE_FACT: msgspec.json.encode(summary).decode()})
    for task in cluster.state.tasks.values():
        result = StatusResult(task_id=task.id, report=report, is_stale=is_stale)
        cluster.reports.record_results(task.node_id or NodeId(""), [result], cluster.now)
    status = cluster.fetch_status()
    assert (status.version, status.restorable) == (("", ()) if is_stale else ("18.1", summary.periods))
    header, (row,) = output.build_table([status], cluster.now)
    assert (header, "unknown" in row) == (output.HEADER, is_stale)


# -- issues


def test_lost_standby_leaves_writes_but_no_redundancy() -> None:
    cluster = Cluster()
    cluster.lose_node(node := cluster.node_of(1))
    cluster.settle()
    assert f"writes: accepted\nsurvives another failure: no, because member 1 on {node} is down" in cluster.explain()
    issues = cluster.list_issues()
    assert (issues.keys(), issues["redundancy"].caused_by) == ({"", "redundancy"}, f"node:{node}")
    assert f"volume pin --force {VOLUMES[1]} NODE` to clone member 1" in issues[""].remedy


def test_missing_primary_is_issue_after_time_for_failover() -> None:
    cluster = Cluster()
    cluster.advance_time(LONG_S)
    cluster.lose_node(cluster.node_of(2))
    cluster.advance_time(FAILOVER_S - 1)
    assert "writes: no primary" in cluster.explain()
    assert "primary" not in cluster.list_issues()
    cluster.become_leader()
    cluster.advance_time(1)
    issues = cluster.list_issues()
    assert {"primary", "redundancy"} <= issues.keys()
    assert "volume pin" not in issues[""].remedy, "the absent member may have the only copy of a commit"


@pytest.mark.parametrize("are_nodes_down", [False, True])
def test_blocked_writes_are_issue(are_nodes_down: bool) -> None:
    cluster = Cluster()
    for slot in (1, 3) if are_nodes_down else ():
        cluster.lose_node(cluster.node_of(slot))
    cluster.advance_time(FAILOVER_S)
    if not are_nodes_down:
        cluster.report(synchronous=())
    assert "writes: blocked" in cluster.explain()
    assert "writes" in cluster.list_issues()


def test_standby_that_stays_asynchronous_is_issue() -> None:
    cluster = Cluster()
    cluster.report(synchronous=(1,))
    assert not cluster.list_issues()
    cluster.advance_time(REJOIN_S)
    cluster.report(synchronous=(1,))
    assert "is not synchronous" in cluster.list_issues()["redundancy"].text


def test_rolling_update_causes_no_issue() -> None:
    cluster = Cluster()
    cluster.advance_time(LONG_S)
    cluster.report()
    before, spec = {each.id for each in cluster.running(NAME)}, cluster.server.spec
    cluster.update_service(NAME, replace(spec, task=replace(spec.task, force_update=1)))
    for _ in range(50):
        cluster.settle_for(1)
        cluster.now += 0.5
        assert not cluster.list_issues()
    assert len({each.id for each in cluster.running(NAME)} - before) == 3


def test_too_few_managers_are_one_issue() -> None:
    cluster = Cluster()
    cluster.change_node(cluster.managers.pop(), role=Role.WORKER)
    cluster.advance_time(LONG_S)
    cluster.report()
    assert cluster.list_issues().keys() == {"managers"}
    assert "node promote n3" in cluster.list_issues()["managers"].remedy
    assert "failure: no" in cluster.explain()


@pytest.mark.parametrize("database", [SINGLE, replace(DATABASE, is_highly_available=False)], ids=["to HA", "to single"])
def test_unfinished_conversion_is_issue(database: Database) -> None:
    cluster = Cluster(database)
    assert "conversion" not in cluster.list_issues()
    cluster.advance_time(UNFINISHED_S)
    assert "swarmctl db update" in cluster.list_issues()["conversion"].remedy


def test_conversion_that_left_database_stopped_is_severe() -> None:
    cluster = Cluster()
    stopped = replace(DATABASE, is_highly_available=False, is_stopped=True, is_stopped_to_convert=True)
    put_database(cluster, stopped, REFERENCES)
    cluster.advance_time(UNFINISHED_S)
    (issue,) = cluster.list_issues().values()
    assert (issue.severity, issue.remedy) == (BAD, f"run `swarmctl db update {NAME}`")


def test_newer_volume_of_members_is_not_offered_for_adoption() -> None:
    cluster = Cluster()
    copies = [HeldVolume(name=f"{NAME}-new-0b0b0b0b_data{each}", made_at=cluster.now) for each in ("", "-2")]
    cluster.held[NodeId("n4")] = {get_volume_key(each): each for each in copies}
    cluster.add_host("n4")
    cluster.settle()
    remedy = cluster.list_issues()[copies[0].name].remedy
    assert ("db restore" in remedy, "db adopt" in remedy) == (True, False)


@pytest.mark.parametrize("has_spare", [False, True])
def test_drain_suggests_only_node_without_member(has_spare: bool) -> None:
    cluster = Cluster()
    if has_spare:
        cluster.add_host("n4")
    node = cluster.state.nodes[cluster.node_of(1)]
    cluster.change_node(node.id, spec=replace(node.spec, availability=Availability.DRAIN))
    cluster.advance_time(LONG_S)
    remedy = cluster.list_issues()[""].remedy
    assert ("volume mv" in remedy, f"volume mv {VOLUMES[1]} n4" in remedy) == (has_spare, has_spare)
    assert cluster.node_of(1) == node.id


# -- replacement


@pytest.mark.parametrize("slot", [1, 3])
def test_removed_node_frees_its_slot(slot: int) -> None:
    cluster = Cluster()
    cluster.lose_node(node := cluster.node_of(slot))
    cluster.force_removal(node)
    cluster.add_host("n4")
    cluster.advance_time(60)
    assert cluster.member(slot).node_id == cluster.node_of(slot) == "n4"


@pytest.mark.parametrize("database", [DATABASE, CONFINED], ids=["admin", "operator"])
@pytest.mark.parametrize("slot", [1, 3])
def test_member_is_replaced_when_its_node_stays_down(slot: int, database: Database) -> None:
    cluster = Cluster(database)
    cluster.add_host("n4")
    cluster.lose_node(node := cluster.node_of(slot))
    cluster.advance_time(REPLACE_AFTER_S - 1)
    assert cluster.node_of(slot) == node
    cluster.become_leader()
    cluster.advance_time(RETRY_S + 1)
    assert cluster.member(slot).node_id == cluster.node_of(slot) == "n4"
    cluster.return_node(node)
    cluster.report()
    assert [each.node_id for each in cluster.running(NAME) if each.slot == slot] == ["n4"]
    (issue,) = cluster.list_issues().values()
    assert f"swarmctl volume rm --node {node} {VOLUMES[slot]}" in issue.remedy
    assert volume_to_remove(cluster.state, RemoveLocalVolumeRequest(name=VOLUMES[slot], node=node))


def set_site(cluster: Cluster, node: NodeId, site: str) -> None:
    spec = NodeSpec(annotations=Annotations(labels={SITE_LABEL: site, "db": "true"}))
    cluster.change_node(node, spec=spec)
    cluster.advance_time(RETRY_S)


def test_new_member_avoids_site_but_existing_member_stays() -> None:
    cluster = Cluster()
    set_site(cluster, home := cluster.add_host("home"), "attic")
    cluster.lose_node(node := cluster.node_of(1))
    cluster.advance_time(LONG_S)
    assert cluster.node_of(1) == node
    cluster.force_removal(node)
    assert len(cluster.running(NAME)) == 2
    assert "avoid nodes behind NAT" in cluster.list_issues()[""].text
    set_site(cluster, home, "none")
    member = cluster.member(1)
    set_site(cluster, home, "attic")
    assert (cluster.member(1).id, member.node_id) == (member.id, home)
    cluster.lose_node(home)
    cluster.advance_time(60)
    cluster.return_node(home)
    assert cluster.member(1).node_id == home


def test_members_run_in_site_only_when_constraint_selects_it() -> None:
    cluster = Cluster(None)
    for name in ("h1", "h2", "h3"):
        set_site(cluster, cluster.add_host(name), "attic")
    with pytest.raises(FailedPrecondition, match="avoids those behind NAT: h1, h2, h3"):
        check_high_availability(
            cluster.state.nodes.values(), replace(DATABASE, constraints=("node.id!=n1",)), architectures=()
        )
    database = replace(DATABASE, constraints=("node.labels.db==true",))
    check_high_availability(cluster.state.nodes.values(), database, architectures=())
    cluster.add_database(database)
    assert {each.node_id for each in cluster.running(NAME)} == {"h1", "h2", "h3"}


def test_member_is_replaced_when_spare_node_appears_later() -> None:
    cluster = Cluster()
    cluster.add_node("unsuitable", description=replace(a_node("unsuitable").description, drivers=("docker",)))
    cluster.lose_node(node := cluster.node_of(1))
    cluster.advance_time(2 * 86400)
    assert cluster.node_of(1) == node
    cluster.add_host("n4")
    cluster.advance_time(RETRY_S)
    assert cluster.member(1).node_id == "n4"


def mount_in_other_service(cluster: Cluster) -> None:
    mount = Mount(type=MountType.VOLUME, source=VOLUMES[1], target="/data")
    task = TaskSpec(driver="process", container=ContainerSpec(command=("true",), mounts=(mount,)))
    cluster.create_service(a_service_spec("other", task=task, replicas=0))


def keep_standby_from_starting(cluster: Cluster) -> None:
    cluster.behavior = lambda task: TaskState.FAILED if task.slot == 3 else None
    cluster.end_task(cluster.member(3), TaskState.FAILED)


@pytest.mark.parametrize(
    "prevent",
    [
        lambda cluster: cluster.elect(0),
        lambda cluster: cluster.elect(1),
        lambda cluster: cluster.lose_node(cluster.node_of(3)),
        lambda cluster: cluster.set_node_state(cluster.node_of(2), NodeState.UNKNOWN),
        lambda cluster: put_database(cluster, replace(DATABASE, is_stopped=True), REFERENCES),
        keep_standby_from_starting,
        mount_in_other_service,
    ],
    ids=["no holder", "absent holder", "two down", "holder unconfirmed", "stopped", "standby fails", "shared volume"],
)
def test_member_is_not_replaced_when_its_copy_may_be_needed(prevent: Callable[[Cluster], None]) -> None:
    cluster = Cluster()
    cluster.add_host("n4")
    before = [cluster.node_of(each) for each in VOLUMES]
    prevent(cluster)
    cluster.lose_node(before[0])
    cluster.advance_time(LONG_S)
    assert [cluster.node_of(each) for each in VOLUMES] == before


def test_operator_cannot_unpin_volume_that_members_never_used() -> None:
    cluster = Cluster(None)
    cluster.add_host("n4")
    mount_in_other_service(cluster)
    cluster.scale("other", 1)
    cluster.advance_time(1)
    cluster.remove_service("other")
    cluster.advance_time(60)
    cluster.lose_node(node := cluster.node_of(1))
    cluster.add_host("n5")
    cluster.add_database(CONFINED)
    cluster.advance_time(LONG_S)
    assert (len(cluster.running(NAME)), cluster.node_of(1)) == (2, node)


def replace_first_member(cluster: Cluster) -> NodeId:
    """Move slot 1 to n4, and return its former node, which is back with an old copy."""
    cluster.add_host("n4")
    cluster.lose_node(node := cluster.node_of(1))
    cluster.advance_time(LONG_S)
    cluster.return_node(node)
    return node


@pytest.mark.parametrize("is_removed", [False, True])
def test_old_copy_is_not_used_and_does_not_block_second_replacement(is_removed: bool) -> None:
    cluster = Cluster()
    first = replace_first_member(cluster)
    cluster.lose_node("n4")
    if is_removed:
        cluster.force_removal(NodeId("n4"))
    cluster.advance_time(LONG_S)
    assert not [each for each in cluster.running(NAME) if each.slot == 1 and each.node_id == first]
    request = RemoveLocalVolumeRequest(name=VOLUMES[1], node=first)
    assert volume_to_remove(cluster.state, request)
    cluster.elect(0)
    with pytest.raises(FailedPrecondition, match="retained"):
        volume_to_remove(cluster.state, request)
    cluster.elect(2)
    cluster.add_host("n5")
    cluster.advance_time(2 * RETRY_S)
    assert cluster.member(1).node_id == "n5"


def test_node_can_take_member_again_after_old_copy_is_removed() -> None:
    cluster = Cluster()
    first = replace_first_member(cluster)
    cluster.lose_node("n4")
    cluster.advance_time(LONG_S)
    cluster.report_volumes(first, cluster.held[first].pop(VolumeKey(engine="", name=VOLUMES[1])))
    cluster.advance_time(2 * RETRY_S)
    assert cluster.member(1).node_id == first


def test_copy_of_rejoined_host_is_marked_as_old() -> None:
    cluster = Cluster()
    cluster.advance_time(LONG_S)
    copy = HeldVolume(name=VOLUMES[3], made_at=1.0)
    cluster.held[NodeId("n4")] = {get_volume_key(copy): copy}
    cluster.add_host("n4")
    cluster.advance_time(REJOIN_S)
    cluster.report()
    assert cluster.list_issues().keys() == {f"{VOLUMES[3]}@n4"}


@pytest.mark.parametrize("reporter", [NAME, f"{NAME}-archiver"])
@pytest.mark.parametrize("named", [NAME, "other"])
def test_reported_remedy_has_commands_only_for_own_database(reporter: str, named: str) -> None:
    cluster = Cluster()
    task = cluster.running(reporter)[0]
    remedy = f"run `swarmctl why {named}-archiver` to see why the archiver is behind"
    report = StatusReport(warnings=(StatusWarning(code="wal-retained", message="behind", remedy=remedy),))
    cluster.reports.record_results(task.node_id, [StatusResult(task_id=task.id, report=report)], cluster.now)
    *_, reply = list_issues(cluster.build_context())
    (issue,) = (each for each in reply.issues if each.remedy == f"the service suggests: {remedy}")
    expected = [("swarmctl", "why", f"{NAME}-archiver")] if named == NAME else []
    assert [each.argv for each in issue.commands] == expected
