"""Tests conversion of service specs to and from Docker's JSON."""

from __future__ import annotations

import json
from enum import StrEnum
from types import NoneType, UnionType
from typing import NewType, Union, get_args, get_origin

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument, Unimplemented
from swarmbus.kit.model.ids import NetworkId, SecretId
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    FileTarget,
    GenericResource,
    Global,
    GlobalJob,
    HealthCheck,
    IngressConfig,
    Mount,
    Placement,
    Platform,
    PortConfig,
    Privileges,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    SecretReference,
    ServiceSpec,
    SpreadPreference,
    TaskSpec,
    Ulimit,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    EndpointMode,
    FailureAction,
    MountType,
    Protocol,
    PublishMode,
    RestartCondition,
    UpdateOrder,
)
from swarmbus.spec.docker.from_docker import parse_service_spec
from swarmbus.spec.docker.to_docker import service_spec, task_template_to_json
from swarmbus.web.core.networks import network_to_json, parse_network_spec

FULL = ServiceSpec(
    annotations=Annotations(name="web", labels={"a": "b"}),
    task=TaskSpec(
        driver="process",
        driver_options={"network": "host", "log_bytes_max": "9"},
        container=ContainerSpec(
            image="nginx:1",
            command=("/bin/run",),
            args=("-x", "1"),
            env=("A=1",),
            labels={"c": "d"},
            hostname="h",
            dir="/srv",
            user="me",
            groups=("video",),
            init=True,
            tty=True,
            open_stdin=True,
            read_only=True,
            stop_signal="SIGINT",
            stop_grace_period_s=7.5,
            mounts=(
                Mount(type=MountType.BIND, source="/a", target="/b", propagation="rslave", read_only=True),
                Mount(
                    type=MountType.VOLUME, source="v", target="/c", no_copy=True, volume_driver="nfs", labels={"x": "y"}
                ),
                Mount(type=MountType.TMPFS, target="/d", tmpfs_size_bytes=64, tmpfs_mode=0o1777),
            ),
            secrets=(
                SecretReference(secret_id=SecretId("s1"), secret_name="s", target=FileTarget(name="f", mode=0o400)),
            ),
            health_check=HealthCheck(
                test=("CMD", "true"), interval_s=1.0, timeout_s=2.0, retries=4, start_period_s=3.0
            ),
            privileges=Privileges(
                no_new_privileges=True,
                selinux_level="s0",
                seccomp_mode="custom",
                seccomp_profile='{"defaultAction": "SCMP_ACT_ALLOW"}',
                apparmor_mode="disabled",
            ),
            capability_add=("CAP_KILL",),
            capability_drop=("ALL",),
            sysctls={"net.core.somaxconn": "9"},
            ulimits=(Ulimit(name="nofile", soft=1, hard=2),),
            oom_score_adj=-5,
            pids_limit=12,
            hosts=("10.0.0.1 db",),
            nameservers=("10.0.0.53",),
            dns_search=("a.org",),
            dns_options=("ndots:2",),
            registry_auth="secret",
            devices=("/dev/fuse",),
        ),
        resources=ResourceRequirements(
            limits=Resources(nano_cpus=5, memory_bytes=6),
            reservations=Resources(generic=(GenericResource(kind="gpu", count=2),)),
            swap_bytes=0,
            memory_swappiness=0,
        ),
        restart=RestartPolicy(condition=RestartCondition.NONE, delay_s=0.0, max_attempts=3, window_s=9.0),
        placement=Placement(
            constraints=("node.role==worker",),
            preferences=(SpreadPreference(descriptor="node.labels.z"),),
            platforms=(Platform(os="linux"),),
            max_replicas=2,
        ),
        log_driver=DriverConfig(name="syslog", options={"tag": "x"}),
        force_update=3,
    ),
    mode=Replicated(replicas=0),
    update=UpdateConfig(
        parallelism=0,
        delay_s=1.5,
        failure_action=FailureAction.ROLLBACK,
        monitor_s=2.0,
        max_failure_ratio=0.25,
        order=UpdateOrder.START_FIRST,
    ),
    endpoint=EndpointSpec(
        mode=EndpointMode.DNSRR,
        ports=(PortConfig(target_port=80, published_port=8080, protocol=Protocol.UDP, publish_mode=PublishMode.HOST),),
    ),
)


