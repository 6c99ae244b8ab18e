"""Defines the commands, secrets, labels, input, and status texts of volume backups, which other releases also read."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.features.volume_backups.task_messages import reports_used_pause
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import is_background_copy
from swarmbus.kit.model.value import Value

SAVE: Final = ("swarmctl", "volume", "save")
FILL: Final = ("swarmctl", "volume", "fill")
STORE: Final = ("swarmctl", "volume", "store")
COPY_SQLITE: Final = "swarmctl volume copy-sqlite"
"""A hook that stored jobs have. It does nothing."""
RESTORE_TEST_JOB_LABEL: Final = "swarmbus.restore-test"
"""The label that marks a restore test's service and network. Its value is the ID of the test's restore job.

Only admins can set it.
"""
POLICIES_KIND: Final = "swarmbus-backup-policies"
KEY: Final = "backup-key"
"""The secret with which backups are encrypted."""
RECOVERY_KEY: Final = "recovery-key"
"""The file name of a secret that takes the place of ``KEY`` at the cluster's destination.

With this key, a repository's directory doesn't reveal its name, and reading a repository writes nothing, even a lock.
"""
ACCESS: Final = "recovery-access"
"""The file name of a ``ClusterAccess``, which takes the place of ``RECOVERY_KEY`` and the destination's credentials."""
CLUSTER_RETENTION: Final = ("--keep-last=30", "--keep-hourly=48", "--keep-daily=10")
"""The retention policy at the cluster's destination. Hours and days without a snapshot don't count."""
BACKUP_SERVER_SECRET: Final = "backup-door"
"""The secret that authenticates access to backup directories on nodes."""
BACKUP_SERVER_USER: Final = "swarm"
"""The user name for HTTP basic authentication with that secret."""
CONSISTENT_SUFFIX: Final = ".consistent"
"""The end of the name under which a ``before`` hook writes a consistent copy of a database."""
CHECK_DATABASES: Final = "--check-databases"
"""The flag of ``swarmctl volume fill`` that says with ``HAS_DUMP`` that the backup's hook writes a dump."""
HAS_DUMP: Final = "dump"
DUMP_COMMAND: Final = re.compile(r"\b(pg_dump|pg_dumpall|mysqldump|mariadb-dump|mongodump)\b")
"""Matches a hook that writes a dump."""
PREFERS_DUMP: Final = "SWARMBUS_RESTORE_PREFERS_DUMP"
"""The environment variable that, unless it is empty, makes a restore reject an inconsistent snapshot with a dump."""
PAUSE_SUFFIX: Final = "-pause"
"""Ends a ``BackupRun.request`` that lets its run pause the volume's tasks, even if they paused within the last hour."""
RESTORED_PATHS: Final = "SWARMBUS_RESTORE_PATHS"
"""The environment variable that limits a restore to glob patterns, one on each line, relative to the volume's root.

If it is empty, the whole snapshot is restored.
"""
JOB_TAG_PREFIX: Final = "swarmbus-job-"
JOB_ID: Final = "{{.Service.ID}}"
"""Stands for the ID of the job in a policy's retention tag."""
SERIES_TAG_PREFIX: Final = "swarmbus-database-volume="
"""Tag prefix that names a snapshot's volume in a repository that several volumes share, as those of a database do."""
DATABASE_REPOSITORY_SUFFIX: Final = ".database"
"""Follows the name of a managed database in the name of its repository."""
CONSISTENT: Final = "swarmbus-consistent"
"""Tag of a snapshot that is one instant, apart from the databases that a hook has copied."""
INCONSISTENT: Final = "swarmbus-inconsistent"
"""Tag of a snapshot that may mix different moments.

A snapshot has neither tag if it is from an earlier release, or if the repository was locked.
"""
STARTED_TAG_PREFIX: Final = "swarmbus-started-"
"""Tag prefix of a snapshot. The Unix time follows at which the backup, including its ``before`` hook, started."""
INSTANT_TAG_PREFIX: Final = "swarmbus-instant-"
"""Tag prefix of a snapshot of a staged copy. The Unix time of its data follows, which precedes restic's own time."""
RESTIC_RUNTIME: Final = "restic"
"""The name of the runtime with ``bin/restic``. A task without that runtime uses the restic of its node."""
UNREACHABLE_EXIT_CODE: Final = 5
"""Exit code of a backup that couldn't open its repository or lost the connection to it."""
RESTORE_TEST_LABEL: Final = "swarmbus.drilled"
"""Label on a backup job with the time and result of its last restore test."""
CLUSTER_DESTINATION: Final = "cluster"
"""The value of ``--to`` and ``--from`` that selects the cluster's backups, whose location only admins may see."""
OVERRIDES_LABEL: Final = "swarmbus.backup-overrides"
"""Label on a cluster job that lists the settings that an admin has chosen, until the job has a record."""
REPORTED_BACKUPS_MAX: Final = 100
"""Maximum number of backups that the cluster records for each volume. A repository can have more."""


