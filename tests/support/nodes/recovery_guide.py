"""Runs the commands of the disaster recovery guide as printed, and provides a PostgreSQL service to recover.

All hosts of a test share one machine, so ``SwarmNode.start`` adds each host's name and address to ``supervisor up``.
"""

from __future__ import annotations

import os
import pty
import re
import shlex
import subprocess
import tempfile
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import MappingProxyType

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.status.node_status_messages import format_node_state
from tests.support.manual import PROMPT, steps
from tests.support.nodes.swarm import SUPERVISOR, SWARMCTL, Swarm, SwarmNode, clean_environment, run_swarmctl
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

GUIDE = ROOT / "docs" / "troubleshooting" / "disaster-recovery.md"
KIT_SECTION = "Recover everything with the kit"
POSTGRES_BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
COMMAND_S = 120.0
HEARTBEAT_S = 1.0
ELECTION_TICKS = 10
_SHELL_FUNCTIONS = f'swarmctl() {{ {shlex.join(SWARMCTL)} "$@"; }}; supervisor() {{ {shlex.join(SUPERVISOR)} "$@"; }}'
_START_POSTGRES = f"""
umask 077
mkdir "$PGHOST"
if [ ! -e /data/main ]; then
    touch "$PGHOST/started-empty"
    rm -rf /data/new
    {POSTGRES_BIN}/initdb --pgdata=/data/new --auth=trust --no-sync --no-locale --wal-segsize=1
    mv /data/new /data/main
fi
exec {POSTGRES_BIN}/postgres -D /data/main -k "$PGHOST" -c listen_addresses= -c autovacuum=off -c shared_buffers=8MB
"""


