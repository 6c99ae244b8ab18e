r"""A fake task driver, whose tasks exist only in the agent's memory, and ``driver_options`` scripts their behavior.

This driver is a supported feature: a fleet of agents with fake tasks exercises the whole control plane, at a cost of
about 2 KiB and one timer per task. A task's options define its behavior (see ``OPTIONS``). For example, these tasks
take 0.2 s to start, run for a minute, and then fail:

    swarmctl service create --name load --replicas 1000 --driver fake \
        --driver-opt start_delay=0.2 --driver-opt run_for=60 --driver-opt exit_code=3

A fake task appears to outlive the agent. A small record in ``worker/fake`` stores its start time, so a restarted agent
finds it still running, or exited at the scripted time. Its named volumes are empty directories on the node, so a
simulation shows which tasks stay with their data. Limits, other mounts, networks, and similar settings are accepted and
ignored. The ports that it reports aren't real, so no traffic is sent to them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from enum import StrEnum
from pathlib import Path
from typing import ClassVar

import msgspec

from swarmbus.agent.drivers.api import (
    API_VERSION,
    AlreadyPrepared,
    AlreadyStarted,
    Capabilities,
    Command,
    DriverContext,
    ExecSession,
    Exit,
    ExitedBeforeHealthy,
    Failed,
    Fingerprint,
    Handle,
    Line,
    Observed,
    Option,
    OptionKind,
    Recovered,
    Rejected,
    Stats,
    TaskBundle,
    TaskGone,
    Temporary,
)
from swarmbus.agent.drivers.local_volumes import make_volumes
from swarmbus.agent.drivers.options import read_options
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.messages.routes import FAKE_CONTAINER_PREFIX
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.states import LogStream, MountType
from swarmbus.kit.model.storage.local_volumes import is_volume_name
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import make_directory
from swarmbus.kit.runtime.notifier import wait_at_most

SIGTERM = 15
SIGKILL = 9

OPTIONS = (
    Option(name="prepare_delay", kind=OptionKind.SECONDS, default="0", meaning="seconds that prepare takes"),
    Option(name="fail_prepare", kind=OptionKind.TEXT, default="", meaning="reject the task with this message"),
    Option(name="retry_prepare", kind=OptionKind.INTEGER, default="0", meaning="number of temporary prepare failures"),
    Option(name="start_delay", kind=OptionKind.SECONDS, default="0", meaning="seconds that start takes"),
    Option(name="fail_start", kind=OptionKind.TEXT, default="", meaning="fail to start with this message"),
    Option(
        name="ready_after",
        kind=OptionKind.SECONDS,
        default="0",
        meaning="seconds from start until the health check first passes",
    ),
    Option(
        name="unhealthy_after",
        kind=OptionKind.SECONDS,
        default="0",
        meaning="seconds from start until the health check fails; 0 means never",
    ),
    Option(name="run_for", kind=OptionKind.SECONDS, default="0", meaning="seconds until the task exits; 0 means never"),
    Option(name="exit_code", kind=OptionKind.INTEGER, default="0", meaning="exit code after run_for"),
    Option(
        name="exit_signal",
        kind=OptionKind.INTEGER,
        default="0",
        meaning="signal that terminates the task, instead of an exit code",
    ),
    Option(name="oom", kind=OptionKind.FLAG, default="false", meaning="exit as if killed for lack of memory"),
    Option(name="stop_delay", kind=OptionKind.SECONDS, default="0", meaning="seconds from the stop signal until exit"),
    Option(
        name="hang_on_stop",
        kind=OptionKind.FLAG,
        default="false",
        meaning="ignore the stop signal, so that only SIGKILL stops the task",
    ),
    Option(name="millicpus", kind=OptionKind.INTEGER, default="0", meaning="CPU usage, in thousandths of a core"),
    Option(name="memory_bytes", kind=OptionKind.INTEGER, default="0", meaning="memory usage, in bytes"),
    Option(name="log_lines", kind=OptionKind.INTEGER, default="0", meaning="number of log lines to write"),
    Option(name="log_interval", kind=OptionKind.SECONDS, default="0", meaning="seconds between log lines"),
    Option(
        name="log_line",
        kind=OptionKind.TEXT,
        default="line {n} of {name}",
        meaning="text of each log line; {n} and {name} are substituted",
    ),
)

LINES_PER_BATCH = 256


class _FakeTaskBehavior(Value):
    prepare_delay: float
    fail_prepare: str
    retry_prepare: int
    start_delay: float
    fail_start: str
    ready_after: float
    unhealthy_after: float
    run_for: float
    exit_code: int
    exit_signal: int
    oom: bool
    stop_delay: float
    hang_on_stop: bool
    millicpus: int
    memory_bytes: int
    log_lines: int
    log_interval: float
    log_line: str


class _FakeTaskPhase(StrEnum):
    PREPARED = "prepared"
    STARTED = "started"
    ENDED = "ended"


class _FakeTaskRecord(Value):
    """A task's state, stored in memory and in its file."""

    phase: _FakeTaskPhase
    started_at: float = 0.0
    """Wall-clock time at which the task started."""
    ends_at: float = 0.0
    """Wall-clock time of the scheduled exit (0 means never), or of the actual exit once the task has exited."""
    code: int | None = None
    signal: int | None = None
    oom: bool = False

    def exit(self) -> Exit:
        return Exit(code=self.code, signal=self.signal, oom=self.oom, finished_at=self.ends_at)


