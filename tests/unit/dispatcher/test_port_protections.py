"""Tests that no change removes a port's protection as a side effect, and that no other port bypasses it."""

from __future__ import annotations

import time
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.deployments import check_deployment
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.dispatcher.core.versions.specs import build_spec_version, roll_back_service
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.ids import SecretId, ServiceId
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.objects import Secret, Service
from swarmbus.kit.model.parsing import port as parse_port
from swarmbus.kit.model.previous_release.spec_features import FEATURES
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.specs import Annotations, EndpointSpec, IngressConfig, SecretSpec, ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import DataPlane, FailureAction, TaskState, UpdateState
from swarmbus.kit.model.validation.validate_port_policies import check_port_policies
from swarmbus.kit.model.workloads.app_domains import with_domains
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from swarmbus.releases.core.rollout.limits import list_checked_ports
from swarmbus.spec.docker.from_docker import parse_service_spec
from swarmbus.spec.docker.to_docker import service_spec
from swarmbus.web.core.spec_changes import diff_service_specs
from tests.support.fakes.pki import web_certificate
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why

USERS = b"ada:$2y$05$" + b"a" * 53
LOGIN = "8080:80,basic-auth=users"
ALLOW = "allow=10.0.0.0/8"
LOOPBACK = ("127.0.0.1", "::1")


def build_spec(*ports: str, image: str = "v1", name: str = "web", **labels: str) -> ServiceSpec:
    """Return a spec with ports of the form PUBLISHED:TARGET,OPTIONS, and with labels for the target 80."""
    parsed = tuple(parse_port("published=" + each.replace(":", ",target=", 1), "--publish") for each in ports)
    prefixed = {f"swarmbus.ingress.80.{key.replace('_', '-')}": value for key, value in labels.items()}
    config = UpdateConfig(failure_action=FailureAction.ROLLBACK)
    spec = a_service_spec(image=image, endpoint=EndpointSpec(ports=parsed), update=config)
    return replace(spec, annotations=Annotations(name=name, labels=prefixed))


def store_secret(swarm: MemorySwarm, name: str, data: bytes) -> None:
    swarm.write(create(Secret(id=SecretId(name), spec=SecretSpec(annotations=Annotations(name=name), data=data))))
    swarm.settle()


def start(spec: ServiceSpec | None = None) -> MemorySwarm:
    swarm = MemorySwarm()
    store_secret(swarm, "users", USERS)
    store_secret(swarm, "site", web_certificate("a.test"))
    if spec is not None:
        swarm.create_service(spec)
        swarm.settle()
    return swarm


def update(swarm: MemorySwarm, spec: ServiceSpec, **options: bool) -> Service:
    return swarm.update_service("web", spec, knows_port_policies=True, known_features=tuple(FEATURES), **options)


def get_routes(swarm: MemorySwarm) -> dict[int, IngressConfig]:
    routes = RouteTableBuilder(swarm.state).build_full_table().routes
    return {each.published_port: each.ingress for each in routes if each.target_port}


def get_controls(swarm: MemorySwarm) -> dict[int, dict[str, str]]:
    return {number: format_access_options(ingress) for number, ingress in get_routes(swarm).items()}


@pytest.mark.parametrize("port", ["8080:80", "8081:80", "8080:81", "8081:81", "8080:80,mode=host"])
@pytest.mark.parametrize(
    "option",
    [ALLOW, "basic-auth=users", "forward-auth=login:80/", "maintenance", "tls-secret=site", "address=127.0.0.1", "node=node.role==manager"],
)  # fmt: skip
def test_update_removes_protection_only_on_request(option: str, port: str) -> None:
    swarm = start(build_spec(f"8080:80,{option}"))
    with pytest.raises(FailedPrecondition, match=r"would remove .* on port 80 of web"):
        update(swarm, build_spec(port))
    assert update(swarm, build_spec(port), drops_protections=True).spec == build_spec(port)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (build_spec("8080:80", basic_auth="users"), build_spec("8080:80")),
        (build_spec(LOGIN, "9090:80"), build_spec("9090:80")),
        (build_spec(LOGIN), build_spec("8080:81,basic-auth=users", "9090:80")),
        (build_spec("0:80," + ALLOW), build_spec("0:81")),
    ],
)
def test_update_cannot_remove_protection_indirectly(before: ServiceSpec, after: ServiceSpec) -> None:
    with pytest.raises(FailedPrecondition, match="would remove"):
        update(start(before), after)


