"""Takes a Django application from its source to a site with a database, with only the command that `deploy` prints."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.features.databases.records import Engine
from tests.process.applications.test_django_example import WHEELS
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.manual import Shell
from tests.support.nodes.swarm import Swarm
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.paths import ROOT
from tests.support.running import run_async
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.python_trees import INTERPRETER, NATIVE_ARCH, full_version

pytestmark = [pytest.mark.netns, pytest.mark.timeout(900)]
SETTINGS = """
from urllib.parse import urlsplit

SECRET_KEY = os.environ.get("SECRET_KEY", "insecure")
DEBUG = os.environ.get("DEBUG", "True") == "True"
if os.environ.get("DATABASE_URL"):
    url = urlsplit(os.environ["DATABASE_URL"])
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "USER": url.username,
                             "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}}
else:
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}
"""


def test_deploy_setup_gives_django_application_its_database(tmp_path: Path) -> None:
    if reason := (
        ("" if INTERPRETER is not None and WHEELS.is_dir() else "run `make test-deps` for Python and Django's wheels")
        or unavailable_reason()
        or run_async(sandbox.unavailable_reason())
    ):
        pytest.skip(reason)
    download_runtime(Engine.POSTGRES, 18)
    app, interpreters = tmp_path / "notes", tmp_path / "interpreters"
    shutil.copytree(ROOT / "examples/django", app, ignore=shutil.ignore_patterns("stack.yaml"))
    settings = app / "mysite/settings.py"
    settings.write_text(re.sub(r"(?m)^(DATABASES|SECRET_KEY) = .*", "", settings.read_text()) + SETTINGS)
    shutil.copytree(INTERPRETER, interpreters / f"cpython-{full_version()}-linux-{NATIVE_ARCH}-gnu", symlinks=True)
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        environment = {
            "SWARM_SOCKET": node.start().control_socket,
            "XDG_CACHE_HOME": str(tmp_path / "cache"),
            "UV_PYTHON_INSTALL_DIR": str(interpreters),
            "UV_PYTHON_DOWNLOADS": "never",
            "UV_OFFLINE": "1",
            "UV_FIND_LINKS": str(WHEELS),
        }

        def follow_printed_commands() -> None:
            shell = Shell(tmp_path, environment)
            try:
                check_setup(shell, app)
            finally:
                shell.close()

        in_network(hosts.namespace(0), follow_printed_commands)


def check_setup(shell: Shell, app: Path) -> None:
    log = app.parent / "commands.log"
    log.touch()

    def run(command: str) -> str:
        code, printed = shell.run(f"cd {app}; {command} </dev/null")
        assert code == 0, printed
        log.write_text(f"{log.read_text()}$ {command}\n{printed}")
        return printed

    def read_page(printed: str) -> str:
        found = re.search(r"available at (http://[0-9.:]+)", printed)
        assert found, printed
        return run(f"curl -s {found[1]}")

    listed = run("! swarmctl deploy --timeout 20s")
    assert "swarmctl db create notes_db --attach notes" in listed
    assert "creating database" not in listed
    assert listed.split()[-5:] == ["swarmctl", "deploy", "--setup", "--timeout", "20s"]
    assert "<h1>Notes" in read_page(run("swarmctl deploy --setup"))
    assert "PERSISTENT_PATHS" not in run("swarmctl env ls notes")
    run("swarmctl run notes -- python manage.py add_note 'Buy oat milk'")
    run("sed -i 's/<h1>Notes/<h1>My notes/' notes/templates/notes/index.html")
    redeployed = run("swarmctl deploy")
    assert "needs" not in redeployed
    assert re.search(r"(?s)My notes.*Buy oat milk", read_page(redeployed))

    preview = run("swarmctl deploy --setup --name notes-pr --ttl 1h")
    assert "creating database notes-pr_db" in preview
    assert "Buy oat milk" not in read_page(preview)

    assert "its variables are retained" in run("swarmctl stack rm notes")
    restored = run("swarmctl deploy --setup")
    assert "encrypted with an earlier" not in restored
    assert "Buy oat milk" in read_page(restored)
