"""Tests that a Procfile converts to a valid stack file, and that its errors include line numbers."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import Replicated, ReplicatedJob, ServiceSpec
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.procfile import collect_command_warnings, read_procfile, render_stack_file

TEXT = """# what runs
release: python manage.py migrate
web:   gunicorn "shop.app:app" --bind 0.0.0.0:$PORT
worker: HOME=/tmp celery -A shop worker && echo 'ü'
"""


def services(text: str, **replicas: int) -> dict[str, ServiceSpec]:
    """Write a Procfile in the current directory, and return its services."""
    Path("Procfile").write_text(text)
    file = parse_stack_files(
        [("Procfile", render_stack_file("shop", read_procfile(text), replicas))], "", {"PORT": "wrong"}
    )
    return {spec.annotations.name: spec for spec in file.services}


def test_each_procfile_line_becomes_service(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    found = services(TEXT, worker=3)
    web, worker, release = (found[f"shop_{name}"] for name in ("web", "worker", "release"))
    shell, flag, line = web.task.container.command
    assert (shell, flag, line) == ("sh", "-c", 'exec env gunicorn "shop.app:app" --bind 0.0.0.0:$PORT')
    assert web.endpoint.ports[0].target_port == 80
    assert (web.mode, worker.mode) == (Replicated(replicas=1), Replicated(replicas=3))
    assert worker.endpoint.ports == ()
    assert worker.task.container.command[2] == "HOME=/tmp celery -A shop worker && echo 'ü'"
    assert isinstance(release.mode, ReplicatedJob)
    assert collect_command_warnings(read_procfile(TEXT), tmp_path) == [
        "worker: add exec before the last command, so that it receives the stop signal"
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
    (web,) = parse_stack_files([("stack.yaml", stack.format("web"))], "shop", {"PORT": "wrong"}).services
    assert web.task.container.command == services(TEXT)["shop_web"].task.container.command
    with pytest.raises(InvalidArgument, match="has no command"):
        parse_stack_files([("stack.yaml", stack.format("mail"))], "shop", {})