class FakeDriver:
    name: ClassVar[str] = "fake"
    api: ClassVar[int] = API_VERSION

    def __init__(self) -> None:
        self._records: _FakeTaskStore | None = None
        self._volumes_dir = Path()

    async def load(self, context: DriverContext) -> None:
        directory = context.state_dir / "worker" / self.name
        make_directory(directory)
        self._records = _FakeTaskStore(directory, context.clock)
        self._volumes_dir = context.state_dir / "worker" / "volumes"

    async def unload(self) -> None:
        if self._records is not None:
            self._records.close()

    def capabilities(self) -> Capabilities:
        """Accept all networks and mounts, without implementing them."""
        return Capabilities(networks=True, mounts=frozenset(MountType), task_socket=True)

    def options(self) -> tuple[Option, ...]:
        return OPTIONS

    async def fingerprint(self) -> AsyncGenerator[Fingerprint]:
        yield Fingerprint(healthy=True)
        await asyncio.Event().wait()

    async def recover(self) -> AsyncGenerator[Recovered]:
        for task_id, record in sorted(self._open().records.items()):
            running = record.phase is _FakeTaskPhase.STARTED
            yield Recovered(task_id=task_id, handle=_build_task_handle(task_id), running=running)

    async def controller(self, bundle: TaskBundle, handle: Handle | None = None) -> FakeController:
        return FakeController(self._open(), bundle, self._volumes_dir)

    async def discard(self, orphan: Recovered) -> None:
        self._open().remove(orphan.task_id)

    def _open(self) -> _FakeTaskStore:
        assert self._records is not None, "the driver is not loaded"
        return self._records


