"""Nodes, commands, and Python clients of the previous release and of this one work together, also during an upgrade."""

from __future__ import annotations

import compileall
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import BlockingClient
from swarmbus.addons.images.store import is_server_marked
from swarmbus.client.credential import read_credential, save_credential
from swarmbus.kit.model.security.host_volumes import list_host_volumes
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.upgrade.remote_upgrade import compute_package_digest
from tests.support.clients.http_load import HttpLoad
from tests.support.fakes.registry import credentials
from tests.support.hosts.ports import free_port
from tests.support.nodes.installed_nodes import (
    PREVIOUS_COMMIT,
    InstalledSwarm,
    export_previous_release,
    mark_as_older,
    run_release,
)
from tests.support.nodes.scaled_website import join_on_own_address
from tests.support.nodes.swarm import SWARMCTL, Swarm, run_swarmctl
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("restic"), reason="needs root and restic"),
]

RELEASE_WITHOUT_REGISTRY_LOGINS = "ff810a46"
RELEASE_WITHOUT_DESCRIPTION_UPDATES = "34a673b1"
RELEASE_WITHOUT_LEADER_PERMISSIONS = "0da27877"
WEB_TASK = ROOT / "tests/support/programs/web_task.py"
LONG_RUNNING = ("web", "db", "images", "app_main")
STACK = """
services:
  main:
    x-driver: process
    build: {context: app}
    command: sh run
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 0.1s}}
"""
CLIENT = """
import sys
from swarmbus import BlockingClient, NotFound, service_spec

with BlockingClient(sys.argv[1]) as client:
    client.services.create(service_spec("probe", command=("sleep", "100000"), replicas=None))
    client.services.wait("probe")
    assert len(client.services.tasks("probe")) == len(client.nodes.list())
    client.services.remove("probe")
    try:
        client.services.get("probe")
    except NotFound:
        print("ok")
"""


class MixedCluster:
    """A cluster in which the previous release created a website, an uploaded application, and a backup job."""

    def __init__(self, swarm: InstalledSwarm, previous: Path, directory: Path) -> None:
        self.swarm, self.port = swarm, free_port()
        self._directory = directory
        self._volumes = swarm.state_dir(swarm.names[-1]) / "worker" / "volumes"
        create = ("service", "create", "-d", "--driver", "process")
        server = ("--publish", f"{self.port}:80", "--", sys.executable, str(WEB_TASK), "{{.Task.Port}}", "v1")
        swarm.swarmctl(*create, "--name", "web", "--mode", "global", *server, source=previous)
        volume = ("--constraint", f"node.hostname=={swarm.names[-1]}", "--mount", "type=volume,source=data,target=/d")
        swarm.swarmctl(*create, "--name", "db", *volume, "--", "sleep", "100000", source=previous)
        self.deploy("first", previous)
        wait_until(lambda: len(self.tasks()) == 3 * len(swarm.names) + 1, "all tasks run")
        swarm.swarmctl("volume", "pin", "--force", "data", swarm.names[-1], source=previous)
        self.back_up("first", previous, "--to", f"n1:{directory}/backups")

    def tasks(self, services: tuple[str, ...] = LONG_RUNNING) -> dict[str, int]:
        """Return the process IDs of the long-running tasks by task ID."""
        with BlockingClient(self.swarm.control_socket("n1")) as client:
            tasks = [task for service in services for task in client.services.tasks(service)]
        return {task.id: task.status.pid for task in tasks if task.status.state is TaskState.RUNNING}

    def upgrade(self, name: str, source: Path) -> None:
        """Upgrade a node with the swarmctl from ``source``, and verify that it runs that release with the same tasks.

        Only the node's image store may be replaced, because that of version 0.4.0 evicts needed images.
        """
        before, stores = self.tasks(), self.tasks(("images",))
        directories = {task: self.swarm.state_dir(name) / "worker" / "process" / task / "work" for task in stores}
        stopped = [
            x for x, work in directories.items() if source == ROOT and work.exists() and not is_server_marked(work)
        ]
        digest = compute_package_digest(source / "swarmbus")
        assert self.swarm.read_running_digest(name) != digest, "the upgrade would change nothing"
        self.swarm.swarmctl("node", "upgrade", name, source=source)
        assert self.swarm.read_running_digest(name) == digest
        wait_until(
            lambda: self.swarm.swarmctl("node", "ls").count(" Ready ") == len(self.swarm.names),
            "every node has registered with the current leader",
        )
        for task in stopped:
            del before[task]
        wait_until(lambda: len(self.tasks(("images",)).keys() - stopped) == len(stores), "every image store runs")
        assert self.tasks() == before | self.tasks(("images",))
        assert all(Path("/proc", str(pid)).exists() for pid in before.values())

    def use_clients(self, source: Path, via: str) -> None:
        """Read, write, and stream through a manager with the swarmctl and the Python client from ``source``."""
        assert run_release(source, sys.executable, "-P", "-c", CLIENT, self.swarm.control_socket(via)) == "ok\n"
        assert self.swarm.swarmctl("node", "ls", source=source, via=via).count(" Ready ") == len(self.swarm.names)
        logs = self.swarm.swarmctl("service", "logs", "--raw", "app_main", source=source, via=via)
        assert logs.split().count("first") == len(self.swarm.names)
        assert self.swarm.swarmctl("exec", "db", "echo", "inside", source=source, via=via) == "inside\n"

    def deploy(self, version: str, source: Path) -> None:
        """Deploy an application that every node must download from its image registry."""
        (self._directory / "app").mkdir(exist_ok=True)
        (self._directory / "app" / "run").write_text(f"echo {version}; exec sleep 100000\n")
        (self._directory / "stack.yaml").write_text(STACK)
        deploy = ("stack", "deploy", "-q", "--stable", "0.1s", "-c", str(self._directory / "stack.yaml"), "app")
        self.swarm.swarmctl(*deploy, source=source)
        logs = ("service", "logs", "--raw", "app_main")
        wait_until(
            lambda: self.swarm.swarmctl(*logs).split().count(version) == len(self.swarm.names), "the task is running"
        )

    def back_up(self, content: str, source: Path, *flags: str) -> None:
        (self._volumes / "data" / "file").write_text(content)
        self.swarm.swarmctl("volume", "backup", "data", *flags, source=source)

    def restore(self, source: Path, name: str, *flags: str) -> str:
        """Restore the backup as a new volume, and return the content of its file."""
        self.swarm.swarmctl(
            "volume", "restore", "data", "--as", name, "--node", self.swarm.names[-1], *flags, source=source
        )
        return (self._volumes / name / "file").read_text()

    def restart_addons(self) -> None:
        """Restart the stored image registry and backup store services, so that they run the installed release."""
        names = self.swarm.swarmctl("service", "ls", "--format", "{{.Name}}").split()
        (store,) = set(names) - {*LONG_RUNNING, "backup-data"}
        for service in ("images", store):
            self.swarm.swarmctl("service", "update", "--force", "--update-monitor", "0.1s", service)

    @contextmanager
    def under_load(self) -> Iterator[None]:
        with HttpLoad(self.swarm.addresses, self.port, pause_s=0.25) as load:
            yield
        assert load.failures == []
        assert load.responses.keys() == {"v1"}


