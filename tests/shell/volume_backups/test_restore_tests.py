"""Tests what ``volume test-restore`` and ``volume backup`` run, report, and record, with scripted task results."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle, build_bundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.process.spec import check_task_supported
from swarmbus.dispatcher.core.permissions.reserved_labels import service_label_denial
from swarmbus.features.volume_backups.records import RESTORE_TEST_JOB_LABEL, RESTORE_TEST_LABEL
from swarmbus.features.volume_backups.system_tasks import TESTED_VOLUME, Restore
from swarmbus.features.volume_backups.workflows import restore_tests
from swarmbus.features.volume_backups.workflows.jobs import build_restore_job_spec, get_job_repository
from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.kit.messages import control
from swarmbus.kit.model import specs
from swarmbus.kit.model.objects import EngineDescription, JobStatus, LocalVolume, SavedVolume, Service, Task
from swarmbus.kit.model.specs import Mount, NetworkSpec, Platform
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.storage.local_volumes import HeldVolume, VolumeKey, build_local_volume_id
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.transaction import build_update_op, create
from tests.shell.volumes.test_swarmctl_volumes import Text, add, run_cli
from tests.support.components.stored_operations import CrashOutcome, run_with_crash
from tests.support.fakes.control_server import AT, ControlServer, ServedSocket
from tests.support.fakes.scripted_dispatcher import make_spec, make_task

MOUNT = "--mount=type=volume,source=data,target=/data"


class Cluster:
    """A control server on which restores succeed, and the copy of a service reaches ``copy_state``."""

    def __init__(self, served: ServedSocket, capsys: Text) -> None:
        self.served, self.server, self.capsys = served, served.server, capsys
        self.copy_state = TaskState.FAILED
        self.copy: Service | None = None
        self.copy_networks: list[NetworkSpec] = []
        self.during_restore: Callable[[], object] = lambda: None
        self.server.run = self._run
        self.set_plugins()

    def set_plugins(self, *plugins: str) -> None:
        def update(server: ControlServer) -> None:
            for node in list(server.state.nodes.values()):
                engine = EngineDescription(plugins=plugins)
                description = replace(node.description, drivers=("docker", "process"), engine=engine)
                server.commit(build_update_op(replace(node, description=description)))

        self.served.call(update)

    def prepare(self, *flags: str, volume: str = "data", driver: str = "process") -> None:
        """Create a service, its volume, and the volume's backup job."""
        add(self.served, "alpha", volume, pinned=True, engine="docker" if driver == "docker" else "")
        workload = ("postgres",) if driver == "docker" else ("--", "serve")
        run_cli(self.capsys, "service", "create", "-d", "--name", "db", "--driver", driver, *flags, *workload)
        run_cli(self.capsys, "volume", "backup", "-d", volume, "--to", "s3://host/bucket")

    def run_restore_test(self, volume: str = "data", code: int = 1) -> str:
        return run_cli(self.capsys, "volume", "test-restore", volume, code=code)

    @property
    def job(self) -> Service:
        return next(each for each in self.server.state.services.values() if each.name.startswith("backup-"))

    @property
    def result(self) -> str:
        return self.job.spec.annotations.labels.get(RESTORE_TEST_LABEL, "").partition(": ")[2]

    def build_copy_bundle(self) -> TaskBundle:
        assert self.copy is not None
        spec = make_spec(name=self.copy.name, labels=self.copy.spec.annotations.labels)
        node = NodeFacts(id=self.server.node, hostname="alpha", platform=Platform(), volumes_dir="/volumes")
        return build_bundle(make_task(), replace(spec, task=self.copy.spec.task), node)

    def change_destination(self) -> None:
        job = self.job
        container = job.spec.task.container
        task = replace(job.spec.task, container=replace(container, command=(*container.command[:-1], "s3://other/b")))
        self.server.commit(build_update_op(replace(job, spec=replace(job.spec, task=task))))

    def complete_run(self, service: Service, iteration: int = 0) -> Task:
        task = self.server.add_task(service, 1, TaskState.COMPLETE)
        status = replace(task.status, saved=(SavedVolume(id="4f2a9c1e", at=AT),))
        self.server.commit(build_update_op(replace(task, status=status, job_iteration=iteration)))
        return task

    def _run(self, service_id: str) -> None:
        service = self.server.state.services[service_id]
        if isinstance(kind := classify_system_task(service.spec), Restore):
            node, key = self.complete_run(service).node_id, kind.volume
            held = HeldVolume(name=key.name, engine=key.engine, made_at=AT)
            self.server.commit(create(LocalVolume(id=build_local_volume_id(node, key), node_id=node, held=held)))
            self.during_restore()
        elif RESTORE_TEST_JOB_LABEL in service.spec.annotations.labels:
            self.copy = service
            self.copy_networks = [self.server.state.networks[each.target].spec for each in service.spec.task.networks]
            self.server.add_task(service, 1, self.copy_state, error="scripted")


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text) -> Iterator[Cluster]:
    served = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", served.path)
    yield Cluster(served, capsys)
    served.close()


