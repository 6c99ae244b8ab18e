"""The main process of a member's task. It prepares the volume, runs Patroni, and enforces the lease's deadline.

Invariants:

- Patroni starts only on a complete copy of this generation. It never creates or deletes a data directory.
- PostgreSQL accepts writes only before the deadline that Patroni last reported, and only while Patroni runs.
"""

from __future__ import annotations

import signal
import socket
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn, assert_never

import msgspec

from swarmbus.features.databases.core.member_config import (
    WAL_LIMIT_FILE,
    MemberIdentity,
    MemberPaths,
    build_patroni_config,
)
from swarmbus.features.databases.core.member_volumes import Step, choose_member_step, describe_retirement
from swarmbus.features.databases.core.server_tuning import choose_retained_wal_bytes
from swarmbus.features.databases.programs.environment import get_variable
from swarmbus.features.databases.programs.member import processes
from swarmbus.features.databases.programs.member.cloning import clone_primary, finish_interrupted_clone
from swarmbus.features.databases.programs.member.marker import inspect_volume, take_over, write_marker
from swarmbus.features.databases.programs.member.member_task import MemberTask
from swarmbus.features.databases.programs.member.monitor import Monitor, set_up_member_roles
from swarmbus.features.databases.programs.member.store import SharedState, read_state, release_lease
from swarmbus.features.databases.programs.member.switchover import watch_disk
from swarmbus.features.databases.programs.server.certificate import set_up_tls
from swarmbus.features.databases.programs.server.connection import Connection
from swarmbus.features.databases.programs.server.postgres_origins import check_major_version, fill_volume
from swarmbus.features.databases.programs.server.postgres_process import (
    PRIVATE,
    choose_settings,
    read_ready_pid,
    run_postgres,
    write_wal_limit,
)
from swarmbus.features.databases.programs.server.postgres_setup import (
    drop_member_roles,
    set_up_app_database,
    set_up_archive_slot,
    set_up_roles,
)
from swarmbus.features.databases.programs.server.task import build_environment, describe_exit, log
from swarmbus.features.databases.programs.server.volume import find_origin_to_fill, measure_directory
from swarmbus.features.databases.programs.stop_signals import STOP_SIGNALS, Stopped, raise_on_stop_signals
from swarmbus.features.databases.task_contract import ROLE_FACT, MemberRole
from swarmbus.kit.errors import FailedPrecondition, ResourceExhausted, SwarmError, Unavailable
from swarmbus.kit.model.workloads.leases import TASK_SOCKET_VARIABLE
from swarmbus.kit.model.workloads.task_reports import StatusWarning
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.host.process_groups import kill_process_group

_LAUNCHER: Final = Path(__file__).with_name("plugin") / "launcher.py"
_TICK_S: Final = 0.1
_WAIT_INTERVAL_S: Final = 0.5
_CHECKPOINT_TIMEOUT_S: Final = 60.0
_SILENT_TICKS_MAX: Final = 1200
"""Patroni is hung if its loop doesn't run for two minutes. Ticks don't pass while the whole host is frozen."""
_CLONE_DELAY_S_MAX: Final = 30.0
_CLONE_ATTEMPTS_WITHOUT_WARNING: Final = 4
"""The first attempts can precede the member's role, or the route to the primary."""


