"""Follows each procedure of the disaster recovery guide with PostgreSQL, and compares the acknowledged rows afterward.

To save time, each test chains several procedures on one cluster.
"""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.cli.formatting.tables import format_manager_status
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.model.states import TaskState
from tests.process.orchestration.test_safe_mode import create_harmful_service, wait_for_safe_mode
from tests.support.nodes.planted_bugs import BUG_LABEL, copy_with_bugs
from tests.support.nodes.recovery_guide import (
    COMMAND_S,
    KIT_SECTION,
    POSTGRES_BIN,
    Admin,
    Database,
    find_command,
    follow_guide,
    list_blocks,
    read_sections,
)
from tests.support.nodes.swarm import SwarmNode, command_of, processes_of, run_supervisor, send, wait_for_autolock
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(400)]
needs_packages = pytest.mark.skipif(
    not (POSTGRES_BIN and shutil.which("restic") and shutil.which("bwrap")),
    reason="needs PostgreSQL, restic, and bubblewrap",
)

INTRODUCTION = "Disaster recovery: lost quorum, nodes, disks, and keys"
FAILED_NODE = "Replace a failed node"
STALE_MANAGER = "Recover a manager with stale state"
LOST_VOLUME = "Recover a volume from a lost node"
DUPLICATE = "Fix a duplicate node identity"
LOST_QUORUM = "Recover from a lost quorum"
LOST_MANAGERS = "Recover from the loss of all managers"
CORRUPT_STORE = "Repair a corrupt Raft store"
LOST_STORE = "Recover a single manager that lost its Raft store"
SAFE_MODE = "The dispatcher crashes or stalls repeatedly"
MISSING_DIRECTORY = "Recover from a missing state directory"
UNLOCK_KEY = "Recover a lost unlock key"

# The sections that each test follows, with their numbers of command blocks.
DIAGNOSIS = "Diagnose a partial failure"
VOLUME_SECTIONS = {LOST_VOLUME: 4}
IDENTITY_SECTIONS = {DUPLICATE: 1}
RAFT_SECTIONS = {FAILED_NODE: 1, STALE_MANAGER: 0, CORRUPT_STORE: 1, LOST_QUORUM: 3}
CLUSTER_SECTIONS = {LOST_MANAGERS: 2}
SINGLE_HOST_SECTIONS = {LOST_STORE: 1}
REPAIR_SECTIONS = {DIAGNOSIS: 0, SAFE_MODE: 3, MISSING_DIRECTORY: 0, UNLOCK_KEY: 0}


def test_recovery_guide_has_no_section_or_command_block_without_test() -> None:
    followed = VOLUME_SECTIONS | IDENTITY_SECTIONS | RAFT_SECTIONS | CLUSTER_SECTIONS | REPAIR_SECTIONS
    followed |= SINGLE_HOST_SECTIONS | {INTRODUCTION: 0, KIT_SECTION: 1}  # See recovery/test_total_loss.py.
    assert {section: len(list_blocks(section)) for section in read_sections()} == followed


def start_database(admin: Admin, host: SwarmNode, constraint: str, *names: str) -> Database:
    database = Database(admin, *names)
    database.create(constraint)
    database.initialize(host)
    return database


def back_up(admin: Admin, database: Database, store: SwarmNode) -> list[int]:
    """Back up a database's volume, and return the rows in the backup."""
    admin.swarmctl("volume", "backup", database.volume, "--to", f"{store.name}:{admin.directory}/backups")
    return database.acknowledged


def copy_directory(source: Path, destination: Path) -> None:
    subprocess.run(["cp", "-a", source, destination], check=True)


def restore_directory(node: SwarmNode, copy: Path) -> None:
    shutil.rmtree(node.state_dir)
    copy_directory(copy, node.state_dir)


def check_waits(admin: Admin, database: Database, remedy: str) -> None:
    """Check that a database has no server, and that ``why`` suggests a remedy."""
    admin.wait_for_output(remedy, "why", database.service)
    assert not database.list_servers()


