"""Tests for the container configuration that is sent to Docker, unsupported fields, and parsing of responses and log
frames.
"""

from __future__ import annotations

import dataclasses
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from swarmbus.agent.core.ports import get_required_ports
from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle, build_bundle
from swarmbus.agent.drivers.api import Exit, Rejected, Unsupported
from swarmbus.agent.drivers.docker.devices import security_options
from swarmbus.agent.drivers.docker.log_stream import CHUNK_BYTES, LINE_BYTES_MAX, LogReader
from swarmbus.agent.drivers.docker.pull_progress import PullProgress
from swarmbus.agent.drivers.docker.spec import EngineFeatures, build_container_config, check, ignored_log_options_note
from swarmbus.agent.drivers.docker.state import (
    ContainerSummary,
    InspectedContainer,
    build_port_statuses,
    exit_status,
    parse_engine_timestamp,
)
from swarmbus.kit.model.ids import ConfigId
from swarmbus.kit.model.networking.ingress import IngressConfig
from swarmbus.kit.model.objects import PortStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    GenericResource,
    HealthCheck,
    Mount,
    Platform,
    PortConfig,
    Privileges,
    ResourceRequirements,
    Resources,
    TaskSpec,
    Ulimit,
)
from swarmbus.kit.model.states import LogStream, MountType, Protocol, PublishMode
from tests.support.fakes.scripted_dispatcher import NODE, make_spec, make_task, task_id

OLD = EngineFeatures(api=(1, 41), cdi=False, swap=False, swappiness=False, security=frozenset({"seccomp"}))
"""An old engine on a node whose kernel has few security features."""
NEW = EngineFeatures(api=(1, 46))
PORTS = EndpointSpec(
    ports=(
        PortConfig(name="web", target_port=80, published_port=8080),
        PortConfig(
            name="dns", target_port=53, protocol=Protocol.UDP, published_port=5353, publish_mode=PublishMode.HOST
        ),
    )
)


def bundle_of(
    container: ContainerSpec, task: TaskSpec | None = None, endpoint: EndpointSpec = EndpointSpec()
) -> TaskBundle:
    container = msgspec.structs.replace(container, image=container.image or "app:1")
    spec = make_spec(
        endpoint=endpoint, task=msgspec.structs.replace(task or TaskSpec(driver="docker"), container=container)
    )
    return build_bundle(make_task(), spec, NodeFacts(id=NODE, hostname="h", platform=Platform()))


def config_of(bundle: TaskBundle, **files: Path) -> Any:
    check(bundle, NEW)
    return build_container_config(bundle, addr="10.0.0.1", files=files)


def test_image_health_check_uses_specified_timings() -> None:
    config = config_of(bundle_of(ContainerSpec(health_check=HealthCheck(interval_s=1.5, retries=4))))
    assert config["Healthcheck"] == {"Interval": 1_500_000_000, "Retries": 4}


def test_docker_health_check_is_disabled_when_agent_runs_tcp_check() -> None:
    config = config_of(bundle_of(ContainerSpec(health_check=HealthCheck(test=("TCP", "80")))))
    assert config["Healthcheck"] == {"Test": ["NONE"]}


