"""Only an admin can take, change, or impersonate the published dashboard."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.reserved_hostnames import list_reserved_hostnames
from swarmbus.features.dashboard_access.core.service import (
    SERVICE,
    Site,
    build_dashboard_spec,
    find_route_conflict,
    has_catch_all,
    list_dashboard_services,
    parse_host,
    read_site,
)
from swarmbus.features.dashboard_access.objects import CERTIFICATE_PREFIX
from swarmbus.kit.errors import InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.messages import control, extensions, secrets_configs
from swarmbus.kit.messages.exec import OPEN, ForwardPort, OpenExec, RunCommand
from swarmbus.kit.model.networking.port_policies import is_restricted
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Secret, Service
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    FileTarget,
    Placement,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.state.transaction import create as create_op
from tests.support.components.user_requests import OPERATOR, SITE_OPERATOR, build_spec, send
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

HOST = "dash.example.org"
SITE = Site(HOST, secret=f"{CERTIFICATE_PREFIX}1")
DASHBOARD = Service(id="dash", spec=build_dashboard_spec(SERVICE, SITE, "c", ()))
CERTIFICATE = Secret(id="cert", spec=SecretSpec(annotations=Annotations(name=SITE.secret), data=b"key"))
OVERLAPPING = (
    f"443,host={HOST},path=/ui/login,tls=auto",
    f"443,host={HOST.upper()},path=/ui,tls=auto",
    f"443,host=a.example.org,redirect-from={HOST},tls=auto",
    "443,host=*.example.org,tls=auto",
    "443,sni=*.example.org",
    f"443,sni={HOST}",
    f"8443,sni={HOST}",
    f"8443,host={HOST},tls=auto",
    f"80,host={HOST},path=/.well-known",
    "80,host=*.example.org",
    "80",
    "80,mode=host",
    "443",
)
SEPARATE = ("443,host=shop.example.org,tls=auto", f"443,host=a.{HOST},tls=auto", "80,http", "443,sni=*", "8080")


def create(user: User, spec: ServiceSpec, *objects: Any) -> None:
    send(user, control.CREATE_SERVICE, control.CreateServiceRequest(spec=spec), *(objects or (DASHBOARD, CERTIFICATE)))


@pytest.mark.parametrize("port", OVERLAPPING)
def test_overlapping_route_is_rejected_before_and_after_publishing(port: str) -> None:
    spec = build_spec("site_web", port)
    assert find_route_conflict(DASHBOARD.spec, [Service(id="web", spec=spec)]).startswith("service site_web serves")
    with pytest.raises(PermissionDenied):
        create(OPERATOR, spec)
    with pytest.raises((PermissionDenied, InvalidArgument)):
        create(SITE_OPERATOR, spec)


@pytest.mark.parametrize("port", SEPARATE)
def test_other_hostnames_share_the_ports(port: str) -> None:
    spec = build_spec("site_web", port)
    assert not find_route_conflict(DASHBOARD.spec, [Service(id="web", spec=spec)])
    create(OPERATOR, spec)


@pytest.mark.parametrize("port", ["80,http", "443,sni=*"])
def test_catch_all_cannot_validate_hostname_that_has_no_route_on_its_port(port: str) -> None:
    own = Service(id="dash", spec=build_dashboard_spec(SERVICE, Site(HOST, 8443, "own", is_automatic=False), "c", ()))
    with pytest.raises(PermissionDenied, match="every hostname"):
        create(OPERATOR, build_spec("site_web", port), own)


def test_operator_cannot_use_or_replace_certificate() -> None:
    mounted = SecretReference(secret_id="cert", secret_name=SITE.secret, target=FileTarget(name="key"))
    for objects in ((DASHBOARD, CERTIFICATE), (CERTIFICATE,)):
        for spec in (
            build_spec("site_web", secrets=(mounted,)),
            build_spec("site_web", f"443,host=a.test,tls-secret={SITE.secret}"),
        ):
            with pytest.raises(PermissionDenied):
                create(OPERATOR, spec, *objects)
    with pytest.raises(PermissionDenied):
        send(OPERATOR, secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=CERTIFICATE.spec))


def test_operator_cannot_send_login_requests_to_dashboard() -> None:
    with pytest.raises(PermissionDenied):
        create(OPERATOR, build_spec("site_web", f"80,host=a.test,forward-auth={SERVICE}:8000/ui/me"))


@pytest.mark.parametrize("user", [OPERATOR, SITE_OPERATOR])
def test_operator_cannot_enter_restart_or_remove_service(user: User) -> None:
    restarted = replace(DASHBOARD.spec, task=replace(DASHBOARD.spec.task, force_update=1))
    for method, request in (
        (OPEN, OpenExec(task_id="dash", act=RunCommand(argv=("id",)))),
        (OPEN, OpenExec(task_id="dash", act=ForwardPort(port="8000"))),
        (control.UPDATE_SERVICE, control.build_spec_update(DASHBOARD, restarted)),
        (control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id="dash")),
    ):
        with pytest.raises((PermissionDenied, NotFound)):
            send(user, method, request, DASHBOARD, CERTIFICATE)


def test_operator_cannot_redirect_sign_in_links_with_imitation() -> None:
    imitation = replace(DASHBOARD.spec, task=replace(DASHBOARD.spec.task, driver="docker"))
    assert list_dashboard_services([Service(id="fake", spec=imitation), DASHBOARD]) == [DASHBOARD]


def test_spec_is_valid_relayed_over_tls_and_adopts_settings_of_shared_port() -> None:
    shop = build_spec("site_web", "443,host=shop.test,tls=auto,idle-timeout=5m,http-head-max=64k")
    spec = build_dashboard_spec(SERVICE, SITE, "c", [Service(id="web", spec=shop)])
    assert not find_service_errors(spec)
    assert read_site(spec) == SITE
    assert is_restricted(spec.endpoint.ports[0].ingress)
    assert not find_port_sharing_conflict(spec.endpoint.ports[0], list_served_ports(shop)[0])


@pytest.mark.parametrize("text", ["", "*", "*.example.org", "10.0.0.1", "a.org:8443", "a.org/x", "a.org.", "{{.x}}"])
def test_host_must_be_dns_name(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_host(text)


def test_hostname_remains_reserved_after_service_is_removed() -> None:
    swarm = MemorySwarm(0)
    swarm.write(create_op(DASHBOARD))
    swarm.settle()
    swarm.remove_service(SERVICE)
    swarm.settle()
    assert list_reserved_hostnames(swarm.state) == [HOST]
    (record,) = swarm.state.resources.values()
    (kind,) = swarm.state.extensions.values()
    for port in OVERLAPPING:
        with pytest.raises(PermissionDenied, match="impersonate"):
            create(OPERATOR, build_spec("site_web", port), kind, record)
    for port in SEPARATE:
        create(OPERATOR, build_spec("site_web", port), kind, record)
    for method in (extensions.REMOVE_RESOURCE, extensions.REMOVE_EXTENSION):
        with pytest.raises(PermissionDenied):
            send(OPERATOR, method, b"", kind, record)
    admin = replace(OPERATOR, name="root", role=UserRole.ADMIN)
    ref = extensions.GET_RESOURCE.request(ref=f"swarmbus-reserved-hostnames:{HOST}")
    found = send(admin, extensions.GET_RESOURCE, ref, kind, record).resource
    send(admin, extensions.REMOVE_RESOURCE, extensions.RemoveResourceRequest(resource_id=found.id), kind, record)


def test_anti_affinity_of_another_service_does_not_block_dashboard() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(
        a_service_spec("shy", task=TaskSpec(driver="fake", placement=Placement(anti_affinity=(SERVICE,))))
    )
    swarm.settle()
    (node,) = swarm.state.nodes.values()
    swarm.write(
        build_update_op(
            replace(node, description=replace(node.description, drivers=(*node.description.drivers, "process")))
        )
    )
    swarm.create_service(a_service_spec(SERVICE, task=replace(DASHBOARD.spec.task, placement=Placement())))
    swarm.settle()
    assert [each.node_id for each in swarm.tasks(SERVICE)] == [node.id]


def test_catch_alls_that_need_confirmation() -> None:
    ports = (*SEPARATE, "8443,sni=*", "9443,sni=*")
    found = [each for each in ports if has_catch_all(build_spec("site_web", each), Site(HOST, 8443))]
    assert found == ["80,http", "443,sni=*", "8443,sni=*"]


@pytest.mark.parametrize("port", ["80,mode=host,host=a.test", "443,mode=host,sni=a.test"])
def test_host_mode_port_receives_dashboard_hostname_despite_its_options(port: str) -> None:
    spec = build_spec("site_web", port)
    assert has_catch_all(spec, Site(HOST, 8443))
    assert "every hostname" in find_route_conflict(DASHBOARD.spec, [Service(id="web", spec=spec)])


def test_operator_cannot_send_own_certificate_of_dashboard_to_workers() -> None:
    own = Service(id="dash", spec=build_dashboard_spec(SERVICE, Site(HOST, 443, "own", is_automatic=False), "c", ()))
    secret = Secret(id="own", spec=SecretSpec(annotations=Annotations(name="own"), data=b"key"))
    with pytest.raises(PermissionDenied):
        create(OPERATOR, build_spec("site_web", "443,host=a.test,tls-secret=own"), own, secret)
