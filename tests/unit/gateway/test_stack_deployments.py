"""Tests the admission rules for a stack-scoped user's services, covering each indirect way to affect other stacks."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest
from msgspec.structs import astuple, replace

from swarmbus.dispatcher.core.control.placeholders import PLACEHOLDER_DATA
from swarmbus.gateway.core.authorization.stack_event_filter import StackEventFilter
from swarmbus.gateway.core.authorization.stack_permissions import RULES
from swarmbus.gateway.core.authorization.stack_scope import ClusterObjectSnapshot, StackScope
from swarmbus.kit.errors import (
    AlreadyExists,
    Dependents,
    Details,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmError,
)
from swarmbus.kit.messages import control, extensions, logs, rebalance, secrets_configs, volumes
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId, ServiceId, SpecVersionId, TaskId, VolumeId
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    LocalVolume,
    Meta,
    Network,
    Object,
    Secret,
    Service,
    SpecVersion,
    Task,
    Volume,
)
from swarmbus.kit.model.objects_part import list_shared_resource_kinds
from swarmbus.kit.model.security.certificates import ORDERED_FROM
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    Dependency,
    DriverConfig,
    EndpointSpec,
    FileTarget,
    HttpConfig,
    IngressConfig,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    Placement,
    PortConfig,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import SHARED_LABEL, STACK_LABEL
from swarmbus.kit.model.states import LogStream, MountType, PublishMode
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.storage.volumes import VolumeSpec
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, expiry_record_name
from swarmbus.kit.state.tables import TABLE_OF, encode_object
from tests.support.components.user_requests import send

CI = User(name="ci", role=UserRole.OPERATOR, public_key=b"c" * 32, ends_at=2e9, stacks=("site", "pr-*"))


def named(stack: str, name: str, **labels: str) -> Annotations:
    return Annotations(name=f"{stack}_{name}", labels={STACK_LABEL: stack, **labels})


def secret(stack: str, name: str, **labels: str) -> Secret:
    return Secret(
        id=SecretId(f"{stack}-{name}"), spec=SecretSpec(annotations=named(stack, name, **labels), data=PLACEHOLDER_DATA)
    )


def http(*hosts: str, published: int = 80, **more: Any) -> PortConfig:
    ingress = IngressConfig(http=HttpConfig(hosts=hosts), **more)
    return PortConfig(target_port=80, published_port=published, ingress=ingress)


def service(stack: str, name: str, task: TaskSpec = TaskSpec(), ports: tuple[PortConfig, ...] = ()) -> Service:
    spec = ServiceSpec(annotations=named(stack, name), task=task, endpoint=EndpointSpec(ports=ports))
    return Service(id=ServiceId(f"{stack}-{name}"), meta=Meta(version=3), spec=spec)


def mounting(source: str, kind: MountType = MountType.VOLUME) -> TaskSpec:
    return TaskSpec(container=ContainerSpec(mounts=(Mount(type=kind, source=source, target="/data"),)))


def reading(secret_id: str, name: str) -> TaskSpec:
    reference = SecretReference(secret_id=SecretId(secret_id), secret_name=name, target=FileTarget(name="x"))
    return TaskSpec(container=ContainerSpec(secrets=(reference,)))


def joining(target: str, *aliases: str) -> TaskSpec:
    return TaskSpec(networks=(NetworkAttachmentConfig(target=NetworkId(target), aliases=aliases),))


SHARED = {SHARED_LABEL: "site, pr-*"}
PROXY = Network(id=NetworkId("proxy-id"), spec=NetworkSpec(annotations=Annotations(name="proxy", labels=SHARED)))
CONFIG = Config(id=ConfigId("c1"), spec=ConfigSpec(annotations=named("prod", "file")))
ORDERED = Secret(
    id=SecretId("o1"),
    spec=SecretSpec(
        annotations=Annotations(name="old.example.net", labels={ORDERED_FROM: "https://ca"}), data=PLACEHOLDER_DATA
    ),
)
VOLUMES = tuple(
    Volume(id=VolumeId(f"v-{stack}"), spec=VolumeSpec(annotations=named(stack, "disk"), driver=DriverConfig(name="d")))
    for stack in ("site", "prod")
)
PROD = service(
    "prod", "www", mounting("site_lent"),
    (
        http("www.example.org", "*.apps.example.org"), http(published=8000),
        http("auto.example.org", published=443, tls_auto=True),
        PortConfig(target_port=5432, published_port=5432),
        PortConfig(target_port=9000, published_port=9000, publish_mode=PublishMode.HOST),
    ),
)  # fmt: skip
TALKER = service("talk", "db", joining("proxy-id", "db"))
OLD = service("site_old", "db")
MINE = service("site", "www", ports=(http("site.example.org"),))
INVENTORY = ClusterObjectSnapshot(
    services=(PROD, TALKER, OLD, MINE),
    secrets=(
        secret("prod", "key"), secret("site", "key"), secret("prod", "lent", **SHARED), ORDERED,
        Secret(id=SecretId("lost"), spec=SecretSpec(annotations=named("site", "lost")), superseded_by=SecretId("won")),
        Secret(id=SecretId("won"), spec=SecretSpec(annotations=Annotations(name="site_lost"))),
    ),
    configs=(CONFIG,),
    networks=(PROXY, Network(id=NetworkId("n1"), spec=NetworkSpec(annotations=named("prod", "net")))),
    volumes=VOLUMES,
)  # fmt: skip


def check_request(method: Any, request: Any, inventory: ClusterObjectSnapshot = INVENTORY) -> Any:
    if isinstance(spec := getattr(request, "spec", None), ServiceSpec):
        task = replace(spec.task, container=replace(spec.task.container, image="nginx"))
        request = replace(request, spec=replace(spec, task=task))
    return send(CI, method, request, *(each for objects in astuple(inventory) for each in objects))


def created(task: TaskSpec = TaskSpec(), annotations: Annotations | None = None, **more: Any) -> Any:
    spec = ServiceSpec(annotations=annotations or named("site", "new"), task=task, **more)
    return check_request(control.CREATE_SERVICE, control.CreateServiceRequest(spec=spec))


def ports(*published: PortConfig) -> dict[str, Any]:
    return {"endpoint": EndpointSpec(ports=published)}


@pytest.mark.parametrize(
    "good",
    [
        {},
        {"annotations": named("pr-7", "web")},
        {"annotations": named("pr-7", "web_of_mine")},
        {"task": reading("site-key", "site_key")},
        {"task": reading("prod-lent", "prod_lent")},
        {"task": joining("proxy", "web")},
        {"task": replace(joining("proxy"), container=ContainerSpec(hostname="web"))},
        {"task": mounting("site_data")},
        {"task": mounting("")},
        {"task": mounting("site_disk", MountType.CLUSTER)},
        {"task": TaskSpec(placement=Placement(anti_affinity=("site_www", "site_new"), priority=-5))},
        {"depends_on": (Dependency(service="site_later"),)},
        ports(http("new.example.org"), http("new.example.org", published=81)),
        ports(http("a.b.apps.example.org")),
        ports(http("new.example.org", published=443, tls_auto=True)),
        ports(http("old.example.net", published=443, tls_auto=True)),
        ports(http("site.example.org", published=443, tls_secret="site_key")),
        ports(PortConfig(target_port=1), PortConfig(target_port=2, published_port=2222)),
    ],
    ids=str,
)  # fmt: skip
def test_service_that_references_only_stacks_of_its_user_is_accepted(good: dict[str, Any]) -> None:
    created(**good)


@pytest.mark.parametrize(
    "bad",
    [
        {"annotations": Annotations(name="new")},
        {"annotations": Annotations(name="site_new")},
        {"annotations": named("prod", "new")},
        {"annotations": Annotations(name="prod_new", labels={STACK_LABEL: "site"})},
        {"annotations": Annotations(name="site_old_new", labels={STACK_LABEL: "site"})},
        {"annotations": Annotations(name="pr-1_new", labels={STACK_LABEL: "site"})},
        {"annotations": named("site", "new", **{"traefik.http.routers.x.rule": "Host(`www.example.org`)"})},
        {"task": TaskSpec(container=ContainerSpec(labels={"traefik.enable": "true"}))},
        {"task": reading("prod-key", "prod_key")},
        {"task": reading("prod-key", "site_key")},
        {"task": reading("lost", "site_lost")},
        {"task": reading("nobody", "nobody")},
        {"task": TaskSpec(container=ContainerSpec(configs=(ConfigReference(config_id=CONFIG.id, config_name="prod_file"),)))},
        {"task": joining("n1")},
        {"task": joining("prod_net")},
        {"task": joining("prox")},
        {"task": joining("proxy", "db")},
        {"task": joining("proxy", "DB")},
        {"task": joining("proxy", "tasks.db")},
        {"task": joining("proxy", "db.1")},
        {"task": joining("proxy", "api.example.com")},
        {"task": replace(joining("proxy"), container=ContainerSpec(hostname="db"))},
        {"task": replace(joining("proxy"), container=ContainerSpec(hostname="api.example.com"))},
        {"task": mounting("prod_data")},
        {"task": mounting("pr-1_data")},
        {"task": mounting("site_old_data")},
        {"task": mounting("site_lent")},
        {"task": mounting("{{.Service.Name}}")},
        {"task": mounting("prod_disk", MountType.CLUSTER)},
        {"task": mounting("group:fast", MountType.CLUSTER)},
        {"task": TaskSpec(placement=Placement(anti_affinity=("prod_www",)))},
        {"task": TaskSpec(placement=Placement(affinity=("prod_www",)))},
        {"task": TaskSpec(placement=Placement(priority=1))},
        {"depends_on": (Dependency(service="prod_www"),)},
        ports(http("www.example.org")),
        ports(http("WWW.example.org", published=8443)),
        ports(http("x.apps.example.org")),
        ports(http("*.apps.example.org")),
        ports(http("*.example.org")),
        ports(http()),
        ports(http("new.example.org", published=8000)),
        ports(http("new.example.org", published=5432)),
        ports(http("new.example.org", published=80, tls_secret="site_key")),
        ports(http("auto.example.org")),
        ports(PortConfig(target_port=80, published_port=80)),
        ports(PortConfig(target_port=1, published_port=9000, publish_mode=PublishMode.HOST)),
        ports(http("new.example.org", published=443, tls_secret="prod_key")),
        ports(http("new.example.org", published=443, tls_auto=True, tls_secret="prod_key")),
        {
            "annotations": named("site", "new", **{"swarmbus.ingress.80.host": "www.example.org"}),
            **ports(http("new.example.org")),
        },
    ],
    ids=str,
)  # fmt: skip
def test_service_affecting_other_stacks_is_rejected_without_naming_them(bad: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument) as rejected:
        created(**bad)
    assert "prod_www" not in str(rejected.value).replace("got prod_www", "")
    assert "talk" not in str(rejected.value)


def updated(before: Service, **fields: Any) -> Any:
    request = control.UpdateServiceRequest(service_id=before.id, version=before.meta.version, **fields)
    return check_request(control.UPDATE_SERVICE, request, replace(INVENTORY, services=(PROD, before)))


def test_scoped_user_can_keep_settings_granted_by_admin_but_cannot_restore_them_once_removed() -> None:
    placement = Placement(priority=9, affinity=("prod_www",))
    given = service("site", "db", replace(reading("prod-key", "prod_key"), placement=placement))
    updated(given, spec=replace(given.spec, rebalance=True))
    taken = replace(given, spec=replace(given.spec, task=TaskSpec()), previous_spec=given.spec)
    with pytest.raises(InvalidArgument, match="secret not found in stack"):
        updated(taken, rollback=True)
    with pytest.raises(InvalidArgument, match="could preempt other services"):
        updated(taken, spec=replace(taken.spec, task=TaskSpec(placement=Placement(priority=1))))


def test_scoped_user_cannot_widen_volume_or_network_access_granted_by_admin() -> None:
    part = Mount(type=MountType.VOLUME, source="prod_data", target="/data", read_only=True, subpath="public")
    task = replace(joining("n1", "web"), container=ContainerSpec(mounts=(part,)))
    given = service("site", "db", task)
    updated(given, spec=replace(given.spec, rebalance=True))
    for more in (replace(part, read_only=False), replace(part, subpath="")):
        with pytest.raises(InvalidArgument, match="volume not found in stack"):
            updated(given, spec=replace(given.spec, task=replace(task, container=ContainerSpec(mounts=(more,)))))
    other = replace(PROD, spec=replace(PROD.spec, task=joining("n1", "api")))
    request = control.UpdateServiceRequest(
        service_id=given.id,
        version=3,
        spec=replace(given.spec, task=replace(task, networks=joining("n1", "api").networks)),
    )
    with pytest.raises(InvalidArgument, match=r"the name is taken on network \(outside your stacks"):
        check_request(control.UPDATE_SERVICE, request, replace(INVENTORY, services=(other, given)))


def test_scoped_user_can_keep_but_not_add_dns_names_on_network_outside_stack() -> None:
    task = replace(joining("proxy", "www.example.org"), container=ContainerSpec(hostname="old.example.org"))
    given = service("site", "db", task)
    updated(given, spec=replace(given.spec, rebalance=True))
    other = replace(task, container=ContainerSpec(hostname="api.example.com"))
    with pytest.raises(InvalidArgument, match="could shadow another name on network proxy"):
        updated(given, spec=replace(given.spec, task=other))


def test_scoped_user_cannot_change_traefik_label_set_by_admin() -> None:
    rule = "traefik.http.routers.x.rule"
    given = service("site", "db")
    labels = {**given.spec.annotations.labels, rule: "Host(`site.example.org`)"}
    given = replace(given, spec=replace(given.spec, annotations=replace(given.spec.annotations, labels=labels)))
    updated(given, spec=replace(given.spec, rebalance=True))
    task = TaskSpec(container=ContainerSpec(labels={rule: "Host(`www.example.org`)"}))
    with pytest.raises(InvalidArgument, match="external proxy"):
        updated(given, spec=replace(given.spec, task=task))


def test_service_cannot_take_port_80_exclusively_while_other_services_use_acme() -> None:
    """A service with exclusive use of port 80 would block ACME challenges and HTTPS redirects."""
    auto = service("prod", "shop", ports=(http("shop.example.org", published=443, tls_auto=True),))
    inventory = replace(INVENTORY, services=(auto,))
    plain = ServiceSpec(
        annotations=named("site", "new"), endpoint=EndpointSpec(ports=(PortConfig(target_port=1, published_port=80),))
    )
    with pytest.raises(InvalidArgument, match="uses it exclusively"):
        check_request(control.CREATE_SERVICE, control.CreateServiceRequest(spec=plain), inventory)
    fine = replace(plain, endpoint=EndpointSpec(ports=(http("new.example.org"),)))
    check_request(control.CREATE_SERVICE, control.CreateServiceRequest(spec=fine), inventory)


def test_object_cannot_move_between_stacks() -> None:
    for labels in ({}, {STACK_LABEL: "prod"}, {STACK_LABEL: "pr-1"}):
        moved = Annotations(name=MINE.name, labels=labels)
        with pytest.raises(InvalidArgument, match="would remove the object from its stack"):
            updated(MINE, spec=replace(MINE.spec, annotations=moved))
        spec = SecretSpec(annotations=replace(moved, name="site_key"))
        request = secrets_configs.UpdateSecretRequest(secret_id=SecretId("site-key"), version=0, spec=spec)
        with pytest.raises(InvalidArgument, match="would remove the object from its stack"):
            check_request(secrets_configs.UPDATE_SECRET, request)


def test_scoped_user_can_use_but_not_change_secret_shared_by_another_stack() -> None:
    shared = SecretId("prod-lent")
    assert check_request(secrets_configs.GET_SECRET, control.GetRequest(ref="prod_lent")).secret.id == shared
    for method, request in (
        (secrets_configs.REMOVE_SECRET, secrets_configs.RemoveSecretRequest(secret_id=shared)),
        (secrets_configs.ROTATE_SECRET, secrets_configs.RotateSecretRequest(secret_id=shared, data=b"x")),
    ):
        with pytest.raises(NotFound):
            check_request(method, request)


@pytest.mark.parametrize("method", [volumes.REMOVE_LOCAL_VOLUME, volumes.KEEP_VOLUME], ids=lambda each: each.name)
def test_user_can_remove_and_pin_only_own_volumes(method: Any) -> None:
    for name in ("site_data", "docker/site_data", "pr-9_data"):
        RULES[method.name].check(StackScope(CI, INVENTORY), method.request(name=name, node="n1"))
    for name in ("prod_data", "node/prod_data", "site_old_data", "site_lent", "data", "site"):
        with pytest.raises(NotFound):
            RULES[method.name].check(StackScope(CI, INVENTORY), method.request(name=name, node="n1"))


@pytest.mark.parametrize(("names", "is_rejected"), [("docker/site_a node/site_b-*", False), ("docker/site_a node/prod_b", True), ("docker/*", True), ("site_a", True), ("docker/site_o*_a", True), ("docker/site_*_a", True)])  # fmt: skip
def test_stack_expiry_cannot_include_volumes_of_other_stacks(names: str, is_rejected: bool) -> None:
    labels = StackEnd(stack="site", at=1e9, volumes=tuple(names.split())).labels
    spec = ConfigSpec(annotations=Annotations(name=expiry_record_name("site"), labels=labels), data=b"x")
    note = Config(
        id=ConfigId("n"), spec=replace(spec, annotations=replace(spec.annotations, labels={STACK_LABEL: "site"}))
    )
    for method, request in (
        (secrets_configs.CREATE_CONFIG, secrets_configs.CreateConfigRequest(spec=spec)),
        (secrets_configs.UPDATE_CONFIG, secrets_configs.UpdateConfigRequest(config_id=note.id, version=0, spec=spec)),
    ):
        with pytest.raises(InvalidArgument, match="lists a volume outside") if is_rejected else nullcontext():
            check_request(
                method, request, replace(INVENTORY, configs=(note,) if method is secrets_configs.UPDATE_CONFIG else ())
            )


def test_stack_expiry_cannot_include_volumes_of_another_stack_of_same_user() -> None:
    labels = StackEnd(stack="site", at=1e9, volumes=("docker/site_a", "node/pr-1_b-*")).labels
    spec = ConfigSpec(annotations=Annotations(name=expiry_record_name("site"), labels=labels), data=b"x")
    with pytest.raises(PermissionDenied, match="reserved config label"):
        check_request(secrets_configs.CREATE_CONFIG, secrets_configs.CreateConfigRequest(spec=spec))


def test_scoped_user_can_keep_network_granted_by_admin_when_spec_has_its_name() -> None:
    given = service("site", "db", joining("n1"))
    updated(given, spec=replace(given.spec, task=joining("prod_net")))


def test_secret_used_by_other_stack_cannot_be_rotated() -> None:
    """Rotating it would replace other stacks' tasks."""
    reader = service("prod", "reader", reading("site-key", "site_key"))
    request = secrets_configs.RotateSecretRequest(secret_id=SecretId("site-key"), data=b"x")
    check_request(secrets_configs.ROTATE_SECRET, request)
    with pytest.raises(PermissionDenied, match="is also used outside"):
        check_request(secrets_configs.ROTATE_SECRET, request, replace(INVENTORY, services=(MINE, reader)))


