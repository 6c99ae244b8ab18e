"""Hands the primary's role to a standby."""

from __future__ import annotations

import base64
import http.client
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from swarmbus.features.databases.core.member_config import API_USER
from swarmbus.features.databases.core.member_names import get_member_name
from swarmbus.features.databases.core.member_space import FULL_BYTES, FULL_S, choose_standby_with_space
from swarmbus.features.databases.programs.member.member_task import MemberTask
from swarmbus.features.databases.programs.member.monitor import list_standbys
from swarmbus.features.databases.programs.member.processes import is_writable
from swarmbus.features.databases.programs.member.store import SharedState, read_state
from swarmbus.features.databases.programs.server.connection import Connection
from swarmbus.features.databases.programs.server.task import build_environment, log
from swarmbus.features.databases.records import MEMBERS
from swarmbus.kit.errors import InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.runtime.blocking_http import open_response
from swarmbus.kit.runtime.clock import SystemClock, poll_blocking

_READY_TIMEOUT_S: Final = 15.0
_TIMEOUT_S: Final = 120.0
_POLL_INTERVAL_S: Final = 0.25
_DISK_INTERVAL_S: Final = 0.5
_RETRY_INTERVAL_S: Final = 20.0
_LAG_BYTES_MAX: Final = 64 << 20
"""Writes pause until the target has replayed its WAL."""
_COMMIT: Final = "SELECT pg_logical_emit_message(true, 'swarmbus', 'switchover')"


def switch_over(wanted: str | None) -> int:
    """Hand over, and return the slot of the new primary once it has committed. Raises Unavailable."""
    task = MemberTask()
    if wanted not in {None, *map(str, range(1, MEMBERS + 1))}:
        raise InvalidArgument(f"the slot must be 1 to {MEMBERS}, not {wanted!r}")
    target = task.slot
    if wanted != str(task.slot):
        target = _hand_over(task, None if wanted is None else int(wanted))
    command = (task.runtime / "bin/psql", "-XAtwc", _COMMIT)
    for _ in _poll(_TIMEOUT_S):
        with suppress(subprocess.TimeoutExpired):
            environment = build_environment(task.build_login(target))
            if not subprocess.run(command, env=environment, capture_output=True, timeout=10, check=False).returncode:
                return target
    raise Unavailable(f"member {target} of database {task.settings.name} took over, but can't commit a transaction")


def watch_disk(task: MemberTask, stopped: threading.Event) -> None:
    """Hand over whenever this member is a primary with a full disk, and a standby has space."""
    had_space_at = SystemClock().monotonic()
    while not stopped.wait(_DISK_INTERVAL_S):
        try:
            if task.measure_disk().free_bytes >= FULL_BYTES:
                had_space_at = SystemClock().monotonic()
            elif SystemClock().monotonic() - had_space_at >= FULL_S and (target := _find_standby_with_space(task)):
                log(f"warning: the disk is full, so this primary hands over to member {target}")
                _hand_over(task, target)
        except (SwarmError, OSError) as error:
            with suppress(OSError):
                log(f"warning: failed to hand over from a full disk: {error}")
            stopped.wait(_RETRY_INTERVAL_S)


def _find_standby_with_space(task: MemberTask) -> int | None:
    if not is_writable(task.data) or (state := read_state()) is None or not state.is_holder:
        return None
    with Connection(task, timeout_s=_READY_TIMEOUT_S) as admin:
        return choose_standby_with_space(list_standbys(admin, state.voters), state.notes)


def _hand_over(task: MemberTask, wanted: int | None) -> int:
    target, lease_number = _choose_target(task, wanted)
    _request_switchover(task, target)
    _wait_for_new_holder(task, target, lease_number)
    return target


def _poll(timeout_s: float) -> Iterator[SharedState]:
    """Yield the store's state repeatedly, unless the store doesn't respond."""
    for _ in poll_blocking(timeout_s, _POLL_INTERVAL_S):
        if (state := read_state()) is not None:
            yield state


def _choose_target(task: MemberTask, wanted: int | None) -> tuple[int, int]:
    """Return the slot to hand over to, and the lease's current number."""
    reason = "the managers don't respond"
    for state in _poll(_READY_TIMEOUT_S):
        with Connection(task, timeout_s=_READY_TIMEOUT_S) as admin:
            standbys = list_standbys(admin, state.voters)
        staying = {each.slot for each in state.reply.tasks if not each.is_stopping}
        ready = [
            (each.lag_bytes, each.slot)
            for each in standbys
            if each.is_synchronous and each.lag_bytes < _LAG_BYTES_MAX and each.slot in staying
            if wanted in {None, each.slot}
        ]
        # After the handover, the target needs the vote of the other standby, or of this member after its restart.
        if ready and state.is_holder:
            return min(ready)[1], state.reply.lease_number
        reason = "no standby has caught up" if wanted is None else f"member {wanted} isn't a standby that has caught up"
    raise Unavailable(f"cannot switch over database {task.settings.name}: {reason}")


def _request_switchover(task: MemberTask, target: int) -> None:
    body = msgspec.json.encode({"leader": task.name, "candidate": get_member_name(target)})
    headers = {"Authorization": f"Basic {base64.b64encode(f'{API_USER}:{task.password}'.encode()).decode()}"}
    try:
        connection = http.client.HTTPConnection("127.0.0.1", task.api_port, timeout=_TIMEOUT_S)
        with open_response(connection, "/switchover", body, headers) as response:
            text = response.read().decode(errors="replace")
    except http.client.HTTPException as error:
        raise Unavailable(f"cannot switch over database {task.settings.name}: Patroni failed: {error!r}") from None
    # Patroni also reports a failure if it looks between the release of the lease and the promotion.
    if response.status not in {http.HTTPStatus.OK, http.HTTPStatus.SERVICE_UNAVAILABLE}:
        raise Unavailable(f"cannot switch over database {task.settings.name}: {text}")


def _wait_for_new_holder(task: MemberTask, target: int, lease_number: int) -> None:
    failure = f"failed to switch over database {task.settings.name}"
    for state in _poll(_TIMEOUT_S):
        reply, record = state.reply, state.record
        if reply.holder_id and reply.lease_number != lease_number:
            if reply.holder_slot != target:
                raise Unavailable(f"{failure}: member {reply.holder_slot} took over instead of member {target}")
            return
        if state.is_holder and (record.switchover_lease != lease_number or record.switchover == "{}"):
            raise Unavailable(f"{failure}: member {target} can't take over, so member {task.slot} is still the primary")
    raise Unavailable(f"{failure}: no member took over within {_TIMEOUT_S:.0f} s")