def test_every_supported_field_reaches_engine() -> None:
    container = ContainerSpec(
        image="app:2",
        command=("/app",),
        args=("--port", "{{.Task.Port}}"),
        env=("A=b",),
        labels={"own": "label"},
        hostname="host",
        dir="/work",
        user="1000:1000",
        groups=("video",),
        init=True,
        tty=True,
        open_stdin=True,
        read_only=True,
        stop_signal="SIGINT",
        capability_add=("NET_ADMIN",),
        capability_drop=("ALL",),
        sysctls={"net.core.somaxconn": "1024"},
        ulimits=(Ulimit(name="nofile", soft=1, hard=2),),
        oom_score_adj=5,
        shm_size_bytes=1 << 30,
        privileged=True,
        pids_limit=64,
        hosts=("10.1.1.1 db", "x:10.1.1.2"),
        nameservers=("1.1.1.1",),
        dns_search=("lan",),
        dns_options=("ndots:1",),
        privileges=Privileges(no_new_privileges=True),
        health_check=HealthCheck(test=("CMD", "true"), interval_s=1.5, timeout_s=2, retries=4, start_period_s=3),
    )
    task = TaskSpec(
        driver="docker",
        resources=ResourceRequirements(
            limits=Resources(nano_cpus=500_000_000, memory_bytes=1 << 20),
            reservations=Resources(memory_bytes=1 << 19),
            swap_bytes=1 << 18,
            memory_swappiness=10,
        ),
        log_driver=DriverConfig(name="json-file", options={"max-size": "1m"}),
        driver_options={"network": "backend"},
    )
    config = config_of(bundle_of(container, task, PORTS))
    host = config["HostConfig"]
    assert config["Image"] == "app:2"
    assert (config["Entrypoint"], config["Cmd"], config["Env"]) == (["/app"], ["--port", "80"], ["A=b"])
    assert (config["Hostname"], config["WorkingDir"], config["User"]) == ("host", "/work", "1000:1000")
    assert (config["Tty"], config["OpenStdin"], config["StopSignal"]) == (True, True, "SIGINT")
    assert config["Labels"]["own"] == "label"
    assert config["Labels"]["swarmbus.task.id"] == config["Labels"]["com.docker.swarm.task.id"] == task_id(1)
    times = {"Interval": 1_500_000_000, "Timeout": 2_000_000_000, "StartPeriod": 3_000_000_000, "Retries": 4}
    assert config["Healthcheck"] == {"Test": ["CMD", "true"], **times}
    assert host["PortBindings"] == {
        "80/tcp": [{"HostIp": "10.0.0.1", "HostPort": ""}],
        "53/udp": [{"HostIp": "", "HostPort": "5353"}],
    }
    assert (host["NanoCpus"], host["Memory"], host["MemoryReservation"]) == (500_000_000, 1 << 20, 1 << 19)
    assert (host["MemorySwap"], host["MemorySwappiness"]) == ((1 << 20) + (1 << 18), 10)
    assert (host["CapAdd"], host["CapDrop"], host["GroupAdd"]) == (["NET_ADMIN"], ["ALL"], ["video"])
    assert host["ExtraHosts"] == ["db:10.1.1.1", "x:10.1.1.2"]
    assert (host["Dns"], host["DnsSearch"], host["DnsOptions"]) == (["1.1.1.1"], ["lan"], ["ndots:1"])
    assert (host["NetworkMode"], host["Init"], host["PidsLimit"], host["ReadonlyRootfs"]) == ("backend", True, 64, True)
    assert host["Sysctls"] == {"net.core.somaxconn": "1024"}
    assert host["Ulimits"] == [{"Name": "nofile", "Soft": 1, "Hard": 2}]
    assert (host["OomScoreAdj"], host["SecurityOpt"]) == (5, ["no-new-privileges"])
    assert host["ShmSize"] == 1 << 30
    assert host["Privileged"] is True
    assert host["LogConfig"] == {"Type": "json-file", "Config": {"max-size": "1m"}}
    assert host["RestartPolicy"] == {"Name": "no"}


def test_log_driver_comes_from_service_or_cluster_default() -> None:
    default = DriverConfig(name="syslog", options={"tag": "x"})
    plain = bundle_of(ContainerSpec())
    own = bundle_of(ContainerSpec(), TaskSpec(driver="docker", log_driver=DriverConfig(name="none")))
    assert "LogConfig" not in config_of(plain)["HostConfig"]
    assert config_of(_with_default_log_driver(plain, default))["HostConfig"]["LogConfig"] == {
        "Type": "syslog",
        "Config": {"tag": "x"},
    }
    assert config_of(_with_default_log_driver(own, default))["HostConfig"]["LogConfig"] == {
        "Type": "none",
        "Config": {},
    }


def _with_default_log_driver(bundle: TaskBundle, driver: DriverConfig) -> TaskBundle:
    return replace(bundle, task=msgspec.structs.replace(bundle.task, log_driver=driver))


