"""Tests that a node never uses state directory contents that other users could have written."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmbus.cli.supervisor import run
from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.log import LogEvent, set_log_sink
from swarmbus.supervisor import settings_reader  # noqa: F401 - imported early, because the user `nobody` may be unable to read the libraries
from swarmbus.supervisor.shell.layout import Layout
from tests.support.hosts.file_ownership import (
    UNPRIVILEGED_UID,
    as_unprivileged_user,
    directory,
    needs_root,
    traversable_dir,
)
from tests.support.hosts.netns import unavailable_reason
from tests.support.waiting import scaled

__all__ = ["traversable_dir"]


def claim(path: Path) -> None:
    layout = Layout(path)
    layout.claim((str(path / "control.sock"),))
    layout.release()


@needs_root
@pytest.mark.parametrize("name", ["volume-drivers", "certificates"])
def test_nonempty_directory_of_other_user_is_rejected(traversable_dir: Path, name: str) -> None:
    state = directory(traversable_dir / "n1", 0o755, UNPRIVILEGED_UID)
    directory(state / name, 0o755, UNPRIVILEGED_UID)
    with pytest.raises(FailedPrecondition, match=f"{state} belongs to nobody: run `chown root {state}` if you trust"):
        claim(state)
    assert os.listdir(state) == [name]


@needs_root
def test_root_takes_ownership_of_empty_state_directory_of_other_user(traversable_dir: Path) -> None:
    state = directory(traversable_dir / "n1", 0o777, UNPRIVILEGED_UID)
    claim(state)
    assert (state.stat().st_uid, state.stat().st_mode & 0o777) == (0, 0o700)


def test_driver_symlinked_from_world_writable_directory_is_rejected(traversable_dir: Path) -> None:
    state, outside = traversable_dir / "n1", directory(traversable_dir / "outside", 0o777)
    claim(state)
    (outside / "nfs").touch()
    directory(state / "volume-drivers", 0o755)
    (state / "volume-drivers" / "nfs").symlink_to(outside / "nfs")
    with pytest.raises(FailedPrecondition, match=f"other users can write to {outside}"):
        claim(state)


def test_world_writable_parent_directory_is_rejected_for_new_node_but_only_logged_otherwise(
    traversable_dir: Path,
) -> None:
    above = directory(traversable_dir / "shared", 0o777)
    with pytest.raises(FailedPrecondition, match=f"other users can write to {above}: run `chmod go-w {above}`"):
        claim(above / "n1")
    assert not (above / "n1").exists()
    above.chmod(0o755)
    claim(above / "n1")
    (above / "n1" / "certificates" / "swarm-node.crt").touch()
    above.chmod(0o777)
    events: list[LogEvent] = []
    set_log_sink(events.append)
    try:
        claim(above / "n1")
    finally:
        set_log_sink(None)
    assert "other users can replace this node's files" in [event.message for event in events]


def test_socket_in_world_writable_directory_is_rejected(traversable_dir: Path) -> None:
    shared = directory(traversable_dir / "shared", 0o777)
    with pytest.raises(FailedPrecondition, match=f"other users can write to {shared}"):
        Layout(traversable_dir / "n1").claim((str(shared / "docker.sock"),))


@needs_root
def test_permission_error_suggests_sudo(traversable_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    state = directory(traversable_dir / "n1", 0o700)
    with (
        as_unprivileged_user(),
        pytest.raises(FailedPrecondition, match="Permission denied; start the node as root, or use a dir"),
    ):
        claim(traversable_dir / "new")
    for arguments in (("status",), ("down",), ("leave",), ("down", "--tasks")):
        with as_unprivileged_user():
            assert run((*arguments, "--state-dir", str(state))) != 0
        assert "only root and the node's own user can control it, so try sudo" in capsys.readouterr().err


@pytest.mark.skipif(unavailable_reason() != "" or shutil.which("unshare") is None, reason="needs namespaces")
def test_full_disk_at_startup_is_transient_error(traversable_dir: Path) -> None:
    (traversable_dir / "n1").mkdir()
    mount_script = 'mount -t tmpfs -o size=64k none n1; touch n1/.lock; cat /dev/zero > n1/logs || exec "$@"'
    node = (sys.executable, "-m", "swarmbus.cli.supervisor", "up", "--state-dir", "n1")
    command = ("unshare", "--mount", "sh", "-c", mount_script, "sh", *node)
    done = subprocess.run(command, cwd=traversable_dir, capture_output=True, text=True, timeout=scaled(30), check=False)
    assert done.returncode == ExitCode.DISK_FULL
    assert "cannot use the state directory" in done.stderr
    assert ": No space left on device" in done.stderr


@pytest.mark.skipif(unavailable_reason() != "" or shutil.which("unshare") is None, reason="needs namespaces")
def test_raft_directory_on_separate_mount_is_emptied_not_removed(traversable_dir: Path) -> None:
    (traversable_dir / "n1" / "raft").mkdir(parents=True)
    script = """
