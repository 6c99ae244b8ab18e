"""Tests the detection of the databases, variables, and migration of a Python application."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from swarmbus.features.applications.detection.needs.detection import detect_needs
from swarmbus.features.applications.detection.needs.model import AppNeeds, Site, VariableRole
from swarmbus.features.releases.core.database_needs import DatabaseKind

PARTS = "://{user}:{password}@{host}:{port}/{name}"
SQLITE = "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': BASE_DIR / 'db.sqlite3'}}\n"
PREAMBLE = """\
import json, os, dj_database_url, environ, environs
from pathlib import Path
from decouple import Csv, config
BASE_DIR = Path(__file__).resolve().parent.parent
"""


def detect(root: Path, files: Mapping[str, str], web: str, env: Mapping[str, str] | None = None) -> AppNeeds:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return detect_needs(root, {"web": web}, env or {})


def build_django(settings: str, module: str = "shop.settings", packages: str = "psycopg") -> dict[str, str]:
    start = f"import os, django\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', '{module}')\n"
    return {
        "manage.py": start,
        "shop/wsgi.py": start,
        f"{module.replace('.', '/')}.py": PREAMBLE + settings,
        "requirements.txt": f"django\n{packages}\n",
    }


def detect_django(root: Path, settings: str, packages: str = "psycopg") -> AppNeeds:
    return detect(root, build_django(settings, packages=packages), "gunicorn shop.wsgi")


def get_required(needs: AppNeeds, role: VariableRole) -> dict[str, str]:
    return {each.name: each.value for each in needs.variables if each.role is role and each.is_required}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("DEBUG = os.environ.get('DEBUG', 'True') == 'True'", {"DEBUG": "False"}),
        ("DEBUG = bool(os.environ.get('DEBUG', True))", {"DEBUG": ""}),
        ("DEBUG = int(os.getenv('DEBUG', 1))", {"DEBUG": "0"}),
        ("DEBUG = int(os.getenv('DEBUG'))", {"DEBUG": "0"}),
        ("DEBUG = os.getenv('DEBUG', '') != 'false'", {"DEBUG": "false"}),
        ("DEBUG = 'RENDER' not in os.environ", {"RENDER": "True"}),
        ("DEBUG = config('DEBUG', default=True, cast=bool)", {"DEBUG": "False"}),
        ("DEBUG = config('DEBUG', cast=bool)", {"DEBUG": "False"}),
        ("env = environ.Env(DEBUG=(bool, True))\nDEBUG = env('DEBUG')", {"DEBUG": "False"}),
        ("DEBUG = environs.Env().bool('APP_DEBUG', True)", {"APP_DEBUG": "False"}),
        ("def on(n, d):\n  return os.getenv(n, d).lower() in ('1', 'true')\nDEBUG = on('DEV', '1')", {"DEV": "False"}),
        ("import other\nDEBUG = other.parse(os.getenv('DEBUG', 'yes'))", {"DEBUG": "False"}),
        ("DEBUG = True\nif os.getenv('STAGE', 'dev') == 'prod':\n  DEBUG = False", {"STAGE": "prod"}),
        ("DEBUG = os.getenv('DEBUG') == '1'", {}),
        ("DEBUG = True", {"OVERRIDE_SETTINGS": "DEBUG"}),
    ],
)
def test_debug_mode_is_turned_off_as_it_is_parsed(tmp_path: Path, settings: str, expected: dict[str, str]) -> None:
    assert get_required(detect_django(tmp_path, settings), VariableRole.PRODUCTION) == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("ALLOWED_HOSTS = os.getenv('HOSTS').split(' ')", {"HOSTS": "{host}"}),
        ("ALLOWED_HOSTS = json.loads(os.getenv('HOSTS', '[]'))", {"HOSTS": '["{host}"]'}),
        ("ALLOWED_HOSTS = config('HOSTS', default='localhost', cast=Csv())", {"HOSTS": "{host}"}),
        ("ALLOWED_HOSTS = []\nif name := os.getenv('MY_HOST'):\n  ALLOWED_HOSTS.append(name)", {"MY_HOST": "{host}"}),
        ("CSRF_TRUSTED_ORIGINS = environ.Env().list('ORIGINS', default=[])", {"ORIGINS": "{url}"}),
        ("CSRF_TRUSTED_ORIGINS = [f'https://{x}' for x in os.getenv('A', '').split(',')]", {"A": "{host}"}),
        ("SITE_URL = os.getenv('SITE_URL', 'http://localhost:8000')", {"SITE_URL": "{url}"}),
        ("MODEL_URL = os.getenv('BASE_URL', 'http://localhost:11434')", {}),
        ("ALLOWED_HOSTS = os.getenv('ALLOWED_HOSTS', '*').split(',')", {}),
    ],
)
def test_host_variable_has_the_form_that_is_parsed(tmp_path: Path, settings: str, expected: dict[str, str]) -> None:
    assert get_required(detect_django(tmp_path, settings), VariableRole.HOST) == expected


def test_only_own_secrets_are_generated_and_only_certain_reads_are_required(tmp_path: Path) -> None:
    settings = """\