def test_bind_volume_tmpfs_and_secret_mounts_convert_to_docker_config() -> None:
    mounts = (
        Mount(type=MountType.BIND, source="/src", target="/a", read_only=True, propagation="rslave"),
        Mount(type=MountType.VOLUME, source="vol", target="/b", labels={"l": "1"}, volume_driver="local", no_copy=True),
        Mount(type=MountType.TMPFS, target="/c", tmpfs_size_bytes=4096, tmpfs_mode=0o700),
    )
    config = config_of(bundle_of(ContainerSpec(mounts=mounts)), **{"/run/secrets/key": Path("/dev/shm/x")})
    bind, volume, tmpfs, secret = config["HostConfig"]["Mounts"]
    assert (bind["Type"], bind["Source"], bind["Target"], bind["ReadOnly"]) == ("bind", "/src", "/a", True)
    assert bind["BindOptions"]["Propagation"] == "rslave"
    assert volume["VolumeOptions"] == {
        "NoCopy": True,
        "Labels": {"l": "1"},
        "DriverConfig": {"Name": "local", "Options": {}},
    }
    assert tmpfs["TmpfsOptions"] == {"SizeBytes": 4096, "Mode": 0o700}
    assert secret == {"Type": "bind", "Source": "/dev/shm/x", "Target": "/run/secrets/key", "ReadOnly": True}


def test_missing_bind_source_is_not_created_when_it_is_socket() -> None:
    sources = ("/data", "/run/swarmbus/docker.sock")
    mounts = tuple(Mount(type=MountType.BIND, source=each, target="/a", create_mountpoint=True) for each in sources)
    made = config_of(bundle_of(ContainerSpec(mounts=mounts)))["HostConfig"]["Mounts"]
    assert [each["BindOptions"]["CreateMountpoint"] for each in made] == [True, False]


def test_older_docker_engine_gets_tmpfs_field_only_for_exec_option() -> None:
    mount = Mount(type=MountType.TMPFS, target="/run", tmpfs_size_bytes=1024, tmpfs_mode=0o755, tmpfs_options="exec")
    bundle = bundle_of(ContainerSpec(mounts=(mount,)))
    check(bundle, OLD)
    host: Any = build_container_config(bundle, addr="", files={}, engine=OLD)["HostConfig"]
    assert (host["Tmpfs"], host.get("Mounts", [])) == ({"/run": "rw,exec,size=1024,mode=755"}, [])
    with pytest.raises(Unsupported, match="tmpfs_options"):
        check(bundle_of(ContainerSpec(mounts=(msgspec.structs.replace(mount, tmpfs_options="exec,dev"),))), OLD)


def test_older_docker_engine_gets_binds_field_when_mount_source_must_be_created() -> None:
    mounts = (
        Mount(source="/a", target="/b", create_mountpoint=True, read_only=True, propagation="rslave"),
        Mount(source="/run/x.sock", target="/x", create_mountpoint=True),
        Mount(source="/a:b", target="/c", create_mountpoint=True),
        Mount(source="/d", target="/d"),
    )
    bundle = bundle_of(ContainerSpec(mounts=mounts))
    check(bundle, OLD)
    host: Any = build_container_config(bundle, addr="", files={}, engine=OLD)["HostConfig"]
    assert host["Binds"] == ["/a:/b:ro,rslave"]
    assert [each["Source"] for each in host["Mounts"]] == ["/run/x.sock", "/a:b", "/d"]


