"""Tests a restore of the newest base backup and all WAL, in a directory outside the archive.

Invariants:

- The test runs no code of the application as the superuser. ``pg_amcheck`` reads the pages of tables and indexes
  directly, through functions in ``pg_catalog``, where the application can't add an overload.
- If the kernel has Landlock, the test's server can't write to the archive.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from swarmbus.features.databases.core.archive_manifest import format_lsn
from swarmbus.features.databases.core.archive_progress import Heartbeat
from swarmbus.features.databases.core.archive_schedule import RESERVE_BYTES, estimate_test_bytes
from swarmbus.features.databases.programs.archive.files import Archive, require_free_space
from swarmbus.features.databases.programs.archive.restore import Restore, RestoredPosition
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.features.databases.records import APP_DATABASE, ArchiveOrigin
from swarmbus.kit.errors import DataLoss, Unavailable
from swarmbus.kit.runtime.files import make_directory


def check_restore(tools: Tools, archive: Path, scratch: Path, heartbeat: Heartbeat) -> RestoredPosition:
    """Prove that a restore has the heartbeat's commit and readable data. Raises a SwarmError or OSError."""
    shutil.rmtree(scratch, ignore_errors=True)
    make_directory(scratch / "data")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, scratch, ignore_errors=True)
        origin = ArchiveOrigin(archive_volume="", reaches_lsn=format_lsn(heartbeat.lsn))
        restore = Restore(tools, Archive(archive, tools), scratch / "data", origin)
        stack.callback(restore.close)
        # A real restore falls back to an older base backup. The test must report the damage instead.
        backup = restore.plan.backups[0]
        require = partial(require_free_space, scratch, "the test on the archiver's node")
        require(estimate_test_bytes(backup, restore.plan.min_lsn))
        watch = partial(require, RESERVE_BYTES, total_bytes=shutil.disk_usage(scratch).free + RESERVE_BYTES)
        restore.copy_backup(backup)
        with restore.replay(scratch, shared_buffers="32MB", is_confined=True, watch=watch) as position:
            if restore.query(f"select pg_xact_status('{heartbeat.transaction_id:d}')") != "committed":
                raise DataLoss(f"the restored server lacks transaction {heartbeat.transaction_id}, which was committed")
            try:
                # pg_amcheck would use an installed extension, whose schema the application may be able to write to.
                restore.run_client("psql", "-qXw", "-c", "drop extension if exists amcheck cascade", APP_DATABASE)
                restore.run_client(
                    "pg_amcheck", "--no-password", "--install-missing=pg_catalog", f"--database={APP_DATABASE}"
                )
            except Unavailable as error:
                raise DataLoss(f"the restored data is not readable: {error}") from None
            return position
