"""Watches a running member: writes its status, sets up the database while it is the primary, and detects a stall."""

from __future__ import annotations

import re
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from swarmbus.features.databases.core.member_config import WAL_LIMIT_FILE, get_member_role
from swarmbus.features.databases.core.member_names import MEMBER_NAMES
from swarmbus.features.databases.core.member_volumes import (
    CAUGHT_UP_BYTES,
    STALLED_S,
    UNSTARTED_S,
    Marker,
    Progress,
    SeedState,
    SeedStep,
    choose_seed_step,
    track_progress,
)
from swarmbus.features.databases.core.server_tuning import (
    MEMBER_GROUP,
    choose_retained_wal_bytes,
    find_disk_warnings,
    find_wal_warnings,
)
from swarmbus.features.databases.programs.member.marker import inspect_volume, write_marker
from swarmbus.features.databases.programs.member.member_task import MemberTask
from swarmbus.features.databases.programs.member.processes import find_postgres_processes
from swarmbus.features.databases.programs.member.store import SharedState, read_state
from swarmbus.features.databases.programs.server.connection import Connection, quote_text
from swarmbus.features.databases.programs.server.import_staging import discard_abandoned_import
from swarmbus.features.databases.programs.server.postgres_admin import check_clients
from swarmbus.features.databases.programs.server.postgres_origins import RESTORED_TO_FILE
from swarmbus.features.databases.programs.server.postgres_process import is_accepting_connections, write_wal_limit
from swarmbus.features.databases.programs.server.postgres_setup import set_up_app_database, set_up_roles
from swarmbus.features.databases.programs.server.task import STATUS_INTERVAL_S, log
from swarmbus.features.databases.records import APP_DATABASE, ARCHIVE_SLOT
from swarmbus.features.databases.task_contract import (
    RESTORED_TO_FACT,
    ROLE_FACT,
    SIZE_FACT,
    STANDBYS_FACT,
    UNPROTECTED_FACT,
    VERSION_FACT,
    MemberRole,
    Standby,
)
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.workloads.task_reports import StatusWarning
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import read_text_or_empty

_INTERVAL_S: Final = 1.0
_QUERY_TIMEOUT_S: Final = 30.0
_CHECKPOINT_TIMEOUT_S: Final = 900.0
_POSITION_QUERY: Final = """
SELECT pg_is_in_recovery(), pg_last_wal_replay_lsn() - '0/0',
    EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'),
    EXISTS (SELECT FROM pg_stat_activity
        WHERE backend_type = 'startup' AND wait_event IN ('RecoveryRetrieveRetryInterval', 'RecoveryWalStream'))
"""
_STANDBYS_QUERY: Final = """
SELECT DISTINCT ON (application_name) application_name, greatest(pg_current_wal_lsn() - replay_lsn, 0), sync_state
FROM pg_stat_replication WHERE state IN ('streaming', 'catchup') ORDER BY application_name, backend_start DESC
"""
_COMMITS_QUERY: Final = f"""
SELECT current_setting('synchronous_standby_names') <> '', bool_or(sync_state = 'quorum'),
    pg_current_wal_flush_lsn() - '0/0', max(flush_lsn) - '0/0'
FROM pg_stat_replication WHERE state = 'streaming' AND application_name IN {MEMBER_NAMES}
    AND pg_has_role(usesysid, '{MEMBER_GROUP}', 'member')
"""
_FACTS_QUERY: Final = f"""
SELECT split_part(current_setting('server_version'), ' ', 1), pg_database_size('{APP_DATABASE}'), max(retained),
    max(retained) FILTER (WHERE slot_name = '{ARCHIVE_SLOT}' AND NOT pg_is_in_recovery())
FROM (SELECT slot_name, CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END
    - restart_lsn AS retained FROM pg_replication_slots) AS slots
"""
_GROUP_GRANTS: Final = f"""
GRANT pg_read_all_stats, pg_use_reserved_connections TO {MEMBER_GROUP};
GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text),
    pg_read_binary_file(text, bigint, bigint, boolean) TO {MEMBER_GROUP}
"""
"""The privileges that pg_rewind needs without the superuser, and that let a clone check its size first."""
_VERIFIER: Final = re.compile(r"SCRAM-SHA-256\$\d+:[\w+/=]+\$[\w+/=]+:[\w+/=]+")


def set_up_member_roles(admin: Connection, verifiers: dict[int, str]) -> None:
    """Give each slot's role the password that its task has, which differs between tasks during a rolling update."""
    existing = {row[0]: row[1] for row in admin.execute("SELECT rolname, rolpassword FROM pg_authid").rows}
    statements = [] if MEMBER_GROUP in existing else [f"CREATE ROLE {MEMBER_GROUP}", _GROUP_GRANTS]
    for slot, verifier in sorted(verifiers.items()):
        role, password = get_member_role(slot), f"PASSWORD {quote_text(verifier)}"
        if role not in existing and _VERIFIER.fullmatch(verifier):
            statements.append(f"CREATE ROLE {role} LOGIN REPLICATION {password} IN ROLE {MEMBER_GROUP}")
        elif existing.get(role) != verifier and _VERIFIER.fullmatch(verifier):
            statements.append(f"ALTER ROLE {role} {password}")
    if statements:
        admin.execute(";".join(statements))


