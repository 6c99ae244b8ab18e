"""Tests how app.json, render.yaml, and fly.toml are read."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from swarmbus.features.applications.detection.manifests.commands import (
    convert_command,
    split_build_command,
    with_assigned_port,
)
from swarmbus.features.applications.detection.manifests.model import AppManifest, DeclaredProcess
from swarmbus.features.applications.detection.manifests.reader import read_app_manifest
from swarmbus.features.applications.detection.needs.model import VariableRole
from swarmbus.releases.core.database_needs import DatabaseKind

BLUEPRINT = """
databases:
  - {name: shop-db, plan: free, postgresMajorVersion: "16", highAvailability: {enabled: true}}
  - {name: unused}
envVarGroups:
  - {name: shared, envVars: [{key: MODE, value: group}, {key: SECRET_KEY, generateValue: true}]}
services:
  - type: worker
    name: Mail Jobs
    runtime: python
    startCommand: poetry run celery -A shop worker
    envVars:
      - {key: SECRET_KEY, fromService: {type: web, name: shop, envVarKey: SECRET_KEY}}
      - {key: MODE, value: jobs}
      - {key: BROKER, fromService: {type: keyvalue, name: cache, property: connectionString}}
  - {type: cron, name: nightly, runtime: python, schedule: "0 3 * * *", startCommand: python clean.py}
  - {type: keyvalue, name: cache, ipAllowList: []}
  - {type: web, name: site, runtime: static, rootDir: site, staticPublishPath: dist}
  - {type: pserv, name: search, runtime: docker}
  - type: web
    name: shop
    runtime: python
    numInstances: 2
    healthCheckPath: /up
    surprise: 1
    buildCommand: pip install -r requirements.txt && python manage.py migrate
    preDeployCommand: python manage.py createcachetable
    startCommand: gunicorn shop.wsgi --bind 0.0.0.0:10000
    disk: {name: media, mountPath: /opt/render/project/src/media}
    envVars:
      - fromGroup: shared
      - {key: PORT, value: 10000}
      - {key: PYTHON_VERSION, value: 3.10}
      - {key: MEDIA, value: /opt/render/project/src/media}
      - {key: ALLOWED_HOSTS, value: "localhost,.onrender.com"}
      - {key: API, value: "https://other.onrender.com"}
      - {key: STRIPE_KEY, sync: false}
      - {key: DB_HOST, fromDatabase: {name: shop-db, property: host}}
      - {key: DB_NAME, fromDatabase: {name: shop-db, property: database}}