def require(name):
    try:
        return os.environ[name]
    except KeyError:
        raise RuntimeError(name)
SECRET_KEY = os.getenv("SHOP_KEY", "committed")
STRIPE_SECRET_KEY = require("STRIPE_SECRET_KEY")
TOKEN = os.getenv("TOKEN")
if not TOKEN:
    raise RuntimeError
EMAIL_HOST_PASSWORD = os.getenv("EMAIL_HOST_PASSWORD", "committed")
if os.getenv("USE_S3"):
    BUCKET = os.environ["BUCKET"]
try:
    REGION = os.environ["REGION"]
except KeyError:
    REGION = None
def report():
    return os.environ["REPORT_TO"]
"""
    needs = detect_django(tmp_path, settings)
    assert set(get_required(needs, VariableRole.SECRET)) == {"SHOP_KEY"}
    assert set(get_required(needs, VariableRole.OTHER)) == {"STRIPE_SECRET_KEY", "TOKEN"}


def test_https_redirect_switch_is_optional(tmp_path: Path) -> None:
    [need] = detect_django(tmp_path, "SECURE_SSL_REDIRECT = environ.Env().bool('USE_SSL', default=True)").variables
    assert (need.name, need.role, need.value, need.is_required) == ("USE_SSL", VariableRole.PRODUCTION, "False", False)


@pytest.mark.parametrize("server_module", ["dev", "production"])
def test_production_settings_are_selected_for_server_and_migration(tmp_path: Path, server_module: str) -> None:
    files = build_django("DEBUG = True\nA = os.environ['ONLY_IN_DEVELOPMENT']", "shop.settings.dev")
    files["shop/wsgi.py"] = files["shop/wsgi.py"].replace(".dev", f".{server_module}")
    files["shop/settings/base.py"] = "import os\nSECRET_KEY = os.environ['SECRET_KEY']"
    files["shop/settings/production.py"] = "from .base import *\nDEBUG = False"
    needs = detect(tmp_path, files, "gunicorn shop.wsgi")
    expected = {"DJANGO_SETTINGS_MODULE": "shop.settings.production", "SECRET_KEY": ""}
    assert {each.name: each.value for each in needs.variables} == expected
    chosen = detect(tmp_path, {}, "gunicorn shop.wsgi", {"DJANGO_SETTINGS_MODULE": "shop.settings.dev"})
    assert [each.name for each in chosen.variables] == ["ONLY_IN_DEVELOPMENT", "OVERRIDE_SETTINGS"]


def test_django_configurations_class_is_selected(tmp_path: Path) -> None:
    files = build_django(
        "from configurations import Configuration, values\n"
        "class Dev(Configuration):\n  DEBUG = True\n"
        "class Prod(Dev):\n  DEBUG = False\n  SECRET_KEY = values.SecretValue()\n"
        "  DATABASES = values.DatabaseURLValue()\n"
    )
    files["shop/wsgi.py"] += "os.environ.setdefault('DJANGO_CONFIGURATION', 'Dev')"
    needs = detect(tmp_path, files, "gunicorn shop.wsgi")
    assert {x.name: x.value for x in needs.variables} == {"DJANGO_CONFIGURATION": "Prod", "DJANGO_SECRET_KEY": ""}
    assert needs.databases[0].variables == {"DATABASE_URL": "{url}"}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("DATABASES = {'default': dj_database_url.config(default='sqlite:///db.sqlite3')}", {"DATABASE_URL": "{url}"}),
        ("DATABASES = {'default': environ.Env().db(default='sqlite:///db.sqlite3')}", {"DATABASE_URL": "{url}"}),
        (SQLITE + "DATABASES['default'].update(dj_database_url.config())", {"DATABASE_URL": "{url}"}),
        (
            SQLITE + "if os.getenv('DB') == 'postgres':\n"
            "  DATABASES['default'] = {'ENGINE': 'django.db.backends.postgresql', 'HOST': os.getenv('WHERE')}",
            {"DB": "postgres", "WHERE": "{host}"},
        ),
        (
            "DATABASES = {'default': {'ENGINE': os.getenv('SQL_ENGINE', 'django.db.backends.sqlite3'),\n"
            "  'NAME': os.getenv('SQL_DATABASE', BASE_DIR / 'db.sqlite3'), 'HOST': os.getenv('SQL_HOST')}}",
            {"SQL_ENGINE": "django.db.backends.postgresql", "SQL_DATABASE": "{name}", "SQL_HOST": "{host}"},
        ),
        (
            SQLITE + "if os.getenv('DATABASE_URL'):\n"
            "  DATABASES['default'] = {'ENGINE': 'django.db.backends.postgresql', 'HOST': os.getenv('DB_HOST')}",
            {"DATABASE_URL": "{url}", "DB_HOST": "{host}"},
        ),
        (SQLITE, None),
    ],
)
def test_django_database_mapping(tmp_path: Path, settings: str, expected: dict[str, str] | None) -> None:
    needs = detect_django(tmp_path, settings, "psycopg\nmysqlclient")
    assert [(x.kind, x.variables) for x in needs.databases] == ([(DatabaseKind.POSTGRES, expected)] if expected else [])
    assert needs.sqlite_files == ("db.sqlite3",)


def test_nested_django_project_migrates_unless_a_script_does(tmp_path: Path) -> None:
    files = {f"my site/{name}": text for name, text in build_django(SQLITE).items()}
    needs = detect(tmp_path, files, "cd 'my site' && gunicorn shop.wsgi")
    assert needs.migration is not None
    assert needs.migration.command == "cd 'my site' && python manage.py migrate --noinput"
    assert needs.sqlite_files == ("my site/db.sqlite3",)
    script = {"start.sh": "cd 'my site'\npython manage.py migrate\ngunicorn shop.wsgi\n"}
    assert detect(tmp_path, script, "sh start.sh").migration is None


@pytest.mark.parametrize(
    ("settings", "variables", "is_optional"),
    [
        ("CELERY_BROKER_URL = os.getenv('BROKER', 'redis://localhost')", {"BROKER": "{url}"}, False),
        ("if os.getenv('REDIS_URL'):\n  CACHES = {'LOCATION': os.getenv('REDIS_URL')}", {"REDIS_URL": "{url}"}, True),
        ("""BROKER = f'redis://{os.getenv("REDIS_HOST")}/0'""", {"REDIS_HOST": ":{password}@{host}"}, False),
    ],
)
def test_redis_mapping(tmp_path: Path, settings: str, variables: dict[str, str], is_optional: bool) -> None:
    [need] = detect_django(tmp_path, settings, "redis").databases
    assert (need.kind, need.variables, need.is_optional) == (DatabaseKind.REDIS, variables, is_optional)


def test_flask_configuration_class_database_and_migration(tmp_path: Path) -> None:
    files = {
        "requirements.txt": "Flask-SQLAlchemy\nFlask-Migrate\npsycopg[binary]\n",
        "migrations/env.py": "",
        "config.py": "import os\nclass Development:\n  DEBUG = True\nclass Production:\n"
        "  SECRET_KEY = os.getenv('SECRET_KEY') or 'committed'\n"
        "  SQLALCHEMY_DATABASE_URI = os.getenv('DATABASE_URL', 'sqlite:///site.db')\n",
        "shop/__init__.py": "import os\nfrom flask import Flask\ndef create_app():\n  app = Flask(__name__)\n"
        "  app.config.from_object(os.getenv('APP_SETTINGS', 'config.Development'))\n  return app\n",
        "scripts/seed.py": "import os\nos.environ['SEED_FILE']",
    }
    needs = detect(tmp_path, files, "gunicorn 'shop:create_app()'")
    assert {x.name: x.value for x in needs.variables} == {"APP_SETTINGS": "config.Production", "SECRET_KEY": ""}
    assert needs.databases[0].variables == {"DATABASE_URL": f"postgresql+psycopg{PARTS}"}
    assert needs.sqlite_files == ("instance/site.db",)
    assert needs.migration is not None
    assert needs.migration.command == "FLASK_APP=shop:create_app python -m flask db upgrade"


@pytest.mark.parametrize(
    ("body", "url", "expected"),
    [
        ("database_url: str", "settings.database_url", {"APP_DATABASE_URL": f"postgresql+asyncpg{PARTS}"}),
        ("url: str = Field(alias='STORE')", "settings.url", {"STORE": f"postgresql+asyncpg{PARTS}"}),
        ("db_url: str", "settings.db_url.replace('postgresql:', 'postgresql+asyncpg:')", {"APP_DB_URL": "{url}"}),
        ("db: Database", "f'postgresql+asyncpg://{settings.db.host}'", {"APP_DB__HOST": "{host}"}),
    ],
)
def test_pydantic_settings_map_to_async_driver(tmp_path: Path, body: str, url: str, expected: dict[str, str]) -> None:
    main = f"""\
