"""Runs the probe next to a stand-in for a Django server, and tests the advice. Django comes from ``make test-deps``."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.python import settings_probe
from swarmbus.features.applications.builders.python.django_hook import build_django_hook
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.features.applications.core.app_settings import EffectiveSettings, SettingsAdvice, judge_debug_page
from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.features.applications.core.setup.model import AppState
from swarmbus.features.applications.core.setup.planner import plan_setup
from swarmbus.features.applications.detection.manifests.model import AppManifest
from swarmbus.features.applications.detection.needs.detection import detect_needs
from swarmbus.features.applications.workflows.checks.settings_check import build_probe_command, parse_probe_output
from swarmbus.features.applications.workflows.source import django_settings
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import HintScope, SettingsReport
from swarmbus.kit.model.specs import Annotations, ContainerSpec, PortConfig, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.releases.core.rollout.events import SettingsTarget
from tests.support.inputs.source_apps import write_files

WHEELS = Path(sys.prefix) / "django-wheels"
ADDRESS = PublishedAddress(
    service="shop_web", port=PortConfig(target_port=80, published_port=80), host="shop.test", is_http=True
)
SPEC = ServiceSpec(
    annotations=Annotations(name="shop_web", labels={STACK_LABEL: "shop", PROGRAM: "shop"}), task=TaskSpec()
)
WSGI = """import os
from django.core.wsgi import get_wsgi_application
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
application = get_wsgi_application()
"""
SAFE = "import os\nSECRET_KEY = os.urandom(9).hex()\nALLOWED_HOSTS = ['*']\n"
NEW_KEY = 'SECRET_KEY="$(openssl rand -hex 32)"'
Check = Callable[..., SettingsReport | None]


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not WHEELS.is_dir():
        pytest.skip("run `make test-deps` for Django's wheels")
    directory = tmp_path_factory.mktemp("site-packages")
    for wheel in (each for name in ("django", "asgiref", "sqlparse") for each in WHEELS.glob(f"{name}-*.whl")):
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(
                directory,
                [
                    each
                    for each in archive.namelist()
                    if "/locale/" not in each or "/conf/locale/en/" in each or each.endswith(".py")
                ],
            )
    subprocess.run((sys.executable, "-c", "import django.core.wsgi, django.core.management"), cwd=directory, check=True)
    return directory


@pytest.fixture
def check(tmp_path: Path, packages: Path) -> Check:
    """A function that returns the report for some settings. ``prefix`` has shell code that precedes the server."""

    def run(
        settings: str,
        files: dict[str, str] | None = None,
        prefix: str = "",
        argument: str = "shop.wsgi",
        driver: str = "docker",
        **variables: str,
    ) -> SettingsReport | None:
        base = {"gunicorn": "print(flush=True); input()", "shop/wsgi.py": WSGI, "shop/settings.py": settings}
        write_files(tmp_path, base | (files or {}))
        before = sorted(tmp_path.rglob("*"))
        env = {"PATH": os.environ["PATH"], "PYTHONPATH": str(packages), **variables}
        container = ContainerSpec(env=tuple(f"{name}={value}" for name, value in variables.items()))
        spec = replace(SPEC, task=TaskSpec(driver="process", container=container))
        argv, source = build_probe_command(SettingsTarget(Service(id="s", spec=spec), str(tmp_path), (ADDRESS,)))
        line = f"export SWARMBUS_TASK_ID={shlex.quote(str(tmp_path))}; {prefix} exec {shlex.join((sys.executable, str(tmp_path / 'gunicorn')))} {argument}"
        with subprocess.Popen(
            ("sh", "-c", line), cwd=tmp_path, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as server:
            server.stdout.readline()
            output = subprocess.run(argv, input=source, cwd=tmp_path, env=env, capture_output=True, check=True).stdout
            server.communicate(b"\n")
        assert sorted(tmp_path.rglob("*")) == before
        assert b"hunter2" not in output
        found = parse_probe_output(output)
        assert found is not None, output
        spec = replace(spec, task=replace(spec.task, driver=driver))  # Only a native build can override settings.
        return SettingsAdvice(spec, (ADDRESS,), found).build_report() if found.kind == "django" else None

    return run


@pytest.mark.parametrize(
    ("settings", "assignments"),
    [
        ("DEBUG = os.getenv('DEBUG', 'True') == 'True'", "DEBUG=False"),
        ("DEBUG = bool(int(os.getenv('DJANGO_DEBUG', 1)))", "DJANGO_DEBUG=0"),
        ("DEBUG = os.environ.copy().get('DJANGO_DEBUG') != 'False'", "DJANGO_DEBUG=False"),
        ("DEBUG = bool(os.getenv('DEBUG', True))", "DEBUG=''"),
        ("SECRET_KEY = os.getenv('SECRET_KEY', 'hunter2')", NEW_KEY),
        (
            "DEBUG = not os.getenv('PROD')\n"
            "ALLOWED_HOSTS = [os.getenv('ALLOWED_HOSTS') or os.getenv('SITE_ROOT', '')[7:]]",
            "PROD=true SITE_ROOT=http://shop.test",
        ),
        (
            "DEBUG = 'RENDER' not in os.environ\nALLOWED_HOSTS = os.getenv('RENDER_EXTERNAL_HOSTNAME', '').split()",
            "RENDER=true RENDER_EXTERNAL_HOSTNAME=shop.test",
        ),
        (
            "DEBUG = os.getenv('APP_ENV') != 'production'\nif not DEBUG: SECRET_KEY = os.environ['SECRET_KEY']",
            f"APP_ENV=production {NEW_KEY}",
        ),
        (
            "DEBUG = not os.getenv('PROD')\nSECURE_SSL_REDIRECT = not DEBUG and os.getenv('USE_SSL') != 'False'",
            "PROD=true USE_SSL=False",
        ),
    ],
)
def test_django_warning_has_variables_that_were_verified(check: Check, settings: str, assignments: str) -> None:
    assert check(SAFE + settings).hints == (f"run `swarmctl env set shop {assignments}`",)


def test_django_warning_selects_production_module(check: Check) -> None:
    report = check(SAFE + "DEBUG = True", {"shop/production.py": "from .settings import *\nDEBUG = False"})
    assert report.hints == ("run `swarmctl env set shop DJANGO_SETTINGS_MODULE=shop.production`",)


def test_django_warning_never_selects_settings_with_another_database(check: Check) -> None:
    production = "from .settings import *\nDEBUG = False\nDATABASES = {'default': {'NAME': 'other'}}"
    assert check(SAFE + "DEBUG = True", {"shop/production.py": production}).hints == (
        "in the settings, write `DEBUG = False`, and deploy again",
    )


def test_django_warning_lists_edits_when_variable_would_break_site(check: Check) -> None:
    report = check("import os\nSECRET_KEY = 'hunter2'\nDEBUG = not os.getenv('PROD')\nALLOWED_HOSTS = []")
    assert report.hints[0] == f"run `swarmctl env set shop {NEW_KEY}`"
    assert all(each in report.hints[1] for each in ("DEBUG = False", '"shop.test" to ALLOWED_HOSTS', "SECRET_KEY = "))


LITERALS = "SECRET_KEY = 'hunter2'\nDEBUG = True\nALLOWED_HOSTS = ['old.test']\n"
OVERRIDES = {
    "OVERRIDE_SETTINGS": "DEBUG,SECRET_KEY,ALLOWED_HOSTS,DATABASES",
    "DJANGO_SECRET_KEY": "new",
    "DJANGO_ALLOWED_HOSTS": "shop.test",
}
HOOK = {"hook/sitecustomize.py": build_django_hook({"OVERRIDE_SETTINGS"}.__contains__)}


def test_django_warning_starts_with_command_that_overrides_literals(check: Check) -> None:
    assert check(LITERALS, driver="process").hints[0] == (
        f"run `swarmctl env set shop DJANGO_{NEW_KEY} DJANGO_ALLOWED_HOSTS=shop.test ENABLE_WHITENOISE=1 "
        "OVERRIDE_SETTINGS=DEBUG,SECRET_KEY,ALLOWED_HOSTS && swarmctl deploy --name shop`"
    )


def test_django_check_sees_overridden_settings(check: Check) -> None:
    prefix = "export PYTHONPATH=$PYTHONPATH:$PWD/hook PYTHONDONTWRITEBYTECODE=1;"
    assert check(LITERALS, HOOK, prefix, **OVERRIDES) == SettingsReport(service="shop_web")


@pytest.mark.parametrize(
    ("variables", "expression", "expected"),
    [
        ({}, "s.DEBUG, s.SECRET_KEY, s.JWT, s.MIDDLEWARE", "False new {'SIGNING_KEY': 'new'} []"),
        ({}, "s.ALLOWED_HOSTS, s.CSRF_TRUSTED_ORIGINS", "['old.test', 'shop.test'] ['https://shop.test']"),
        ({}, "ManifestStaticFilesStorage('none', '/s/').url('missing.css')", "/s/missing.css"),
        ({}, "db['HOST']", "db"),
        ({"DATABASE_URL": "postgres://u:p%40@h:1/n"}, "db['HOST'], db['PASSWORD'], db['NAME']", "h p@ n"),
        ({"OVERRIDE_SETTINGS": ""}, "s.DEBUG, s.SECRET_KEY", "True hunter2"),
        ({"DJANGO_SECRET_KEY": ""}, "s.DEBUG", "DJANGO_SECRET_KEY is not set"),
        (
            {"OVERRIDE_SETTINGS": "DEBUGG"},
            "s.DEBUG",
            "can list only DEBUG, SECRET_KEY, ALLOWED_HOSTS, DATABASES, SECURE_SSL_REDIRECT",
        ),
    ],
)
def test_hook_overrides_listed_settings(
    tmp_path: Path, packages: Path, variables: dict[str, str], expression: str, expected: str
) -> None:
    settings = (
        f"{LITERALS}JWT = dict(SIGNING_KEY=SECRET_KEY)\nSTATIC_URL = '/s/'\n"
        "INSTALLED_APPS = ['debug_toolbar']\nMIDDLEWARE = ['debug_toolbar.Middleware']\n"
        "DATABASES = dict(default=dict(ENGINE='django.db.backends.postgresql', HOST='db'))"
    )
    write_files(tmp_path, {**HOOK, "shop.py": settings})
    env = {"PYTHONPATH": f"{packages}:hook", "DJANGO_SETTINGS_MODULE": "shop", **OVERRIDES, **variables}
    script = (
        "from django.conf import settings as s; from django.contrib.staticfiles.storage import *\n"
        f"db = s.DATABASES['default']; print({expression})"
    )
    argv = (sys.executable, "-c", script)
    result = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert (result.stdout + result.stderr).strip().endswith(expected)
    assert bool(result.returncode) == bool(result.stderr)


def run_python(directory: Path, packages: Path, line: str, **variables: str) -> str:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {"PATH": path, "PYTHONPATH": f"{packages}:hook", "DJANGO_SETTINGS_MODULE": "shop", **variables}
    result = subprocess.run(("sh", "-c", line), cwd=directory, env=env, capture_output=True, text=True, check=False)
    assert not result.returncode, result.stderr
    return result.stdout.strip()


@pytest.mark.parametrize(
    ("settings", "expression", "expected"),
    [
        ("SECRET_KEY = ''", "__import__('shop').SECRET_KEY, s.SECRET_KEY", "new new"),
        (
            "DATABASES = dict(default=dict(ENGINE='django.db.backends.mysql', OPTIONS=dict(charset='utf8')))",
            "*map(s.DATABASES['default'].get, ('ENGINE', 'HOST', 'OPTIONS'))",
            "django.db.backends.postgresql h {}",
        ),
    ],
)
def test_hook_replaces_empty_key_and_mysql(
    tmp_path: Path, packages: Path, settings: str, expression: str, expected: str
) -> None:
    write_files(tmp_path, {**HOOK, "shop.py": settings})
    script = shlex.quote(f"from django.conf import settings as s; s.DEBUG; print({expression})")
    assert run_python(tmp_path, packages, f"python -c {script}", **OVERRIDES, DATABASE_URL="postgres://h/n") == expected


@pytest.mark.parametrize("problem", ["", "it requires HTTPS"])
def test_https_redirect_is_reported_unless_last_line_of_release_has_it(problem: str) -> None:
    settings = EffectiveSettings(kind="django", found=frozenset({"needs_https"}))
    warnings = SettingsAdvice(SPEC, (replace(ADDRESS, problem=problem),), settings).build_report().warnings
    assert ["app domain add" in each for each in warnings] == [True] * (not problem)


def test_django_issue_hides_current_hosts_from_viewers(check: Check) -> None:
    report = check(SAFE + "DEBUG = not os.getenv('PROD')\nALLOWED_HOSTS = os.getenv('HOSTS').split()", HOSTS="hunter2")
    assert report.hints == ("run `swarmctl env set shop PROD=true HOSTS='hunter2 shop.test'`",)
    assert "hunter2" not in report.remedy


@pytest.mark.parametrize("line", ["if not DEBUG: STORAGES = {'staticfiles': 'Manifest'}", "COMPRESS_OFFLINE = True"])
def test_django_warning_adds_build_when_production_settings_need_static_files(check: Check, line: str) -> None:
    report = check(SAFE + f"DEBUG = not os.getenv('PROD')\n{line}")
    assert report.hints[0].endswith("PROD=true --check-path none && swarmctl deploy --name shop`")


def test_django_check_uses_directory_and_variables_of_server(check: Check) -> None:
    files = {"src/shop/wsgi.py": WSGI, "src/shop/live.py": SAFE + "SECRET_KEY = os.getenv('KEY', 'hunter2')"}
    prefix = "cd src; export DJANGO_SETTINGS_MODULE=shop.live KEY=hunter3;"
    assert check("DEBUG = True", files, prefix) == SettingsReport(service="shop_web")


def test_django_check_skips_server_of_other_framework(check: Check) -> None:
    assert check("DEBUG = True", {"api.py": "raise SystemExit"}, argument="api:app") is None


@pytest.mark.parametrize(("content", "text"), [(None, "has no tables\n"), ("x", "unapplied migrations (2)")])
def test_django_check_reports_database_without_tables(
    check: Check, tmp_path: Path, content: str | None, text: str
) -> None:
    if content:
        script = "import sqlite3; sqlite3.connect('db.sqlite3').execute('create table x (y)')"
        subprocess.run((sys.executable, "-c", script), cwd=tmp_path, check=True)
    database = "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'db.sqlite3'}}\n"
    report = check(SAFE + database + "INSTALLED_APPS = ['django.contrib.contenttypes']")
    assert not report.dangers
    assert [text in each for each in report.warnings] == [True]


@pytest.mark.parametrize(
    "fields",
    [
        rb'"changes": {"A": "=$(id)"}',
        rb'"changes": {"A;B": "key"}',
        rb'"changes": {"A\n": "key"}',
        rb'"script": "\u001b[2J"',
        b'"script": "' + b"a" * 201 + b'"',
        b'"script": "\xff"',
        pytest.param(b'"other": ' + b"[" * 60_000, id="nested"),
    ],
)
def test_probe_output_with_unsafe_text_is_rejected(fields: bytes) -> None:
    assert parse_probe_output(b'{"kind": "django"}') is not None
    assert parse_probe_output(b'{"kind": "django", %s}' % fields) is None


def test_debug_pages_are_recognized_in_responses() -> None:
    assert "Django" in judge_debug_page(SPEC, b"because you have <code>DEBUG = True</code> in").dangers[0]
    assert "Werkzeug" in judge_debug_page(SPEC, b"if (!EVALEX_TRUSTED) {").dangers[0]
    assert judge_debug_page(SPEC, b"HTTP/1.1 404 Not Found\r\n\r\n") is None


@pytest.mark.parametrize(("offered", "has_hints"), [((Fixable.DEBUG, Fixable.KEY), False), ((Fixable.KEY,), True)])
def test_dangers_have_no_hints_if_setup_fixes_all_of_them(offered: tuple[str, ...], has_hints: bool) -> None:
    settings = EffectiveSettings(kind="django", found=frozenset({"debug", "weak_key"}), changes={"PROD": "=1"})
    report = SettingsAdvice(SPEC, (ADDRESS,), settings, HintScope(offered=offered)).build_report()
    assert (len(report.dangers), bool(report.hints)) == (2, has_hints)
    assert "PROD=1" in report.remedy


@pytest.mark.parametrize("name", ["PYTHON_PACKAGE_CHANGES", "RELEASE_COMMAND", "PERSISTENT_PATHS", "LD_PRELOAD"])
def test_probe_result_is_rejected_if_it_suggests_a_variable_that_selects_code(name: str) -> None:
    assert parse_probe_output(json.dumps({"kind": "django", "changes": {"PROD": "=1"}}).encode()) is not None
    assert parse_probe_output(json.dumps({"kind": "django", "changes": {name: "=x"}}).encode()) is None


MANAGE = "import os, django\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')"
SQLITE = "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'db.sqlite3'}}\n"
POSTGRES = "DATABASES = {'default': dict(ENGINE='django.db.backends.postgresql', %s)}\n"
HOSTED = f"{SAFE}{SQLITE}if 'DYNO' in os.environ: " + POSTGRES % "HOST=os.getenv('DB_HOST')"
CREATE, MIGRATE = "db create shop_db --attach shop", "RELEASE_COMMAND='python manage.py migrate --noinput'"


@pytest.mark.parametrize(
    ("settings", "facts", "expected"),
    [
        (
            "import os\nSECRET_KEY = os.environ['SECRET_KEY']\nALLOWED_HOSTS = os.getenv('HOSTS', '').split()\n"
            "while not os.environ['REGION']: pass\nos.getenv('OPTIONAL')\nopen('written', 'w')",
            {},
            [NEW_KEY, "HOSTS=shop.test", "REGION=VALUE"],
        ),
        (
            LITERALS + SQLITE,
            {},
            [
                f"DJANGO_{NEW_KEY}",
                "DJANGO_ALLOWED_HOSTS=shop.test",
                "OVERRIDE_SETTINGS=DEBUG,SECRET_KEY,ALLOWED_HOSTS",
                MIGRATE,
            ],
        ),
        (
            f"{SAFE}{SQLITE}if os.getenv('DB_HOST'): "
            + POSTGRES % "HOST=os.getenv('DB_HOST'), NAME=os.environ['DB_NAME']",
            {},
            [CREATE + " --env 'DB_HOST={host}' --env 'DB_NAME={name}'", MIGRATE],
        ),
        (SAFE + POSTGRES % "HOST='localhost'", {}, [CREATE, "OVERRIDE_SETTINGS=DATABASES", MIGRATE]),
        (SAFE + SQLITE.replace("'db.sqlite3'", "os.environ['DATA'] + '/db'"), {}, ["DATA=VALUE"]),
        (HOSTED, {}, [CREATE + " --env 'DB_HOST={host}'", "DYNO=true", MIGRATE]),
        (HOSTED, {"has_worked": True}, [MIGRATE]),
        (HOSTED, {"can_create_databases": False}, [MIGRATE]),
        (HOSTED, {"persistent_paths": ("db.sqlite3",)}, [MIGRATE]),
        (HOSTED, {"has_mounts": True}, [MIGRATE]),
        (HOSTED, {"has_files": True}, [MIGRATE]),
        (f"{SAFE}{SQLITE}os.getenv('DYNO')", {}, [MIGRATE]),
        (SAFE + POSTGRES % "HOST='localhost'", {"has_worked": True}, []),
        (SAFE + POSTGRES % "HOST='db.example.org'", {}, []),
        (SAFE + "INSTALLED_APPS = ['django.contrib.staticfiles']", {}, ["ENABLE_WHITENOISE=1"]),
        ("import os\nos.getenv('UNRELATED')\nimport absent", {}, None),
    ],
)
def test_setup_follows_loaded_settings(
    tmp_path: Path,
    packages: Path,
    monkeypatch: pytest.MonkeyPatch,
    settings: str,
    facts: dict[str, object],
    expected: list[str] | None,
) -> None:
    files = {
        "manage.py": MANAGE,
        "shop/wsgi.py": WSGI,
        "shop/settings.py": settings,
        "requirements.txt": "django\npsycopg",
    }
    write_files(tmp_path, files)
    toolchain = Toolchain(
        summary="", build_path=(Path(sys.executable).parent,), build_env={"PYTHONPATH": str(packages)}
    )
    monkeypatch.setattr(settings_probe, "prepare_python", lambda _: toolchain)
    unused = dict.fromkeys(("cache", "clock", "report", "choose_architectures"), Mock())
    request = BuildRequest(directory=tmp_path, files=list(files), start_commands=["gunicorn shop.wsgi"], **unused)
    state = AppState("shop", host="shop.test", url="http://shop.test", **facts)
    needs = django_settings.load_django_needs(request, detect_needs(tmp_path, {"web": "gunicorn"}), state)
    items = needs and plan_setup(needs, AppManifest(), state).items
    assert (needs and [x.remedy.removeprefix("swarmctl ").removeprefix("env set shop ") for x in items]) == expected
    assert not (tmp_path / "written").exists()


def test_https_redirect_of_application_suggests_domain() -> None:
    settings = EffectiveSettings(kind="django", found=frozenset({"debug"}), left=frozenset({"needs_https"}))
    step = next(SettingsAdvice(SPEC, (ADDRESS,), settings).list_steps())
    assert step.endswith("first run `swarmctl app domain add HOST -a shop`")


@pytest.mark.parametrize(
    ("engine", "url", "is_ignored"),
    [("sqlite3", "postgresql://db/app", True), ("sqlite3", "", False), ("dummy", "postgresql://db/app", False)],
)
def test_report_shows_that_settings_ignore_database_url(check: Check, engine: str, url: str, is_ignored: bool) -> None:
    databases = {"default": {"ENGINE": f"django.db.backends.{engine}", "NAME": ":memory:"}}
    assert check(f"{SAFE}DATABASES = {databases}", DATABASE_URL=url).ignores_database is is_ignored