@pytest.mark.parametrize(
    ("container", "task", "fields"),
    [
        (ContainerSpec(isolation="hyperv"), None, ("container.isolation",)),
        (
            ContainerSpec(devices=("acme.com/gpu=0",)),
            None,
            ("container.devices (acme.com/gpu=0: the engine does not support CDI, or CDI is disabled)",),
        ),
        (
            ContainerSpec(privileges=Privileges(credential_spec_config="c")),
            None,
            ("container.privileges.credential_spec_config",),
        ),
        (
            ContainerSpec(
                mounts=(
                    Mount(type=MountType.VOLUME, target="/v", subpath="s"),
                    Mount(type=MountType.TMPFS, target="/t", tmpfs_options="noexec"),
                )
            ),
            None,
            ("container.mounts[0].subpath", "container.mounts[1].tmpfs_options"),
        ),
        (
            ContainerSpec(mounts=(Mount(type=MountType.NPIPE, target="x"), Mount(target="/y", subpath="z"))),
            None,
            ("container.mounts[0].type", "container.mounts[1].subpath"),
        ),
        (
            ContainerSpec(privileges=Privileges(selinux_type="t", apparmor_mode="own", seccomp_mode="unconfined")),
            TaskSpec(resources=ResourceRequirements(swap_bytes=0, memory_swappiness=0)),
            (
                "container.privileges.apparmor_mode",
                "container.privileges.selinux_type",
                "resources.memory_swappiness",
                "resources.swap_bytes",
            ),
        ),
        (
            ContainerSpec(configs=(ConfigReference(config_id=ConfigId("c"), config_name="c"),)),
            None,
            ("container.configs[0] (without a target)",),
        ),
    ],
)
def test_unsupported_field_is_rejected_and_named_in_error(
    container: ContainerSpec, task: TaskSpec | None, fields: tuple[str, ...]
) -> None:
    with pytest.raises(Unsupported) as raised:
        check(bundle_of(container, task), OLD)
    assert raised.value.fields == fields


def test_devices_and_gpus_are_requested() -> None:
    devices = (
        "/dev/fuse",
        "/dev/sda:/dev/xvda:r",
        "/dev/null:rw",
        "acme.com/gpu=0",
        "gpus=all",
        "gpus=2",
        "gpus=device:0,3",
    )
    host = config_of(bundle_of(ContainerSpec(devices=devices)))["HostConfig"]
    assert [tuple(device.values()) for device in host["Devices"]] == [
        ("/dev/fuse", "/dev/fuse", "rwm"),
        ("/dev/sda", "/dev/xvda", "r"),
        ("/dev/null", "/dev/null", "rw"),
    ]
    gpu = {"Driver": "", "Capabilities": [["gpu"]]}
    assert host["DeviceRequests"] == [
        {"Driver": "cdi", "DeviceIDs": ["acme.com/gpu=0"]},
        {**gpu, "DeviceIDs": ["0", "3"]},
        {**gpu, "Count": -1},
        {**gpu, "Count": 2},
    ]


@pytest.mark.parametrize(
    "device", ["fuse", "/dev/x:/dev/y:q", "/a:/b:r:w", "gpus=", "gpus=none", "gpus=0", "gpus=device:"]
)
def test_invalid_device_is_rejected(device: str) -> None:
    with pytest.raises(Rejected, match=r"container\.devices"):
        check(bundle_of(ContainerSpec(devices=(device,))), NEW)


@pytest.mark.parametrize(
    ("privileges", "options"),
    [
        (Privileges(), []),
        (Privileges(no_new_privileges=True, selinux_disable=True), ["no-new-privileges", "label=disable"]),
        (Privileges(selinux_user="u", selinux_level="s0:c1"), ["label=user:u", "label=level:s0:c1"]),
        (
            Privileges(seccomp_mode="unconfined", apparmor_mode="disabled"),
            ["seccomp=unconfined", "apparmor=unconfined"],
        ),
        (Privileges(seccomp_mode="custom", seccomp_profile='{ "a": 1 }'), ['seccomp={"a": 1}']),
        (Privileges(apparmor_mode="own-profile"), ["apparmor=own-profile"]),
    ],
)
def test_privileges_become_security_options(privileges: Privileges, options: list[str]) -> None:
    assert security_options(privileges) == options


@pytest.mark.parametrize(
    "privileges",
    [
        Privileges(selinux_disable=True, selinux_role="r"),
        Privileges(seccomp_mode="custom"),
        Privileges(seccomp_mode="default", seccomp_profile="{}"),
        Privileges(seccomp_mode="strict"),
    ],
)
def test_contradictory_privileges_are_rejected(privileges: Privileges) -> None:
    with pytest.raises(Rejected, match=r"container\.privileges"):
        check(bundle_of(ContainerSpec(privileges=privileges)), NEW)


