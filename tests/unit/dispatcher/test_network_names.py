"""Tests which DNS names a stack-scoped user can give a service on a shared network."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import NetworkId, ServiceId
from swarmbus.kit.model.networking.host_names import to_host_name
from swarmbus.kit.model.objects import Network, Service
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import SHARED_LABEL, STACK_LABEL
from tests.support.components.user_requests import build_state

USER = User(name="ci", role=UserRole.OPERATOR, public_key=b"c" * 32, ends_at=2e9, stacks=("site",))
ESCAPED = '{{"api\\u002eexample\\u002eorg"}}'


def annotations(name: str, **labels: str) -> Annotations:
    stack, separator, _ = name.partition("_")
    return Annotations(name=name, labels={STACK_LABEL: stack, **labels} if separator else labels)


def spec(name: str, *networks: str, alias: str = "", hostname: str = "", **labels: str) -> ServiceSpec:
    """Return a service as a stack file creates it, with its short name as an alias."""
    aliases = tuple(filter(None, (alias, name.partition("_")[2])))
    attachments = tuple(NetworkAttachmentConfig(target=NetworkId(each), aliases=aliases) for each in networks)
    task = TaskSpec(container=ContainerSpec(hostname=hostname), networks=attachments)
    return ServiceSpec(annotations=annotations(name, **labels), task=task)


SHOP = (
    spec("shop_front", "proxy", "shop_default", "backend", hostname="front-{{.Task.Slot}}"),
    spec("shop_db", "shop_default"),
    spec("shop_cart", "proxy", hostname="cart-2"),
    spec("redis", "backend", alias="cache"),
)


def deploy(
    new: ServiceSpec,
    before: ServiceSpec | None = None,
    *,
    others: tuple[ServiceSpec, ...] = SHOP,
    driver: str = "overlay",
    shared: str = "*",
) -> None:
    named = (
        annotations("proxy", **{SHARED_LABEL: shared}),
        *map(annotations, ("shop_default", "site_default", "backend")),
    )
    networks = tuple(
        Network(id=NetworkId(f"id-{each.name}"), spec=NetworkSpec(annotations=each, driver=DriverConfig(name=driver)))
        for each in named
    )
    services = tuple(Service(id=ServiceId(each.annotations.name), spec=each) for each in others)
    old = None if before is None else Service(id=ServiceId("own"), spec=before)
    PermissionCheck(USER, build_state(*services, *networks)).check_change(old, Service(id=ServiceId("own"), spec=new))


@pytest.mark.parametrize("name", ["site_web", "site_db", "site_my_app"])
@pytest.mark.parametrize("hostname", ["", "www", "www-{{.Task.Slot}}", "{{ .Service.Name }}-{{.Service.Labels.tier}}"])
def test_ordinary_service_deploys_on_shared_network(name: str, hostname: str) -> None:
    deploy(spec(name, "proxy", "site_default", hostname=hostname, tier="blue"))


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("Front", "taken on network proxy"),
        ("front-7", "taken on network proxy"),
        ("Cache", "taken on another network"),
        ("redis", "taken on another network"),
        ("SHOP_db", "reserved"),
        ("shop_later", "reserved"),
        ("localhost", "reserved"),
        ("0123456789ab", "reserved"),
        ("tasks.db", "could shadow another name"),
        (to_host_name("shop_later"), "could shadow another name"),
        ("api.example.org", "could shadow another name"),
    ],
)
def test_dns_name_of_another_service_cannot_be_used_as_name_alias_or_hostname(name: str, reason: str) -> None:
    for each in (
        spec(f"site_{name}", "proxy"),
        spec("site_web", "proxy", alias=name),
        spec("site_web", "proxy", hostname=name),
        spec("site_web", "proxy", hostname="{{.Service.Labels.host}}", host=name),
    ):
        with pytest.raises(InvalidArgument, match=reason):
            deploy(each)


def test_service_can_have_its_own_host_name_as_alias_on_shared_network() -> None:
    deploy(spec("site_web", "proxy", alias=to_host_name("site_web")))
    with pytest.raises(InvalidArgument, match="could shadow another name"):
        deploy(spec("site_web", "proxy", alias=to_host_name("site_api")))


@pytest.mark.parametrize("hostname", ["cart-{{.Task.Slot}}", "front-1{{.Task.Slot}}"])
def test_slot_templated_hostname_is_checked_for_conflicts_in_every_slot(hostname: str) -> None:
    with pytest.raises(InvalidArgument, match="taken on network proxy"):
        deploy(spec("site_web", "proxy", hostname=hostname))


@pytest.mark.parametrize(
    "hostname",
    [ESCAPED, '{{"front"}}', '{{if eq .Task.Slot "7"}}front{{end}}', "{{.Node.Hostname}}", "{{.Service.Labels.a}}" * 9],
)
def test_unpredictable_templated_hostname_is_rejected_on_shared_network(hostname: str) -> None:
    deploy(spec("site_web", "site_default", hostname=hostname, a="a" * 500))
    with pytest.raises(InvalidArgument, match="must be known before deployment"):
        deploy(spec("site_web", "proxy", hostname=hostname, a="a" * 500))


@pytest.mark.parametrize("hostname", ["{{.Service.Labels.host}}", '{{index .Service.Labels "host"}}'])
def test_label_update_cannot_change_templated_hostname_that_admin_configured(hostname: str) -> None:
    before = spec("site_web", "proxy", hostname=hostname, host="site.example.org")
    deploy(replace(before, rebalance=True), before)
    with pytest.raises(InvalidArgument, match="network proxy"):
        deploy(spec("site_web", "proxy", hostname=hostname, host="api.example.org"), before)


def test_existing_hostname_is_checked_when_service_joins_shared_network() -> None:
    with pytest.raises(InvalidArgument, match="must be known before deployment"):
        deploy(
            spec("site_web", "site_default", "proxy", hostname=ESCAPED),
            spec("site_web", "site_default", hostname=ESCAPED),
        )


def test_service_is_rejected_on_bridge_network_when_another_stack_uses_its_short_name() -> None:
    deploy(spec("site_web", "proxy"), driver="bridge")
    with pytest.raises(InvalidArgument, match="taken on another network"):
        deploy(spec("site_db", "proxy"), driver="bridge")


def test_dns_name_restrictions_apply_to_stack_network_once_service_from_other_stack_joins() -> None:
    dotted = spec("site_web", "site_default", alias="api.example.org")
    deploy(dotted)
    with pytest.raises(InvalidArgument, match="could shadow another name on network site_default"):
        deploy(dotted, others=(spec("traefik", "site_default"),))


@pytest.mark.parametrize("shared", ["site,Blog", "site,bl*", "*,blog"])
def test_dns_names_with_prefix_of_another_stack_are_reserved_before_that_stack_is_deployed(shared: str) -> None:
    deploy(spec("site_my_app", "proxy", alias="site_app"), shared=shared)
    for each in (spec("site_web", "proxy", alias="blog_db"), spec("site_blog_db", "proxy")):
        with pytest.raises(InvalidArgument, match="reserved on network proxy"):
            deploy(each, shared=shared)
