"""Runs the three members of a highly available database without a cluster, with a stand-in for their task sockets."""

from __future__ import annotations

import itertools
import os
import socketserver
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Self

import msgspec
from msgspec.structs import replace

from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.features.databases import task_contract as contract
from swarmbus.features.databases.core.member_record import MemberRecord, decode_record
from swarmbus.features.databases.records import MEMBERS, Origin
from swarmbus.kit.model.workloads import leases
from swarmbus.kit.model.workloads.leases import LeaseAction, LeaseReply, LeaseRequest, LeaseTask
from swarmbus.kit.runtime.files import read_text_or_empty
from tests.support.components.database_server import TIMEOUT_S, DatabaseServer
from tests.support.hosts.ports import free_port
from tests.support.waiting import wait_until

MEMBER_PASSWORD = "member-s3cret'\\ :@/"


class LeaseState:
    """The lease, the record, and the notes, as ``kit/model/workloads/leases.py`` specifies them."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.reply = LeaseReply(duration_s=contract.LEASE_S)
        self.tasks: dict[str, LeaseTask] = {}
        self.cut_off: set[int] = set()
        """The slots that can't reach the managers."""
        self._seen_at: dict[str, float] = {}
        self._renewed_at = self._elected_at = -1e9

    @property
    def record(self) -> MemberRecord:
        return decode_record(self.reply.record)

    @property
    def is_expired(self) -> bool:
        return time.monotonic() - self._renewed_at > self.reply.duration_s

    def change_leader(self) -> None:
        with self.lock:
            self._seen_at.clear()
            self.tasks = {key: replace(each, note=None) for key, each in self.tasks.items()}
            self._renewed_at = self._elected_at = time.monotonic()

    def remove_task(self, task_id: str) -> None:
        with self.lock:
            self.tasks.pop(task_id, None)
            if self.reply.holder_id == task_id:
                self.reply = replace(self.reply, holder_id="")

    def handle(self, task_id: str, request: LeaseRequest) -> LeaseReply:
        with self.lock:
            task, old, now = self.tasks.get(task_id), self.reply, time.monotonic()
            if task is None or task.slot in self.cut_off:
                return LeaseReply(error="no quorum")
            self._seen_at[task_id] = now
            if request.note is not None:
                self.tasks[task_id] = replace(task, note=request.note)
            is_holder, is_done = old.holder_id == task_id, True
            is_free = not old.holder_id or now - self._renewed_at > old.duration_s
            match request.action:
                case LeaseAction.ACQUIRE | LeaseAction.RENEW if is_holder:
                    self._renewed_at = now
                case LeaseAction.ACQUIRE if is_free and not task.is_stopping:
                    self._renewed_at = now
                    self.reply = replace(
                        old, holder_id=task_id, holder_slot=task.slot, lease_number=old.lease_number + 1
                    )
                case LeaseAction.RELEASE if is_holder:
                    self.reply = replace(old, holder_id="")
                case LeaseAction.WRITE if request.record_version == old.record_version:
                    self.reply = replace(old, record=request.record, record_version=old.record_version + 1)
                case _:
                    is_done = request.action is LeaseAction.READ
            tasks = tuple(
                each if now - self._seen_at.get(key, -1e9) < old.duration_s else replace(each, note=None)
                for key, each in self.tasks.items()
            )
            return replace(
                self.reply,
                is_done=is_done,
                task_id=task_id,
                is_expired=bool(self.reply.holder_id) and now - self._renewed_at > old.duration_s,
                tasks=tasks,
                has_all_notes=now - self._elected_at > old.duration_s,
            )


