"""Tests overlay networks with ``swarmctl`` against a control server: creating them, inspecting them, and replacing
bridges.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.swarmctl import main
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Endpoint, NetworkAddresses, Node
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.paths import ROOT
from tests.support.simulated.overlay_nodes import enable_overlays

Text = pytest.CaptureFixture[str]
HOW_TO = ROOT / "docs" / "guides" / "service-discovery.md"


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    yield control_socket.server
    control_socket.close()


def drivers(server: ControlServer) -> dict[str, str]:
    return {each.spec.annotations.name: each.spec.driver.name for each in server.state.networks.values()}


def test_stack_deploy_with_dry_run_prints_plan_and_changes_nothing(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: x}}\n")
    assert main(["stack", "plan", "-c", str(file), "s"]) == 0
    plan = capsys.readouterr().out
    assert main(["stack", "deploy", "--dry-run", "-c", str(file), "s"]) == 0
    assert capsys.readouterr().out == plan
    assert not served.state.services
    assert not drivers(served)


def test_stack_keeps_bridge_networks_until_they_are_renamed(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: x}, db: {image: y, volumes: ['data:/data']}}\nvolumes: {data: }\n")
    deploy, plan = (["stack", verb, "-c", str(file), "s"] for verb in (("deploy"), ("plan")))
    deploy.insert(2, "-d")
    assert main(deploy) == 0
    assert "on network s_default, only tasks on the same node can connect" in capsys.readouterr().err
    assert drivers(served) == {"s_default": ""}
    before = dict(served.state.services)
    enable_overlays(served)
    assert main(plan) == 0
    output = capsys.readouterr().out
    assert "nothing to do" in output
    assert main([*plan, "--prune"]) == 0
    assert "- remove" not in capsys.readouterr().out
    assert main(deploy) == 0
    assert "network s_default remains a bridge" in capsys.readouterr().err
    assert served.state.services == before
    advised = re.search(r"\((networks: .*?\}\})\)", output)
    assert advised is not None
    file.write_text(f"{file.read_text()}{advised[1]}\n")
    assert main(plan) == 0
    output = capsys.readouterr().out
    assert "create network s_default-overlay" in output
    assert "replaces 1 task" in output
    assert main(deploy) == 0
    assert main(["network", "rm", "s_default"]) == 0
    assert drivers(served) == {"s_default-overlay": "overlay"}
    for service_id, service in served.state.services.items():
        assert service.spec.task.container == before[service_id].spec.task.container, (
            "the container spec, including its volumes, must be unchanged"
        )
    capsys.readouterr()
    assert main(plan) == 0
    assert capsys.readouterr().out.strip() == (
        "= leave network s_default-overlay\n"
        "= leave service s_web\n"
        "= leave service s_db\n"
        "nothing to do: the stack matches the file"
    )


def test_plan_warns_that_native_processes_without_network_cannot_resolve_service_names(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {x-driver: process, command: run}, db: {image: y}}\n")
    assert main(["stack", "plan", "-c", str(file), "s"]) == 0
    assert "resolve service names" not in capsys.readouterr().out, (
        "no warning is expected when no node supports these networks"
    )
    enable_overlays(served)
    assert main(["stack", "plan", "-c", str(file), "s"]) == 0
    assert (
        "! native processes without a network cannot resolve service names: s_web; set networks: [default]"
        in capsys.readouterr().out
    )


def test_plan_has_no_warning_about_names_for_processes_of_one_program(
    served: ControlServer, tmp_path: Path, capsys: Text
) -> None:
    file, process = (
        tmp_path / "stack.yaml",
        "{x-driver: process, command: run, deploy: {labels: {swarmbus.program: a}}}",
    )
    file.write_text(f"services: {{web: {process}, worker: {process}}}\n")
    enable_overlays(served)
    assert main(["stack", "plan", "-c", str(file), "s"]) == 0
    assert "resolve service names" not in capsys.readouterr().out


def test_plan_warns_about_services_with_same_dns_name(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    enable_overlays(served)
    assert main(["network", "create", "-d", "overlay", "wide"]) == 0
    file = tmp_path / "stack.yaml"
    file.write_text("services: {api: {image: x, networks: [wide]}}\nnetworks: {wide: {external: true}}\n")
    assert main(["stack", "deploy", "-d", "-c", str(file), "one"]) == 0
    capsys.readouterr()
    assert main(["stack", "plan", "-c", str(file), "one"]) == 0
    assert "!" not in capsys.readouterr().out
    assert main(["stack", "plan", "-c", str(file), "two"]) == 0
    output = capsys.readouterr().out
    assert "! api refers to both two_api and one_api on network wide: use these full names" in output


def test_network_inspect_shows_services_tasks_and_addresses(served: ControlServer, capsys: Text) -> None:
    assert main(["network", "create", "-d", "overlay", "--attachable", "early"]) == 0
    output = capsys.readouterr().err
    assert "tasks on overlay networks cannot run on alpha, beta: overlay networks require" in output
    enable_overlays(served)
    assert main(["network", "create", "-d", "overlay", "wide"]) == 0
    assert capsys.readouterr().err == ""
    assert main(["service", "create", "-d", "--name", "web", "--network", "wide", "nginx"]) == 0
    (service,), (task,) = served.state.services.values(), served.state.tasks.values()
    (attachment,) = service.spec.task.networks
    addresses = NetworkAddresses(network_id=attachment.target, addresses=("10.0.0.3",))
    endpoint = Endpoint(virtual_ips=(replace(addresses, addresses=("10.0.0.2",)),))
    served.commit(build_update_op(replace(service, endpoint=endpoint)))
    served.commit(build_update_op(replace(task, networks=(addresses,))))
    capsys.readouterr()
    assert main(["service", "create", "-d", "--network", "name=wide,ip=10.0.0.9", "nginx"]) != 0
    assert "ip can't be set: the cluster allocates an address" in capsys.readouterr().err
    assert main(["network", "inspect", "wide"]) == 0
    page = capsys.readouterr().out
    assert re.search(r"Services:\n +web: +10\.0\.0\.2\nTasks:\n +web\.1: +10\.0\.0\.3 on (alpha|beta)\n", page)


def test_connect_services_guide_example_works(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text
) -> None:
    enable_overlays(served)
    page = re.search(r"```yaml\n(.*?)```", HOW_TO.read_text(), re.DOTALL)
    assert page is not None
    (tmp_path / "shop.yaml").write_text(page[1])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "password").write_text("hush")
    assert main(["secret", "create", "db-password", "password"]) == 0
    assert main(["node", "update", "--label-add", "disk=db", "beta"]) == 0
    assert main(["stack", "plan", "-c", "shop.yaml", "shop"]) == 0
    output = capsys.readouterr().out
    assert "runs on beta (1)" in output
    assert [line.split()[:4] for line in output.splitlines() if "!" in line] == [
        ["!", "new", "external", "secret"],
        ["!", "new", "public", "port"],
        ["!", "shop_db", "is", "pinned"],
    ]
    assert main(["stack", "deploy", "-d", "-c", "shop.yaml", "shop"]) == 0
    assert drivers(served) == {"shop_default": "overlay"}


def test_plan_reports_differences_from_docker_swarm(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    (tmp_path / "web.env").write_text('QUOTED="hidden"\nPLAIN=1\n')
    file = tmp_path / "stack.yaml"
    file.write_text("""
