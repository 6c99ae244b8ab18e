"""Tests spec validation: all errors are reported together, each with a path and a hint."""

from __future__ import annotations

import msgspec
import pytest

from swarmbus.kit.model.cluster_specs import ClusterSpec, DispatcherConfig
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    FileTarget,
    GenericResource,
    GlobalJob,
    HealthCheck,
    HttpConfig,
    IngressConfig,
    Mount,
    Placement,
    PortConfig,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    SecretReference,
    ServiceSpec,
    SpreadPreference,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import EndpointMode, PublishMode
from swarmbus.kit.model.validation.spec_size_limits import SPEC_BYTES_MAX
from swarmbus.kit.model.validation.validate import (
    find_service_errors,
    find_service_warnings,
    validate_cluster_spec,
    validate_service_spec,
)
from swarmbus.kit.model.validation.validate_ingress import is_ip_address
from swarmbus.kit.state.transaction import BYTES_MAX

_replace = msgspec.structs.replace

GOOD = ServiceSpec(
    annotations=Annotations(name="web"), task=TaskSpec(driver="process", container=ContainerSpec(command=("true",)))
)


def paths(spec: ServiceSpec) -> list[str]:
    return [problem.path for problem in validate_service_spec(spec)]


def with_task(**fields: object) -> ServiceSpec:
    return _replace(GOOD, task=_replace(GOOD.task, **fields))


def with_image(**fields: object) -> ServiceSpec:
    return with_task(driver="docker", container=ContainerSpec(image="nginx"), **fields)


def with_container(**fields: object) -> ServiceSpec:
    return with_task(container=_replace(GOOD.task.container, **fields))


def test_valid_spec_has_no_problems() -> None:
    assert validate_service_spec(GOOD) == ()


def test_multiple_errors_are_reported_with_path_value_and_reason() -> None:
    spec = ServiceSpec(
        annotations=Annotations(name="-web-"),
        mode=Replicated(replicas=-2),
        task=TaskSpec(
            driver="process",
            container=ContainerSpec(),
            resources=ResourceRequirements(limits=Resources(memory_bytes=1024)),
            placement=Placement(constraints=("node.role=manager",)),
        ),
    )
    problems = validate_service_spec(spec)
    assert [problem.path for problem in problems] == [
        "annotations.name",
        "task.container.command",
        "task.resources.limits.memory_bytes",
        "task.placement.constraints[0]",
        "mode.replicas",
    ]
    assert all(problem.reason and problem.hint for problem in problems if problem.path != "mode.replicas")
    assert problems[2].value == "1024"


@pytest.mark.parametrize("name", ["a", "web", "a1", "A_b-c9", "a--b", "a_-_b", "x" * 63])
def test_valid_service_name_is_accepted(name: str) -> None:
    assert paths(_replace(GOOD, annotations=Annotations(name=name))) == []


@pytest.mark.parametrize("name", ["", "-a", "a-", "_a", "a__", "a.b", "a b", "ä", "x" * 64, "a\n"])
def test_invalid_service_name_is_rejected(name: str) -> None:
    assert paths(_replace(GOOD, annotations=Annotations(name=name))) == ["annotations.name"]


