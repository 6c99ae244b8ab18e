"""The step that declares system tasks changes neither their kind nor their tasks."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.features.volume_backups.records import STORE as STORE_COMMAND
from swarmbus.features.volume_backups.spec.destinations import STORE_VOLUME
from swarmbus.features.volume_backups.system_tasks import BackupStore
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Placement, ServiceSpec
from swarmbus.kit.model.task_declarations import declare_system_task, read_declaration
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work
from swarmbus.kit.model.workloads.stack_image_store import build_stack_store_spec
from swarmbus.kit.model.workloads.system_tasks import StackImageStore
from swarmbus.migrations.steps import upgrade_object

STORE = build_stack_store_spec()


def with_container(spec: ServiceSpec, **fields: object) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, **fields)))


UNDECLARED = with_container(STORE, labels={})
OUTDATED = with_container(STORE, env=("STACK_IMAGES_BYTES=5",))


@pytest.mark.parametrize("spec", [UNDECLARED, OUTDATED], ids=["undeclared", "outdated"])
def test_spec_rollback_target_and_template_are_declared_once(spec: ServiceSpec) -> None:
    old = Service(id=ServiceId("s"), spec=spec, previous_spec=spec)
    service, template = upgrade_object(old), upgrade_object(build_spec_version(old))
    assert read_declaration(service.spec.task, {StackImageStore.KIND: StackImageStore})
    assert service.spec.task == service.previous_spec.task == template.task
    assert replace(service, spec=spec, previous_spec=spec) == old
    assert upgrade_object(service) is service
    assert upgrade_object(template) is template


def test_task_from_before_change_of_constraints_stays_up_to_date() -> None:
    template = build_spec_version(Service(id=ServiceId("s"), spec=UNDECLARED))
    moved = replace(UNDECLARED, task=replace(UNDECLARED.task, placement=Placement(constraints=("node.role==worker",))))
    assert is_same_work(upgrade_object(template), upgrade_object(Service(id=ServiceId("s"), spec=moved)).spec)


@pytest.mark.parametrize(
    "spec",
    [
        with_container(UNDECLARED, isolation=CONFINED),
        replace(UNDECLARED, task=replace(UNDECLARED.task, driver="docker")),
    ],
    ids=["confined", "container"],
)
def test_template_that_an_operator_can_write_is_not_declared(spec: ServiceSpec) -> None:
    service = Service(id=ServiceId("s"), spec=spec)
    assert upgrade_object(service) is service


def test_backup_store_in_volume_keeps_its_path_after_its_node_was_replaced() -> None:
    command = (*STORE_COMMAND, '{{.Task.Port "backups"}}', "{{.Task.Volume}}/repositories")
    kind = BackupStore(node_id=NodeId("old"), path=STORE_VOLUME)
    spec = declare_system_task(with_container(UNDECLARED, command=command), kind)
    moved = replace(spec, task=replace(spec.task, placement=Placement(constraints=("node.id==new",))))
    service = upgrade_object(Service(id=ServiceId("s"), spec=moved))
    assert read_declaration(service.spec.task, {kind.KIND: BackupStore}) == replace(kind, node_id="new")
