"""The state directory: its layout, its file modes, and the lock that excludes a second supervisor.

<state>/            0700
  .lock             held by the running supervisor
  left-cluster             written by ``supervisor leave``, and removed by the next node
  state.json        0600   the known managers and the mesh port
  options.json      0600   the options that the node remembers
  certificates/     0755   swarm-root-ca.crt, swarm-node.crt, swarm-node.key (0600)
  raft/             0700   the store of a manager
  raft.old*/        0700   stores that a forced new cluster replaced
  metrics/          0700   the metrics history of a manager
  worker/           0700   the agent's tasks
  run/              0700   sockets of the node's processes

``<state>/`` and ``worker/`` have mode 0710 once the agent has given them to the group of its tasks.
"""

from __future__ import annotations

import errno
import os
import shutil
from itertools import count
from pathlib import Path

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.lifecycle.exit_codes import ExitCode, exit_code_from_error
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.files import REAL_DISK, FileLock, make_directory, remove_path, sync_directory, write_atomic
from swarmbus.kit.runtime.host.former_node_ids import FORMER_IDS, VOLUME_RECORDS, record_former_node_id
from swarmbus.kit.runtime.host.ownership import find_ownership_problem
from swarmbus.kit.runtime.log import Log
from swarmbus.supervisor.shell.stored_options import OPTIONS_FILE

DIRECTORIES = (("certificates", 0o755), ("raft", 0o700), ("worker", 0o700), ("run", 0o700))

DRIVERS = ("volume-drivers", "secret-drivers", "dns-drivers")
"""The directories in which the user installs driver executables for the node to run."""

LINEAGE, SUPERSEDED = "lineage", "superseded"
"""The files in ``raft/`` that identify the last forced new cluster, and record that one was forced without this manager."""

VOLUMES = "volumes"
"""The subdirectory of ``worker/`` that holds the data of named volumes."""


class DiskUnavailable(FailedPrecondition):
    """The disk is full or failing. This may be temporary, so the service manager should retry."""