import os, sys
from pathlib import Path
from swarmbus.supervisor.shell.layout import Layout
layout = Layout(Path("n1"))
layout.claim()
Path("n1/raft/lost+found").mkdir()
assert not layout.has_store()
Path("n1/raft/log").touch()
layout.clear_store("")
assert not layout.has_store()
layout.undo_claim()
layout.release()
layout.remove_node_state()
print(sorted(os.listdir("n1")))
"""
    mount_script = 'mount --bind n1/raft n1/raft; exec "$@"'
    command = ("unshare", "--mount", "sh", "-ec", mount_script, "sh", sys.executable, "-c", script)
    done = subprocess.run(command, cwd=traversable_dir, capture_output=True, text=True, timeout=scaled(30), check=False)
    assert done.stdout == "['.lock', 'left-cluster', 'raft']\n", done.stderr


@pytest.mark.parametrize("remove", [lambda layout: layout.clear_store(""), Layout.remove_node_state])
def test_metrics_history_is_removed_by_demotion_and_leave(tmp_path: Path, remove: Callable[[Layout], None]) -> None:
    path = DispatcherSettings(state_dir=tmp_path).metrics_history_path
    for each in (tmp_path / "raft", path.parent):
        each.mkdir()
    path.touch()
    remove(Layout(tmp_path))
    assert not path.parent.exists()


def test_node_is_rejected_in_one_line_when_system_is_not_linux(
    traversable_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr("select.epoll")
    assert run(("up", "--state-dir", str(traversable_dir / "n1"))) == ExitCode.USAGE
    assert re.fullmatch("supervisor: nodes run only on Linux.*\n", capsys.readouterr().err)
    assert not (traversable_dir / "n1").exists()


@pytest.mark.parametrize(
    ("marker", "lineage", "is_kept"),
    [
        ("log", "", False),
        ("lineage", "1/a", False),
        ("log", "1/a", True),
        ("lineage", "1/b", True),
        ("lineage", "", True),
        ("lineage", None, True),
        ("removed", "1/a", True),
        ("superseded", "", True),
    ],
)
def test_demotion_keeps_only_store_that_cluster_may_lack(
    tmp_path: Path, marker: str, lineage: str | None, is_kept: bool
) -> None:
    for name in ("raft", "raft.old", ".half-raft.old"):
        (tmp_path / name).mkdir()
    (tmp_path / "raft" / marker).write_text("1/a")
    Layout(tmp_path).clear_store(lineage)
    assert not any((tmp_path / "raft").iterdir())
    assert not (tmp_path / ".half-raft.old").exists()
    assert (tmp_path / "raft.old.1" / marker).exists() == is_kept


@pytest.mark.parametrize("name", ["certificates", "raft", "worker", "run", "secret-drivers", "dns-drivers"])
def test_existing_node_rejects_world_writable_subdirectory(traversable_dir: Path, name: str) -> None:
    state = traversable_dir / "n1"
    claim(state)
    (state / "certificates" / "swarm-node.crt").touch()
    (state / name).mkdir(exist_ok=True)
    (state / name).chmod(0o777)
    state.chmod(0o755)
    with pytest.raises(FailedPrecondition, match=f"other users can write to {state / name}"):
        claim(state)


def test_failed_start_and_leaving_keep_data_and_leaving_removes_keys(traversable_dir: Path) -> None:
    state, volumes = traversable_dir / "n1", ("worker/volumes/data/table", "worker/cluster-volumes/v1/published/table")
    retained = {*volumes, "worker/volumes.json", "worker/stack-images/layer", "raft.old/log", "linked/table"}
    removed = {"raft/data.key", "certificates/swarm-node.key", "worker/tasks/t1/secret", ".half-raft.old/data.key"}
    layout = Layout(state)
    layout.claim()
    for name in retained | removed:
        (state / name).parent.mkdir(parents=True, exist_ok=True)
        (state / name).touch()
    (state / "worker" / "link").symlink_to(state / "linked")
    layout.undo_claim()
    for remove in (Layout(state).remove_node_state, lambda: Layout(state).clear_stopped_store("")):
        with pytest.raises(FailedPrecondition, match="already running"):
            remove()
    layout.release()
    assert all((state / name).exists() for name in retained | removed)
    layout.remove_node_state(NodeId("former"))
    assert {name for name in retained | removed if (state / name).exists()} == retained
    assert (state / "worker" / "former-node-ids").read_text() == "former\n"
    layout.remove_node_state()
    assert all((state / name).exists() for name in volumes)
