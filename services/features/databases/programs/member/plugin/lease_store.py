"""Implements Patroni's store with the service's lease, record, and notes.

Invariants:

- The leader key has this member's name only if this *task* holds the lease.
- Only the lease holder changes the voters.
- ``deadline`` precedes the earliest time at which another member can be elected. The member's program stops a primary
  that is still running then, even if this process is frozen.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from patroni import dcs
from patroni.exceptions import DCSError
from patroni.postgresql.mpp import get_mpp

from swarmbus.features.databases.core import member_names, member_record
from swarmbus.features.databases.core.member_record import Electorate, MemberNote, MemberRecord
from swarmbus.kit import portable

_TIMEOUT_S: Final = 2.0
_RENEWAL_INTERVAL_S: Final = 1.0
_WATCH_INTERVAL_S: Final = 0.5
_ELECTION_INTERVAL_S: Final = 0.2
_MARGIN_S: Final = 1.0
"""The time that the member's program has to stop PostgreSQL, and the allowance for clocks with different rates."""
_CYCLE_S_MAX: Final = 8.0
"""Renewals stop if Patroni's loop hangs for this long, as it does if PostgreSQL is frozen."""
_HEAD_START_S: Final = 8.0
"""The time for which only the target of a switchover acquires the lease."""
_WRITE_ATTEMPTS: Final = 5

Reply = dict[str, Any]


