"""Destroys three hosts under load, and recovers them onto one new host from a computer that has only the kit."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from swarmbus.features.databases.records import Engine
from tests.support.clients.shop_orders import list_lost_orders, request, submit_orders
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes import database_cluster
from tests.support.nodes.recovery_guide import KIT_SECTION, find_command
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.paths import ROOT
from tests.support.third_party import docker_engine
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.third_party.pebble import pebble
from tests.support.waiting import scaled, wait_until

REASON = MISSING or docker_engine.missing() or database_cluster.missing()
pytestmark = [
    pytest.mark.system,
    pytest.mark.netns,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(REASON != "", reason=REASON),
]
LAPTOP, NEW_HOST = 3, 4
SITE = "shop.example.org"
SHOP = f"""
x-app: &app
  x-driver: process
  build: .
  environment: {{VERSION: "1"}}
  secrets: [session-key]
services:
  db:
    x-database: {{engine: "postgres:18", ha: true}}
  migrate:
    <<: *app
    command: [/usr/bin/python3, -c, "import shop; shop.migrate(); shop.query('create table runs_once ()')"]
    depends_on: {{db: {{condition: service_healthy}}}}
    deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}
  web:
    <<: *app
    command: [/usr/bin/gunicorn, --threads, "4", --bind, "0.0.0.0:{{{{.Task.Port}}}}", "shop:application"]
    ports: [{{target: 8000, published: 443, x-ingress: {{host: {SITE}, tls: auto}}}}]
    depends_on: {{db: {{condition: service_healthy}}, migrate: {{condition: service_completed_successfully}}}}
    deploy: {{replicas: 2, placement: {{max_replicas_per_node: 1}}}}
secrets:
  session-key: {{external: true}}
"""
PHOTOS = """
services:
  web:
    image: IMAGE
    user: worker
    command: [httpd, -f, -p, "8000", -h, /data]
    stop_signal: SIGKILL
    ports: ["8081:8000"]
    volumes: ["uploads:/data"]
    deploy: {placement: {constraints: [node.hostname==n3]}}
volumes:
  uploads:
"""
START_ENGINE = (
    "setsid dockerd --iptables=false --ip-masq=false --storage-driver=vfs >/run/dockerd.log 2>&1 </dev/null &"
)


class Computer:
    """A user's computer, with its own home directory."""

    def __init__(self, home: Path, cables: BridgedHosts, **variables: str) -> None:
        home.mkdir()
        self.home, self._wrapper = home, cables.wrapper(LAPTOP)
        own = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"), str(home))
        self._environment = clean_environment() | own | variables

    def swarmctl(self, arguments: str, stdin: str = "", *, cwd: Path | None = None, may_fail: bool = False) -> str:
        started_at = time.monotonic()
        done = subprocess.run(
            (*self._wrapper, *SWARMCTL, *shlex.split(arguments)),
            cwd=cwd or self.home,
            env=self._environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=scaled(400),
            check=False,
        )
        if not may_fail:
            sys.stdout.write(f"$ {arguments}  # {time.monotonic() - started_at:.0f} s\n{done.stderr}{done.stdout}")
            assert done.returncode == 0, done.stderr + done.stdout
        return done.stdout

    def wait_for_copies(self, since: dict[str, float]) -> dict[str, float]:
        """Wait until every copy is current, and these items have one of at least these times. Returns all times."""

        def read_times() -> dict[str, float]:
            items = json.loads(self.swarmctl("backup status --json", may_fail=True))["items"]
            times = {f"{x['kind']} {x['name']}": 0.0 if x["is_copying"] else x["as_of"] or 0.0 for x in items}
            return times if all(times.values()) and all(times.get(x, 0) >= at for x, at in since.items()) else {}

        return wait_until(read_times, lambda: self.swarmctl("backup status", may_fail=True), 240)


def build_curl(directory: Path, cables: BridgedHosts, host: int) -> tuple[str, ...]:
    trust = ("--cacert", str(directory / "root.pem"))
    return (*cables.wrapper(LAPTOP), "curl", *trust, "--resolve", f"{SITE}:443:{cables.address(host)}")


def deploy_workloads(owner: Computer, bucket: str) -> None:
    for name, value in {**CREDENTIALS, "session-key": "signs the sessions"}.items():
        owner.swarmctl(f"secret create {name} -", value)
    image = owner.swarmctl(f"image push {docker_engine.IMAGE}").strip()
    owner.swarmctl("stack deploy -c - photos", PHOTOS.replace("IMAGE", image))
    owner.swarmctl("exec photos_web -- sh -c 'echo sunset >/data/photo'")
    owner.swarmctl(f"backup enable {bucket} --kit recovery.kit {shlex.join(SECRETS)}")

    source = owner.home / "shop"
    source.mkdir()
    shutil.copy(ROOT / "tests/reference/shop/shop.py", source)
    (source / "stack.yaml").write_text(SHOP)
    owner.swarmctl("deploy", cwd=source)


