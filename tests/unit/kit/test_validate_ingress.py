"""Tests validation of published port options and ACME settings."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.cluster_specs import AcmeConfig, ClusterSpec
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
from swarmbus.kit.model.validation.validate import validate_cluster_spec, validate_service_spec


def problems_of(ingress: IngressConfig) -> list[str]:
    spec = ServiceSpec(
        annotations=Annotations(name="web"),
        task=TaskSpec(driver="fake", container=ContainerSpec(image="v1")),
        endpoint=EndpointSpec(ports=(PortConfig(target_port=80, ingress=ingress),)),
    )
    return [problem.path for problem in validate_service_spec(spec)]


def test_all_ingress_options_together_are_valid() -> None:
    ingress = IngressConfig(
        weight_label="power",
        local_first=True,
        slow_start_s=10,
        drain_s=30,
        idle_timeout_s=0,
        connections_max=10,
        addresses=("192.0.2.1", "2001:db8::1"),
        nodes=("node.labels.edge==yes",),
        proxy_from=("10.0.0.0/8", "fd00::/8"),
    )
    assert problems_of(ingress) == []


@pytest.mark.parametrize(
    ("ingress", "path"),
    [
        (IngressConfig(slow_start_s=-1), "slow_start_s"),
        (IngressConfig(drain_s=-1), "drain_s"),
        (IngressConfig(idle_timeout_s=-1), "idle_timeout_s"),
        (IngressConfig(connections_max=-1), "connections_max"),
        (IngressConfig(addresses=("192.0.2.1", "here")), "addresses[1]"),
        (IngressConfig(proxy_from=("10.0.0.1/8",)), "proxy_from[0]"),
        (IngressConfig(nodes=("edge",)), "nodes[0]"),
        (IngressConfig(nodes=("node.colour==red",)), "nodes[0]"),
        (IngressConfig(http=HttpConfig(body_bytes_max=-1)), "http.body_bytes_max"),
        (IngressConfig(tls_auto=True), "tls_auto"),
        (IngressConfig(tls_auto=True, http=HttpConfig()), "tls_auto"),
        (IngressConfig(tls_auto=True, http=HttpConfig(hosts=("*",))), "tls_auto"),
        (IngressConfig(tls_auto=True, sni=tuple(f"h{number}.org" for number in range(101))), "tls_auto"),
        (IngressConfig(tls_auto=True, http=HttpConfig(hosts=(f"{'a' * 60}.example.org",))), "tls_secret"),
        (IngressConfig(http=HttpConfig(hsts_s=60)), "http.hsts_s"),
        (IngressConfig(http=HttpConfig(upgrades=("tcp", "H2C"))), "http.upgrades[1]"),
        (IngressConfig(http=HttpConfig(upgrades=("a b",))), "http.upgrades[0]"),
        (IngressConfig(http=HttpConfig(rate_per_s=-1)), "http.rate_per_s"),
        (IngressConfig(http=HttpConfig(rate_burst=5)), "http.rate_burst"),
        (IngressConfig(http=HttpConfig(answer_timeout_s=-1)), "http.answer_timeout_s"),
        (IngressConfig(tls_secret="site", http=HttpConfig(hsts_s=-1)), "http.hsts_s"),
    ],
)
def test_ingress_option_error_reports_field_path(ingress: IngressConfig, path: str) -> None:
    assert problems_of(ingress) == [f"endpoint.ports[0].ingress.{path}"]


@pytest.mark.parametrize(
    ("acme", "paths"),
    [
        (AcmeConfig(), []),
        (AcmeConfig(directory="https://127.0.0.1:1/dir", contact="ops@example.org"), []),
        (AcmeConfig(directory="https://127.0.0.1:1/dir"), []),
        (AcmeConfig(contact="ops@example.org"), ["acme.directory"]),
        (AcmeConfig(directory="http://127.0.0.1:1/dir", contact="ops@example.org"), ["acme.directory"]),
        (AcmeConfig(directory="https://127.0.0.1:1/dir", contact="mailto:ops"), ["acme.contact"]),
    ],
)
def test_acme_directory_and_contact_are_validated(acme: AcmeConfig, paths: list[str]) -> None:
    assert [problem.path for problem in validate_cluster_spec(ClusterSpec(acme=acme))] == paths