def serve_member(lock: int) -> NoReturn:
    task = _open_task()
    failures, warnings, was_waiting, waited_s = 0, list[StatusWarning](), False, 0.0
    while True:
        volume = inspect_volume(task)
        is_own = volume.marker is not None and volume.marker.generation == task.settings.generation
        state = read_state(task.build_note(has_data=is_own and volume.has_data))
        has_origin = task.input.origin is not None
        step = choose_member_step(
            task.settings, task.slot, volume, state.peers if state else None, has_origin=has_origin, waited_s=waited_s
        )
        with suppress(OSError):
            task.write_status(warnings, {ROLE_FACT: MemberRole.WAITING})
        match step:
            case Step.RUN:
                if _run_patroni(task, lock, warnings):
                    log("this standby can't catch up with the primary")
                    warnings = _try_clone(task, lock, read_state())
            case Step.CLONE if state is not None and state.primary is not None:
                found = _try_clone(task, lock, state)
                failures = failures + 1 if found else 0
                warnings = found if failures > _CLONE_ATTEMPTS_WITHOUT_WARNING else []
                time.sleep(min(_WAIT_INTERVAL_S * failures**2, _CLONE_DELAY_S_MAX))  # noqa: TID251 - backoff
            case Step.CLONE | Step.WAIT:
                if not was_waiting:
                    log(
                        "waiting for the managers or for member 1"
                        if step is Step.WAIT
                        else "waiting for a primary to clone"
                    )
                was_waiting, waited_s = True, waited_s + _WAIT_INTERVAL_S if state else 0.0
                time.sleep(_WAIT_INTERVAL_S)  # noqa: TID251 - polls in a blocking loop
            case Step.WARN:
                warnings = warnings or _warn_of_retirement(task)
                time.sleep(_WAIT_INTERVAL_S)  # noqa: TID251 - polls in a blocking loop
            case Step.JOIN:
                write_marker(task)
            case Step.FILL:
                if origin := find_origin_to_fill(task):
                    fill_volume(task, lock, origin)
            case Step.SEED:
                _make_seed(task, lock)
            case Step.TAKE_OVER:
                take_over(task, lock)
            case _:
                assert_never(step)


def _open_task() -> MemberTask:
    task = MemberTask()
    if not any(task.runtime.glob("lib/python3.*/site-packages/patroni")):
        raise FailedPrecondition(f"the runtime of database {task.settings.name} has no Patroni; update the database")
    processes.adopt_orphans()
    processes.abort_postgres(task.data)
    finish_interrupted_clone(task)
    return task


def _warn_of_retirement(task: MemberTask) -> list[StatusWarning]:
    message, remedy = describe_retirement(task.settings)
    log(f"warning: {message}; {remedy}")
    return [StatusWarning(code="outdated-definition", message=message, remedy=remedy)]


def _try_clone(task: MemberTask, lock: int, state: SharedState | None) -> list[StatusWarning]:
    """Clone the primary if there is one, and return a warning if that fails."""
    try:
        if state is not None and state.primary is not None:
            clone_primary(task, lock, state)
    except (Unavailable, ResourceExhausted, OSError) as error:
        message = f"member {task.slot} failed to clone the primary: {error}"
        log(f"warning: {message}")
        remedy = "check the free space on the member's node, and its connection to the primary's node"
        return [StatusWarning(code="clone-failed", message=message, remedy=remedy)]
    return []


def _make_seed(task: MemberTask, lock: int) -> None:
    check_major_version(task, task.data, task.settings.major_version)
    # As with a single server, no client can use an old password, or an index that needs a rebuild.
    with run_postgres(task, lock, PRIVATE), Connection(task) as admin:
        set_up_roles(task, admin)
        set_up_archive_slot(task, admin)
        set_up_app_database(task)
        drop_member_roles(admin)
        set_up_member_roles(admin, {task.slot: task.verifier})
    write_marker(task, is_seed=True, commits_alone=True)


def _run_patroni(task: MemberTask, lock: int, warnings: list[StatusWarning]) -> bool:
    """Run Patroni until the copy must be replaced, and return whether it is still usable. Raises Stopped."""
    check_major_version(task, task.data, task.settings.major_version)
    task.data.chmod(0o700)
    for stale in (task.data / "patroni.dynamic.json", *task.run_directory.glob(".s.PGSQL.*")):
        stale.unlink(missing_ok=True)
    wal_limit_bytes = choose_retained_wal_bytes(task.measure_disk(), measure_directory(task.data / "pg_wal"))
    write_wal_limit(task.data, wal_limit_bytes, WAL_LIMIT_FILE)
    command = (task.runtime / "bin/python", "-I", "-B", _LAUNCHER, _write_config(task))
    stop = threading.Event()
    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: stop.set())
    channel, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with channel:
        with other_end:
            patroni = subprocess.Popen(
                command,
                stdin=other_end.fileno(),
                stdout=subprocess.DEVNULL,
                env=build_environment(),
                pass_fds=(lock,),
                start_new_session=True,
            )
        monitor = Monitor(task, wal_limit_bytes, warnings)
        threading.Thread(target=watch_disk, args=(task, monitor.stopped), name="disk watch", daemon=True).start()
        try:
            is_stalled = _watch(task, patroni, channel, monitor, stop)
        finally:
            monitor.stop()
            kill_process_group(patroni.pid)
            patroni.wait()
            processes.abort_postgres(task.data)
            processes.reap_orphans(patroni)
            release_lease(task.build_note(has_data=True))
    raise_on_stop_signals()
    if stop.is_set():
        raise Stopped
    monitor.join()
    if inspect_volume(task).is_unusable:
        return False
    if not is_stalled:
        raise Unavailable(f"Patroni stopped unexpectedly: {describe_exit(patroni.returncode)}")
    return True


