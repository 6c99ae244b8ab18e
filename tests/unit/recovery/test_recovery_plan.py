"""Tests that a recovered cluster runs what the lost one ran, repeats no work, and starts nothing without its data."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.ca.core.certificate_orders import plan_orders
from swarmbus.dispatcher.core.control.apps import read_app
from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.listing import list_issues
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.orchestrator.stack_expiry import StackExpiryLoop
from swarmbus.dispatcher.core.permissions.operator_volumes import OPERATOR_VOLUMES
from swarmbus.dispatcher.core.sessions.allowed_hosts import list_allowed_hosts
from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.features.recovery.core.plan import plan_recovery
from swarmbus.features.recovery.core.plan_placement import assign_nodes
from swarmbus.features.recovery.core.state_capture import capture_state
from swarmbus.features.volume_backups.core.data_items import DataItem
from swarmbus.features.volume_backups.records import SAVE
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.host_usage import DiskUsage, HostUsage, NodeUsage
from swarmbus.kit.model import specs
from swarmbus.kit.model.apps.app import App, Variable
from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.kit.model.apps.stored import encode_app
from swarmbus.kit.model.objects import AcmeAccount, Config, Extension, LocalVolume, Resource, Secret, Service, Volume
from swarmbus.kit.model.paused_activities import Activity, with_resumed
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleTarget
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole, encode_user_resource, is_user_resource
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import DependencyCondition, MountType, PublishMode, RestartCondition, TaskState
from swarmbus.kit.model.storage.local_volumes import HeldVolume, build_local_volume_id
from swarmbus.kit.model.storage.volumes import VolumeSpec
from swarmbus.kit.model.workloads.app_variables import get_app_variables, with_app_variables
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL, StackEnd, expiry_label_value, expiry_record_name
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.images.push import build_image_store_spec
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec
from tests.unit.ca.test_certificate_orders import AUTHORITY, site
from tests.unit.dispatcher.test_cluster_restores import NewCluster, restored
from tests.unit.dispatcher.test_volume_pinning import DATA, a_database, pinned_volume

GIB = 1 << 30
NEVER = specs.RestartPolicy(condition=RestartCondition.NONE)
AFTER_MIGRATION = (specs.Dependency(service="migrate", condition=DependencyCondition.COMPLETED),)
ONE_TIME_MODES = [specs.ReplicatedJob(), specs.GlobalJob(), specs.Replicated(), specs.Global()]


def save(swarm):
    return [each for group in objects_to_back_up(swarm.state, swarm.state.take_snapshot()) for each in group]


class Recovered(NewCluster):
    def store(self, batches):
        for batch in batches:
            result, _ = plan_backup_restore(self.state, batch, at=1.0, has_local_volumes=True, is_recovery=True)
            assert not result.ops or self.write(*result.ops).conflict is None
        self.advance_time(5)

    def recover(self, saved, *, newest=(), is_rehearsal=False, restore_data=lambda: None, copied=(), **options):
        """Run all stages, with a leader change before the services."""

        def plan():
            return plan_recovery(
                saved, newest, save(self), claimed=(), is_rehearsal=is_rehearsal, now=self.now, copied=copied, **options
            )

        self.store(plan().foundation)
        restore_data()
        self.become_leader()
        self.planning.loop(StackExpiryLoop).record_node_clock_offset("manager", 0.0)
        self.advance_time(5)
        self.result = plan()
        self.store((*self.result.services, *self.result.users))
        self.advance_time(200)
        self.report = "\n".join(f"{each.text}: {each.remedy}" for each in self.result.notes)
        return self

    def restore_volume(self):
        if old := self.state.find_pinned_volume(DATA):
            self.write(build_update_op(replace(old, kept=False)))
        held = HeldVolume(name=DATA.name, engine=DATA.engine, made_at=self.now)
        self.held["manager"] = {DATA: held}
        self.write(
            create(LocalVolume(id=build_local_volume_id("manager", DATA), node_id="manager", held=held, kept=True))
        )
        self.report_volumes("manager")

    def resume(self, activity):
        self.write(build_update_op(replace(self.state.cluster, spec=with_resumed(self.state.cluster.spec, [activity]))))

    def list_issues(self):
        view = self.planning.pending
        context = IssueContext(state=self.state, view=view, now=self.now, placements=PlacementAnalyzer(view, None))
        return [each.text for each in list(list_issues(context))[-1].issues if each.kind == "service"]


def a_task(container=None, **fields):
    return specs.TaskSpec(
        driver="fake", container=specs.ContainerSpec(**{"image": "v1", **(container or {})}), **fields
    )


def a_port(**fields):
    return specs.EndpointSpec(ports=(specs.PortConfig(**{"target_port": 80, "published_port": 80, **fields}),))


def a_volume(name, **fields):
    return specs.Mount(type=MountType.VOLUME, source=name, target=f"/{name[:1]}", **fields)


def a_cluster(*services, completes=()):
    swarm = MemorySwarm(3)
    for number, name in enumerate(sorted(swarm.state.nodes)):
        swarm.change_node(name, spec=specs.NodeSpec(annotations=specs.Annotations(labels={"zone": f"z{number}"})))
    for each in services:
        swarm.create_service(each)
    swarm.advance_time(10)
    for task in (task for name in completes for task in swarm.tasks(name)):
        swarm.end_task(task, TaskState.COMPLETE, exit_code=0)
    swarm.advance_time(10)
    return swarm


@pytest.mark.parametrize(
    ("task", "note"),
    [
        (a_task(placement=specs.Placement(constraints=("node.hostname==n2",))), "constraint node.hostname==n2"),
        (a_task(placement=specs.Placement(constraints=("node.labels.zone==z2",))), "has the label zone=z2"),
        (a_task(placement=specs.Placement(constraints=("node.labels.zone!=z0",))), "has the label zone=z1"),
        (a_task(placement=specs.Placement(max_replicas=1)), "--replicas-max-per-node 1 web"),
        (a_task(placement=specs.Placement(anti_affinity=("web",))), "no longer limited"),
        (a_task(resources=specs.ResourceRequirements(reservations=specs.Resources(memory_bytes=10 * GIB))), "to 50%"),
    ],
)
def test_recovery_fits_three_hosts_onto_one_also_after_rollback(task, note):
    old = a_cluster(a_service_spec(replicas=3, task=task))
    old.set_image("web", "v2")
    old.advance_time(120)
    new = Recovered().recover(save(old))
    assert (new.images(new.running()), new.list_issues(), list(new.state.nodes)) == (["v2"] * 3, [], ["manager"])
    assert note in new.report
    report, version = new.report, new.service().meta.version
    assert (new.recover(save(old)).report, new.service().meta.version) == (report, version)
    new.update_service("web", rollback=True)
    new.advance_time(120)
    assert new.images(new.running()) == ["v1"] * 3


@pytest.mark.parametrize(
    "fields",
    [
        {"endpoint": a_port(publish_mode=PublishMode.HOST)},
        {"task": a_task({"mounts": (a_volume("data"),)}, placement=specs.Placement(max_replicas=1))},
    ],
)
def test_recovery_reduces_replicas_that_cannot_share_node(fields):
    new = Recovered().recover(save(a_cluster(a_service_spec(replicas=3, **fields))))
    assert (len(new.running()), new.list_issues()) == (1, [])
    assert "swarmctl service scale web=3" in new.report


def test_recovery_reports_second_service_on_same_host_port_as_failure():
    old = a_cluster(*(a_service_spec(name, endpoint=a_port(publish_mode=PublishMode.HOST)) for name in ("aa", "bb")))
    new = Recovered().recover(save(old))
    assert new.result.started == {"id-aa"}
    assert ["bb is not started" in each.text for each in new.result.notes if each.is_failure] == [True]
    new.update_service("bb", a_service_spec("bb", endpoint=a_port(publish_mode=PublishMode.HOST, published_port=81)))
    assert (new.recover(save(old)).result.started, "bb" in new.report) == ({"id-aa", "id-bb"}, False)


def test_recovery_does_not_start_service_that_constraint_had_stopped():
    old = a_cluster(a_service_spec(task=a_task(placement=specs.Placement(constraints=("node.labels.on==yes",)))))
    new = Recovered().recover(save(old))
    assert (new.running(), new.result.started) == ([], set())


@pytest.mark.parametrize(("old", "new"), [("10.1.0.2", ("10.1.0.2", "127.0.0.1")), ("11.0.0.1", ("0.0.0.0",))])
def test_recovery_replaces_published_address_without_exposing_private_port(old, new):
    port = a_port(ingress=specs.IngressConfig(addresses=(old,), nodes=("node.hostname==n2",)))
    [published] = Recovered().recover(save(a_cluster(a_service_spec(endpoint=port)))).service().endpoint.ports
    assert (published.ingress.addresses, published.ingress.nodes) == (new, ())


def a_migrated_cluster(mode, completes=("migrate",)):
    task = a_task(placement=specs.Placement(constraints=("node.hostname==n2",)), restart=NEVER)
    web = a_service_spec(depends_on=AFTER_MIGRATION, endpoint=a_port())
    return a_cluster(a_service_spec("migrate", mode=mode, task=task), web, completes=completes)


@pytest.mark.parametrize("is_rehearsal", [False, True])
@pytest.mark.parametrize("mode", ONE_TIME_MODES)
def test_recovery_does_not_rerun_migration_even_after_second_loss(mode, is_rehearsal):
    new = Recovered().recover(save(Recovered().recover(save(a_migrated_cluster(mode)))), is_rehearsal=is_rehearsal)
    assert [task.status.state for task in new.tasks("migrate")] == [TaskState.COMPLETE]
    assert (new.result.started, new.list_issues()) == ({"id-web"}, [])
    new.set_image("web", "v2")
    new.advance_time(60)
    assert new.images(new.running()) == ["v2"]


def test_cluster_restore_does_not_rerun_one_shot_service():
    new = restored(a_cluster(a_service_spec("migrate", restart=NEVER), completes=["migrate"]))
    assert [task.status.state for task in new.tasks("migrate")] == [TaskState.COMPLETE]


@pytest.mark.parametrize("mode", ONE_TIME_MODES)
def test_recovery_holds_interrupted_migration_and_serves_previous_version(mode):
    old = a_migrated_cluster(mode)
    for name in ("migrate", "web"):
        old.set_image(name, "v2")
    old.advance_time(3)
    new = Recovered().recover(save(old))
    assert (new.nodes_of("migrate"), new.images(new.running()), new.result.started) == (set(), ["v1"], {"id-web"})
    assert "--constraint-rm node.id==held-by-recovery migrate" in new.report
    spec = new.service("migrate").spec
    new.update_service("migrate", replace(spec, task=replace(spec.task, placement=specs.Placement())))
    new.advance_time(60)
    assert "manager" in new.nodes_of("migrate")


def test_recovery_does_not_restart_service_that_must_never_be_restarted():
    new = Recovered().recover(save(a_cluster(a_service_spec("migrate", restart=NEVER))))
    assert (new.nodes_of("migrate"), new.result.started) == (set(), set())


def test_recovery_does_not_expect_service_that_never_started():
    new = Recovered().recover(save(a_migrated_cluster(specs.ReplicatedJob(), completes=())))
    assert (new.running(), new.result.started) == ([], set())


def test_recovery_skips_interrupted_and_missed_scheduled_runs():
    schedule = specs.CronSchedule(cron="15 22 * * *", missed_window_s=3600.0)
    old = a_cluster(a_service_spec("mail", mode=specs.ReplicatedJob(schedule=schedule)))
    old.advance_time(200)
    assert old.tasks("mail")
    new = Recovered()
    new.advance_time(600)
    assert not new.recover(save(old)).tasks("mail")
    new.advance_time(86400)
    assert new.tasks("mail")


def test_recovery_stores_no_former_node_for_restored_volume():
    old, new = a_database()[0], Recovered()
    old.write(*map(create, OPERATOR_VOLUMES.build(old.state, "id-db", ("data",))))
    new.recover(save(old), restore_data=new.restore_volume)
    assert (len(new.running("db")), list(new.state.nodes), new.report) == (1, ["manager"], "")
    assert OPERATOR_VOLUMES.read(new.state, "id-db") == ("data",)


def test_recovered_service_waits_for_volume_that_is_not_restored():
    old, node = a_database()
    new = Recovered().recover(save(old))
    assert (new.nodes_of(), pinned_volume(new).node_id, new.result.started) == (set(), node, set())
    assert [each.is_failure for each in new.result.notes] == [True]
    new.recover(save(old), restore_data=new.restore_volume)
    assert (len(new.running("db")), new.result.obsolete_nodes, new.report) == (1, (node,), "")


def test_recovered_service_waits_for_copied_volume_that_state_lacks():
    saved = [each for each in save(a_database()[0]) if not isinstance(each, LocalVolume)]
    assert "volume data starts empty" in Recovered().recover(saved).report
    new = Recovered().recover(saved, copied={DATA})
    assert (new.nodes_of(), [each.is_failure for each in new.result.notes]) == (set(), [True])
    new.recover(saved, copied={DATA}, restore_data=new.restore_volume)
    assert (len(new.running("db")), list(new.state.nodes), new.report) == (1, ["manager"], "")


def test_recovered_service_does_not_create_lost_host_directory():
    mount = specs.Mount(source="/srv/uploads", target="/uploads", create_mountpoint=True)
    new = Recovered().recover(save(a_cluster(a_service_spec(replicas=2, task=a_task({"mounts": (mount,)})))))
    assert not new.service().spec.task.container.mounts[0].create_mountpoint
    assert "/srv/uploads" in new.report


def test_recovery_takes_users_from_newest_state():
    def user(name):
        record = User(name=name, role=UserRole.ADMIN, public_key=name.encode().ljust(32), ends_at=2e9)
        return Resource(id=name, spec=encode_user_resource(record))

    kind = Extension(id="users", spec=KIND_SPEC)
    for earlier in ([], [kind, user("revoked")]):
        new = Recovered().recover([*earlier, *save(a_cluster())], newest=[kind, user("ana")])
        assert [each.id for each in new.state.resources.values() if is_user_resource(each)] == ["ana"]


def test_recovery_resolves_collisions_with_new_cluster():
    old, new = a_cluster(build_image_store_spec("store")), Recovered()
    for name, swarm in (("old", old), ("new", new)):
        swarm.write(
            create(
                Secret(id=name, spec=specs.SecretSpec(annotations=specs.Annotations(name="key"), data=name.encode()))
            )
        )
    networks = (specs.NetworkAttachmentConfig(target=old.create_network("net").id),)
    secret = specs.SecretReference(secret_id="old", secret_name="key", target=specs.FileTarget(name="key"))
    old.create_service(task=a_task({"secrets": (secret,)}, networks=networks), endpoint=a_port(published_port=0))
    old.advance_time(10)
    store = Service(id="own-store", spec=build_image_store_spec("web"))
    new.write(create(store), create(build_spec_version(store)))
    database = a_service_spec("db", task=a_task(networks=networks), endpoint=a_port(published_port=0))
    new.recover(save(old), restore_data=lambda: new.create_service(database))
    assert (len(new.running()), set(new.state.services)) == (1, {"own-store", "id-db", "id-web"})
    assert new.service().spec.task.container.secrets[0].secret_id == "new"
    assert "secret key keeps the value" in new.report


def test_recovery_removes_preview_that_expired_since_loss():
    old = a_cluster()
    end = StackEnd(stack="pr", at=old.now + 3600)
    labels = {**end.labels, EXPIRY_LABEL: expiry_label_value("pr")}
    network = old.create_network("pr_net", annotations=specs.Annotations(name="pr_net", labels=labels))
    task = a_task(networks=(specs.NetworkAttachmentConfig(target=network.id),))
    old.create_service(task=task, annotations=specs.Annotations(name="pr_web", labels=labels))
    record = specs.ConfigSpec(
        annotations=specs.Annotations(name=expiry_record_name("pr"), labels=end.labels), data=b"x"
    )
    old.write(create(Config(id="end", spec=record)))
    new = Recovered().recover(save(old))
    assert new.result.started == set(new.state.services) == set()
    assert network.id not in new.state.networks
    assert "stack pr has expired" in new.report


def a_backup_job(*destination):
    container = specs.ContainerSpec(command=(*SAVE, "data", *destination), isolation="none")
    task = specs.TaskSpec(driver="process", container=container, copies=specs.VolumeCopy(name="data"))
    return a_service_spec("backup", task=task, mode=specs.ReplicatedJob(schedule=specs.CronSchedule(cron="0 3 * * *")))


@pytest.mark.parametrize(("to", "is_restored"), [(("s3://s3.example.org/b",), True), (("n1:/backups", "30000"), False)])
def test_recovery_restores_backup_job_unless_its_store_is_lost(to, is_restored):
    assert bool(Recovered().recover(save(a_cluster(a_backup_job(*to)))).state.services) is is_restored


def test_rehearsal_starts_sites_and_workers_and_has_no_issues():
    backup, shared = a_backup_job("s3://s3.example.org/b"), a_volume("nfs", volume_driver_options={"type": "nfs"})
    cpu = ScaleTarget(metric="cpu", value=1.0)
    old = a_cluster(
        a_service_spec(endpoint=a_port(), depends_on=(specs.Dependency(service="agent"),)),
        a_service_spec("files", endpoint=a_port(published_port=81), task=a_task({"mounts": (shared,)})),
        a_service_spec("worker", replicas=4, autoscale=Autoscale(min_replicas=1, max_replicas=4, targets=(cpu,))),
        a_service_spec("agent", mode=specs.Global()),
        a_service_spec("mail", mode=specs.ReplicatedJob(schedule=specs.CronSchedule(cron="* * * * *"))),
        backup,
    )
    new = Recovered().recover(save(old), is_rehearsal=True)
    assert (
        {task.service_id for task in new.state.tasks.values()}
        == new.result.started
        == {"id-web", "id-worker", "id-agent"}
    )
    assert (len(new.running()), new.list_issues()) == (1, [])
    assert list_allowed_hosts(new.state, build_spec_version(new.service("worker"))) is not None
    assert list_allowed_hosts(new.state, build_spec_version(Service(id="backup", spec=backup))) is None
    with pytest.raises(FailedPrecondition, match="is a rehearsal"):
        new.create_service(backup)
    new.resume(Activity.SCHEDULES)
    new.advance_time(61)
    assert new.tasks("mail")


@pytest.mark.parametrize(
    "mount",
    [
        a_volume("disk", volume_driver="rexray/ebs", read_only=True),
        a_volume("share", volume_driver_options={"type": "nfs"}),
        specs.Mount(type=MountType.CLUSTER, source="csi", target="/data"),
    ],
)
def test_rehearsal_starts_no_user_of_external_storage(mount):
    task, schedule = a_task({"mounts": (mount,)}), specs.CronSchedule(cron="* * * * *")
    on_new_node = replace(task, placement=specs.Placement(constraints=("node.id==manager",)))
    old = a_cluster(
        a_service_spec(task=task, endpoint=a_port()),
        a_service_spec("unplaced", task=on_new_node, endpoint=a_port(published_port=81)),
        a_service_spec("purge", task=task, mode=specs.ReplicatedJob(schedule=schedule)),
    )
    volume = Volume(
        id="csi", spec=VolumeSpec(annotations=specs.Annotations(name="csi"), driver=specs.DriverConfig(name="csi"))
    )
    new = Recovered().recover([volume, *save(old)], is_rehearsal=True)
    new.resume(Activity.SCHEDULES)
    new.advance_time(61)
    assert not any(each.node_id for each in new.state.tasks.values())
    assert new.report.count("it would use the original data") == 3
    assert "cluster volume csi has the original data" in new.report


def test_rehearsal_has_acme_account_but_orders_nothing_until_resumed():
    *saved, cluster = save(a_cluster())
    account = AcmeAccount(settings=AUTHORITY, key=b"key")
    cluster = replace(cluster, spec=replace(cluster.spec, acme=AUTHORITY), acme_account=account)
    new = Recovered().recover([*saved, cluster], is_rehearsal=True)
    new.write(create(site("shop", "shop.example.org")))
    assert (new.state.cluster.acme_account, plan_orders(new.state, new.now).due) == (account, ())
    new.resume(Activity.CERTIFICATES)
    assert plan_orders(new.state, new.now).due


def test_recovery_keeps_autolock_with_newest_key():
    *saved, cluster = save(a_cluster())
    old, new = (
        replace(cluster, spec=replace(cluster.spec, auto_lock_managers=True), unlock_key=x) for x in (b"1", b"2")
    )
    recovered = Recovered().recover([*saved, old], newest=[new]).state.cluster
    assert (recovered.spec.auto_lock_managers, recovered.unlock_key) == (True, b"2")


@pytest.mark.parametrize("is_release", [True, False])
def test_state_records_outage_unless_release_is_in_progress(is_release):
    old = MemorySwarm(1)
    old.create_service()
    old.settle()
    if is_release:
        old.set_image("web", "v2", specs.UpdateConfig(monitor_s=60.0))
    old.lose_node("n1")
    old.settle()
    details = capture_state(old.state, NeededImageIndex(old.state), old.now).details
    assert bool(details.unavailable) != is_release


def test_derived_variables_follow_new_address():
    derivation = Derivation(url="http://192.0.2.1:8000")
    variables = {"ALLOWED_HOSTS": "192.0.2.1", "OWN": "192.0.2.1"}
    labels = {STACK_LABEL: "shop"}
    derived = Variable(name="ALLOWED_HOSTS", value="192.0.2.1", derivation=derivation)
    record = Resource(
        id="app", spec=encode_app("shop", App(variables=(derived, Variable(name="OWN", value="192.0.2.1"))))
    )
    old = a_cluster(with_app_variables(replace_labels(a_service_spec(), labels), variables))
    new = Recovered().recover([record, *save(old)], host="192.0.2.2")
    assert get_app_variables(new.state.services["id-web"].spec) == {"ALLOWED_HOSTS": "192.0.2.2", "OWN": "192.0.2.1"}
    assert read_app(new.state, "shop").list_derived()["ALLOWED_HOSTS"].url == "http://192.0.2.2:8000"


def assign(saved, sizes, free, **description):
    items = [
        DataItem(kind="volume", name=name, volumes=(replace(DATA, name=name),), required_bytes=size * GIB)
        for name, size in sizes.items()
    ]
    host = HostUsage(cpus=1, busy_millicpus=0, memory_bytes=1, used_memory_bytes=0)
    disks = {name: DiskUsage(path="/state", size_bytes=100 * GIB, free_bytes=size * GIB) for name, size in free.items()}
    nodes = [replace(each, description=replace(each.description, **description)) for each in map(a_node, free)]
    return assign_nodes(
        items, saved, nodes, [NodeUsage(node_id=x, host=host, disks=(disks[x],)) for x in free], image_bytes=0
    )


def test_placement_keeps_volumes_of_task_together_and_checks_space():
    saved = save(a_cluster(a_service_spec(task=a_task({"mounts": (a_volume("aa"), a_volume("bb"))}))))
    assert assign(saved, {"aa": 6, "cc": 7, "bb": 6}, {"x": 10, "y": 15}) == ["y", "x", "y"]
    with pytest.raises(FailedPrecondition, match="/state on node x has 10GiB free, and needs at least 14GiB"):
        assign(saved, {"aa": 6, "bb": 6}, {"x": 10, "y": 10})


def test_placement_spreads_volumes_of_slots():
    saved = save(a_cluster(a_service_spec(replicas=3, task=a_task({"mounts": (a_volume("v{{.Task.Slot}}"),)}))))
    assert assign(saved, {"v1": 1, "v2": 1, "v3": 1}, dict.fromkeys("xyz", 50)) == ["x", "y", "z"]


def test_placement_rejects_missing_driver_or_architecture():
    task = a_task(placement=specs.Placement(platforms=(specs.Platform(architecture="amd64"),)))
    saved = save(a_cluster(a_service_spec(task=task)))
    with pytest.raises(FailedPrecondition, match="the fake driver"):
        assign(saved, {}, {"x": 50}, drivers=("process",), engine=replace(a_node("x").description.engine, name=""))
    with pytest.raises(FailedPrecondition, match="amd64"):
        assign(saved, {}, {"x": 50}, platform=specs.Platform(architecture="aarch64", os="linux"))
