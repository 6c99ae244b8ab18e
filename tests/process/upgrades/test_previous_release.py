"""Nodes, commands, and Python clients of the previous release and of this one work together, also during an upgrade."""

from __future__ import annotations

import base64
import http.client
import json
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import bcrypt
import pytest

from swarmbus import BlockingClient
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.upgrade.remote_upgrade import compute_package_digest
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.ports import free_port
from tests.support.nodes.installed_nodes import PREVIOUS_PYTHON, InstalledSwarm, prepare_previous_release, run_release
from tests.support.nodes.swarm import SWARMCTL, run_swarmctl
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("restic"), reason="needs root and restic"),
]

WEB_TASK = ROOT / "tests/support/programs/web_task.py"
LONG_RUNNING = ("web", "files", "images", "app_main")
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
    """A cluster in which the previous release created a website, an uploaded application, and a file server.

    The file server has a password, and a pinned volume with a backup job.
    """

    def __init__(self, swarm: InstalledSwarm, previous: Path, directory: Path) -> None:
        self.swarm, self.port, self._files_port = swarm, free_port(), free_port()
        self._directory = directory
        self._volumes = swarm.state_dir(swarm.names[-1]) / "worker" / "volumes"
        self._constraint = f"node.hostname=={swarm.names[-1]}"
        create = ("service", "create", "-d", "--driver", "process")
        server = ("--publish", f"{self.port}:80", "--", sys.executable, str(WEB_TASK), "{{.Task.Port}}", "v1")
        swarm.swarmctl(*create, "--name", "web", "--mode", "global", *server, source=previous)
        (directory / "users").write_bytes(b"ada:" + bcrypt.hashpw(b"right", bcrypt.gensalt(4)))
        swarm.swarmctl("secret", "create", "users", str(directory / "users"), source=previous)
        volume = ("--constraint", self._constraint, "--mount", "type=volume,source=data,target=/d")
        port = ("--publish", f"published={self._files_port},target=80,basic-auth=users")
        server = ("--", sys.executable, "-m", "http.server", "--directory", "/d", "{{.Task.Port}}")
        swarm.swarmctl(*create, "--name", "files", *volume, *port, *server, source=previous)
        self.deploy("first", previous)
        wait_until(lambda: len(self.tasks()) == 3 * len(swarm.names) + 1, "all tasks run")
        swarm.swarmctl("volume", "pin", "--force", "data", swarm.names[-1], source=previous)
        self.back_up("first", previous, "--to", f"n1:{directory}/backups")

    def tasks(self, services: tuple[str, ...] = LONG_RUNNING) -> dict[str, int]:
        """Return the process IDs of the long-running tasks by task ID."""
        with BlockingClient(self.swarm.control_socket("n1")) as client:
            tasks = [task for service in services for task in client.services.tasks(service)]
        return {task.id: task.status.pid for task in tasks if task.status.state is TaskState.RUNNING}

    def upgrade(self, name: str) -> str:
        """Upgrade a node, and verify that it runs this release with the same tasks. Return the command's messages."""
        before = self.tasks()
        digest = compute_package_digest(ROOT / "swarmbus")
        assert self.swarm.read_running_digest(name) != digest, "the upgrade would change nothing"
        assert self.swarm.read_running_python(name) == PREVIOUS_PYTHON.resolve().name
        done = run_swarmctl("-s", self.swarm.control_socket("n1"), "node", "upgrade", name, timeout_s=600.0)
        assert done.returncode == 0, done.stderr
        assert self.swarm.read_running_digest(name) == digest
        assert self.swarm.read_running_python(name) == "python{}.{}".format(*sys.version_info)
        wait_until(
            lambda: self.swarm.swarmctl("node", "ls").count(" Ready ") == len(self.swarm.names),
            "every node has registered with the current leader",
        )
        assert self.tasks() == before
        assert all(Path("/proc", str(pid)).exists() for pid in before.values())
        return done.stderr

    def check_saved_state(self, messages: str, source: Path) -> None:
        """Check that the swarmctl from ``source`` opens the backup file that an upgrade has reported."""
        path, passphrase = re.search(r"state in (\S+)\nkeep its passphrase: (\w+)", messages).groups()
        (file := self._directory / "passphrase").write_text(passphrase)
        summary = self.swarm.swarmctl("backup", "verify", "--json", "--passphrase-file", str(file), path, source=source)
        assert json.loads(summary)["objects"]["secret"] >= 1

    def check_files(self, content: str) -> None:
        """Check that every node serves the volume's file, but only to a client with the password."""
        for address in self.swarm.addresses:
            wait_until(lambda address=address: self._fetch_file(address, b"right") == (200, content), "it is served")
            assert self._fetch_file(address, b"wrong")[0] == 401
            assert self._fetch_file(address, b"")[0] == 401

    def _fetch_file(self, address: str, password: bytes) -> tuple[int, str]:
        headers = {"Authorization": b"Basic " + base64.b64encode(b"ada:" + password)} if password else {}
        with closing(http.client.HTTPConnection(address, self._files_port, timeout=scaled(30))) as connection:
            connection.request("GET", "/file", headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def remove_constraint(self) -> None:
        """Replace the file server's task with one that only the volume's pin keeps on its node."""
        self.swarm.swarmctl(
            "service", "update", "--constraint-rm", self._constraint, "--update-monitor", "0.1s", "files"
        )

    def use_clients(self, source: Path, via: str) -> None:
        """Read, write, and stream through a manager with the swarmctl and the Python client from ``source``."""
        python = sys.executable if source == ROOT else str(PREVIOUS_PYTHON)
        assert run_release(source, python, "-P", "-c", CLIENT, self.swarm.control_socket(via)) == "ok\n"
        assert self.swarm.swarmctl("node", "ls", source=source, via=via).count(" Ready ") == len(self.swarm.names)
        logs = self.swarm.swarmctl("service", "logs", "--raw", "app_main", source=source, via=via)
        assert logs.split().count("first") == len(self.swarm.names)
        assert self.swarm.swarmctl("exec", "files", "echo", "inside", source=source, via=via) == "inside\n"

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


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return prepare_previous_release(tmp_path_factory.mktemp("previous"))


@contextmanager
def mixed_cluster(
    directory: Path, previous: Path, *, managers: int, workers: int, shared: bool
) -> Iterator[MixedCluster]:
    nodes = Path(tempfile.mkdtemp(prefix="sb-"))
    with InstalledSwarm(nodes, managers=managers, workers=workers, previous=previous, shared=shared) as swarm:
        yield MixedCluster(swarm, previous, directory)


def test_rolling_upgrade_keeps_tasks_data_and_passwords_and_loses_no_request(tmp_path: Path, previous: Path) -> None:
    """The nodes share an installation, so new tasks run this release on both after the first upgrade."""
    with mixed_cluster(tmp_path, previous, managers=2, workers=0, shared=True) as cluster:
        with cluster.under_load():
            cluster.check_files("first")
            cluster.check_saved_state(cluster.upgrade("n2"), previous)
            cluster.check_files("first")
            cluster.use_clients(previous, via="n2")
            cluster.use_clients(ROOT, via="n1")
            cluster.upgrade("n1")
            cluster.check_files("first")
        cluster.remove_constraint()
        cluster.check_files("first")
        assert "n2" in cluster.swarm.swarmctl("volume", "ls", "--filter", "pinned=yes").split()
        cluster.restart_addons()
        cluster.deploy("second", previous)
        cluster.back_up("second", previous)
        assert len(cluster.swarm.swarmctl("volume", "backups", "-q", "data").split()) == 2


def test_application_keeps_linked_retained_and_private_files(tmp_path: Path, previous: Path, monkeypatch) -> None:
    (app := tmp_path / "shop").mkdir()
    (app / "Procfile").write_text("worker: exec sleep 100000\n")
    monkeypatch.chdir(app)
    nodes = Path(tempfile.mkdtemp(prefix="sb-"))
    with InstalledSwarm(nodes, managers=1, workers=0, previous=previous, shared=True) as swarm:

        def run(script: str) -> str:
            return run_swarmctl("-s", swarm.control_socket("n1"), "exec", "shop_worker", "sh", "-ec", script).stdout

        swarm.swarmctl("env", "set", "shop", "PERSISTENT_PATHS=media", source=previous)
        swarm.swarmctl("deploy", "--stable=0s", source=previous)
        run("echo linked > media/a; echo retained > b")
        swarm.swarmctl("env", "set", "--stable=0s", "shop", "A=1", source=previous)
        assert run("echo private > c; ls") == "Procfile\nc\nmedia\n"
        swarm.swarmctl("node", "upgrade", "n1")
        script, files = "test ! -L media; cat media/a b c", "linked\nretained\nprivate\n"
        wait_until(lambda: run(script) == files, "the task has restarted in its directory")
        assert swarm.swarmctl("run", "shop", script) == files
        (app / "version").write_text("2")
        assert "upgrade swarmctl" in swarm.swarmctl("deploy", "--stable=0s", source=previous, code=1)
        for command in (("deploy",), ("deploy", "--rollback", "--to=1")):
            run_release(ROOT, *SWARMCTL, "-s", swarm.control_socket("n1"), *command, "--stable=0s")
            assert run(script) == files


@pytest.mark.slow
def test_separately_installed_nodes_upgrade_under_load(tmp_path: Path, previous: Path) -> None:
    with mixed_cluster(tmp_path, previous, managers=3, workers=1, shared=False) as cluster, cluster.under_load():
        swarm = cluster.swarm
        first_backup = swarm.swarmctl("volume", "backups", "-q", "data").strip()
        swarm.swarmctl("alert", "create", "ops", "--to", f"http://127.0.0.1:{cluster.port}/", source=previous)
        cluster.upgrade("n1")
        for source, manager in ((previous, "n1"), (ROOT, "n1"), (ROOT, "n2")):
            cluster.use_clients(source, via=manager)
            assert " 200" in swarm.swarmctl("alert", "test", "ops", source=source, via=manager)

        # Old and new registries exchange an image, and an old job uses a new backup store.
        cluster.restart_addons()
        cluster.deploy("second", ROOT)
        cluster.back_up("second", previous)
        assert cluster.restore(ROOT, "by-old-node") == "second"

        for name in ("n4", "n2", "n3"):
            cluster.upgrade(name)
        cluster.use_clients(previous, via="n3")
        assert " 200" in swarm.swarmctl("alert", "test", "ops", source=previous)
        cluster.deploy("third", previous)
        cluster.back_up("third", ROOT)
        assert cluster.restore(previous, "newest") == "third"
        assert cluster.restore(ROOT, "oldest", "--at", first_backup) == "first"
