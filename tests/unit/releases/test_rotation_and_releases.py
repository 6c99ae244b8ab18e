"""Tests that rotations, scaling, and releases don't undo or advance one another."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.secrets_configs import create_secret_or_config, rotate_secret_or_config
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.extensions import ExtensionSpec
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Extension
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    FileTarget,
    Replicated,
    SecretReference,
    SecretSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateState
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.simulated.canary_releases import CanarySwarm
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.dispatcher.test_canary import break_canary, change_spec, request
from tests.unit.dispatcher.test_cluster_restores import restored
from tests.unit.dispatcher.test_granted_claims import OPERATOR, build_account
from tests.unit.dispatcher.test_issues import issues

STEPS = "5%:10s,50%:manual"
SLOW = UpdateConfig(delay_s=50)


def change_container(swarm: MemorySwarm, **fields: object) -> None:
    spec = swarm.service().spec
    change_spec(swarm, replace(spec, task=replace(spec.task, container=replace(spec.task.container, **fields))))


def build_swarm() -> CanarySwarm:
    """Return a cluster whose service runs v1 with the secrets "key" and "token" and the config "file"."""
    swarm = CanarySwarm()
    for kind, spec_type, name in (
        (SECRETS, SecretSpec, "key"),
        (SECRETS, SecretSpec, "token"),
        (CONFIGS, ConfigSpec, "file"),
    ):
        spec = spec_type(annotations=Annotations(name=name), data=b"1")
        swarm.write(*create_secret_or_config(swarm.state, kind, spec, "", f"{name}1").ops)
    secrets = tuple(
        SecretReference(secret_id=SecretId(f"{name}1"), secret_name=name, target=FileTarget(name=name))
        for name in ("key", "token")
    )
    config = ConfigReference(config_id=ConfigId("file1"), config_name="file", target=FileTarget(name="file"))
    change_container(swarm, secrets=secrets, configs=(config,))
    swarm.advance_time(100)
    return swarm


def rotate(swarm: MemorySwarm, version: str) -> None:
    name = version[:-1]
    kind = CONFIGS if name == "file" else SECRETS
    swarm.write(*rotate_secret_or_config(swarm.state, kind, name, version.encode(), "", version, swarm.now)[0].ops)
    swarm.settle()


def describe(swarm: MemorySwarm, task) -> tuple[str, str]:
    container = swarm.state.spec(task.service_id, task.spec_version).task.container
    return container.image or container.command[0], container.secrets[0].secret_id if container.secrets else ""


def list_versions(swarm: MemorySwarm) -> set[tuple[str, str]]:
    """Return the image and the version of "key" of each active task."""
    return {describe(swarm, task) for task in swarm.tasks(where=is_task_active)}


def fail_tasks_with(swarm: MemorySwarm, part: str) -> None:
    swarm.behavior = lambda task: TaskState.FAILED if part in describe(swarm, task) else None


def get_state(swarm: MemorySwarm) -> UpdateState:
    return swarm.service().update_status.state


def list_secret_remedies(swarm: MemorySwarm) -> list[str]:
    return [each.remedy for each in issues(swarm) if "of secret key, which was replaced" in each.text]


def start_canary() -> CanarySwarm:
    swarm = build_swarm()
    swarm.release(steps=STEPS)
    swarm.run_traffic(12)
    assert swarm.canary.step == 1
    return swarm


def start_paused_update() -> CanarySwarm:
    swarm = build_swarm()
    swarm.set_image("web", "v2", SLOW)
    swarm.settle()
    request(swarm, pause=True)
    return swarm


# -- undoing code


@pytest.mark.parametrize("is_rotation_finished", [True, False])
def test_rollback_after_rotation_undoes_code_and_keeps_secret(is_rotation_finished: bool) -> None:
    swarm = build_swarm()
    swarm.set_image("web", "v2")
    swarm.advance_time(100)
    for version in ("key2", "key3"):
        rotate(swarm, version)
        swarm.advance_time(100 if is_rotation_finished else 0)
    for image in ("v1", "v2"):
        request(swarm, rollback=True)
        swarm.advance_time(100)
        assert list_versions(swarm) == {(image, "key3")}


def test_update_to_stored_spec_keeps_current_secret() -> None:
    swarm = build_swarm()
    stored = swarm.service().spec
    for image, version in (("v2", "key2"), ("v3", "key3")):
        swarm.set_image("web", image)
        rotate(swarm, version)
        swarm.advance_time(100)
    change_spec(swarm, stored)
    swarm.advance_time(100)
    assert list_versions(swarm) == {("v1", "key3")}


@pytest.mark.parametrize("start", [start_canary, start_paused_update])
@pytest.mark.parametrize("action", ["abort", "rollback", "finish"])
def test_rotation_reaches_all_tasks_when_held_update_ends(start, action: str) -> None:
    swarm = start()
    rotate(swarm, "key2")
    (remedy,) = list_secret_remedies(swarm)
    assert ("service promote --full web" if start is start_canary else "service resume web") in remedy
    assert "service abort web" in remedy
    finish = {"promote": True, "promote_fully": True} if start is start_canary else {"resume": True}
    request(swarm, **(finish if action == "finish" else {action: True}))
    swarm.advance_time(500)
    assert list_versions(swarm) == {("v2" if action == "finish" else "v1", "key2")}
    assert not list_secret_remedies(swarm)


def test_automatic_canary_rollback_keeps_rotated_secret() -> None:
    swarm = start_canary()
    rotate(swarm, "key2")
    break_canary(swarm)
    swarm.run_traffic(20)
    swarm.advance_time(100)
    assert list_versions(swarm) == {("v1", "key2")}


def test_automatic_rollback_keeps_rotated_secret() -> None:
    swarm = build_swarm()
    fail_tasks_with(swarm, "v2")
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    rotate(swarm, "key2")
    swarm.advance_time(100)
    assert list_versions(swarm) == {("v1", "key2")}


def test_abort_restores_config_that_changed_during_release() -> None:
    swarm = start_canary()
    rotate(swarm, "file2")
    request(swarm, abort=True)
    assert swarm.service().spec.task.container.configs[0].config_id == "file1"


@pytest.mark.parametrize("start", [start_canary, start_paused_update])
def test_cluster_restore_keeps_rotated_secret(start) -> None:
    swarm = start()
    rotate(swarm, "key2")
    service = restored(swarm).service()
    assert (service.spec.task.container.image, service.spec.task.container.secrets[0].secret_id) == ("v1", "key2")
    assert start is not start_canary or service.previous_spec is None


# -- updates in progress


@pytest.mark.parametrize("is_canary", [True, False])
@pytest.mark.parametrize("change", ["key2", "file2", "scale"])
def test_rotation_and_scaling_do_not_resume_paused_update(is_canary: bool, change: str) -> None:
    swarm = start_canary() if is_canary else start_paused_update()
    if is_canary:
        request(swarm, pause=True)
    stable = swarm.list_running("v1")
    if change == "scale":
        change_spec(swarm, replace(swarm.service().spec, mode=Replicated(replicas=5)))
    else:
        rotate(swarm, change)
    swarm.advance_time(500)
    assert get_state(swarm) is UpdateState.PAUSED
    assert swarm.list_running("v1")[: len(stable)] == stable
    assert not is_canary or swarm.canary.step == 1


@pytest.mark.parametrize("start", [start_canary, start_paused_update])
def test_restarted_stable_task_gets_rotated_secret_without_new_code(start) -> None:
    swarm = start()
    rotate(swarm, "key2")
    stable = {task.id for task in swarm.list_running("v1")}
    for task in swarm.list_running("v1"):
        swarm.write(build_update_op(replace(task, status=replace(task.status, state=TaskState.FAILED))))
    swarm.advance_time(30)
    assert [describe(swarm, task) for task in swarm.list_running("v1")] == [("v1", "key2")] * len(stable)


def test_restarted_task_gets_new_secret_when_rotation_is_paused() -> None:
    swarm = build_swarm()
    change_spec(swarm, replace(swarm.service().spec, update=SLOW))
    rotate(swarm, "key2")
    request(swarm, pause=True)
    for task in swarm.running():
        swarm.end_task(task, TaskState.FAILED)
    swarm.advance_time(30)
    assert list_versions(swarm) == {("v1", "key2")}


def test_secret_rotation_does_not_wait_for_manual_canary_step() -> None:
    swarm = start_canary()
    request(swarm, promote=True)
    swarm.advance_time(100)
    rotate(swarm, "key2")
    swarm.advance_time(100)
    assert list_versions(swarm) == {("v2", "key2")}


# -- failed rotations


@pytest.mark.parametrize("versions", [["key2"], ["key2", "token2"]])
def test_failed_rotation_restores_secret_and_keeps_code_and_rollback_target(versions: list[str]) -> None:
    swarm = build_swarm()
    swarm.set_image("web", "v2")
    swarm.advance_time(100)
    fail_tasks_with(swarm, "key2")
    for version in versions:
        swarm.write(*rotate_secret_or_config(swarm.state, SECRETS, version[:-1], b"2", "", version, swarm.now)[0].ops)
    swarm.advance_time(100)
    assert (list_versions(swarm), get_state(swarm)) == ({("v2", "key1")}, UpdateState.ROLLBACK_COMPLETED)
    assert swarm.service().previous_spec.task.container.image == "v1"
    assert any(each.kind == "update" for each in issues(swarm))


def test_rotation_that_breaks_both_versions_pauses_rollback() -> None:
    swarm = start_canary()
    fail_tasks_with(swarm, "key2")
    rotate(swarm, "key2")
    swarm.advance_time(100)
    assert get_state(swarm) is UpdateState.ROLLBACK_PAUSED
    assert len(swarm.running()) == 3
    assert list_secret_remedies(swarm)


def supersede_key(swarm: MemorySwarm) -> None:
    """Create version 2 of "key" without updating the service, as an earlier release's rollback leaves it."""
    old = swarm.state.secrets["key1"]
    swarm.write(build_update_op(replace(old, superseded_by="key2")), create(replace(old, id="key2", number=2)))


