"""Checks on real nodes that what an application writes is its data, without any setting."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmbus.kit.model.liveness import is_task_serving
from tests.process.applications.test_app_commands import DEPLOY, App
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.docker_engine import docker_engine, missing
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
LEDGER = """\
import fcntl, http.server, os, time
if "broken" in open("version").read():
    raise SystemExit(1)
time.sleep(20 * ("slow" in open("version").read()))  # sleep: a slow start
ledger = open("ledger", "ab", buffering=0)
fcntl.flock(ledger, fcntl.LOCK_EX | fcntl.LOCK_NB)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        ledger.write(b".")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % ledger.tell())
    def log_message(self, *_):
        pass
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
VOLUME = "shop_persistent-files"


class Shop(App):
    def write(self, **files: str) -> None:
        for name, text in files.items():
            (path := self.directory / name.replace("__", "/")).parent.mkdir(exist_ok=True)
            path.write_text(text)

    def run(self, script: str, process: str = "worker") -> str:
        done = run_swarmctl("-s", self.node.control_socket, "exec", f"shop_{process}", "sh", "-ec", script)
        return done.stdout if done.returncode == 0 else done.stderr

    def explain(self) -> str:
        return run_swarmctl("-s", self.node.control_socket, "why").stdout

    def follow(self, output: str, choice: str) -> None:
        self.swarmctl(*shlex.split(re.findall(rf"{choice}[^`\n]*`swarmctl (.*?)`", output)[0]))

    def list_nodes(self) -> set[str]:
        with self.node.client() as client:
            names = {each.id: each.name for each in client.nodes.list()}
            return {names[each.node_id] for each in filter(is_task_serving, client.services.tasks("shop_worker"))}


@contextmanager
def start_shop(tmp_path: Path, nodes: int = 1) -> Iterator[Shop]:
    (directory := tmp_path / "shop").mkdir()
    with BridgedHosts(nodes) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        for index in range(nodes):
            node = swarm.joining(f"n{index + 1}") if index else swarm.node("n1")
            node.remote_api, node.wrapper = f"{hosts.address(index)}:4242", hosts.wrapper(index)
            node.start()
        yield Shop(swarm.leader(), directory)


@pytest.mark.ci
@pytest.mark.parametrize("isolation", ["process", "none", "confined"])
def test_files_survive_crash_release_rollback_and_reboot(tmp_path: Path, isolation: str) -> None:
    common = f"x-driver: process, build: ., isolation: {isolation}" + ", networks: [default]" * (
        isolation == "confined"
    )
    with start_shop(tmp_path) as shop:
        shop.write(media__logo="one", old="shipped")
        (shop.directory / "stack.yaml").write_text(
            f"services:\n  release: {{{common}, command: [sh, -c, 'echo m >> schema'], deploy: {{mode: replicated-job}}}}\n"
            f"  worker: {{{common}, command: [sh, -c, 'until rm crash.pid 2>&-; do sleep 0.1; done; exit 1'],\n"
            "    stop_signal: SIGKILL, deploy: {update_config: {monitor: 1s}, restart_policy: {delay: 0s}}}\n"
        )
        shop.swarmctl(*DEPLOY)
        assert shop.run("cat schema; echo -n photo > media/upload; test ! -L media; touch crash.pid") == "m\n"
        wait_until(lambda: "Failed" in shop.swarmctl("service", "ps", "shop_worker").stdout, "the crash")
        wait_until(lambda: shop.run("cat media/upload") == "photo", "the next task has the upload")
        assert f"{VOLUME} on n1" in shop.swarmctl("app", "info").stdout

        shop.write(media__logo="two")
        (shop.directory / "old").unlink()
        assert "warning" not in shop.swarmctl(*DEPLOY).stderr
        assert shop.swarmctl("run", "shop", "cat media/*; test ! -e old; echo -n run > note").stdout == "twophoto"
        shop.swarmctl(*DEPLOY, "--rollback")
        assert shop.run("cat media/* old note") == "onephotoshippedrun"

        shop.node.kill()
        shop.node.start()
        wait_until(lambda: shop.run("cat media/upload schema") == "photom\nm\n", "the task runs after the reboot")
        shop.swarmctl("stack", "rm", "shop")
        shop.swarmctl(*DEPLOY)
        assert shop.run("cat media/*") == "twophoto"


