"""Runs the real Traefik outside and inside a cluster.

It discovers services with either provider, and accepts every setting.
"""

from __future__ import annotations

import http.client
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.gateway.core.discovery import render_traefik_config
from swarmbus.gateway.core.traefik import KINDS, TraefikSchemaSection
from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.states import Protocol
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.overlay_hosts import missing
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm
from tests.support.third_party.traefik import QUIET, Traefik, needs_traefik, traefik
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]

HOST = "127.0.0.1"
PAGE = "import http.server as h, os; h.test(h.SimpleHTTPRequestHandler, port=int(os.environ['PORT']), bind='127.0.0.1')"
VALUES = {"s": "x", "b": "true", "i": "1", "d": "1s", "l": "x"}


def visit(proxy: Traefik, site: str) -> http.client.HTTPResponse:
    host, _, port = proxy.address.partition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=scaled(10))
    connection.request("GET", "/", headers={"Host": site})
    response = connection.getresponse()
    response.read()
    connection.close()
    return response


def test_traefik_discovers_services_from_node_config_endpoint(tmp_path: Path) -> None:
    needs_traefik()
    page = f"{HOST}:{free_port()}"
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1", "--listen-discovery", page)
        labels = {
            "traefik.enable": "true",
            "traefik.http.routers.shop.rule": "Host(`shop.test`)",
            "traefik.http.routers.shop.middlewares": "greet",
            "traefik.http.middlewares.greet.headers.customresponseheaders.X-Greeting": "hello",
        }
        arguments = [argument for name, value in labels.items() for argument in ("--label", f"{name}={value}")]
        command = ("--driver", "process", "--publish", f"{free_port()}:80", "--", "python3", "-c", PAGE)
        node.swarmctl("service", "create", "--name", "shop", *arguments, *command)
        options = (f"--providers.http.endpoint=http://{page}/v1/discovery/traefik", "--providers.http.pollinterval=1s")
        with traefik(tmp_path, *options) as proxy:
            wait_until(lambda: visit(proxy, "shop.test").status == 200, "Traefik routes to the shop service")
            assert visit(proxy, "shop.test").headers["X-Greeting"] == "hello"
            assert visit(proxy, "other.test").status == 404
            node.swarmctl("service", "rm", "shop")
            wait_until(lambda: visit(proxy, "shop.test").status == 404, "Traefik has removed the shop route")


SHOP = "import http.server as h, os; h.test(h.SimpleHTTPRequestHandler, port=int(os.environ['PORT']))"


@pytest.mark.netns
def test_traefik_in_cluster_discovers_services_with_docker_api(tmp_path: Path) -> None:
    """Follows the manual: Traefik runs on a manager with the cluster's socket, on the same network as its backends."""
    program = needs_traefik()
    if reason := unavailable_reason() or missing():
        pytest.skip(reason)
    with BridgedHosts(1) as cables, Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.remote_api = f"{cables.address(0)}:4242"
        node.wrapper = ("nsenter", f"--net=/run/netns/{cables.namespace(0)}")
        socket = f"unix://{node.state_dir}/docker.sock"
        node.start("--listen-http", socket)
        node.swarmctl("network", "create", "--driver", "overlay", "front")
        placement = ("--network", "front", "--driver", "process", "--isolation", "none")
        options = (
            f"--providers.swarm.endpoint={socket} --providers.swarm.refreshseconds=1 --providers.swarm.network=front"
        )
        command = f"exec {program} {' '.join(QUIET)} {options} --entrypoints.web.address=:80"
        node.swarmctl(
            "service", "create", "--name", "door", "--publish", "8088:80", *placement, "--", "sh", "-c", command
        )
        labels = (
            "traefik.http.routers.shop.rule=Host(`shop.test`)",
            "traefik.http.services.shop.loadbalancer.server.port=7000",
        )
        arguments = [argument for label in labels for argument in ("--label", label)]
        shop = ("--env", "PORT=7000", "--replicas", "2", *placement, "--", "python3", "-c", SHOP)
        node.swarmctl("service", "create", "--name", "shop", *arguments, *shop)

        def status() -> str:
            """Return the response that a client of the published port gets."""
            request_command = (
                "curl",
                "-s",
                "-o",
                "/dev/null",
                "-w",
                "%{http_code}",
                "-H",
                "Host: shop.test",
                f"{cables.address(0)}:8088",
            )
            return subprocess.run((*node.wrapper, *request_command), capture_output=True, text=True, check=False).stdout

        wait_until(lambda: status() == "200", "Traefik routes to the shop service")
        node.swarmctl("service", "rm", "shop")
        wait_until(lambda: status() == "404", "Traefik has removed the shop route")
        node.swarmctl("service", "rm", "door")


def settings(section: TraefikSchemaSection, path: str) -> Iterator[tuple[str, str]]:
    """Yield a label suffix and a value for each setting in a section of Traefik's configuration."""
    for name, kind in section.fields.items():
        setting_path = f"{path}.{name}"
        if isinstance(kind, TraefikSchemaSection):
            yield from settings(kind, f"{setting_path}[0]" if kind.is_list else setting_path)
        elif kind in VALUES:
            yield setting_path, VALUES[kind]
        elif kind in "mn":
            yield f"{setting_path}.500", "503"


def test_traefik_accepts_every_setting_that_service_labels_can_generate(tmp_path: Path) -> None:
    """One unknown setting makes Traefik reject the whole configuration, including all of its services."""
    labels = {"traefik.enable": "true"}
    for kind, section in KINDS.items():
        for path, value in settings(section, ""):
            name = path.split(".")[1].partition("[")[0] if kind == "middlewares" else "all"
            labels[f"traefik.http.{kind}.{name}{path}"] = value
    backend = Backend(task_id=TaskId("t"), node_id=NodeId("n"), addr=HOST, port=free_port())
    route = Route(
        service_id=ServiceId("s"),
        service_name="web",
        published_port=80,
        protocol=Protocol.TCP,
        backends=(backend,),
        labels=labels,
    )
    document = render_traefik_config([route])
    assert document != b"{}"
    file = tmp_path / "document.yaml"  # JSON is valid YAML, and Traefik parses the HTTP provider's response as YAML
    file.write_bytes(document)
    wanted = {f"{name}@file" for name in KINDS["middlewares"].fields if name != "plugin"}
    log = tmp_path / "server.log"
    with traefik(tmp_path, f"--providers.file.filename={file}") as proxy:
        wait_until(
            lambda: "all@file" in proxy.known("services") or " ERR " in log.read_text(),
            "Traefik has read the configuration file",
        )
        assert wanted <= proxy.known("middlewares").keys(), log.read_text()
