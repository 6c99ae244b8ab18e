"""Tests the order of a deployment's steps, its check of host names, and the addresses that it prints."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Endpoint, NodeStatus, Service
from swarmbus.kit.model.published_addresses import describe_address, list_published_addresses
from swarmbus.kit.model.specs import Annotations, Replicated, ServiceSpec
from swarmbus.kit.model.states import NodeState
from swarmbus.releases.core.unresolvable_names import find_unresolvable_names
from swarmbus.releases.workflows.deploying.deploy_output import format_deploy_result
from swarmbus.releases.workflows.planning.order import move_steps_early, order_steps
from swarmbus.releases.workflows.planning.plan import ServiceStep, plan_services
from swarmbus.spec.stack.file import StackFile, parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from tests.support.paths import ROOT
from tests.support.simulated.convergence import a_node

RELEASE = "release: {image: 'app:2', deploy: {mode: replicated-job}"
PROCESS = "x-driver: process, command: run"


def parse(*services: str) -> StackFile:
    return parse_stack_files([("stack.yaml", f"services: {{{', '.join(services)}}}")], "s", {}, reader=LOCAL_FILES)


def plan(*services: str, old: tuple[str, ...] = (), is_running: bool = True) -> tuple[ServiceStep, ...]:
    file = parse(*services)
    existing = [Service(id=ServiceId(s.annotations.name), spec=s) for s in parse(*old).services] if old else []
    running = [each.name for each in existing if is_running]
    return order_steps(plan_services(file.services, existing, prune=True), file, running)


def describe(steps: tuple[ServiceStep, ...]) -> list[str]:
    """Return each step with the services that it requires, and with ? those that it only waits for."""
    return [
        " ".join((step.name, *(each.service for each in step.after), *(f"{each}?" for each in step.after_backing)))
        .replace("s_", "")
        for step in steps
    ]  # fmt: skip


def test_indirect_dependencies_start_before_release_job() -> None:
    steps = plan(
        "web: {image: 'app:2'}",
        RELEASE + ", depends_on: [pool]}",
        "pool: {image: 'app:2', depends_on: {db: {condition: service_healthy}}}",
        "db: {image: db}",
    )
    assert describe(steps) == ["db", "pool", "release db pool db?", "web release"]


def test_database_starts_before_release_job_even_without_depends_on() -> None:
    steps = plan(RELEASE + "}", "web: {image: 'app:2'}", "proxy: {image: nginx}", "db: {image: postgres}")
    assert describe(steps) == ["db", "release db?", "web release", "proxy release"]


@pytest.mark.parametrize(
    ("is_running", "expected"), [(True, ["release", "db release"]), (False, ["db", "release db?"])]
)
def test_database_is_updated_before_release_job_only_if_it_is_not_running(
    is_running: bool, expected: list[str]
) -> None:
    steps = plan("db: {image: 'mysql:9'}", RELEASE + "}", old=("db: {image: 'mysql:8'}",), is_running=is_running)
    assert describe(steps) == expected


def test_service_waits_for_job_that_it_depends_on() -> None:
    web = "web: {image: app, depends_on: {migrate: {condition: service_completed_successfully}}}"
    steps = plan(web, "migrate: {image: app}", "other: {image: x}", old=("gone: {image: x}",))
    assert describe(steps) == ["migrate", "other", "web migrate", "gone migrate"]
    assert describe(move_steps_early(steps, ["s_gone"])) == ["migrate", "gone migrate", "other", "web migrate"]


def test_old_service_is_removed_before_renamed_service_publishes_same_port() -> None:
    steps = plan("site: {image: x, ports: ['80:80']}", old=("web: {image: x, ports: ['80:80']}", "a: {image: x}"))
    assert describe(steps) == ["web", "site", "a"]


@pytest.mark.parametrize(
    ("settings", "is_rejected"),
    [
        ("environment: {DB_HOST: db}", True),
        ("environment: {PGHOST: s_db}", True),
        ("environment: {URL: 'postgres://app:hunter2@db:5432/app'}", True),
        ("""environment: {URL: 'postgres://app:{{ .Service.Name }}@db/app'}""", True),
        ("environment: {CACHE_SERVERS: 'db:11211'}", True),
        ("environment: {DSN: 'user=app host=db'}", True),
        ("environment: {DB_HOST: db}, networks: [default]", True),
        ("environment: {DB_HOST: db}, extra_hosts: ['db:127.0.0.1']", False),
        ("environment: {ENGINE: db, ALLOWED_HOSTS: db, IMAGE: 'db:17', URL: 'http://db.example.org/db'}", False),
        ("environment: {URL: 'postgres://db:db@127.0.0.1/db', SITE_HOST: web}", False),
    ],
)
def test_reference_to_service_hostname_is_rejected_when_services_share_no_network(
    settings: str, is_rejected: bool
) -> None:
    file = parse(f"web: {{{PROCESS}, {settings}}}", f"db: {{{PROCESS}}}")
    problems = list(find_unresolvable_names(file, file.services))
    assert len(problems) == is_rejected
    assert "hunter2" not in str(problems)


def test_reference_to_service_hostname_is_accepted_when_services_share_network() -> None:
    file = parse(f"web: {{{PROCESS}, environment: {{DB_HOST: db}}, networks: [default]}}", "db: {image: db}")
    assert not list(find_unresolvable_names(file, file.services))


@pytest.mark.parametrize(
    ("port", "expected"),
    [
        ("target: 80", "at http://[fd00::2]:81, and on the same port of every node"),
        ("target: 5432", "at [fd00::2]:81, and on the same port of every node"),
        ("target: 80, protocol: udp", "at [fd00::2]:81 (UDP), and on the same port of every node"),
        ("target: 5432, x-ingress: {address: 127.0.0.1}", "only at 127.0.0.1:81 on each node, not from other hosts"),
        ("target: 80, x-ingress: {address: 192.0.2.9}", "at http://192.0.2.9:81"),
        ("target: 80, x-ingress: {node: node.hostname==edge}", "at http://192.0.2.3:81"),
        ("target: 9, x-ingress: {host: a.example.org, path: /api, tls: auto}", "at https://a.example.org:81/api"),
    ],
)
def test_deploy_prints_address_of_node_that_serves_published_port(port: str, expected: str) -> None:
    (spec,) = parse(f"web: {{image: x, ports: [{{published: 81, {port}}}]}}").services
    service = Service(id=ServiceId("w"), spec=spec, endpoint=Endpoint(spec=spec.endpoint, ports=spec.endpoint.ports))
    ready = NodeStatus(state=NodeState.READY)
    nodes = [
        a_node("down", status=NodeStatus(state=NodeState.DOWN, addr="192.0.2.1")),
        a_node("ready", status=replace(ready, addr="fd00::2")),
        a_node("edge", status=replace(ready, addr="192.0.2.3")),
    ]
    (address,) = list_published_addresses(service, nodes)
    assert describe_address(address, "It", is_ready=True) == f"It is available {expected}"


def test_django_example_starts_migration_before_application() -> None:
    path = ROOT / "examples/django/stack.yaml"
    file = parse_stack_files([(str(path), path.read_text())], "s", {}, reader=LOCAL_FILES)
    steps = order_steps(plan_services(file.services, (), prune=False), file, ())
    assert describe(steps) == ["release", "web release", "worker release", "nightly release"]
    assert file.provided_needs == {step.name: ("db",) for step in steps}
    assert not file.warnings


def test_deploy_result_does_not_report_application_without_replicas_as_running() -> None:
    spec = ServiceSpec(annotations=Annotations(name="blog_web"), mode=Replicated(replicas=0))
    result = format_deploy_result("blog", [Service(id="s", spec=spec)], (), is_ready=True, as_lines=False, ailing=())
    assert result == "blog is deployed with 0 replicas of blog_web (run `swarmctl service scale blog_web=1`)"