def export_release(directory: Path, commit: str) -> Path:
    if error := export_previous_release(directory, commit):
        pytest.skip(f"UPGRADES ARE UNTESTED: needs commit {commit}, so run `git fetch --unshallow`: {error}")
    return directory


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = export_release(tmp_path_factory.mktemp("previous"), PREVIOUS_COMMIT)
    mark_as_older(directory / "swarmbus")  # Right after a release, the checkout has the same code.
    compileall.compile_dir(directory / "services", quiet=1)  # Otherwise, every installation would compile it.
    return directory


@contextmanager
def mixed_cluster(
    directory: Path, previous: Path, *, managers: int, workers: int, shared: bool
) -> Iterator[MixedCluster]:
    nodes = Path(tempfile.mkdtemp(prefix="sb-"))
    with InstalledSwarm(nodes, managers=managers, workers=workers, previous=previous, shared=shared) as swarm:
        yield MixedCluster(swarm, previous, directory)


def test_upgrade_from_previous_release_keeps_tasks_and_jobs_and_loses_no_request(
    tmp_path: Path, previous: Path
) -> None:
    """The nodes share an installation, so new tasks run this release on both after the first upgrade."""
    with mixed_cluster(tmp_path, previous, managers=2, workers=0, shared=True) as cluster:
        with cluster.under_load():
            stores = cluster.tasks(("images",))
            cluster.upgrade("n2", ROOT)
            assert len(stores.keys() - cluster.tasks().keys()) == 1
            cluster.use_clients(previous, via="n2")
            cluster.use_clients(ROOT, via="n1")
        cluster.restart_addons()
        cluster.deploy("second", previous)
        cluster.back_up("second", previous)
        assert len(cluster.swarm.swarmctl("volume", "backups", "-q", "data").split()) == 2


