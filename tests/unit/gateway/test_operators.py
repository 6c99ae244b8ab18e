"""Tests that an operator can deploy containers, with only a container's level of access to a node."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.gateway.core.authorization import operator_permissions
from swarmbus.kit.errors import Conflict, NotFound, PermissionDenied
from swarmbus.kit.messages.control import UpdateServiceRequest
from swarmbus.kit.messages.exec import Measure, RunCommand
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import ConfigId, SecretId, ServiceId, VolumeId
from swarmbus.kit.model.objects import Meta, Secret, Service, Volume
from swarmbus.kit.model.security.host_access import task_host_access
from swarmbus.kit.model.security.system_secrets import find_system_secrets
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    GenericResource,
    HttpConfig,
    IngressConfig,
    IpamConfig,
    Mount,
    NetworkSpec,
    PortConfig,
    Privileges,
    Replicated,
    ResourceRequirements,
    Resources,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    VolumeCopy,
)
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.alerts import ADDRESS_OF
from swarmbus.kit.model.storage.volumes import VolumeSecret, VolumeSpec

OPERATOR = User(name="otto", role=UserRole.OPERATOR, public_key=b"o" * 32, ends_at=1.0)
VIEWER = replace(OPERATOR, name="vera", role=UserRole.VIEWER)
BIND = Mount(type=MountType.BIND, source="/", target="/host")


def docker(**container: Any) -> TaskSpec:
    return TaskSpec(container=ContainerSpec(image="nginx", **container))


def volume(source: str, **fields: Any) -> Mount:
    return Mount(type=MountType.VOLUME, source=source, target="/data", **fields)


def spec(task: TaskSpec, **fields: Any) -> ServiceSpec:
    return ServiceSpec(annotations=Annotations(name="web"), task=task, **fields)


def service(task: TaskSpec, **fields: Any) -> Service:
    return Service(id=ServiceId("s1"), meta=Meta(version=7), spec=spec(task), **fields)


def update(**fields: Any) -> UpdateServiceRequest:
    return UpdateServiceRequest(**{"service_id": ServiceId("s1"), "version": 7, **fields})


def with_generic(kind: str) -> ResourceRequirements:
    return ResourceRequirements(reservations=Resources(generic=(GenericResource(kind=kind, count=1),)))


@pytest.mark.parametrize(
    "task",
    [
        docker(),
        replace(docker(), resources=with_generic("ssd")),
        docker(
            env=("A=b",),
            user="root",
            shm_size_bytes=1 << 30,
            privileges=Privileges(no_new_privileges=True),
            isolation="default",
        ),
        docker(mounts=(volume("data"), volume(""), Mount(type=MountType.TMPFS, target="/tmp"))),
        TaskSpec(driver="fake"),
        replace(docker(), driver_options={"network": "none"}),
    ],
)
def test_operator_can_create_isolated_container(task: TaskSpec) -> None:
    assert task_host_access(task) == ""
    operator_permissions.check_service_creation(OPERATOR, spec(task), ())


@pytest.mark.parametrize(
    "task",
    [
        TaskSpec(driver="process", container=ContainerSpec(command=("sh",))),
        TaskSpec(driver="oci", container=ContainerSpec(image="/")),
        TaskSpec(driver="somebody's"),
        replace(docker(), resources=with_generic("nvidia.com/gpu")),
        docker(mounts=(BIND,)),
        docker(mounts=(volume("/etc"),)),
        docker(mounts=(volume("x", volume_driver="local", volume_driver_options={"device": "/", "o": "bind"}),)),
        docker(mounts=(volume("x", volume_driver="else"),)),
        docker(mounts=(volume("{{.Service.Name}}"),)),
        docker(capability_add=("ALL",)),
        docker(devices=("/dev/sda",)),
        docker(oom_score_adj=-1000),
        docker(isolation="none"),
        docker(privileges=Privileges(seccomp_mode="unconfined")),
        docker(privileges=Privileges(selinux_disable=True)),
        replace(docker(), driver_options={"network": "host"}),
        replace(docker(), log_driver=DriverConfig(name="syslog")),
    ],
)
def test_task_with_host_access_requires_admin(task: TaskSpec) -> None:
    with pytest.raises(PermissionDenied, match="otto is an operator, ask an admin"):
        operator_permissions.check_service_creation(OPERATOR, spec(task), ())
    admin_service = service(task)
    scaled = replace(admin_service.spec, mode=Replicated(replicas=5), task=replace(task, force_update=1))
    operator_permissions.check_service_update(OPERATOR, update(spec=scaled), (admin_service,))
    operator_permissions.check_service_update(OPERATOR, update(pause=True), (admin_service,))
    operator_permissions.check_task_access(VIEWER, Measure(), task)
    changed = replace(admin_service.spec, task=replace(task, container=replace(task.container, args=("cat", "/key"))))
    for request in (
        update(spec=changed),
        update(rollback=True),
        update(rollback=True, pause=True),
        update(spec=spec(docker())),
    ):
        with pytest.raises(PermissionDenied):
            operator_permissions.check_service_update(OPERATOR, request, (admin_service,))
    with pytest.raises(PermissionDenied):
        operator_permissions.check_service_removal(OPERATOR, admin_service.id, (admin_service,))
    with pytest.raises(PermissionDenied):
        operator_permissions.check_task_access(OPERATOR, RunCommand(argv=("sh",)), task)


def test_backup_task_counts_as_host_access_with_any_driver() -> None:
    assert "backup" in task_host_access(
        TaskSpec(driver="fake", copies=VolumeCopy(name="data", before="cat /run/secrets/key"))
    )


def test_operator_can_update_and_exec_into_isolated_service() -> None:
    own = service(docker())
    operator_permissions.check_service_update(OPERATOR, update(spec=spec(docker(args=("x",)))), (own,))
    operator_permissions.check_service_update(OPERATOR, update(rollback=True), (own,))
    operator_permissions.check_service_removal(OPERATOR, own.id, (own,))
    operator_permissions.check_task_access(OPERATOR, RunCommand(argv=("sh",)), own.spec.task)
    with pytest.raises(PermissionDenied):
        operator_permissions.check_service_update(OPERATOR, update(spec=spec(docker(mounts=(BIND,)))), (own,))
    with pytest.raises(PermissionDenied, match="has read-only access"):
        operator_permissions.check_task_access(VIEWER, RunCommand(argv=("sh",)), own.spec.task)


def test_rollback_to_spec_with_host_access_requires_admin() -> None:
    made_safe = service(docker(), previous_spec=spec(docker(mounts=(BIND,))))
    with pytest.raises(PermissionDenied):
        operator_permissions.check_service_update(OPERATOR, update(rollback=True), (made_safe,))


def test_operator_update_must_target_same_service_id_and_version_that_were_authorized() -> None:
    with pytest.raises(Conflict):
        operator_permissions.check_service_update(OPERATOR, update(version=8, pause=True), (service(docker()),))
    with pytest.raises(NotFound):  # a name or an ID prefix could refer to another service a moment later
        operator_permissions.check_service_update(
            OPERATOR, update(service_id=ServiceId("web"), pause=True), (service(docker()),)
        )


@pytest.mark.parametrize("theirs", ["data", "da{{.Task.Slot}}", "{{.Service.Name}}"])
def test_operator_cannot_write_volume_or_config_read_by_service_requiring_admin_role(theirs: str) -> None:
    config = ConfigReference(config_id=ConfigId("c1"), config_name="Script")
    admin_service = service(docker(mounts=(BIND, volume(theirs)), configs=(config,)))
    with pytest.raises(PermissionDenied, match="volume data"):
        operator_permissions.check_service_creation(OPERATOR, spec(docker(mounts=(volume("data"),))), (admin_service,))
    with pytest.raises(PermissionDenied, match="script is read by service web"):
        operator_permissions.check_secret_or_config_rotation(OPERATOR, "script", (admin_service,))
    operator_permissions.check_secret_or_config_rotation(OPERATOR, "script", (service(docker(configs=(config,))),))
    operator_permissions.check_secret_or_config_rotation(OPERATOR, "other", (admin_service,))


def test_operator_cannot_write_secret_that_volume_driver_reads() -> None:
    old, current = (Secret(id=SecretId(name), spec=SecretSpec(annotations=Annotations(name="Nas"))) for name in "ab")
    secrets = (VolumeSecret(key="password", secret_id=old.id),)
    volume_spec = VolumeSpec(annotations=Annotations(name="films"), driver=DriverConfig(name="nas"), secrets=secrets)
    system = find_system_secrets(ClusterSpec(), (), (old, current), (Volume(id=VolumeId("v"), spec=volume_spec),))
    with pytest.raises(PermissionDenied, match="Nas is passed to the driver of volume films"):
        operator_permissions.check_secret_write(OPERATOR, current.spec, system)
    operator_permissions.check_secret_write(OPERATOR, SecretSpec(annotations=Annotations(name="other")), system)


def test_system_secrets_and_host_networks_require_admin() -> None:
    name = Annotations(name="x")
    operator_permissions.check_secret_write(OPERATOR, SecretSpec(annotations=name, data=b"1"))
    with pytest.raises(PermissionDenied, match="all volume backups"):
        operator_permissions.check_secret_write(
            OPERATOR, SecretSpec(annotations=Annotations(name="Backup-Key"), data=b"known")
        )
    with pytest.raises(PermissionDenied):
        operator_permissions.check_secret_write(
            OPERATOR, SecretSpec(annotations=name, driver=DriverConfig(name="vault"))
        )
    with pytest.raises(PermissionDenied, match="contains the destination of an alert"):
        operator_permissions.check_secret_write(
            OPERATOR, SecretSpec(annotations=replace(name, labels={ADDRESS_OF: "ops"}), data=b"1")
        )
    for driver in ("", "bridge", "overlay"):
        operator_permissions.check_network(
            OPERATOR, NetworkSpec(annotations=name, driver=DriverConfig(name=driver), internal=True)
        )
    for fields in (
        {"driver": DriverConfig(name="macvlan")},
        {"driver": DriverConfig(name="bridge", options={"parent": "eth0"})},
        {"ipam": (IpamConfig(subnet="192.168.1.0/24"),)},
        {"ingress": True},
    ):
        with pytest.raises(PermissionDenied):
            operator_permissions.check_network(OPERATOR, NetworkSpec(annotations=name, **fields))


def site(*paths: str, host: str = "shop.example.org", **tls: Any) -> EndpointSpec:
    ingress = IngressConfig(http=HttpConfig(hosts=(host,), paths=paths), **tls)
    return EndpointSpec(ports=(PortConfig(target_port=80, published_port=443, ingress=ingress),))


def test_operator_cannot_reuse_hostname_or_certificate_of_service_requiring_admin_role() -> None:
    theirs = replace(
        service(docker(mounts=(BIND,))), spec=spec(docker(mounts=(BIND,)), endpoint=site(tls_secret="site"))
    )
    with pytest.raises(PermissionDenied, match=r"already serves shop\.example\.org on port 443"):
        operator_permissions.check_service_creation(OPERATOR, spec(docker(), endpoint=site("/login")), [theirs])
    with pytest.raises(PermissionDenied, match="site is read by service web"):
        operator_permissions.check_secret_or_config_rotation(OPERATOR, "site", [theirs])
    own = site(host="own.example.org", tls_auto=True, tls_secret="site")
    with pytest.raises(PermissionDenied, match="site is read by service web"):
        operator_permissions.check_service_creation(OPERATOR, spec(docker(), endpoint=own), [theirs])
    operator_permissions.check_service_creation(
        OPERATOR, spec(docker(), endpoint=site(host="own.example.org")), [theirs]
    )


def test_operator_cannot_claim_hostname_under_wildcard_of_service_requiring_admin_role() -> None:
    theirs = replace(service(docker()), spec=spec(docker(mounts=(BIND,)), endpoint=site(host="*.example.org")))
    with pytest.raises(PermissionDenied, match=r"already serves shop\.example\.org on port 443"):
        operator_permissions.check_service_creation(OPERATOR, spec(docker(), endpoint=site()), [theirs])
    operator_permissions.check_service_creation(
        OPERATOR, spec(docker(), endpoint=site(host="shop.example.com")), [theirs]
    )
