"""Reads the lease, the record, and the notes for the member's program. Patroni has its own client in ``plugin/``."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.features.databases.core import member_names, member_record
from swarmbus.features.databases.core.member_record import MemberNote, MemberRecord
from swarmbus.features.databases.core.member_volumes import SEED_SLOT, Peers
from swarmbus.features.databases.programs.environment import get_variable
from swarmbus.features.databases.records import MEMBERS
from swarmbus.kit import portable
from swarmbus.kit.model.workloads.leases import TASK_SOCKET_VARIABLE, LeaseAction, LeaseReply, LeaseRequest

_TIMEOUT_S: Final = 2.0


class SharedState:
    """One reply of the store."""

    def __init__(self, reply: LeaseReply) -> None:
        self.reply = reply
        self.record = member_record.decode_record(reply.record)
        self.notes = {
            task.slot: member_record.decode_note(task.note)
            for task in sorted(reply.tasks, key=lambda each: (each.task_id == reply.holder_id, not each.is_stopping))
            if task.note is not None and task.task_id != reply.task_id and 1 <= task.slot <= MEMBERS
        }
        """The notes of the other tasks, by slot."""

    @property
    def is_holder(self) -> bool:
        return self.reply.holder_id == self.reply.task_id

    @property
    def primary(self) -> MemberNote | None:
        """The note of the lease holder, if that is another task and a running primary."""
        note = self.notes.get(self.reply.holder_slot)
        is_held = self.reply.holder_id and not self.reply.is_expired and not self.is_holder
        return note if is_held and note is not None and note.is_primary else None

    @property
    def voters(self) -> list[str]:
        """The record's voters, without the other members that don't vote yet."""
        waiting = {member_names.get_member_name(slot) for slot, note in self.notes.items() if note.is_seed}
        return [each for each in self.record.voters if each not in waiting]

    @property
    def peers(self) -> Peers:
        has_data = bool(self.reply.record) or any(each.has_data for each in self.notes.values())
        first = self.notes.get(SEED_SLOT)
        return Peers(
            has_data=has_data,
            has_all_notes=self.reply.has_all_notes,
            leader=self.record.leader,
            has_first_note=first is not None,
            is_retired=first is not None and first.is_retired,
            is_replicated=any(each.has_data and not each.is_seed for each in self.notes.values()),
        )


def read_state(note: MemberNote | None = None) -> SharedState | None:
    """Return the current state, or None if the store doesn't respond. A note replaces the task's note."""
    return _call(LeaseRequest(note=None if note is None else member_record.encode(note), timeout_s=_TIMEOUT_S))


def release_lease(note: MemberNote) -> None:
    _call(LeaseRequest(action=LeaseAction.RELEASE, note=member_record.encode(note), timeout_s=_TIMEOUT_S))


def change_record(state: SharedState, change: Callable[[MemberRecord], MemberRecord]) -> bool:
    """Change the record if it is still that of a state, and return whether the change is stored."""
    record, version = member_record.encode(change(state.record)), state.reply.record_version
    result = _call(LeaseRequest(action=LeaseAction.WRITE, record=record, record_version=version, timeout_s=_TIMEOUT_S))
    return result is not None and result.reply.is_done


def _call(request: LeaseRequest) -> SharedState | None:
    path = Path(get_variable(TASK_SOCKET_VARIABLE))
    try:
        directory = os.open(path.parent, portable.O_PATH)  # The whole path may be too long for a socket's address.
        try:
            with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
                connection.settimeout(_TIMEOUT_S + 0.5)
                connection.connect(f"/proc/self/fd/{directory}/{path.name}")
                connection.sendall(msgspec.json.encode(request) + b"\n")
                reply = msgspec.json.decode(replies.readline(), type=LeaseReply)
        finally:
            os.close(directory)
    except OSError, msgspec.DecodeError:
        return None
    return None if reply.error else SharedState(reply)
