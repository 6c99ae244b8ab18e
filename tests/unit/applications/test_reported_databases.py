"""Tests how the leader uses the databases that nodes report outside volumes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.metrics.intake import ReportIntake
from swarmbus.features.applications.workflows.data.persistent_paths import extend_persistent_paths
from swarmbus.kit.messages.input_limits import clamp_message
from swarmbus.kit.model.specs import Annotations, UpdateConfig
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState, UpdateOrder
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.written_files import FileMove, WrittenFiles, mark_superseded, with_move
from tests.support.fakes.written_files import DATABASE_DIRECTORY, UPLOADS
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

FILES = WrittenFiles(id="t1", stack="shop", service_name="web", slot=1, paths=(DATABASE_DIRECTORY, UPLOADS))
SPEC = replace(a_service_spec(), annotations=Annotations(name="web", labels={PROGRAM: "here", STACK_LABEL: "shop"}))


@pytest.mark.parametrize("order", [None, *UpdateOrder])
def test_replacement_stays_on_node_of_database(order: UpdateOrder | None) -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(SPEC)
    swarm.settle()
    node = swarm.running()[0].node_id
    assert node is not None
    ReportIntake(swarm.state, swarm.planning, history=None).task_reports.databases.record(node, (), [FILES])
    for index in range(7):
        (old,) = swarm.running()
        if order is None:
            swarm.end_task(old, TaskState.FAILED)
        else:
            swarm.set_image("web", f"image{index}", UpdateConfig(order=order))
        swarm.settle()
        swarm.advance_time(400)
        assert [each.node_id for each in swarm.running() if each.id != old.id] == [node]


def test_expiry_in_heartbeat_can_be_one_week_ahead() -> None:
    files = replace(FILES, retained_at=1.0, expires_at=7 * 86400.0)
    assert clamp_message(files, 2.0) == files


def test_database_on_volume_supersedes_retained_one_unless_move_is_open() -> None:
    service = MemorySwarm(1).create_service(SPEC)
    files = replace(FILES, retained_at=service.meta.created_at + 1)
    spec = extend_persistent_paths("shop", SPEC, ["/app/data", "/app/uploads"])
    assert mark_superseded(files, service) == files
    assert mark_superseded(files, replace(service, spec=spec)).missing_paths == [UPLOADS]
    assert mark_superseded(files, replace(service, spec=with_move(spec, FileMove(sources=("t1",))))) == files