@pytest.mark.parametrize(
    ("source", "volume", "slot"),
    [
        ("shop_data-{{.Task.Slot}}", "shop_data-12", "12"),
        ("shop_data-{{.Service.Labels.tier}}{{.Task.Slot}}", "shop_data-73", "3"),
        ("shop_data-{{.Node.Hostname}}", "shop_data-alpha", "1"),
    ],
)
def test_restore_test_copy_has_names_of_original(cluster: Cluster, source: str, volume: str, slot: str) -> None:
    value = '{{.Service.Name}} {{.Task.Slot}} {{.Service.Labels.tier}} {{.Task.Volume "data"}} {{.Task.Volume "cache"}}'
    cluster.prepare(
        "--label=com.docker.stack.namespace=shop",
        "--label=tier=7",
        f"--env=A={value}",
        f"--mount=type=volume,source={source},target=/data",
        "--mount=type=volume,source=shop_cache,target=/cache",
        volume=volume,
    )
    cluster.run_restore_test(volume)
    bundle = cluster.build_copy_bundle()
    assert bundle.container.env == (f"A=db {slot} 7 /volumes/{cluster.copy.name} /cache",)
    assert bundle.original_volume_paths == {0: f"/volumes/{volume}", 1: "/volumes/shop_cache"}
    assert bundle.name.startswith(cluster.copy.name)


def test_restore_test_copy_mounts_restored_volume_twice_without_device_option(cluster: Cluster) -> None:
    device = f"{MOUNT},volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv/data"
    cluster.prepare(
        device,
        "--mount=type=volume,source={{.Service.Labels.v}},target=/log,volume-subpath=log",
        "--label=v=data",
        driver="docker",
    )
    cluster.run_restore_test()
    restored = Mount(type=MountType.VOLUME, source=cluster.copy.name, target="/data")
    assert cluster.copy.spec.task.container.mounts == (restored, replace(restored, target="/log", subpath="log"))


@pytest.mark.parametrize("driver", ["docker", "process"])
def test_restore_test_copy_reaches_no_live_network_port_or_storage(cluster: Cluster, driver: str) -> None:
    run_cli(cluster.capsys, "network", "create", "-d", "overlay", "shop")
    others = (
        "type=volume,source=uploads,target=/a",
        "type=cluster,source=csi,target=/b",
        "type=bind,source=/srv,target=/c",
    )
    cluster.prepare(
        MOUNT, *(f"--mount={each}" for each in others), "--network=shop", "--publish=8080:80", driver=driver
    )
    cluster.run_restore_test()
    spec = cluster.copy.spec
    assert [(each.source, each.read_only) for each in spec.task.container.mounts[1:]] == [
        ("", False),
        ("", False),
        ("/srv", True),
    ]
    ports = [(each.published_port, each.ingress.addresses) for each in spec.endpoint.ports]
    assert (spec.task.driver_options.get("network"), [each.internal for each in cluster.copy_networks], ports) == (
        ("none", [], []) if driver == "docker" else (None, [True], [(0, ("127.0.0.1",))])
    )
    assert [each.name for each in cluster.server.state.networks.values()] == ["shop"]


