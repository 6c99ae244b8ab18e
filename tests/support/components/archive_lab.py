"""A database with its archiver, its restores, and standbys that a test promotes by hand, all without a cluster."""

from __future__ import annotations

import select
import signal
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from swarmbus.features.databases.records import ARCHIVE_SLOT, ARCHIVER_ROLE, ArchiveOrigin
from swarmbus.features.databases.task_contract import SOURCE_VARIABLE, UNRECOVERABLE_EXIT_CODE
from tests.support.components.database_archiver import DatabaseArchiver
from tests.support.components.database_server import ARCHIVER_PASSWORD, TIMEOUT_S, DatabaseServer, make_task_directory
from tests.support.hosts.ports import free_port
from tests.support.waiting import scaled, wait_until

ROWS = "select string_agg(name, ' ' order by name) from orders"


class Lab:
    """A database with the table ``orders``, its archiver, and the servers that are restored from archives."""

    def __init__(self, stack: ExitStack, major: int = 18) -> None:
        self._numbers, self._major = count(), major
        self.server = stack.enter_context(DatabaseServer(major=major)).fill_with_small_data().start()
        self.server.query("create table orders (name text primary key)")
        self.archiver = stack.enter_context(DatabaseArchiver(self.server)).start()
        self.archiver.catch_up()

    def choose_path(self) -> Path:
        return self.server.directory / f"task {next(self._numbers)} 100%"

    def insert(self, name: str) -> float:
        """Commit a row, and return a time between that commit and the next."""
        return float(self.server.query(f"insert into orders values ('{name}'); select extract(epoch from now())"))

    def switch_segments(self, number: int) -> None:
        self.server.query_as_superuser("select pg_logical_emit_message(true, '', ''); select pg_switch_wal();" * number)

    def copy(self, source: Path) -> Path:
        target = make_task_directory(self.choose_path()) / "copy"
        assert self.server.run("cp", "-r", source, target).returncode == 0
        return target

    def prepare_restore(self, archive: Path | None) -> DatabaseServer:
        server = DatabaseServer(major=self._major)
        server.variables[SOURCE_VARIABLE] = str(archive or self.archiver.volume)
        return server

    @contextmanager
    def restore(self, archive: Path | None = None, **origin: object) -> Iterator[DatabaseServer]:
        with self.prepare_restore(archive) as server:
            yield server.start(ArchiveOrigin(archive_volume="archive", **origin))

    def restore_rows(self, archive: Path | None = None, **origin: object) -> list[str]:
        with self.restore(archive, **origin) as server:
            return server.query(ROWS).split()

    def fail_restore(self, archive: Path | None = None, **origin: object) -> str:
        with self.prepare_restore(archive) as server:
            code, error = server.fail_program("serve", origin=ArchiveOrigin(archive_volume="archive", **origin))
            assert code == UNRECOVERABLE_EXIT_CODE, error
            assert not server.data.exists()
        return error