def test_pull_progress_is_reported_once_per_second() -> None:
    progress = PullProgress("app:1")
    assert progress.apply({"status": "Pulling from library/app", "id": "1"}, 0.0) == ""
    assert progress.apply({"status": "Pulling fs layer", "id": "a"}, 0.0) == "pulling app:1: 0 of 1 layers"
    downloading = {"status": "Downloading", "id": "a", "progressDetail": {"current": 1_500_000, "total": 3_000_000}}
    assert progress.apply(downloading, 0.5) == ""
    assert progress.apply({"status": "Already exists", "id": "b"}, 1.0) == "pulling app:1: 1 of 2 layers, 1.5 of 3.0 MB"
    assert progress.apply({"status": "Download complete", "id": "a"}, 1.5) == ""
    assert progress.apply({"status": "Pull complete", "id": "a"}, 2.0) == "pulling app:1: 2 of 2 layers, 3.0 of 3.0 MB"
    assert progress.apply({"status": "Digest: sha256:0"}, 9.0) == ""


def test_container_status_comparison_uses_state_and_health_but_ignores_uptime() -> None:
    def condition(state: str, status: str) -> str:
        return msgspec.convert({"Id": "1", "State": state, "Status": status}, ContainerSummary).state_and_health

    assert condition("running", "Up 2 minutes") == condition("running", "Up 3 minutes")
    assert condition("running", "Up 2 minutes (healthy)") != condition("running", "Up 3 minutes (unhealthy)")
    assert condition("running", "Up 2 minutes") != condition("exited", "Exited (0) 1 second ago")
    assert condition("exited", "Exited (0) 1 second ago") == condition("exited", "Exited (0) 2 seconds ago")


def test_task_is_rejected_when_it_has_no_image_or_publishes_ports_without_network() -> None:
    spec = make_spec(task=TaskSpec(driver="docker"))
    with pytest.raises(Rejected, match="needs an image"):
        check(build_bundle(make_task(), spec, NodeFacts(id=NODE, hostname="h", platform=Platform())), NEW)
    task = TaskSpec(driver="docker", driver_options={"network": "none"})
    with pytest.raises(Rejected, match="without a network"):
        check(bundle_of(ContainerSpec(), task, PORTS), NEW)


def test_generic_resources_are_passed_in_environment() -> None:
    bundle = bundle_of(ContainerSpec(env=("A=1",)))
    generic = (GenericResource(kind="gpu", names=("a", "b")), GenericResource(kind="SSD", count=2))
    bundle = replace(bundle, task=msgspec.structs.replace(bundle.task, generic=generic))
    assert config_of(bundle)["Env"] == [
        "SWARMBUS_RESOURCE_GPU=a,b",
        "DOCKER_RESOURCE_GPU=a,b",
        "SWARMBUS_RESOURCE_SSD=2",
        "DOCKER_RESOURCE_SSD=2",
        "A=1",
    ], "the user's variables must come last and take precedence"


def inspected(**state: object) -> InspectedContainer:
    return msgspec.convert({"Id": "i", "State": state, "Config": {}, "NetworkSettings": {}}, InspectedContainer)


def test_container_exit_is_parsed() -> None:
    finished = "2026-01-02T03:04:05.123456789Z"
    seen = inspected(Status="exited", ExitCode=3, FinishedAt=finished, StartedAt=finished)
    assert seen.started
    assert seen.ended
    assert exit_status(seen) == Exit(code=3, finished_at=parse_engine_timestamp(finished))
    oom = inspected(Status="exited", ExitCode=137, OOMKilled=True)
    assert (exit_status(oom).status, exit_status(oom).oom) == (137, True)
    for code in (0, 3):
        lost_a_child = exit_status(inspected(Status="exited", ExitCode=code, OOMKilled=True))
        assert (lost_a_child.status, lost_a_child.oom) == (code, False), (
            "the engine's OOM flag may refer to any process in the container"
        )
    assert not inspected(Status="created", StartedAt="0001-01-01T00:00:00Z").started


