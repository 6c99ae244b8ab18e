"""No accepted port takes requests from another stack or from a protected service.

The real route table and the gateway's host and path matching determine which service receives a request.
"""

from __future__ import annotations

import random
import sys
from collections import Counter, defaultdict
from itertools import product

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.gateway.core.http.virtual_hosts import VirtualHosts
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.messages.control import CREATE_SERVICE, UPDATE_SERVICE, CreateServiceRequest, build_spec_update
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.networking.ingress import list_hostnames
from swarmbus.kit.model.objects import Endpoint, Service
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.state.state import StoreState
from tests.support.components.user_requests import (
    OPERATOR,
    SITE_OPERATOR,
    Manager,
    build_account,
    build_spec,
    build_state,
    send,
)
from tests.support.running import run_async
from tests.support.seeds import SEED

LAYOUTS = (
    "80",
    "80,http",
    "80,host=a.shop.test",
    "80,host=a.shop.test,path=/api",
    "80,host=*.shop.test",
    "80,host=b.shop.test,redirect-from=a.shop.test",
    "443,sni=a.shop.test",
    "443,sni=*.shop.test",
    "443,host=a.shop.test,tls=auto",
    "443,host=*.shop.test,tls=auto",
    "443,host=b.shop.test,redirect-from=a.shop.test,tls=auto",
    "8443,host=a.shop.test,tls=auto,address=127.0.0.1 443,host=b.shop.test,tls=auto",
)
"""The ports of the other stack, each in its own service."""
NAMES = (
    *(f"{option}={name}" for option in ("host", "sni") for name in ("a.shop.test", "*.shop.test", "site.test")),
    "", "http", "host=A.Shop.Test", "host=a.shop.test.", "host=site.test,redirect-from=a.shop.test",
)  # fmt: skip  # several items per line
EXTRAS = ("", "tls=auto", "path=/api/v2", "address=127.0.0.1", "tls=auto,address=127.0.0.1")
PORTS = [",".join(filter(None, each)) for each in product(("80", "443", "8443"), NAMES, EXTRAS)]
PORTS = [each for each in PORTS if not find_service_errors(build_spec("site_web", each))]
REQUESTS = list(product(("a.shop.test", "b.shop.test", "c.shop.test", "site.test"), ("/", "/api", "/api/v2")))


def build_service(name: str, port: str, *, as_labels: bool = False, is_protected: bool = False) -> Service:
    number, *options = port.split(",")
    spec = build_spec(name, number if as_labels else port, capability_add=("ALL",) if is_protected else ())
    if as_labels:
        labels = {f"swarmbus.ingress.80.{key}": value for key, _, value in (each.partition("=") for each in options)}
        spec = replace(spec, annotations=replace(spec.annotations, labels=spec.annotations.labels | labels))
    return Service(id=name, spec=spec)


def route_requests(state: StoreState) -> dict[tuple[int, str, str], Route]:
    """Return the route that serves each port, host, and path, once all ports are allocated."""
    services = (
        replace(each, endpoint=Endpoint(spec=each.spec.endpoint, ports=each.spec.endpoint.ports))
        for each in state.services.values()
    )
    ports: defaultdict[int, VirtualHosts[Route]] = defaultdict(VirtualHosts)
    # The user's routes come first, so that they win every tie.
    routes = RouteTableBuilder(build_state(*services)).build_full_table().routes
    for route in sorted(routes, key=lambda each: not each.service_name.startswith("site_")):
        http = route.ingress.http
        ports[route.published_port].add(list_hostnames(route.ingress), () if http is None else http.paths, route)
    return {(port, *each): route for port in ports for each in REQUESTS if (route := ports[port].owner(*each))}