"""


def read(directory: Path, files: dict[str, str]) -> AppManifest:
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    return read_app_manifest(directory)


def list_ignored(manifest: AppManifest) -> set[str]:
    return {each.partition(": ")[2].partition(" is ignored")[0] for each in manifest.warnings}


def test_blueprint_declares_processes_databases_variables_and_disk(tmp_path: Path) -> None:
    files = {"render.yaml": BLUEPRINT, "site/index.html": "", "settings.py": "env('RENDER_EXTERNAL_URL')"}
    manifest = read(tmp_path, files)
    assert manifest.processes == {
        "web": DeclaredProcess("gunicorn shop.wsgi --bind 0.0.0.0:$PORT"),
        "mail-jobs": DeclaredProcess("celery -A shop worker", environment={"MODE": "jobs"}),
        "nightly": DeclaredProcess("python clean.py", "0 3 * * *"),
    }
    assert (manifest.build, manifest.release) == ("", "python manage.py migrate && python manage.py createcachetable")
    assert (manifest.replicas, manifest.persistent_paths) == ({"web": 2}, ("media",))
    assert [(each.kind, each.variables, each.major_version) for each in manifest.databases] == [
        (DatabaseKind.POSTGRES, {"DB_HOST": "{host}", "DB_NAME": "{name}"}, 16),
        (DatabaseKind.REDIS, {"BROKER": "{url}"}, 0),
    ]
    assert {each.name: each.value or each.is_generated for each in manifest.variables} == {
        "RENDER": "true",
        "MODE": "group",
        "SECRET_KEY": True,
        "PYTHON_VERSION": "3.10",
        "MEDIA": "./media",
        "API": "https://other.onrender.com",
        "STRIPE_KEY": False,
    }
    assert {each.name: (each.role, each.value) for each in manifest.needs} == {
        "RENDER_EXTERNAL_URL": (VariableRole.HOST, "{url}"),
        "ALLOWED_HOSTS": (VariableRole.HOST, "localhost,{host}"),
        "STRIPE_KEY": (VariableRole.OTHER, ""),
    }
    services = {"the service site", "the service search", "the database unused"}
    assert list_ignored(manifest) == {*services, "surprise", "healthCheckPath", "highAvailability"}


@pytest.mark.parametrize(("root", "expected"), [("site", "site"), ("missing", "."), ("..", "."), ("link", ".")])
def test_blueprint_root_directory_stays_inside_application(tmp_path: Path, root: str, expected: str) -> None:
    (tmp_path / "link").symlink_to(tmp_path.parent)
    routes = "[{type: rewrite, source: /*, destination: /index.html}]"
    service = f"{{type: web, env: static, rootDir: {root}, staticPublishPath: ./dist, routes: {routes}}}"
    manifest = read(
        tmp_path, {"site/a": "", "render.yaml": f"projects: [{{environments: [{{services: [{service}]}}]}}]"}
    )
    assert (manifest.root, manifest.processes["web"].line) == (expected, "swarmctl static dist --spa")


@pytest.mark.parametrize(
    ("command", "build", "release"),
    [
        ("pip install --upgrade pip && pip install -r requirements.txt", "", ""),
        ("npm ci --include=dev; npm run build", "", ""),
        (
            "yarn && yarn prisma generate && yarn prisma migrate deploy",
            "yarn prisma generate",
            "yarn prisma migrate deploy",
        ),
        ("uv sync --frozen && uv run alembic upgrade head", "", "alembic upgrade head"),
        ("go build -ldflags '-s; -w' -o app", "go build -ldflags '-s; -w' -o app", ""),
        ("cd ui && npm ci && npm run build", "cd ui && npm ci --include=dev && npm run build", ""),
        (
            "cd api\nflask db upgrade # it's safe\npython init_db.py || true",
            "",
            "cd api && flask db upgrade && { python init_db.py || true; }",
        ),
        ("chmod +x build.sh && ./build.sh", "python manage.py compilemessages", "python manage.py migrate"),
        ("./assets.sh", "bash ./assets.sh", ""),
    ],
)
def test_build_command_is_split_into_build_and_release(tmp_path: Path, command: str, build: str, release: str) -> None:
    steps = ("collectstatic --no-input", "compilemessages", "migrate")
    script = ["#!/bin/bash", "set -o errexit", "poetry install", *(f"python manage.py {each}" for each in steps)]
    (tmp_path / "build.sh").write_text("\r\n".join(script))
    (tmp_path / "assets.sh").write_text("sass a b")
    assert split_build_command(tmp_path, command) == (build, release, (), ())


@pytest.mark.parametrize(
    "step",
    [
        "npx prisma migrate reset --force",
        "npx prisma db push --accept-data-loss",
        "python manage.py flush --no-input",
        "python manage.py loaddata users",
        "python seed.py",
        "npm run db:reset",
        "npm run prepare-all",
        "flask drop-db",
    ],
)
def test_destructive_build_step_is_left_to_user(tmp_path: Path, step: str) -> None:
    text = f"services: [{{type: web, env: node, buildCommand: make clean && {step}, startCommand: serve}}]"
    scripts = json.dumps({"scripts": {"prepare-all": "tsc && sequelize db:drop"}})
    manifest = read(tmp_path, {"render.yaml": text, "package.json": scripts})
    assert (manifest.build, manifest.release) == ("make clean", "")
    assert all(each in "".join(manifest.warnings) for each in (step, "swarmctl run"))


def test_blueprint_root_directory_is_implied_by_cd_to_dependencies(tmp_path: Path) -> None:
    build = "pip install -r api/requirements.txt && cd api && flask db upgrade"
    text = f"services: [{{type: web, env: python, buildCommand: {build}, startCommand: cd api && serve}}]"
    manifest = read(tmp_path, {"render.yaml": text, "api/requirements.txt": ""})
    assert (manifest.root, manifest.processes["web"].line, manifest.release) == ("api", "serve", "flask db upgrade")
    assert not manifest.warnings
    assert read(tmp_path, {"requirements.txt": ""}).root == "."


def test_build_command_reports_packages_that_are_not_installed(tmp_path: Path) -> None:
    statements = ("apt-get install ffmpeg", "pip install pillow", "pip install -r requirements/prod.txt")
    assert split_build_command(tmp_path, " && ".join(statements)) == ("", "", statements, ())


def test_compound_statements_run_unchanged_as_one_line(tmp_path: Path) -> None:
    text = "if [[ -z $NO ]]; then\n  cat <<'END'\nit's a superuser; done\nEND\nfi\nfalse migrate\ncat migrate"
    line = split_build_command(tmp_path, text).release
    result = subprocess.run(["sh", "-c", line], capture_output=True, text=True, check=False)
    assert ("\n" in line, result.stdout, result.stderr, result.returncode) == (False, "it's a superuser; done\n", "", 1)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("gunicorn a:b", "gunicorn a:b"),
        ("gunicorn -b ':8000' a:b", "gunicorn -b :$PORT a:b"),
        ("next start -p 10000", "next start -p $PORT"),
        (
            "mkdir -p 1\n.venv/bin/uvicorn a:b \\\n--port=80",
            "mkdir -p 1 && uvicorn a:b  --port=$PORT --host ${LISTEN_HOST:-0.0.0.0}",
        ),
        ("uvicorn a:b --host 0.0.0.0", "uvicorn a:b --host 0.0.0.0 --port $PORT"),
    ],
)
def test_start_command_listens_on_assigned_port(text: str, line: str) -> None:
    assert with_assigned_port(convert_command(text)) == line


def test_app_json_declares_databases_replicas_and_migration(tmp_path: Path) -> None:
    second = {"plan": "heroku-postgresql", "as": "STATS", "options": {"version": "16"}}
    content = {
        "success_url": "/",
        "addons": ["heroku-postgresql:essential-0", second, "rediscloud:30", "sendgrid"],
        "formation": {"worker": {"quantity": 2, "size": "basic"}},
        "scripts": {"postdeploy": "python manage.py migrate"},
        "env": {"DATABASE_URL": {}, "TOKEN": {}},
    }
    manifest = read(tmp_path, {"app.json": json.dumps(content)})
    assert [(*each.variables, each.name, each.major_version) for each in manifest.databases] == [
        ("DATABASE_URL", "", 0),
        ("STATS_URL", "stats", 16),
        ("REDISCLOUD_URL", "", 0),
    ]
    assert (manifest.replicas, manifest.release) == ({"worker": 2}, "python manage.py migrate")
    assert ([each.name for each in manifest.needs], list_ignored(manifest)) == (["TOKEN"], {"the add-on 'sendgrid'"})


def test_postdeploy_script_that_is_unsafe_to_repeat_is_only_listed(tmp_path: Path) -> None:
    manifest = read(tmp_path, {"app.json": '{"scripts": {"postdeploy": "./manage.py migrate && ./seed"}}'})
    assert not manifest.release
    assert "-- sh -c './manage.py migrate && ./seed'` once" in manifest.warnings[0]


def test_fly_toml_declares_variables_release_and_volume(tmp_path: Path) -> None:
    text = """
    app = "shop"
    kill_timeout = 5
    env = {PORT = "8000", WORKERS = 2, SITE = "https://shop.fly.dev/"}
    deploy = {release_command = "./migrate"}
    mounts = [{source = "data", destination = "/data"}]
    processes = {jobs = "./jobs"}
    """
    manifest = read(tmp_path, {"fly.toml": text, "app.json": '{"expo": {}}'})
    assert [each[:2] for each in manifest.variables] == [("WORKERS", "2")]
    assert (manifest.release, manifest.persistent_paths, manifest.needs[0].value) == ("./migrate", ("/data",), "{url}/")
    assert list_ignored(manifest) == {"kill_timeout", "processes.jobs"}


def test_only_one_of_several_manifests_is_used(tmp_path: Path) -> None:
    manifest = read(tmp_path, {"app.json": '{"env": {"A": "b"}}', "render.yaml": BLUEPRINT})
    assert manifest.warnings == ("render.yaml is ignored, because app.json is used",)
    assert read_app_manifest(tmp_path, "render.yaml").file == "render.yaml"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("render.yaml", "# empty"),
        ("render.yaml", "services: ["),
        ("render.yaml", "[" * 5000),
        ("render.yaml", "#" * 300_000),
        ("render.yaml", "services: &a [*a]"),
        ("render.yaml", "services: [{type: [], name: {}}, 1]"),
        ("render.yaml", 'services: [{type: web, envVars: [{key: [], fromService: a}], disk: 1, rootDir: "\\0"}]'),
        ("fly.toml", "="),
        ("fly.toml", "env = 1\nmounts = 2\nchecks = 3"),
        ("app.json", '{"addons": [[], 1], "formation": [1], "scripts": 1}'),
        ("app.json", '{"env": {"A": ' + "1" * 5000 + "}}"),
    ],
    ids=lambda each: each[:30],
)
def test_malformed_manifest_causes_only_warnings(tmp_path: Path, name: str, text: str) -> None:
    assert read(tmp_path, {name: text}).warnings