def force_update(swarm: MemorySwarm) -> None:
    spec = swarm.service().spec
    change_spec(swarm, replace(spec, task=replace(spec.task, force_update=1)))
    swarm.advance_time(100)


def test_superseded_secret_is_issue_until_forced_update() -> None:
    swarm = build_swarm()
    supersede_key(swarm)
    running = swarm.running()
    change_spec(swarm, replace(swarm.service().spec, mode=Replicated(replicas=5)))
    assert swarm.running()[:4] == running
    assert list_secret_remedies(swarm) == ["run `swarmctl service update --force web`"]
    force_update(swarm)
    assert (list_versions(swarm), list_secret_remedies(swarm)) == ({("v1", "key2")}, [])


# -- permissions


def build_privileged_swarm() -> CanarySwarm:
    swarm = build_swarm()
    account = build_account(OPERATOR)
    swarm.write(
        create(Extension(id="users", spec=ExtensionSpec(annotations=Annotations(name=account.spec.kind)))),
        create(account),
    )
    assert account.id in swarm.state.resources
    spec = swarm.service().spec
    container = replace(spec.task.container, image="", command=("v1",))
    change_spec(swarm, replace(spec, task=replace(spec.task, driver="process", container=container)))
    swarm.advance_time(100)
    return swarm


