"""Constants and validation for tasks that copy volumes: their commands, secrets, and environment variables."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.value import Value

VOLUME_PATH_VARIABLE: Final = "SWARMBUS_COPIED"
"""The environment variable with the path of the volume, or of a copy of it that no task writes to."""
RESULT: Final = "SWARMBUS_SAVED"
"""Environment variable with the path of a JSON file in which a backup lists its repository's snapshots."""
READ_FILE: Final = "volume-read"
"""The file that a backup task creates next to its result file (``RESULT``) when it has finished reading the volume."""
MESSAGE_FILE: Final = "message"
"""The file next to a backup's result file that has the cause of a failure, or the warnings after a success."""
HOOK_OUTPUT_FILE: Final = "hook-output"
"""The file next to a backup's result file that has the output of the ``before`` hook.

The backup task copies this output to its log.
"""
HOOK_STARTED_FILE: Final = "hook-started"
"""The file next to a backup's result file to which the agent writes the ``before`` hook, before it runs that hook."""
PAUSE_REQUEST_FILE: Final = "pause-request"
"""The file that a backup task creates next to its result file to have the volume's writers paused."""
PAUSE_FILE: Final = "pause"
"""The agent's reply, a ``Pause``. It is deleted before the writers resume, and deleting it resumes them."""
PAUSE_MAX_S: Final = 2.0
PAUSE_INTERVAL_S: Final = 3600.0
STAGING: Final = "staging"
"""The directory next to ``CACHE``, which restic skips. Each volume has a directory in it, with the next three entries."""
STAGING_LOCK: Final = "lock"
"""Locked while the staged copy is in use. Its modification time is that of the last use."""
STAGING_VOLUME: Final = "volume"
"""A symbolic link to the volume."""
STAGING_COPY: Final = "copy"
"""The directory with the staged copy, or a symbolic link to one on the volume's disk."""
PREFLIGHT: Final = "--preflight"
"""The flag that makes ``swarmctl volume save`` only verify that the repository is usable."""
CACHE: Final = "SWARMBUS_COPY_CACHE"
"""The environment variable with the path of a cache directory that is kept after the task exits."""
RESTORING_PREFIX: Final = ".arriving-"
"""Name prefix of the directory that receives restored data, next to the volume's directory."""
CLONE_PREFIX: Final = ".copy-"
"""Name prefix of the directory that holds a backup's clone of a volume, next to the volume's directory."""
BOOKMARKS_ATTRIBUTE: Final = b"user.swarmbus.backups"
"""The extended attribute of a volume's directory that records which snapshots its data descends from."""
REMOVED: Final = ".removed"
"""The name of the directory for volumes that are being deleted.

The directory is next to the volumes, on the same disk. No volume can have this name.
"""
_WITH_PIPEFAIL: Final = (
    'if (set -o pipefail) 2>/dev/null; then exec sh -o pipefail -c "$1"; fi; '
    'if command -v bash >/dev/null; then exec bash --posix -O xpg_echo -o pipefail -c "$1" sh; fi; '
    'exec sh -c "$1"'
)
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,254}")


class Pause(Value):
    """The agent's reply to a backup's request for a pause."""

    ends_at: float = 0.0
    """The time on the host's monotonic clock at which the tasks resume at the latest."""
    tasks: int = 0
    error: str = ""
    """The reason that the tasks aren't paused."""


def build_shell_command(line: str) -> tuple[str, ...]:
    """Return the command that runs a hook or a check, with ``pipefail`` so that any failure in a pipeline counts.

    If ``sh`` lacks ``pipefail``, as on Debian 12, a pipeline runs in bash instead, provided that bash is installed.
    """
    return ("sh", "-c", _WITH_PIPEFAIL, "sh", line) if "|" in line else ("sh", "-c", line)


def check_volume_copy_settings(problems: Problems, path: str, task: TaskSpec) -> None:
    copied = task.copies
    if copied is None:
        return
    if task.driver != "process":
        problems.add(f"{path}.copies", "applies only to native processes", task.driver, "use the process driver")
    if not _NAME.fullmatch(copied.name):
        problems.add(f"{path}.copies.name", "is not a valid volume name", copied.name)
    if copied.stop and (copied.before or copied.after):
        problems.add(
            f"{path}.copies.stop",
            "cannot be combined with hooks, which need a running task",
            hint="use either stop or hooks",
        )