def recover_without_cluster(admin: Admin, database: Database, backed_up: list[int]) -> None:
    """Lose the cluster, and restore the volume in a new one from the key and a copy of the backups."""
    (admin.directory / "key").write_text(admin.run(LOST_VOLUME, "swarmctl volume key").splitlines()[0] + "\n")
    for node in admin.swarm.nodes.values():
        node.kill()
    copy = shutil.copytree(admin.directory / "backups", admin.directory / "copied")
    values = {"KEYFILE": "key", "/srv/backup": str(copy)}
    new = admin.create_cluster("n4")
    admin.run(LOST_VOLUME, "chown", values=values)
    admin.follow(LOST_VOLUME, 4, values=values)
    database.create("node.role==manager")
    database.acknowledged = backed_up
    database.check(new)


@needs_packages
def test_recovery_guide_recovers_volume_from_lost_node(tmp_path: Path) -> None:
    with follow_guide(tmp_path, VOLUME_SECTIONS) as admin:
        manager, first = admin.create_cluster("n1"), admin.join("n2")
        database = start_database(admin, first, "node.role==worker")
        second = admin.join("n3")

        # The host is lost, and there is only a dump.
        database.dump(tmp_path / "dump.sql")
        dumped, on_first = database.acknowledged, database.check(first)
        admin.power_off(first)
        check_waits(admin, database, "swarmctl volume rm --force --node n2 data")
        admin.run(LOST_VOLUME, "swarmctl volume rm", first)
        database.wait_for_server(second)
        admin.wait_for_output("1/1", "service", "ls")
        database.load(tmp_path / "dump.sql")
        database.acknowledged = dumped
        database.check(second)

        # The host returns.
        first.start()
        admin.wait_for_state(first, "Ready")
        database.check(second)
        admin.follow(LOST_VOLUME, 2, first)
        database.acknowledged = on_first
        database.check(first)

        # The host is lost again, and there is a backup.
        backed_up, on_first = back_up(admin, database, manager), database.check(first)
        admin.power_off(first)
        check_waits(admin, database, "swarmctl volume restore data")
        admin.run(LOST_VOLUME, "swarmctl volume restore data", reply="y")
        database.acknowledged = backed_up
        database.check(second)

        # The host returns after its node was removed.
        admin.run(FAILED_NODE, "swarmctl node rm", first)
        admin.run(FAILED_NODE, "swarmctl cluster join-token")
        admin.follow(LOST_VOLUME, 3, first)
        database.acknowledged = on_first
        database.check(first)

        recover_without_cluster(admin, database, backed_up)
        assert database.count_empty_starts() == 2, "only the first task and the one for the dump may start empty"


@needs_packages
def test_restore_of_live_postgresql_files_prints_steps_that_load_dump_after_node_loss(tmp_path: Path) -> None:
    with follow_guide(tmp_path, {}) as admin:
        manager, lost = admin.create_cluster("n1"), admin.join("n2")
        database = start_database(admin, lost, "node.role==worker")
        host = admin.join("n3")
        hook = "pg_dump -U postgres -f /data/dump postgres"
        admin.swarmctl("volume", "backup", "data", "--to", f"{manager.name}:{tmp_path}/backups", "--before", hook)
        initial_starts = database.count_empty_starts()
        admin.power_off(lost)
        output = admin.run(LOST_VOLUME, "swarmctl volume restore data", reply="y", code=1)
        assert not database.list_servers()
        for step in re.findall(r"^ +swarmctl (.+)", output, re.MULTILINE):
            if step.startswith("volume pin"):
                assert database.count_empty_starts() == initial_starts, "a task started empty before the pin"
            if step.startswith("exec"):
                database.wait_for_server(host)  # the service has no health check
                # The update can replace a task during its initdb, so more than one can find the new volume empty.
                empty_starts = database.count_empty_starts()
            admin.swarmctl(*shlex.split(step))
        database.check(host)
        assert database.count_empty_starts() == empty_starts > initial_starts


