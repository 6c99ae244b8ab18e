"""Follows docs/guides/migrate-from-docker-swarm.md against a real Docker swarm, while a client commits rows."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.fakes.registry import PASSWORD, USER, Registry, one_registry
from tests.support.hosts.own_network import in_network
from tests.support.hosts.swarm_host import (
    PORT,
    REGISTRY_PORT,
    Customer,
    SwarmHost,
    missing,
    ordering_customer,
    running_hosts,
    running_shop,
)
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.database_images import POSTGRES, SHOP, make_postgres_image, make_shop_image
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.netns, pytest.mark.timeout(1800)]
FILES = (
    "find /opt /etc/default /var/lib /usr/local/bin /run/swarmbus /run/unit/link 2>/dev/null | grep -v /docker | sort"
)
LEFTOVERS = """
docker ps --all --quiet --filter label=swarmbus.task.id
docker network ls --quiet --filter label=swarmbus.network.id
(ip -brief link; ip netns; nft list tables; iptables-save) | grep -E '^sb|swarmbus|[ =]sb'
cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' '\\n' | grep -E '^(/opt/)?swarmbus[./]'
true
"""
IMPORT = "swarmctl import docker --stack shop"
OLD_SERVICES = "docker service ls --format '{{.Name}} {{.Replicas}} {{.Ports}}'"
WRITER = (
    "--detach --mode global --label com.docker.stack.namespace=files --container-label com.docker.stack.namespace=files "
    "--mount type=bind,source=/run/files,target=/var/lib/postgresql/data --stop-signal KILL "
    f"--entrypoint sleep {SHOP} 9999"
)


def check_returned_stack_gets_no_second_writer(host: SwarmHost) -> None:
    """Return a stack that has a host path, remove its standby service, and create a service with another name."""
    host.run(f"mkdir /run/files && docker service create --no-resolve-image --name files_a {WRITER}")
    wait_until(lambda: "files_a 1/1" in host.run(OLD_SERVICES), "Docker Swarm runs the stack", 60)
    assert "exclusive access" not in host.run("swarmctl import docker --stack files --apply --stable 1s")
    host.run("swarmctl import docker --stack files --rollback --apply && swarmctl service rm files_a")
    host.run(f"swarmctl service create --name files_b {WRITER}")
    reason = "of Docker Swarm service files_a uses it"
    wait_until(lambda: reason in host.run("swarmctl service ps --no-trunc files_b"), "the task waits", 60)
    assert not host.run("docker ps --quiet --filter label=swarmbus.task.id")
    host.run("docker service rm files_a")
    wait_until(lambda: host.run("docker ps --quiet --filter label=swarmbus.task.id"), "the task starts", 60)


def check_firewall_stops_migration(host: SwarmHost) -> None:
    """Block a port of each mode, and open the one that only Docker Swarm serves with the command that is printed."""
    host.run(f"iptables -A INPUT -i eth0 -p tcp --dport {PORT}:8081 -j DROP")
    wait_until(lambda: "firewall" in host.run(f"{IMPORT} || true"), "the node reports its firewall", 60)
    (command,) = re.findall(r"! blocked port 8081/tcp of shop_agent: .*`(.+)`", host.run(f"{IMPORT} --apply", code=1))
    host.run(command)
    wait_until(lambda: "firewall" not in host.run(f"{IMPORT} || true"), "the port is open", 60)


def test_stack_migration_keeps_all_rows_and_uninstall_leaves_host_clean(tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    with running_shop(tmp_path, SHORT_CRASH_WATCH) as (host, customer):
        files = host.run(FILES)
        host.follow("Install swarmbus next to Docker Swarm")
        services = host.run(OLD_SERVICES)
        check_firewall_stops_migration(host)
        assert host.run(OLD_SERVICES) == services

        output = host.follow("Migrate a stack")
        assert "downtime: " in output
        assert "another cluster" not in output
        assert host.run("docker ps --quiet") == host.run("docker ps --quiet --filter label=swarmbus.task.id")
        customer.check_orders()
        assert not host.run("docker network ls -q --filter driver=bridge --filter label=com.docker.stack.namespace")
        assert "suspended services shop_agent, shop_db, shop_web" in host.run("swarmctl uninstall --local", code=1)
        host.run("docker service scale --detach shop_db=1")  # The constraint keeps this task from starting.

        assert "stack shop runs in Docker Swarm" in host.follow("Return a stack to Docker Swarm")
        assert host.run(OLD_SERVICES) == services
        assert not host.run("docker ps --quiet --filter label=swarmbus.task.id")
        customer.check_orders()

        check_returned_stack_gets_no_second_writer(host)
        assert "still stopped" not in host.follow("Remove swarmbus")
        assert host.run(FILES) == files
        assert not host.run(LEFTOVERS)
        customer.check_orders()


THREE_HOST_STACK = f"""
version: "3.8"
services:
  db:
    image: {POSTGRES}
    environment: {{POSTGRES_USER: postgres, POSTGRES_DB: shop, POSTGRES_PASSWORD_FILE: /run/secrets/postgres-password}}
    secrets: [postgres-password]
    volumes: ["data:/var/lib/postgresql/data"]
    stop_signal: SIGINT
    healthcheck: {{test: pg_isready, interval: 1s, start_period: 10m}}
    deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.labels.disk==ssd]}}}}
  web:
    image: {SHOP}
    environment: {{DATABASE: "postgresql://postgres@db/shop"}}
    secrets: [postgres-password]
    ports: [{{target: 80, published: {PORT}, mode: host}}]
    volumes: [{{type: tmpfs, target: /var/lib/postgresql/data}}]
    stop_signal: SIGKILL
    deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.hostname==m1]}}}}
  site:
    image: "${{SITE}}"
    environment: {{RELEASE: "${{RELEASE}}"}}
    ports: [{{target: 80, published: 8082, mode: host}}]
    deploy: {{endpoint_mode: dnsrr, replicas: 2}}
