"""Tests that build commands run once for each set of inputs, in isolation from the deployer's files and variables."""

from __future__ import annotations

import ctypes
import errno
import os
import subprocess
import sys
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from swarmbus.client.build import service_spec
from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.features.applications.builders.packaging import (
    PLACEHOLDER,
    build_app_files,
    mask_variables,
    select_build_variables,
)
from swarmbus.features.applications.builders.source_files import list_application_files, list_build_only_files
from swarmbus.features.applications.builders.toolchain import BuildCommand, BuildRequest, Toolchain
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.packages.build_cache import IN_USE_S, UNUSED_S, get_or_build_directory
from swarmbus.operations.packages.uv import run_uv
from tests.support.inputs.source_apps import write_files


@pytest.fixture
def app(tmp_path: Path) -> Path:
    (tmp_path / "app").mkdir()
    (tmp_path / "app/source").write_text("one")
    return tmp_path / "app"


def build(app: Path, command: str, *toolchains: Toolchain, **fields: Any) -> dict[str, str]:
    """Build an application, and return the files to upload."""
    request = BuildRequest(
        directory=app,
        files=list_application_files(app),
        build_only_files=list_build_only_files(app, include=(), secret_files=()),
        command=command,
        cache=app.parent / "cache",
        clock=SystemClock(),
        choose_architectures=lambda: TargetArchitectures({}),
        report=print,
        **fields,
    )
    directory, files = build_app_files(request, toolchains)
    return {name: (directory / name).read_text() for name in files}


def test_build_output_is_shipped_without_changing_source_directory(app: Path) -> None:
    (app / ".gitignore").write_text("dist\n")
    assert build(app, "mkdir dist; mv source dist/page; rm .gitignore") == {"dist/page": "one"}
    assert sorted(os.listdir(app)) == [".gitignore", "source"]


def test_build_sees_no_deployer_variables_or_secret_files(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DEPLOYER_TOKEN", "made-up")
    monkeypatch.setenv("HOME", str(app))
    for name in (".env", "prod.env"):
        (app / name).write_text("TOKEN=made-up")
    output = build(app, "{ env; cat .env prod.env ~/.env || true; } > seen", env={"OWN": "1"})["seen"]
    assert "OWN=1" in output
    assert "made-up" not in output


def test_build_reads_tracked_env_files_and_credentials_without_uploading_them(
    app: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(app.parent))
    (app.parent / ".netrc").write_text("login\n")
    for name, text in {".env.production": "API=1\n", ".env.local": "untracked\n", ".npmrc": "_auth=a\n"}.items():
        (app / name).write_text(text)
    subprocess.run("git init -q && git add .env.production", shell=True, cwd=app, check=True)
    command = "cat .env.* .npmrc ~/.netrc > source"
    assert build(app, command) == {"source": "API=1\n_auth=a\nlogin\n"}
    (app / ".env.production").write_text("API=2\n")
    assert build(app, command)["source"].startswith("API=2")


def test_copies_of_build_only_files_are_not_uploaded(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(write_files(app.parent, {".netrc": "password made-up"})))
    example = "KEY=change-this"
    write_files(app, {"public/secrets.json": '"made-up-1"', ".env": "KEY=made-up-2", "secrets.yml": "{}"})
    write_files(app, {".env.test": example, ".env.example": example})
    subprocess.run("git init -q && git add .", shell=True, cwd=app, check=True)
    command = (
        "cp -R public dist; cp .env ~/.netrc dist; mv .env dist/settings; cp .env.example dist; printf {} > dist/a"
    )
    uploaded = build(app, command)
    assert "made-up" not in "".join(uploaded.values())
    assert {".env.example", "dist/.env.example", "dist/a"} <= uploaded.keys()


@pytest.mark.parametrize("files", [{}, {".npmrc": "fund=false\n"}])
def test_registry_token_that_build_stores_in_npmrc_is_not_uploaded(app: Path, files: dict[str, str]) -> None:
    toolchain = Toolchain(summary="", host_env={"NPM_TOKEN": "made-up-token"})
    assert build(write_files(app, files), "echo //a/:_authToken=$NPM_TOKEN >> .npmrc", toolchain) == {"source": "one"}


def test_build_fails_when_its_output_contains_registry_token_of_deployer(app: Path) -> None:
    toolchain = Toolchain(summary="", host_env={"NPM_TOKEN": "made-up-token", "NPM_CONFIG_CACHE": "/some/cache"})
    with pytest.raises(FailedPrecondition, match=r"your variable NPM_TOKEN to bundle\.js"):
        build(app, "env > bundle.js", toolchain)
    assert not list((app.parent / "cache/builds").iterdir())
    assert build(app, "echo $NPM_CONFIG_CACHE > source", toolchain) == {"source": "/some/cache\n"}


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        (".npmrc", "//a/:_authToken=made-up"),
        (".yarnrc", '"//a/:_authToken" "made-up"'),
        (".yarnrc.yml", "npmAuthIdent: 'user:made-up'"),
        ("bunfig.toml", '[install]\nregistry = {url = "https://a", token = "made-up"}'),
        ("frontend/.npmrc", "registry=https://user:made-up@a/"),
    ],
)
def test_registry_settings_with_credentials_are_build_only(app: Path, name: str, text: str, is_tracked: bool) -> None:
    write_files(app, {name: text, "frontend/package.json": "{}"})
    subprocess.run(f"git init -q && git add {'.' if is_tracked else 'source'}", shell=True, cwd=app, check=True)
    assert sorted(build(app, f"grep -q made-up {name}")) == ["frontend/package.json", "source"]
    assert name in list_application_files(app, [name])


