"""Follows the printed commands until an application's SQLite database survives deployments and rollbacks."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.applications.test_app_commands import DEPLOY, App
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, clean_environment, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
ADD = """\
import sqlite3, sys
connection = sqlite3.connect("notes.db")
connection.executescript("pragma journal_mode=wal; create table if not exists notes(text)")
connection.executemany("insert into notes values (?)", [(each,) for each in sys.argv[1:]])
connection.commit()
print(*(text for (text,) in connection.execute("select text from notes")))
"""
FIX = "swarmctl env set shop PERSISTENT_PATHS=notes.db && swarmctl deploy"


@pytest.mark.parametrize(
    "isolation",
    ["process", pytest.param("none", marks=pytest.mark.slow), pytest.param("confined", marks=pytest.mark.slow)],
)
def test_sqlite_database_is_reported_and_then_kept(tmp_path: Path, isolation: str) -> None:
    (directory := tmp_path / "shop").mkdir()
    (directory / "add").write_text(f"#!/usr/bin/python3\n{ADD}")
    (directory / "add").chmod(0o755)
    common = f"x-driver: process, build: ., isolation: {isolation}" + ", networks: [default]" * (
        isolation == "confined"
    )
    (directory / "stack.yaml").write_text(
        f"services:\n  release: {{{common}, command: ./add, deploy: {{mode: replicated-job}}}}\n"
        f"  web: {{{common}, command: sleep 1000, stop_signal: SIGKILL, deploy: {{update_config: {{monitor: 1s}}}}}}\n"
    )
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        app = App(node.start(), directory)

        def add(*notes: str) -> str:
            return app.swarmctl("exec", "shop_web", "./add", *notes).stdout.strip()

        def explain() -> str:
            return run_swarmctl("-s", node.control_socket, "why").stdout

        app.swarmctl(*DEPLOY)
        wait_until(lambda: "shop_release wrote the SQLite database notes.db" in explain(), "the issue")
        assert FIX in explain()
        add("first")
        output = app.swarmctl(*DEPLOY).stderr
        assert "shop wrote notes.db outside a volume" in output
        assert FIX in output

        assert "next `swarmctl deploy`" in app.swarmctl("env", "set", "shop", "PERSISTENT_PATHS=notes.db", "A=1").stderr
        (directory / "version").write_text("two")
        output = app.swarmctl(*DEPLOY).stderr
        assert "moving notes.db to a volume" in output
        assert "warning" not in output
        assert app.swarmctl("run", "shop", "./add", "second").stdout == "first second\n"
        assert "SQLite" not in explain()

        app.swarmctl("stack", "rollback", "--stable=0s", "--to=1", "shop")
        assert add() == "first second"
        assert "version" not in app.swarmctl("exec", "shop_web", "ls").stdout

        if isolation != "none":
            app.swarmctl("env", "set", "shop", "PERSISTENT_PATHS=notes.db,/var/shop/files")
            app.swarmctl(*DEPLOY)
            app.swarmctl("run", "shop", "touch", "/var/shop/files/shared")
            assert app.swarmctl("exec", "shop_web", "ls", "/var/shop/files").stdout == "shared\n"
        app.swarmctl("env", "unset", "shop", "PERSISTENT_PATHS")
        assert "PERSISTENT_PATHS=notes.db" in app.swarmctl(*DEPLOY, code=1).stderr


def test_operator_keeps_database_and_restores_uploads_after_stack_rm(tmp_path: Path) -> None:
    (directory := tmp_path / "shop").mkdir()
    (directory / "add").write_text(f"#!/usr/bin/python3\n{ADD}")
    (directory / "add").chmod(0o755)
    (directory / "Procfile").write_text("worker: ./add && exec sleep 1000\n")
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        login = str(tmp_path / "ci.credential")
        node.start().swarmctl("user", "create", "ci", "--role", "operator", "--stack", "shop", "--output", login)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        env = {**clean_environment(), "PATH": path, "SWARM_SOCKET": login}

        def run(line: str) -> str:
            command = (*node.wrapper, "bash", "-ec", line)
            done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            return done.stdout if line.startswith("swarmctl exec") else done.stderr

        run("swarmctl deploy --stable=1s && swarmctl exec shop_worker ./add first")
        assert "moving notes.db to a volume" in run("swarmctl env set --stable=1s shop A=1")
        run("swarmctl exec shop_worker sh -c 'mkdir uploads; echo old > uploads/logo'")
        (restore,) = re.findall(r"and then run `(.*)`", run("swarmctl stack rm shop"))
        assert restore in run("swarmctl deploy --stable=1s")
        run("swarmctl exec shop_worker sh -c 'mkdir uploads; echo newer > uploads/logo; echo other > uploads/other'")
        (choice,) = re.findall(r"the one in use, run `(.*)`", run(restore))
        assert run("swarmctl exec shop_worker sh -c './add second; cat uploads/*'") == "first second\nnewer\nother\n"
        run(choice)
        assert run("swarmctl exec shop_worker cat uploads/logo") == "old\n"
