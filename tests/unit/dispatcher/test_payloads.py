"""Tests for creating, updating, removing, and rotating secrets and configs."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.secrets_configs import (
    create_secret_or_config,
    list_secrets_or_configs,
    list_versions,
    remove_secret_or_config,
    rotate_secret_or_config,
    update_secret_or_config,
)
from swarmbus.dispatcher.core.control.services import create_service
from swarmbus.dispatcher.core.control.volumes import create_volume
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.messages.control import CreateServiceRequest, Filters
from swarmbus.kit.model.ids import SecretId, ServiceId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.security.secret_fingerprints import is_content_rejected
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    CronSchedule,
    DriverConfig,
    EndpointSpec,
    FileTarget,
    Global,
    IngressConfig,
    PortConfig,
    Replicated,
    ReplicatedJob,
    SecretReference,
    SecretSpec,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateState
from swarmbus.kit.model.storage.volumes import VolumeSecret, VolumeSpec
from swarmbus.kit.state.redaction import without_payload
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import build_remove_op
from tests.support.fakes.pki import Authority
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace


def write(swarm: MemorySwarm, outcome: RequestResult) -> Secret | Config:
    result = swarm.write(*outcome.ops)
    assert result.conflict is None, result
    assert outcome.obj is not None
    table = Table.SECRET if isinstance(outcome.obj, Secret) else Table.CONFIG
    stored = swarm.state.get(table, outcome.obj.id)
    assert isinstance(stored, Secret | Config)
    return stored


def secret_spec(name: str = "password", data: bytes = b"one", **labels: str) -> SecretSpec:
    return SecretSpec(annotations=Annotations(name=name, labels=labels), data=data)


def add_secret(swarm: MemorySwarm, name: str = "password", **labels: str) -> Secret:
    spec = secret_spec(name, b"one", **labels)
    created = write(swarm, create_secret_or_config(swarm.state, SECRETS, spec, "", f"id-{name}"))
    assert isinstance(created, Secret)
    return created


def task_spec_using(secret: Secret) -> TaskSpec:
    reference = SecretReference(
        secret_id=secret.id, secret_name=secret.spec.annotations.name, target=FileTarget(name="file")
    )
    return TaskSpec(driver="fake", container=ContainerSpec(image="v1", secrets=(reference,)))


def rotate(
    swarm: MemorySwarm, data: bytes = b"two", new_id: str = "new", request: str = ""
) -> tuple[Secret, tuple[str, ...]]:
    outcome, users = rotate_secret_or_config(swarm.state, SECRETS, "password", data, request, new_id, swarm.now)
    created = write(swarm, outcome)
    assert isinstance(created, Secret)
    return created, users


def secrets_of(swarm: MemorySwarm, *services: str) -> set[str]:
    """Return the secret data used by running tasks."""
    tasks = [task for name in services or ("web",) for task in swarm.running(name)]
    specs = [swarm.state.spec(task.service_id, task.spec_version) for task in tasks]
    ids = {reference.secret_id for spec in specs if spec is not None for reference in spec.task.container.secrets}
    return {swarm.state.secrets[each].spec.data.decode() for each in ids}


def test_port_tls_secret_must_exist_and_cannot_be_removed_while_used() -> None:
    port = PortConfig(target_port=80, published_port=443, ingress=IngressConfig(tls_secret="site"))
    spec = a_service_spec("web", endpoint=EndpointSpec(ports=(port,)))
    swarm = MemorySwarm(0)
    with pytest.raises(InvalidArgument, match="there is no such secret"):
        create_service(swarm.state, CreateServiceRequest(spec=spec), ServiceId("web"), 1.0)
    write(swarm, create_secret_or_config(swarm.state, SECRETS, secret_spec("site", b"password"), "", "wrong"))
    with pytest.raises(InvalidArgument, match="not a certificate with its key"):
        create_service(swarm.state, CreateServiceRequest(spec=spec), ServiceId("web"), 1.0)
    swarm.write(*remove_secret_or_config(swarm.state, SECRETS, "site").ops)
    authority = Authority()
    pem = authority.pem + authority.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write(swarm, create_secret_or_config(swarm.state, SECRETS, secret_spec("site", pem), "", "right"))
    swarm.write(*create_service(swarm.state, CreateServiceRequest(spec=spec), ServiceId("web"), 1.0).ops)
    with pytest.raises(InvalidArgument, match="used by service web"):
        remove_secret_or_config(swarm.state, SECRETS, "site")
    with pytest.raises(InvalidArgument, match="private key"):
        rotate_secret_or_config(swarm.state, SECRETS, "site", authority.pem, "", "newer", 2.0)
    outcome, users = rotate_secret_or_config(swarm.state, SECRETS, "site", pem + b"\n", "", "newer", 2.0)
    assert users == (), "gateways must load the certificate without a new task"
    swarm.write(*outcome.ops)


@pytest.mark.parametrize(
    "spec",
    [
        secret_spec(""),
        secret_spec("-x"),
        secret_spec("x-"),
        secret_spec("a" * 65),
        secret_spec("a b"),
        secret_spec(data=b""),
        secret_spec(data=bytes(512_000)),
    ],
)
def test_create_rejects_invalid_secret(spec: SecretSpec) -> None:
    with pytest.raises(InvalidArgument):
        create_secret_or_config(MemorySwarm(0).state, SECRETS, spec, "", "x")


def test_secret_and_config_creation_accepts_maximum_size_and_allowed_name_characters() -> None:
    view = MemorySwarm(0).state
    assert create_secret_or_config(view, SECRETS, secret_spec("a.b_c-D9", bytes(511_999)), "", "x").ops
    assert create_secret_or_config(view, SECRETS, secret_spec("a", bytes(1)), "", "x").ops
    config = ConfigSpec(annotations=Annotations(name="a" * 64), data=bytes(1_023_999))
    assert create_secret_or_config(view, CONFIGS, config, "", "x").ops
    with pytest.raises(InvalidArgument):
        create_secret_or_config(view, CONFIGS, _replace(config, data=bytes(1_024_000)), "", "x")


def test_driver_backed_secret_cannot_contain_data() -> None:
    view = MemorySwarm(0).state
    driver_spec = _replace(secret_spec(data=b""), driver=DriverConfig(name="vault"))
    assert create_secret_or_config(view, SECRETS, driver_spec, "", "x").ops
    with pytest.raises(InvalidArgument, match="must be empty: the driver provides the data"):
        create_secret_or_config(view, SECRETS, _replace(driver_spec, data=b"hush"), "", "x")


def test_secret_creation_is_idempotent_per_request_id() -> None:
    swarm = MemorySwarm(0)
    first = write(swarm, create_secret_or_config(swarm.state, SECRETS, secret_spec(), "request", "x"))
    again = create_secret_or_config(swarm.state, SECRETS, secret_spec(), "request", "y")
    assert again.ops == ()
    assert again.obj == first


def test_secret_creation_rejects_duplicate_name() -> None:
    swarm = MemorySwarm(0)
    add_secret(swarm)
    outcome = create_secret_or_config(swarm.state, SECRETS, secret_spec("PASSWORD"), "", "other")
    conflict = swarm.write(*outcome.ops).conflict
    assert conflict is not None
    assert conflict.reason == "name"


def test_redacted_secret_omits_data() -> None:
    assert without_payload(add_secret(MemorySwarm(0))).spec.data == b""


def test_secret_update_changes_only_labels_and_requires_current_version() -> None:
    swarm = MemorySwarm(0)
    secret = add_secret(swarm)
    labeled = secret_spec(data=b"", colour="red")
    created = write(swarm, update_secret_or_config(swarm.state, SECRETS, secret.id, secret.meta.version, labeled))
    assert (created.spec.annotations.labels, created.spec.data) == ({"colour": "red"}, b"one")
    for spec in (secret_spec(data=b"other"), secret_spec("other", data=b"")):
        with pytest.raises(InvalidArgument, match="rotate"):
            update_secret_or_config(swarm.state, SECRETS, secret.id, created.meta.version, spec)
    nameless = _replace(labeled, annotations=_replace(labeled.annotations, labels={" ": "red"}))
    with pytest.raises(InvalidArgument, match="a label needs a key"):
        update_secret_or_config(swarm.state, SECRETS, secret.id, created.meta.version, nameless)
    with pytest.raises(Conflict):
        update_secret_or_config(swarm.state, SECRETS, secret.id, secret.meta.version, labeled)


def test_secret_cannot_be_removed_while_service_uses_it() -> None:
    swarm = MemorySwarm(1)
    secret = add_secret(swarm)
    swarm.create_service(a_service_spec(task=task_spec_using(secret)))
    with pytest.raises(InvalidArgument, match="used by service web"):
        remove_secret_or_config(swarm.state, SECRETS, "password")
    swarm.remove_service("web")
    swarm.write(*remove_secret_or_config(swarm.state, SECRETS, "password").ops)
    assert not swarm.state.secrets
    with pytest.raises(NotFound):
        remove_secret_or_config(swarm.state, SECRETS, "password")


def is_in_use(swarm: MemorySwarm) -> bool:
    """Return True if the secret cannot be removed."""
    try:
        remove_secret_or_config(swarm.state, SECRETS, "password")
    except InvalidArgument:
        return True
    return False


@pytest.mark.parametrize("mode", [Replicated(replicas=2), Replicated(replicas=0), Global()])
def test_secret_needed_for_rollback_cannot_be_removed_during_update(mode: ServiceMode) -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(a_service_spec(mode=mode, task=task_spec_using(add_secret(swarm))))
    swarm.settle()
    swarm.update_service("web", a_service_spec(mode=mode, image="v2"))
    with pytest.raises(InvalidArgument, match="wait for their update to finish"):
        remove_secret_or_config(swarm.state, SECRETS, "password")
    swarm.update_service("web", a_service_spec(mode=mode, image="v2", update=UpdateConfig(monitor_s=9)))
    assert is_in_use(swarm)
    swarm.settle()
    assert is_in_use(swarm) is bool(swarm.running())
    swarm.advance_time(60)
    assert not is_in_use(swarm)
    swarm.update_service("web", a_service_spec(mode=mode, image="v2"))
    assert not is_in_use(swarm), "this update must not change any task"


def test_secret_is_retained_for_rollback_of_paused_update_but_released_after_rollback() -> None:
    swarm = MemorySwarm(1)
    secret = add_secret(swarm)
    swarm.create_service()
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED if task.spec_version == 2 else None
    swarm.update_service(
        "web", a_service_spec(task=task_spec_using(secret), update=UpdateConfig(failure_action=FailureAction.ROLLBACK))
    )
    assert is_in_use(swarm)
    swarm.advance_time(60)
    assert not is_in_use(swarm), "the secret must be released after the rollback"
    swarm.update_service("web", a_service_spec(task=task_spec_using(secret)))
    swarm.advance_time(60)
    swarm.update_service("web", a_service_spec())
    swarm.update_service("web", pause=True)
    swarm.advance_time(60)
    assert is_in_use(swarm)


def test_updated_job_releases_secret_of_previous_run() -> None:
    swarm = MemorySwarm(1)
    job = ReplicatedJob(max_concurrent=1, total_completions=1)
    swarm.create_service(a_service_spec(mode=job, task=task_spec_using(add_secret(swarm))))
    swarm.settle()
    swarm.update_service("web", a_service_spec(mode=job))
    swarm.settle()
    assert not is_in_use(swarm)


def test_secret_is_retained_while_tasks_of_older_spec_need_it() -> None:
    swarm = MemorySwarm(1)
    hourly = ReplicatedJob(schedule=CronSchedule(cron="@hourly"))
    swarm.create_service(a_service_spec(mode=hourly, task=task_spec_using(add_secret(swarm))))
    swarm.advance_time(3600)
    (task,) = swarm.tasks()
    swarm.update_service("web", a_service_spec(mode=hourly))
    swarm.settle()
    assert is_in_use(swarm), "a run in progress must keep its original secret"
    swarm.end_task(task, TaskState.COMPLETE)
    swarm.settle()
    assert not is_in_use(swarm)


def test_secret_is_retained_while_task_from_two_updates_ago_still_uses_it() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(replicas=2, task=task_spec_using(add_secret(swarm))))
    swarm.settle()
    swarm.update_service("web", a_service_spec(replicas=2, image="v2", update=UpdateConfig(delay_s=50)))
    swarm.update_service("web", a_service_spec(replicas=2, image="v3", update=UpdateConfig(delay_s=50)))
    swarm.settle()
    assert is_in_use(swarm)
    swarm.advance_time(60)
    assert not is_in_use(swarm)


def test_secret_used_by_volume_cannot_be_removed_and_volume_gets_its_rotated_version() -> None:
    swarm = MemorySwarm(1)
    secret = add_secret(swarm)
    spec = VolumeSpec(
        annotations=Annotations(name="data"),
        driver=DriverConfig(name="shared"),
        secrets=(VolumeSecret(key="login", secret_id=secret.id),),
    )
    swarm.write(*create_volume(swarm.state, spec, "", "v").ops)
    swarm.settle()
    with pytest.raises(InvalidArgument, match="used by volume data"):
        remove_secret_or_config(swarm.state, SECRETS, "password")
    created, users = rotate(swarm)
    swarm.settle()
    (volume,) = swarm.state.volumes.values()
    assert [each.secret_id for each in volume.spec.secrets] == [created.id]
    assert (users, list(swarm.state.secrets)) == ((), [created.id])


def test_old_secret_version_is_retained_while_volume_uses_it() -> None:
    swarm = MemorySwarm(1)
    secret = add_secret(swarm)
    swarm.depose()
    rotate(swarm)
    given = (VolumeSecret(key="login", secret_id=secret.id),)
    spec = VolumeSpec(annotations=Annotations(name="data"), driver=DriverConfig(name="shared"), secrets=given)
    swarm.write(*create_volume(swarm.state, spec, "", "v").ops)
    swarm.become_leader()
    swarm.settle()
    assert secret.id in swarm.state.secrets
    swarm.write(build_remove_op(*swarm.state.volumes.values()))
    swarm.settle()
    assert secret.id not in swarm.state.secrets


def listed_names(swarm: MemorySwarm, filters: Filters) -> list[str]:
    return [secret.spec.annotations.name for secret in list_secrets_or_configs(swarm.state, SECRETS, filters)]


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        (Filters(), ["alpha", "beta", "gamma"]),
        (Filters(names=("beta",)), ["beta"]),
        (Filters(name_prefixes=("al",), names=("beta",)), ["alpha", "beta"]),
        (Filters(id_prefixes=("id-g",)), ["gamma"]),
        (Filters(labels={"tier": ""}), ["alpha", "gamma"]),
        (Filters(labels={"tier": "front"}), ["gamma"]),
        (Filters(labels={"tier": "front"}, names=("alpha",)), []),
    ],
)
def test_secret_list_applies_filters(filters: Filters, names: list[str]) -> None:
    swarm = MemorySwarm(0)
    add_secret(swarm, "gamma", tier="front")
    add_secret(swarm, "alpha", tier="back")
    add_secret(swarm, "beta")
    assert listed_names(swarm, filters) == names


# -- rotation


def test_secret_rotation_updates_services_and_eventually_deletes_old_version() -> None:
    swarm = MemorySwarm(2, history=1)
    secret = add_secret(swarm)
    swarm.create_service(a_service_spec(replicas=3, task=task_spec_using(secret)))
    swarm.create_service(a_service_spec("other"))
    swarm.settle()
    created, users = rotate(swarm)
    assert (created.number, users) == (2, ("web",))
    swarm.advance_time(5)
    assert secrets_of(swarm) == {"two"}
    assert [each.number for each in list_versions(swarm.state, SECRETS, created)] == [2, 1], (
        "the version needed for a rollback must be retained"
    )
    swarm.advance_time(100)
    assert len(swarm.running()) == 3
    status = swarm.service().update_status
    assert status is not None
    assert status.state is UpdateState.COMPLETED
    assert [each.number for each in list_versions(swarm.state, SECRETS, created)] == [2]


def test_rotation_of_replaced_version_is_rejected() -> None:
    swarm = MemorySwarm(2)
    secret = add_secret(swarm)
    swarm.create_service(a_service_spec(task=task_spec_using(secret)))
    rotate(swarm)
    with pytest.raises(FailedPrecondition, match="already been replaced"):
        rotate_secret_or_config(swarm.state, SECRETS, secret.id, b"three", "", "late", swarm.now)


def test_failed_secret_rotation_rolls_back_regardless_of_update_policy() -> None:
    swarm = MemorySwarm(2)
    secret = add_secret(swarm)
    swarm.create_service(a_service_spec(replicas=3, task=task_spec_using(secret)))
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED if task.spec_version == 2 else None
    rotate(swarm)
    swarm.advance_time(200)
    status = swarm.service().update_status
    assert status is not None
    assert status.state is UpdateState.ROLLBACK_COMPLETED
    assert secrets_of(swarm) == {"one"}
    assert len(swarm.running()) == 3


def test_failed_secret_rotation_rolls_back_all_services() -> None:
    """Otherwise, a service without a health check would keep the version that locks it out."""
    swarm = MemorySwarm(2)
    secret = add_secret(swarm)
    for name in ("api", "worker", "other"):
        swarm.create_service(
            a_service_spec(name, replicas=2, task=task_spec_using(secret) if name != "other" else None)
        )
    swarm.advance_time(10)
    swarm.update_service("worker", a_service_spec("worker", replicas=3, task=task_spec_using(secret)))
    swarm.advance_time(10)
    others = swarm.running("other")
    api = swarm.service("api").id
    swarm.behavior = lambda task: TaskState.FAILED if (task.service_id, task.spec_version) == (api, 2) else None
    created, _ = rotate(swarm)
    swarm.advance_time(200)
    assert secrets_of(swarm, "api", "worker") == {"one"}
    assert (len(swarm.running("api")), len(swarm.running("worker"))) == (2, 3)
    assert swarm.running("other") == others
    current, rolled_back = list_secrets_or_configs(swarm.state, SECRETS, Filters())
    assert (current.id, rolled_back.id) == (secret.id, created.id)
    assert is_content_rejected(current.spec.annotations.labels, b"two")
    for name in ("api", "worker"):
        status = swarm.service(name).update_status
        assert status is not None
        assert status.state is UpdateState.ROLLBACK_COMPLETED
    assert "because service api failed to start with version 2 of secret password" in status.message

    swarm.behavior = lambda task: None
    again, users = rotate(swarm, b"two", "again")
    assert (again.number, users) == (3, ("api", "worker"))
    assert not is_content_rejected(again.spec.annotations.labels, b"two"), (
        "an explicit retry of the same value must be accepted"
    )
    swarm.advance_time(200)
    assert secrets_of(swarm, "api", "worker") == {"two"}


def test_failed_update_of_one_service_does_not_undo_earlier_secret_rotation() -> None:
    swarm = MemorySwarm(2)
    secret = add_secret(swarm)
    for name in ("api", "worker"):
        swarm.create_service(a_service_spec(name, task=task_spec_using(secret)))
    swarm.advance_time(10)
    created, _ = rotate(swarm)
    swarm.advance_time(100)
    swarm.behavior = lambda task: TaskState.FAILED if task.spec_version == 3 else None
    swarm.set_image("api", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(100)
    assert swarm.state.secrets[created.id].superseded_by is None
    assert secrets_of(swarm, "api", "worker") == {"two"}


@pytest.mark.parametrize(
    ("action", "images", "final_state"),
    [
        (FailureAction.ROLLBACK, {"v1"}, UpdateState.ROLLBACK_COMPLETED),
        (FailureAction.PAUSE, {"v1", "v2"}, UpdateState.PAUSED),
    ],
)
def test_secret_rotation_during_failing_update_preserves_rollback_target(
    action: FailureAction, images: set[str], final_state: UpdateState
) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(replicas=2, task=task_spec_using(add_secret(swarm))))
    swarm.advance_time(1)
    swarm.behavior = lambda task: TaskState.FAILED if swarm.images([task]) == ["v2"] else None
    swarm.set_image("web", "v2", UpdateConfig(failure_action=action))
    rotate(swarm)
    swarm.advance_time(100)
    status = swarm.service().update_status
    assert status is not None
    assert status.state is final_state
    assert set(swarm.images(swarm.tasks(where=is_task_active))) == images


def test_service_created_during_secret_rotation_gets_newest_secret_version() -> None:
    swarm = MemorySwarm(1)
    swarm.settle()
    old = add_secret(swarm)
    rotate(swarm)
    rotate(swarm, b"three", "newest")
    proposals = swarm.plan()  # the old versions are about to be deleted
    swarm.create_service(a_service_spec(task=task_spec_using(old)))
    for proposal in proposals:
        swarm.commit(proposal)
    swarm.settle()
    assert secrets_of(swarm) == {"three"}


def test_service_that_rolled_back_one_secret_rotation_still_gets_next_rotation() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(a_service_spec(task=task_spec_using(add_secret(swarm))))
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED if task.spec_version == 2 else None
    rotate(swarm)
    swarm.advance_time(100)
    rotate(swarm, b"three", "third")
    swarm.advance_time(100)
    assert secrets_of(swarm) == {"three"}


def test_secret_rotation_is_idempotent_per_request_id() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(task=task_spec_using(add_secret(swarm))))
    created, users = rotate(swarm, request="r")
    again, same = rotate_secret_or_config(swarm.state, SECRETS, "password", b"two", "r", "x", swarm.now)
    assert (again.ops, again.obj, same) == ((), created, users)


def test_secret_name_resolves_to_newest_version_and_removal_deletes_all_versions() -> None:
    swarm = MemorySwarm(1)
    secret = add_secret(swarm)
    swarm.create_service(a_service_spec(task=task_spec_using(secret)))
    created, _ = rotate(swarm)
    assert swarm.state.find_id_by_name(Table.SECRET, "password") == created.id
    swarm.remove_service("web")
    swarm.write(*remove_secret_or_config(swarm.state, SECRETS, "password").ops)
    assert not swarm.state.secrets


def test_unused_old_secret_version_is_deleted_immediately_after_leader_change() -> None:
    swarm = MemorySwarm(1)
    add_secret(swarm)
    swarm.depose()
    rotate(swarm)
    swarm.become_leader()
    swarm.settle()
    assert list(swarm.state.secrets) == [SecretId("new")]


def test_job_uses_rotated_secret_on_next_run() -> None:
    swarm = MemorySwarm(1)
    task = task_spec_using(add_secret(swarm))
    swarm.create_service(a_service_spec(mode=ReplicatedJob(), task=task))
    swarm.settle()
    rotate(swarm)
    swarm.advance_time(10)
    assert len(swarm.tasks()) == 1
    swarm.set_image("web", "v2")
    swarm.advance_time(10)
    live: Iterable[str] = {
        reference.secret_id
        for task_ in swarm.tasks(where=lambda t: t.status.state is TaskState.RUNNING)
        if (spec := swarm.state.spec(task_.service_id, task_.spec_version)) is not None
        for reference in spec.task.container.secrets
    }
    assert live == {"new"}


def test_config_rotation_works_like_secret_rotation() -> None:
    swarm = MemorySwarm(1)
    spec = ConfigSpec(annotations=Annotations(name="password"), data=b"one")
    config = write(swarm, create_secret_or_config(swarm.state, CONFIGS, spec, "", "c1"))
    assert isinstance(config, Config)
    reference = ConfigReference(config_id=config.id, config_name="password", target=FileTarget(name="file"))
    task = TaskSpec(driver="fake", container=ContainerSpec(image="v1", configs=(reference,)))
    swarm.create_service(a_service_spec(task=task))
    swarm.settle()
    outcome, users = rotate_secret_or_config(swarm.state, CONFIGS, "password", b"two", "", "c2", swarm.now)
    write(swarm, outcome)
    swarm.advance_time(100)
    assert users == ("web",)
    assert [r.config_id for r in swarm.service().spec.task.container.configs] == ["c2"]
    assert len(swarm.running()) == 1


def test_malformed_fingerprint_matches_no_content() -> None:
    assert not is_content_rejected({"swarmbus.refused": "yes"}, b"value")
