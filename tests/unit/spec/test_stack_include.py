"""Tests the ``include`` key of stack files, and the variables that each of their files can use."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import ContainerSpec
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES

DB = "services: {db: {image: x, volumes: ['./data:/data']}}"


def parse(directory: Path, files: dict[str, str], **environment: str) -> dict[str, ContainerSpec]:
    """Write files, and parse those whose names start with ``main``."""
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    given = [(str(directory / name), text) for name, text in files.items() if name.startswith("main")]
    stack = parse_stack_files(given, "", environment, reader=LOCAL_FILES, default_name="s")
    return {each.annotations.name.removeprefix("s_"): each.task.container for each in stack.services}


def test_overridden_service_keeps_directory_and_variables_of_each_file(tmp_path: Path) -> None:
    files = {
        "main": "include: [a/f]\nservices: {db: {volumes: ['./m:/m'], environment: {MAIN: '${A:-unset}'}}}",
        "a/f": "name: other\nservices: {db: {image: 'x:$A', volumes: ['./d:/d'], environment: [A, B], env_file: e}}",
        "a/.env": "A=1\nB=1",
        "a/e": "E=$A",
    }
    db = parse(tmp_path, files, B="2")["db"]
    assert (db.image, db.env) == ("x:1", ("E=1", "A=1", "B=2", "MAIN=unset"))
    assert [each.source for each in db.mounts] == [f"{tmp_path}/a/d", f"{tmp_path}/m"]


def test_include_long_form_sets_overrides_directory_and_env_files(tmp_path: Path) -> None:
    files = {
        "main": "include: [{path: [a/f, b/f], project_directory: p, env_file: [one, two]}]",
        "a/f": DB,
        "b/f": "services: {db: {image: 'x:$B${C:-}', volumes: ['./b:/b']}}",
        "p/.env": "C=ignored",
        "one": "A=1",
        "two": "B=${A}2",
    }
    db = parse(tmp_path, files)["db"]
    assert (db.image, [each.source for each in db.mounts]) == ("x:12", [f"{tmp_path}/p/data", f"{tmp_path}/p/b"])


def test_nested_includes_can_share_file_and_extend_its_service(tmp_path: Path) -> None:
    files = {
        "main": "include: [a/f, b/f]",
        "a/f": "include: [../c/f]\nservices: {a: {extends: db}}\nnetworks: {n: }",
        "b/f": "include: [../c/f]\nservices: {b: {extends: {file: ../c/f, service: db}}}\nnetworks: {n: {name: n}}",
        "c/f": DB,
    }
    found = {name: Path(each.mounts[0].source).resolve() for name, each in parse(tmp_path, files).items()}
    assert found == dict.fromkeys(("db", "a", "b"), tmp_path / "c/data")


def test_later_file_can_reset_included_key(tmp_path: Path) -> None:
    files = {
        "main": "include: [f]\nservices: {db: {user: a}}",
        "main2": "services: {db: {volumes: !reset []}}",
        "f": DB,
    }
    assert parse(tmp_path, files)["db"].mounts == ()


@pytest.mark.parametrize(
    ("include", "message"),
    [
        ("[a/f, b/f]", r"b/f:1: services.db: conflicts with .*a/f:1"),
        ("[a/f, a/other]", "conflicts with"),
        ("[a/cycle]", "forms a cycle .*cycle → main → cycle"),
        ("[a/unknown]", "a/unknown:1: service: is an unknown key"),
        ("[missing]", r"main:1: include\[0\]: cannot be read"),
        ("[{path: a/f, env_file: missing}]", "env_file: cannot be read"),
        ("[{path: []}]", "must specify a path"),
        ("a/f", "must be a list"),
        ("['oci://example.org/a']", "is a remote URL"),
        ("['git@example.org:a/b.git']", "is a remote URL"),
        pytest.param(str(["a/f"] * 201), "limit of 200", id="limit"),
    ],
)
def test_invalid_include_causes_one_error(tmp_path: Path, include: str, message: str) -> None:
    files = {
        "a/f": DB,
        "b/f": DB,
        "a/other": DB.replace("x", "y"),
        "a/cycle": "include: [../main]",
        "a/unknown": "service:",
    }
    with pytest.raises(InvalidArgument, match=message) as caught:
        parse(tmp_path, {"main": f"include: {include}", **files})
    assert len(caught.value.problems) == 1


def test_env_file_keeps_lone_dollar_signs_and_uses_earlier_variables(tmp_path: Path) -> None:
    main = "services: {db: {image: x, env_file: [one, two], environment: {C: 5$}}}"
    found = parse(tmp_path, {"main": main, "one": "A=!#$%$1$(", "two": "B=${A}${C}"})
    assert found["db"].env == ("A=!#$%$1$(", "B=!#$%$1$(5$", "C=5$")