def test_errors_do_not_name_objects_of_other_stacks() -> None:
    bounds = StackScope(CI, INVENTORY)
    error: SwarmError = AlreadyExists(
        "port 80 is published by service 'prod_www' (prod-www), not by site_www or x-prod_www"
    )
    filtered = bounds.mask_names_in_error(error, requested_name="")
    assert isinstance(filtered, AlreadyExists)
    assert str(filtered) == (
        "port 80 is published by service '(outside your stacks)' ((outside your stacks)), not by site_www or x-prod_www"
    )
    taken = AlreadyExists("the service name 'prod_www' is taken by prod-www")
    assert (
        str(bounds.mask_names_in_error(taken, "prod_www"))
        == "the service name 'prod_www' is taken by (outside your stacks)"
    )
    wrong = bounds.mask_names_in_error(
        InvalidArgument.at("secret", "is used by services prod_www, site_www", "site_key"), requested_name=""
    )
    assert "prod" not in repr((wrong.details, str(wrong)))


def test_error_dependents_omit_services_of_other_stacks() -> None:
    dependents = Dependents(target_type="secret", target="site_key", noun="services", names="prod_www, site_www")
    masked = StackScope(CI, INVENTORY).mask_names_in_error(
        InvalidArgument("", Details(dependents=dependents)), requested_name=""
    )
    assert masked.details.dependents == replace(dependents, names="(outside your stacks), site_www")


