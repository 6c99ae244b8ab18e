"""Tests the port options for access control and rewriting: parsing, validation, permissions, and older releases."""

from __future__ import annotations

import json

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.deployments import check_deployment
from swarmbus.dispatcher.core.control.secrets_configs import (
    CONFIGS,
    SECRETS,
    remove_secret_or_config,
    rotate_secret_or_config,
)
from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.dispatcher.core.health.ports import diagnose_port_policies
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.routing.route_policies import may_change_access
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder, filter_table_for_node
from swarmbus.gateway.core.discovery import render_traefik_config
from swarmbus.gateway.core.dns import Zone
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from swarmbus.kit.messages import control, secrets_configs
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.messages.deployments import CheckDeploymentRequest, PlannedSecret
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.messages.routes import Backend, Route, RouteTable
from swarmbus.kit.model.ids import ConfigId, NodeId, SecretId, ServiceId, TaskId
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.networking.port_policies import parse_htpasswd
from swarmbus.kit.model.networking.port_sharing import find_port_sharing_conflict
from swarmbus.kit.model.objects import Config, Endpoint, Node, Object, Secret, Service
from swarmbus.kit.model.parsing import port as parse_port
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.releases.records import ReleasePlan
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    EndpointSpec,
    HttpConfig,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_domains import with_domains
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import decode_object
from swarmbus.kit.state.transaction import Op, Transaction, create
from swarmbus.releases.core.rollout.limits import list_checked_ports
from swarmbus.spec.stack.file import parse_stack_files
from tests.support.components.user_requests import send

HASH = "$2y$05$" + "a" * 53
OPERATOR = User(name="otto", role=UserRole.OPERATOR, public_key=b"o" * 32, ends_at=1.0)


def annotate(name: str, **labels: str) -> Annotations:
    prefixed = {f"swarmbus.ingress.80.{key.replace('_', '-')}": value for key, value in labels.items()}
    return Annotations(name=name, labels={STACK_LABEL: name.partition("_")[0], **prefixed})


def build_spec(options: str = "http", name: str = "shop_web", published: int = 8080, **labels: str) -> ServiceSpec:
    port = parse_port(f"published={published},target=80,{options}", "--publish")
    task = TaskSpec(container=ContainerSpec(image="nginx"))
    return ServiceSpec(annotations=annotate(name, **labels), task=task, endpoint=EndpointSpec(ports=(port,)))


def build_service(spec: ServiceSpec) -> Service:
    endpoint = Endpoint(spec=spec.endpoint, ports=spec.endpoint.ports)
    return Service(id=ServiceId(spec.annotations.name), spec=spec, endpoint=endpoint)


def build_secret(name: str = "shop_users", data: bytes = f"ada:{HASH}\n".encode()) -> Secret:
    return Secret(id=SecretId(name), spec=SecretSpec(annotations=annotate(name), data=data))


def build_config(name: str = "shop_page") -> Config:
    return Config(id=ConfigId(name), spec=ConfigSpec(annotations=annotate(name), data=b"<p>sorry"))


def build_state(*objects: Object) -> StoreState:
    state = StoreState()
    state.apply(Transaction(client="t", sequence=1, at=1.0, ops=tuple(map(create, objects))))
    return state


def commit(state: StoreState, builder: RouteTableBuilder, *ops: Op) -> dict[str, Route]:
    """Apply writes, and return the routes that changed by service name."""
    state.apply(Transaction(client="t", sequence=state.version + 1, at=1.0, ops=ops))
    for op in ops:
        new = decode_object(op.table, op.object)
        builder.on_store_event(state, ObjectChangeEvent(action=op.action, table=op.table, old=None, new=new))
    table = builder.refresh(state)
    return {} if table is None else {route.service_name: route for route in table.routes}


def test_header_values_can_contain_commas_in_flags_and_labels() -> None:
    from_flag = build_spec('"response-header=Cache-Control: a, b",response-header=ETag: "x",balance=cookie')
    from_labels = build_spec(response_header='Cache-Control: a, b\nETag: "x"\n', balance="cookie")
    for spec in (from_flag, from_labels):
        expected = HttpConfig(response_headers=("Cache-Control: a, b", 'ETag: "x"'), sticky_cookie=True)
        assert get_effective_ports(spec)[0].ingress.http == expected
    assert get_effective_ports(build_spec("balance=cookie", balance="maglev"))[0].ingress.http == HttpConfig()
    with pytest.raises(InvalidArgument, match="quote the whole field"):
        build_spec("response-header=Cache-Control: public, max-age=60")