def test_rollback_of_privileged_service_keeps_secret_that_only_admins_could_rotate() -> None:
    swarm = build_privileged_swarm()
    change_container(swarm, command=("v2",))
    swarm.advance_time(100)
    rotate(swarm, "key2")
    request(swarm, rollback=True)
    swarm.advance_time(100)
    assert list_versions(swarm) == {("v1", "key2")}


def test_rollback_of_privileged_service_does_not_get_version_that_operator_may_have_written() -> None:
    swarm = build_privileged_swarm()
    change_container(swarm, secrets=())
    swarm.advance_time(100)
    rotate(swarm, "key2")
    request(swarm, rollback=True)
    force_update(swarm)
    assert list_versions(swarm) == {("v1", "key1")}
    assert "swarmctl secret rotate key" in list_secret_remedies(swarm)[0]
    rotate(swarm, "key3")
    swarm.advance_time(100)
    assert (list_versions(swarm), list_secret_remedies(swarm)) == ({("v1", "key3")}, [])


# -- versions that were never promoted


@pytest.mark.parametrize(
    ("start", "action"), [(start_canary, "abort"), (start_canary, "rollback"), (start_paused_update, "abort")]
)
def test_aborted_version_is_not_rollback_target(start, action: str) -> None:
    swarm = start()
    request(swarm, **{action: True})
    with pytest.raises(FailedPrecondition, match="no previous spec"):
        request(swarm, rollback=True)