async def try_port(user: User, others: list[Service], spec: ServiceSpec, *, is_update: bool) -> bool:
    """Return whether a spec is accepted. If it is, assert that the other services keep all of their requests."""
    own = Service(id="own", spec=build_spec("site_web"))
    manager = Manager(build_state(build_account(user), *others, *([own] if is_update else [])))
    write = (
        (UPDATE_SERVICE, build_spec_update(own, spec))
        if is_update
        else (CREATE_SERVICE, CreateServiceRequest(spec=spec))
    )
    if not await manager.is_accepted(user, *write):
        return False
    before, after = route_requests(build_state(*others)), route_requests(manager.state)
    assert before
    for request, route in before.items():
        # Stacks share the listener for HTTPS redirects, so it can gain addresses.
        widened = replace(route, ingress=replace(route.ingress, addresses=())) if route.redirect_port else route
        assert after.get(request) in (route, widened), (user.name, request, spec.annotations, spec.endpoint)
    return True


@pytest.mark.parametrize("layout", LAYOUTS)
def test_accepted_port_takes_no_request_from_other_stack_or_protected_service(layout: str) -> None:
    rng, outcomes = random.Random(f"{SEED} {layout}"), Counter[bool]()

    async def scenario() -> None:
        for port in PORTS:
            ours, theirs, is_update, is_protected = (rng.random() < 0.5 for _ in range(4))
            spec = build_service("site_web", port, as_labels=ours).spec
            others = [
                build_service(f"shop_{index}", each, as_labels=theirs, is_protected=is_protected)
                for index, each in enumerate(layout.split())
            ]
            is_accepted = await try_port(SITE_OPERATOR, others, spec, is_update=is_update)
            outcomes[is_accepted] += 1
            if is_protected or is_accepted:
                assert await try_port(OPERATOR, others, spec, is_update=is_update) >= is_accepted, port

    run_async(scenario())
    assert outcomes[True] >= 5, outcomes
    assert outcomes[False] >= 20, outcomes


@pytest.mark.parametrize("user", [OPERATOR, SITE_OPERATOR], ids=["unscoped", "scoped"])
@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("80,http", "443,host=example.test,tls=auto"),
        ("80,http", "8443,host=example.test,tls=auto"),
        ("80,http", "80,host=example.test"),
        ("80,host=example.test", "8080,host=example.test"),
        ("80,host=a.example.test", "8080,host=*.example.test"),
        ("80,host=a.example.test", "443,sni=*.example.test"),
        ("80,host=a.example.test", "443"),
    ],
)
def test_hostname_is_denied_when_served_by_catch_all_or_on_another_port(theirs: str, ours: str, user: User) -> None:
    other = build_service("shop_web", theirs, is_protected=not user.stacks)
    with pytest.raises(InvalidArgument if user.stacks else PermissionDenied, match="already serves"):
        send(user, CREATE_SERVICE, CreateServiceRequest(spec=build_spec("site_web", ours)), other)


def test_port_80_cannot_be_restricted_to_address_that_only_some_redirects_have() -> None:
    others = [build_service(f"shop_{index}", each) for index, each in enumerate(LAYOUTS[-1].split())]
    for port, is_accepted in (("80,host=site.test,address=127.0.0.1", False), ("80,host=site.test", True)):
        assert run_async(try_port(SITE_OPERATOR, others, build_spec("site_web", port), is_update=False)) is is_accepted


def count_calls_of_host_check(hosts: int) -> int:
    ours, theirs = (
        build_service(
            f"{stack}_web",
            "80" + "".join(f",host={n}.{stack}.test" for n in range(hosts)),
            is_protected=stack == "shop",
        )
        for stack in ("site", "shop")
    )
    check, events = PermissionCheck(SITE_OPERATOR, build_state(theirs)), Counter[str]()
    previous = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.update((event,)))
    try:
        check.check_change(None, ours)
    finally:
        sys.setprofile(previous)
    return events["call"] + events["c_call"]


def test_work_of_host_check_is_linear_in_number_of_hosts() -> None:
    assert count_calls_of_host_check(500) < 20 * count_calls_of_host_check(50)
