"""Checks that the files of native processes and containers outlast their tasks, on real nodes."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.process.applications.test_app_commands import DEPLOY, App
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
COUNTER = """\
#!/usr/bin/python3
import os, sqlite3, time
db = sqlite3.connect("count.db", isolation_level=None)
db.executescript("pragma journal_mode=wal; create table if not exists rows(x)")
print("opened", flush=True)
while not os.path.exists("crash.pid"):
    print("committed", db.execute("insert into rows values (1)").lastrowid, flush=True)
    time.sleep(0.05)  # sleep: the interval between writes
os._exit(1)
"""
CONTAINER_STACK = (
    f"services:\n  web: {{image: '{IMAGE}', user: worker, working_dir: /data, stop_signal: SIGKILL,\n"
    "    deploy: {labels: {swarmbus.program: here}}}\n"
)
ROW = '{"row":1}\n'
CREATE_DATABASE = f"echo '{ROW.strip()}' > a.db"


def create_app(directory: Path, procfile: str) -> Path:
    (directory := directory / "shop").mkdir()
    (directory / "count").write_text(COUNTER)
    (directory / "count").chmod(0o755)
    (directory / "Procfile").write_text(procfile)
    return directory


def start_two_nodes(hosts: BridgedHosts, swarm: Swarm) -> None:
    for index in range(2):
        node = swarm.joining("n2") if index else swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(index)}:4242", hosts.wrapper(index)
        node.start()


def run_restore(app: App, output: str) -> None:
    (command,) = set(re.findall(r"`swarmctl (app files restore.*?)`", output))
    app.swarmctl(*shlex.split(command))


def test_restart_loses_no_committed_row_on_two_nodes(tmp_path: Path) -> None:
    with BridgedHosts(2) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        start_two_nodes(hosts, swarm)
        app = App(swarm.leader(), create_app(tmp_path, "worker: ./count\nclock: sleep 1000\n"))
        app.swarmctl(*DEPLOY)
        wait_until(lambda: "committed" in app.swarmctl("logs", "shop_worker").stdout, "a row")
        wait_until(lambda: "count.db" in app.swarmctl("why", "shop").stdout, "the heartbeat")
        app.swarmctl("service", "update", "--force", "--update-order=start-first", "shop_worker")
        run_swarmctl("-s", swarm.leader().control_socket, "exec", "shop_worker", "touch", "crash.pid")
        wait_until(lambda: app.swarmctl("logs", "shop_worker").stdout.count("opened") >= 3, "the restart")
        assert "moving count.db" in app.swarmctl("app", "restart", "--stable=1s").stderr
        rows = re.findall(r"committed (\d+)", app.swarmctl("logs", "shop_worker").stdout)
        assert len(rows) == len(set(rows))
        assert "warning" not in app.swarmctl(*DEPLOY).stderr


def test_database_survives_drain_and_uploads_of_both_nodes_are_restored(tmp_path: Path) -> None:
    with BridgedHosts(2) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        start_two_nodes(hosts, swarm)
        app = App(swarm.leader(), create_app(tmp_path, "worker: sleep 1000\n"))

        def run(script: str) -> str:
            return app.swarmctl("exec", "shop_worker", "sh", "-ec", script).stdout

        def follow(output: str) -> None:
            for command in re.findall(r"run `(.* && .*)`", output)[0].split(" && "):
                app.swarmctl(*shlex.split(command)[1:])

        app.swarmctl("node", "pause", "n1")
        app.swarmctl(*DEPLOY)
        app.swarmctl("node", "activate", "n1")
        run("mkdir uploads; echo a > uploads/a")
        app.swarmctl("node", "drain", "n2")
        app.swarmctl("node", "activate", "n2")
        run("mkdir uploads; echo b > uploads/b")
        wait_until(lambda: "kept until" in app.swarmctl("app", "files").stdout, "the heartbeat")
        output = app.swarmctl("app", "files", "restore", code=1).stderr
        follow(output)
        assert run(f"cat uploads/*; {CREATE_DATABASE}") == "a\nb\n"
        follow(app.swarmctl("node", "drain", "n1", code=1).stderr)
        assert run("cat a.db") == ROW


@pytest.mark.ci
def test_next_task_starts_with_database_and_uploads_are_restored(tmp_path: Path) -> None:
    (directory := tmp_path / "shop").mkdir()
    (directory / "version").write_text("one")
    (directory / "stack.yaml").write_text(
        "services:\n  web: {x-driver: process, build: ., command: sleep 1000, stop_signal: SIGKILL,\n"
        "    deploy: {update_config: {monitor: 1s}, restart_policy: {delay: 0s}}}\n"
    )
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        app = App(node.start(), directory)

        def run(script: str) -> str:
            return app.swarmctl("exec", "shop_web", "sh", "-ec", script).stdout

        app.swarmctl(*DEPLOY)
        run("mkdir uploads; echo logo > uploads/logo; echo line > app.log")
        run_restore(app, app.swarmctl("env", "set", "--stable=0s", "shop", "A=1").stderr)
        assert run(f"cat uploads/logo; {CREATE_DATABASE}") == "logo\n"
        app.swarmctl("service", "update", "--force", "shop_web")
        app.swarmctl("service", "scale", "shop_web=0")
        app.swarmctl("service", "scale", "shop_web=1")
        assert run("cat a.db; echo >> a.db") == ROW
        assert "warning" not in app.swarmctl("env", "set", "--stable=0s", "shop", "A=2").stderr


def test_first_setup_keeps_new_files_and_node_retains_later_ones(tmp_path: Path) -> None:
    procfile = "release: echo migrated > schema.json\nworker: echo started >> .key; exec sleep 1000\n"
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        app = App(node.start(), create_app(tmp_path, procfile))
        app.swarmctl("deploy", "--setup", "--stable=1s")
        written = app.swarmctl("exec", "shop_worker", "cat", "schema.json", ".key").stdout
        assert written.startswith("migrated\nstarted\nstarted\n")
        app.swarmctl("exec", "shop_worker", "sh", "-c", "echo late > late.txt")
        app.swarmctl("service", "update", "--force", "shop_worker")
        node.kill_process("agent")
        wait_until(lambda: "app files restore" in run_swarmctl("-s", node.control_socket, "why").stdout, "the issue")
        run_restore(app, run_swarmctl("-s", node.control_socket, "why").stdout)
        assert app.swarmctl("exec", "shop_worker", "cat", "late.txt").stdout == "late\n"
        app.swarmctl("exec", "shop_worker", "sh", "-c", "echo last > last.txt")
        assert "deploy --setup" in app.swarmctl(*DEPLOY).stderr
        assert "warning" not in app.swarmctl(*DEPLOY, "--setup").stderr
        assert app.swarmctl("exec", "shop_worker", "cat", "last.txt").stdout == "last\n"


@pytest.mark.docker
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_container_files_are_kept_and_moved(tmp_path: Path) -> None:
    (directory := tmp_path / "shop").mkdir()
    (directory / "stack.yaml").write_text(CONTAINER_STACK)
    with docker_engine() as engine, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        app = App(swarm.start("n1", "--engine-addr", f"unix://{engine.socket}"), directory)

        def run(script: str) -> str:
            return app.swarmctl("exec", "shop_web", "sh", "-ec", script).stdout

        app.swarmctl(*DEPLOY, "--resolve-image=never")
        run("busybox mkdir -p uploads/a; echo logo > uploads/a/logo; echo key > .key")
        run_restore(app, app.swarmctl("env", "set", "--stable=1s", "shop", "A=1").stderr)
        assert run("cat uploads/a/logo /restored-files/.key; echo > uploads/a/new; echo > uploads/new") == "logo\nkey\n"
        run("busybox mkdir db; echo rows > db/CURRENT; echo > db/MANIFEST-1")
        app.swarmctl("env", "set", "--stable=1s", "shop", "A=2")
        assert run("cat db/CURRENT uploads/a/logo; echo > db/LOCK") == "rows\nlogo\n"


@pytest.mark.docker
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_database_next_to_code_of_container_survives_restarts_and_moves_by_remedy(tmp_path: Path) -> None:
    (directory := tmp_path / "shop").mkdir()
    (directory / "stack.yaml").write_text(CONTAINER_STACK)
    with docker_engine() as engine, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        app = App(swarm.start("n1", "--engine-addr", f"unix://{engine.socket}"), directory)
        app.swarmctl(*DEPLOY, "--resolve-image=never")
        app.swarmctl("exec", "shop_web", "sh", "-ec", CREATE_DATABASE)
        for order in ("start-first", "stop-first"):
            app.swarmctl("service", "update", "--force", f"--update-order={order}", "--update-monitor=1s", "shop_web")
        (remedy,) = re.findall(r"`swarmctl (.*) && swarmctl deploy`", app.swarmctl("app", "restart", code=1).stderr)
        app.swarmctl(*shlex.split(remedy))
        app.swarmctl(*DEPLOY, "--resolve-image=never")
        script = "cd /restored-files; cat a.db; echo >> a.db; echo > a.db-journal"
        assert app.swarmctl("exec", "shop_web", "sh", "-ec", script).stdout == ROW
