"""Tests for control API rules: the writes that each request produces, or the error that the user gets."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.dispatcher.core.allocator.ports import compute_first_dynamic_port
from swarmbus.dispatcher.core.base.object_lookup import find_node, find_service, find_task
from swarmbus.dispatcher.core.base.results import RequestResult, conflict_to_user_error
from swarmbus.dispatcher.core.control.cluster import update_cluster
from swarmbus.dispatcher.core.control.filters import PREFIXES_MAX, list_nodes, list_services, with_indexed_filters
from swarmbus.dispatcher.core.control.nodes import remove_node, update_node, with_manager_status
from swarmbus.dispatcher.core.control.services import compute_service_status, create_service, remove_task
from swarmbus.dispatcher.core.control.task_list import list_tasks
from swarmbus.kit.errors import (
    AlreadyExists,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmError,
    Unavailable,
    Unimplemented,
)
from swarmbus.kit.messages.control import (
    CreateServiceRequest,
    Filters,
    ListRequest,
    RemoveNodeRequest,
    RemoveTaskRequest,
    UpdateClusterRequest,
    UpdateNodeRequest,
)
from swarmbus.kit.messages.store import Member, RaftStatus
from swarmbus.kit.model.cluster_specs import CaConfig
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import (
    Cluster,
    ManagerStatus,
    Node,
    NodeCertificate,
    RevokedCertificate,
    RootCa,
    RootRotation,
)
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    Global,
    GlobalJob,
    Mount,
    NodeSpec,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    EndpointMode,
    Membership,
    MountType,
    NodeState,
    PublishMode,
    Reachability,
    Role,
    TaskState,
    UpdateState,
)
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL
from swarmbus.kit.state.redaction import redact_cluster
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.wire.chunking import join_parts
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
NOW = 1_700_000_000.0


def entropy(size: int) -> bytes:
    return bytes(range(size))


# -- services


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Replicated(replicas=1), Global()),
        (Global(), Replicated(replicas=1)),
        (Replicated(), ReplicatedJob()),
        (GlobalJob(), Global()),
    ],
)
def test_service_mode_cannot_change(old: ServiceMode, new: ServiceMode) -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(a_service_spec(mode=old))
    with pytest.raises(Unimplemented, match="mode"):
        swarm.update_service("web", a_service_spec(mode=new))


def test_service_name_is_immutable_and_unique_ignoring_case() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service()
    with pytest.raises(Unimplemented, match="renamed"):
        swarm.update_service("web", a_service_spec("other"))
    result = create_service(swarm.state, CreateServiceRequest(spec=a_service_spec("WEB")), ServiceId("x"), NOW)
    conflict = swarm.write(*result.ops).conflict
    assert conflict is not None
    assert isinstance(conflict_to_user_error(conflict, swarm.state, None), AlreadyExists)


def test_job_rejects_update_config() -> None:
    spec = a_service_spec(mode=ReplicatedJob(), update=UpdateConfig(parallelism=2))
    with pytest.raises(InvalidArgument, match="update configuration"):
        create_service(MemorySwarm(0).state, CreateServiceRequest(spec=spec), ServiceId("x"), NOW)


@pytest.mark.parametrize(
    ("mount", "reason"),
    [
        (Mount(type=MountType.VOLUME, source="c", target="/c", labels={PIN_LABEL: "maybe"}), "must be yes or no"),
        (Mount(type=MountType.VOLUME, target="/c", labels={PIN_LABEL: "yes"}), "applies only to named volumes"),
        (
            Mount(type=MountType.VOLUME, source="c", target="/c", volume_driver="nas", labels={PIN_LABEL: "yes"}),
            "applies only to named volumes",
        ),
    ],
)
def test_invalid_volume_pin_label_is_rejected(mount: Mount, reason: str) -> None:
    task = TaskSpec(driver="fake", container=ContainerSpec(mounts=(mount,)))
    with pytest.raises(InvalidArgument, match=rf"mounts\[0\]\.labels\.swarmbus\.keep: {reason}"):
        create_service(MemorySwarm(0).state, CreateServiceRequest(spec=a_service_spec(task=task)), ServiceId("x"), NOW)


def test_rollback_config_is_validated() -> None:
    spec = a_service_spec(rollback=UpdateConfig(max_failure_ratio=2.0))
    with pytest.raises(InvalidArgument, match=r"rollback\.max_failure_ratio"):
        create_service(MemorySwarm(0).state, CreateServiceRequest(spec=spec), ServiceId("x"), NOW)


def test_update_stores_previous_spec_and_clears_update_status() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.settle()
    swarm.set_image("web", "v2")
    swarm.advance_time(100)
    assert swarm.service().update_status is not None
    before = swarm.service()
    after = swarm.update_service(
        "web", _replace(before.spec, mode=Replicated(replicas=2), update=UpdateConfig(delay_s=1))
    )
    assert (after.previous_spec, after.previous_spec_version) == (before.spec, before.spec_version)
    assert after.spec_version == before.spec_version, "scaling must not create a spec version"
    assert after.update_status is None


def test_manual_rollback_swaps_specs_and_requires_previous_spec() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service()
    with pytest.raises(FailedPrecondition, match="no previous spec"):
        swarm.update_service("web", rollback=True)
    swarm.set_image("web", "v2")
    before = swarm.service()
    after = swarm.update_service("web", rollback=True)
    assert (after.spec, after.previous_spec) == (before.previous_spec, before.spec)
    assert after.update_status is not None
    assert after.update_status.state is UpdateState.ROLLBACK_STARTED
    assert after.update_status.message == "manually requested rollback"


def test_rolled_back_job_runs_again_with_previous_spec() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(mode=ReplicatedJob(max_concurrent=1, total_completions=1)))
    swarm.set_image("web", "v2")
    swarm.settle()
    after = swarm.update_service("web", rollback=True)
    assert after.update_status is None, "a job must have no rolling update"
    swarm.settle()
    (task,) = [task for task in swarm.tasks() if task.status.state is TaskState.RUNNING]
    assert (swarm.images([task]), task.job_iteration) == (["v1"], 2)


@pytest.mark.parametrize("mode", [ReplicatedJob(max_concurrent=1, total_completions=2), GlobalJob()])
def test_job_update_starts_new_run(mode: ServiceMode) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(mode=mode))
    for run in (1, 2):
        swarm.now += 10
        swarm.update_service("web", swarm.service().spec)
        status = swarm.service().job_status
        assert status is not None
        assert (status.iteration, status.last_execution) == (run, swarm.now)


def ports(*configs: tuple[int, PublishMode]) -> EndpointSpec:
    return EndpointSpec(
        ports=tuple(PortConfig(target_port=80, published_port=port, publish_mode=mode) for port, mode in configs)
    )


@pytest.mark.parametrize(
    ("held", "requested", "is_ok"),
    [
        (PublishMode.INGRESS, PublishMode.INGRESS, False),
        (PublishMode.INGRESS, PublishMode.HOST, False),
        (PublishMode.HOST, PublishMode.INGRESS, False),
        (PublishMode.HOST, PublishMode.HOST, True),
    ],
)
def test_store_rejects_conflicting_published_port(held: PublishMode, requested: PublishMode, is_ok: bool) -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(a_service_spec("a", endpoint=ports((80, held))))
    request = CreateServiceRequest(spec=a_service_spec("b", endpoint=ports((80, requested))))
    conflict = swarm.write(*create_service(swarm.state, request, ServiceId("b"), NOW).ops).conflict
    assert (conflict is None) == is_ok
    if conflict is not None:
        assert "already published by service 'a'" in str(conflict_to_user_error(conflict, swarm.state, None))
    swarm.update_service("a", _replace(swarm.service("a").spec, endpoint=ports((80, held), (81, held))))


def test_released_port_is_available_immediately() -> None:
    def publishing(port: int) -> EndpointSpec:
        return EndpointSpec(ports=(PortConfig(target_port=80, published_port=port), PortConfig(target_port=90)))

    swarm = MemorySwarm()
    swarm.create_service(a_service_spec("old", endpoint=publishing(8080)))
    swarm.settle()
    swarm.update_service("old", _replace(swarm.service("old").spec, endpoint=publishing(8081)))
    swarm.create_service(a_service_spec("new", endpoint=publishing(8080)))
    swarm.settle()
    ports = {name: swarm.service(name).endpoint for name in ("old", "new")}
    first = compute_first_dynamic_port(swarm.state.cluster.id)
    assert {name: [port.published_port for port in each.ports] for name, each in ports.items() if each} == {
        "old": [8081, first],
        "new": [8080, first + 1],
    }


def test_tcp_and_udp_can_share_port_number_and_dnsrr_mode_rejects_ingress_ports() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(a_service_spec("a", endpoint=ports((80, PublishMode.INGRESS))))
    from swarmbus.kit.model.states import Protocol

    udp = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80, protocol=Protocol.UDP),))
    swarm.create_service(a_service_spec("b", endpoint=udp))
    spec = a_service_spec("c", endpoint=_replace(ports((81, PublishMode.INGRESS)), mode=EndpointMode.DNSRR))
    with pytest.raises(InvalidArgument, match="dnsrr"):
        swarm.create_service(spec)


def test_service_status_counts_desired_running_and_completed_tasks() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(a_service_spec("a", replicas=4))
    swarm.create_service(a_service_spec("b", mode=Global()))
    swarm.create_service(a_service_spec("c", mode=ReplicatedJob(max_concurrent=2, total_completions=3)))
    swarm.create_service(a_service_spec("d", mode=GlobalJob()))
    swarm.settle()
    for name in ("c", "d"):
        swarm.end_task(swarm.tasks(name)[0], TaskState.COMPLETE)
    swarm.settle()
    counts = {name: compute_service_status(swarm.state, swarm.service(name)) for name in "abcd"}
    assert [(c.desired, c.running, c.completed) for c in counts.values()] == [
        (4, 4, 0),
        (3, 3, 0),
        (2, 2, 1),
        (3, 2, 1),
    ]
    swarm.update_service("c", swarm.service("c").spec)
    assert compute_service_status(swarm.state, swarm.service("c")).completed == 0, "only the current run counts"


def test_service_update_with_stale_version_is_rejected() -> None:
    swarm = MemorySwarm(0)
    service = swarm.create_service()
    swarm.scale("web", 3)
    from swarmbus.dispatcher.core.control.services import update_service
    from swarmbus.kit.messages.control import UpdateServiceRequest

    request = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=service.spec)
    with pytest.raises(Conflict, match="out of sequence"):
        update_service(swarm.state, request, NOW)


# -- nodes


def raft_of(**reachable: bool) -> RaftStatus:
    members = tuple(
        Member(
            node_id=NodeId(name),
            raft_addr="127.0.0.1:1",
            leader=index == 0,
            reachability=Reachability.REACHABLE if is_ok else Reachability.UNREACHABLE,
        )
        for index, (name, is_ok) in enumerate(reachable.items())
    )
    return RaftStatus(
        node_id=NodeId("n1"),
        state="leader",
        term=1,
        commit_index=1,
        applied_index=1,
        version=1,
        leader=NodeId("n1"),
        members=members,
    )


def managers(count: int) -> MemorySwarm:
    swarm = MemorySwarm(3)
    for number in range(count):
        swarm.change_node(f"n{number + 1}", role=Role.MANAGER, spec=NodeSpec(desired_role=Role.MANAGER))
    return swarm


def demote(swarm: MemorySwarm, name: str, raft: RaftStatus | None) -> RequestResult:
    node = swarm.state.nodes[NodeId(name)]
    request = UpdateNodeRequest(node_id=node.id, version=node.meta.version, spec=NodeSpec())
    return update_node(swarm.state, request, raft)


def test_demotion_is_rejected_for_last_manager_or_quorum_loss() -> None:
    with pytest.raises(FailedPrecondition, match="last manager"):
        demote(managers(1), "n1", raft_of(n1=True))
    with pytest.raises(FailedPrecondition, match="quorum"):
        demote(managers(3), "n3", raft_of(n1=True, n2=False, n3=True))
    assert demote(managers(3), "n3", raft_of(n1=True, n2=True, n3=True)).ops


def test_manager_that_is_not_raft_member_can_be_demoted_only_once_membership_is_known() -> None:
    with pytest.raises(Unavailable, match="Raft membership"):
        demote(managers(2), "n2", None)
    assert demote(managers(2), "n2", raft_of(n1=True)).ops


def test_manager_status_is_shown_but_never_stored() -> None:
    swarm = managers(2)
    visible = with_manager_status(swarm.state.nodes[NodeId("n1")], raft_of(n1=True, n2=True))
    assert visible.manager_status == ManagerStatus(
        raft_addr="127.0.0.1:1", leader=True, reachability=Reachability.REACHABLE
    )
    request = UpdateNodeRequest(node_id=visible.id, version=visible.meta.version, spec=visible.spec)
    obj = update_node(swarm.state, request, None).obj
    assert isinstance(obj, Node)
    assert obj.manager_status is None


def test_node_update_with_stale_version_is_rejected() -> None:
    swarm = MemorySwarm(1)
    request = UpdateNodeRequest(node_id=NodeId("n1"), version=99, spec=NodeSpec())
    with pytest.raises(Conflict):
        update_node(swarm.state, request, None)


def test_node_removal_is_rejected_for_raft_member_and_requires_force_for_ready_node() -> None:
    swarm = managers(1)
    with pytest.raises(FailedPrecondition, match="demote it first"):
        remove_node(swarm.state, RemoveNodeRequest(node_id=NodeId("n1"), force=True), raft_of(n1=True), NOW)
    with pytest.raises(FailedPrecondition, match="use --force"):
        remove_node(swarm.state, RemoveNodeRequest(node_id=NodeId("n2")), None, NOW)
    with pytest.raises(NotFound):
        remove_node(swarm.state, RemoveNodeRequest(node_id=NodeId("gone")), None, NOW)
    swarm.lose_node("n3")
    for request in (RemoveNodeRequest(node_id=NodeId("n2"), force=True), RemoveNodeRequest(node_id=NodeId("n3"))):
        assert swarm.write(*remove_node(swarm.state, request, None, NOW).ops).conflict is None
    assert list(swarm.state.nodes) == ["n1"]


def test_tasks_on_unresponsive_nodes_are_counted_as_both_running_and_unknown() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(replicas=6)
    swarm.settle()
    swarm.set_node_state("n2", NodeState.UNKNOWN)
    status = compute_service_status(swarm.state, swarm.service())
    assert (status.running, status.unknown, status.desired) == (6, 2, 6)


def test_force_removes_unreachable_manager_unless_quorum_needs_it() -> None:
    swarm, removal = managers(3), RemoveNodeRequest(node_id=NodeId("n3"), force=True)
    one_unreachable = raft_of(n1=True, n2=True, n3=False)
    with pytest.raises(FailedPrecondition, match="demote it first"):
        remove_node(swarm.state, removal, one_unreachable, NOW)
    swarm.lose_node("n3")
    with pytest.raises(FailedPrecondition, match="use --force"):
        remove_node(swarm.state, RemoveNodeRequest(node_id=NodeId("n3")), one_unreachable, NOW)
    with pytest.raises(FailedPrecondition, match="quorum"):
        remove_node(swarm.state, removal, raft_of(n1=True, n2=False, n3=False), NOW)
    assert swarm.write(*remove_node(swarm.state, removal, one_unreachable, NOW).ops).conflict is None
    assert NodeId("n3") not in swarm.state.nodes


def test_node_with_custom_name_can_still_be_found_by_hostname() -> None:
    """Docker lists and finds nodes only by hostname."""
    swarm = MemorySwarm(2)
    swarm.change_node("n1", spec=NodeSpec(annotations=Annotations(name="first")))
    assert {
        find_node(swarm.state, ref).id for ref in ("first", "N1", swarm.state.nodes[NodeId("n1")].description.hostname)
    } == {"n1"}


def test_node_lookup_ignores_case_unless_names_differ_only_in_case() -> None:
    swarm = MemorySwarm(0)
    for name in ("Alpha", "alpha", "Beta"):
        swarm.add_node(name)
    assert [find_node(swarm.state, ref).id for ref in ("Alpha", "alpha", "BETA")] == ["Alpha", "alpha", "Beta"]
    with pytest.raises(FailedPrecondition, match="ambiguous"):
        find_node(swarm.state, "ALPHA")
    with pytest.raises(NotFound, match="did you mean 'Beta'"):
        find_node(swarm.state, "bteta")


def test_oversized_update_error_names_service_and_largest_field() -> None:
    swarm = MemorySwarm(1)
    task = TaskSpec(driver="fake", container=ContainerSpec(image="x", env=("A=" + "x" * 700_000,)))
    spec = swarm.create_service(a_service_spec(task=task)).spec
    with pytest.raises(InvalidArgument, match=r"task.container.env: .*'web', which is too large"):
        swarm.update_service("web", _replace(spec, task=_replace(spec.task, force_update=1)))


@pytest.mark.parametrize("end", [TaskState.FAILED, TaskState.COMPLETE])
def test_removed_node_has_its_certificate_revoked_and_its_live_tasks_orphaned(end: TaskState) -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=4)
    swarm.settle()
    ended = next(task for task in swarm.running() if task.node_id == "n1")
    swarm.end_task(ended, end)
    swarm.settle()
    certificate = NodeCertificate(public_key=b"k" * 32, not_after=NOW + 100)
    swarm.change_node("n1", certificate=certificate)
    swarm.responsive_nodes.discard(NodeId("n1"))
    result = swarm.write(*remove_node(swarm.state, RemoveNodeRequest(node_id=NodeId("n1"), force=True), None, NOW).ops)
    assert result.conflict is None
    cluster = swarm.state.cluster
    assert cluster is not None
    assert cluster.revoked == (RevokedCertificate(node_id=NodeId("n1"), public_key=b"k" * 32, expires_at=NOW + 100),)
    states = {t.id: t.status.state for t in swarm.tasks() if t.node_id == "n1"}
    assert states.pop(ended.id) is end
    assert set(states.values()) == {TaskState.ORPHANED}


@pytest.mark.parametrize(
    ("filters", "found"),
    [
        (Filters(), ["n1", "n2", "n3"]),
        (Filters(names=("n2", "n3")), ["n2", "n3"]),
        (Filters(name_prefixes=("n",), roles=(Role.MANAGER,)), ["n1"]),
        (Filters(node_labels={"tier": ""}), ["n2"]),
        (Filters(node_labels={"tier": "other"}), []),
        (Filters(labels={"kernel": "6"}), ["n3"]),
        (Filters(labels={"tier": ""}), []),
        (Filters(memberships=(Membership.PENDING,)), []),
        (Filters(node_ids=(NodeId("n3"),), id_prefixes=("n",)), ["n3"]),
    ],
)
def test_node_list_supports_all_filters(filters: Filters, found: list[str]) -> None:
    swarm = managers(1)
    swarm.change_node("n2", spec=NodeSpec(annotations=Annotations(labels={"tier": "front"})))
    node = swarm.state.nodes[NodeId("n3")]
    engine = _replace(node.description.engine, labels={"kernel": "6"})
    swarm.change_node("n3", description=_replace(node.description, engine=engine))
    assert [node.id for node in list_nodes(swarm.state, filters)] == found


# -- tasks, services by reference


@pytest.mark.parametrize(
    ("filters", "count"),
    [
        (Filters(), 5),
        (Filters(service_ids=(ServiceId("id-a"),)), 3),
        (Filters(service_ids=(ServiceId("id-a"),), node_ids=(NodeId("n1"),)), 2),
        (Filters(desired_states=(TaskState.SHUTDOWN,)), 1),
        (Filters(names=("a.1",)), 2),
        (Filters(name_prefixes=("b",)), 2),
        (Filters(labels={"tier": "front"}), 2),
    ],
)
def test_task_list_supports_all_filters(filters: Filters, count: int) -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(a_service_spec("a", replicas=2))
    swarm.settle()
    swarm.create_service(a_service_spec("b", replicas=2, annotations=Annotations(name="b", labels={"tier": "front"})))
    swarm.settle()
    first = next(task for task in swarm.running("a") if task.slot == 1)
    swarm.end_task(first, TaskState.FAILED)
    swarm.advance_time(1)
    on_first = sum(task.node_id == "n1" for task in swarm.tasks("a"))
    listed = join_parts(list_tasks(swarm.state, ListRequest(filters=filters)))
    found, specs = listed.tasks, listed.specs
    assert len(found) == (on_first if filters.node_ids else count)
    assert {(spec.service_id, spec.version) for spec in specs} == {(t.service_id, t.spec_version) for t in found}


def test_services_are_sorted_by_name() -> None:
    swarm = MemorySwarm(0)
    for name in ("b", "c", "a"):
        swarm.create_service(a_service_spec(name))
    assert [s.spec.annotations.name for s in list_services(swarm.state, Filters())] == ["a", "b", "c"]


def test_task_can_be_removed_in_any_state() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.settle()
    task = swarm.running()[0]
    swarm.write(*remove_task(swarm.state, RemoveTaskRequest(task_id=task.id)).ops)
    assert task.id not in swarm.state.tasks
    with pytest.raises(NotFound):
        remove_task(swarm.state, RemoveTaskRequest(task_id=TaskId("no")))


def test_references_resolve_by_id_name_or_unique_prefix() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    task = swarm.running()[0]
    assert find_service(swarm.state, "WEB").id == find_service(swarm.state, "id-w").id == "id-web"
    assert find_node(swarm.state, "n1").id == "n1"
    for ref in (task.id, f"web.{task.slot}", f"web.{task.slot}.{task.id}", task.id[:12]):
        assert find_task(swarm.state, ref).id == task.id
    with pytest.raises(FailedPrecondition, match="ambiguous"):
        find_node(swarm.state, "n")
    with pytest.raises(NotFound, match="did you mean 'web'"):
        find_service(swarm.state, "wbe")


# -- the cluster


def cluster_of(swarm: MemorySwarm) -> Cluster:
    assert swarm.state.cluster is not None
    return swarm.state.cluster


def change(swarm: MemorySwarm, **how: bool) -> Cluster:
    cluster = cluster_of(swarm)
    request = UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec, **how)
    obj = update_cluster(swarm.state, request, entropy, NOW).obj
    assert isinstance(obj, Cluster)
    return obj


def with_cluster(**fields: object) -> MemorySwarm:
    swarm = MemorySwarm(0)
    swarm.write(build_update_op(_replace(cluster_of(swarm), **fields)))
    return swarm


def test_cluster_keys_are_redacted() -> None:
    root = RootCa(ca_key=b"key", rotation=RootRotation(ca_key=b"key"))
    swarm = with_cluster(root_ca=root, unlock_key=b"key")
    cluster = cluster_of(swarm)
    ca = CaConfig(signing_ca_key=b"key", signing_ca_cert=b"key")
    visible = redact_cluster(_replace(cluster, spec=_replace(cluster.spec, ca=ca)))
    assert b"key" not in msgspec.msgpack.encode(visible).replace(b"_key", b"")
    assert visible.root_ca.join_tokens == cluster.root_ca.join_tokens


@pytest.mark.parametrize(("worker", "manager"), [(True, False), (False, True), (True, True)])
def test_exactly_the_named_join_tokens_are_rotated(worker: bool, manager: bool) -> None:
    swarm = with_cluster(root_ca=RootCa(digest="d" * 50))
    tokens = change(swarm, rotate_worker_token=worker, rotate_manager_token=manager).root_ca.join_tokens
    assert (tokens.worker.startswith("SWMTKN-1-"), tokens.manager.startswith("SWMTKN-1-")) == (worker, manager)


def test_autolock_creates_rotates_and_removes_unlock_key() -> None:
    swarm = MemorySwarm(0)
    with pytest.raises(FailedPrecondition, match="autolock is disabled"):
        change(swarm, rotate_unlock_key=True)
    cluster = cluster_of(swarm)
    swarm.write(build_update_op(_replace(cluster, spec=_replace(cluster.spec, auto_lock_managers=True))))
    assert change(swarm).unlock_key == entropy(32)
    swarm.write(build_update_op(_replace(cluster_of(swarm), unlock_key=b"old")))
    assert change(swarm).unlock_key == b"old"
    assert change(swarm, rotate_unlock_key=True).unlock_key == entropy(32)
    unlocked = _replace(cluster_of(swarm).spec, auto_lock_managers=False)
    swarm.write(build_update_op(_replace(cluster_of(swarm), spec=unlocked)))
    assert change(swarm).unlock_key == b""


def test_revoked_certificates_are_retained_for_one_week_after_expiry() -> None:
    def revoked(name: str, ended: float) -> RevokedCertificate:
        return RevokedCertificate(node_id=NodeId(name), public_key=name.encode(), expires_at=NOW - ended)

    week = 7 * 24 * 3600.0
    swarm = with_cluster(revoked=(revoked("old", week + 1), revoked("recent", week - 1)))
    assert [each.node_id for each in change(swarm).revoked] == ["recent"]


def test_cluster_update_checks_settings_and_version() -> None:
    swarm = MemorySwarm(0)
    cluster = cluster_of(swarm)
    bad = _replace(cluster.spec, annotations=Annotations(name="other"))
    errors: tuple[tuple[int, object, type[SwarmError]], ...] = (
        (cluster.meta.version, bad, InvalidArgument),
        (cluster.meta.version + 1, cluster.spec, Conflict),
    )
    for version, spec, error in errors:
        with pytest.raises(error):
            update_cluster(swarm.state, UpdateClusterRequest(version=version, spec=spec), entropy, NOW)  # type: ignore[arg-type]


def test_node_list_shows_lost_node_as_down() -> None:
    swarm = MemorySwarm(2)
    swarm.lose_node("n1")
    assert [node.status.state for node in list_nodes(swarm.state, Filters())] == [NodeState.DOWN, NodeState.READY]


def test_empty_task_list_yields_one_batch() -> None:
    assert list(list_tasks(MemorySwarm(1).state, ListRequest())), "an empty list must still produce one batch"


def test_overlong_reference_is_rejected_with_short_error() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    for find in (find_service, find_node, find_task):
        with pytest.raises(NotFound) as caught:
            find(swarm.state, "web" * 100_000)
        assert len(caught.value.message) < 200


def test_long_list_filters_are_indexed_and_number_of_prefix_filters_is_limited() -> None:
    swarm = MemorySwarm(0)
    for name in ("a", "b", "c"):
        swarm.create_service(a_service_spec(name, replicas=0))
    names = tuple(map(str, range(PREFIXES_MAX + 1)))
    request = with_indexed_filters(ListRequest(filters=Filters(names=(*names, "c", "a"))))
    assert [service.name for service in list_services(swarm.state, request.filters)] == ["a", "c"]
    assert not isinstance(request.filters.names, tuple)
    with pytest.raises(InvalidArgument, match="name_prefixes"):
        with_indexed_filters(ListRequest(filters=Filters(name_prefixes=names)))
