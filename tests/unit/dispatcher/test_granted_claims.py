"""A stack's operator can't extend what an admin granted, or affect other stacks through it."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.dropped_grants import build_grant
from swarmbus.dispatcher.core.permissions.logins import check_login_change, find_lookup_login
from swarmbus.dispatcher.core.versions.secret_rotation import rotation_rollback_writes
from swarmbus.features.applications.objects import FOLLOWER_LABEL
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, PermissionDenied, SwarmError
from swarmbus.kit.messages import control, networks, secrets_configs
from swarmbus.kit.messages.exec import OPEN, OpenExec, RunCommand
from swarmbus.kit.messages.volumes import REMOVE_LOCAL_VOLUME
from swarmbus.kit.model import specs
from swarmbus.kit.model.objects import Config, LocalVolume, Network, Secret, Service, Task, UpdateStatus
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.stacks import SHARED_LABEL, STACK_LABEL
from swarmbus.kit.model.states import MountType, UpdateState
from swarmbus.kit.model.storage.local_volumes import SLOT_SUFFIX, HeldVolume, build_local_volume_id, get_volume_key
from tests.support.components.user_requests import OPERATOR, Manager, build_account, build_state, send
from tests.support.running import run_async
from tests.support.simulated.convergence import a_node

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


def test_new_login_service_does_not_get_version_that_operator_may_have_written():
    ingress = specs.IngressConfig(http=specs.HttpConfig(forward_auth="shop_login:80/"))
    panel = service("shop_panel", specs.PortConfig(target_port=80, ingress=ingress), **PRIVILEGED)
    request = control.CreateServiceRequest(spec=service("shop_login", secrets=using_key("v1")).spec)
    versions = key("v1", superseded_by="v2"), key("v2", number=2)
    with pytest.raises(Conflict, match="was rotated"):
        send(ADMIN, control.CREATE_SERVICE, request, build_account(OPERATOR), panel, *versions)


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


def mounting(name, source, kind=MountType.VOLUME, **container):
    return service(name, mounts=(specs.Mount(type=kind, source=source, target="/d"),), **container)


def ordering(name, host, secret):
    port = http(host)
    return service(
        name, replace(port, published_port=443, ingress=replace(port.ingress, tls_auto=True, tls_secret=secret))
    )


def with_image(stored, image, login=""):
    container = replace(stored.spec.task.container, image=image, registry_auth=login)
    return replace(stored, spec=replace(stored.spec, task=replace(stored.spec.task, container=container)))


def before(stored, earlier):
    return replace(stored, previous_spec=earlier.spec, update_status=UpdateStatus(state=UpdateState.UPDATING))


def script(version, **fields):
    return Config(id=version, spec=specs.ConfigSpec(annotations=named("shop_sh"), data=b"x"), **fields)


def using_script(version):
    return service(
        "site_web",
        configs=(specs.ConfigReference(config_id=version, config_name="shop_sh", target=specs.FileTarget(name="sh")),),
    )


def volume(name):
    held = HeldVolume(name=name, engine="docker", made_at=5.0)
    return LocalVolume(id=build_local_volume_id("n1", get_volume_key(held)), node_id="n1", held=held)


SHOP, WEB, CLUSTER = service("shop_web"), service("site_web"), MountType.CLUSTER
DISK = mounting("shop_db", "shop_disk", CLUSTER, **PRIVILEGED)
FOLLOWER = replace(WEB, spec=replace(WEB.spec, annotations=named("site_web", **{FOLLOWER_LABEL: "true"})))
SHOP_IMAGE = with_image(SHOP, f"127.0.0.1:4252/shop/web@sha256:{'0' * 64}")
SITE_TLS = Secret(id="tls", spec=specs.SecretSpec(annotations=named("site_tls")))
SHOP_SITE = ordering("shop_web", "shop.test", "site_tls")


@pytest.mark.parametrize(
    ("user", "old", "new", "stored", "reason"),
    [
        (OPERATOR, None, mounting("site_db", "shop_disk", CLUSTER), [DISK], "only admins can change"),
        (OPERATOR, None, mounting("site_db", "group:fast", CLUSTER), [DISK], "only admins can change"),
        (OPERATOR, None, mounting("site_db", f"db{SLOT_SUFFIX}"), [mounting("a", "db-2", **PRIVILEGED)], "db-2 is used"),
        (
            OPERATOR, None, service("a", attached=(specs.NetworkAttachmentConfig(target="n", driver_options={"a": ""}),)),
            [], "network options",
        ),
        (OPERATOR, FOLLOWER, None, [], "is a system service"),
        (OPERATOR, None, with_image(WEB, "localhost/a"), [with_image(SHOP, "localhost/a")], "link-local"),
        (
            OPERATOR, None, service("site_web", attached=(specs.NetworkAttachmentConfig(target="n"),)),
            [Network(id="n", spec=specs.NetworkSpec(annotations=FOLLOWER.spec.annotations))], "belongs to system",
        ),
        (
            SITE, None, service("site_web", attached=(specs.NetworkAttachmentConfig(target="n"),)),
            [Network(id="n", spec=specs.NetworkSpec(annotations=named("shop_net", **{SHARED_LABEL: "blog"})))], "not found",
        ),
        (SITE, volume("site_data"), None, [mounting("shop_db", "site_data")], "not found"),
        (SITE, None, mounting("site_db", "site_data"), [before(SHOP, mounting("shop_web", "site_data"))], "not found"),
        (SITE, using_script("v2"), using_script("v1"), [script("v1", superseded_by="v2"), script("v2")], "not found"),
        (SITE, before(WEB, SHOP_IMAGE), with_image(WEB, SHOP_IMAGE.spec.task.container.image), [], "not an image of"),
        (SITE, None, SITE_TLS, [SHOP_SITE], "is also used outside"),
        (SITE, None, SITE_TLS, [before(SHOP, SHOP_SITE)], "is also used outside"),
        (SITE, None, ordering("site_web", "site.test", "site_tls"), [SHOP_SITE], "secret not found"),
        (SITE, None, ordering("site_web", "site.test", "shop_tls"), [script("v1")], "secret not found"),
        (SITE, *(ordering("site_web", x, "shop_key") for x in ("a.test", "b.test")), [key("v1")], "secret not found"),
    ],
)  # fmt: skip
def test_operator_cannot_reach_other_services_indirectly(user, old, new, stored, reason):
    state = build_state(*stored, *filter(None, [old]))
    with pytest.raises(SwarmError, match=reason):
        PermissionCheck(user, state).check_change(old, new)


def test_operator_cannot_exec_into_task_with_protected_volume_or_unknown_spec():
    stored = mounting("site_web", "data"), mounting("shop_db", "data", **PRIVILEGED)
    for task, reason in ("site_web", "volume data is used by"), ("old", "spec no longer exists"):
        request = OpenExec(task_id=task, act=RunCommand(argv=("sh",)))
        with pytest.raises(PermissionDenied, match=reason):
            send(OPERATOR, OPEN, request, *stored, Task(id="old", service_id="site_web", spec_version=9))


@pytest.mark.parametrize(("name", "reason"), [("data", "does not belong to a stack"), ("shop_data", "only admins")])
def test_node_gets_no_request_to_remove_volume_that_operator_cannot_remove(name, reason):
    with pytest.raises(PermissionDenied, match=reason):
        send(
            OPERATOR, REMOVE_LOCAL_VOLUME, REMOVE_LOCAL_VOLUME.request(name=name, node="n1"), a_node("n1"), volume(name)
        )


@pytest.mark.parametrize(
    ("user", "other", "is_denied"), [(OPERATOR, {}, False), (OPERATOR, PRIVILEGED, True), (SITE, {}, True)]
)
def test_rollback_gives_code_of_operator_no_volume_that_they_could_not_mount(user, other, is_denied):
    stored = replace(mounting("site_web", "shop_data"), previous_spec=with_image(WEB, "old").spec, spec_version=2)
    request = control.UpdateServiceRequest(service_id=stored.id, version=0, rollback=True)
    others = build_account(user), mounting("shop_db", "shop_data", **other)
    with pytest.raises(FailedPrecondition, match="would stop using volume") if is_denied else nullcontext():
        send(ADMIN, control.UPDATE_SERVICE, request, stored, *others)


def test_operator_gets_registry_login_only_of_services_that_they_can_change():
    private = with_image(SHOP, "reg.test/shop", "sesame")
    request = control.CreateServiceRequest(spec=with_image(WEB, "reg.test/shop").spec)
    state = build_state(build_account(SITE), private)
    run_async(Manager(state).send(SITE, control.CREATE_SERVICE, request))
    assert not state.find_service_by_name("site_web").spec.task.container.registry_auth
    assert "sesame" not in repr(build_grant(private.spec, ()))
    protected = with_image(service("shop_web", **PRIVILEGED), "reg.test/shop", "sesame")
    assert [find_lookup_login(build_state(x), OPERATOR, "reg.test/a") for x in (private, protected)] == ["sesame", ""]
    with pytest.raises(PermissionDenied, match="the login applies to service shop_web"):
        check_login_change(build_state(before(SHOP, protected)), OPERATOR, "reg.test", "shop", is_removal=False)


def test_config_is_not_removed_while_update_starts_to_use_it():
    async def scenario():
        manager, removal = Manager(build_state(build_account(ADMIN), WEB, script("v1"))), secrets_configs.REMOVE_CONFIG
        return await asyncio.gather(
            manager.is_accepted(ADMIN, control.UPDATE_SERVICE, control.build_spec_update(WEB, using_script("v1").spec)),
            manager.is_accepted(ADMIN, removal, removal.request(config_id="v1")),
        )

    assert sorted(run_async(scenario())) == [False, True]