def test_empty_directory_of_build_is_uploaded(app: Path) -> None:
    assert "data/.keep" in build(app, "mkdir data")


def test_build_runs_again_only_when_an_input_changes(app: Path) -> None:
    log = app.parent / "runs"

    def count_runs(suffix: str = "", tool: str = "1", **fields: Any) -> int:
        build(app, f"echo >> {log}{suffix}", Toolchain(summary="", cache_key=tool), **fields)
        return len(log.read_text())

    assert [count_runs(), count_runs()] == [1, 1]
    assert [count_runs("; true"), count_runs(tool="2"), count_runs(env={"A": "1"})] == [2, 3, 4]
    (app / "source").write_text("two")
    assert count_runs() == 5
    (app / "source").chmod(0o755)
    assert count_runs() == 6
    (app / "source").rename(app / "renamed")
    assert [count_runs(), count_runs()] == [7, 7]


def test_custom_build_command_replaces_default_build_but_not_install_or_finish_commands(app: Path) -> None:
    install, default, finish = ((BuildCommand(f"echo {name} >> order"),) for name in ("install", "default", "finish"))
    skipped = BuildCommand("echo not needed; false", ignored_errors=("not needed",))
    toolchain = Toolchain(
        summary="",
        install_commands=install,
        build_commands=default,
        finish_commands=(skipped, *finish),
        discarded=("source",),
    )
    assert build(app, "", toolchain) == {"order": "install\ndefault\nfinish\n"}
    assert build(app, "echo own >> order", toolchain) == {"order": "install\nown\nfinish\n"}


@pytest.mark.parametrize("failure", ["exit 3", "(exit 3); true", "(exit 3) | cat"])
def test_failed_build_reports_output_and_is_not_cached(app: Path, failure: str) -> None:
    with pytest.raises(FailedPrecondition, match=r"exited with code 3:\n    no such module"):
        build(app, f"echo no such module >&2; {failure}")
    assert not list((app.parent / "cache/builds").iterdir())


def test_failed_build_shows_npm_error_instead_of_usage(app: Path) -> None:
    with pytest.raises(FailedPrecondition, match=r"code 1:\n    npm error Missing$"):
        build(app, "printf 'npm error %s\\n' Missing Usage: $(seq 50); exit 1")


def test_interrupted_deployment_stops_build_command(app: Path) -> None:
    canceled = Event()
    canceled.set()
    with pytest.raises(FailedPrecondition, match="was interrupted"):
        build(app, "sleep 1000", canceled=canceled)


def test_build_output_that_links_outside_is_rejected(app: Path) -> None:
    with pytest.raises(InvalidArgument, match="link: is a symlink that points outside"):
        build(app, 'ln -s "$PWD/source" link')


def test_build_environment_is_unchanged_when_volume_is_added() -> None:
    assert select_build_variables([], {"A": "1", "PERSISTENT_PATHS": "uploads"}, {}, attached=()) == {"A": "1"}


def test_build_environment_has_placeholders_instead_of_secret_values() -> None:
    env = {"A": "web", "B": "web", "DATABASE_URL": '{{secret "db"}}', "URL": 'x://{{secret "a"}}:{{secret "b"}}'}
    specs = [service_spec("web", command=("a",), env=env), service_spec("job", command=("a",), env={"A": "job"})]
    assert select_build_variables(specs, {"B": "set", "C": "set"}, {"C": "argument"}, attached=()) == {
        "A": "web",
        "B": "set",
        "C": "argument",
        "DATABASE_URL": "sqlite://:memory:",
        "URL": f"x://{PLACEHOLDER}:{PLACEHOLDER}",
    }


def test_build_gets_database_variables_that_reach_no_server_and_run_no_code() -> None:
    host = f"{PLACEHOLDER}.invalid"
    cases = {
        "DATABASE_URL": (
            'postgresql://app:{{secret "a"}}@127.0.0.1:5/app',
            f"postgresql://app:{PLACEHOLDER}@{host}:5/app",
        ),
        "CACHE": ('redis://default:{{secret "a"}}@cache:6379', f"redis://app:{PLACEHOLDER}@{host}:6379"),
        "PGHOST": ("db", host),
        "DB_ADDRESS": ("127.0.0.1:5", f"{host}:5"),
        "DB_PORT": ("5", "5"),
        "DB_PASSWORD": ('{{secret "a"}}', PLACEHOLDER),
        "DB_ENGINE": ("django.db.backends.postgresql", "django.db.backends.postgresql"),
        "DB_NAME": ("$(command)", PLACEHOLDER),
        "GIT_ASKPASS": ("program", PLACEHOLDER),
        "BASH_ENV": ("script", None),
    }
    specs = [service_spec("web", command=("a",), env={name: value for name, (value, _) in cases.items()})]
    assert select_build_variables(specs, {}, {}, cases) == {name: value for name, (_, value) in cases.items() if value}