@pytest.mark.parametrize(
    ("image", "is_valid"),
    [
        ("nginx", True),
        ("nginx:1.27", True),
        ("library/nginx", True),
        ("localhost:5000/a/b_c:tag", True),
        ("registry.example.org/a@sha256:" + "a" * 64, True),
        ("", False),
        ("NGINX", False),
        ("nginx:", False),
        ("a//b", False),
        ("a@sha256:12", False),
    ],
)
def test_image_must_be_valid_reference(image: str, is_valid: bool) -> None:
    spec = with_task(driver="docker", container=ContainerSpec(image=image))
    assert (paths(spec) == []) is is_valid


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        (with_task(driver="No Driver"), "task.driver"),
        (
            with_task(resources=ResourceRequirements(reservations=Resources(nano_cpus=999))),
            "task.resources.reservations.nano_cpus",
        ),
        (with_image(resources=ResourceRequirements(memory_swappiness=101)), "task.resources.memory_swappiness"),
        (with_container(oom_score_adj=2000), "task.container.oom_score_adj"),
        (
            with_task(driver="docker", container=ContainerSpec(image="a", shm_size_bytes=-1)),
            "task.container.shm_size_bytes",
        ),
        (
            with_task(
                resources=ResourceRequirements(
                    reservations=Resources(generic=(GenericResource(kind="gpu", names=("a",)),))
                )
            ),
            "task.resources.reservations.generic[0]",
        ),
        (with_task(restart=RestartPolicy(delay_s=-1)), "task.restart.delay_s"),
        (with_task(restart=RestartPolicy(window_s=-1)), "task.restart.window_s"),
        (with_task(placement=Placement(max_replicas=-1)), "task.placement.max_replicas"),
        (with_task(placement=Placement(affinity=("a",), anti_affinity=("b", "a"))), "task.placement.affinity"),
        (with_task(placement=Placement(constraints=("node.colour==red",))), "task.placement.constraints[0]"),
        (
            with_task(placement=Placement(preferences=(SpreadPreference(descriptor="zone"),))),
            "task.placement.preferences[0].descriptor",
        ),
        (with_container(env=("=x",)), "task.container.env[0]"),
        (with_container(env=("A={{.Task.Port",)), "task.container.env[0]"),
        (with_container(env=("A=b", "A={{.Names}}")), "task.container.env[1]"),
        (
            with_task(driver="docker", container=ContainerSpec(image="a", hostname="{{.Node.Color}}")),
            "task.container.hostname",
        ),
        (with_task(driver="docker", container=ContainerSpec(image="a", hostname="h" * 65)), "task.container.hostname"),
        (with_container(env=("A=b", "BIG=" + "x" * 790_000)), "task.container.env"),
        (with_container(isolation="sandbox", mounts=(Mount(target="/a"), Mount(target="/a"))), "task.container.mounts"),
        (with_container(isolation="sandbox", mounts=(Mount(target=""),)), "task.container.mounts[0].target"),
        (with_container(health_check=HealthCheck(interval_s=0.0001)), "task.container.health_check.interval_s"),
        (with_container(health_check=HealthCheck(retries=-1)), "task.container.health_check.retries"),
        (with_container(health_check=HealthCheck(test=("curl", "-f"))), "task.container.health_check.test"),
        (with_container(stop_grace_period_s=-1), "task.container.stop_grace_period_s"),
        (
            with_container(secrets=(SecretReference(secret_id="", secret_name="s", target=FileTarget(name="s")),)),  # type: ignore[arg-type]
            "task.container.secrets[0]",
        ),
        (_replace(GOOD, update=UpdateConfig(max_failure_ratio=1.5)), "update.max_failure_ratio"),
        (_replace(GOOD, rollback=UpdateConfig(delay_s=-1)), "rollback.delay_s"),
        (_replace(GOOD, mode=GlobalJob(), update=UpdateConfig(parallelism=2)), "update"),
        (_replace(GOOD, endpoint=EndpointSpec(ports=(PortConfig(target_port=0),))), "endpoint.ports[0].target_port"),
        (
            _replace(GOOD, endpoint=EndpointSpec(ports=(PortConfig(target_port=1, published_port=70_000),))),
            "endpoint.ports[0].published_port",
        ),
        (
            _replace(
                GOOD,
                endpoint=EndpointSpec(
                    ports=(PortConfig(target_port=1, published_port=80), PortConfig(target_port=2, published_port=80))
                ),
            ),
            "endpoint.ports",
        ),
        (
            _replace(GOOD, endpoint=EndpointSpec(mode=EndpointMode.DNSRR, ports=(PortConfig(target_port=1),))),
            "endpoint.ports[0].publish_mode",
        ),
    ],
)
def test_validation_rule_reports_field_path(spec: ServiceSpec, path: str) -> None:
    assert paths(spec) == [path]


