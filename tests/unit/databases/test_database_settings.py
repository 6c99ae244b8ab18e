"""Tests the validation of roles, settings, and locales, and the warnings and metrics about a server's clients."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.detection.manifests.render_yaml import read_render_yaml
from swarmbus.features.databases.core import definitions, specs
from swarmbus.features.databases.core.declarations import apply_declaration, describe_changes
from swarmbus.features.databases.core.server_tuning import find_activity_warnings, find_valkey_warnings
from swarmbus.features.databases.records import Access, Database, Engine, Role
from swarmbus.features.databases.workflows.app_setup import restrict_need
from swarmbus.kit.messages.task_reports import TaskReport
from swarmbus.kit.model.workloads.task_reports import StatusReport
from swarmbus.web.core.metrics import ClusterMetricsInput, build_metric_families
from tests.unit.databases.test_database_stack_keys import parse

INSTANCE = definitions.build_instance("db", Engine.POSTGRES, 18, "0a")
DATABASE = Database(name="db", engine=Engine.POSTGRES, instance=INSTANCE, port=30500, memory_bytes=256 << 20)
READER = Role(access=Access.READ, salt="1")


@pytest.mark.parametrize(
    "fields",
    [
        *({"settings": {name: "off"}} for name in ("fsync", "archive_command", "session_preload_libraries", "timeout")),
        *({"settings": {"work_mem": text}} for text in ("", "9mb", "1GB", "9MB\nfsync=off", "-1", "02000")),
        {"settings": {"max_connections": "2000"}},
        {"settings": {"max_locks_per_transaction": "4096"}},
        *({"roles": {name: READER}} for name in ("postgres", "app_2", "pg_monitor", "swarmbus_read", 'a"b', "")),
        {"locale": "en US"},
        {"locale": "en-US", "instance": replace(INSTANCE, major_version=16)},
        {"engine": Engine.VALKEY, "roles": {"analyst": READER}},
    ],
)
def test_unsafe_or_invalid_configuration_is_rejected(fields: dict[str, object]) -> None:
    assert len(list(specs.find_database_problems(replace(DATABASE, **fields), old=None))) == 1


def test_declaration_keeps_passwords_and_cannot_change_locale() -> None:
    def declare(keys: str) -> Database:
        return apply_declaration(
            old, parse(f"db: {{x-database: {{engine: postgres, {keys}}}}}").provided[0].settings, "db"
        )

    old = replace(DATABASE, roles={"a": READER, "b": READER})
    new = declare("roles: {a: write}, settings: {log_lock_waits: off}")
    assert new.roles == {"a": replace(READER, access=Access.WRITE)}
    assert list(describe_changes(old, new)) == [
        "role a gets write access",
        "removes role b",
        "log_lock_waits default → off",
    ]
    assert declare("locale: C.UTF-8") == old
    assert [each.path for each in specs.find_database_problems(declare("locale: de_DE"), old)] == ["locale"]


@pytest.mark.parametrize(
    ("fact", "limit", "code"),
    [
        ("connections_used", 83, "connections-filling"),
        ("longest_transaction_seconds", 3600, "long-transaction"),
        ("transaction_id_age", 10**9, "wraparound"),
    ],
)
def test_activity_is_warning_from_its_limit(fact: str, limit: int, code: str) -> None:
    idle = {"connections_used": 0, "connections_usable": 92}
    assert [[x.code for x in find_activity_warnings("db", idle | {fact: n})] for n in (limit - 1, limit)] == [
        [],
        [code],
    ]


@pytest.mark.parametrize(("policy", "warns"), [("noeviction", True), ("allkeys-lru", False), ("volatile-lru", True)])
def test_full_valkey_is_warning_unless_it_can_evict(policy: str, warns: bool) -> None:
    info = {"used_memory": "99", "maxmemory": "100", "maxmemory_policy": policy, "db0": "keys=1,expires=0,avg_ttl=0"}
    assert any(find_valkey_warnings(info)) == warns


@pytest.mark.parametrize(("key", "policy"), [("", "allkeys-lru"), ("maxmemoryPolicy: noeviction", "noeviction")])
def test_render_manifest_selects_eviction_policy(tmp_path: Path, key: str, policy: str) -> None:
    variable = "{key: URL, fromService: {type: keyvalue, name: cache, property: connectionString}}"
    web = f"{{type: web, name: web, runtime: python, startCommand: run, envVars: [{variable}]}}"
    (tmp_path / "render.yaml").write_text(f"services: [{web}, {{type: keyvalue, name: cache, {key}}}]")
    assert restrict_need(read_render_yaml(tmp_path).databases[0]).settings == {"maxmemory-policy": policy}


def test_metrics_have_numeric_facts_of_current_reports() -> None:
    facts = StatusReport(facts={"connections_used": "3", "version": "18.6"})
    report = TaskReport(service_id="s", service_name="db", task_id="t", node_id="n", report=facts)
    reports = (report, replace(report, task_id="old", is_stale=True))
    inputs = ClusterMetricsInput(
        node_id="", cluster_id="", nodes=(), services=(), tasks=(), secrets=0, configs=0, reports=reports
    )
    family = next(each for each in build_metric_families(inputs) if each.name == "swarmbus_task_fact")
    assert [(each.labels, each.value) for each in family.samples] == [(("db", "t", "connections_used"), 3)]
