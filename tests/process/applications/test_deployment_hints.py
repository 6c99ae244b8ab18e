"""Follows the hints of detection and build errors, and checks that each one leads to a working page."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from swarmbus.operations.packages.uv import find_uv
from tests.process.applications.test_detected_applications import SERVER, deploy, fetch_start_page, node, pytestmark
from tests.process.applications.test_django_example import WHEELS
from tests.support.inputs.source_apps import write_files
from tests.support.nodes.swarm import SwarmNode, clean_environment
from tests.support.third_party.python_trees import INTERPRETER, uv_environment

__all__ = ["node", "pytestmark"]
NEEDS_NODE = pytest.mark.skipif(not shutil.which("npm"), reason="needs Node.js and npm")
NEEDS_PYTHON = pytest.mark.skipif(
    not (find_uv() and INTERPRETER and WHEELS.is_dir()), reason="run `make test-deps` for Python and Django's wheels"
)
PAGE = {"index.html": "hello"}
SCRIPT = SERVER.replace("NUMBER", "int(os.environ['PO' + 'RT'])")
"""A server that isn't detected, because it doesn't name the variable."""
SUGGESTED_LINE, SUGGESTED_COMMAND = r"\n +(web: .*)", r"run `(.*?)`"
WRITE_PROCFILE, RUN = 'echo "$HINT" > Procfile', 'eval "$HINT"'
DJANGO = {
    "manage.py": "import os, django.core.management as django\n"
    "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')\ndjango.execute_from_command_line()",
    "shop/wsgi.py": "import os, django.core.wsgi\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')\n"
    "application = django.core.wsgi.get_wsgi_application()",
    "shop/urls.py": "from django import http, urls\nurlpatterns = [urls.path('', lambda _: http.HttpResponse('hello'))]",
    "shop/settings.py": "SECRET_KEY = 'key'\nROOT_URLCONF = 'shop.urls'\nALLOWED_HOSTS = ['shop.test']\n"
    "MIDDLEWARE = ['django.middleware.common.CommonMiddleware']\n",
}


class Step(NamedTuple):
    """A failed deployment, and what a user does about it."""

    code: int
    hint: str
    """A regular expression for the output. Without one, the step only prepares the directory."""
    command: str
    """A Bash command, which gets the text of the expression's group in ``HINT``."""


def create_site(build: str = "mkdir dist && cp index.html dist", tool: str = "vite", **keys: object) -> dict[str, str]:
    """Return a front end whose tool is a local package."""
    package = {"scripts": {"build": build}, "devDependencies": {tool: "file:tool"}, **keys}
    return PAGE | {"package.json": json.dumps(package), "tool/package.json": json.dumps({"name": tool})}


def replace_text(old: str, file: str) -> str:
    return f'sed -i "s|{old}|$HINT|" {file}'