class BackupRun(Value):
    """The requests for a job's next run. The job serves each value once."""

    request: str = ""
    """Identifies a user's last command. The first run with a new value copies current data."""
    upload: str = ""
    """Unless this is empty, the job uploads unchanged data only once a day.

    A run with unchanged data contacts nothing, and reports the snapshots and the warning of the last upload again. So if
    a task completes with ``status.saved``, the last of those has the data as of that task. A new value forces an upload,
    which creates the repository again if it has been deleted.
    """
    keep_current: str = ""
    """The Unix time of a request that the next backup closes all other branches."""
    lost_snapshot: str = ""
    """The last snapshot of a cluster job that the leader found missing or damaged.

    A new value forces an upload that reads every file, and that creates the repository again if necessary.
    """


class JobSettings(Value):
    """The part of a policy that its job reads from its input."""

    retention_tag: str = ""
    """If set, the job adds this tag to its snapshots, and deletes only those that have it."""
    tags: tuple[str, ...] = ()
    """More tags for the snapshots."""
    is_archive: bool = False
    """Whether the volume is an archive, which can be copied at any time.

    Every write to an archive changes a file's modification time, so the job doesn't read the other files again. Database
    files in an archive are backups, so they don't make a snapshot inconsistent.
    """
    run: BackupRun = BackupRun()


class JobInput(Value):
    """The input file of a backup job's task."""

    settings: JobSettings


class ClusterAccess(Value):
    """A node's login at the state store, which serves the cluster's repositories on a loopback port of every node."""

    node_id: str
    token: str
    port: int


def select_job(flag: str, *, is_cluster: bool) -> tuple[str, ...]:
    """Return the arguments that make a command use a cluster job, even if the volume also has a user's job."""
    return (flag, CLUSTER_DESTINATION) if is_cluster else ()


def format_consistency_remedy(volume: str, job: TaskSpec, warning: str) -> Remedy:
    """Return the command that replaces a snapshot that may mix different moments."""
    copy, is_cluster = job.copies, is_background_copy(job)
    to = select_job("--to", is_cluster=is_cluster)
    assert copy is not None, "a backup job copies a volume"
    if reports_used_pause(warning):
        return suggest(
            "to pause them again for up to two seconds, run ", swarmctl("volume backup", volume, *to, "--pause")
        )
    without_hooks = ("--before", "", "--after", "") if copy.before or copy.after else ()
    return suggest(
        "to stop the volume's tasks during each backup, run ",
        swarmctl("volume backup", volume, *to, "--stop", *without_hooks),
        ", which then runs nightly" if is_cluster else ", and set the same in x-backup if a stack file has the job",
    )


def format_branch_remedy(volume: str, snapshot_id: str, repository: str = "", *, is_cluster: bool) -> Remedy:
    """Return the remedy for another open branch, whose head is ``snapshot_id``."""
    name, database = volume.rpartition("/")[2], repository.removesuffix(DATABASE_REPOSITORY_SUFFIX)
    source = select_job("--from", is_cluster=is_cluster)
    restore = swarmctl("volume restore", volume, *source, "--at", snapshot_id, "--as", f"{name}-{snapshot_id}")
    if repository not in {name, database}:
        restore = swarmctl("db restore", database, "--instance", f"{name}@{snapshot_id}", "--as", f"{database}-new")
    return suggest(
        "the volume was rolled back, emptied, or replaced, or a copy of it also runs this job: stop any such copy. "
        "To get the other data, run ",
        restore,
        ". To continue with the current data, run ",
        swarmctl("volume backup", volume, *select_job("--to", is_cluster=is_cluster), "--keep-current"),
        ", which does not delete the other branch",
    )