class Layout:
    """One state directory, locked from ``claim`` to ``release``."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.certificates = state_dir / "certificates"
        self.run_dir = state_dir / "run"
        self.state_file = state_dir / "state.json"
        self.left_marker = state_dir / "left-cluster"
        self._raft = state_dir / "raft"
        self._partial_copy = state_dir / ".half-raft.old"
        self._metrics = state_dir / "metrics"
        self._created = False
        self._created_run = False
        self._claimed = False
        self._lock = FileLock(state_dir / ".lock", "a supervisor")
        self._log = Log("layout")

    def claim(self, sockets: tuple[str, ...] = ()) -> None:
        """Create and lock the directory. Raises FailedPrecondition if it is in use, unwritable, or writable by other
        users.

        The directories of ``sockets`` get the same ownership check.
        """
        try:
            self._check_owner(tuple(Path(each).parent for each in sockets))
            self._created = not self.state_dir.exists()
            self._created_run = not self.run_dir.exists()
            make_directory(self.state_dir)
            self._lock.acquire()
            self._claimed = True
            for name, mode in DIRECTORIES:
                make_directory(self.state_dir / name, mode=mode)
        except OSError as error:
            own = "; start the node as root, or use a directory that you own: --state-dir ~/.local/state/swarmbus"
            hint = own if isinstance(error, PermissionError) else ""
            reason = f"cannot use the state directory {self.state_dir}: {error.strerror}{hint}"
            is_disk = exit_code_from_error(error) is ExitCode.DISK_FULL
            raise (DiskUnavailable if is_disk else FailedPrecondition)(reason) from None

    def _check_owner(self, others: tuple[Path, ...]) -> None:
        """Reject a state directory in which another user could have planted keys, a store, or executables.

        If only a parent directory is writable by others, a new node is rejected too. An existing node only logs an
        error, so that an old misconfiguration doesn't break an upgrade.
        """
        self._make_private()
        trusted = [self.state_dir / name for name in ("", *dict(DIRECTORIES), *DRIVERS)]
        trusted += [*(self.state_dir / name).glob("*") for name in DRIVERS]
        inside = {find_ownership_problem(path, below=self.state_dir) for path in trusted}
        above = {find_ownership_problem(path, is_shared=True) for path in (self.state_dir.parent, *others)}
        is_node = (self.certificates / "swarm-node.crt").exists()
        for why in sorted((inside if is_node else inside | above) - {""}):
            raise FailedPrecondition(f"the node's files are not safe from changes by other users: {why}")
        for why in sorted(above - {""}):
            self._log.error("other users can replace this node's files", cause=why)

    def _make_private(self) -> None:
        """Make the state directory private if another user owns it or can write to it, provided that it contains none
        of their files.

        Container engines mount directories with such open permissions.
        """
        uid = os.geteuid()
        if not self.state_dir.is_dir():
            return
        found = self.state_dir.stat()
        is_open = found.st_mode & 0o022 or (uid == 0 and found.st_uid != 0)
        if is_open and all(entry.lstat().st_uid in {0, uid} for entry in self.state_dir.iterdir()):
            if found.st_uid != uid:
                os.chown(self.state_dir, uid, -1)
            self.state_dir.chmod(0o700)

    def exists(self) -> bool:
        """Return whether the claimed directory still exists. If that can't be checked, assume that it does."""
        try:
            (self.state_dir / ".lock").stat()
        except OSError as error:
            return not isinstance(error, FileNotFoundError)
        return True

    def has_store(self) -> bool:
        # Ignore lost+found, which every new file system has.
        return any(path.name != "lost+found" for path in self._raft.iterdir())

    @property
    def raft_data_key_path(self) -> Path:
        return self._raft / "data.key"

    def rearm_force_new_cluster(self) -> None:
        """Remove the marker with which raft ignores a ``--force-new-cluster`` that a user has left in a configuration."""
        (self._raft / "forced").unlink(missing_ok=True)

    def clear_store(self, lineage: str | None) -> None:
        """Empty ``raft/`` and remove ``metrics/``. ``lineage`` is from the cluster that demoted this node.

        A store of another lineage may have the only copy of some writes, so it moves to ``raft.old``.
        """
        shutil.rmtree(self._partial_copy, ignore_errors=True)
        if self._raft.is_dir() and self.has_store():
            if self._read_lineage() != lineage or (self._raft / SUPERSEDED).exists():
                self._copy_store_aside()
            # Without its lineage, the rest of a store would be kept after a crash.
            for path in sorted(self._raft.iterdir(), key=lambda each: each.name == LINEAGE):
                _remove_path(path)
        shutil.rmtree(self._metrics, ignore_errors=True)

    def list_old_stores(self) -> list[Path]:
        return sorted(self.state_dir.glob("raft.old*"))

    def _read_lineage(self) -> str:
        path = self._raft / LINEAGE
        return path.read_text(errors="replace") if path.exists() else ""

    def _copy_store_aside(self) -> None:
        """Copy the store to an unused name. ``raft/`` may be a mount point, so it isn't renamed."""
        names = (self.state_dir / (f"raft.old.{number}" if number else "raft.old") for number in count())
        target, partial = next(path for path in names if not path.exists()), self._partial_copy
        shutil.copytree(self._raft, partial, ignore=shutil.ignore_patterns("lost+found"))
        for path in (*partial.rglob("*"), partial):
            (sync_directory if path.is_dir() else REAL_DISK.sync_existing_file)(path)
        partial.rename(target)
        sync_directory(self.state_dir)
        self._log.info("old Raft store kept", path=str(target))

    def clear_stopped_store(self, lineage: str | None) -> None:
        """Like ``clear_store``, from another process. Raises FailedPrecondition if the node is running."""
        with self._lock:
            self.clear_store(lineage)

    def release(self) -> None:
        """Release the lock for the next supervisor. Idempotent."""
        self._lock.release()

    def remove_node_state(self, former_id: NodeId | None = None) -> None:
        """Remove the node's state except for the data of volumes.

        With ``former_id``, also leave the files by which a restored cluster recognizes this host, the images
        of stacks, and the node's options. Raises FailedPrecondition if the node is running.
        """
        with self._lock:
            worker, retained = self.state_dir / "worker", {VOLUMES}
            # Write the marker first, so that no crash leaves a directory that looks new.
            write_atomic(self.left_marker, b"")
            if any(worker.glob("cluster-volumes/*/*/*")):  # A cluster volume's data is still mounted there.
                retained.add("cluster-volumes")
            if former_id is not None:
                record_former_node_id(worker, former_id)
                retained |= {FORMER_IDS, VOLUME_RECORDS, "stack-images"}
            else:
                (self.state_dir / OPTIONS_FILE).unlink(missing_ok=True)
            for path in (
                *worker.glob("*"),
                self._raft,
                self._partial_copy,
                self._metrics,
                self.run_dir,
                self.state_file,
                self.certificates,
            ):
                if path.exists() and not (path.parent == worker and path.name in retained):
                    _remove_path(path)
            _remove_directory_if_empty(worker)

    def undo_claim(self) -> None:
        """Undo ``claim`` after a failed first start. Empty directories are removed, and existing files are kept."""
        if not self._claimed:
            return
        if self._created_run:
            shutil.rmtree(self.run_dir, ignore_errors=True)
        for name, _ in DIRECTORIES:
            _remove_directory_if_empty(self.state_dir / name)
        if self._created and {path.name for path in self.state_dir.iterdir()} == {".lock"}:
            (self.state_dir / ".lock").unlink()
            self.state_dir.rmdir()


def _remove_path(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        _delete_directory_contents(path)
        _remove_directory_if_empty(path)
    else:
        path.unlink()


def _delete_directory_contents(directory: Path) -> None:
    for path in directory.iterdir():
        remove_path(path)


def _remove_directory_if_empty(path: Path) -> None:
    """Remove a directory if it is empty and isn't a mount point."""
    if path.is_dir() and not any(path.iterdir()):
        try:
            path.rmdir()
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
