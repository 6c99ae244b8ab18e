"""Tests the parsing of ``x-database``, and how a declaration changes a definition."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core.declarations import DeclaredDatabase, apply_declaration, choose_prefix
from swarmbus.features.databases.records import Database, Engine, Instance, RemoteBackup
from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.stack.file import StackFile, parse_stack_files
from swarmbus.spec.stack.service import SERVICE_KEYS


def parse(*services: str, profiles: tuple[str, ...] = ()) -> StackFile:
    files = [(f"{number}.yaml", f"services: {{{text}}}") for number, text in enumerate(services)]
    return parse_stack_files(files, "shop", {}, profiles=profiles)


def test_database_entry_is_no_service_and_no_dependency() -> None:
    file = parse("web: {image: a, depends_on: [db, other]}, other: {image: b}, db: {x-database: 'postgres:18'}")
    assert [each.annotations.name for each in file.services] == ["shop_other", "shop_web"]
    assert [each.service for each in file.services[1].depends_on] == ["shop_other"]
    assert file.provided_needs == {"shop_web": ("db",)}
    assert file.provided[0].settings == DeclaredDatabase(engine=Engine.POSTGRES, major_version=18)
    assert not file.warnings


def test_database_settings_merge_across_files() -> None:
    backup = "{to: 's3://host/bucket', secrets: {AWS_ACCESS_KEY_ID: key}, keep: 2w}"
    deploy = "{replicas: 1, resources: {limits: {memory: 1G}}, placement: {constraints: [node.role==manager]}}"
    file = parse(
        "db: {x-database: postgres}",
        f"db: {{x-database: {{name: old, as: MAIN, extensions: [vector], public: true, backup: {backup}}}, deploy: {deploy}}}",
    )
    assert file.provided[0].settings == DeclaredDatabase(
        engine=Engine.POSTGRES,
        name="old",
        prefix="MAIN",
        extensions=("vector",),
        remote_backup=RemoteBackup(to="s3://host/bucket", secrets={"AWS_ACCESS_KEY_ID": "key"}),
        history_days=14,
        is_public=True,
        memory_bytes=1 << 30,
        constraints=("node.role==manager",),
    )


def test_database_in_disabled_profile_is_not_attached() -> None:
    text = "web: {image: a, depends_on: {db: {required: false}}}, db: {x-database: valkey, profiles: [full]}"
    assert (parse(text).provided[0].is_selected, parse(text).provided_needs) == (False, {})
    assert parse(text, profiles=("full",)).provided_needs == {"shop_web": ("db",)}


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("x-database: mysql", "use postgres or valkey"),
        ("x-database: redis", "use valkey"),
        ("x-database: 'postgres:18.6'", "only the major version"),
        ("x-database: ", "is not a supported engine"),
        ("x-database: [postgres]", "must be a single value"),
        ("x-database: {public: true}", "must specify an engine"),
        ("x-database: {engine: valkey, ha: true}", "only to PostgreSQL"),
        ("x-database: {engine: postgres, extension: [vector]}", "did you mean"),
        ("x-database: {engine: postgres, extensions: [pgvector]}", "not an available extension"),
        ("x-database: {engine: valkey, extensions: [vector]}", "only to PostgreSQL"),
        ("x-database: {engine: postgres, as: MAIN_URL}", "use MAIN"),
        ("x-database: {engine: postgres, as: 'A=b'}", "uppercase letters"),
        ("x-database: {engine: postgres, backup: {keep: 7}}", "1 to 365 days"),
        ("x-database: {engine: postgres, backup: {secrets: {A: b}}}", "needs a destination"),
        ("x-database: postgres, volumes: ['data:/data']", "db import"),
        ("x-database: postgres, ports: [5432]", "public: true"),
        ("x-database: postgres, x-verify: /", "has no effect here"),
        ("x-database: postgres, deploy: {replicas: 2}", "must be 1"),
        ("x-database: postgres, deploy: {mode: global}", "must be replicated"),
        ("x-database: postgres, deploy: {placement: {constraints: [ssd]}}", "== or !="),
        ("image: a, deploy: {x-database: postgres}", "move it to a service"),
    ],
)
def test_invalid_database_entry_is_rejected(entry: str, expected: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse(f"db: {{{entry}}}")
    assert expected in " ".join(f"{each.path} {each.reason} {each.hint}" for each in raised.value.problems)


def test_waiting_for_database_to_complete_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="never completes"):
        parse(
            "web: {image: a, depends_on: {db: {condition: service_completed_successfully}}}, db: {x-database: valkey}"
        )


@pytest.mark.parametrize("key", sorted({*SERVICE_KEYS} - {"deploy", "profiles", "extends", "mem_limit"}))
def test_service_key_is_never_silently_ignored_for_database(key: str) -> None:
    try:
        reported = " ".join(parse(f"db: {{x-database: postgres, {key}: a}}").warnings)
    except InvalidArgument as error:
        reported = str(error)
    assert f"services.db.{key}" in reported


def test_removed_key_keeps_backups_and_extensions_but_closes_port() -> None:
    instance, remote = Instance(major_version=18, data_volume="a_data"), RemoteBackup(to="s3://host/bucket")
    database = Database(name="shop_db", engine=Engine.POSTGRES, instance=instance, port=30000, is_public=True)
    database = replace(database, extensions=("vector",), remote_backup=remote, history_days=30, memory_bytes=1 << 30)
    plain = DeclaredDatabase(engine=Engine.POSTGRES)
    assert apply_declaration(database, plain, "db") == database
    declared = replace(database, declared_as="db")
    assert apply_declaration(declared, plain, "db") == replace(declared, is_public=False, memory_bytes=0)


@pytest.mark.parametrize(
    ("name", "prefix"),
    [
        ("my-logs", "MY_LOGS"),
        ("2nd", "DB_2ND"),
        ("database", "DATABASE_DB"),
        ("redis", "REDIS_DB"),
        ("short_url", "SHORT_URL_DB"),
    ],
)
def test_second_database_gets_prefix_from_its_name(name: str, prefix: str) -> None:
    assert choose_prefix(Engine.POSTGRES, name, ()) == "DATABASE"
    assert choose_prefix(Engine.POSTGRES, name, {"DATABASE"}) == prefix
