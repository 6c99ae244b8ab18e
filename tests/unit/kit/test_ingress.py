"""Tests published port options, and which services can share a port."""

from __future__ import annotations

import tracemalloc

import pytest
from msgspec.structs import replace

from swarmbus.gateway.core.http.virtual_hosts import VirtualHosts
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.ingress import (
    OPTIONS,
    apply_ingress_options,
    apply_labels_to_port,
    effective_port,
    get_acme_hosts_by_secret,
)
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.problems import FOUND_MAX
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import BalanceAlgorithm, DataPlane, Protocol, ProxyVersion, PublishMode
from swarmbus.kit.model.validation.validate import validate_service_spec
from swarmbus.kit.state.ports import PortIndex

EXAMPLES = {
    "http": "",
    "host": "shop.example.org",
    "path": "/api",
    "tls": "auto",
    "tls-secret": "site",
    "balance": "least_conn",
    "weight-label": "power",
    "local-first": "true",
    "slow-start": "10s",
    "drain": "1m",
    "idle-timeout": "2h",
    "connections-max": "50",
    "proxy-to": "v2",
    "address": "10.0.0.1",
    "node": "node.labels.edge==yes",
    "proxy-from": "10.0.0.0/8",
    "sni": "db.example.org",
    "plane": "nft",
    "http-head-max": "16k",
    "http-head-timeout": "5s",
    "http-body-max": "1m",
    "http-response-timeout": "30s",
    "rate": "0.5",
    "rate-burst": "20",
    "access-log": "",
    "transparent": "true",
    "hsts": "365d",
    "upgrade": "tcp",
}
EDGE_EXAMPLES = {
    "allow": "10.0.0.0/8",
    "trusted-proxy": "10.0.0.0/8",
    "http2": "false",
    "h2c": "",
    "compress": "",
    "redirect-from": "www.example.org",
    "request-header": "X-Tier: web",
    "response-header": "Server:",
    "strip-prefix": "",
    "basic-auth": "users",
    "forward-auth": "login:9091/verify",
    "forward-auth-header": "Remote-User",
    "error-page": "sorry",
    "maintenance": "",
    "no-wake": "/healthz",
    "canary-header": "X-Canary",
    "slot": "2",
    "public": "",
}


def http_port(*hosts: str, paths: tuple[str, ...] = (), published: int = 80, **ingress: object) -> PortConfig:
    config = IngressConfig(http=HttpConfig(hosts=hosts, paths=paths), **ingress)  # type: ignore[arg-type]
    return PortConfig(target_port=8000, published_port=published, ingress=config)


def sni_port(*names: str, **ingress: object) -> PortConfig:
    return PortConfig(target_port=8000, published_port=80, ingress=IngressConfig(sni=names, **ingress))  # type: ignore[arg-type]


def service(name: str, port: PortConfig, **labels: str) -> Service:
    spec = ServiceSpec(
        annotations=Annotations(name=name, labels={key.replace("__", "."): value for key, value in labels.items()}),
        task=TaskSpec(driver="fake", container=ContainerSpec(image="v1")),
        endpoint=EndpointSpec(ports=(port,)),
    )
    return Service(id=ServiceId(name), spec=spec, spec_version=1)


def test_every_port_option_has_effect_and_example() -> None:
    assert set(EXAMPLES | EDGE_EXAMPLES) == set(OPTIONS)
    for name, value in (EXAMPLES | EDGE_EXAMPLES).items():
        assert apply_ingress_options(IngressConfig(), [(name, value)], "x") != IngressConfig(), name


def test_all_port_options_parse_together() -> None:
    assert apply_ingress_options(IngressConfig(), EXAMPLES.items(), "x") == IngressConfig(
        algorithm=BalanceAlgorithm.LEAST_CONN,
        weight_label="power",
        local_first=True,
        slow_start_s=10,
        drain_s=60,
        idle_timeout_s=7200,
        connections_max=50,
        addresses=("10.0.0.1",),
        nodes=("node.labels.edge==yes",),
        proxy_from=("10.0.0.0/8",),
        proxy_to=ProxyVersion.V2,
        http=HttpConfig(
            hosts=("shop.example.org",),
            paths=("/api",),
            head_bytes_max=16384,
            head_timeout_s=5,
            body_bytes_max=1 << 20,
            hsts_s=31536000,
            rate_per_s=0.5,
            rate_burst=20,
            answer_timeout_s=30,
            access_log=True,
            upgrades=("tcp",),
        ),
        tls_secret="site",
        tls_auto=True,
        sni=("db.example.org",),
        plane=DataPlane.NFT,
        transparent=True,
    )


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("drain", "soon"),
        ("balance", "best"),
        ("local-first", "maybe"),
        ("host", ""),
        ("hosts", "a"),
        ("tls", "yes"),
        ("rate", "1/s"),
    ],
)
def test_invalid_port_option_is_rejected(name: str, value: str) -> None:
    with pytest.raises(InvalidArgument):
        apply_ingress_options(IngressConfig(), [(name, value)], "x")


