"""Tests which items `swarmctl deploy` lists as missing, and which of them it may provide."""

from __future__ import annotations

import shlex
from typing import Any

import pytest

from swarmbus.client.build import service_spec
from swarmbus.features.applications.core.setup.model import AppState, DeployCommands, SetupPlan
from swarmbus.features.applications.core.setup.planner import plan_setup
from swarmbus.features.applications.core.setup.text import format_reminder
from swarmbus.features.applications.detection.manifests.model import AppManifest, DeclaredVariable
from swarmbus.features.applications.detection.needs.model import (
    AppNeeds,
    Migration,
    VariableNeed,
    VariableRole,
)
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.chosen_port import PUBLISHED_PORT, with_chosen_port
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed, KnownDatabase

POSTGRES = DatabaseNeed(DatabaseKind.POSTGRES, "psycopg in requirements.txt", {"DATABASE_URL": "{url}"})
SPLIT = POSTGRES._replace(variables={"DB_HOST": "{host}", "DB_PASSWORD": "{password}", "DB": "postgres"})
KEY = VariableNeed("SECRET_KEY", VariableRole.SECRET, "settings.py")
DJANGO = AppNeeds(
    databases=(POSTGRES,),
    variables=(
        KEY,
        VariableNeed("DEBUG", VariableRole.PRODUCTION, "settings.py", "False"),
        VariableNeed("ALLOWED_HOSTS", VariableRole.HOST, "settings.py", "{host}"),
        VariableNeed("DATABASE_URL", VariableRole.OTHER, "settings.py"),
        VariableNeed("API_TOKEN", VariableRole.OTHER, "settings.py"),
        VariableNeed("SENTRY_DSN", VariableRole.OTHER, ".env.example", is_required=False),
    ),
    migration=Migration("python manage.py migrate", "manage.py"),
    sqlite_files=("db.sqlite3",),
)
ONLY_DATABASE = AppNeeds(databases=(POSTGRES,), sqlite_files=("db.sqlite3",))
ATTACHED = KnownDatabase("shop_db", DatabaseKind.POSTGRES, "DATABASE", ("DATABASE_URL",), is_own=True, is_trusted=True)
RETAINED = ATTACHED._replace(prefix="", variables=())
NO_MANIFEST = AppManifest()


def plan(needs: AppNeeds, manifest: AppManifest = NO_MANIFEST, **state: Any) -> SetupPlan:
    return plan_setup(needs, manifest, AppState("shop", host="10.0.0.5", url="http://10.0.0.5:30001", **state))


def list_remedies(found: SetupPlan) -> list[str]:
    return [each.remedy for each in found.items]


def test_setup_lists_each_missing_item_with_its_command() -> None:
    found = plan(DJANGO)
    assert list_remedies(found) == [
        "swarmctl db create shop_db --attach shop",
        'swarmctl env set shop SECRET_KEY="$(openssl rand -hex 32)"',
        "swarmctl env set shop DEBUG=False",
        "swarmctl env set shop ALLOWED_HOSTS=10.0.0.5",
        "swarmctl env set shop RELEASE_COMMAND='python manage.py migrate'",
        "swarmctl env set shop API_TOKEN=VALUE",
    ]
    assert found.notes == ("optional variables: SENTRY_DSN",)
    assert not any(each.is_declared for each in found.items)


def test_setup_lists_nothing_for_complete_application() -> None:
    environment = {"DEBUG": "True", "ALLOWED_HOSTS": "", "API_TOKEN_FILE": "/token", "RELEASE_COMMAND": ""}
    assert plan(DJANGO, environment=environment, secrets={"secret-key"}, databases=(ATTACHED,)) == SetupPlan()


@pytest.mark.parametrize(
    "state",
    [
        {"environment": {"DATABASE_URL": "postgres://elsewhere/shop"}},
        {"environment": {"DB_HOST": "elsewhere"}},
        {"environment": {"DB": "sqlite"}},
        {"servers": {DatabaseKind.POSTGRES}},
        {"databases": (ATTACHED._replace(variables=("DB_HOST",)),)},
    ],
    ids=str,
)
def test_setup_creates_no_database_when_application_has_one(state: dict[str, Any]) -> None:
    assert plan(AppNeeds(databases=(SPLIT,)), AppManifest(databases=(POSTGRES,)), **state) == SetupPlan()