@pytest.mark.ci
def test_conflict_stops_release_and_each_choice_works(tmp_path: Path) -> None:
    with start_shop(tmp_path) as shop:
        shop.write(Procfile="worker: exec sleep 1000\n", first="1", second="1", code="1")
        shop.swarmctl(*DEPLOY)
        shop.run("echo -n mine | tee first second")
        shop.write(first="2", code="2")
        output = shop.swarmctl(*DEPLOY, code=1).stderr
        assert "both the application and this release changed first" in output
        assert shop.run("cat first code") == "mine1"
        shop.follow(output, "to keep")
        shop.swarmctl(*DEPLOY)
        assert shop.run("cat first code") == "mine2"
        shop.write(second="3")
        shop.follow(shop.swarmctl(*DEPLOY, code=1).stderr, "to replace")
        shop.swarmctl(*DEPLOY)
        assert shop.run("cat first second .swarmbus-kept/*/second; echo -n again > second") == "mine3mine"
        shop.write(code="3")
        shop.swarmctl(*DEPLOY)
        assert shop.run("cat second; echo -n mine > code") == "again"

        shop.swarmctl("app", "scale", "-a", "shop", "worker=0")
        wait_until(lambda: not shop.swarmctl("service", "ps", "-q", "shop_worker").stdout, "the service has no task")
        shop.write(code="4")
        assert "both the application and this release changed code" in shop.swarmctl(*DEPLOY, code=1).stderr


@pytest.mark.ci
def test_release_loses_no_request_and_no_write(tmp_path: Path) -> None:
    (directory := tmp_path / "shop").mkdir()
    with Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        shop = Shop(swarm.start("n1"), directory)
        shop.write(Procfile="web: /usr/bin/python3 ledger.py\nworker: exec sleep 1000\n", version="1")
        (shop.directory / "ledger.py").write_text(LEDGER)
        host, port = re.findall(r"http://([\d.]+):(\d+)", shop.swarmctl("deploy", "--stable=1s").stdout)[0]
        with HttpLoad([host], int(port), pause_s=0.02) as load:
            for version, code in (("2", 0), ("slow", 0), ("3", 0), ("broken", 1)):
                shop.write(version=version)
                shop.swarmctl("deploy", "--stable=1s", code=code)
            shop.swarmctl("env", "set", "--stable=1s", "shop", "A=1")
        responses, failures, _ = load.take_results()
        assert not failures
        assert all(page.isdecimal() and count == 1 for page, count in responses.items()), responses.most_common(3)
        size, version = shop.run("wc -c < ledger; cat version").split()
        assert (int(size) >= max(map(int, responses)), version) == (True, "3")


def test_previous_version_returns_although_job_of_failed_release_hangs(tmp_path: Path) -> None:
    with start_shop(tmp_path) as shop:
        shop.write(Procfile="release: sleep $(cat delay)\nworker: echo -n . >> starts; exec sleep 1000\n", delay="0")
        shop.swarmctl(*DEPLOY)
        wait_until(lambda: VOLUME in shop.swarmctl("volume", "ls").stdout, "the pin")
        shop.write(delay="1000")
        assert "shop_release" in shop.swarmctl(*DEPLOY, "--timeout=8s", code=6).stderr
        wait_until(lambda: shop.run("cat delay starts") == "0..", "the previous version runs again")


def test_release_stops_for_stopped_application_and_for_abandoned_directory(tmp_path: Path) -> None:
    service = "  {}: {{x-driver: process, build: {}, command: sleep 1000, stop_signal: SIGKILL{}}}\n".format
    with start_shop(tmp_path) as shop:
        shop.write(a__settings="1", b__code="1")
        (stack := shop.directory / "stack.yaml").write_text(
            "services:\n" + service("worker", "a", "") + service("other", "b", "")
        )
        shop.swarmctl(*DEPLOY)
        shop.run("echo -n mine > settings")
        shop.swarmctl("service", "scale", "shop_worker=0")
        wait_until(lambda: "persistent-files" in shop.swarmctl("volume", "ls").stdout, "the pin")
        shop.write(a__settings="2")
        assert "this release changed settings" in shop.swarmctl(*DEPLOY, code=1).stderr
        shop.write(a__settings="1")
        stack.write_text(stack.read_text().replace("worker", "clock"))
        (label,) = re.findall("`(labels: .*?)`", shop.swarmctl(*DEPLOY, "--prune", code=1).stderr)
        stack.write_text("services:\n" + service("clock", "a", f", {label}") + service("other", "b", ""))
        shop.swarmctl(*DEPLOY, "--prune")
        assert shop.run("cat settings", "clock") == "mine"


