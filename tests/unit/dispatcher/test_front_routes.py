"""Tests for the automatic port 80 routes of hosts with ACME certificates. They never displace a service's routes."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.routing.acme_routes import build_port_80_routes
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.ids import ClusterId, ServiceId
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import CertificateOrder, Cluster, Endpoint, Object, Service
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    PortConfig,
    ServiceSpec,
)
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import TABLE_OF
from swarmbus.kit.state.transaction import Op, Transaction, build_remove_op, build_update_op, create


def auto(*hosts: str, **more: object) -> IngressConfig:
    return IngressConfig(http=HttpConfig(hosts=hosts), tls_auto=True, tls_secret=hosts[0], **more)  # type: ignore[arg-type]


def http(*hosts: str, paths: tuple[str, ...] = (), **more: object) -> IngressConfig:
    return IngressConfig(http=HttpConfig(hosts=hosts, paths=paths), **more)  # type: ignore[arg-type]


def route(service: str, port: int, ingress: IngressConfig) -> Route:
    return Route(service_id=ServiceId(service), published_port=port, target_port=8000, ingress=ingress)


def redirects(*routes: Route) -> dict[str, tuple[tuple[str, ...], int]]:
    fronts = build_port_80_routes(routes)
    assert all(front.key == key and not front.backends for key, front in fronts.items())
    return {key: (front.ingress.http.hosts, front.redirect_port) for key, front in fronts.items() if front.ingress.http}


SHOP = route("shop", 443, auto("shop.org"))


def test_port_80_redirects_to_tls_port() -> None:
    assert redirects(SHOP) == {"80/tcp/shop/443": (("shop.org",), 443)}
    assert redirects(replace(SHOP, published_port=8443)) == {"80/tcp/shop/8443": (("shop.org",), 8443)}


def test_http_redirect_route_records_whether_certificate_has_been_issued() -> None:
    (front,) = build_port_80_routes((SHOP,)).values()
    assert front.is_uncertified
    (front,) = build_port_80_routes((replace(SHOP, certificate=b"chain"),)).values()
    assert not front.is_uncertified
    assert not front.certificate, "port 80 can be served by nodes that must not have the key"


def test_only_ports_with_acme_certificates_get_http_redirect_route() -> None:
    assert redirects(route("shop", 443, http("shop.org", tls_secret="own")), route("web", 8080, http())) == {}


def test_service_on_port_80_takes_precedence_over_http_redirect_for_same_host() -> None:
    assert redirects(SHOP, route("shop", 80, http("shop.org"))) == {}
    assert redirects(SHOP, route("other", 80, http("shop.org"))) == {}
    assert redirects(SHOP, route("raw", 80, IngressConfig())) == {}, "a non-HTTP port must not be shared for redirects"


def test_each_tls_port_gets_own_http_redirect_route() -> None:
    admin = route("shop", 8443, auto("admin.shop.org"))
    assert redirects(SHOP, admin) == {
        "80/tcp/shop/443": (("shop.org",), 443),
        "80/tcp/shop/8443": (("admin.shop.org",), 8443),
    }
    assert redirects(SHOP, replace(SHOP, published_port=8443)) == {"80/tcp/shop/443": (("shop.org",), 443)}
    assert redirects(SHOP, route("shop", 80, http("plain.org"))) == {"80/tcp/shop/443": (("shop.org",), 443)}


def test_http_redirect_remains_for_other_hosts_when_service_claims_one_host() -> None:
    both = route("shop", 443, auto("shop.org", "www.shop.org"))
    assert redirects(both, route("other", 80, http("shop.org"))) == {"80/tcp/shop/443": (("www.shop.org",), 443)}


def test_http_redirect_route_uses_connection_settings_of_other_services_on_port_80() -> None:
    peer = route("other", 80, http("other.org", connections_max=7, idle_timeout_s=5.0))
    front = build_port_80_routes((SHOP, peer))["80/tcp/shop/443"]
    assert (front.ingress.connections_max, front.ingress.idle_timeout_s) == (7, 5.0)
    assert redirects(SHOP, route("blog", 443, auto("blog.org", connections_max=3))).keys() == {
        "80/tcp/blog/443",
        "80/tcp/shop/443",
    }


def service(name: str, port: int, ingress: IngressConfig) -> Service:
    ports = (PortConfig(target_port=8000, published_port=port, ingress=ingress),)
    spec = ServiceSpec(annotations=Annotations(name=name), endpoint=EndpointSpec(ports=ports))
    return Service(id=ServiceId(name), spec=spec, endpoint=Endpoint(spec=spec.endpoint, ports=ports))


class Table:
    """A route table builder, and the table of a gateway that applies every change."""

    def __init__(self) -> None:
        self.state = StoreState()
        self._write(create(Cluster(id=ClusterId("c"))))
        self.builder = RouteTableBuilder(self.state)
        self.routes = {each.key: each for each in self.builder.build_full_table().routes}
        self.challenges: dict[str, str] | None = None

    def write(self, op: Op, old: Object | None, new: Object | None) -> None:
        self._write(op)
        table = TABLE_OF[type(new or old)]  # type: ignore[arg-type]
        self.builder.on_store_event(self.state, ObjectChangeEvent(action=op.action, table=table, old=old, new=new))
        change = self.builder.refresh(self.state)
        if change is not None:
            for key in change.removed:
                del self.routes[key]
            self.routes |= {each.key: each for each in change.routes}
            self.challenges = change.answers
        assert self.routes == {each.key: each for each in self.builder.build_full_table().routes}

    def _write(self, op: Op) -> None:
        result, _ = self.state.apply(Transaction(client="t", sequence=self.state.version + 1, at=1.0, ops=(op,)))
        assert result.conflict is None


def test_http_redirect_routes_are_updated_when_other_services_change_ports() -> None:
    table = Table()
    shop, plain = service("shop", 443, auto("shop.org")), service("plain", 80, http("shop.org"))
    table.write(create(shop), None, shop)
    assert table.routes.keys() == {"443/tcp/shop", "80/tcp/shop/443"}
    table.write(create(plain), None, plain)
    assert table.routes.keys() == {"443/tcp/shop", "80/tcp/plain"}
    table.write(build_remove_op(table.state.services[plain.id]), plain, None)
    assert table.routes.keys() == {"443/tcp/shop", "80/tcp/shop/443"}
    own = replace(shop, endpoint=service("shop", 80, http("shop.org")).endpoint)
    table.write(build_update_op(own, base=table.state.services[shop.id].meta.version), shop, own)
    assert table.routes.keys() == {"80/tcp/shop"}, "the service's own port must replace the redirect"
    table.write(build_remove_op(table.state.services[shop.id]), own, None)
    assert table.routes == {}


def test_gateways_receive_acme_challenge_responses() -> None:
    table = Table()
    cluster = table.state.cluster
    assert cluster is not None
    order = CertificateOrder(secret="shop.org", names=("shop.org",), answers={"/.well-known/acme-challenge/a": "a.b"})
    with_order = replace(cluster, certificate_orders=(order,))
    table.write(build_update_op(with_order), cluster, with_order)
    assert table.challenges == order.answers == table.builder.build_full_table().answers
    done = table.state.cluster
    assert done is not None
    table.write(build_update_op(replace(done, certificate_orders=())), done, cluster)
    assert table.challenges == {}


def test_http_redirect_route_is_unchanged_by_port_settings_of_another_tls_port() -> None:
    ingress = auto("a.org", addresses=("127.0.0.1",), nodes=("node.id==x",), connections_max=1, idle_timeout_s=0.01)
    ingress = replace(ingress, http=HttpConfig(hosts=("a.org",), head_bytes_max=1024), proxy_from=("0.0.0.0/0",))
    other = replace(route("a", 8443, ingress), nodes=())
    assert build_port_80_routes((other, SHOP))["80/tcp/shop/443"] == build_port_80_routes((SHOP,))["80/tcp/shop/443"]
    (alone,) = build_port_80_routes((other,)).values()
    assert (alone.ingress.addresses, alone.nodes) == (("127.0.0.1",), ())


def test_served_ports_match_route_table_when_labels_set_tls_auto() -> None:
    shop = service("shop", 443, IngressConfig())
    options = {"host": "Shop.org", "redirect-from": "www.shop.org", "tls": "auto"}
    labels = {f"swarmbus.ingress.8000.{name}": value for name, value in options.items()}
    shop = replace(shop, spec=replace(shop.spec, annotations=Annotations(name="shop", labels=labels)))
    table = Table()
    table.write(create(shop), None, shop)
    served = {port.published_port: port.ingress for port in list_served_ports(shop.spec)}
    assert served.keys() == {80, 443}
    assert served == {each.published_port: each.ingress for each in table.routes.values()}
