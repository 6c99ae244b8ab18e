"""Tests which services get a database, who can request that, and which new databases are rejected."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.attaching import (
    Catalog,
    StackAttachments,
    describe_effects,
    list_attached_databases,
    set_attachments,
)
from swarmbus.features.databases.core.declarations import NOUN, DeclaredDatabase
from swarmbus.features.databases.core.definitions import build_instance
from swarmbus.features.databases.core.replacements import check_not_converted, check_not_renamed, check_same_engine
from swarmbus.features.databases.core.variable_templates import parse_templates
from swarmbus.features.databases.records import Database, Engine
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import AttachmentRequest, Trust
from swarmbus.kit.model.attachments import ATTACHMENTS_LABEL, Attachment, without_attachments
from swarmbus.kit.model.security.admin_only import HOST_ACCESS_ONLY
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.validation.secret_variables import find_referenced_secrets
from swarmbus.kit.model.validation.validate import validate_service_spec
from swarmbus.kit.model.workloads.app_variables import with_app_variables
from swarmbus.releases.workflows.stack.last_applied import compute_fingerprint
from swarmbus.spec.stack.file import parse_stack_files


def a_database(name: str, declared_as: str = "", *, has_network: bool = True) -> Database:
    instance = build_instance(name, Engine.POSTGRES, 18, "0")
    stack = name.rpartition("_")[0]
    database = Database(name=name, engine=Engine.POSTGRES, instance=instance, port=30000, stack=stack)
    return replace(database, declared_as=declared_as, has_network=has_network)


DB = a_database("shop_db", "db")
DATABASES = (DB, a_database("bank_db"), a_database("shop_local", has_network=False))
CATALOG = Catalog({each.name: each for each in DATABASES}, {}, {"shop_db-network": "network-id"})
LINK = Attachment(noun=NOUN, name="shop_db", prefix="DATABASE")


def parse(services: str) -> tuple[ServiceSpec, ...]:
    text = f"services: {{{services}}}\nvolumes: {{data: {{}}}}"
    return parse_stack_files([("stack.yaml", text)], "shop", {}).services


def read_environment(spec: ServiceSpec) -> dict[str, str]:
    return dict(each.partition("=")[::2] for each in spec.task.container.env)


def request(
    specs: Sequence[ServiceSpec], name: str, *, is_approved: bool, current: Sequence[ServiceSpec] = ()
) -> list[ServiceSpec]:
    trust = Trust.APPROVED if is_approved else Trust.OPERATOR
    wanted = AttachmentRequest(noun=NOUN, name=name, prefix="DATABASE", trust=trust)
    by_name = {each.annotations.name: each for each in current}
    return StackAttachments("shop", CATALOG, by_name, [wanted], HOST_ACCESS_ONLY).attach(specs, {})


@pytest.mark.parametrize(
    ("service", "address", "networks"),
    [
        ("image: a", "shop-db.8023470e.internal:5432", ["shop_default", "network-id"]),
        ("image: a, network_mode: host", "127.0.0.1:30000", []),
        ("x-driver: process, command: a", "127.0.0.1:30000", []),
        (
            "x-driver: process, command: a, networks: [default]",
            "shop-db.8023470e.internal:5432",
            ["shop_default", "network-id"],
        ),
    ],
)
def test_attachment_is_valid_repeatable_and_removable(service: str, address: str, networks: list[str]) -> None:
    (spec,) = parse(f"web: {{{service}, environment: {{PGUSER: own}}}}")
    spec = with_app_variables(spec, {"PGPORT": "1"})
    attached = set_attachments(spec, [LINK], CATALOG, None)
    variables = read_environment(attached)
    assert variables["DATABASE_URL"].endswith(f"@{address}/app")
    assert (variables["PGUSER"], variables["PGPORT"]) == ("own", "1")
    assert [each.target for each in attached.task.networks] == networks
    assert not validate_service_spec(attached)
    assert set_attachments(attached, [LINK], CATALOG, None) == attached
    assert without_attachments(attached) == spec
    assert compute_fingerprint(attached) == compute_fingerprint(spec)


def test_own_url_takes_precedence_over_attachment_with_notice() -> None:
    (spec,) = parse("web: {image: a, environment: {DATABASE_URL: own}}")
    attached = set_attachments(spec, [LINK], CATALOG, None)
    assert read_environment(attached)["DATABASE_URL"] == "own"
    assert [*describe_effects(attached, None)] == [
        "shop_web keeps its own DATABASE_URL, instead of the URL of database shop_db"
    ]


@pytest.mark.parametrize(
    ("service", "link", "error", "expected"),
    [
        ("image: a", replace(LINK, name="shop_local", prefix="LOCAL"), FailedPrecondition, "wireguard-go"),
        ("image: a, network_mode: none", LINK, FailedPrecondition, "network mode is none"),
        ("image: a", replace(LINK, name="bank_db"), FailedPrecondition, "from both shop_db and bank_db"),
        ("image: a", replace(LINK, name="shop_gone", prefix="GONE"), NotFound, "shop_gone not found"),
        ("image: a", replace(LINK, prefix="LD_PRELOAD=/a "), InvalidArgument, "uppercase letters"),
    ],
)
def test_impossible_attachment_is_rejected(
    service: str, link: Attachment, error: type[Exception], expected: str
) -> None:
    with pytest.raises(error, match=expected):
        set_attachments(parse(f"web: {{{service}}}")[0], [LINK, link], CATALOG, None)


def test_attachment_of_invisible_database_is_kept() -> None:
    (spec,) = parse("web: {image: a}")
    current = set_attachments(spec, [LINK], CATALOG, None)
    assert set_attachments(spec, [LINK], Catalog({}, {}, {}), current) == current


def with_links(spec: ServiceSpec, *links: Attachment) -> ServiceSpec:
    labels = {**spec.annotations.labels, ATTACHMENTS_LABEL: msgspec.json.encode(links).decode()}
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


def test_link_is_ignored_when_service_does_not_mount_password() -> None:
    attached = set_attachments(parse("web: {image: a}")[0], [LINK], CATALOG, None)
    links = list_attached_databases(attached)
    edited = with_links(attached, *links, replace(LINK, name="bank_db", prefix="BANK", is_declared=True))
    assert set_attachments(edited, list_attached_databases(edited), CATALOG, edited) == attached


def test_link_to_database_of_other_stack_is_never_declared() -> None:
    links = [replace(LINK, is_declared=True), replace(LINK, name="bank_db", prefix="BANK", is_declared=True)]
    spec = set_attachments(parse("web: {image: a}")[0], links, CATALOG, None)
    inputs = StackAttachments("shop", CATALOG, {}, [], HOST_ACCESS_ONLY)
    assert [each.name for each in inputs.list_declared(spec)] == ["shop_db"]


def test_kept_attachment_does_not_join_network_from_label() -> None:
    (spec,) = parse("web: {image: a}")
    attached = set_attachments(spec, [LINK], CATALOG, None)
    edited = with_links(attached, replace(list_attached_databases(attached)[0], network="bank-network-id"))
    assert set_attachments(spec, [LINK], Catalog({}, {}, {}), edited).task.networks == spec.task.networks


def test_label_removes_neither_last_network_of_confined_process_nor_other_labels() -> None:
    (spec,) = parse("web: {x-driver: process, command: a, isolation: confined, networks: [default], labels: {a: b}}")
    edited = with_links(spec, replace(LINK, network="shop_default", container_labels=("a",)))
    assert without_attachments(edited) == spec


def test_request_covers_processes_or_else_everything_but_database_servers() -> None:
    images = "web: {image: a}, old: {image: postgres}"
    for services, expected in (
        (images, "shop_web"),
        (f"{images}, app: {{image: b, deploy: {{labels: {{swarmbus.program: a}}}}}}", "shop_app"),
    ):
        attached = request(parse(services), "shop_db", is_approved=True)
        assert [each.annotations.name for each in attached if "PGHOST" in read_environment(each)] == [expected]


@pytest.mark.parametrize(("service", "name"), [("x-driver: process, command: a", "shop_db"), ("image: a", "bank_db")])
def test_operators_request_gains_nothing_from_admins_deployment(service: str, name: str) -> None:
    specs = parse(f"web: {{{service}}}")
    with pytest.raises(PermissionDenied, match="only if an admin requested that"):
        request(specs, name, is_approved=False, current=specs)
    approved = request(specs, name, is_approved=True)
    assert request(specs, name, is_approved=False, current=approved) == approved


def test_operators_request_does_not_get_password_of_protected_service() -> None:
    protected = request(parse("admin: {x-driver: process, command: a}"), "bank_db", is_approved=True)
    with pytest.raises(PermissionDenied, match="does not belong to stack shop"):
        request(parse("web: {image: a}"), "bank_db", is_approved=False, current=protected)
    assert request(parse("web: {image: a}"), "shop_db", is_approved=False)


@pytest.mark.parametrize(("engine", "version"), [(Engine.VALKEY, 0), (Engine.POSTGRES, 17), (Engine.POSTGRES, 19)])
def test_changed_engine_or_major_version_is_rejected(engine: Engine, version: int) -> None:
    check_same_engine(DB, DeclaredDatabase(engine=Engine.POSTGRES))
    with pytest.raises(FailedPrecondition) as raised:
        check_same_engine(DB, DeclaredDatabase(engine=engine, major_version=version))
    assert "db upgrade" in raised.value.__notes__[0]


def test_new_database_is_rejected_only_if_it_may_be_a_rename() -> None:
    new, copy = a_database("shop_pg", "pg"), a_database("shop_rescued")
    check_not_renamed(new, [DB, copy, a_database("bank_db", "db")], {"shop_db", "shop_pg"}, {})
    for existing in ([DB], [copy], [copy, DB]):
        with pytest.raises(FailedPrecondition, match=f"has the database {existing[-1].name}"):
            check_not_renamed(new, existing, {"shop_pg"}, {})


@pytest.mark.parametrize(
    ("old", "is_rejected"),
    [
        ("db: {image: anything}", True),
        ("pg: {image: 'postgres:16', volumes: ['data:/var/lib/postgresql/data']}", True),
        ("store: {x-driver: process, command: sh start.sh, volumes: ['data:/data']}", True),
        ("store: {image: mysql, volumes: ['data:/var/lib/mysql']}", False),
        ("store: {image: a}", False),
    ],
)
def test_new_database_that_replaces_service_with_data_is_rejected(old: str, is_rejected: bool) -> None:
    current = {
        each.annotations.name: each
        for each in parse(f"web: {{image: a, depends_on: [{old.partition(':')[0]}]}}, {old}")
    }
    if is_rejected:
        with pytest.raises(FailedPrecondition) as raised:
            check_not_converted(DB, current, parse("web: {image: a}"), ["shop_web"])
        assert "db import" in raised.value.__notes__[0]
    else:
        check_not_converted(DB, current, parse("web: {image: a}"), ["shop_web"])


PASSWORD = '{{secret "shop_db-password"}}'
NAMED = AttachmentRequest(noun=NOUN, name="shop_db", prefix="DATABASE", templates={"LD_PRELOAD": "/a.so"})


def test_templates_add_and_override_variables_and_are_removable() -> None:
    (spec,) = parse("web: {image: a}")
    first = replace(LINK, templates=parse_templates(["DB_HOST", "DB_PASS", "DB_USERNAME", "POSTGRES_DB", "DB=old"]))
    second = replace(LINK, templates={"DB": "postgres", "DATABASE_URL": "x://{user}:{password}@{host}:{port}/{name}"})
    attached = set_attachments(spec, [first, second], CATALOG, None)
    expected = {
        "DB_HOST": "shop-db.8023470e.internal",
        "DB_PASS": PASSWORD,
        "DB_USERNAME": "app",
        "POSTGRES_DB": "app",
        "DB": "postgres",
    }
    expected |= {
        "DATABASE_URL": f"x://app:{PASSWORD}@shop-db.8023470e.internal:5432/app",
        "PGHOST": "shop-db.8023470e.internal",
    }
    assert expected.items() <= read_environment(attached).items()
    assert not validate_service_spec(attached)
    assert set_attachments(attached, list_attached_databases(attached), CATALOG, None) == attached
    assert set_attachments(spec, [LINK], Catalog({}, {}, {}), attached) == attached
    assert without_attachments(attached) == spec


@pytest.mark.parametrize("text", ['{{secret "other"}}', '{{{password}secret "other"}}', "{{password}}", "{{.Node.ID}}"])
def test_template_cannot_call_template_functions(text: str) -> None:
    attached = set_attachments(parse("web: {image: a}")[0], [replace(LINK, templates={"A": text})], CATALOG, None)
    assert not validate_service_spec(attached)
    assert {*find_referenced_secrets(read_environment(attached)["A"], budget=None)} <= {("secret", "shop_db-password")}


@pytest.mark.parametrize("argument", ["DB", "A={hostname}", "A B=1", "A/B=1", "=1", "A=\0", "A=" + "a" * 300])
def test_invalid_template_is_rejected(argument: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_templates([argument])


def test_admins_request_approves_only_templates_that_it_repeats() -> None:
    request = replace(NAMED, templates={"OTHER": "1"}).extend([NAMED.with_trust(Trust.OPERATOR)])
    assert {name: request.is_template_approved(name) for name in request.templates} == {
        "LD_PRELOAD": False,
        "OTHER": True,
    }


def test_unapproved_template_reaches_admin_only_service_only_if_unchanged() -> None:
    def attach(wanted: AttachmentRequest, *current: ServiceSpec) -> ServiceSpec:
        by_name = {each.annotations.name: each for each in current}
        inputs = StackAttachments("shop", CATALOG, by_name, [wanted], HOST_ACCESS_ONLY)
        return inputs.attach(parse("web: {x-driver: process, command: a}"), {})[0]

    approved = attach(NAMED)
    assert attach(NAMED.with_trust(Trust.OPERATOR), approved) == approved
    operators = set_attachments(parse("web: {image: a}")[0], list_attached_databases(approved), CATALOG, None)
    for wanted, current in ((NAMED, operators), (replace(NAMED, templates={"LD_PRELOAD": "/b.so"}), approved)):
        with pytest.raises(PermissionDenied, match="unlike LD_PRELOAD"):
            attach(replace(wanted, unapproved_templates=("LD_PRELOAD",)), current)


def test_declared_link_never_has_templates_from_label() -> None:
    link = replace(LINK, is_declared=True, templates={"LD_PRELOAD": "/a.so"})
    spec = set_attachments(parse("web: {image: a}")[0], [link], CATALOG, None)
    assert not StackAttachments("shop", CATALOG, {}, [], HOST_ACCESS_ONLY).list_declared(spec)[0].templates


def test_attachment_of_missing_database_is_not_copied_into_admin_only_service() -> None:
    link = replace(LINK, is_declared=True, templates={"LD_PRELOAD": "/a.so"})
    current = set_attachments(parse("web: {image: a}")[0], [link], CATALOG, None)
    inputs = StackAttachments("shop", Catalog({}, {}, {}), {"shop_web": current}, [], HOST_ACCESS_ONLY)
    with pytest.raises(NotFound):
        inputs.attach(parse("web: {x-driver: process, command: a}"), {"shop_web": inputs.list_declared(current)})