def test_engine_timestamps_are_parsed_and_invalid_ones_are_zero() -> None:
    assert parse_engine_timestamp("1970-01-01T00:01:00.5Z") == 60.5
    assert parse_engine_timestamp("0001-01-01T00:00:00Z") == 0.0
    assert parse_engine_timestamp("yesterday") == 0.0


def test_ports_are_reported_with_bound_address() -> None:
    bound = {"80/tcp": [{"HostIp": "10.0.0.1", "HostPort": "32768"}], "53/udp": [{"HostIp": "", "HostPort": "5353"}]}
    seen = msgspec.structs.replace(
        inspected(Status="running"), network=msgspec.convert({"Ports": bound}, type(inspected().network))
    )
    assert build_port_statuses(bundle_of(ContainerSpec(), None, PORTS).ports, seen, host_network=False) == (
        PortStatus(name="web", target_port=80, port=32768),
        PortStatus(name="dns", target_port=53, port=5353, protocol="udp"),
    )
    assert [
        p.port
        for p in build_port_statuses(bundle_of(ContainerSpec(), None, PORTS).ports, inspected(), host_network=True)
    ] == [80, 53]


def frame(stream: int, text: bytes, second: int = 1) -> bytes:
    message = f"1970-01-01T00:00:{second:02}.000000000Z ".encode() + text
    return bytes((stream, 0, 0, 0)) + len(message).to_bytes(4, "big") + message


@pytest.mark.parametrize("size", [1, 3, 7, 1000])
def test_log_frames_become_lines_for_any_chunk_size(size: int) -> None:
    data = (
        frame(1, b"one\n") + frame(2, b"long ", 2) + frame(1, b"\n", 3) + frame(2, b"line\n", 4) + frame(1, b"end", 5)
    )
    reader = LogReader()
    lines = [line for at in range(0, len(data), size) for line in reader.feed(data[at : at + size])] + list(
        reader.flush_partial_lines()
    )
    assert [(line.stream, line.data, line.timestamp) for line in lines] == [
        (LogStream.STDOUT, b"one", 1.0),
        (LogStream.STDOUT, b"", 3.0),
        (LogStream.STDERR, b"long line", 2.0),
        (LogStream.STDOUT, b"end", 5.0),
    ]


def test_tty_log_is_parsed_without_frames() -> None:
    lines = LogReader(tty=True).feed(b"1970-01-01T00:00:01Z hello\r\n1970-01-01T00:00:02Z you\r\n1970")
    assert [(line.timestamp, line.data) for line in lines] == [(1.0, b"hello"), (2.0, b"you")]


@pytest.mark.parametrize("size", [997, 10**9])
@pytest.mark.parametrize("length", [40_000, 2 * CHUNK_BYTES, LINE_BYTES_MAX + 100])
def test_long_tty_line_has_one_timestamp(length: int, size: int) -> None:
    text = bytes(ord("a") + number % 26 for number in range(length)) + b"\r\n"
    chunks = [text[at : at + CHUNK_BYTES] for at in range(0, len(text), CHUNK_BYTES)]
    data = b"".join(b"1970-01-01T00:00:%02d.000000000Z " % (number % 60) + chunk for number, chunk in enumerate(chunks))
    data += b"1970-01-01T00:00:09Z $ "
    reader = LogReader(tty=True)
    lines = [line for at in range(0, len(data), size) for line in reader.feed(data[at : at + size])]
    assert b"".join(line.data for line in lines) == text[:-2]
    assert [line.unfinished for line in lines] == [True] * (len(lines) - 1) + [False]
    assert {line.timestamp for line in lines} == {0.0}
    assert [line.data for line in reader.flush_partial_lines()] == [b"$ "], (
        "a prompt without a newline must be delivered"
    )


