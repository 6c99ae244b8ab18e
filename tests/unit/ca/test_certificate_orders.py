"""Tests for automatic certificate orders: which are due, each order's next step, and retry limits."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.ca.core.certificate_orders import CONCURRENT_ORDERS_MAX, CertificateOrderPlan, plan_orders
from swarmbus.ca.core.order_steps import (
    CHALLENGE_PATH,
    REJECTED_RETRY_MAX_S,
    AbandonOrder,
    AcmeChallenge,
    DownloadCertificate,
    FinalizeOrder,
    OrderStatus,
    PublishDnsRecords,
    RequestChallengeValidation,
    ServeChallengeResponses,
    Step,
    WaitForAcmeServer,
    next_step,
    postpone_order,
    restart_order,
    upsert_order,
)
from swarmbus.kit.model.cluster_specs import AcmeConfig, ClusterSpec
from swarmbus.kit.model.ids import ClusterId, SecretId, ServiceId
from swarmbus.kit.model.objects import CertificateOrder, Cluster, Object, Secret, Service
from swarmbus.kit.model.security.certificates import ORDERED_FROM, ORDERS_BYTES_MAX, max_acme_order_bytes
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    PortConfig,
    SecretSpec,
    ServiceSpec,
)
from swarmbus.kit.model.states import NameProof
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from tests.support.fakes.pki import web_certificate

DAY_S = 24 * 3600.0
NOW = SystemClock().wall()
AUTHORITY = AcmeConfig(directory="https://127.0.0.1:1/dir", contact="ops@example.org")
SHOP = CertificateOrder(secret="shop.example.org", names=("shop.example.org",))
BOTH = (NameProof.HTTP, NameProof.TLS)
DUE = replace(SHOP, ways=BOTH)


def site(name: str, *hosts: str, **ingress: object) -> Service:
    config = IngressConfig(http=HttpConfig(hosts=hosts), tls_auto=True, **ingress)  # type: ignore[arg-type]
    port = PortConfig(target_port=8000, published_port=443, ingress=config)
    return Service(
        id=ServiceId(name),
        spec=ServiceSpec(annotations=Annotations(name=name), endpoint=EndpointSpec(ports=(port,))),
    )


def secret(name: str, *names: str, ordered_from: str | None = AUTHORITY.directory) -> Secret:
    """Return a secret with a certificate that became valid yesterday and expires in 30 days."""
    labels = {} if ordered_from is None else {ORDERED_FROM: ordered_from}
    spec = SecretSpec(annotations=Annotations(name=name, labels=labels), data=web_certificate(*names))
    return Secret(id=SecretId(name), spec=spec)


def plan(
    *objects: Object, orders: tuple[CertificateOrder, ...] = (), now: float = NOW, **settings: AcmeConfig
) -> CertificateOrderPlan:
    spec = ClusterSpec(acme=settings.get("acme", AUTHORITY))
    cluster = Cluster(id=ClusterId("c"), spec=spec, certificate_orders=orders)
    state = StoreState()
    ops = tuple(create(item) for item in (cluster, *objects))
    result, _ = state.apply(Transaction(client="t", sequence=1, at=1.0, ops=ops))
    assert result.conflict is None
    return plan_orders(state, now)


def test_certificate_is_ordered_immediately_for_hostname_that_has_none() -> None:
    assert plan(site("shop", "Shop.example.org")).due == (DUE,)


def test_nothing_is_ordered_without_acme_directory() -> None:
    for acme in (AcmeConfig(), replace(AUTHORITY, directory="")):
        assert plan(site("shop", "shop.example.org"), acme=acme) == CertificateOrderPlan()


def test_services_sharing_tls_secret_get_one_certificate_order_for_all_hostnames() -> None:
    one, other = site("one", "a.org", tls_secret="both"), site("other", "b.org", tls_secret="Both")
    assert plan(one, other).due == (CertificateOrder(secret="both", names=("a.org", "b.org"), ways=BOTH),)


def test_certificate_is_renewed_when_third_of_lifetime_remains() -> None:
    objects = (site("shop", "shop.example.org"), secret("shop.example.org", "shop.example.org"))
    early = plan(*objects)
    assert early.due == ()
    assert early.wake_at == pytest.approx(NOW + 30 * DAY_S - 31 * DAY_S / 3, abs=DAY_S / 2)
    assert plan(*objects, now=early.wake_at - 1).due == ()
    assert plan(*objects, now=early.wake_at).due == (DUE,)


def test_new_hostname_or_acme_server_requires_new_certificate() -> None:
    known = secret("shop.example.org", "shop.example.org")
    assert plan(site("shop", "shop.example.org", "www.example.org"), known).due
    assert plan(site("shop", "shop.example.org"), known, acme=replace(AUTHORITY, directory="https://127.0.0.1:2/")).due


def test_user_provided_certificate_is_never_ordered() -> None:
    own = secret("shop.example.org", "other.example.org", ordered_from=None)
    assert plan(site("shop", "shop.example.org"), own).due == ()


def test_certificate_order_is_removed_when_no_longer_needed() -> None:
    done, gone = SHOP, replace(SHOP, secret="gone.example.org")
    objects = (site("shop", "shop.example.org"), secret("shop.example.org", "shop.example.org"))
    assert plan(*objects, orders=(done, gone)).remembered == ()
    started = replace(SHOP, url="https://127.0.0.1:1/order")
    assert plan(site("shop", "shop.example.org"), orders=(started, gone)).remembered == (started,)


def test_failed_order_backs_off_without_blocking_others() -> None:
    failed = restart_order(SHOP, "no such host", NOW)
    found = plan(site("shop", "shop.example.org"), site("blog", "blog.example.org"), orders=(failed,))
    assert [order.secret for order in found.due] == ["blog.example.org"]
    assert found.remembered == (failed,)
    assert found.wake_at == failed.not_before


def test_certificate_orders_in_progress_come_first_and_concurrent_orders_are_limited() -> None:
    started = CertificateOrder(secret="z.org", names=("z.org",), url="https://127.0.0.1:1/order")
    sites = [site(f"s{number}", f"h{number}.org") for number in range(CONCURRENT_ORDERS_MAX + 5)]
    due = plan(*sites, site("z", "z.org"), orders=(started,)).due
    assert due[0] == replace(started, ways=BOTH)
    assert len(due) == CONCURRENT_ORDERS_MAX


def test_no_new_certificate_order_starts_when_stored_orders_reach_size_limit() -> None:
    names = tuple(f"{'x' * 60}.h{number}.org" for number in range(100))
    sites = [site(f"s{number}", *(f"s{number}.{name}" for name in names)) for number in range(30)]
    orders: tuple[CertificateOrder, ...] = ()
    for _ in range(3):  # the ACME server doesn't respond, so the next orders start
        for order in plan(*sites, orders=orders).due:
            orders = upsert_order(orders, postpone_order(order, "no answer", NOW))
    assert 3 < len(orders) < 30
    assert sum(max_acme_order_bytes(order.names) for order in orders) <= ORDERS_BYTES_MAX
    assert len(msgspec.msgpack.encode(orders)) < ORDERS_BYTES_MAX
    assert plan(*sites, orders=orders, now=NOW + DAY_S).due, "orders that are already stored must continue"


def test_challenge_types_depend_on_available_ports() -> None:
    def challenge_types(*ports: PortConfig) -> tuple[NameProof, ...]:
        spec = ServiceSpec(annotations=Annotations(name="other"), endpoint=EndpointSpec(ports=ports))
        other = Service(id=ServiceId("other"), spec=spec)
        return plan(site("shop", "shop.example.org"), other).due[0].ways

    raw, page = IngressConfig(), IngressConfig(http=HttpConfig(hosts=("b.org",)))
    assert challenge_types(PortConfig(target_port=1, published_port=80, ingress=page)) == BOTH
    assert challenge_types(PortConfig(target_port=1, published_port=80, ingress=raw)) == (NameProof.TLS,)
    elsewhere = replace(site("shop", "a.org").spec.endpoint.ports[0], published_port=8443)
    alone = Service(id=ServiceId("s"), spec=replace(site("s").spec, endpoint=EndpointSpec(ports=(elsewhere,))))
    assert plan(alone).due[0].ways == (NameProof.HTTP,)


def test_dns_challenge_is_preferred_and_required_for_wildcards() -> None:
    with_driver = replace(AUTHORITY, dns_driver="zone")
    wild = site("all", "*.example.org", "example.org")
    assert plan(wild).due == ()
    assert plan(wild, acme=with_driver).due[0].ways == (NameProof.DNS,)
    assert plan(site("shop", "shop.example.org"), acme=with_driver).due[0].ways == (NameProof.DNS, *BOTH)


CHALLENGE = AcmeChallenge(name="shop.example.org", kind="http-01", url="https://127.0.0.1:1/challenge", token="abc-_1")
OVER_TLS = AcmeChallenge(name="shop.example.org", kind="tls-alpn-01", url="https://127.0.0.1:1/tls", token="abc-_2")
OFFERED = (OVER_TLS, CHALLENGE)
CHALLENGE_RESPONSES = {CHALLENGE_PATH + "abc-_1": "abc-_1.thumb"}
VALIDATING = replace(DUE, url="https://127.0.0.1:1/order", answers=CHALLENGE_RESPONSES)


@pytest.mark.parametrize(
    ("order", "seen", "step"),
    [
        (
            DUE,
            OrderStatus(status="pending", challenges=OFFERED),
            ServeChallengeResponses(responses=CHALLENGE_RESPONSES),
        ),
        (
            VALIDATING,
            OrderStatus(status="pending", challenges=OFFERED),
            RequestChallengeValidation(urls=(CHALLENGE.url,)),
        ),
        (
            replace(DUE, ways=(NameProof.TLS,)),
            OrderStatus(status="pending", challenges=OFFERED),
            ServeChallengeResponses(responses={"shop.example.org": "abc-_2.thumb"}),
        ),
        (
            DUE,
            OrderStatus(status="pending", challenges=(OVER_TLS,)),
            AbandonOrder(problem="the ACME server does not offer http-01 for shop.example.org"),
        ),
        (VALIDATING, OrderStatus(status="pending"), WaitForAcmeServer()),
        (VALIDATING, OrderStatus(status="ready", finalize="f"), FinalizeOrder(url="f")),
        (VALIDATING, OrderStatus(status="processing"), WaitForAcmeServer()),
        (replace(VALIDATING, key=b"key"), OrderStatus(status="valid", certificate="c"), DownloadCertificate(url="c")),
        (
            VALIDATING,
            OrderStatus(status="valid", certificate="c"),
            AbandonOrder(problem="the order was finalized by another client"),
        ),
        (VALIDATING, OrderStatus(status="invalid", problem="no A record"), AbandonOrder(problem="no A record")),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, OrderStatus) else value.status,
)
def test_next_action_for_acme_order_depends_on_status_from_server(
    order: CertificateOrder, seen: OrderStatus, step: Step
) -> None:
    assert next_step(order, seen, "thumb") == step


def test_wildcard_and_base_domain_get_two_txt_records_under_same_name() -> None:
    offered = tuple(
        AcmeChallenge(name="example.org", kind="dns-01", url=f"https://127.0.0.1:1/{token}", token=token)
        for token in ("one", "two")
    )
    order = CertificateOrder(secret="s", names=("*.example.org", "example.org"), url="u", ways=(NameProof.DNS,))
    step = next_step(order, OrderStatus(status="pending", challenges=offered), "thumb")
    assert isinstance(step, PublishDnsRecords)
    assert list(step.records.values()) == ["_acme-challenge.example.org"] * 2
    published = replace(order, records=dict(step.records))
    assert isinstance(
        next_step(published, OrderStatus(status="pending", challenges=offered), "thumb"), RequestChallengeValidation
    )


def test_order_is_abandoned_when_acme_server_challenges_hostname_that_was_not_requested() -> None:
    unordered = replace(CHALLENGE, name="x.example.org\nserver 192.0.2.1")
    step = next_step(DUE, OrderStatus(status="pending", challenges=(CHALLENGE, unordered)), "thumb")
    assert isinstance(step, AbandonOrder)
    assert "was not ordered" in step.problem


def test_challenge_token_with_path_traversal_is_rejected() -> None:
    seen = OrderStatus(status="pending", challenges=(replace_token("../../admin"),))
    assert next_step(DUE, seen, "thumb") == AbandonOrder(problem="the ACME server sent an invalid challenge token")


def replace_token(token: str) -> AcmeChallenge:
    return msgspec.structs.replace(CHALLENGE, token=token)


@pytest.mark.parametrize("challenge_types", [(NameProof.HTTP,), BOTH, tuple(NameProof)])
def test_failing_certificate_order_gets_five_attempts_in_first_hour_and_keeps_retrying(
    challenge_types: tuple[NameProof, ...],
) -> None:
    order, now, attempts = SHOP, NOW, []
    while now < NOW + 3 * DAY_S:
        attempts.append(now)
        order = restart_order(replace(order, ways=order.ways or challenge_types), "refused", now)
        now = order.not_before
    assert sum(at < NOW + 3600 for at in attempts) == 5
    assert attempts[-1] - attempts[-2] == REJECTED_RETRY_MAX_S


def test_alternative_challenge_type_is_tried_immediately_after_first_failure_only() -> None:
    second = restart_order(DUE, "port 80 is closed", NOW)
    assert (second.ways, second.not_before) == ((NameProof.TLS,), NOW)
    again = restart_order(second, "so is port 443", NOW)
    assert again.ways == ()
    assert again.not_before > NOW
    later = restart_order(replace(again, ways=BOTH), "port 80 is closed", NOW)
    assert later.not_before > NOW


def test_acme_server_outage_does_not_increase_backoff_for_failed_validations() -> None:
    order = SHOP
    for _ in range(20):
        order = postpone_order(order, "busy", NOW)
    assert restart_order(order, "refused", NOW).not_before == restart_order(SHOP, "refused", NOW).not_before


def test_acme_retry_after_is_respected() -> None:
    assert restart_order(SHOP, "rate limited", NOW, retry_after_s=DAY_S).not_before == NOW + DAY_S
    silent = postpone_order(VALIDATING, "busy", NOW, retry_after_s=600)
    assert silent.not_before == NOW + 600
    assert silent.url == VALIDATING.url, "the existing order must be reused"


def test_order_failure_count_persists_across_attempts() -> None:
    orders = upsert_order(
        (restart_order(SHOP, "refused", NOW),), replace(restart_order(SHOP, "refused", NOW), url="again")
    )
    assert [(order.failures, order.url) for order in orders] == [(1, "again")]