def test_separately_installed_nodes_upgrade_and_downgrade_under_load(tmp_path: Path, previous: Path) -> None:
    with mixed_cluster(tmp_path, previous, managers=3, workers=1, shared=False) as cluster, cluster.under_load():
        swarm = cluster.swarm
        first_backup = swarm.swarmctl("volume", "backups", "-q", "data").strip()
        swarm.swarmctl("alert", "create", "ops", "--to", f"http://127.0.0.1:{cluster.port}/", source=previous)
        cluster.upgrade("n1", ROOT)
        # The previous swarmctl upgrades a node of its own release, which differs slightly, through a new manager.
        mark_as_older(previous / "swarmbus")
        cluster.upgrade("n4", previous)
        for source, manager in ((previous, "n1"), (ROOT, "n1"), (ROOT, "n2")):
            cluster.use_clients(source, via=manager)
            assert " 200" in swarm.swarmctl("alert", "test", "ops", source=source, via=manager)

        # Old and new registries exchange an image, and an old job uses a new backup store.
        cluster.restart_addons()
        cluster.deploy("second", ROOT)
        cluster.back_up("second", previous)
        assert cluster.restore(ROOT, "by-old-node") == "second"

        for name in ("n4", "n2", "n3"):
            cluster.upgrade(name, ROOT)
        cluster.use_clients(previous, via="n3")
        assert " 200" in swarm.swarmctl("alert", "test", "ops", source=previous)
        cluster.deploy("third", previous)
        cluster.back_up("third", ROOT)
        assert cluster.restore(previous, "newest") == "third"
        assert cluster.restore(ROOT, "oldest", "--at", first_backup) == "first"

        for name in ("n4", "n2"):
            cluster.upgrade(name, previous)
        cluster.deploy("fourth", ROOT)


def test_operator_has_same_permissions_through_follower_of_leader_without_permission_checks(tmp_path: Path) -> None:
    """The follower leaves the permission check to the leader. This leader has none, so the client must use its gateway."""
    (source := tmp_path / "release").mkdir()
    file = tmp_path / "otto.credential"
    with Swarm(tmp_path) as swarm:
        old = swarm.node("n1")
        old.source = export_release(source, RELEASE_WITHOUT_LEADER_PERMISSIONS)
        old.start()
        new = join_on_own_address(swarm, "manager").start()
        wait_until(lambda: "Reachable" in new.swarmctl("node", "ls"), "both managers vote")
        new.swarmctl("user", "create", "otto", "--role", "operator", "--output", str(file))
        credential = read_credential(file.read_bytes(), str(file))
        follower_first = sorted(credential.managers, key=lambda peer: peer.addr != new.remote_api)
        assert [peer.addr for peer in follower_first] == [new.remote_api, old.remote_api]

        def create(name: str, driver: str, code: int) -> str:
            save_credential(replace(credential, managers=tuple(follower_first)), file)
            command = ("service", "create", "-d", "--name", name, "--driver", driver, "--", "true")
            return run_release(ROOT, *SWARMCTL, "-s", str(file), *command, code=code)

        assert "(driver process)" in create("native", "process", code=7)
        create("isolated", "fake", code=0)
        assert new.swarmctl("service", "ls", "--format", "{{.Name}}").split() == ["isolated"]
        assert swarm.leader() is old


def test_release_without_registry_logins_keeps_operators_from_mounting_them(tmp_path: Path) -> None:
    (source := tmp_path / "release").mkdir()
    file = tmp_path / "otto.credential"
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1")
        with node.client() as client:
            client.registries.store("reg.example", credentials())
            (secret,) = client.secrets.list()
        node.swarmctl("user", "create", "otto", "--role", "operator", "--output", str(file))
        node.stop()
        node.source = export_release(source, RELEASE_WITHOUT_REGISTRY_LOGINS)
        node.start()
        assert "upgrade the managers" in run_swarmctl("-s", node.control_socket, "registry", "ls").stderr
        command = (
            "service",
            "create",
            "-d",
            "--name",
            "reader",
            "--driver",
            "fake",
            "--secret",
            secret.name,
            "--",
            "true",
        )
        assert "ask an admin" in run_release(ROOT, *SWARMCTL, "-s", str(file), *command, code=7)


def test_new_host_volume_restarts_session_only_after_leader_is_downgraded(tmp_path: Path) -> None:
    (source := tmp_path / "release").mkdir()
    with Swarm(tmp_path) as swarm:
        manager, worker = swarm.start("n1"), swarm.join("n2")

        def add_host_volume(name: str) -> None:
            (volumes := worker.state_dir / "worker" / "volumes").mkdir(exist_ok=True)
            (tmp_path / name).mkdir()
            create = ("service", "create", "--driver", "fake", "--constraint", "node.hostname==n2")
            manager.swarmctl(*create, "--name", f"before-{name}", "--", "true")  # Waits for the worker's session.
            (volumes / name).symlink_to(tmp_path / name)
            manager.swarmctl(*create, "-d", "--name", name, "--mount", f"source={name},target=/d", "--", "true")
            with manager.client() as client:
                wait_until(lambda: name in {x.name for x in list_host_volumes(client.nodes.list())}, "it is reported")

        add_host_volume("first")
        assert not any("node description changed" in line for line in worker.lines)
        manager.stop()
        manager.source = export_release(source, RELEASE_WITHOUT_DESCRIPTION_UPDATES)
        manager.start()
        add_host_volume("second")
        wait_until(lambda: any("node description changed" in line for line in worker.lines), "the restart is logged")
