"""A stack's operator can't extend what an admin granted, or affect other stacks through it."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.versions.secret_rotation import rotation_rollback_writes
from swarmbus.kit.errors import Conflict, InvalidArgument, PermissionDenied
from swarmbus.kit.messages import control, networks, secrets_configs
from swarmbus.kit.model import specs
from swarmbus.kit.model.objects import Config, Network, Secret, Service
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.stacks import SHARED_LABEL, STACK_LABEL
from swarmbus.kit.model.states import MountType
from tests.support.components.user_requests import OPERATOR, Manager, build_account, build_state, send
from tests.support.running import run_async

SITE = replace(OPERATOR, stacks=("site",))
ADMIN = replace(OPERATOR, name="root", role=UserRole.ADMIN)
PRIVILEGED = {"capability_add": ("CAP_NET_ADMIN",)}


def named(name, **labels):
    return specs.Annotations(name=name, labels={STACK_LABEL: name.partition("_")[0], **labels})


def service(name, *ports, attached=(), **container):
    task = specs.TaskSpec(container=specs.ContainerSpec(image="nginx", **container), networks=attached)
    spec = specs.ServiceSpec(annotations=named(name), task=task, endpoint=specs.EndpointSpec(ports=ports))
    return Service(id=name, spec=spec)


def http(host, *paths):
    ingress = specs.IngressConfig(http=specs.HttpConfig(hosts=(host,), paths=paths))
    return specs.PortConfig(target_port=80, published_port=80, ingress=ingress)


def key(version, **fields):
    return Secret(id=version, spec=specs.SecretSpec(annotations=named("shop_key"), data=b"x"), **fields)


def using_key(version):
    return (specs.SecretReference(secret_id=version, secret_name="shop_key", target=specs.FileTarget(name="key")),)


def create(new, *objects):
    send(SITE, control.CREATE_SERVICE, control.CreateServiceRequest(spec=new.spec), *objects)


def update(old, new, *objects):
    send(SITE, control.UPDATE_SERVICE, control.build_spec_update(old, new.spec), old, *objects)


def test_granted_path_under_wildcard_of_other_stack_cannot_be_changed():
    shop, docs = service("shop_web", http("*.example.org")), service("site_web", http("a.example.org", "/docs"))
    update(service("site_web", http("a.example.org")), docs, shop)
    with pytest.raises(InvalidArgument, match=r"already serves a\.example\.org"):
        update(docs, service("site_web", http("a.example.org", "/login")), shop)


def test_plain_tcp_port_cannot_take_https_connections_of_other_stack():
    tcp = service("site_web", specs.PortConfig(target_port=1, published_port=443))
    create(tcp)
    with pytest.raises(InvalidArgument, match="already serves a hostname on port 80"):
        create(tcp, service("shop_web", http("example.org")))


def test_granted_secret_cannot_be_replaced_with_its_earlier_version():
    old, new = (service("site_web", secrets=using_key(version)) for version in ("v2", "v1"))
    with pytest.raises(InvalidArgument, match="secret not found in stack site"):
        update(old, new, key("v1", superseded_by="v2"), key("v2", number=2))


def test_denied_network_does_not_reveal_other_subnets():
    ipam = (specs.IpamConfig(subnet="10.7.2.0/24"),)
    theirs = Network(id="n", spec=specs.NetworkSpec(annotations=named("shop_net")), ipam=ipam)
    request = networks.CreateNetworkRequest(spec=specs.NetworkSpec(annotations=named("site_net"), ipam=ipam))
    with pytest.raises(PermissionDenied):
        send(SITE, networks.CREATE_NETWORK, request, theirs)


@pytest.mark.parametrize("target", ["n", "shop_net", "SHOP_net"])
def test_taken_alias_is_rejected_with_any_spelling_of_network(target):
    shared = Network(id="n", spec=specs.NetworkSpec(annotations=named("shop_net", **{SHARED_LABEL: "site"})))
    ours, theirs = ((specs.NetworkAttachmentConfig(target=each, aliases=("db",)),) for each in (target, "n"))
    with pytest.raises(InvalidArgument, match="the name is taken"):
        create(service("site_db", attached=ours), shared, service("shop_db", attached=theirs))


@pytest.mark.parametrize(("name", "is_denied"), [("site_data", False), ("site_n1-logs", True)])
def test_volume_template_protects_only_names_that_it_can_expand_to(name, is_denied):
    ours, theirs = ((specs.Mount(type=MountType.VOLUME, source=s, target="/d"),) for s in (name, "{{.Node.ID}}-logs"))
    with pytest.raises(InvalidArgument, match="volume not found") if is_denied else nullcontext():
        create(service("site_db", mounts=ours), service("shop_agent", mounts=theirs, **PRIVILEGED))


@pytest.mark.parametrize(
    ("user", "shop", "failed", "is_reverted"),
    [
        (ADMIN, PRIVILEGED, "site_web", True),
        (OPERATOR, {}, "site_web", True),
        (OPERATOR, PRIVILEGED, "site_web", False),
        (OPERATOR, PRIVILEGED, "shop_web", True),
        (SITE, {}, "site_web", False),
        (SITE, {}, "shop_web", True),
    ],
)
def test_failed_service_reverts_rotation_only_if_its_operators_could_rotate(user, shop, failed, is_reverted):
    readers = service("site_web", secrets=using_key("v1")), service("shop_web", secrets=using_key("v1"), **shop)
    state = build_state(build_account(ADMIN), build_account(user), key("v1"), *readers)
    request = secrets_configs.RotateSecretRequest(secret_id="v1", data=b"new")
    run_async(Manager(state).send(ADMIN, secrets_configs.ROTATE_SECRET, request))
    rotated = state.services[failed]
    status = replace(rotated.update_status, started_at=rotated.meta.updated_at)  # This store has a clock of its own.
    assert bool(rotation_rollback_writes(state, replace(rotated, update_status=status), 2.0)) is is_reverted


@pytest.mark.parametrize(("name", "is_denied"), [("site_panel", False), ("shop_panel", True)])
def test_protected_login_service_of_other_stack_cannot_be_scaled_or_restarted(name, is_denied):
    ingress = specs.IngressConfig(http=specs.HttpConfig(forward_auth="site_login:80/"))
    login, panel = service("site_login"), service(name, specs.PortConfig(target_port=80, ingress=ingress), **PRIVILEGED)
    with pytest.raises(PermissionDenied, match="authorizes the requests") if is_denied else nullcontext():
        update(login, replace(login, spec=replace(login.spec, mode=specs.Replicated(replicas=0))), panel)
    with pytest.raises(PermissionDenied, match="authorizes the requests") if is_denied else nullcontext():
        send(SITE, control.REMOVE_TASK, control.RemoveTaskRequest(task_id=login.id), login, panel)


@pytest.mark.parametrize(
    ("user", "settings", "is_rejected"),
    [(OPERATOR, PRIVILEGED, True), (OPERATOR, {}, False), (ADMIN, PRIVILEGED, False)],
)
def test_new_privileged_service_does_not_get_version_that_operator_may_have_written(user, settings, is_rejected):
    request = control.CreateServiceRequest(spec=service("shop_web", secrets=using_key("v1"), **settings).spec)
    versions = key("v1", superseded_by="v2"), key("v2", number=2)
    with pytest.raises(Conflict, match="was rotated") if is_rejected else nullcontext():
        send(ADMIN, control.CREATE_SERVICE, request, build_account(user), *versions)


@pytest.mark.parametrize("options", [{"forward_auth": "shop_login:80/"}, {"basic_auth_secret": "shop_key"}, {}])
def test_secret_that_guards_protected_service_cannot_be_mounted(options):
    port = specs.PortConfig(target_port=80, ingress=specs.IngressConfig(http=specs.HttpConfig(**options)))
    login, reader = (service(name, secrets=using_key("v1")) for name in ("shop_login", "site_web"))
    stored = key("v1"), login, service("shop_panel", port, secrets=using_key("v1"), **PRIVILEGED)
    with pytest.raises(PermissionDenied, match="controls the access") if options else nullcontext():
        send(OPERATOR, control.CREATE_SERVICE, control.CreateServiceRequest(spec=reader.spec), *stored)
    update(reader, service("site_web", secrets=using_key("v1"), args=("new",)), *stored)


@pytest.mark.parametrize("name", ["shop_key", "backup-key"])
@pytest.mark.parametrize("guess", [b"x", b"wrong"])
def test_denied_update_does_not_confirm_value_of_secret(name, guess):
    secret = Secret(id="v1", spec=specs.SecretSpec(annotations=named(name), data=b"x"))
    request = secrets_configs.UpdateSecretRequest(secret_id="v1", version=0, spec=replace(secret.spec, data=guess))
    panel = service("shop_panel", secrets=using_key("v1"), **PRIVILEGED)
    with pytest.raises(PermissionDenied):
        send(OPERATOR, secrets_configs.UPDATE_SECRET, request, secret, panel)


def test_template_cannot_test_value_of_secret_that_is_mounted_under_wrong_name():
    def get_error(guess):
        # The template exceeds the size limit only if the guess is right.
        text = '{{if eq (secret "key") "' + guess + '"}}' + '{{config "c"}}' * 100 + "x" * 100_000 + "{{end}}"
        spec = specs.ConfigSpec(annotations=named("site_c"), data=text.encode(), templating="golang")
        config = specs.ConfigReference(config_id="c", config_name="site_c", target=specs.FileTarget(name="c"))
        reader = service("site_web", secrets=(replace(*using_key("v1"), secret_name="other"),), configs=(config,))
        request = control.CreateServiceRequest(spec=reader.spec)
        with pytest.raises(InvalidArgument, match="different name") as error:
            send(OPERATOR, control.CREATE_SERVICE, request, key("v1"), Config(id="c", spec=spec))
        return str(error.value)

    assert get_error("x") == get_error("y")