def read_sections(guide: Path = GUIDE) -> dict[str, str]:
    """Return the text of each section of the guide by its heading."""
    _, *parts = re.split(r"^#+ (.+)\n", guide.read_text(), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def list_blocks(section: str, guide: Path = GUIDE) -> list[list[str]]:
    """Return the commands of each indented or fenced block in a section, without comments and output."""
    found = re.findall(
        r"^ *```.*\n((?:.*\n)*?) *```|(?<=\n)\n((?: {4}.+\n)+)", f"\n{read_sections(guide)[section]}", re.MULTILINE
    )
    blocks = (_list_command_lines(textwrap.dedent(fenced or indented)) for fenced, indented in found)
    return [[re.sub(r"\s+# .*", "", line) for line in block] for block in blocks]


def _list_command_lines(block: str) -> list[str]:
    if not block.startswith(PROMPT):
        return block.splitlines()
    return [line for step in steps(f"```console\n{block}```\n") for line in step.command.splitlines()]


def find_command(section: str, start: str) -> str:
    """Return a section's command that equals this text, or else the first that starts with it, preferring blocks."""
    prose = re.sub(r"```.*?```", "", read_sections()[section], flags=re.DOTALL)
    inline = (" ".join(each.split()) for each in re.findall(r"`([^`]+)`", prose))
    commands = (*(command for block in list_blocks(section) for command in block), *inline)
    command = start if start in commands else next((each for each in commands if each.startswith(start)), None)
    assert command is not None, f"{section!r} has no command that starts with {start!r}"
    return command


class Admin:
    """A user who follows the guide. ``swarmctl`` connects to ``manager``, and files are written to ``directory``."""

    manager: SwarmNode

    def __init__(self, swarm: Swarm, directory: Path, sockets: Path) -> None:
        self.swarm = swarm
        self.directory = directory
        self.sockets = sockets
        self.token_file = directory / "join-token"
        self.followed: set[tuple[str, str]] = set()
        """The section and text of each command that has run."""

    # -- the guide's commands

    def follow(
        self, section: str, block: int, host: SwarmNode | None = None, values: Mapping[str, str] = MappingProxyType({})
    ) -> str:
        """Run every command of a section's block in order, and return their output. Blocks are counted from 1."""
        return "".join(self.run(section, command, host, values) for command in list_blocks(section)[block - 1])

    def run(
        self,
        section: str,
        start: str,
        host: SwarmNode | None = None,
        values: Mapping[str, str] = MappingProxyType({}),
        *,
        reply: str = "",
        code: int = 0,
    ) -> str:
        """Run the command that ``find_command`` selects in a terminal, type a reply, and return the output.

        ``host`` is the host for DIR, NODE, and ``supervisor up``. ``values`` has the values of other placeholders.
        """
        command = self._fill_in(section, start, host, values)
        if command.startswith("supervisor up "):
            assert host is not None
            wait_until(lambda: not host.running, f"{host.name} has stopped")
            host.end()
            host.start(*shlex.split(command)[2:])
            return ""
        with self._open_terminal(["sh", "-c", f"{_SHELL_FUNCTIONS}; {command}"], reply) as process:
            stdout, stderr = process.communicate(timeout=scaled(COMMAND_S))
        assert process.returncode == code, f"`{start}` exited with code {process.returncode}: {stdout}{stderr}"
        if start.startswith("swarmctl cluster join-token"):
            self.token_file.write_text(stdout)
        return stdout + stderr

    def start(self, section: str, start: str, *, reply: str) -> AbstractContextManager[subprocess.Popen[str]]:
        """Start a ``swarmctl`` command in a terminal, without waiting for it."""
        _, *arguments = shlex.split(self._fill_in(section, start, None, {}))
        return self._open_terminal([*SWARMCTL, *arguments], reply)

    def _fill_in(self, section: str, start: str, host: SwarmNode | None, values: Mapping[str, str]) -> str:
        command = find_command(section, start)
        self.followed.add((section, command))
        known = {"MANAGER:4242": self.manager.remote_api, "FILE": str(self.token_file)}
        if host is not None:
            known |= {"DIR": str(host.state_dir), "NODE": host.name, "HOST:4242": host.remote_api}
        known |= values
        placeholders = "|".join(map(re.escape, known))
        return re.sub(rf"(?<![\w-])({placeholders})(?![\w-])", lambda match: known[match[0]], command)

    @contextmanager
    def _open_terminal(self, arguments: list[str], reply: str) -> Iterator[subprocess.Popen[str]]:
        keyboard, terminal = pty.openpty()
        environment = {**clean_environment(), "SWARM_SOCKET": self.manager.control_socket}
        with os.fdopen(keyboard, "w") as user, os.fdopen(terminal) as stdin:
            print(reply, file=user, flush=True)
            with subprocess.Popen(
                arguments,
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=environment,
                cwd=self.directory,
                text=True,
            ) as process:
                try:
                    yield process
                finally:
                    process.kill()

    # -- setup and observation

    def create_cluster(self, name: str, source: Path = ROOT) -> SwarmNode:
        """Start the first manager of a cluster that detects failed nodes within seconds."""
        self.manager = self.swarm.node(name)
        self.manager.source = source
        self.manager.start()
        self.swarmctl("cluster", "update", "--dispatcher-heartbeat", f"{scaled(HEARTBEAT_S):g}s")
        return self.manager

    def join(self, name: str, role: str = "worker") -> SwarmNode:
        """Start a node that joins the cluster."""
        token = self.swarm.token(role, self.manager)
        node = self.swarm.node(name).start("--join-addr", self.manager.remote_api, "--join-token", token)
        self.wait_for_state(node, "Ready")
        return node

    def power_off(self, node: SwarmNode) -> None:
        """Kill a node with its tasks, and wait until the cluster has detected the failure."""
        node.kill()
        self.wait_for_state(node, "Down")

    def swarmctl(self, *arguments: str) -> str:
        """Run a command that isn't part of the guide."""
        done = run_swarmctl("-s", self.manager.control_socket, *arguments, timeout_s=COMMAND_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def wait_for_output(self, text: str, *arguments: str) -> str:
        """Repeat a command until it prints a text, and return its output."""
        outputs = [""]

        def is_printed() -> bool:
            done = run_swarmctl("-s", self.manager.control_socket, *arguments, timeout_s=COMMAND_S)
            outputs[0] = done.stdout + done.stderr
            return text in outputs[0]

        wait_until(is_printed, lambda: f"`swarmctl {shlex.join(arguments)}` prints {text!r}, not:\n{outputs[0]}")
        return outputs[0]

    def wait_for_state(self, node: SwarmNode, state: str) -> None:
        """Wait until a node has this status in ``swarmctl node ls``."""
        wait_until(lambda: (node.name, state) in self._list_states(), lambda: f"{node.name} is {state}", COMMAND_S)

    def _list_states(self) -> list[tuple[str, str]]:
        try:
            with self.manager.client() as client:
                return [(each.description.hostname, format_node_state(each)) for each in client.nodes.list()]
        except SwarmError:
            return []


@contextmanager
def follow_guide(directory: Path, sections: Mapping[str, int]) -> Iterator[Admin]:
    """Provide an admin, who must run every command in the blocks of these sections."""
    environment = {"SWARMBUS_ELECTION_TICK": str(round(scaled(ELECTION_TICKS))), "SWARMBUS_RESET_OPTIONS": "false"}
    with tempfile.TemporaryDirectory() as sockets, Swarm(directory, environment) as swarm:
        Path(sockets).chmod(0o755)
        admin = Admin(swarm, directory, Path(sockets))
        yield admin
    printed = {(section, command) for section in sections for block in list_blocks(section) for command in block}
    assert printed <= admin.followed, f"the test didn't run these commands: {printed - admin.followed}"


class Database:
    """A PostgreSQL service on a pinned volume, and a client that records the acknowledged rows.

    Each task listens in its own directory of the test, and the client writes to every task that responds. So the client
    needs no manager, and a second server, or one with the wrong data, causes a difference in the rows.
    """

    def __init__(self, admin: Admin, service: str = "db", volume: str = "data") -> None:
        self.service = service
        self.volume = volume
        self.acknowledged: list[int] = []
        """The rows that the database must have. After a procedure that discards rows, the test assigns this list."""
        self._admin = admin
        self._last_row = 0
        self._sockets = admin.sockets / service
        self._sockets.mkdir()
        self._sockets.chmod(0o777)

    def create(self, constraint: str, *options: str) -> None:
        """Create the service."""
        self._admin.swarmctl(
            "service", "create", "--detach", "--name", self.service, "--driver", "process", "--user", "postgres",
            "--constraint", constraint, "--stop-signal", "SIGINT", "--restart-delay", "100ms",
            "--mount", f"type=volume,source={self.volume},target=/data",
            "--mount", f"type=bind,source={self._sockets},target=/sockets",
            "--env", "PGHOST=/sockets/{{.Node.Hostname}}.{{.Task.ID}}", *options,
            "--", "sh", "-ec", _START_POSTGRES,
        )  # fmt: skip  # related arguments share a line

    def initialize(self, host: SwarmNode) -> None:
        """Create the table, write the first rows, and wait until the cluster has recorded the volume."""
        self._query_on(host, "create table if not exists orders (id int primary key)")
        self.check(host)

        def is_pinned() -> bool:
            with self._admin.manager.client() as client:
                copies = [entry.volume for entry in client.volumes.list_local()]
            return any(each.name == self.volume and each.kept and each.held.made_at for each in copies)

        wait_until(is_pinned, f"{self.volume} is pinned")

    def check(self, host: SwarmNode) -> list[int]:
        """Check that one server runs, on this host, with exactly the acknowledged rows.

        Then write another row, and return all acknowledged rows.
        """
        assert [int(row) for row in self._query_on(host, "select id from orders order by id").split()] == (
            self.acknowledged
        )
        self._last_row += 1
        self._query_on(host, f"insert into orders values ({self._last_row}) on conflict do nothing")
        self.acknowledged = [*self.acknowledged, self._last_row]
        return self.acknowledged

    def dump(self, file: Path) -> None:
        """Write the database to a file with ``pg_dump``."""
        file.write_text(self._admin.swarmctl("exec", self.service, f"{POSTGRES_BIN}/pg_dump"))

    def load(self, file: Path) -> None:
        """Run a dump with ``psql``."""
        command = (
            *SWARMCTL,
            "-s",
            self._admin.manager.control_socket,
            "exec",
            "-i",
            self.service,
            "psql",
            "-Upostgres",
        )
        subprocess.run(command, input=file.read_bytes(), env=clean_environment(), timeout=scaled(COMMAND_S), check=True)

    def list_tasks(self) -> set[str]:
        """Return every task that has ever started, as HOSTNAME.ID."""
        return {each.name for each in self._sockets.iterdir()}

    def count_empty_starts(self) -> int:
        """Return the number of tasks that have started on an empty volume."""
        return len(list(self._sockets.glob("*/started-empty")))

    def list_servers(self) -> list[str]:
        """Return the tasks that accept connections, as HOSTNAME.ID."""
        return [task for task in self.list_tasks() if self._query(task, "select").returncode == 0]

    def wait_for_server(self, host: SwarmNode) -> str:
        """Wait until a task on this host accepts connections, check that it is the only one, and return it."""

        def find_task() -> str:
            servers = self.list_servers()
            assert len(servers) <= 1, f"{self.service} has several writers: {servers}"
            return next((each for each in servers if each.startswith(f"{host.name}.")), "")

        return wait_until(find_task, lambda: f"{self.service} runs on {host.name}\n{self._explain()}")

    def _query_on(self, host: SwarmNode, text: str) -> str:
        """Run an idempotent statement, again if its task stops in the meantime."""

        def try_query() -> subprocess.CompletedProcess[str] | None:
            done = self._query(self.wait_for_server(host), text)
            assert "ERROR" not in done.stderr, done.stderr
            return None if done.returncode else done

        done = wait_until(try_query, f"{self.service} responds")
        assert done is not None
        return done.stdout

    def _query(self, task: str, text: str) -> subprocess.CompletedProcess[str]:
        command = (f"{POSTGRES_BIN}/psql", "-AtqX", "-h", str(self._sockets / task), "-U", "postgres", "-c", text)
        return subprocess.run(command, capture_output=True, text=True, timeout=scaled(COMMAND_S), check=False)

    def _explain(self) -> str:
        commands = (("why", self.service), ("volume", "ls"), ("service", "ps", "--no-trunc", self.service))
        return "".join(run_swarmctl("-s", self._admin.manager.control_socket, *each).stdout for each in commands)