# -- Labels


def test_service_labels_set_port_options() -> None:
    port = PortConfig(target_port=80, name="web", ingress=IngressConfig(drain_s=5))
    labels = {
        "swarmbus.ingress.80.host": "a.example, b.example",
        "swarmbus.ingress.web.drain": "30s",
        "swarmbus.ingress.81.drain": "1h",
        "com.example.other": "x",
    }
    changed = apply_labels_to_port(port, labels).ingress
    assert changed.http == HttpConfig(hosts=("a.example", "b.example"))
    assert changed.drain_s == 30


def test_automatic_tls_secret_is_named_after_first_hostname() -> None:
    labels = {"swarmbus.ingress.80.host": "Shop.example.org, www.example.org", "swarmbus.ingress.80.tls": "auto"}
    port = effective_port(PortConfig(target_port=80), labels)
    assert port.ingress.tls_secret == "shop.example.org"
    assert effective_port(port, {}) == port
    spec = service(
        "a", PortConfig(target_port=80), **{key.replace(".", "__"): text for key, text in labels.items()}
    ).spec
    assert get_acme_hosts_by_secret(spec) == {"shop.example.org": {"shop.example.org", "www.example.org"}}
    named = replace(port, ingress=replace(port.ingress, tls_secret="site"))
    assert effective_port(named, {}).ingress.tls_secret == "site"


@pytest.mark.parametrize("label", ["swarmbus__ingress__81__host", "swarmbus__ingress__80__hots", "swarmbus__ingress"])
def test_ingress_label_with_unknown_port_or_option_is_reported(label: str) -> None:
    spec = service("a", PortConfig(target_port=80), **{label: "a.example"}).spec
    assert bool(validate_service_spec(spec)) is (label != "swarmbus__ingress")


@pytest.mark.parametrize(
    ("port", "path"),
    [
        (http_port("a b"), "http.hosts[0]"),
        (http_port("*.*.example"), "http.hosts[0]"),
        (http_port(paths=("api",)), "http.paths[0]"),
        (sni_port("a_b"), "sni[0]"),
        (sni_port("a.example", http=HttpConfig()), "sni"),
        (PortConfig(target_port=1, ingress=IngressConfig(http=HttpConfig(head_bytes_max=10))), "http.head_bytes_max"),
        (PortConfig(target_port=1, ingress=IngressConfig(http=HttpConfig(head_timeout_s=0))), "http.head_timeout_s"),
    ],
)
def test_ingress_validation_error_includes_field_path(port: PortConfig, path: str) -> None:
    problems = validate_service_spec(service("a", port).spec)
    assert [problem.path for problem in problems] == [f"endpoint.ports[0].ingress.{path}"]


def test_nftables_data_plane_rejects_options_that_need_userland_proxy() -> None:
    ingress = IngressConfig(
        plane=DataPlane.NFT, http=HttpConfig(), proxy_from=("10.0.0.0/8",), proxy_to=ProxyVersion.V1, connections_max=5
    )
    paths = {
        problem.path.rpartition(".")[2]
        for problem in validate_service_spec(service("a", PortConfig(target_port=1, ingress=ingress)).spec)
    }
    assert paths == {"http", "proxy_from", "proxy_to", "connections_max"}
    udp = PortConfig(target_port=1, protocol=Protocol.UDP, ingress=IngressConfig(plane=DataPlane.NFT))
    assert [problem.path for problem in validate_service_spec(service("a", udp).spec)] == ["endpoint.ports[0].protocol"]


def test_http_option_requires_tcp() -> None:
    port = PortConfig(target_port=1, protocol=Protocol.UDP, ingress=IngressConfig(http=HttpConfig()))
    assert [problem.path for problem in validate_service_spec(service("a", port).spec)] == [
        "endpoint.ports[0].protocol"
    ]


# -- Port sharing

