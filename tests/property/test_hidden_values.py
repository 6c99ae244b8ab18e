"""Plants a marker in the values of variables, and checks that no error or warning contains it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from swarmbus.features.applications.detection.manifests.reader import read_app_manifest
from swarmbus.features.applications.detection.needs.example_variables import list_example_variables
from swarmbus.features.applications.workflows.environment import check_variables
from swarmbus.kit.errors import InvalidArgument
from swarmbus.releases.core.editable_file import describe_unreadable
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.lists import read_env_file_lines
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from swarmbus.spec.stack.variables import parse_literal_env_file
from tests.support.inputs.compose_keys import SERVICE_CASES, TOP, TOP_LEVEL_CASES

MARKER = "Zq7marker"
NOISE = st.lists(st.sampled_from([*"$%!*&#'\"\\ :=@|[\0", "${ ", "{{", "{{.", "}}"]), max_size=3).map("".join)
VALUES = st.builds(f"{{}}{MARKER}{{}}".format, NOISE, NOISE)
SERVICE = "services:\n  web:\n    image: x\n    "


def assert_hidden(report: Callable[[], object]) -> None:
    try:
        text = repr(report())
    except InvalidArgument as error:
        text = f"{error} {error.details!r}"
    assert MARKER.lower() not in text.lower()


def report_stack(text: str, unset: dict[str, str] | None = None, **environment: str) -> object:
    file = parse_stack_files([("f", text)], "s", environment, reader=LOCAL_FILES, unset=unset)
    return file.warnings, file.differences, unset


@given(VALUES, st.sampled_from(["KEY={}", 'KEY="{}"', "export KEY = {}", "KEY: {}", "KEY {}", "={}"]))
@example(f"a${MARKER}", "KEY={}")
@example(f"a\n{MARKER}+/==", "KEY={}")
def test_env_file_messages_omit_values(value: str, line: str) -> None:
    with TemporaryDirectory() as directory:
        (path := Path(directory, ".env.example")).write_text(text := line.format(value))
        for entry in (path, f"{{path: {path}, format: raw}}"):
            for unset in (None, {}):
                assert_hidden(partial(report_stack, f"{SERVICE}env_file: [{entry}]", unset))
        reading = ErrorCollector()
        read_env_file_lines(reading, str(path), "--env-file")
        values, warnings = parse_literal_env_file(text, "f", {}, reading)
        assert_hidden(lambda: (reading.problems, warnings, list_example_variables(path.parent)))
        assert_hidden(partial(check_variables, values))


@given(VALUES, st.sampled_from(["KEY: {}", "- KEY={}", "- KEY = {}", "KEY={}", "- KEY: {}", "KEY: '{}'"]))
@example(f"!{MARKER}", "KEY: {}")
@example(f"*{MARKER}", "KEY: {}")
def test_environment_messages_omit_values(value: str, line: str) -> None:
    text = f"{SERVICE}environment:\n      {line}"
    assert_hidden(partial(report_stack, text.format(value)))
    assert_hidden(partial(report_stack, text.format("${V}"), V=value))
    assert_hidden(partial(describe_unreadable, text.format(value)))


@given(VALUES)
def test_manifest_messages_omit_values(value: str) -> None:
    for name, text in (
        ("app.json", '{"env": {"KEY": "%s"}}'),
        ("app.json", json.dumps({"env": {"KEY=%s": ""}})),
        ("fly.toml", 'app = "a"\n[env]\nKEY = "%s"'),
        ("render.yaml", "services:\n- type: web\n  envVars:\n  - key: KEY\n    value: %s"),
    ):
        with TemporaryDirectory() as directory:
            Path(directory, name).write_text(text % value)
            assert_hidden(lambda: read_app_manifest(Path(directory)).warnings)


@pytest.mark.parametrize("value", [MARKER, f"a:b:{MARKER}", f"-{MARKER}=! '", f"1/{MARKER * 20}"])
def test_messages_of_every_key_omit_interpolated_values(value: str) -> None:
    cases = [(SERVICE, row[0].replace("\n", "\n    "), f"\n{TOP}") for row in SERVICE_CASES.values()]
    cases += [(f"{SERVICE}\n", row[0], "") for row in TOP_LEVEL_CASES.values()]
    cases += [(SERVICE, f"{key}: [a]", "") for key in ("links", "labels", "tmpfs", "volumes", "ports", "sysctls")]
    cases += [("services:\n  web:\n    ", f"{key}: a", "") for key in ("image", "build", "x-database", "x-driver")]
    for before, written, after in cases:
        for token in re.finditer(r"[\w./-]++(?!:\s)", written):
            text = f"{before}{written[: token.start()]}$V{written[token.end() :]}{after}"
            assert_hidden(partial(report_stack, text, V=value))


def test_error_names_variable_and_keeps_unrelated_text() -> None:
    with pytest.raises(InvalidArgument) as caught:
        report_stack("services: {web: {ports: ['$P:80', 'x:80'], environment: {A: $A}}}", P="x", A="image")
    assert [each.value or each.reason for each in caught.value.problems] == ["has no image", "text from ${P}", "x:80"]
