"""The current code serves and restores a managed database that the previous release created."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus import BlockingClient
from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.kit.model.states import TaskState
from swarmbus.operations.upgrade.remote_upgrade import compute_package_digest
from tests.support.hosts.ports import free_port
from tests.support.nodes.database_cluster import MARKS, missing
from tests.support.nodes.database_commands import Databases
from tests.support.nodes.installed_nodes import InstalledSwarm, prepare_previous_release
from tests.support.nodes.swarm import SWARMCTL, clean_environment, command_of
from tests.support.oracles.file_access import list_accessible_paths
from tests.support.paths import ROOT
from tests.support.third_party import language_runtimes
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import wait_until

PROGRAMS = ("minio", "restic")
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
ORDERS = "select string_agg(id || ':' || item, ' ' order by id) from orders"
pytestmark = [
    pytest.mark.ci,
    *MARKS,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {', '.join(PROGRAMS)}"),
]


@pytest.fixture
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return prepare_previous_release(tmp_path_factory.mktemp("previous"))


@pytest.fixture
def swarm(previous: Path) -> Iterator[InstalledSwarm]:
    if reason := missing() or language_runtimes.MISSING:
        pytest.skip(reason)
    # Sandboxes mount an installation in /tmp, as confined ones do with any, so the upgrade must not delete it.
    directory = Path(tempfile.mkdtemp(prefix="sb-"))
    directory.chmod(0o755)  # As in /var/lib, only the node's own modes protect its state.
    with InstalledSwarm(directory, managers=1, workers=0, previous=previous) as swarm:
        yield swarm


def upgrade_with_uploaded_python(swarm: InstalledSwarm, directory: Path) -> None:
    """Upgrade the node on a host that has only Debian's Python, and from a computer that can't download one."""
    environment = clean_environment() | language_runtimes.build_upload_environment(directory) | {"PATH": SYSTEM_PATH}
    command = (*SWARMCTL, "-s", swarm.control_socket("n1"), "node", "upgrade", "n1")
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "with an uploaded Python 3.15" in done.stderr
    assert swarm.read_running_python("n1") == "python3.15"


def check_release(swarm: InstalledSwarm, source: Path) -> None:
    """Check that the node and its tasks, which must have started since the last upgrade, run the code in ``source``."""
    digest = compute_package_digest(source / "swarmbus")
    assert swarm.read_running_digest("n1") == digest
    with BlockingClient(swarm.control_socket("n1")) as client:
        tasks = [task for name in ("shop", "shop-archiver") for task in client.services.tasks(name)]
    pids = [task.status.pid for task in tasks if task.status.state is TaskState.RUNNING]
    assert len(pids) == 2
    assert {compute_package_digest(find_package(pid)) for pid in pids} == {digest}


def find_package(sandbox_pid: int) -> Path:
    """Return the package that the interpreter of a task's program imports with that program's environment."""
    pid = next(each for each in find_descendant_pids(sandbox_pid) if "databases.programs" in command_of(each))
    arguments, variables = (Path(f"/proc/{pid}/{name}").read_text().split("\0") for name in ("cmdline", "environ"))
    command = (arguments[0], "-P", "-c", "import swarmbus; print(swarmbus.__file__)")
    environment = dict(each.split("=", 1) for each in variables if each)
    return Path(subprocess.check_output(command, env=environment, text=True).strip()).parent


def create_shop(swarm: InstalledSwarm, previous: Path, bucket: str, directory: Path) -> str:
    """Create a database and its remote copy with the previous release. Returns a time before a row was deleted."""
    db = Databases(swarm.control_socket("n1"), source=previous)
    for name, value in CREDENTIALS.items():
        (directory / name).write_text(value)
        swarm.swarmctl("secret", "create", name, str(directory / name), source=previous)
    db.run("create", "shop", "--backup-to", bucket, *SECRETS)
    wait_until(lambda: db.list()["shop"].get("restorable"), "shop has its first base backup", 120)
    check_release(swarm, previous)
    db.query("shop", "create table orders (id int, item text)", "insert into orders values (1, 'tea'), (2, 'jam')")
    before_deletion = db.read_time("shop")
    db.query("shop", "delete from orders where id = 1", "insert into orders values (3, 'rye')")
    db.run("backup", "shop")
    # Otherwise, the schedule could add a copy that the current code wrote.
    services = swarm.swarmctl("service", "ls", "--format", "{{.Name}}", source=previous).split()
    (job,) = (name for name in services if name.startswith("backup-shop"))
    swarm.swarmctl("service", "rm", job, source=previous)
    return before_deletion


@pytest.mark.timeout(900)
def test_database_of_previous_release_is_served_and_restored_after_upgrade(
    tmp_path: Path, previous: Path, swarm: InstalledSwarm
) -> None:
    db, state = Databases(swarm.control_socket("n1")), swarm.state_dir("n1")
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket:
        before_deletion = create_shop(swarm, previous, bucket, tmp_path)

        upgrade_with_uploaded_python(swarm, tmp_path)
        assert list_accessible_paths(swarm.install_dir / "bin"), "a parent directory hides the state"
        assert list_accessible_paths(state) == []
        assert db.query("shop", "insert into orders values (4, 'oil')", ORDERS) == "2:jam 3:rye 4:oil"

        # This comes first, because `db stop` recreates the backup job, and a restore from the archive runs it.
        db.run("restore", "shop", "--as", "copied", "--from", bucket, *SECRETS)
        assert db.query("copied", ORDERS) == "2:jam 3:rye"

        # The tasks have kept running, so only a restart makes the current programs open their volumes.
        db.run("stop", "shop")
        db.run("start", "shop")
        assert db.query("shop", ORDERS) == "2:jam 3:rye 4:oil"

        assert "uses the copy in" not in db.run("restore", "shop", "--as", "earlier", "--at", before_deletion)
        assert db.query("earlier", ORDERS) == "1:tea 2:jam"
        check_release(swarm, ROOT)
        assert list_accessible_paths(state) == []
