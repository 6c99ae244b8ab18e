"""Tests the names of domains, their ports, and the variables that are derived from them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.core.derived_values import find_derivations
from swarmbus.features.applications.core.domain_names import parse_domain
from swarmbus.features.applications.detection.procfile import _build_access_labels
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.apps.app import App, AppChange, Trust, Variable
from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.kit.model.networking.ingress import get_effective_ports, list_hostnames
from swarmbus.kit.model.networking.port_policies import format_access_options
from swarmbus.kit.model.parsing import port as parse_port
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.workloads.app_domains import with_domains, without_domains
from swarmbus.kit.model.workloads.app_variables import with_app_variables
from swarmbus.releases.workflows.stack.last_applied import comparable_spec
from tests.support.components.user_requests import build_spec

ADDRESS = Derivation(url="http://10.0.0.5:31000")


@pytest.mark.parametrize(
    ("text", "host"),
    [
        (" HTTPS://Shop.Test./", "shop.test"),
        ("Bücher.test", "xn--bcher-kva.test"),
        ("faß.test", "xn--fa-hia.test"),
        ("*.a.test", "*.a.test"),
    ],
)
def test_domain_is_normalized(text: str, host: str) -> None:
    assert parse_domain(text) == host


@pytest.mark.parametrize(
    "text", ["", "*", "*.test", "shop", "10.0.0.5", "a.test:81", "a.test/x", "a..test", "a\n.test", "\udcff.test"]
)
def test_invalid_domain_is_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_domain(text)


@pytest.mark.parametrize(
    ("port", "options"),
    [
        ("0", {}),
        ("0,allow=10.0.0.0/8,address=10.0.0.5", {"basic-auth": "users"}),
        ("443,host=own.test,tls=auto", {"maintenance": "true"}),
        ("443", {"host": "own.test", "tls": "auto"}),
    ],
)
def test_domain_has_access_controls_of_port_and_is_removable(port: str, options: dict[str, str]) -> None:
    spec, labels = build_spec("shop_web", port), {f"swarmbus.ingress.80.{x}": text for x, text in options.items()}
    spec = replace(spec, annotations=replace(spec.annotations, labels=labels))
    before, added = get_effective_ports(spec)[0], get_effective_ports(with_domains(spec, ["a.test"]))[-1]
    assert "a.test" in list_hostnames(added.ingress)
    assert format_access_options(added.ingress) == format_access_options(before.ingress)
    closed = with_domains(spec, ["a.test", "own.test"], maintenance=True)
    assert all("maintenance" in format_access_options(each.ingress) for each in get_effective_ports(closed))
    assert without_domains(closed) == spec


def test_domain_makes_site_trust_only_headers_of_gateway() -> None:
    spec, own = build_spec("shop_web", "0"), {"FORWARDED_ALLOW_IPS": "10.0.0.5"}
    routed = with_domains(spec, ["a.test"])
    assert routed.task.container.env == ("FORWARDED_ALLOW_IPS=*",)
    assert all(each.ingress.http for each in get_effective_ports(routed))
    assert with_app_variables(routed, own) == with_domains(with_app_variables(spec, own), ["a.test"])
    assert not with_domains(build_spec("shop_web", "0", "0"), ["a.test"]).task.container.env


@pytest.mark.parametrize("port", ["0,mode=host", "443"])
def test_domain_is_rejected_when_port_cannot_serve_it(port: str) -> None:
    with pytest.raises(FailedPrecondition):
        with_domains(build_spec("shop_web", port), ["a.test"])


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("ALLOWED_HOSTS", "10.0.0.5", "10.0.0.5,.w.test,a.test"),
        ("ALLOWED_HOSTS", '["10.0.0.5"]', '["10.0.0.5",".w.test","a.test"]'),
        ("CSRF_TRUSTED_ORIGINS", ADDRESS.url, f"{ADDRESS.url},https://*.w.test,https://a.test"),
        ("NEXTAUTH_URL", ADDRESS.url, "https://a.test"),
        ("SERVER_NAME", "10.0.0.5:31000", "a.test"),
    ],
)
def test_variable_without_stored_derivation_follows_domains(name: str, old: str, new: str) -> None:
    assert (
        find_derivations(App(variables=(Variable(name=name, value=old),)), [ADDRESS])[name].render(
            name, ["*.w.test", "a.test"]
        )
        == new
    )


def test_variables_of_user_are_not_derived() -> None:
    edited = Variable(name="ALLOWED_HOSTS", value="10.0.0.5,mine.test", derivation=ADDRESS)
    assert not find_derivations(App(variables=(Variable(name="DB_HOST", value="10.0.0.5"), edited)), [ADDRESS])


@pytest.mark.parametrize("trust", Trust)
def test_admin_who_repeats_value_keeps_only_derivation_of_admin(trust: Trust) -> None:
    old = App(variables=(Variable(name="DB_HOST", value="10.0.0.5", derivation=ADDRESS, trust=trust),))
    new = old.apply(AppChange.of_variables(old.environment))
    assert bool(find_derivations(new, [ADDRESS])) is (trust is not Trust.OPERATOR)


def test_derivation_ignores_another_route_to_same_port() -> None:
    assert ADDRESS.move_to("http://vpn.test:31000", is_named=False) == ADDRESS


def test_derived_list_keeps_spaces_as_separator() -> None:
    assert replace(ADDRESS, template="{host} {host}").render("ALLOWED_HOSTS", ["a.test"]) == "10.0.0.5 a.test"


@pytest.mark.parametrize("hosts", [["a.test"], []], ids=["domain", "maintenance"])
def test_port_of_other_protocol_is_not_switched_to_http(hosts: list[str]) -> None:
    def list_switched(*ports: str) -> list[bool]:
        spec, parsed = build_spec("shop_web"), tuple(parse_port(each, "--publish") for each in ports)
        spec = with_domains(replace(spec, endpoint=replace(spec.endpoint, ports=parsed)), hosts, maintenance=not hosts)
        return [each.ingress.http is not None for each in get_effective_ports(spec)[: len(ports)]]

    assert list_switched("2222:22", "8080:80") == [False, True]
    for ports in ("2222:22", "3000:3000"), ("8443:443",), ("published=8443,target=8443,sni=own.test",):
        with pytest.raises(FailedPrecondition, match="known to serve HTTP"):
            list_switched(*ports)


@pytest.mark.parametrize("own", ["0", "0,allow=10.0.0.0/8"])
def test_access_controls_that_user_added_to_domain_survive_changes_of_domains(own: str) -> None:
    spec = with_domains(build_spec("shop_web", own), ["a.test"])
    https = parse_port("published=443,target=80,host=a.test,tls=auto,basic-auth=users,allow=10.1.0.0/16", "")
    spec = replace(spec, endpoint=replace(spec.endpoint, ports=(spec.endpoint.ports[0], https)))
    changed = get_effective_ports(with_domains(spec, ["a.test", "b.test"]))[-1].ingress
    assert (format_access_options(changed), list_hostnames(changed)) == (
        format_access_options(https.ingress),
        ("a.test", "b.test"),
    )
    (port,) = get_effective_ports(with_domains(spec, []))
    assert format_access_options(port.ingress).keys() == {"allow", "basic-auth"}


def test_password_that_user_added_to_domain_compares_equal_to_generated_label() -> None:
    base = build_spec("shop_web", "0,http,drain=30s")
    spec = with_domains(base, ["a.test"])
    https = parse_port("published=443,target=80,host=a.test,tls=auto,basic-auth=users", "")
    old = replace(spec, endpoint=replace(spec.endpoint, ports=(spec.endpoint.ports[0], https)))
    generated = with_domains(add_labels(base, _build_access_labels(without_domains(old), 80)), ["a.test"])
    assert comparable_spec(spec) != comparable_spec(old) == comparable_spec(generated)