CASES = {
    "misspelled-procfile": (PAGE | {"procfile": "web: swarmctl static ."}, [Step(2, SUGGESTED_COMMAND, RUN)]),
    "invalid-procfile": (
        PAGE | {"Procfile": "app.py", "app.py": SCRIPT},
        [Step(2, r"for example, (web: .*)", WRITE_PROCFILE)],
    ),
    "site-with-script": (
        {"public/index.html": "hello", "tools/generate.py": ""},
        [Step(2, r"(?s)if tools/generate.py belongs to a server.*?\n +(web: [^\n]*)", WRITE_PROCFILE)],
    ),
    "uncertain-script": (PAGE | {"main.py": SCRIPT}, [Step(2, SUGGESTED_LINE, WRITE_PROCFILE)]),
    "unknown-directory": (
        {"pages/index.html": "hello"},
        [Step(2, r"`(swarmctl static DIRECTORY)`", 'echo "web: ${HINT/DIRECTORY/pages}" > Procfile')],
    ),
    "other-language": (
        PAGE | {"Cargo.toml": "", "src/main.rs": "", "serve": f"#!/usr/bin/env python3\n{SCRIPT}"},
        [Step(2, r"(build: COMMAND\s+web: COMMAND)", r"printf 'build: cp serve built\nweb: ./built' > Procfile")],
    ),
    "missing-table": (
        PAGE
        | {
            "Procfile": "web: python3 main.py",
            "main.py": f"import sqlite3\nsqlite3.connect('db').execute('select * from notes')\n{SCRIPT}",
            "tables.py": "import sqlite3\nsqlite3.connect('db').execute('create table notes (text)')",
        },
        [
            Step(1, r"`(web: SETUP_COMMAND && START_COMMAND)`", WRITE_PROCFILE),
            Step(0, "", "sed -i 's/SETUP_COMMAND/python3 tables.py/; s/START_COMMAND/python3 main.py/' Procfile"),
        ],
    ),
    "required-env-file": (
        PAGE | {"Procfile": "web: source ./.env && python3 main.py", "main.py": SCRIPT, ".env": "NAME=value"},
        [Step(1, "start the application without that file", "sed -i 's/source.*&&//' Procfile")],
    ),
    "outside-symlink": (
        {"Procfile": "web: swarmctl static ."},
        [
            Step(0, "", "echo -n hello > ../page; ln -s ../page index.html"),
            Step(2, "(replace the symlink with a copy)", "cp --remove-destination ../page index.html"),
        ],
    ),
}
NODE_CASES = {
    "uncertain-webpack": (create_site(tool="webpack"), [Step(2, SUGGESTED_LINE, WRITE_PROCFILE)]),
    "remote-base": (
        create_site() | {"vite.config.js": "export default {base: 'https://cdn.test/'}"},
        [Step(2, r"set the base URL to (\S+)", replace_text("https://cdn.test/", "vite.config.js"))],
    ),
    "package-manager": (
        create_site(packageManager="other@1"),
        [Step(2, r"use (npm),", replace_text("other@1", "package.json"))],
    ),
    "outdated-lock": (
        create_site() | {"package-lock.json": '{"lockfileVersion": 3, "packages": {"": {}}}'},
        [Step(1, SUGGESTED_COMMAND, RUN)],
    ),
    "early-adapter-auto": (
        create_site(
            "! grep adapter-node svelte.config.js || cp -R server build",
            "@sveltejs/adapter-auto",
        )
        | {
            "svelte.config.js": "import adapter from '@sveltejs/adapter-auto'",
            "server/index.js": "require('http').createServer((_, out) => out.end('hello')).listen(process.env.PORT)",
        },
        [Step(1, r"add -D ([^`]*)`, and import", replace_text("@sveltejs/adapter-auto", "svelte.config.js"))],
    ),
    "legacy-hash": (
        create_site("""node -e 'require("crypto").createHash("md4")' && mkdir dist && cp index.html dist""")
        | {"Procfile": "web: swarmctl static dist"},
        [Step(1, r"run `(swarmctl env set legacy-hash NODE_OPTIONS.*)`", RUN)],
    ),
    "unneeded-node": (
        create_site("false") | {"Procfile": "web: swarmctl static ."},
        [Step(1, SUGGESTED_COMMAND, RUN)],
    ),
}
PYTHON_CASES = {
    "django": (
        DJANGO,
        [
            Step(2, r"such as `(.*)`", 'echo "$HINT" > requirements.txt'),
            Step(1, r"\n    (swarmctl deploy --setup.*)", RUN),
        ],
    ),
    "nested-requirements": (
        DJANGO
        | {
            "config/requirements.txt": "django",
            "shop/settings.py": DJANGO["shop/settings.py"] + "ALLOWED_HOSTS = ['*']\nSTATIC_URL = '/static/'\n"
            "INSTALLED_APPS = ['django.contrib.staticfiles']\nSTATIC_ROOT = 'manage.py'\nSTATICFILES_DIRS = ['shop']",
        },
        [Step(1, r"step, run `(.*)`", RUN)],
    ),
    "project-script": (
        PAGE
        | {
            "pyproject.toml": '[project]\nname = "shop"\nversion = "1"\nscripts = {shop = "shop:run"}\n'
            'dependencies = ["sqlparse"]\nrequires-python = "three"',
            "src/shop.py": f"def run():\n    exec({SCRIPT!r})",
        },
        [
            Step(2, SUGGESTED_LINE, WRITE_PROCFILE),
            Step(2, r'use a range such as "(.*)"', replace_text("three", "pyproject.toml")),
        ],
    ),
}


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Variables that keep every build offline."""
    top = tmp_path_factory.mktemp("tools")
    return (uv_environment(top) if INTERPRETER else {}) | {
        "UV_FIND_LINKS": str(WHEELS),
        "XDG_CACHE_HOME": str(top / "cache"),
        "NPM_CONFIG_CACHE": str(top / "npm"),
        "NPM_CONFIG_OFFLINE": "true",
        "NODEJS_ORG_MIRROR": (top / "missing").as_uri(),
        "SWARMBUS_CONDA_MIRROR": (top / "missing").as_uri(),
    }


@pytest.mark.parametrize(
    ("name", "files", "steps"),
    [
        pytest.param(name, *case, id=name, marks=marks)
        for cases, marks in ((CASES, ()), (NODE_CASES, NEEDS_NODE), (PYTHON_CASES, NEEDS_PYTHON))
        for name, case in cases.items()
    ],
)
def test_following_hint_leads_to_page(
    node: SwarmNode, environment: dict[str, str], tmp_path: Path, name: str, files: dict[str, str], steps: list[Step]
) -> None:
    directory = write_files(tmp_path / name, files)
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    env = clean_environment() | environment | {"PATH": path, "SWARM_SOCKET": node.control_socket}
    for code, pattern, command in steps:
        output = deploy(node, directory, code=code, **environment) if pattern else ""
        hints = re.findall(pattern, output)
        assert hints, output
        subprocess.run((*node.wrapper, "bash", "-ec", command), cwd=directory, env=env | {"HINT": hints[0]}, check=True)
    assert fetch_start_page(node, deploy(node, directory, **environment)) == "hello"
    node.swarmctl("stack", "rm", name)


@NEEDS_PYTHON
def test_following_warning_serves_static_files_of_django(
    node: SwarmNode, environment: dict[str, str], tmp_path: Path
) -> None:
    settings = "ALLOWED_HOSTS = ['*']\nSTATIC_URL = '/static/'\nINSTALLED_APPS = ['django.contrib.staticfiles']\nSTATICFILES_DIRS = ['assets']"
    files = {
        "requirements.txt": "django",
        "assets/page.txt": "from a static file",
        "shop/settings.py": DJANGO["shop/settings.py"] + settings,
    }
    directory = write_files(tmp_path / "styles", DJANGO | files)
    assert "ENABLE_WHITENOISE=1" in deploy(node, directory, **environment)
    url = re.findall(r"http://[\d.]+:\d+", deploy(node, directory, "--setup", **environment))[-1]
    command = (*node.wrapper, "curl", "-sS", "--noproxy", "*", f"{url}/static/page.txt")
    assert subprocess.check_output(command, text=True) == "from a static file"
    node.swarmctl("stack", "rm", "styles")
