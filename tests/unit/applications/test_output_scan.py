"""Tests which variables count as compiled into a build's output."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.applications.builders import packaging
from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.features.applications.builders.toolchain import PLACEHOLDER, BuildRequest
from swarmbus.features.applications.cluster_builds.image_build import build_app_image
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.inputs.source_apps import write_files

URL = "https://api.example.org"


@pytest.fixture(autouse=True)
def _without_languages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packaging, "LANGUAGES", ())


def scan(parent: Path, command: str, **env: str) -> tuple[str, ...] | None:
    request = BuildRequest(
        directory=write_files(parent / "app", {"README": URL, "page": ""}),
        files=["README", "page"],
        command=command,
        env=env,
        cache=parent / "cache",
        clock=SystemClock(),
        choose_architectures=lambda: TargetArchitectures({}),
        report=print,
    )
    image, result = build_app_image(request, ())
    with image:
        return result.written_variables


@pytest.mark.parametrize(
    ("command", "value", "is_input"),
    [
        ("printenv A > new", URL, True),
        ("printenv A > page", URL, True),
        ("printenv A | sed 's/&/&amp;/' > new", f"{URL}?a&b", True),
        ("echo $A > new", "1", True),
        ("true", URL, False),
        ("test $A", "a-private-token", False),
        ("printenv A > new.map", URL, False),
        *(("printenv A > new", each, False) for each in ("", "1", "true", "production", "127.0.0.1")),
    ],
)
def test_only_distinctive_value_in_written_file_is_input(
    tmp_path: Path, command: str, value: str, is_input: bool
) -> None:
    assert scan(tmp_path, command, A=value) == ("A",) * is_input


def test_unset_variable_in_build_command_is_input(tmp_path: Path) -> None:
    assert scan(tmp_path, 'echo "${API}" > new') == ("API",)


def test_placeholder_in_output_fails_build(tmp_path: Path) -> None:
    for _ in "built", "cached":
        with pytest.raises(FailedPrecondition, match=r"wrote the placeholder for a secret to bundle\.js"):
            scan(tmp_path, "echo $KEY > bundle.js", KEY=PLACEHOLDER)


@pytest.mark.parametrize(
    "command",
    [
        "echo $KEY > bundle.js.map",
        "KEY= sh -c 'echo $KEY' > bundle.js",
        """printf '{"fromEnvVar": "KEY", "value": "%s"}' $KEY > client.js""",
    ],
)
def test_unused_placeholder_is_allowed(tmp_path: Path, command: str) -> None:
    assert scan(tmp_path, command, KEY=f"postgres://app:{PLACEHOLDER}@{PLACEHOLDER}.invalid") == ()
