"""Tests that a release suggests a domain only if a service that redirects to HTTPS has no port for it."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.objects import Endpoint, Service
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.specs import Annotations, HttpConfig, IngressConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL
from swarmbus.releases.core.rollout.ports import PortChecks


def web_endpoint(*, has_tls: bool) -> Endpoint:
    ingress = IngressConfig(http=HttpConfig(hosts=("shop.test",)), tls_secret="shop")
    secure = PortConfig(target_port=80, published_port=443, ingress=ingress)
    return Endpoint(ports=(PortConfig(target_port=80, published_port=30000), *[secure] * has_tls))


@pytest.mark.parametrize("is_app", [False, True])
@pytest.mark.parametrize("has_tls", [False, True])
def test_redirect_to_https_needs_domain_only_without_tls_port(has_tls: bool, is_app: bool) -> None:
    spec = ServiceSpec(annotations=Annotations(name="web"))
    service = Service(id="s", spec=spec, endpoint=web_endpoint(has_tls=has_tls))
    plan = ReleasePlan(stack="shop", check_path="/", is_app=is_app, file="text")
    checks = PortChecks(service, (), plan, {}, has_allowed_hosts=lambda _: False, is_new=True)
    for probe in list(checks.plan_probes(0.0, ["t"], None)):
        is_plain = probe.address.scheme == "http"
        checks.record(0.0, probe, HttpResult("/", 301 if is_plain else 200, needs_https=is_plain))
    report = "\n".join(checks.report())
    assert "301" in report
    assert ("requires HTTPS" in report) == ("x-ingress" in report) == (not has_tls and not is_app)
    assert ("app domain add HOST --app shop" in next(checks.list_addresses()).problem) == (is_app and not has_tls)


def test_numbered_port_is_not_reported_beside_domain() -> None:
    spec = ServiceSpec(annotations=Annotations(name="web", labels={DOMAINS_LABEL: "shop.test"}))
    service, plan = Service(id="s", spec=spec, endpoint=web_endpoint(has_tls=True)), ReleasePlan(stack="shop")
    checks = PortChecks(service, (), plan, {}, has_allowed_hosts=lambda _: False, is_new=True)
    for probe in list(checks.plan_probes(0.0, ["t"], None)):
        checks.record(0.0, probe, HttpResult("/", 400 if probe.address.scheme == "http" else 200))
    assert list(checks.report()) == ["web port 443: GET / returned 200"]
