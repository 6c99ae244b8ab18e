"""Tests which command is detected for a directory without a Procfile, and the error if none is certain."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from swarmbus.features.applications.detection.detection import list_start_commands
from swarmbus.features.applications.detection.dockerfile import find_exposed_port
from swarmbus.features.applications.detection.procfile import (
    extract_shell_line,
    find_procfile_command,
    render_stack_file,
)
from swarmbus.features.applications.detection.python import find_supplied_servers
from swarmbus.features.applications.workflows.source.app_detection import (
    detect_app_definition,
    needs_other_language,
    read_app_definition,
)
from swarmbus.kit.errors import InvalidArgument
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from tests.support.inputs.source_apps import write_files

FLASK = "from flask import Flask\napp = Flask(__name__)\n"
FACTORY = "import flask\ndef create_app(config=None):\n    return flask.Flask(__name__)\n"
FASTAPI = "from fastapi import FastAPI\napp: FastAPI = FastAPI()\n"
MANAGE = "import os, django\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')\n"
DJANGO = {"manage.py": MANAGE, "shop/wsgi.py": "", "shop/asgi.py": "", "other/wsgi.py": ""}
SQLITE = "DATABASES = {\n    'default': {'ENGINE': 'django.db.backends.sqlite3'},\n}\nDEBUG = os.getenv('DEBUG')\n"
NO_DOCKER = "no node runs Docker"
BIND = "--bind ${LISTEN_HOST:-0.0.0.0}:$PORT --threads 4"
HOST = "--host ${LISTEN_HOST:-0.0.0.0} --port $PORT"


GO = {"go.mod": "module example.org/shop/v2\n"}
MAIN = "package main\n"
WORKSPACE = {
    "package.json": "{}",
    "pnpm-workspace.yaml": "packages: [apps/*, packages/**, '!apps/old']",
    "apps/web/package.json": '{"scripts": {"start": "node ."}, "dependencies": {"ui": "workspace:*"}}',
    "apps/old/package.json": '{"scripts": {"start": "node ."}}',
    "packages/ui/package.json": '{"name": "ui", "scripts": {"build": "vite build"}, "dependencies": {"vite": "1"}}',
}
SITE_WORKSPACE = {
    "package.json": '{"workspaces": ["apps/*"]}',
    "apps/web/package.json": '{"scripts": {"build": "vite build"}, "devDependencies": {"vite": "1", "api": "*"}}',
}
RELOADER = "require('browser-sync').init()"
MEMBER_SITE = "cd apps/web && swarmctl static dist --spa"


def package(*dependencies: str, **scripts: str) -> dict[str, str]:
    return {"package.json": json.dumps({"dependencies": dict.fromkeys(dependencies, "1"), "scripts": scripts})}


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
            DJANGO | {"shop/settings.py": "'''\nDATABASES = {'default': {'ENGINE': 'sqlite3'}}\n'''"},
            f"gunicorn shop.wsgi:application {BIND}",
        ),
        (
            DJANGO | {"shop/settings.py": f"A = 1  # '''\n{SQLITE}B = 2  # '''"},
            f"python manage.py migrate --noinput && gunicorn shop.wsgi:application {BIND}",
        ),
        (
            DJANGO | {"shop/settings.py": SQLITE + "if URL:\n    DATABASES['default'] = dj_database_url.config()\n"},
            f"gunicorn shop.wsgi:application {BIND}",
        ),
        ({"hello.py": FLASK, "tests/app.py": FLASK, "test_hello.py": FLASK}, f"gunicorn hello:app {BIND}"),
        ({"app.py": FLASK + "def broken(:\n", "tool.py": FLASK}, f"gunicorn app:app {BIND}"),
        (
            {"app.py": FLASK, "requirements.txt": "waitress\n# gunicorn"},
            "waitress-serve --host ${LISTEN_HOST:-0.0.0.0} --port $PORT ${FORWARDED_ALLOW_IPS:+--trusted-proxy=* --trusted-proxy-headers=x-forwarded-proto} app:app",
        ),
        ({"app.py": FLASK, "main.py": "from app import app\nimport views"}, f"gunicorn main:app {BIND}"),
        ({"blog/__init__.py": FACTORY}, f"gunicorn 'blog:create_app()' {BIND}"),
        (
            {"blog/__init__.py": FACTORY, "site.py": "from blog import create_app\nsite = create_app()"},
            f"gunicorn site:site {BIND}",
        ),
        ({"a.py": FLASK, "b.py": FLASK, ".flaskenv": "FLASK_APP=b.py\n"}, f"gunicorn b:app {BIND}"),
        ({"main.py": FASTAPI, "bot.py": ""}, f"uvicorn main:app {HOST}"),
        ({"app/main.py": FASTAPI + "from .db import x"}, f"uvicorn app.main:app {HOST}"),
        ({"app/main.py": FASTAPI + "from app.db import x"}, f"uvicorn app.main:app {HOST}"),
        ({"api/main.py": FASTAPI + "import db", "api/db.py": ""}, f"cd api && uvicorn main:app {HOST}"),
        ({"src/shop/main.py": FASTAPI, "src/shop/__init__.py": ""}, f"PYTHONPATH=src uvicorn shop.main:app {HOST}"),
        ({"main.py": "serve(os.environ['PORT'])"}, "python3 main.py"),
        ({"app.py": FLASK} | package("vite", start="vite", build="vite build"), f"gunicorn app:app {BIND}"),
        (package("express", start="node ."), "npm start"),
        (package("express") | {"index.js": "app.listen(port)", "public/index.html": ""}, "node index.js"),
        (package("next", start="next dev", build="next build"), "next start --hostname ${LISTEN_HOST:-0.0.0.0}"),
        (package("next", build="next build") | {"next.config.js": "{output: 'export'}"}, "swarmctl static out"),
        (package("vite", build="vite build") | {"index.html": ""}, "swarmctl static dist --spa"),
        (
            package("vite", start="npm run dev", dev="vite --open", build="tsc && vite build")
            | {"vite.config.ts": "{\n// outDir: 'old',\nbase: '/shop/', build: {outDir: 'www'}}"},
            "swarmctl static www --spa --prefix /shop/",
        ),
        (
            package("react-scripts", start="react-scripts start", build="react-scripts build"),
            "swarmctl static build --spa",
        ),
        (
            package("@11ty/eleventy", start="npx @11ty/eleventy --quiet --serve", build="eleventy"),
            "swarmctl static _site",
        ),
        (
            package("@11ty/eleventy", start="run-p watch:*", build="eleventy", **{"watch:html": "eleventy --serve"})
            | {".eleventy.js": "feed({base: 'https://a.test/', output: 'a.xml'})\nreturn {dir: {output: 'www'}}"},
            "swarmctl static www",
        ),
        (
            package(
                "vite", start="npm run a", a="npm run start & yarn b", b="node_modules/.bin/vite", build="vite build"
            ),
            "swarmctl static dist --spa",
        ),
        (
            package(start="node tools/watch") | {"tools/watch.js": RELOADER, "dist/index.html": ""},
            "swarmctl static dist",
        ),
        (package(start="gulp watch") | {"gulpfile.js": RELOADER, "index.html": ""}, "swarmctl static ."),
        (package(start="node a.js") | {"a.js": f"if (dev) {RELOADER}\nserver.listen(port)"}, "npm start"),
        (package("vite", "express", start="node vite-server.js", build="vite build"), "npm start"),
        ({"index.html": "", "docs/index.html": ""} | package(lint="eslint"), "swarmctl static ."),
        ({"public/index.html": ""}, "swarmctl static public"),
        (
            package("vite", "@sveltejs/kit", "@sveltejs/adapter-auto", build="vite build"),
            "HOST=${LISTEN_HOST:-0.0.0.0} node build",
        ),
        (package("@sveltejs/adapter-auto", "@sveltejs/adapter-static", build="vite build"), "swarmctl static build"),
        (package("hono", dev="bun run --hot src/index.ts"), "bun run src/index.ts"),
        (
            package("next", start="next start") | {"next.config.js": "{output: 'standalone'}", "yarn.lock": ""},
            "HOSTNAME=${LISTEN_HOST:-0.0.0.0} node .next/standalone/server.js",
        ),
        (package("grammy", start="node .") | {"index.js": "listen(process.env.PORT)"}, "npm start"),
        (
            package("discord.js", "vite", "@sveltejs/adapter-node", build="vite build"),
            "HOST=${LISTEN_HOST:-0.0.0.0} node build",
        ),
        (package("grammy", "vite", start="react-router-serve build/server/index.js"), "npm start"),
        (package("grammy", start="bun a.ts") | {"a.ts": "Bun.serve({fetch})"}, "npm start"),
        ({"bot.py": "web.run_app(app, port=os.environ['PORT'])"}, "python3 bot.py"),
        ({"main.py": "import discord\nclient.run(os.environ['PORT'])"}, "python3 main.py"),
        (WORKSPACE, "cd apps/web && npm start"),
        (SITE_WORKSPACE, MEMBER_SITE),
        ({"index.html": "", "vendor/pdf.js": "require('http')", "node_modules/a/a.py": ""}, "swarmctl static ."),
        (
            {"requirements.txt": "", "streamlit_app.py": "import streamlit as st", "plots.py": "import streamlit"},
            "streamlit run streamlit_app.py --server.port $PORT --server.address ${LISTEN_HOST:-0.0.0.0} --server.headless true",
        ),
        (
            {"requirements.txt": "", "app.py": "import gradio as gr\ndemo.launch()"},
            "GRADIO_SERVER_NAME=${LISTEN_HOST:-0.0.0.0} GRADIO_SERVER_PORT=$PORT python3 app.py",
        ),
        ({"mkdocs.yml": "site_name: a", "docs/requirements.txt": "", "requirements.txt": ""}, "swarmctl static site"),
        ({"static.json": '{"root": "web/", "routes": {"/**": "index.html"}}'}, "swarmctl static web/ --spa"),
        (
            {
                "shop/__init__.py": "class Shop(flask.Flask): ...\ndef create_app(): return Shop(__name__)",
                "wsgi.py": "from shop import create_app\napp = create_app()",
                "requirements.txt": "",
            },
            f"gunicorn wsgi:app {BIND}",
        ),
        (
            {"app.py": f"monkey.patch_all()\n{FLASK}", "requirements.txt": "gevent"},
            "gunicorn app:app --bind ${LISTEN_HOST:-0.0.0.0}:$PORT --worker-class gevent",
        ),
        (GO | {"main.go": MAIN, "cmd/tool/main.go": MAIN, "static/index.html": ""}, "bin/shop"),
        (GO | {"gen.go": f"//go:build ignore\n{MAIN}", "cmd/web/a.go": MAIN, "cmd/tool/a.go": MAIN}, "bin/web"),
    ],
)
def test_start_command_is_detected_and_reported(tmp_path: Path, files: dict[str, str], line: str) -> None:
    requirements = {"requirements.txt": ""} if "icorn" in line else {}
    found = detect_app_definition(write_files(tmp_path, requirements | files), NO_DOCKER)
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
        (WORKSPACE | package("astro", build="astro build"), ["cd apps/web && npm start", "swarmctl static dist"]),
        (
            WORKSPACE | {"pnpm-workspace.yaml": "packages: [apps/*]"},
            [f"cd apps/{e} && npm start" for e in ("old", "web")],
        ),
        (GO | {"cmd/a/main.go": MAIN, "cmd/b/main.go": MAIN}, ["bin/a", "bin/b"]),
        ({"app.py": FLASK} | package("express", start="node ."), [f"gunicorn app:app {BIND}", "npm start"]),
        ({"index.html": "", "admin/login.php": ""}, ["swarmctl static ."]),
        ({"index.html": "---\nlayout: home"}, ["swarmctl static ."]),
        ({"public/index.html": "", "app.rb": ""}, ["swarmctl static public"]),
        ({"index.html": "", "main.ts": "Deno.serve(handle)"}, ["swarmctl static ."]),
        ({"index.html": "", "api/a.js": "require('node:http')"}, ["swarmctl static ."]),
        ({"index.html": "", "api/a.js": "export default (req, res) => res.json(rows)"}, ["swarmctl static ."]),
        ({"index.html": "", "functions/a.ts": "export const onRequestPost = save"}, ["swarmctl static ."]),
        ({"index.html": "", "_private/db.php": ""}, ["swarmctl static ."]),
        ({"index.html": "", "api/src/main/java/App.java": ""}, ["swarmctl static ."]),
        ({"docs/index.html": "", "docs/login.php": ""}, ["swarmctl static docs"]),
        ({"public/mock/a.php": ""} | package("vite", build="vite build"), ["swarmctl static dist --spa"]),
        ({"index.html": "", "mock/a.php": ""}, ["swarmctl static ."]),
        ({"api/pom.xml": ""} | package("vite", build="vite build"), ["swarmctl static dist --spa"]),
        (SITE_WORKSPACE | {"server/app.rb": ""}, [MEMBER_SITE]),
        (SITE_WORKSPACE | {"apps/api/src/main.ts": "import express from 'express'"}, [MEMBER_SITE]),
        (
            SITE_WORKSPACE
            | {
                "apps/api/package.json": '{"name": "api", "scripts": {"start": "node ."}, "dependencies": {"koa": "1"}}'
            },
            ["cd apps/api && npm start", MEMBER_SITE],
        ),
        ({"api/Main.java": ""} | package("vite", build="vite build"), ["swarmctl static dist --spa"]),
        ({"static.json": '{"basic_auth": true}'}, ["swarmctl static public_html"]),
        ({"index.html": ""} | package("express"), ["COMMAND"]),
        ({"index.html": "", "server.py": ""}, ["python3 server.py", "swarmctl static ."]),
        ({"a.py": FLASK, "b.py": FASTAPI}, [f"gunicorn a:app {BIND}", f"uvicorn b:app {HOST}"]),
        ({"app.py": FLASK, "main.py": FLASK}, [f"gunicorn main:app {BIND}", f"gunicorn app:app {BIND}"]),
        (
            {"pyproject.toml": '[project]\nscripts = {a = "shop.web:run"}', "src/shop/web.py": ""},
            ['PYTHONPATH=src python3 -c "from shop.web import run; run()"'],
        ),
    ],
)
def test_start_command_is_only_suggested_when_detection_is_uncertain(
    tmp_path: Path, files: dict[str, str], lines: list[str]
) -> None:
    with pytest.raises(InvalidArgument, match="no Procfile or stack file found") as caught:
        detect_app_definition(write_files(tmp_path, files), NO_DOCKER)
    assert re.findall(r"(?m)^ +web: (.*)", caught.value.problems[0].hint) == lines
    assert find_procfile_command(tmp_path, "web") == ()


@pytest.mark.parametrize("config", ["svelte.config.js", "vite.config.ts"])
def test_sveltekit_is_deployed_only_after_its_configuration_imports_node_adapter(tmp_path: Path, config: str) -> None:
    adapters = ("@sveltejs/adapter-vercel", "@sveltejs/adapter-node")
    files = {config: f"import adapter from '{adapters[0]}'", "pnpm-lock.yaml": ""}
    for installed in (adapters[:1], adapters):
        write_files(tmp_path, files | package("vite", *installed, build="vite build"))
        with pytest.raises(InvalidArgument, match="adapter-vercel") as caught:
            detect_app_definition(tmp_path, NO_DOCKER)
        expected = f"run `pnpm add -D {adapters[1]}`, and import the adapter from that package in {config}"
        assert caught.value.problems[0].hint == expected
    found = detect_app_definition(write_files(tmp_path, {config: files[config].replace(*adapters)}), NO_DOCKER)
    assert found.programs == {"web": "HOST=${LISTEN_HOST:-0.0.0.0} node build"}


@pytest.mark.parametrize(("kit", "version"), [("^1.20.4", "@1"), ("^2.52.2", "@5"), ("^3.0.0", ""), ("latest", "")])
def test_suggested_node_adapter_supports_version_of_sveltekit(tmp_path: Path, kit: str, version: str) -> None:
    text = json.dumps({"devDependencies": {"@sveltejs/kit": kit, "@sveltejs/adapter-netlify": "1"}})
    with pytest.raises(InvalidArgument) as caught:
        detect_app_definition(write_files(tmp_path, {"package.json": text}), NO_DOCKER)
    assert f"`npm add -D @sveltejs/adapter-node{version}`" in caught.value.problems[0].hint


@pytest.mark.parametrize("base", ["https://cdn.test/shop/", "//cdn.test/"])
def test_site_is_not_deployed_when_its_assets_are_on_another_host(tmp_path: Path, base: str) -> None:
    files = package("vite", build="vite build") | {"vite.config.js": f"{{base: '{base}'}}"}
    with pytest.raises(InvalidArgument, match=f"loads its assets from {base}") as caught:
        detect_app_definition(write_files(tmp_path, files), NO_DOCKER)
    assert "set the base URL to /" in caught.value.problems[0].hint
    found = detect_app_definition(write_files(tmp_path, {"vite.config.js": "{base: '/'}"}), NO_DOCKER)
    assert found.programs == {"web": "swarmctl static dist --spa"}


@pytest.mark.parametrize(
    ("other", "hint"), [("notes.txt", "`flask`"), ("api/requirements-x.txt", "`-r api/requirements-x.txt`")]
)
def test_python_framework_without_dependency_file_is_rejected(tmp_path: Path, other: str, hint: str) -> None:
    with pytest.raises(InvalidArgument, match="no file that lists the Python dependencies") as caught:
        detect_app_definition(write_files(tmp_path, {"api/app.py": FLASK, other: ""}), NO_DOCKER)
    assert hint in caught.value.problems[0].hint


@pytest.mark.parametrize("script", ["nodemon", "nodemon --inspect a.js", "nodemon -w src a.js -e js,hbs"])
def test_start_script_runs_without_nodemon_if_that_is_not_a_dependency(tmp_path: Path, script: str) -> None:
    files = {"package.json": f'{{"main": "a.js", "scripts": {{"start": "{script}"}}}}'}
    assert detect_app_definition(write_files(tmp_path, files), NO_DOCKER).programs == {"web": "node a.js"}


def test_application_in_subdirectory_leads_to_command_that_deploys_it(tmp_path: Path) -> None:
    files = {"my api/package.json": '{"scripts": {"start": "node a.js"}}', "broken/package.json": "{"}
    with pytest.raises(InvalidArgument, match="run `cd 'my api' && swarmctl deploy`\n"):
        detect_app_definition(write_files(tmp_path, files), NO_DOCKER)


def test_committed_environment_of_old_virtualenv_is_not_searched(tmp_path: Path) -> None:
    files = {"env/Scripts/activate_this.py": "", "env/Scripts/app.py": FLASK}
    with pytest.raises(InvalidArgument, match="no supported application"):
        detect_app_definition(write_files(tmp_path, files), NO_DOCKER)


@pytest.mark.parametrize("other", ["README.md", "Dockerfile"])
def test_go_application_without_module_is_rejected_with_command_that_creates_one(tmp_path: Path, other: str) -> None:
    with pytest.raises(InvalidArgument, match="is required to build a Go application") as caught:
        detect_app_definition(write_files(tmp_path / "shop", {"main.go": MAIN, other: ""}), NO_DOCKER)
    assert "`go mod init shop && go mod tidy`" in caught.value.problems[0].hint


def test_misspelled_procfile_name_causes_error_instead_of_automatic_detection(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="must be named Procfile"):
        read_app_definition(write_files(tmp_path, {"app.py": FLASK, "procfile": "web: other"}))


def test_web_servers_that_deploy_installs_automatically_are_detected_in_commands() -> None:
    assert find_supplied_servers(["cd a&&gunicorn a:b -k uvicorn.workers.X", "celery"]) == ("gunicorn",)


@pytest.mark.parametrize(
    ("text", "error"), [('{\n"a": 1,}', "package.json:2: is not valid JSON"), ("[]", "JSON object")]
)
def test_invalid_package_json_is_reported(tmp_path: Path, text: str, error: str) -> None:
    with pytest.raises(InvalidArgument, match=error):
        detect_app_definition(write_files(tmp_path, {"package.json": text}), NO_DOCKER)


def test_web_command_is_detected_when_procfile_has_only_build_line(tmp_path: Path) -> None:
    assert read_app_definition(write_files(tmp_path, {"index.html": "", "Procfile": "build: make"})) is None
    assert extract_shell_line(find_procfile_command(tmp_path, "web")) == "swarmctl static ."
    assert read_app_definition(write_files(tmp_path, {"Procfile": "build: make\njobs: a"})).programs == {"jobs": "a"}


def test_dockerfile_takes_precedence_only_when_docker_is_available(tmp_path: Path) -> None:
    write_files(tmp_path, {"Dockerfile": "FROM scratch\nEXPOSE 3000\n"})
    with pytest.raises(InvalidArgument, match=f"Dockerfile: cannot be used, because {NO_DOCKER}"):
        detect_app_definition(tmp_path, NO_DOCKER)
    native = detect_app_definition(write_files(tmp_path, {"app.py": FLASK, "requirements.txt": ""}), NO_DOCKER)
    assert f"the Dockerfile is not used, because {NO_DOCKER}" in native.notes
    found = detect_app_definition(tmp_path, "")
    text = render_stack_file("shop", found.programs, {}, found.container_port, deployed=None)
    file = parse_stack_files([(str(tmp_path / found.file), text)], "", {}, reader=LOCAL_FILES)
    (web,) = file.services
    assert (web.task.driver, web.task.container.env) == ("docker", ("PORT=3000", "FORWARDED_ALLOW_IPS=*"))
    assert web.endpoint.ports[0].target_port == 3000
    assert file.builds["shop_web"].dockerfile.list_docker_args() == (str(tmp_path),)


@pytest.mark.parametrize(
    ("text", "port"),
    [
        ("FROM a\n# EXPOSE 1\nexpose 53/udp \\\r\n  5000/tcp 6000", 5000),
        ("FROM a AS dev\nEXPOSE 3000\nFROM b\nEXPOSE 80", 80),
        ("FROM a AS base\nEXPOSE 3000\nFROM --platform=linux/amd64 base", 3000),
        ("FROM a\nARG P=81\nEXPOSE ${P}", 81),
        ("FROM a\nEXPOSE ${P:-82}", 82),
        ("FROM a\nENV PORT 83", 83),
        ("FROM a AS dev\nEXPOSE 3000\nFROM b\nEXPOSE 99999", None),
    ],
)
def test_dockerfile_port_comes_from_last_stage(text: str, port: int | None) -> None:
    assert find_exposed_port(text) == port


@pytest.mark.parametrize(
    ("files", "language"),
    [
        ({"deno.json": "{}", "index.html": ""}, "Deno"),
        ({"composer.json": "{}"} | package("vite", build="vite build"), "PHP"),
        ({"public/index.html": "", "config.ru": ""} | package(start="node watch.js"), "Ruby"),
        ({"Gemfile": "", "Procfile": "web: bundle exec puma"}, "Ruby"),
        ({"shop.csproj": ""}, ".NET"),
    ],
)
def test_unbuilt_language_is_named_with_procfile_lines(tmp_path: Path, files: dict[str, str], language: str) -> None:
    directory = write_files(tmp_path / "shop", files)
    with pytest.raises(InvalidArgument, match=f"this is a {language} application") as caught:
        detect_app_definition(directory, "")
    assert "\n      packages: " in caught.value.problems[0].hint
    with pytest.raises(InvalidArgument, match=f"{language} application.*Dockerfile cannot be used"):
        detect_app_definition(write_files(directory, {"Dockerfile": ""}), NO_DOCKER)


@pytest.mark.parametrize(
    ("files", "line", "expected"),
    [
        ({"Gemfile": ""} | package(), "bin/rails server", True),
        ({"Gemfile": "", "run.sh": "exec puma"} | package(), "./run.sh", True),
        ({"pom.xml": ""}, "./start", True),
        ({"Cargo.toml": "", "requirements.txt": ""}, "gunicorn app:app", False),
        ({"Cargo.toml": "", "server": "\x7fELF" + "\0" * 20}, "./server", False),
        ({"Gemfile": "", "Procfile": "build: bundle install"}, "bundle exec puma", False),
        ({"Gemfile": "", "Procfile": "packages: ruby"}, "ruby app.rb", False),
        ({"Gemfile": ""}, "swarmctl static _site", False),
    ],
)
def test_procfile_needs_other_language_only_when_nothing_prepares_its_commands(
    tmp_path: Path, files: dict[str, str], line: str, expected: bool
) -> None:
    assert needs_other_language(write_files(tmp_path, files), {"web": line}) is expected


def test_procfile_lines_run_in_image_of_dockerfile_when_language_is_not_built(tmp_path: Path) -> None:
    files = {"Gemfile": "", "Dockerfile": "FROM a\nEXPOSE 3000", "Procfile": "web: puma\nworker: sidekiq -c $COUNT"}
    found = detect_app_definition(write_files(tmp_path, files), "")
    text = render_stack_file("shop", found.programs, {}, found.container_port, deployed=None)
    file = parse_stack_files([(str(tmp_path / found.file), text)], "", {}, reader=LOCAL_FILES)
    commands = [(each.task.driver, each.task.container.command) for each in file.services]
    assert commands == [("docker", ()), ("docker", ("sh", "-c", "sidekiq -c $COUNT"))]


@pytest.mark.parametrize(
    ("files", "line"),
    [
        ({"bot.py": ""}, "python3 bot.py"),
        ({"main.py": "import discord\nclient.run(TOKEN)", "cogs.py": "import discord"}, "python3 main.py"),
        (package("discord.js") | {"index.js": ""}, "node index.js"),
        (package("telegraf", start="node src"), "npm start"),
    ],
)
def test_bot_is_detected_as_worker(tmp_path: Path, files: dict[str, str], line: str) -> None:
    assert detect_app_definition(write_files(tmp_path, files), NO_DOCKER).programs == {"worker": line}
    assert extract_shell_line(find_procfile_command(tmp_path, "worker")) == line
    assert find_procfile_command(tmp_path, "web") == ()


@pytest.mark.parametrize(
    ("files", "line"),
    [
        ({"app.py": "serve(os.environ['PORT'])"}, "python3 app.py"),
        (package(start="node server.js"), "npm start"),
        (package("vite", build="vite build"), "swarmctl static dist --spa"),
    ],
)
def test_bot_script_does_not_replace_web_application(tmp_path: Path, files: dict[str, str], line: str) -> None:
    write_files(tmp_path, files | {"notify.py": "import telegram\nasyncio.run(send())"})
    with pytest.raises(InvalidArgument, match="several ways to start") as caught:
        detect_app_definition(tmp_path, NO_DOCKER)
    assert f"web: {line}" in caught.value.problems[0].hint


def test_workspace_member_starts_in_its_directory_unless_it_has_own_lock_file(tmp_path: Path) -> None:
    member = write_files(tmp_path, WORKSPACE) / "apps/web"
    assert find_procfile_command(member, "web")[-1] == "cd apps/web\nnpm start"
    assert find_procfile_command(tmp_path / "apps/old", "web")[-1] == "npm start"
    assert find_procfile_command(write_files(member, {"yarn.lock": ""}), "web")[-1] == "npm start"


def test_package_inside_go_module_gets_no_hint_to_create_a_module(tmp_path: Path) -> None:
    write_files(tmp_path, {"go.mod": "module shop", "cmd/main.go": MAIN})
    with pytest.raises(InvalidArgument) as caught:
        detect_app_definition(tmp_path / "cmd", NO_DOCKER)
    assert "go mod init" not in f"{caught.value} {caught.value.problems}"


@pytest.mark.parametrize("path", ["dummy-data/cloud/status.php", "src/api-mocks/a.rb", "scripts/icons.py"])
def test_built_site_is_certain_when_other_code_is_sample_data_or_a_tool(tmp_path: Path, path: str) -> None:
    (found,) = list_start_commands(write_files(tmp_path, {path: ""} | package("vite", build="vite build")))
    assert (found.line, found.is_certain) == ("swarmctl static dist --spa", True)