def test_only_data_ties_application_to_its_node(tmp_path: Path) -> None:
    with start_shop(tmp_path, 2) as shop:
        shop.write(Procfile="worker: mkdir -p .cache; date > .cache/a; date > app.log; exec sleep 1000\n")
        shop.swarmctl(*DEPLOY)
        shop.swarmctl("env", "set", "--stable=1s", "shop", "A=1")
        shop.swarmctl("app", "scale", "worker=2")
        assert shop.list_nodes() == {"n1", "n2"}
        assert VOLUME not in shop.swarmctl("volume", "ls").stdout

        assert not shop.run("echo -n kept > session", "worker.1")
        wait_until(lambda: len(shop.list_nodes()) == 1, "both replicas run on the data's node")
        shop.swarmctl("env", "set", "--stable=1s", "shop", "A=2")
        assert (len(shop.list_nodes()), shop.run("cat session", "worker.2")) == (1, "kept")

        shop.swarmctl("env", "set", "--stable=1s", "shop", "DISPOSABLE_PATHS=session")
        wait_until(lambda: VOLUME not in shop.swarmctl("volume", "ls").stdout, "the pin is released")
        shop.swarmctl("app", "scale", "worker=4")
        assert shop.list_nodes() == {"n1", "n2"}


def test_directory_moves_with_drained_node(tmp_path: Path) -> None:
    with start_shop(tmp_path, 2) as shop:
        shop.write(Procfile="worker: exec sleep 1000\n", code="1")
        shop.swarmctl(*DEPLOY)
        shop.run("echo -n kept > upload")
        wait_until(lambda: VOLUME in shop.swarmctl("volume", "ls").stdout, "the pin")
        (first,) = shop.list_nodes()
        shop.swarmctl("node", "drain", "--move-volumes", first)
        wait_until(lambda: shop.run("cat upload") == "kept", "the task runs on the other node")
        assert first not in shop.list_nodes()
        shop.write(code="2")
        shop.swarmctl(*DEPLOY)
        assert shop.run("cat upload code") == "kept2"


def test_replicas_that_wrote_on_two_nodes_keep_both_copies(tmp_path: Path) -> None:
    with start_shop(tmp_path, 2) as shop:
        shop.write(Procfile='worker: trap "echo $$ > last; exit" TERM; while sleep 0.1; do :; done\n')
        shop.swarmctl(*DEPLOY)
        shop.swarmctl("app", "scale", "worker=2")
        assert shop.list_nodes() == {"n1", "n2"}
        shop.swarmctl("app", "scale", "worker=0")
        wait_until(lambda: shop.swarmctl("volume", "ls").stdout.count(VOLUME) == 2, "both nodes report their copy")
        wait_until(lambda: VOLUME in shop.explain(), "the issue")


@pytest.mark.docker
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_container_keeps_working_directory_and_volumes_and_stops_for_other_files(tmp_path: Path) -> None:
    (directory := tmp_path / "shop").mkdir()
    with docker_engine() as engine, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        shop = Shop(swarm.start("n1", "--engine-addr", f"unix://{engine.socket}"), directory)
        shop.write(
            Dockerfile='FROM swarmbus-test:busybox\nWORKDIR /app\nCOPY code .\nVOLUME /data\nSTOPSIGNAL SIGKILL\nCMD ["sleep", "1000"]\n',
            code="1",
        )
        (directory / "stack.yaml").write_text(
            "services:\n  worker: {build: ., deploy: {update_config: {monitor: 1s}}}\n"
        )
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DOCKER_HOST", f"unix://{engine.socket}")
            shop.swarmctl(*DEPLOY)
            shop.run("echo -n a > db; echo -n b > /data/b; busybox mkdir /srv; echo -n c > /srv/c")
            shop.swarmctl("env", "set", "--stable=1s", "shop", "A=1")
            assert shop.run("cat db /data/b /srv/c") == "abc"
            wait_until(lambda: "/srv/c" in shop.explain(), "the issue")
            shop.write(code="2")
            shop.follow(shop.swarmctl(*DEPLOY, code=1).stderr, "to keep")
            shop.swarmctl(*DEPLOY)
            assert shop.run("cat code db /data/b /srv/c") == "2abc"
