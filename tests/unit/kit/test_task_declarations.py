"""System tasks declare their kind, and a declaration never overrides what an admin's template does."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.dispatcher.core.permissions.reserved_labels import service_label_denial
from swarmbus.features.volume_backups.core.policy_changes import apply_options, build_default_policy
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.features.volume_backups.records import KEY, STORE
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.system_tasks import REPLACED_NODE, TESTED_VOLUME, BackupStore
from swarmbus.features.volume_backups.workflows import jobs
from swarmbus.features.volume_backups.workflows.repositories import BackupRepository
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import UpdateServiceRequest
from swarmbus.kit.messages.redaction import redact_for_role
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Secret, Service
from swarmbus.kit.model.security.host_access import task_host_access
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    Placement,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.task_declarations import DECLARATION_LABEL, declare_system_task, read_declaration
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.driver_fields import find_unsupported_fields
from swarmbus.kit.model.workloads.stack_image_store import build_stack_store_spec
from swarmbus.kit.model.workloads.system_tasks import (
    ImageStore,
    StackImageStore,
    classify_system_task,
    redeclare_system_task,
)
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from swarmbus.operations.images.push import build_image_store_spec
from tests.support.simulated.backup_policies import build_job

DATA = VolumeKey(engine="docker", name="data")
GIVEN = (build_secret_reference(Secret(id="key", spec=SecretSpec(annotations=Annotations(name=KEY))), KEY),)
SLEEPER = ServiceSpec(
    annotations=Annotations(name="any"), task=TaskSpec(driver="process", container=ContainerSpec(command=("sleep",)))
)


def with_container(spec: ServiceSpec, **fields: object) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, **fields)))


def configure(spec: ServiceSpec, to: str = "s3://host/one", **fields: object) -> ServiceSpec:
    options = BackupOptions(to=to, **{"cron": "@daily", **fields})
    return build_job(spec.annotations.name, apply_options(import_policy(spec), options), spec)


def build_restore(env: dict[str, str]) -> ServiceSpec:
    source = BackupRepository("data", ("s3://host/one",), GIVEN)
    return jobs.build_restore_job_spec("restore-data", DATA, source, (), (), env)


JOB = configure(build_job("backup-data", build_default_policy(VolumeCopy(name=DATA.name, engine=DATA.engine), "data")))
OLD_JOB = with_container(JOB, labels={})
EDITED_JOB = with_container(JOB, command=(*JOB.task.container.command[:-1], "s3://host/two"))


@pytest.mark.parametrize(
    "spec",
    [
        JOB,
        configure(JOB, "s3://host/two", stop=True, keep=("--keep-last=3",)),
        configure(EDITED_JOB, "s3://host/three"),
        build_restore({}),
        build_restore({REPLACED_NODE: ""}),
        build_restore({TESTED_VOLUME: "old"}),
        build_image_store_spec(),
        build_stack_store_spec(),
    ],
)
def test_new_system_task_declares_what_migration_reads_from_its_command(spec: ServiceSpec) -> None:
    legacy = classify_system_task(with_container(spec, labels={}))
    assert legacy is not None
    assert read_declaration(spec.task, {legacy.KIND: type(legacy)}) == classify_system_task(spec) == legacy
    assert not find_unsupported_fields(spec.task, spec.task.container)


def test_stored_declaration_identifies_task_without_known_command() -> None:
    # The label is spelled out because stored services contain exactly this format and fingerprint.
    label = '{"kind":"backup-store","parameters":{"node_id":"n2","path":"/srv"},"fingerprint":"e37cdc57d3f7d3ee"}'
    spec = with_container(SLEEPER, labels={"swarmbus.system-task": label})
    assert classify_system_task(spec) == BackupStore(node_id=NodeId("n2"), path="/srv")


@pytest.mark.parametrize("driver", ["docker", "oci", "fake"])
def test_declaration_is_ignored_with_other_driver(driver: str) -> None:
    assert classify_system_task(replace(declare_system_task(SLEEPER, ImageStore()).task, driver=driver)) is None


def test_operator_cannot_write_declaration_or_use_one_in_confined_process() -> None:
    confined = with_container(SLEEPER, isolation=CONFINED)
    declared = declare_system_task(confined, ImageStore())
    assert not task_host_access(confined.task)
    assert classify_system_task(declared) is None
    assert DECLARATION_LABEL in service_label_denial(declared, confined)


@pytest.mark.parametrize("label", ["", "[]", "{", '{"kind":"later","fingerprint":""}'])
def test_command_identifies_task_when_declaration_is_unreadable(label: str) -> None:
    assert classify_system_task(with_container(JOB, labels={DECLARATION_LABEL: label})) == classify_system_task(JOB)


STORE_SPEC = declare_system_task(
    with_container(SLEEPER, command=(*STORE, "4260", "/srv")), BackupStore(node_id=NodeId(""), path="/srv")
)


@pytest.mark.parametrize(
    ("original", "edited"),
    [
        (JOB, EDITED_JOB),
        (JOB, with_container(JOB, args=("--keep-last=1",))),
        (JOB, replace(JOB, task=replace(JOB.task, copies=replace(JOB.task.copies, name="other")))),
        (JOB, replace(JOB, task=replace(JOB.task, copies=None))),
        (build_restore({}), with_container(build_restore({}), env=(f"{TESTED_VOLUME}=old",))),
        (STORE_SPEC, with_container(STORE_SPEC, command=("sleep",))),
        (
            STORE_SPEC,
            replace(STORE_SPEC, task=replace(STORE_SPEC.task, placement=Placement(constraints=("node.id==n3",)))),
        ),
    ],
)
def test_declaration_is_ignored_after_template_is_edited(original: ServiceSpec, edited: ServiceSpec) -> None:
    assert classify_system_task(edited) == classify_system_task(with_container(edited, labels={}))
    assert classify_system_task(edited) != classify_system_task(original)


@pytest.mark.parametrize(
    ("spec", "to"), [(JOB, "s3://host/one"), (OLD_JOB, "s3://host/one"), (EDITED_JOB, "s3://host/two")]
)
def test_declaration_alone_never_changes_stored_backup_job(spec: ServiceSpec, to: str) -> None:
    assert configure(spec, to) == spec
    assert configure(spec, to, cron="@hourly").task == spec.task


def test_update_declares_task_again() -> None:
    state, spec = StoreState(), build_stack_store_spec()
    state.apply(Transaction(client="c", sequence=1, at=1.0, ops=(create(Service(id="s", spec=spec)),)))
    request = UpdateServiceRequest(service_id="s", version=1, spec=with_container(spec, env=("STACK_IMAGES_BYTES=5",)))
    task = update_service(state, request, 2.0).obj.spec.task
    assert task.container.env == ("STACK_IMAGES_BYTES=5",)
    assert read_declaration(task, {StackImageStore.KIND: StackImageStore})


def test_renewed_declaration_of_backup_store_follows_its_constraint() -> None:
    moved = replace(STORE_SPEC, task=replace(STORE_SPEC.task, placement=Placement(constraints=("node.id==n3",))))
    declared = read_declaration(redeclare_system_task(STORE_SPEC, moved).task, {BackupStore.KIND: BackupStore})
    assert declared == BackupStore(node_id=NodeId("n3"), path="/srv")


@pytest.mark.parametrize(
    ("original", "edited"),
    [
        (JOB, EDITED_JOB),
        (JOB, replace(JOB, task=replace(JOB.task, copies=None))),
        (build_image_store_spec(), with_container(build_image_store_spec(), command=("sleep",))),
    ],
)
def test_update_that_falsifies_declaration_is_rejected(original: ServiceSpec, edited: ServiceSpec) -> None:
    with pytest.raises(InvalidArgument, match="cannot change the command or volume of system service"):
        redeclare_system_task(original, edited)


def test_update_with_its_own_declaration_is_accepted() -> None:
    changed = configure(JOB, "s3://host/two")
    assert redeclare_system_task(JOB, changed) is changed


def test_viewer_cannot_read_backup_destination_in_declaration() -> None:
    assert "s3://host/one" in JOB.task.container.labels[DECLARATION_LABEL]
    assert redact_for_role(UserRole.VIEWER, JOB) == redact_for_role(UserRole.VIEWER, OLD_JOB)
