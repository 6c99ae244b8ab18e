"""Subclasses the parts of Patroni whose defaults could lose an acknowledged commit.

Patroni still holds the election. These classes only withhold votes and reject winners, by the rules in
``core/member_record.py``.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import psutil
from patroni import ha
from patroni.collections import CaseInsensitiveSet
from patroni.postgresql import Postgresql
from patroni.postgresql.config import ConfigHandler
from patroni.postgresql.rewind import Rewind
from patroni.postgresql.sync import parse_sync_standby_names

from swarmbus.features.databases.core import member_names, member_record
from swarmbus.features.databases.core.member_record import MemberRecord
from swarmbus.features.databases.programs.member.plugin.lease_store import read_marker_flag

_DETACHED_TAG: Final = "detached_after_lease"
_DETACH_TIMEOUT_S: Final = 1.5
_POLL_INTERVAL_S: Final = 0.05
_FAILSAFE_TIMEOUT_S: Final = 2.0
_ARCHIVER_GRACE_S: Final = 0.5
_SENDER_SIGNALS_MAX: Final = 20
_OTHER_SENDERS: Final = "SELECT pid FROM pg_stat_replication WHERE application_name <> ALL (%s)"
_REPEAT_INTERVAL_S: Final = 60.0
_REMEMBERED_MESSAGES_MAX: Final = 256
# A standby that has restarted reports too low a position until it has replayed its own WAL.
_IS_DETACHED: Final = """
SELECT current_setting('primary_conninfo') = '' AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver)
    AND (pg_last_wal_receive_lsn() IS NOT NULL OR EXISTS (SELECT FROM pg_stat_activity
        WHERE backend_type = 'startup' AND wait_event IN ('RecoveryRetrieveRetryInterval', 'RecoveryWalStream')))
"""
_logger: Final = logging.getLogger("patroni.ha")


class MemberConfigHandler(ConfigHandler):
    def write_postgresql_conf(self, configuration: Any = None) -> None:
        """Require a member's confirmation in every role, so that no start or promotion precedes the setting."""
        configuration = (configuration or self._server_parameters).copy()
        names = member_record.restrict_standby_names(configuration.get("synchronous_standby_names"))
        configuration["synchronous_standby_names"] = "" if self.commits_alone() else names
        super().write_postgresql_conf(configuration)

    def commits_alone(self) -> bool:
        return read_marker_flag(Path(self._postgresql.data_dir).parent, "commits_alone")


class MemberPostgresql(Postgresql):
    def synchronous_standby_names(self) -> str:
        """Return the setting as Patroni would have written it."""
        names: str = super().synchronous_standby_names()
        return "ANY 1 (*)" if names == member_names.ANY_MEMBER else names

    def _before_stop(self) -> None:
        """Disconnect a lagging archiver, which would delay the last checkpoint. The standbys keep its slot."""
        with suppress(Exception):
            rows = self.query(_OTHER_SENDERS, list(member_names.MEMBER_NAMES), retry=False)
            senders = [psutil.Process(pid) for (pid,) in rows]
            threading.Thread(target=_stop_senders, args=(senders,), name="sender shutdown", daemon=True).start()


class MemberRewind(Rewind):
    def pg_rewind(self, conn_kwargs: dict[str, Any]) -> bool:
        """Rewind, or exit so that the member is cloned. An interrupted rewind leaves a corrupt copy that looks intact."""
        flag = _mark_unusable(Path(self._postgresql.data_dir).parent)
        if not super().pg_rewind({**conn_kwargs, "connect_timeout": 10}):
            _exit_for_clone("pg_rewind failed")
        flag.unlink()
        return True