def run_and_destroy_cluster(directory: Path, hosts: EngineHosts, bucket: str) -> tuple[str, dict[int, float]]:
    """Return the site's front page, and the orders that ``backup status`` reported as backed up."""
    cables, curl = hosts.cables, build_curl(directory, hosts.cables, 0)
    sockets = {"SWARM_SOCKET": hosts.nodes[0].control_socket, "DOCKER_HOST": f"unix://{hosts.engines[0].socket}"}
    owner = Computer(directory / "owner", cables, **sockets)
    laptop = cables.wrapper(LAPTOP)
    with pebble(directory, host=cables.address(LAPTOP), resolve_to=cables.address(0), wrapper=laptop) as acme:
        (directory / "root.pem").write_text(
            request((*laptop, "curl"), "--insecure", f"{acme.management}/roots/0") or ""
        )
        owner.swarmctl(f"cluster update --acme-directory {acme.directory} --acme-contact owner@example.org")
        deploy_workloads(owner, bucket)
        page = wait_until(lambda: request(curl, f"https://{SITE}/"), "the site has its certificate", 60)
    changed_at = time.time()
    owner.swarmctl("user create olga --role viewer --output olga.credential")
    with submit_orders(curl, f"https://{SITE}") as orders:
        wait_until(lambda: len(orders) >= 10, "the first orders")
        since = {"state cluster": changed_at, "database shop_db": time.time()}
        copied_at = owner.wait_for_copies(since)["database shop_db"]
        owner.swarmctl("backup status")
        for number in range(LAPTOP):
            cables.disconnect(number)
    for number in range(LAPTOP):
        hosts.turn_off(number)
    shutil.move(owner.home / "recovery.kit", directory)
    shutil.rmtree(owner.home)
    return page, {number: at for number, at in orders.items() if at <= copied_at}


def recover(directory: Path, cables: BridgedHosts, page: str, orders: dict[int, float]) -> None:
    """The certificate authority is gone, so the site can only have the certificate from the backup."""
    address, curl = cables.address(NEW_HOST), build_curl(directory, cables, NEW_HOST)
    wrapper = ("nsenter", f"--net=/run/netns/{cables.namespace(NEW_HOST)}")
    with SshMachine(directory / "new", "new", address=address, wrapper=wrapper) as machine:
        ssh = (*cables.wrapper(LAPTOP), machine.bin / "ssh", "new")
        subprocess.run((*ssh, START_ENGINE), check=True)
        wait_until(machine.path("/run/docker.sock").exists, "the engine listens")
        heir = Computer(directory / "heir", cables, PATH=f"{machine.bin}:{os.environ['PATH']}", SWARM_SOCKET=address)

        shutil.copy(directory / "recovery.kit", heir.home)
        command = find_command(KIT_SECTION, "swarmctl init").removeprefix("swarmctl ")
        report = heir.swarmctl(command.replace("NEW_HOST", address))

        assert all(each in report for each in (SITE, address, "shop_db", "photos_uploads")), report
        assert request(curl, f"https://{SITE}/") == page
        assert not list_lost_orders(curl, f"https://{SITE}", orders)
        assert request(curl, "--request", "POST", f"https://{SITE}/orders/-1") == "stored"
        written_at = time.time()
        heir.swarmctl("exec photos_web -- sh -c 'echo sunrise >>/data/photo'")
        assert request(curl, f"http://{address}:8081/photo") == "sunset\nsunrise\n"
        assert "olga" in heir.swarmctl("user ls")
        heir.wait_for_copies({"database shop_db": written_at})
        assert "no issues" in heir.swarmctl("why")


def test_three_destroyed_hosts_are_recovered_onto_one_with_only_the_kit(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    trust = {"SSL_CERT_FILE": str(tmp_path / "pebble.pem")}
    tmp_path.chmod(0o711)
    with (
        EngineHosts(tmp_path, 3, role="manager", timers=SHORT_CRASH_WATCH, environment=trust, spare_hosts=2) as hosts,
        run_minio(tmp_path, f"{hosts.cables.address(LAPTOP)}:9000", hosts.cables.wrapper(LAPTOP)) as bucket,
    ):
        page, orders = run_and_destroy_cluster(tmp_path, hosts, bucket)
        recover(tmp_path, hosts.cables, page, orders)
