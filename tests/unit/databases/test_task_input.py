"""A database's tasks read one input file, or the variables of 0.5.0 while a node may need those."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import stored
from swarmbus.features.databases.programs.environment import read_input
from swarmbus.features.databases.records import EmptyOrigin, Runtime
from swarmbus.features.databases.task_contract import ServerInput
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.task_input import INPUT_VARIABLE, encode_input
from swarmbus.kit.state.transaction import build_update_op
from tests.support.inputs.stored_databases import read_origin
from tests.support.simulated.backup_policies import record_migration, reopen_migration
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.databases import test_database_lifecycle as lifecycle

DATABASE = replace(lifecycle.DATABASE, settings={"work_mem": "8MB"})
# The names are spelled out, because the servers of 0.5.0 have exactly these, in this order.
VARIABLES = [
    "SWARMBUS_DATABASE",
    "SWARMBUS_DATABASE_DATA",
    "SWARMBUS_DATABASE_CONFIGURATION",
    "SWARMBUS_DATABASE_ORIGIN",
]


def report_capabilities(swarm: MemorySwarm, *capabilities: NodeCapability) -> None:
    """Change the release of one node. Version 0.5.0 lacks ``LOOPBACK_PORTS``."""
    node = list(swarm.state.nodes.values())[-1]
    description = replace(node.description, engine=replace(node.description.engine, plugins=capabilities))
    swarm.write(build_update_op(replace(node, description=description)))
    swarm.advance_time(10)


def start_cluster(*, is_migrated: bool = True) -> lifecycle.Cluster:
    cluster = lifecycle.Cluster()
    cluster.write((record_migration if is_migrated else reopen_migration)(cluster.state))
    cluster.store_server(EmptyOrigin(), DATABASE)
    cluster.advance_time(60)
    return cluster


def list_running(cluster: lifecycle.Cluster) -> list[Task]:
    running = [x for x in cluster.state.tasks.values() if x.status.state is x.desired_state is TaskState.RUNNING]
    assert len(running) == 2
    return running


def get_template(cluster: lifecycle.Cluster, task: Task) -> SpecVersion:
    return cluster.state.spec(task.service_id, task.spec_version)


def list_variables(spec: ServiceSpec | SpecVersion) -> list[str]:
    return list(parse_assignments(spec.task.container.env))


def has_only_input(spec: ServiceSpec | SpecVersion) -> bool:
    labels = (*spec.annotations.labels.values(), *spec.task.container.labels.values())
    has_paths = all("{{.Task.Volume " in each for each in spec.task.container.env)
    return bool(spec.task.driver_options) and has_paths and not any("{" in each for each in labels)


def test_no_label_or_variable_has_definition_or_origin() -> None:
    cluster = start_cluster()
    templates = [get_template(cluster, task) for task in list_running(cluster)]
    assert any(map(read_origin, templates))
    assert all(map(has_only_input, (*templates, *(each.spec for each in cluster.state.services.values()))))
    assert "8MB" not in repr(redact_for_role(UserRole.VIEWER, cluster.server))


def test_conversion_replaces_no_task_and_applies_after_next_crash() -> None:
    cluster = start_cluster(is_migrated=False)
    tasks = list_running(cluster)
    assert (list_variables(cluster.server.spec), cluster.server.spec.task.driver_options) == (VARIABLES, {})
    cluster.write(record_migration(cluster.state))
    cluster.advance_time(60)
    cluster.become_leader()
    cluster.request(replace(cluster.record.spec, settings={"work_mem": "9MB"}), runtime=Runtime(image=""))
    cluster.advance_time(60)
    assert list_running(cluster) == tasks
    # An agent builds the environment of `exec` from the template, so a running task must keep its own.
    assert all("SWARMBUS_DATABASE" in list_variables(get_template(cluster, task)) for task in tasks)
    for task in tasks:
        failure = StatusUpdate(task_id=task.id, status=replace(task.status, state=TaskState.FAILED))
        cluster.report_task_statuses(task.node_id, [failure])
    cluster.advance_time(60)
    templates = [get_template(cluster, task) for task in list_running(cluster)]
    assert all(map(has_only_input, templates))
    assert not any(map(read_origin, templates))
    assert "9MB" in repr(templates)


def test_node_with_previous_release_makes_later_tasks_get_variables() -> None:
    cluster = start_cluster()
    tasks, spec = list_running(cluster), cluster.server.spec
    report_capabilities(cluster, NodeCapability.RUNTIMES)
    assert list_variables(cluster.server.spec) == VARIABLES
    assert "8MB" in cluster.server.spec.annotations.labels["swarmbus.database.configuration"]
    assert not any(each.spec.task.driver_options for each in cluster.state.services.values())
    report_capabilities(cluster, NodeCapability.RUNTIMES, NodeCapability.LOOPBACK_PORTS)
    assert (cluster.server.spec, list_running(cluster)) == (spec, tasks)


def test_stopped_server_keeps_its_version_and_starts_with_input() -> None:
    cluster = start_cluster(is_migrated=False)
    cluster.request(replace(cluster.record.spec, is_stopped=True))
    cluster.advance_time(60)
    version = cluster.server.spec_version
    cluster.write(record_migration(cluster.state))
    cluster.advance_time(60)
    assert cluster.server.spec_version == version
    cluster.request(replace(cluster.record.spec, is_stopped=False))
    cluster.advance_time(60)
    assert all(has_only_input(get_template(cluster, task)) for task in list_running(cluster))


def test_only_settings_replace_task() -> None:
    cluster = start_cluster()
    tasks = list_running(cluster)
    status = cluster.server.update_status
    cluster.request(replace(cluster.record.spec, settings={}))
    # During a paused update, a restarted member would get the previous configuration.
    assert cluster.server.update_status == status
    cluster.advance_time(60)
    assert list_running(cluster) == tasks
    cluster.request(replace(cluster.record.spec, history_days=30))
    cluster.advance_time(60)
    archiver = stored.find_archiver(cluster.state, cluster.record.spec)
    assert [each.service_id for each in list_running(cluster) if each not in tasks] == [archiver.id]


def test_program_reads_same_input_from_both_forms(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = (start_cluster(is_migrated=is_migrated) for is_migrated in (False, True))
    first, second = (get_template(each, each.list_tasks(lifecycle.is_running)[0]) for each in (old, new))
    monkeypatch.setenv("SWARMBUS_DATABASE", parse_assignments(first.task.container.env)["SWARMBUS_DATABASE"])
    for name in ("configuration", "origin"):
        monkeypatch.setenv(f"SWARMBUS_DATABASE_{name.upper()}", first.annotations.labels[f"swarmbus.database.{name}"])
    given = read_input(ServerInput)
    assert (given.origin, given.configuration.settings) == (EmptyOrigin(), DATABASE.settings)

    path = tmp_path / "input"
    monkeypatch.setenv(INPUT_VARIABLE, str(path))
    path.write_bytes(encode_input(second.task.driver_options))
    assert read_input(ServerInput) == given
    path.write_bytes(encode_input(new.server.spec.task.driver_options))
    assert read_input(ServerInput) == replace(given, origin=None), "no variable adds an origin to a file"
    path.write_bytes(b"")
    with pytest.raises(InvalidArgument, match="input is invalid"):
        read_input(ServerInput)