class MemberHa(ha.Ha):
    def __init__(self, patroni: Any) -> None:
        super().__init__(patroni)
        self._detached_after: int | None = None
        """The number of the lease after whose end this standby stopped receiving WAL."""
        self._own_position: tuple[int, int] | None = None
        """The timeline and the LSN, during an election."""
        self._has_better_member = False
        self._sole_voter_target: tuple[int, int] | None = None
        """The version of the voters, and the LSN that the only voter must reach."""
        self._rewind_lease = 0
        self._last_result = ""
        threading.Thread(target=self._exit_with_program, name="program watch", daemon=True).start()

    def _exit_with_program(self) -> None:
        self.dcs.wait_for_program_exit()
        with suppress(Exception):
            self.state_handler.is_running().signal_stop("immediate")
        os.killpg(0, signal.SIGKILL)

    def run_cycle(self) -> str:
        self.dcs.start_cycle()
        result: str = super().run_cycle()
        if result != self._last_result and not result.startswith("no action"):
            _logger.warning("%s", result)
        self._last_result = result
        # pg_rewind has no timeout, and would wait forever for a primary whose host is gone.
        if not (self.dcs.volume / member_names.UNUSABLE_FILE).exists():
            self._rewind_lease = self.dcs.lease_number
        elif self._rewind_lease != self.dcs.lease_number:
            _exit_for_clone("the primary changed during a rewind")
        return result

    def load_cluster_from_dcs(self) -> None:
        super().load_cluster_from_dcs()
        if not self.cluster.is_unlocked():
            self._detached_after = None
        name = self.state_handler.name
        if name in self.dcs.record.superseded:
            _mark_unusable(self.dcs.volume)
            _exit_for_clone("another member has reused the number of its timeline")

    def get_effective_tags(self) -> dict[str, Any]:
        tags: dict[str, Any] = super().get_effective_tags()
        return tags if self._detached_after is None else {**tags, _DETACHED_TAG: self._detached_after}

    def is_healthiest_node(self) -> bool:
        """Take part in the election only as a standby whose position can't change.

        A primary that was frozen can resume between the comparison and the promotion. A standby that was still
        connected to it would then confirm commits that the winner lacks.
        """
        postgres = self.state_handler
        if postgres.name != member_names.SEED_NAME and self.dcs.is_seed():
            return False  # The seed may have the only copy of a commit. A standby that isn't detached has no vote.
        if postgres.is_starting() or postgres.is_primary() or not self._detach():
            return False
        postgres.reset_cluster_info_state(None)
        if not (timeline := postgres.get_replica_timeline()):
            return False
        self._own_position, self._has_better_member = (timeline, postgres.last_operation()), False
        try:
            # Patroni ignores a former primary that is ahead, but the archiver may already have that WAL.
            return bool(super().is_healthiest_node()) and not self._has_better_member
        finally:
            self._own_position = None

    def _detach(self) -> bool:
        postgres = self.state_handler
        if postgres.config.check_recovery_conf(None)[0]:
            postgres.follow(None, do_reload=True)
            self._rewind.trigger_check_diverged_lsn()
        end = time.monotonic() + _DETACH_TIMEOUT_S
        while not postgres.query(_IS_DETACHED)[0][0]:
            if time.monotonic() > end:
                self._detached_after = None
                return False
            time.sleep(_POLL_INTERVAL_S)
        self._detached_after = self.dcs.lease_number
        return True

    def fetch_node_status(self, member: Any) -> Any:
        status = super().fetch_node_status(member)
        if (own := self._own_position) is None:
            return status
        # The members notice the end of a lease at slightly different times. The API reads the position before the tags,
        # so only the response after the first one with the tag has the final position.
        end, was_detached = time.monotonic() + _DETACH_TIMEOUT_S, False
        while status.in_recovery:
            is_detached = status.tags.get(_DETACHED_TAG) == self.dcs.lease_number
            if is_detached and was_detached and status.timeline and status.wal_position:
                position = member_record.rank_position(*own, status.timeline, status.wal_position)
                self._has_better_member |= position > own[1]
                return type(status)(member, True, True, position, status.data)
            if time.monotonic() > end and (was_detached or not is_detached):
                return status.unknown(member)
            if not is_detached:
                time.sleep(_POLL_INTERVAL_S)
            status, was_detached = super().fetch_node_status(member), is_detached
        return status

    def process_sync_replication_prepromote(self) -> bool:
        postgres = self.state_handler
        histories = Path(postgres.wal_dir).glob("????????.history")
        timeline = max((int(each.stem, 16) for each in histories), default=1) + 1
        record = self.dcs.change_record(lambda old: member_record.with_promotion(old, postgres.name, timeline))
        if record is not None:
            postgres.sync_handler.set_synchronous_standby_names(CaseInsensitiveSet(record.voters), 1)
        return record is not None

    def process_sync_replication(self) -> None:
        postgres, record = self.state_handler, self.dcs.record
        if postgres.config.commits_alone():
            return
        if postgres.is_primary() and not postgres.synchronous_standby_names():
            # Patroni assumes that the setting has been in effect since the promotion, so it wouldn't write it again.
            postgres.config.write_postgresql_conf()
            postgres.reload()
            return
        super().process_sync_replication()
        has_new_sole_voter = len(record.voters) == 1 and not record.is_sole_voter_current
        if has_new_sole_voter and postgres.is_primary() and not self.dcs.is_seed():
            self._confirm_sole_voter(record)

    def _confirm_sole_voter(self, record: MemberRecord) -> None:
        """Let the only voter lead alone, once it has the commits that the other standby confirmed earlier."""
        postgres, version = self.state_handler, record.sync_version
        names: Collection[str] = parse_sync_standby_names(postgres.synchronous_standby_names()).members
        # PostgreSQL's processes apply a new setting one by one. This row shows that no other standby still counts.
        standbys = {
            each["application_name"]: each["flush_lsn"] or 0
            for each in postgres.pg_stat_replication()
            if each["sync_state"] != "async"
        }
        if not list(names) == list(standbys) == record.voters:
            self._sole_voter_target = None
        elif self._sole_voter_target is None or self._sole_voter_target[0] != version:
            lsn = postgres.query("SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")[0][0]
            self._sole_voter_target = (version, lsn)
        elif standbys[record.voters[0]] >= self._sole_voter_target[1]:
            self.dcs.change_record(
                lambda old: replace(old, is_sole_voter_current=True) if old.sync_version == version else None
            )

    def check_failsafe_topology(self) -> bool:
        """Return whether the primary can continue although the store doesn't respond."""
        sent_at = time.monotonic()
        # After the deadline, the members may be in an election.
        if sent_at < self.dcs.deadline and super().check_failsafe_topology():
            self.dcs.extend_deadline(sent_at)
        # Patroni would demote now. But if a standby's host was the cluster's leader, the store is back in a moment.
        return bool(time.monotonic() < self.dcs.deadline)

    def call_failsafe_member(self, data: dict[str, Any], member: Any) -> Any:
        """Make one attempt, so that the loop can try the store again before the deadline."""
        with suppress(Exception):
            response = self.patroni.request(member, "post", "failsafe", data, timeout=_FAILSAFE_TIMEOUT_S, retries=0)
            is_accepted = response.status == 200 and response.data == b"Accepted"
            return ha._FailsafeResponse(member.name, is_accepted, json.loads(response.headers.get("lsn", "null")))
        _logger.warning("%s doesn't respond", member.name)
        return ha._FailsafeResponse(member.name, False, None)


