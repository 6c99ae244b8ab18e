"""Tests that the errors of real drivers and libraries lead to a command for the service's state."""

from __future__ import annotations

import time

import pytest

from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.core.log_hints import LINE_LENGTH_MAX, list_fixed_port_hints, list_log_hints
from swarmbus.features.databases.core.attaching import Catalog, set_attachments
from swarmbus.features.databases.core.definitions import build_instance
from swarmbus.features.databases.records import Database, Engine
from swarmbus.kit.model.attachments import Attachment
from swarmbus.kit.model.releases.records import HintScope
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.app_variables import with_app_variables
from swarmbus.releases.core.rollout.limits import SEARCHED_LINES
from swarmbus.spec.stack.file import parse_stack_files

(BARE,) = parse_stack_files([("stack.yaml", "services: {web: {x-driver: process, command: a}}")], "shop", {}).services
DATABASE = Database(
    name="pg", engine=Engine.POSTGRES, instance=build_instance("pg", Engine.POSTGRES, 18, "0"), port=30000
)
ATTACHED = set_attachments(
    BARE, [Attachment(noun="database", name="pg", prefix="DATABASE")], Catalog({"pg": DATABASE}, {}, {}), None
)
DEPLOY = " && swarmctl deploy --name shop`"
POSTGRES = f"`swarmctl db create shop_db --attach shop{DEPLOY}"
REDIS = f"`swarmctl db create shop_redis --engine valkey --attach shop{DEPLOY}"
MYSQL, MONGODB = "`swarmctl db recipe mysql shop`", "`swarmctl db recipe mongodb shop`"
SECRET = f"`swarmctl env set shop SECRET_KEY=$(openssl rand -hex 32){DEPLOY}"
REFUSED = "Error: connect ECONNREFUSED 127.0.0.1:5432"


def list_hints(spec: ServiceSpec, output: str) -> list[str]:
    return list_log_hints(spec, [*output.splitlines(), *["Worker failed to boot."] * 50])


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ('connection to server at "localhost" (127.0.0.1), port 5432 failed: Connection refused', POSTGRES),
        ('connection to server on socket "/var/run/postgresql/.s.PGSQL.5432" failed: No such file', POSTGRES),
        ("ConnectionRefusedError: [Errno 111] Connect call failed ('127.0.0.1', 5432)", POSTGRES),
        ("ImproperlyConfigured: Set the DATABASE_URL environment variable", POSTGRES),
        (REFUSED, POSTGRES),
        ("AggregateError [ECONNREFUSED]:\n    Error: connect ECONNREFUSED ::1:5432", POSTGRES),
        ("error: Environment variable not found: DATABASE_URL.", POSTGRES),
        ("Can't reach database server at `localhost`:`5432`", POSTGRES),
        ("dial tcp [::1]:5432: connect: connection refused", POSTGRES),
        ("Error 111 connecting to localhost:6379. Connection refused.", REDIS),
        ("Error -3 connecting to redis:6379. Temporary failure in name resolution.", REDIS),
        ("KeyError: 'REDIS_URL'", REDIS),
        ("Error: connect ECONNREFUSED 127.0.0.1:3306", MYSQL),
        ("ServerSelectionTimeoutError: localhost:27017: [Errno 111] Connection refused", MONGODB),
        (" - property SECRET_KEY has failed the following constraints: isString", SECRET),
        ("KeyError: 'SECRET_KEY'", SECRET),
        ("decouple.UndefinedValueError: SECRET_KEY not found. Declare it as envvar", SECRET),
        ("1 validation error for Settings\nsecret_key\n  Field required [type=missing]", SECRET),
        ('ZodError: [\n  {\n    "code": "invalid_type",\n    "path": [\n      "SECRET_KEY"\n    ],', SECRET),
        (
            " Missing environment variables:\n    API_KEY: x\n    MAIL: undefined\n===",
            "shop API_KEY=VALUE MAIL=VALUE &&",
        ),
        ("KeyError: 'DBHOST'", "`swarmctl db create shop_db --attach shop --env 'DBHOST={host}' --env 'DBPORT="),
        ("UndefinedValueError: DB_NAME not found", "--env 'DB_USER={user}' --env 'DB_PASSWORD={password}'" + DEPLOY),
        ("node: .env: not found", "`swarmctl env set shop --env-file .env`"),
    ],
)
def test_error_without_database_leads_to_one_command(output: str, expected: str) -> None:
    (hint,) = list_hints(BARE, output)
    assert expected in hint


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (REFUSED, "`swarmctl db attach pg shop --env 'DB_HOST={host}' --env 'DB_PORT={port}'"),
        ("Error: connect ECONNREFUSED 127.0.0.1:30000", "`swarmctl why pg`"),
        ("Error: connect ECONNREFUSED 127.0.0.1:6379", REDIS),
        ("KeyError: 'POSTGRES_DB'", "`swarmctl db attach pg shop --env 'POSTGRES_DB={name}' &&"),
        (
            'django.db.utils.ProgrammingError: relation "notes" does not exist',
            "`swarmctl env set shop RELEASE_COMMAND=MIGRATE_COMMAND && swarmctl deploy --name",
        ),
        ("prisma:error\nThe table `public.User` does not exist", "RELEASE_COMMAND=MIGRATE_COMMAND"),
        ("Can't load plugin: sqlalchemy.dialects:postgresqlql", "expects postgres://"),
        ("site-packages/redis/connection.py\nTypeError: unexpected keyword argument 'ssl_cert_reqs'", "has no TLS"),
        ("ImportError: cannot import name 'a' from 'b.c' (/lib/site-packages/b/c.py)", "PYTHON_PACKAGES_DATE"),
        ('type "vector" does not exist', "`swarmctl db update pg --extension vector &&"),
        ('permission denied to create extension "bloom"', "`swarmctl db update pg --extension bloom &&"),
        ('extension "postgis" is not available', "doesn't have postgis"),
        ("The asyncio extension requires an async driver to be used.", "--env 'DATABASE_URL=postgresql+asyncpg://"),
        ("Error: The server does not support SSL connections", "--env 'DATABASE_URL={url}?sslmode=disable' &&"),
        ("Error: self-signed certificate", "--env 'DATABASE_URL={url}?sslmode=no-verify' &&"),
    ],
)
def test_error_with_database_leads_to_one_command(output: str, expected: str) -> None:
    (hint,) = list_hints(ATTACHED, output)
    assert expected in hint