from pydantic import BaseModel, Field
from pydantic_settings import BaseSettings, SettingsConfigDict
from sqlalchemy.ext.asyncio import create_async_engine
class Database(BaseModel):
    host: str = "localhost"
class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_prefix="app_", env_nested_delimiter="__")
    api_key: str
    title: str = "Shop"
    {body}
settings = Settings()
engine = create_async_engine({url})
"""
    files = {"main.py": main, "requirements.txt": "sqlalchemy\nasyncpg\n", "alembic.ini": "[alembic]"}
    needs = detect(tmp_path, files, "uvicorn main:app --port $PORT")
    assert needs.databases[0].variables == expected
    assert [each.name for each in needs.variables] == ["APP_API_KEY"]
    assert needs.migration is not None
    assert needs.migration.command == "python -m alembic upgrade head"


def test_alembic_is_not_run_against_a_fixed_server(tmp_path: Path) -> None:
    files = {
        "main.py": "",
        "alembic.ini": "script_location = alembic\nsqlalchemy.url = postgresql://localhost/shop\n",
        "alembic/env.py": "from sqlalchemy import engine_from_config",
    }
    assert detect(tmp_path, files, "uvicorn main:app --port $PORT").migration is None


def test_sqlite_file_is_found_in_a_request_handler(tmp_path: Path) -> None:
    text = "import sqlite3\nFILE = 'notes.db'\ndef index():\n  sqlite3.connect(FILE)\n  sqlite3.connect(':memory:')\n"
    assert detect(tmp_path, {"app.py": text}, "python app.py").sqlite_files == ("notes.db",)


def test_examples_complete_the_code_and_asset_packages_are_ignored(tmp_path: Path) -> None:
    files = {
        "app.py": "import os\nos.environ['SECRET_KEY']",
        "requirements.txt": "psycopg2",
        "package.json": '{"dependencies": {"mongoose": "8"}}',
        ".env.example": "SECRET_KEY=a\nDB_HOST=a\nCOLOR=a\n",
    }
    needs = detect(tmp_path, files, "gunicorn app:app")
    assert [each.variables for each in needs.databases] == [{"DB_HOST": "{host}"}]
    assert [(each.name, each.is_required) for each in needs.variables] == [("SECRET_KEY", True), ("COLOR", False)]


@pytest.mark.parametrize(
    "settings",
    [
        "def broken(:\0",
        "A = " + "(" * 5000 + ")" * 5000,
        "A = " + "-" * 20000 + "1",
        "A = 'a'\n" + "A = A + A\n" * 100,
        "DATABASES = []\nDATABASES.append(DATABASES)\nALLOWED_HOSTS = ['*', DATABASES]",
        "def f():\n  return [f(), f(), f(), f(), f(), f(), f(), f()]\nf()",
        "A = f'{0x" + "f" * 9000 + "}'",
        "open(BASE_DIR / 'written', 'w')\n(BASE_DIR / 'written').touch()",
    ],
    ids=range(8),
)
def test_unusual_settings_are_neither_run_nor_fatal(tmp_path: Path, settings: str) -> None:
    assert not detect_django(tmp_path, settings).variables
    assert not (tmp_path / "written").exists()


@pytest.mark.parametrize(("extra", "is_optional"), [("production", False), ("all", True)])
def test_driver_in_an_extra_is_optional_unless_for_production(tmp_path: Path, extra: str, is_optional: bool) -> None:
    files = build_django("DATABASES = {'default': dj_database_url.config(default='sqlite:///a.db')}", packages="")
    files["pyproject.toml"] = f"[project.optional-dependencies]\n{extra} = ['psycopg']\n"
    assert [each.is_optional for each in detect(tmp_path, files, "gunicorn shop.wsgi").databases] == [is_optional]


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("app.config.from_prefixed_env()", "FLASK_SECRET_KEY"),
        ("app.secret_key = os.getenv('MY_KEY')", "MY_KEY"),
        ("KEY = os.getenv('JWT_SECRET')", "JWT_SECRET"),
    ],
)
def test_signing_key_without_a_default_is_required(tmp_path: Path, line: str, name: str) -> None:
    needs = detect(tmp_path, {"app.py": f"import os, flask\napp = flask.Flask(__name__)\n{line}"}, "gunicorn app:app")
    assert set(get_required(needs, VariableRole.SECRET)) == {name}


LITERALS = "DEBUG = True\nSECRET_KEY = 'committed'\nALLOWED_HOSTS = ['.shop.test']\n"
FIXED_SERVER = "DATABASES = {'default': {'ENGINE': 'django.db.backends.postgresql', 'HOST': 'db'}}\n"


@pytest.mark.parametrize(
    ("settings", "site", "expected"),
    [
        (LITERALS, Site(), "DEBUG,SECRET_KEY,ALLOWED_HOSTS"),
        (LITERALS, Site(host="www.shop.test"), "DEBUG,SECRET_KEY"),
        (LITERALS + FIXED_SERVER, Site(is_image=True), ""),
        (LITERALS + "if os.getenv('SECRET_KEY'): SECRET_KEY = os.environ['SECRET_KEY']", Site(), "DEBUG,ALLOWED_HOSTS"),
        ("ALLOWED_HOSTS = []\nif os.getenv('HOSTS'): ALLOWED_HOSTS.append(os.getenv('HOSTS'))", Site(), ""),
        ("DEBUG = False\nSECRET_KEY = open('key').read()\nALLOWED_HOSTS = ['*']", Site(), ""),
        (FIXED_SERVER, Site(), "DATABASES"),
        (FIXED_SERVER, Site(has_worked=True), ""),
        (FIXED_SERVER.replace("'db'", "'db.example.com'"), Site(), ""),
        (FIXED_SERVER.replace("postgresql", "mysql"), Site(), "DATABASES"),
        (FIXED_SERVER.replace("postgresql", "mysql"), Site(has_worked=True), ""),
        (FIXED_SERVER.replace("postgresql", "mysql") + "def f(): connection.cursor()", Site(), ""),
        ("SECRET_KEY = ''", Site(), "SECRET_KEY"),
    ],
)
def test_only_unfit_literals_are_overridden(tmp_path: Path, settings: str, site: Site, expected: str) -> None:
    detect_django(tmp_path, settings)
    needs = detect_needs(tmp_path, {"web": "gunicorn shop.wsgi"}, {}, site)
    found = {each.name: each.value for each in needs.variables}
    assert found.get("OVERRIDE_SETTINGS", "") == expected
    assert ("DJANGO_SECRET_KEY" in found) == ("SECRET_KEY" in expected)
    assert ("DJANGO_ALLOWED_HOSTS" in found) == ("ALLOWED_HOSTS" in expected)
    assert any(each.variables for each in needs.databases) == ("DATABASES" in expected)


@pytest.mark.parametrize(
    ("fields", "env", "is_overridden"),
    [
        ("os.getenv('DB_HOST'), 'PORT': ''", {}, False),
        ("os.getenv('DB_HOST'), 'PORT': int(os.getenv('DB_PORT', 1))", {}, False),
        ("os.getenv('DB_HOST'), 'PORT': 5432", {}, True),
        ("os.getenv('DB_HOST'), 'PORT': 5432", {"DB_HOST": "db.example.com"}, False),
        ("os.environ['DB_HOST'] + '.example.com'", {}, True),
    ],
)
def test_partly_fixed_database_is_overridden_even_without_driver(
    tmp_path: Path, fields: str, env: dict[str, str], is_overridden: bool
) -> None:
    needs = detect(tmp_path, build_django(FIXED_SERVER.replace("'db'", fields), packages=""), "gunicorn shop.wsgi", env)
    assert needs.databases[0].variables["DB_HOST"] == "{host}"
    assert ("DATABASE_URL" in needs.databases[0].variables) == is_overridden
    assert (get_required(needs, VariableRole.PRODUCTION).get("OVERRIDE_SETTINGS") == "DATABASES") == is_overridden


@pytest.mark.parametrize("migrations", [{}, {"notes/migrations/0001_initial.py": ""}])
def test_only_models_without_migrations_are_synchronized(tmp_path: Path, migrations: dict[str, str]) -> None:
    files = build_django(SQLITE + "INSTALLED_APPS = ['notes.apps.NotesConfig']")
    files |= {"notes/models.py": "class Note(models.Model): pass", **migrations}
    assert ("run_syncdb" in detect(tmp_path, files, "gunicorn shop.wsgi").migration.command) == (not migrations)


@pytest.mark.parametrize(("listed", "expected"), [("", []), ("SECRET_KEY", ["DJANGO_SECRET_KEY"])])
def test_chosen_overrides_decide_which_variables_are_needed(tmp_path: Path, listed: str, expected: list[str]) -> None:
    needs = detect(tmp_path, build_django(LITERALS + FIXED_SERVER), "gunicorn shop.wsgi", {"OVERRIDE_SETTINGS": listed})
    assert ([each.name for each in needs.variables], needs.databases) == (expected, ())


@pytest.mark.parametrize(
    ("line", "count"),
    [("app.secret_key = b'x'", 1), ("app.config['SECRET_KEY'] = 'x'", 1), ("app.secret_key = os.getenv('K', 'x')", 0)],
)
def test_literal_flask_key_causes_warning(tmp_path: Path, line: str, count: int) -> None:
    files = {"app.py": f"import os, flask\napp = flask.Flask(__name__)\n{line}", "requirements.txt": "flask"}
    assert len(detect(tmp_path, files, "gunicorn app:app").vulnerabilities) == count


FLASK_MODELS = """\
import os
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
app = Flask(__name__)
app.config['SQLALCHEMY_DATABASE_URI'] = 'sqlite:///' + os.path.join(os.path.dirname(app.root_path), 'data.db')
db = SQLAlchemy(app)
class Note(db.Model): pass
"""


@pytest.mark.parametrize(
    ("code", "web", "start"),
    [
        ("if __name__ == '__main__':\n  db.create_all()", "gunicorn shop:app", "from shop import app; app.app_c"),
        ("@app.cli.command()\ndef init():\n  db.drop_all()\n  db.create_all()", "gunicorn shop:app", "import app;"),
        ("def build():\n  return app", "gunicorn 'shop:build()'", "from shop import build; app = build();"),
        ("with app.app_context():\n  db.create_all()", "gunicorn shop:app", ""),
        ("@app.before_request\ndef init():\n  db.create_all()", "gunicorn shop:app", ""),
        ("", "flask init-db && gunicorn shop:app", ""),
        ("app.run()", "python shop/__init__.py", ""),
    ],
)
def test_tables_are_created_unless_startup_creates_them(tmp_path: Path, code: str, web: str, start: str) -> None:
    needs = detect(tmp_path, {"shop/__init__.py": FLASK_MODELS + code}, web)
    assert needs.sqlite_files == ("data.db",)
    assert start in needs.migration.command if needs.migration and start else not (needs.migration or start)


def test_schema_file_runs_only_in_empty_database(tmp_path: Path) -> None:
    code = (
        "import os, sqlite3\nfrom flask import Flask\napp = Flask(__name__)\n"
        "def connect():\n  return sqlite3.connect(os.path.join(app.instance_path, 'a.db'))\n"
        "def init():\n  connect().executescript(open('schema.sql').read())\n"
    )
    files = {
        "app.py": code,
        "schema.sql": "drop table if exists t; create table t(x); insert into t values (random());",
    }
    migration = detect(tmp_path, files, "gunicorn app:app").migration
    assert migration is not None
    command = migration.command.replace("python", shlex.quote(sys.executable), 1)
    (tmp_path / "schema.sql").write_text("create table partial(x); invalid;")
    assert all(subprocess.run(("sh", "-c", command), cwd=tmp_path, check=False).returncode for _ in range(2))
    (tmp_path / "schema.sql").write_text(files["schema.sql"])
    contents = set()
    for _ in range(2):
        subprocess.run(("sh", "-c", command), cwd=tmp_path, check=True)
        contents.add((tmp_path / "instance/a.db").read_bytes())
    assert len(contents) == 1
    assert b"CREATE TABLE t(" in contents.pop()


@pytest.mark.parametrize(("names", "expected"), [("base dev production", "production"), ("base ci dev", "base")])
def test_settings_module_is_chosen_if_project_names_none(tmp_path: Path, names: str, expected: str) -> None:
    files = {f"shop/settings/{each}.py": "" for each in ("__init__", *names.split())}
    needs = detect(tmp_path, {**files, "manage.py": "import django", "shop/wsgi.py": ""}, "gunicorn shop.wsgi")
    assert get_required(needs, VariableRole.PRODUCTION)["DJANGO_SETTINGS_MODULE"] == f"shop.settings.{expected}"


@pytest.mark.parametrize(("key", "expected"), [("SECRET_KEY", {"ALGORITHM": "HS256"}), ("PRIVATE_KEY", {})])
def test_token_algorithm_has_value_only_with_shared_secret(tmp_path: Path, key: str, expected: dict[str, str]) -> None:
    files = {"app.py": f"import os\nos.environ['{key}']\nos.environ['ALGORITHM']", "requirements.txt": "PyJWT"}
    assert get_required(detect(tmp_path, files, "uvicorn app:app --port $PORT"), VariableRole.PRODUCTION) == expected


@pytest.mark.parametrize(("day", "expected"), [("2021-01-01", "a.db"), ("2023-01-01", "instance/a.db")])
def test_sqlite_path_depends_on_date_of_packages(tmp_path: Path, day: str, expected: str) -> None:
    files = {"app.py": FLASK_MODELS + "app.config['SQLALCHEMY_DATABASE_URI'] = 'sqlite:///a.db'"}
    assert detect(tmp_path, files, "gunicorn app:app", {"PYTHON_PACKAGES_DATE": day}).sqlite_files == (expected,)


@pytest.mark.parametrize(
    ("web", "arguments", "expected"),
    [
        ("gunicorn -c server.py app:app", "", ["8080"]),
        ("gunicorn -c server.py --bind :8000 app:app", "", ["8000"]),
        ("gunicorn -c server.py --bind :$PORT app:app", "", []),
        ("gunicorn app:app", "", []),
        ("uvicorn app:app", "", ["8000", "1"]),
        ("python app.py", "host='0.0.0.0', port=5001", ["5001"]),
        ("python app.py", "", ["5000", "1"]),
        ("python app.py", "debug=True", []),
        ("python app.py", "port=int(os.getenv('PORT', 5000))", []),
    ],
)
def test_only_clear_fixed_port_is_offered(tmp_path: Path, web: str, arguments: str, expected: list[str]) -> None:
    code = f"import os, flask\napp = flask.Flask(__name__)\nif __name__ == '__main__':\n    app.run({arguments})"
    needs = detect(tmp_path, {"app.py": code, "server.py": 'bind = "0.0.0.0:8080"', "requirements.txt": "flask"}, web)
    assert list(get_required(needs, VariableRole.PRODUCTION).values()) == expected


def test_database_without_variables_is_listed(tmp_path: Path) -> None:
    files = {"app.py": "import psycopg2\npsycopg2.connect(host='localhost')", "requirements.txt": "psycopg2"}
    (database,) = detect(tmp_path, files, "gunicorn app:app").databases
    assert not database.is_optional
    assert "no variable" in database.source


def test_flask_package_with_azure_settings_gets_database_and_migration(tmp_path: Path) -> None:
    files = {
        "app.py": "import os, flask\napp = flask.Flask(__name__)\n"
        "app.config.from_object('shop.azure' if 'WEBSITE_HOSTNAME' in os.environ else 'shop.plain')",
        "shop/azure.py": "from azure.identity import DefaultAzureCredential\nDefaultAzureCredential()\nDEBUG = False",
        "shop/plain.py": "import os\nDEBUG = True\nhost = os.environ['DBHOST']\n"
        "SQLALCHEMY_DATABASE_URI = f'postgresql://shop@{host}/shop'",
        "shop/migrations/env.py": "from flask import current_app",
        ".env.sample": "DBPASS=x\nDB_HOST=x",
        "requirements.txt": "flask-migrate\npsycopg2",
    }
    needs = detect(tmp_path, files, "gunicorn app:app")
    assert needs.databases[0].variables == {"DBHOST": "{host}:{port}", "DBPASS": "{password}"}
    assert not get_required(needs, VariableRole.HOST)
    assert needs.migration
    assert needs.migration.command.endswith("db upgrade --directory shop/migrations")


def test_sqlite_file_is_found_in_helper_that_reads_unfinished_settings(tmp_path: Path) -> None:
    files = build_django("from .database import DATABASES", packages="")
    files["shop/database.py"] = "from django.conf import settings\n" + SQLITE.replace("BASE_DIR", "settings.BASE_DIR")
    assert detect(tmp_path, files, "gunicorn shop.wsgi").sqlite_files == ("db.sqlite3",)


@pytest.mark.parametrize(
    ("statement", "web", "is_offered"),
    [
        ("pass", "gunicorn app:app", True),
        ("pass", "python app.py", False),
        ("db.execute('INSERT INTO notes VALUES (1)')", "gunicorn app:app", False),
        ("db.execute('CREATE TABLE tags (a)')", "gunicorn app:app", False),
        ("reset(db)", "gunicorn app:app", False),
    ],
)
def test_only_repeatable_function_of_main_block_creates_tables(
    tmp_path: Path, statement: str, web: str, is_offered: bool
) -> None:
    code = (
        "import sqlite3\napp = object()\ndef reset(db): db.execute('DROP TABLE notes')\n"
        "def init_db():\n  db = sqlite3.connect('notes.db')\n"
        f"  db.execute('CREATE TABLE IF NOT EXISTS notes (a REFERENCES b ON DELETE CASCADE)')\n  {statement}\n"
        "if __name__ == '__main__':\n  init_db()\n"
    )
    migration = detect(tmp_path, {"app.py": code}, web).migration
    assert bool(migration) == is_offered
    if migration:
        subprocess.run((sys.executable, *shlex.split(migration.command)[1:]), cwd=tmp_path, check=True)
        assert (tmp_path / "notes.db").stat().st_size


def test_example_whose_driver_reads_the_address_needs_no_override() -> None:
    needs = detect_needs(Path(__file__).parents[3] / "examples/django", {"web": "gunicorn mysite.wsgi"}, {})
    assert [each.name for each in needs.variables] == ["SECRET_KEY", "ALLOWED_HOSTS"]
    assert needs.databases[0].variables.keys() == {"PGHOST", "PGPORT", "PGUSER", "PGPASSWORD", "PGDATABASE"}