def test_setup_adds_expected_variables_to_existing_attachment() -> None:
    (item,) = plan(AppNeeds(databases=(SPLIT,)), databases=(ATTACHED,)).items
    assert item.remedy.startswith("swarmctl db attach shop_db shop --env 'DB_HOST={host}' --env ")
    assert item.database is not None
    assert item.database.prefix == "DATABASE"


def test_setup_asks_for_host_when_user_has_set_database_password() -> None:
    (item,) = plan(AppNeeds(databases=(SPLIT,)), environment={"DB_PASSWORD": "mine"}).items
    assert (item.remedy, item.is_automatic) == ("swarmctl env set shop DB_HOST=VALUE", False)


@pytest.mark.parametrize("has_worked", [False, True])
def test_manifest_needs_no_acceptance_only_until_deployment_has_worked(has_worked: bool) -> None:
    host = VariableNeed("RENDER_EXTERNAL_HOSTNAME", VariableRole.HOST, "render.yaml", "{host}")
    found = plan(AppNeeds(), AppManifest(databases=(POSTGRES,), needs=(host,)), has_worked=has_worked)
    assert [each.is_declared for each in found.items] == [not has_worked] * 2


def test_manifest_databases_of_one_kind_get_their_own_names() -> None:
    second = POSTGRES._replace(name="Stats", variables={"STATS_URL": "{url}"})
    manifest = AppManifest(databases=(POSTGRES, second))
    assert [each.database and each.database.name for each in plan(AppNeeds(), manifest).items] == [
        "shop_db",
        "shop_stats",
    ]
    assert len(plan(AppNeeds(), manifest, databases=(ATTACHED,)).items) == 1


@pytest.mark.parametrize(
    "state",
    [
        {"has_files": True, "has_worked": True},
        {"persistent_paths": ("db.sqlite3",), "has_volumes": True, "has_worked": True},
        {"has_stack_file": True, "has_mounts": True, "has_volumes": True, "has_worked": True},
        {"has_volumes": True},
    ],
    ids=str,
)
def test_setup_never_replaces_sqlite_data_with_empty_database(state: dict[str, Any]) -> None:
    assert not any(each.database for each in plan(ONLY_DATABASE, AppManifest(databases=(POSTGRES,)), **state).items)


def test_setup_offers_database_when_volume_has_only_uploads() -> None:
    found = plan(ONLY_DATABASE, persistent_paths=("uploads",), has_volumes=True, has_worked=True)
    assert list_remedies(found) == ["swarmctl db create shop_db --attach shop"]


def test_setup_lists_required_database_but_does_not_create_it_next_to_unexpected_sqlite_file() -> None:
    (item,) = plan(AppNeeds(databases=(POSTGRES,)), has_files=True, has_worked=True).items
    assert (item.remedy, item.is_automatic) == ("swarmctl db create shop_db --attach shop", False)


def test_optional_database_is_only_mentioned() -> None:
    needs = ONLY_DATABASE._replace(databases=(POSTGRES._replace(is_optional=True),))
    found = plan(needs, environment={"PERSISTENT_PATHS": "uploads"}, persistent_paths=("uploads",))
    assert not found.items
    assert found.notes[0].startswith("optional: PostgreSQL")


def test_setup_reuses_retained_database_and_warns_about_its_keys() -> None:
    manifest = AppManifest(variables=(DeclaredVariable("SALT", is_generated=True),), needs=(KEY,))
    found = plan(ONLY_DATABASE, manifest, databases=(RETAINED,), defaults={"SALT"})
    database, key = found.items
    assert (database.remedy, database.is_automatic) == ("swarmctl db attach shop_db shop", True)
    assert "unreadable" in key.warning
    assert not key.is_declared
    assert "SALT is unreadable" in found.notes[0]


@pytest.mark.parametrize("change", [{"is_trusted": False}, {"is_own": False}, {"name": "shop_copy"}], ids=str)
def test_setup_leaves_doubtful_database_to_user(change: dict[str, Any]) -> None:
    (item,) = plan(AppNeeds(databases=(POSTGRES,)), databases=(RETAINED._replace(**change),)).items
    assert item.remedy.startswith("swarmctl db attach")
    assert not item.is_automatic


def test_setup_states_what_new_key_of_running_application_invalidates() -> None:
    assert "ends its sessions" in plan(AppNeeds(variables=(KEY,)), has_worked=True).items[0].warning