@pytest.mark.parametrize(
    "after",
    [
        build_spec("9090:80,public"),
        build_spec(LOGIN, "9090:80,public", "9091:81"),
        build_spec("8080:80", "9090:80", basic_auth="users"),
        build_spec("8080:80,forward-auth=login:80/", "9090:80"),
        build_spec(),
    ],
)
def test_update_can_close_move_or_replace_protection(after: ServiceSpec) -> None:
    assert update(start(build_spec(LOGIN, "9090:80")), after).spec == after


def test_deployment_check_rejects_port_that_loses_protection_in_another_service() -> None:
    swarm = start(build_spec(LOGIN))
    services = PlannedService(name="web", spec=None), PlannedService(name="new", spec=build_spec("8080:80", name="new"))
    request = CheckDeploymentRequest(stack="", services=services)
    with pytest.raises(FailedPrecondition, match="basic-auth=users on port 80 of web, which moves to new"):
        run_to_completion(check_deployment(swarm.state, request, swarm.now, None))
    run_to_completion(check_deployment(swarm.state, replace(request, drops_protections=True), swarm.now, None))


@pytest.mark.parametrize("is_automatic", [False, True])
@pytest.mark.parametrize(
    ("before", "ports", "labels"),
    [
        ("8080:80", [LOGIN], {}),
        ("8080:80", ["8080:80"], {"basic_auth": "users"}),
        ("8080:8000", ["8080:80"], {"basic_auth": "users"}),
        ("8080:80,allow=0.0.0.0/0", [f"8080:80,{ALLOW}"], {}),
        ("8080:80", ["8080:80", "9090:80,basic-auth=users"], {}),
        ("8080:80,mode=host", [LOGIN], {}),
        ("8080:80,plane=nft", [LOGIN], {}),
        ("8080:8000", [f"{LOGIN},tls-secret=site"], {}),
    ],
)
def test_rollback_restores_tasks_and_keeps_protection(before: str, ports: Any, labels: Any, is_automatic: bool) -> None:
    swarm = start(build_spec(before))
    swarm.behavior = lambda task: TaskState.FAILED if is_automatic and swarm.images([task]) == ["v2"] else None
    update(swarm, build_spec(*ports, image="v2", **labels))
    swarm.settle(agents=False)
    protected = get_routes(swarm)[8080]
    swarm.advance_time(100)
    if not is_automatic:
        swarm.update_service("web", rollback=True)
        swarm.advance_time(100)
    service = swarm.service()
    assert (swarm.images(swarm.running()), service.update_status.state) == (["v1"], UpdateState.ROLLBACK_COMPLETED)
    assert get_routes(swarm)[8080] == protected
    assert service.spec.endpoint.ports[0].target_port == build_spec(before).endpoint.ports[0].target_port


def test_rollback_of_only_protection_needs_request() -> None:
    swarm = start(build_spec("8080:80"))
    update(swarm, build_spec(LOGIN))
    with pytest.raises(FailedPrecondition, match="service rollback --drop-settings web"):
        swarm.update_service("web", rollback=True)
    assert swarm.update_service("web", rollback=True, drops_protections=True).spec == build_spec("8080:80")


def test_restore_of_unfinished_update_keeps_protection() -> None:
    service = Service(id=ServiceId("web"), spec=build_spec(LOGIN, image="v2"), previous_spec=build_spec("8080:80"))
    assert roll_back_service(service, keep_previous=True).spec == build_spec(LOGIN)