def test_restore_test_removes_no_volume_of_another_restore(cluster: Cluster) -> None:
    cluster.prepare()
    state, source = cluster.server.state, get_job_repository(cluster.job)
    for name, engine, tested in (("restored", "", ""), ("other-test", "", "other"), ("docker-test", "docker", "data")):
        spec = build_restore_job_spec(
            name, VolumeKey(engine=engine, name=name), source, (), (), {TESTED_VOLUME: tested}
        )
        cluster.served.call(lambda server, job=Service(id=name, spec=spec): server.commit(create(job)))
        add(cluster.served, "alpha", name, engine=engine)
    before = {*state.services, *state.local_volumes}
    cluster.run_restore_test(code=0)
    assert {*state.services, *state.local_volumes} == before


def test_restore_test_copy_requires_sandbox_and_admin(cluster: Cluster) -> None:
    cluster.prepare(MOUNT, "--isolation=none")
    assert "runs in a sandbox" in cluster.run_restore_test()
    assert (cluster.copy.spec.task.container.isolation, cluster.result) == ("sandbox", "")
    with pytest.raises(Rejected, match=r"needs a sandbox to hide the live volume.*; install bubblewrap"):
        check_task_supported(cluster.build_copy_bundle(), "bubblewrap is not installed")
    labels = {key: value for key, value in cluster.copy.spec.annotations.labels.items() if key.endswith("original")}
    spec = replace(cluster.copy.spec, annotations=replace(cluster.copy.spec.annotations, labels=labels))
    assert "reserved service label" in service_label_denial(spec, None)


@pytest.mark.parametrize("source", ["/srv/data/db", "/var/lib/docker/volumes/data/_data"])
def test_restore_test_rejects_bind_mount_of_live_data(cluster: Cluster, source: str) -> None:
    device = f"{MOUNT},volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv/data"
    cluster.prepare(device, f"--mount=type=bind,source={source},target=/db", driver="docker")
    assert "bind-mounts its live data" in cluster.run_restore_test()
    assert (cluster.copy, cluster.result) == (None, "")


@pytest.mark.parametrize(
    ("state", "result"), [(TaskState.FAILED, "bad"), (TaskState.COMPLETE, "bad"), (TaskState.REJECTED, "")]
)
def test_restore_test_records_failure_only_when_copy_ran(cluster: Cluster, state: TaskState, result: str) -> None:
    cluster.prepare(MOUNT)
    cluster.copy_state = state
    cluster.run_restore_test()
    assert cluster.result.partition(":")[0] == result


def test_restore_test_reports_that_only_files_were_verified_when_volume_is_unused(cluster: Cluster) -> None:
    cluster.prepare()
    assert "only its files were verified" in cluster.run_restore_test(code=0)
    assert cluster.result.startswith("good (files only")


def test_restore_test_records_nothing_when_destination_changes(cluster: Cluster) -> None:
    cluster.prepare()
    cluster.during_restore = cluster.change_destination
    assert "the result was not recorded" in cluster.run_restore_test(code=0)
    assert cluster.result == ""


def test_restore_test_reports_leftovers_when_cleanup_times_out(cluster: Cluster) -> None:
    cluster.prepare()
    cluster.server.fail_before[control.REMOVE_SERVICE.name] = deque([DeadlineExceeded("no response")] * 100)
    assert "is incomplete; its last step was: removing drill-data-" in cluster.run_restore_test(code=6)
    cluster.server.fail_before[control.REMOVE_SERVICE.name].clear()
    cluster.run_restore_test(code=0)
    assert [each.name for each in cluster.server.state.services.values() if "drill" in each.name] == []


