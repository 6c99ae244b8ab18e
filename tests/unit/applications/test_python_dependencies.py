"""Tests how a Python build finds its dependency file, and selects extras, drivers, and Django's settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.features.applications.builders.python.django import list_django_commands
from swarmbus.features.applications.builders.python.drivers import POSTGRES_DRIVERS, list_driver_additions
from swarmbus.features.applications.builders.python.extras import read_extras, select_named_extras, select_needed_extras
from swarmbus.features.applications.builders.python.poetry import read_poetry_lock
from swarmbus.features.applications.builders.python.project_files import find_dependency_file
from swarmbus.features.applications.builders.python.requirements_file import read_requirements_file
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.packages.python_target import Target
from tests.support.inputs.source_apps import write_files

POSTGRES = {"DATABASE_URL": "postgresql://host/app"}
SETTINGS = "import django\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings.{}')"
DJANGO = {
    "manage.py": SETTINGS.format("dev"),
    "shop/wsgi.py": SETTINGS.format("live"),
    "shop/settings/prod.py": "INSTALLED_APPS = ['django.contrib.staticfiles']",
    "django-5.dist-info/RECORD": "",
}


def create_request(directory: Path, line: str, **env: str) -> BuildRequest:
    return BuildRequest(
        directory=write_files(directory, DJANGO),
        files=sorted(DJANGO),
        env=env,
        start_commands=[line],
        cache=directory,
        clock=SystemClock(),
        choose_architectures=lambda: TargetArchitectures({}),
        report=print,
    )


@pytest.mark.parametrize(
    ("names", "line", "expected"),
    [
        (["requirements-dev.txt", "requirements-prod.txt"], "gunicorn app:app", "requirements-prod.txt"),
        (["requirements/base.txt", "requirements/dev.txt"], "python3 app.py", "requirements/base.txt"),
        (["api/uv.lock", "tools/requirements.txt"], "cd api/src && uvicorn app:app", "api/uv.lock"),
        (["site/requirements/prod.txt"], "gunicorn --chdir site shop.wsgi", "site/requirements/prod.txt"),
        (["config/requirements.txt"], "gunicorn app:app", "config/requirements.txt"),
        (["api/requirements.txt", "requirements.txt"], "cd api && gunicorn app:app", "requirements.txt"),
        (["api/requirements.txt", "requirements-prod.txt"], "cd api && npm start", ""),
        (["tools/requirements.txt"], "python3 app.py", ""),
        (["requirements.in"], "gunicorn app:app", "requirements.in"),
        (["requirements.in", "api/requirements.txt"], "cd api && gunicorn app:app", "api/requirements.txt"),
    ],
)
def test_dependency_file_is_found_in_other_layouts(tmp_path: Path, names: list[str], line: str, expected: str) -> None:
    found = find_dependency_file(write_files(tmp_path, dict.fromkeys(names, "")), commands=[line], is_site=False)
    assert found == (tmp_path / expected if expected else None)


def test_requirements_that_were_frozen_on_another_platform_are_usable(tmp_path: Path) -> None:
    lines = ["flask==3.0", "pywin32==306", "pkg_resources==0.0.0", "six @ file:///C:/ci/six_1605187303045/work"]
    (tmp_path / "requirements.txt").write_text("\r\n".join(lines), encoding="utf-16")
    assert read_requirements_file(tmp_path / "requirements.txt", tmp_path).lines == ["flask==3.0", "six"]


def test_extra_is_selected_only_for_need_that_main_dependencies_lack(tmp_path: Path) -> None:
    text = (
        '[project]\ndependencies = ["Gunicorn>=20"]\n[project.optional-dependencies]\nserver = ["gunicorn"]\n'
        '[dependency-groups]\ndev = ["redis"]\npg = ["psycopg[binary]"]\nprod = [{include-group = "pg"}, "sentry"]\n'
    )
    extras = read_extras(write_files(tmp_path, {"pyproject.toml": text}), tmp_path / "uv.lock")
    needs = (POSTGRES_DRIVERS, frozenset({"gunicorn"}), frozenset({"redis"}))
    assert [each.uv_flag for each in select_needed_extras(tmp_path, extras, needs)] == ["--group=prod"]
    with pytest.raises(FailedPrecondition, match="PYTHON_EXTRAS names 'live'") as caught:
        select_named_extras(extras, "Server, live")
    assert "defines server, dev, pg, prod" in caught.value.__notes__[0]
    assert "PYTHON_EXTRAS=server`" in caught.value.__notes__[1]


def test_poetry_extras_and_groups_are_read_from_lock(tmp_path: Path) -> None:
    text = (
        '[tool.poetry.dependencies]\npg8000 = {version = "^1", optional = true}\n'
        '[tool.poetry.extras]\npg = ["pg8000"]\n[tool.poetry.group.prod.dependencies]\ngunicorn = "*"\n'
    )
    extras = read_extras(write_files(tmp_path, {"pyproject.toml": text}), tmp_path / "poetry.lock")
    lock = {"package": [{"name": name, "version": "1.0"} for name in ("pg8000", "gunicorn")]}
    target = Target(version=(3, 12, 0), architecture="x86_64")
    assert not read_poetry_lock(lock, tmp_path, target, extras=())
    assert read_poetry_lock(lock, tmp_path, target, extras)[0].lines == ["pg8000==1.0", "gunicorn==1.0"]


@pytest.mark.parametrize(
    ("versions", "lacking", "env", "expected"),
    [
        ({"django": "5.2"}, set(), {}, []),
        ({"flask": "3.0"}, set(), POSTGRES, []),
        ({"django": "5.2"}, set(), POSTGRES, ["psycopg2-binary>=2.9,<3"]),
        ({"sqlalchemy": "2.0"}, set(), {"URL": "postgresql+asyncpg://host"}, ["asyncpg"]),
        ({"django": "5.2", "psycopg2-binary": "2.9.9"}, set(), POSTGRES, []),
        ({"sqlalchemy": "2.1.1", "psycopg2-binary": "2.9.9"}, set(), POSTGRES, ["psycopg[binary]"]),
        ({"sqlalchemy": "2.0.30", "psycopg2-binary": "2.9.9"}, set(), POSTGRES, []),
        ({"psycopg": "3.2.1"}, set(), {}, ["psycopg-binary==3.2.1"]),
        ({"psycopg2": "2.9.5"}, {"psycopg2"}, {}, ["psycopg2-binary==2.9.5", "psycopg2-binary>=2.9,<3"]),
        ({"psycopg2": "2.8.6", "django": "2.2"}, {"psycopg2"}, {}, ["psycopg2-binary==2.8.6"]),
    ],
)
def test_postgres_driver_is_added_or_replaced(
    versions: dict[str, str], lacking: set[str], env: dict[str, str], expected: list[str]
) -> None:
    assert [line for each in list_driver_additions(versions, lacking, env) for line in each.alternatives] == expected


@pytest.mark.parametrize(
    ("line", "env", "expected"),
    [
        ("gunicorn shop.wsgi:application", {}, "DJANGO_SETTINGS_MODULE=shop.settings.live "),
        ("gunicorn -e DJANGO_SETTINGS_MODULE=own shop.wsgi", {}, "DJANGO_SETTINGS_MODULE=own "),
        ("gunicorn shop.wsgi", {"DJANGO_SETTINGS_MODULE": "own"}, ""),
        ("python manage.py runserver", {}, ""),
    ],
)
def test_collectstatic_uses_settings_of_server(tmp_path: Path, line: str, env: dict[str, str], expected: str) -> None:
    (command,) = list_django_commands(create_request(tmp_path, line, **env), tmp_path, str)
    assert command.label == f"{expected}python manage.py collectstatic --noinput"
    assert (command.fallback is not None) == bool(expected)


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("KeyError: 'API_KEY'", "APP API_KEY=VALUE`"),
        ("django.core.exceptions.ImproperlyConfigured: Set the API_KEY environment variable", "APP API_KEY=VALUE`"),
        ("decouple.UndefinedValueError: SECRET_KEY not found.", 'APP SECRET_KEY="$(openssl rand -hex 32)"`'),
        ("ModuleNotFoundError: No module named 'storages'", "storages"),
    ],
)
def test_collectstatic_failure_names_its_remedy(tmp_path: Path, output: str, expected: str) -> None:
    (command,) = list_django_commands(create_request(tmp_path, "gunicorn shop.wsgi"), tmp_path, str)
    assert command.diagnose is not None
    assert any(each.endswith(expected) for each in command.diagnose(f"Traceback\n{output}\n"))
    assert "DISABLE_COLLECTSTATIC=1" in command.diagnose("line 19, in execute_if_local")[-1]
    assert command.diagnose("Could not find the GDAL library") == []
    assert "DISABLE_COLLECTSTATIC" not in "".join(command.diagnose("No module named 'psycopg2'"))


@pytest.mark.parametrize(("module", "is_suggested"), [("shop.settings.dev", True), ("shop.settings.prod", False)])
def test_collectstatic_failure_suggests_production_settings(tmp_path: Path, module: str, is_suggested: bool) -> None:
    (command,) = list_django_commands(create_request(tmp_path, "", DJANGO_SETTINGS_MODULE=module), tmp_path, str)
    assert command.diagnose is not None
    assert (
        "APP DJANGO_SETTINGS_MODULE=shop.settings.prod`" in "".join(command.diagnose("No module named 'a'"))
    ) == is_suggested


def test_unclosed_quotation_mark_is_reported_with_its_file_and_line(tmp_path: Path) -> None:
    write_files(tmp_path, {"requirements.txt": '# Packages\n"pytz"\n"Django>=4.2'})
    with pytest.raises(InvalidArgument, match=r"requirements\.txt:3"):
        read_requirements_file(tmp_path / "requirements.txt", tmp_path)