class FakeController:
    def __init__(self, records: _FakeTaskStore, bundle: TaskBundle, volumes_dir: Path | None = None) -> None:
        self._records = records
        self._volumes_dir = volumes_dir
        self._bundle = bundle
        self._attempts = 0
        self._usage: tuple[float, int] | None = None
        """The scripted cores and bytes, which are cached because the agent requests them for every heartbeat."""

    async def update(self, bundle: TaskBundle) -> None:
        self._bundle = bundle

    async def prepare(self) -> None:
        script = self._get_scripted_behavior()
        if self._bundle.id in self._records.records:
            raise AlreadyPrepared("the task is already prepared")
        await asyncio.sleep(script.prepare_delay)
        if script.fail_prepare:
            raise Rejected(script.fail_prepare)
        self._attempts += 1
        if self._attempts <= script.retry_prepare:
            raise Temporary(f"simulated temporary failure on attempt {self._attempts}", retry_after_s=0.0)
        if self._volumes_dir is not None:
            mounts = self._bundle.container.mounts
            named = tuple(mount for mount in mounts if mount.type is MountType.VOLUME and is_volume_name(mount.source))
            make_volumes(named, named=self._volumes_dir, own=self._volumes_dir)
        self._records.put(self._bundle.id, _FakeTaskRecord(phase=_FakeTaskPhase.PREPARED))

    async def start(self) -> Handle:
        script = self._get_scripted_behavior()
        if self._get_task_record().phase is not _FakeTaskPhase.PREPARED:
            raise AlreadyStarted(_build_task_handle(self._bundle.id))
        await asyncio.sleep(script.start_delay)
        if script.fail_start:
            raise Failed(script.fail_start)
        started_at = self._records.clock.wall()
        record = _FakeTaskRecord(
            phase=_FakeTaskPhase.STARTED,
            started_at=started_at,
            ends_at=started_at + script.run_for if script.run_for else 0.0,
            code=None if script.exit_signal or script.oom else script.exit_code,
            signal=SIGKILL if script.oom else script.exit_signal or None,
            oom=script.oom,
        )
        self._records.put(self._bundle.id, record)
        return _build_task_handle(self._bundle.id)

    async def ready(self) -> None:
        record = self._get_task_record()
        left = record.started_at + self._get_scripted_behavior().ready_after - self._records.clock.wall()
        if left > 0:
            await self._records.wait_ended(self._bundle.id, timeout_s=left)
        if not self._get_scripted_behavior().ready_after:
            # Without a readiness delay, the task is ready as soon as it starts. If it has exited since, ``wait``
            # reports that.
            return
        if self._get_task_record().phase is _FakeTaskPhase.ENDED:
            end = self._get_task_record().exit()
            raise ExitedBeforeHealthy(end)

    async def inspect(self) -> Observed:
        """Return simulated runtime details."""
        if self._get_task_record().phase is _FakeTaskPhase.PREPARED:
            raise TaskGone(f"task {self._bundle.id} was not started")
        ports = tuple(
            PortStatus(
                name=need.name,
                target_port=need.target_port,
                port=need.fixed_port or need.target_port,
                protocol=need.protocol.value,
            )
            for need in self._bundle.ports
        )
        return Observed(container_id=f"{FAKE_CONTAINER_PREFIX}{self._bundle.id}", ports=ports, has_network=False)

    async def wait(self) -> Exit:
        if self._get_task_record().phase is _FakeTaskPhase.PREPARED:
            raise TaskGone(f"task {self._bundle.id} was not started")
        await self._records.wait_ended(self._bundle.id)
        return self._get_task_record().exit()

    async def shutdown(self, grace_s: float) -> None:
        """Stop the task after its configured ``stop_delay``, or kill it when the grace period expires."""
        if not self._running():
            return
        script = self._get_scripted_behavior()
        obeys = not script.hang_on_stop and script.stop_delay <= grace_s
        await self._records.wait_ended(self._bundle.id, timeout_s=script.stop_delay if obeys else grace_s)
        await self.signal(SIGTERM if obeys else SIGKILL)

    async def terminate(self) -> None:
        await self.signal(SIGKILL)

    async def signal(self, number: int) -> None:
        """Terminate the task with a signal. If the ``hang_on_stop`` option is set, only SIGKILL has an effect."""
        if self._running() and (number == SIGKILL or not self._get_scripted_behavior().hang_on_stop):
            self._records.end(self._bundle.id, signal=number)

    async def remove(self) -> None:
        self._records.remove(self._bundle.id)

    async def close(self) -> None:
        """Do nothing, because there are no local resources."""

    async def stats(self) -> Stats:
        """Return the constant usage that the task's options specify."""
        record = self._get_task_record()
        if record.phase is not _FakeTaskPhase.STARTED:
            raise TaskGone(f"task {self._bundle.id} is not running")
        if self._usage is None:
            script = self._get_scripted_behavior()
            self._usage = script.millicpus / 1000, script.memory_bytes
        age_s = max(0.0, self._records.clock.wall() - record.started_at)
        return Stats(cpu_s=age_s * self._usage[0], memory_bytes=self._usage[1], pids=1)

    async def open_exec(self, command: Command) -> ExecSession:
        """Simulate a command that prints its arguments and echoes its input.

        It exits with code 0 if the task's options make it healthy at this time, and otherwise with code 1.
        """
        record = self._get_task_record()
        if record.phase is not _FakeTaskPhase.STARTED:
            raise TaskGone(f"task {self._bundle.id} is not running")
        script = self._get_scripted_behavior()
        age = self._records.clock.wall() - record.started_at
        healthy = age >= script.ready_after and (not script.unhealthy_after or age < script.unhealthy_after)
        return FakeConversation(command, code=0 if healthy else 1)

    async def logs(self, options: LogOptions) -> AsyncGenerator[tuple[Line, ...]]:
        script = self._get_scripted_behavior()
        record = self._get_task_record()
        if record.phase is _FakeTaskPhase.PREPARED or (options.streams and LogStream.STDOUT not in options.streams):
            return
        sent = self._count_log_lines_so_far(script) - options.tail if options.tail >= 0 else 0
        sent = max(sent, 0)
        while True:
            written = self._count_log_lines_so_far(script)
            while sent < written:
                batch = range(sent, min(written, sent + LINES_PER_BATCH))
                sent = batch.stop
                lines = tuple(line for line in map(self._build_log_line, batch) if line.timestamp >= options.since)
                if lines:
                    yield lines
            if not options.follow or not self._running():
                return
            due = record.started_at + sent * script.log_interval - self._records.clock.wall()
            left = max(due, 0.001) if sent < script.log_lines else None
            await self._records.wait_ended(self._bundle.id, timeout_s=left)

    def _count_log_lines_so_far(self, script: _FakeTaskBehavior) -> int:
        record = self._get_task_record()
        until = self._records.clock.wall()
        if record.phase is _FakeTaskPhase.ENDED:
            until = min(until, record.ends_at)
        if not script.log_interval:
            return script.log_lines
        return min(script.log_lines, int((until - record.started_at) / script.log_interval + 1e-9) + 1)

    def _build_log_line(self, number: int) -> Line:
        script = self._get_scripted_behavior()
        text = script.log_line.replace("{n}", str(number)).replace("{name}", self._bundle.name)
        timestamp = self._get_task_record().started_at + number * script.log_interval
        return Line(timestamp, LogStream.STDOUT, text.encode())

    def _running(self) -> bool:
        record = self._records.records.get(self._bundle.id)
        return record is not None and self._records.current(self._bundle.id).phase is _FakeTaskPhase.STARTED

    def _get_task_record(self) -> _FakeTaskRecord:
        return self._records.current(self._bundle.id)

    def _get_scripted_behavior(self) -> _FakeTaskBehavior:
        values = read_options(FakeDriver.name, OPTIONS, self._bundle.spec.task.driver_options)
        return msgspec.convert(values, _FakeTaskBehavior)