def test_stack_file_port_options_get_stack_prefixed_names_and_h2c_from_app_protocol() -> None:
    text = f"""
    services:
      web:
        image: nginx
        ports:
          - {{target: 80, app_protocol: grpc, x-ingress: {{basic-auth: users, error-page: page}}}}
          - {{target: 81, x-ingress: {{forward-auth: "login:80/verify", error-page: shared}}}}
          - {{target: 82, app_protocol: grpc}}
      login: {{image: nginx}}
    secrets: {{users: {{content: "{HASH.replace("$", "$$")}"}}}}
    configs: {{page: {{content: sorry}}}}
    """
    web = next(each for each in parse_stack_files([("f", text)], "shop", {}).services if each.endpoint.ports)
    assert [port.ingress.http for port in web.endpoint.ports] == [
        HttpConfig(h2c=True, basic_auth_secret="shop_users", error_page_config="shop_page"),
        HttpConfig(forward_auth="shop_login:80/verify", error_page_config="shared"),
        None,
    ]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("allow=10.0.0.1/8", "is not a network"),
        ("allow=10.0.0.0/8,plane=nft", "nft plane"),
        ("allow=10.0.0.0/8,mode=host", "bypasses the gateways"),
        ("basic-auth=shop_users,mode=host", "bypasses the gateways"),
        ("basic-auth=missing", "no such secret"),
        ("basic-auth=shop_md5", "line 1 is not a user name with a bcrypt hash"),
        ("basic-auth=shop_users,forward-auth=login:80", "cannot be combined"),
        ("error-page=missing", "no such config"),
        ("forward-auth=http://login:80/", "SERVICE:PORT/PATH"),
        ("forward-auth-header=Remote-User", "no effect"),
        ("forward-auth=login:80,forward-auth-header=Host", "gateway manages"),
        ("redirect-from=www.example.org,host=*.example.org", "without a wildcard"),
        ("redirect-from=example.org,host=Example.org", "not also a host"),
        ("request-header=X_Forwarded_For: 1", "forwarding header"),
        ("response-header=Content-Length: 1", "gateway manages"),
        ('"response-header=A: 1\r\nB: 2"', "line break"),
        ("response-header=Server", "no colon"),
        ("strip-prefix", "without a path"),
    ],
)
def test_invalid_port_policy_is_rejected(options: str, reason: str) -> None:
    state = build_state(build_secret(), build_secret("shop_md5", b"ada:$apr1$salt$hash"))
    with pytest.raises(InvalidArgument, match=reason) as raised:
        create_service(state, CreateServiceRequest(spec=build_spec(options)), ServiceId("s"), 1.0)
    assert "apr1" not in str(raised.value)


def test_deployment_check_accepts_new_tls_and_htpasswd_secrets_without_seeing_their_data() -> None:
    secrets = tuple(PlannedSecret(action="create", spec=build_secret(name, b"").spec) for name in ("cert", "users"))
    planned = PlannedService(name="shop_web", spec=build_spec("tls-secret=cert,basic-auth=users"))
    request = CheckDeploymentRequest(stack="shop", secrets=secrets, services=(planned,))
    assert run_to_completion(check_deployment(StoreState(), request, 1.0, None)).exposed_volumes == ()


def test_htpasswd_accepts_comments_crlf_and_byte_order_mark() -> None:
    assert parse_htpasswd(f"\ufeff# staff\r\n\r\nzoë:{HASH}\r\nb:{HASH}:note".encode()) == {"zoë": HASH, "b": HASH}
    for data in (b"", b"\xff", f"a:{HASH}\na:{HASH}".encode(), f"a:{HASH.replace('05', '31')}".encode()):
        with pytest.raises(ValueError, match=r"^(it|line) "):
            parse_htpasswd(data)


def test_redirect_from_hostname_is_reserved_for_service_and_redirected_on_port_80() -> None:
    spec = build_spec("host=example.org,redirect-from=www.example.org,tls=auto,basic-auth=shop_users", published=443)
    other = build_spec("host=www.example.org,tls=auto", published=443)
    assert "www.example.org" in find_port_sharing_conflict(get_effective_ports(spec)[0], get_effective_ports(other)[0])
    _, front = RouteTableBuilder(build_state(build_secret(), build_service(spec))).build_full_table().routes
    assert front.ingress.http is not None
    assert (front.ingress.http.redirect_from, front.redirect_host) == (("www.example.org",), "example.org")
    assert not front.password_hashes


