"""Backs volumes up from one node to another, with their tasks running or stopped, and checks that every outcome is
reported.
"""

from __future__ import annotations

import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.support.nodes.remedies import run_on_terminal
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.oracles.invariant_writers import build_writer_command, check_copy, wait_for_writer
from tests.support.third_party.restic_repository import use_cheap_keys
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(900),
    pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed"),
    pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed"),
]
WRITER = "trap 'echo ends >> /data/log; exit' TERM; echo begins >> /data/log; sleep 100000 & wait"


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SwarmNode, SwarmNode]]:
    """A manager, and a worker that runs a service and stores its volume."""
    directory = tmp_path_factory.mktemp("swarm")
    with Swarm(directory, use_cheap_keys(directory)) as cluster:
        manager, worker = cluster.start("n1"), cluster.join("n2")
        arguments = ("--isolation", "sandbox", "--constraint", "node.hostname==n2", "--driver", "process")
        mount = ("--mount", "type=volume,source=data,target=/data")
        manager.swarmctl("service", "create", "--name", "db", *arguments, *mount, "--", "sh", "-c", WRITER)
        log = worker.state_dir / "worker/volumes/data/log"
        wait_until(lambda: log.exists() and log.read_text(), "the task has written to its volume")
        manager.swarmctl("volume", "pin", "--force", "data", "n2")
        yield manager, worker


def back_up(node: SwarmNode, *arguments: str) -> str:
    """Back up the volume with swarmctl and wait. The timeout is long because restic is slow on a busy host."""
    done = run_swarmctl("-s", node.control_socket, "volume", "backup", "data", *arguments, timeout_s=120.0)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def restore(node: SwarmNode, *arguments: str) -> str:
    """Restore the volume with swarmctl."""
    done = run_swarmctl("-s", node.control_socket, "volume", "restore", "data", *arguments, timeout_s=120.0)
    assert done.returncode == 0, done.stderr
    return done.stdout


def log_of(worker: SwarmNode) -> list[str]:
    return (worker.state_dir / "worker" / "volumes" / "data" / "log").read_text().split()


def restored(node: SwarmNode, backups: Path, into: Path) -> Path:
    """Restore the newest backup directly with restic, as a user would after losing the cluster."""
    key = into.with_name("key")
    key.write_text(node.swarmctl("volume", "key"))
    arguments = ("restic", "-q", "--no-cache", "-r", str(backups / "data"), "-p", str(key), "restore", "latest")
    subprocess.run([*arguments, "--target", str(into)], check=True, capture_output=True)
    return into / "data"


