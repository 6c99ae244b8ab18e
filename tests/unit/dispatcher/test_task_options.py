"""Tests that the port options that change what a task receives belong to the task's version."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.secrets_configs import rotate_secret_or_config
from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.gateway.plane.messages import RouteTableUpdate, decode, encode
from swarmbus.gateway.shell.data_plane_routes import to_data_plane_route
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import build_spec_update
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.networking.ingress import OPTIONS, apply_ingress_options
from swarmbus.kit.model.networking.port_policies import get_task_options
from swarmbus.kit.model.objects import PortStatus, Secret
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    FileTarget,
    HttpConfig,
    IngressConfig,
    PortConfig,
    SecretReference,
    SecretSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import TaskState, UpdateOrder
from swarmbus.kit.model.syntax.scaling_syntax import parse_canary_steps
from swarmbus.kit.state.transaction import create
from tests.support.simulated.canary_releases import CanarySwarm

PER_VERSION = {"h2c": "true", "proxy-to": "v1", "request-header": "A: b", "strip-prefix": "true", "transparent": "true"}
MODES = "http sni tls tls-secret"
ACCESS = "public address allow basic-auth forward-auth forward-auth-header maintenance proxy-from trusted-proxy upgrade"
ROUTING = """balance canary-header drain host local-first no-wake node path plane redirect-from slot slow-start
    weight-label"""
CLIENT_SIDE = """access-log compress connections-max error-page hsts http-body-max http-head-max http-head-timeout
    http-response-timeout http2 idle-timeout rate rate-burst response-header"""
FIELDS = """h2c proxy_to request_headers strip_prefix transparent http sni tls_auto tls_secret addresses allow
    basic_auth_secret forward_auth forward_auth_headers maintenance proxy_from trusted_proxies upgrades algorithm
    public sticky_cookie canary_header drain_s hosts local_first no_wake nodes paths plane redirect_from slow_start_s
    weight_label access_log compress connections_max error_page_config hsts_s body_bytes_max head_bytes_max
    head_timeout_s answer_timeout_s http2 idle_timeout_s rate_per_s rate_burst response_headers slot task_socket"""
BASE = {"path": "/api"}


def test_every_port_option_is_classified() -> None:
    """If a new option changes what a task receives, add it to ``get_task_options`` and to ``PER_VERSION``."""
    assert sorted(OPTIONS) == sorted([*PER_VERSION, *f"{MODES} {ACCESS} {ROUTING} {CLIENT_SIDE}".split()])
    assert {*IngressConfig.__struct_fields__, *HttpConfig.__struct_fields__} == set(FIELDS.split())


def build_ingress(options: dict[str, str]) -> IngressConfig:
    return apply_ingress_options(IngressConfig(), options.items(), "port")


def update(
    swarm: CanarySwarm,
    image: str,
    options: dict[str, str],
    steps: str = "",
    as_labels: bool = False,
    *,
    target: int = 8000,
    secrets: tuple[SecretReference, ...] = (),
) -> None:
    """Start an update with a long delay, so that both versions keep running."""
    spec, ingress = swarm.service().spec, build_ingress({} if as_labels else options)
    labels = {f"swarmbus.ingress.8000.{name}": value for name, value in options.items() if as_labels}
    canary = parse_canary_steps(steps, "steps") if steps else ()
    spec = replace(
        spec,
        annotations=replace(spec.annotations, labels=labels),
        task=replace(spec.task, container=ContainerSpec(image=image, secrets=secrets)),
        endpoint=EndpointSpec(ports=(PortConfig(target_port=target, published_port=8080, ingress=ingress),)),
        update=UpdateConfig(canary=canary, delay_s=3600, order=UpdateOrder.START_FIRST),
    )
    request = replace(build_spec_update(swarm.service(), spec), drops_protections=True)
    swarm.write(*update_service(swarm.state, request, swarm.now).ops)
    swarm.settle()
    for number, task in enumerate(swarm.running()):
        ports = task.status.ports or (PortStatus(target_port=target, port=20000 + number),)
        swarm.end_task(task, TaskState.RUNNING, ports=ports)
    swarm.settle()


def start_cluster(options: dict[str, str], as_labels: bool = False) -> CanarySwarm:
    swarm = CanarySwarm()
    update(swarm, "v1", options, as_labels=as_labels)
    return swarm


def build_route(swarm: CanarySwarm) -> Route:
    [route] = RouteTableBuilder(swarm.state).build_full_table().routes
    return route


def get_options_by_image(swarm: CanarySwarm) -> dict[str, IngressConfig]:
    route = build_route(swarm)
    options = route.task_options or (get_task_options(route.ingress),)
    return {swarm.images([swarm.state.tasks[each.task_id]])[0]: options[each.options_index] for each in route.backends}


@pytest.mark.parametrize("as_labels", [False, True])
@pytest.mark.parametrize("steps", ["", "25%:manual"])
@pytest.mark.parametrize("name", PER_VERSION)
def test_task_option_stays_with_its_version_in_update_and_rollback(name: str, steps: str, as_labels: bool) -> None:
    swarm, options = start_cluster(BASE, as_labels), BASE | {name: PER_VERSION[name]}
    update(swarm, "v2", options, steps, as_labels)
    expected = {"v1": get_task_options(build_ingress(BASE)), "v2": get_task_options(build_ingress(options))}
    assert expected["v1"] != expected["v2"]
    assert get_options_by_image(swarm) == expected
    message = RouteTableUpdate(1, True, [to_data_plane_route(build_route(swarm), "n1", 1)], [])
    assert decode(encode(message)) == message
    swarm.update_service("web", rollback=True)
    assert get_options_by_image(swarm) == expected


def test_access_control_applies_to_old_tasks_immediately() -> None:
    swarm = start_cluster(BASE)
    update(swarm, "v2", BASE | {"allow": "10.0.0.0/8"}, "25%:manual")
    route = build_route(swarm)
    assert (route.ingress.allow, route.task_options) == (("10.0.0.0/8",), ())


def get_h2c_by_image(swarm: CanarySwarm) -> dict[str, bool]:
    return {image: bool(each.http and each.http.h2c) for image, each in get_options_by_image(swarm).items()}


def test_option_stays_with_its_tasks_through_overlapping_updates() -> None:
    swarm = start_cluster(BASE)
    for image in ("v2", "v3", "v4"):
        update(swarm, image, BASE | {"h2c": "true"})
    found = get_h2c_by_image(swarm)
    assert (found["v1"], found["v4"]) == (False, True)


@pytest.mark.parametrize("as_labels", [False, True])
def test_option_that_was_changed_alone_is_never_lost_in_later_updates(as_labels: bool) -> None:
    swarm = start_cluster(BASE, as_labels)
    update(swarm, "v1", BASE | {"h2c": "true"}, as_labels=as_labels)
    assert not build_route(swarm).task_options
    update(swarm, "v2", BASE, as_labels=as_labels)
    assert get_h2c_by_image(swarm) == {"v1": True, "v2": False}
    with pytest.raises(InvalidArgument, match="cannot keep the options"):
        update(swarm, "v3", BASE, as_labels=as_labels)
    swarm.update_service("web", rollback=True)
    update(swarm, "v3", BASE, as_labels=as_labels)
    assert get_h2c_by_image(swarm)["v1"]


def test_option_that_was_changed_alone_survives_secret_rotation() -> None:
    swarm = start_cluster(BASE)
    secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"1"))
    swarm.write(create(secret))
    secrets = (SecretReference(secret_id=secret.id, secret_name="key", target=FileTarget(name="key")),)
    for options in (BASE, BASE | {"h2c": "true"}):
        update(swarm, "v2", options, secrets=secrets)
        swarm.advance_time(5 * 3600)
    swarm.write(*rotate_secret_or_config(swarm.state, SECRETS, "key", b"2", "", "s2", swarm.now)[0].ops)
    assert get_h2c_by_image(swarm) == {"v2": True}


@pytest.mark.parametrize(("before", "images"), [({}, {"v1", "v2"}), ({"allow": "10.0.0.0/8"}, {"v2"})])
def test_old_tasks_keep_their_target_port_unless_it_was_protected(before: dict[str, str], images: set[str]) -> None:
    swarm = start_cluster(BASE | before)
    update(swarm, "v2", BASE, target=9000)
    assert set(get_options_by_image(swarm)) == images


@pytest.mark.parametrize(
    ("before", "after", "steps"),
    [({}, BASE, "25%"), ({"h2c": "true"}, {}, ""), ({}, {"h2c": "true"}, ""), ({"sni": "a.test"}, BASE, "")],
)
def test_port_mode_cannot_switch_for_only_new_tasks(before: dict[str, str], after: dict[str, str], steps: str) -> None:
    with pytest.raises(InvalidArgument, match="cannot switch between TCP"):
        update(start_cluster(before), "v2", after, steps)


def test_rolling_update_can_switch_port_from_tcp_to_plain_http() -> None:
    swarm = start_cluster({})
    update(swarm, "v2", BASE)
    assert build_route(swarm).ingress.http is not None