@pytest.mark.parametrize("other", ["", ",http", ",host=b.test", ",path=/api", ",plane=nft", ",tls-secret=site"])
def test_access_controls_cover_other_ports_of_target(other: str) -> None:
    swarm = start(build_spec(f"9090:80{other}", f"{LOGIN},{ALLOW}", "9091:81", "9092:80,protocol=udp"))
    controls = {"allow": "10.0.0.0/8", "basic-auth": "users"}
    assert get_controls(swarm) == {8080: controls, 9090: controls, 9091: {}, 9092: {}}
    assert get_routes(swarm)[9090].plane is DataPlane.USERLAND
    routes = RouteTableBuilder(swarm.state).build_full_table().routes
    assert {each.published_port for each in routes if each.password_hashes} == {8080, 9090}


def test_public_port_has_only_own_access_controls() -> None:
    swarm = start(build_spec(LOGIN, "9090:80,path=/hook,public", f"8081:81,{ALLOW}", "9091:81,mode=host,public"))
    assert get_controls(swarm) == {8080: {"basic-auth": "users"}, 8081: {"allow": "10.0.0.0/8"}, 9090: {}}
    with pytest.raises(InvalidArgument, match="cannot set the option 'public'"):
        update(swarm, build_spec(LOGIN, public="true"))


@pytest.mark.parametrize("other", ["mode=host", "sni=a.test", "proxy-from=10.0.0.0/8"])
def test_port_that_cannot_be_covered_is_rejected_or_unpublished_if_stored(other: str) -> None:
    swarm, spec = start(), build_spec(LOGIN, f"9090:80,{other}")
    with pytest.raises(InvalidArgument, match="would bypass basic-auth of target port 80"):
        swarm.create_service(spec)
    stored = Service(id=ServiceId("id-web"), spec=spec)
    swarm.write(create(stored), create(build_spec_version(stored)))
    swarm.advance_time(100)
    (task,) = swarm.running()
    assert swarm.state.spec(task.service_id, task.spec_version).endpoint == build_spec(LOGIN).endpoint
    swarm.scale("web", 2)


@pytest.mark.parametrize("is_dismissed", [False, True])
def test_unpublished_port_is_issue_until_it_is_published_again_or_dismissed(is_dismissed: bool) -> None:
    swarm, stored = start(), Service(id=ServiceId("id-web"), spec=build_spec(LOGIN, "9090:80,mode=host"))
    swarm.write(create(stored), create(build_spec_version(stored)))
    swarm.advance_time(100)
    (issue,) = why(swarm.planning.pending, "web", swarm.now).issues
    assert "no longer publishes 9090:80" in issue.text
    assert "service update --label-rm swarmbus.unpublished web" in issue.remedy
    republished = replace(swarm.service().spec, endpoint=build_spec(LOGIN, "9090:80,public").endpoint)
    update(swarm, build_spec(LOGIN) if is_dismissed else republished)
    swarm.advance_time(100)
    assert not why(swarm.planning.pending, "web", swarm.now).issues


@pytest.mark.parametrize(
    ("other", "removed"),
    [
        ("9090:80,path=/hook,public", {"remote-user:", "x-forwarded-user:"}),
        ("9090:80,public", {"remote-user:", "x-forwarded-user:"}),
        ("9090:80,public,plane=nft", {"remote-user:", "x-forwarded-user:"}),
        ("9090:80,basic-auth=users", {"remote-user:"}),
        ("9090:80,forward-auth=other:80/", {"remote-user:"}),
        ("9090:80,forward-auth=other:80/,forward-auth-header=remote_user", set()),
        ("9090:80,http", set()),
        ("9090:81,http", set()),
    ],
)
def test_port_removes_headers_that_login_of_another_port_sets(other: str, removed: set[str]) -> None:
    headers = "".join(f",forward-auth-header={each}" for each in ("Remote-User", "Authorization", "Set-Cookie"))
    ports = f"8080:80,forward-auth=login:80/{headers}", other
    swarm = start(build_spec(*ports))
    update(swarm, build_spec(*ports, image="v2"))
    swarm.settle(agents=False)
    routes = {each.published_port: each for each in RouteTableBuilder(swarm.state).build_full_table().routes}
    assert not routes[8080].ingress.http.request_headers
    assert set(routes[9090].ingress.http.request_headers) == removed
    assert not routes[9090].task_options, "the old version's tasks have the same rules"