def through_json(spec: ServiceSpec) -> object:
    return json.loads(json.dumps(service_spec(spec, defaults=False)))


def filled(kind: object, name: str = "x") -> object:
    """Return a value in which every field of the model has a non-default value."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in {UnionType, Union}:
        return filled(next(each for each in arguments if each is not NoneType), name)
    if origin is tuple:
        return (filled(arguments[0], name),)
    if origin is dict:
        return {"k": "v"}
    if isinstance(kind, NewType):
        return name
    assert isinstance(kind, type), kind
    if issubclass(kind, Mount):
        return Mount(type=MountType.TMPFS, target="/d", tmpfs_size_bytes=7, tmpfs_mode=7, tmpfs_options="noexec")
    if issubclass(kind, msgspec.Struct):
        return kind(**{field.name: filled(field.type, field.name) for field in msgspec.structs.fields(kind)})
    if issubclass(kind, StrEnum):
        return list(kind)[-1]
    return {str: name, int: 7, float: 2.5, bool: True, bytes: b"x"}[kind]


def test_docker_update_preserves_every_model_field() -> None:
    """Fields that Docker can't express must be copied from the old spec. This test fails if a new field is missed."""
    spec = filled(ServiceSpec)
    assert isinstance(spec, ServiceSpec)
    spec = replace(spec, spelled_out=())  # derived from the request, not from the old spec
    container = replace(spec.task.container, hosts=("10.0.0.1 db",))
    task = replace(spec.task, container=container, driver_options={"k": "v"})
    generic = (GenericResource(kind="gpu", count=2), GenericResource(kind="fpga", names=("a",)))
    needs = replace(
        task.resources,
        limits=replace(task.resources.limits, generic=generic),
        reservations=replace(task.resources.reservations, generic=generic),
    )
    for mode in (Replicated(replicas=7), filled(ReplicatedJob), filled(GlobalJob), Global()):
        wanted = replace(spec, task=replace(task, resources=needs), mode=mode)
        assert parse_service_spec(through_json(wanted), wanted) == wanted
    own = replace(spec, task=replace(task, networks=(), resources=needs, driver_options={"network": "host", "k": "v"}))
    assert parse_service_spec(through_json(own), own) == own


@pytest.mark.parametrize(
    "spec",
    [
        FULL,
        ServiceSpec(annotations=Annotations(name="x"), mode=Global()),
        ServiceSpec(annotations=Annotations(name="x"), mode=ReplicatedJob(max_concurrent=2, total_completions=9)),
        ServiceSpec(annotations=Annotations(name="x"), mode=GlobalJob()),
    ],
)
def test_spec_round_trips_through_docker_json(spec: ServiceSpec) -> None:
    """The Docker CLI updates a service by sending back the spec that it read, so the round trip must be lossless."""
    assert parse_service_spec(through_json(spec), spec) == spec
    assert parse_service_spec(service_spec(spec, defaults=False), spec) == spec


def test_creating_service_through_docker_api_drops_only_fields_that_api_cannot_express() -> None:
    made = parse_service_spec(through_json(FULL), None)
    container = replace(FULL.task.container, registry_auth="", devices=())
    task = replace(FULL.task, driver="docker", container=container, driver_options={"network": "host"})
    assert made == replace(FULL, task=task)


def test_ingress_options_stay_with_their_port_when_docker_client_edits_port_list() -> None:
    secure = PortConfig(target_port=80, published_port=443, ingress=IngressConfig(tls_secret="site"))
    plain = PortConfig(target_port=80, published_port=80)
    old = replace(FULL, endpoint=EndpointSpec(ports=(secure, plain)))

    def after(*published: int) -> list[str]:
        document = service_spec(old)
        document["EndpointSpec"]["Ports"] = [{"TargetPort": 80, "PublishedPort": each} for each in published]
        return [each.ingress.tls_secret for each in parse_service_spec(document, old).endpoint.ports]

    assert after(80, 443) == ["", "site"]
    assert after(80, 443, 8080) == ["", "site", ""], "an added port must have no ingress options"
    assert after(80, 8443) == ["", "site"], "a changed port must keep its ingress options"