def test_hint_does_not_blame_database_whose_url_is_replaced() -> None:
    spec = with_app_variables(ATTACHED, {"DATABASE_URL": "postgresql://a:b@127.0.0.1:5999/c"})
    (hint,) = list_hints(spec, "Error: connect ECONNREFUSED 127.0.0.1:5999")
    assert "the DATABASE_URL from `env set`" in hint


def test_hint_names_stored_variable_that_hides_attachment() -> None:
    (hint,) = list_hints(with_app_variables(ATTACHED, {"DB_HOST": "localhost"}), REFUSED)
    assert "`swarmctl db attach pg shop --env 'DB_HOST={host}' && swarmctl env unset shop DB_HOST &&" in hint


@pytest.mark.parametrize(
    "output",
    [
        "Error: connect ECONNREFUSED 127.0.0.1:54321",
        "Error: getaddrinfo ENOTFOUND db.example.org",
        "Error: getaddrinfo ENOTFOUND mailer",
        "Error: getaddrinfo ENOTFOUND cache",
        "connected to 127.0.0.1:5432",
        "KeyError: 'user'",
        "KeyError: 'DATABASE_URL'",
        "KeyError: 'A; rm -rf ~'",
        "No module named 'redis_lock'",
    ],
)
def test_other_output_has_no_remedy(output: str) -> None:
    assert list_hints(ATTACHED, output) == []


@pytest.mark.parametrize(
    "part",
    [
        "connection to server ",
        "sqlalchemy/dialects/postgresql/psycopg2.py",
        "function digest(",
        "A",
        " ",
        ".env ",
    ],
)
def test_repetitive_output_takes_linear_time(part: str) -> None:
    """The first input takes minutes if each of its lines causes a search of the whole output."""
    start = time.process_time()
    list_log_hints(ATTACHED, [part * LINE_LENGTH_MAX] * SEARCHED_LINES)
    assert time.process_time() - start < 10


def test_ignored_attachment_leads_to_its_variable() -> None:
    (hint,) = list_hints(ATTACHED, REFUSED)
    assert "replace that with the variable DATABASE_URL" in hint


def test_database_that_setup_offers_gets_no_hint() -> None:
    assert list_log_hints(BARE, [REFUSED], HintScope(offered=(Fixable.POSTGRES,))) == []
    assert POSTGRES in list_log_hints(BARE, [REFUSED], HintScope(offered=(Fixable.REDIS,)))[0]


@pytest.mark.parametrize(
    ("output", "version"),
    [
        ("ModuleNotFoundError: No module named 'distutils'", "3.11"),
        ("ModuleNotFoundError: No module named 'cgi'", "3.12"),
        ("AttributeError: module 'pkgutil' has no attribute 'get_loader'", "3.12"),
        ("ModuleNotFoundError: No module named 'sre_parse'", "3.14"),
        ("AttributeError: 'SourceFileLoader' object has no attribute 'load_module'", "3.14"),
    ],
)
def test_crash_on_recent_python_suggests_older_one(output: str, version: str) -> None:
    hints = list_log_hints(BARE, output.splitlines(), HintScope(has_default_name=True))
    expected = [f"swarmctl env set shop PYTHON_VERSION={version} && swarmctl deploy"]
    assert [each.split("`")[1] for each in hints] == expected
    assert list_hints(with_app_variables(BARE, {"PYTHON_VERSION": "3.14"}), output) == []


def test_missing_settings_module_gets_hint() -> None:
    (hint,) = list_hints(BARE, "ImproperlyConfigured: Requested setting DEBUG, but settings are not configured.")
    assert "`swarmctl env set shop DJANGO_SETTINGS_MODULE=VALUE`" in hint


@pytest.mark.parametrize(("command", "count"), [("npm start", 1), ("gunicorn app", 1), ("./server", 0)])
def test_fixed_port_of_server_leads_to_variable(command: str, count: int) -> None:
    text = f"services: {{web: {{x-driver: process, command: {command}}}}}"
    (spec,) = parse_stack_files([("stack.yaml", text)], "shop", {}).services
    hints = "".join(list_fixed_port_hints(spec, "refused; the task listens on port 3000 instead"))
    assert hints.count("swarmctl env set shop FIXED_PORT=3000 && swarmctl deploy") == count
