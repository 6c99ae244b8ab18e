"""Tests for exporting the route table and gateway metrics to external tools."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest
import yaml

from swarmbus.gateway.core.discovery import build_metric_families, render_prometheus_targets, render_traefik_config
from swarmbus.kit.messages.routes import Backend, IngressStatus, LatencyCounts, Route, TaskTraffic
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.runtime.telemetry.prometheus_format import format_prometheus_metrics


def task(name: str, addr: str = "10.0.0.1", *, draining: bool = False) -> Backend:
    return Backend(task_id=TaskId(name), node_id=NodeId("n"), addr=addr, port=20_000, draining=draining)


def route(name: str, *backends: Backend, port: int = 80, protocol: Protocol = Protocol.TCP, **labels: str) -> Route:
    return Route(
        service_id=ServiceId(f"id-{name}"),
        service_name=name,
        published_port=port,
        protocol=protocol,
        backends=backends,
        labels={key.replace("__", "."): value for key, value in labels.items()},
    )


def traefik(*routes: Route) -> dict[str, Any]:
    parsed: dict[str, Any] = json.loads(render_traefik_config(routes))
    return parsed.get("http", {})  # type: ignore[no-any-return]


def test_prometheus_targets_list_tasks_accepting_connections() -> None:
    found = json.loads(
        render_prometheus_targets(
            [
                route("web", task("a"), task("b", "2001:db8::1"), task("c", draining=True)),
                route("dns", task("d"), protocol=Protocol.UDP),
            ]
        )
    )
    (group,) = found
    assert group["targets"] == ["10.0.0.1:20000", "[2001:db8::1]:20000"]
    assert group["labels"]["__meta_swarmbus_service"] == "web"


def test_output_is_independent_of_route_order() -> None:
    routes = [route("a", task("1")), route("b", task("2")), route("c", task("3"))]
    assert render_prometheus_targets(routes) == render_prometheus_targets(routes[::-1])
    labeled = [route(name, task(name), traefik__enable="true") for name in "abc"]
    assert render_traefik_config(labeled) == render_traefik_config(labeled[::-1])


def test_traefik_labels_become_routers_with_tasks_as_servers() -> None:
    web = route(
        "web",
        task("a"),
        task("b", "10.0.0.2"),
        traefik__enable="true",
        traefik__http__routers__Shop__rule="Host(`shop.example`)",
        traefik__http__routers__Shop__entrypoints="web, websecure",
        traefik__http__routers__Shop__tls="true",
        traefik__http__services__Shop__loadbalancer__server__port="80",
        traefik__http__services__Shop__loadbalancer__sticky__cookie="true",
        traefik__http__middlewares__limit__ratelimit__average="100",
    )
    http = traefik(web)
    assert http["routers"]["Shop"] == {
        "rule": "Host(`shop.example`)",
        "entrypoints": ["web", "websecure"],
        "tls": True,
        "service": "Shop",
    }
    balancer = http["services"]["Shop"]["loadBalancer"]
    assert balancer["servers"] == [{"url": "http://10.0.0.1:20000"}, {"url": "http://10.0.0.2:20000"}]
    assert balancer["sticky"] == {"cookie": True}
    assert http["middlewares"]["limit"]["ratelimit"]["average"] == 100


def test_traefik_includes_service_only_when_enabled() -> None:
    assert traefik(route("web", task("a"), traefik__http__routers__x__rule="PathPrefix(`/`)")) == {}
    http = traefik(route("web", task("a"), traefik__enable="true", traefik__http__routers__x__rule="PathPrefix(`/`)"))
    assert http["routers"]["x"]["service"] == "web"
    assert http["services"]["web"]["loadBalancer"]["servers"]


@pytest.mark.parametrize(
    ("labels", "router"),
    [
        ({"tls": "true", "tls.certresolver": "le"}, {"tls": {"certresolver": "le"}}),
        ({"tls": "true"}, {"tls": True}),
        ({"tls": ""}, {"tls": True}),
        ({"tls": "1"}, {"tls": False}),
        ({"tls": "false", "tls.certresolver": "le"}, {"tls": False}),
        (
            {"tls.domains[1].main": "b.org", "tls.domains[0].main": "a.org", "tls.domains[0].sans": "x.org, y.org"},
            {"tls": {"domains": [{"main": "a.org", "sans": ["x.org", "y.org"]}, {"main": "b.org"}]}},
        ),
        ({"Priority": "7", "rule": "true"}, {"priority": 7, "rule": "true"}),
    ],
)
def test_router_settings_match_traefik_schema(labels: dict[str, str], router: dict[str, Any]) -> None:
    named = {f"traefik.http.routers.r.{name}": value for name, value in labels.items()}
    assert traefik(route("web", task("a"), traefik__enable="true", **named))["routers"]["r"] == {
        **router,
        "service": "web",
    }


def test_middleware_lists_and_maps_match_traefik_schema() -> None:
    labels = {
        "traefik.http.middlewares.in.basicauth.users": "a:b",
        "traefik.http.middlewares.h.headers.customrequestheaders.X-Tenant": "7",
        "traefik.http.middlewares.p.plugin.geo.allow.Countries": "DE",
        "traefik.http.middlewares.z.compress": "true",
        "traefik.http.middlewares.c.circuitbreaker.checkperiod": "-1",
        "traefik.http.middlewares.e.errors.statusrewrites.418": "404",
        "traefik.http.middlewares.a.ipallowlist.ipstrategy": "false",
    }
    assert traefik(route("web", task("a"), traefik__enable="true", **labels))["middlewares"] == {
        "in": {"basicauth": {"users": ["a:b"]}},
        "h": {"headers": {"customrequestheaders": {"X-Tenant": "7"}}},
        "p": {"plugin": {"geo": {"allow": {"Countries": "DE"}}}},
        "z": {"compress": True},
        "c": {"circuitbreaker": {"checkperiod": "-1"}},
        "e": {"errors": {"statusrewrites": {"418": 404}}},
        "a": {"ipallowlist": {"ipstrategy": False}},
    }


@pytest.mark.parametrize(
    ("label", "value"),
    [
        ("routers", "x"),
        ("routers.y.entrypoint", "web"),
        ("routers.y.priority", "high"),
        ("routers.y.priority", "9" * 20),
        ("routers.y.tls.domains.main", "a.org"),
        ("routers.y.rule.more", "a"),
        ("middlewares.m.headers", "x"),
        ("middlewares.m.circuitbreaker.checkperiod", "soon"),
        ("middlewares.m.errors.statusrewrites.418", "teapot"),
        ("middlewares.m.plugin.geo.allow.more", "beside allow"),
        ("serverstransports.t.insecureskipverify", "true"),
    ],
)
def test_invalid_label_excludes_only_its_own_service(label: str, value: str) -> None:
    """Traefik rejects the whole document if one setting is invalid.

    Dropping only that setting could omit a middleware that restricts access.
    """
    plugin = {"traefik.http.middlewares.m.plugin.geo.allow": "DE"}
    wrong = route("wrong", task("a"), traefik__enable="true", **plugin, **{f"traefik.http.{label}": value})
    good = route("good", task("b"), traefik__enable="true")
    assert list(traefik(wrong, good)["services"]) == ["good"]
    assert render_traefik_config([wrong]) == b"{}", (
        "the document must be empty, because Traefik rejects an empty section"
    )


def test_special_characters_survive_traefik_yaml_parsing() -> None:
    text = "\u2028\x85\x7f ü 🔒"
    labels = {"traefik.http.middlewares.m.basicauth.realm": text}
    document = render_traefik_config([route("web", task("a"), traefik__enable="true", **labels)])
    for read in (json.loads, yaml.safe_load):
        assert read(document)["http"]["middlewares"]["m"]["basicauth"]["realm"] == text


def test_traefik_port_label_selects_http_port() -> None:
    def ports(wanted: str) -> str:
        labels = {"traefik.enable": "true", "traefik.http.services.s.loadbalancer.server.port": wanted}
        routes = [
            msgspec.structs.replace(
                route("web", msgspec.structs.replace(task("a"), port=20_000 + target), port=target + 8000, **labels),
                target_port=target,
            )
            for target in (9100, 80)
        ]
        (server,) = traefik(*routes)["services"]["s"]["loadBalancer"]["servers"]
        return str(server["url"])

    assert ports("80") == "http://10.0.0.1:20080"
    assert ports("9100") == "http://10.0.0.1:29100"
    assert ports("17100") == "http://10.0.0.1:29100", "the published port number must also be accepted"
    assert ports("1") == "http://10.0.0.1:20080", "the lowest port must be the default, as in Traefik"


def test_metrics_are_reported_by_service_port_and_task() -> None:
    status = IngressStatus(
        epoch=7,
        workers=2,
        open=3,
        accepted=1_234_567,
        closed_ports={"81/tcp": "in use"},
        tasks=(
            TaskTraffic(
                task_id="a",
                port="80/tcp",
                open=3,
                connections=9,
                bytes_in=1024,
                connects=LatencyCounts(sum_s=2.5, counts=(4, 3, 2)),
            ),
            TaskTraffic(task_id="a", port="443/tcp", connections=5),
            TaskTraffic(task_id="gone", port="80/tcp", failures=1),
        ),
        latency_bounds_s=(0.001, 1.0),
    )
    lines = format_prometheus_metrics(build_metric_families(status, [route('we"b', task("a"))])).splitlines()
    assert "swarmbus_ingress_accepted_total 1234567" in lines
    assert 'swarmbus_ingress_closed_port{port="81/tcp"} 1' in lines
    assert 'swarmbus_ingress_task_connections_total{service="we\\"b",port="80/tcp",task="a"} 9' in lines
    assert 'swarmbus_ingress_task_connections_total{service="we\\"b",port="443/tcp",task="a"} 5' in lines
    assert 'swarmbus_ingress_task_failures_total{service="",port="80/tcp",task="gone"} 1' in lines
    labels = 'service="we\\"b",port="80/tcp",task="a"'
    buckets = [
        line.partition(" ")[2] for line in lines if line.startswith("swarmbus_ingress_task_connect_seconds_bucket")
    ]
    assert buckets == ["4", "7", "9"]
    assert f'swarmbus_ingress_task_connect_seconds_bucket{{{labels},le="+Inf"}} 9' in lines
    assert f"swarmbus_ingress_task_connect_seconds_sum{{{labels}}} 2.5" in lines
    assert f"swarmbus_ingress_task_connect_seconds_count{{{labels}}} 9" in lines
    names = [line.split()[2] for line in lines if line.startswith("# TYPE")]
    assert len(names) == len(set(names))