@pytest.mark.parametrize(
    "spec",
    [
        _replace(GOOD, mode=Replicated(replicas=0)),
        _replace(GOOD, mode=Replicated(replicas=1_000_000)),
        _replace(GOOD, mode=ReplicatedJob(max_concurrent=0, total_completions=0)),
        _replace(GOOD, update=UpdateConfig(parallelism=0, delay_s=0, monitor_s=0, max_failure_ratio=1)),
        _replace(GOOD, endpoint=EndpointSpec(ports=(PortConfig(target_port=65_535, published_port=65_535),))),
        with_task(restart=RestartPolicy(delay_s=0, window_s=0, max_attempts=0, jitter=1)),
        with_task(
            resources=ResourceRequirements(
                limits=Resources(nano_cpus=1_000_000, memory_bytes=4 << 20),
                reservations=Resources(generic=(GenericResource(kind="gpu", count=1),)),
            )
        ),
        with_container(
            stop_grace_period_s=0, health_check=HealthCheck(test=("CMD", "true"), interval_s=0.001, retries=0)
        ),
    ],
)
def test_boundary_values_are_accepted(spec: ServiceSpec) -> None:
    assert paths(spec) == []


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        (_replace(GOOD, mode=Replicated(replicas=1_000_001)), "mode.replicas"),
        (_replace(GOOD, mode=ReplicatedJob(max_concurrent=-1)), "mode.max_concurrent"),
        (_replace(GOOD, mode=ReplicatedJob(max_concurrent=0, total_completions=1)), "mode.max_concurrent"),
        (_replace(GOOD, mode=ReplicatedJob(total_completions=-1)), "mode.total_completions"),
        (_replace(GOOD, update=UpdateConfig(parallelism=-1)), "update.parallelism"),
        (_replace(GOOD, update=UpdateConfig(monitor_s=-1)), "update.monitor_s"),
        (
            _replace(GOOD, endpoint=EndpointSpec(ports=(PortConfig(target_port=65_536),))),
            "endpoint.ports[0].target_port",
        ),
        (with_task(restart=RestartPolicy(max_attempts=-1)), "task.restart.max_attempts"),
        (
            with_task(resources=ResourceRequirements(limits=Resources(memory_bytes=(4 << 20) - 1))),
            "task.resources.limits.memory_bytes",
        ),
        (
            with_task(resources=ResourceRequirements(reservations=Resources(generic=(GenericResource(kind="gpu"),)))),
            "task.resources.reservations.generic[0]",
        ),
        (
            with_container(configs=(ConfigReference(config_id=ConfigId(""), config_name="c"),)),
            "task.container.configs[0]",
        ),
        (
            with_container(
                configs=(ConfigReference(config_id=ConfigId("c"), config_name="c", target=FileTarget(name="")),)
            ),
            "task.container.configs[0]",
        ),
    ],
)
def test_values_beyond_limits_are_rejected(spec: ServiceSpec, path: str) -> None:
    assert paths(spec) == [path]


def secret(target: str) -> SecretReference:
    return SecretReference(secret_id=SecretId("s"), secret_name="s", target=FileTarget(name=target))


def config(target: str) -> ConfigReference:
    return ConfigReference(config_id=ConfigId("c"), config_name="c", target=FileTarget(name=target))


@pytest.mark.parametrize(
    ("secrets", "configs", "is_valid"),
    [
        (("app", "other"), ("app", "other"), True),
        (("app", "app"), (), False),
        ((), ("app", "app"), False),
        (("/etc/app",), ("/etc/app",), False),
        (("/etc/app",), ("etc/app",), False),
        (("app", "/run/secrets/app"), (), False),
    ],
)
def test_secrets_and_configs_cannot_share_target_file(
    secrets: tuple[str, ...], configs: tuple[str, ...], is_valid: bool
) -> None:
    container = ContainerSpec(image="nginx", secrets=tuple(map(secret, secrets)), configs=tuple(map(config, configs)))
    assert paths(with_task(driver="docker", container=container)) == ([] if is_valid else ["task.container.secrets"])