class FakeConversation:
    """A simulated exec session."""

    def __init__(self, command: Command, *, code: int) -> None:
        self._code = code
        self._chunks: asyncio.Queue[bytes] = asyncio.Queue(4)
        self._chunks.put_nowait(" ".join(command.argv).encode() + b"\n")
        if not command.input:
            self._chunks.put_nowait(b"")

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        while chunk := await self._chunks.get():
            yield LogStream.STDOUT, chunk

    async def write(self, data: bytes) -> None:
        """Echo the data to the output."""
        await self._chunks.put(data)

    async def close_input(self) -> None:
        await self._chunks.put(b"")

    async def resize(self, rows: int, columns: int) -> None:
        """Print the new size, so that tests can observe it."""
        await self._chunks.put(f"{rows}x{columns}\n".encode())

    async def wait(self) -> int | None:
        return self._code

    async def close(self) -> None:
        """Do nothing, because there are no local resources."""


class _FakeTaskStore:
    """The records of all fake tasks on this node, and the timers of those that exit on their own."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self.clock = clock
        self.records: dict[TaskId, _FakeTaskRecord] = {}
        self._directory = directory
        self._ends: dict[TaskId, asyncio.Event] = {}
        decoder = msgspec.json.Decoder(_FakeTaskRecord)
        for path in sorted(directory.glob("[!.]*")):
            self.records[TaskId(path.name)] = decoder.decode(path.read_bytes())

    def current(self, task_id: TaskId) -> _FakeTaskRecord:
        """Return a task's current record. Raises TaskGone."""
        record = self.records.get(task_id)
        if record is None:
            raise TaskGone(f"task {task_id} does not exist")
        if record.phase is _FakeTaskPhase.STARTED and 0 < record.ends_at <= self.clock.wall():
            record = msgspec.structs.replace(record, phase=_FakeTaskPhase.ENDED)
            self.put(task_id, record)
        return record

    def put(self, task_id: TaskId, record: _FakeTaskRecord) -> None:
        """Store a record, and wake any waiters if the task has exited."""
        self.records[task_id] = record
        temporary = self._directory / f".{task_id}"
        temporary.write_bytes(msgspec.json.encode(record))
        temporary.rename(self._directory / task_id)
        self._wake_exit_waiters(task_id, ended=record.phase is _FakeTaskPhase.ENDED)

    def end(self, task_id: TaskId, *, signal: int) -> None:
        record = msgspec.structs.replace(
            self.records[task_id],
            phase=_FakeTaskPhase.ENDED,
            ends_at=self.clock.wall(),
            code=None,
            signal=signal,
            oom=False,
        )
        self.put(task_id, record)

    def remove(self, task_id: TaskId) -> None:
        if self.records.pop(task_id, None) is not None:
            (self._directory / task_id).unlink(missing_ok=True)
        self._wake_exit_waiters(task_id, ended=True)

    async def wait_ended(self, task_id: TaskId, *, timeout_s: float | None = None) -> None:
        """Wait until a task exits or is removed, or until the timeout expires."""
        deadline = None if timeout_s is None else self.clock.monotonic() + timeout_s
        while task_id in self.records and (record := self.current(task_id)).phase is not _FakeTaskPhase.ENDED:
            waits = [record.ends_at - self.clock.wall()] if record.ends_at else []
            if deadline is not None:
                waits.append(deadline - self.clock.monotonic())
            if waits and min(waits) <= 0:
                return
            await wait_at_most(min(waits, default=None), self._ends.setdefault(task_id, asyncio.Event()))

    def close(self) -> None:
        for event in self._ends.values():
            event.set()

    def _wake_exit_waiters(self, task_id: TaskId, *, ended: bool) -> None:
        if ended and (event := self._ends.pop(task_id, None)) is not None:
            event.set()


def _build_task_handle(task_id: TaskId) -> Handle:
    return Handle(task_id.encode())