class Forwarder(socketserver.ThreadingTCPServer):
    """The address of whichever server is the primary. A connection ends when ``target`` changes."""

    def __init__(self, stack: ExitStack, target: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port, self.target = self.server_address[1], target
        thread = threading.Thread(target=self.serve_forever, args=(0.05,), name="forwarder")
        thread.start()
        for close in (self.server_close, thread.join, self.shutdown, lambda: setattr(self, "target", 0)):
            stack.callback(close)

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        target = self.target
        with suppress(OSError), socket.create_connection(("127.0.0.1", target)) as upstream:
            while self.target == target:
                for ready in select.select([request, upstream], [], [], 0.05)[0]:
                    if not (data := ready.recv(1 << 16)):
                        return
                    (upstream if ready is request else request).sendall(data)


class Member:
    """A PostgreSQL server with the settings that matter to the archiver in a highly available database."""

    def __init__(self, stack: ExitStack, task: DatabaseServer, name: str, data: Path) -> None:
        self._task, self.name, self.data, self.port = task, name, data, free_port()
        self._sockets = make_task_directory(task.directory / name)
        self._process: subprocess.Popen[bytes] | None = None
        stack.callback(self.crash)

    def start(self, cluster_name: str = "shop") -> Member:
        settings = {
            "port": self.port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": self._sockets,
            "cluster_name": cluster_name,
            "shared_buffers": "16MB",
            "wal_retrieve_retry_interval": "100ms",
            "fsync": "off",
        }
        log = self._task.directory / f"{self.name}.log"
        with log.open("ab") as output:
            self._process = self._task.spawn(
                self._task.runtime / "bin/postgres",
                "-D",
                self.data,
                *(f"--{name}={value}" for name, value in settings.items()),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        wait_until(lambda: any(self._sockets.iterdir()) and self._run("").returncode == 0, log.read_text, TIMEOUT_S)
        return self

    def _stop(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)
            self._process.wait(scaled(TIMEOUT_S))

    def stop(self) -> None:
        """Shut down, after the connected standbys have received all WAL."""
        self._stop(signal.SIGINT)

    def crash(self) -> None:
        self._stop(signal.SIGQUIT)

    def _run(self, sql: str) -> subprocess.CompletedProcess[bytes]:
        target = ("-h", self._sockets, "-p", str(self.port), "app", "postgres")
        return self._task.run(
            self._task.runtime / "bin/psql", "-XAtq", "-vON_ERROR_STOP=1", *target, stdin=sql.encode()
        )

    def query(self, sql: str) -> str:
        result = self._run(sql)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode().strip()

    def configure(self, name: str, value: str) -> None:
        self.query(f"alter system set {name} = '{value}'; select pg_reload_conf()")
        wait_until(lambda: self.query(f"show {name}") == value, f"the setting {name}")

    def follow(self, primary: Member | None) -> None:
        login = f"user={ARCHIVER_ROLE} password={ARCHIVER_PASSWORD} application_name={self.name}"
        self.configure("primary_conninfo", f"host=127.0.0.1 port={primary.port} {login}" if primary else "")
        senders = "select sender_port from pg_stat_wal_receiver where status = 'streaming'"
        wait_until(lambda: self.query(senders) == (str(primary.port) if primary else ""), "the standby's connection")

    def insert(self, name: str, *, is_acknowledged: bool = True) -> float:
        """Commit a row, and return a time between that commit and the next."""
        mode = "" if is_acknowledged else "set synchronous_commit = local; "
        return float(self.query(f"{mode}insert into orders values ('{name}'); select extract(epoch from now())"))

    def switch_segments(self, number: int) -> None:
        self.query("select pg_logical_emit_message(false, '', ''); select pg_switch_wal();" * number)


class ReplicatedLab(Lab):
    """A single database that has become highly available, and whose first primary has no standby yet."""

    def __init__(self, stack: ExitStack, major: int = 18) -> None:
        super().__init__(stack, major)
        self._stack = stack
        self.archiver.stop()
        self.server.stop()
        self.primary = Member(stack, self.server, "a", self.server.data).start()
        self.primary.configure("wal_keep_size", "1GB")
        self.primary.configure("synchronous_standby_names", "ANY 1 (a, b, c, d, e)")
        self.address = Forwarder(stack, self.primary.port)
        self.archiver.configure(port=self.address.port)

    def add_standby(self, name: str, *, has_slot: bool = True) -> Member:
        data = make_task_directory(self.choose_path()) / "data"
        source = ("-h", "127.0.0.1", "-p", str(self.primary.port), "-U", ARCHIVER_ROLE)
        command = (self.server.runtime / "bin/pg_basebackup", *source, "--checkpoint=fast", "--no-sync", "-D", data)
        result = self.server.run(*command, variables={"PGPASSWORD": ARCHIVER_PASSWORD})
        assert result.returncode == 0, result.stderr.decode()
        (data / "standby.signal").touch()
        standby = Member(self._stack, self.server, name, data).start()
        standby.follow(self.primary)
        if has_slot:
            standby.query(f"select pg_create_physical_replication_slot('{ARCHIVE_SLOT}', true)")
        return standby

    def fail_over(self, successor: Member, *standbys: Member) -> None:
        self.primary.crash()
        self.primary, self.address.target = successor, successor.port
        assert successor.query("select pg_promote()") == "t"
        for standby in standbys:
            standby.follow(successor)

    def catch_up(self) -> str:
        return self.archiver.wait_for_position(self.primary.query("select pg_logical_emit_message(true, '', '')"))

    def wait_for_time(self, at: float) -> None:
        """Wait until the archive has the commits up to a time, even unacknowledged ones."""
        wait_until(
            lambda: any(period.end > at for period in self.archiver.summary.periods),
            lambda: f"the stream:\n{self.archiver.log}",
            TIMEOUT_S,
        )