volumes: {{data: {{}}}}
secrets: {{postgres-password: {{file: ./password}}}}
"""
SITE_IMAGE = "docker ps --filter name=shop_site --format '{{.Label \"version\"}}'"


@pytest.fixture
def three_managers(tmp_path: Path) -> Iterator[tuple[SwarmHost, Customer]]:
    """A swarm whose database is on m2. The host m3 is drained, and so has never pulled the private image."""
    if reason := missing():
        pytest.skip(reason)
    with ExitStack() as stack:
        m1, m2, m3 = stack.enter_context(running_hosts(tmp_path, 3, SHORT_CRASH_WATCH))
        registries: list[Registry] = []
        in_network(
            m1.namespace,
            lambda: registries.append(stack.enter_context(one_registry(host=m1.address, port=REGISTRY_PORT))),
        )
        for version in "1", "2":
            registries[0].push_server(f"site:{version}", version)
        for host in m1, m2:
            make_postgres_image(host.engine)
        make_shop_image(m1.engine)
        m1.engine.cli("swarm", "init", "--advertise-addr", m1.address)
        for host in m2, m3:
            m1.add_manager(host)
        m1.machine.path("/run/stack.yaml").write_text(THREE_HOST_STACK)
        m1.machine.path("/run/password").write_text("correct horse")
        m1.run("docker node update --label-add disk=ssd m2 && docker node update --availability drain m3")
        m1.run(f"printf '{PASSWORD}' | docker login --username {USER} --password-stdin {m1.registry}")
        m1.run(f"{select_release(m1, 1)} docker stack deploy --with-registry-auth -c /run/stack.yaml shop")
        wait_until(lambda: "shop_site 2/2" in m1.run(OLD_SERVICES), "Docker Swarm runs the private image", 120)
        m1.run(f"docker logout {m1.registry}")
        yield m1, stack.enter_context(ordering_customer(m1))


def select_release(host: SwarmHost, number: int) -> str:
    return f"SITE={host.registry}/site:{number} RELEASE={number}"


def list_commands(output: str) -> list[str]:
    return re.findall(r"(?m)^    ((?:swarmctl|docker) .*)", output)


def migrate_with_printed_commands(m1: SwarmHost) -> None:
    m1.follow("Install swarmbus next to Docker Swarm")
    m1.run_on_computer(f"swarmctl node add root@{m1.others[1].address}")
    promote, drain, login = list_commands(m1.run(IMPORT))
    assert (promote, drain) == ("swarmctl node promote m3", "swarmctl node update --availability drain m3")

    containers = m1.run("docker ps --quiet")
    output = m1.run(f"{IMPORT} --apply", code=1)
    assert f"cannot pull {m1.registry}/site:1 on m3" in output
    assert m1.run("docker ps --quiet") == containers
    assert not m1.run("swarmctl service ls --quiet")

    m1.run(f"{promote} && printf '{PASSWORD}' | {login} --username {USER} --password-stdin")
    assert list_commands(m1.run(IMPORT)) == [drain]
    assert "release 1 of shop: succeeded" in m1.follow("Migrate a stack")
    assert f"{m1.registry}/site" in m1.others[1].run("docker image ls")
    m1.run(drain)


def change_stack(m1: SwarmHost) -> None:
    """Deploy a second release, roll it back, deploy it again, and change the database's password."""
    deploy = f"{select_release(m1, 2)} swarmctl stack deploy -c /run/stack.yaml shop"
    m1.run(f"{deploy} && swarmctl stack rollback shop")
    assert m1.run(SITE_IMAGE).split() == ["1"]
    m1.run(deploy)
    assert "secret" not in m1.run(f"{IMPORT} --rollback"), "the stack file has the migrated password"
    m1.run("""swarmctl exec shop_db psql -U postgres -c "alter user postgres password 'battery staple'\"""")
    m1.run("printf 'battery staple' | swarmctl secret rotate shop_postgres-password -")


def test_three_managers_with_private_registry_migrate_return_and_uninstall(
    three_managers: tuple[SwarmHost, Customer],
) -> None:
    m1, customer = three_managers
    m2, m3 = m1.others
    migrate_with_printed_commands(m1)
    customer.check_orders()
    assert "has the last copy of shop_data" in m1.run_on_computer(f"swarmctl uninstall root@{m2.address}", code=1)
    change_stack(m1)
    customer.check_orders()

    output = m1.run(f"{IMPORT} --rollback --apply --check-path /cgi-bin/orders", code=1)
    assert "GET /cgi-bin/orders returned 503" in output
    assert output.endswith("runs in swarmbus as before\n")
    customer.check_orders()

    preview = m1.run(f"{IMPORT} --rollback")
    assert len(re.findall(r"(?m)^warning: ", preview)) == 3, "only the secret, the image, and the variable differ"
    m1.run(" && ".join(("shop_site_RELEASE=2", *list_commands(preview))))
    assert "\nwarning: " not in m1.run(f"{IMPORT} --rollback")
    assert "stack shop runs in Docker Swarm" in m1.follow("Return a stack to Docker Swarm")
    assert m1.run(SITE_IMAGE).split() == ["2"]
    customer.check_orders()

    m1.run_on_computer(f"swarmctl uninstall root@{m3.address}")
    assert "Docker's volumes stay on the host, with their data: shop_data\n" in m1.follow("Remove swarmbus")
    assert not any(each.run(LEFTOVERS) for each in (m1, m2, m3))
    customer.check_orders()
