"""Runs the programs of a database server's task without a cluster, as an unprivileged user."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Self

import msgspec

from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.features.databases import task_contract as contract
from swarmbus.features.databases.records import Configuration, EmptyOrigin, Engine, Origin
from swarmbus.kit.model.workloads.task_reports import StatusReport, decode_status_report
from swarmbus.kit.runtime.files import read_text_or_empty
from tests.support.hosts.file_ownership import UNPRIVILEGED_UID
from tests.support.hosts.ports import free_port
from tests.support.inputs.task_input import write_input
from tests.support.third_party.database_runtimes import install_runtime
from tests.support.waiting import scaled, wait_until

APP_PASSWORD = "app-s3cret'\\ :@/"
ARCHIVER_PASSWORD = "archiver-s3cret"
PROGRAM = (sys.executable, "-P", "-m", "swarmbus.features.databases.programs")
TIMEOUT_S = 90.0
_AS_USER = ("setpriv", f"--reuid={UNPRIVILEGED_UID}", f"--regid={UNPRIVILEGED_UID}", "--clear-groups")
"""With its argument ``user``, Popen would copy the page tables of the whole test process for each command."""
_IS_ROOT = os.geteuid() == 0


def make_task_directory(path: Path) -> Path:
    """Create a directory that belongs to the user of the programs."""
    path.mkdir(parents=True)
    if _IS_ROOT:
        os.chown(path, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
    return path


class DatabaseServer:
    """A server's volume, secrets, and working directory. Leaving the ``with`` block stops the server and deletes them."""

    def __init__(self, engine: Engine = Engine.POSTGRES, major: int = 18, **settings: object) -> None:
        self.settings = contract.ServerSettings(
            name="shop", engine=engine, major_version=major, **{"memory_bytes": 256 << 20, **settings}
        )
        self.runtime, self.port = install_runtime(engine, major), free_port()
        # pytest's directories are private, and each run makes them so again.
        self.directory = directory = Path(tempfile.mkdtemp(prefix="database-"))
        directory.chmod(0o755)
        self.volume = make_task_directory(directory / "volume")
        self.data = self.volume / engine.value
        # The name is too long for the path of a Unix socket.
        self.work_dir = make_task_directory(directory / ("work" * 30))
        self._ready_file = self.work_dir / contract.RUN_DIRECTORY / contract.READY_FILE
        self.secrets = make_task_directory(directory / "secrets")
        self.set_secret(contract.APP_PASSWORD_FILE, APP_PASSWORD)
        self.set_secret(contract.ARCHIVER_PASSWORD_FILE, ARCHIVER_PASSWORD)
        self.variables: dict[str, str] = {}
        self.input: dict[str, object] = {}
        self.process: subprocess.Popen[bytes] | None = None
        self._shared_memory: set[str] = set()
        self._log = directory / "server.log"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with ExitStack() as stack:
            stack.callback(shutil.rmtree, self.directory)
            stack.callback(self._remove_shared_memory)
            if self.process is not None and self.process.poll() is None:
                stack.callback(self.kill)
                self.stop()

    def _remove_shared_memory(self) -> None:
        """Remove the segments of killed servers that no later server has replaced."""
        for each in self._shared_memory:
            if each.isdigit():
                subprocess.run(("ipcrm", "--shmem-id", each), capture_output=True, check=False)
            else:
                Path(each).unlink(missing_ok=True)

    def set_secret(self, name: str, value: str) -> None:
        (self.secrets / name).write_text(f"{value}\n")
        (self.secrets / name).chmod(0o644)

    def _write_input(self, origin: Origin | None = None) -> dict[str, str]:
        """Return the variable with a new input file. Programs that are starting keep theirs."""
        fields = {"settings": self.settings, "origin": origin, **self.input}
        return write_input(self.directory / f"input-{os.urandom(8).hex()}.json", **fields)

    def spawn(
        self, *command: str | Path, variables: dict[str, str] | None = None, **options
    ) -> subprocess.Popen[bytes]:
        """Start a command as if it ran in the task, in a process group of its own."""
        environment = {
            "PATH": "/usr/bin:/bin",
            "PORT": str(self.port),
            "SWARMBUS_SECRETS_DIR": str(self.secrets),
            "SWARMBUS_RUNTIME_DATABASE": str(self.runtime),
            **self._write_input(),
            contract.DATA_VARIABLE: str(self.volume),
            **self.variables,
            **(variables or {}),
        }
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
        command = (*_AS_USER, *command) if _IS_ROOT else command
        return subprocess.Popen(command, env=environment, cwd=self.work_dir, start_new_session=True, **streams)

    def run(
        self, *command: str | Path, stdin: bytes = b"", variables: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        with self.spawn(*command, variables=variables) as process:
            try:
                out, err = process.communicate(stdin, scaled(TIMEOUT_S))
            except BaseException:
                kill_process_tree(process)
                raise
        return subprocess.CompletedProcess(command, process.returncode, out, err)

    def run_program(self, *arguments: str, stdin: bytes = b"") -> bytes:
        result = self.run(*PROGRAM, *arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout

    def configure(self, next_password: str = "", adopted_hash: str = "", **fields: object) -> None:
        """Change the configuration of the running server, and of its later tasks."""
        wanted = Configuration(**fields)
        change = contract.ConfigurationChange(
            configuration=wanted, next_password=next_password, adopted_hash=adopted_hash
        )
        self.run_program("configure", stdin=msgspec.json.encode(change))
        self.input["configuration"] = wanted

    def fail_program(self, *arguments: str, stdin: bytes = b"", origin: Origin | None = None) -> tuple[int, str]:
        """Run a program that must fail, and return its exit code and its last line."""
        result = self.run(*PROGRAM, *arguments, stdin=stdin, variables=self._write_input(origin))
        assert result.returncode != 0, result.stdout
        assert b"Traceback" not in result.stderr, result.stderr.decode()
        return result.returncode, result.stderr.decode().splitlines()[-1]

    def launch(self, origin: Origin | None = None) -> None:
        with self._log.open("ab") as log:
            self.process = self.spawn(
                *PROGRAM, "serve", variables=self._write_input(origin), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def start(self, origin: Origin | None = None) -> Self:
        self.launch(origin)

        def is_started() -> bool:
            assert self.process.poll() is None, self.log
            return self._ready_file.exists() and self.is_healthy()

        wait_until(is_started, lambda: f"a healthy server:\n{self.log}", TIMEOUT_S)
        return self

    def create(self) -> Self:
        return self.start(EmptyOrigin())

    def fill_with_small_data(self) -> Self:
        """Give the volume an empty database that is cheap to copy and to archive.

        Its WAL segments have 1 MiB instead of 16, and it lacks ``template0``. All copies have the same system identifier.
        """
        result = self.run("tar", "-xC", self.volume, stdin=_pack_small_data(self.settings.major_version))
        assert result.returncode == 0, result.stderr.decode()
        return self

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(scaled(TIMEOUT_S)) == 0, self.log

    def kill(self) -> None:
        self._shared_memory |= kill_process_tree(self.process)
        # A new task has a new working directory.
        self._ready_file.unlink(missing_ok=True)

    def is_healthy(self) -> bool:
        return self.run("sh", "-c", contract.HEALTH_CHECKS[self.settings.engine].test[1]).returncode == 0

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    @property
    def status(self) -> StatusReport:
        return decode_status_report((self.work_dir / contract.STATUS_FILE).read_bytes())

    def connect(
        self, sql: str, user: str = "app", password: str = APP_PASSWORD, database: str = "app"
    ) -> subprocess.CompletedProcess[bytes]:
        """Run statements over TCP."""
        target = ("-h", "127.0.0.1", "-p", str(self.port), "-U", user, "-d", database)
        command = (self.runtime / "bin/psql", "-XAtqw", "-v", "ON_ERROR_STOP=1", *target)
        variables = {"PGPASSWORD": password, "PGCLIENTENCODING": "UTF8", "PGSSLMODE": "disable"}
        return self.run(*command, stdin=sql.encode(), variables=variables)

    def query(self, sql: str, **login: str) -> str:
        result = self.connect(sql, **login)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode().strip()

    def query_as_superuser(self, sql: str, database: str = "app") -> str:
        psql = f'"$SWARMBUS_RUNTIME_DATABASE/bin/psql" -XAtq -v ON_ERROR_STOP=1 -h /proc/self/cwd -p $PORT {database}'
        result = self.run("sh", "-c", f"cd {contract.RUN_DIRECTORY} && {psql} postgres", stdin=sql.encode())
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode().strip()


@cache
def _pack_small_data(major: int) -> bytes:
    with DatabaseServer(major=major) as server:
        server.create().query_as_superuser("""
            alter database template0 is_template false;
            drop database template0;
            select pg_drop_replication_slot(slot_name) from pg_replication_slots;
        """)
        server.stop()
        assert server.run(server.runtime / "bin/pg_resetwal", "--wal-segsize=1", server.data).returncode == 0
        return subprocess.check_output(("tar", "-cC", server.volume, server.data.name))


def kill_process_tree(process: subprocess.Popen[bytes]) -> set[str]:
    """Kill a process and everything that it started, as a node does. PostgreSQL's processes leave the process group.

    Returns the paths and the System V IDs of their shared memory.
    """
    if process.poll() is not None:
        return set()
    pids: set[int] = set()
    # A stopped process can't start another one.
    while found := {process.pid, *find_descendant_pids(process.pid)} - pids:
        pids |= found
        for pid in found:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
    maps = "".join(read_text_or_empty(Path(f"/proc/{pid}/maps")) for pid in pids)
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    process.wait()
    return set(re.findall(r"/dev/shm/PostgreSQL\.\d+|\d+(?= +/SYSV)", maps))