def _stop_senders(senders: list[Any]) -> None:
    time.sleep(_ARCHIVER_GRACE_S)
    # After the first signal, a sender can block again while it sends its error message.
    for _ in range(_SENDER_SIGNALS_MAX):
        for each in senders:
            with suppress(psutil.Error):
                each.terminate()
        time.sleep(_POLL_INTERVAL_S)


def _mark_unusable(volume: Path) -> Path:
    flag = volume / member_names.UNUSABLE_FILE
    flag.touch()
    descriptor = os.open(volume, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return flag


def _exit_for_clone(reason: str) -> None:
    """Exit immediately, from any thread. The member's program stops the remaining processes."""
    print(f"this member needs a new copy: {reason}", file=sys.stderr, flush=True)
    os._exit(1)


def limit_repeated_logs() -> None:
    """Log each message at most once a minute. Patroni repeats them in every loop during an outage."""
    logged_at: dict[str, float] = {}

    def is_new(record: logging.LogRecord) -> bool:
        message, now = record.getMessage(), time.monotonic()
        if (
            message.startswith("Loop time exceeded")
            or now < logged_at.get(message, -_REPEAT_INTERVAL_S) + _REPEAT_INTERVAL_S
        ):
            return False
        if len(logged_at) >= _REMEMBERED_MESSAGES_MAX:
            logged_at.clear()
        logged_at[message] = now
        return True

    for name in ("patroni.__main__", "patroni.ha", "patroni.postgresql", "patroni.postgresql.slots"):
        logging.getLogger(name).addFilter(is_new)