def list_standbys(admin: Connection, voters: Sequence[str]) -> list[Standby]:
    return [
        Standby(
            slot=MEMBER_NAMES.index(name) + 1, lag_bytes=int(lag), is_synchronous=state == "quorum" and name in voters
        )
        for name, lag, state in admin.execute(_STANDBYS_QUERY).rows
        if name in MEMBER_NAMES
    ]


class Monitor:
    """Runs in a thread of its own, because no query may delay the supervisor's check of the deadline."""

    def __init__(self, task: MemberTask, wal_limit_bytes: int, clone_warnings: Sequence[StatusWarning]) -> None:
        self.is_stalled = False
        """Whether this standby will never catch up."""
        self._task, self._wal_limit_bytes = task, wal_limit_bytes
        self._clone_warnings = clone_warnings
        """Why the last attempt to replace this copy failed."""
        self.stopped = threading.Event()
        self._admin: Connection | None = None
        self._voters: Sequence[str] = ()
        self._alone_until_lsn = 0
        self._is_unprotected = False
        self._progress: dict[float, Progress] = {}
        """By time limit, because a standby that keeps crashing alternates between two kinds of positions."""
        self._setup: threading.Thread | None = None
        self._setup_warnings: Sequence[StatusWarning] | None = None
        """None until this primary has set up the application's database."""
        self._has_set_up_roles = False
        self._reported: object = None
        self._reported_at = 0.0
        self._last_error = ""
        self._thread = threading.Thread(target=self._run, name="member monitor", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self.stopped.set()

    def join(self) -> None:
        self._thread.join()

    def _run(self) -> None:
        while not self.stopped.wait(_INTERVAL_S):
            try:
                self._check()
            except (SwarmError, OSError) as error:
                self._disconnect()
                # If the failures continue, the stale report becomes an issue.
                if str(error) != self._last_error and is_accepting_connections(self._task.data):
                    log(f"warning: failed to check the server: {error}")
                    self._last_error = str(error)
        self._disconnect()

    def _disconnect(self) -> None:
        if self._admin is not None:
            self._admin.close()
        self._admin, self._has_set_up_roles = None, False

    def _check(self) -> None:
        state, marker = read_state(), inspect_volume(self._task).marker
        seed = marker if marker is not None and marker.is_seed else None
        if state is not None:
            if seed is not None and state.peers.is_replicated:
                write_marker(self._task)
                seed = None
            self._voters = state.voters if seed is None else ()
        if not is_accepting_connections(self._task.data):
            self._disconnect()
            self._check_unstarted(state)
            self._report(MemberRole.WAITING)
            return
        # These commits must not wait for a standby, which may need them to connect. Each new primary repeats them.
        self._admin = admin = self._admin or Connection(self._task, timeout_s=_QUERY_TIMEOUT_S, is_local=True)
        in_recovery, replayed, is_streaming, is_idle = admin.execute(_POSITION_QUERY).rows[0]
        if in_recovery == "f":
            self._check_primary(admin, state, seed)
            return
        self._has_set_up_roles = False
        lag_bytes = None
        if state is not None and state.primary is not None:
            lag_bytes = state.primary.member.get("xlog_location", 0) - int(replayed or 0)
        self._track(state, replayed, STALLED_S, is_idle=is_idle == "t" and (lag_bytes or 0) > 0)
        self._report(MemberRole.STANDBY if is_streaming == "t" else MemberRole.WAITING, admin)
        is_current = is_streaming == "t" and lag_bytes is not None and lag_bytes < CAUGHT_UP_BYTES
        if is_current:
            self._clone_warnings = ()
            self._progress.pop(UNSTARTED_S, None)
        if lag_bytes is not None and lag_bytes <= 0:
            self._progress.clear()
        if is_current and self._task.name in self._voters:
            self._task.set_ready(is_ready=True)

    def _check_unstarted(self, state: SharedState | None) -> None:
        titles = find_postgres_processes(self._task.data).values()
        startup = next((each for each in titles if " startup" in each), "")
        segment = re.search(r"\b[0-9A-F]{24}\b", startup)
        # A crash recovery, a rewind, a shutdown, and the sync before a recovery show no progress, but do end.
        is_busy = (titles and not segment) or inspect_volume(self._task).is_unusable
        self._track(state, segment[0] if segment else "", UNSTARTED_S, is_idle=not is_busy)

    def _track(self, state: SharedState | None, position: str, limit_s: float, *, is_idle: bool) -> None:
        progress = self._progress.get(limit_s, Progress())
        is_waiting = (
            is_idle
            and position in {"", progress.position}
            and state is not None
            and state.primary is not None
            # A rewind waits for the primary's first checkpoint.
            and "checkpoint_after_promote" not in state.primary.member
            and self._task.can_reach(state.reply.holder_slot)
        )
        self._progress[limit_s] = progress = track_progress(progress, position, _INTERVAL_S, is_waiting=is_waiting)
        self.is_stalled = is_waiting and progress.stalled_s >= limit_s

    def _check_primary(self, admin: Connection, state: SharedState | None, seed: Marker | None) -> None:
        task, self._progress, self.is_stalled = self._task, {}, False
        if not self._has_set_up_roles:
            set_up_roles(task, admin)
            self._has_set_up_roles, self._setup_warnings = True, None
        if state is not None:
            if seed is not None:
                self._advance_seed(admin, seed)
            verifiers = {slot: note.verifier for slot, note in state.notes.items()}
            set_up_member_roles(admin, {**verifiers, task.slot: task.verifier})
        if self._setup_warnings is None and not (self._setup and self._setup.is_alive()):
            # Rebuilding indexes can take hours.
            self._setup = threading.Thread(target=self._set_up_app_database, name="database setup", daemon=True)
            self._setup.start()
            self._setup.join(_INTERVAL_S)
        standbys, self._is_unprotected = list_standbys(admin, self._voters), False
        if not any(each.is_synchronous for each in standbys):
            requires_standby, has_standby, *_ = admin.execute(_COMMITS_QUERY).rows[0]
            self._is_unprotected = requires_standby == "f" or has_standby == "t"
        self._report(MemberRole.PRIMARY, admin, standbys)
        if self._setup_warnings is not None:
            task.set_ready(is_ready=True)

    def _advance_seed(self, admin: Connection, marker: Marker) -> None:
        requires_standby, _, flushed_lsn, standby_lsn = admin.execute(_COMMITS_QUERY).rows[0]
        state = SeedState(
            commits_alone=marker.commits_alone,
            requires_standby=requires_standby == "t",
            flushed_lsn=int(flushed_lsn),
            standby_lsn=int(standby_lsn or 0),
            alone_until_lsn=self._alone_until_lsn,
        )
        match choose_seed_step(state):
            case SeedStep.REQUIRE_STANDBY:
                write_marker(self._task, is_seed=True)
            case SeedStep.MEASURE:
                # Commits wait only once the checkpointer has applied the setting, which it does before a checkpoint.
                with Connection(self._task, timeout_s=_CHECKPOINT_TIMEOUT_S, is_local=True) as connection:
                    connection.execute("CHECKPOINT")
                self._alone_until_lsn = int(admin.execute("SELECT pg_current_wal_flush_lsn() - '0/0'").rows[0][0])
            case SeedStep.ADMIT_VOTERS:
                write_marker(self._task)
                log("a standby has every commit, so a failover is possible from now on")
            case SeedStep.WAIT:
                pass

    def _set_up_app_database(self) -> None:
        try:
            self._setup_warnings = set_up_app_database(self._task, is_local=True)
        except (SwarmError, OSError) as error:
            log(f"warning: failed to set up the database: {error}")
            self.stopped.wait(STATUS_INTERVAL_S)
        for warning in self._setup_warnings or ():
            log(f"warning: {warning.message}")

    def _report(self, role: MemberRole, admin: Connection | None = None, standbys: Sequence[Standby] = ()) -> None:
        task, now = self._task, SystemClock().monotonic()
        warnings = list(self._setup_warnings or ()) if role is MemberRole.PRIMARY else list(self._clone_warnings)
        summary = (role, self._is_unprotected, [(each.slot, each.is_synchronous) for each in standbys], list(warnings))
        if summary == self._reported and now - self._reported_at < STATUS_INTERVAL_S:
            return
        disk, facts = task.measure_disk(), {ROLE_FACT: role.value}
        warnings += find_disk_warnings(disk)
        if admin is not None:
            facts[VERSION_FACT], facts[SIZE_FACT], retained, unarchived = admin.execute(_FACTS_QUERY).rows[0]
            client_facts, client_warnings = check_clients(task, admin)
            facts |= client_facts
            warnings += client_warnings
            limit_bytes = choose_retained_wal_bytes(disk, max(int(retained or 0), 0), self._wal_limit_bytes)
            warnings += find_wal_warnings(task.settings.name, int(unarchived or 0), limit_bytes)
            # A rewind copies the primary's file.
            with suppress(OSError):
                if write_wal_limit(task.data, limit_bytes, WAL_LIMIT_FILE):
                    admin.execute("SELECT pg_reload_conf()")
                self._wal_limit_bytes = limit_bytes
        if role is MemberRole.PRIMARY:
            facts[STANDBYS_FACT] = msgspec.json.encode([msgspec.structs.asdict(each) for each in standbys]).decode()
            if self._is_unprotected:
                facts[UNPROTECTED_FACT] = "true"
        if restored_to := read_text_or_empty(task.data / RESTORED_TO_FILE):
            facts[RESTORED_TO_FACT] = restored_to
        with suppress(OSError):  # A full disk makes the report stale, which is an issue.
            task.write_status(warnings, facts)
        self._reported, self._reported_at = summary, now
        if admin is not None and role is MemberRole.PRIMARY:
            discard_abandoned_import(task, admin)