# -- events


def event(action: str, obj: Object, old: Object | None = None) -> control.ObjectEvent:
    before = b"" if old is None else encode_object(old)
    return control.ObjectEvent(action=action, table=TABLE_OF[type(obj)], object=encode_object(obj), old=before)


def seen(*events: control.ObjectEvent, with_old: bool = True) -> list[tuple[str, str, bool]]:
    changes = StackEventFilter(control.WatchObjects(with_old=with_old))
    changes.start(StackScope(CI, replace(INVENTORY, services=(MINE, PROD))))
    filtered = changes.filter_events(control.ObjectEvents(version=9, events=events))
    return [] if filtered is None else [(each.action, each.table, bool(each.old)) for each in filtered.events]


def test_scoped_user_sees_create_or_remove_event_when_object_enters_or_leaves_stack() -> None:
    inside = secret("site", "x")
    outside = replace(inside, spec=SecretSpec(annotations=Annotations(name="site_x", labels={"password": "of others"})))
    assert seen(event("update", inside, outside)) == [("create", "secret", False)]
    assert seen(event("update", outside, inside)) == [("remove", "secret", False)]
    changed = replace(inside, meta=Meta(version=5))
    assert seen(event("update", changed, inside)) == [("update", "secret", True)]
    assert seen(event("update", changed, inside), with_old=False) == [("update", "secret", False)]
    assert seen(event("update", outside, outside)) == []