services:
  proxy: {image: traefik, volumes: ["/var/run/docker.sock:/var/run/docker.sock", "/srv/acme:/acme"]}
  web:
    image: x
    depends_on: [proxy]
    env_file: web.env
    environment: {MODE: 0644, COUNT: 10, TEXT: "1.10"}
    deploy: {labels: {traefik.http.routers.web.rule: "Host(`shop.example.org`) && PathPrefix(`/api`)"}}
networks: {default: {attachable: true}}
""")
    plan = ["stack", "plan", "-c", str(file), "s"]
    assert main(plan) == 0
    output = capsys.readouterr().out
    needs_action = ("s_proxy mounts /var/run/docker.sock", "`x-ingress: {host: shop.example.org, path: /api}`")
    minor = ("changes QUOTED;", "MODE keeps", "delays the start of s_web", "join s_default")
    assert [each for each in (*needs_action, *minor) if each not in output] == []
    assert output.count("unlike in Docker Swarm") == len(minor)
    assert "hidden" not in output
    assert main(["stack", "deploy", "-d", "-c", str(file), "s"]) == 0
    assert needs_action[0] in capsys.readouterr().err
    file.write_text(
        file.read_text().replace("/var/run/docker.sock:", "/run/swarmbus/docker.sock:").replace(": x", ": y")
    )
    assert main(plan) == 0
    assert not re.search("Traefik|Docker Swarm| mounts /", capsys.readouterr().out)


@pytest.mark.parametrize("flags", [(), ("-d", "bridge"), ("-d", "overlay")])
@pytest.mark.parametrize("has_second_node", [False, True])
def test_default_bridge_network_causes_warning_in_cluster_with_several_nodes(
    served: ControlServer, tmp_path: Path, capsys: Text, flags: tuple[str, ...], has_second_node: bool
) -> None:
    for node in tuple(served.state.nodes.values()):
        if node.id != served.node:
            served.commit(build_remove_op(node))
    if has_second_node:
        served.commit(create(Node(id=NodeId("second"))))
    file = tmp_path / "stack.yaml"
    file.write_text("services: {web: {image: x, networks: [shared]}}\nnetworks: {shared: {external: true}}\n")
    for command in ["network", "create", *flags, "shared"], ["stack", "deploy", "-d", "-c", str(file), "s"]:
        assert main(command) == 0
        assert ("network shared is a bridge" in capsys.readouterr().err) == (has_second_node and not flags)
