"""Tests that a Procfile converts to a valid stack file, and that its errors include line numbers."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.detection.procfile import (
    choose_concurrency,
    collect_command_warnings,
    extract_shell_line,
    parse_procfile_command,
    read_procfile,
    render_stack_file,
)
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import EndpointSpec, IngressConfig, PortConfig, Replicated, ReplicatedJob, ServiceSpec
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES

TEXT = """# what runs
release: python manage.py migrate
web:   gunicorn "shop.app:app" --bind 0.0.0.0:$PORT
worker: HOME=/tmp celery -A shop worker && echo 'ü'
"""


def services(text: str, **replicas: int) -> dict[str, ServiceSpec]:
    """Write a Procfile in the current directory, and return its services."""
    Path("Procfile").write_text(text)
    file = parse_stack_files(
        [("Procfile", render_stack_file("shop", read_procfile(text), replicas, container_port=0, deployed=None))],
        "",
        {"PORT": "wrong"},
        reader=LOCAL_FILES,
    )
    return {spec.annotations.name: spec for spec in file.services}


def test_each_procfile_line_becomes_service(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    found = services(TEXT, worker=3)
    web, worker, release = (found[f"shop_{name}"] for name in ("web", "worker", "release"))
    assert extract_shell_line(web.task.container.command) == 'gunicorn "shop.app:app" --bind 0.0.0.0:$PORT'
    assert web.endpoint.ports[0].target_port == 80
    assert (web.mode, worker.mode) == (Replicated(replicas=1), Replicated(replicas=3))
    assert worker.endpoint.ports == ()
    assert extract_shell_line(worker.task.container.command) == "HOME=/tmp celery -A shop worker && echo 'ü'"
    assert isinstance(release.mode, ReplicatedJob)
    assert collect_command_warnings(read_procfile(TEXT), tmp_path) == []


@pytest.mark.parametrize(
    ("line", "output"),
    [
        ("exec echo $PORT", "8000"),
        ("source settings && exec echo $GREETING", "hello"),
        ("cd / && A='x;y' printenv A  # a; comment", "x;y"),
        ("export A=1; [[ $A == 1 ]] && echo ${MISSING:-{a,b}} | tr -d '{}'", "a,b"),
        ("echo $FIRST $SECOND", "1 12"),
        ('echo $# "it\'s"', "0 it's"),
    ],
)
def test_procfile_line_runs_in_bash_after_profile_scripts(tmp_path: Path, line: str, output: str) -> None:
    (tmp_path / ".profile.d").mkdir()
    files = {"settings": "GREETING=hello", ".profile.d/a.sh": "FIRST=1", ".profile": "SECOND=${FIRST}2"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    environment = {"PATH": os.defpath, "PORT": "8000"}
    command = parse_procfile_command(line, tmp_path)
    assert subprocess.check_output(command, cwd=tmp_path, env=environment, text=True) == f"{output}\n"
    assert extract_shell_line(command) == line


def test_procfile_line_runs_in_sh_when_bash_is_missing(tmp_path: Path) -> None:
    (tmp_path / "sh").symlink_to("/bin/sh")
    assert subprocess.check_output(parse_procfile_command("echo ok"), env={"PATH": str(tmp_path)}) == b"ok\n"


def test_capitalized_web_process_causes_warning(tmp_path: Path) -> None:
    assert collect_command_warnings({"Web": "true", "Worker": "true"}, tmp_path) == [
        "Web: only a process named web, in lowercase, gets a port"
    ]


def test_local_executable_without_path_causes_warning(tmp_path: Path) -> None:
    for name in ("site", "true"):
        (tmp_path / name).touch()
    text = "web: LEVEL=3 site --all\nother: ./site\nthird: true\n"
    assert collect_command_warnings(read_procfile(text), tmp_path) == [
        "web: site is in this directory but not on PATH; use ./site"
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "defines no processes"),
        ("web python app.py", "Procfile:1: must have the form NAME: COMMAND"),
        ("\nweb: a\nweb: b", "Procfile:3: is a duplicate"),
        ("web:", "Procfile:1: must have the form NAME: COMMAND"),
    ],
)
def test_procfile_errors_include_line_number(text: str, expected: str) -> None:
    with pytest.raises(InvalidArgument, match=expected):
        read_procfile(text)


def test_service_without_command_runs_its_procfile_line(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app").mkdir()
    (tmp_path / "app/Procfile").write_text(TEXT)
    stack = "services: {{{}: {{x-driver: process, build: ./app}}}}"
    (web,) = parse_stack_files(
        [("stack.yaml", stack.format("web"))], "shop", {"PORT": "wrong"}, reader=LOCAL_FILES
    ).services
    assert web.task.container.command == services(TEXT)["shop_web"].task.container.command
    with pytest.raises(InvalidArgument, match="has no command"):
        parse_stack_files([("stack.yaml", stack.format("mail"))], "shop", {}, reader=LOCAL_FILES)


def test_processes_get_30_seconds_and_web_gets_http_port(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    found = services(TEXT)
    (port,) = found["shop_web"].endpoint.ports
    assert {each.task.container.stop_grace_period_s for each in found.values()} == {30}
    assert (port.ingress.http is not None, port.ingress.drain_s) == (True, 30)


def test_port_stays_tcp_when_it_may_carry_another_protocol(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    port = PortConfig(target_port=80, ingress=IngressConfig(proxy_from=("10.0.0.0/8",)))
    proxied = replace(services(TEXT)["shop_web"], endpoint=EndpointSpec(ports=(port,)))
    assert 'ports: ["80"]' in render_stack_file("shop", ["web"], {}, 0, {"web": proxied})
    assert 'ports: ["1883"]' in render_stack_file("shop", ["web"], {}, 1883, None)


def test_container_gets_long_grace_period_only_with_init_process() -> None:
    web, worker = render_stack_file("shop", {"web": "", "worker": "work"}, {}, 8000, None).split("  worker:")
    assert "stop_grace_period" not in web
    assert "init: true\n    stop_grace_period: 30s" in worker


@pytest.mark.parametrize(
    ("line", "has_procfile", "workers"),
    [
        ("gunicorn app:app", True, "2"),
        ("./start.sh", True, "2"),
        ("gunicorn app:app", False, None),
        ("gunicorn app:app --threads=4", True, None),
        ("gunicorn app:app -k eventlet", True, None),
        ("uvicorn app:app", True, None),
    ],
)
def test_only_serial_gunicorn_of_procfile_gets_concurrency(
    tmp_path: Path, line: str, has_procfile: bool, workers: str | None
) -> None:
    (tmp_path / "start.sh").write_text("exec gunicorn app:app\n")
    if has_procfile:
        (tmp_path / "Procfile").write_text(f"web: {line}\n")
    assert choose_concurrency(tmp_path, [line]).get("WEB_CONCURRENCY") == workers