@pytest.mark.parametrize("other", ["mode=host", "sni=a.test", "proxy-from=10.0.0.0/8"])
def test_public_port_that_cannot_remove_login_headers_is_rejected(other: str) -> None:
    with pytest.raises(InvalidArgument, match="would let clients forge the login headers of target port 80"):
        start(build_spec(LOGIN, f"9090:80,public,{other}"))
    assert get_routes(start(build_spec(f"8080:80,{ALLOW}", "9090:80,public")))[9090].http is None


def test_running_task_with_bypassing_host_port_is_replaced() -> None:
    swarm = start(build_spec("8080:80", "9090:80,mode=host"))
    swarm.write(build_update_op(replace(swarm.service(), spec=build_spec(LOGIN, "9090:80,mode=host"))))
    swarm.become_leader()
    swarm.advance_time(100)
    (task,) = swarm.running()
    assert swarm.state.spec(task.service_id, task.spec_version).endpoint == build_spec(LOGIN).endpoint


def start_site(port: str, env: tuple[str, ...] = ()) -> tuple[MemorySwarm, ServiceSpec]:
    """Return a cluster with a site that has a domain without a certificate, and the site's spec without it."""
    swarm, spec = start(), build_spec(port)
    spec = replace(spec, task=replace(spec.task, container=replace(spec.task.container, env=env)))
    stored = Service(id=ServiceId("id-web"), spec=with_domains(spec, ["a.test"]))
    swarm.write(create(stored), create(build_spec_version(stored)))
    swarm.settle()
    return swarm, spec


def get_numbered_addresses(swarm: MemorySwarm) -> tuple[str, ...]:
    routes = get_routes(swarm)
    assert not routes.get(443, IngressConfig()).addresses
    return routes[max(routes)].addresses


@pytest.mark.parametrize(("port", "env"), [("0:80", ()), ("31000:80", ("SWARMBUS_PUBLISHED_PORT=31000",))])
def test_generated_port_is_on_loopback_while_domain_serves(port: str, env: tuple[str, ...]) -> None:
    swarm, spec = start_site(port, env)
    swarm.now = time.time()
    number = max(get_routes(swarm))
    store_secret(swarm, "web.tls", web_certificate("earlier.test"))
    assert get_numbered_addresses(swarm) == ()
    swarm.write(build_remove_op(swarm.state.secrets[SecretId("web.tls")]))
    store_secret(swarm, "web.tls", web_certificate("a.test"))
    assert get_numbered_addresses(swarm) == LOOPBACK
    addresses = list(list_published_addresses(swarm.service(), ()))
    assert [each.host for each in addresses] == ["127.0.0.1", "a.test"]
    assert [each.host for each, _ in list_checked_ports(addresses, swarm.service().spec, ReleasePlan(stack=""))] == [
        "a.test"
    ]
    swarm.now += 100 * 86400
    swarm.become_leader()
    update(swarm, with_domains(spec, ["b.test"]))
    swarm.settle()
    assert get_numbered_addresses(swarm) == LOOPBACK
    update(swarm, spec)
    swarm.settle()
    assert (get_numbered_addresses(swarm), max(get_routes(swarm))) == ((), number)


@pytest.mark.parametrize("port", ["8080:80", "0:80,public"])
def test_domain_leaves_port_open_that_user_chose(port: str) -> None:
    swarm, _ = start_site(port)
    swarm.now = time.time()
    store_secret(swarm, "web.tls", web_certificate("a.test"))
    assert get_numbered_addresses(swarm) == ()