def test_routes_are_updated_when_password_secret_error_page_or_auth_service_changes() -> None:
    web = build_service(build_spec("basic-auth=shop_users,error-page=shop_page"))
    admin = build_service(build_spec("forward-auth=shop_login:80/verify", "shop_admin", 8081))
    state = build_state(web, admin)
    builder = RouteTableBuilder(state)
    assert [each.state for service in (web, admin) for each in diagnose_port_policies(state, service)] == [
        "cannot check logins"
    ] * 2
    assert commit(state, builder, create(build_secret()))["shop_web"].password_hashes == {"ada": HASH}
    assert commit(state, builder, create(build_config()))["shop_web"].error_page == b"<p>sorry"
    routes = commit(state, builder, create(build_service(build_spec("http", "shop_login", 9091))))
    assert routes["shop_admin"].forward_auth_route == routes["shop_login"].key
    assert not [*diagnose_port_policies(state, web), *diagnose_port_policies(state, admin)]

    rotation, _ = rotate_secret_or_config(state, SECRETS, "shop_users", f"bob:{HASH}".encode(), "", "v2", 1.0)
    assert commit(state, builder, *rotation.ops)["shop_web"].password_hashes == {"bob": HASH}
    with pytest.raises(InvalidArgument, match="not an htpasswd file"):
        rotate_secret_or_config(state, SECRETS, rotation.obj.id, b"bob:secret", "", "v3", 1.0)
    with pytest.raises(InvalidArgument, match="64 KiB"):
        rotate_secret_or_config(state, CONFIGS, "shop_page", b"x" * 70_000, "", "v3", 1.0)
    with pytest.raises(InvalidArgument, match="shop_web"):
        remove_secret_or_config(state, SECRETS, "shop_users")
    with pytest.raises(InvalidArgument, match="shop_web"):
        remove_secret_or_config(state, CONFIGS, "shop_page")


@pytest.mark.parametrize("options", ["allow=10.0.0.0/8", "basic-auth=users", "forward-auth=login:80", "maintenance"])
def test_port_with_access_control_has_no_backends_on_external_proxies(options: str) -> None:
    route = Route(
        service_id=ServiceId("web"),
        service_name="web",
        published_port=80,
        backends=(Backend(task_id=TaskId("t"), node_id=NodeId("n"), addr="192.0.2.1", port=1),),
        labels={"traefik.enable": "true", "traefik.http.routers.web.rule": "Host(`web`)"},
    )
    protected = replace(route, ingress=build_spec(options).endpoint.ports[0].ingress)
    for each, count in ((route, 1), (protected, 0)):
        table = RouteTable(epoch=1, full=True, routes=(each,))
        assert filter_table_for_node(table, NodeId("n")).routes[0].backends
        assert json.dumps(json.loads(render_traefik_config([each]))).count("192.0.2.1") == count
        assert repr(Zone([each]).find(("web",))).count("192.0.2.1") == count


def test_allow_list_stays_in_effect_while_it_moves_from_service_label_to_port_option() -> None:
    old = build_service(build_spec(allow="10.0.0.0/8"))
    pending = replace(old, spec=build_spec("http,allow=10.0.0.0/8"), previous_spec=old.spec)
    opened = replace(old, spec=build_spec(), previous_spec=old.spec)
    for service, expected in ((pending, ("10.0.0.0/8",)), (opened, ())):
        assert RouteTableBuilder(build_state(service)).build_full_table().routes[0].ingress.allow == expected


@pytest.mark.parametrize(("options", "path"), [("path=/api", "/api"), ("path=/api,strip-prefix", "/"), ("h2c", "")])
def test_post_deploy_http_check_honors_strip_prefix_and_skips_h2c_ports(options: str, path: str) -> None:
    service = build_service(build_spec(f"host=shop,{options}"))
    addresses = list(list_published_addresses(service, ()))
    assert list_checked_ports(addresses, service.spec, ReleasePlan(stack="s")) == [(addresses[0], path)]


def test_update_cannot_remove_port_options_without_naming_them() -> None:
    state = build_state(build_service(build_spec("http,allow=10.0.0.0/8")))
    request = UpdateServiceRequest(service_id=ServiceId("shop_web"), version=state.version, spec=build_spec())
    with pytest.raises(FailedPrecondition, match="upgrade the client"):
        update_service(state, request, 1.0)
    assert update_service(state, replace(request, knows_port_policies=True, drops_protections=True), 1.0).ops


