"""Replaces a member's copy with a clone of the primary, so that a kill at any point leaves a complete copy.

Invariant: the old copy's server has stopped before the clone starts. So the clone has every commit that this member has
ever confirmed.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from swarmbus.features.databases.core.member_names import get_member_name
from swarmbus.features.databases.core.member_volumes import SEED_SLOT, Space, find_space_for_clone
from swarmbus.features.databases.core.server_tuning import MIB
from swarmbus.features.databases.programs.member.marker import inspect_volume, set_unusable, write_marker
from swarmbus.features.databases.programs.member.member_task import MemberTask
from swarmbus.features.databases.programs.member.store import SharedState, change_record, read_state
from swarmbus.features.databases.programs.server.task import build_environment, log, run_tool, summarize_output
from swarmbus.features.databases.programs.server.volume import STAGING_PREFIX, measure_directory
from swarmbus.features.databases.programs.stop_signals import allow_interrupted_waits
from swarmbus.features.databases.task_contract import ROLE_FACT, MemberRole
from swarmbus.kit.errors import ResourceExhausted, Unavailable
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.runtime.files import sync_directory, sync_file_system
from swarmbus.kit.runtime.host.process_groups import kill_process_group

_CLONE_DIRECTORY: Final = "cloned"
"""Has a complete clone that is about to become the data directory."""
_WAL_ALLOWANCE_BYTES: Final = 64 * MIB
_CHECK_INTERVAL_S: Final = 2.0
_CHECKS_PER_MEASUREMENT: Final = 150
"""A clone that doesn't grow for this many checks is abandoned."""
_PRIMARY_QUERY: Final = "SELECT sum(pg_database_size(oid)) FROM pg_database WHERE NOT pg_is_in_recovery()"


def finish_interrupted_clone(task: MemberTask) -> None:
    if (task.volume / _CLONE_DIRECTORY).exists():
        _delete_copy(task)
        (task.volume / _CLONE_DIRECTORY).rename(task.data)
        set_unusable(task, is_unusable=False)
    for leftover in task.volume.glob(f"{STAGING_PREFIX}*"):
        shutil.rmtree(leftover)


def clone_primary(task: MemberTask, lock: int, state: SharedState) -> None:
    """Clone the primary of a state. Raises Unavailable, ResourceExhausted, and OSError."""
    login = task.build_login(state.reply.holder_slot)
    size = run_tool(task.runtime / "bin/psql", "-XAtwc", _PRIMARY_QUERY, variables=login).strip()
    if not size.isdigit():
        raise Unavailable(f"member {state.reply.holder_slot} is no longer the primary")
    _free_space(task, state, int(size) + _WAL_ALLOWANCE_BYTES)
    marker = inspect_volume(task).marker
    if marker is None or marker.generation != task.settings.generation or task.name in state.record.superseded:
        # The old copy must never appear to belong to this generation, or to the primary's history.
        set_unusable(task, is_unusable=True)
        write_marker(task, is_seed=task.slot != SEED_SLOT and (state.primary is None or state.primary.is_seed))
    if task.name in state.record.superseded:
        others = [each for each in state.record.superseded if each != task.name]
        if not change_record(state, lambda record: replace(record, superseded=others)):
            raise Unavailable("the record has changed")
    log(f"cloning member {state.reply.holder_slot}")
    staging = Path(tempfile.mkdtemp(prefix=STAGING_PREFIX, dir=task.volume))
    try:
        _run_base_backup(task, lock, state, staging / "data")
        (staging / "data").rename(task.volume / _CLONE_DIRECTORY)
        sync_directory(task.volume)
    finally:
        finish_interrupted_clone(task)


def _free_space(task: MemberTask, state: SharedState, needed_bytes: int) -> None:
    free_bytes, record = task.measure_disk().free_bytes, state.record
    is_replicated = (
        record.is_sole_voter_current
        and record.leader == get_member_name(state.reply.holder_slot)
        and task.name not in record.voters
    )
    space = find_space_for_clone(
        needed_bytes, free_bytes, measure_directory(task.data), has_two_other_copies=is_replicated
    )
    if space is Space.TOO_LITTLE:
        raise ResourceExhausted(
            f"the copy needs {format_size(needed_bytes)} of disk space, but the node has {format_size(free_bytes)} free"
        )
    if space is Space.AFTER_DELETING:
        _delete_copy(task)


def _delete_copy(task: MemberTask) -> None:
    if task.data.exists():
        old = task.volume / f"{STAGING_PREFIX}replaced"
        task.data.rename(old)
        sync_directory(task.volume)
        shutil.rmtree(old)


def _run_base_backup(task: MemberTask, lock: int, state: SharedState, target: Path) -> None:
    command = (task.runtime / "bin/pg_basebackup", "--pgdata", target, "--checkpoint=fast", "--no-manifest", "-wN")
    variables = {**task.build_login(state.reply.holder_slot), "PGAPPNAME": "clone"}
    note = task.build_note(has_data=task.data.exists())
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=build_environment(variables),
        pass_fds=(lock,),
        process_group=0,
    ) as process:
        allow_interrupted_waits(process)
        try:
            checks, copied_bytes, output = 0, -1, None
            while output is None:
                with suppress(OSError):
                    task.write_status((), {ROLE_FACT: MemberRole.CLONING})
                try:
                    output = process.communicate(timeout=_CHECK_INTERVAL_S)[0]
                except subprocess.TimeoutExpired:
                    # pg_basebackup has no timeout, and would wait forever for a primary whose host is gone.
                    if (now := read_state(note)) and now.reply.lease_number != state.reply.lease_number:
                        raise Unavailable("the primary has changed") from None
                    checks += 1
                    if checks % _CHECKS_PER_MEASUREMENT == 0:
                        previous_bytes, copied_bytes = copied_bytes, measure_directory(target)
                        if copied_bytes == previous_bytes:
                            raise Unavailable("the primary has stopped sending data") from None
        except BaseException:
            kill_process_group(process.pid)  # A second process streams the WAL.
            raise
    if process.returncode:
        raise Unavailable(summarize_output(output.decode(errors="replace"), process.returncode))
    (target / "standby.signal").touch()
    sync_file_system(target)