def test_spec_version_from_when_service_was_in_another_stack_is_hidden() -> None:
    def version(stack: str, number: int, task: TaskSpec) -> SpecVersion:
        return SpecVersion(
            id=SpecVersionId(f"{MINE.id}.{number}"), service_id=MINE.id, version=number, annotations=named(stack, "www"),
            task=task,
        )  # fmt: skip

    password = TaskSpec(container=ContainerSpec(env=("PASSWORD=of others",)))
    old, same, own = version("prod", 1, password), version("prod", 2, MINE.spec.task), version("site", 3, password)
    assert seen(*(event("create", each) for each in (old, same, own))) == [("create", "spec", False)] * 2
    bounds, task = StackScope(CI, INVENTORY), Task(id=TaskId("t"), service_id=MINE.id, spec_version=1)
    assert bounds.filter_reply(control.TaskReply(task=task, spec=old)) == control.TaskReply(task=task)
    assert bounds.filter_reply(control.TaskReply(task=task, spec=same)).spec == same


def test_task_events_follow_visibility_of_their_service() -> None:
    def task(of: Service) -> control.ObjectEvent:
        return event("create", Task(id=TaskId("t"), service_id=of.id, spec_version=1))

    fresh, theirs = service("pr-3", "web"), service("prod", "new")
    assert seen(task(MINE), task(PROD)) == [("create", "task", False)]
    assert seen(event("create", fresh), task(fresh), event("create", theirs), task(theirs)) == [
        ("create", "service", False), ("create", "task", False),
    ]  # fmt: skip
    assert seen(event("remove", MINE), task(MINE)) == [("remove", "service", False), ("create", "task", False)]