def test_viewer_sees_header_names_but_no_values() -> None:
    spec = build_spec("request-header=A: s3cret,response-header=B: s3cret", request_header="C: s3cret\nD:")
    service = replace(build_service(spec), previous_spec=spec)
    redacted = redact_for_role(UserRole.VIEWER, service)
    assert b"s3cret" not in msgspec.msgpack.encode(redacted)
    http = get_effective_ports(redacted.spec)[0].ingress.http
    assert http is not None
    assert [rule[:2] for rule in http.request_headers] == ["C:", "D:"]


@pytest.mark.parametrize("option", ["basic-auth={}_users", "error-page={}_page", "forward-auth={}_login:80"])
def test_stack_scoped_user_can_reference_only_own_stack_objects_in_port_options(option: str) -> None:
    objects = build_secret(), build_secret("bank_users"), build_config(), build_config("bank_page")
    user = replace(OPERATOR, stacks=("shop",))
    send(user, control.CREATE_SERVICE, CreateServiceRequest(spec=build_spec(option.format("shop"))), *objects)
    name, _, value = option.format("bank").partition("=")
    for spec in (build_spec(option.format("bank")), build_spec(**{name: value})):  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match="not found in stack shop"):
            send(user, control.CREATE_SERVICE, CreateServiceRequest(spec=spec), *objects)


def test_operator_cannot_change_or_reuse_authentication_of_service_requiring_admin_role() -> None:
    def build_admin_service(options: str) -> list[Service]:
        spec = build_spec(options, "ops_console", 9000)
        return [build_service(replace(spec, task=replace(spec.task, driver="process")))]

    rotation = secrets_configs.RotateSecretRequest(secret_id=SecretId("users"), data=f"bob:{HASH}".encode())
    with pytest.raises(PermissionDenied, match="read by service ops_console"):
        send(
            OPERATOR,
            secrets_configs.ROTATE_SECRET,
            rotation,
            build_secret("users"),
            *build_admin_service("basic-auth=users"),
        )
    with pytest.raises(PermissionDenied, match="authorizes the requests"):
        send(
            OPERATOR,
            control.CREATE_SERVICE,
            CreateServiceRequest(spec=build_spec()),
            *build_admin_service("forward-auth=shop_web:80"),
        )
    with pytest.raises(PermissionDenied, match="would send requests"):
        send(
            OPERATOR,
            control.CREATE_SERVICE,
            CreateServiceRequest(spec=build_spec("forward-auth=ops_console:80")),
            *build_admin_service("http"),
        )


def test_basic_auth_route_names_its_stack() -> None:
    spec = build_spec("basic-auth=shop_users")
    spec = replace(spec, annotations=replace(spec.annotations, labels={STACK_LABEL: "shop"}))
    (route,) = RouteTableBuilder(build_state(build_secret(), build_service(spec))).build_full_table().routes
    assert route.stack == "shop"


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("http", "run `swarmctl app maintenance off -a shop`"),
        ("maintenance=true", "remove the port's maintenance option or label"),
    ],
)
def test_maintenance_remedy_names_app_command_unless_port_has_own_option(options: str, remedy: str) -> None:
    web = build_service(with_domains(build_spec(options), (), maintenance=True))
    assert [each.remedy for each in diagnose_port_policies(build_state(web), web)] == [remedy]


def test_password_hashes_are_sent_only_to_nodes_serving_port() -> None:
    service = build_service(build_spec("basic-auth=shop_users,node=node.id==edge"))
    table = RouteTableBuilder(build_state(build_secret(), service, Node(id="edge"), Node(id="n"))).build_full_table()
    assert [filter_table_for_node(table, x).routes[0].password_hashes for x in ("edge", "n")] == [{"ada": HASH}, {}]


def test_login_service_must_match_in_case() -> None:
    web, login = build_spec("forward-auth=shop_login:80"), build_spec("http", "SHOP_login", 9091)
    table = RouteTableBuilder(build_state(build_service(web), build_service(login))).build_full_table()
    assert not any(route.forward_auth_route for route in table.routes)


def test_access_control_in_label_or_option_is_change_of_access() -> None:
    public = build_service(build_spec())
    for spec in (build_spec(allow="10.0.0.0/8"), build_spec("allow=10.0.0.0/8")):
        assert may_change_access(public, replace(public, spec=spec))