@contextmanager
def pause_restore(node: SwarmNode) -> Iterator[None]:
    """Pause the task that restores a volume on a node, so that the restore lasts as long as a large one."""
    pids = wait_until(
        lambda: [pid for pid in processes_of(node.state_dir) if " volume fill " in command_of(pid)],
        "the restore has started",
    )
    for pid in pids:
        send(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            send(pid, signal.SIGCONT)


def return_during_restore(admin: Admin, database: Database, host: SwarmNode, target: SwarmNode) -> None:
    """Check that a restore fails if the volume's host returns, and that the service keeps its newer rows."""
    admin.power_off(host)
    with admin.start(LOST_VOLUME, "swarmctl volume restore data", reply="y") as restore:
        with pause_restore(target):
            host.start()
            database.check(host)
        _, errors = restore.communicate(timeout=scaled(COMMAND_S))
    assert restore.returncode == 1, errors
    assert "the restore of data was canceled" in errors
    database.check(host)
    task = database.wait_for_server(host)
    admin.swarmctl("service", "update", "--force", "db")
    assert database.wait_for_server(host) != task
    database.check(host)


def interrupt_restore(admin: Admin, host: SwarmNode, target: SwarmNode) -> None:
    """Press Ctrl-C while a restore copies the data."""
    admin.power_off(host)
    with admin.start(LOST_VOLUME, "swarmctl volume restore data", reply="y") as restore, pause_restore(target):
        restore.send_signal(signal.SIGINT)
        _, errors = restore.communicate(timeout=scaled(COMMAND_S))
    assert restore.returncode != 0
    assert "stopped waiting" in errors


@needs_packages
def test_recovery_guide_fixes_duplicate_identity_and_handles_interrupted_restores(tmp_path: Path) -> None:
    """The two procedures share a test because each ends with a long wait: for the status, and for the job's removal."""
    with follow_guide(tmp_path, IDENTITY_SECTIONS) as admin:
        manager, original = admin.create_cluster("n1"), admin.join("n2")
        clone = admin.swarm.node("n3")
        original.stop()
        copy_directory(original.state_dir, clone.state_dir)
        original.start()
        database = start_database(admin, original, "node.role==worker")

        clone.start(wait=False)
        admin.wait_for_output("Two machines", "node", "ls")
        database.check(original)
        admin.run(FAILED_NODE, "swarmctl cluster join-token")
        admin.follow(DUPLICATE, 1, clone)
        admin.wait_for_output(" n2 ", "node", "ls")  # until the original reconnects, its node has the clone's name
        admin.wait_for_state(clone, "Ready")
        admin.wait_for_output("1/1", "service", "ls")
        assert clone.status().node_id != original.status().node_id
        database.check(original)

        admin.swarmctl("volume", "mv", "data", clone.name)
        database.check(clone)
        backed_up = back_up(admin, database, manager)
        database.check(clone)
        return_during_restore(admin, database, clone, original)
        interrupt_restore(admin, clone, original)
        database.acknowledged = backed_up
        database.check(original)

        with manager.client() as client:
            wait_until(lambda: all(each.name != "restore-data" for each in client.services.list()), "the job is gone")
        admin.wait_for_state(original, "Ready")
        database.check(original)
        assert database.count_empty_starts() == 1


def wait_for_managers(admin: Admin, *managers: SwarmNode) -> None:
    """Wait until these nodes are the only managers, and all of them are reachable and have caught up."""
    found: dict[str, str] = {}

    def are_healthy() -> bool:
        found.clear()
        try:
            with admin.manager.client() as client:
                nodes = [each for each in client.nodes.list() if each.manager_status]
        except SwarmError:
            return False
        found.update({each.description.hostname: format_manager_status(each) for each in nodes})
        return found.keys() == {each.name for each in managers} and set(found.values()) <= {"Leader", "Reachable"}

    wait_until(are_healthy, lambda: f"the managers are healthy: {found}")


def recover_stale_manager(admin: Admin, stale: SwarmNode, *others: SwarmNode) -> None:
    """Restore a manager from a snapshot in each way that the guide describes, and check that no write is lost."""
    snapshot = admin.directory / "snapshot"
    stale.stop()
    copy_directory(stale.state_dir, snapshot)
    stale.start()
    for variant in ("others-running", "others-stopped", "store-moved"):
        wait_for_managers(admin, stale, *others)
        admin.swarmctl("node", "update", "--label-add", f"written={variant}", stale.name)
        stopped = others if variant == "others-stopped" else ()
        for node in (stale, *stopped):
            node.stop()
        restore_directory(stale, snapshot)
        if variant == "store-moved":
            admin.run(STALE_MANAGER, "mv", stale)
        for node in (stale, *stopped):
            node.start(wait=False)
        for node in (stale, *stopped):
            node.wait_ready()
        admin.wait_for_output(f"written={variant}", "node", "inspect", stale.name)
    wait_for_managers(admin, stale, *others)


def corrupt_store(node: SwarmNode) -> None:
    """Overwrite bytes near the start of the Raft log, where the damage can't be mistaken for an unfinished write."""
    log = max((each for each in (node.state_dir / "raft").rglob("*") if each.is_file()), key=lambda f: f.stat().st_size)
    with log.open("r+b") as file:
        file.seek(500)
        file.write(b"damage" * 10)


@needs_packages
def test_recovery_guide_recovers_managers_and_quorum(tmp_path: Path) -> None:
    with follow_guide(tmp_path, RAFT_SECTIONS) as admin:
        first, host, third = admin.create_cluster("n1"), admin.join("n2", "manager"), admin.join("n3", "manager")
        database = start_database(admin, host, "node.hostname==n2")
        tasks = database.list_tasks()

        recover_stale_manager(admin, third, first, host)
        database.check(host)

        corrupt_store(host)
        verify, *repair = list_blocks(CORRUPT_STORE)[0]
        admin.run(CORRUPT_STORE, verify, host, code=ExitCode.STORE_DAMAGED)
        for command in repair:
            admin.run(CORRUPT_STORE, command, host)
            database.check(host)
        wait_for_managers(admin, first, host, third)

        admin.power_off(third)
        fourth = admin.swarm.node("n4")
        admin.follow(FAILED_NODE, 1, fourth, {"NODE": third.name, "worker": "manager"})
        wait_for_managers(admin, first, host, fourth)
        database.check(host)

        # n2 misses the last write, and n4 is lost with its disk.
        host.stop()
        admin.swarm.leader()
        admin.swarmctl("node", "update", "--label-add", "written=last", first.name)
        admin.wait_for_output("written=last", "node", "inspect", first.name)
        fourth.kill()
        recover = ("raft", "recover", "--state-dir", str(first.state_dir))
        wait_until(lambda: run_supervisor(*recover).returncode == 0, "n1 has detected the lost quorum")
        database.check(host)
        admin.run(LOST_QUORUM, "supervisor raft status", host)
        advice = admin.run(LOST_QUORUM, "supervisor raft recover", first)
        assert f"Recover from {first.status().node_id}" in advice
        admin.run(LOST_QUORUM, "supervisor down", first)
        admin.run(LOST_QUORUM, "supervisor up", first)
        wait_for_managers(admin, first)
        admin.follow(LOST_QUORUM, 3, host)
        wait_for_managers(admin, first, host)
        assert "written=last" in host.swarmctl("node", "inspect", first.name)
        admin.wait_for_state(host, "Ready")
        database.check(host)
        assert database.list_tasks() == tasks, "the task must keep running through every procedure"


def recover_from_directory_copy(admin: Admin, database: Database, host: SwarmNode) -> SwarmNode:
    """Lose all managers, recover from the copy of a follower's state directory, and return that manager."""
    leader, follower = admin.manager, admin.join("n5", "manager")
    wait_for_managers(admin, leader, follower)
    follower.stop()
    copy_directory(follower.state_dir, admin.directory / "copy")
    follower.start()
    admin.swarm.leader()
    for node in (leader, follower):
        node.kill()
    database.check(host)
    restore_directory(follower, admin.directory / "copy")
    admin.manager = follower.start(find_command(LOST_MANAGERS, "--force-new-cluster"))
    wait_for_managers(admin, follower)
    admin.wait_for_state(host, "Ready")
    database.check(host)
    return follower


def wait_for_backup_store(admin: Admin) -> None:
    with admin.manager.client() as client:
        [store] = [each.name for each in client.services.list() if each.name.startswith("backups-")]
        wait_until(
            lambda: any(task.status.state is TaskState.RUNNING for task in client.services.tasks(store)),
            "the backup store runs",
        )


def abandon_lost_host(admin: Admin, database: Database, lost: SwarmNode) -> None:
    """Start a database of a restored cluster with an empty volume, and remove its former node."""
    check_waits(admin, database, f"swarmctl volume rm --force --node {lost.name} {database.volume}")
    assert database.count_empty_starts() == 1
    admin.run(LOST_VOLUME, "swarmctl volume rm", lost, {"data": database.volume})
    database.acknowledged = []
    database.initialize(admin.manager)
    listing = admin.run(LOST_MANAGERS, "swarmctl node ls --all").splitlines()
    [node_id] = (line.split()[0] for line in listing if "Not rejoined" in line and lost.name in line.split())
    admin.run(LOST_MANAGERS, "swarmctl node rm", values={"ID": node_id})


@needs_packages
def test_recovery_guide_recovers_from_loss_of_all_managers(tmp_path: Path) -> None:
    with follow_guide(tmp_path, CLUSTER_SECTIONS) as admin:
        admin.create_cluster("n1")
        old_host = admin.join("n2")
        database = start_database(admin, old_host, "node.role==worker")
        manager = recover_from_directory_copy(admin, database, old_host)

        # The lost manager may have had a newer copy of any volume, so each database needs a command of step 3.
        restored = start_database(admin, manager, "node.role==manager", "restored", "restored-data")
        emptied = start_database(admin, manager, "node.role==manager", "emptied", "emptied-data")
        moved = start_database(admin, old_host, "node.hostname!=n5", "moved", "moved-data")
        host = admin.join("n3")
        admin.swarmctl("volume", "mv", "data", host.name)
        backed_up = back_up(admin, restored, old_host)
        restored.check(manager)
        (tmp_path / "passphrase").write_text("correct horse\n")
        admin.swarmctl("backup", "create", "--passphrase-file", f"{tmp_path}/passphrase", f"{tmp_path}/swarm.backup")
        admin.swarmctl("volume", "mv", moved.volume, host.name)
        moved.check(host)
        manager.kill()
        database.check(host)

        new = admin.manager = admin.swarm.node("n6")
        admin.follow(LOST_MANAGERS, 1, new, {"PASSPHRASE_FILE": "passphrase"})
        admin.wait_for_output("join n3 to this cluster", "why", "db")
        tasks = database.list_tasks() | moved.list_tasks()
        database.check(host)  # the old task is still the only one

        admin.follow(LOST_MANAGERS, 2, old_host)
        wait_for_backup_store(admin)
        database.check(host)
        moved.check(host)
        assert database.list_tasks() | moved.list_tasks() == tasks, "no task may start on an old copy"

        admin.follow(LOST_MANAGERS, 2, host)
        for each in (database, moved):
            check_waits(admin, each, f"swarmctl volume pin {each.volume} n3")
            admin.run(LOST_VOLUME, "swarmctl volume pin", host, {"data": each.volume})
            each.check(host)

        # The hosts share their ports, so the store is reachable only after the last host has left the old cluster.
        wait_for_backup_store(admin)
        admin.run(LOST_VOLUME, "swarmctl volume restore", values={"data": restored.volume}, reply="y")
        restored.acknowledged = backed_up
        restored.check(new)

        abandon_lost_host(admin, emptied, manager)
        assert [each.count_empty_starts() for each in (database, restored, moved, emptied)] == [1, 1, 1, 2]
        database.check(host)


@needs_packages
def test_recovery_guide_recovers_single_host_that_lost_its_raft_store(tmp_path: Path) -> None:
    with follow_guide(tmp_path, SINGLE_HOST_SECTIONS) as admin:
        host = admin.create_cluster("n1")
        database = start_database(admin, host, "node.role==manager")
        (tmp_path / "passphrase").write_text("correct horse\n")
        admin.swarmctl("backup", "create", "--passphrase-file", f"{tmp_path}/passphrase", f"{tmp_path}/swarm.backup")
        database.check(host)  # this row is newer than the backup
        host.stop()
        shutil.rmtree(host.state_dir / "raft")
        host.start(wait=False)
        assert host.wait_exit() == ExitCode.STORE_DAMAGED

        admin.follow(LOST_STORE, 1, host, {"PASSPHRASE_FILE": "passphrase"})
        database.check(host)
        assert database.count_empty_starts() == 1


def leave_safe_mode(admin: Admin) -> None:
    create_harmful_service(admin.manager, "crash")
    wait_for_safe_mode([admin.manager])
    assert "`swarmctl service rm harmful`" in admin.follow(SAFE_MODE, 1)
    assert "harmful" in admin.follow(SAFE_MODE, 2)
    admin.follow(SAFE_MODE, 3)
    assert BUG_LABEL in (admin.directory / "harmful.json").read_text()
    wait_until(lambda: "safe mode" not in admin.follow(SAFE_MODE, 1), "safe mode has ended")


def recover_and_rotate_unlock_key(admin: Admin) -> None:
    admin.swarmctl("cluster", "update", "--autolock")
    wait_for_autolock(admin.manager.state_dir)
    key = admin.run(UNLOCK_KEY, "swarmctl cluster unlock-key").split()[0]
    admin.manager.stop()
    admin.manager.start("--unlock-key", key)
    admin.swarmctl("cluster", "unlock-key", "--rotate")
    assert admin.run(UNLOCK_KEY, "swarmctl cluster unlock-key").split()[0] != key


@needs_packages
@pytest.mark.crashes("ZeroDivisionError")
def test_recovery_guide_handles_safe_mode_missing_directory_and_leaks(tmp_path: Path) -> None:
    with follow_guide(tmp_path, REPAIR_SECTIONS) as admin:
        manager = admin.create_cluster("n1", copy_with_bugs(tmp_path / "bugs"))
        host, leaked = admin.join("n2"), admin.join("n3")
        (tmp_path / "password").write_text("leaked")
        admin.swarmctl("secret", "create", "password", f"{tmp_path}/password")
        database = Database(admin)
        database.create("node.hostname==n2", "--secret", "password")
        database.initialize(host)
        tasks = database.list_tasks()
        assert host.name in admin.run(DIAGNOSIS, "swarmctl node ls")

        leave_safe_mode(admin)
        admin.wait_for_state(host, "Ready")
        database.check(host)
        assert database.list_tasks() == tasks, "the task must keep running in safe mode"

        unmounted = host.state_dir.rename(host.state_dir.with_name("unmounted"))
        assert host.wait_exit() == ExitCode.STORE_DAMAGED
        database.check(host)
        unmounted.rename(host.state_dir)
        host.start()
        admin.wait_for_state(host, "Ready")
        database.check(host)

        tokens = {admin.swarm.token(role, manager) for role in ("worker", "manager")}
        admin.swarmctl("cluster", "update", "--rotate-join-token", "worker", "--rotate-join-token", "manager")
        assert tokens.isdisjoint(admin.swarm.token(role, manager) for role in ("worker", "manager"))
        (tmp_path / "password").write_text("rotated")
        admin.swarmctl("secret", "rotate", "password", f"{tmp_path}/password")
        admin.wait_for_output("rotated", "exec", "db", "sh", "-c", 'cat "$SWARMBUS_SECRETS_DIR/password"')
        database.check(host)
        admin.swarmctl("node", "rm", "--force", leaked.name)
        assert leaked.wait_exit() != 0
        assert "db" in admin.swarmctl("history", "db")

        recover_and_rotate_unlock_key(admin)
        database.check(host)
        assert database.count_empty_starts() == 1
