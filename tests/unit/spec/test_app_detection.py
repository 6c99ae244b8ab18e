"""Tests which command is detected for a directory without a Procfile, and the error if none is certain."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.operations.stack.app_detection import read_app_definition
from swarmbus.spec.apps.python import find_supplied_servers
from swarmbus.spec.stack.procfile import extract_shell_line, find_procfile_command

FLASK = "from flask import Flask\napp = Flask(__name__)\n"
FACTORY = "import flask\ndef create_app(config=None):\n    return flask.Flask(__name__)\n"
FASTAPI = "from fastapi import FastAPI\napp: FastAPI = FastAPI()\n"
MANAGE = "import os, django\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')\n"
DJANGO = {"manage.py": MANAGE, "shop/wsgi.py": "", "shop/asgi.py": "", "other/wsgi.py": ""}
SQLITE = "DATABASES = {\n    'default': {'ENGINE': 'django.db.backends.sqlite3'},\n}\nDEBUG = os.getenv('DEBUG')\n"
BIND = "--bind 0.0.0.0:$PORT --threads 4"
HOST = "--host 0.0.0.0 --port $PORT"


def write_files(directory: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


@pytest.mark.parametrize(
    ("files", "line"),
    [
        (DJANGO, f"gunicorn shop.wsgi:application {BIND}"),
        (DJANGO | {"requirements.txt": "Uvicorn[standard]==1"}, f"uvicorn shop.asgi:application {HOST}"),
        (
            {f"site/{name}": text for name, text in DJANGO.items()},
            f"cd site && gunicorn shop.wsgi:application {BIND}",
        ),
        (
            DJANGO | {"shop/settings.py": SQLITE},
            f"python manage.py migrate --noinput && gunicorn shop.wsgi:application {BIND}",
        ),
        (
            DJANGO | {"shop/settings.py": SQLITE + "if URL:\n    DATABASES['default'] = dj_database_url.config()\n"},
            f"gunicorn shop.wsgi:application {BIND}",
        ),
        ({"hello.py": FLASK, "tests/app.py": FLASK, "test_hello.py": FLASK}, f"gunicorn hello:app {BIND}"),
        ({"app.py": FLASK + "def broken(:\n", "tool.py": FLASK}, f"gunicorn app:app {BIND}"),
        ({"app.py": FLASK, "requirements.txt": "waitress\n# gunicorn"}, "waitress-serve --port $PORT app:app"),
        ({"app.py": FLASK, "main.py": "from app import app\nimport views"}, f"gunicorn main:app {BIND}"),
        ({"blog/__init__.py": FACTORY}, f"gunicorn 'blog:create_app()' {BIND}"),
        (
            {"blog/__init__.py": FACTORY, "site.py": "from blog import create_app\nsite = create_app()"},
            f"gunicorn site:site {BIND}",
        ),
        ({"a.py": FLASK, "b.py": FLASK, ".flaskenv": "FLASK_APP=b.py\n"}, f"gunicorn b:app {BIND}"),
        ({"main.py": FASTAPI}, f"uvicorn main:app {HOST}"),
        ({"app/main.py": FASTAPI + "from .db import x"}, f"uvicorn app.main:app {HOST}"),
        ({"app/main.py": FASTAPI + "from app.db import x"}, f"uvicorn app.main:app {HOST}"),
        ({"api/main.py": FASTAPI + "import db", "api/db.py": ""}, f"cd api && uvicorn main:app {HOST}"),
        ({"src/shop/main.py": FASTAPI, "src/shop/__init__.py": ""}, f"PYTHONPATH=src uvicorn shop.main:app {HOST}"),
        ({"main.py": "serve(os.environ['PORT'])"}, "python3 main.py"),
    ],
)
def test_start_command_is_detected_and_reported(tmp_path: Path, files: dict[str, str], line: str) -> None:
    found = read_app_definition(write_files(tmp_path, files))
    assert found.programs == {"web": line}
    assert f"  web: {line}" in found.notes
    assert extract_shell_line(find_procfile_command(tmp_path, "web")) == line
    assert find_procfile_command(tmp_path, "worker") == ()


@pytest.mark.parametrize(
    ("files", "lines"),
    [
        ({}, ["COMMAND"]),
        ({"pyproject.toml": "broken", "compose.yaml": "services: {db: {image: postgres}}"}, ["COMMAND"]),
        ({"main.py": ""}, ["python3 main.py"]),
        ({"a.py": FLASK, "b.py": FASTAPI}, [f"gunicorn a:app {BIND}", f"uvicorn b:app {HOST}"]),
        ({"app.py": FLASK, "main.py": FLASK}, [f"gunicorn main:app {BIND}", f"gunicorn app:app {BIND}"]),
        (
            {"pyproject.toml": '[project]\nscripts = {a = "shop.web:run"}', "src/shop/web.py": ""},
            ['PYTHONPATH=src python3 -c "from shop.web import run; run()"'],
        ),
    ],
)
def test_uncertain_start_command_is_suggested(tmp_path: Path, files: dict[str, str], lines: list[str]) -> None:
    with pytest.raises(InvalidArgument, match="no Procfile or stack file found") as caught:
        read_app_definition(write_files(tmp_path, files))
    assert [each.strip() for each in caught.value.problems[0].hint.splitlines()[1:-1]] == [f"web: {e}" for e in lines]
    assert find_procfile_command(tmp_path, "web") == ()


def test_misspelled_procfile_is_not_replaced_by_detection(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="must be named Procfile"):
        read_app_definition(write_files(tmp_path, {"app.py": FLASK, "procfile": "web: other"}))


def test_supplied_servers_are_found_in_commands() -> None:
    assert find_supplied_servers(["cd a&&gunicorn a:b -k uvicorn.workers.X", "celery"]) == ("gunicorn",)