def test_task_events_stop_when_service_leaves_stack() -> None:
    moved = replace(MINE, spec=replace(MINE.spec, annotations=named("prod", "www")))
    task = event("create", Task(id=TaskId("t"), service_id=MINE.id, spec_version=1))
    assert seen(event("update", moved, MINE), task) == [("remove", "service", False)]


# -- replies


def test_replies_omit_data_of_other_stacks() -> None:
    def filter_reply(method: Any, **fields: Any) -> Any:
        return RULES[method.name].filter_reply(StackScope(CI, INVENTORY), method.reply(**fields))

    adopted, shared = replace(MINE, previous_spec=PROD.spec), named("prod", "www", **SHARED)
    assert filter_reply(control.LIST_SERVICES, services=(adopted,)).services == (MINE,)
    assert not StackScope(CI, INVENTORY).can_see(replace(PROD, spec=replace(PROD.spec, annotations=shared)))
    cluster = Cluster(id="c", spec=ClusterSpec(auto_lock_managers=True))
    assert filter_reply(control.GET_CLUSTER, cluster=cluster).cluster == Cluster(id="c")
    held = LocalVolume(id="v", node_id="n", held=HeldVolume(name="site_lent"))
    entry = volumes.LocalVolumeEntry(volume=held, used_by=("prod_www.1", "site_www.1"))
    assert filter_reply(volumes.LIST_LOCAL_VOLUMES, volumes=(entry,)).volumes[0].used_by == ("site_www.1",)
    owners = (("site_a", ""), ("site_lent", "prod_www"), ("prod_a", ""))
    problems = tuple(volumes.VolumeProblem(volume=name, service=user, node="n", what="") for name, user in owners)
    assert filter_reply(volumes.VOLUME_PROBLEMS, problems=problems).problems == problems[:1]


