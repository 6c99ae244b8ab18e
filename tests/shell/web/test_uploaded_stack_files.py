"""Tests that a stack file from a signed-in user has no access to the node that parses it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from swarmbus.client.connection import IN_NAME_OF_VARIABLE
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.state.transaction import create
from swarmbus.operations.command_result import CommandResult
from swarmbus.spec.stack.file import parse_stack_files
from tests.shell.web.test_signed_in_users import ANA, RECORD, USER_EXTENSION
from tests.support.components.web_harness import WebHarness
from tests.support.waiting import scaled

PATH_KEYS = {
    "secrets.s.file": "secrets: {s: {file: PATH}}",
    "configs.c.file": "configs: {c: {file: PATH}}",
    "services.a.env_file": "  a: {image: x, env_file: PATH}",
    "services.b.env_file[0].path": "  b: {image: x, env_file: [{path: PATH, required: false}]}",
    "services.c.label_file[0]": "  c: {image: x, label_file: [PATH]}",
    "services.d.extends.file": "  d: {image: x, extends: {file: PATH, service: web}}",
    "services.e.build": "  e: {build: PATH}",
    "services.f.build.context": "  f: {build: {context: PATH, dockerfile: PATH}}",
    "services.g.build": "  g: {build: {dockerfile: PATH}}",
    "services.h.build": "  h: {x-driver: process, command: x, build: {x-include: [PATH], x-command: PATH}}",
    "services.i.security_opt[0]": "  i: {image: x, security_opt: ['seccomp=PATH']}",
    "services.j.volumes[0]": "  j: {image: x, volumes: ['./PATH:/data']}",
    "services.k.volumes[0]": "  k: {image: x, volumes: [{type: bind, source: ~root/PATH, target: /data}]}",
}
"""A line of a stack file for each key that refers to a path."""
EVERY_PATH = "\n".join((*list(PATH_KEYS.values())[:2], "services:", *list(PATH_KEYS.values())[2:]))
NO_PATHS = """
services:
  base: {image: x, environment: [HOME], volumes: [/srv:/srv], secrets: [s], configs: [c], ports: ["80:80"]}
  copy: {extends: base, build: ignored, ports: !reset []}
  native: {x-driver: process, command: run, isolation: none}
secrets: {s: {content: x}}
configs: {c: {content: x}}
"""
AUDITED_COMMAND = """
import json, os, sys
from swarmbus.cli import web_command

def record(event, details):
    if event.startswith(("open", "os.", "subprocess.", "glob.", "shutil.", "socket.connect", "socket.get")):
        if not sys._getframe(1).f_code.co_filename.startswith("<frozen importlib"):
            events.append([event, str(details[event == "socket.connect"])])

def audit(name):
    function = getattr(os, name)
    setattr(os, name, lambda *args, **options: events.append([name, str(args)]) or function(*args, **options))

events = []
for name in ("stat", "lstat", "access", "readlink", "getcwd"):  # Python has no audit events for these.
    audit(name)
sys.addaudithook(record)
web_command.main()
print(json.dumps(events), file=sys.stderr)
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[WebHarness]:
    harness = WebHarness(tmp_path)
    harness.call(lambda server: server.commit(create(USER_EXTENSION), create(RECORD)))
    yield harness
    harness.close()


def run_audited(
    node: WebHarness, file: str, *arguments: str, user: bytes = ANA.token_digest
) -> tuple[CommandResult, set[str]]:
    """Run a command as the web process does, and return its result and its accesses to the host."""
    done = subprocess.run(
        [sys.executable, "-c", AUDITED_COMMAND, "--socket", node.directory / "control.sock", "stack", *arguments],
        input=file.encode(),
        env={**os.environ, IN_NAME_OF_VARIABLE: user.hex()},
        capture_output=True,
        timeout=scaled(60),
        check=True,
    )
    return msgspec.json.decode(done.stdout, type=CommandResult), set(
        map(" ".join, json.loads(done.stderr.splitlines()[-1]))
    )


def test_default_reader_rejects_each_path_with_location_and_hint() -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_stack_files([("f", EVERY_PATH)], "s", {})
    problems = caught.value.problems
    assert [each.path for each in problems] == [
        f"f:{EVERY_PATH.splitlines().index(line) + 1}: {key}" for key, line in PATH_KEYS.items()
    ]
    assert all(each.reason.startswith("cannot use a local path") and each.hint for each in problems)


@pytest.mark.parametrize("command", [("plan",), ("deploy", "--detach")], ids=" ".join)
def test_uploaded_stack_file_causes_no_host_access(node: WebHarness, tmp_path: Path, command: tuple[str, ...]) -> None:
    arguments = (*command, "--no-environment", "-c", "-", "app")
    empty, baseline = run_audited(node, "", *arguments)
    assert empty.error == "stack file: is empty\n"
    rejected, accesses = run_audited(node, EVERY_PATH.replace("PATH", str(tmp_path)), *arguments)
    assert (rejected.error.count("cannot use a local path"), accesses - baseline) == (len(PATH_KEYS), set())
    include = f"include: [{{path: [{tmp_path}], project_directory: /, env_file: x}}, x]"
    rejected, accesses = run_audited(node, include, *arguments)
    assert ("cannot use a local path" in rejected.error, accesses - baseline) == (True, set())
    accepted, accesses = run_audited(node, NO_PATHS, *arguments)
    assert (accepted.exit_code, accepted.error, accesses - baseline) == (0, "", set())
    assert accepted.output


def test_caller_with_full_access_can_use_node_files(node: WebHarness, tmp_path: Path) -> None:
    (file := tmp_path / "variables").write_text("A=1")
    text = f"services: {{a: {{image: x, env_file: [{{path: {file}, required: false}}]}}}}"
    result, accesses = run_audited(node, text, "deploy", "--detach", "--no-environment", "-c", "-", "app", user=b"")
    assert result.exit_code == 0, result
    assert [each.spec.task.container.env for each in node.server.state.services.values()] == [("A=1",)]
    assert {each.split()[0] for each in accesses if str(file) in each} == {"lstat", "open", "stat"}


@pytest.mark.parametrize(
    "flags",
    [
        "-c -",
        "--no-environment -c FILE",
        "--no-environment -c - --env-file FILE",
        "--no-environment -c - --with-registry-auth",
    ],
)
def test_flags_that_use_host_are_rejected_for_user(node: WebHarness, tmp_path: Path, flags: str) -> None:
    file = str(tmp_path / "private")
    result, accesses = run_audited(node, NO_PATHS, "plan", *flags.replace("FILE", file).split(), "app")
    assert "for a user of its HTTP API" in result.error
    assert not [each for each in accesses if file in each or ".docker" in each]