@pytest.mark.parametrize("numbers", [(8081, 80), (8080, 81), (8081, 81)])
def test_port_keeps_options_when_docker_api_changes_numbers(numbers: tuple[int, int]) -> None:
    old = build_spec(LOGIN, "9090:90")
    body = service_spec(old)
    body["EndpointSpec"]["Ports"][0] |= {"PublishedPort": numbers[0], "TargetPort": numbers[1]}
    ports = parse_service_spec(body, old).endpoint.ports
    assert [each.ingress for each in ports] == [each.ingress for each in old.endpoint.ports]


@pytest.mark.parametrize("published", [9090, 9091])
def test_public_port_does_not_bypass_login_of_target_that_docker_api_gives_it(published: int) -> None:
    old = build_spec(LOGIN, "9090:90,public")
    body = service_spec(old)
    body["EndpointSpec"]["Ports"][1] |= {"PublishedPort": published, "TargetPort": 80}
    swarm = start(parse_service_spec(body, old))
    assert get_controls(swarm)[published] == {"basic-auth": "users"}


def test_dashboard_preview_lists_port_options() -> None:
    (change,) = diff_service_specs(build_spec(f"{LOGIN},{ALLOW}"), build_spec("8080:80,http"))
    before = f"8080:80 http, {ALLOW}, basic-auth=users"
    assert change == {"field": "Port options", "before": before, "after": "8080:80 http"}


@pytest.mark.parametrize(("address", "is_rejected"), [("127.0.0.1", True), ("::1", True), ("0.0.0.0", False)])
def test_host_mode_port_on_loopback_is_rejected_for_every_client(address: str, is_rejected: bool) -> None:
    port = parse_port(f"published=80,target=80,mode=host,address={address}", "--publish")
    problems = Problems()
    check_port_policies(problems, "port", port)
    assert bool(problems.found) is is_rejected


HOST_PORT = "8080:80,mode=host"
BOUND_PORT = f"{HOST_PORT},address=192.0.2.1"


def as_container(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, driver="docker"))


def as_process(spec: ServiceSpec) -> ServiceSpec:
    container = replace(spec.task.container, image="", command=("serve",))
    return replace(spec, task=replace(spec.task, driver="process", container=container))


@pytest.mark.parametrize(
    ("before", "after", "is_replaced"),
    [
        (build_spec(HOST_PORT), build_spec(BOUND_PORT), True),
        (build_spec(HOST_PORT), build_spec(HOST_PORT, address="192.0.2.1"), True),
        (build_spec(BOUND_PORT), build_spec(f"{HOST_PORT},address=192.0.2.2"), True),
        (build_spec(BOUND_PORT), build_spec(HOST_PORT), True),
        (build_spec(BOUND_PORT), build_spec(HOST_PORT, address="192.0.2.1"), False),
        (build_spec("8080:80"), build_spec("8080:80,address=192.0.2.1"), False),
    ],
)
def test_address_of_host_mode_port_replaces_tasks(before: ServiceSpec, after: ServiceSpec, is_replaced: bool) -> None:
    swarm = start(before)
    old = {each.id for each in swarm.state.tasks.values()}
    update(swarm, after, drops_protections=True)
    swarm.settle()
    running = {each.id for each in swarm.state.tasks.values() if each.status.state is TaskState.RUNNING}
    assert running
    assert running.isdisjoint(old) if is_replaced else running == old


def test_address_that_earlier_release_stored_replaces_no_tasks() -> None:
    swarm = start(build_spec(HOST_PORT))
    old = set(swarm.state.tasks)
    swarm.write(build_update_op(replace(swarm.service(), spec=build_spec(BOUND_PORT))))
    swarm.settle()
    assert set(swarm.state.tasks) == old


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (as_container(build_spec(BOUND_PORT)), as_container(build_spec(HOST_PORT))),
        (as_process(build_spec("8080:80,address=192.0.2.1")), as_process(build_spec(BOUND_PORT))),
    ],
)
def test_host_mode_port_loses_address_only_on_request(before: ServiceSpec, after: ServiceSpec) -> None:
    with pytest.raises(FailedPrecondition, match=r"would remove address=192\.0\.2\.1"):
        update(start(before), after)