def test_logs_of_removed_services_are_limited_to_own_stacks() -> None:
    scope, rule = StackScope(CI, INVENTORY), RULES[logs.SUBSCRIBE.name]
    selector = logs.LogSelector(include_removed=True, removed_refs=("prod_old",), stacks=("*",))
    assert rule.check(scope, logs.SubscribeLogs(selector=selector)).selector.stacks == CI.stacks
    line = logs.LogLine(task_id="t", node_id="n", service_id=MINE.id, timestamp=1.0, stream=LogStream.STDOUT, data=b"")
    owners = ((MINE.id, ""), ("gone", "site"), ("gone", "prod"), ("gone", ""), (PROD.id, "site"))
    lines = tuple(replace(line, service_id=service_id, stack=stack) for service_id, stack in owners)
    assert rule.filter_reply(scope, logs.LogBatch(lines=lines)).lines == lines[:2]


def test_requests_without_names_are_limited_to_own_stacks() -> None:
    rule = RULES[rebalance.REBALANCE.name]
    assert rule.check(StackScope(CI, INVENTORY), rebalance.RebalanceRequest()).services == (MINE.id,)
    with pytest.raises(NotFound):
        rule.check(StackScope(CI, ClusterObjectSnapshot(services=(PROD,))), rebalance.RebalanceRequest())
    for kinds in ((), (*list_shared_resource_kinds(), "swarmbus-user")):
        with pytest.raises(PermissionDenied):
            check_request(extensions.LIST_RESOURCES, control.ListRequest(filters=control.Filters(kinds=kinds)))
