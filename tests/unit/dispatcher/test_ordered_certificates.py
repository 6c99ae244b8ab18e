"""Tests for services with ACME certificates: validation, and ``why`` findings while a certificate is pending."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.secrets_configs import create_secret_or_config
from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.model.cluster_specs import AcmeConfig, ClusterSpec
from swarmbus.kit.model.ids import ClusterId, ServiceId
from swarmbus.kit.model.networking.ingress import get_acme_hosts_by_secret
from swarmbus.kit.model.objects import AcmeAccount, CertificateOrder, Cluster
from swarmbus.kit.model.security.certificates import ORDERS_BYTES_MAX, max_acme_order_bytes
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    PortConfig,
    SecretSpec,
    ServiceSpec,
)
from swarmbus.kit.state.redaction import redact_cluster
from swarmbus.kit.state.tables import encode_object
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.fakes.pki import web_certificate
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why
from tests.unit.dispatcher.test_issues import issues

ACME = AcmeConfig(directory="https://127.0.0.1:1/dir", contact="ops@example.org")
HOST = "shop.example.org"
SITE = PortConfig(
    target_port=80, published_port=443, ingress=IngressConfig(http=HttpConfig(hosts=(HOST,)), tls_auto=True)
)


def site(*ports: PortConfig) -> ServiceSpec:
    return a_service_spec("web", endpoint=EndpointSpec(ports=ports))


def swarm_with(acme: AcmeConfig) -> MemorySwarm:
    swarm = MemorySwarm(1)
    cluster = swarm.state.cluster
    spec = ClusterSpec(acme=acme)
    swarm.write(
        create(Cluster(id=ClusterId("c"), spec=spec))
        if cluster is None
        else build_update_op(replace(cluster, spec=spec))
    )
    return swarm


def store_order(swarm: MemorySwarm, order: CertificateOrder | None, acme: AcmeConfig = ACME) -> None:
    assert swarm.state.cluster is not None
    orders = () if order is None else (order,)
    swarm.write(build_update_op(replace(swarm.state.cluster, certificate_orders=orders, spec=ClusterSpec(acme=acme))))


def certificates(swarm: MemorySwarm) -> list[tuple[str, str, str]]:
    found = why(PendingState(swarm.state), "web", swarm.now).findings
    return [(each.state, each.waits_for, each.remedy) for each in found if "certificate" in each.state]


def test_service_with_automatic_tls_is_rejected_when_no_acme_server_is_configured() -> None:
    swarm = swarm_with(AcmeConfig())
    with pytest.raises(InvalidArgument, match="requires an ACME server") as caught:
        create_service(swarm.state, CreateServiceRequest(spec=site(SITE)), ServiceId("web"), 1.0)
    assert "--acme-directory" in caught.value.problems[0].hint


def test_wildcard_certificate_requires_dns_driver() -> None:
    spec = site(replace(SITE, ingress=IngressConfig(http=HttpConfig(hosts=("*.example.org",)), tls_auto=True)))
    swarm = swarm_with(ACME)
    with pytest.raises(InvalidArgument, match="requires a DNS driver to validate the wildcard") as caught:
        create_service(swarm.state, CreateServiceRequest(spec=spec), ServiceId("web"), 1.0)
    assert "--acme-dns-driver" in caught.value.problems[0].hint
    swarm = swarm_with(replace(ACME, dns_driver="zone"))
    swarm.write(*create_service(swarm.state, CreateServiceRequest(spec=spec), ServiceId("web"), 1.0).ops)
    assert [waits_for for _, waits_for, _ in certificates(swarm)] == [
        "the certificate for *.example.org, which is being ordered"
    ]
    store_order(swarm, None)
    assert [remedy for _, _, remedy in certificates(swarm)] == [
        "configure one: swarmctl cluster update --acme-dns-driver DRIVER"
    ]


def test_service_is_rejected_when_its_certificate_orders_would_exceed_size_limit() -> None:
    """An operator can publish any hostnames, and a full cluster object would prevent removing nodes."""
    swarm = swarm_with(ACME)
    errors: list[str] = []
    for number in range(40):
        hosts = tuple(f"{'x' * 40}.h{number}-{each}.org" for each in range(50))
        port = replace(SITE, ingress=IngressConfig(http=HttpConfig(hosts=hosts), tls_auto=True))
        spec = a_service_spec(f"s{number}", endpoint=EndpointSpec(ports=(port,)))
        try:
            swarm.write(*create_service(swarm.state, CreateServiceRequest(spec=spec), ServiceId(f"s{number}"), 1.0).ops)
        except InvalidArgument as error:
            errors.append(str(error))
    assert 0 < len(errors) < 40
    assert all("would leave certificate orders pending for" in error for error in errors)
    assert 100_000 < sum(map(max_acme_order_bytes, wanted_names(swarm))) <= ORDERS_BYTES_MAX // 2


def wanted_names(swarm: MemorySwarm) -> list[frozenset[str]]:
    return [
        names for service in swarm.state.services.values() for names in get_acme_hosts_by_secret(service.spec).values()
    ]


def test_existing_service_can_be_updated_after_acme_server_is_unset() -> None:
    swarm = swarm_with(ACME)
    swarm.write(*create_service(swarm.state, CreateServiceRequest(spec=site(SITE)), ServiceId("web"), 1.0).ops)
    store_order(swarm, None, AcmeConfig())
    service = swarm.state.services[ServiceId("web")]
    request = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=site(SITE))
    assert update_service(swarm.state, request, 2.0).ops


def test_why_command_shows_acme_error_until_certificate_is_issued() -> None:
    swarm = swarm_with(ACME)
    swarm.write(*create_service(swarm.state, CreateServiceRequest(spec=site(SITE)), ServiceId("web"), 1.0).ops)
    assert certificates(swarm) == [
        ("has no certificate", f"the certificate for {HOST}, which is being ordered", ""),
    ]
    order = CertificateOrder(secret=HOST, names=(HOST,), problem="no A record", not_before=swarm.now + 60)
    store_order(swarm, order)
    ((_, waits_for, remedy),) = certificates(swarm)
    assert "no A record" in waits_for
    assert "the next attempt is at" in remedy
    spec = SecretSpec(annotations=Annotations(name=HOST), data=web_certificate(HOST))
    swarm.write(*create_secret_or_config(swarm.state, SECRETS, spec, "", "secret").ops)
    assert [state for state, _, _ in certificates(swarm)] == ["has an old certificate"]
    store_order(swarm, None)
    assert certificates(swarm) == []


def test_acme_keys_are_redacted() -> None:
    order = CertificateOrder(secret=HOST, names=(HOST,), key=b"private")
    account = AcmeAccount(settings=ACME, key=b"private", url="https://127.0.0.1:1/account")
    redacted = redact_cluster(Cluster(id=ClusterId("c"), acme_account=account, certificate_orders=(order,)))
    assert redacted.certificate_orders[0].names == (HOST,)
    assert b"private" not in encode_object(redacted)


def test_failed_renewal_is_issue_long_before_certificate_expires() -> None:
    swarm = swarm_with(ACME)
    swarm.write(*create_service(swarm.state, CreateServiceRequest(spec=site(SITE)), ServiceId("web"), 1.0).ops)
    spec = SecretSpec(annotations=Annotations(name=HOST), data=web_certificate(HOST))
    swarm.write(*create_secret_or_config(swarm.state, SECRETS, spec, "", "secret").ops)
    order = CertificateOrder(secret=HOST, names=(HOST,))
    store_order(swarm, order)
    assert issues(swarm) == ()
    store_order(swarm, replace(order, problem="no A record"))
    (issue,) = issues(swarm)
    assert (issue.kind, issue.severity, issue.object_id) == ("certificate", "warn", "web")
    assert "no A record" in issue.text
    assert "port 80 or 443" in issue.remedy
    store_order(swarm, None)
    assert issues(swarm) == ()