@pytest.mark.parametrize(("default_driver", "known"), [("json-file", True), ("local", True), ("journald", False)])
def test_log_options_without_log_driver_apply_only_when_default_driver_writes_files(
    default_driver: str, known: bool
) -> None:
    options = {"max-size": "10m"}
    bundle = bundle_of(ContainerSpec(), TaskSpec(driver="docker", log_driver=DriverConfig(options=options)))
    engine = EngineFeatures(api=(1, 46), log_driver=default_driver)
    config: Any = build_container_config(bundle, addr="", files={}, engine=engine)
    found = config["HostConfig"].get("LogConfig")
    assert found == ({"Type": default_driver, "Config": options} if known else None)
    assert ("max-size" in ignored_log_options_note(bundle, engine)) is not known


def test_every_host_mode_port_of_target_listens_on_all_addresses() -> None:
    hosted = tuple(PortConfig(target_port=80, published_port=x, publish_mode=PublishMode.HOST) for x in (80, 81))
    endpoint = EndpointSpec(ports=(*hosted, PortConfig(target_port=80, published_port=8080)))
    bindings = config_of(bundle_of(ContainerSpec(), endpoint=endpoint))["HostConfig"]["PortBindings"]
    assert bindings == {"80/tcp": [{"HostIp": "", "HostPort": "80"}, {"HostIp": "", "HostPort": "81"}]}


def test_host_mode_port_with_address_label_does_not_listen_on_all_addresses() -> None:
    port = PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST)
    bundle = bundle_of(ContainerSpec(), endpoint=EndpointSpec(ports=(port,)))
    annotations = Annotations(name="web", labels={"swarmbus.ingress.80.address": "192.0.2.7"})
    spec = msgspec.structs.replace(bundle.spec, annotations=annotations)
    bundle = dataclasses.replace(bundle, spec=spec, ports=get_required_ports(spec))
    assert config_of(bundle)["HostConfig"]["PortBindings"] == {"80/tcp": [{"HostIp": "192.0.2.7", "HostPort": "80"}]}


@pytest.mark.parametrize("addresses", [("192.0.2.7",), ("192.0.2.7", "2001:db8::7"), ("0.0.0.0",)])
def test_host_mode_port_listens_only_on_its_own_addresses(addresses: tuple[str, ...]) -> None:
    hosted = PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST)
    ports = (
        msgspec.structs.replace(hosted, ingress=IngressConfig(addresses=addresses)),
        msgspec.structs.replace(hosted, published_port=81),
    )
    bindings = config_of(bundle_of(ContainerSpec(), endpoint=EndpointSpec(ports=ports)))["HostConfig"]["PortBindings"]
    assert bindings["80/tcp"] == [
        *({"HostIp": each, "HostPort": "80"} for each in addresses),
        {"HostIp": "", "HostPort": "81"},
    ]


def test_gateways_get_own_port_if_host_mode_port_of_target_has_address() -> None:
    ingress = IngressConfig(addresses=("192.0.2.7",))
    hosted = PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST, ingress=ingress)
    endpoint = EndpointSpec(ports=(hosted, PortConfig(target_port=80, published_port=8080)))
    bundle = bundle_of(ContainerSpec(), endpoint=endpoint)
    own, hidden = {"HostIp": "192.0.2.7", "HostPort": "80"}, {"HostIp": "10.0.0.1", "HostPort": ""}
    assert config_of(bundle)["HostConfig"]["PortBindings"] == {"80/tcp": [own, hidden]}
    bound = {"80/tcp": [own, hidden | {"HostPort": "32768"}]}
    seen = msgspec.structs.replace(
        inspected(),
        network=msgspec.convert({"Ports": bound}, type(inspected().network)),
        host_config=msgspec.convert({"PortBindings": bound}, type(inspected().host_config)),
    )
    assert build_port_statuses(bundle.ports, seen, host_network=False) == (
        PortStatus(target_port=80, port=32768),
        PortStatus(target_port=80, port=80, address="192.0.2.7"),
    )
    assert not seen.has_ports_on_other_address("10.0.0.1", bundle.ports)
    assert seen.has_ports_on_other_address("10.0.0.2", bundle.ports)
