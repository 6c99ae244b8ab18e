"""Tests that Python projects of each kind get a relocatable interpreter with their packages, using the real uv."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.features.applications.builders.packaging import build_app_files, prepare_toolchains
from swarmbus.features.applications.builders.python import version_choice
from swarmbus.features.applications.builders.python.toolchain import prepare_python
from swarmbus.features.applications.builders.source_files import list_application_files
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.packages.build_cache import walk_files
from swarmbus.operations.packages.interpreters import ensure_interpreter
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from swarmbus.operations.packages.uv import find_uv
from tests.support.third_party.python_trees import (
    FOREIGN_ARCH,
    INTERPRETER,
    NATIVE_ARCH,
    full_version,
    uv_environment,
    write_project,
    write_source_archive,
    write_wheel,
)

pytestmark = pytest.mark.skipif(
    not find_uv() or not INTERPRETER, reason="needs uv and an interpreter in a directory of its own"
)
VERSION = f"{sys.version_info[0]}.{sys.version_info[1]}"
ABI = f"cp{VERSION.replace('.', '')}-cp{VERSION.replace('.', '')}"
NATIVE = TargetArchitectures({NATIVE_ARCH: ("n1",)})
BOTH = TargetArchitectures({NATIVE_ARCH: ("n1",), FOREIGN_ARCH: ("n4", "n5")}, ("shop_web",))


@pytest.fixture(scope="module")
def shared_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """uv's interpreters and swarmbus's cache. The path is long, because scripts then get a different shebang."""
    top = tmp_path_factory.mktemp("python")
    directory = top / ("far/" * 40)
    directory.mkdir(parents=True)
    yield uv_environment(directory)
    shutil.rmtree(top)


@pytest.fixture
def app(tmp_path: Path, shared_environment: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Path:
    """An application's directory. uv works offline, and finds packages in the sibling directory ``wheels``."""
    for name, value in (shared_environment | {"UV_FIND_LINKS": str(tmp_path / "wheels")}).items():
        monkeypatch.setenv(name, value)
    (tmp_path / "wheels").mkdir()
    write_wheel(tmp_path, "greet", "hello")
    return write(tmp_path / "app", {"app.py": ""})


def write(directory: Path, files: Mapping[str, str]) -> Path:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    return directory


def create_request(app: Path, architectures: TargetArchitectures = NATIVE, **fields: Any) -> BuildRequest:
    return BuildRequest(
        directory=app,
        files=list_application_files(app),
        cache=Path(os.environ["XDG_CACHE_HOME"]),
        clock=SystemClock(),
        choose_architectures=lambda: architectures,
        report=print,
        **fields,
    )


def read_patch_version() -> str:
    return ensure_interpreter(VERSION, retries=3).target.full_version


def prepare(app: Path, architectures: TargetArchitectures = NATIVE, **fields: Any) -> Toolchain:
    """Return an application's toolchain, and check that its directory is unchanged."""
    before = sorted(walk_files(app))
    toolchain = prepare_python(create_request(app, architectures, **fields))
    assert sorted(walk_files(app)) == before
    assert toolchain is not None
    return toolchain


def build_tree(app: Path, architectures: TargetArchitectures = NATIVE, **fields: Any) -> Path:
    return prepare(app, architectures, **fields).runtimes[NATIVE_ARCH][0]