@pytest.mark.parametrize(("flags", "result"), [((), "good"), ((MOUNT,), "bad")])
def test_restore_test_has_same_result_and_no_leftovers_after_crash_at_any_write(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...], result: str
) -> None:
    outcomes: list[CrashOutcome] = []

    async def crash(*args: Any) -> str:
        outcomes.append(await run_with_crash(*args, at_write=len(outcomes) + 1))
        return ""

    monkeypatch.setattr(restore_tests, "run_operation", crash)
    cluster.prepare(*flags)
    state = cluster.server.state
    before = {*state.services, *state.local_volumes}
    while not outcomes or outcomes[-1].has_crashed:
        cluster.run_restore_test(code=0)
        assert (outcomes[-1].error is None) == (result == "good")
        assert cluster.result.startswith(result)
        assert {*state.services, *state.local_volumes} == before
    assert len(outcomes) > 5


def test_canceled_restore_test_stops_running_restore(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    server, seen = cluster.server, []

    def keep_running(service_id: str) -> None:
        service = server.state.services[service_id]
        task, key = server.add_task(service, 1, TaskState.RUNNING), classify_system_task(service.spec).volume

        def report_volume_and_exit() -> None:
            held, node = HeldVolume(name=key.name, made_at=AT), task.node_id
            server.commit(create(LocalVolume(id=build_local_volume_id(node, key), node_id=node, held=held)))
            server.commit(build_update_op(replace(task, status=replace(task.status, state=TaskState.SHUTDOWN))))
            seen.append(key)

        server.before[control.REMOVE_SERVICE.name] = report_volume_and_exit

    async def cancel(*args: Any) -> str:
        return str((await run_with_crash(*args, at_write=2, cancels=True)).error)

    monkeypatch.setattr(restore_tests, "run_operation", cancel)
    cluster.prepare()
    before, server.run = {*server.state.services, *server.state.local_volumes}, keep_running
    assert "was canceled" in cluster.run_restore_test(code=0)
    assert seen
    assert ({*server.state.services, *server.state.local_volumes}, cluster.result) == (before, "")


@pytest.mark.parametrize(("is_moved", "expected"), [(False, "4f2a9c1e"), (True, "changed the destination")])
def test_volume_backup_reports_run_that_replaced_its_own(cluster: Cluster, is_moved: bool, expected: str) -> None:
    def start_later_run() -> None:
        later = cluster.job.job_status.iteration + 1
        cluster.server.commit(build_update_op(replace(cluster.job, job_status=JobStatus(iteration=later))))
        if is_moved:
            cluster.change_destination()
        cluster.complete_run(cluster.job, iteration=later)

    def run(_: str) -> None:
        cluster.server.before[control.GET_SERVICE.name] = start_later_run

    cluster.prepare()
    cluster.server.run = run
    assert expected in run_cli(cluster.capsys, "volume", "backup", "data", code=int(is_moved))


@pytest.mark.parametrize(
    ("test", "has_check"), [(("HTTP", "/"), False), (("TCP", "80"), False), (("CMD", "true"), True)]
)
def test_copy_of_container_has_only_health_check_that_needs_no_network(test: tuple[str, ...], has_check: bool) -> None:
    container = specs.ContainerSpec(image="site", health_check=specs.HealthCheck(test=test))
    task = specs.TaskSpec(driver="docker", container=container)
    service = Service(id="s", spec=specs.ServiceSpec(annotations=specs.Annotations(name="web"), task=task))
    user = restore_tests.VolumeUser(service, 1, frozenset())
    copy = restore_tests.restore_test_spec(user, name="copy", volume="copy", node="n1", network=None)
    assert (copy.task.container.health_check is not None) == has_check