def _watch(
    task: MemberTask, patroni: subprocess.Popen[bytes], channel: socket.socket, monitor: Monitor, stop: threading.Event
) -> bool:
    """Return when Patroni has exited, with whether it was stopped because of a stall."""
    deadline, cycle, silent_ticks, is_stopping, is_stalled, is_fenced = 0.0, 0.0, 0, False, False, False
    channel.setblocking(False)
    server_pid = 0
    while patroni.poll() is None:
        time.sleep(_TICK_S)  # noqa: TID251 - polls in a blocking loop
        server_pid = read_ready_pid(task.data) or server_pid
        if server_pid in processes.reap_orphans(patroni):
            task.record_crash()
        # In this order, a promotion can't appear to precede the deadline that permits it.
        now, is_writable, silent_ticks = SystemClock().monotonic(), processes.is_writable(task.data), silent_ticks + 1
        with suppress(BlockingIOError, ConnectionError):
            while message := channel.recv(256):
                previous, (deadline, cycle) = cycle, map(float, message.split())
                silent_ticks = silent_ticks if cycle == previous else 0
        if not is_writable or now < deadline:
            is_fenced = False
        elif not is_fenced:
            is_fenced = True
            if processes.signal_postgres(task.data, signal.SIGQUIT):
                log("stopped the primary, because its lease is about to expire")
        if silent_ticks > _SILENT_TICKS_MAX:
            raise Unavailable("Patroni has stopped responding")
        if not is_stopping and (stop.is_set() or monitor.is_stalled):
            # A primary sends its remaining WAL to the standbys, and releases the lease. A member that isn't stopping
            # then takes over.
            is_stopping, is_stalled = True, monitor.is_stalled
            monitor.stop()
            _checkpoint_and_stop(task, patroni, is_primary=is_writable)
    return is_stalled


def _checkpoint_and_stop(task: MemberTask, patroni: subprocess.Popen[bytes], *, is_primary: bool) -> None:
    def run() -> None:
        # Writes continue during this checkpoint, and pause during the one that the shutdown takes.
        with suppress(SwarmError, OSError):
            if is_primary:
                with Connection(task, timeout_s=_CHECKPOINT_TIMEOUT_S) as admin:
                    admin.execute("CHECKPOINT")
        patroni.terminate()

    threading.Thread(target=run, name="member shutdown", daemon=True).start()


def _write_config(task: MemberTask) -> Path:
    identity = MemberIdentity(
        slot=task.slot, port=task.port, api_port=task.api_port, password=task.password, verifier=task.verifier
    )
    paths = MemberPaths(
        volume=str(task.volume),
        data=str(task.data),
        runtime=str(task.runtime),
        run_directory=str(task.run_directory),
        # Patroni passes no descriptors to PostgreSQL, so this short path refers to that of this process.
        socket_directory=f"/proc/{Path('/proc/self').readlink()}/fd/{task.run_descriptor}",
        task_socket=str(Path(get_variable(TASK_SOCKET_VARIABLE)).absolute()),
    )
    path = task.run_directory / "patroni.json"
    settings = {**choose_settings(task), **set_up_tls(task)}
    write_atomic(path, msgspec.json.encode(build_patroni_config(task.settings, identity, paths, settings)))
    return path
