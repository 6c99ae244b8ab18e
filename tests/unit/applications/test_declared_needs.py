"""Tests the setup that follows from an application's dependency lists and example files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from swarmbus.features.applications.core.app_settings import EffectiveSettings
from swarmbus.features.applications.core.setup.django_needs import observe_needs
from swarmbus.features.applications.core.setup.model import AppState
from swarmbus.features.applications.core.setup.planner import limit_to_offered, list_offered, plan_setup
from swarmbus.features.applications.detection.manifests.model import AppManifest
from swarmbus.features.applications.detection.manifests.unsupported import warn_about_unsupported_manifests
from swarmbus.features.applications.detection.needs.detection import detect_needs
from swarmbus.features.applications.detection.needs.example_variables import read_example_settings
from swarmbus.features.applications.workflows.source.failure_hints import format_failure_hint
from tests.support.inputs.source_apps import write_files

CREATE = "db create shop_db --attach shop"
VALKEY = "db create shop_redis --engine valkey --attach shop"


def depend_on(*names: str) -> dict[str, str]:
    return {"package.json": json.dumps({"dependencies": dict.fromkeys(names, "1")})}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (depend_on("sqlite3") | {"a.js": "send('application/vnd.sqlite3', process.env.JWT_SECRET)"}, []),
        (depend_on("pg", "sqlite3", "redis"), []),
        (depend_on("bullmq", "sqlite3"), [VALKEY]),
        ({"requirements.txt": "redis\nrq"}, [VALKEY]),
        ({"requirements.txt": "celery[auth, redis]>=5"}, [VALKEY]),
        ({"requirements.txt": "celery"}, []),
        ({"requirements.txt": "Flask-Login"}, ['SECRET_KEY="$(openssl rand -hex 32)"']),
        (depend_on("pg", "knex") | {"knexfile.js": ""}, [CREATE, "RELEASE_COMMAND='knex migrate:latest'"]),
        (
            depend_on("mongoose", "pg") | {".env.example": "DB_HOST=db\nDB_TYPE=a\nJWT_SECRET=a\nSTRIPE_SECRET_KEY=a"},
            [CREATE + " --env 'DB_HOST={host}' --env DB_TYPE=postgres", 'JWT_SECRET="$(openssl rand -hex 32)"'],
        ),
        ({"prisma/schema.prisma": 'datasource db {\n provider = "postgresql"\n}'}, [CREATE]),
        ({"go.mod": "require (\n\tgithub.com/jackc/pgx/v5 v5.1.0\n)"}, [CREATE]),
        ({"go.mod": "require github.com/lib/pq v1.1.0 // indirect"}, []),
        ({"requirements.txt": "-r base.txt", "base.txt": "-r requirements.txt\nPsycopg[binary]>3"}, [CREATE]),
        ({"pyproject.toml": "[project.optional-dependencies]\npg = ['psycopg']"}, []),
        ({"requirements.txt": "pymysql\nflask-sqlalchemy\nflask-migrate", "migrations/env.py": ""}, []),
        (
            {"Pipfile": "[packages]\npsycopg2 = '*'\nFlask_Migrate = '*'", "migrations/env.py": ""},
            [CREATE, "RELEASE_COMMAND='FLASK_APP=shop:app python -m flask db upgrade'"],
        ),
    ],
)
def test_setup_has_only_declared_items(tmp_path: Path, files: dict[str, str], expected: list[str]) -> None:
    needs = detect_needs(write_files(tmp_path, files), {"web": "gunicorn shop:app"})
    items = plan_setup(needs, AppManifest(), AppState("shop")).items
    assert [each.remedy.removeprefix("swarmctl ").removeprefix("env set shop ") for each in items] == expected


@pytest.mark.parametrize("was_offered", [True, False])
def test_working_application_gets_only_items_that_were_offered(tmp_path: Path, was_offered: bool) -> None:
    needs = detect_needs(write_files(tmp_path, depend_on("pg") | {".env.example": "JWT_SECRET="}), {})
    offered = list_offered(plan_setup(needs, AppManifest(), AppState("shop")).items)
    plan = plan_setup(limit_to_offered(needs, offered * was_offered), AppManifest(), AppState("shop", has_worked=True))
    assert [each.is_automatic for each in plan.items] == [was_offered] * 2


def test_example_values_are_suggested_only_when_error_names_one(tmp_path: Path) -> None:
    text = "FILE_DRIVER=local\nTTL=15m\nAPP_PORT=1\nADMIN_PASSWORD=a\nDEBUG=1\nDB_SYNC=true\nMY_NAME=$(id)"
    examples = read_example_settings(write_files(tmp_path, {".env.example": text}))
    hint = format_failure_hint("property FILE_DRIVER has failed", "shop", {}, examples, "again")
    assert hint.endswith("swarmctl env set shop FILE_DRIVER=local TTL=15m && again")
    assert not format_failure_hint("Traceback\nTypeError: a\nexited with code 1", "shop", {}, examples, "again")


def test_unsupported_manifests_are_named(tmp_path: Path) -> None:
    write_files(tmp_path, dict.fromkeys(("railway.json", ".do/app.yaml", "fly.toml"), ""))
    assert next(warn_about_unsupported_manifests(tmp_path)).startswith(
        "warning: railway.json, .do/app.yaml are ignored"
    )


def test_database_is_found_when_requirements_are_utf16(tmp_path: Path) -> None:
    """PowerShell writes the output of `pip freeze` in this encoding."""
    (tmp_path / "requirements.txt").write_text("flask\r\npsycopg2==2.9\r\n", encoding="utf-16")
    assert [each.source for each in detect_needs(tmp_path, {}).databases] == ["psycopg2 in requirements.txt"]


@pytest.mark.parametrize("read", [(), ("REDIS_URL",)])
@pytest.mark.parametrize(("package", "expected"), [("rq", [VALKEY]), ("redis", [])])
def test_django_project_gets_valkey_only_for_queue(tmp_path: Path, read, package: str, expected: list[str]) -> None:
    declared = detect_needs(write_files(tmp_path, {"requirements.txt": package}), {})
    needs = observe_needs(lambda _: EffectiveSettings(kind="django", read=read), declared, has_worked=False)
    items = plan_setup(needs, AppManifest(), AppState("shop")).items
    assert [each.remedy.removeprefix("swarmctl ") for each in items] == expected