def test_non_ascii_host_error_suggests_punycode() -> None:
    """Certificates and browsers use the Punycode form."""
    port = PortConfig(target_port=80, ingress=IngressConfig(http=HttpConfig(hosts=("bücher.example",))))
    spec = ServiceSpec(
        annotations=Annotations(name="web"), task=TaskSpec(driver="fake"), endpoint=EndpointSpec(ports=(port,))
    )
    (problem,) = validate_service_spec(spec)
    assert problem.hint == "use a name such as xn--bcher-kva.example"


def test_host_mode_ports_are_allowed_with_dnsrr() -> None:
    ports = (PortConfig(target_port=1, publish_mode=PublishMode.HOST),)
    assert paths(_replace(GOOD, endpoint=EndpointSpec(mode=EndpointMode.DNSRR, ports=ports))) == []


def test_cluster_settings_are_validated() -> None:
    spec = ClusterSpec(annotations=Annotations(name="mine"), dispatcher=DispatcherConfig(heartbeat_period_s=0))
    spec = _replace(spec, ca=_replace(spec.ca, node_cert_expiry_s=60))
    found = [problem.path for problem in validate_cluster_spec(spec)]
    assert found == ["annotations.name", "ca.node_cert_expiry_s", "dispatcher.heartbeat_period_s"]
    assert validate_cluster_spec(ClusterSpec()) == ()
    (problem,) = validate_cluster_spec(ClusterSpec(log_driver=DriverConfig(options={"tag": "x"})))
    assert problem.path == "log_driver.options"


@pytest.mark.parametrize(
    "text",
    [
        'CONF={"a":{"b":1}}',
        "CONF=}}",
        'N={{.Node.Hostname}}-{{ .Service.Labels.a }} {{index .Service.Labels "b"}}',
        'F={{"{{"}}.Names}}',
    ],
)
def test_plain_text_and_valid_templates_are_accepted(text: str) -> None:
    assert paths(with_container(env=(text,))) == []
    assert paths(with_container(args=(text, "docker ps --format {{.Names}}", "{{"))) == []


def test_template_error_names_unknown_field() -> None:
    (problem,) = validate_service_spec(with_container(env=("A={{.Task.Names}}",)))
    assert ".Task.Names" in problem.reason
    assert ".Node.Hostname" in problem.hint


def test_oversized_spec_is_rejected_and_largest_valid_spec_fits_in_one_transaction() -> None:
    (problem,) = validate_service_spec(with_container(env=("A=b", "BIG=" + "x" * SPEC_BYTES_MAX)))
    assert "'web'" in problem.reason
    assert 2 * SPEC_BYTES_MAX < BYTES_MAX


@pytest.mark.parametrize("text", ["fe80::1%eth0", "fe80::1%a\nb", "fe80::%x/64"])
def test_ipv6_address_with_zone_is_rejected(text: str) -> None:
    assert not is_ip_address(text)
    ingress = IngressConfig(addresses=(text,), proxy_from=(text,))
    ports = (PortConfig(target_port=80, ingress=ingress),)
    found = paths(_replace(GOOD, endpoint=EndpointSpec(ports=ports)))
    assert found == ["endpoint.ports[0].ingress.addresses[0]", "endpoint.ports[0].ingress.proxy_from[0]"]


def test_unsatisfiable_placement_is_reported_by_cli_but_accepted_by_api() -> None:
    """SwarmKit accepts such specs, and Docker API clients may send them deliberately."""
    placement = Placement(constraints=("foo==bar", "x"), preferences=(SpreadPreference(descriptor="rack"),))
    named = ResourceRequirements(reservations=Resources(generic=(GenericResource(kind="gpu", names=("U1",)),)))
    spec = with_task(placement=placement, resources=named)
    doubts = [
        "task.placement.constraints[0]",
        "task.placement.preferences[0].descriptor",
        "task.resources.reservations.generic[0]",
    ]
    assert [problem.path for problem in find_service_warnings(spec)] == doubts
    assert [problem.path for problem in find_service_errors(spec)] == ["task.placement.constraints[1]"]
    assert len(validate_service_spec(spec)) == 4