def test_runtime_is_omitted_for_non_docker_drivers() -> None:
    """For other runtimes, the Docker CLI fails with "mismatched runtime with container spec", so it couldn't scale a
    native process.
    """
    assert "Runtime" not in task_template_to_json(FULL.task)
    assert parse_service_spec({"TaskTemplate": {"Runtime": "container"}}, FULL).task.driver == "docker"
    assert parse_service_spec({"TaskTemplate": {"Runtime": "wasm"}}, None).task.driver == "wasm"


def test_minimal_request_gets_default_values() -> None:
    made = parse_service_spec({"Name": "x", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}}, None)
    assert made == ServiceSpec(annotations=Annotations(name="x"), task=TaskSpec(container=ContainerSpec(image="nginx")))


def test_explicit_health_check_and_restart_values_are_returned_unchanged() -> None:
    """The docker package's tests require this, and Ansible updates a service whenever it finds a difference."""
    check = {"Test": ["CMD", "true"], "Interval": 10**9, "Timeout": 10**9, "StartPeriod": 10**9, "Retries": 2}
    policy = {"Condition": "any", "Delay": 5, "MaxAttempts": 5, "Window": 0}
    template = {"ContainerSpec": {"Image": "busybox", "Healthcheck": check}, "RestartPolicy": policy}
    made = parse_service_spec({"Name": "web", "TaskTemplate": template}, None)
    document = service_spec(made, defaults=False)["TaskTemplate"]
    assert document["ContainerSpec"]["Healthcheck"] == check
    assert document["RestartPolicy"] == policy
    assert parse_service_spec(service_spec(made, defaults=False), made) == made


def test_service_networks_are_returned_in_same_json_field_that_client_used() -> None:
    on = [{"Target": "a"}]
    older = parse_service_spec({"Name": "web", "Networks": on}, None)
    document = service_spec(older, defaults=False)
    assert (document["Networks"], "Networks" in document["TaskTemplate"]) == (on, False)
    newer = parse_service_spec({"Name": "web", "TaskTemplate": {"Networks": on}}, older)
    document = service_spec(newer, defaults=False)
    assert (document["TaskTemplate"]["Networks"], "Networks" in document) == (on, False)
    assert newer.task == older.task
    assert parse_service_spec({"Name": "web", "Networks": on, "TaskTemplate": {"Networks": on}}, None) == newer
    with pytest.raises(Unimplemented, match="differs from the top-level Networks field"):
        parse_service_spec({"Name": "web", "Networks": on, "TaskTemplate": {"Networks": [{"Target": "b"}]}}, None)


def test_unspecified_fields_are_returned_only_when_defaults_are_requested() -> None:
    """This matches Docker. Otherwise, tools that diff a service against their input would update it on every run."""
    policy = {"Condition": "on-failure", "MaxAttempts": 5}
    template = {
        "ContainerSpec": {"Image": "busybox", "Healthcheck": {"Test": ["CMD", "true"]}},
        "RestartPolicy": policy,
    }
    made = parse_service_spec({"Name": "web", "TaskTemplate": template, "UpdateConfig": {"Parallelism": 2}}, None)
    document = service_spec(made, defaults=False)
    assert document["TaskTemplate"]["ContainerSpec"]["Healthcheck"] == {"Test": ["CMD", "true"]}
    assert (document["UpdateConfig"]["Parallelism"], "RollbackConfig" in document) == (2, False)
    assert document["TaskTemplate"]["RestartPolicy"] == policy
    assert "StopGracePeriod" not in document["TaskTemplate"]["ContainerSpec"]
    assert service_spec(made)["RollbackConfig"]["Parallelism"] == 1
    minimal = parse_service_spec({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}, None)
    assert "RestartPolicy" not in service_spec(minimal, defaults=False)["TaskTemplate"]