def run(tree: Path, line: str, app: Path | None = None) -> str:
    env = {"PATH": f"{tree}/bin:/usr/bin:/bin", "PYTHONDONTWRITEBYTECODE": "1"}
    env |= {"SWARMBUS_APP_DIR": str(app)} if app else {}
    done = subprocess.run(("sh", "-ec", line), env=env, cwd="/", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return " ".join(done.stdout.split())


def run_uv_in(directory: Path, *args: str) -> None:
    subprocess.run((find_uv(), *args, "--quiet"), cwd=directory, check=True)


def commit_all(directory: Path) -> None:
    for args in (("init", "-q"), ("add", "."), ("-c", "user.name=a", "-c", "user.email=a@b", "commit", "-qm", "a")):
        subprocess.run(("git", *args), cwd=directory, check=True)


def test_bundled_python_is_relocatable_and_cached(app: Path) -> None:
    write(app, {"requirements.txt": "-r more/base.txt\n", "more/base.txt": "-r ../requirements.txt\ngreet==1.0\n"})
    write(app, {".flaskenv": "FLASK_APP=shop.py\nFLASK_DEBUG=1\n"})
    (app / ".python-version").write_text(f"{VERSION}\r\n", encoding="utf-16")
    toolchain = prepare(app)
    assert toolchain.summary == f"1 package from requirements.txt, Python {read_patch_version()} (from .python-version)"
    tree = toolchain.runtimes[NATIVE_ARCH][0]
    assert toolchain.task_env.keys() == {"PYTHONTZPATH", "FLASK_APP"}
    assert toolchain.task_env["FLASK_APP"] == "shop.py"
    assert "/usr/share/zoneinfo" in toolchain.task_env["PYTHONTZPATH"].split(":")
    assert build_tree(app) == tree
    moved = Path(shutil.move(tree, app.parent / "elsewhere"))
    assert run(moved, "greet") == "hello"
    compiled = next(moved.rglob("greet*.pyc"))
    assert compiled.read_bytes()[4:8] == b"\x01\x00\x00\x00", "bytecode must not depend on file timestamps"
    assert not [each for each in moved.glob("lib/*/site-packages/*/*") if bytes(app.parent) in each.read_bytes()]
    run_uv_in(app, "pip", "compile", "requirements.txt", "-o", "pylock.toml")
    assert prepare(app).summary.startswith("1 package from pylock.toml")


def test_rebuilt_local_wheel_is_installed(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("UV_FIND_LINKS")
    write(app, {"requirements.txt": "--no-index\n--find-links wheels\nown==1.0\n", "wheels/README": ""})
    for message in ("old", "new"):
        write_wheel(app, "own", message)
        assert run(build_tree(app), "own") == message


def test_unavailable_python_version_is_replaced_by_closest_patch_release_or_rejected(app: Path) -> None:
    write(app, {"requirements.txt": "greet==1.0\n", "runtime.txt": f"python-{VERSION}.99\n"})
    assert prepare(app).warnings == (
        f"runtime.txt specifies Python {VERSION}.99, which uv cannot install; using {full_version()}",
    )
    write(app, {"pyproject.toml": '[project]\nrequires-python = ">=3.99"\n'})
    with pytest.raises(InvalidArgument, match=r"runtime\.txt: .* but the project requires Python >=3\.99"):
        prepare(app)
    write(app, {"runtime.txt": "python-2.7.18\n"})
    with pytest.raises(InvalidArgument, match="must specify Python 3"):
        prepare(app)
    write(app, {".python-version": "3.9\n"})
    with pytest.raises(FailedPrecondition, match=r"cannot install Python 3\.9, which \.python-version specifies"):
        prepare(app)


def test_deploy_selects_newest_python_version_that_pinned_wheels_support(
    app: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    major, minor, patch = full_version().split(".")
    monkeypatch.setattr(version_choice, "DEFAULT_MINOR", int(minor) + 1)
    write_wheel(app.parent, "fast", "fast", f"{ABI}-manylinux_2_28_{NATIVE_ARCH}")
    write_wheel(app.parent, "recent", "recent", metadata=f"Requires-Python: >={major}.{minor}.{patch}\n")
    write_wheel(app.parent, "gunicorn", "served")
    write(app, {"requirements.txt": "fast==1.0\nrecent==1.0\n"})
    toolchain = prepare(app, start_commands=["cd site && gunicorn app:app"])
    assert f"Python {read_patch_version()} (the newest that fast 1.0 supports; use .python-version" in toolchain.summary
    assert run(toolchain.runtimes[NATIVE_ARCH][0], "fast; recent; gunicorn") == "fast recent served"


def test_wheels_are_selected_for_each_architecture_and_glibc(app: Path) -> None:
    write_wheel(app.parent, "greet", "goodbye", f"{ABI}-manylinux_2_34_{FOREIGN_ARCH}")
    write_wheel(app.parent, "modern", "modern", f"py3-none-manylinux_2_34_{NATIVE_ARCH}.manylinux_2_34_{FOREIGN_ARCH}")
    write(app, {"requirements.txt": "greet==1.0\nmodern==1.0\n", ".python-version": VERSION})
    with pytest.raises(FailedPrecondition) as caught:
        prepare(app, BOTH._replace(glibc={NATIVE_ARCH: 36, FOREIGN_ARCH: 31}))
    assert str(caught.value) == f"modern 1.0 has no wheel for Python {VERSION} on {FOREIGN_ARCH} (n4, n5)"
    assert f"for shop_web with the placement constraint node.platform.arch!={FOREIGN_ARCH}" in caught.value.__notes__[1]
    runtimes = prepare(app, BOTH._replace(glibc={NATIVE_ARCH: 36, FOREIGN_ARCH: 35})).runtimes
    (native,), (foreign,) = runtimes[NATIVE_ARCH], runtimes[FOREIGN_ARCH]
    assert run(native, "greet; modern") == "hello modern"
    assert "goodbye" in next(foreign.rglob("greet.py")).read_text()
    assert read_binary_platform(native / "bin/python") != read_binary_platform(foreign / "bin/python")
    assert list(foreign.rglob("greet*.pyc")), "the local interpreter must have compiled the bytecode"


def test_architecture_without_python_build_is_reported(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(app, {"known.json": "{}", "requirements.txt": "greet==1.0\n", ".python-version": VERSION})
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", str(app / "known.json"))
    nodes = {"riscv64": tuple(f"n{number}" for number in range(7)), NATIVE_ARCH: ("n9",)}
    with pytest.raises(FailedPrecondition) as caught:
        prepare(app, TargetArchitectures(nodes, ("web", "mail")))
    assert f"{full_version()} cannot be installed for riscv64 (n0, n1, n2, n3, n4, and 2 more): uv" in str(caught.value)
    assert "exclude these nodes for web, mail" in caught.value.__notes__[1]


def test_source_and_git_packages_are_built_without_environment_variables_of_deploying_user(
    app: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DEPLOYER_TOKEN", "made-up-token")
    monkeypatch.delenv("UV_OFFLINE")
    write_source_archive(app.parent, "pure", "pure")
    write_source_archive(app.parent, "native", "native", f"{ABI}-linux_{NATIVE_ARCH}")
    repository = app.parent / "repository"
    lines = f"--no-index\npure==1.0\nnative==1.0\n-e git+{repository.as_uri()}#egg=branch\n"
    write(app, {"requirements.txt": lines, ".python-version": VERSION})
    for message in ("first", "second"):
        commit_all(write_project(repository, "branch", message))
        tree = build_tree(app)
        assert run(tree, "pure; native; branch") == f"pure native {message}"
    assert not [each for each in tree.glob("lib/*/site-packages/*/METADATA") if "made-up" in each.read_text()]
    with pytest.raises(FailedPrecondition) as caught:
        prepare(app, BOTH)
    assert str(caught.value) == (
        f"native 1.0 has no wheel for Python {VERSION} on {FOREIGN_ARCH} (n4, n5), and this computer cannot compile it "
        "for that platform"
    )
    with pytest.raises(FailedPrecondition, match=r"native 1\.0 .* needs glibc 2\.\d+, but a node has 2\.3\n"):
        prepare(app, NATIVE._replace(glibc={NATIVE_ARCH: 3}))


def test_all_unusable_packages_are_reported_together(app: Path) -> None:
    write_wheel(app.parent, "windows", "", f"{ABI}-win_amd64")
    write_wheel(app.parent, "future", "", metadata="Requires-Python: >=3.99\n")
    write_wheel(app.parent, "altered", "")
    write_wheel(app.parent, "invalid", "", metadata="Requires-Dist: pytz (>=2011k)\n")
    write_source_archive(app.parent, "failing", "", "broken")
    lines = [
        "nosuch==1.0",
        "invalid==1.0",
        "greet==9.0",
        "windows",
        "future==1.0",
        "failing==1.0",
        "altered==1.0 --hash=sha256:" + "0" * 64,
    ]
    write(app, {"requirements.txt": "\n".join(("--no-index", *lines)), ".python-version": VERSION})
    with pytest.raises(FailedPrecondition) as caught:
        prepare(app)
    for expected in (
        "invalid 1.0 has invalid metadata",
        "nosuch is not in the package index",
        "greet 9.0 is not in the package index",
        f"windows 1.0 has no wheel for Python {VERSION} on {NATIVE_ARCH} (n1)",
        "future 1.0 requires Python >=3.99",
        "building it from source failed",
        "missing.h: No such file",
        "altered",
    ):
        assert expected in str(caught.value)


@pytest.mark.parametrize("kind", ["uv.lock", "pyproject.toml", "requirements.txt"])
def test_src_layout_project_is_imported_from_application_files(app: Path, kind: str) -> None:
    write(write_project(app, "shop", "one", dependencies=("greet",)), {".python-version": VERSION})
    if kind == "uv.lock":
        write(app, {"uv.toml": "no-index = true\n"})
        run_uv_in(app, "lock")
    elif kind == "requirements.txt":
        write(app, {kind: "-e .\n"})
    toolchain = prepare(app)
    assert toolchain.summary.startswith(f"2 packages from {kind}")
    tree = toolchain.runtimes[NATIVE_ARCH][0]
    assert run(tree, "shop; greet", app) == "one hello"
    write_project(app, "shop", "two", dependencies=("greet",))
    assert build_tree(app) == tree, "a change to the application's code must not upload its packages again"
    assert run(tree, "shop", app) == "two"


def test_uv_workspace_member_is_bundled_with_latest_code_of_sibling_packages(app: Path) -> None:
    write(app, {"pyproject.toml": '[tool.uv]\nno-index = true\n[tool.uv.workspace]\nmembers = ["packages/*"]\n'})
    write_project(app / "packages/library", "library", "one")
    web = '[project]\nname = "web"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["library", "greet"]\n'
    member = write(app / "packages/web", {"pyproject.toml": web + "[tool.uv.sources]\nlibrary = {workspace = true}\n"})
    write(app, {".python-version": VERSION})
    run_uv_in(app, "lock")
    assert run(build_tree(member), "library; greet") == "one hello"
    assert run(build_tree(app), "library; greet", app) == "one hello"
    write_project(app / "packages/library", "library", "two")
    assert run(build_tree(member), "library") == "two"
    assert not list(app.rglob("build.log"))


class PrivateIndexHandler(SimpleHTTPRequestHandler):
    def send_head(self) -> Any:
        if self.headers["Authorization"] == f"Basic {base64.b64encode(b'ci:sesame').decode()}":
            return super().send_head()
        self.send_error(401)
        return None

    def log_message(self, *_: Any) -> None:
        """Keep requests out of the test's output."""


@pytest.fixture
def private_index(app: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, str]]:
    """The URL of an index that needs a password and has the package ``inhouse``, and the digest of that package."""
    monkeypatch.delenv("UV_OFFLINE")
    monkeypatch.delenv("UV_FIND_LINKS")
    monkeypatch.setenv("UV_DEFAULT_INDEX", (app.parent / "wheels").as_uri())
    write_wheel(app.parent, "inhouse", "private")
    (project := app.parent / "index/inhouse").mkdir(parents=True)
    wheel = Path(shutil.move(app.parent / "wheels/inhouse-1.0-py3-none-any.whl", project))
    write(app, {".python-version": VERSION})
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(PrivateIndexHandler, directory=str(project.parent))) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield f"http://127.0.0.1:{server.server_port}/", f"sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}"
        server.shutdown()


def test_uv_lock_uses_private_index_and_is_rejected_when_stale(
    app: Path, private_index: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UV_INDEX_OWN_USERNAME", "ci")
    monkeypatch.setenv("UV_INDEX_OWN_PASSWORD", "sesame")
    settings = (
        f'[[tool.uv.index]]\nname = "own"\nurl = "{private_index[0]}"\nexplicit = true\n'
        '[tool.uv.sources]\ninhouse = {index = "own"}\n[project]\nname = "shop"\nversion = "1"\n'
    )
    write(app, {"pyproject.toml": settings + 'dependencies = ["inhouse"]\n'})
    run_uv_in(app, "lock")
    run_uv_in(app, "cache", "clean", "inhouse")
    assert run(build_tree(app), "inhouse") == "private"
    newer = settings.replace('version = "1"', 'version = "2"')
    lock = (app / "uv.lock").read_bytes()
    write(app, {"pyproject.toml": newer + 'dependencies = ["inhouse"]\n'})
    assert run(build_tree(app), "inhouse") == "private"
    assert (app / "uv.lock").read_bytes() == lock
    write(app, {"pyproject.toml": newer + "dependencies = []\n"})
    with pytest.raises(InvalidArgument, match=r"uv\.lock: is out of date"):
        prepare(app)
    for requirement in ("inhouse>=1.0", "inhouse==2.0"):
        write(app, {"pyproject.toml": settings + f'dependencies = ["{requirement}"]\n'})
        with pytest.raises(InvalidArgument, match=r"uv\.lock: is out of date.*run `uv lock`"):
            prepare(app)


def test_wheel_replaced_in_private_index_is_installed(app: Path, private_index: tuple[str, str]) -> None:
    write(app, {"requirements.txt": f"--extra-index-url {private_index[0].replace('//', '//ci:sesame@')}\ninhouse\n"})
    assert run(build_tree(app), "inhouse") == "private"
    write_wheel(app.parent, "inhouse", "replaced")
    wheel = next((app.parent / "index").rglob("*.whl"))
    modified = wheel.stat().st_mtime + 60
    os.utime((app.parent / "wheels" / wheel.name).replace(wheel), (modified, modified))
    assert run(build_tree(app), "inhouse") == "replaced"


def test_poetry_and_pipenv_locks_use_private_index_and_verify_hashes(
    app: Path, private_index: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    url, digest = private_index
    monkeypatch.setenv("POETRY_HTTP_BASIC_OWN_USERNAME", "ci")
    monkeypatch.setenv("POETRY_HTTP_BASIC_OWN_PASSWORD", "sesame")

    def write_pipenv_lock(expected: str) -> None:
        source = {"name": "own", "url": url.replace("//", "//ci:${POETRY_HTTP_BASIC_OWN_PASSWORD}@")}
        package = {"version": "==1.0", "index": "own", "hashes": [expected]}
        write(app, {"Pipfile.lock": json.dumps({"_meta": {"sources": [source]}, "default": {"inhouse": package}})})

    write_pipenv_lock("sha256:" + "0" * 64)
    with pytest.raises(FailedPrecondition, match=r"inhouse 1\.0 has no file .* matches the hashes in Pipfile\.lock"):
        prepare(app)
    write_pipenv_lock(digest)
    assert run(build_tree(app), "inhouse") == "private"
    lock = (
        f'[[package]]\nname = "inhouse"\nversion = "1.0"\nfiles = [{{file = "a", hash = "{digest}"}}]\n'
        f'source = {{type = "legacy", url = "{url}", reference = "own"}}\n'
    )
    write(app, {"pyproject.toml": '[tool.poetry.dependencies]\ninhouse = "^1"\n', "poetry.lock": lock})
    toolchain = prepare(app)
    assert toolchain.summary.startswith("1 package from poetry.lock")
    tree = toolchain.runtimes[NATIVE_ARCH][0]
    assert run(tree, "inhouse") == "private"
    assert not [each for each in tree.glob("lib/*/site-packages/*/*") if b"sesame" in each.read_bytes()]


def test_collectstatic_runs_after_build_command_with_bundled_packages(app: Path) -> None:
    write_wheel(app.parent, "django", "")
    manage = "import django, greet, sys\nprint(sys.argv[1], file=open('../log', 'a'))\n"
    write(app, {"requirements.txt": "django==1.0\ngreet==1.0\n", ".python-version": VERSION, "site/manage.py": manage})
    write(app / "site/django", {"__init__.py": "", "core/management/base.py": "class BaseCommand: execute = None"})
    for env, expected in (({}, "hello\ncollectstatic\n"), ({"DISABLE_COLLECTSTATIC": "1"}, "hello\n")):
        request = create_request(app, command="greet > log", env=env)
        directory, files = build_app_files(request, prepare_toolchains(request))
        assert "log" in files
        assert (directory / "log").read_text() == expected


@pytest.mark.parametrize("is_locked", [False, True])
def test_extras_and_groups_of_nested_project_are_selected_by_need_or_by_variable(app: Path, is_locked: bool) -> None:
    write_wheel(app.parent, "pg8000", "driver")
    write_wheel(app.parent, "other", "other")
    project = (
        f'[project]\nname = "shop"\nversion = "1"\nrequires-python = "=={VERSION}.*"\ndependencies = ["greet"]\n'
        '[project.optional-dependencies]\npg = ["pg8000"]\n[dependency-groups]\nprod = ["other"]\n'
    )
    write(app, {"api/pyproject.toml": project})
    if is_locked:
        run_uv_in(app / "api", "lock")
    lines = ["cd api && python app.py"]
    toolchain = prepare(app, start_commands=lines, env={"DATABASE_URL": "postgresql://host/app"})
    assert run(toolchain.runtimes[NATIVE_ARCH][0], "greet; pg8000; ! command -v other") == "hello driver"
    assert "swarmctl env set APP PYTHON_EXTRAS=pg,prod" in toolchain.warnings[-1]
    assert (
        run(build_tree(app, start_commands=lines, env={"PYTHON_EXTRAS": "prod"}), "other; ! command -v pg8000")
        == "other"
    )


def test_dependencies_of_served_subproject_are_added(app: Path) -> None:
    write_wheel(app.parent, "other", "other")
    write(app, {"requirements.txt": "greet==1.0\n", "api/pyproject.toml": '[project]\ndependencies = ["other"]\n'})
    assert run(build_tree(app, start_commands=["serve api.main:app"]), "greet; other") == "hello other"


def test_old_source_package_is_built_with_old_setuptools(app: Path) -> None:
    write_wheel(app.parent, "setuptools", "")
    with ZipFile(app.parent / "wheels/setuptools-99-py3-none-any.whl", "w") as wheel:
        wheel.writestr("setuptools.py", "")
        wheel.writestr("setuptools-99.dist-info/METADATA", "Metadata-Version: 2.1\nName: setuptools\nVersion: 99\n")
        wheel.writestr("setuptools-99.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr("setuptools-99.dist-info/RECORD", "")
    project = write_project(app.parent / "old", "old", "built")
    settings, backend = ((project / name).read_text() for name in ("pyproject.toml", "backend.py"))
    write(project, {"pyproject.toml": settings.replace("requires = []", 'requires = ["setuptools"]')})
    write(project, {"backend.py": f"from setuptools import main\n{backend}"})
    write(app, {"requirements.txt": "../old\n", ".python-version": VERSION})
    assert run(build_tree(app), "old") == "built"


def test_psycopg2_that_cannot_be_compiled_is_replaced_by_binary_package(app: Path) -> None:
    write_source_archive(app.parent, "psycopg2", "", "broken")
    write_wheel(app.parent, "psycopg2_binary", "binary")
    write(app, {"requirements.txt": "psycopg2==1.0\n", ".python-version": VERSION})
    assert run(build_tree(app), "psycopg2_binary") == "binary"


def test_python_version_variable_overrides_files_unless_it_is_unusable(app: Path) -> None:
    write(app, {"requirements.txt": "greet==1.0\n", ".python-version": "3.9"})
    assert (
        f"Python {read_patch_version()} (the closest to"
        in prepare(app, env={"PYTHON_VERSION": f"{VERSION}.99"}).summary
    )
    write(app, {".python-version": VERSION})
    assert prepare(app, env={"PYTHON_VERSION": "3.9"}).warnings == (
        "PYTHON_VERSION is ignored, because '3.9' cannot be installed",
    )


def test_error_suggests_python_version_that_has_wheels(app: Path) -> None:
    write_wheel(app.parent, "old", "", f"cp39-cp39-manylinux_2_28_{NATIVE_ARCH}")
    write(app, {"requirements.txt": "old==1.0\n", ".python-version": VERSION})
    with pytest.raises(FailedPrecondition, match=r"swarmctl env set APP PYTHON_VERSION=3\.9`"):
        prepare(app)


def test_variable_adds_replaces_and_omits_packages(app: Path) -> None:
    write_wheel(app.parent, "extra", "added", metadata="Requires-Dist: greet\n")
    write(app, {".python-version": VERSION})
    assert run(build_tree(app, env={"PYTHON_PACKAGE_CHANGES": "extra"}), "extra; greet") == "added hello"
    write(app, {"requirements.txt": '"greet==0.5"\nabsent\n'})
    with pytest.raises(FailedPrecondition) as caught:
        prepare(app, env={"PYTHON_PACKAGE_CHANGES": "extra"})
    changes = caught.value.__notes__[-1].split("'")[1]
    assert sorted(changes.split()) == ["-absent", "extra", "greet>0"]
    assert run(build_tree(app, env={"PYTHON_PACKAGE_CHANGES": changes}), "extra; greet") == "added hello"


@pytest.mark.parametrize(
    ("name", "content"),
    [("uv.lock", ""), ("uv.lock", "<<<"), ("uv.lock", "version = 99"), ("poetry.lock", "#"), ("Pipfile.lock", "{}")],
)
def test_variable_allows_outdated_or_unreadable_lock_file(app: Path, name: str, content: str) -> None:
    project = '[project]\nname = "shop"\nversion = "1"\n'
    write(app, {"pyproject.toml": project, ".python-version": VERSION})
    write(app, {name: content}) if content else run_uv_in(app, "lock")
    write(app, {"pyproject.toml": project + 'dependencies = ["greet"]\n', "Pipfile": '[packages]\ngreet = "*"\n'})
    lock = (app / name).read_bytes()
    with pytest.raises(InvalidArgument, match="swarmctl env set APP DISABLE_FROZEN_LOCKFILE=1`"):
        prepare(app)
    assert run(build_tree(app, env={"DISABLE_FROZEN_LOCKFILE": "1"}), "greet") == "hello"
    assert (app / name).read_bytes() == lock


def test_conflicting_pin_leads_to_command_that_replaces_it(app: Path) -> None:
    write_wheel(app.parent, "extra", "added", metadata="Requires-Dist: greet<2\n")
    with (
        ZipFile(app.parent / "wheels/greet-1.0-py3-none-any.whl") as old,
        ZipFile(app.parent / "wheels/greet-2.0-py3-none-any.whl", "w") as new,
    ):
        for name in old.namelist():
            new.writestr(name.replace("1.0", "2.0"), old.read(name).replace(b"n: 1.0\n", b"n: 2.0\n"))
    write(app, {"requirements.txt": "extra==1.0\ngreet==2.0\n", ".python-version": VERSION})
    with pytest.raises(FailedPrecondition, match="PYTHON_PACKAGE_CHANGES='greet>0'`"):
        prepare(app)
    assert any(build_tree(app, env={"PYTHON_PACKAGE_CHANGES": "greet>0"}).rglob("greet-1.0.dist-info"))


def test_setuptools_is_added_when_pkg_resources_is_imported(app: Path) -> None:
    write_wheel(app.parent, "setuptools", "added")
    write(app, {"requirements.txt": "greet==1.0\n", ".python-version": VERSION, "app.py": "import pkg_resources\n"})
    assert run(build_tree(app), "setuptools") == "added"


def test_missing_uv_is_reported(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(app, {"requirements.txt": "greet==1.0\n"})
    monkeypatch.setenv("PATH", str(app))
    monkeypatch.setattr(sys, "executable", str(app / "python"))
    monkeypatch.setenv("SWARMBUS_PACKAGE_CACHE", str(app.parent / "empty"))
    monkeypatch.setenv("SWARMBUS_CONDA_MIRROR", (app.parent / "empty").as_uri())
    with pytest.raises(UnsuitableHost, match="uv is not installed, and cannot be downloaded"):
        prepare(app)