class LeaseStore(dcs.AbstractDCS):
    def __init__(self, config: Any) -> None:
        super().__init__({"name": config["name"], "scope": config["scope"]}, get_mpp(config))
        self._settings = config["swarmbus"]
        self.volume = Path(self._settings["volume"])
        self.record = MemberRecord()
        """The record when the cluster was last loaded."""
        self.lease_number = 0
        self.deadline = 0.0
        """The monotonic time until which this member may be the primary."""
        self._cycle_started_at = self._unlocked_at = time.monotonic()
        self._is_locked = self._is_holder = self._has_failed = False
        self._note = MemberNote(
            has_data=True, is_seed=self.is_seed(), can_follow_seed=True, verifier=self._settings["verifier"]
        )
        self._sent_note = self._note
        self._notes: dict[int, MemberNote] = {}
        self._status = ""
        self._lease_lock = threading.RLock()
        self._program = socket.socket(fileno=os.dup(0))
        threading.Thread(target=self._keep_lease, name="lease renewal", daemon=True).start()

    def is_seed(self) -> bool:
        return read_marker_flag(self.volume, "is_seed")

    def start_cycle(self) -> None:
        self._cycle_started_at = time.monotonic()
        self._report_deadline()

    def extend_deadline(self, sent_at: float) -> None:
        """Record that no member can be elected within the lease's duration after a time."""
        self.deadline = max(self.deadline, sent_at + self.ttl - _MARGIN_S)
        self._report_deadline()

    def wait_for_program_exit(self) -> None:
        with suppress(OSError):
            self._program.recv(1)

    def _report_deadline(self) -> None:
        with suppress(OSError):
            self._program.send(f"{self.deadline} {self._cycle_started_at}".encode(), socket.MSG_DONTWAIT)

    def _keep_lease(self) -> None:
        """Renew independently of the loop, which can spend most of a lease's duration on an unreachable member."""
        while True:
            time.sleep(_RENEWAL_INTERVAL_S)
            if self._is_holder and time.monotonic() - self._cycle_started_at < _CYCLE_S_MAX:
                with suppress(DCSError):
                    self._hold("renew")

    def _call(self, action: str = "read", **values: object) -> Reply:
        note = self._note
        request = {"action": action, "note": member_record.encode(note), "timeout_s": _TIMEOUT_S, **values}
        directory, name = os.path.split(self._settings["socket"])
        try:
            descriptor = os.open(directory, portable.O_PATH)  # The whole path may be too long for a socket's address.
            try:
                with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
                    connection.settimeout(_TIMEOUT_S + 0.5)
                    connection.connect(f"/proc/self/fd/{descriptor}/{name}")
                    connection.sendall(json.dumps(request).encode() + b"\n")
                    reply: Reply = json.loads(replies.readline())
            finally:
                os.close(descriptor)
        except (OSError, ValueError) as error:
            reply = {"error": str(error) or type(error).__name__}
        self._has_failed = bool(reply["error"])
        if reply["error"]:
            raise DCSError(reply["error"])
        self._sent_note = note
        return reply

    def _hold(self, action: str) -> bool:
        sent_at = time.monotonic()
        reply = self._call(action)
        with self._lease_lock:
            self._is_holder = bool(reply["is_done"])
            if self._is_holder:
                self.extend_deadline(sent_at)
            return self._is_holder

    def change_record(
        self, change: Callable[[MemberRecord], MemberRecord | None], *, needs_lease: bool = True
    ) -> MemberRecord | None:
        """Apply a change, which returns None to reject the record. Returns None unless the result is stored."""
        # After a failure, the loop must get to the failsafe check instead of waiting for more timeouts.
        if self._has_failed:
            return None
        with suppress(DCSError):
            reply = self._call()
            for _ in range(_WRITE_ATTEMPTS):
                old = member_record.decode_record(reply["record"])
                if (needs_lease and reply["holder_id"] != reply["task_id"]) or (new := change(old)) is None:
                    return None
                if new == old:
                    return new
                reply = self._call("write", record=member_record.encode(new), record_version=reply["record_version"])
                if reply["is_done"]:
                    return new
        return None

    def _load_cluster(self, path: str, loader: Callable[[str], Any]) -> Any:
        return loader(path)

    def _postgresql_cluster_loader(self, _path: str) -> Any:
        is_seed = self._note.is_seed and self.is_seed()
        if is_seed != self._note.is_seed:
            self._note = replace(self._note, is_seed=is_seed)
        reply = self._call()
        record = self.record = member_record.decode_record(reply["record"])
        members = self._list_members(reply)
        leader = self._find_leader(reply, members)
        if leader is None and (self._is_locked or self.lease_number != reply["lease_number"]):
            self._unlocked_at = time.monotonic()
        self._is_locked, self.lease_number = leader is not None, reply["lease_number"]
        electorate, failover = Electorate(record.leader, record.voters, record.quorum), None
        if leader is None:
            electorate = member_record.choose_electorate(record, self._name, is_seed=is_seed)
        elif leader.name == self._name and record.switchover_lease == self.lease_number:
            # Only the primary sees a switchover. Its target would otherwise promote without comparing positions.
            failover = dcs.Failover.from_node(self.lease_number, record.switchover)
        return dcs.Cluster(
            record.system_id,
            dcs.ClusterConfig.from_node(1, json.dumps(self._settings["dynamic"])),
            leader,
            dcs.Status.from_node(self._status or None),
            list(members.values()),
            failover,
            _to_sync_state(record.sync_version, electorate),
            dcs.TimelineHistory.from_node(1, record.history) if record.history else None,
            # The topology is always complete, because any two members can elect a primary.
            dict(self._settings["api_urls"]),
        )

    def _list_members(self, reply: Reply) -> dict[int, Any]:
        own_slot = member_names.MEMBER_NAMES.index(self._name) + 1
        # A new leader has no notes yet, which doesn't mean that the members are gone.
        notes = {} if reply["has_all_notes"] else dict(self._notes)
        # A slot can briefly have two tasks, of which the last in this order counts.
        for task in sorted(
            reply["tasks"], key=lambda each: (each["task_id"] == reply["holder_id"], not each["is_stopping"])
        ):
            if task["note"] is not None and 1 <= task["slot"] <= len(member_names.MEMBER_NAMES):
                notes[task["slot"]] = member_record.decode_note(task["note"])
        self._notes = notes = {**notes, own_slot: self._note}
        if (holder := notes.get(reply["holder_slot"])) and holder.status:
            self._status = holder.status
        return {
            slot: dcs.Member(0, member_names.get_member_name(slot), None, dict(note.member))
            for slot, note in sorted(notes.items())
            if note.member
        }

    def _find_leader(self, reply: Reply, members: dict[int, Any]) -> Any:
        if not (version := _get_leader_version(reply)):
            return None
        name = member_names.get_member_name(reply["holder_slot"])
        if name == self._name and reply["holder_id"] != reply["task_id"]:
            return dcs.Leader(version, None, dcs.Member(0, f"previous_{name}", None, {}))
        return dcs.Leader(version, None, members.get(reply["holder_slot"]) or dcs.Member(0, name, None, {}))

    def watch(self, leader_version: int | None, timeout: float) -> bool:
        if not self._is_locked and time.monotonic() - self._unlocked_at < self.ttl:
            timeout = min(timeout, _ELECTION_INTERVAL_S)
        end = time.monotonic() + timeout
        with suppress(DCSError):
            while not self.event.wait(min(end - time.monotonic(), _WATCH_INTERVAL_S)) and time.monotonic() < end:
                if leader_version and _get_leader_version(self._call()) != leader_version:
                    break
        self.event.clear()
        return True

    @property
    def ttl(self) -> float:
        return float(self._settings["lease_s"])

    def attempt_to_acquire_leader(self) -> bool:
        now, record = time.monotonic(), self.record
        # After a longer pause, the comparison with the other members may describe an earlier election.
        if now - self._cycle_started_at > _CYCLE_S_MAX:
            return False
        target = json.loads(record.switchover or "{}").get("member", self._name)
        is_reserved = record.switchover_lease == self.lease_number and now - self._unlocked_at < _HEAD_START_S
        return not (is_reserved and target != self._name) and self._hold("acquire")

    def _update_leader(self, _leader: object) -> bool:
        return self._hold("renew")

    def _delete_leader(self, _leader: object) -> bool:
        with self._lease_lock:
            self._is_holder, self.deadline = False, 0.0
            self._report_deadline()
        self._note = replace(self._note, status="")
        with suppress(DCSError):
            return bool(self._call("release")["is_done"])
        return False

    def touch_member(self, data: dict[str, Any]) -> bool:
        free_bytes = 0
        with suppress(OSError):
            free_bytes = member_record.round_free_bytes(shutil.disk_usage(self.volume).free)
        self._note = replace(self._note, member=json.loads(json.dumps(data)), free_bytes=free_bytes)
        if self._note != self._sent_note and not self._has_failed:
            with suppress(DCSError):
                self._call()
        return not self._has_failed

    def _write_status(self, value: str) -> bool:
        self._note = replace(self._note, status=value)
        return True

    def initialize(self, create_new: bool = True, sysid: str = "") -> bool:
        def change(record: MemberRecord) -> MemberRecord | None:
            return replace(record, system_id=sysid) if create_new == (record.system_id is None) else None

        return self.change_record(change, needs_lease=False) is not None

    def set_failover_value(self, value: str, version: int | None = None) -> bool:
        number = self.lease_number if version is None else version
        return self.change_record(lambda old: replace(old, switchover=value, switchover_lease=number)) is not None

    def set_history_value(self, value: str) -> bool:
        return self.change_record(lambda old: replace(old, history=value)) is not None

    def set_sync_state_value(self, value: str, version: int | None = None) -> int | bool:
        state = dcs.SyncState.from_node(version, value)

        def change(record: MemberRecord) -> MemberRecord | None:
            electorate = Electorate(state.leader, state.voters, state.quorum)
            return member_record.with_voters(record, electorate) if version == record.sync_version else None

        stored = self.change_record(change)
        return False if stored is None else stored.sync_version

    def _ignore(self, *_arguments: object, **_options: object) -> bool:
        return False

    # The configuration and the topology come from the task, and Patroni neither creates nor deletes a database.
    set_ttl = set_retry_timeout = set_config_value = _write_failsafe = _write_leader_optime = _ignore
    take_leader = cancel_initialization = delete_cluster = delete_sync_state = _mpp_cluster_loader = _ignore


def read_marker_flag(volume: Path, name: str) -> bool:
    """Return a field of the volume's ``Marker``, which the member's program can clear at any time."""
    return bool(json.loads((volume / member_names.MARKER_FILE).read_bytes()).get(name))


def _get_leader_version(reply: Reply) -> int:
    """Return the lease's number, or 0 if this task could acquire it. Its own lease is valid until another takes it."""
    is_held = reply["holder_id"] and (not reply["is_expired"] or reply["holder_id"] == reply["task_id"])
    return int(reply["lease_number"]) if is_held else 0


def _to_sync_state(version: int, electorate: Electorate) -> Any:
    return dcs.SyncState(version, electorate.leader or None, ",".join(electorate.voters) or None, electorate.quorum)
