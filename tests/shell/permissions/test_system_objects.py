"""System secrets, system services, and reserved labels are for admins only, in every request of an operator."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import swarmbus
from swarmbus.dispatcher.core.control.placeholders import PLACEHOLDER_DATA
from swarmbus.dispatcher.core.permissions import reserved_labels
from swarmbus.features.alerts.messages import DESTINATION
from swarmbus.features.volume_backups.records import SAVE
from swarmbus.kit.errors import AlreadyExists, Conflict, InvalidArgument, PermissionDenied
from swarmbus.kit.messages import control, networks, secrets_configs
from swarmbus.kit.messages.exec import OPEN, OpenExec, RunCommand
from swarmbus.kit.model.cluster_specs import MailConfig
from swarmbus.kit.model.objects import (
    Config,
    Network,
    Secret,
    Service,
    UpdateStatus,
    Volume,
)
from swarmbus.kit.model.security.secret_fingerprints import compute_fingerprint
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    FileTarget,
    HttpConfig,
    IngressConfig,
    Mount,
    NetworkSpec,
    PortConfig,
    Replicated,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, UpdateState
from swarmbus.kit.model.storage.volumes import VolumeSecret, VolumeSpec
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, expiry_record_name
from tests.support.components.user_requests import CLUSTER, send

OPERATOR = User(name="otto", role=UserRole.OPERATOR, public_key=b"o" * 32, ends_at=1.0)
STACK_OPERATOR = replace(OPERATOR, stacks=("site",))
IN_SITE = {STACK_LABEL: "site"}
SYSTEM_SECRETS = (
    "backup-key",
    "backup-door",
    "move-door-0123456789ab",
    "alert-ops",
    "site_smtp",
    "site_s3",
    "site_nas",
)


def named(name: str, labels: dict[str, str] | None = None) -> Annotations:
    return Annotations(name=name, labels={**(IN_SITE if name.startswith("site_") else {}), **(labels or {})})


def secret(name: str, labels: dict[str, str] | None = None) -> Secret:
    return Secret(id=f"id-{name}", spec=SecretSpec(annotations=named(name, labels), data=PLACEHOLDER_DATA))


def using(*names: str, **container: Any) -> TaskSpec:
    secrets = tuple(SecretReference(secret_id=f"id-{n}", secret_name=n, target=FileTarget(name="f")) for n in names)
    return TaskSpec(container=ContainerSpec(image="nginx", secrets=secrets, **container))


def service(name: str, task: TaskSpec, labels: dict[str, str] | None = None, **fields: Any) -> Service:
    return Service(id=f"id-{name}", spec=ServiceSpec(annotations=named(name, labels), task=task), **fields)


def expiry(at: float, *volume_names: str) -> ConfigSpec:
    labels = StackEnd(stack="site", at=at, volumes=volume_names).labels
    return ConfigSpec(annotations=Annotations(name=expiry_record_name("site"), labels=labels), data=b"x")


BACKUP = service(
    "backup-data",
    replace(using("site_s3", command=SAVE), driver="process", copies=VolumeCopy(name="data")),
    update_status=UpdateStatus(state=UpdateState.UPDATING),
)
FILMS = VolumeSpec(
    annotations=named("films"),
    driver=DriverConfig(name="nas"),
    secrets=(VolumeSecret(key="password", secret_id="id-site_nas"),),
)
OBJECTS = (
    replace(CLUSTER, spec=replace(CLUSTER.spec, mail=MailConfig(password_secret="Site_SMTP"))),
    *(secret(name, {"swarmbus.alert": "ops"} if name == "alert-ops" else {}) for name in SYSTEM_SECRETS),
    secret("site_plain"),
    BACKUP,
    service("site_web", using()),
    Volume(id="v", spec=FILMS),
)


def denial(write: tuple[Any, Any], *objects: Any, user: User = OPERATOR) -> str:
    """Return the reason that a request is denied, or an empty string if it is allowed."""
    try:
        send(user, *write, *OBJECTS, *objects)
    except PermissionDenied as error:
        return str(error)
    except AlreadyExists:
        pass  # The store checks names after the permission check.
    return ""


def create(obj: Service) -> tuple[Any, Any]:
    return control.CREATE_SERVICE, control.CreateServiceRequest(spec=obj.spec)


def update(name: str, **fields: Any) -> tuple[Any, Any]:
    return control.UPDATE_SERVICE, control.UpdateServiceRequest(service_id=f"id-{name}", version=0, **fields)


def create_secret(name: str, labels: dict[str, str] | None = None) -> tuple[Any, Any]:
    return secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=secret(name, labels).spec)


def relabel_secret(name: str, labels: dict[str, str], version: int = 0) -> tuple[Any, Any]:
    spec = secret(name, labels).spec
    return secrets_configs.UPDATE_SECRET, secrets_configs.UpdateSecretRequest(
        secret_id=name, version=version, spec=spec
    )


def create_config(spec: ConfigSpec) -> tuple[Any, Any]:
    return secrets_configs.CREATE_CONFIG, secrets_configs.CreateConfigRequest(spec=spec)


def relabel_config(spec: ConfigSpec) -> tuple[Any, Any]:
    return secrets_configs.UPDATE_CONFIG, secrets_configs.UpdateConfigRequest(
        config_id=spec.annotations.name, version=0, spec=spec
    )


def with_certificate(obj: Service, name: str) -> Service:
    ingress = IngressConfig(http=HttpConfig(hosts=("example.org",)), tls_secret=name, tls_auto=True)
    port = PortConfig(target_port=80, published_port=443, ingress=ingress)
    return replace(obj, spec=replace(obj.spec, endpoint=EndpointSpec(ports=(port,))))


def uses_of(name: str) -> Iterator[tuple[Any, Any]]:
    yield create_secret(name)
    yield relabel_secret(name, {})
    yield secrets_configs.ROTATE_SECRET, secrets_configs.RotateSecretRequest(secret_id=name, data=b"x")
    yield secrets_configs.REMOVE_SECRET, secrets_configs.RemoveSecretRequest(secret_id=f"id-{name}")
    yield create(service("site_new", using(name)))
    yield create(with_certificate(service("site_new", using()), name.upper()))
    yield update("site_web", spec=service("site_web", using(name)).spec)


@pytest.mark.parametrize("name", SYSTEM_SECRETS)
def test_operator_is_denied_every_operation_on_system_secret(name: str) -> None:
    for user in (OPERATOR, STACK_OPERATOR) if name.startswith("site_") else (OPERATOR,):
        for write in uses_of(name):
            try:
                reason = denial(write, user=user)
            except InvalidArgument as error:  # Other rules apply first to a secret that is in use.
                is_expected = name in {"site_s3", "site_nas"} and re.search("is used by|not found in stack", str(error))
                reason = str(error) if is_expected else ""
            assert name in reason.lower(), write


@pytest.mark.parametrize("user", [OPERATOR, STACK_OPERATOR])
def test_operator_is_allowed_every_operation_on_ordinary_secret(user: User) -> None:
    assert [denial(write, user=user) for write in uses_of("site_plain")] == [""] * 7
    assert not send(user, *relabel_secret("site_plain", {"a": "b"}), *OBJECTS).secret.spec.data


def test_operator_can_scale_but_not_modify_service_that_uses_system_secret() -> None:
    script = Config(id="c1", spec=ConfigSpec(annotations=named("script"), data=b"x"))
    app = service(
        "app",
        using("site_s3", configs=(ConfigReference(config_id="c1", config_name="script", target=FileTarget(name="s")),)),
    )
    for write in (
        update("app", spec=service("app", using()).spec),
        (control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=app.id)),
        (OPEN, OpenExec(task_id=app.id, act=RunCommand(argv=("sh",)))),
    ):
        assert "uses the system secret site_s3" in denial(write, app, script)
    rotation = secrets_configs.RotateConfigRequest(config_id="script", data=b"y")
    assert "is read by service app" in denial((secrets_configs.ROTATE_CONFIG, rotation), app, script)
    assert not denial(update("app", spec=replace(app.spec, mode=Replicated(replicas=2))), app, script)
    assert not denial((OPEN, OpenExec(task_id="id-site_web", act=RunCommand(argv=("sh",)))))


def test_operator_cannot_roll_back_to_spec_that_requires_admin() -> None:
    for old in (service("app", using("backup-key")), service("app", using(), {"swarmbus.drilled": "passed"})):
        assert denial(update("app", rollback=True), service("app", using(), previous_spec=old.spec))


def test_operator_cannot_scale_restart_or_remove_system_service() -> None:
    spec = BACKUP.spec
    for write in (
        update("backup-data", spec=replace(spec, task=replace(spec.task, force_update=1))),
        update("backup-data", spec=replace(spec, mode=Replicated(replicas=0))),
        update("backup-data", pause=True),
        (control.REMOVE_TASK, control.RemoveTaskRequest(task_id="id-backup-data")),
        (control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id="id-backup-data")),
    ):
        assert "service backup-data " in denial(write)


def test_names_of_alert_secrets_are_reserved_but_names_of_system_services_are_not() -> None:
    for name in ("images", "Read-Backup-Key", "backup-db", "backups-n1-srv", "restore-db", "move-db-to", "drill-db"):
        assert not denial(create(service(name, using())))
    assert "is reserved" in denial(create_secret("Alert-pager"))
    assert not denial(create(service("backup-tools_web", using())))
    assert not denial(create_secret("alert-manager_key", {STACK_LABEL: "alert-manager"}))
    existing = service("images", using())
    assert not denial(update("images", spec=service("images", using("site_plain")).spec), existing)


def test_operator_cannot_create_tls_secret_referenced_by_service_requiring_admin_role() -> None:
    site = with_certificate(service("shop", TaskSpec(driver="process")), "shop-tls")
    assert "is read by service shop" in denial(create_secret("shop-tls"), site)


@pytest.mark.parametrize("user", [OPERATOR, STACK_OPERATOR])
def test_operator_can_list_own_service_for_discovery(user: User) -> None:
    labels = {"swarmbus.discovery": "true", STACK_LABEL: "site"}
    assert not denial(create(service("site_new", using(), labels)), user=user)


def test_operator_cannot_remove_ingress_network() -> None:
    ingress = Network(id="n1", spec=NetworkSpec(annotations=named("ingress"), ingress=True))
    assert denial((networks.REMOVE_NETWORK, networks.RemoveNetworkRequest(network_id="ingress")), ingress)


@pytest.mark.parametrize("user", [OPERATOR, STACK_OPERATOR])
@pytest.mark.parametrize(
    "label",
    [
        "swarmbus.backup-overrides",
        "swarmbus.drilled",
        "swarmbus.restore-test",
        "swarmbus.shared",
        "swarmbus.versions",
        "swarmbus.guest.id",
        "swarmbus.acme.directory",
        "swarmbus.unknown",
        "Swarmbus.Shared",
        "swarmbus.refused",
        "swarmbus.fingerprint",
        "swarmbus.ends",
    ],
)
def test_reserved_label_is_denied_on_every_object(label: str, user: User) -> None:
    labels = {label: "with shop"}
    config = ConfigSpec(annotations=named("site_conf", labels), data=b"x")
    mount = Mount(type=MountType.VOLUME, source="site_data", target="/data", labels=labels)
    stored = Config(id="c1", spec=replace(config, annotations=named("site_conf")))
    for write in (
        create(service("site_new", using(), labels)),
        create(service("site_new", using(labels=labels))),
        create(service("site_new", using(mounts=(mount,)))),
        update("site_web", spec=service("site_web", using(), labels).spec),
        create_secret("site_new", labels),
        relabel_secret("site_plain", labels),
        create_config(config),
        relabel_config(config),
        (networks.CREATE_NETWORK, networks.CreateNetworkRequest(spec=NetworkSpec(annotations=config.annotations))),
    ):
        assert f"label {label}" in denial(write, stored, user=user), write


def test_operator_cannot_set_or_remove_labels_that_leader_and_nodes_trust() -> None:
    names = """alert background-copy build database.remote-backup git-follower
        guest.places network.id network.name node.id registry registry.stack restore-applied restore-test.original
        system-task""".split()  # noqa: SIM905 - a list would need a line for each
    rules = reserved_labels.list_reserved_labels()
    assert {rules[f"swarmbus.{name}"] for name in names} == {reserved_labels.ADMINS_ONLY}


def test_operator_can_keep_but_not_change_or_remove_label_reserved_for_admins() -> None:
    shared = {"swarmbus.shared": "shop"}
    stored = secret("site_shared", shared)
    assert not denial(relabel_secret("site_shared", {**shared, "team": "web"}), stored)
    assert "cannot set" in denial(relabel_secret("site_shared", {"swarmbus.shared": "*"}), stored)
    assert "keep swarmbus.shared=shop" in denial(relabel_secret("site_shared", {}), stored)
    with pytest.raises(Conflict):
        denial(relabel_secret("site_shared", shared, version=1), stored)


@pytest.mark.parametrize("user", [OPERATOR, STACK_OPERATOR])
def test_operator_can_set_reserved_labels_that_stack_deploy_uses(user: User) -> None:
    ends = {"swarmbus.ends": "with site"}
    mount = Mount(type=MountType.VOLUME, source="site_data", target="/data", labels={"swarmbus.keep": "no"})
    labels = {**ends, "swarmbus.deployed": "abc", "swarmbus.ingress.80.host": "example.org"}
    for write in (
        create(with_certificate(service("site_new", using(mounts=(mount,)), labels), "site_tls")),
        create_secret("site_new", {**ends, "swarmbus.fingerprint": compute_fingerprint(b"x", bytes(16))}),
        create_config(expiry(1000.0, "docker/site_data", "node/site_db_*")),
    ):
        assert not denial(write, user=user)


def test_operator_cannot_use_stack_expiry_to_remove_protected_objects() -> None:
    assert "swarmbus.ends.volumes" in denial(create_config(expiry(1000.0, "node/site-data")))
    native = service("site_app", TaskSpec(driver="process"), {"swarmbus.ends": "with site"})
    stored = Config(id="c1", spec=expiry(1000.0))
    assert "expire earlier" in denial(create_config(expiry(2000.0)), native)
    assert "expire earlier" in denial(relabel_config(expiry(10.0)), native, stored)
    assert not denial(relabel_config(expiry(2000.0)), native, stored)


def _is_module(name: str) -> bool:
    try:
        return name in sys.modules or find_spec(name) is not None
    except ModuleNotFoundError:
        return False


def test_every_reserved_label_in_source_code_has_permission_rule() -> None:
    not_labels = {
        "swarmbus.drivers", "swarmbus.service", "swarmbus.stand-ins", "swarmbus.deb", "swarmbus.caller",
        "swarmbus.build",  # a label of Docker images
        "swarmbus.migration",  # a label of services in Docker Swarm
        "swarmbus.loopback-ports",  # a label that the Docker driver gives its containers
        "swarmbus.former_generation", "swarmbus.caller_schemas",  # settings of PostgreSQL
        "swarmbus.env.admin", "swarmbus.env.unchanged",  # labels of the configs of 0.5.0, which no user can write
        "swarmbus.migrated.",  # a label of nodes, which only admins can change
    }  # fmt: skip  # several items per line
    found = {
        text
        for file in Path(swarmbus.__file__).parent.rglob("*.py")
        if file.name != "reserved_labels.py"
        for text in re.findall(r'"(swarmbus\.[a-z][a-z0-9._-]*)"', file.read_text())
    }
    labels = {name for name in found - not_labels if not _is_module(name)}
    assert labels - reserved_labels.list_reserved_labels().keys() == set(), (
        "add a rule for these labels to reserved_labels.py, or to the rules of their feature"
    )
    assert "swarmbus.ends" in labels


@pytest.mark.parametrize("user", [OPERATOR, replace(OPERATOR, role=UserRole.VIEWER)], ids=["operator", "viewer"])
def test_user_cannot_read_address_of_alert(user: User) -> None:
    with pytest.raises(PermissionDenied):
        send(user, DESTINATION, control.GetRequest(ref="ops"))