def test_backup_to_another_node_runs_before_and_after_hooks(swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    manager, worker = swarm
    backups = tmp_path / "backups"
    hooks = ("--before", "echo dumped > /data/dump", "--after", "rm /data/dump")
    output = back_up(manager, "--to", f"n1:{backups}", *hooks)
    assert "data: backed up" in output
    assert "run `swarmctl volume key` and store the key" in output
    assert not (worker.state_dir / "worker" / "volumes" / "data" / "dump").exists()
    assert (restored(manager, backups, tmp_path / "back") / "dump").read_text() == "dumped\n"
    assert "volume key" not in back_up(manager)
    assert len(manager.swarmctl("volume", "backups", "-q", "data").split()) == 2
    assert log_of(worker) == ["begins"], "the task must keep running"


def test_backup_pauses_writer_once_and_prints_command_for_another_pause(
    swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    manager, worker = swarm
    options = ("--mount", "type=volume,source=pages,target=/data", "--constraint", "node.hostname==n2")
    writer = build_writer_command("pages", "/data", interval_s=0.0)
    manager.swarmctl(
        "service", "create", "--name", "pages", "--driver", "process", "--isolation", "sandbox", *options, "--", *writer
    )
    wait_for_writer(worker.state_dir / "worker/volumes/pages")
    manager.swarmctl("volume", "backup", "pages", "--to", f"n1:{tmp_path}/backups")
    [remedy] = re.findall(r"`swarmctl (.+)`", manager.swarmctl("volume", "backup", "pages", code=1))
    assert "(inconsistent)" in manager.swarmctl("volume", "ls")
    manager.swarmctl(*shlex.split(remedy))
    assert len(manager.swarmctl("service", "ps", "-q", "pages").split()) == 1
    manager.swarmctl("service", "rm", "pages")
    manager.swarmctl("volume", "restore", "pages", "--as", "pages-2", "--node", "n1")
    check_copy("pages", manager.state_dir / "worker/volumes/pages-2")


def test_backup_follows_volume_symlink_to_another_disk(swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    manager, worker = swarm
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk" / "rows").write_text("precious")
    (worker.state_dir / "worker" / "volumes" / "linked").symlink_to(tmp_path / "disk")
    options = ("--constraint", "node.hostname==n2", "--mount", "type=volume,source=linked,target=/data,readonly")
    manager.swarmctl("service", "create", "--name", "linked", "--driver", "process", *options, "--", "sleep", "9999")
    manager.swarmctl("volume", "backup", "linked", "--to", f"n1:{tmp_path}/backups")
    manager.swarmctl("volume", "restore", "linked", "--as", "linked-2", "--node", "n1")
    assert (manager.state_dir / "worker" / "volumes" / "linked-2" / "rows").read_text() == "precious"


def test_backup_with_stop_flag_stops_tasks_and_restarts_them_afterward(
    swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    manager, worker = swarm
    before = log_of(worker)
    backups = tmp_path / "backups"
    back_up(manager, "--to", f"n1:{backups}", "--stop", "--before", "", "--after", "")
    wait_until(lambda: log_of(worker) == [*before, "ends", "begins"], "the task runs again")
    assert (restored(manager, backups, tmp_path / "back") / "log").read_text().split() == [*before, "ends"]


def test_backup_with_stop_flag_fails_when_service_does_not_start_again(
    swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    manager, _ = swarm
    options = ("--mount", "type=volume,source=once,target=/data", "--restart-condition", "none", "--driver", "process")
    manager.swarmctl(
        "service",
        "create",
        "--name",
        "once",
        *options,
        "--",
        "sh",
        "-c",
        "mkdir {{.Task.Volume}}/lock && exec sleep 9999",
    )
    wait_until(lambda: any((each.state_dir / "worker/volumes/once/lock").exists() for each in swarm), "the task starts")
    output = manager.swarmctl("volume", "backup", "once", "--to", f"n1:{tmp_path}/backups", "--stop", code=1)
    assert "once was backed up, but once did not start again" in output
    manager.swarmctl("service", "rm", "once")


def test_failed_backup_is_not_listed_and_task_keeps_running(swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path) -> None:
    manager, worker = swarm
    back_up(manager, "--to", f"n1:{tmp_path}/backups", "--no-stop")
    known = manager.swarmctl("volume", "backups", "-q", "data")
    hooks = ("--before", "touch /data/busy; echo no room; exit 3", "--after", "rm /data/busy")
    manager.swarmctl("volume", "backup", "-d", "data", "--to", f"n1:{tmp_path}/backups", *hooks)
    wait_until(
        lambda: "exited with code 3" in manager.swarmctl("service", "ps", "--no-trunc", "backup-data"),
        "`service ps` shows the exit code",
    )
    assert "no room" in manager.swarmctl("service", "ps", "--no-trunc", "backup-data")
    wait_until(lambda: not (worker.state_dir / "worker/volumes/data/busy").exists(), "the `after` hook has run")
    assert manager.swarmctl("volume", "backups", "-q", "data") == known


def test_post_backup_hook_runs_even_when_agent_dies_during_backup(
    swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    manager, worker = swarm
    busy = worker.state_dir / "worker/volumes/data/busy"
    hooks = ("--before", "touch /data/busy; sleep 5", "--after", "rm -f /data/busy")
    manager.swarmctl("volume", "backup", "-d", "data", "--to", f"n1:{tmp_path}/backups", *hooks)
    wait_until(busy.exists, "the backup has started")
    worker.kill_process("agent")
    wait_until(lambda: not busy.exists(), "the `after` hook has run", timeout_s=120.0)


def test_restore_creates_new_volume_and_never_overwrites_existing_one(
    swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    manager, worker = swarm
    back_up(manager, "--to", f"n1:{tmp_path}/backups", "--before", "", "--after", "")
    [*_, newest] = manager.swarmctl("volume", "backups", "-q", "data").split()
    output = restore(manager, "--as", "data-2", "--node", "n1", "--at", newest, "--verify")
    assert f"(snapshot {newest}) is on n1" in output
    assert (manager.state_dir / "worker/volumes/data-2/log").read_text().split() == log_of(worker)
    assert "never overwrites" in manager.swarmctl("volume", "restore", "data", code=1)
    assert "never overwrites" in manager.swarmctl("volume", "restore", "data", "--as", "data-2", code=1)
    assert "no backup of data at or before 1999" in manager.swarmctl(
        "volume", "restore", "data", "--as", "x", "--at", "1999", code=1
    )


def run_restore_test(node: SwarmNode, *arguments: str) -> tuple[int, str]:
    done = run_swarmctl("-s", node.control_socket, "volume", "test-restore", "data", *arguments, timeout_s=200.0)
    return done.returncode, done.stdout + done.stderr


def test_test_restore_command_runs_service_on_restored_backup_and_detects_corruption(
    swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    manager, worker = swarm
    log, backups = log_of(worker), tmp_path / "backups"
    back_up(manager, "--to", f"n1:{backups}")
    for name in ("drill-data", "restore-drill-data"):  # a user's services, which no restore test may touch
        manager.swarmctl("service", "create", "-d", "--name", name, "--replicas", "0", "--driver", "fake", "unused")
    known = manager.swarmctl("service", "ls", "-q"), manager.swarmctl("volume", "ls", "-q")
    code, output = run_restore_test(manager, "--force", "--check", "grep -c begins /data/log")
    assert code == 0, output
    assert "restored on n2" in output
    assert "the check passed" in output
    code, output = run_restore_test(manager, "--check", "echo no such table; false")
    assert code == 1
    assert "the restore test's check command exited with code 1: no such table" in output
    for pack in (backups / "data" / "data").glob("*/*"):
        content = bytearray(pack.read_bytes())
        content[len(content) // 3] ^= 1
        pack.write_bytes(content)
    code, output = run_restore_test(manager, "--read-all")
    assert code == 1
    assert "the backup repository is damaged" in output
    assert (manager.swarmctl("service", "ls", "-q"), manager.swarmctl("volume", "ls", "-q")) == known
    assert "bad: " in manager.swarmctl("service", "inspect", "backup-data", "--format", "{{json .Spec.Labels}}")
    assert log_of(worker) == log, "the restore test must not affect the service"


def test_branch_follows_move_and_rollback_is_resolved_by_printed_commands(
    swarm: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    manager, worker = swarm
    mount = ("--mount", "type=volume,source=notes,target=/data", "--driver", "process")
    manager.swarmctl("service", "create", "--name", "notes", *mount, "--", "sleep", "9999")
    source, target = (each.state_dir / "worker/volumes/notes" for each in (manager, worker))
    source, target, node = (source, target, "n2") if source.exists() else (target, source, "n1")
    (source / "rows").write_text("old")
    manager.swarmctl("volume", "backup", "notes", "--to", f"n1:{tmp_path}/backups")
    shutil.copytree(source, tmp_path / "disk")
    manager.swarmctl("volume", "mv", "notes", node)
    (target / "rows").write_text("new")
    manager.swarmctl("volume", "backup", "notes")
    assert "another branch" not in manager.swarmctl("why")

    shutil.copytree(tmp_path / "disk", target, dirs_exist_ok=True)
    manager.swarmctl("volume", "backup", "notes")
    commands = re.findall(r"`swarmctl (volume \w+ notes --[^`]*)`", manager.swarmctl("why"))
    recover, keep = map(shlex.split, commands)
    assert manager.swarmctl("volume", "restore", "notes", "--as", "unclear", code=1).count("--at ") == 2
    assert manager.swarmctl("volume", "test-restore", "notes", code=1).count("--at ") == 2
    manager.swarmctl(*recover)
    assert [x.read_text() for each in swarm for x in each.state_dir.glob(f"worker/volumes/{recover[-1]}/rows")] == [
        "new"
    ]
    manager.swarmctl(*keep)
    assert not re.search("another branch|restore test of notes", manager.swarmctl("why"))
    manager.swarmctl("service", "rm", "notes", "restore-unclear")


def test_invalid_backup_options_are_rejected_without_changes(swarm: tuple[SwarmNode, SwarmNode]) -> None:
    manager, _ = swarm
    services = manager.swarmctl("service", "ls", "-q")
    invalid = ("--to", "nowhere", "--keep", "7x", "--schedule", "often", "--stop", "--after", "x")
    assert "4 errors" in manager.swarmctl("volume", "backup", "data", *invalid, code=2)
    manager.swarmctl("volume", "backup", "dta", "--to", "n1:/srv/backup", code=3)
    unknown = ("--to", "s3://h/b", "--secret", "AWS_ACCESS_KEY_ID=nas")
    assert "swarmctl secret create nas" in manager.swarmctl("volume", "backup", "data", *unknown, code=2)
    assert manager.swarmctl("service", "ls", "-q") == services


DATABASE = """
import os, signal, sqlite3
database = sqlite3.connect(os.environ["SWARMBUS_VOLUME_DATA"] + "/shop.db")
with database:
    database.execute("create table if not exists orders (id integer primary key)")
    database.execute("insert into orders default values")
signal.pause()
"""
"""Commits one row each time that it starts."""


def orders(node: SwarmNode, volume: str = "data") -> list[int]:
    path = node.state_dir / "worker/volumes" / volume / "shop.db"
    with suppress(sqlite3.OperationalError), closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        return [number for (number,) in database.execute("select id from orders order by id")]
    return []


def test_database_is_restored_after_node_loss_by_following_why_command_suggestions(tmp_path: Path) -> None:
    with Swarm(tmp_path / "swarm", use_cheap_keys(tmp_path)) as cluster:
        manager = cluster.start("n1")
        manager.set_heartbeat()
        mount = ("--mount", "type=volume,source=data,target=/data", "--driver", "process")
        manager.swarmctl("service", "create", "--name", "db", *mount, "--", sys.executable, "-c", DATABASE)
        worker = cluster.join("n2")
        wait_until(lambda: orders(manager) == [1], "the database has data")
        wait_until(lambda: "yes" in manager.swarmctl("volume", "ls"), "the service's volume is pinned")
        manager.swarmctl("volume", "mv", "data", "n2")
        wait_until(lambda: orders(worker) == [1, 2], "the database runs on n2")
        back_up(manager, "--to", f"n1:{tmp_path}/backups")
        worker.kill()
        wait_until(lambda: "(down)" in manager.swarmctl("volume", "ls"), "the node is down", timeout_s=60)
        [command] = set(re.findall(r"`(swarmctl volume restore [^`]*)`", manager.swarmctl("why", "db")))
        assert command == "swarmctl volume restore data"
        assert "no terminal to confirm on" in manager.swarmctl("volume", "restore", "data", code=2)
        assert "An old copy of data is on n1" in run_on_terminal(manager, command, "n")
        assert orders(manager) == [1]

        output = run_on_terminal(manager, command, "y")  # n1 has the old copy, and is the only node that is left
        assert "is on n1" in output
        wait_until(lambda: orders(manager) == [1, 2, 3], "the task runs again with its data", timeout_s=60)
        [old_copy] = re.findall(r"is now the volume (\S+)", output)
        assert orders(manager, old_copy) == [1]
        wait_until(lambda: old_copy in manager.swarmctl("volume", "ls"), "the old copy is listed")
        with manager.client() as client:
            client.services.wait("db")
        assert manager.swarmctl("exec", "db", "echo", "reached") == "reached\n"