def test_setup_never_creates_unmanaged_database() -> None:
    (mysql,) = plan(AppNeeds(databases=(POSTGRES._replace(kind=DatabaseKind.MYSQL),))).items
    (postgres,) = plan(AppNeeds(databases=(POSTGRES,)), can_create_databases=False).items
    assert not mysql.is_automatic
    assert mysql.remedy.endswith(
        "secret create shop-mysql-password - && { swarmctl db recipe mysql shop | swarmctl stack deploy -c - shop-mysql; "
        'swarmctl env set shop DATABASE_URL=mysql://app:"$password"@127.0.0.1:3306/app; }'
    )
    assert format_reminder("shop", [mysql], DeployCommands(), has_failed=True)[-1] == "    swarmctl deploy"
    assert (postgres.remedy, postgres.is_automatic) == ("swarmctl env set shop DATABASE_URL=VALUE", False)


def test_stack_file_gets_lines_for_migration() -> None:
    (migration,) = plan(DJANGO._replace(databases=(), variables=()), has_stack_file=True).items
    assert '["sh", "-c", "python manage.py migrate"]' in migration.remedy
    assert not migration.is_automatic


def test_commands_quote_or_omit_text_from_repository() -> None:
    variables = (VariableNeed("A;reboot", VariableRole.OTHER, "a.py"), VariableNeed("PORT", VariableRole.OTHER, "a.py"))
    (item,) = plan(
        AppNeeds(variables=variables, migration=Migration("echo '$(id)'", "a.py")), databases=(ATTACHED,)
    ).items
    assert shlex.split(item.remedy)[4:] == ["RELEASE_COMMAND=echo '$(id)'"]


def test_site_url_reserves_its_port_before_first_deployment() -> None:
    needs = AppNeeds(variables=(VariableNeed("SITE_URL", VariableRole.HOST, "app.py", "{url}"),))
    assert plan(needs, chosen_port=30001).items[0].values == {
        "SITE_URL": "http://10.0.0.5:30001",
        PUBLISHED_PORT: "30001",
    }


@pytest.mark.parametrize(
    ("port", "text", "expected"),
    [("80", "30001", 30001), ("8080:80", "30001", 8080), ("80", "443", 0), ("80", "port", 0)],
)
def test_chosen_port_applies_only_to_dynamic_ports(port: str, text: str, expected: int) -> None:
    spec = service_spec("shop_web", image="web:1", ports=[port], labels={PROGRAM: "here"})
    assert with_chosen_port([spec], {PUBLISHED_PORT: text})[0].endpoint.ports[0].published_port == expected


def test_reminder_ends_with_commands_in_order() -> None:
    lines = format_reminder("shop", plan(DJANGO).items, DeployCommands(), has_failed=True)
    assert lines[-2:] == ["    swarmctl env set shop API_TOKEN=VALUE", "    swarmctl deploy --setup"]


@pytest.mark.parametrize(("is_remote", "has_worked"), [(True, True), (True, False), (False, True)])
def test_setup_never_switches_working_application_from_remote_default(is_remote: bool, has_worked: bool) -> None:
    needs = AppNeeds(databases=(POSTGRES,), remote_kinds=(DatabaseKind.POSTGRES,) * is_remote)
    (item,) = plan(needs, has_worked=has_worked).items
    assert item.remedy == "swarmctl db create shop_db --attach shop"
    assert item.is_automatic is not (is_remote and has_worked)


@pytest.mark.parametrize(
    ("needs", "state", "is_automatic"),
    [
        (ONLY_DATABASE, {}, True),
        (ONLY_DATABASE, {"databases": (ATTACHED,)}, True),
        (AppNeeds(sqlite_files=("db.sqlite3",)), {}, True),
        (AppNeeds(), {"databases": (ATTACHED,)}, False),
        (ONLY_DATABASE, {"databases": (ATTACHED._replace(is_own=False),)}, False),
        (ONLY_DATABASE, {"databases": (ATTACHED._replace(is_own=False, is_for_preview=True),)}, True),
        (ONLY_DATABASE, {"environment": {"DATABASE_URL": "postgres://db.example.com/shop"}}, False),
    ],
)
def test_preview_migrates_only_its_own_database(needs: AppNeeds, state: dict[str, Any], is_automatic: bool) -> None:
    items = plan(needs._replace(migration=DJANGO.migration), is_preview=True, **state).items
    assert [each.is_automatic for each in items if each.subject == "a migration"] == [is_automatic]