def test_inlined_placeholder_in_server_code_is_read_at_run_time(app: Path) -> None:
    command = """mkdir server client; echo "const KEY = \\"$KEY\\";" | tee server/env.js client/env.js"""
    files = build(app, command, env={"KEY": PLACEHOLDER})
    assert files["server/env.js"] == "const KEY = process.env.KEY;\n"
    assert PLACEHOLDER in files["client/env.js"]


def test_fallback_runs_when_command_fails_and_first_error_is_reported(
    app: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def create_toolchain(fallback: str) -> Toolchain:
        command = BuildCommand("echo why; false", label="first", diagnose=str.split, fallback=BuildCommand(fallback))
        return Toolchain(summary="", finish_commands=(command,))

    assert "output" in build(app, "", create_toolchain("touch output"))
    assert "warning: `first` failed, so the output may be incomplete: why\n  hint: why" in capsys.readouterr().out
    with pytest.raises(FailedPrecondition, match="`first` exited"):
        build(app, "true", create_toolchain("exit 2"))


def test_untrusted_variable_values_do_not_reach_build() -> None:
    variables = {"BASH_ENV": "$(command)", "SECRET_KEY": "theirs", "THEME": "dark"}
    assert mask_variables(variables, {"BASH_ENV", "SECRET_KEY"}) == {"SECRET_KEY": PLACEHOLDER, "THEME": "dark"}


def test_untrusted_switch_keeps_its_value_only_when_it_is_alphanumeric() -> None:
    switches = {"DISABLE_NODE": "1", "DISABLE_GO": "true", "DISABLE_COLLECTSTATIC": "0"}
    switches |= {"PYTHON_VERSION": "3.12", "PYTHON_EXTRAS": "prod,pg"}
    assert mask_variables(switches, switches) == switches
    assert not mask_variables({"DISABLE_NODE": "$(command)"}, switches)


def test_operator_selects_other_packages_only_for_build_of_operator() -> None:
    switches = {"DISABLE_FROZEN_LOCKFILE": "1", "PYTHON_PACKAGES_DATE": "2020-01-31"}
    assert not mask_variables(switches, switches)
    assert mask_variables(switches, switches, is_operator=True) == mask_variables(switches, ()) == switches


def test_cache_evicts_old_and_surplus_entries_unless_in_use(tmp_path: Path) -> None:
    clock = SystemClock()
    for name, age_s in {"recent": 60, "surplus": IN_USE_S + 60, "old": UNUSED_S + 60}.items():
        (tmp_path / name).mkdir()
        os.utime(tmp_path / name, (clock.wall() - age_s,) * 2)
    get_or_build_directory(tmp_path, "new", clock, print)
    assert sorted(os.listdir(tmp_path)) == ["new", "recent", "surplus"]
    get_or_build_directory(tmp_path, "new", clock, print, entries_max=1)
    assert sorted(os.listdir(tmp_path)) == ["new", "recent"]


def _write_many_files(directory: Path) -> None:
    for number in range(150):
        (directory / str(number)).touch()


def test_build_cache_flushes_every_file_before_rename_when_syncfs_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed: list[Path] = []
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed.append(Path(f"/proc/self/fd/{descriptor}").readlink()))
    entry = get_or_build_directory(tmp_path, "key", SystemClock(), _write_many_files)
    assert len(set(flushed)) == 151
    assert not any(path.is_relative_to(entry) for path in flushed)


def test_build_cache_stores_no_entry_when_syncfs_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> int:
        ctypes.set_errno(errno.EIO)
        return -1

    with monkeypatch.context() as patch:
        patch.setattr(ctypes, "CDLL", lambda *_, **__: {"syncfs": fail})
        with pytest.raises(OSError, match="Input/output error"):
            get_or_build_directory(tmp_path, "key", SystemClock(), _write_many_files)
    assert not list(tmp_path.iterdir())
    assert len(list(get_or_build_directory(tmp_path, "key", SystemClock(), _write_many_files).iterdir())) == 150


def test_cache_removes_staging_directory_of_killed_build(tmp_path: Path) -> None:
    write_files(tmp_path, {".half-killed/file": "", ".half-running/file": ""})
    os.utime(tmp_path / ".half-killed", (0, SystemClock().wall() - IN_USE_S - 60))
    get_or_build_directory(tmp_path, "new", SystemClock(), lambda _: None)
    assert sorted(each.name for each in tmp_path.iterdir()) == [".half-running", "new"]


def test_uv_is_stopped_when_deployment_is_interrupted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(write_files(tmp_path, {"uv": "#!/bin/sh\nexec sleep 3600"})), prepend=os.pathsep)
    canceled = Event()
    canceled.set()
    with pytest.raises(FailedPrecondition, match="was interrupted"):
        run_uv("pip", "install", canceled=canceled)
