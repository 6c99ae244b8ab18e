"""Tests that libraries are imported lazily, so that short commands start quickly."""

from __future__ import annotations

import subprocess
import sys

import pytest

from swarmbus.kit.features import load_parts
from swarmbus.operations.stored.kinds import OperationsPart, load_operation_kind


@pytest.mark.parametrize("module", ["swarmbus.kit.bus.zmq", "tests.support.fakes.memory_bus"])
def test_bus_import_does_not_load_cryptography_or_zmq(module: str) -> None:
    script = f"import sys, {module}; print(*sorted(set(sys.modules) & {{'cryptography', 'zmq'}}))"
    done = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == ""


def test_swarmctl_and_supervisor_do_not_import_pydantic_or_loguru() -> None:
    for module in ("swarmbus.cli.swarmctl", "swarmbus.supervisor.shell.run"):
        script = f"import sys, {module}; print(*sorted(set(sys.modules) & {{'pydantic', 'loguru'}}))"
        done = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True)
        assert done.stdout.strip() == ""


def test_idle_node_processes_do_not_import_docker_or_the_stack_file_parser() -> None:
    """The fork server imports these modules, so everything that they import stays in every node's memory."""
    modules = ", ".join(f"swarmbus.{name}.__main__" for name in ("agent", "ca", "dispatcher", "gateway", "raft"))
    script = f"import sys, {modules}; print(*sorted(set(sys.modules) & {{'docker', 'requests', 'yaml'}}))"
    done = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == ""


@pytest.mark.parametrize(
    ("module", "unused"),
    [
        ("swarmbus.gateway.__main__", "swarmbus.gateway.core.authorization"),
        ("swarmbus.gateway.__main__", "swarmbus.gateway.plane.mesh"),
        ("swarmbus.supervisor.shell.run", "swarmbus.kit.model.validation.validate"),
        ("swarmbus.supervisor.shell.run", "swarmbus.supervisor.advanced_settings"),
    ],
)
def test_worker_processes_do_not_import_code_that_they_never_run(module: str, unused: str) -> None:
    script = f"import sys, {module}; print({unused!r} in sys.modules)"
    done = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "False"


def test_feature_parts_of_idle_node_do_not_import_docker_the_stack_file_parser_or_commands() -> None:
    """The import contracts can't check this for libraries, because they also count imports inside functions."""
    script = """
import sys
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.control_loops import LoopsPart
from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.dispatcher.shell.controller_part import ControllerPart
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.methods_part import MethodsPart
from swarmbus.kit.model.objects_part import ObjectsPart

for kind in (RulesPart, LoopsPart, HealthPart, ControllerPart, MethodsPart, ObjectsPart):
    load_parts(kind)
print(*sorted(set(sys.modules) & {'aiohttp', 'docker', 'requests', 'smtplib', 'swarmbus.cli', 'yaml'}))
"""
    done = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == ""


def test_operation_kinds_are_registered_under_their_own_names() -> None:
    names = [name for part in load_parts(OperationsPart) for name in part.kinds]
    assert [kind.name for kind in map(load_operation_kind, names) if kind] == names
    assert load_operation_kind("os:system") is None


def test_leader_deploys_without_stack_file_parser_downloads_or_other_operations() -> None:
    script = """
import sys
import swarmbus.features.applications.release_checks, swarmbus.releases.workflows.rollout.rollout
from swarmbus.operations.stored.kinds import load_operation_kind
assert load_operation_kind("database.create")
print(*sys.modules)
"""
    loaded = subprocess.check_output([sys.executable, "-P", "-c", script], text=True).split()
    assert not {"yaml", "urllib.request", "swarmbus.features.databases.workflows.restore"}.intersection(loaded)