def test_json_keys_are_case_insensitive() -> None:
    body = {"name": "x", "Mode": {"replicated": {"replicas": 2}}, "tasktemplate": {"containerspec": {"image": "a"}}}
    assert parse_service_spec(body, None).mode == Replicated(replicas=2)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (
            {"TaskTemplate": {"ContainerSpec": {"CredentialSpec": {"File": "x"}}}},
            "TaskTemplate.ContainerSpec.CredentialSpec",
        ),
        ({"TaskTemplate": {"ContainerSpec": {"Privileges": {"Seccomp": {"Mode": "x"}}}}}, "Privileges.Seccomp"),
        (
            {"TaskTemplate": {"ContainerSpec": {"Mounts": [{"Type": "bind", "ImageOptions": {"a": 1}}]}}},
            "Mounts[0].ImageOptions",
        ),
        (
            {"TaskTemplate": {"Networks": [{"Target": "host"}, {"Target": "mine"}]}},
            "can't be combined with other networks",
        ),
        ({"TaskTemplate": {"Runtime": "plugin"}}, "doesn't run plugins"),
        ({"Nonsense": 1, "Zero": 0, "Nothing": None}, "Nonsense"),
    ],
)
def test_unsupported_service_field_is_rejected_and_named_in_error(body: dict[str, object], message: str) -> None:
    with pytest.raises(Unimplemented) as caught:
        parse_service_spec({"Name": "x", **body}, None)
    assert message in str(caught.value)
    assert "Zero" not in str(caught.value)


def test_cluster_and_engine_networks_are_distinguished() -> None:
    attachment = {"Target": "mine", "Aliases": ["db"], "DriverOpts": {"a": "b"}}
    task = parse_service_spec({"Name": "x", "TaskTemplate": {"Networks": [attachment]}}, None).task
    assert (task.networks[0].target, task.networks[0].aliases) == ("mine", ("db",))
    assert task_template_to_json(task)["Networks"] == [attachment]
    task = parse_service_spec({"Name": "x", "Networks": [{"Target": "bridge"}]}, None).task
    assert (task.networks, task.driver_options) == ((), {"network": "bridge"})


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"Driver": "overlay", "Options": {"a": "b"}}, "Options: overlay networks support only"),
        ({"ConfigFrom": {"Network": "other"}}, "ConfigOnly"),
        ({"Nonsense": 1}, "Nonsense"),
    ],
)
def test_unsupported_network_field_is_rejected_and_named_in_error(body: dict[str, object], message: str) -> None:
    with pytest.raises(Unimplemented, match=message):
        parse_network_spec({"Name": "x", **body})


def test_network_round_trips_through_docker_json() -> None:
    config = {
        "Subnet": "10.1.0.0/24",
        "IPRange": "10.1.0.128/25",
        "Gateway": "10.1.0.1",
        "AuxiliaryAddresses": {"a": "10.1.0.9"},
    }
    body = {"Name": "back", "CheckDuplicate": True, "Driver": "bridge", "Internal": True, "IPAM": {"Config": [config]}}
    spec = parse_network_spec({**body, "Labels": {"a": "b"}, "Options": {"mtu": "1400"}})
    document = network_to_json(Network(id=NetworkId("n"), spec=spec, ipam=spec.ipam))
    assert document["IPAM"]["Config"] == [config]
    assert (document["Scope"], document["Driver"], document["Internal"], document["Ingress"]) == (
        "swarm",
        "bridge",
        True,
        False,
    )
    assert (document["Labels"], document["Options"]) == ({"a": "b"}, {"mtu": "1400"})


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"Name": 5}, "Name: must be str"),
        ({"Mode": {"Replicated": {}, "Global": {}}}, "only one service mode"),
        ({"Mode": {"Replicated": {"Replicas": True}}}, "must be int"),
        ({"TaskTemplate": {"ContainerSpec": {"Env": ["A=1", 2]}}}, "a list of strings"),
        ({"TaskTemplate": {"RestartPolicy": {"Condition": "sometimes"}}}, "is not a valid value"),
        ({"TaskTemplate": []}, "must be dict"),
        ({"TaskTemplate": {"Resources": {"Limits": {"MemoryBytes": 2**63}}}}, "must be a number of 63 bits"),
        ({"TaskTemplate": {"ContainerSpec": {"Secrets": [{"File": {"Mode": 2**32}}]}}}, "must be a number of 32 bits"),
    ],
)
def test_invalid_service_field_is_rejected(body: dict[str, object], message: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_service_spec({"Name": "x", **body}, None)
    assert message in str(caught.value)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                ["Name", "TaskTemplate", "ContainerSpec", "Mounts", "Mode", "Replicated", "Ports", "Env", "x"]
            ),
            inner,
            max_size=4,
        )
    ),
    max_leaves=12,
)


@given(JSON)
def test_arbitrary_json_yields_spec_or_client_error(body: object) -> None:
    try:
        parse_service_spec(body, None)
    except InvalidArgument, Unimplemented:
        return