class Member(DatabaseServer):
    """One slot. Each launch is a new task."""

    _numbers = itertools.count(1)

    def __init__(self, state: LeaseState, slot: int, major: int) -> None:
        super().__init__(major=major, generation="first")
        self.state, self.slot, self.api_port, self.task_id = state, slot, free_port(), ""
        self.set_secret(contract.MEMBER_PASSWORD_FILE, MEMBER_PASSWORD)
        path, member = self.directory / "task.sock", self
        self.variables |= {
            contract.SLOT_VARIABLE: str(slot),
            f"PORT_{contract.MEMBER_API_PORT}": str(self.api_port),
            leases.TASK_SOCKET_VARIABLE: str(path),
        }

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                with suppress(OSError):
                    for line in self.rfile:
                        reply = state.handle(member.task_id, leases.decode_lease_request(line))
                        self.wfile.write(leases.encode_lease_reply(reply))

        self._socket = socketserver.ThreadingUnixStreamServer(str(path), Handler)
        path.chmod(0o666)
        threading.Thread(target=self._socket.serve_forever, args=(0.1,), daemon=True).start()

    def __exit__(self, *details: object) -> None:
        with self._socket, ExitStack() as stack:
            stack.callback(super().__exit__, *details)
            stack.callback(self._socket.shutdown)
            if self.process is not None:
                self.kill()

    def launch(self, origin: Origin | None = None) -> None:
        self.state.remove_task(self.task_id)
        self.task_id = f"task{next(self._numbers)}"
        with self.state.lock:
            self.state.tasks[self.task_id] = LeaseTask(task_id=self.task_id, slot=self.slot)
        (self.work_dir / contract.STATUS_FILE).unlink(missing_ok=True)
        super().launch(origin)

    def stop(self) -> None:
        self.mark_stopping()
        super().stop()
        self.state.remove_task(self.task_id)

    def mark_stopping(self) -> None:
        with self.state.lock:
            self.state.tasks[self.task_id] = replace(self.state.tasks[self.task_id], is_stopping=True)

    def is_healthy(self) -> bool:
        check = (
            contract.MEMBER_HEALTH_CHECK if self.settings.generation else contract.HEALTH_CHECKS[self.settings.engine]
        )
        return self.run("sh", "-c", check.test[1]).returncode == 0

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def facts(self) -> dict[str, str]:
        return self.status.facts if self.is_running and (self.work_dir / contract.STATUS_FILE).exists() else {}

    def write(self, text: str) -> None:
        self.query(f"insert into notes values ('{text}')")

    def has_row(self, text: str) -> bool:
        return self.connect(f"select count(*) > 0 from notes where text = '{text}'").stdout.strip() == b"t"

    def signal_processes(self, number: int, title: str = "") -> None:
        """Signal the task's processes whose command line contains a text."""
        for pid in (self.process.pid, *find_descendant_pids(self.process.pid)):
            if title in read_text_or_empty(Path(f"/proc/{pid}/cmdline")):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)


class DatabaseMembers:
    """Leaving the ``with`` block kills the members and deletes their files."""

    def __init__(self, major: int = 18) -> None:
        self.state, self._stack = LeaseState(), ExitStack()
        self.all = [self._stack.enter_context(Member(self.state, slot + 1, major)) for slot in range(MEMBERS)]
        addresses = tuple(
            contract.MemberAddress(host="127.0.0.1", port=each.port, api_port=each.api_port) for each in self.all
        )
        for each in self.all:
            each.settings = replace(each.settings, members=addresses)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *details: object) -> None:
        self._stack.__exit__(*details)

    def create(self) -> Self:
        self.all[0].fill_with_small_data()
        for each in self.all:
            each.launch()
        self.settle()
        return self

    def describe(self) -> str:
        logs = "".join(f"\n--- member {each.slot}\n{each.log[-5000:]}" for each in self.all if each.process)
        return f"{self.state.reply}{logs}"

    def wait_for(self, condition: Callable[[], object], description: str) -> None:
        wait_until(condition, lambda: f"{description}: {self.describe()}", TIMEOUT_S)

    def find_primary(self) -> Member | None:
        holders = (each for each in self.all if each.task_id == self.state.reply.holder_id)
        return next((each for each in holders if each.facts.get(contract.ROLE_FACT) == "primary"), None)

    def wait_for_successor(self, old: Member) -> Member:
        self.wait_for(lambda: self.find_primary() not in {None, old}, "another primary")
        return self.find_primary()

    def settle(self) -> tuple[Member, ...]:
        """Wait until every running member is healthy and in the quorum. Returns them, with the primary first."""
        running, found = [each for each in self.all if each.is_running], []

        def is_settled() -> bool:
            assert all(each.is_running for each in running), self.describe()
            if (primary := self.find_primary()) is None:
                return False
            found[:] = [primary, *(each for each in running if each is not primary)]
            standbys = msgspec.json.decode(primary.facts.get(contract.STANDBYS_FACT, "[]"), type=list[contract.Standby])
            slots = [each.slot for each in standbys if each.is_synchronous]
            return (
                slots == [each.slot for each in found[1:]]
                and self.state.record.voters == [f"member_{each}" for each in slots]
                and all(each.facts.get(contract.ROLE_FACT) == "standby" for each in found[1:])
                and all(each.is_healthy() for each in running)
            )

        self.wait_for(is_settled, "a primary with its standbys")
        return tuple(found)