PLAIN = PortConfig(target_port=8000, published_port=80)
HOST = PortConfig(target_port=8000, published_port=80, publish_mode=PublishMode.HOST)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (http_port("a.example"), http_port("b.example")),
        (http_port("a.example"), http_port()),
        (http_port("a.example"), http_port("*.example")),
        (http_port("a.example", paths=("/api",)), http_port("a.example")),
        (http_port("a.example", tls_secret="one"), http_port("b.example", tls_secret="two")),
        (http_port("a.example", tls_secret="one"), sni_port("b.example")),
        (sni_port("a.example"), sni_port("*")),
        (HOST, HOST),
    ],
)
def test_port_is_shared_when_routes_are_distinguishable(one: PortConfig, other: PortConfig) -> None:
    assert find_port_sharing_conflict(one, other) == ""
    assert find_port_sharing_conflict(other, one) == ""
    index = PortIndex()
    index.add(service("one", one))
    assert index.find_conflict(service("other", other)) is None


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (PLAIN, PLAIN),
        (PLAIN, HOST),
        (PLAIN, http_port("a.example")),
        (http_port(), http_port()),
        (http_port("A.example"), http_port("a.example", "b.example")),
        (http_port("a.example", paths=("/api/",)), http_port("a.example", paths=("/api",))),
        (http_port("a.example"), http_port("b.example", tls_secret="two")),
        (http_port("a.example", paths=("/api",), tls_secret="one"), sni_port("a.example")),
        (http_port("a.example"), http_port("b.example", connections_max=5)),
        (http_port("a.example"), http_port("b.example", proxy_from=("10.0.0.0/8",))),
        (sni_port("a.example"), sni_port("a.example", tls_secret="x")),
    ],
)
def test_port_is_not_shared_when_routes_overlap(one: PortConfig, other: PortConfig) -> None:
    assert find_port_sharing_conflict(one, other)
    assert find_port_sharing_conflict(other, one)
    index = PortIndex()
    index.add(service("one", one))
    rival = index.find_conflict(service("other", other))
    assert rival is not None
    assert rival[1] == "one"
    index.discard(service("one", one))
    assert index.find_conflict(service("other", other)) is None


def test_port_conflict_check_takes_ingress_labels_into_account() -> None:
    index = PortIndex()
    index.add(service("one", PLAIN, swarmbus__ingress__8000__host="a.example"))
    assert index.find_conflict(service("two", PLAIN, swarmbus__ingress__8000__host="b.example")) is None
    assert index.find_conflict(service("three", PLAIN)) is not None


def test_port_conflict_check_uses_bounded_memory_with_many_hosts_and_paths() -> None:
    """Every manager runs this comparison, and every gateway looks up the owners."""
    hosts, paths = (tuple(f"{sort}{number}" for number in range(1000)) for sort in ("h", "/p"))
    one = PortConfig(target_port=80, ingress=IngressConfig(http=HttpConfig(hosts=hosts, paths=paths)))
    other = PortConfig(target_port=80, ingress=IngressConfig(http=HttpConfig(hosts=hosts[500:], paths=paths[900:])))
    tracemalloc.start()
    try:
        assert find_port_sharing_conflict(one, other) == "serves h500/p900 on it"
        known: VirtualHosts[str] = VirtualHosts()
        known.add(hosts, paths, "one")
        known.add(hosts, ("/p7/below",), "other")
        assert [known.owner("h9", path) for path in ("/p7/x", "/p7/below/x", "/q")] == ["one", "other", None]
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


def test_ingress_validation_limits_number_of_errors() -> None:
    """Computing a hint for every error would block other requests for seconds."""
    ports = (PortConfig(target_port=80, ingress=IngressConfig(http=HttpConfig(hosts=("ü" * 300,) * 1000))),)
    spec = ServiceSpec(annotations=Annotations(name="odd"), endpoint=EndpointSpec(ports=ports))
    assert len(validate_service_spec(spec)) <= FOUND_MAX + 1


def test_port_labels_are_parsed_once_when_applied_repeatedly() -> None:
    port, labels = PortConfig(target_port=80), {"swarmbus.ingress.80.path": "/a,/b"}
    first = effective_port(port, labels).ingress
    assert first.http is not None
    assert first.http.paths == ("/a", "/b")
    assert effective_port(port, dict(labels)).ingress is first
    unhashable = PortConfig(target_port=80, ingress=IngressConfig(addresses=["127.0.0.1"]))
    assert effective_port(unhashable, labels).ingress.http == first.http
